//! Jobs that every replica tries at each tick: `min_hold` and `wait_for_servers`.

use futures::future::join_all;
use redlock_fifo::{
    Error, ErrorKind, FifoRedlock, LockRequest,
    testing::{MemoryDeployment, Topology},
};
use test_support::{Attempt, events::Listener};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::rig::{TTL, assert_invalid, client, dies, millis, patient, secs};

#[tokio::test(start_paused = true)]
async fn a_job_runs_once_per_tick_although_the_clocks_differ() {
    for nodes in [1, 3] {
        let cluster = MemoryDeployment::new(nodes);
        let replica = async |late: u64| {
            let redlock = client(&cluster).await;
            let mut runs = 0;
            sleep(millis(late)).await;
            let mut ticks = tokio::time::interval(secs(1));

            for _ in 0..25 {
                ticks.tick().await;
                let guard = redlock
                    .lock("job", TTL)
                    .min_hold(millis(700))
                    .try_acquire()
                    .await
                    .decided();
                runs += usize::from(guard.unwrap().is_some());
            }

            runs
        };
        assert_eq!(
            join_all([0, 300, 600].map(replica))
                .await
                .iter()
                .sum::<usize>(),
            25
        );
    }
}

#[tokio::test(start_paused = true)]
async fn min_hold_delays_no_shutdown_and_keeps_every_kind_of_lock_taken() {
    let kinds: [fn(&FifoRedlock) -> LockRequest; 4] = [
        |redlock| redlock.lock("r", TTL),
        |redlock| redlock.lock("r", TTL).shared(),
        |redlock| redlock.lock_all(["q", "r"], TTL),
        |redlock| redlock.semaphore("r", 1).acquire(TTL),
    ];

    for (index, kind) in kinds.into_iter().enumerate() {
        let cluster = MemoryDeployment::new(3);
        let first = client(&cluster).await;
        let next = client(&cluster).await;
        let since = Instant::now();
        drop(kind(&first).min_hold(secs(60)).await.unwrap());
        first.shutdown(TTL).await.unwrap();
        assert!(since.elapsed() < secs(1));
        drop(kinds[if index == 3 { 3 } else { 0 }](&next).await.unwrap());
        assert_eq!(since.elapsed().as_secs(), 60, "kind {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn min_hold_outlasts_a_holder_that_stops_renewing_and_is_over_after_longer_work() {
    let cluster = MemoryDeployment::new(1);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).min_hold(secs(60)).await.unwrap();
    sleep(secs(1)).await;
    let left = cluster.server(0).command(&["PTTL", "r"]).unwrap().unwrap();
    assert_eq!(left, "59000");

    sleep(secs(60)).await;
    drop(guard);
    assert!(redlock.try_lock("r", TTL).await.is_ok());
    assert_invalid(
        redlock.lock("r", TTL).min_hold(secs(u64::MAX)).await,
        "min_hold",
    );
    assert_invalid(
        redlock
            .lock("r", TTL)
            .min_hold(secs(2))
            .max_hold(secs(1))
            .await,
        "max_hold",
    );

    let late = redlock
        .lock("r", TTL)
        .min_hold(secs(60))
        .wait_for_servers(secs(60));
    assert_invalid(late.try_acquire().await, "wait_for_servers");
}

#[tokio::test(start_paused = true)]
async fn l2_a_dead_holder_costs_its_ttl_or_its_min_hold_whichever_is_longer() {
    for (min_hold, taken_for) in [(TTL / 2, TTL), (6 * TTL, 6 * TTL)] {
        let cluster = MemoryDeployment::new(1);
        let asked = Instant::now();
        dies(patient(&cluster), async |redlock| {
            redlock.lock("job", TTL).min_hold(min_hold).await.unwrap()
        })
        .await;

        let redlock = client(&cluster).await;
        let _guard = redlock.lock("job", TTL).await.unwrap();
        assert_eq!(asked.elapsed().as_secs(), taken_for.as_secs());
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_several_new_clients_runs_the_job_after_a_full_pause() {
    let cluster = MemoryDeployment::replicated(Topology::Address);
    cluster.fail_over();
    let host = async |limit| {
        let redlock = FifoRedlock::builder()
            .memory(&cluster)
            .connect_lazy()
            .unwrap();
        let lock = redlock
            .lock("job", TTL)
            .min_hold(secs(90))
            .wait_for_servers(limit);
        let ran = lock
            .try_acquire()
            .await
            .decided()
            .map(|guard| guard.is_some());
        redlock.shutdown(TTL).await.unwrap();
        ran
    };
    assert!(
        host(secs(5))
            .await
            .unwrap_err()
            .to_string()
            .starts_with("lock `job`: failover")
    );

    let ran = join_all([secs(60); 3].map(host)).await;
    assert_eq!(
        ran.into_iter()
            .map(Result::unwrap)
            .filter(|ran| *ran)
            .count(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn s10_a_hold_is_on_the_nodes_before_the_guard_is_returned() {
    let cluster = MemoryDeployment::new(1);
    let _guard = client(&cluster)
        .await
        .lock("r", TTL)
        .min_hold(secs(3600))
        .await
        .unwrap();
    assert_eq!(
        cluster.server(0).command(&["PTTL", "r"]).unwrap().unwrap(),
        "3600000"
    );
}

#[tokio::test(start_paused = true)]
async fn s10_a_request_that_gets_no_guard_leaves_no_hold() {
    let cluster = MemoryDeployment::new(1);
    let redlock = client(&cluster).await;
    cluster.server(0).set_latency(millis(50));

    for limit in (50..400).step_by(25) {
        let request = redlock.lock(format!("r{limit}"), TTL).min_hold(secs(3600));
        let has_guard = timeout(millis(limit), request).await.is_ok();
        sleep(secs(1)).await;
        assert_eq!(
            redlock.try_lock(format!("r{limit}"), TTL).await.is_taken(),
            has_guard
        );
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_follow_each_other_as_soon_as_a_hold_ends() {
    let redlock = client(&MemoryDeployment::new(1)).await;
    let since = Instant::now();
    let turn = async |_| drop(redlock.lock("r", TTL).min_hold(millis(100)).await.unwrap());
    join_all((0..20).map(turn)).await;
    assert!(since.elapsed() < millis(2200), "{:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn l1_a_try_does_not_report_a_holder_while_locks_are_paused() {
    let cluster = MemoryDeployment::replicated(Topology::Address);
    cluster.fail_over();
    let redlock = FifoRedlock::builder()
        .memory(&cluster)
        .connect()
        .await
        .unwrap();
    let _waiter = tokio::spawn(redlock.lock("job", TTL));
    sleep(secs(20)).await;
    assert!(
        redlock
            .try_lock("job", TTL)
            .await
            .is_err_and(|error| !error.is_busy())
    );
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_does_not_wait_for_a_ticket_that_work_has_left_behind() {
    let redlock = client(&MemoryDeployment::new(1)).await;
    let since = Instant::now();
    let _ticket = redlock
        .lock("a", TTL)
        .run(|_| async { redlock.lock("b", TTL).enqueue().await })
        .await;
    redlock.shutdown(secs(25)).await.unwrap();
    assert!(since.elapsed() < secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_ticket_for_permits_needs_time_on_several_nodes() {
    let request = client(&MemoryDeployment::new(3))
        .await
        .semaphore("r", 2)
        .acquire(TTL);
    assert_invalid(
        request.wait_timeout(secs(0)).enqueue().await,
        "wait_timeout",
    );
}

#[tokio::test(start_paused = true)]
async fn c2_a_ticket_gets_its_min_hold_although_each_wait_is_cancelled() {
    let memory = MemoryDeployment::replicated(Topology::Address);
    let redlock = FifoRedlock::builder()
        .memory(&memory)
        .connect()
        .await
        .unwrap();

    sleep(secs(60)).await;
    for node in memory.servers() {
        node.set_latency(millis(20));
    }
    let request = redlock
        .lock("r", TTL)
        .min_hold(secs(60))
        .wait_timeout(secs(5));
    let mut ticket = request.enqueue().await.unwrap();
    loop {
        if let Ok(outcome) = timeout(millis(1), ticket.acquire()).await {
            return assert!(outcome.unwrap().is_held());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c5_a_ticket_that_loses_a_name_between_two_polls_does_not_wait_for_itself() {
    for polled_for in (10..).step_by(10).map(millis) {
        let memory = MemoryDeployment::new(1);
        let redlock = client(&memory).await;
        memory.server(0).set_latency(millis(20));
        let request = redlock.lock_all(["a", "b"], TTL).min_hold(2 * TTL);
        let mut ticket = request.wait_forever().enqueue().await.unwrap();

        if timeout(polled_for, ticket.acquire()).await.is_ok() {
            return;
        }
        redlock.lose_lease("a");

        let outcome = timeout(10 * TTL, ticket.acquire()).await;
        assert!(
            matches!(outcome, Ok(Ok(_))),
            "after {polled_for:?}: {outcome:?}"
        );
    }
}

/// Starts an attempt at a tick, which wins and then has to wait because the replicas have stopped.
async fn win_while_replicas_stop(
    cluster: &MemoryDeployment,
    request: LockRequest,
) -> JoinHandle<Result<(), Error>> {
    // The replicas come right after the primaries.
    let shards = cluster.primaries().len();
    for replica in shards..2 * shards {
        cluster.server(replica).stop();
    }
    sleep(secs(1)).await;

    let attempt = request.min_hold(secs(120)).try_acquire();
    let winner = tokio::spawn(async { attempt.await?.run(|_| sleep(secs(1))).await });
    sleep(secs(2)).await;
    assert!(!winner.is_finished());
    winner
}

#[tokio::test(start_paused = true)]
async fn s10_a_shutdown_lets_the_winner_of_a_tick_run_its_job() {
    let requests: [fn(&FifoRedlock) -> LockRequest; 3] = [
        |redlock| redlock.lock("job", TTL),
        |redlock| redlock.semaphore("job", 1).acquire(TTL),
        |redlock| redlock.lock_all(["job", "other"], TTL),
    ];
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        for request in requests {
            let cluster = MemoryDeployment::replicated(topology);
            let (redlock, loser) = tokio::join!(client(&cluster), client(&cluster));
            let winner = win_while_replicas_stop(&cluster, request(&redlock)).await;

            redlock.shutdown(secs(25)).await.unwrap();
            assert_eq!(winner.await.unwrap(), Ok(()), "{topology:?}");
            assert!(request(&loser).try_acquire().await.is_taken());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn s10_a_winner_that_is_too_slow_for_the_shutdown_is_released_and_logged() {
    let (listener, _listening) = Listener::listen();
    let cluster = MemoryDeployment::replicated(Topology::Sentinel);
    let (redlock, other) = tokio::join!(client(&cluster), client(&cluster));
    let winner = win_while_replicas_stop(&cluster, redlock.lock("job", TTL)).await;

    redlock.shutdown(secs(3)).await.unwrap();
    assert!(winner.is_finished());
    assert_eq!(
        *winner.await.unwrap().unwrap_err().kind(),
        ErrorKind::ShutDown
    );
    assert_eq!(
        listener
            .only("shut down before the min_hold was stored")
            .get("lock"),
        "job"
    );
    assert!(other.try_lock("job", TTL).await.is_ok());
}

//! `try_lock` takes a free lock, and returns soon whatever the nodes do.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use redlock_fifo::{Error, FifoRedlock, LockGuard, testing::MemoryDeployment};
use test_support::Attempt;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::rig::{
    RawKeys, TIMEOUT, TTL, client, held, lengthen, millis, nodes, orders, secs, settle,
    with_defaults,
};

/// Counts the rounds, out of 100, in which none of five simultaneous tries wins. The tries reach
/// the nodes in a seeded order.
async fn rounds_without_a_winner<F>(attempt: impl Fn(FifoRedlock) -> F) -> usize
where
    F: Future<Output = Result<Option<LockGuard>, Error>> + Send + 'static,
{
    let cluster = MemoryDeployment::new(3);
    let clients = join_all((0..5).map(|_| with_defaults(&cluster))).await;
    let mut rng = fastrand::Rng::with_seed(1);

    let mut skipped = 0;
    for _ in 0..100 {
        let mut tries = JoinSet::new();
        for client in &clients {
            for node in cluster.servers() {
                node.set_latency(2 * millis(rng.u64(1..4)));
            }
            tries.spawn(attempt(client.clone()));
            settle().await;
        }

        lengthen(&cluster, millis(4));
        let outcomes = tries.join_all().await;
        let winners = outcomes.into_iter().filter_map(Result::unwrap).count();
        assert!(winners <= 1, "S1: {winners} winners");

        skipped += 1 - winners;
        sleep(millis(100)).await;
    }

    skipped
}

#[tokio::test(start_paused = true)]
async fn l3_one_of_five_simultaneous_tries_wins() {
    let attempt = async |client: FifoRedlock| client.try_lock("r", TTL).await.decided();
    assert_eq!(rounds_without_a_winner(attempt).await, 0);
}

#[tokio::test(start_paused = true)]
async fn l3_one_of_five_simultaneous_tries_of_several_names_wins() {
    let attempt = |client: FifoRedlock| {
        client
            .lock_all(["a", "b"], TTL)
            .try_acquire()
            .map(Attempt::decided)
    };
    assert_eq!(rounds_without_a_winner(attempt).await, 0);
}

#[tokio::test(start_paused = true)]
async fn l4_a_node_in_its_grace_costs_a_try_lock_nothing_in_any_order_of_replies() {
    for count in [3, 5] {
        for order in orders(count) {
            let latencies: Vec<u64> = order.iter().map(|&place| 5 * place as u64 + 1).collect();
            let cluster = nodes(&latencies);
            sleep(secs(40)).await;
            let redlock = client(&cluster).await;
            cluster.server(0).restart();
            sleep(secs(4)).await;

            for moment in 0..4 {
                let tried = redlock.try_lock("r", secs(10)).await.decided();
                let guard = tried.unwrap_or_else(|error| {
                    panic!("{latencies:?}, {moment} s into the grace: {error}")
                });
                guard.expect("it is free").release().await.unwrap();
                sleep(secs(1)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l4_try_lock_does_not_wait_for_a_grace() {
    for latencies in [[20u64, 45, 50], [12, 10, 4]] {
        for poll in [1, 20] {
            let cluster = MemoryDeployment::new(3);
            for (node, latency) in cluster.servers().zip(latencies) {
                node.set_latency(millis(latency));
            }
            let one = FifoRedlock::builder()
                .memory(&cluster)
                .wait_after_cold_start(true)
                .fifo_retry_delay(millis(poll))
                .connect()
                .await
                .unwrap();
            if latencies[0] == 12 {
                let lock = one.lock("r", millis(10_000)).wait_timeout(millis(35));
                tokio::spawn(async move {
                    sleep(millis(12)).await;
                    drop(lock.await)
                });
                sleep(millis(46)).await;
            }
            let start = Instant::now();
            let out = one
                .try_lock("r", millis(10_000))
                .await
                .decided()
                .map(|guard| guard.is_some());
            assert!(
                start.elapsed() < millis(1000),
                "{latencies:?} poll {poll} ms: {:?} {:?}",
                start.elapsed(),
                out.map_err(|e| e.to_string())
            );
        }
    }
}

/// Reporting either a held lock or a missing quorum would be wrong.
#[tokio::test(start_paused = true)]
async fn l4_try_lock_that_is_polled_after_its_votes_have_expired_tries_again() {
    let ttl = millis(300);
    // Poll just after the votes' validity has ended, and long after the client gave them up.
    for pause in [298, 5000].map(millis) {
        let cluster = nodes(&[10, 10, 10]);
        let redlock = with_defaults(&cluster).await;
        sleep(secs(1)).await;
        let mut asked = Box::pin(redlock.try_lock("r", ttl));
        assert!(asked.as_mut().now_or_never().is_none());
        sleep(pause).await;
        let guard = asked.await;
        guard.expect("it is free").release().await.unwrap();
        redlock.shutdown(TIMEOUT).await.unwrap();
        assert!(cluster.servers().all(|node| node.get("r").is_none()));
    }
}

/// An attempt that is polled within its turn, but only just.
#[tokio::test(start_paused = true)]
async fn c4_try_lock_that_is_polled_now_and_then_gets_a_free_lock() {
    for (ttl, gap, drift) in [(5000, 4970, 0.01), (5000, 3000, 0.5), (1000, 990, 0.01)] {
        let cluster = nodes(&[1; 3]);
        let builder = FifoRedlock::builder().memory(&cluster);
        let builder = builder.clock_drift_factor(drift);
        let client = builder.connect().await.expect("memory nodes");
        let mut attempt = Box::pin(client.try_lock("r", millis(ttl)));
        let outcome = loop {
            if let Some(outcome) = (&mut attempt).now_or_never() {
                break outcome;
            }
            sleep(millis(gap)).await;
        };
        assert!(outcome.is_ok(), "{gap} ms: {outcome:?}");
    }
}

/// How many waves a client needs to send `count` requests to a silent node, given its limit on
/// requests in flight (L1, L4, C3).
fn waves(count: usize) -> u32 {
    u32::try_from(count.div_ceil(256).max(1)).unwrap()
}

/// Two attempts split the votes of the nodes that reply. Returns how long one of them takes.
async fn split_attempts(busy: usize) -> Duration {
    let cluster = MemoryDeployment::new(3);
    let one = with_defaults(&cluster).await;
    let two = with_defaults(&cluster).await;

    cluster.server(2).pause();
    let _others = (
        held(&one, busy, 10_000).await,
        one.try_lock("mine", TTL).await,
    );
    sleep(millis(10)).await;

    let attempt = |redlock: FifoRedlock| {
        tokio::spawn(async move {
            let start = Instant::now();
            redlock.try_lock("r", TTL).await.decided().unwrap();
            start.elapsed()
        })
    };

    cluster.server(0).set_latency(millis(10));
    cluster.server(1).set_latency(millis(2));
    let first = attempt(one.clone());
    sleep(millis(2)).await;
    cluster.server(0).set_latency(Duration::ZERO);
    let second = attempt(two.clone());
    first.await.unwrap().max(second.await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn l4_a_split_vote_beside_a_hung_node_costs_one_node_timeout_per_wave() {
    for busy in [0, 20, 100, 500] {
        let took = split_attempts(busy).await;
        assert!(
            took < millis(500) * waves(busy) + millis(100),
            "beside {busy} others: {took:?}"
        );
    }
}

/// A request that has sent many commands pauses between them. Its release must not wait for that.
#[tokio::test(start_paused = true)]
async fn c3_a_try_does_not_overtake_the_release_of_a_busy_guard() {
    let redlock = FifoRedlock::in_memory(3);
    let guard = redlock.lock("r", TTL).await.unwrap();
    for _ in 0..40 {
        assert_eq!(guard.verify().await, Ok(()));
    }
    drop(guard);
    assert!(redlock.try_lock("r", TTL).await.is_ok());
}

/// Both lines are right for Tokio's `Mutex`.
#[tokio::test(start_paused = true)]
async fn s1_a_try_that_is_written_as_for_tokio_keeps_a_second_worker_out() {
    let redlock = FifoRedlock::in_memory(1);
    let _held = redlock.lock("r", TTL).await.unwrap();

    let work = async {
        let _guard = redlock.try_lock("r", TTL).await?;
        Ok::<_, redlock_fifo::Error>("a second worker")
    };
    let error = work.await.unwrap_err();
    assert!(error.is_busy() && error.is_retryable());
    assert_eq!(
        error.to_string(),
        "lock `r`: another request holds it or waits for it"
    );

    if let Ok(_guard) = redlock.try_lock("r", TTL).await {
        panic!("a second worker");
    }
}

#[tokio::test(start_paused = true)]
async fn a_try_borrows_neither_its_client_nor_its_name() {
    let redlock = FifoRedlock::in_memory(1);
    let name = String::from("r");
    let attempt = tokio::spawn(redlock.try_lock(&name, TTL));

    drop((redlock, name));
    assert!(attempt.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn l1_a_held_lock_is_busy_for_every_call_and_an_outage_for_none() {
    let cluster = MemoryDeployment::new(1);
    let builder = FifoRedlock::builder().memory(&cluster).fifo_queue_length(1);
    let redlock = builder.connect().await.unwrap();
    let request = || redlock.lock("r", TTL).wait_timeout(secs(1));
    let are_busy = async || {
        let errors = [
            redlock.try_lock("r", TTL).await.unwrap_err(),
            request().await.unwrap_err(),
            request().enqueue().await.unwrap_err(),
        ];
        errors.map(|error| error.is_busy())
    };

    let _held = request().await.unwrap();
    let _waiter = request().wait_forever().enqueue().await.unwrap();
    assert_eq!(are_busy().await, [true; 3]);

    cluster.server(0).pause();
    assert_eq!(are_busy().await, [false; 3]);
    cluster.server(0).stop();
    assert_eq!(are_busy().await, [false; 3]);
}

//! The queue: its order, its length, and waiters that are dead or cannot be served.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::try_join_all};
use redlock_fifo::{FifoRedlock, Ticket, testing::MemoryDeployment};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use crate::rig::{
    TTL, assert_no_residue, client, dies, lengthen, let_node_1_run_ahead, millis, nodes, patient,
    secs, settle, unbounded, with_defaults,
};

const MANY: usize = 40;

/// Long enough for several rounds of renewals.
const WARM: Duration = secs(10);

/// More workers than `fifo_queue_length`, on one client or with one of them on a client of its own.
#[tokio::test(start_paused = true)]
async fn f1_l1_any_number_of_looping_workers_get_equal_turns() {
    for (workers, latency) in [(&[70][..], 0), (&[65, 1], 2)] {
        let cluster = nodes(&[latency; 3]);
        let end = Instant::now() + secs(15);

        let mut tasks = JoinSet::new();
        for &count in workers {
            let redlock = with_defaults(&cluster).await;
            for _ in 0..count {
                let redlock = redlock.clone();
                tasks.spawn(async move {
                    let mut turns = 0;
                    let turn = || redlock.lock("r", TTL).wait_forever();
                    while let Ok(guard) = timeout_at(end, turn()).await {
                        let _guard = guard.unwrap();
                        turns += 1;
                        sleep(millis(50)).await;
                    }
                    turns
                });
            }
        }

        let mut turns = tasks.join_all().await;
        turns.sort_unstable();
        assert!(
            turns[0] >= 3 && turns[turns.len() - 1] - turns[0] <= 1,
            "{workers:?}: {turns:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn f1_order_holds_beyond_the_queue_length() {
    let cluster = nodes(&[1, 4, 9]);
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(
            patient(&cluster)
                .fifo_queue_length(2)
                .connect()
                .await
                .unwrap(),
        );
    }

    let held = clients[0].lock("r", TTL).await.unwrap();
    let mut tasks = Vec::new();
    for arrival in 0..12 {
        let lock = clients[arrival % 3].lock("r", TTL);
        tasks.push(tokio::spawn(async { lock.await.unwrap().fencing_token() }));
        sleep(millis(50)).await;
    }
    drop(held);
    let tokens = try_join_all(tasks).await.unwrap();
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test(start_paused = true)]
async fn f1_enqueue_returns_only_after_a_quorum_has_recorded_the_ticket() {
    let cluster = MemoryDeployment::new(3);
    let [holder, first, second] = [
        client(&cluster).await,
        client(&cluster).await,
        client(&cluster).await,
    ];
    let held = holder.lock("r", TTL).await.unwrap();
    settle().await;
    let_node_1_run_ahead(&cluster).await;

    // The first client gets timely replies from nodes 0 and 1, and the second from nodes 0 and 2.
    // The second request overtakes the first in transit.
    cluster.server(0).set_latency(millis(40));
    cluster.server(2).set_latency(millis(80));
    let mut one = first.lock("r", TTL).enqueue().await.unwrap();
    cluster.server(0).set_latency(Duration::ZERO);
    cluster.server(1).set_latency(millis(80));
    cluster.server(2).set_latency(Duration::ZERO);
    let mut two = second.lock("r", TTL).enqueue().await.unwrap();
    cluster.server(1).set_latency(Duration::ZERO);
    sleep(secs(2)).await;

    held.release().await.unwrap();
    tokio::select! {
        biased;
        guard = two.acquire() => panic!("the second was first: {guard:?}"),
        guard = one.acquire() => guard.unwrap().release().await.unwrap(),
    }
    two.acquire().await.unwrap().release().await.unwrap();
    assert_no_residue(&cluster, &[&holder, &first, &second]).await;
}

/// The nodes hang for less than half of the waiter ttl while a waiter is in second place.
async fn f2(node_timeout: u64, from: u64, to: u64) -> (bool, Vec<&'static str>) {
    let cluster = MemoryDeployment::new(3);
    let make = || patient(&cluster).node_timeout(millis(node_timeout));
    let holder = make().connect().await.unwrap();
    let first = make().connect().await.unwrap();
    let second = make().connect().await.unwrap();
    let late = make().connect().await.unwrap();
    let held = holder.lock("r", secs(60)).await.unwrap();
    let start = Instant::now();
    let one = first.lock("r", TTL).enqueue().await.unwrap();
    let two = second.lock("r", TTL).enqueue().await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let spawn = |mut ticket: Ticket, name: &'static str| {
        let order = order.clone();
        tokio::spawn(async move {
            let guard = ticket.acquire().await.unwrap();
            order.lock().unwrap().push(name);
            sleep(millis(20)).await;
            guard.release().await.unwrap();
        })
    };

    let a = spawn(one, "first");
    let b = spawn(two, "second");
    sleep_until(start + millis(from)).await;
    for node in cluster.servers() {
        node.pause();
    }
    sleep_until(start + millis(to)).await;
    for node in cluster.servers() {
        node.resume();
    }
    sleep_until(start + millis(5010)).await;
    let three = late.lock("r", TTL).enqueue().await.unwrap();
    late.admin().inspect("r").await.unwrap();
    let c = spawn(three, "late");
    held.release().await.unwrap();
    timeout(secs(30), async {
        a.await.unwrap();
        b.await.unwrap();
        c.await.unwrap();
    })
    .await
    .unwrap();
    let order = order.lock().unwrap().clone();
    (order == ["first", "second", "late"], order)
}

#[tokio::test(start_paused = true)]
async fn f2_a_hang_that_is_shorter_than_the_waiter_ttl_costs_no_place() {
    let mut bad = Vec::new();
    for (timeout, from) in [
        (500u64, 1300u64),
        (2000, 1300),
        (2300, 1300),
        (3000, 1300),
        (500, 2700),
    ] {
        for to in (from + 200..4900).rev().step_by(700) {
            let (ok, order) = f2(timeout, from, to).await;
            if !ok {
                bad.push((timeout, from, to, order));
            }
        }
    }
    assert!(bad.is_empty(), "{bad:?}");
}

#[tokio::test(start_paused = true)]
async fn f2_a_short_waiter_ttl_lasts_in_full_however_old_the_clock_reading_is() {
    let cluster = MemoryDeployment::new(3);
    let holder = client(&cluster).await;
    let _held = holder.lock("r", TTL).await.unwrap();
    let wary = patient(&cluster)
        .clock_drift_factor(0.5)
        .fifo_ephemeral_ttl(millis(200));
    let wary = wary.connect().await.unwrap();
    sleep(millis(600)).await;
    let _first = wary.lock("r", TTL).enqueue().await.unwrap();
    let second = holder.lock("r", TTL).enqueue().await.unwrap();
    assert_eq!(second.position(), 1);
}

/// Leaves five waiters of a client whose runtime has ended. Nothing renews or removes their places.
async fn leave_dead_waiters(cluster: &MemoryDeployment) {
    let other = cluster.clone();
    let died = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let dying = client(&other).await;
            for _ in 0..5 {
                std::mem::forget(dying.lock("r", TTL).enqueue().await.unwrap());
            }
            std::mem::forget(dying);
        });
        Instant::now()
    });

    // That thread and its places use the real clock, so the paused clock has to catch up.
    tokio::time::sleep_until(died.join().unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn f3_waiters_that_died_unnoticed_cost_one_lease_period_together() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    leave_dead_waiters(&cluster).await;
    let released = Instant::now();
    drop(guard);

    // The last keep-alive comes shortly before the end of that lease, and the next one long after
    // it.
    sleep(millis(1650)).await;
    let mut ticket = redlock.lock("r", TTL).enqueue().await.unwrap();
    let guard = ticket.acquire().await.unwrap();
    let took = released.elapsed();
    assert!(took <= TTL + millis(10), "{took:?}");
    guard.release().await.unwrap();
}

async fn waiters(redlock: &FifoRedlock) -> Vec<Ticket> {
    let mut tickets = Vec::new();
    for _ in 0..MANY {
        tickets.push(redlock.lock("r", TTL).enqueue().await.unwrap());
    }
    sleep(WARM).await;
    tickets
}

#[tokio::test(start_paused = true)]
async fn f1_idle_waiters_keep_their_order_and_learn_that_the_queue_has_moved() {
    let cluster = nodes(&[2, 10, 20]);
    let other = unbounded(&cluster).await;
    let held = other.lock("r", TTL).await.unwrap();
    let leaves = other.lock("r", TTL).enqueue().await.unwrap();
    let tickets = waiters(&unbounded(&cluster).await).await;

    leaves.leave().await.unwrap();
    sleep(millis(2000)).await;
    assert!(tickets.iter().map(Ticket::position).eq(0..MANY as u64));

    sleep(WARM).await;
    let start = Instant::now();
    let mut token = held.fencing_token();
    drop(held);
    for mut ticket in tickets {
        let guard = ticket.acquire().await.unwrap();
        assert!(std::mem::replace(&mut token, guard.fencing_token()) < token);
    }

    assert!(
        start.elapsed() <= millis(15) * MANY as u32,
        "one trip each: {:?}",
        start.elapsed()
    );
}

/// The waiter's calls still reach the nodes, but the replies come too late for its short ttl.
#[tokio::test(start_paused = true)]
async fn l1_f2_a_waiter_without_timely_replies_stands_aside_and_keeps_its_ticket() {
    let cluster = nodes(&[2; 3]);
    let hasty = client(&cluster).await;
    let other = client(&cluster).await;
    let held = other.lock("r", TTL).await.unwrap();
    let first = tokio::spawn(hasty.lock("r", millis(300)));

    sleep(millis(10)).await;
    let mut second = other.lock("r", TTL).enqueue().await.unwrap();
    let mut third = other.lock("r", TTL).enqueue().await.unwrap();
    lengthen(&cluster, millis(150));
    sleep(secs(2)).await;

    drop(held);
    let guard = timeout(millis(500), second.acquire())
        .await
        .expect("nobody is in front")
        .unwrap();
    lengthen(&cluster, millis(2));
    sleep(secs(2)).await;

    drop(guard);
    let _guard = timeout(millis(100), first)
        .await
        .expect("it is first again")
        .unwrap()
        .unwrap();
    assert!(third.acquire().now_or_never().is_none());
}

/// A waiter that got one node's vote returns it to the request ahead, however seldom it polls.
#[tokio::test(start_paused = true)]
async fn l1_l6_a_waiter_that_polls_hourly_keeps_no_vote_from_others() {
    for (poll, ttl) in [(3_600_000, 1000), (60_000, 1000), (200, 100)] {
        let cluster = nodes(&[2; 3]);
        let holding = patient(&cluster).connect().await.unwrap();
        let builder = patient(&cluster).fifo_retry_delay(millis(poll));
        let waiting = builder.connect().await.unwrap();
        let held = holding.lock("r", millis(ttl)).await.unwrap();
        let next = tokio::spawn(holding.lock("r", millis(ttl)).wait_forever());

        sleep(millis(20)).await;
        let last = tokio::spawn(waiting.lock("r", TTL).wait_forever());

        for n in 0..4 {
            // Node 0 hangs until the lease has expired there.
            cluster.server(0).pause();
            sleep(millis(ttl * 13 / 10 + 37 * n % 20)).await;
            cluster.server(0).resume();
            sleep(millis(5 * ttl)).await;
            assert!(held.is_held());
        }

        cluster.server(1).pause();
        sleep(millis(3 * ttl)).await;
        assert!(held.is_held(), "L6: polls every {poll} ms, ttl {ttl} ms");

        held.release().await.unwrap();
        let served = timeout(secs(5), next).await;
        assert!(served.is_ok(), "L1: polls every {poll} ms, ttl {ttl} ms");
        last.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn l1_many_waiters_whose_ttl_is_too_short_do_not_take_turns_for_ever() {
    for (latency, waiter_ttl, many) in [(200, 250, 5), (85, 100, 20)] {
        let cluster = nodes(&[latency; 3]);
        let ttl = millis(10_000);
        let hasty = patient(&cluster).fifo_ephemeral_ttl(millis(waiter_ttl));
        let hasty = hasty.connect().await.unwrap();
        let other = client(&cluster).await;
        let guard = other.lock("r", ttl).await.unwrap();

        for _ in 0..many {
            tokio::spawn(hasty.lock("r", ttl).wait_forever());
            sleep(millis(137)).await;
        }
        sleep(millis(1000)).await;

        let mut ticket = other
            .lock("r", ttl)
            .wait_timeout(3 * ttl)
            .enqueue()
            .await
            .unwrap();
        drop(guard);
        drop(ticket.acquire().await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn f3_waiters_whose_process_has_ended_cost_nothing() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let held = client.lock("r", TTL).await.unwrap();
    let wait = async |dying: FifoRedlock| dying.lock("r", TTL).enqueue().await.unwrap();
    dies(patient(&cluster), wait).await;
    let mut alive = client.lock("r", TTL).enqueue().await.unwrap();
    assert_eq!(alive.position(), 1);
    drop(held);
    drop(timeout(millis(1), alive.acquire()).await.unwrap().unwrap());
}

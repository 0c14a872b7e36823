//! When later requests can pass one that has several names or a `min_hold` (F6).

use std::time::Duration;

use futures::{FutureExt, future::try_join_all};
use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::rig::{TTL, client, millis, nodes, secs};

/// How long each holder works. This outlasts every pause, so a request that only misses its turn
/// lets one rival pass (C4), whereas a request that starts again lets all of them pass.
const WORK: Duration = secs(20);

/// The names that each of three messages needs.
const MESSAGES: [&[&str]; 3] = [&["a"], &["a", "b"], &["b"]];

/// Works under `guard`, and returns when that work began.
async fn work(guard: LockGuard) -> Instant {
    let began_at = Instant::now();
    guard.run(|_| sleep(WORK)).await.unwrap();
    began_at
}

/// Takes a place for each set of names in turn, and spawns a task that works with that ticket.
async fn enqueue_each(redlock: &FifoRedlock, sets: [&[&str]; 3]) -> Vec<JoinHandle<Instant>> {
    let mut tasks = Vec::new();
    for names in sets {
        let request = redlock.lock_all(names, TTL).wait_forever();
        let mut ticket = request.enqueue().await.unwrap();
        let task = async move { work(ticket.acquire().await.unwrap()).await };
        tasks.push(tokio::spawn(task));
    }
    tasks
}

/// Counts the `rivals` that have had the lock before `guard`.
async fn count_served_before(guard: LockGuard, rivals: Vec<JoinHandle<Instant>>) -> usize {
    let own_start = work(guard).await;
    let starts = try_join_all(rivals).await.unwrap();
    starts.iter().filter(|start| **start < own_start).count()
}

#[tokio::test(start_paused = true)]
async fn f6_a_lock_all_that_is_unpolled_for_too_long_starts_again_at_the_back() {
    for (ttl, pause, expected) in [
        (TTL, millis(3300), 0),
        (TTL, millis(5050), 3),
        (secs(1), millis(600), 0),
        (secs(1), millis(1050), 3),
    ] {
        for has_ticket in [false, true] {
            let redlock = client(&nodes(&[1])).await;
            let held = redlock.lock("b", TTL).await.unwrap();
            let request = redlock.lock_all(["a", "b"], ttl);
            let mut call = if has_ticket {
                let mut ticket = request.enqueue().await.unwrap();
                async move { ticket.acquire().await }.boxed()
            } else {
                request.boxed()
            };
            assert!(timeout(secs(1), &mut call).await.is_err());
            let rivals = enqueue_each(&redlock, [&["b"]; 3]).await;

            sleep(pause).await;
            drop(held);

            let passed = count_served_before(call.await.unwrap(), rivals).await;
            assert_eq!(passed, expected, "{pause:?}, ticket: {has_ticket}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f6_c4_an_unpolled_waiter_starts_again_only_if_it_had_taken_its_turn() {
    let redlock = client(&nodes(&[10])).await;

    for (takes_turn, expected) in [(false, 1), (true, 3)] {
        for mut request in [
            redlock.lock("b", TTL).min_hold(secs(1)),
            redlock.lock_all(["b", "c"], TTL),
        ] {
            let case = format!("{request:?}, takes its turn: {takes_turn}");
            let held = redlock.lock("b", TTL).await.unwrap();
            assert!(timeout(secs(1), &mut request).await.is_err());
            let rivals = enqueue_each(&redlock, [&["b"]; 3]).await;

            held.release().await.unwrap();
            if takes_turn {
                // The request needs another round trip, so it gets a lease but no guard.
                assert!(timeout(millis(5), &mut request).await.is_err());
            }
            sleep(secs(6)).await;

            let passed = count_served_before(request.await.unwrap(), rivals).await;
            assert_eq!(passed, expected, "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f6_a_lock_all_starts_again_at_the_back_if_an_outage_ends_its_lease() {
    for (outage, expected) in [(TTL / 5, 0), (TTL, 3)] {
        let deployment = nodes(&[1]);
        let redlock = client(&deployment).await;
        let held = redlock.lock("b", 3 * TTL).await.unwrap();
        let mut call = tokio::spawn(redlock.lock_all(["a", "b"], TTL));
        assert!(timeout(secs(1), &mut call).await.is_err());
        let rivals = enqueue_each(&redlock, [&["b"]; 3]).await;

        deployment.server(0).pause();
        sleep(outage).await;
        deployment.server(0).resume();
        drop(held);

        let guard = call.await.unwrap().unwrap();
        let passed = count_served_before(guard, rivals).await;
        assert_eq!(passed, expected, "{outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn f6_a_later_ticket_passes_on_a_name_that_an_earlier_one_has_yet_to_reach() {
    let redlock = client(&nodes(&[1])).await;

    let tasks = enqueue_each(&redlock, MESSAGES).await;

    let starts = try_join_all(tasks).await.unwrap();
    assert!(starts[0] < starts[1], "the first name keeps its order");
    assert!(starts[2] < starts[1], "the third message passes the second");
}

#[tokio::test(start_paused = true)]
async fn messages_with_several_names_stay_in_order_if_each_guard_is_awaited() {
    // This client has the default time limit, which is shorter than the work.
    let redlock = FifoRedlock::in_memory(1);

    let mut tasks = Vec::new();
    for names in MESSAGES {
        let guard = redlock.lock_all(names, TTL).wait_forever().await.unwrap();
        tasks.push(tokio::spawn(work(guard)));
    }

    let starts = try_join_all(tasks).await.unwrap();
    assert!(starts[0] + WORK <= starts[1]);
    assert!(starts[1] + WORK <= starts[2]);
}

//! A release gives the lock to the first waiter: quickly, on all nodes, and for its whole ttl.

use std::time::Duration;

use redlock_fifo::{FifoRedlock, LockGuard, testing::MemoryDeployment};
use tokio::{
    task::JoinHandle,
    time::{Instant, advance, sleep, timeout},
};

use crate::rig::{
    GRACE, RawKeys, TIMEOUT, TTL, calls, client, lengthen, millis, nodes, secs, settle,
};

const SLOW: Duration = millis(8);

const QUICK: Duration = millis(2);

#[tokio::test(start_paused = true)]
async fn a_handoff_is_one_call_per_node_with_no_extension_after_it() {
    for latencies in [[0, 0, 0], [2, 2, 2], [2, 4, 6]] {
        let cluster = nodes(&latencies);
        let one = client(&cluster).await;
        let two = client(&cluster).await;
        let held = one.lock("r", TTL).await.unwrap();
        let next = tokio::spawn(two.lock("r", TTL));
        sleep(millis(110)).await;
        let before = calls(&cluster);
        held.release().await.unwrap();
        let guard = next.await.unwrap().unwrap();
        sleep(TTL / 4).await;
        assert_eq!(calls(&cluster) - before, 3, "{latencies:?}");
        assert!(guard.is_held());
    }
}

/// The pushes of a handoff arrive one after another. The first must not start a poll, however long
/// the wait has been.
#[tokio::test(start_paused = true)]
async fn a_handoff_takes_one_call_per_node_after_a_long_wait() {
    let cluster = nodes(&[2, 4, 6]);
    let redlock = client(&cluster).await;
    let held = redlock.lock("r", TTL).await.expect("it is free");
    let head = redlock.lock("r", TTL).enqueue().await.expect("room");
    let mut waiter = redlock.lock("r", TTL).enqueue().await.expect("room");
    drop(head);

    // Longer than the first waiter's poll interval. This waiter does not know that it is first.
    sleep(secs(1)).await;
    let calls = || cluster.servers().map(|node| node.call_count()).sum::<u64>();
    let before = calls();
    held.release().await.expect("it was held");
    sleep(millis(50)).await;
    assert_eq!(calls() - before, 3);
    drop(waiter.acquire().await.expect("its turn has come"));
}

/// Makes the nodes with a set bit slow.
fn set_latencies(cluster: &MemoryDeployment, slow: u32) {
    for (place, node) in cluster.servers().enumerate() {
        node.set_latency(if slow >> place & 1 == 1 { SLOW } else { QUICK });
    }
}

/// How long a request takes when it races with a release. The nodes in `asked` are slow for the
/// request, and those in `told` for the release. The two start `delay` apart.
async fn meet(asked: u32, told: u32, delay: Duration, release_first: bool) -> Duration {
    let cluster = MemoryDeployment::new(3);
    // No poll or keep-alive is due during the test, so only a push can notify the waiter in time.
    let client = async || {
        let builder = FifoRedlock::builder().memory(&cluster);
        let builder = builder.fifo_retry_delay(TTL).fifo_ephemeral_ttl(TTL);
        builder.connect().await.expect("memory nodes")
    };

    let holder = client().await;
    let waiter = client().await;
    let held = holder.lock("r", TTL * 10).await.expect("it is free");

    sleep(secs(1)).await;
    let start = Instant::now();
    let lock = async {
        if release_first {
            sleep(delay).await;
        }
        set_latencies(&cluster, asked);
        waiter.lock("r", TTL).await.expect("its turn comes")
    };
    let release = async {
        if !release_first {
            sleep(delay).await;
        }
        set_latencies(&cluster, told);
        held.release().await.expect("it was held");
    };
    let (guard, ()) = tokio::join!(biased; lock, release);
    let took = start.elapsed();
    drop(guard);
    holder.shutdown(TIMEOUT).await.unwrap();
    waiter.shutdown(TIMEOUT).await.unwrap();
    took
}

#[tokio::test(start_paused = true)]
async fn a_request_that_races_with_a_release_is_notified_of_its_turn() {
    for asked in 0..8 {
        for told in (0..8).step_by(test_support::size(3, 1)) {
            for millis in [0, 1, 3, 4] {
                for release_first in [false, true] {
                    let delay = Duration::from_millis(millis);
                    let took = meet(asked, told, delay, release_first).await;
                    assert!(
                        took <= SLOW * 6,
                        "{asked:03b} {told:03b} {delay:?} {release_first}: {took:?}"
                    );
                }
            }
        }
    }
}

/// The holder's task may block at once, so the lease cannot rely on an early renewal.
#[tokio::test(start_paused = true)]
async fn s3_a_lock_that_was_waited_for_starts_with_most_of_its_ttl() {
    let ttl = secs(30);
    for waited in [10, 1600, 4900, 12_000].map(millis) {
        let cluster = nodes(&[2; 3]);
        let one = client(&cluster).await;
        let two = client(&cluster).await;
        let held = one.lock("r", ttl).await.unwrap();

        tokio::spawn(async move {
            sleep(waited).await;
            drop(held);
        });
        let guard = two.lock("r", ttl).await.unwrap();
        assert!(
            guard.remaining() > ttl * 13 / 20,
            "after {waited:?}: {:?}",
            guard.remaining()
        );

        let left: Vec<_> = cluster.servers().map(|node| node.ttl("r")).collect();
        assert!(
            left.iter().all(|left| *left > Some(ttl - millis(100))),
            "{left:?}"
        );

        advance(secs(7)).await;
        assert!(guard.is_held());
    }
}

/// Hands `r` from one client to another, and returns the new guard.
async fn handed_over(cluster: &MemoryDeployment, ttl: Duration) -> LockGuard {
    let one = client(cluster).await;
    let two = client(cluster).await;
    let held = one.lock("r", ttl).await.unwrap();
    let mut next = two.lock("r", ttl).enqueue().await.unwrap();
    sleep(millis(500)).await;
    held.release().await.unwrap();
    next.acquire().await.unwrap()
}

/// A deletion on one node has the same effect as a restart of that node.
#[tokio::test(start_paused = true)]
async fn s1_a_deletion_on_one_node_after_a_handoff_lets_no_waiter_in() {
    for ttl in [TTL, GRACE] {
        for moment in [500, 5500] {
            for place in 0..3 {
                let cluster = nodes(&[2, 2, 2]);
                let waiting = client(&cluster).await;
                let guard = handed_over(&cluster, ttl).await;
                let lock = waiting.lock("r", ttl).wait_forever();
                let waiter = tokio::spawn(lock);

                sleep(millis(moment)).await;
                cluster.server(place).delete("r");
                sleep(ttl).await;
                assert!(
                    guard.is_held() && !waiter.is_finished(),
                    "{ttl:?}: deleted on node {place} after {moment} ms"
                );

                guard.release().await.unwrap();
                waiter.await.unwrap().unwrap().release().await.unwrap();
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_that_was_handed_over_survives_a_restart_of_any_node_at_any_time() {
    for ttl in [10, 30].map(secs) {
        for latencies in [[0, 0, 0], [2, 2, 2], [0, 0, 20]] {
            for moment in [1, 4, 9] {
                for place in 0..3 {
                    let cluster = MemoryDeployment::new(3);
                    for (node, latency) in cluster.servers().zip(latencies) {
                        node.set_latency(millis(latency));
                    }
                    sleep(secs(100)).await;
                    let guard = handed_over(&cluster, ttl).await;
                    sleep(secs(moment)).await;
                    cluster.server(place).restart();
                    sleep(2 * ttl).await;

                    assert!(
                        guard.is_held(),
                        "{ttl:?}, {latencies:?}: node {place} restarted {moment} s after the handoff"
                    );
                    guard.release().await.unwrap();
                }
            }
        }
    }
}

/// Starts a request at each interval. The requests are equally near all nodes and give up soon.
fn newcomers(cluster: &MemoryDeployment, latencies: [u64; 3], every: Duration) -> JoinHandle<()> {
    let cluster = cluster.clone();
    tokio::spawn(async move {
        loop {
            sleep(every).await;
            lengthen(&cluster, millis(10));
            let newcomer = client(&cluster).await;
            let lock = async move { newcomer.lock("r", TTL).await.map(drop) };
            tokio::spawn(timeout(millis(100), lock));
            settle().await;
            for (node, latency) in cluster.servers().zip(latencies) {
                node.set_latency(millis(latency));
            }
        }
    })
}

/// The token is written to nodes that are near and far, while newcomers raise the counters.
#[tokio::test(start_paused = true)]
async fn l3_a_handoff_does_not_chase_the_tickets_of_newcomers() {
    let latencies = [11, 43, 101];
    for every in [7, 20] {
        for phase in [0, 3] {
            let cluster = nodes(&latencies);
            let one = client(&cluster).await;
            let two = client(&cluster).await;
            let guard = one.lock("r", TTL).await.unwrap();
            let next = tokio::spawn(two.lock("r", TTL).wait_forever());

            sleep(millis(1000)).await;
            let newcomers = newcomers(&cluster, latencies, millis(every));
            sleep(millis(300 + phase)).await;
            let start = Instant::now();
            drop(guard);
            drop(next.await.unwrap().unwrap());
            let took = start.elapsed();
            newcomers.abort();
            assert!(took < millis(250), "one every {every} ms: {took:?}");
        }
    }
}

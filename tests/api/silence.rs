//! One node or more are silent, and much else is under way.

use std::{future::IntoFuture, time::Duration};

use futures::future::join_all;
use redlock_fifo::{FifoRedlock, LockError, LockGuard, MemoryCluster};
use tokio::time::{Instant, sleep, sleep_until};

use crate::rig::{millis, nodes, with_defaults};

const TTL: Duration = Duration::from_secs(60);

/// How often a client fills its limit of requests in flight to send `count` of them to a silent node (L1, L4, C3).
fn waves(count: usize) -> u32 {
    u32::try_from(count.div_ceil(256).max(1)).unwrap()
}

/// Takes so many locks that nobody else wants.
async fn others(redlock: &FifoRedlock, count: usize) -> Vec<LockGuard> {
    let lock = |index| redlock.lock(format!("other {index}"), TTL).into_future();
    let locks = join_all((0..count).map(lock)).await;
    locks.into_iter().map(Result::unwrap).collect()
}

/// Two attempts split the votes of the nodes that answer. Tells how long one of them takes.
async fn split_attempts(busy: usize) -> Duration {
    let cluster = MemoryCluster::new(3);
    let (one, two) = (with_defaults(&cluster).await, with_defaults(&cluster).await);
    cluster.node(2).pause();
    let _others = (others(&one, busy).await, one.try_lock("mine", TTL).await);
    sleep(millis(10)).await;
    let attempt = |redlock: FifoRedlock| {
        tokio::spawn(async move {
            let start = Instant::now();
            assert!(redlock.try_lock("r", TTL).await.unwrap().is_none());
            start.elapsed()
        })
    };
    cluster.node(0).set_latency(millis(10));
    cluster.node(1).set_latency(millis(2));
    let first = attempt(one.clone());
    sleep(millis(2)).await;
    cluster.node(0).set_latency(Duration::ZERO);
    let second = attempt(two.clone());
    first.await.unwrap().max(second.await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn l4_a_split_vote_beside_a_hung_node_costs_one_node_timeout_per_wave() {
    for busy in [0, 20, 100, 500] {
        let took = split_attempts(busy).await;
        assert!(took < millis(500) * waves(busy) + millis(100), "beside {busy} others: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn c3_a_shutdown_beside_a_hung_node_takes_a_few_timeouts_per_wave() {
    for guards in [1, 16, 100, 1000] {
        let cluster = MemoryCluster::new(3);
        let redlock = with_defaults(&cluster).await;
        let held = others(&redlock, guards).await;
        cluster.node(0).pause();
        drop(held);
        let start = Instant::now();
        redlock.shutdown().await;
        let took = start.elapsed();
        assert!(took < Duration::from_secs(4) * waves(guards), "{guards} guards: {took:?}");
    }
}

/// The lease was long once, and is short by now.
#[tokio::test(start_paused = true)]
async fn c3_a_shutdown_does_not_wait_for_what_has_expired() {
    let (short, long) = (millis(10_000), millis(3_600_000));
    let cluster = MemoryCluster::new(3);
    let redlock = with_defaults(&cluster).await;
    let guard = redlock.lock("r", short).await.unwrap();
    guard.extend(long).await.unwrap();
    guard.extend(short).await.unwrap();
    sleep(2 * long).await;
    cluster.node(0).stop();
    cluster.node(1).stop();
    drop(guard);
    let start = Instant::now();
    redlock.shutdown().await;
    let took = start.elapsed();
    assert!(took < short + millis(2000), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn l1_requests_that_no_quorum_answers_fail_a_wave_at_a_time() {
    for (count, hung) in [(1, 2), (100, 3), (3000, 2)] {
        let cluster = MemoryCluster::new(3);
        let redlock = with_defaults(&cluster).await;
        cluster.nodes().take(hung).for_each(|node| node.pause());
        let start = Instant::now();
        let lock = |index| redlock.lock(format!("r{index}"), TTL).into_future();
        for outcome in join_all((0..count).map(lock)).await {
            assert!(matches!(outcome, Err(LockError::NoQuorum(_))), "{outcome:?}");
        }
        let took = start.elapsed();
        assert!(took < millis(500) * waves(count) + millis(100), "{count} requests: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn l4_requests_with_rising_timeouts_do_not_wait_for_one_after_the_other() {
    let (cluster, node_timeout) = (MemoryCluster::new(3), millis(2000));
    let builder = FifoRedlock::builder().memory(&cluster).node_timeout(node_timeout);
    let redlock = builder.connect().await.unwrap();
    cluster.nodes().take(2).for_each(|node| node.pause());
    let start = Instant::now();
    join_all((0..500).map(|index| redlock.lock(format!("r{index}"), millis(3000 + index)))).await;
    assert!(start.elapsed() < 2 * node_timeout, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn l1_a_burst_asks_a_node_again_that_was_silent_when_the_burst_began() {
    // Nodes 0 and 1 hang in turn, each from one of these times to the next.
    for times in [&[0, 600, 1200][..], &[0, 550, 900], &[0, 600, 1200, 1900, 3000]] {
        let cluster = nodes(&[200, 200, 2]);
        let (redlock, start) = (with_defaults(&cluster).await, Instant::now());
        let faults = async {
            for (step, time) in times.iter().enumerate() {
                sleep_until(start + millis(*time)).await;
                let node = cluster.node(step / 2 % 2);
                if step % 2 == 0 { node.pause() } else { node.resume() }
            }
        };
        tokio::join!(faults, others(&redlock, 3000));
    }
}

//! What several files need: clients on memory nodes, and a clock that stands outside of the paused one.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_fifo::{Builder, Error, ErrorKind, FifoRedlock, LockGuard, testing::MemoryCluster};

use crate::cluster::{Outcome, PATIENCE};

/// The ttl of a lock, unless a test needs another.
pub(crate) const TTL: Duration = secs(10);
/// The default of `restart_grace`.
pub(crate) const GRACE: Duration = secs(30);
/// The default of `fifo_ephemeral_ttl`.
pub(crate) const EPHEMERAL: Duration = secs(5);

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A client on `cluster` with the default settings.
pub(crate) async fn with_defaults(cluster: &MemoryCluster) -> FifoRedlock {
    FifoRedlock::builder().memory(cluster).connect().await.unwrap()
}

/// A builder on `cluster` whose waiters never give up.
pub(crate) fn patient(cluster: &MemoryCluster) -> Builder {
    FifoRedlock::builder().memory(cluster).fifo_retry_count(None)
}

/// A client on `cluster` whose waiters never give up.
pub(crate) async fn client(cluster: &MemoryCluster) -> FifoRedlock {
    patient(cluster).connect().await.unwrap()
}

/// A client whose waiters never give up, and whose `enqueue` accepts a line of any length.
pub(crate) async fn unbounded(cluster: &MemoryCluster) -> FifoRedlock {
    patient(cluster).fifo_queue_length(None).connect().await.unwrap()
}

/// Takes `count` locks that nobody else wants, each for `ttl` milliseconds.
pub(crate) async fn held(redlock: &FifoRedlock, count: usize, ttl: u64) -> Vec<LockGuard> {
    try_join_all((0..count).map(|n| redlock.lock(format!("l{n}"), millis(ttl)))).await.unwrap()
}

/// Asserts that a call was refused as an invalid argument, with `reason` in the message.
#[track_caller]
pub(crate) fn assert_invalid<T>(outcome: Result<T, Error>, reason: &str) {
    let kind = outcome.kind();
    assert!(
        matches!(&kind, Err(ErrorKind::InvalidArgument(it)) if it.contains(reason)),
        "{kind:?}"
    );
}

/// How many calls all nodes have handled.
pub(crate) fn calls(cluster: &MemoryCluster) -> u64 {
    cluster.nodes().map(|node| node.calls()).sum()
}

/// Nothing may be left once the clients are shut down.
pub(crate) async fn assert_no_residue(cluster: &MemoryCluster, clients: &[&FifoRedlock]) {
    for client in clients {
        client.shutdown(PATIENCE).await.unwrap();
    }
    for node in cluster.nodes() {
        assert_eq!(node.used(), [""; 0], "{node:?}");
    }
}

/// Nodes whose calls take this many milliseconds each.
pub(crate) fn nodes(latencies: &[u64]) -> MemoryCluster {
    let cluster = MemoryCluster::new(latencies.len());
    for (node, latency) in cluster.nodes().zip(latencies) {
        node.set_latency(millis(*latency));
    }
    cluster
}

/// From now on calls to any node take `latency`.
pub(crate) fn lengthen(cluster: &MemoryCluster, latency: Duration) {
    cluster.nodes().for_each(|node| node.set_latency(latency));
}

/// Every order of the numbers from 0 to below `count`.
pub(crate) fn orders(count: usize) -> Vec<Vec<usize>> {
    let mut orders = vec![Vec::new()];
    for next in 0..count {
        orders = orders
            .iter()
            .flat_map(|order: &Vec<usize>| {
                (0..=order.len()).map(move |place| {
                    let mut longer = order.clone();
                    longer.insert(place, next);
                    longer
                })
            })
            .collect();
    }
    orders
}

/// Lets the background tasks catch up, without time passing.
pub(crate) async fn settle() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

/// Puts the counter of "r" on node 1 twenty seconds ahead of the others'. No client is left that hints at it.
pub(crate) async fn let_node_1_run_ahead(cluster: &MemoryCluster) {
    cluster.node(0).pause();
    cluster.node(2).pause();
    cluster.node(1).step_clock(20.0);
    assert!(
        client(cluster).await.lock("r", TTL).wait_timeout(Duration::ZERO).enqueue().await.is_err()
    );
    tokio::time::sleep(secs(1)).await;
    cluster.node(1).step_clock(-20.0);
    cluster.nodes().for_each(|node| node.resume());
    tokio::time::sleep(secs(4)).await;
}

/// Runs a behaviour that must not keep a task busy. A task that never yields stops the paused clock as well, so
/// a clock outside of it has to tell.
pub(crate) fn ends(behaviour: impl AsyncFnOnce() + Send + 'static) {
    let (done, finished) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(behaviour());
        done.send(()).unwrap();
    });
    let finished = finished.recv_timeout(Duration::from_secs(20));
    assert_eq!(finished, Ok(()), "a task spins, or the behaviour failed");
}

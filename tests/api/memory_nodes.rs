//! What memory nodes promise besides being nodes: clusters of any age in one client, and restarts.

use std::time::Duration;

use redlock_fifo::{BuildError, ErrorKind, FifoRedlock, testing::MemoryCluster};
use tokio::time::sleep;

use crate::{cluster::Outcome, memory::RawKeys};

const TTL: Duration = Duration::from_secs(10);

async fn on(clusters: [&MemoryCluster; 3]) -> FifoRedlock {
    let builder = clusters
        .into_iter()
        .fold(FifoRedlock::builder(), |builder, cluster| builder.memory(cluster));
    builder.connect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn s1_clusters_of_different_age_are_one_in_any_order() {
    let a = MemoryCluster::new(1);
    sleep(Duration::from_secs(60)).await;
    let (b, c) = (MemoryCluster::new(1), MemoryCluster::new(1));
    let (one, other) = (on([&a, &b, &c]).await, on([&b, &c, &a]).await);
    let guard = other.lock("r", TTL).await.unwrap();
    assert!(matches!(one.try_lock("r", TTL).await, Ok(None)));
    let nodes = a.nodes().chain(b.nodes()).chain(c.nodes());
    let left: Vec<_> = nodes.map(|node| node.ttl("r")).collect();
    assert!(left.iter().all(|left| (Some(TTL * 2 / 3)..=Some(TTL)).contains(left)), "{left:?}");
    guard.release().await.unwrap();
    // Only one vote is left that counts.
    sleep(Duration::from_secs(100)).await;
    a.node(0).stop();
    b.node(0).restart();
    let outcome = one.try_lock("r", TTL).await;
    assert!(matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_client_needs_a_quorum_to_begin_with() {
    let cluster = MemoryCluster::new(3);
    cluster.node(0).stop();
    assert!(FifoRedlock::builder().memory(&cluster).connect().await.is_ok());
    cluster.node(1).stop();
    let refused = FifoRedlock::builder().memory(&cluster).connect().await;
    let Err(BuildError::Unreachable { failures, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert_eq!(failures.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn clusters_without_nodes_are_none() {
    let redlock =
        on([&MemoryCluster::new(3), &MemoryCluster::new(0), &MemoryCluster::new(0)]).await;
    drop(redlock.lock("r", TTL).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_restart_ends_what_was_under_way() {
    let cluster = MemoryCluster::new(3);
    let builder = FifoRedlock::builder().memory(&cluster);
    let builder = builder.restart_grace(Duration::ZERO);
    let redlock = builder.connect().await.unwrap();
    cluster.node(0).set_latency(Duration::from_secs(3600));
    drop(redlock.lock("a", TTL).await.unwrap());
    sleep(Duration::from_secs(1)).await;
    cluster.node(0).set_latency(Duration::ZERO);
    cluster.node(0).restart();
    sleep(Duration::from_secs(60)).await;
    cluster.node(1).stop();
    let outcome = redlock.try_lock("b", TTL).await;
    assert!(matches!(outcome, Ok(Some(_))), "{outcome:?}");
}

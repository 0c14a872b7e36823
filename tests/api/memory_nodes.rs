//! How memory nodes simulate failed connections and restarts.

use std::time::Duration;

use redlock_fifo::{
    BuildError, FifoRedlock,
    testing::{MemoryDeployment, Topology},
};
use test_support::Attempt;
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn a_client_needs_a_quorum_to_begin_with() {
    let cluster = MemoryDeployment::new(3);
    cluster.server(0).stop();
    assert!(
        FifoRedlock::builder()
            .memory(&cluster)
            .connect()
            .await
            .is_ok()
    );

    cluster.server(1).stop();
    let refused = FifoRedlock::builder().memory(&cluster).connect().await;
    let Err(BuildError::Unreachable { failures, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert_eq!(failures.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_restart_fails_the_calls_in_flight() {
    let cluster = MemoryDeployment::new(3);
    let builder = FifoRedlock::builder().memory(&cluster);
    let builder = builder.restart_grace(Duration::ZERO);
    let redlock = builder.connect().await.unwrap();

    cluster.server(0).set_latency(Duration::from_secs(3600));
    drop(redlock.lock("a", TTL).await.unwrap());
    sleep(Duration::from_secs(1)).await;
    cluster.server(0).set_latency(Duration::ZERO);
    cluster.server(0).restart();
    sleep(Duration::from_secs(60)).await;
    cluster.server(1).stop();
    let outcome = redlock.try_lock("b", TTL).await.decided();
    assert!(matches!(outcome, Ok(Some(_))), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replicated_deployment_grants_its_first_lock_at_once() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        let memory = MemoryDeployment::replicated(topology);
        let redlock = FifoRedlock::builder()
            .memory(&memory)
            .connect()
            .await
            .unwrap();

        let guard = redlock
            .lock("r", TTL)
            .wait_timeout(Duration::from_secs(1))
            .await;
        assert!(guard.is_ok(), "{topology:?}: {guard:?}");
    }
}

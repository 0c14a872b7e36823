//! An outage that the tests of a failing subscriber, logger and recorder share.

use std::time::Duration;

use redlock_fifo::{
    ErrorKind, FifoRedlock,
    testing::{MemoryDeployment, Topology},
};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(30);
const OUTAGE: Duration = Duration::from_secs(5);

/// Takes a holder and a waiter through an outage of each topology, and asserts that it harms
/// neither them nor their client.
pub(crate) async fn assert_locks_survive_outages() {
    let independent = [1, 3].map(MemoryDeployment::new);
    let topologies = [Topology::Address, Topology::Sentinel, Topology::Cluster];
    let replicated = topologies.map(MemoryDeployment::replicated);

    for memory in independent.iter().chain(&replicated) {
        assert_locks_survive_outage(memory).await;
    }
}

async fn assert_locks_survive_outage(memory: &MemoryDeployment) {
    let builder = FifoRedlock::builder().memory(memory);
    let redlock = builder.connect().await.unwrap();
    let guard = redlock.lock("r", TTL).await.unwrap();
    let request = redlock.lock("r", TTL).wait_timeout(10 * TTL);
    let mut ticket = request.enqueue().await.unwrap();

    // A failed call is reported on the caller's task, and the rest on the client's own.
    memory.outage(OUTAGE);
    let error = redlock.try_lock("other", TTL).await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::NoQuorum { .. }),
        "{error}"
    );
    assert!(!redlock.health().is_ready());

    sleep(2 * TTL).await;
    assert!(redlock.health().is_ready(), "{}", redlock.health());
    assert!(guard.is_held());

    guard.release().await.unwrap();
    drop(ticket.acquire().await.unwrap());
    redlock.shutdown(TTL).await.unwrap();
}

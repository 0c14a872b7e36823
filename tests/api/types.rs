//! What users may do with the types: share, send, spawn, box. Checked when this compiles.

use std::{error::Error, time::Duration};

use redlock_fifo::{
    BuildError, Builder, FifoRedlock, Health, Lease, LeaseLost, LockGuard, LockRequest, NodeError,
    Positions, Semaphore, StillHeld, Ticket, TryLock, WaitForLoss,
    admin::{Admin, Holders, Inspection},
    testing::{MemoryDeployment, MemoryServer},
};
use test_support::Attempt;

use crate::rig::TIMEOUT;

const TTL: Duration = Duration::from_secs(10);

const fn shared<T: Send + Sync + 'static>() {}
const fn sent<T: Send + 'static>() {}
const fn cloned<T: Clone>() {}
const fn unpinned<T: Unpin>() {}
const fn error<T: Error + Clone + PartialEq + Send + Sync + 'static>() {}
const fn shown<T: std::fmt::Debug>() {}

const _: () = {
    shared::<FifoRedlock>();
    cloned::<FifoRedlock>();
    shared::<LockGuard>();
    shared::<Ticket>();
    shared::<Lease>();
    cloned::<Lease>();
    shared::<Semaphore>();
    shared::<Health>();
    shared::<Admin>();
    shared::<MemoryDeployment>();
    shared::<MemoryServer>();
    shared::<Inspection>();
    sent::<Builder>();
    cloned::<Builder>();

    sent::<LockRequest>();
    unpinned::<LockRequest>();
    sent::<TryLock>();
    sent::<WaitForLoss>();
    unpinned::<WaitForLoss>();
    sent::<Positions>();
    unpinned::<Positions>();
    sent::<Holders>();
    unpinned::<Holders>();

    error::<BuildError>();
    error::<redlock_fifo::Error>();
    error::<StillHeld>();
    error::<LeaseLost>();
    error::<NodeError>();

    shown::<FifoRedlock>();
    shown::<Builder>();
    shown::<LockRequest>();
    shown::<WaitForLoss>();
    shown::<LockGuard>();
    shown::<Ticket>();
    shown::<Positions>();
};

fn sendable<F: Future + Send>(future: F) -> F {
    future
}

#[tokio::test(start_paused = true)]
async fn every_future_of_the_api_can_be_sent() {
    let client = FifoRedlock::in_memory(3);
    let guard = sendable(client.lock("a", TTL)).await.unwrap();
    sendable(guard.verify()).await.unwrap();
    sendable(guard.extend(TTL)).await.unwrap();
    let mut ticket = sendable(client.lock("a", TTL).enqueue()).await.unwrap();
    assert!(sendable(client.try_lock("a", TTL)).await.is_taken());

    sendable(guard.release()).await.unwrap();
    let guard = sendable(ticket.acquire()).await.unwrap();
    let other = sendable(client.lock("a", TTL).enqueue()).await.unwrap();
    sendable(other.leave()).await.unwrap();
    assert!(sendable(client.admin().inspect("a")).await.is_ok());

    drop(guard);
    sendable(client.shutdown(TIMEOUT)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_guard_can_be_shared_and_moved_and_watched_by_a_child() {
    let client = FifoRedlock::in_memory(3);
    let guard = std::sync::Arc::new(client.lock("a", TTL).await.unwrap());
    let watch = tokio::spawn(guard.lost());
    let worker = guard.clone();
    let token = tokio::spawn(async move { worker.is_held().then(|| worker.fencing_token()) });
    assert_eq!(token.await.unwrap(), Some(guard.fencing_token()));
    drop(guard);
    assert_eq!(watch.await.unwrap(), LeaseLost::Released);
}

#[test]
fn work_may_borrow_and_be_sent() {
    async fn work(client: FifoRedlock, mut total: Vec<u64>) -> Vec<u64> {
        let name = String::from("a");
        let done = client.lock(name.as_str(), TTL).run(async |guard| {
            total.push(guard.fencing_token());
        });
        done.await.expect("free");
        total
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let total = runtime.block_on(async {
        let client = FifoRedlock::in_memory(1);
        tokio::spawn(work(client, Vec::new()))
            .await
            .expect("no panic")
    });
    assert_eq!(total.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_errors_of_connect_lock_and_shutdown_convert() -> Result<(), redlock_fifo::Error> {
    let cluster = redlock_fifo::testing::MemoryDeployment::new(1);
    let redlock = redlock_fifo::FifoRedlock::builder()
        .memory(&cluster)
        .connect()
        .await?;
    let ttl = std::time::Duration::from_secs(1);
    redlock.lock("r", ttl).await?.release().await?;
    redlock.shutdown(ttl).await?;
    assert!(!redlock.lock("r", ttl).await.unwrap_err().is_retryable());
    Ok(())
}

#[tokio::test]
async fn a_loop_of_calls_that_fail_at_once_lets_other_tasks_run() {
    let redlock = redlock_fifo::FifoRedlock::in_memory(1);
    let other = tokio::spawn(async {});
    for _ in 0..1000 {
        redlock
            .lock("", std::time::Duration::ZERO)
            .await
            .unwrap_err();
    }
    assert!(other.is_finished());
}

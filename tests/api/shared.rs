//! Shared leases: the lock as a read/write lock.

use futures::{FutureExt, future::try_join_all};
use redlock_fifo::testing::MemoryDeployment;
use redlock_fifo::{
    ErrorKind, LeaseLost, Ticket,
    admin::{Handoff, Mode, RequestInfo},
};
use test_support::Attempt;

use crate::rig::{Outcome, TTL, settle, with_defaults};

#[tokio::test(start_paused = true)]
async fn s6_s7_readers_hold_together_and_never_beside_a_writer() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;

    let writer = client.lock("r", TTL).await.unwrap();
    assert!(other.lock("r", TTL).shared().try_acquire().await.is_taken());

    let written = writer.fencing_token();
    drop(writer);
    let first = client.lock("r", TTL).shared().await.unwrap();
    let second = other.lock("r", TTL).shared().await.unwrap();
    let read = [first.fencing_token(), second.fencing_token()];
    for reader in [first, second] {
        reader.verify().await.unwrap();
        assert!(other.try_lock("r", TTL).await.is_taken());
        reader.release().await.unwrap();
    }
    let writer = client.lock("r", TTL).await.unwrap();

    assert!(
        read.iter()
            .all(|read| written < *read && *read < writer.fencing_token())
    );
}

#[tokio::test(start_paused = true)]
async fn f5_readers_behind_a_writer_wait_for_it_and_are_admitted_together() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let read = || client.lock("r", TTL).shared();
    let reader = read().await.unwrap();
    let mut writer = client.lock("r", TTL).enqueue().await.unwrap();
    assert!(read().try_acquire().await.is_taken());

    let mut later = [
        read().enqueue().await.unwrap(),
        read().enqueue().await.unwrap(),
    ];
    let seen = client.admin().inspect("r").await.unwrap();
    assert!(
        seen.holders()
            .iter()
            .map(RequestInfo::mode)
            .eq([Mode::Shared]),
        "{seen:?}"
    );
    assert!(seen.holders()[0].client_name().is_some());

    let modes = seen.waiters().iter().map(RequestInfo::mode);
    assert!(
        modes.eq([Mode::Exclusive, Mode::Shared, Mode::Shared]),
        "{seen:?}"
    );

    drop(reader);
    let writer = writer.acquire().await.unwrap();
    assert!(
        later
            .iter_mut()
            .all(|reader| reader.acquire().now_or_never().is_none())
    );

    drop(writer);
    try_join_all(later.iter_mut().map(Ticket::acquire))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn s6_several_names_can_be_shared() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let _first = client.lock_all(["a", "b"], TTL).shared().await.unwrap();
    let _second = client.lock_all(["b", "c"], TTL).shared().await.unwrap();
    assert!(client.try_lock("c", TTL).await.is_taken());
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_revoked_from_one_reader_only() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let first = client.lock("r", TTL).shared().await.unwrap();
    let id = client.admin().inspect("r").await.unwrap().holders()[0]
        .id()
        .to_owned();
    let second = client.lock("r", TTL).shared().await.unwrap();
    settle().await;

    assert!(client.admin().revoke("r", &id, Handoff::Now).await.unwrap());
    assert!(matches!(
        first.verify().await.kind(),
        Err(ErrorKind::Lost(_))
    ));
    assert_eq!(first.lost().await, LeaseLost::Revoked);
    second.release().await.unwrap();
}

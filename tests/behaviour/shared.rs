//! Shared leases: the lock as a read/write lock.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_fifo::{LeaseLost, TakeAway, Ticket, Waiter};

use crate::cluster::{run, until};

const TTL: Duration = Duration::from_secs(10);

#[test]
fn s6_s7_readers_hold_together_and_never_beside_a_writer() {
    run(3, async |cluster| {
        let (client, other) = (cluster.client().await, cluster.client().await);
        let writer = client.lock("r", TTL).await.unwrap();
        assert!(other.lock("r", TTL).shared().try_once().await.unwrap().is_none());
        let written = writer.fencing_token();
        drop(writer);
        let first = client.lock("r", TTL).shared().await.unwrap();
        let second = other.lock("r", TTL).shared().await.unwrap();
        let read = [first.fencing_token(), second.fencing_token()];
        for reader in [first, second] {
            assert!(reader.is_shared() && reader.is_valid().await.unwrap());
            assert!(other.try_lock("r", TTL).await.unwrap().is_none());
            reader.release().await.unwrap();
        }
        let writer = client.lock("r", TTL).await.unwrap();
        assert!(!writer.is_shared());
        assert!(read.iter().all(|read| written < *read && *read < writer.fencing_token()));
    });
}

#[test]
fn f5_readers_behind_a_writer_wait_for_it_and_are_admitted_together() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let read = || client.lock("r", TTL).shared();
        let reader = read().await.unwrap();
        let mut writer = client.enqueue("r", TTL).await.unwrap();
        assert!(read().try_once().await.unwrap().is_none());
        let mut later = [read().enqueue().await.unwrap(), read().enqueue().await.unwrap()];
        let seen = client.inspect("r").await.unwrap();
        assert_eq!((seen.holder(), seen.readers().len()), (None, 1));
        assert!(seen.readers()[0].client_name().is_some());
        assert!(seen.waiters().iter().map(Waiter::is_shared).eq([false, true, true]), "{seen:?}");
        drop(reader);
        let writer = writer.acquire().await.unwrap();
        assert!(!later.iter().any(Ticket::is_ready));
        drop(writer);
        try_join_all(later.iter_mut().map(Ticket::acquire)).await.unwrap();
    });
}

#[test]
fn s6_several_names_can_be_shared() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let _first = client.lock_all(["a", "b"], TTL).shared().await.unwrap();
        let _second = client.lock_all(["b", "c"], TTL).shared().await.unwrap();
        assert!(client.try_lock("c", TTL).await.unwrap().is_none());
    });
}

#[test]
fn a_lease_is_taken_away_from_one_reader_only() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let first = client.lock("r", TTL).shared().await.unwrap();
        let id = client.inspect("r").await.unwrap().readers()[0].id().to_owned();
        let second = client.lock("r", TTL).shared().await.unwrap();
        until("all nodes have both", async || {
            client.inspect("r").await.unwrap().nodes().iter().all(|node| node.readers().len() == 2)
        })
        .await;
        assert!(client.take_away("r", &id, TakeAway::Now).await.unwrap().is_quorum());
        assert!(!first.is_valid().await.unwrap());
        assert_eq!(first.lost().await, LeaseLost::Revoked);
        second.release().await.unwrap();
    });
}

//! The other packages beside shared leases (S6).

use std::time::Duration;

use futures::{
    FutureExt,
    future::{join_all, try_join_all},
};
use redlock_fifo::Ticket;
use tokio::time::sleep;

use test_support::{Attempt, Server};

use crate::{
    LONG, NAME, TTL, client, ours,
    peer::{Package, Peer},
    servers, settled, values,
};

/// The peer gets the lock only after the last reader has released it.
pub(crate) async fn it_is_excluded_by_readers(package: Package) {
    let servers = servers();
    let redlock = client(&servers).await;
    let mut peer = Peer::start(package, &servers);
    let first = redlock.lock(NAME, 2 * TTL).shared().await.unwrap();
    let second = redlock.lock(NAME, TTL).shared().await.unwrap();

    for reader in [first, second] {
        let ours = ours(&servers, &reader).await;
        assert!(!peer.locks(NAME, 10_000));
        assert_eq!(values(&servers), ours);
        reader.release().await.unwrap();
    }
    redlock.shutdown(Duration::MAX).await.unwrap();
    assert!(peer.locks(NAME, LONG));
}

/// Readers wait while the peer holds the lock, and then hold it together.
pub(crate) async fn it_excludes_readers(package: Package) {
    let servers = servers();
    let redlock = client(&servers).await;
    let read = || redlock.lock(NAME, TTL).shared();
    let mut peer = Peer::start(package, &servers);
    assert!(peer.locks(NAME, LONG));

    settled(&servers, true).await;
    assert!(read().try_acquire().await.is_taken());
    let mut tickets = try_join_all((0..3).map(|_| read().enqueue()))
        .await
        .unwrap();
    assert!(
        tickets
            .iter_mut()
            .all(|ticket| ticket.acquire().now_or_never().is_none())
    );

    let seen = redlock.admin().inspect(NAME).await.unwrap();
    assert!(
        matches!(seen.holders(), [peer] if peer.client_name().is_none()),
        "{seen:?}"
    );

    peer.unlock();
    for reader in try_join_all(tickets.iter_mut().map(Ticket::acquire))
        .await
        .unwrap()
    {
        reader.release().await.unwrap();
    }
}

/// The peer unlocks after its lock has expired and a reader has taken it.
pub(crate) async fn its_late_unlock_does_not_harm_readers(package: Package) {
    let servers = servers();
    let redlock = client(&servers).await;
    let mut peer = Peer::start(package, &servers);
    assert!(peer.locks(NAME, LONG));

    settled(&servers, true).await;
    for server in &servers {
        server.command(&["PEXPIRE", NAME, "1"]);
    }
    let reader = redlock.lock(NAME, TTL).shared().await.unwrap();
    let ours = ours(&servers, &reader).await;
    peer.unlock();
    assert_eq!(values(&servers), ours);
    reader.release().await.unwrap();
}

/// The peer and three readers lock again and again. In a common counter, the peer adds 1 and each
/// reader adds 2.
pub(crate) async fn it_never_meets_a_reader(package: Package) {
    let servers = servers();
    let store = Server::start_tcp(&[]);
    let redlock = client(&servers).await;
    let mut peer = Peer::start(package, &servers);

    peer.contend(NAME, 2, &store);
    let read = async |gap| {
        for _ in 0..50 {
            let reader = redlock.lock(NAME, TTL).shared().await.unwrap();
            assert_eq!(
                store.number(&["INCRBY", "inside", "2"]) % 2,
                0,
                "a reader met the peer"
            );
            sleep(Duration::from_millis(5)).await;
            store.number(&["DECRBY", "inside", "2"]);
            reader.release().await.unwrap();
            sleep(Duration::from_millis(gap)).await;
        }
    };

    join_all([23, 29, 37].map(read)).await;
    let (served, met) = peer.contended();
    println!("{package:?} beside readers: served {served} times");
    assert_eq!(met, 0, "the peer met a reader");
}

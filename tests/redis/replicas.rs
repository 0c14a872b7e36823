//! A real primary with a replica, behind an address.

use std::time::Duration;

use redis::Value;
use redlock_fifo::LockGuard;
use test_support::{Server, TIMEOUT, connect, proxy::Proxy, sentinel::Group, soon, unhurried};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(3);

/// Asserts that the primary confirms a lease as soon as it is reachable.
async fn assert_kept(guard: &LockGuard) {
    soon("the lease is confirmed", async {
        while let Err(error) = guard.verify().await {
            assert!(error.is_retryable(), "{error}");
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_rights_suffice_for_a_failover() {
    let Group {
        primary, replicas, ..
    } = Group::start(1).await;
    let manual = include_str!("../../src/docs/deploying.md");
    let user = manual
        .lines()
        .find(|line| line.starts_with("ACL SETUSER lock on"))
        .unwrap();

    for server in [&primary, &replicas[0]] {
        server.run(user);
    }
    let address = Proxy::to(&primary);
    let url = address.url().replace("//", "//lock:password@");
    let client = connect(unhurried().nodes([url]).restart_grace(TTL).address_lag(TTL)).await;
    drop(soon("a lock", client.lock("r", TTL)).await.unwrap());

    primary.run("FAILOVER");
    primary.until_attached(&replicas[0]).await;
    address.point_to(&[&replicas[0]]);
    drop(soon("a lock", client.lock("r", TTL)).await.unwrap());
    assert_eq!(
        replicas[0].command(&["ACL", "LOG"]),
        Value::Array(Vec::new())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_a_lease_survives_a_primary_without_memory() {
    let Group {
        primary,
        replicas: _replicas,
        ..
    } = Group::start(1).await;
    let client = connect(
        unhurried()
            .nodes([primary.url()])
            .restart_grace(Duration::ZERO),
    )
    .await;
    let guard = soon("a lock", client.lock("r", TIMEOUT)).await.unwrap();
    primary.run("CONFIG SET maxmemory 1");

    // After this time, the primary's replies count only if it has stored a confirmation while full.
    sleep(TTL).await;
    assert_kept(&guard).await;
}

/// The first lock comes after a primary lease, so look-ups must have worked by then.
#[tokio::test]
async fn l1_clients_may_get_a_first_password_before_their_server() {
    let [primary, replica] =
        [(); 2].map(|()| Server::start_tcp(&["--repl-diskless-sync-delay", "0"]));
    replica.follow(&primary).await;

    let lock_in_each_protocol = async || {
        for protocol in ["resp3", "resp2"] {
            let url = format!(
                "redis://:secret@{}/1?protocol={protocol}",
                primary.address()
            );
            let builder = unhurried()
                .nodes(url)
                .restart_grace(TTL)
                .address_lag(Duration::ZERO);
            let redlock = connect(builder).await;
            let guard = soon("a lock", redlock.lock("r", TTL)).await.unwrap();
            guard.release().await.unwrap();
        }
    };

    lock_in_each_protocol().await;
    assert!(primary.keys().is_empty(), "the database was not selected");

    primary.run("CONFIG SET requirepass secret");
    lock_in_each_protocol().await;
}

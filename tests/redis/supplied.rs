//! A `ConnectionManager` as a node. It reconnects silently, yet every safety promise must hold.

use std::time::Duration;

use redis::aio::ConnectionManager;
use redlock_fifo::FifoRedlock;
use test_support::{
    Server, TIMEOUT, connect, events::Listener, now, patient, proxy::Proxy, servers, unhurried,
    until,
};
use tokio::time::timeout;

/// The restart grace, which the tests also use as the ttl.
const GRACE: Duration = Duration::from_secs(3);

/// With RESP3, a manager notices a closed connection by itself, so that no command has to fail.
async fn manager(server: &Server) -> ConnectionManager {
    let client = redis::Client::open(format!("{}?protocol=resp3", server.url())).expect("a url");
    client.get_connection_manager().await.expect("connected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s2_s5_a_server_that_restarts_behind_a_manager_has_no_vote_during_its_grace() {
    let server = Server::start();
    let mut manager = manager(&server).await;
    let builder = patient().restart_grace(GRACE).wait_after_cold_start(true);
    let redlock = builder
        .connection(manager.clone())
        .connect()
        .await
        .expect("connected");
    let first = redlock
        .lock("r", GRACE)
        .auto_extend(false)
        .await
        .expect("free");

    let stopped = now();
    server.restart();
    let reconnected = async { while redis::cmd("PING").exec_async(&mut manager).await.is_err() {} };
    timeout(TIMEOUT, reconnected).await.expect("reconnected");
    let second = redlock
        .lock("r", GRACE)
        .wait_timeout(TIMEOUT)
        .await
        .expect("served in the end");

    assert!(
        now() - stopped >= GRACE,
        "S5: the vote counted after {:?}",
        now() - stopped
    );
    assert!(
        !first.is_held(),
        "S1: both are valid, {first:?} and {second:?}"
    );
    assert!(second.fencing_token() > first.fencing_token(), "S2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s5_servers_that_restart_one_by_one_behind_managers_are_no_new_deployment() {
    let servers = servers(3);
    let mut builder = patient().restart_grace(GRACE);
    for server in &servers {
        builder = builder.connection(manager(server).await);
    }
    let redlock = builder.connect().await.expect("connected");
    redlock
        .lock("r", GRACE)
        .await
        .expect("free")
        .release()
        .await
        .expect("held");

    let stopped = now();
    for server in &servers {
        server.restart();
    }
    drop(
        redlock
            .lock("other", GRACE)
            .wait_timeout(TIMEOUT)
            .await
            .expect("served in the end"),
    );

    assert!(
        now() - stopped >= GRACE,
        "S5: the votes counted after {:?}",
        now() - stopped
    );
}

#[tokio::test]
async fn s1_a_server_behind_a_manager_and_a_url_is_refused() {
    let server = Server::start();
    let builder = patient()
        .nodes([server.url()])
        .connection(manager(&server).await);
    let refused = builder
        .connect()
        .await
        .expect_err("one server with two votes");
    assert!(
        refused.to_string().contains("is the same as node"),
        "{refused}"
    );
}

#[tokio::test]
async fn s5_a_manager_is_refused_if_its_server_reports_no_run_id() {
    let server = Server::start();
    let proxy = Proxy::replacing(&server, &["INFO"], &["ECHO", "redis_version:7.0.0"]);
    let client = redis::Client::open(proxy.url()).expect("a url");
    let manager = client.get_connection_manager().await.expect("connected");

    let refused = patient()
        .connection(manager)
        .connect()
        .await
        .expect_err("no run id");
    assert!(
        refused.to_string().contains("reports no run id"),
        "{refused}"
    );

    patient()
        .nodes([proxy.url()])
        .connect()
        .await
        .expect("its URL works");
}

#[tokio::test]
async fn a_supplied_connection_to_a_server_that_evicts_keys_is_warned_of() {
    let server = Server::start_with(&[
        "--maxmemory",
        "100mb",
        "--maxmemory-policy",
        "volatile-random",
    ]);
    let client = redis::Client::open(server.url()).unwrap();
    let connection = client.get_connection_manager().await.unwrap();
    let (listener, _guard) = Listener::listen();
    let builder = FifoRedlock::builder().connection(connection);
    let redlock = builder.connect().await.unwrap();

    let warned = listener.only("node may evict locks");
    assert_eq!(warned.get("node"), "connection 0");
    assert_eq!(warned.get("policy"), "volatile-random");
    redlock.shutdown(TIMEOUT).await.expect("nothing is held");
}

#[tokio::test]
async fn a_supplied_connection_to_a_replicated_server_is_refused() {
    let group = test_support::sentinel::Group::start(1).await;
    let manager = redis::Client::open(group.primary.url())
        .unwrap()
        .get_connection_manager()
        .await;
    let refused = patient()
        .connection(manager.unwrap())
        .connect()
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("pass its URL"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_a_backup_does_not_disturb_a_supplied_connection() {
    let server = Server::start_tcp(&[]);
    let client = async || {
        let manager = redis::Client::open(server.url())
            .unwrap()
            .get_connection_manager()
            .await;
        connect(
            unhurried()
                .wait_after_cold_start(false)
                .connection(manager.unwrap()),
        )
        .await
    };
    let guard = client().await.lock("r", TIMEOUT).await.unwrap();

    // This is what `redis-cli --rdb` sends.
    let mut backup = std::net::TcpStream::connect(server.address()).unwrap();
    std::io::Write::write_all(&mut backup, b"SYNC\r\n").unwrap();
    until("the backup has begun", || {
        server.info("connected_slaves") == "1"
    })
    .await;

    assert!(client().await.try_lock("free", TIMEOUT).await.is_ok());
    guard.verify().await.unwrap();
}

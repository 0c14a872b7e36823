//! A server with eight I/O threads, and clients whose names are as long as a pod's.
//!
//! Valkey 9.1.0 then tears a push to the publisher's own connection into an extra reply (Valkey
//! issue 4231). `tests/versions/run` runs these tests on that version.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlock_fifo::FifoRedlock;
use test_support::{Server, connect, events::Listener, soon, told, unhurried};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(30);

fn threaded_server() -> Server {
    Server::start_tcp(&["--io-threads", "8"])
}

async fn pod(server: &Server) -> FifoRedlock {
    let builder = unhurried().nodes(server.url());
    connect(builder.client_name("payments-api-7d9c5b6f84-x2k4qz")).await
}

#[tokio::test]
async fn s11_a_handoff_within_a_client_grants_no_other_lock() {
    let server = threaded_server();
    let _held = pod(&server).await.lock("x", TTL).await.unwrap();

    let rounds = std::env::var("ROUNDS").map_or(10, |rounds| rounds.parse().unwrap());
    let mut stolen = 0;
    for round in 0..rounds {
        stolen += u32::from(gets_x_behind_handoffs(&server, round).await);
    }
    assert_eq!(stolen, 0, "of {rounds} rounds");
}

/// Whether a new client gets `x` if it asks right after two handoffs and three free locks.
async fn gets_x_behind_handoffs(server: &Server, round: u32) -> bool {
    /// Gives each command a call of its own.
    const GAP: Duration = Duration::from_millis(10);

    let rival = pod(server).await;
    let lock = |name: &str| rival.lock(format!("{name}{round}"), TTL);
    let guards = try_join_all(["a", "b"].map(lock)).await.unwrap();
    let _waiters = try_join_all(["a", "b"].map(|name| lock(name).enqueue()))
        .await
        .unwrap();

    server.pause();
    drop(guards);
    for name in ["c", "d", "e"] {
        sleep(GAP).await;
        tokio::spawn(lock(name));
    }
    sleep(GAP).await;
    let attempt = tokio::spawn(rival.lock("x", TTL).wait_timeout(Duration::ZERO));
    sleep(GAP).await;
    server.resume();

    attempt.await.unwrap().is_ok()
}

#[tokio::test]
async fn l1_the_tasks_of_one_client_share_a_lock_over_one_session() {
    assert_shared_over_one_session(&threaded_server()).await;
}

#[tokio::test]
async fn l1_tasks_also_share_a_lock_if_the_user_may_access_no_other_key() {
    let server = threaded_server();
    server.run("ACL SETUSER default resetkeys ~r ~{r}* ~:redlock-fifo:*");
    assert_shared_over_one_session(&server).await;
}

async fn assert_shared_over_one_session(server: &Server) {
    let (listener, _listening) = Listener::listen();
    let redlock = pod(server).await;

    let turn = |_| {
        redlock
            .lock("r", TTL)
            .label("x".repeat(256))
            .run(|_| async {})
    };
    let outcomes = soon("all had their turn", join_all((0..20).map(turn))).await;

    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert!(told(&listener, "node lost").is_empty());
    if redlock.health().nodes()[0].is_polled() {
        assert!(server.info("valkey_version").starts_with("9."));
        assert!(
            listener
                .only("node is polled")
                .get("help")
                .contains("9.1.2")
        );
    }
}

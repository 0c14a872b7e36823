//! Other Redlock implementations on the same servers, simulated by the commands that they send.

use std::time::Duration;

use redis::Value;
use test_support::{Attempt, Server, TIMEOUT, client, servers, until_in_queue};

const TTL: Duration = Duration::from_secs(10);
const UNLOCK: &str = r#"if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call("del",KEYS[1]) else return 0 end"#;

/// Locks as redlock-py and similar clients do. Returns whether this server granted the lock.
fn peer_locks(server: &Server, ttl: &str) -> bool {
    server.command(&["SET", "r", "a peer", "NX", "PX", ttl]) == Value::Okay
}

/// Unlocks as those clients do. Returns whether the peer held the lock.
fn peer_unlocks(server: &Server) -> bool {
    server.number(&["EVAL", UNLOCK, "1", "r", "a peer"]) == 1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_a_peer_that_unlocks_lets_our_waiters_in() {
    let servers = servers(5);
    let redlock = client(&servers).await;
    let held = &servers[..3];
    assert!(held.iter().all(|server| peer_locks(server, "60000")));

    let tried = redlock
        .try_lock("r", TTL)
        .await
        .decided()
        .expect("all answer");
    assert!(tried.is_none(), "{tried:?}");

    let waiter = tokio::spawn(redlock.lock("r", TTL).wait_forever());
    until_in_queue(held, 1).await;
    assert!(held[..2].iter().all(peer_unlocks));

    // The peer still holds the third node, but a quorum is now free.
    let guard = waiter.await.expect("no panic").expect("served");
    assert!(guard.is_held());
    assert!(
        peer_unlocks(&servers[2]),
        "what the peer had was left alone"
    );
    guard.release().await.expect("held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_our_guard_excludes_a_peer() {
    let servers = servers(5);
    let redlock = client(&servers).await;
    let guard = redlock.lock("r", TTL).await.expect("free");
    let granted = servers.iter().filter(|server| peer_locks(server, "60000"));
    assert!(granted.count() < 3, "no quorum for the peer");
    let unlocked = servers.iter().filter(|server| peer_unlocks(server));
    assert!(unlocked.count() < 3);
    guard.verify().await.expect("held");
    guard.release().await.expect("held");
    redlock.shutdown(TIMEOUT).await.expect("nothing is held");
    assert!(servers.iter().all(|server| peer_locks(server, "60000")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_with_a_binary_value_is_reported_as_the_holder() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    // rslock uses random bytes as values.
    let lock = r#"return redis.call("set", KEYS[1], "a\255\0", "NX", "PX", 60000)"#;
    for server in &servers {
        assert_eq!(server.command(&["EVAL", lock, "1", "r"]), Value::Okay);
    }
    let tried = redlock
        .try_lock("r", TTL)
        .await
        .decided()
        .expect("all answer");
    assert!(tried.is_none(), "{tried:?}");
    let inspection = redlock.admin().inspect("r").await.expect("all answer");
    let holder = inspection.holders().first().expect("the peer");
    assert_eq!((holder.id(), holder.client_name()), ("a\u{fffd}\0", None));
}

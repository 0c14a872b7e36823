//! Errors and warnings name the real cause.

use std::time::Duration;

use futures::FutureExt;
use redlock_fifo::{FifoRedlockBuilder, LockError};

use test_support::Server;

use crate::{
    chaos::proxy::Way,
    clients::{PATIENCE, now, servers, until, urls},
    events::Listener,
    links::{carrier, link},
    rollouts::listening,
    telemetry::{awaited, told, unhurried},
};

const TTL: Duration = Duration::from_secs(30);

fn on(servers: &[Server]) -> FifoRedlockBuilder {
    urls(servers).iter().fold(unhurried(), FifoRedlockBuilder::node)
}

#[tokio::test]
async fn why_a_lost_node_stays_away_is_warned_of() {
    let (listener, _guard) = Listener::listen();
    let servers = servers(1);
    let _redlock = on(&servers).connect().await.unwrap();
    servers[0].kill();
    let warned = awaited(&listener, "node not reachable").await;
    assert!(warned.get("cause").contains("refused"), "{warned:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_quorum_names_every_node_that_is_down() {
    let servers = servers(3);
    let redlock = on(&servers).connect().await.unwrap();
    servers.iter().for_each(Server::kill);
    // This waits for all nodes, so the client knows afterwards that they are gone.
    redlock.inspect("r").await.unwrap_err();
    for _ in 0..200 {
        let Err(LockError::NoQuorum(failed)) = redlock.lock("r", TTL).await else {
            panic!("all nodes are down");
        };
        assert_eq!((failed.answered(), failed.failures().len()), (0, 3), "{failed}");
    }
}

#[tokio::test]
async fn a_handoff_that_could_not_be_published_is_warned_of_at_once() {
    let (listener, _guard) = Listener::listen();
    let servers = servers(1);
    // The regular check of the rights does not come within this test.
    let redlock = on(&servers).fifo_ephemeral_ttl(PATIENCE).connect().await.unwrap();
    // A handoff within one client publishes nothing.
    let other = on(&servers).fifo_ephemeral_ttl(PATIENCE).connect().await.unwrap();
    let held = other.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.enqueue("r", TTL).await.unwrap();
    servers[0].command(&["ACL", "SETUSER", "default", "-@pubsub"]);
    held.release().await.unwrap();
    let _next = ticket.acquire().await.unwrap();
    let warned = awaited(&listener, "permission revoked").await;
    assert!(warned.get("problem").contains("publish"), "{warned:?}");
}

#[tokio::test]
async fn s1_a_damaged_key_names_its_resource_and_makes_no_second_holder() {
    let (listener, _guard) = Listener::listen();
    let servers = servers(3);
    let redlock = on(&servers).key_prefix("app:").connect().await.unwrap();
    let mut damages = Vec::new();
    for part in ["queue", "waiters", "seq"] {
        damages.extend(["SET junk", "HSET a b", "RPUSH a", "SADD a"].map(|how| (part, how)));
    }
    let counters = ["ZADD 1 a", "SET 1.5", "SET inf", "SET 9223372036854775807"];
    damages.extend(counters.map(|how| ("seq", how)));
    for (index, (part, how)) in damages.into_iter().enumerate() {
        let name = format!("r{index}");
        let key = format!("{{app:{name}}}:redlock-fifo:{part}");
        let mut words: Vec<_> = how.split(' ').collect();
        words.insert(1, &key);
        for server in &servers {
            server.command(&["SET", &format!("app:{name}"), "a holder", "EX", "600"]);
            server.command(&words);
        }
        let error = redlock.enqueue(&name, TTL).await.unwrap_err().to_string();
        assert!(error.contains(&format!("`{name}`")), "{words:?}: {error}");
        if let Err(error) = redlock.inspect(&name).await {
            assert!(
                error.to_string().contains(&format!("`{name}`")),
                "inspect, {words:?}: {error}"
            );
        }
    }
    let warned = told(&listener, "key is not a lock");
    assert_eq!(warned[0].get("resource"), "r0");
}

#[tokio::test]
async fn a_search_for_names_ends_when_it_is_dropped() {
    let servers = servers(1);
    servers[0].command(&["EVAL", "for i = 1, 20000 do redis.call('SET', i, '') end", "0"]);
    let redlock = on(&servers).connect().await.unwrap();
    let scans = || servers[0].commandstats().get("scan").copied().unwrap_or(0);
    redlock.resources().await.unwrap();
    let whole = scans();
    assert!(redlock.resources().now_or_never().is_none());
    // A search that went on would keep pace with this one.
    redlock.resources().await.unwrap();
    assert!(scans() < whole * 5 / 2, "{} steps, {whole} for one search", scans());
}

/// Lua rounds this counter up to 2^63, which the server may send as a negative number.
#[tokio::test]
async fn l6_a_counter_at_the_very_end_of_its_range_costs_no_connection() {
    let servers = crate::clients::servers(1);
    let redlock = crate::clients::client(&servers).await;
    servers[0].command(&["SET", "{r}:redlock-fifo:seq", "9223372036854775400"]);
    let error = redlock.lock("r", TTL).await.expect_err("damaged");
    assert!(error.to_string().contains("`r`"), "{error}");
}

/// The subscription waits behind the handshake's script, which a pause of writes holds up.
#[tokio::test]
async fn a_subscription_that_is_answered_late_does_not_make_a_node_polled() {
    const NODE_TIMEOUT: Duration = Duration::from_millis(500);
    let (listener, _guard) = Listener::listen();
    let servers = servers(1);
    let server = &servers[0];
    let _redlock = on(&servers).node_timeout(NODE_TIMEOUT).connect().await.unwrap();
    server.command(&["CLIENT", "PAUSE", "60000", "WRITE"]);
    server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    let is_held_up = || server.text(&["INFO", "clients"]).contains("blocked_clients:1");
    until("the next handshake is held up", is_held_up).await;
    // The fault outlasts one `node_timeout`, but not the connection attempt.
    tokio::time::sleep(NODE_TIMEOUT * 3 / 2).await;
    server.command(&["CLIENT", "UNPAUSE"]);
    awaited(&listener, "node is back").await;
    assert_eq!(listening(server), 1);
    assert!(told(&listener, "node is polled").is_empty());
}

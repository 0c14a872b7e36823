//! Errors and warnings about servers name the real cause.
//!
//! Events are heard on the thread that emits them, so the runtimes here have one thread.

use std::{sync::Arc, time::Duration};

use redlock_fifo::{Builder, FifoRedlock};
use tokio::time::{sleep, timeout};

use test_support::Server;

use crate::{
    clients::{PATIENCE, servers, urls},
    events::Listener,
    harness::{awaited, causes, told, unhurried},
    recorder::{Ledger, Recorded},
};

const TTL: Duration = Duration::from_secs(30);
const EVICTS: &str = "node may evict locks";

fn on(servers: &[Server]) -> Builder {
    unhurried().nodes(urls(servers))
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
    let redlock = on(&servers).retry_count(1).connect().await.unwrap();
    servers.iter().for_each(Server::kill);
    // This waits for all nodes, so the client knows afterwards that they are gone.
    redlock.admin().inspect("r").await.unwrap_err();
    for _ in 0..200 {
        let tried = redlock.try_lock("r", TTL).await;
        assert_eq!(causes(&tried).len(), 3, "{tried:?}");
    }
}

#[tokio::test]
async fn a_policy_that_was_changed_is_noticed_when_the_node_is_back() {
    let server = Server::start();
    let (listener, _guard) = Listener::listen();
    let redlock = FifoRedlock::connect([server.url()]).await.unwrap();
    let set = |name: &str, value: &str| server.command(&["CONFIG", "SET", name, value]);
    let back = async |times: usize| {
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        let back = async {
            while told(&listener, "node is back").len() < times {
                sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(PATIENCE, back).await.unwrap();
    };
    // Each by itself evicts nothing.
    set("maxmemory-policy", "allkeys-lfu");
    back(1).await;
    set("maxmemory-policy", "noeviction");
    set("maxmemory", "100mb");
    back(2).await;
    assert!(told(&listener, EVICTS).is_empty());
    set("maxmemory-policy", "allkeys-lfu");
    back(3).await;
    assert_eq!(listener.only(EVICTS).get("policy"), "allkeys-lfu");
    redlock.shutdown(PATIENCE).await.expect("nothing is held");
}

#[tokio::test]
async fn connections_are_counted_and_a_node_that_was_never_reached_has_none() {
    let ledger = Arc::new(Ledger::default());
    let recorded = Recorded(ledger.clone());
    let _recorder = metrics::set_default_local_recorder(&recorded);
    let [up, other, down] = [Server::start(), Server::start(), Server::start()];
    down.kill();
    let node = |server: &Server| server.socket_url().replace("redis+unix://", "node=unix:");
    let connections =
        |server: &Server| ledger.sum(&format!("node_connections{{{}}}", node(server)));
    let urls = [&up, &other, &down].map(Server::url);
    let redlock = FifoRedlock::connect(&urls).await.unwrap();
    assert_eq!([&up, &other, &down].map(connections), [1.0, 1.0, 0.0]);
    assert_eq!(ledger.sum(&format!("node_errors_total{{{},error=garbled}}", node(&up))), 0.0);
    up.kill();
    let gone = async {
        while connections(&up) > 0.0 {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(PATIENCE, gone).await.unwrap();
    redlock.shutdown(PATIENCE).await.expect("nothing is held");
}

//! How a client starts while its servers are away, and what `health` says of them.
//!
//! Events are captured on the thread that emits them, so the runtimes here have one thread.

use std::time::Duration;

use redlock_fifo::{FifoRedlock, NodeError, NodeErrorKind};
use test_support::{
    Attempt, Server, TIMEOUT, all_vote, calls, causes, client, connect, events::Listener, patient,
    servers, told, unhurried, until, urls,
};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(10);

/// A time limit that a test lets run out.
const SHORT: Duration = Duration::from_millis(300);

/// The problem of a client's first node.
fn problem(redlock: &FifoRedlock) -> Option<NodeError> {
    redlock.health().nodes()[0].problem().cloned()
}

async fn until_ready(redlock: &FifoRedlock) {
    until("the client is ready", || redlock.health().is_ready()).await;
}

/// Waits until the only node has a problem that the health report describes with `cause`.
async fn until_unready(redlock: &FifoRedlock, cause: &str) {
    until(cause, || {
        let health = redlock.health();
        !health.is_ready() && health.to_string().contains(cause)
    })
    .await;
}

fn set(server: &Server, name: &str, value: &str) {
    server.command(&["CONFIG", "SET", name, value]);
}

#[tokio::test]
async fn the_first_call_of_a_lazy_client_succeeds_without_a_warning() {
    let (listener, _guard) = Listener::listen();
    for count in [1, 3] {
        for call in ["try_lock", "enqueue", "inspect"] {
            let servers = servers(count);
            // A second attempt would hide a first one that was made too early.
            let redlock = unhurried()
                .nodes(urls(&servers))
                .retry_count(1)
                .connect_lazy()
                .unwrap();

            match call {
                "try_lock" => assert!(
                    redlock
                        .try_lock("r", TTL)
                        .await
                        .decided()
                        .expect(call)
                        .is_some()
                ),
                "enqueue" => drop(redlock.lock("r", TTL).enqueue().await.expect(call)),
                _ => drop(redlock.admin().inspect("r").await.expect(call)),
            }
            redlock.shutdown(TIMEOUT).await.expect("nothing is held");
            let mut warnings = listener.told();
            warnings.retain(|told| ["WARN", "ERROR"].contains(&told.level.as_str()));
            assert!(
                warnings.is_empty(),
                "{call} on {count} nodes: {warnings:#?}"
            );
        }
    }
}

#[tokio::test]
async fn a_host_name_that_does_not_resolve_is_blamed_on_dns() {
    let builder = || FifoRedlock::builder().nodes(["redis://no-such-host.invalid"]);
    let redlock = builder().connect_lazy().expect("valid");
    until_unready(&redlock, "DNS").await;

    let failed = redlock
        .lock("r", TTL)
        .wait_timeout(SHORT)
        .await
        .expect_err("no node");
    assert!(
        failed.is_retryable() && failed.to_string().contains("DNS"),
        "{failed}"
    );

    // A lookup that is still running is blamed after one `node_timeout`.
    let refused = builder()
        .node_timeout(SHORT)
        .connect_timeout(3 * SHORT)
        .connect()
        .await;
    let refused = refused.expect_err("no node");
    assert!(refused.to_string().contains("DNS"), "{refused}");
}

#[tokio::test]
async fn a_wrong_password_is_reported_once_and_heals_when_the_server_accepts_it() {
    let (listener, _guard) = Listener::listen();
    let server = Server::start();
    let accept = |rule| server.command(&["ACL", "SETUSER", "ann", "on", "~*", "&*", "+@all", rule]);

    accept(">old");
    let url = format!("{}?user=ann&pass=new", server.url());
    let redlock = unhurried().nodes([url]).connect_lazy().expect("valid");
    let failed = timeout(TIMEOUT, redlock.lock("r", TTL).wait_forever())
        .await
        .expect("fails");
    let [wrong] = causes(&failed).try_into().unwrap();
    assert_eq!(wrong.kind(), NodeErrorKind::PermissionDenied);
    assert!(!failed.unwrap_err().is_retryable());
    assert_eq!(
        (problem(&redlock), redlock.health().is_ready()),
        (Some(wrong), false)
    );

    until("it has tried again", || {
        told(&listener, "attempt failed").len() >= 2
    })
    .await;

    accept(">new");
    until_ready(&redlock).await;
    assert!(redlock.try_lock("r", TTL).await.is_ok());
    assert!(
        listener
            .only("not a node")
            .get("problem")
            .contains("password")
    );
}

#[tokio::test]
async fn an_idle_client_notices_a_server_that_refuses_writes() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    for (setting, code) in [
        ("maxmemory", "OOM"),
        ("min-replicas-to-write", "NOREPLICAS"),
    ] {
        set(&servers[0], setting, "1");
        until_unready(&redlock, code).await;
        assert_eq!(problem(&redlock).unwrap().code(), Some(code));
        set(&servers[0], setting, "0");
        until_ready(&redlock).await;
    }
}

/// Renewals need no memory, so their replies do not show the problem.
#[tokio::test]
async fn a_client_that_only_renews_notices_a_server_without_memory() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let guard = redlock
        .lock("r", Duration::from_secs(3))
        .await
        .expect("free");

    set(&servers[0], "maxmemory", "1");
    until_unready(&redlock, "OOM").await;
    guard.verify().await.expect("held");
    assert!(
        !redlock.health().is_ready(),
        "a renewal is no sign of recovery"
    );

    set(&servers[0], "maxmemory", "0");
    until_ready(&redlock).await;
}

#[tokio::test]
async fn a_supplied_connection_is_reported_as_polled_and_its_first_waiter_polls_quickly() {
    const HOUR: Duration = Duration::from_secs(3600);
    let (listener, _guard) = Listener::listen();
    let servers = servers(1);
    let manager = redis::Client::open(servers[0].url())
        .unwrap()
        .get_connection_manager()
        .await;

    // The regular polls and keep-alives do not come within this test.
    let slow = patient()
        .fifo_retry_delay(HOUR)
        .fifo_ephemeral_ttl(HOUR)
        .restart_grace(HOUR);
    let polling = connect(
        slow.clone()
            .wait_after_cold_start(false)
            .connection(manager.expect("connected")),
    )
    .await;
    let pushed = connect(slow.nodes(urls(&servers))).await;
    let is_polled = |redlock: &FifoRedlock| redlock.health().nodes()[0].is_polled();
    assert!(all_vote(&polling) && is_polled(&polling) && !is_polled(&pushed));

    let guard = pushed.lock("r", HOUR).await.expect("free");
    let mut ticket = polling.lock("r", HOUR).enqueue().await.expect("enqueued");
    let before = calls(&servers[0]);
    until("it has polled", || calls(&servers[0]) >= before + 3).await;
    guard.release().await.expect("held");
    drop(
        timeout(TIMEOUT, ticket.acquire())
            .await
            .expect("in time")
            .expect("served"),
    );
    assert_eq!(listener.only("node is polled").get("node"), "connection 0");
}

#[tokio::test]
async fn a_policy_that_was_changed_is_noticed_when_the_node_is_back() {
    let server = Server::start();
    const EVICTS: &str = "node may evict locks";
    let (listener, _guard) = Listener::listen();
    let redlock = FifoRedlock::connect([server.url()]).await.unwrap();
    let set = |name: &str, value: &str| server.command(&["CONFIG", "SET", name, value]);
    let back = async |times: usize| {
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        until("it is back", || {
            told(&listener, "node is back").len() >= times
        })
        .await;
    };

    // Neither setting causes evictions without the other.
    set("maxmemory-policy", "allkeys-lfu");
    back(1).await;
    set("maxmemory-policy", "noeviction");
    set("maxmemory", "100mb");
    back(2).await;
    assert!(told(&listener, EVICTS).is_empty());

    set("maxmemory-policy", "allkeys-lfu");
    back(3).await;
    assert_eq!(listener.only(EVICTS).get("policy"), "allkeys-lfu");
    redlock.shutdown(TIMEOUT).await.expect("nothing is held");
}

#[tokio::test]
async fn a_right_that_is_taken_from_a_running_client_is_named() {
    for has_replica in [false, true] {
        let [server, replica] =
            [(); 2].map(|()| Server::start_tcp(&["--repl-diskless-sync-delay", "0"]));
        if has_replica {
            replica.follow(&server).await;
        }
        let redlock = connect(unhurried().nodes(server.url())).await;

        server.run("ACL SETUSER default -info");
        let is_named = || {
            redlock
                .health()
                .to_string()
                .contains("permission for `info`")
        };
        until("the right is named", is_named).await;
        assert!(!redlock.health().is_ready());
    }
}

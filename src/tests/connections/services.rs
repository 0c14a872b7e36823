//! Imitations of managed services, after what they document or their users report. On each, a
//! client works, or says at once why it does not.

use std::sync::{Arc, Mutex};

use futures::future::try_join_all;
use test_support::events::Listener;
use tokio::time::{Instant, sleep};

use super::{GRACE, TTL, builder, hide, millis, secs, servers, tap};
use crate::{
    Builder, Credentials, FifoRedlock,
    node::hash_slot,
    testing::{MemoryDeployment, Topology},
};

#[derive(Clone, Copy, Debug)]
enum Service {
    /// One address for several shards, which refuses a script whose keys are in several hash slots.
    Sharded,
    ScriptsMayNotCall(&'static str),
    ScriptsNeedKeys,
    AtMaxClients,
    /// A proxy that closes the connection at a command that it does not know.
    Twemproxy,
    /// `INFO` lacks this field.
    Hides(&'static str),
}

/// One server that behaves like `service`, and a builder for it.
async fn imitate(service: Service) -> (MemoryDeployment, Builder) {
    let cluster = servers(1).await;
    if let Service::ScriptsMayNotCall(command) = service {
        cluster.network.state().fleet.servers[0].denied_to_scripts = Some(command);
    }
    tap(&cluster, move |state, exchange, reply| {
        let words = &exchange.words;
        let keys =
            (words[0] == "EVALSHA").then(|| &words[3..3 + words[2].parse::<usize>().unwrap()]);
        let refusal = match (service, keys) {
            (Service::Sharded, Some(keys))
                if keys.iter().any(|key| hash_slot(key) != hash_slot(&keys[0])) =>
            {
                "ERR CROSSSLOT Keys in request don't hash to the same slot"
            }
            (Service::ScriptsNeedKeys, Some([])) => {
                "ERR Lua scripts without any input keys are not supported"
            }
            (Service::AtMaxClients, _) => "ERR max number of clients reached",
            (Service::Twemproxy, None) => {
                return state
                    .connections
                    .get_mut(&exchange.connection)
                    .unwrap()
                    .reset();
            }
            (Service::Hides(field), None) => return hide(field, reply),
            _ => return,
        };
        *reply = Err(refusal.to_owned());
    });
    let builder = FifoRedlock::builder().memory(&cluster);
    (cluster, builder)
}

fn close_connections(cluster: &MemoryDeployment) {
    cluster.network.change(|state| {
        for connection in state.connections.values_mut() {
            connection.reset();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn connect_says_why_a_service_cannot_be_used_and_what_to_do() {
    for (service, says) in [
        (
            Service::Sharded,
            "key_prefix with a hash tag, such as \"{locks}\"",
        ),
        (
            Service::ScriptsMayNotCall("TIME"),
            "does not let scripts call `time`",
        ),
        (
            Service::ScriptsMayNotCall("ZRANK"),
            "does not let scripts call `zrank`",
        ),
        (Service::AtMaxClients, "too many clients (raise maxclients)"),
        (Service::Twemproxy, "lacks INFO (twemproxy)"),
    ] {
        let error = imitate(service)
            .await
            .1
            .connect()
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(says), "{service:?}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn l6_many_leases_are_renewed_and_listed_on_the_services_that_work() {
    for service in [
        Service::Sharded,
        Service::ScriptsNeedKeys,
        Service::Hides("uptime"),
    ] {
        let (_cluster, builder) = imitate(service).await;
        let redlock = builder.key_prefix("{locks}").connect().await.unwrap();
        let guards = try_join_all((0..30).map(|name| redlock.lock(name.to_string(), TTL)))
            .await
            .unwrap();
        sleep(2 * GRACE).await;
        assert!(guards.iter().all(|guard| guard.is_held()), "{service:?}");
        assert_eq!(
            redlock.admin().list().await.unwrap().len(),
            30,
            "{service:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_that_hides_its_uptime_makes_a_new_client_wait_only_on_request() {
    let (cluster, _) = imitate(Service::Hides("uptime")).await;
    let remote = || builder(&cluster, 0, &["memory-0"]);
    let (usual, cautious) = tokio::join!(
        remote().connect(),
        remote().wait_after_cold_start(true).connect()
    );
    let guard = usual.unwrap().try_lock("r", TTL).await.unwrap();
    assert!(!cautious.unwrap().health().is_ready());
    cluster.network.state().link(0, 0).blocks_connecting = true;
    sleep(2 * GRACE).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn s9_a_service_that_hides_what_a_failover_changes_is_reported() {
    for field in ["run_id", "master_replid"] {
        let (listener, _listening) = Listener::listen();
        let _redlock = imitate(Service::Hides(field))
            .await
            .1
            .connect()
            .await
            .unwrap();
        listener.only("failovers are not covered");
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_poll_if_scripts_may_not_publish_and_that_is_reported_once() {
    let (listener, _listening) = Listener::listen();
    let (cluster, builder) = imitate(Service::ScriptsMayNotCall("PUBLISH")).await;
    let redlock = builder.connect().await.unwrap();
    close_connections(&cluster);
    let guard = redlock.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.lock("r", TTL).enqueue().await.unwrap();
    let since = Instant::now();
    drop(guard);
    drop(ticket.acquire().await.unwrap());
    assert!(since.elapsed() <= millis(20), "{:?}", since.elapsed());
    listener.only("node is polled");
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_password_that_is_refreshed_late() {
    let cluster = servers(1).await;
    let password = Arc::new(Mutex::new("first"));
    let current = password.clone();
    let expected = Arc::new(Mutex::new("first"));
    let valid = expected.clone();

    tap(&cluster, move |_, exchange, reply| {
        let is_login = exchange.words.iter().any(|word| word == "AUTH");
        if is_login && exchange.words.last().unwrap() != *valid.lock().unwrap() {
            *reply = Err("WRONGPASS invalid username-password pair".to_owned());
        }
    });
    let login = move |node: &str| {
        assert_eq!(node, "redis://memory-0:6379/0");
        Credentials::new("user", *current.lock().unwrap())
    };

    let redlock = FifoRedlock::builder()
        .memory(&cluster)
        .credentials(login)
        .connect()
        .await
        .unwrap();
    *expected.lock().unwrap() = "second";
    close_connections(&cluster);
    let refresh = async {
        sleep(secs(5)).await;
        assert!(
            redlock.health().to_string().contains("password"),
            "{}",
            redlock.health()
        );
        *password.lock().unwrap() = "second";
    };
    drop(tokio::join!(redlock.lock("r", TTL), refresh).0.unwrap());
}

/// A process that thaws has not yet noticed that its connection was closed.
#[tokio::test(start_paused = true)]
async fn a_try_reconnects_first_if_its_connection_has_just_closed() {
    let cluster = servers(1).await;
    let redlock = FifoRedlock::builder()
        .memory(&cluster)
        .connect()
        .await
        .unwrap();
    cluster.server(0).set_latency(millis(10));

    for delay in 0..5 {
        sleep(GRACE).await;
        close_connections(&cluster);
        sleep(millis(delay)).await;
        redlock
            .try_lock("r", TTL)
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }
}

/// The refusal keeps the client from refreshing its membership, which is only the consequence.
#[tokio::test(start_paused = true)]
async fn a_primary_that_refuses_writes_is_named_as_the_cause() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        let cluster = MemoryDeployment::replicated(topology);
        let redlock = super::connect(&cluster).await;
        tap(&cluster, |_, exchange, reply| {
            if exchange.words.iter().any(|word| word == "refresh") {
                *reply = Err("NOREPLICAS Not enough good replicas to write.".to_owned());
            }
        });
        sleep(secs(20)).await;

        let error = redlock.try_lock("r", TTL).await.unwrap_err();

        let cause = "lock `r`: the server refuses commands with NOREPLICAS (too few replicas)";
        assert!(error.to_string().starts_with(cause), "{error}");
        assert_eq!(
            redlock.health().nodes()[0].problem().unwrap().code(),
            Some("NOREPLICAS")
        );
    }
}

/// Releases that stayed until a failover was ruled out would fill their buffer under load.
#[tokio::test(start_paused = true)]
async fn l9_releases_count_as_replicated_soon_after_a_replica_has_returned() {
    let cluster = MemoryDeployment::replicated(Topology::Sentinel);
    let redlock = super::connect(&cluster).await;
    cluster.server(1).stop();
    sleep(secs(4)).await;
    cluster.server(1).restart();

    let table = &redlock.client.table;
    let returned_at = table.clock.now();
    sleep(secs(3)).await;
    let (_, term) = table.nodes[0].term().unwrap();
    assert!(term.replicated > returned_at);
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_is_reported_with_the_limit_and_its_setting() {
    let (listener, _listening) = Listener::listen();
    let cluster = servers(1).await;
    let redlock = super::connect(&cluster).await;
    cluster.server(0).set_latency(millis(600));

    let error = redlock.lock("r", TTL).await.unwrap_err().to_string();
    let lost = test_support::told(&listener, "node lost").remove(0);
    for message in [&error, lost.get("cause")] {
        assert!(message.contains("node_timeout is 500ms"), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_port_that_has_never_replied_may_expect_tls() {
    let cluster = servers(1).await;
    cluster.server(0).pause();

    let error = FifoRedlock::builder()
        .memory(&cluster)
        .connect()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("rediss://"), "{error}");
}

//! Links that are slow, break again and again, or never come up.

use std::sync::Arc;

use test_support::{events::Listener, recorder, told};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use super::{TTL, connect, connections, millis, secs, send_instead, servers, tap};
use crate::{
    ErrorKind, FifoRedlock, LeaseLost,
    testing::{MemoryDeployment, resp},
};

fn reset_all(cluster: &MemoryDeployment) {
    cluster.network.change(|state| {
        for connection in state.connections.values_mut() {
            connection.reset();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_release_whose_replies_are_lost_does_not_report_a_lost_lease() {
    let cluster = servers(3).await;
    let guard = connect(&cluster).await.lock("r", TTL).await.unwrap();
    cluster.server(2).pause();
    for node in 0..2 {
        cluster.network.state().link(0, node).blocks_replies = true;
    }
    let release = tokio::spawn(guard.release());
    sleep(millis(1)).await;

    reset_all(&cluster);
    for node in 0..2 {
        cluster
            .network
            .change(|state| state.link(0, node).blocks_replies = false)
    }
    let outcome = release.await.unwrap();
    assert!(!outcome.is_err_and(|error| matches!(error.kind(), ErrorKind::Lost(_))));
}

#[tokio::test(start_paused = true)]
async fn l1_l6_a_client_connects_again_over_a_link_near_the_timeout() {
    let cluster = servers(3).await;
    let guard = connect(&cluster).await.lock("r", TTL).await.unwrap();
    for node in cluster.servers() {
        node.set_latency(millis(480));
    }
    reset_all(&cluster);
    sleep(2 * TTL).await;
    assert!(guard.is_held());
    connect(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn l1_a_client_replaces_connections_that_a_firewall_has_forgotten() {
    let cluster = servers(3).await;
    let client = connect(&cluster).await;
    for connection in cluster.network.state().connections.values_mut() {
        connection.last_reply = std::time::Duration::MAX;
    }

    // This allows three seconds, and the time for earlier waiters to return (F2).
    drop(
        client
            .lock("r", TTL)
            .wait_timeout(millis(4500))
            .await
            .unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn l6_a_lease_outlives_connections_that_are_reset_again_and_again() {
    let cluster = servers(3).await;
    let guard = connect(&cluster).await.lock("r", secs(1)).await.unwrap();
    for _ in 0..20 {
        sleep(millis(500)).await;
        reset_all(&cluster);
    }
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_ends_within_a_reply_is_not_taken_for_a_wrong_server() {
    for command in ["HELLO", "INFO", "TIME", "SCRIPT", "SUBSCRIBE", "EVALSHA"] {
        let cluster = servers(3).await;
        tap(&cluster, move |state, exchange, reply| {
            if exchange.server == 0 && exchange.words[0] == command {
                let bytes = resp::encode(reply);
                send_instead(state, exchange, &bytes[..bytes.len() / 2], true);
            }
        });
        FifoRedlock::builder()
            .memory(&cluster)
            .connect()
            .await
            .expect(command);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_or_missing_reply_to_a_subscription_does_not_make_a_node_polled() {
    for (command, delay) in [
        ("SUBSCRIBE", millis(750)),
        ("SUBSCRIBE", secs(60)),
        ("HELLO", secs(60)),
    ] {
        let cluster = servers(1).await;
        let mut is_first = true;
        tap(&cluster, move |state, exchange, _| {
            if exchange.words[0] == command && std::mem::take(&mut is_first) {
                let until = state.fleet.now() + delay;
                state
                    .connections
                    .get_mut(&exchange.connection)
                    .unwrap()
                    .last_reply = until;
            }
        });

        assert!(
            !connect(&cluster).await.health().nodes()[0].is_polled(),
            "{command}, {delay:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_waiter_learns_of_its_turn_although_the_release_of_its_own_client_timed_out() {
    let cluster = servers(1).await;
    let hour = secs(3600);
    let builder = FifoRedlock::builder()
        .memory(&cluster)
        .fifo_ephemeral_ttl(hour)
        .fifo_retry_delay(hour);
    let client = builder.connect().await.unwrap();
    let guard = client.lock("r", hour).await.unwrap();
    let mut next = client.lock("r", hour).enqueue().await.unwrap();
    let _later = client.lock("r", hour).enqueue().await.unwrap();

    cluster.server(0).pause();
    guard.release().await.unwrap_err();
    cluster.server(0).resume();
    drop(timeout(secs(2), next.acquire()).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_server_that_closes_each_connection_is_dialled_less_and_less_and_seldom_logged() {
    let (listener, _listening) = Listener::listen();
    let cluster = servers(1).await;
    let _client = connect(&cluster).await;
    let mut dialled = 0;
    for _ in 0..3000 {
        dialled += connections(&cluster, 0);
        reset_all(&cluster);
        sleep(millis(1)).await;
    }
    assert!((5..14).contains(&dialled), "{dialled} connections in 3 s");
    assert!(told(&listener, "node lost").len() <= 5);
}

#[tokio::test(start_paused = true)]
async fn c1_a_client_leaves_no_task_and_no_connection_although_a_node_never_replies() {
    let cluster = servers(3).await;
    cluster.server(2).pause();
    let client = connect(&cluster).await;
    let guard = client.lock("r", TTL).await.unwrap();
    let lost = guard.lost();
    guard.release().await.unwrap();
    timeout(millis(1), client.shutdown(TTL))
        .await
        .expect("nothing is owed to that node")
        .unwrap();
    drop(client);
    cluster.server(2).resume();
    sleep(secs(1)).await;
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
    assert_eq!(lost.await, LeaseLost::Released);
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_is_logged_with_its_cause_and_counted() {
    let (listener, _listening) = Listener::listen();
    let cluster = servers(3).await;
    let metrics = Arc::new(recorder::Ledger::default());
    let recorded = recorder::Recorded(metrics.clone());
    let _recording = metrics::set_default_local_recorder(&recorded);
    let up = || {
        [0, 1, 2].map(|node| {
            metrics.sum(&format!(
                "node_connections{{node=redis://memory-{node}:6379/0}}"
            ))
        })
    };

    cluster.server(2).stop();
    let client = connect(&cluster).await;
    assert_eq!(up(), [1.0, 1.0, 0.0]);

    cluster.server(0).stop();
    cluster.server(1).stop();
    sleep(secs(2)).await;
    assert_eq!(up(), [0.0; 3]);
    let warnings = told(&listener, "node not reachable");
    assert!(
        warnings.len() == 3
            && warnings
                .iter()
                .all(|event| event.get("cause").contains("refused"))
    );

    let refused = client.try_lock("r", TTL).await.unwrap_err();
    let message = refused.to_string();
    assert_eq!(message.matches("redis://memory-").count(), 3, "{message}");
    assert!(message.contains("connection refused"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn l1_a_client_recovers_if_its_calls_are_too_short_to_reload_the_scripts() {
    let cluster = servers(1).await;
    let client = connect(&cluster).await;
    cluster.server(0).set_latency(millis(100));
    cluster.network.state().fleet.servers[0].scripts.clear();
    drop(
        client
            .lock("r", millis(500))
            .wait_timeout(secs(5))
            .await
            .unwrap(),
    );
}

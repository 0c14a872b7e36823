//! Servers that add, drop or repeat a reply, so that calls get each other's (S11).

use std::sync::mpsc;

use futures::future::join_all;
use redis::Value;
use test_support::{events::Listener, told};
use tokio::time::sleep;

use super::{GRACE, TTL, connect, is_request, millis, secs, servers, tap};
use crate::{
    FifoRedlock,
    testing::{
        MemoryDeployment, Topology,
        network::{Exchange, Misplacement},
        resp::bulk,
    },
};

fn misplacements() -> [Misplacement; 4] {
    [
        Misplacement::Add(Ok(bulk("a torn push"))),
        Misplacement::Add(Err("OOM of another call".to_owned())),
        Misplacement::Drop,
        Misplacement::Repeat,
    ]
}

/// Misplaces the reply to the first command that `is_chosen`.
fn misplace(
    cluster: &MemoryDeployment,
    misplacement: Misplacement,
    mut is_chosen: impl FnMut(&Exchange) -> bool + Send + 'static,
) {
    let mut pending = Some(misplacement);
    tap(cluster, move |state, exchange, _| {
        if is_chosen(exchange) {
            let connection = state.connections.get_mut(&exchange.connection).unwrap();
            connection.misplacement = pending.take();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn s11_a_call_never_takes_its_neighbours_vote() {
    for misplacement in misplacements() {
        let cluster = servers(1).await;
        let _held = connect(&cluster).await.lock("r", TTL).await.unwrap();
        let rival = connect(&cluster).await;
        cluster.server(0).set_latency(millis(50));
        misplace(&cluster, misplacement.clone(), |_| true);

        // Each request gets a call of its own, and all three are open at once.
        let request = async |(delay, name)| {
            sleep(millis(delay)).await;
            rival.lock(name, TTL).wait_timeout(secs(5)).await.is_ok()
        };
        let granted = join_all([(0, "before"), (10, "r"), (20, "after")].map(request)).await;
        assert_eq!(granted, [true, false, true], "{misplacement:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn s11_a_command_that_got_another_calls_error_is_still_released() {
    for code in ["OOM", "BUSY", "READONLY", "NOPERM", "WRONGTYPE"] {
        let cluster = servers(1).await;
        let client = connect(&cluster).await;
        misplace(
            &cluster,
            Misplacement::Add(Err(format!("{code} of another call"))),
            is_request,
        );

        drop(client.try_lock("r", TTL).await);
        sleep(secs(1)).await;
        assert!(cluster.server(0).keys_in_use().is_empty(), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn s11_a_heartbeat_of_the_wrong_shape_ends_the_session() {
    for command in ["TIME", "SET", "INFO"] {
        for stray in [bulk("a torn push"), Value::Int(1)] {
            let cluster = servers(1).await;
            let client = connect(&cluster).await;
            let session_id = || client.client.table.nodes[0].status().session.unwrap().id;
            misplace(&cluster, Misplacement::Add(Ok(stray)), move |exchange| {
                exchange.words[0] == command
            });

            sleep(secs(21)).await;
            assert_eq!(session_id(), 2, "{command}");
        }
    }
}

/// After a `NOSCRIPT`, the client asks whether the server is still the same.
#[tokio::test(start_paused = true)]
async fn s11_a_stray_text_does_not_pass_for_another_server() {
    let cluster = servers(1).await;
    let builder = FifoRedlock::builder().memory(&cluster);
    let client = builder.restart_grace(GRACE).connect().await.unwrap();

    let mut strays = [Err("NOSCRIPT".to_owned()), Ok(bulk("a torn push"))].into_iter();
    tap(&cluster, move |_, exchange, reply| {
        let is_chosen = is_request(exchange) || exchange.words == ["INFO", "server"];
        if is_chosen && let Some(stray) = strays.next() {
            *reply = stray;
        }
    });

    drop(client.lock("r", TTL).wait_timeout(secs(2)).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn s11_another_text_does_not_pass_for_a_hidden_replication() {
    let cluster = MemoryDeployment::replicated(Topology::Address);
    let mut stray = Some(bulk("redis_version:7.0.0"));
    tap(&cluster, move |_, exchange, reply| {
        if exchange.words == ["INFO", "replication"]
            && let Some(stray) = stray.take()
        {
            *reply = Ok(stray);
        }
    });

    let client = connect(&cluster).await;
    assert!(client.client.table.nodes[0].term().is_some());
}

/// If a second `leave` were refused, the client would check in although its entry is gone.
#[tokio::test(start_paused = true)]
async fn s11_a_leave_that_may_have_run_is_not_sent_again() {
    let cluster = MemoryDeployment::replicated(Topology::Address);
    let client = connect(&cluster).await;
    let (sender, leaves) = mpsc::channel();
    misplace(
        &cluster,
        Misplacement::Add(Err("NOSCRIPT of another call".to_owned())),
        move |exchange| {
            exchange.words.iter().any(|word| word == "leave") && sender.send(()).is_ok()
        },
    );

    client.shutdown(secs(25)).await.unwrap();
    assert_eq!(leaves.try_iter().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn s11_a_stray_text_is_not_the_id_of_a_sentinel() {
    let cluster = MemoryDeployment::replicated(Topology::Sentinel);
    tap(&cluster, |_, exchange, reply| {
        if exchange.words == ["SENTINEL", "myid"] {
            *reply = Ok(bulk(exchange.connection));
        }
    });
    assert!(
        FifoRedlock::builder()
            .memory(&cluster)
            .connect()
            .await
            .is_err()
    );
}

/// The first sixty replies cover a look-up, the handshake, the joining of a term, and a lock.
#[tokio::test(start_paused = true)]
async fn s11_a_new_client_gets_over_any_one_misplaced_reply() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        for misplacement in misplacements() {
            for chosen in (0..60).step_by(test_support::size(7, 1)) {
                let case = format!("{topology:?}, reply {chosen}, {misplacement:?}");
                let cluster = MemoryDeployment::replicated(topology);
                let mut replies = 0..;
                misplace(&cluster, misplacement.clone(), move |_| {
                    replies.next() == Some(chosen)
                });

                let client = FifoRedlock::builder().memory(&cluster).connect().await;
                let request = client.expect(&case).lock("r", TTL).wait_timeout(secs(5));
                drop(request.await.expect(&case));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_tears_pushes_is_polled_and_that_is_reported_once() {
    let (listener, _listening) = Listener::listen();
    let cluster = servers(1).await;
    tap(&cluster, |state, exchange, _| {
        let connection = state.connections.get_mut(&exchange.connection).unwrap();
        if exchange.words[0] == "EVALSHA" && connection.channel.is_some() {
            connection.misplacement = Some(Misplacement::Add(Ok(bulk("a torn push"))));
        }
    });
    let client = connect(&cluster).await;

    let turns = (0..20).map(|_| client.lock("r", TTL).run(|_| async {}));
    assert!(join_all(turns).await.iter().all(Result::is_ok));
    assert!(told(&listener, "node lost").is_empty());

    cluster.outage(secs(1));
    drop(client.lock("r", TTL).await.unwrap());
    assert!(
        listener
            .only("node is polled")
            .get("help")
            .contains("9.1.2")
    );
}

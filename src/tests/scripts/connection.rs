//! Calls over a connection, and how the connection handles server faults.

use std::{sync::Arc, time::Duration};

use futures::future;
use redis::{aio::ConnectionManager, cmd};
use test_support::Server;

use super::rig::{Rig, TIMEOUT, until};
use crate::{
    error::Cause,
    node::{codec::Invocation, url::Target},
    proto::message::{Op, Reply},
    settings::Settings,
};

async fn connected() -> (Server, Rig) {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    (server, rig)
}

#[tokio::test]
async fn a_forgotten_script_is_loaded_again_within_the_call() {
    let (server, rig) = connected().await;
    let session_id = rig.session().expect("up").id;
    server.command(&["SCRIPT", "FLUSH"]);
    let before = server.commandstats()["evalsha"];
    rig.lock("r").await.expect("answered");
    rig.lock("s").await.expect("answered");
    assert_eq!(server.commandstats()["evalsha"] - before, 3);
    assert_eq!(rig.session().expect("up").id, session_id);
}

#[tokio::test]
async fn s4_calls_that_time_out_do_nothing_later_and_short_ones_do_not_end_the_connection() {
    let (server, rig) = connected().await;
    rig.lock("held").await.expect("answered");
    let session_id = rig.session().expect("up").id;
    server.pause();
    for (op, name) in [(Op::Enqueue, "late"), (Op::Release, "held")].repeat(3) {
        let late = rig.call(op, "a", name, Duration::from_millis(3)).await;
        assert_eq!(late, Err(Cause::TimedOut));
    }
    tokio::time::sleep(Duration::from_millis(5)).await;
    server.resume();

    // A connection preserves order, so the late calls have run when this reply arrives.
    assert!(matches!(
        rig.run(Op::Confirm, "a", "held").await,
        Ok(Reply::Voted { .. })
    ));
    assert_eq!(server.keys(), ["held", "{held}:redlock-fifo:seq"]);
    assert_eq!(rig.session().expect("up").id, session_id);
}

#[tokio::test]
async fn a_call_sends_nothing_until_it_is_polled_and_a_dropped_node_disconnects() {
    let (server, rig) = connected().await;
    drop(rig.call(Op::Enqueue, "a", "r", TIMEOUT));
    assert_eq!(rig.run(Op::Confirm, "a", "r").await, Ok(Reply::Gone));
    drop(rig);
    until(|| server.text(&["CLIENT", "LIST"]).lines().count() == 1).await;
}

#[tokio::test]
async fn s5_a_restart_breaks_the_open_call_and_is_a_new_incarnation() {
    let (server, rig) = connected().await;
    let before = rig.session().expect("up");
    server.pause();
    let (call, ()) = future::join(rig.lock("r"), async { server.kill() }).await;
    assert_eq!(call, Err(Cause::Broken));

    until(|| rig.session() == Err(Cause::ConnectionRefused)).await;
    server.restart();
    rig.back_after(before.id).await;
    let after = rig.session().expect("up").incarnation;
    assert!(
        after.id != before.incarnation.id && after.latest_start > before.incarnation.latest_start
    );

    // A command for the old connection must not reach the new incarnation (R6).
    let page = Invocation::list("", 0);
    let deadline = rig.context.clock.now().plus(TIMEOUT);
    let stale = rig.node.call(before.id, page, deadline).await;
    assert_eq!(stale, Err(Cause::Broken));
}

#[tokio::test]
async fn somebody_elses_key_fails_the_command_and_not_the_connection() {
    let (server, rig) = connected().await;
    let session_id = rig.session().expect("up").id;
    server.command(&["RPUSH", "r", "x"]);
    assert_eq!(rig.lock("r").await, Err(Cause::NotALock));
    server.command(&["SET", "{s}:redlock-fifo:seq", "99999999999999999"]);
    assert_eq!(rig.lock("s").await, Err(Cause::NotALock));
    assert_eq!(rig.session().expect("up").id, session_id);
}

async fn supplied(server: &Server) -> (Rig, ConnectionManager) {
    let client = redis::Client::open(server.url()).expect("a url");
    let manager = ConnectionManager::new(client).await.expect("a connection");
    let rig = Rig::new(
        0,
        Target::Supplied(manager.clone()),
        Settings::default(),
        Arc::default(),
    );
    (rig.up().await, manager)
}

#[tokio::test]
async fn a_supplied_connection_is_a_node_that_is_polled() {
    let server = Server::start();
    let (rig, _) = supplied(&server).await;
    assert_eq!(rig.node.name(), "connection 0");
    assert!(!rig.session().expect("up").pushes);
    server.command(&["SCRIPT", "FLUSH"]);
    rig.lock("r").await.expect("answered");
}

#[tokio::test]
async fn s5_a_reply_from_another_incarnation_does_not_count_and_ends_the_session() {
    let server = Server::start();
    let (rig, mut manager) = supplied(&server).await;
    let before = rig.session().expect("up");
    server.restart();

    // The user's own commands make the manager reconnect, and another client loads the scripts.
    while cmd("PING").exec_async(&mut manager).await.is_err() {}
    let _other = Rig::open(&server.url()).up().await;

    // On a slow machine, a heartbeat may have noticed the restart already.
    let is_unaware = rig.session().is_ok_and(|session| session.id == before.id);
    let answer = rig.lock("r").await;
    assert!(!is_unaware || answer == Err(Cause::Broken), "{answer:?}");

    rig.back_after(before.id).await;
    assert_ne!(
        rig.session().expect("up").incarnation.id,
        before.incarnation.id
    );
    rig.lock("s").await.expect("answered");
}

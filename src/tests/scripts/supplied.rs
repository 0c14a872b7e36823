//! Nodes over connections that the user supplies.

use std::sync::Arc;

use redis::{aio::ConnectionManager, cmd};

use test_support::Server;

use super::rig::{Rig, until};
use crate::{
    config::Config,
    error::NodeError,
    message::{Enqueued, Released},
    node::{Node, Source, redis::RedisNode},
    runtime::clock::Clock,
};

async fn over(server: &Server) -> (Rig, ConnectionManager) {
    let client = redis::Client::open(server.url()).expect("a url");
    let manager = ConnectionManager::new(client).await.expect("a connection");
    let rig = Rig::new(0, Config::default(), Clock::Boot, |context| {
        RedisNode::open(Source::Supplied(manager.clone()), context, Arc::default())
    });
    (rig.up().await, manager)
}

#[tokio::test]
async fn a_supplied_connection_is_a_node_that_is_polled() {
    let server = Server::start();
    let (rig, _) = over(&server).await;
    assert_eq!(rig.node.name(), "connection 0");
    assert!(!rig.node.incarnation().expect("up").pushes);
    let id = rig.id();
    assert!(matches!(rig.enqueue("r", &id).await, Ok(Enqueued::Voted { .. })));
    server.command(&["SCRIPT", "FLUSH"]);
    assert_eq!(rig.release("r", &id).await, Err(NodeError::Late));
    assert_eq!(rig.release("r", &id).await, Ok(Released::Vote));
}

#[tokio::test]
async fn s5_an_answer_from_another_run_does_not_count_and_ends_the_session() {
    let server = Server::start();
    let (rig, manager) = over(&server).await;
    let before = rig.node.incarnation().expect("up");
    server.restart();
    // The user's own commands make the manager reconnect, and another client loads the scripts.
    until(|| async { cmd("PING").exec_async(&mut manager.clone()).await.is_ok() }).await;
    let _other = Rig::open(&server.url()).up().await;
    // On a slow machine, a heartbeat may have noticed the restart already.
    let is_unaware = rig.node.incarnation().is_ok_and(|it| it.epoch == before.epoch);
    let answer = rig.enqueue("r", &rig.id()).await;
    assert!(!is_unaware || answer == Err(NodeError::Broken), "{answer:?}");
    rig.back_after(before.epoch).await;
    assert_ne!(rig.node.incarnation().expect("up").run, before.run);
    assert!(matches!(rig.enqueue("s", &rig.id()).await, Ok(Enqueued::Voted { .. })));
}

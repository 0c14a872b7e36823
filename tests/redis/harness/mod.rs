//! What the tests share: links that fail, servers that misbehave, child processes, and looks at a server.

use std::{fmt::Debug, time::Duration};

use redlock_fifo::{Builder, Error, ErrorKind, FifoRedlock, NodeError};

use test_support::Server;

use crate::{
    clients::{patient, until},
    events::{Listener, Told},
};

pub(crate) mod fake;
pub(crate) mod links;
pub(crate) mod process;
mod proxy;
pub(crate) mod worker;

/// A client whose calls do not time out on a busy machine.
pub(crate) fn unhurried() -> Builder {
    patient().node_timeout(Duration::from_secs(10))
}

/// A client that checks its nodes about once a second.
pub(crate) fn watchful() -> Builder {
    unhurried().fifo_ephemeral_ttl(Duration::from_millis(100))
}

pub(crate) async fn connect(builder: Builder) -> FifoRedlock {
    builder.connect().await.expect("connected")
}

/// Whether every node of this client can vote.
pub(crate) fn all_vote(redlock: &FifoRedlock) -> bool {
    redlock.health().nodes().iter().all(|node| node.problem().is_none())
}

/// Why each node failed, in a call that must have found no quorum.
#[track_caller]
pub(crate) fn causes<T: Debug>(outcome: &Result<T, Error>) -> Vec<NodeError> {
    let Err(ErrorKind::NoQuorum { failures, .. }) = outcome.as_ref().map_err(Error::kind) else {
        panic!("expected no quorum: {outcome:?}");
    };
    failures.iter().map(|(_, cause)| cause.clone()).collect()
}

/// All that was told under `name`.
pub(crate) fn told(listener: &Listener, name: &str) -> Vec<Told> {
    let mut told = listener.told();
    told.retain(|told| told.name() == name);
    told
}

/// The first event of that name, once there is one.
pub(crate) async fn awaited(listener: &Listener, name: &str) -> Told {
    until(name, || !told(listener, name).is_empty()).await;
    told(listener, name).remove(0)
}

/// How many clients listen on a server.
pub(crate) fn listening(server: &Server) -> usize {
    let channels = server.command(&["PUBSUB", "CHANNELS", "redlock-fifo:????????????"]);
    channels.as_sequence().expect("a list").len()
}

/// How many are connected besides the one who asks.
pub(crate) fn connections(server: &Server) -> usize {
    server.text(&["CLIENT", "LIST"]).lines().count() - 1
}

/// How many scripts the server has been asked to run so far.
pub(crate) fn calls(server: &Server) -> u64 {
    server.commandstats()["evalsha"]
}

/// How many wait for `r` on this server.
pub(crate) fn waiting(server: &Server) -> i64 {
    waiting_for(server, "r")
}

fn waiting_for(server: &Server, name: &str) -> i64 {
    server.number(&["ZCARD", &format!("{{{name}}}:redlock-fifo:queue")])
}

/// All that is left on the servers, but counters.
pub(crate) fn left(servers: &[Server]) -> Vec<String> {
    let keys = servers.iter().flat_map(Server::keys);
    keys.filter(|key| !key.ends_with(":redlock-fifo:seq")).collect()
}

/// Waits until the line of `r` has this length on all servers.
pub(crate) async fn until_in_line(servers: &[Server], length: i64) {
    until_in_line_for(servers, "r", length).await;
}

/// The same for any name.
pub(crate) async fn until_in_line_for(servers: &[Server], name: &str, length: i64) {
    until("all stand in line", || servers.iter().all(|it| waiting_for(it, name) == length)).await;
}

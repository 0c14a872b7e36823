//! Helpers that start servers, connect clients and wait for conditions.

use std::{fmt::Debug, thread, time::Duration};

use redlock_fifo::{Builder, Error, ErrorKind, FifoRedlock, LockGuard, NodeError};
use rustix::time::{ClockId, clock_gettime};

use crate::{
    Server,
    events::{Listener, Logged},
};

/// How long a test waits for an expected event, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The present moment. All processes of a machine share this clock.
pub fn now() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    let secs = u64::try_from(now.tv_sec);
    let nanos = u32::try_from(now.tv_nsec);
    Duration::new(secs.expect("positive"), nanos.expect("below a second"))
}

/// Waits until `what` holds.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = now() + TIMEOUT;
    while !holds() {
        assert!(now() < deadline, "still not: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Starts `count` servers at once, so that clients see a new deployment even on a busy machine.
pub fn servers(count: usize) -> Vec<Server> {
    let starting: Vec<_> = (0..count).map(|_| thread::spawn(Server::start)).collect();
    starting
        .into_iter()
        .map(|server| server.join().expect("it starts"))
        .collect()
}

/// A builder without nodes that sets no bounds on waiting.
pub fn patient() -> Builder {
    FifoRedlock::builder()
        .fifo_retry_count(None)
        .fifo_queue_length(None)
}

/// Like [`patient`], with `servers` as its nodes.
pub fn builder(servers: &[Server]) -> Builder {
    patient().nodes(urls(servers))
}

/// A client of `servers` that waits without a time limit.
pub async fn client(servers: &[Server]) -> FifoRedlock {
    builder(servers).connect().await.expect("connected")
}

pub fn urls(servers: &[Server]) -> Vec<String> {
    servers.iter().map(Server::url).collect()
}

/// All keys on all servers, except the counter of `resource`.
pub fn residue(servers: &[Server], resource: &str) -> Vec<String> {
    let counter = format!("{{{resource}}}:redlock-fifo:seq");
    let keys = servers.iter().flat_map(Server::keys);
    keys.filter(|key| *key != counter).collect()
}

/// A builder whose calls do not time out on a busy machine.
pub fn unhurried() -> Builder {
    patient().node_timeout(Duration::from_secs(10))
}

pub async fn connect(builder: Builder) -> FifoRedlock {
    builder.connect().await.expect("connected")
}

/// Whether every node of this client can vote.
pub fn all_vote(redlock: &FifoRedlock) -> bool {
    redlock
        .health()
        .nodes()
        .iter()
        .all(|node| node.problem().is_none())
}

/// Why each node failed, in a call that must have found no quorum.
#[track_caller]
pub fn causes<T: Debug>(outcome: &Result<T, Error>) -> Vec<NodeError> {
    let Err(ErrorKind::NoQuorum { failures, .. }) = outcome.as_ref().map_err(Error::kind) else {
        panic!("expected no quorum: {outcome:?}");
    };
    failures.clone()
}

/// The outcome of a try. A test must not take a busy lock for an outage, or the reverse.
pub trait Attempt {
    /// Whether another request was in the way.
    fn is_taken(&self) -> bool;

    /// The guard, or `None` if the lock was taken. Only a try that was not decided is an error.
    fn decided(self) -> Result<Option<LockGuard>, Error>;
}

impl Attempt for Result<LockGuard, Error> {
    fn is_taken(&self) -> bool {
        matches!(
            self.as_ref().map_err(Error::kind),
            Err(ErrorKind::Taken { .. })
        )
    }

    fn decided(self) -> Result<Option<LockGuard>, Error> {
        if self.is_taken() {
            Ok(None)
        } else {
            self.map(Some)
        }
    }
}

/// All events named `name`.
pub fn told(listener: &Listener, name: &str) -> Vec<Logged> {
    let mut told = listener.told();
    told.retain(|told| told.name() == name);
    told
}

/// The first event of that name, once there is one.
pub async fn awaited(listener: &Listener, name: &str) -> Logged {
    until(name, || !told(listener, name).is_empty()).await;
    told(listener, name).remove(0)
}

/// How many clients listen on a server.
pub fn listening(server: &Server) -> usize {
    let channels = server.command(&["PUBSUB", "CHANNELS", "redlock-fifo:????????????"]);
    channels.as_sequence().expect("a list").len()
}

/// How many connections the server has, besides the one for this query.
pub fn connections(server: &Server) -> usize {
    server.text(&["CLIENT", "LIST"]).lines().count() - 1
}

/// How many script calls the server has received so far.
pub fn calls(server: &Server) -> u64 {
    server.commandstats()["evalsha"]
}

/// How many waiters `r` has on this server.
pub fn waiting(server: &Server) -> i64 {
    waiting_for(server, "r")
}

fn waiting_for(server: &Server, name: &str) -> i64 {
    server.number(&["ZCARD", &format!("{{{name}}}:redlock-fifo:queue")])
}

/// All keys on the servers, except counters.
pub fn left(servers: &[Server]) -> Vec<String> {
    let keys = servers.iter().flat_map(Server::keys);
    keys.filter(|key| !key.ends_with(":redlock-fifo:seq"))
        .collect()
}

/// Waits until the queue of `r` has this length on all servers.
pub async fn until_in_queue(servers: &[Server], length: i64) {
    until_in_queue_for(servers, "r", length).await;
}

/// Like [`until_in_queue`], for any name.
pub async fn until_in_queue_for(servers: &[Server], name: &str, length: i64) {
    until("all are in the queue", || {
        servers
            .iter()
            .all(|server| waiting_for(server, name) == length)
    })
    .await;
}

/// Awaits something that must happen.
pub async fn soon<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
    let outcome = tokio::time::timeout(TIMEOUT, future).await;
    outcome.unwrap_or_else(|_| panic!("timed out: {what}"))
}

/// Like [`until`], for a condition that has to be awaited.
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let looks = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    soon(what, looks).await;
}

/// A command that runs one of the test's package's examples, which `cargo test` has built.
pub fn example(name: &str) -> std::process::Command {
    let test = std::env::current_exe().expect("a path");
    let program = test
        .ancestors()
        .nth(2)
        .expect("a target folder")
        .join("examples")
        .join(name);
    assert!(
        program.exists(),
        "{program:?} is missing; `cargo test --test` builds no examples"
    );

    let mut command = std::process::Command::new(program);
    command.env_clear();
    command
}

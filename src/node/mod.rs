//! A node: one independent server that has one vote.
//!
//! Each call runs one script on a batch of commands of one kind. Batching lets a client keep all its leases and places
//! alive with a few calls per interval. Two kinds of node implement the trait, and run the same scripts: a Redis server
//! ([`redis`]) and, for tests, a store in this process (`memory`). The conformance tests run on both.

pub(crate) mod address;
mod checks;
mod connection;
mod dial;
pub(crate) mod encode;
mod fault;
mod handshake;
pub(crate) mod health;
mod label;
mod link;
#[cfg(feature = "test-util")]
pub(crate) mod memory;
mod node_clock;
pub(crate) mod redis;
pub(crate) mod reply;
pub(crate) mod roster;
mod session;
#[cfg(feature = "tls")]
pub(crate) mod tls;

pub(crate) use dial::Source;
pub(crate) use label::label;
#[cfg(test)]
pub(crate) use node_clock::{NodeClock, READ_EVERY};

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use ::redis::Value;
use futures::future::BoxFuture;
use tokio::{sync::mpsc, time::timeout};

use self::encode::Invocation;
use crate::{
    config::Config,
    error::NodeError,
    message::{Answer, CallParams, Command, Incarnation, Replies, Report, Used},
    resource::Resource,
    runtime::clock::Clock,
    time::Time,
};

/// A call in flight. A dropped call sends nothing more, but commands already sent may still run.
///
/// A call fails with [`NodeError::TimedOut`] at its deadline; see [`timeout_at`].
pub(crate) type Call<T> = BoxFuture<'static, Result<Answer<T>, NodeError>>;

/// One independent server.
pub(crate) trait Node: fmt::Debug + Send + Sync {
    /// The node's address, without credentials.
    fn name(&self) -> &str;

    /// Carries out commands of one kind, with the script of that name: `scripts/enqueue.lua`, `extend.lua` or
    /// `release.lua`.
    fn call(&self, batch: &[Command], params: CallParams) -> Call<Replies>;

    /// Runs a script that an operator has asked for, and returns its answers. The node checks no deadline.
    fn query(&self, query: Invocation, deadline: Time) -> Call<Vec<Value>>;

    /// Reports the holder and the waiters; see `scripts/inspect.lua`.
    fn inspect(&self, resource: &Resource, deadline: Time) -> Call<Report> {
        parsed(self.query(Invocation::inspect(resource), deadline), reply::report)
    }

    /// Returns one page of the lock keys in use under `prefix`; see `scripts/resources.lua`. `from` is 0 for the first
    /// page, and then the cursor from the previous answer.
    fn resources(&self, prefix: &str, from: u64, deadline: Time) -> Call<Used> {
        parsed(self.query(Invocation::resources(prefix, from), deadline), reply::page)
    }

    /// Takes the vote away from holder `id`, and returns whether that holder had it; see `scripts/take_away.lua`.
    fn take_away(
        &self,
        resource: &Resource,
        id: &str,
        at_once: bool,
        deadline: Time,
    ) -> Call<bool> {
        parsed(
            self.query(Invocation::take_away(resource, id, at_once), deadline),
            reply::taken_away,
        )
    }

    /// Returns the current connection, or the reason why there is none.
    fn incarnation(&self) -> Result<Incarnation, NodeError>;
}

/// Parses the only answer of a query.
fn parsed<T: 'static>(query: Call<Vec<Value>>, parse: fn(&str, &[Value]) -> Option<T>) -> Call<T> {
    Box::pin(async move {
        let Answer { sent, incarnation, value } = query.await?;
        let value = reply::read(value.first().ok_or(NodeError::Garbled)?, parse)?;
        Ok(Answer { sent, incarnation, value })
    })
}

/// How many commands one call carries: enough to make batches pay, few enough for the server to serve others in
/// between.
pub(crate) const BATCH: usize = 128;

/// An unsolicited notification from a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeEvent {
    /// The node has a new connection. Events can be lost, so this only wakes the client, which then checks the node.
    Up,
    /// A vote was given to one of our requests.
    Voted {
        /// The holder id as the node stores it.
        id: String,
        /// When the waiter ttl ends for the place that received the vote.
        waiter_end: u64,
        seq: u64,
    },
}

/// Sends a node's events to the client. A full channel drops events, which is safe because the nodes' state decides.
#[derive(Clone, Debug)]
pub(crate) struct EventSender {
    node: usize,
    sender: mpsc::Sender<(usize, NodeEvent)>,
}

impl EventSender {
    pub(crate) fn new(node: usize, sender: mpsc::Sender<(usize, NodeEvent)>) -> Self {
        Self { node, sender }
    }

    /// Sends `event`, or drops it if the client does not keep up.
    pub(crate) fn tell(&self, event: NodeEvent) {
        // A full channel means that thousands of handoffs are pending; the next poll will find this one. Waiting
        // instead would block the connection that the polls need.
        let _ = self.sender.try_send((self.node, event));
    }
}

/// What a node needs to know of its client.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) clock: Clock,
    pub(crate) config: Arc<Config>,
    /// The channel on which the client is notified of votes.
    pub(crate) channel: Arc<str>,
    /// The name of the client's connections; see [`label()`].
    pub(crate) label: Arc<str>,
    pub(crate) events: EventSender,
}

/// A timeout that fires later than this does so because this process stalled, which says nothing about the node.
const STALL: Duration = Duration::from_millis(3);

/// The least extra time for reading an answer that arrived during a stall.
const CATCH_UP: Duration = Duration::from_millis(10);

/// The total extra time for repeated stalls, since thousands of tasks may run before the connection's task.
const MAX_CATCH_UP: Duration = Duration::from_millis(200);

/// Awaits `call`, and fails with [`NodeError::TimedOut`] at `deadline`.
///
/// If this process stalls past the deadline, the answer may have arrived and only be unread. The call then gets a
/// little more time, so that a stall does not fail requests that the nodes have answered (L1).
pub(crate) async fn timeout_at<T>(
    clock: Clock,
    mut deadline: Time,
    call: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    let mut call = pin!(call);
    let mut spare = MAX_CATCH_UP;
    loop {
        if let Ok(outcome) = timeout(deadline.since(clock.now()), &mut call).await {
            return outcome;
        }
        let now = clock.now();
        let late = now.since(deadline);
        if late <= STALL || spare.is_zero() {
            return Err(NodeError::TimedOut);
        }
        let extra = late.max(CATCH_UP).min(spare);
        spare -= extra;
        deadline = now.plus(extra);
    }
}

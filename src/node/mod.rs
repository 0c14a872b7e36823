//! A node: one independent server, or one replicated group ([`term`]), that has one vote.
//!
//! Only this module and the fake server in `testing` know the types of redis-rs.

pub(crate) mod codec;
mod connection;
mod discovery;
mod error;
pub(crate) mod failover;
mod handshake;
mod primary;
#[cfg(feature = "cli")]
pub mod probe;
mod session;
pub(crate) mod supervisor;
#[cfg(feature = "tls")]
pub(crate) mod tls;
mod transport;
pub(crate) mod url;

use std::{
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use ::redis::Value;
pub(crate) use discovery::Source;
use futures::future::BoxFuture;
pub(crate) use handshake::label;
use tokio::{
    sync::{Notify, mpsc},
    time::timeout,
};
#[cfg(feature = "test-util")]
pub(crate) use {
    discovery::{HASH_SLOTS, hash_slot},
    transport::Transport,
};

pub(crate) use self::supervisor::Node;
use crate::{
    error::NodeError,
    proto::{message::Push, nodes::NodeClock, quorum::NodeIndex, time::Time},
    runtime::Clock,
    settings::Settings,
};

/// The interval between heartbeats.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);

/// A call in flight, which yields one answer for each command. A dropped call sends nothing more, but commands that
/// were sent may still run.
pub(crate) type Call = BoxFuture<'static, Result<Vec<Value>, NodeError>>;

/// What a node needs to know of its client.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// The node's place in the client's list.
    pub(crate) index: NodeIndex,
    /// The client's slot that the node serves.
    pub(crate) slot: usize,
    pub(crate) clock: Clock,
    pub(crate) settings: Arc<Settings>,
    /// The channel on which the client is notified of votes.
    pub(crate) channel: Arc<str>,
    /// The name of the client's connections; see [`label()`].
    pub(crate) label: Arc<str>,
    pub(crate) inbox: Inbox,
    /// What takes the place of DNS and TCP in a test.
    #[cfg(feature = "test-util")]
    pub(crate) transport: Option<Arc<dyn Transport>>,
}

/// A push, after the node and the connection that it came from.
pub(crate) type Pushed = (NodeIndex, u64, Push);

/// How the nodes reach the client's driver.
#[derive(Clone, Debug)]
pub(crate) struct Inbox {
    pushes: mpsc::Sender<Pushed>,
    /// Wakes the driver.
    pub(crate) bell: Arc<Notify>,
}

impl Inbox {
    /// How many pushes can wait. A full inbox means that thousands of handoffs are pending.
    const CAPACITY: usize = 16 * 1024;

    pub(crate) fn new() -> (Self, mpsc::Receiver<Pushed>) {
        let (pushes, receiver) = mpsc::channel(Self::CAPACITY);
        (Self { pushes, bell: Arc::default() }, receiver)
    }

    /// Delivers a push, or drops it if the inbox is full. The next poll then finds the vote, whereas waiting would
    /// block the connection that the poll needs.
    pub(crate) fn push(&self, pushed: Pushed) {
        let _ = self.pushes.try_send(pushed);
    }

    /// Makes the driver read the status of all nodes.
    pub(crate) fn changed(&self) {
        self.bell.notify_one();
    }
}

/// The best reading of a node's clock, shared by the calls on one connection.
#[derive(Debug)]
pub(crate) struct SharedClock {
    reading: Mutex<NodeClock>,
    drift: f64,
}

impl SharedClock {
    pub(crate) fn new(reading: NodeClock, settings: &Settings) -> Self {
        Self { reading: Mutex::new(reading), drift: settings.timing.clock_drift_factor }
    }

    pub(crate) fn get(&self) -> NodeClock {
        *self.reading.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`NodeClock::learn`].
    pub(crate) fn learn(&self, millis: u64, sent: Time, received: Time) {
        let mut reading = self.reading.lock().unwrap_or_else(PoisonError::into_inner);
        reading.learn(millis, sent, received, self.drift);
    }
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

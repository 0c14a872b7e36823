//! Every error the crate returns.
//!
//! Each kind of call has its own enum. No error holds a password, nor does its `Debug`: nodes are named by address, and
//! only the code of a server's error is kept.

use std::{fmt, time::Duration};

/// Why a [`FifoRedlock`](crate::FifoRedlock) could not be built.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// No node was given.
    #[error("no nodes were given")]
    NoNodes,
    /// Two of the URLs lead to one address; a quorum needs independent servers.
    #[error("nodes {first} and {second} have the same address, {address}")]
    SameAddress {
        /// The zero-based index of the first URL.
        first: usize,
        /// The zero-based index of the second URL.
        second: usize,
        /// The address, without credentials.
        address: String,
    },
    /// A URL could not be read. The URL itself is left out, as it may hold a password.
    #[error("the URL of node {node} is invalid: {reason}")]
    InvalidUrl {
        /// Index in the list, from 0.
        node: usize,
        /// What is wrong with the URL.
        reason: &'static str,
    },
    /// Memory nodes were mixed with real ones. The two kinds use different clocks.
    #[error("memory nodes and real nodes cannot be mixed")]
    #[cfg(feature = "test-util")]
    MixedNodes,
    /// A setting is out of its range or contradicts another.
    #[error("setting `{setting}` {reason}")]
    InvalidSetting {
        /// The setting's name in the builder.
        setting: &'static str,
        /// What is wrong with the value.
        reason: &'static str,
    },
    /// A server answered, but cannot be used as a node.
    #[error("node {node} cannot be used: {problem}")]
    WrongServer {
        /// The server's address, without credentials.
        node: String,
        /// Why the server cannot be used.
        problem: WrongServer,
    },
    /// Fewer than a quorum of the nodes could be reached.
    #[error("not enough nodes could be reached: {0}")]
    NoQuorum(NoQuorum),
}

/// An argument that was refused before anything was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ArgumentError {
    /// The name of the resource is empty.
    #[error("the resource name is empty")]
    EmptyResource,
    /// The name of the resource is too long.
    #[error("the resource name is {length} bytes long; the maximum is {most}")]
    ResourceTooLong {
        /// Its length in bytes, `key_prefix` included.
        length: usize,
        /// The most that is allowed.
        most: usize,
    },
    /// The name has a brace, but no hash tag: its keys could not share a cluster slot.
    #[error(
        "the resource name has a brace but no hash tag; remove the brace, or put some text between a pair of braces"
    )]
    ResourceBraces,
    /// The whole name, including the prefix, is in braces. `{R}` would share the queue of `R`.
    #[error(
        "the resource name consists only of a hash tag; remove the braces, or add text outside them"
    )]
    ResourceBraced,
    /// The name ends like a key that the crate keeps for another resource.
    #[error("the resource name ends in a reserved suffix, such as `:redlock-fifo:queue`")]
    ResourceReserved,
    /// The ttl is too short: most leases would expire before they could be extended.
    #[error("a ttl of {} ms is too short; the minimum is {} ms", ttl.as_millis(), least.as_millis())]
    TtlTooShort {
        /// The ttl that was asked for.
        ttl: Duration,
        /// The least that is allowed.
        least: Duration,
    },
    /// The ttl is too long for a server to represent.
    #[error("the ttl is longer than {} days", most.as_secs() / 86_400)]
    TtlTooLong {
        /// The most that is allowed.
        most: Duration,
    },
    /// An interval of zero.
    #[error("the interval is zero")]
    ZeroInterval,
    /// The interval is so long that the lease would end before a renewal could be answered.
    #[error("an interval of {every:?} is too long for this ttl; the maximum is {most:?}")]
    IntervalTooLong {
        /// The interval that was asked for.
        every: Duration,
        /// The longest allowed interval: two thirds of the ttl's validity.
        most: Duration,
    },
    /// A `max_hold` of zero: the lease would be lost at once.
    #[error("max_hold is zero")]
    ZeroMaxHold,
    /// A semaphore without permits, or a request for none.
    #[error("a semaphore, and a request to it, needs at least one permit")]
    NoPermits,
    /// A semaphore with more than 1,000 permits, or a request for more permits than the semaphore has.
    #[error("too many permits; the maximum is {most}")]
    TooManyPermits {
        /// The most that is allowed.
        most: u32,
    },
}

/// Why a lock was not acquired.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The request timed out before its turn, and lost its place in line. By default this happens after 12 s without
    /// moving forward; see [`wait_timeout`](crate::LockRequest::wait_timeout) and
    /// [`wait_forever`](crate::LockRequest::wait_forever).
    #[error("timed out {} (waited for {waited:.1?}; see wait_timeout and wait_forever)", waiting(*position, *holder_ttl))]
    TimedOut {
        /// How many waiters were still ahead, as last reported by the nodes.
        position: u64,
        /// The time left on the holder's lease, as last reported; `None` if no node reported a holder. For a reader
        /// blocked by a waiting writer, this is at most the time left on that writer's place.
        holder_ttl: Option<Duration>,
        /// How long ago the request was made.
        waited: Duration,
    },
    /// [`enqueue`](crate::LockRequest::enqueue) found `fifo_queue_length` waiters ahead, and left the line.
    #[error("the queue is full: {waiting} are waiting (see fifo_queue_length)")]
    QueueFull {
        /// How many waiters were ahead.
        waiting: u64,
    },
    /// Too few nodes answered to decide the outcome.
    #[error("no quorum: {0}")]
    NoQuorum(NoQuorum),
    /// The lease ended while the work was running.
    #[error("the lease was lost: {0}")]
    LeaseLost(LeaseLost),
    /// The ticket has already returned a guard, timed out or left the line, or the request was already polled.
    #[error("the ticket has already been used")]
    TicketSpent,
    /// [`FifoRedlock::shutdown`](crate::FifoRedlock::shutdown) or [`drain`](crate::FifoRedlock::drain) was called.
    #[error("the client is shut down")]
    ShutDown,
    /// The client's background task has ended, so the client can no longer reach the nodes.
    #[error("the client can no longer be used: {0}")]
    Stopped(ClientStopped),
    /// An argument was refused.
    #[error(transparent)]
    Argument(#[from] ArgumentError),
}

/// Why a lease was not extended.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ExtendError {
    /// The lease had ended. It does not come back.
    #[error("the lease was lost: {0}")]
    Lost(LeaseLost),
    /// Too few nodes answered to decide the outcome. The lease keeps its remaining validity.
    #[error("no quorum: {0}")]
    NoQuorum(NoQuorum),
    /// The client's background task has ended. The lease keeps its remaining validity.
    #[error("the client can no longer be used: {0}")]
    Stopped(ClientStopped),
    /// The guard is already being extended in the background.
    #[error("auto-extension is already running")]
    AutoExtendRunning,
    /// An argument was refused.
    #[error(transparent)]
    Argument(#[from] ArgumentError),
}

/// Why a release or a leave was not clean.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ReleaseError {
    /// The lease had already ended, so the work may have overlapped another holder's.
    #[error("the lease was lost before the release: {0}")]
    Lost(LeaseLost),
    /// No quorum confirmed. The clean-up goes on in the background.
    #[error("the release was not confirmed: {0}")]
    Unconfirmed(NoQuorum),
    /// The client's background task has ended. Nothing is released; leases and places expire on their own.
    #[error("the client can no longer be used: {0}")]
    Stopped(ClientStopped),
}

/// Why a client no longer works. Connect a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ClientStopped {
    /// The runtime on which the client was connected has ended. A client lives on the runtime of its `connect`. A
    /// client that is used from several runtimes, as in a `static` of a test binary, needs a runtime that lasts.
    #[error("the runtime on which it was connected has ended")]
    RuntimeEnded,
    /// The client's background task has panicked.
    #[error("its background task has panicked")]
    Panicked,
}

/// Why a lease ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseLost {
    /// The lease's validity ran out before it was extended.
    #[error("its validity ran out")]
    Expired,
    /// Fewer than a quorum of the nodes still have the lease: keys were deleted, or servers lost their data.
    #[error("a quorum of the nodes no longer has it")]
    QuorumLost,
    /// An operator took the lock away; see [`take_away`](crate::FifoRedlock::take_away).
    #[error("an operator revoked it")]
    Revoked,
    /// The lease was held for `max_hold`.
    #[error("it reached the max_hold limit")]
    MaxHold,
    /// The lease was still held when [`drain`](crate::FifoRedlock::drain) reached its limit.
    #[error("it was still held when drain ran out of time")]
    Drained,
    /// The guard was released or dropped.
    #[error("its guard was released")]
    Released,
}

/// Describes a request's position and the time left on the holder's lease.
fn waiting(position: u64, holder_ttl: Option<Duration>) -> String {
    let place = match position {
        0 => "while next in line".to_owned(),
        1 => "with 1 waiter ahead".to_owned(),
        _ => format!("with {position} waiters ahead"),
    };
    match holder_ttl {
        Some(left) => format!("{place}; the holder's lease had {left:.1?} left, if not renewed"),
        None if position == 0 => {
            "at the request's own limit, before any node reported a holder".to_owned()
        }
        None => format!("{place}; no node reported a holder"),
    }
}

/// Why a server cannot be a node with its present setup.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum WrongServer {
    /// The server does not speak the Redis protocol.
    #[error("this is not a Redis server")]
    NotRedis,
    /// The server's version is below 6.2.
    #[error("the server is too old: {version} (6.2 or later is required)")]
    TooOld {
        /// The reported version, or `unknown`.
        version: String,
    },
    /// The user lacks permission to run a command.
    #[error("the user lacks permission for `{right}`")]
    MissingRights {
        /// The command that was refused.
        right: String,
    },
    /// A required command is missing: it was renamed, or a proxy does not forward it.
    #[error("the server, or a proxy in front of it, does not support `{command}`")]
    MissingCommand {
        /// The command that was refused.
        command: String,
    },
    /// The server cannot run Lua scripts. It may be a proxy, or Valkey without its Lua module.
    #[error("the server does not support Lua scripts")]
    NoScripts,
    /// A script was missing right after loading: a proxy or balancer spreads one connection over several servers.
    #[error("the address leads to several servers")]
    SeveralServers,
    /// The password is missing or wrong.
    #[error("authentication failed or is required")]
    NeedsAuthentication,
    /// The TLS handshake failed, for example because the server's certificate is untrusted, expired or for another host.
    /// This occurs only with the feature `tls`.
    #[error("the TLS handshake failed: {reason}")]
    Tls {
        /// What is wrong, in the words of rustls.
        reason: String,
    },
    /// The database in the URL does not exist.
    #[error("the server has no such database")]
    NoDatabase,
    /// The server is a replica; a lock needs masters.
    #[error("the server is a read-only replica")]
    Replica,
    /// The server is part of a Redis Cluster, which is not supported. Each node must be a standalone server.
    #[error("the server is part of a cluster (use a standalone server)")]
    ClusterNode,
    /// The server behind a supplied connection reports no run id, so the connection could hide a restart.
    #[error(
        "the server reports no run id, which a supplied connection needs (pass its URL instead)"
    )]
    NoRunId,
    /// Another node already uses this server.
    #[error("the server is the same as node {other}, at a different address")]
    SameServer {
        /// The other node's address.
        other: String,
    },
}

/// Why one node gave no usable answer.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// There is no connection; the cause of the last failed attempt is given.
    #[error("not connected ({0})")]
    Down(String),
    /// No answer within `node_timeout`.
    #[error("no answer in time")]
    TimedOut,
    /// The connection broke with the request in flight. The request may have run.
    #[error("the connection broke")]
    Broken,
    /// The server answered with an error.
    #[error("the server rejected the command with {0}")]
    Refused(String),
    /// The lock's key, or a key that the crate keeps beside it, has no expiry or the wrong type. So it belongs to
    /// another application. Use [`key_prefix`](crate::FifoRedlockBuilder::key_prefix) to keep the names apart.
    #[error(
        "the name, or a key of this lock ({{name}}:redlock-fifo:…), is in use by another application (set key_prefix)"
    )]
    NotALock,
    /// The node answered, but does not have the lease.
    #[error("no longer has the lease")]
    NoLease,
    /// The answer is not one that the crate's scripts give.
    #[error("the answer was not understood")]
    Garbled,
    /// The request reached the node after its deadline and was not carried out.
    #[error("the request arrived too late")]
    Late,
    /// The node restarted less than `restart_grace` ago, so its vote does not count yet.
    #[error("started recently, can vote in {} ms", left.as_millis())]
    RestartGrace {
        /// The time until the node's vote counts again.
        left: Duration,
    },
    /// The server can never be a node.
    #[error(transparent)]
    WrongServer(#[from] WrongServer),
}

impl NodeError {
    /// Whether asking again cannot help until somebody changes the setup.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::WrongServer(_) | Self::NotALock => true,
            Self::Refused(code) => code == "NOPERM",
            _ => false,
        }
    }
}

/// Fewer than a quorum of the nodes answered. Holds the nodes that had failed by then, each with its cause.
#[derive(Debug, Clone, PartialEq)]
pub struct NoQuorum {
    /// The resource that the nodes were asked about, for the message.
    resource: Option<Box<str>>,
    needed: usize,
    answered: usize,
    failures: Vec<NodeFailure>,
}

impl NoQuorum {
    pub(crate) fn new(needed: usize, answered: usize, failures: Vec<NodeFailure>) -> Self {
        Self { resource: None, needed, answered, failures }
    }

    /// Names the resource in the message, because a node's error does not say which key it is about.
    pub(crate) fn about(self, resource: &str) -> Self {
        Self { resource: Some(resource.into()), ..self }
    }

    /// How many nodes make a quorum.
    pub fn needed(&self) -> usize {
        self.needed
    }

    /// How many nodes gave an answer that counts.
    pub fn answered(&self) -> usize {
        self.answered
    }

    /// The nodes that have failed so far, each with its cause. The client did not wait for the remaining nodes, since
    /// they could not have made a quorum.
    pub fn failures(&self) -> &[NodeFailure] {
        &self.failures
    }
}

impl fmt::Display for NoQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} answers needed, {} so far", self.needed, self.answered)?;
        if let Some(resource) = &self.resource {
            write!(f, ", for `{resource}`")?;
        }
        for failure in &self.failures {
            write!(f, "; {}: {}", failure.node, failure.error)?;
        }
        Ok(())
    }
}

/// One node that failed, and how.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeFailure {
    node: String,
    error: NodeError,
}

impl NodeFailure {
    pub(crate) fn new(node: impl Into<String>, error: NodeError) -> Self {
        Self { node: node.into(), error }
    }

    /// The node's address, without credentials.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// What went wrong.
    pub fn error(&self) -> &NodeError {
        &self.error
    }
}

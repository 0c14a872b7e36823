//! Every error the crate returns.
//!
//! No error contains a password, even in its `Debug` output: nodes are named by address, and only
//! the code of a server's error is kept.

use std::{fmt, time::Duration};

/// Why a call on a lock failed: acquiring, extending, releasing or inspecting it.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// use redlock_fifo::ErrorKind;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), redlock_fifo::Error> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let ttl = Duration::from_secs(10);
/// let _guard = redlock.lock("deploy", ttl).await?;
/// let error = redlock.lock("deploy", ttl).wait_timeout(Duration::from_secs(1)).await.unwrap_err();
/// assert!(matches!(error.kind(), ErrorKind::TimedOut { .. }));
/// assert_eq!((error.name(), error.is_retryable()), (Some("deploy"), true));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{kind}", about(name.as_deref()))]
pub struct Error {
    name: Option<Box<str>>,
    kind: ErrorKind,
}

impl Error {
    /// What went wrong.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// The name of the lock or semaphore; `None` if the call was not about one. For a request of
    /// several names, this is the name that failed.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Whether the same call may succeed later, without a change to the program or the servers'
    /// setup.
    ///
    /// This is true if the lock was busy or Redis was unreachable. It is false after a
    /// [shutdown](ErrorKind::ShutDown), for a wrong password or argument, and for a lost lease,
    /// whose work may be half done.
    pub fn is_retryable(&self) -> bool {
        match &self.kind {
            ErrorKind::TimedOut { .. } | ErrorKind::QueueFull { .. } => true,
            ErrorKind::Build(error) => matches!(**error, BuildError::Unreachable { .. }),
            ErrorKind::NoQuorum { nodes, needed, failures, .. } => {
                needed + failures.iter().filter(|(_, error)| error.is_lasting()).count() <= *nodes
            }
            ErrorKind::Lost(_)
            | ErrorKind::ShutDown
            | ErrorKind::Stopped
            | ErrorKind::StillHeld(_)
            | ErrorKind::InvalidArgument(_) => false,
        }
    }

    /// Whether a node's address led to an unusable server. That may be temporary, for example while
    /// sentinels are being reconfigured.
    pub(crate) fn is_unsuitable_server(&self) -> bool {
        let ErrorKind::NoQuorum { failures, .. } = &self.kind else { return false };
        failures.iter().any(|(_, error)| {
            matches!(
                error,
                NodeError::WrongServer(
                    WrongServer::Tls(_) | WrongServer::SeveralServers | WrongServer::Unsupported(_)
                )
            )
        })
    }
}

impl From<ErrorKind> for Error {
    fn from(kind: ErrorKind) -> Self {
        Self { name: None, kind }
    }
}

impl From<BuildError> for Error {
    fn from(error: BuildError) -> Self {
        ErrorKind::Build(Box::new(error)).into()
    }
}

impl From<StillHeld> for Error {
    fn from(error: StillHeld) -> Self {
        ErrorKind::StillHeld(error).into()
    }
}

/// The kinds of [`Error`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The lock is busy: the request gave up behind another one, and lost its place in the queue.
    /// By default this happens after 12 s without moving forward; see
    /// [`wait_timeout`](crate::LockRequest::wait_timeout) and
    /// [`wait_forever`](crate::LockRequest::wait_forever).
    #[error("timed out after {waited:.1?} {}", waiting(*position, *holder_ttl, *is_foreign))]
    #[non_exhaustive]
    TimedOut {
        /// How many waiters were still ahead, as last reported by the nodes.
        position: u64,
        /// The time left on the lease that was in the way, as last reported; `None` if no node
        /// reported one. For a reader blocked by a waiting writer, this is at most the time left on
        /// that writer's place.
        holder_ttl: Option<Duration>,
        /// How long ago the request was made.
        waited: Duration,
        /// Whether the lock's key has a value that this crate did not write, such as a cache entry
        /// or another Redlock client's lock. See [`key_prefix`](crate::Builder::key_prefix).
        is_foreign: bool,
    },
    /// [`enqueue`](crate::LockRequest::enqueue) found `fifo_queue_length` waiters ahead, and left
    /// the queue.
    #[error("the queue is full, with {waiting} waiting; see fifo_queue_length")]
    #[non_exhaustive]
    QueueFull {
        /// How many waiters were ahead.
        waiting: u64,
    },
    /// Redis could not decide the outcome: the server, or a majority of several, is unreachable or
    /// paused. A lease keeps the time that it has left, and a release goes on in the background.
    #[error("{}", no_quorum(*nodes, *needed, *answered, failures))]
    #[non_exhaustive]
    NoQuorum {
        /// How many nodes the client has.
        nodes: usize,
        /// How many nodes make a quorum.
        needed: usize,
        /// How many nodes had sent a reply that counts. The client stops waiting once a quorum is
        /// impossible.
        answered: usize,
        /// The nodes that had failed by then, each with its cause. A node's name is its address,
        /// without credentials.
        failures: Vec<(String, NodeError)>,
    },
    /// The lease had ended, so work under it may have overlapped another holder's. It does not come
    /// back.
    #[error("the lease was lost: {0}")]
    Lost(LeaseLost),
    /// [`shutdown`](crate::FifoRedlock::shutdown) was called.
    #[error("the client is shut down")]
    ShutDown,
    /// The client's background task has ended, usually with the runtime on which the client was
    /// made. Leases and places expire on their own. Create a new client on a long-lived runtime.
    #[error("the client has stopped: its runtime has ended, or its background task has panicked")]
    Stopped,
    /// An argument was refused before anything was sent. The text says why.
    #[error("{0}")]
    InvalidArgument(String),
    /// The error of `connect`, converted so that `?` works beside the calls on locks.
    #[error("{0}")]
    Build(Box<BuildError>),
    /// The error of `shutdown`, converted likewise.
    #[error("{0}")]
    StillHeld(StillHeld),
}

impl ErrorKind {
    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::InvalidArgument(reason.into())
    }

    /// The error of a call on the lock `name`.
    pub(crate) fn for_name(self, name: &str) -> Error {
        Error { name: Some(name.into()), kind: self }
    }
}

/// Why a lease ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseLost {
    /// The lease ran out before it was extended.
    #[error("it ran out before it was extended")]
    Expired,
    /// Fewer than a quorum of the nodes still have the lease: its key was deleted or overwritten,
    /// or servers lost their data.
    #[error("its key was deleted or overwritten, or Redis lost its data")]
    QuorumLost,
    /// An operator called [`revoke`](crate::admin::Admin::revoke).
    #[error("an operator revoked it")]
    Revoked,
    /// The lease was held for `max_hold`.
    #[error("it reached the max_hold limit")]
    MaxHold,
    /// The lease was still held when [`shutdown`](crate::FifoRedlock::shutdown) reached its limit.
    #[error("it was still held when the shutdown ran out of time")]
    ShutDown,
    /// The guard was released or dropped.
    #[error("its guard was released")]
    Released,
}

/// [`shutdown`](crate::FifoRedlock::shutdown) reached its limit with locks still held, or their
/// release unconfirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the shutdown ended before these locks were released; they will expire: {names:?}")]
pub struct StillHeld {
    pub(crate) names: Vec<String>,
}

impl StillHeld {
    /// The names of those locks, sorted.
    pub fn names(&self) -> &[String] {
        &self.names
    }
}

/// Why a [`FifoRedlock`](crate::FifoRedlock) could not be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// A setting is out of its range or contradicts another. This includes the list of `nodes`; a
    /// URL is never quoted, as it may hold a password.
    #[error("setting `{setting}` {reason}")]
    #[non_exhaustive]
    InvalidSetting {
        /// The setting's name in the builder.
        setting: &'static str,
        /// What is wrong with the value.
        reason: String,
    },
    /// A server replied, but cannot be used as a node.
    #[error("node {node} cannot be used: {problem}")]
    #[non_exhaustive]
    WrongServer {
        /// The server's address, without credentials.
        node: String,
        /// Why the server cannot be used.
        problem: WrongServer,
    },
    /// Fewer than a quorum of the nodes could be reached within `connect_timeout`.
    #[error(
        "could not reach Redis in {waited:.1?}{}; see connect_timeout and connect_lazy",
        causes(failures)
    )]
    #[non_exhaustive]
    Unreachable {
        /// How long the client tried.
        waited: Duration,
        /// The nodes that were not reached, each with the cause of its last attempt.
        failures: Vec<(String, NodeError)>,
    },
}

impl BuildError {
    pub(crate) fn invalid(setting: &'static str, reason: impl Into<String>) -> Self {
        Self::InvalidSetting { setting, reason: reason.into() }
    }
}

/// Why one node cannot vote, or sent no usable reply.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// There is no connection; the cause of the last failed attempt is given.
    #[error("not connected ({0})")]
    Down(String),
    /// The host is up, but no server listens at the address.
    #[error("connection refused")]
    ConnectionRefused,
    /// The address leads to a replica. That may be temporary, because a failover may be under way.
    #[error("the server is a replica, not the primary")]
    Replica,
    /// The node did not reply within `node_timeout`.
    #[error("no reply in time")]
    TimedOut,
    /// The connection broke with the request in flight. The request may have run.
    #[error("the connection broke")]
    Broken,
    /// The server replied with this error code, such as `OOM` when it is out of memory.
    #[error("the server refuses commands with {0}{meaning}", meaning = meaning(.0))]
    Refused(String),
    /// The lock's key, or a key that the crate keeps beside it, has no expiry or the wrong type. So
    /// it belongs to another application. Use [`key_prefix`](crate::Builder::key_prefix) to keep
    /// the names apart.
    #[error(
        "the name, or a key of this lock ({{name}}:redlock-fifo:…), is in use by another application (set key_prefix)"
    )]
    NotALock,
    /// The node replied, but does not have the lease.
    #[error("no longer has the lease")]
    NoLease,
    /// The node or its replicas did not confirm a `min_hold` within the time limit.
    #[error("the min_hold was not stored in time; a replica may be hanging")]
    HoldNotStored,
    /// The reply is not one that the crate's scripts return.
    #[error("the reply was not understood")]
    Garbled,
    /// The request reached the node after its deadline and was not carried out.
    #[error("the request arrived too late")]
    Late,
    /// The node restarted less than `restart_grace` ago, so its vote does not count yet.
    #[error("the server started recently, so locks resume in {left:.1?} (see restart_grace)")]
    #[non_exhaustive]
    RestartGrace {
        /// The time until the node's vote counts again.
        left: Duration,
    },
    /// The node has a new primary, which may lack the old one's leases. Its vote counts once all
    /// clients have restored theirs, or those must have ended; see [`Recovery`](crate::Recovery).
    /// The pause begins when a client first reaches the new primary.
    #[error("failover: locks resume in {left:.1?} at the latest")]
    #[non_exhaustive]
    Failover {
        /// The time until the node's vote counts again, at the most.
        left: Duration,
    },
    /// The node's clock is ahead of the clocks of a quorum by about `restart_grace` or more.
    /// Waiters avoid the node, because its clock would inflate their tokens. Holders still use it.
    #[error("its clock is far ahead of the other nodes' (synchronize the clocks)")]
    ClockAhead,
    /// The server cannot be a node until somebody changes the setup.
    #[error(transparent)]
    WrongServer(#[from] WrongServer),
}

impl NodeError {
    /// The error of a server whose term as the primary is over.
    pub(crate) fn deposed() -> Self {
        Self::Refused("READONLY".to_owned())
    }

    /// Whether the server reports that its keys have moved to another server.
    pub(crate) fn is_deposed(&self) -> bool {
        matches!(self, Self::Refused(code) if code == "READONLY" || code == "MOVED")
    }

    /// Whether the command has certainly not run. A bare `ERR` may be a proxy's timeout.
    pub(crate) fn has_not_run(&self) -> bool {
        match self {
            Self::Refused(code) => code != "ERR",
            Self::Late => true,
            _ => false,
        }
    }

    /// Whether a retry cannot help until somebody changes the setup.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::WrongServer(_) | Self::NotALock => true,
            Self::Refused(code) => code == "NOPERM",
            _ => false,
        }
    }
}

/// Why a server cannot be a node with its present setup.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum WrongServer {
    /// The password is missing or wrong.
    #[error("the password is missing or wrong")]
    NeedsAuthentication,
    /// The user lacks permission for this command, or this pattern of keys.
    #[error("the user lacks permission for `{0}`")]
    MissingRights(String),
    /// The TLS handshake failed for this reason, such as a certificate that is untrusted, expired
    /// or for another host.
    #[error("the TLS handshake failed: {0}")]
    Tls(String),
    /// The server is in a cluster, where a supplied connection cannot be used.
    #[error("the server is part of a cluster (pass its URL instead of a connection)")]
    InCluster,
    /// The address is that of a load balancer, so clients could each get the lock from another
    /// server.
    #[error("the address leads to several servers")]
    SeveralServers,
    /// The server is unsuitable for this reason: it is not Redis, is too old, lacks a command, and
    /// the like.
    #[error("{0}")]
    Unsupported(String),
}

/// The beginning of a message about the lock `name`. A name may be long, and may hold line breaks.
fn about(name: Option<&str>) -> String {
    name.map_or_else(String::new, |name| {
        format!("lock `{:.200}`: ", name.escape_debug().to_string())
    })
}

/// Describes a request's position and the time left on the lease in its way.
fn waiting(position: u64, holder_ttl: Option<Duration>, is_foreign: bool) -> String {
    let place = match position {
        0 => "while next in the queue".to_owned(),
        1 => "with 1 waiter ahead".to_owned(),
        _ => format!("with {position} waiters ahead"),
    };
    let cause = match holder_ttl {
        Some(left) if is_foreign => {
            return format!(
                "{place}: the name is a Redis key that another program has set, for {left:.1?} more; keep locks apart with key_prefix"
            );
        }
        Some(left) => format!("{place} (the lease in the way had {left:.1?} left, unless renewed)"),
        None => place,
    };
    cause + "; see wait_timeout and wait_forever"
}

fn no_quorum(
    nodes: usize,
    needed: usize,
    agreed: usize,
    failures: &[(String, NodeError)],
) -> String {
    match failures {
        [(node, cause)] if nodes == 1 => format!("{cause} [{node}]"),
        [] if nodes == 1 => "Redis did not confirm the lock in time".to_owned(),
        _ => format!(
            "no quorum: {agreed} of {nodes} nodes agreed, {needed} needed{}",
            causes(failures)
        ),
    }
}

fn causes(failures: &[(String, impl fmt::Display)]) -> String {
    failures.iter().map(|(node, error)| format!("; {node}: {error}")).collect()
}

fn meaning(code: &str) -> &'static str {
    match code {
        "OOM" => " (out of memory)",
        "MISCONF" => " (it cannot write to its disk)",
        "NOREPLICAS" => " (too few replicas)",
        "NOPERM" => " (the user lacks permission)",
        "READONLY" | "MOVED" => " (it is not the primary)",
        "ASK" | "TRYAGAIN" => " (the locks' hash slot is being moved)",
        _ => "",
    }
}

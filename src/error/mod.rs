//! Every error the crate returns.
//!
//! No error contains a password, even in its `Debug` output: nodes are named by address, and only
//! the code of a server's error is kept.

mod cause;
mod node;

use std::{fmt, time::Duration};

pub(crate) use self::cause::SessionEnd;
#[cfg_attr(not(feature = "cli"), allow(unreachable_pub))]
pub use self::cause::{Cause, Down, Role, WrongServer};
pub use self::node::{NodeError, NodeErrorKind};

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
/// assert_eq!((error.name(), error.is_busy()), (Some("deploy"), true));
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

    /// Whether another request was in the way: the kinds [`Taken`](ErrorKind::Taken),
    /// [`TimedOut`](ErrorKind::TimedOut) and [`QueueFull`](ErrorKind::QueueFull).
    ///
    /// A busy lock is an ordinary outcome. Report all other errors, such as an unreachable Redis.
    ///
    /// Around an outage, a lock can be busy although nobody has a guard:
    ///
    /// - During the pause after a restart or a failover, `enqueue` can find the queue full.
    /// - Just afterwards, a request can time out behind others that the outage has held up.
    /// - For half a second after a reconnect, this client's own release can still be pending.
    pub fn is_busy(&self) -> bool {
        matches!(
            self.kind,
            ErrorKind::Taken { .. } | ErrorKind::TimedOut { .. } | ErrorKind::QueueFull { .. }
        )
    }

    /// Whether the same call may succeed later, without a change to the program or the servers'
    /// setup.
    ///
    /// This is true if the lock was busy or Redis was unreachable. It is false after a
    /// [shutdown](ErrorKind::ShutDown), for a wrong password or argument, and for a lost lease,
    /// whose work may be half done.
    pub fn is_retryable(&self) -> bool {
        match &self.kind {
            ErrorKind::Taken { .. } | ErrorKind::TimedOut { .. } | ErrorKind::QueueFull { .. } => {
                true
            }
            ErrorKind::Build(error) => matches!(**error, BuildError::Unreachable { .. }),
            ErrorKind::NoQuorum {
                nodes,
                needed,
                failures,
                ..
            } => {
                // A quorum is possible as long as enough nodes may recover by themselves.
                let lasting = failures.iter().filter(|failure| failure.cause.is_lasting());
                needed + lasting.count() <= *nodes
            }
            ErrorKind::Lost(_)
            | ErrorKind::ShutDown
            | ErrorKind::Stopped
            | ErrorKind::StillHeld(_)
            | ErrorKind::InvalidArgument(_) => false,
        }
    }

    /// The error as a try reports it. A try has a time limit of zero, so timing out means that the
    /// lock was taken.
    pub(crate) fn for_try(mut self) -> Self {
        if let ErrorKind::TimedOut { is_foreign, .. } = self.kind {
            self.kind = ErrorKind::Taken { is_foreign };
        }
        self
    }

    /// Whether a node's address led to an unusable server. That may be temporary, for example while
    /// sentinels are being reconfigured.
    pub(crate) fn is_unsuitable_server(&self) -> bool {
        let ErrorKind::NoQuorum { failures, .. } = &self.kind else {
            return false;
        };

        failures.iter().any(|failure| match &failure.cause {
            Cause::WrongServer(problem) => problem.may_pass(),
            _ => false,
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
    /// The lock is busy: [`try_lock`](crate::FifoRedlock::try_lock) or
    /// [`try_acquire`](crate::LockRequest::try_acquire) found that another request holds it, or waits
    /// for it.
    #[error("{}", taken(*is_foreign))]
    #[non_exhaustive]
    Taken {
        /// Whether the lock's key has a value that this crate did not write, as for
        /// [`TimedOut`](Self::TimedOut).
        is_foreign: bool,
    },
    /// The lock is busy: the request gave up behind another one, and lost its place in the queue.
    /// By default this happens after 12 s without moving forward; see
    /// [`wait_timeout`](crate::LockRequest::wait_timeout) and
    /// [`wait_forever`](crate::LockRequest::wait_forever).
    ///
    /// A request can also fail with this error if it takes its turn too late for Redis to confirm
    /// the lock. Too late means in the last [`node_timeout`](crate::Builder::node_timeout) (500 ms
    /// by default) of its time limit. A server that hangs in that short time can also cause this
    /// error.
    #[error("timed out after {waited:.1?} {}", waiting(*position, *holder_ttl, *is_foreign))]
    #[non_exhaustive]
    TimedOut {
        /// How many waiters were still ahead, as last reported by the nodes.
        position: u64,
        /// The time left on the lease that was in the way, as last reported; `None` if no node
        /// still reported one. For a reader blocked by a waiting writer, this is at most the time
        /// left on that writer's place.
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
    /// paused, or had not replied when the request's time limit ended. A lease keeps the time that
    /// it has left, and a release goes on in the background.
    ///
    /// For a waiter whose turn came just before its time limit, see [`TimedOut`](Self::TimedOut).
    #[error("{}", no_quorum(*nodes, *needed, *agreed, failures))]
    #[non_exhaustive]
    NoQuorum {
        /// How many nodes the client has.
        nodes: usize,
        /// How many nodes make a quorum.
        needed: usize,
        /// How many nodes had sent a reply that counts. The client stops waiting once a quorum is
        /// impossible.
        agreed: usize,
        /// The nodes that had failed by then.
        failures: Vec<NodeError>,
    },
    /// The guard's lease had ended, so work under it may be half done, or may have overlapped
    /// another holder's. A call that never got a guard does not fail with this.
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
    #[error(transparent)]
    Build(Box<BuildError>),
    /// The error of `shutdown`, converted likewise.
    #[error(transparent)]
    StillHeld(StillHeld),
}

impl ErrorKind {
    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::InvalidArgument(reason.into())
    }

    /// The error of a call on the lock `name`.
    pub(crate) fn for_name(self, name: &str) -> Error {
        Error {
            name: Some(name.into()),
            kind: self,
        }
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
pub struct StillHeld {
    pub(crate) names: Vec<String>,
}

impl fmt::Display for StillHeld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN: usize = 5;

        let (shown, others) = self.names.split_at(self.names.len().min(SHOWN));
        write!(
            f,
            "the shutdown ended before these locks were released (if its caller holds one, drop \
             that guard first); they will expire: {shown:?}"
        )?;
        if !others.is_empty() {
            write!(f, " and {} more", others.len())?;
        }
        Ok(())
    }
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
    /// A server replied, but refuses the login, or cannot be used as a node.
    #[error("node {} cannot be used: {}", .0.node(), .0)]
    WrongServer(NodeError),
    /// Fewer than a quorum of the nodes could be reached within `connect_timeout`.
    #[error(
        "could not reach Redis in {waited:.1?}: {}; see connect_timeout and connect_lazy",
        causes(failures)
    )]
    #[non_exhaustive]
    Unreachable {
        /// How long the client tried.
        waited: Duration,
        /// The nodes that were not reached, each with the cause of its last attempt.
        failures: Vec<NodeError>,
    },
}

impl BuildError {
    pub(crate) fn invalid(setting: &'static str, reason: impl Into<String>) -> Self {
        Self::InvalidSetting {
            setting,
            reason: reason.into(),
        }
    }
}

/// The beginning of a message about the lock `name`. A name may be long, and may hold line breaks.
fn about(name: Option<&str>) -> String {
    let Some(name) = name else {
        return String::new();
    };
    let escaped = name.escape_debug().to_string();
    format!("lock `{escaped:.200}`: ")
}

/// The message of [`ErrorKind::Taken`].
fn taken(is_foreign: bool) -> &'static str {
    if is_foreign {
        "another program has set this key; unless that program uses the key as a lock, set key_prefix"
    } else {
        "another request holds it or waits for it"
    }
}

/// Describes a request's position and what was in its way, and says what to do about it.
fn waiting(position: u64, holder_ttl: Option<Duration>, is_foreign: bool) -> String {
    const ADVICE: &str = "see wait_timeout and wait_forever";

    let place = match position {
        0 => "while next in the queue".to_owned(),
        1 => "with 1 waiter ahead".to_owned(),
        _ => format!("with {position} waiters ahead"),
    };
    let Some(left) = holder_ttl else {
        return format!("{place}; {ADVICE}");
    };

    if is_foreign {
        return format!(
            "{place}: the name is a Redis key that another program has set, for {left:.1?} more; \
             unless that program uses the key as a lock, set key_prefix"
        );
    }
    format!("{place} (the lease in the way had {left:.1?} left, unless renewed); {ADVICE}")
}

/// The message of [`ErrorKind::NoQuorum`]. A user with one node is not told about quorums.
fn no_quorum(nodes: usize, needed: usize, agreed: usize, failures: &[NodeError]) -> String {
    let tally = format!("{agreed} of {nodes} nodes agreed, {needed} needed");
    match (nodes, failures) {
        (1, []) => "Redis did not confirm the lock in time".to_owned(),
        (1, _) => causes(failures),
        (_, []) => format!("no quorum: {tally}"),
        _ => format!("no quorum: {}; {tally}", causes(failures)),
    }
}

/// Lists each cause once, followed by the nodes that have it.
fn causes(failures: &[NodeError]) -> String {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for failure in failures {
        let message = failure.to_string();
        match groups.iter_mut().find(|(known, _)| *known == message) {
            Some((_, nodes)) => nodes.push(failure.node()),
            None => groups.push((message, vec![failure.node()])),
        }
    }

    let groups = groups
        .iter()
        .map(|(message, nodes)| format!("{message} [{}]", nodes.join(", ")));
    groups.collect::<Vec<_>>().join("; ")
}

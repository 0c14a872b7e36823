//! The public view of a node's failure. It hides the [`Cause`], so that new causes need no new API.

use std::time::Duration;

use super::cause::{Cause, WrongServer};

/// Why one node cannot grant locks, or sent no usable reply.
///
/// The message gives the cause, and often the next step. Its wording may change, so match on the
/// [`kind`](Self::kind) instead.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), redlock_fifo::BuildError> {
/// use redlock_fifo::{FifoRedlock, NodeErrorKind};
///
/// let redlock = FifoRedlock::builder().nodes("redis://127.0.0.1:1").connect_lazy()?;
/// for node in redlock.health().nodes() {
///     if let Some(error) = node.problem() {
///         assert_eq!(error.kind(), NodeErrorKind::Unreachable);
///         eprintln!("{}: {error}", error.node());
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{}", cause.explain(*node_timeout))]
pub struct NodeError {
    node: Box<str>,
    pub(crate) cause: Cause,
    node_timeout: Duration,
}

impl NodeError {
    pub(crate) fn new(node: &str, cause: Cause, node_timeout: Duration) -> Self {
        Self {
            node: node.into(),
            cause,
            node_timeout,
        }
    }

    /// The node's address, without credentials.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// What kind of failure this is.
    pub fn kind(&self) -> NodeErrorKind {
        match self.cause.root() {
            Cause::Down(_)
            | Cause::ConnectionRefused
            | Cause::Replica
            | Cause::Broken
            | Cause::Garbled => NodeErrorKind::Unreachable,
            Cause::TimedOut | Cause::TimeLimit | Cause::Late | Cause::HoldNotStored => {
                NodeErrorKind::TimedOut
            }
            Cause::Refused { code, .. } if code == "NOPERM" => NodeErrorKind::PermissionDenied,
            Cause::Refused { .. } => NodeErrorKind::Refused,
            Cause::RestartGrace { .. } | Cause::Failover { .. } => NodeErrorKind::Paused,
            Cause::NoLease => NodeErrorKind::NoLease,
            Cause::NotALock | Cause::ClockAhead => NodeErrorKind::Misconfigured,
            Cause::WrongServer(problem) => match problem.root() {
                WrongServer::NeedsAuthentication
                | WrongServer::NeedsSentinelPassword
                | WrongServer::MissingRights(_)
                | WrongServer::ForbiddenDatabase => NodeErrorKind::PermissionDenied,
                _ => NodeErrorKind::Misconfigured,
            },
        }
    }

    /// The server's error code, such as `OOM`, if it has refused a command.
    pub fn code(&self) -> Option<&str> {
        match self.cause.root() {
            Cause::Refused { code, .. } => Some(code),
            _ => None,
        }
    }

    /// If the node is [paused](NodeErrorKind::Paused), the longest time until it grants locks again.
    pub fn resumes_in(&self) -> Option<Duration> {
        match *self.cause.root() {
            Cause::RestartGrace { left } | Cause::Failover { left } => Some(left),
            _ => None,
        }
    }
}

/// The kinds of [`NodeError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// The client has no working connection to the node's primary. It keeps reconnecting.
    Unreachable,
    /// The node did not reply in time.
    TimedOut,
    /// The server refuses commands, for example because it is out of memory. See
    /// [`NodeError::code`].
    Refused,
    /// The node has restarted or failed over, and grants no locks yet. See
    /// [`NodeError::resumes_in`].
    Paused,
    /// The password is missing or wrong, or the user lacks a permission.
    PermissionDenied,
    /// The server cannot grant this lock until somebody changes the setup, as the message says.
    Misconfigured,
    /// The node replied, but no longer has the lease.
    NoLease,
}

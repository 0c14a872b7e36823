//! Every error the crate returns.
//!
//! Each kind of call has its own enum. No error holds a password, nor does its `Debug`: nodes are named by address, and
//! only the code of a server's error is kept.

use std::time::Duration;

mod node;

pub use node::{NoQuorum, NodeError, NodeFailure, WrongServer};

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
    /// A semaphore without permits.
    #[error("a semaphore needs at least one permit")]
    NoPermits,
    /// A semaphore with more permits than a client can wait for.
    #[error("a semaphore can have at most {most} permits")]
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
    /// There was no room in the line.
    #[error("the queue is full: {waiting} are waiting (see fifo_queue_length)")]
    QueueFull {
        /// How many waiters were in line when a node was asked last.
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

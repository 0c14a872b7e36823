//! A node's answers to an operator's questions.

use std::time::Duration;

/// The maximum number of waiters, and of readers, in a report.
pub(crate) const MAX_REPORTED: usize = 1000;

/// A resource's state on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    /// The node's clock, in milliseconds.
    pub(crate) clock: u64,
    /// The lock key's value and remaining ttl.
    pub(crate) holder: Option<(String, Option<Duration>)>,
    /// The shared votes and their remaining ttls, longest first.
    pub(crate) readers: Vec<(String, Duration)>,
    pub(crate) seq: Option<u64>,
    /// The total number of waiters.
    pub(crate) waiting: u64,
    /// The waiters at the front of the line, in order.
    pub(crate) line: Vec<Waiting>,
}

/// A waiter as a node lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub(crate) id: String,
    pub(crate) number: u64,
    /// When its waiter ttl ends, in milliseconds of the node's clock.
    pub(crate) waiter_end: u64,
}

/// One page of the names in use on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Used {
    /// Their lock keys.
    pub(crate) locks: Vec<String>,
    /// The cursor for the next page; `None` on the last page.
    pub(crate) next: Option<u64>,
}

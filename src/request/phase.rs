//! A request's phases, and the inputs and outputs of its steps.

use std::time::Duration;

use crate::{
    error::LeaseLost,
    event::Event,
    message::Command,
    quorum::NodeIndex,
    request::{Lease, servers::Servers},
    time::Time,
};

/// The context of a step: the time and the known state of the servers. No step reads a clock or contacts a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cx<'a> {
    pub(crate) now: Time,
    pub(crate) servers: &'a Servers,
}

#[derive(Clone, Debug)]
pub(crate) enum Phase {
    /// The first round is in progress.
    Asking,
    /// The line was full. The request asks again until there is room.
    NoRoom,
    /// In line, with an agreed ticket.
    Waiting,
    /// A quorum has voted for the request, but the caller has not taken the lease yet.
    Granted { since: Time },
    /// The fencing token and the full ttl are being written to a quorum, before a guard is handed out.
    Fencing {
        since: Time,
        token: u64,
        /// Whether a quorum has them.
        done: bool,
    },
    /// The request has given up its votes and places for now: its grant went unused, its first round failed, or it is
    /// letting others go first. It keeps its number, if it has one (C4).
    Parked,
    /// The caller has a guard, or has reserved the lease while it waits for other locks.
    Held(Box<Lease>),
    /// Only cleanup remains.
    Ended(End),
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Lost(LeaseLost),
    /// The request was released, left the line, or was dropped.
    Done,
    /// An attempt found a holder or waiters.
    NotFree,
    /// An attempt got too few timely answers from nodes whose votes count.
    Unanswered,
    ShutDown,
}

/// The changes to a request since the last `take_news`.
#[derive(Clone, Debug, Default)]
pub(crate) struct News {
    /// Whether to wake waiting callers even if [`Request::wake_state`](super::Request::wake_state) is unchanged.
    pub(crate) wake: bool,
    /// Whether the number of waiters ahead has changed.
    pub(crate) moved: bool,
    pub(crate) events: Vec<Event>,
}

/// A command to one node, with its timeout.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) node: NodeIndex,
    pub(crate) serial: u32,
    pub(crate) timeout: Duration,
    pub(crate) waiter_ttl: Duration,
    pub(crate) command: Command,
}

/// A command's priority in the send queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// Refreshes a vote or place. If it is sent after `by`, the answer may come too late.
    Keep { by: Time },
    /// Asks for a new vote or place, or gives one up.
    Ask,
}

impl Urgency {
    /// Whether both urgencies use the same send queue.
    pub(crate) fn is_like(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

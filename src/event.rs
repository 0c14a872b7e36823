//! Request events for the log and the metrics. Events are plain data, created when a request changes. They are emitted
//! after the table is unlocked, because subscribers and recorders are user code.

use std::{sync::Arc, time::Duration};

use crate::{
    error::{LeaseLost, NodeError},
    resource::Resource,
};

/// The request that an event is about.
#[derive(Clone, Debug)]
pub(crate) struct Subject {
    pub(crate) resource: Arc<Resource>,
    pub(crate) holder_id: Arc<str>,
    /// The ticket number; `None` if the request never queued.
    pub(crate) ticket: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) subject: Subject,
    pub(crate) kind: EventKind,
}

/// What happened to a request.
#[derive(Clone, Debug)]
pub(crate) enum EventKind {
    /// A step of the protocol.
    Step(&'static str),
    /// A quorum agreed on the ticket.
    InLine { position: u64 },
    /// The caller received a guard.
    Acquired { token: u64, wait: Duration },
    /// The request ended before its turn: it was dropped, left the line, or timed out.
    Left { position: u64, wait: Duration },
    /// The guard was released or dropped.
    Released { token: u64, held: Duration },
    /// The lease was lost while its guard was alive. `faults` lists the nodes at fault, and `overdue` is how long after
    /// the end of the validity the client noticed.
    Lost { token: u64, held: Duration, why: LeaseLost, overdue: Duration, faults: Vec<Fault> },
    /// A release found that a quorum did not have the lease any more.
    LostUnnoticed { token: u64 },
    /// A renewal reached a quorum with `margin` left on the lease. `usual` is the margin when the first try succeeds.
    Renewed { token: u64, margin: Duration, usual: Duration, ttl: Duration },
    /// The request gave its votes back so that the earliest waiter can collect them.
    Split,
    /// The grant was passed on because the caller's future was not polled.
    Unpolled { granted: Duration },
    /// There is no quorum because these nodes restarted. Each entry is a node's index and its remaining grace.
    InGrace { nodes: Vec<(usize, Duration)> },
    /// Another program has written to a key of this lock on this node.
    NotALock { node: usize },
    /// The nodes do not answer within the reduced timeout that a short ttl allows.
    TooSlow { waited: Duration, waiter_ttl: Duration },
}

/// A node's index and its error. `None` means that the node answered but no longer has the lease.
pub(crate) type Fault = (usize, Option<NodeError>);

/// Which events a subscriber or a recorder may want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interest {
    pub(crate) steps: bool,
    pub(crate) any: bool,
}

impl Interest {
    pub(crate) fn covers(self, kind: &EventKind) -> bool {
        match kind {
            EventKind::Step(_) => self.steps,
            _ => self.any,
        }
    }
}

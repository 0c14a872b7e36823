//! Request events for the log and the metrics. Events are plain data, created when a request
//! changes. They are emitted after the table is unlocked, because subscribers and recorders are
//! user code.

use std::{sync::Arc, time::Duration};

use super::{id::Kind, resource::Resource};
use crate::error::{Cause, LeaseLost};

/// The request that an event is about.
#[derive(Clone, Debug)]
pub(crate) struct Subject {
    pub(crate) resource: Arc<Resource>,
    pub(crate) kind: Kind,
    pub(crate) holder_id: Arc<str>,
    /// The ticket; `None` if the request never queued.
    pub(crate) ticket: Option<u64>,
}

/// What happened to a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum EventKind {
    /// The request has to wait, for the first time.
    InQueue { position: u64 },
    /// The request became the holder. A call for several names, or with a `min_hold`, gets its
    /// guard later.
    Acquired { token: u64, wait: Duration },
    /// The request ended before its turn: it was dropped, left the queue, or timed out.
    Left { position: u64, wait: Duration },
    /// The holder has given the lease up.
    Released { token: u64, held: Duration },
    /// The lease ended before its holder gave it up. `faults` lists the nodes at fault, and
    /// `overdue` is how long after the end of the validity the client noticed.
    Lost {
        token: u64,
        held: Duration,
        why: LeaseLost,
        overdue: Duration,
        faults: Vec<(usize, Cause)>,
    },
    /// A release found that a quorum no longer had the lease.
    LostUnnoticed { token: u64 },
    /// A renewal reached a quorum with `margin` left on the lease.
    Renewed {
        token: u64,
        margin: Duration,
        ttl: Duration,
    },
    /// A shutdown has ended a request that had the lock, and was still storing its `min_hold`.
    HoldNotStored,
    /// The lock's key has a value that this crate did not write.
    Foreign,
    /// The request gave its votes back so that the earliest waiter can collect them.
    Split,
    /// The grant was passed on because the caller's future was not polled.
    Unpolled { granted: Duration },
    /// There is no quorum because these nodes restarted. Each entry is a node's index and its
    /// remaining grace.
    InGrace { nodes: Vec<(usize, Duration)> },
    /// The request stands aside, because no quorum has replied in time for a whole waiter ttl.
    CutOff {
        timeout: Duration,
        waiter_ttl: Duration,
    },
}

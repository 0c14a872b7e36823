//! Commands to a node, and its replies. `scripts/batch.lua` describes both from the node's side.

use std::{sync::Arc, time::Duration};

use super::{
    id::{HolderId, Kind},
    resource::Resource,
    time::ServerTime,
};

/// The operation that a command performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Op {
    /// Requests the vote, or else a place in the queue.
    Enqueue,
    /// Like `Enqueue`, but a refusal reports what blocks the request (R11).
    Try,
    /// Removes the vote, and then enqueues (R2).
    GiveBack,
    /// Prolongs a holder's vote (R7).
    Confirm,
    /// Restores a holder's vote (R7).
    Repair,
    /// Removes the vote or the place, or lets the vote run out.
    Release,
}

/// One request's command to one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Command {
    pub(crate) op: Op,
    pub(crate) resource: Arc<Resource>,
    pub(crate) id: HolderId,
    /// The ticket; `None` in the first round.
    pub(crate) ticket: Option<u64>,
    /// The node raises its counter to this (R8).
    pub(crate) floor: u64,
    /// The minimum value of the counter after a ticket or a vote (R8).
    pub(crate) hint: u64,
    /// The requested duration of the vote. For a release, how long the vote stays: usually zero.
    pub(crate) ttl: Duration,
    /// The place's expiry (R3).
    pub(crate) expiry: ServerTime,
    /// For a permit's scan: a time at which the scan had not yet begun.
    pub(crate) since: Option<ServerTime>,
    /// How long after it is sent the command may run (R1).
    pub(crate) timeout: Duration,
}

/// A node's reply to a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reply {
    /// The request has the vote.
    Voted {
        counter: u64,
        /// Whether an earlier ticket waits on this node, or the node has granted too many permits.
        outranked: bool,
        /// For a scan, all requests that have votes.
        owners: Option<List>,
    },
    /// The request has no vote.
    Waiting {
        ticket: u64,
        /// How many waiters are ahead; `None` if the request got no place (R11).
        ahead: Option<u64>,
        /// The time until whatever blocks the request expires, unless it is renewed.
        blocked_for: Duration,
        /// For a try, the requests that block it.
        in_front: Option<InFront>,
    },
    /// The node does not have the holder's vote.
    Gone,
    /// The lock's key has a value that this crate did not write. The actual reply follows.
    Foreign(Box<Self>),
    /// An operator has revoked the holder's vote.
    Revoked,
    /// The node keeps nothing for the request now. `found` says whether the request had a vote or a
    /// place.
    Released { found: bool },
}

/// The requests that block a try on one node (R11).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct InFront {
    /// The requests that have votes.
    pub(crate) owners: List,
    /// Some of the earlier waiters.
    pub(crate) waiters: List,
}

/// Requests that a node has listed, sorted. The replies of one call share a list.
pub(crate) type List = Arc<[Listed]>;

/// A request in a [`List`]. A request for a lock has a weight and a limit of 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Listed {
    /// The request's uuid, or a digest of any other name.
    pub(crate) id: u128,
    pub(crate) weight: u32,
    pub(crate) limit: u32,
}

impl Listed {
    pub(crate) fn new(id: u128, kind: Kind) -> Self {
        match kind {
            Kind::Permit { weight, limit } => Self { id, weight, limit },
            Kind::Exclusive | Kind::Shared => Self {
                id,
                weight: 1,
                limit: 1,
            },
        }
    }
}

/// A message that a node has published to the client (R3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Push {
    pub(crate) request: uuid::Uuid,
    /// The expiry of the place that got the vote. Without one, the push only prompts the request to
    /// query the node.
    pub(crate) expiry: Option<ServerTime>,
    pub(crate) counter: u64,
}

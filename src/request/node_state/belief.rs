//! What a request is believed to have on a node.

use std::time::Duration;

use super::NodeState;
use crate::{quorum::Vote, time::Time};

/// What a request is believed to have on a node.
#[derive(Clone, Debug, Default)]
pub(crate) enum Belief {
    /// Nothing, as far as is known.
    #[default]
    Nothing,
    /// The line was full, with `waiting` waiters.
    NoRoom { waiting: u32 },
    /// A place in line.
    Waiting(NodePlace),
    /// The node's vote.
    Vote(NodeVote),
    /// The node does not have the holder's vote.
    Gone {
        /// Set if the holder is in line for the vote: when the other request's vote expires.
        in_line_until: Option<Time>,
        /// A vote that a restart erased still counts until then, as no client counts that server's new votes (S5).
        counts_until: Time,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeVote {
    /// The end of its validity.
    pub(crate) until: Time,
    /// Since when the request is known to have had it without a break.
    pub(crate) since: Time,
    /// The node's counter when it gave the vote, or what it was raised to since.
    pub(crate) seq: u64,
    /// The send time of the command from which `until` is measured.
    pub(crate) sent: Time,
    /// The run of the server that gave it; 0 if unknown.
    pub(crate) run: u64,
    /// Whether the vote lasts for the ttl, and not just for what was left of a waiter ttl.
    pub(crate) full_ttl: bool,
    /// Whether half the validity had passed when the vote arrived, so that it may expire before it can be renewed.
    pub(crate) brief: bool,
    /// Whether another waiter on this node comes first, although the vote is ours.
    pub(crate) outranked: bool,
    /// Whether an extend has confirmed `seq`.
    pub(super) is_fenced: bool,
    /// Whether the vote needs confirmation, because the connection is new or another node's vote is gone.
    pub(crate) doubtful: bool,
}

/// A place in the line of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodePlace {
    pub(crate) ahead: u64,
    /// When the holder's lease ends, at the latest.
    pub(crate) holder_until: Option<Time>,
    /// When our waiter ttl ends, by the node's clock; a push must name the same moment.
    pub(super) waiter_end: u64,
    /// The node's counter when it recorded this place. A vote granted to this place has a higher counter; any other
    /// push refers to a vote that has since been given back.
    pub(super) seq: u64,
    pub(super) waiter_ttl: Duration,
    /// The send time of the command from which the waiter ttl is measured.
    pub(super) sent: Time,
    /// The run of the server that recorded this place.
    pub(super) run: u64,
}

impl NodeVote {
    /// Creates a vote that the client learned of at `now`.
    pub(super) fn new(until: Time, seq: u64, sent: Time, run: u64, now: Time) -> Self {
        Self {
            until,
            since: now,
            seq,
            sent,
            run,
            full_ttl: false,
            brief: until.since(now) <= now.since(sent),
            outranked: false,
            is_fenced: false,
            doubtful: false,
        }
    }

    /// The fencing token that the node confirmed in the last extend.
    pub(crate) fn fenced(&self) -> Option<u64> {
        self.is_fenced.then_some(self.seq)
    }

    /// The fields needed to compute a majority.
    pub(crate) fn counted(&self) -> Vote {
        Vote { until: self.until, seq: self.seq }
    }

    /// The vote's total validity, measured from `sent`.
    pub(crate) fn span(&self) -> Duration {
        self.until.since(self.sent)
    }
}

impl NodeState {
    pub(crate) fn vote(&self) -> Option<&NodeVote> {
        match &self.has {
            Belief::Vote(vote) => Some(vote),
            _ => None,
        }
    }

    pub(crate) fn place(&self) -> Option<&NodePlace> {
        match &self.has {
            Belief::Waiting(place) => Some(place),
            _ => None,
        }
    }

    /// The queue length, if the node reported a full line.
    pub(crate) fn no_room(&self) -> Option<u32> {
        match self.has {
            Belief::NoRoom { waiting } => Some(waiting),
            _ => None,
        }
    }

    /// The moment up to which a vote counts towards the lease, even if a restarted server may have forgotten it.
    pub(crate) fn vote_until(&self) -> Option<Time> {
        match self.has {
            Belief::Vote(vote) => Some(vote.until),
            Belief::Gone { counts_until, .. } if counts_until > Time::ORIGIN => Some(counts_until),
            _ => None,
        }
    }

    /// Whether the node reports that the holder does not have its vote.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.has, Belief::Gone { .. })
    }

    /// When to confirm a vote that does not count yet, because its server is on probation.
    pub(crate) fn probation_due(&self) -> Option<Time> {
        self.probation.filter(|_| self.vote().is_some() && self.failure.is_none())
    }

    pub(crate) fn has_full_ttl(&self) -> bool {
        self.vote().is_some_and(|vote| vote.full_ttl)
    }

    /// When the vote or the place ends, as far as is known.
    pub(crate) fn kept_until(&self) -> Option<Time> {
        match &self.has {
            Belief::Vote(vote) => Some(vote.until),
            Belief::Waiting(place) => Some(place.sent.plus(place.waiter_ttl)),
            _ => None,
        }
    }

    /// How many waiters are ahead on this node; zero if the vote is ours.
    pub(crate) fn ahead(&self) -> Option<u64> {
        match &self.has {
            Belief::Vote(_) => Some(0),
            Belief::Waiting(place) => Some(place.ahead),
            _ => None,
        }
    }

    /// Whether this node's vote is valid and not in doubt.
    pub(crate) fn stands(&self, now: Time) -> bool {
        let stands = |vote: &NodeVote| !vote.doubtful && vote.until > now;
        self.vote().is_some_and(stands) && self.probation.is_none()
    }
}

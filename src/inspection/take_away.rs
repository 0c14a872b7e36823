//! The options and result of [`FifoRedlock::take_away`](crate::FifoRedlock::take_away).

use crate::{error::NodeFailure, quorum::Quorum};

/// When the next in line may have a lock that is taken away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TakeAway {
    /// After the holder's remaining ttl. The holder learns of the loss earlier, at its next renewal, so there is never
    /// a second holder.
    AfterTtl,
    /// At once. If the old holder is still alive, it keeps working beside the new one until its next renewal fails, for
    /// up to a third of its ttl (or for all that is left of it, if the guard is not extended in the background).
    /// S1 is void for that long. Meant for holders that are known to be dead.
    Now,
}

/// The result of taking a lock away.
#[derive(Debug, Clone, PartialEq)]
#[must_use = "a holder that keeps a quorum of the nodes keeps its lease"]
pub struct TakenAway {
    taken: usize,
    quorum: Quorum,
    failures: Vec<NodeFailure>,
}

impl TakenAway {
    pub(crate) fn new(taken: usize, quorum: Quorum, failures: Vec<NodeFailure>) -> Self {
        Self { taken, quorum, failures }
    }

    /// How many nodes took the vote away. The other nodes failed, or had not voted for this holder.
    pub fn nodes(&self) -> usize {
        self.taken
    }

    /// Whether a quorum took the vote away, which guarantees that the lease is over. Otherwise the lease may survive on
    /// the other nodes; check with [`inspect`](crate::FifoRedlock::inspect).
    pub fn is_quorum(&self) -> bool {
        self.taken >= self.quorum.size()
    }

    /// The nodes that failed, each with its cause. A node that did not answer may still have taken the lock away.
    pub fn failures(&self) -> &[NodeFailure] {
        &self.failures
    }
}

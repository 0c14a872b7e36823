//! Releases a request's votes and places once it has ended or is parked.
//!
//! Every node that may have been reached gets a release, which is retried until the node confirms or everything has
//! expired (C1, C3). An unanswered command may still run until its deadline, so the release is repeated after that
//! (S4).

use crate::{
    error::{LeaseLost, NodeError},
    message::Released,
    quorum::{NodeIndex, Quorum},
    request::{
        End, Request,
        node_state::{NodeState, Outcome},
    },
    time::Time,
};

/// What the nodes have answered to a release.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    votes: usize,
    pub(crate) nothing: usize,
    others: usize,
    /// How many nodes have no final answer yet, or were never reached.
    pub(crate) open: usize,
    pub(crate) failed: Vec<(NodeIndex, NodeError)>,
}

impl Tally {
    fn count(&mut self, had: Option<Released>) {
        match had {
            Some(Released::Vote) => self.votes += 1,
            Some(Released::Nothing) => self.nothing += 1,
            Some(Released::Ticket) | None => self.others += 1,
        }
    }

    /// Whether a quorum confirmed the release, regardless of what each node removed.
    pub(crate) fn is_quorum(&self, quorum: Quorum) -> bool {
        self.votes + self.nothing + self.others >= quorum.size()
    }
}

impl Request {
    /// The outcome of the release, once it is certain.
    pub(crate) fn tally(&self, now: Time) -> Option<Tally> {
        let quorum = self.quorum;
        let (mut tally, mut open, mut shaky) = (Tally::default(), false, false);
        for (index, node) in self.nodes.iter().enumerate() {
            if !node.may_know() {
                // The request has nothing on this node, but an unreachable node does not count as confirming.
                match node.failure {
                    Some(_) => tally.open += 1,
                    None => tally.count(None),
                }
                continue;
            }
            match node.release_outcome() {
                Outcome::Open => (open, tally.open) = (true, tally.open + 1),
                Outcome::Shaky => (shaky, tally.open) = (true, tally.open + 1),
                // A vote forgotten in a restart still counted, so its absence is not a loss.
                Outcome::Confirmed(Some(Released::Nothing)) if self.counts_forgotten(node, now) => {
                    tally.count(None);
                }
                Outcome::Confirmed(had) => tally.count(had),
                Outcome::Failed(error) => tally.failed.push((index, error)),
            }
        }
        let lost = !quorum.possible_without(tally.nothing);
        let may_be_lost = !quorum.possible_without(tally.nothing + tally.open);
        let certain = lost
            || tally.is_quorum(quorum) && !may_be_lost
            || !open && (tally.is_quorum(quorum) || !shaky)
            || now >= self.expires;
        certain.then_some(tally)
    }

    /// Whether the request has ended and is released on every node.
    pub(crate) fn is_clean(&self) -> bool {
        self.has_ended() && self.nodes.iter().all(|node| node.is_released())
    }

    /// Whether the request has ended and is released on a quorum.
    pub(crate) fn is_released_on_quorum(&self) -> bool {
        let released = self.nodes.iter().filter(|node| node.is_released()).count();
        self.has_ended() && released >= self.quorum.size()
    }

    /// Like `is_released_on_quorum`, but only reachable nodes count, since the next request needs their votes.
    pub(crate) fn is_confirmed(&self) -> bool {
        let confirms =
            |node: &&NodeState| node.is_released() && (node.may_know() || node.failure.is_none());
        self.is_clean()
            || self.has_ended() && self.nodes.iter().filter(confirms).count() >= self.quorum.size()
    }

    /// The time by which all of the request's votes and places have expired.
    pub(crate) fn expires(&self) -> Time {
        self.expires
    }

    /// Whether the request has ended, and everything that it had on the nodes has expired.
    pub(crate) fn is_expired(&self, now: Time) -> bool {
        self.has_ended() && now >= self.expires
    }

    /// Whether a shutdown can skip this request: it has not ended, or a quorum has released it and the remaining nodes
    /// keep failing.
    pub(crate) fn is_clean_enough(&self) -> bool {
        if !self.has_ended() {
            return true;
        }
        let mut left = self.nodes.iter().filter(|node| !node.is_released());
        self.is_released_on_quorum() && left.all(NodeState::release_fails)
    }

    /// Retries failed releases immediately, because a caller is now waiting for them.
    pub(crate) fn release_anew(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.release_anew());
    }

    /// Ends a lease whose work may still be running. A release would cut short the validity its guard reported (S3).
    pub(crate) fn let_expire(&mut self, now: Time) {
        self.detect_loss(now);
        if self.lease().is_some() {
            self.end(End::Lost(LeaseLost::Drained), now);
            let lease = self.nodes.iter_mut().filter(|node| !node.is_gone());
            lease.for_each(|node| *node = NodeState::new());
        }
    }

    /// Ends the request unless it has a guard.
    pub(crate) fn shut_down(&mut self, now: Time) {
        if self.lease().is_none() || self.is_reserved() {
            self.end(End::ShutDown, now);
        }
    }
}

//! Keeps a holder and a waiter from counting the same node, one in each run of its server (S1).
//!
//! A holder counts a restarted node's vote before the restart grace is over, or no lease would survive a rolling
//! restart (L5). But the earlier run may have voted for a waiter that has not noticed the restart. Two rules separate
//! them:
//!
//! - A holder counts a vote only once its server has run for [`PROBATION`], unless its earlier vote there still counts.
//! - A lease begins only if, at some moment, the request had a quorum of votes from servers that had all been running
//!   within the last [`PROBATION`], past their grace.
//!
//! At that moment no earlier holder could count any node of this quorum, so its lease was over.

use std::time::Duration;

use crate::{
    message::Answer,
    quorum::{NodeIndex, PerNode},
    request::{Cx, Request, node_state::NodeState},
    time::Time,
};

/// All clients must use the same value. It exceeds the default keep-alive interval, so a handoff needs no extra round.
const PROBATION: Duration = Duration::from_secs(2);

impl Request {
    /// Whether the node's vote can start a lease, because its restart grace is over (S5).
    pub(super) fn may_vote(&self, node: &NodeState, cx: Cx<'_>) -> bool {
        self.grace_left(node, cx).is_zero()
    }

    pub(super) fn grace_left(&self, node: &NodeState, cx: Cx<'_>) -> Duration {
        cx.servers.grace_left(node.up_since, cx.now)
    }

    /// When a server that has just answered ends its probation; `None` if its vote may back a lease already.
    pub(super) fn probation<T>(
        &self,
        index: NodeIndex,
        answer: Option<&Answer<T>>,
        cx: Cx<'_>,
    ) -> Option<Time> {
        let up_since = answer?.incarnation.up_since;
        let grace_ends = cx.servers.votes_from(up_since).filter(|ends| *ends > cx.now)?;
        let node = self.nodes.get(index)?;
        // The earlier run cannot have voted for another request while this vote stood.
        let is_inherited = self.lease().is_some() && self.backed_until(node, cx.now).is_some();
        let ends = up_since.plus(self.config.by_a_slow_clock(PROBATION)).min(grace_ends);
        (ends > cx.now && !is_inherited).then_some(ends)
    }

    /// Whether a quorum of the nodes that `count` had their votes at one moment, from servers seen running just before.
    pub(super) fn votes_coincide(&self, cx: Cx<'_>, count: impl Fn(&NodeState) -> bool) -> bool {
        // With only one node, a holder never repairs its vote, so no limit is needed. Two nodes do need it, because
        // the holder's client may already have a third in its list.
        let window = if self.quorum.nodes() > 1 { PROBATION } else { Duration::MAX };
        let period = |node: &NodeState| {
            let vote = node.vote().filter(|vote| vote.until > cx.now && count(node))?;
            let seen = vote.sent.max(node.extended_sent);
            // Until the grace ends, a holder may count the vote that this run forgot, or inherit it on the next run.
            let grace_ends = cx.servers.votes_from(node.up_since).unwrap_or_default();
            (seen >= grace_ends && node.probation.is_none())
                .then(|| vote.since.max(grace_ends)..seen.plus(window))
        };
        let periods: PerNode<_> = self.nodes.iter().filter_map(period).collect();
        let votes_at = |moment| periods.iter().filter(|period| period.contains(moment)).count();
        periods.iter().any(|period| votes_at(&period.start) >= self.quorum.size())
    }
}

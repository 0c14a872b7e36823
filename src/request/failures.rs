//! Collects the node failures to report in a request's error.

use crate::{
    error::NodeError,
    quorum::NodeIndex,
    request::{Cx, Phase, Request, node_state::NodeState},
    time::Time,
};

impl Request {
    /// The nodes that gave no usable answer, and why. Once the first round is decided, even as a failure, commands
    /// still in flight are not reported.
    pub(crate) fn failures(&self, cx: Cx<'_>) -> Vec<(NodeIndex, NodeError)> {
        let failure = |node: &NodeState| match &node.failure {
            Some(error) => Some((**error).clone()),
            None if self.is_silent(node) => Some(NodeError::TimedOut),
            None if self.lease().is_some() || node.ended_serial == 0 => None,
            None => {
                let left = self.grace_left(node, cx);
                (!left.is_zero()).then_some(NodeError::RestartGrace { left })
            }
        };
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| Some((index, failure(node)?))).collect()
    }

    fn is_silent(&self, node: &NodeState) -> bool {
        node.is_asked() && matches!(self.phase, Phase::Asking) && !self.is_cut_off()
    }

    /// How many nodes have not answered yet or no longer have the lease, excluding the [failures](Self::failures).
    pub(crate) fn open(&self) -> usize {
        let open = |node: &&NodeState| {
            let silent = node.failure.is_some() || self.is_silent(node);
            !silent && (node.ended_serial == 0 || node.is_gone())
        };
        self.nodes.iter().filter(open).count()
    }

    /// Whether the first round cannot reach a quorum without nodes that have failed or are slower than usual.
    pub(crate) fn is_unanswered(&self, cx: Cx<'_>) -> bool {
        let is_overdue = |(index, node): &(NodeIndex, &NodeState)| {
            // `clock_uncertainty` is a little over half a round trip.
            let doubt =
                cx.servers.incarnation(*index).map(|connection| connection.clock_uncertainty);
            let usual = doubt.map_or(self.config.node_timeout, |doubt| doubt.saturating_mul(2));
            let overdue = |sent: Time| cx.now.since(sent) > usual;
            node.failure.is_some() || node.asked_since().is_some_and(overdue)
        };
        let overdue = self.nodes.iter().enumerate().filter(is_overdue).count();
        matches!(self.phase, Phase::Asking) && !self.quorum.possible_without(overdue)
    }
}

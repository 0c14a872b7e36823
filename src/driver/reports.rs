//! What a change of the connections means for the requests.
//!
//! Most reports from the nodes only bring a reading of a clock. Visiting every request is costly,
//! so the driver compares a snapshot from before a report with the state after it.

use crate::{
    error::Cause,
    proto::{
        nodes::Nodes,
        quorum::{NodeIndex, PerNode},
        time::Time,
    },
};

/// The id of a client's first session with a node.
const FIRST_SESSION: u64 = 1;

/// The part of a node's state that concerns every request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeSnapshot {
    /// `None` while the node is down.
    session: Option<SessionSnapshot>,
    /// Whether the node is down, and no attempt to connect has failed yet.
    is_connecting: bool,
    /// Whether the node is down for a cause that will not pass by itself.
    is_refusing: bool,
    is_clock_ahead: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SessionSnapshot {
    id: u64,
    grace_end: Time,
}

/// What has changed between two snapshots.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The nodes that have a new connection.
    pub(super) reconnected: PerNode<NodeIndex>,
    /// Whether those connections end an outage, in which waiters may have lost their places (F2).
    pub(super) ends_outage: bool,
    /// The nodes whose clocks have just been found to be ahead.
    pub(super) clocks_ahead: PerNode<NodeIndex>,
}

impl NodeSnapshot {
    fn session_id(self) -> Option<u64> {
        Some(self.session?.id)
    }
}

/// A snapshot of each node, for [`diff`] to compare. It leaves out the readings of the clocks,
/// which change with every reply.
pub(super) fn snapshot(nodes: &Nodes) -> PerNode<NodeSnapshot> {
    let snapshot_of = |node| {
        let session = nodes.session(node);
        let grace_end = nodes.grace_end(node);
        NodeSnapshot {
            session: session.ok().map(|session| SessionSnapshot {
                id: session.id,
                grace_end,
            }),
            is_connecting: nodes.is_connecting(node),
            is_refusing: session.is_err_and(Cause::is_lasting),
            is_clock_ahead: nodes.clock_error(node).is_some(),
        }
    };
    nodes.indices().map(snapshot_of).collect()
}

/// How `nodes` differs from the snapshots taken `before`; `None` if no request is concerned.
pub(super) fn diff(before: &[NodeSnapshot], nodes: &Nodes, now: Time) -> Option<Changes> {
    let after = snapshot(nodes);
    if before == after.as_slice() {
        return None;
    }

    let mut changes = Changes::default();
    let mut kept_connections = 0;
    for (node, (before, after)) in before.iter().zip(&after).enumerate() {
        if after.is_clock_ahead && !before.is_clock_ahead {
            changes.clocks_ahead.push(node);
        }
        match after.session_id() {
            Some(id) if before.session_id() == Some(id) => kept_connections += 1,
            Some(_) => changes.reconnected.push(node),
            None => {}
        }
    }

    // In an outage the nodes may drop waiters, who then need time to return before a later one
    // takes the lock (F2). It was one only if the client had lost its quorum, and a connection did
    // not come back at the first attempt.
    let had_lost_quorum = kept_connections < nodes.quorum().size();
    let was_away =
        |&node: &NodeIndex| has_returned(node, nodes, now) && !before[node].is_connecting;
    changes.ends_outage = had_lost_quorum && changes.reconnected.iter().any(was_away);

    Some(changes)
}

/// Whether a node's new connection follows an earlier one, and leads to a server on which waiters
/// may queue at once. After a failover they may not: the new primary itself waits for the old
/// waiters, which restores their order.
fn has_returned(node: NodeIndex, nodes: &Nodes, now: Time) -> bool {
    let is_reconnect = nodes
        .session(node)
        .is_ok_and(|session| session.id > FIRST_SESSION);
    is_reconnect && nodes.tickets_from(node) <= now
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{
        nodes::tests::{down, up},
        timing::Timing,
    };

    /// Whether it ends an outage if three nodes that were down all return at the same moment.
    fn ends_outage(has_failed: [bool; 3]) -> bool {
        let timing = Timing::default();
        let statuses = has_failed.map(|has_failed| down(has_failed.then_some(0)));
        let mut nodes = Nodes::new(statuses.to_vec(), &timing);
        let before = snapshot(&nodes);

        let reconnected = up(FIRST_SESSION + 1, 0);
        nodes.update(vec![reconnected; 3], Time::ORIGIN, &timing);
        diff(&before, &nodes, Time::ORIGIN).unwrap().ends_outage
    }

    #[test]
    fn an_outage_does_not_depend_on_the_order_of_the_nodes() {
        assert!(ends_outage([true, true, false]));
        assert!(ends_outage([false, true, true]));
        assert!(!ends_outage([false, false, false]));
    }
}

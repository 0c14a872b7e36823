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
pub(super) fn diff(before: &[NodeSnapshot], nodes: &Nodes) -> Option<Changes> {
    let after = snapshot(nodes);
    if before == after.as_slice() {
        return None;
    }

    let mut changes = Changes::default();
    for (node, (before, after)) in before.iter().zip(&after).enumerate() {
        if after.is_clock_ahead && !before.is_clock_ahead {
            changes.clocks_ahead.push(node);
        }
        if after.session.is_some() && after.session_id() != before.session_id() {
            changes.reconnected.push(node);
        }
    }

    Some(changes)
}

//! What is reported about nodes.

use std::{sync::Arc, time::Duration};

use tracing::{debug, info, warn};

use super::{AWAY, Limits, TARGET, meter, millis};
use crate::{
    error::{NodeError, WrongServer},
    time::Time,
};

/// Reports the failure of a call, unless it was late. A late call is resent, and reported only if the sender gives up.
pub(crate) fn call_failed(node: &str, error: &NodeError) {
    if *error != NodeError::Late {
        node_failed(node, error);
    }
}

/// A call to a node failed.
pub(crate) fn node_failed(node: &str, error: &NodeError) {
    let kind = match error {
        NodeError::Down(_) => "down",
        NodeError::TimedOut => "timed_out",
        NodeError::Broken => "broken",
        NodeError::Refused(_) => "refused",
        NodeError::NotALock => "not_a_lock",
        NodeError::Garbled => "garbled",
        NodeError::Late => "late",
        NodeError::RestartGrace { .. } => "restart_grace",
        NodeError::WrongServer(_) => "wrong_server",
    };
    meter::count_node_error(node, kind);
    // This was already reported when the node went down.
    if !matches!(error, NodeError::Down(_) | NodeError::WrongServer(_)) {
        debug!(target: TARGET, node, %error, "call failed");
    }
}

/// A node that is up refuses commands, so that it has no vote.
pub(crate) fn refuses(node: &str, code: &str, limits: &Limits, now: Time) {
    let Some(suppressed) = limits.refused.pass(now) else {
        return;
    };
    let help = "the node is connected but cannot vote: free some memory (OOM), make the disk writable (MISCONF), \
                restore its replicas (NOREPLICAS), end the running script (BUSY), or grant access to the keys \
                (NOPERM)";
    warn!(target: TARGET, node, code, suppressed, help, "node refuses commands");
}

/// Registers a node's gauge, so that it appears even if the node never connects.
pub(crate) fn node_known(node: &str) {
    meter::change(meter::NODES_UP, 0.0, Some(("node", node)));
}

/// Counts an open connection in the metric until dropped.
pub(crate) struct Connected(Arc<str>);

impl Connected {
    /// `after` is the length of the preceding outage, if any, and is logged at INFO if `news` is set. `server` compares
    /// the server with the previous one: `same`, `restarted`, `another` or `unknown`.
    pub(crate) fn new(
        node: Arc<str>,
        epoch: u64,
        server: &str,
        after: Option<Duration>,
        news: bool,
    ) -> Self {
        meter::change(meter::NODES_UP, 1.0, Some(("node", &*node)));
        match after.map(millis) {
            Some(away_ms) if news => {
                info!(target: TARGET, node = &*node, epoch, server, away_ms, "node is back")
            }
            _ => debug!(target: TARGET, node = &*node, epoch, "connected"),
        }
        Self(node)
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        meter::change(meter::NODES_UP, -1.0, Some(("node", &*self.0)));
    }
}

/// A connection ended; it was the last of `in_a_row` short ones.
pub(crate) fn node_lost(node: &str, cause: &str, in_a_row: u32, news: bool) {
    if news {
        warn!(target: TARGET, node, cause, in_a_row, help = AWAY, "node lost");
    } else {
        debug!(target: TARGET, node, cause, in_a_row, "connection ended");
    }
}

/// The server at a node's address does not let the client listen.
pub(crate) fn polled(node: &str) {
    let help = "the node refuses HELLO or SUBSCRIBE, so waiters poll it every fifo_retry_delay: grant the user \
                both commands and the channels redlock-fifo:*, or add ?protocol=resp2 to the URL to accept polling";
    warn!(target: TARGET, node, help, "node is polled");
}

/// A server that serves as a node no longer lets the user run every command.
pub(crate) fn withdrawn(node: &str, problem: &NodeError) {
    let help = "locking continues where possible, but handoffs may be slower, and the node will stop voting after \
                a reconnect: restore the permission";
    warn!(target: TARGET, node, %problem, help, "permission revoked");
}

/// The server at a node's address cannot be used as a node.
pub(crate) fn not_a_node(node: &str, problem: &WrongServer) {
    let help = "this node cannot vote until its configuration is fixed";
    warn!(target: TARGET, node, %problem, help, "not a node");
}

/// A server that connected drops keys when its memory is full.
pub(crate) fn may_evict(node: &str, policy: &str, maxmemory: u64) {
    let help = "if a lock key is evicted, its vote is lost: set maxmemory-policy to noeviction, or use dedicated \
                servers for locks";
    warn!(target: TARGET, node, policy, maxmemory, help, "node may evict locks");
}

/// The clock of a node that connected is `ahead` microseconds ahead of that of `other`, or behind if negative.
pub(crate) fn clocks_apart(node: &str, other: &str, ahead: i64, limit: Duration) {
    let help = "a node that loses its data may repeat fencing tokens: synchronize the clocks with NTP, or use a \
                longer restart_grace on all clients";
    let (ahead_ms, limit_ms) = (ahead / 1000, millis(limit));
    warn!(target: TARGET, node, other, ahead_ms, limit_ms, help, "clocks of nodes are far apart");
}

/// A node's address alternates between servers.
pub(crate) fn several_servers(node: &str) {
    let help = "a node's address must always reach the same server: a host name or load balancer in front of \
                several servers lets two clients hold the same lock";
    warn!(target: TARGET, node, help, "several servers behind one address");
}

/// A node's address no longer leads to the connected server.
pub(crate) fn moved(node: &str) {
    let help = "this client is switching to the new server; until all clients have switched, two can hold the same \
                lock: stop a server before reassigning its address";
    warn!(target: TARGET, node, help, "address leads to another server");
}

/// A node is still connected, but new connections to it fail.
pub(crate) fn no_new_connections(node: &str, cause: &NodeError) {
    let help = "the node can vote only until its current connection closes: check its address, password and \
                certificates";
    warn!(target: TARGET, node, %cause, help, "new connections fail");
}

/// There is no connection to a node: the first failure of an outage, or a later one.
pub(crate) fn not_reachable(node: &str, cause: &NodeError, news: bool) {
    if news {
        warn!(target: TARGET, node, %cause, help = AWAY, "node not reachable");
    } else {
        debug!(target: TARGET, node, %cause, "attempt failed");
    }
}

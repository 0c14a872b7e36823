//! What is reported about nodes.

use std::{future::Future, sync::Arc, time::Duration};

use futures::TryFutureExt;
use tracing::{debug, info, warn};

use super::{AWAY, Limits, TARGET, guarded, meter, millis};
use crate::{
    error::{NodeError, WrongServer},
    time::Time,
};

/// Wraps a call to `node` and reports its failure. A late call is resent, and is reported only if the sender gives up.
pub(crate) fn watched<T>(
    node: Arc<str>,
    call: impl Future<Output = Result<T, NodeError>>,
) -> impl Future<Output = Result<T, NodeError>> {
    call.inspect_err(move |error| {
        if *error != NodeError::Late {
            node_failed(&node, error);
        }
    })
}

/// A call to a node failed.
pub(crate) fn node_failed(node: &str, error: &NodeError) {
    guarded(|| {
        let kind = match error {
            NodeError::Down(_) => "down",
            NodeError::TimedOut => "timed_out",
            NodeError::Broken => "broken",
            NodeError::Refused(_) => "refused",
            NodeError::NotALock | NodeError::DamagedKey { .. } => "not_a_lock",
            NodeError::Garbled => "garbled",
            NodeError::TooLong => "too_long",
            NodeError::Late => "late",
            NodeError::RestartGrace { .. } => "restart_grace",
            NodeError::WrongServer(_) => "wrong_server",
        };
        meter::count_node_error(node, kind);
        // This was already reported when the node went down.
        if !matches!(error, NodeError::Down(_) | NodeError::WrongServer(_)) {
            debug!(target: TARGET, node, %error, "call failed");
        }
    });
}

/// A node that is up refuses commands, so that it has no vote.
pub(crate) fn refuses(node: &str, code: &str, limits: &Limits, now: Time) {
    guarded(|| {
        let Some(suppressed) = limits.refused.pass(now) else {
            return;
        };
        let help = "the node is connected and does not vote: OOM wants memory, MISCONF a disk that can be written, \
                    NOREPLICAS replicas, BUSY the end of a script, and NOPERM rights on the keys";
        warn!(target: TARGET, node, code, suppressed, help, "node refuses commands");
    });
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
        guarded(|| match after.map(millis) {
            Some(away_ms) if news => {
                info!(target: TARGET, node = &*node, epoch, server, away_ms, "node is back")
            }
            _ => debug!(target: TARGET, node = &*node, epoch, "connected"),
        });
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
    guarded(|| {
        if news {
            warn!(target: TARGET, node, cause, in_a_row, help = AWAY, "node lost");
        } else {
            debug!(target: TARGET, node, cause, in_a_row, "connection ended");
        }
    });
}

/// The server at a node's address does not let the client listen.
pub(crate) fn polled(node: &str) {
    guarded(|| {
        let help = "HELLO or SUBSCRIBE is refused there, so a turn is only noticed every fifo_retry_delay: allow both to \
                    the user, on the channels redlock-fifo:*, or say ?protocol=resp2 in the url if it must be so";
        warn!(target: TARGET, node, help, "node is polled");
    });
}

/// A server that serves as a node no longer lets the user run every command.
pub(crate) fn withdrawn(node: &str, problem: &NodeError) {
    guarded(|| {
        let help = "locks go on as far as they can, and turns may be noticed late; the node will not vote after its next \
                    connection";
        warn!(target: TARGET, node, %problem, help, "permission revoked");
    });
}

/// The server at a node's address cannot be used as a node.
pub(crate) fn not_a_node(node: &str, problem: &WrongServer) {
    guarded(|| {
        let help = "this node does not vote until its setup is changed";
        warn!(target: TARGET, node, %problem, help, "not a node");
    });
}

/// A server that connected drops keys when its memory is full.
pub(crate) fn may_evict(node: &str, policy: &str, maxmemory: u64) {
    guarded(|| {
        let help = "an evicted key is a forgotten vote: set maxmemory-policy to noeviction, or keep locks on servers of \
                    their own";
        warn!(target: TARGET, node, policy, maxmemory, help, "node may evict locks");
    });
}

/// The clock of a node that connected is `ahead` microseconds ahead of that of `other`, or behind if negative.
pub(crate) fn clocks_apart(node: &str, other: &str, ahead: i64, limit: Duration) {
    guarded(|| {
        let help = "a node that loses its memory may repeat fencing tokens: set the clocks by a time daemon, or use a \
                    longer restart_grace on all clients";
        let (ahead_ms, limit_ms) = (ahead / 1000, millis(limit));
        warn!(target: TARGET, node, other, ahead_ms, limit_ms, help, "clocks of nodes are far apart");
    });
}

/// A node's address alternates between servers.
pub(crate) fn several_servers(node: &str) {
    guarded(|| {
        let help = "each node must be one server, always the same: a name or balancer in front of several lets two clients \
                    hold a lock at once";
        warn!(target: TARGET, node, help, "several servers behind one address");
    });
}

/// A node's address no longer leads to the connected server.
pub(crate) fn moved(node: &str) {
    guarded(|| {
        let help = "this client moves to the new server; until all clients have, two can hold a lock at once: stop a \
                    server before you give its address to another";
        warn!(target: TARGET, node, help, "address leads to another server");
    });
}

/// A node is still connected, but new connections to it fail.
pub(crate) fn no_new_connections(node: &str, cause: &NodeError) {
    guarded(|| {
        let help = "the node votes only for as long as its present connection lasts: check its address, the password and \
                    the certificates";
        warn!(target: TARGET, node, %cause, help, "new connections fail");
    });
}

/// The name of a node's host has several addresses of one family.
pub(crate) fn several_addresses(node: &str, addresses: &str) {
    guarded(|| {
        let help = "if these are several servers, clients may ask different ones, and two can hold a lock at once: give each \
                    server a name of its own";
        warn!(target: TARGET, node, addresses, help, "several addresses of one name");
    });
}

/// Another client uses `other` nodes, so that both can hold a lock at once.
pub(crate) fn other_nodes(own: &str, other: &str) {
    meter::count(meter::OTHER_NODES, None);
    guarded(|| {
        let help = "both clients can hold a lock at the same time: change a list by one node at a time, or use next_node; \
                    see the page changing_nodes";
        warn!(target: TARGET, own, other, help, "another client uses different nodes");
    });
}

/// There is no connection to a node: the first failure of an outage, or a later one.
pub(crate) fn not_reachable(node: &str, cause: &NodeError, news: bool) {
    guarded(|| {
        if news {
            warn!(target: TARGET, node, %cause, help = AWAY, "node not reachable");
        } else {
            debug!(target: TARGET, node, %cause, "attempt failed");
        }
    });
}

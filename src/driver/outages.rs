//! Decides when requests must wait for the other clients to return from an outage (R4).
//!
//! In an outage, the nodes drop the waiters' places. The first client to return would find an empty
//! queue, and pass all the others. An outage need not break a connection: a node may also refuse
//! writes, or look-ups may fail to confirm it.

use std::time::Duration;

use super::row::{Owner, Row};
use crate::{
    error::{Cause, Down},
    proto::{
        nodes::Nodes,
        quorum::NodeIndex,
        request::{Cx, Wait},
        time::Time,
        timing::RETURN_TIME,
    },
};

/// From this length on, an outage also holds back the requests that are in no queue yet. Most of
/// them are for free locks, which a shorter one should not delay.
const LONG: Duration = Duration::from_secs(1);

/// The id of a client's first session with a node.
const FIRST_SESSION: u64 = 1;

/// The end of an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Return {
    pub(super) at: Time,
    pub(super) was_long: bool,
}

impl Return {
    /// Whether a request must wait for the other clients.
    pub(super) fn holds_back(self, row: &Row, cx: Cx<'_>) -> bool {
        let delay = RETURN_TIME.saturating_add(cx.timing.node_timeout);
        if cx.now >= self.at.plus(delay) {
            return false;
        }
        if row.is_in_queue() {
            return true;
        }
        let Owner::Caller(caller) = row.owner else {
            return false;
        };

        // The outage and the delay would use up a short time limit, and fail a call for a free lock.
        // A try has a limit of zero.
        let has_short_limit =
            matches!(caller.wait, Wait::AtMost(limit) if limit <= delay.saturating_mul(2));
        self.was_long && !has_short_limit
    }
}

/// Which of a client's nodes are out, and since when.
#[derive(Debug)]
pub(super) struct Outages {
    nodes: Vec<Availability>,
}

#[derive(Clone, Copy, Debug)]
struct Availability {
    /// When the node last connected, replied or pushed.
    worked_at: Time,
    interruption: Option<Interruption>,
}

/// A time in which nothing has succeeded on one node.
#[derive(Clone, Copy, Debug)]
struct Interruption {
    began_at: Time,
    /// When the last call failed; [`Time::NEVER`] while the node is down.
    seen_at: Time,
    /// False if only a connection has closed, or calls have timed out for a moment.
    is_outage: bool,
}

impl Outages {
    pub(super) fn new(nodes: &Nodes) -> Self {
        let availability = |node| Availability {
            worked_at: nodes.status(node).attempt.unwrap_or_default(),
            interruption: None,
        };
        Self {
            nodes: nodes.indices().map(availability).collect(),
        }
    }

    /// Takes note of the state of all connections, of which the `reconnected` ones are new.
    pub(super) fn on_connections(
        &mut self,
        reconnected: &[NodeIndex],
        cx: Cx<'_>,
    ) -> Option<Return> {
        for node in cx.nodes.indices() {
            match cx.nodes.session(node) {
                Err(_) => {
                    let interruption = self.interrupt(node, cx.now, cx);
                    interruption.seen_at = Time::NEVER;
                    interruption.is_outage |= !cx.nodes.is_connecting(node);
                }
                // A new client cannot know of an outage.
                Ok(session) if session.id == FIRST_SESSION && reconnected.contains(&node) => {
                    self.nodes[node].interruption = None;
                }
                Ok(_) => {}
            }
        }
        self.on_success(reconnected, cx)
    }

    /// Takes note of a call that has failed on a node's present session.
    pub(super) fn on_failure(&mut self, node: NodeIndex, cause: &Cause, cx: Cx<'_>) {
        if matches!(cause, Cause::TimedOut | Cause::Late) {
            let sent_at = cx.now.minus(cx.timing.node_timeout);
            let interruption = self.interrupt(node, sent_at, cx);
            interruption.is_outage |= cx.now.since(interruption.began_at) >= LONG;
        } else if stops_all_waiters(cause) {
            // Only a call shows this, so it may have begun right after the last one.
            let began_at = self.nodes[node].worked_at;
            self.interrupt(node, began_at, cx).is_outage = true;
        }
    }

    /// Takes note that `nodes` work. Returns the end of an outage, if requests must now wait.
    pub(super) fn on_success(&mut self, nodes: &[NodeIndex], cx: Cx<'_>) -> Option<Return> {
        let was_out = |node: &NodeIndex| {
            self.interruption(*node, cx)
                .is_some_and(|interruption| interruption.is_outage)
        };
        let end = if nodes.iter().any(was_out) {
            self.end_of_outage(cx)
        } else {
            None
        };

        for &node in nodes {
            self.nodes[node] = Availability {
                worked_at: cx.now,
                interruption: None,
            };
        }
        end
    }

    /// What follows if a node returns now.
    fn end_of_outage(&self, cx: Cx<'_>) -> Option<Return> {
        // A new primary itself waits for the old waiters, which restores their order (R14).
        let is_failing_over =
            |node| matches!(cx.nodes.grace(node, cx.now), Some(Cause::Failover { .. }));
        if cx.nodes.is_paused(cx.now) && cx.nodes.indices().any(is_failing_over) {
            return None;
        }

        let worked_until = cx
            .nodes
            .indices()
            .map(|node| match self.interruption(node, cx) {
                Some(interruption) => interruption.began_at,
                // The client has never reached this node.
                None if cx.nodes.session(node).is_err() => Time::ORIGIN,
                None => Time::NEVER,
            });
        let had_quorum_until = cx.nodes.quorum().reached(worked_until)?;
        if had_quorum_until == Time::NEVER {
            return None;
        }

        Some(Return {
            at: cx.now,
            was_long: cx.now.since(had_quorum_until) >= LONG,
        })
    }

    /// Prolongs a node's interruption until now, or adds one that `began_at` that time.
    fn interrupt(&mut self, node: NodeIndex, began_at: Time, cx: Cx<'_>) -> &mut Interruption {
        let mut interruption = self.interruption(node, cx).unwrap_or(Interruption {
            began_at,
            seen_at: cx.now,
            is_outage: false,
        });
        interruption.seen_at = cx.now;
        self.nodes[node].interruption.insert(interruption)
    }

    /// A node's interruption, unless no request has retried the failed call. The node may then have
    /// been back for a long time.
    fn interruption(&self, node: NodeIndex, cx: Cx<'_>) -> Option<Interruption> {
        let interruption = self.nodes[node].interruption?;
        let retried_by = interruption
            .seen_at
            .plus(cx.timing.retry_delay)
            .plus(cx.timing.node_timeout);
        (cx.now <= retried_by.plus(RETURN_TIME)).then_some(interruption)
    }
}

/// Whether a call's failure shows that no waiter can keep its place on that node.
fn stops_all_waiters(cause: &Cause) -> bool {
    match cause {
        // A full server keeps the existing places, and a missing permission may concern one key.
        Cause::Refused { code, .. } => code != "OOM" && code != "NOPERM",
        Cause::Down(Down::Unconfirmed(_) | Down::SlowLookUps | Down::Failed(_)) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{
        nodes::{
            Status,
            tests::{down, up},
        },
        timing::Timing,
    };

    /// Whether it ends an outage if three nodes that were down all return at the same moment.
    fn ends_outage(has_failed: [bool; 3]) -> bool {
        let timing = &Timing::default();
        let mut outages = Outages::new(&Nodes::new(vec![down(None); 3], timing));
        let mut report = |statuses: [Status; 3], reconnected: &[NodeIndex]| {
            let nodes = &Nodes::new(statuses.to_vec(), timing);
            let now = Time::ORIGIN;
            outages.on_connections(
                reconnected,
                Cx {
                    now,
                    nodes,
                    timing,
                    driver_ran: now,
                },
            )
        };

        report(
            has_failed.map(|has_failed| down(has_failed.then_some(0))),
            &[],
        );
        report([(); 3].map(|()| up(FIRST_SESSION + 1, 0)), &[0, 1, 2]).is_some()
    }

    #[test]
    fn an_outage_does_not_depend_on_the_order_of_the_nodes() {
        assert!(ends_outage([true, true, false]));
        assert!(ends_outage([false, true, true]));
        assert!(!ends_outage([false, false, false]));
    }
}

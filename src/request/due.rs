//! When a node is to be asked next.
//!
//! That is not noted anywhere. It follows from what is believed of the node at that moment, so no stale plan can be
//! left behind. What a holder lacks is due at once; a renewal is due when a third of what the vote has is over,
//! counted from the send that the vote counts from (L6).

use std::time::Duration;

use crate::{
    quorum::NodeIndex,
    request::{
        Cx, Lease, Phase, Request,
        command::lacks,
        node_state::{Belief, NodeState},
    },
    time::Time,
};

/// Whoever wants any one of more locks than this does not poll for its turn at each: that a push is lost costs little.
const FEW: u32 = 4;

/// How many keep-alives in a row may go unanswered over a live connection before a waiter lets its place on that node
/// lapse between them: a waiter that never hears of its turn must not keep it from the others (L1).
pub(super) const MISSES: u8 = 3;

/// The shortest wait for the end of a holder's lease. A node that always tells of a lease which is about to end would
/// be asked as fast as it answers.
const SHORTEST_EXPIRY: Duration = Duration::from_millis(10);

/// How long after a handoff its short vote is extended to the full ttl. A lease that is released before that costs no
/// command for it.
const MADE_WHOLE: Duration = Duration::from_millis(5);

/// A lease with less left than this is not worth a repair.
const SHORTEST_REPAIR: Duration = Duration::from_millis(5);

/// A node that is to be asked at once.
const AT_ONCE: Option<Time> = Some(Time::ORIGIN);

impl Request {
    /// When a node is to be asked next; `None` if it is not, or is being asked.
    pub(super) fn node_due(&self, index: NodeIndex, cx: Cx<'_>) -> Option<Time> {
        let now = cx.now;
        let node = self.nodes.get(index)?;
        // A command of another kind does not wait where the one before it stood.
        if node.queued.is_some_and(|queued| queued.is_like(self.urgency(index, now))) {
            return None;
        }
        let due = match &self.phase {
            Phase::Ended(_) | Phase::Parked => {
                return node.release_due().filter(|_| now < self.expires);
            }
            _ if node.is_asked() => return None,
            Phase::Asking => AT_ONCE.filter(|_| node.urgent),
            // An attempt asks no more often than its verdict needs. Two nodes that refuse it would otherwise be asked
            // in turn for ever, and there is no verdict while one is being asked.
            Phase::NoRoom | Phase::Waiting if self.is_attempt() => AT_ONCE.filter(|_| node.urgent),
            Phase::NoRoom | Phase::Waiting => Some(self.waiter_due(index, node, cx)),
            Phase::Fencing { done: false, token, .. } if self.majority(cx).is_some() => {
                Some(self.fence_due(node, *token))
            }
            Phase::Fencing { done: false, .. } => None,
            // A caller who takes the grant finds enough left, for as long as its turn lasts (C4).
            Phase::Granted { .. } | Phase::Fencing { done: true, .. } => self.fresh_due(node),
            Phase::Held(lease) => self.holder_due(lease, index, node, now),
        }?;
        let run = cx.servers.incarnation(index).map_or(0, |connection| connection.run);
        Some(due.max(node.may_be_asked_from(run)))
    }

    fn fresh_due(&self, node: &NodeState) -> Option<Time> {
        if node.failure.is_some() {
            return Some(node.ended.plus(self.retry(self.config.node_timeout)));
        }
        let vote = node.vote()?;
        let third = vote.span() / 3;
        Some(next(vote.sent, third).max(next(node.sent, third)))
    }

    fn waiter_due(&self, index: NodeIndex, node: &NodeState, cx: Cx<'_>) -> Time {
        if node.urgent {
            return Time::ORIGIN;
        }
        let waiter_ttl = self.waiter_ttl();
        let keep_alive = self.config.keep_alive(waiter_ttl);
        let is_head = self.position == 0 || self.nodes.iter().any(|node| node.vote().is_some());
        let connection = cx.servers.incarnation(index);
        let is_deaf = connection.is_some_and(|connection| node.is_deaf(connection.pushes));
        let span = match self.phase {
            // It has no place to keep, however short its ttl is.
            Phase::NoRoom => self.room_poll(),
            _ if is_head && self.one_of <= FEW
                || self.followed
                || is_deaf
                || !cx.servers.pushes() =>
            {
                self.config.head_poll().min(keep_alive)
            }
            _ => keep_alive,
        };
        if node.failure.is_some() {
            let lapse = u32::from(node.misses.saturating_sub(MISSES).min(2));
            return match lapse * u32::from(self.is_hasty()) {
                // What is left of the place may be less than a whole span.
                0 => next(node.ended, span).min(node.ended.plus(self.retry(span))),
                doublings => node.ended.plus(waiter_ttl * (1 << doublings)),
            };
        }
        let unknown = node.vote().is_none() && node.place().is_none();
        let differs = unknown || node.number != self.number;
        if matches!(self.phase, Phase::Waiting) && differs {
            return Time::ORIGIN;
        }
        let due = next(self.polled_at(node), span);
        // When the holder's lease ends, nobody may be there to pass the vote on (L2), and the waiters ahead may be as
        // dead as the holder (F3).
        let expiry = node.place().and_then(|place| place.holder_until);
        expiry.map_or(due, |until| due.min(self.after_expiry(node, until)))
    }

    /// When to ask a node whose vote another request has `until` then. An expiry runs no script, so it sends no push.
    fn after_expiry(&self, node: &NodeState, until: Time) -> Time {
        let shortest = self.config.head_poll().min(SHORTEST_EXPIRY);
        until.plus(Duration::from_millis(1)).max(node.ended.plus(shortest))
    }

    /// From when on the time to the next poll of a waiter counts. Outside of the line that is when the last node has
    /// answered. So all are asked together, and there is a pause in between: a place on one alone is then given back. One
    /// that has itself asked again and again does not put the others off for ever.
    fn polled_at(&self, node: &NodeState) -> Time {
        if !matches!(self.phase, Phase::NoRoom) {
            return node.sent;
        }
        let well = self.nodes.iter().filter(|node| node.failure.is_none());
        let last = well.map(|node| node.ended).max().unwrap_or(node.ended);
        last.min(node.ended.plus(self.room_poll()))
    }

    /// How often it asks for room. The interval differs from request to request: with equal ones, requests that are in
    /// line on different nodes could keep each other out for ever (L1).
    fn room_poll(&self) -> Duration {
        let [chance, ..] = *self.id.uuid().as_bytes();
        self.config.head_poll() * (256 + u32::from(chance)) / 512
    }

    fn fence_due(&self, node: &NodeState, token: u64) -> Time {
        let missing = match node.has {
            Belief::Vote(vote) => vote.fenced != Some(token),
            Belief::Gone { .. } => false,
            Belief::Nothing | Belief::NoRoom { .. } | Belief::Waiting(_) => true,
        };
        if node.urgent || node.failure.is_none() && missing {
            return Time::ORIGIN;
        }
        node.ended.plus(self.retry(self.config.node_timeout))
    }

    fn holder_due(
        &self,
        lease: &Lease,
        index: NodeIndex,
        node: &NodeState,
        now: Time,
    ) -> Option<Time> {
        let asked = lease.is_extension_open(node) || lease.is_check_open(node);
        let lacks = lacks(node);
        if !lease.renews() && !asked && (!lacks || self.time_left(now) < SHORTEST_REPAIR) {
            return None;
        }
        // By what the lease has left, whatever the user has asked for meanwhile.
        let retry = || node.ended.plus(self.retry(lease.interval(self.time_left(now))));
        if node.failure.is_some() {
            return Some(retry());
        }
        if node.urgent || asked {
            return AT_ONCE;
        }
        if !lacks {
            return self.renewal_due(lease, node);
        }
        match node.has {
            // The holder hears of the vote by a push, which may be lost.
            Belief::Gone { in_line_until: Some(until), .. } => {
                let interval = lease.interval(self.config.validity(self.ttl));
                let poll = node.ended.plus(self.config.head_poll().min(interval));
                Some(poll.min(self.after_expiry(node, until)))
            }
            Belief::Gone { .. } if !self.repairable(index, now) => Some(retry()),
            // The push of a vote may be on its way, and one that a release passed on lasts for a waiter ttl.
            Belief::Waiting(_) => Some(lease.since.plus(MADE_WHOLE)),
            Belief::Vote(vote) if !vote.doubtful => {
                let whole = lease.since.plus(MADE_WHOLE);
                self.renewal_due(lease, node).map(|due| due.min(whole))
            }
            _ => AT_ONCE,
        }
    }

    /// When a vote is to be renewed: it follows from what the vote has, counted from the send that it counts from. A
    /// renewal does not prolong a vote that lasts longer than the present ttl, so the send of the last one counts, too.
    pub(super) fn renewal_due(&self, lease: &Lease, node: &NodeState) -> Option<Time> {
        let vote = node.vote()?;
        let (span, asked) = (vote.span(), self.config.validity(self.ttl));
        let due = next(vote.sent, lease.interval(span));
        Some(due.max(next(node.extended_sent, lease.interval(asked.min(span)))))
    }

    /// How long after a failure a node is asked again that is asked every `interval`.
    fn retry(&self, interval: Duration) -> Duration {
        let retry = self.config.retry_delay.min(interval / 2);
        retry.max(Duration::from_millis(1))
    }
}

/// `span` after `from`. What is due about the same time goes out together; a short wait is not worth that.
fn next(from: Time, span: Duration) -> Time {
    let grid = if span > Duration::from_millis(40) { span / 8 } else { Duration::ZERO };
    from.plus(span).aligned(grid).max(from)
}

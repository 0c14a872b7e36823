//! Computes when a request next contacts each node.
//!
//! The due time is derived from the node's current state and not stored with it, so it cannot go stale. A holder's
//! missing vote is due immediately. A renewal is due after a third of the vote's validity, counted from when its
//! command was sent (L6).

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

/// A caller waiting for any one of more than this many locks skips fast polling, since a lost push costs it little.
const FEW: u32 = 4;

/// After this many unanswered keep-alives in a row, a waiter with a short ttl lets its place on that node expire
/// between retries. A waiter that never learns of its turn must not block the others (L1).
pub(super) const MISSES: u8 = 3;

/// The minimum wait before an extra poll. Without it, a node that always reports an imminent expiry would be polled
/// in a busy loop.
const SHORTEST_POLL: Duration = Duration::from_millis(10);

/// The delay before a handed-off vote is extended to the full ttl. A lease released sooner saves that command.
const EXTEND_DELAY: Duration = Duration::from_millis(5);

/// A lease with less left than this is not worth a repair.
const SHORTEST_REPAIR: Duration = Duration::from_millis(5);

const AT_ONCE: Option<Time> = Some(Time::ORIGIN);

impl Request {
    /// When to contact a node next; `None` if there is nothing to send, or a command is already queued or in flight.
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
            // An attempt does not poll. Otherwise it could alternate forever between two nodes that refuse it, and it
            // cannot finish while a command is in flight.
            Phase::NoRoom | Phase::Waiting if self.is_try_lock() => AT_ONCE.filter(|_| node.urgent),
            Phase::NoRoom | Phase::Waiting => Some(self.waiter_due(index, node, cx)),
            Phase::Fencing { done: false, token, .. } if self.majority(cx).is_some() => {
                Some(self.fence_due(node, *token))
            }
            Phase::Fencing { done: false, .. } => None,
            // Refresh the votes, so that the caller can take the grant at any point in its turn (C4).
            Phase::Granted { .. } | Phase::Fencing { done: true, .. } => self.fresh_due(node),
            Phase::Held(lease) => self
                .holder_due(lease, index, node, now)
                .into_iter()
                .chain(node.probation_due())
                .min(),
        }?;
        let run = cx.servers.incarnation(index).map_or(0, |connection| connection.run);
        // The holder's own calls cannot loop by themselves, so they need no pause.
        let is_asked_for =
            |lease: &Lease| lease.is_extension_open(node) || lease.is_check_open(node);
        let due =
            if self.lease().is_some_and(is_asked_for) { due } else { due.max(node.pause_ends()) };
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
        let has_votes = self.has_votes();
        let is_head = self.position == 0 || has_votes;
        let connection = cx.servers.incarnation(index);
        let is_deaf = connection.is_some_and(|connection| node.is_deaf(connection.pushes));
        let span = match self.phase {
            // The request has no place to keep alive, so its ttl does not matter.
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
            return match lapse * u32::from(self.has_short_timeout()) {
                // The place may expire before a full interval has passed.
                0 => next(node.ended, span).min(node.ended.plus(self.retry(span))),
                doublings => node.ended.plus(waiter_ttl * (1 << doublings)),
            };
        }
        let unknown = node.vote().is_none() && node.place().is_none();
        let differs = unknown || node.number != self.number;
        if matches!(self.phase, Phase::Waiting) && differs {
            return Time::ORIGIN;
        }
        let mut due = next(self.polled_at(node), span);
        if has_votes && matches!(self.phase, Phase::Waiting) {
            // The first vote shortens the poll interval, which may make a poll overdue. Wait for the other pushes,
            // since a poll would only slow the handoff down.
            let pushed = self.voted_at.plus(SHORTEST_POLL.min(span));
            due = due.max(pushed.min(next(node.sent, keep_alive)));
        }
        if node.vote().is_some() && matches!(self.phase, Phase::Waiting) {
            // The other votes may have been pushed to an earlier waiter, which this node can tell (L3). Allow time
            // for the other pushes, and then ask at doubling intervals.
            let least = SHORTEST_POLL.max(2 * node.ended.since(node.sent));
            let from = node.ended.max(self.voted_at);
            return due.min(from.plus(from.since(self.voted_at).max(least)));
        }
        // Poll when the lease expires: a dead holder cannot pass the vote on (L2), and the waiters ahead may be dead
        // too (F3).
        let expiry = node.place().and_then(|place| place.holder_until);
        expiry.map_or(due, |until| due.min(self.after_expiry(node, until)))
    }

    /// When to ask a node whose vote another request has `until` then. An expiry runs no script, so it sends no push.
    fn after_expiry(&self, node: &NodeState, until: Time) -> Time {
        let shortest = self.config.head_poll().min(SHORTEST_POLL);
        until.plus(Duration::from_millis(1)).max(node.ended.plus(shortest))
    }

    /// The start of a waiter's poll interval. While the request waits for room, the interval starts when the latest
    /// answer arrived. All nodes are then polled together, and the request can use the pause between rounds to give
    /// back places on a minority. The delay is capped, so that one busy node cannot postpone the others forever.
    fn polled_at(&self, node: &NodeState) -> Time {
        if !matches!(self.phase, Phase::NoRoom) {
            return node.sent;
        }
        let well = self.nodes.iter().filter(|node| node.failure.is_none());
        let last = well.map(|node| node.ended).max().unwrap_or(node.ended);
        last.min(node.ended.plus(self.room_poll()))
    }

    /// The interval between polls for room. It is jittered per request; otherwise, requests queued on different nodes
    /// could keep each other out forever (L1).
    fn room_poll(&self) -> Duration {
        let [chance, ..] = *self.id.uuid().as_bytes();
        self.config.head_poll() * (256 + u32::from(chance)) / 512
    }

    fn fence_due(&self, node: &NodeState, token: u64) -> Time {
        let missing = match node.has {
            Belief::Vote(vote) => vote.fenced() != Some(token),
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
            Belief::Waiting(_) => Some(lease.since.plus(EXTEND_DELAY)),
            Belief::Vote(vote) if !vote.doubtful => {
                let latest = vote.until.minus(self.config.timeout(self.ttl));
                let whole = lease.since.plus(EXTEND_DELAY).min(latest);
                self.renewal_due(lease, node).map(|due| due.min(whole))
            }
            _ => AT_ONCE,
        }
    }

    /// When to renew a vote, based on its validity and when its command was sent. A renewal does not change a vote that
    /// outlasts the current ttl, so the time of the last renewal is also considered.
    pub(super) fn renewal_due(&self, lease: &Lease, node: &NodeState) -> Option<Time> {
        let vote = node.vote()?;
        let due = next(vote.sent, lease.interval(vote.span()));
        if node.extended_sent <= vote.sent {
            return Some(due);
        }
        let (span, asked) = (vote.span(), self.config.validity(self.ttl));
        Some(due.max(next(node.extended_sent, lease.interval(asked.min(span)))))
    }

    /// The retry delay for a node that is normally contacted every `interval`.
    fn retry(&self, interval: Duration) -> Duration {
        let retry = self.config.retry_delay.min(interval / 2);
        retry.max(Duration::from_millis(1))
    }
}

/// Returns `from + span`, rounded down so that nearby due times share a batch. Short spans are not rounded.
fn next(from: Time, span: Duration) -> Time {
    let grid = if span > Duration::from_millis(40) { span / 8 } else { Duration::ZERO };
    from.plus(span).aligned(grid).max(from)
}

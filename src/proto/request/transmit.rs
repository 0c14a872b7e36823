//! Which command a request sends to each node, and when.

use std::time::Duration;

use super::{AT_ONCE, Aside, Cx, LeaseState, Phase, REPAIR_TICKET, Request};
use crate::proto::{
    message::{Command, Op},
    quorum::NodeIndex,
    time::Time,
    timing::{
        FRONT, HINT_LIFE, LEAST_INTERVAL, LONGEST_RETRY, PAUSE, PUSH_WAIT, coalesce, doubling,
        whole_millis_up,
    },
    vote::{Sent, Standing, Vote},
};

/// The purpose of the next command to a node, which decides how soon it is sent. The times say when
/// the lease or the place would end without the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Renewal(Time),
    KeepAlive(Time),
    Release,
    FirstRound,
}

impl Request {
    /// Returns the command for a node if one is due, and records it as sent.
    pub(crate) fn poll_transmit(&mut self, node: NodeIndex, cx: Cx<'_>) -> Option<Command> {
        self.handle_timeout(cx);
        let Cx {
            now, nodes, timing, ..
        } = cx;
        self.due(node, cx).filter(|due| *due <= now)?;
        let (session, op) = (nodes.session(node).ok()?, self.op(node));
        let (grace_end, waiter_ttl) = (nodes.grace_end(node), self.waiter_ttl_on(node, cx));

        let (mut ttl, mut timeout, mut since) = (self.id.period(), timing.timeout(self.ttl), None);
        match &mut self.phase {
            Phase::Held(lease) => {
                (ttl, timeout) = (lease.wanted(cx), timing.timeout(lease.ttl));
                if lease.renews {
                    lease.keep_until = lease.keep_until.max(now.plus(ttl));
                }
            }
            Phase::Aside(_) | Phase::Ended(_) => ttl = whole_millis_up(self.taken_until.since(now)),
            // A node in its grace may have forgotten a holder, so its list would prove nothing.
            Phase::Waiting {
                scan: Some(scan),
                granted: None,
            } if grace_end <= scan.began => {
                since = Some(session.millis_at(scan.began, timing));
            }
            _ => {}
        }
        let hint = match self.hint {
            Some((hint, taken)) if now.since(taken) < HINT_LIFE => hint,
            _ => self.hint.insert((nodes.hint(now, timing), now)).0,
        };
        let (floor, vote) = (self.floor(now), &mut self.votes[node]);
        // No drift allowance here: after an idle time, it could use up a short place before the
        // command arrives (F2).
        let place_end = session.clock.at(now.plus(waiter_ttl), 0.0) / 1000;
        let expiry = vote.next_expiry(
            place_end,
            session.pushes,
            waiter_ttl > timing.waiter_ttl(self.ttl),
        );
        let ends = now.plus(timing.by_a_slow_clock(timeout));
        let lasts = match op {
            Op::Release => None,
            Op::Confirm => Some(ttl),
            // A place may turn into a vote at its last moment.
            _ => Some(ttl.max(waiter_ttl + self.id.period())),
        };
        let expires = lasts.map_or(Time::ORIGIN, |it| ends.plus(timing.by_a_slow_clock(it)));
        // A caller may be waiting for the release, which gets an attempt of its own.
        if matches!(self.phase, Phase::Ended(_)) && !vote.is_releasing() {
            vote.failure = None;
        }
        let (round, session_id, expires_before) = (self.round, session.id, vote.expires);
        let (is_to_successor, renews) =
            (session.takeover.is_some(), now >= nodes.renews_from(node));
        vote.send(
            Sent {
                op,
                at: now,
                ttl,
                waiter_ttl,
                expiry,
                round,
                session_id,
                grace_end,
                is_to_successor,
                renews,
                ends,
                expires_before,
            },
            expires,
        );
        let (resource, id, ticket) = (self.resource.clone(), self.id.clone(), self.ticket);
        Some(Command {
            op,
            resource,
            id,
            ticket,
            floor,
            hint,
            ttl,
            expiry,
            since,
            timeout,
        })
    }

    /// When [`handle_timeout`](Self::handle_timeout) must run next, whatever the nodes do.
    pub(crate) fn poll_timeout(&self, cx: Cx<'_>) -> Option<Time> {
        match &self.phase {
            Phase::Waiting { granted, scan } => {
                let unpolled = granted.map(|since| since.plus(cx.timing.waiter_ttl(self.ttl)));
                let next_scan = scan.as_ref().and_then(|scan| self.next_scan(scan, cx));
                [unpolled, next_scan, self.cut_off_at(cx)]
                    .into_iter()
                    .flatten()
                    .min()
            }
            Phase::Held(lease) => Some(self.lease_end(lease, cx.now)),
            Phase::Aside(_) => None,
            Phase::Ended(_) => Some(self.expires()).filter(|expires| *expires > cx.now),
        }
    }

    /// What the next command to a node is for.
    pub(crate) fn purpose(&self, node: NodeIndex, cx: Cx<'_>) -> Purpose {
        match (&self.phase, self.votes[node].last()) {
            (Phase::Held(_), _) => Purpose::Renewal(self.valid_until(cx.now).unwrap_or(AT_ONCE)),
            (Phase::Aside(_) | Phase::Ended(_), _) => Purpose::Release,
            (Phase::Waiting { .. }, Some(last)) if self.ticket.is_some() => {
                Purpose::KeepAlive(last.at.plus(self.shorter_waiter_ttl(last, node, cx)))
            }
            (Phase::Waiting { .. }, _) => Purpose::FirstRound,
        }
    }

    /// When to send the next command to a node; `None` if nothing is to be sent, or nothing can be.
    pub(crate) fn due(&self, node: NodeIndex, cx: Cx<'_>) -> Option<Time> {
        let vote = &self.votes[node];
        let free_from = vote
            .free_from()
            .filter(|_| cx.nodes.session(node).is_ok())?;
        let routine = match &self.phase {
            Phase::Waiting { .. } if cx.nodes.clock_error(node).is_some() => None,
            Phase::Waiting { .. } if vote.last().is_some_and(|last| last.at < self.resumes) => {
                Some(self.waiter_due(node, cx).min(self.resumes))
            }
            Phase::Waiting { .. } => Some(self.waiter_due(node, cx)),
            Phase::Held(lease) => self.holder_due(lease, node, cx),
            // These releases also detect when the nodes reply again (R2).
            Phase::Aside(Aside::CutOff) if !vote.is_released() => Some(AT_ONCE),
            Phase::Aside(_) | Phase::Ended(_) => Some(AT_ONCE).filter(|_| cx.now < vote.expires),
        }?;
        // A failure delays a repeat, but not the switch to a release or back from one.
        let is_repeat = |last: &&Sent| (last.op == Op::Release) == (self.op(node) == Op::Release);
        let failed = vote
            .last()
            .filter(is_repeat)
            .filter(|_| vote.failure.is_some());
        let retry = failed.map(|last| {
            let backoff = self.ended().map_or(Duration::ZERO, |_| {
                last.at.since(self.moved).min(LONGEST_RETRY)
            });
            last.at
                .plus(cx.timing.retry(self.waiter_ttl_on(node, cx)).max(backoff))
        });
        let due = if vote.is_prompted {
            AT_ONCE
        } else {
            retry.unwrap_or(routine)
        };
        let opens = if self.is_newcomer(node, cx.now) {
            cx.nodes.tickets_from(node)
        } else {
            AT_ONCE
        };
        Some(due.max(free_from).max(opens))
    }

    /// Whether the request waits for a ticket, and has no vote to keep on a node. A new primary's
    /// clock may be behind, so it must not give out tickets before the old ones are back (F1, R14).
    pub(super) fn is_newcomer(&self, node: NodeIndex, now: Time) -> bool {
        matches!(self.phase, Phase::Waiting { .. })
            && self.ticket.is_none()
            && !self.is_try
            && !self.counts(node, now)
    }

    fn waiter_due(&self, node: NodeIndex, cx: Cx<'_>) -> Time {
        let (vote, timing) = (&self.votes[node], cx.timing);
        let Some(last) = vote.last() else {
            return AT_ONCE;
        };
        let keep_alive = coalesce(
            last.at,
            timing.keep_alive(self.shorter_waiter_ttl(last, node, cx)),
        );
        let poll = match cx.nodes.pushes() {
            true => timing.poll(self.ttl),
            false => {
                timing.poll_without_pushes(self.ttl, self.position(), last.at.since(self.moved))
            }
        };
        match vote.standing {
            // Write the agreed ticket back.
            Standing::Waiting { ticket, ahead, .. }
                if self
                    .ticket
                    .is_some_and(|own| own != ticket || ahead.is_none()) =>
            {
                AT_ONCE
            }
            Standing::Waiting { .. } if self.is_try => {
                doubling(self.moved, last.at).min(keep_alive)
            }
            Standing::Waiting { .. } => {
                // A push may be lost, so a waiter polls when its turn may have come. After the
                // first push it lets the others arrive, because a new command would make them
                // stale (R3).
                let polls = self.position == Some(0) || self.is_followed || !cx.nodes.pushes();
                let next_poll = match self.first_vote() {
                    Some(since) => since.max(last.at).plus(poll),
                    None if polls => coalesce(last.at, poll),
                    None => keep_alive,
                };
                next_poll.min(keep_alive).min(self.when_unblocked(vote))
            }
            // Carry the ticket or the token to a counter that is behind (R9).
            Standing::Voted { counter, .. } if counter < self.floor(cx.now) => AT_ONCE,
            // The other votes may have gone to an earlier waiter, and this node's reply would show
            // that (L3).
            Standing::Voted { since, .. } if self.may_be_split(cx) => {
                let split = doubling(since, last.at).min(since.max(last.at).plus(poll));
                split.min(keep_alive).min(when_counted(vote, node, cx))
            }
            Standing::Voted { .. } => keep_alive.min(when_counted(vote, node, cx)),
            _ => AT_ONCE,
        }
    }

    /// When to query a node because whatever blocks the request expires. An expiry runs no script,
    /// so it sends no push (L2, F3). Behind the front, only each client's foremost waiter does
    /// this, since all those ahead of it may be dead (R13).
    fn when_unblocked(&self, vote: &Vote) -> Time {
        match vote.standing {
            Standing::Waiting {
                blocked_until,
                ahead,
                ..
            } if self.is_foremost || ahead < Some(FRONT) => blocked_until
                .plus(PAUSE)
                .max(vote.replied_at.plus(LEAST_INTERVAL)),
            _ => Time::NEVER,
        }
    }

    /// Whether the request lacks a quorum, and not just because replies are still on their way.
    fn may_be_split(&self, cx: Cx<'_>) -> bool {
        self.valid_until(cx.now).is_none() && self.count(Vote::is_denied) + self.failing(cx) > 0
    }

    fn holder_due(&self, lease: &LeaseState, node: NodeIndex, cx: Cx<'_>) -> Option<Time> {
        let (vote, wanted) = (&self.votes[node], lease.wanted(cx));
        let is_on_hold =
            |doubt| vote.is_denied() && vote.replied_round >= doubt && !vote.is_prompted;
        if wanted < LEAST_INTERVAL || lease.doubt.is_some_and(is_on_hold) {
            return None;
        }
        let Some(last) = vote.last() else {
            return Some(AT_ONCE);
        };
        Some(match vote.standing {
            Standing::Voted { ttl, .. } if ttl < wanted => AT_ONCE,
            Standing::Voted { .. } => {
                coalesce(last.at, cx.timing.refresh(lease.ttl)).min(when_counted(vote, node, cx))
            }
            Standing::Waiting {
                ticket: REPAIR_TICKET,
                ..
            } => coalesce(last.at, cx.timing.poll(self.ttl)).min(self.when_unblocked(vote)),
            // This node's push is probably on its way.
            Standing::Waiting { ahead: Some(_), .. } => lease.since.plus(PUSH_WAIT),
            _ => AT_ONCE,
        })
    }

    /// What the next command to a node does.
    fn op(&self, node: NodeIndex) -> Op {
        match (&self.phase, &self.votes[node].standing) {
            (Phase::Waiting { .. }, Standing::Outranked) => Op::GiveBack,
            (Phase::Waiting { .. }, _) if self.is_try => Op::Try,
            (Phase::Waiting { .. }, _) => Op::Enqueue,
            (Phase::Held(_), Standing::Voted { .. }) => Op::Confirm,
            (Phase::Held(lease), _) if lease.doubt.is_some() => Op::Confirm,
            (Phase::Held(_), _) => Op::Repair,
            (Phase::Aside(_) | Phase::Ended(_), _) => Op::Release,
        }
    }

    /// How long the request's place on a node lasts. A waiter far from the front has a longer
    /// waiter ttl (R13).
    fn waiter_ttl_on(&self, node: NodeIndex, cx: Cx<'_>) -> Duration {
        let ahead = self.votes[node].ahead().filter(|_| self.waits());
        cx.timing.waiter_ttl_behind(self.ttl, ahead.unwrap_or(0))
    }

    /// The waiter ttl that times the next keep-alive. It shrinks if the waiter has moved up since
    /// its `last` command.
    fn shorter_waiter_ttl(&self, last: &Sent, node: NodeIndex, cx: Cx<'_>) -> Duration {
        last.waiter_ttl.min(self.waiter_ttl_on(node, cx))
    }

    /// Whether the request has ended, but its release to a node has to wait for an open call. A
    /// failing node does not delay new requests (R1).
    pub(crate) fn release_waits(&self, node: NodeIndex) -> bool {
        let vote = &self.votes[node];
        self.ended().is_some() && vote.is_open() && !vote.is_releasing() && vote.failure.is_none()
    }
}

/// When to query a node again because its last reply did not count (R6, R14).
fn when_counted(vote: &Vote, node: NodeIndex, cx: Cx<'_>) -> Time {
    match vote.validity(cx.now) {
        Some(_) if vote.has_counted => Time::NEVER,
        Some(_) => cx.nodes.renews_from(node),
        None => cx.nodes.grace_end(node),
    }
}

//! The state machine of one request, from its first round to its last release.
//!
//! ```text
//!            ┌─────── Aside ◀──┐ cut off (R2), or granted and not polled (C4)
//!            ▼                 │
//!   new ─▶ Waiting ────────────┘
//!            │  take: a quorum of votes counts (R6) and has the token (R9)
//!            ▼
//!          Held ─▶ Ended       any phase can end; an ended request only releases
//! ```
//!
//! The inputs are answers, pushes, reconnects, the caller's calls and time. The outputs are commands and events.
//! [`Request::due`] derives from the state when each node is to be asked next, so there is no plan that could go stale.
//! [`Request::advance`] makes every transition that follows from the state and the time.
//!
//! Invariants:
//!
//! - At most one call is open to each node, and nothing is sent while an unanswered command may still run (R1).
//! - A vote stops counting before the command that removes it is sent (R1).
//! - Time is applied before each answer or push, so a lease or a scan that had a gap is over (R7).
//! - A request in the phase `Held` never gives a vote back, and never returns to `Waiting`.
//! - Whatever a request had on a node is released there, or has expired, before the request is finished (C1).

use std::{sync::Arc, time::Duration};

use super::{
    event::{EventKind, Subject},
    id::{HolderId, Kind},
    message::{Command, Listed, Op, Push, Reply},
    nodes::Nodes,
    quorum::{NodeIndex, Quorum},
    resource::Resource,
    scan::{self, Scan},
    time::Time,
    timing::{
        FRONT, HINT_LIFE, LEAST_INTERVAL, LONGEST_RETRY, PAUSE, PUSH_WAIT, Timing, about, doubling,
        whole_millis_up,
    },
    vote::{Sent, Standing, Trust, Vote},
};
use crate::error::{LeaseLost, NodeError};

pub(crate) const AT_ONCE: Time = Time::ORIGIN;

/// The number with which a holder stands in line for a vote that it lacks.
const REPAIR_TICKET: u64 = 0;

/// What a request knows of the world.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cx<'a> {
    pub(crate) now: Time,
    pub(crate) nodes: &'a Nodes,
    pub(crate) timing: &'a Timing,
    /// When the driver was last seen to run.
    pub(crate) driver_ran: Time,
}

/// One request for a lock or for permits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Request {
    resource: Arc<Resource>,
    id: HolderId,
    ttl: Duration,
    /// Whether this is a try, which ends as soon as something is surely in its way (R11).
    is_try: bool,
    phase: Phase,
    votes: Box<[Vote]>,
    /// The ticket: the highest number that a quorum proposed (Skeen's total order).
    number: Option<u64>,
    /// Rises whenever all nodes are asked anew. It tells their answers from older ones.
    round: u32,
    /// The hint that the present commands carry, and when it was taken (R8).
    hint: Option<(u64, Time)>,
    /// When the request was made, and when it last moved up in line or ended.
    made: Time,
    moved: Time,
    /// When the request last found its time limit reached, and asked all nodes again. See
    /// [`gives_up_at`](Self::gives_up_at).
    checked: Option<Time>,
    /// When the request last lost its quorum, and when it was last seen to be without one.
    outage: Option<(Time, Time)>,
    /// How many waiters are ahead; `None` if the request has never had to wait.
    position: Option<u64>,
    /// Whether a caller watches the position.
    is_followed: bool,
    /// Whether no earlier request of this client is in the same line.
    is_foremost: bool,
    events: Vec<EventKind>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// The request asks for votes, and has a place wherever it has none. `granted` is when its turn came.
    Waiting {
        granted: Option<Time>,
        scan: Option<Box<Scan>>,
    },
    /// The request keeps its number but releases everything, so that it blocks nobody.
    Aside(Aside),
    /// The caller has the guard.
    Held(Box<Lease>),
    Ended(End),
}

const WAITING: Phase = Phase::Waiting { granted: None, scan: None };

/// Why a request stands aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Aside {
    /// It comes back when a quorum answers again.
    CutOff,
    /// It comes back when it is polled.
    Unpolled,
}

/// Why a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// Its owner has released it, left, or dropped it.
    Done,
    /// It was a try, and another request was in its way.
    NotFree,
    ShutDown,
    Lost(LeaseLost),
}

/// How a lease is to be held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) auto_extend: bool,
    pub(crate) max_hold: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Lease {
    token: u64,
    since: Time,
    /// The length that renewals ask for. The span follows it.
    ttl: Duration,
    renews: bool,
    /// Whether a guard has the lease. If not, its call is still waiting for other names (R12).
    has_guard: bool,
    /// Until when the nodes are to keep the lease if it is not renewed again.
    keep_until: Time,
    /// When `max_hold` ends the lease.
    max_hold_end: Option<Time>,
    /// Set when somebody has deleted a vote: the round that a quorum must confirm before any repair (R7).
    doubt: Option<u32>,
    /// The end of the validity after the last renewal.
    renewed_until: Time,
}

/// What the next command to a node is for, which decides how soon it is sent. The times say when the lease or the place
/// would end without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Renewal(Time),
    KeepAlive(Time),
    Release,
    FirstRound,
}

/// How the nodes have answered some question.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) agreed: usize,
    pub(crate) failures: Vec<(NodeIndex, NodeError)>,
    /// The nodes that may still answer.
    pub(crate) open: Vec<NodeIndex>,
}

/// One node's part in a [`Tally`].
enum Answer {
    Agrees,
    Fails(NodeError),
    Open,
}

/// How a release has turned out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    Confirmed,
    /// Too many nodes no longer had the lease.
    Missing,
    Unconfirmed(Tally),
}

/// What a waiting caller can observe of a request. Callers are woken when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outlook {
    stage: Stage,
    /// How many nodes are failing, and how many of them for good.
    failing: usize,
    refusing: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// `heard` counts the nodes that have answered a try. `position` is known only to a caller that follows it.
    Waiting {
        can_take: bool,
        is_recorded: bool,
        is_stuck: bool,
        heard: Option<usize>,
        position: Option<u64>,
    },
    Aside,
    /// With fewer `trusted` votes, the lease may end sooner.
    Held {
        has_verdict: bool,
        confirmed: Option<u32>,
        trusted: usize,
    },
    Ended {
        has_outcome: bool,
    },
}

impl Request {
    pub(crate) fn new(
        resource: Arc<Resource>,
        id: HolderId,
        ttl: Duration,
        is_try: bool,
        cx: Cx<'_>,
    ) -> Self {
        Self {
            resource,
            id,
            ttl,
            is_try,
            phase: WAITING,
            votes: cx.nodes.indices().map(|_| Vote::default()).collect(),
            number: None,
            round: 0,
            hint: None,
            made: cx.now,
            moved: cx.now,
            checked: None,
            outage: None,
            position: None,
            is_followed: false,
            is_foremost: false,
            events: Vec::new(),
        }
    }

    // ---- What to send, and when

    /// When to send the next command to a node; `None` if nothing is to be sent, or nothing can be.
    pub(crate) fn due(&self, node: NodeIndex, cx: Cx<'_>) -> Option<Time> {
        let vote = &self.votes[node];
        let free_from = vote.free_from().filter(|_| cx.nodes.link(node).is_ok())?;
        let routine = match &self.phase {
            Phase::Waiting { .. } if cx.nodes.clock_error(node).is_some() => None,
            Phase::Waiting { .. } => Some(self.waiter_due(node, cx)),
            Phase::Held(lease) => self.holder_due(lease, node, cx),
            // These releases also find out when the nodes answer again (R2).
            Phase::Aside(Aside::CutOff) if !vote.is_released() => Some(AT_ONCE),
            Phase::Aside(_) | Phase::Ended(_) => Some(AT_ONCE).filter(|_| cx.now < vote.expires),
        }?;
        // A failure delays a repeat, but not the switch to a release or back from one.
        let is_repeat = |last: &&Sent| (last.op == Op::Release) == (self.op(node) == Op::Release);
        let failed = vote.last().filter(is_repeat).filter(|_| vote.failure.is_some());
        let retry = failed.map(|last| {
            let backoff = self
                .ended()
                .map_or(Duration::ZERO, |_| last.at.since(self.moved).min(LONGEST_RETRY));
            last.at.plus(cx.timing.retry(self.place(node, cx)).max(backoff))
        });
        let due = if vote.is_prompted { AT_ONCE } else { retry.unwrap_or(routine) };
        Some(due.max(free_from))
    }

    fn waiter_due(&self, node: NodeIndex, cx: Cx<'_>) -> Time {
        let (vote, timing) = (&self.votes[node], cx.timing);
        let Some(last) = vote.last() else { return AT_ONCE };
        let keep_alive = about(last.at, timing.keep_alive(self.shorter_place(last, node, cx)));
        let poll = match cx.nodes.pushes() {
            true => timing.poll(self.ttl),
            false => {
                timing.poll_without_pushes(self.ttl, self.position(), last.at.since(self.moved))
            }
        };
        match vote.standing {
            // Write the agreed number back.
            Standing::Waiting { number, ahead, .. }
                if self.number.is_some_and(|own| own != number || ahead.is_none()) =>
            {
                AT_ONCE
            }
            Standing::Waiting { .. } if self.is_try => {
                doubling(self.moved, last.at).min(keep_alive)
            }
            Standing::Waiting { .. } => {
                // A push may be lost, so a waiter polls when its turn may have come. After the first push it lets the
                // others arrive, because a new command would make them stale (R3).
                let polls = self.position == Some(0) || self.is_followed || !cx.nodes.pushes();
                let next_poll = match self.first_vote() {
                    Some(since) => since.max(last.at).plus(poll),
                    None if polls => about(last.at, poll),
                    None => keep_alive,
                };
                next_poll.min(keep_alive).min(self.when_unblocked(vote))
            }
            // Carry the number or the token to a counter that is behind (R9).
            Standing::Voted { counter, .. } if counter < self.floor(cx.now) => AT_ONCE,
            // The other votes may have gone to an earlier waiter, which this node can tell (L3).
            Standing::Voted { since, .. } if self.may_be_split(cx) => {
                let split = doubling(since, last.at).min(since.max(last.at).plus(poll));
                split.min(keep_alive).min(when_counted(vote, node, cx))
            }
            Standing::Voted { .. } => keep_alive.min(when_counted(vote, node, cx)),
            _ => AT_ONCE,
        }
    }

    /// When to ask a node because what is in the way expires. An expiry runs no script, so it sends no push (L2, F3).
    /// Behind the front, only each client's foremost waiter does this, since all those ahead of it may be dead (R13).
    fn when_unblocked(&self, vote: &Vote) -> Time {
        match vote.standing {
            Standing::Waiting { blocked_until, ahead, .. }
                if self.is_foremost || ahead < Some(FRONT) =>
            {
                blocked_until.plus(PAUSE).max(vote.answered_at.plus(LEAST_INTERVAL))
            }
            _ => Time::NEVER,
        }
    }

    /// Whether the request lacks a quorum, and not just because answers are still on their way.
    fn may_be_split(&self, cx: Cx<'_>) -> bool {
        self.trusted_until(cx.now).is_none() && self.count(Vote::is_denied) + self.failing(cx) > 0
    }

    fn holder_due(&self, lease: &Lease, node: NodeIndex, cx: Cx<'_>) -> Option<Time> {
        let (vote, wanted) = (&self.votes[node], lease.wanted(cx));
        let is_on_hold =
            |doubt| vote.is_denied() && vote.answered_round >= doubt && !vote.is_prompted;
        if wanted < LEAST_INTERVAL || lease.doubt.is_some_and(is_on_hold) {
            return None;
        }
        let Some(last) = vote.last() else { return Some(AT_ONCE) };
        Some(match vote.standing {
            Standing::Voted { ttl, .. } if ttl < wanted => AT_ONCE,
            Standing::Voted { .. } => {
                about(last.at, cx.timing.refresh(lease.ttl)).min(when_counted(vote, node, cx))
            }
            Standing::Waiting { number: REPAIR_TICKET, .. } => {
                about(last.at, cx.timing.poll(self.ttl)).min(self.when_unblocked(vote))
            }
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

    /// How long the request's place on a node is to last. The place of a waiter far from the front lasts longer (R13).
    fn place(&self, node: NodeIndex, cx: Cx<'_>) -> Duration {
        let ahead = self.votes[node].ahead().filter(|_| self.waits());
        cx.timing.place_behind(self.ttl, ahead.unwrap_or(0))
    }

    /// A waiter that has moved up since its `last` command refreshes as for its new, shorter place.
    fn shorter_place(&self, last: &Sent, node: NodeIndex, cx: Cx<'_>) -> Duration {
        last.place.min(self.place(node, cx))
    }

    /// What the next command to a node is for.
    pub(crate) fn purpose(&self, node: NodeIndex, cx: Cx<'_>) -> Purpose {
        match (&self.phase, self.votes[node].last()) {
            (Phase::Held(_), _) => Purpose::Renewal(self.trusted_until(cx.now).unwrap_or(AT_ONCE)),
            (Phase::Aside(_) | Phase::Ended(_), _) => Purpose::Release,
            (Phase::Waiting { .. }, Some(last)) if self.number.is_some() => {
                Purpose::KeepAlive(last.at.plus(self.shorter_place(last, node, cx)))
            }
            (Phase::Waiting { .. }, _) => Purpose::FirstRound,
        }
    }

    /// Returns the command for a node if one is due, and records it as sent.
    pub(crate) fn transmit(&mut self, node: NodeIndex, cx: Cx<'_>) -> Option<Command> {
        self.advance(cx);
        let Cx { now, nodes, timing, .. } = cx;
        self.due(node, cx).filter(|due| *due <= now)?;
        let (link, op) = (nodes.link(node).ok()?, self.op(node));
        let (grace_end, place) = (nodes.grace_end(node), self.place(node, cx));

        let (mut ttl, mut timeout, mut since) = (self.id.span(), timing.timeout(self.ttl), None);
        match &mut self.phase {
            Phase::Held(lease) => {
                (ttl, timeout) = (lease.wanted(cx), timing.timeout(lease.ttl));
                if lease.renews {
                    lease.keep_until = lease.keep_until.max(now.plus(ttl));
                }
            }
            // A node in its grace may have forgotten a holder, so its list would prove nothing.
            Phase::Waiting { scan: Some(scan), granted: None } if grace_end <= scan.began => {
                since = Some(link.millis_at(scan.began, timing));
            }
            _ => {}
        }
        let hint = match self.hint {
            Some((hint, taken)) if now.since(taken) < HINT_LIFE => hint,
            _ => self.hint.insert((nodes.hint(now, timing), now)).0,
        };
        let (floor, vote) = (self.floor(now), &mut self.votes[node]);
        // No drift allowance here: after an idle time, it could use up a short place before the command arrives (F2).
        let place_end = link.clock.at(now.plus(place), 0.0) / 1000;
        let stamp = vote.next_stamp(place_end, link.pushes, place > timing.place(self.ttl));
        let ends = now.plus(timing.by_a_slow_clock(timeout));
        let lasts = match op {
            Op::Release => None,
            Op::Confirm => Some(ttl),
            // A place may turn into a vote at its last moment.
            _ => Some(ttl.max(place + self.id.span())),
        };
        let expires = lasts.map_or(Time::ORIGIN, |it| ends.plus(timing.by_a_slow_clock(it)));
        // A caller may be waiting for the release, which gets an attempt of its own.
        if matches!(self.phase, Phase::Ended(_)) && !vote.is_releasing() {
            vote.failure = None;
        }
        let (round, epoch, expires_before) = (self.round, link.epoch, vote.expires);
        vote.send(
            Sent { op, at: now, ttl, place, stamp, round, epoch, grace_end, ends, expires_before },
            expires,
        );
        let (resource, id, number) = (self.resource.clone(), self.id.clone(), self.number);
        Some(Command { op, resource, id, number, floor, hint, ttl, stamp, since, timeout })
    }

    /// When [`advance`](Self::advance) must run next, whatever the nodes do.
    pub(crate) fn timer(&self, cx: Cx<'_>) -> Option<Time> {
        match &self.phase {
            Phase::Waiting { granted, scan } => {
                let unpolled = granted.map(|since| since.plus(cx.timing.place(self.ttl)));
                let next_scan = scan.as_ref().and_then(|scan| self.next_scan(scan, cx));
                [unpolled, next_scan, self.cut_off_at(cx)].into_iter().flatten().min()
            }
            Phase::Held(lease) => Some(self.valid_until(lease, cx.now)),
            Phase::Aside(_) => None,
            Phase::Ended(_) => Some(self.expires()).filter(|expires| *expires > cx.now),
        }
    }

    // ---- What the nodes say

    /// Ends the open call to a node.
    pub(crate) fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Result<Reply, NodeError>,
        cx: Cx<'_>,
    ) {
        self.advance(cx);
        match reply {
            Ok(reply) => self.on_answer(node, reply, cx),
            Err(error) => self.votes[node].on_error(error),
        }
        // A connection that fails again and again may be back each time before the caller looks.
        if self.checked.is_some() {
            self.note_outage(cx);
        }
        self.advance(cx);
    }

    fn on_answer(&mut self, node: NodeIndex, reply: Reply, cx: Cx<'_>) {
        let (valid_before, vote) = (self.trusted_until(cx.now), &mut self.votes[node]);
        let was_trusted = vote.trust(cx.now).is_some();
        vote.on_reply(&reply, cx.now, cx.timing);
        let was_deleted = was_trusted && vote.trust(cx.now).is_none();
        let is_current = vote.answered_round == self.round;
        match (&mut self.phase, reply) {
            (Phase::Waiting { .. }, Reply::Voted { outranked: true, .. }) => self.give_back(),
            (Phase::Waiting { scan: Some(scan), .. }, Reply::Voted { owners: Some(list), .. })
                if is_current =>
            {
                scan.add(node, list, cx.nodes.quorum());
            }
            (Phase::Held(_), Reply::Revoked) => self.let_expire(LeaseLost::Revoked, cx),
            (Phase::Held(_), Reply::Voted { .. }) => self.note_renewal(valid_before, cx),
            (Phase::Held(_), _) => self.on_denial(was_deleted, cx),
            _ => {}
        }
    }

    /// Handles a push that came over the connection `epoch`.
    pub(crate) fn on_push(&mut self, node: NodeIndex, epoch: u64, push: Push, cx: Cx<'_>) {
        self.advance(cx);
        self.votes[node].on_push(push, epoch, self.id.span(), cx.now, cx.timing);
        self.advance(cx);
    }

    /// The node has a new connection. It may have restarted, or dropped the request's place (R4, R7).
    pub(crate) fn on_reconnect(&mut self, node: NodeIndex) {
        self.votes[node].ask_again();
    }

    /// Gives back all votes, so that the earliest waiter can collect them (R2).
    fn give_back(&mut self) {
        self.votes.iter_mut().for_each(Vote::give_back);
        self.hint = None;
        self.events.push(EventKind::Split);
    }

    /// A node has told the holder that it has no vote (R7).
    fn on_denial(&mut self, was_deleted: bool, cx: Cx<'_>) {
        let forgotten = self.count(|vote| vote.is_denied() && vote.trust(cx.now).is_some());
        if self.trusted_until(cx.now).is_none() || forgotten >= self.quorum().size() {
            self.lose(LeaseLost::QuorumLost, cx);
        } else if was_deleted {
            // Whatever deleted this vote may have deleted others, and a repair would hide that.
            let round = self.ask_all();
            if let Phase::Held(lease) = &mut self.phase {
                lease.doubt = Some(round);
            }
        }
    }

    /// Reports a renewal once a quorum has answered. Each answer may advance the validity slightly, so only an advance
    /// of half an interval counts.
    fn note_renewal(&mut self, before: Option<Time>, cx: Cx<'_>) {
        let after = self.trusted_until(cx.now);
        let (Phase::Held(lease), Some(before), Some(after)) = (&mut self.phase, before, after)
        else {
            return;
        };
        if lease.renews && after >= lease.renewed_until.plus(cx.timing.refresh(lease.ttl) / 2) {
            let (token, ttl) = (lease.token, cx.timing.span(lease.ttl));
            self.events.push(EventKind::Renewed { token, margin: before.since(cx.now), ttl });
            lease.renewed_until = after;
        }
    }

    // ---- Transitions

    /// Makes the transitions that follow from the present state and time.
    pub(crate) fn advance(&mut self, cx: Cx<'_>) {
        match &self.phase {
            Phase::Waiting { .. } => self.advance_waiter(cx),
            Phase::Aside(Aside::CutOff) => {
                let answers = |node: NodeIndex| {
                    self.votes[node].is_released() && self.failure(node, cx).is_none()
                };
                if cx.nodes.indices().filter(|node| answers(*node)).count() >= self.quorum().size()
                {
                    self.phase = WAITING;
                }
            }
            Phase::Held(lease) if lease.max_hold_end.is_some_and(|limit| limit <= cx.now) => {
                self.lose(LeaseLost::MaxHold, cx);
            }
            Phase::Held(lease) if self.valid_until(lease, cx.now) <= cx.now => {
                // A deleted vote is the cause if no quorum has confirmed the lease since.
                self.lose(lease.doubt.map_or(LeaseLost::Expired, |_| LeaseLost::QuorumLost), cx);
            }
            Phase::Held(lease) => {
                let is_settled = lease.doubt.is_some_and(|doubt| self.confirmed(cx) >= Some(doubt));
                if let (Phase::Held(lease), true) = (&mut self.phase, is_settled) {
                    lease.doubt = None;
                }
            }
            Phase::Aside(Aside::Unpolled) | Phase::Ended(_) => {}
        }
    }

    fn advance_waiter(&mut self, cx: Cx<'_>) {
        if self.is_try && self.is_blocked() {
            return self.end(End::NotFree, cx);
        }
        self.agree(cx);
        self.move_up(cx.now);
        self.advance_scan(cx);
        let (is_granted, place) = (self.grant(cx.now).is_some(), cx.timing.place(self.ttl));
        let Phase::Waiting { granted, .. } = &mut self.phase else { return };
        *granted = is_granted.then(|| granted.unwrap_or(cx.now));
        if let Some(since) = granted.filter(|since| since.plus(place) <= cx.now) {
            self.stand_aside(Aside::Unpolled, EventKind::Unpolled { granted: cx.now.since(since) });
        } else if self.cut_off_at(cx).is_some_and(|at| at <= cx.now) {
            let timeout = cx.timing.timeout(self.ttl);
            self.stand_aside(Aside::CutOff, EventKind::CutOff { timeout, place });
        }
    }

    /// Takes the highest proposal as the ticket, once a quorum has made one. Any later request gets a higher number,
    /// because its quorum includes a node whose counter has reached ours (F1).
    fn agree(&mut self, cx: Cx<'_>) {
        let proposals = self.votes.iter().filter_map(|vote| match vote.standing {
            Standing::Voted { counter: number, .. } | Standing::Waiting { number, .. } => {
                Some(number)
            }
            _ => None,
        });
        if self.number.is_some() || proposals.clone().count() < self.quorum().size() {
            return;
        }
        self.number = proposals.max();
        // The time in the client's own queues does not count as waiting (L1).
        let sent = self.votes.iter().filter_map(|vote| Some(vote.last()?.at));
        self.moved = self.quorum().earliest(sent).unwrap_or(cx.now);
        if cx.nodes.quorum_grace_end() > Some(cx.now) && !cx.nodes.is_starting(cx.now, cx.timing) {
            let left = |node| match cx.nodes.grace(node, cx.now)? {
                NodeError::RestartGrace { left } => Some((node, left)),
                _ => None,
            };
            let nodes = cx.nodes.indices().filter_map(left).collect();
            self.events.push(EventKind::InGrace { nodes });
        }
    }

    /// Notes how many waiters are ahead: the smallest number that a quorum of the nodes does not exceed.
    fn move_up(&mut self, now: Time) {
        let has_to_wait = || !self.is_try && self.votes.iter().any(Vote::is_denied);
        if self.number.is_none() || self.position.is_none() && !has_to_wait() {
            return;
        }
        let Some(position) = self.quorum().earliest(self.votes.iter().filter_map(Vote::ahead))
        else {
            return;
        };
        match self.position.replace(position) {
            None => self.events.push(EventKind::InLine { position }),
            Some(before) if position < before => self.moved = now,
            Some(_) => {}
        }
    }

    /// Begins, continues or abandons the scan of a request for permits. On a single node, a vote is the permit.
    fn advance_scan(&mut self, cx: Cx<'_>) {
        let Phase::Waiting { scan, .. } = &self.phase else { return };
        let has_quorum = self.needs_scan() && self.trusted_until(cx.now).is_some();
        let is_due = |scan: &Scan| self.next_scan(scan, cx).is_some_and(|at| at <= cx.now);
        let asks = has_quorum && scan.as_deref().is_none_or(is_due);
        let Phase::Waiting { scan, .. } = &mut self.phase else { return };
        match scan {
            _ if !has_quorum => *scan = None,
            None => *scan = Some(Box::new(Scan::new(cx.now))),
            Some(scan) if asks => scan.next_round(cx.now),
            Some(_) => {}
        }
        if asks {
            self.round += 1;
            self.votes.iter_mut().for_each(|vote| vote.is_prompted |= vote.failure.is_none());
        }
    }

    /// When the next round of a scan is due; `None` if the scan has passed, or a quorum has yet to answer.
    fn next_scan(&self, scan: &Scan, cx: Cx<'_>) -> Option<Time> {
        let answered = self.count(|vote| vote.answered_round == self.round);
        if answered < self.quorum().size() || scan.has_room(self.listed()) {
            return None;
        }
        // Near nodes may answer without lists. A new round would discard the distant lists that are still needed.
        let is_complete = answered + self.failing(cx) >= self.votes.len();
        if !is_complete && scan.lists() < self.quorum().size() {
            return None;
        }
        Some(scan.next_round_at(is_complete).min(scan.began.plus(cx.timing.poll(self.ttl))))
    }

    /// Whether the nodes agree on what is in the way of a try, and that leaves no room (R11).
    fn is_blocked(&self) -> bool {
        let lists = self.votes.iter().filter_map(|vote| match &vote.standing {
            Standing::Waiting { in_front, .. } => in_front.as_ref(),
            _ => None,
        });
        let (own, size) = (self.listed(), self.quorum().size());
        lists.clone().count() >= size && {
            let in_front = scan::on_at_least(size, lists.flatten().map(|list| &**list));
            scan::weight_with(own, &in_front) > own.limit.into()
        }
    }

    /// If too many nodes are failing, when the waiter will have had no answer from a quorum for a whole place (R2).
    fn cut_off_at(&self, cx: Cx<'_>) -> Option<Time> {
        if !self.is_cut_off(cx) {
            return None;
        }
        let heard = self.quorum().reached(self.votes.iter().map(|vote| vote.answered_at))?;
        let ahead = self.votes.iter().filter_map(Vote::ahead).min().unwrap_or(0);
        Some(heard.max(self.moved).plus(cx.timing.place_behind(self.ttl, ahead)))
    }

    fn stand_aside(&mut self, why: Aside, event: EventKind) {
        (self.phase, self.hint) = (Phase::Aside(why), None);
        self.events.push(event);
    }

    fn lose(&mut self, why: LeaseLost, cx: Cx<'_>) {
        self.end(End::Lost(why), cx);
    }

    /// Ends the request, unless it has ended. From now on it only releases.
    pub(crate) fn end(&mut self, end: End, cx: Cx<'_>) {
        let (now, position) = (cx.now, self.position);
        let event = match (&self.phase, end) {
            (Phase::Ended(_), _) => return,
            (Phase::Held(lease), End::Lost(why)) => {
                let fault = |node: NodeIndex| {
                    let denial = self.votes[node].is_denied().then_some(NodeError::NoLease);
                    Some((node, self.failure(node, cx).cloned().or(denial)?))
                };
                // This includes the votes that have run out.
                let ended = self.trusted_until(Time::ORIGIN).filter(|_| why == LeaseLost::Expired);
                Some(EventKind::Lost {
                    token: lease.token,
                    held: now.since(lease.since),
                    why,
                    overdue: now.since(ended.unwrap_or(now)),
                    faults: cx.nodes.indices().filter_map(fault).collect(),
                })
            }
            (Phase::Held(lease), _) => {
                Some(EventKind::Released { token: lease.token, held: now.since(lease.since) })
            }
            _ => position.map(|position| EventKind::Left { position, wait: now.since(self.made) }),
        };
        self.events.extend(event);
        (self.phase, self.hint, self.moved) = (Phase::Ended(end), None, now);
        // The client's next request must not overtake the release (R1).
        self.votes.iter_mut().for_each(Vote::reset_pace);
    }

    /// Ends the request, unless a guard has its lease.
    pub(crate) fn withdraw(&mut self, end: End, cx: Cx<'_>) {
        if !matches!(&self.phase, Phase::Held(lease) if lease.has_guard) {
            self.end(end, cx);
        }
    }

    // ---- A caller that waits

    /// Notes that the caller is polled. A request that stood aside for lack of that comes back with its number (C4).
    pub(crate) fn attend(&mut self, now: Time) {
        if self.phase == Phase::Aside(Aside::Unpolled) {
            (self.phase, self.moved) = (WAITING, now);
        }
    }

    /// Makes the request the holder if its turn has come, and returns the fencing token. Without `hold`, no guard gets the
    /// lease yet, and it is renewed until then.
    pub(crate) fn take(&mut self, hold: Option<Hold>, cx: Cx<'_>) -> Option<u64> {
        let token = self.fresh_grant(cx)?;
        let (now, ttl) = (cx.now, self.ttl);
        let lease = Box::new(Lease {
            token,
            since: now,
            ttl,
            renews: true,
            has_guard: false,
            keep_until: now.plus(ttl),
            max_hold_end: None,
            doubt: None,
            renewed_until: self.trusted_until(now)?,
        });
        self.phase = Phase::Held(lease);
        if let Some(hold) = hold {
            self.hold(hold, now);
        }
        for vote in &mut self.votes {
            vote.is_prompted &= !matches!(vote.standing, Standing::Waiting { .. });
            // A holder gives nothing back, but must ask before it counts that vote again.
            if vote.standing == Standing::Outranked {
                vote.standing = Standing::Unknown;
            }
        }
        self.events.push(EventKind::Acquired { token, wait: now.since(self.made) });
        Some(token)
    }

    /// The fencing token, if the request may become the holder: a quorum of its votes count and have the token (R9).
    fn grant(&self, now: Time) -> Option<u64> {
        let Phase::Waiting { scan, .. } = &self.phase else { return None };
        let has_room = || scan.as_ref().is_some_and(|scan| scan.has_room(self.listed()));
        self.token(now).filter(|_| !self.needs_scan() || has_room())
    }

    /// Like `grant`, but only while half of the validity is left. After a pause, the next answers bring that back.
    fn fresh_grant(&self, cx: Cx<'_>) -> Option<u64> {
        let least = cx.now.plus(cx.timing.least_validity(self.ttl));
        self.grant(cx.now).filter(|_| self.trusted_until(cx.now) >= Some(least))
    }

    /// The lowest value that a quorum's counters have reached, and had not passed when their votes began to count (R9).
    fn token(&self, now: Time) -> Option<u64> {
        let is_agreed = |token: &u64| {
            let has_it =
                self.trusted(now).filter(|trust| (trust.first..=trust.seen).contains(token));
            has_it.count() >= self.quorum().size()
        };
        self.trusted(now).map(|trust| trust.first).filter(is_agreed).min()
    }

    /// What every command raises the node's counter to (R8). If a quorum of votes has no token, that is the highest of
    /// their counters: any quorum can agree on it, whichever node fails meanwhile.
    fn floor(&self, now: Time) -> u64 {
        let highest =
            || self.trusted_until(now).and(self.trusted(now).map(|trust| trust.first).max());
        let token = match &self.phase {
            Phase::Held(lease) => Some(lease.token),
            _ => self.token(now).or_else(highest),
        };
        self.number.max(token).unwrap_or(0)
    }

    /// Once a quorum has recorded the ticket, how many waiters that quorum shows ahead of it (F1, R10).
    pub(crate) fn recorded(&self) -> Option<u64> {
        self.quorum().reached(
            self.votes.iter().filter(|vote| self.is_recorded(vote)).filter_map(Vote::ahead),
        )
    }

    /// For each node, whether it has recorded the ticket, and if not, why.
    pub(crate) fn record_tally(&self, cx: Cx<'_>) -> Tally {
        self.tally(cx, |node, vote| match self.failure(node, cx) {
            Some(error) => Answer::Fails(error.clone()),
            None if self.is_recorded(vote) || self.number.is_none() && vote.ahead().is_some() => {
                Answer::Agrees
            }
            None => Answer::Open,
        })
    }

    fn is_recorded(&self, vote: &Vote) -> bool {
        self.number.is_some_and(|own| match vote.standing {
            Standing::Waiting { number, .. } => number == own,
            Standing::Voted { counter, .. } => counter >= own,
            _ => false,
        })
    }

    /// Whether so many nodes are failing that no quorum is left.
    fn is_cut_off(&self, cx: Cx<'_>) -> bool {
        !self.quorum().possible_without(self.failing(cx))
    }

    /// For each node, whether it can help to grant this request, and if not, why.
    pub(crate) fn obstacles(&self, cx: Cx<'_>) -> Tally {
        self.tally(cx, |node, vote| match (self.failure(node, cx), &vote.standing) {
            (Some(error), _) => Answer::Fails(error.clone()),
            // A request that stands aside has only sent releases.
            (None, Standing::Waiting { .. } | Standing::Released { .. }) => Answer::Agrees,
            (None, Standing::Voted { counter, .. }) => match cx.nodes.grace(node, cx.now) {
                Some(grace) if vote.trust(cx.now).is_none() => Answer::Fails(grace),
                _ if *counter < self.floor(cx.now) => Answer::Open,
                _ => Answer::Agrees,
            },
            (None, _) => Answer::Open,
        })
    }

    /// When a caller gives up that waits for `patience` without moving up. A try has a limit of its own (R11). The
    /// result is a verdict once it has passed; until then, the caller asks again at that time and after each change.
    ///
    /// What the request knows of the line may be older than its limit. On reaching the limit it therefore asks all nodes
    /// again, and gives up if their answers show that it is still stuck (R2). Without a quorum, it gives up once the
    /// outage itself has lasted as long as the limit.
    pub(crate) fn gives_up_at(&mut self, patience: Duration, cx: Cx<'_>) -> Time {
        let Cx { now, nodes, timing, driver_ran } = cx;
        self.note_outage(cx);
        let limit = if self.is_try { timing.try_limit() } else { patience };
        // A waiter sits out a grace. A try does not wait for a rival that does so.
        let paused_until = if self.is_try { Time::ORIGIN } else { nodes.paused_until() };
        let end = self.moved.max(paused_until).plus(limit);
        if now < end {
            return end;
        }
        if self.checked < Some(end) {
            self.checked = Some(now);
            self.votes.iter_mut().for_each(|vote| vote.is_prompted |= vote.failure.is_none());
        }
        match self.outage {
            _ if self.is_stuck() => end,
            Some((began, seen)) if seen >= now.min(began.plus(limit)) => began.plus(limit),
            // The answers will come or time out, provided that the driver runs.
            _ => self.checked.unwrap_or(now).max(driver_ran).plus(patience.max(timing.try_limit())),
        }
    }

    /// Records whether the request is without a quorum. An outage ends when a quorum has answered.
    fn note_outage(&mut self, cx: Cx<'_>) {
        let known_as_of = self.known_as_of();
        self.outage = self.outage.filter(|(began, _)| *began >= known_as_of);
        if self.is_cut_off(cx) {
            // A silent node is found out only after a timeout.
            let noticed = cx.now.minus(cx.timing.timeout(self.ttl)).max(known_as_of);
            self.outage = Some((self.outage.map_or(noticed, |(began, _)| began), cx.now));
        }
    }

    /// Whether a quorum has answered since the request reached its limit, and another request is still in the way.
    fn is_stuck(&self) -> bool {
        self.checked.is_some_and(|at| self.known_as_of() >= at && self.has_seen_rival_since(at))
    }

    /// Whether an answer to a command sent at `time` or later has shown another request in the way.
    pub(crate) fn has_seen_rival_since(&self, time: Time) -> bool {
        let shows_rival = |vote: &Vote| vote.is_denied() && vote.known_as_of >= time;
        self.votes.iter().any(shows_rival)
            || matches!(&self.phase, Phase::Waiting { scan: Some(scan), .. } if scan.is_full(self.listed()))
    }

    /// The time as of which the request knows the line on a quorum of the nodes.
    fn known_as_of(&self) -> Time {
        self.quorum().reached(self.votes.iter().map(|vote| vote.known_as_of)).unwrap_or_default()
    }

    /// The time left on whatever is in the way, as the nodes last reported it.
    pub(crate) fn blocked_for(&self, now: Time) -> Option<Duration> {
        let left = self.votes.iter().filter_map(|vote| match vote.standing {
            Standing::Waiting { blocked_until, .. } => Some(blocked_until.since(now)),
            _ => None,
        });
        self.quorum().earliest(left.clone()).or(left.max())
    }

    /// Makes the request ask as often as the first waiter does.
    pub(crate) fn follow(&mut self) {
        self.is_followed = true;
    }

    /// Notes that the client's earlier requests have all left the line.
    pub(crate) fn become_foremost(&mut self) {
        self.is_foremost = true;
    }

    // ---- A caller that holds

    /// Gives the lease to a guard, whose options apply from `now` on. Returns false if the request is not the holder.
    pub(crate) fn hold(&mut self, hold: Hold, now: Time) -> bool {
        let Phase::Held(lease) = &mut self.phase else { return false };
        (lease.has_guard, lease.renews) = (true, hold.auto_extend);
        lease.keep_until = lease.keep_until.max(now.plus(lease.ttl));
        lease.max_hold_end = hold.max_hold.map(|span| now.plus(span));
        true
    }

    /// Makes the lease last at least `ttl` from now (R7). Returns the round whose [`verdict`](Self::verdict) tells.
    pub(crate) fn extend(&mut self, ttl: Duration, now: Time) -> u32 {
        if let Phase::Held(lease) = &mut self.phase {
            lease.ttl = ttl.max(self.ttl);
            lease.keep_until = lease.keep_until.max(now.plus(ttl));
        }
        self.ask_all()
    }

    pub(crate) fn set_auto_extend(&mut self, auto_extend: bool) {
        if let Phase::Held(lease) = &mut self.phase {
            lease.renews = auto_extend;
        }
    }

    /// Raises the fencing token. Once a quorum has confirmed the returned round, later leases get higher ones (R8, R9).
    pub(crate) fn raise_token(&mut self, token: u64) -> u32 {
        if let Phase::Held(lease) = &mut self.phase {
            lease.token = lease.token.max(token);
        }
        self.ask_all()
    }

    /// Asks all nodes anew, and returns the new round.
    pub(crate) fn ask_all(&mut self) -> u32 {
        self.votes.iter_mut().for_each(Vote::ask_again);
        self.round = self.round.saturating_add(1);
        self.round
    }

    /// Whether a quorum has confirmed the lease in `round` or later; `None` while that is open.
    pub(crate) fn verdict(&self, round: u32, cx: Cx<'_>) -> Option<Result<(), Tally>> {
        let Phase::Held(lease) = &self.phase else { return None };
        let tally = self.tally(cx, |node, vote| match self.failure(node, cx) {
            _ if confirmed_in(vote, lease, cx) >= Some(round) => Answer::Agrees,
            Some(error) => Answer::Fails(error.clone()),
            None if vote.answered_round < round
                || self.due(node, cx).is_some_and(|due| due <= cx.now) =>
            {
                Answer::Open
            }
            None if vote.is_open() && !matches!(vote.standing, Standing::Waiting { .. }) => {
                Answer::Open
            }
            None => {
                let grace = cx.nodes.grace(node, cx.now).filter(|_| !vote.is_denied());
                Answer::Fails(grace.unwrap_or(NodeError::NoLease))
            }
        });
        if tally.agreed >= self.quorum().size() {
            return Some(Ok(()));
        }
        // Wait for the last answers even if no quorum is left, since they may show that the lease is lost.
        let is_over = self.is_cut_off(cx) || tally.open.is_empty();
        is_over.then_some(Err(tally))
    }

    /// The latest round in which a quorum has confirmed the lease.
    fn confirmed(&self, cx: Cx<'_>) -> Option<u32> {
        let Phase::Held(lease) = &self.phase else { return None };
        self.quorum().reached(self.votes.iter().filter_map(|vote| confirmed_in(vote, lease, cx)))
    }

    /// How much longer the lease can be trusted; `None` unless the request is the holder.
    pub(crate) fn validity(&self, now: Time) -> Option<Duration> {
        let Phase::Held(lease) = &self.phase else { return None };
        Some(self.valid_until(lease, now).since(now))
    }

    fn valid_until(&self, lease: &Lease, now: Time) -> Time {
        let until = self.trusted_until(now).unwrap_or(now).min(lease.keep_until);
        lease.max_hold_end.map_or(until, |limit| until.min(limit))
    }

    /// Ends a lease from outside, while its work may be running. A release would cut short the validity that its
    /// guard reported.
    pub(crate) fn let_expire(&mut self, why: LeaseLost, cx: Cx<'_>) {
        if matches!(self.phase, Phase::Held(_)) {
            self.lose(why, cx);
            let lease = self.votes.iter_mut().filter(|vote| !vote.is_denied());
            lease.for_each(|vote| vote.expires = Time::ORIGIN);
        }
    }

    // ---- A caller that releases

    /// How the release of an ended request has turned out; `None` while that is open.
    pub(crate) fn release_outcome(&self, cx: Cx<'_>) -> Option<Release> {
        let tally = self.release_tally(cx);
        let quorum = self.quorum();
        let missing = self.count(|vote| vote.standing == Standing::Released { was_missing: true });
        if !quorum.possible_without(missing) {
            return Some(Release::Missing);
        }
        if !quorum.possible_without(tally.failures.len()) {
            return Some(Release::Unconfirmed(tally));
        }
        let is_certain = quorum.possible_without(missing + tally.open.len());
        (tally.agreed >= quorum.size() && is_certain).then_some(Release::Confirmed)
    }

    fn release_tally(&self, cx: Cx<'_>) -> Tally {
        self.tally(cx, |node, vote| match (cx.nodes.link(node), &vote.failure) {
            _ if vote.is_released() => Answer::Agrees,
            (Err(error), _) => Answer::Fails(error.clone()),
            _ if vote.expires <= cx.now => Answer::Agrees,
            (_, Some(error)) if vote.is_releasing() => Answer::Fails(error.clone()),
            _ => Answer::Open,
        })
    }

    /// Whether the request has ended and blocks nobody: a quorum has confirmed the release, or everything has expired.
    pub(crate) fn blocks_nobody(&self, cx: Cx<'_>) -> bool {
        self.is_finished(cx.now)
            || self.ended().is_some() && self.release_tally(cx).agreed >= self.quorum().size()
    }

    /// Whether the request has ended, and has nothing left on any node.
    pub(crate) fn is_finished(&self, now: Time) -> bool {
        self.ended().is_some() && self.expires() <= now
    }

    /// Whether the request has ended, but its release to a node has to wait for an open call. A node that is failing
    /// holds no new request back (R1).
    pub(crate) fn release_waits(&self, node: NodeIndex) -> bool {
        let vote = &self.votes[node];
        self.ended().is_some() && vote.is_open() && !vote.is_releasing() && vote.failure.is_none()
    }

    fn expires(&self) -> Time {
        self.votes.iter().map(|vote| vote.expires).max().unwrap_or(Time::ORIGIN)
    }

    // ---- What can be seen from outside

    pub(crate) fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    pub(crate) fn id(&self) -> &HolderId {
        &self.id
    }

    pub(crate) fn is_try(&self) -> bool {
        self.is_try
    }

    pub(crate) fn position(&self) -> u64 {
        self.position.unwrap_or(0)
    }

    pub(crate) fn ended(&self) -> Option<End> {
        match self.phase {
            Phase::Ended(end) => Some(end),
            _ => None,
        }
    }

    /// Whether the request has neither got its guard nor ended.
    pub(crate) fn waits(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. } | Phase::Aside(_))
    }

    pub(crate) fn is_granted(&self) -> bool {
        matches!(self.phase, Phase::Waiting { granted: Some(_), .. })
    }

    pub(crate) fn is_in_line(&self) -> bool {
        self.waits() && !self.is_granted() && self.position.is_some()
    }

    /// Whether the request counts a node's vote.
    pub(crate) fn counts(&self, node: NodeIndex, now: Time) -> bool {
        self.votes[node].trust(now).is_some()
    }

    /// Whether at most a bare quorum is known to have the lease, so that one more fault could end it.
    pub(crate) fn is_on_bare_quorum(&self, cx: Cx<'_>) -> bool {
        let stands =
            |node: &NodeIndex| self.counts(*node, cx.now) && !self.votes[*node].is_denied();
        let size = self.quorum().size();
        matches!(self.phase, Phase::Held(_))
            && self.votes.len() > size
            && cx.nodes.indices().filter(stands).count() <= size
    }

    pub(crate) fn outlook(&self, cx: Cx<'_>) -> Outlook {
        let stage = match self.phase {
            Phase::Waiting { .. } => Stage::Waiting {
                can_take: self.fresh_grant(cx).is_some(),
                is_recorded: self.recorded().is_some(),
                is_stuck: self.is_stuck(),
                heard: self.is_try.then(|| self.count(|vote| vote.standing != Standing::Unknown)),
                position: self.position.filter(|_| self.is_followed),
            },
            Phase::Aside(_) => Stage::Aside,
            Phase::Held(_) => Stage::Held {
                has_verdict: self.round > 0 && self.verdict(self.round, cx).is_some(),
                confirmed: self.confirmed(cx),
                trusted: self.trusted(cx.now).count(),
            },
            Phase::Ended(_) => Stage::Ended { has_outcome: self.release_outcome(cx).is_some() },
        };
        let failures = cx.nodes.indices().filter_map(|node| self.failure(node, cx));
        let refusing = failures.filter(|error| error.is_lasting()).count();
        Outlook { stage, failing: self.failing(cx), refusing }
    }

    /// Reports that a release has found the lease gone.
    pub(crate) fn note_unnoticed_loss(&mut self, token: u64) {
        self.events.push(EventKind::LostUnnoticed { token });
    }

    /// Takes the events that have happened since the last call.
    pub(crate) fn take_events(&mut self) -> Option<(Subject, Vec<EventKind>)> {
        if self.events.is_empty() {
            return None;
        }
        let (resource, holder_id) = (self.resource.clone(), self.id.text().clone());
        let (kind, ticket) = (self.id.kind(), self.position.and(self.number));
        Some((Subject { resource, kind, holder_id, ticket }, std::mem::take(&mut self.events)))
    }

    // ---- Counting

    fn quorum(&self) -> Quorum {
        Quorum::of(self.votes.len())
    }

    fn count(&self, is: impl Fn(&Vote) -> bool) -> usize {
        self.votes.iter().filter(|vote| is(vote)).count()
    }

    fn trusted(&self, now: Time) -> impl Iterator<Item = Trust> {
        self.votes.iter().filter_map(move |vote| vote.trust(now))
    }

    /// Until when a quorum of the votes counts; `None` if none does at `now`.
    fn trusted_until(&self, now: Time) -> Option<Time> {
        self.quorum().reached(self.trusted(now).map(|trust| trust.until))
    }

    /// When the request got the oldest of its present votes.
    fn first_vote(&self) -> Option<Time> {
        let since = |vote: &Vote| match vote.standing {
            Standing::Voted { since, .. } => Some(since),
            _ => None,
        };
        self.votes.iter().filter_map(since).min()
    }

    /// Why a node is of no use at present: it has no connection, a waiter avoids its clock, or the last call failed.
    fn failure<'a>(&'a self, node: NodeIndex, cx: Cx<'a>) -> Option<&'a NodeError> {
        let clock = cx.nodes.clock_error(node).filter(|_| self.waits());
        cx.nodes.link(node).err().or(clock).or(self.votes[node].failure.as_ref())
    }

    fn failing(&self, cx: Cx<'_>) -> usize {
        cx.nodes.indices().filter(|node| self.failure(*node, cx).is_some()).count()
    }

    fn tally(&self, cx: Cx<'_>, answer: impl Fn(NodeIndex, &Vote) -> Answer) -> Tally {
        let mut tally = Tally::default();
        for node in cx.nodes.indices() {
            match answer(node, &self.votes[node]) {
                Answer::Agrees => tally.agreed += 1,
                Answer::Fails(error) => tally.failures.push((node, error)),
                Answer::Open => tally.open.push(node),
            }
        }
        tally
    }

    fn needs_scan(&self) -> bool {
        matches!(self.id.kind(), Kind::Permit { .. }) && self.votes.len() > 1
    }

    fn listed(&self) -> Listed {
        Listed::new(self.id.uuid().as_u128(), self.id.kind())
    }
}

impl Lease {
    /// How long a vote that is asked for now is to last (R7).
    fn wanted(&self, cx: Cx<'_>) -> Duration {
        let renewal = if self.renews { self.ttl } else { Duration::ZERO };
        let wanted = self.keep_until.since(cx.now).max(renewal);
        let most = self.max_hold_end.map(|limit| cx.timing.ttl_for(limit.since(cx.now)));
        whole_millis_up(most.map_or(wanted, |most| wanted.min(most)))
    }
}

/// The round in which a node last confirmed a vote that counts and is long enough.
fn confirmed_in(vote: &Vote, lease: &Lease, cx: Cx<'_>) -> Option<u32> {
    let is_whole = matches!(vote.standing, Standing::Voted { ttl, .. } if ttl >= lease.wanted(cx));
    (is_whole && vote.trust(cx.now).is_some()).then_some(vote.answered_round)
}

/// When to ask a node again whose vote does not count: at the end of its grace (R6).
fn when_counted(vote: &Vote, node: NodeIndex, cx: Cx<'_>) -> Time {
    if vote.trust(cx.now).is_some() { Time::NEVER } else { cx.nodes.grace_end(node) }
}

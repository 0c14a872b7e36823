//! When a request gets the lock, and when it gives up (R2, R9, R10, R11).

use std::time::Duration;

use super::{
    Aside, CallFailure, Cx, End, Hold, LeaseState, Phase, Polled, Request, Step, Tally, Verdict,
    WAITING,
};
use crate::{
    error::{Cause, ErrorKind},
    proto::{
        event::EventKind,
        quorum::NodeIndex,
        time::Time,
        vote::{Standing, Vote},
    },
};

/// How long a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// For this long in all.
    AtMost(Duration),
    /// For this long at one position in the queue; `None` means forever.
    WhileMoving(Option<Duration>),
}

impl Wait {
    pub(crate) const FOREVER: Self = Self::WhileMoving(None);
    pub(crate) const ONE_ATTEMPT: Self = Self::AtMost(Duration::ZERO);
}

/// The time limit of a wait, regardless of what blocks the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) wait: Wait,
    pub(crate) since: Time,
    /// Whether the call as a whole is a single attempt. A call for several names begins with tries
    /// even if it is not.
    pub(crate) is_attempt: bool,
    /// Whether an earlier request of the same call has found its lock taken.
    pub(crate) was_blocked: bool,
}

impl Limit {
    /// When the wait ends, if the request last made progress at `moved`.
    pub(crate) fn end(self, moved: Time) -> Time {
        match self.wait {
            Wait::AtMost(duration) => self.since.plus(duration),
            Wait::WhileMoving(Some(duration)) => moved.plus(duration),
            Wait::WhileMoving(None) => Time::NEVER,
        }
    }

    /// When the wait ends, whatever progress it makes.
    pub(crate) fn deadline(self) -> Time {
        self.end(Time::NEVER)
    }
}

impl Request {
    /// Makes the request the holder if its turn has come, and returns the fencing token. Without
    /// `hold`, no guard gets the lease yet. A try fails with `TimedOut` if another request blocks
    /// it.
    pub(crate) fn poll_acquire(
        &mut self,
        limit: Limit,
        hold: Option<Hold>,
        cx: Cx<'_>,
    ) -> Polled<u64> {
        self.attend(cx.now);
        if let Some(token) = self.take(hold, cx) {
            return Step::Ready(Ok(token));
        }
        let (end, obstacles) = (self.gives_up_at(limit, cx), self.obstacles(cx));
        let is_over = end <= cx.now;
        let is_fatal = |(node, error): &&(_, Cause)| {
            self.is_try && !self.may_reconnect(*node, cx) || is_over || error.is_lasting()
        };
        let fatal = obstacles.failures.iter().filter(is_fatal).count();
        // An outage must not pass for a busy lock.
        let is_unknown = is_over && !limit.was_blocked && !self.was_blocked(cx);
        Step::Ready(Err(match self.ended() {
            Some(End::NotFree) => self.timed_out(limit, cx),
            Some(_) => ErrorKind::ShutDown.into(),
            None if is_unknown && self.is_try || !self.quorum().possible_without(fatal) => {
                CallFailure::NoQuorum(obstacles)
            }
            None if is_unknown => self.out_of_time(obstacles, cx),
            None if is_over => self.timed_out(limit, cx),
            None => return Step::Until(end),
        }))
    }

    /// Whether a quorum has recorded the ticket. Fails if `most` waiters or more are ahead, or too
    /// few nodes reply.
    pub(crate) fn poll_enqueue(&mut self, limit: Limit, most: u64, cx: Cx<'_>) -> Polled<()> {
        self.attend(cx.now);
        let (end, tally) = (self.gives_up_at(limit, cx), self.record_tally(cx));
        let fatal = tally
            .failures
            .iter()
            .filter(|(_, it)| limit.is_attempt || end <= cx.now || it.is_lasting())
            .count();
        Step::Ready(match self.recorded() {
            _ if self.ended().is_some() => Err(ErrorKind::ShutDown.into()),
            Some(waiting) if waiting >= most => Err(ErrorKind::QueueFull { waiting }.into()),
            Some(_) => Ok(()),
            None if !self.quorum().possible_without(fatal) => Err(CallFailure::NoQuorum(tally)),
            None if end <= cx.now => Err(self.out_of_time(tally, cx)),
            None => return Step::Until(end),
        })
    }

    /// Makes the request poll as often as the first waiter does.
    pub(crate) fn follow(&mut self) {
        self.is_followed = true;
    }

    /// Notes that the client's earlier requests have all left the queue.
    pub(crate) fn become_foremost(&mut self) {
        self.is_foremost = true;
    }

    /// Notes that the caller is polling. A request that stood aside because it was not polled
    /// rejoins the queue with its ticket (C4).
    fn attend(&mut self, now: Time) {
        if self.phase == Phase::Aside(Aside::Unpolled) {
            (self.phase, self.moved) = (WAITING, now);
        }
    }

    /// Takes a fresh grant, and returns its token. Without `hold`, the lease is renewed until a
    /// guard gets it.
    fn take(&mut self, hold: Option<Hold>, cx: Cx<'_>) -> Option<u64> {
        let token = self.fresh_grant(cx)?;
        let (now, ttl) = (cx.now, self.ttl);
        let lease = Box::new(LeaseState {
            token,
            since: now,
            ttl,
            renews: true,
            has_guard: false,
            keep_until: now.plus(ttl),
            max_hold_end: None,
            doubt: None,
            renewed_until: self.valid_until(now)?,
        });
        self.phase = Phase::Held(lease);
        if let Some(hold) = hold {
            self.hold(hold, now);
        }
        for vote in &mut self.votes {
            vote.is_prompted &= !matches!(vote.standing, Standing::Waiting { .. });
            // A holder gives nothing back, but must query the node before it counts that vote
            // again.
            if vote.standing == Standing::Outranked {
                vote.standing = Standing::Unknown;
            }
        }
        self.events.push(EventKind::Acquired {
            token,
            wait: now.since(self.made),
        });
        Some(token)
    }

    /// The fencing token, if the request may become the holder: a quorum of its votes are valid and
    /// have the token (R9).
    pub(super) fn grant(&self, now: Time) -> Option<u64> {
        let Phase::Waiting { scan, .. } = &self.phase else {
            return None;
        };
        let has_room = || {
            scan.as_ref()
                .is_some_and(|scan| scan.has_room(self.listed()))
        };
        let is_current = || self.resumes == Time::ORIGIN || self.known_as_of() >= self.resumes;
        self.token(now)
            .filter(|_| is_current() && (!self.needs_scan() || has_room()))
    }

    /// Like `grant`, but only while half of the validity is left. After a pause, the next replies
    /// restore the validity.
    pub(super) fn fresh_grant(&self, cx: Cx<'_>) -> Option<u64> {
        let least = cx.now.plus(cx.timing.least_validity(self.ttl));
        self.grant(cx.now)
            .filter(|_| self.valid_until(cx.now) >= Some(least))
    }

    /// The lowest value that a quorum's counters have reached, and had not passed when their votes
    /// became valid (R9).
    fn token(&self, now: Time) -> Option<u64> {
        let is_agreed = |token: &u64| {
            let has_it = self
                .valid(now)
                .filter(|validity| (validity.first..=validity.seen).contains(token));
            has_it.count() >= self.quorum().size()
        };
        self.valid(now)
            .map(|validity| validity.first)
            .filter(is_agreed)
            .min()
    }

    /// The value to which every command raises the node's counter (R8). If a quorum of votes has no
    /// common token, this is the highest of their counters: any quorum can agree on it, whichever
    /// node fails meanwhile.
    pub(super) fn floor(&self, now: Time) -> u64 {
        let highest = || {
            self.valid_until(now)
                .and(self.valid(now).map(|validity| validity.first).max())
        };
        let token = match &self.phase {
            Phase::Held(lease) => Some(lease.token),
            _ => self.token(now).or_else(highest),
        };
        self.ticket.max(token).unwrap_or(0)
    }

    /// Once a quorum has recorded the ticket, how many waiters that quorum shows ahead of it (F1,
    /// R10).
    pub(crate) fn recorded(&self) -> Option<u64> {
        self.quorum().reached(
            self.votes
                .iter()
                .filter(|vote| self.is_recorded(vote))
                .filter_map(Vote::ahead),
        )
    }

    /// For each node, whether it has recorded the ticket, and if not, why.
    fn record_tally(&self, cx: Cx<'_>) -> Tally {
        self.tally(cx, |node, vote| match self.failure(node, cx) {
            Some(error) => Verdict::Fails(error.clone()),
            None if self.is_recorded(vote) || self.ticket.is_none() && vote.ahead().is_some() => {
                Verdict::Agrees
            }
            None => Verdict::Open,
        })
    }

    fn is_recorded(&self, vote: &Vote) -> bool {
        self.ticket.is_some_and(|own| match vote.standing {
            Standing::Waiting { ticket, .. } => ticket == own,
            Standing::Voted { counter, .. } => counter >= own,
            _ => false,
        })
    }

    /// Whether a node's connection has just closed, and nothing suggests that the next one will
    /// fail. Servers close idle connections, and a frozen process notices that only with a call.
    pub(super) fn may_reconnect(&self, node: NodeIndex, cx: Cx<'_>) -> bool {
        match cx.nodes.session(node) {
            Ok(_) => {
                matches!(
                    self.votes[node].failure,
                    Some(Cause::Broken | Cause::Down(_))
                )
            }
            Err(_) => cx.nodes.is_connecting(node),
        }
    }

    /// Whether so many nodes are failing that no quorum is left.
    pub(super) fn is_cut_off(&self, cx: Cx<'_>) -> bool {
        !self.quorum().possible_without(self.failing(cx))
    }

    /// For each node, whether it can help to grant this request, and if not, why.
    fn obstacles(&self, cx: Cx<'_>) -> Tally {
        self.tally(cx, |node, vote| {
            match (self.failure(node, cx), &vote.standing) {
                (Some(error), _) => Verdict::Fails(error.clone()),
                (None, Standing::Waiting { .. }) if cx.nodes.quorum_grace_end() > Some(cx.now) => {
                    cx.nodes
                        .grace(node, cx.now)
                        .map_or(Verdict::Agrees, Verdict::Fails)
                }
                // A request that stands aside has only sent releases.
                (None, Standing::Waiting { .. } | Standing::Released { .. }) => Verdict::Agrees,
                (None, Standing::Voted { counter, .. }) => match cx.nodes.grace(node, cx.now) {
                    Some(grace) if vote.validity(cx.now).is_none() => Verdict::Fails(grace),
                    _ if *counter < self.floor(cx.now) => Verdict::Open,
                    _ => Verdict::Agrees,
                },
                (None, _) if self.is_try => Verdict::Open,
                (None, _) => cx
                    .nodes
                    .grace(node, cx.now)
                    .map_or(Verdict::Open, Verdict::Fails),
            }
        })
    }

    /// When the request gives up. The result may change until it has passed.
    fn gives_up_at(&mut self, time_limit: Limit, cx: Cx<'_>) -> Time {
        let without_moving = match time_limit.wait {
            Wait::WhileMoving(Some(duration)) => duration,
            Wait::WhileMoving(None) | Wait::AtMost(_) => Duration::MAX,
        };
        self.stalls_at(without_moving, cx)
            .min(time_limit.deadline())
    }

    /// When the request will have waited for `without_moving` at one position. A try has a limit of
    /// its own (R11).
    ///
    /// The request's view of the queue may be stale. At its time limit the request therefore
    /// queries all nodes again, and gives up if their replies show that it is still stuck (R2).
    /// Without a quorum, it gives up once the outage itself has lasted as long as the limit.
    fn stalls_at(&mut self, without_moving: Duration, cx: Cx<'_>) -> Time {
        let Cx {
            now,
            nodes,
            timing,
            driver_ran,
        } = cx;
        self.note_outage(cx);
        let limit = if self.is_try {
            timing.try_limit()
        } else {
            without_moving
        };
        // A grace does not count against a waiter's time limit. It does count for a try, which must
        // not wait behind such a waiter.
        let paused_until = if self.is_try {
            Time::ORIGIN
        } else {
            nodes.paused_until()
        };
        let end = self.moved.max(paused_until).plus(limit);
        if now < end {
            return end;
        }
        if self.checked < Some(end) {
            self.checked = Some(now);
            self.votes
                .iter_mut()
                .for_each(|vote| vote.is_prompted |= vote.failure.is_none());
        }
        match self.outage {
            _ if self.is_stuck() => end,
            Some((began, seen)) if seen >= now.min(began.plus(limit)) => began.plus(limit),
            // The replies will come or time out, provided that the driver runs.
            _ => self
                .checked
                .unwrap_or(now)
                .max(driver_ran)
                .plus(without_moving.max(timing.try_limit())),
        }
    }

    /// Records whether the request is without a quorum. An outage ends when a quorum has replied.
    pub(super) fn note_outage(&mut self, cx: Cx<'_>) {
        let known_as_of = self.known_as_of();
        self.outage = self.outage.filter(|(began, _)| *began >= known_as_of);
        if self.is_cut_off(cx) {
            // A silent node is detected only after a timeout.
            let noticed = cx.now.minus(cx.timing.timeout(self.ttl)).max(known_as_of);
            self.outage = Some((self.outage.map_or(noticed, |(began, _)| began), cx.now));
        }
    }

    /// Whether a quorum has replied since the request reached its limit, and another request still
    /// blocks it.
    pub(super) fn is_stuck(&self) -> bool {
        self.checked
            .is_some_and(|at| self.known_as_of() >= at && self.has_seen_rival_since(at))
    }

    /// Whether another request has been in the way. For a try, the votes seen during a pause prove
    /// nothing, because they may never count.
    fn was_blocked(&self, cx: Cx<'_>) -> bool {
        if self.is_try {
            return self.has_seen_rival_since(cx.nodes.paused_until());
        }
        self.position.is_some() || self.has_seen_rival_since(Time::ORIGIN)
    }

    /// Whether a reply to a command sent at `time` or later has shown another request in the way.
    fn has_seen_rival_since(&self, time: Time) -> bool {
        let shows_rival = |vote: &Vote| vote.is_denied() && vote.known_as_of >= time;
        self.votes.iter().any(shows_rival)
            || matches!(&self.phase, Phase::Waiting { scan: Some(scan), .. } if scan.is_full(self.listed()))
    }

    /// Whether the request last saw the queue while locks were paused. The votes in its way may
    /// then be ones that do not count, of requests that will give up (L1).
    pub(super) fn may_see_a_pause(&self, cx: Cx<'_>) -> bool {
        self.known_as_of() < cx.nodes.paused_until()
    }

    /// The time as of which the request knows the queue on a quorum of the nodes.
    fn known_as_of(&self) -> Time {
        self.quorum()
            .reached(self.votes.iter().map(|vote| vote.known_as_of))
            .unwrap_or_default()
    }

    /// The failure of a request whose time limit has ended although nothing was in its way. The
    /// limit was too short, or the caller did not poll, so the silent nodes are not to blame.
    fn out_of_time(&self, tally: Tally, cx: Cx<'_>) -> CallFailure {
        // A quorum that agrees has yet to reply to the request's next round.
        let is_between_rounds = tally.agreed >= self.quorum().size();
        CallFailure::NoQuorum(self.tally(cx, |node, _| {
            match tally.failures.iter().find(|(failed, _)| *failed == node) {
                Some((_, cause)) => Verdict::Fails(cause.clone()),
                None if is_between_rounds || tally.open.contains(&node) => {
                    Verdict::Fails(Cause::TimeLimit)
                }
                None => Verdict::Agrees,
            }
        }))
    }

    fn timed_out(&self, limit: Limit, cx: Cx<'_>) -> CallFailure {
        let (position, holder_ttl) = (self.position(), self.blocked_for(cx.now));
        ErrorKind::TimedOut {
            position,
            holder_ttl,
            waited: cx.now.since(limit.since),
            is_foreign: self.is_foreign,
        }
        .into()
    }

    /// The time left on whatever blocks the request, as the nodes last reported it.
    fn blocked_for(&self, now: Time) -> Option<Duration> {
        let left = self.votes.iter().filter_map(|vote| match vote.standing {
            Standing::Waiting { blocked_until, .. } => Some(blocked_until.since(now)),
            _ => None,
        });
        self.quorum().earliest(left.clone()).or(left.max())
    }
}

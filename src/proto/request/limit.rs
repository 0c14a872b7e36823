//! When a waiter gives up, and what it reports then (R2, R11).

use std::time::Duration;

use super::{CallFailure, Cx, Request, Tally, Verdict};
use crate::{
    error::{Cause, ErrorKind},
    proto::{time::Time, vote::Standing},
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
    pub(crate) const NO_WAIT: Self = Self::AtMost(Duration::ZERO);
}

/// The time limit of a wait, regardless of what blocks the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) wait: Wait,
    pub(crate) since: Time,
    /// Whether the call does not wait for a holder, like `try_lock`. A `lock_all` that may wait
    /// begins with tries too, so this differs from `Request::is_try`.
    pub(crate) is_no_wait: bool,
    /// Whether an earlier request of the same call has found its lock taken.
    pub(crate) was_blocked: bool,
}

impl Limit {
    /// When the wait ends, if the request last made progress at `moved_at`.
    pub(crate) fn end(self, moved_at: Time) -> Time {
        match self.wait {
            Wait::AtMost(duration) => self.since.plus(duration),
            Wait::WhileMoving(Some(duration)) => moved_at.plus(duration),
            Wait::WhileMoving(None) => Time::NEVER,
        }
    }

    /// When the wait ends, whatever progress it makes.
    pub(crate) fn deadline(self) -> Time {
        self.end(Time::NEVER)
    }

    /// How long the request may wait at one position.
    fn stall_timeout(self) -> Duration {
        match self.wait {
            Wait::WhileMoving(Some(duration)) => duration,
            Wait::WhileMoving(None) | Wait::AtMost(_) => Duration::MAX,
        }
    }
}

impl Request {
    /// When the request gives up. The result may change until it has passed.
    pub(super) fn gives_up_at(&mut self, limit: Limit, cx: Cx<'_>) -> Time {
        self.note_outage(cx);
        let stalls_at = self.stalls_at(limit.stall_timeout(), cx);
        stalls_at.min(limit.deadline())
    }

    /// When the request will have waited too long at one position.
    ///
    /// The request's view of the queue may be stale. When its time is up, the request therefore
    /// queries all nodes again, and gives up only if their replies show that it is still stuck (R2).
    fn stalls_at(&mut self, stall_timeout: Duration, cx: Cx<'_>) -> Time {
        let mut timeout = stall_timeout;
        let mut waits_from = self.progress.moved_at();
        // A try has a short limit of its own (R11). Other requests do not count the time for which
        // a restart or a failover has paused all locks.
        if self.is_try {
            timeout = cx.timing.try_limit();
        } else {
            waits_from = waits_from.max(cx.nodes.paused_until());

            // The wait after an outage does not count either (R4). Repeated outages at most double
            // the limit.
            if let Some(resumes_at) = self.progress.resumes_at() {
                waits_from = resumes_at.clamp(waits_from, waits_from.plus(timeout));
            }
        }

        let end = waits_from.plus(timeout);
        if cx.now < end {
            return end;
        }

        // The time is up, so query the nodes, but only once for this limit.
        if self
            .progress
            .checked_at()
            .is_none_or(|checked_at| checked_at < end)
        {
            self.progress.check(cx.now);
            self.prompt_working_nodes();
        }
        if self.is_stuck() {
            return end;
        }

        // Without a quorum, the request gives up once the outage itself has lasted that long.
        if let Some(outage_limit) = self.progress.outage_limit(timeout, cx.now) {
            return outage_limit;
        }

        // The replies will come or time out. This limit only matters if the driver does not run.
        let checked_at = self.progress.checked_at().unwrap_or(cx.now);
        let patience = stall_timeout.max(cx.timing.try_limit());
        checked_at.max(cx.driver_ran).plus(patience)
    }

    /// Records whether the request is without a quorum. An outage ends when a quorum has replied.
    pub(super) fn note_outage(&mut self, cx: Cx<'_>) {
        let known_as_of = self.known_as_of();
        self.progress.note_quorum(known_as_of);

        if self.is_cut_off(cx) {
            // A silent node is detected only after a timeout, so the outage began that much earlier.
            let began_at = cx.now.minus(cx.timing.timeout(self.ttl)).max(known_as_of);
            self.progress.note_outage(began_at, cx.now);
        }
    }

    /// Whether a quorum has replied since the request reached its limit, and another request still
    /// blocks it.
    pub(super) fn is_stuck(&self) -> bool {
        let Some(checked_at) = self.progress.checked_at() else {
            return false;
        };
        self.known_as_of() >= checked_at && self.has_seen_rival_since(checked_at)
    }

    /// Whether another request has been in the way.
    pub(crate) fn was_blocked(&self, cx: Cx<'_>) -> bool {
        // The votes that a try has seen during a pause prove nothing, because they may never count.
        if self.is_try {
            return self.has_seen_rival_since(cx.nodes.paused_until());
        }
        self.progress.has_queued() || self.has_seen_rival_since(Time::ORIGIN)
    }

    /// Whether a reply to a command sent at `time` or later has shown another request in the way.
    fn has_seen_rival_since(&self, time: Time) -> bool {
        let denials = self.count(|vote| vote.is_denied() && vote.known_as_of() >= time);
        denials > 0 || self.scan().is_some_and(|scan| scan.is_full(self.listed()))
    }

    /// The failure of a request whose time limit has ended although nothing was in its way. The
    /// limit was too short, or the caller did not poll, so the silent nodes are not to blame.
    pub(super) fn out_of_time(&self, tally: &Tally) -> CallFailure {
        // If a quorum agrees and the request has still not succeeded, it needed one more round
        // trip. The error must not show those nodes as agreeing, or it would report a quorum.
        let is_between_rounds = tally.agreed >= self.quorum().size();

        let verdict = |node| {
            if let Some((_, cause)) = tally.failures.iter().find(|(failed, _)| *failed == node) {
                Verdict::Fails(cause.clone())
            } else if is_between_rounds || tally.open.contains(&node) {
                Verdict::Fails(Cause::TimeLimit)
            } else {
                Verdict::Agrees
            }
        };
        CallFailure::NoQuorum(self.tally(verdict))
    }

    /// The failure of a request that another request has blocked until its time limit.
    pub(super) fn timed_out(&self, limit: Limit, now: Time) -> ErrorKind {
        ErrorKind::TimedOut {
            position: self.position(),
            holder_ttl: self.blocked_for(now),
            waited: now.since(limit.since),
            is_foreign: self.is_foreign,
        }
    }

    /// The time left on whatever blocks the request, as the nodes last reported it.
    fn blocked_for(&self, now: Time) -> Option<Duration> {
        let times_left = self.votes.iter().filter_map(|vote| match vote.standing() {
            Standing::Waiting { blocked_until, .. } => Some(blocked_until.since(now)),
            _ => None,
        });

        // If less than a quorum has reported a time, the longest one is the best guess.
        let on_quorum = self.quorum().earliest(times_left.clone());
        on_quorum.or(times_left.max())
    }
}

//! A request that holds its lock: extending and confirming the lease (R7).

use std::time::Duration;

use super::{CallFailure, Cx, Hold, LeaseState, Phase, Polled, Request, Step, Tally, Verdict};
use crate::{
    error::{Cause, ErrorKind, LeaseLost},
    proto::{
        quorum::NodeIndex,
        time::Time,
        timing::whole_millis_up,
        vote::{Standing, Vote},
    },
};

impl Request {
    /// Whether a quorum has confirmed the lease in `round` or later. Failed nodes are retried until
    /// `gives_up`.
    pub(crate) fn poll_confirm(&self, round: u32, gives_up: Time, cx: Cx<'_>) -> Polled<()> {
        let lease_end = self.poll_timeout(cx).unwrap_or(Time::NEVER);
        Step::Ready(match (self.ended(), self.verdict(round, cx)) {
            (Some(_), _) => Err(ErrorKind::Lost(self.loss().unwrap_or(LeaseLost::Released)).into()),
            (None, Some(Ok(()))) => Ok(()),
            (None, Some(Err(_))) if cx.now < gives_up => {
                return Step::Until(gives_up.min(lease_end));
            }
            (None, Some(Err(tally))) => Err(CallFailure::NoQuorum(tally)),
            (None, None) => return Step::Until(lease_end),
        })
    }

    /// Gives the lease to a guard, whose options apply from `now` on. Returns false if the request
    /// is not the holder.
    pub(crate) fn hold(&mut self, hold: Hold, now: Time) -> bool {
        let Phase::Held(lease) = &mut self.phase else {
            return false;
        };
        (lease.has_guard, lease.renews) = (true, hold.auto_extend);
        self.taken_until = now.plus(hold.min_hold);
        lease.keep_until = lease
            .keep_until
            .max(now.plus(lease.ttl))
            .max(self.taken_until);
        lease.max_hold_end = hold.max_hold.map(|duration| now.plus(duration));
        true
    }

    /// Makes the lease last at least `ttl` from now (R7). Returns the round to pass to
    /// [`poll_confirm`](Self::poll_confirm).
    pub(crate) fn extend(&mut self, ttl: Duration, now: Time) -> u32 {
        if let Phase::Held(lease) = &mut self.phase {
            lease.ttl = ttl.max(self.ttl);
            lease.keep_until = lease.keep_until.max(now.plus(ttl));
        }
        self.ask_all()
    }

    /// Makes the votes last for `min_hold`, but unlike [`hold`](Self::hold) lets a release remove
    /// them (S10). Returns the round to pass to [`poll_confirm`](Self::poll_confirm).
    pub(crate) fn prepare_hold(&mut self, min_hold: Duration, now: Time) -> u32 {
        if let Phase::Held(lease) = &mut self.phase {
            lease.keep_until = lease.keep_until.max(now.plus(min_hold));
        }
        self.ask_all()
    }

    /// The session over which a node has confirmed the lease in `round` or later.
    pub(crate) fn confirmed_over(&self, node: NodeIndex, round: u32, cx: Cx<'_>) -> Option<u64> {
        let (Phase::Held(lease), vote) = (&self.phase, &self.votes[node]) else {
            return None;
        };
        vote.backed_by()
            .filter(|_| confirmed_in(vote, lease, cx) >= Some(round))
    }

    pub(crate) fn set_auto_extend(&mut self, auto_extend: bool) {
        if let Phase::Held(lease) = &mut self.phase {
            lease.renews = auto_extend;
        }
    }

    /// Raises the fencing token. Once a quorum has confirmed the returned round, later leases get
    /// higher ones (R8, R9).
    pub(crate) fn raise_token(&mut self, token: u64) -> u32 {
        if let Phase::Held(lease) = &mut self.phase {
            lease.token = lease.token.max(token);
        }
        self.ask_all()
    }

    /// Queries all nodes again, and returns the new round.
    pub(crate) fn ask_all(&mut self) -> u32 {
        self.votes.iter_mut().for_each(Vote::ask_again);
        self.round = self.round.saturating_add(1);
        self.round
    }

    /// Ends a lease whose work may still be running, and leaves its votes to expire. A release
    /// would cut short the validity that the guard reported.
    pub(crate) fn let_expire(&mut self, why: LeaseLost, cx: Cx<'_>) {
        if matches!(self.phase, Phase::Held(_)) {
            self.lose(why, cx);
            let lease = self.votes.iter_mut().filter(|vote| !vote.is_denied());
            lease.for_each(|vote| vote.expires = Time::ORIGIN);
        }
    }

    /// How much longer the lease is valid; `None` unless the request is the holder.
    pub(crate) fn validity(&self, now: Time) -> Option<Duration> {
        let Phase::Held(lease) = &self.phase else {
            return None;
        };
        Some(self.lease_end(lease, now).since(now))
    }

    /// Whether a quorum has confirmed the lease in `round` or later; `None` while that is
    /// undecided.
    pub(super) fn verdict(&self, round: u32, cx: Cx<'_>) -> Option<Result<(), Tally>> {
        let Phase::Held(lease) = &self.phase else {
            return None;
        };
        let tally = self.tally(cx, |node, vote| match self.failure(node, cx) {
            _ if confirmed_in(vote, lease, cx) >= Some(round) => Verdict::Agrees,
            Some(error) => Verdict::Fails(error.clone()),
            None if vote.replied_round < round
                || self.due(node, cx).is_some_and(|due| due <= cx.now) =>
            {
                Verdict::Open
            }
            None if vote.is_open() && !matches!(vote.standing, Standing::Waiting { .. }) => {
                Verdict::Open
            }
            None => {
                let grace = cx.nodes.grace(node, cx.now).filter(|_| !vote.is_denied());
                Verdict::Fails(grace.unwrap_or(Cause::NoLease))
            }
        });
        if tally.agreed >= self.quorum().size() {
            return Some(Ok(()));
        }
        // Wait for the last replies even if no quorum is left, since they may show that the lease
        // is lost.
        let is_over = self.is_cut_off(cx) || tally.open.is_empty();
        is_over.then_some(Err(tally))
    }

    /// The latest round in which a quorum has confirmed the lease.
    pub(super) fn confirmed(&self, cx: Cx<'_>) -> Option<u32> {
        let Phase::Held(lease) = &self.phase else {
            return None;
        };
        self.quorum().reached(
            self.votes
                .iter()
                .filter_map(|vote| confirmed_in(vote, lease, cx)),
        )
    }

    pub(super) fn lease_end(&self, lease: &LeaseState, now: Time) -> Time {
        let until = self.valid_until(now).unwrap_or(now).min(lease.keep_until);
        lease.max_hold_end.map_or(until, |limit| until.min(limit))
    }
}

impl LeaseState {
    /// The ttl to request for a vote now (R7).
    pub(super) fn wanted(&self, cx: Cx<'_>) -> Duration {
        let renewal = if self.renews {
            self.ttl
        } else {
            Duration::ZERO
        };
        let wanted = self.keep_until.since(cx.now).max(renewal);
        let most = self
            .max_hold_end
            .map(|limit| cx.timing.ttl_for(limit.since(cx.now)));
        whole_millis_up(most.map_or(wanted, |most| wanted.min(most)))
    }
}

/// The round in which a node last confirmed a valid vote with a long enough ttl.
fn confirmed_in(vote: &Vote, lease: &LeaseState, cx: Cx<'_>) -> Option<u32> {
    let is_whole = matches!(vote.standing, Standing::Voted { ttl, .. } if ttl >= lease.wanted(cx));
    (is_whole && vote.has_counted && vote.validity(cx.now).is_some()).then_some(vote.replied_round)
}

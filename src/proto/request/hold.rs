//! A request that holds its lock: extending and confirming the lease (R7).
//!
//! A node's *vote* is the lock's key on that node, and the lease lasts while a quorum of votes is
//! valid. A *round* is one numbered query of all nodes. `verify` and `extend` begin a round and
//! wait for a quorum to confirm it, so that no older reply can pass for their answer.

use std::time::Duration;

use super::{CallFailure, Cx, Hold, Keeper, LeaseState, Polled, Request, Step, Tally, Verdict};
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
    /// Polls a call such as `verify` or `extend`, which is ready once a quorum has confirmed the
    /// lease in `round` or later. Failed nodes are retried until `gives_up_at`.
    pub(crate) fn poll_confirm(&self, round: u32, gives_up_at: Time, cx: Cx<'_>) -> Polled<()> {
        if self.ended().is_some() {
            let why = self.loss().unwrap_or(LeaseLost::Released);
            return Step::fail(ErrorKind::Lost(why));
        }

        // The caller must notice the end of the lease even if the driver does not run (S3).
        let lease_end = self.poll_timeout(cx).unwrap_or(Time::NEVER);
        match self.verdict(round, cx) {
            Some(Ok(())) => Step::Ready(Ok(())),
            Some(Err(tally)) if gives_up_at <= cx.now => Step::fail(CallFailure::NoQuorum(tally)),
            Some(Err(_)) => Step::Until(gives_up_at.min(lease_end)),
            None => Step::Until(lease_end),
        }
    }

    /// Gives the lease to a guard, whose options apply from `now` on. Returns false if the request
    /// is not the holder.
    pub(crate) fn hold(&mut self, hold: Hold, now: Time) -> bool {
        let Some(lease) = self.lease_mut() else {
            return false;
        };

        lease.keeper = Keeper::Guard;
        lease.auto_extend = hold.auto_extend;
        lease.max_hold_end = hold.max_hold.map(|max_hold| now.plus(max_hold));

        // Even without renewals, the nodes must keep the key for a full ttl from now. They must
        // keep it for the `min_hold` too, in case this process dies.
        lease.keep_for(lease.ttl.max(hold.min_hold), now);

        // From now on, a release leaves the lock taken for the rest of the `min_hold`.
        self.taken_until = (!hold.min_hold.is_zero()).then(|| now.plus(hold.min_hold));
        true
    }

    /// Makes the lease last at least `ttl` from now (R7). Returns the round to pass to
    /// [`poll_confirm`](Self::poll_confirm).
    pub(crate) fn extend(&mut self, ttl: Duration, now: Time) -> u32 {
        let own_ttl = self.ttl;
        if let Some(lease) = self.lease_mut() {
            lease.ttl = ttl.max(own_ttl);
            lease.keep_for(ttl, now);
        }
        self.ask_all()
    }

    /// Notes that the call has all its names, and only has to store its `min_hold`.
    pub(crate) fn become_winner(&mut self) {
        if let Some(lease) = self.lease_mut() {
            lease.keeper = Keeper::Winner;
        }
    }

    /// Makes the votes last for `min_hold`, but unlike [`hold`](Self::hold) lets a release remove
    /// them (S10). Returns the round to pass to [`poll_confirm`](Self::poll_confirm).
    pub(crate) fn prepare_hold(&mut self, min_hold: Duration, now: Time) -> u32 {
        if let Some(lease) = self.lease_mut() {
            lease.keep_for(min_hold, now);
        }
        self.ask_all()
    }

    /// Raises the fencing token. Once a quorum has confirmed the returned round, later leases get
    /// higher ones (R8, R9).
    pub(crate) fn raise_token(&mut self, token: u64) -> u32 {
        if let Some(lease) = self.lease_mut() {
            lease.token = lease.token.max(token);
        }
        self.ask_all()
    }

    pub(crate) fn set_auto_extend(&mut self, auto_extend: bool) {
        if let Some(lease) = self.lease_mut() {
            lease.auto_extend = auto_extend;
        }
    }

    /// Ends a lease whose work may still be running, as after a revocation or a shutdown, and
    /// leaves its votes to expire. A release would let the next holder in before the time that the
    /// guard has promised to that work.
    pub(crate) fn let_expire(&mut self, why: LeaseLost, cx: Cx<'_>) {
        if self.lease().is_none() {
            return;
        }
        self.lose(why, cx);

        // A node without the vote has at most a place in its queue, and releasing that is harmless.
        // But a release would also end the validity of a vote that the node has only forgotten.
        for vote in &mut self.votes {
            if !vote.is_denied() || vote.is_valid(cx.now) {
                vote.abandon();
            }
        }
    }

    /// How much longer the lease is valid; `None` unless the request is the holder.
    pub(crate) fn validity(&self, now: Time) -> Option<Duration> {
        let lease = self.lease()?;
        Some(self.lease_end(lease, now).since(now))
    }

    /// When the lease ends unless it is renewed.
    pub(super) fn lease_end(&self, lease: &LeaseState, now: Time) -> Time {
        let valid_until = self.valid_until(now).unwrap_or(now);
        let max_hold_end = lease.max_hold_end.unwrap_or(Time::NEVER);
        valid_until.min(lease.keep_until).min(max_hold_end)
    }

    /// The session over which a node has confirmed the lease in `round` or later.
    pub(crate) fn confirmed_over(&self, node: NodeIndex, round: u32, cx: Cx<'_>) -> Option<u64> {
        let vote = &self.votes[node];
        if self.lease()?.confirmed_in(vote, cx)? < round {
            return None;
        }
        vote.backed_by()
    }

    /// The latest round in which a quorum has confirmed the lease.
    pub(super) fn confirmed_round(&self, cx: Cx<'_>) -> Option<u32> {
        let lease = self.lease()?;
        let rounds = self
            .votes
            .iter()
            .filter_map(|vote| lease.confirmed_in(vote, cx));
        self.quorum().reached(rounds)
    }

    /// Whether a quorum has confirmed the lease in `round` or later; `None` while that is
    /// undecided.
    pub(super) fn verdict(&self, round: u32, cx: Cx<'_>) -> Option<Result<(), Tally>> {
        let lease = self.lease()?;
        let tally = self.tally(|node| self.confirmation(lease, node, round, cx));
        if tally.agreed >= self.quorum().size() {
            return Some(Ok(()));
        }

        // Wait for the last replies even if they cannot make a quorum, since they may show that the
        // lease is lost.
        if tally.open.is_empty() || self.is_cut_off(cx) {
            return Some(Err(tally));
        }
        None
    }

    /// Whether a node has confirmed the lease in `round` or later, and if not, why.
    fn confirmation(&self, lease: &LeaseState, node: NodeIndex, round: u32, cx: Cx<'_>) -> Verdict {
        let vote = &self.votes[node];
        if lease.confirmed_in(vote, cx) >= Some(round) {
            return Verdict::Agrees;
        }
        if let Some(cause) = self.failure(node, cx) {
            return Verdict::Fails(cause.clone());
        }

        // The node may still confirm if a command is due or in flight. But a holder that queues for
        // this node's vote polls it all the time, and waiting for those replies might never end.
        let has_replied = vote.call().replied_round() >= round;
        let is_command_due = self.due(node, cx).is_some_and(|due| due <= cx.now);
        let is_reply_expected = vote.call().is_open() && !vote.is_waiting();
        if !has_replied || is_command_due || is_reply_expected {
            return Verdict::Open;
        }

        // Either the node lacks the vote, or its vote does not count.
        match cx.nodes.grace(node, cx.now) {
            Some(grace) if !vote.is_denied() => Verdict::Fails(grace),
            _ => Verdict::Fails(Cause::NoLease),
        }
    }
}

impl LeaseState {
    /// Makes the nodes keep the lease for at least `duration` from `now`.
    pub(super) fn keep_for(&mut self, duration: Duration, now: Time) {
        self.keep_until = self.keep_until.max(now.plus(duration));
    }

    /// The ttl to request for a vote now: the whole ttl while the lease is renewed automatically,
    /// and otherwise only the time that was already promised, so that the lease runs out (R7).
    pub(super) fn wanted_ttl(&self, cx: Cx<'_>) -> Duration {
        let mut ttl = self.keep_until.since(cx.now);
        if self.auto_extend {
            ttl = ttl.max(self.ttl);
        }

        // A longer vote would block the next waiter after `max_hold` has ended the lease.
        if let Some(max_hold_end) = self.max_hold_end {
            ttl = ttl.min(cx.timing.ttl_for(max_hold_end.since(cx.now)));
        }

        whole_millis_up(ttl)
    }

    /// The round in which a node last confirmed a valid vote with a long enough ttl.
    fn confirmed_in(&self, vote: &Vote, cx: Cx<'_>) -> Option<u32> {
        let Standing::Voted { ttl, .. } = *vote.standing() else {
            return None;
        };
        let counts = vote.has_counted() && vote.is_valid(cx.now);
        (counts && ttl >= self.wanted_ttl(cx)).then_some(vote.call().replied_round())
    }
}

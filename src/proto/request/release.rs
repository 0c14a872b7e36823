//! The end of a request, and the release of its votes and places (C1, C3).
//!
//! A *vote* is the lock's key on one node, and a *place* is an entry in that node's queue. A
//! *successor* is the primary that takes over in a failover, and may lack the latest releases.

use std::{sync::Arc, time::Duration};

use super::{CallFailure, Cx, End, LeaseState, Phase, Polled, Request, Step, Tally, Verdict};
use crate::{
    error::{Cause, ErrorKind, LeaseLost},
    proto::{
        event::EventKind,
        id::HolderId,
        nodes::TermInfo,
        quorum::NodeIndex,
        resource::Resource,
        time::Time,
        vote::{Removed, Standing, Vote},
    },
};

/// What is left of a finished request, so that its release can be repeated on a successor (R16).
#[derive(Debug)]
pub(crate) struct Release {
    resource: Arc<Resource>,
    id: HolderId,
    /// The end of the request's `min_hold`, which a repeat must not erase.
    taken_until: Option<Time>,
    /// When the request was made.
    made_at: Time,
    removed: Removed,
}

impl Release {
    /// Whether a successor of the primary of `term` may still have what this release has removed.
    pub(crate) fn may_be_needed(&self, term: TermInfo, now: Time) -> bool {
        if self.removed.expires <= now {
            return false;
        }

        // A replica that went away after the request was made may have the vote, but no release.
        let may_be_on_lost_replica = term.replica_lost >= self.made_at;
        let is_replicated = self.removed.at < term.replicated;
        may_be_on_lost_replica || !is_replicated
    }

    /// An ended request that sends this release to `node` again.
    pub(crate) fn repeat(self, node: NodeIndex, cx: Cx<'_>) -> Request {
        let ttl = self.id.period();
        let mut request = Request::new(self.resource, self.id, ttl, false, cx);
        request.phase = Phase::Ended {
            end: End::Done,
            at: cx.now,
        };
        request.taken_until = self.taken_until;
        request.votes[node].assume_remains_until(self.removed.expires);
        request
    }
}

impl Request {
    /// Ends the request if it has not ended yet. From then on it sends only releases.
    pub(crate) fn end(&mut self, end: End, cx: Cx<'_>) {
        if self.ended().is_some() {
            return;
        }

        if let Some(event) = self.end_event(end, cx) {
            self.events.push(event);
        }
        self.phase = Phase::Ended { end, at: cx.now };
        self.hint = None;

        // The release must not wait for the rate limiter. Otherwise the client's next request could
        // overtake it, and a `try_lock` right after a drop would find the lock taken (R1).
        for vote in &mut self.votes {
            vote.call_mut().reset_pace();
        }
    }

    /// Ends the request, unless a guard has its lease.
    pub(crate) fn withdraw(&mut self, end: End, cx: Cx<'_>) {
        if self.is_winner() && end == End::ShutDown {
            self.events.push(EventKind::HoldNotStored);
        }
        if !self.has_guard() {
            self.end(end, cx);
        }
    }

    pub(super) fn lose(&mut self, why: LeaseLost, cx: Cx<'_>) {
        self.end(End::Lost(why), cx);
    }

    /// The event for this end of the request; `None` if it has neither held the lock nor queued.
    fn end_event(&self, end: End, cx: Cx<'_>) -> Option<EventKind> {
        let Some(lease) = self.lease() else {
            return Some(EventKind::Left {
                position: self.progress.position()?,
                wait: cx.now.since(self.made_at),
            });
        };

        Some(match end {
            End::Lost(why) => self.loss_event(lease, why, cx),
            _ => EventKind::Released {
                token: lease.token,
                held: cx.now.since(lease.since),
            },
        })
    }

    /// The event for a lost lease, with the evidence that an operator needs.
    fn loss_event(&self, lease: &LeaseState, why: LeaseLost, cx: Cx<'_>) -> EventKind {
        // `overdue` is how late the client has noticed the expiry, as after a stall of the process.
        // Asking as of the earliest time includes the votes that have run out by now.
        let overdue = match self.valid_until(Time::ORIGIN) {
            Some(expired_at) if why == LeaseLost::Expired => cx.now.since(expired_at),
            _ => Duration::ZERO,
        };

        let mut faults = Vec::new();
        for node in cx.nodes.indices() {
            if let Some(cause) = self.failure(node, cx) {
                faults.push((node, cause.clone()));
            } else if self.votes[node].is_denied() {
                faults.push((node, Cause::NoLease));
            } else if let Some(grace) = cx.nodes.grace(node, cx.now) {
                faults.push((node, grace));
            }
        }

        let held = cx.now.since(lease.since);
        EventKind::Lost {
            token: lease.token,
            held,
            why,
            overdue,
            faults,
        }
    }

    /// Reports that a release has found the lease gone.
    pub(crate) fn note_unnoticed_loss(&mut self, token: u64) {
        self.events.push(EventKind::LostUnnoticed { token });
    }

    /// Ends the request, and reports whether a quorum has confirmed the release. The result is
    /// false if too many nodes no longer had the lease.
    pub(crate) fn poll_release(&mut self, cx: Cx<'_>) -> Polled<bool> {
        self.end(End::Done, cx);
        if let Some(why) = self.loss() {
            return Step::fail(ErrorKind::Lost(why));
        }

        match self.release_outcome(cx) {
            Some(outcome) => Step::Ready(outcome.map_err(CallFailure::NoQuorum)),
            None => Step::Until(self.poll_timeout(cx).unwrap_or(Time::NEVER)),
        }
    }

    /// The outcome of an ended request's release: `Ok(true)` if a quorum has confirmed it, and
    /// `Ok(false)` if so many nodes had nothing to release that the lease must have been lost. An
    /// error means that too many nodes are failing, and `None` that more replies are needed.
    pub(super) fn release_outcome(&self, cx: Cx<'_>) -> Option<Result<bool, Tally>> {
        let quorum = self.quorum();

        let missing =
            self.count(|vote| matches!(vote.standing(), Standing::Released { was_missing: true }));
        if !quorum.possible_without(missing) {
            return Some(Ok(false));
        }

        let tally = self.release_tally(cx);
        if !quorum.possible_without(tally.failures.len()) {
            return Some(Err(tally));
        }

        // The nodes that have yet to reply could still show that the lease was missing.
        let is_certain = quorum.possible_without(missing + tally.open.len());
        (is_certain && tally.agreed >= quorum.size()).then_some(Ok(true))
    }

    fn release_tally(&self, cx: Cx<'_>) -> Tally {
        self.tally(|node| self.release_verdict(node, cx))
    }

    /// Whether a node is rid of the request, and if not, why.
    fn release_verdict(&self, node: NodeIndex, cx: Cx<'_>) -> Verdict {
        let vote = &self.votes[node];
        if vote.is_released() {
            return Verdict::Agrees;
        }
        if let Err(cause) = cx.nodes.session(node) {
            return Verdict::Fails(cause.clone());
        }
        if !vote.may_remain(cx.now) {
            return Verdict::Agrees;
        }

        // The failure of an earlier command says nothing about the release.
        match vote.call().failure() {
            Some(cause) if vote.is_releasing() => Verdict::Fails(cause.clone()),
            _ => Verdict::Open,
        }
    }

    /// Whether the request has ended and blocks nobody: a quorum has confirmed the release, or
    /// everything has expired.
    pub(crate) fn blocks_nobody(&self, cx: Cx<'_>) -> bool {
        if self.ended().is_none() {
            return false;
        }
        self.is_finished(cx.now) || self.release_tally(cx).agreed >= self.quorum().size()
    }

    /// Whether the request has ended, and has nothing left on any node.
    pub(crate) fn is_finished(&self, now: Time) -> bool {
        self.ended().is_some() && !self.votes.iter().any(|vote| vote.may_remain(now))
    }

    /// Whether a node may still have a vote or a place of the request.
    pub(crate) fn may_be_on(&self, node: NodeIndex, now: Time) -> bool {
        self.votes[node].may_remain(now)
    }

    /// Until when any node may have a vote or a place of the request.
    pub(super) fn remains_until(&self) -> Option<Time> {
        self.votes.iter().filter_map(Vote::remains_until).max()
    }

    /// Whether the request has ended, but its release to a node has to wait for an open call. A
    /// failing node does not delay new requests (R1).
    pub(crate) fn release_waits(&self, node: NodeIndex) -> bool {
        let vote = &self.votes[node];
        let awaits_other_reply = vote.call().is_open() && !vote.is_releasing();
        self.ended().is_some() && awaits_other_reply && vote.call().failure().is_none()
    }

    /// The release that a node has confirmed, which the driver keeps in order to repeat it after a
    /// failover. A successor that missed it would keep the lock taken (R16). `None` if there is no
    /// such release, or the vote would have expired by now anyway.
    pub(crate) fn confirmed_release(&self, node: NodeIndex, now: Time) -> Option<Release> {
        let removed = self.votes[node].removed()?;
        if removed.expires <= now {
            return None;
        }

        Some(Release {
            resource: self.resource.clone(),
            id: self.id.clone(),
            taken_until: self.taken_until,
            made_at: self.made_at,
            removed,
        })
    }

    /// The node has a new primary, which may lack the request's release (R16).
    pub(crate) fn handle_new_term(&mut self, node: NodeIndex) {
        self.votes[node].undo_release();
    }
}

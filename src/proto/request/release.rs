//! The end of a request, and the release of its votes and places (C1, C3).

use std::sync::Arc;

use super::{CallFailure, Cx, End, Phase, Polled, Request, Step, Tally, Verdict};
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
    taken_until: Time,
    /// When the request was made.
    made: Time,
    removed: Removed,
}

impl Release {
    /// Whether a successor of the primary of `term` may still have what this release has removed.
    pub(crate) fn may_be_needed(&self, term: TermInfo, now: Time) -> bool {
        let is_replicated = self.removed.at < term.replicated && term.replica_lost < self.made;
        now < self.removed.expires && !is_replicated
    }

    /// An ended request that sends this release to `node` again.
    pub(crate) fn repeat(self, node: NodeIndex, cx: Cx<'_>) -> Request {
        let ttl = self.id.period();
        let mut request = Request::new(self.resource, self.id, ttl, false, cx);
        request.phase = Phase::Ended(End::Done);
        request.taken_until = self.taken_until;
        request.votes[node].expires = self.removed.expires;
        request
    }
}

impl Request {
    /// The release that a node has confirmed, unless the vote would have expired by now anyway.
    pub(crate) fn confirmed_release(&self, node: NodeIndex, now: Time) -> Option<Release> {
        let removed = self.votes[node]
            .removed()
            .filter(|removed| now < removed.expires)?;
        Some(Release {
            resource: self.resource.clone(),
            id: self.id.clone(),
            taken_until: self.taken_until,
            made: self.made,
            removed,
        })
    }

    /// The node has a new primary, which may lack the request's release (R16).
    pub(crate) fn handle_new_term(&mut self, node: NodeIndex) {
        self.votes[node].undo_release();
    }

    /// Whether a node may still have a vote or a place of the request.
    pub(crate) fn may_be_on(&self, node: NodeIndex, now: Time) -> bool {
        now < self.votes[node].expires
    }

    /// Ends the request, and reports whether a quorum has confirmed the release. The result is
    /// false if too many nodes no longer had the lease.
    pub(crate) fn poll_release(&mut self, cx: Cx<'_>) -> Polled<bool> {
        self.end(End::Done, cx);
        match (self.loss(), self.release_outcome(cx)) {
            (Some(why), _) => Step::Ready(Err(ErrorKind::Lost(why).into())),
            (None, Some(outcome)) => Step::Ready(outcome.map_err(CallFailure::NoQuorum)),
            (None, None) => Step::Until(self.poll_timeout(cx).unwrap_or(Time::NEVER)),
        }
    }

    /// Ends the request if it has not ended yet. From then on it sends only releases.
    pub(crate) fn end(&mut self, end: End, cx: Cx<'_>) {
        let (now, position) = (cx.now, self.position);
        let event = match (&self.phase, end) {
            (Phase::Ended(_), _) => return,
            (Phase::Held(lease), End::Lost(why)) => {
                let fault = |node: NodeIndex| {
                    let denial = self.votes[node].is_denied().then_some(Cause::NoLease);
                    let pause = cx
                        .nodes
                        .session(node)
                        .ok()
                        .and_then(|_| cx.nodes.grace(node, now));
                    Some((node, self.failure(node, cx).cloned().or(denial).or(pause)?))
                };
                // This includes the votes that have run out.
                let ended = self
                    .valid_until(Time::ORIGIN)
                    .filter(|_| why == LeaseLost::Expired);
                Some(EventKind::Lost {
                    token: lease.token,
                    held: now.since(lease.since),
                    why,
                    overdue: now.since(ended.unwrap_or(now)),
                    faults: cx.nodes.indices().filter_map(fault).collect(),
                })
            }
            (Phase::Held(lease), _) => Some(EventKind::Released {
                token: lease.token,
                held: now.since(lease.since),
            }),
            _ => position.map(|position| EventKind::Left {
                position,
                wait: now.since(self.made),
            }),
        };
        self.events.extend(event);
        (self.phase, self.hint, self.moved) = (Phase::Ended(end), None, now);
        // The client's next request must not overtake the release (R1).
        self.votes.iter_mut().for_each(Vote::reset_pace);
    }

    /// Ends the request, unless a guard has its lease.
    pub(crate) fn withdraw(&mut self, end: End, cx: Cx<'_>) {
        if !self.has_guard() {
            self.end(end, cx);
        }
    }

    /// Reports that a release has found the lease gone.
    pub(crate) fn note_unnoticed_loss(&mut self, token: u64) {
        self.events.push(EventKind::LostUnnoticed { token });
    }

    /// Whether the request has ended and blocks nobody: a quorum has confirmed the release, or
    /// everything has expired.
    pub(crate) fn blocks_nobody(&self, cx: Cx<'_>) -> bool {
        self.is_finished(cx.now)
            || self.ended().is_some() && self.release_tally(cx).agreed >= self.quorum().size()
    }

    /// Whether the request has ended, and has nothing left on any node.
    pub(crate) fn is_finished(&self, now: Time) -> bool {
        self.ended().is_some() && self.expires() <= now
    }

    pub(super) fn lose(&mut self, why: LeaseLost, cx: Cx<'_>) {
        self.end(End::Lost(why), cx);
    }

    /// The outcome of an ended request's release; `None` while it is undecided.
    pub(super) fn release_outcome(&self, cx: Cx<'_>) -> Option<Result<bool, Tally>> {
        let (tally, quorum) = (self.release_tally(cx), self.quorum());
        let missing = self.count(|vote| vote.standing == Standing::Released { was_missing: true });
        if !quorum.possible_without(missing) {
            return Some(Ok(false));
        }
        if !quorum.possible_without(tally.failures.len()) {
            return Some(Err(tally));
        }
        let is_certain = quorum.possible_without(missing + tally.open.len());
        (tally.agreed >= quorum.size() && is_certain).then_some(Ok(true))
    }

    fn release_tally(&self, cx: Cx<'_>) -> Tally {
        self.tally(cx, |node, vote| {
            match (cx.nodes.session(node), &vote.failure) {
                _ if vote.is_released() => Verdict::Agrees,
                (Err(error), _) => Verdict::Fails(error.clone()),
                _ if vote.expires <= cx.now => Verdict::Agrees,
                (_, Some(error)) if vote.is_releasing() => Verdict::Fails(error.clone()),
                _ => Verdict::Open,
            }
        })
    }

    pub(super) fn expires(&self) -> Time {
        self.votes
            .iter()
            .map(|vote| vote.expires)
            .max()
            .unwrap_or(Time::ORIGIN)
    }
}

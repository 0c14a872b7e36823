//! From votes to a guard: when a quorum has voted, when the lease can be handed out, and with which fencing token.

use crate::{
    quorum::Majority,
    request::{Cx, End, HoldOptions, Phase, Renewal, Request, node_state::NodeState},
    time::Time,
};

/// The result of trying to take the lease.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Taken {
    Lease(Majority),
    /// The lease is not ready. A parked request rejoins the line.
    NotYet,
    Ended(End),
}

impl Request {
    /// Advances a request that has no grant yet, based on the answers so far.
    pub(super) fn evaluate(&mut self, cx: Cx<'_>) {
        let now = cx.now;
        if !matches!(self.phase, Phase::Asking | Phase::NoRoom | Phase::Waiting) {
            return;
        }
        if self.majority(cx).is_some() {
            self.phase = Phase::Granted { since: now };
            self.news.moved |= self.position != 0;
            self.position = 0;
            return;
        }
        if self.is_outranked() {
            self.give_back();
            return;
        }
        if matches!(self.phase, Phase::Waiting) && self.hears_too_late(now) {
            self.rejoin_line(now);
            return;
        }
        if matches!(self.phase, Phase::Asking) && self.is_asking() && self.waits_for_grace(cx) {
            // The pending answers may still bring votes that count.
            return;
        }
        if self.number.is_none() {
            self.agree(now);
        }
        self.hurry();
        self.shorten_votes(now);
        self.give_back_without_room();
        self.end_attempt(cx);
    }

    /// Whether the round trip is too long for the ttl: a quorum has voted, but some votes expired before the others
    /// arrived, and the pending answers cannot make up for them.
    fn hears_too_late(&self, now: Time) -> bool {
        let alive = |node: &NodeState| node.vote().is_some_and(|vote| vote.until > now);
        let brief = |node: &NodeState| node.vote().is_some_and(|vote| vote.brief) && !alive(node);
        let voted = self.nodes.iter().filter(|node| brief(node) || alive(node));
        let out = self.nodes.iter().filter(|node| brief(node) || node.failure.is_some());
        let over = !self.is_asking() || !self.quorum.possible_without(out.count());
        over && voted.count() >= self.quorum.size() && self.majority_of(now, |_| true).is_none()
    }

    /// Turns a grant into a lease with a guard.
    pub(crate) fn take(&mut self, cx: Cx<'_>, hold: HoldOptions) -> Taken {
        let taken = self.begin_lease(cx, hold.renewal);
        if let Taken::Lease(_) = taken {
            self.hand_out(hold, cx.now);
        }
        taken
    }

    /// Begins the lease if it has been granted and is still valid.
    pub(super) fn begin_lease(&mut self, cx: Cx<'_>, renewal: Renewal) -> Taken {
        let now = cx.now;
        let majority = match self.phase {
            Phase::Ended(end) => return Taken::Ended(end),
            Phase::Parked => {
                self.come_back(now);
                return Taken::NotYet;
            }
            Phase::Granted { since } => match self.majority(cx) {
                Some(majority) if !self.can_skip_fencing(majority, renewal, cx) => {
                    self.fence(majority, since, cx);
                    return Taken::NotYet;
                }
                majority => majority,
            },
            // The ticker keeps these votes fresh while the grant lasts. The token is not written again for a late
            // caller: the grant would start anew each time, and callers that are always late would block all others
            // (C4).
            Phase::Fencing { done: true, token, .. } => self
                .fenced_majority(token, cx)
                .filter(|majority| self.lasts(*majority, Renewal::EveryThird, now)),
            _ => return Taken::NotYet,
        };
        match majority {
            Some(majority) => {
                self.hold(majority, now);
                Taken::Lease(majority)
            }
            None => {
                self.rejoin_line(now);
                Taken::NotYet
            }
        }
    }

    /// Whether these votes can be handed out without fencing. The counters must agree, and must not be below a token
    /// from an earlier server run. The votes must leave time for a renewal, or have the full ttl if renewal is off.
    fn can_skip_fencing(&self, majority: Majority, renewal: Renewal, cx: Cx<'_>) -> bool {
        let now = cx.now;
        let fit = |node: &&NodeState| {
            node.stands(now) && (renewal != Renewal::Off || node.has_full_ttl())
        };
        majority.agreed()
            && majority.token() >= self.least_token(cx)
            && self.nodes.iter().filter(fit).count() >= self.quorum.size()
            && self.lasts(majority, renewal, now)
            && self.votes_coincide(cx, |_| true)
    }

    /// Whether the votes last long enough: for one renewal to be answered, or, without renewal, for the full validity
    /// less the time of one answer.
    fn lasts(&self, majority: Majority, renewal: Renewal, now: Time) -> bool {
        let config = &self.config;
        let (left, answer) = (majority.until().since(now), config.timeout(self.ttl));
        match renewal {
            Renewal::Off => left + answer >= config.validity(self.ttl),
            _ => left >= answer,
        }
    }

    /// Starts writing the fencing token and the full ttl to the nodes.
    fn fence(&mut self, majority: Majority, since: Time, cx: Cx<'_>) {
        self.trace(if majority.agreed() {
            "the votes are short or in doubt, extending before the guard is out"
        } else {
            "counters differ, writing the fencing token"
        });
        let token = majority.token().max(self.least_token(cx));
        let done = false;
        self.phase = Phase::Fencing { since, token, done };
        for node in &mut self.nodes {
            // Earlier failures do not count against this round.
            node.failure = None;
        }
        self.mark_all_due();
    }

    /// Handles a node's answer during fencing.
    pub(super) fn on_fenced(&mut self, cx: Cx<'_>) {
        let Phase::Fencing { since, token, done: false } = self.phase else {
            return;
        };
        // Another request may have had the vote in the meantime, so the token must rise to that node's counter.
        let fenced = |node: &NodeState| node.vote()?.fenced();
        let highest = self.nodes.iter().filter_map(fenced).max();
        let token = token.max(highest.unwrap_or(0));
        let done = self.fenced_majority(token, cx).is_some();
        // The turn starts when fencing is done, because the caller could not take the lease earlier.
        let since = if done { cx.now } else { since };
        self.phase = Phase::Fencing { since, token, done };
        if done {
            self.stand_by_token(token);
            self.news.wake = true;
        }
    }

    /// The lowest safe fencing token, given what the voting nodes may have forgotten (S2).
    fn least_token(&self, cx: Cx<'_>) -> u64 {
        let voted = |node: &&NodeState| node.vote().is_some() && self.may_vote(node, cx);
        let voted = self.nodes.iter().filter(voted);
        let least = voted.map(|node| cx.servers.least_token(node.up_since));
        least.max().unwrap_or(0)
    }

    /// The majority among the nodes that have both the vote and the token. Later votes do not count, because their
    /// counters would raise the token after it was written (S2).
    fn fenced_majority(&self, token: u64, cx: Cx<'_>) -> Option<Majority> {
        let is_fenced = |node: &NodeState| {
            node.vote().and_then(|vote| vote.fenced()) == Some(token) && self.may_vote(node, cx)
        };
        self.majority_of(cx.now, is_fenced).filter(|_| self.votes_coincide(cx, is_fenced))
    }

    /// Whether fencing has failed: no command is in flight, and the votes have expired or too many nodes have failed or
    /// lost the vote. Retrying could go on forever if the round trip is too long for the ttl.
    pub(super) fn is_fencing_over(&self, cx: Cx<'_>) -> bool {
        let out = |node: &&NodeState| node.is_gone() || node.failure.is_some();
        let out = self.nodes.iter().filter(out).count();
        let over = !self.quorum.possible_without(out) || self.majority(cx).is_none();
        over && !self.nodes.iter().any(NodeState::is_asked)
    }

    /// Ensures that later requests queue behind this one (F1), and returns whether the caller can stop waiting. If the
    /// grant came before a quorum recorded the ticket, a quorum must have the token instead.
    pub(crate) fn secure_place(&mut self, cx: Cx<'_>) -> bool {
        let now = cx.now;
        match self.phase {
            Phase::Granted { since } => match self.majority(cx) {
                Some(majority) if majority.agreed() => {
                    self.stand_by_token(majority.token());
                    return true;
                }
                Some(majority) => self.fence(majority, since, cx),
                None => self.rejoin_line(now),
            },
            Phase::Fencing { done: false, .. } => {}
            // The votes keep expiring too early, or too few nodes answer. That may never change, so do not wait (L1).
            Phase::Parked if self.rests_until.is_some() => return true,
            // The caller was not polled in time. Rejoin the line before returning a ticket.
            Phase::Parked if self.number.is_some() => self.come_back(now),
            _ => return self.is_enqueue_over(),
        }
        false
    }

    /// Caps the ticket number at `token`, which a quorum's counters have reached; otherwise later arrivals could
    /// overtake this request. A lower number is kept, since other requests may have queued in between.
    pub(super) fn stand_by_token(&mut self, token: u64) {
        self.number = Some(self.number.map_or(token, |number| number.min(token)));
    }
}

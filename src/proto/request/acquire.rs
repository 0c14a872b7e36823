//! When a request gets the lock, and with which token (R9, R10, R11).
//!
//! A node's *vote* is the lock's key on that node, and a quorum of valid votes is a *grant*. Each
//! node has a *counter*, which supplies the fencing tokens and the *tickets* that order the queue.
//! A node that has just restarted or failed over is in its *grace*: it may have forgotten a holder,
//! so its new votes do not count yet. A *try* is a request that ends if the lock is taken.

use super::{
    Aside, CallFailure, Cx, End, Hold, Keeper, LeaseState, Limit, Phase, Polled, Request, Step,
    Tally, Verdict,
};
use crate::{
    error::ErrorKind,
    proto::{
        event::EventKind,
        quorum::NodeIndex,
        time::Time,
        vote::{Standing, Vote},
    },
};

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
        // The caller is polling again, so a request that had passed its turn on rejoins the queue.
        self.rejoin_if_unpolled(cx.now);
        if let Some(token) = self.take(hold, cx) {
            return Step::Ready(Ok(token));
        }

        match self.ended() {
            Some(End::NotFree) => return Step::fail(self.timed_out(limit, cx.now)),
            // Only a shutdown ends a waiter in another way while its caller still polls it.
            Some(_) => return Step::fail(ErrorKind::ShutDown),
            None => {}
        }

        let gives_up_at = self.gives_up_at(limit, cx);
        let is_out_of_time = gives_up_at <= cx.now;
        let obstacles = self.tally(|node| self.verdict_of(node, cx));
        if self.is_hopeless(&obstacles, is_out_of_time, cx) {
            return Step::fail(CallFailure::NoQuorum(obstacles));
        }
        if !is_out_of_time {
            return Step::Until(gives_up_at);
        }

        // `TimedOut` needs evidence of another request: an outage must not pass for a busy lock. A
        // try then blames the silent nodes, whereas a waiter blames its own time limit.
        if limit.was_blocked || self.was_blocked(cx) {
            Step::fail(self.timed_out(limit, cx.now))
        } else if self.is_try {
            Step::fail(CallFailure::NoQuorum(obstacles))
        } else {
            Step::fail(self.out_of_time(&obstacles))
        }
    }

    /// Whether so many nodes have failed, and are not worth waiting for, that no quorum is left.
    fn is_hopeless(&self, obstacles: &Tally, is_out_of_time: bool, cx: Cx<'_>) -> bool {
        let mut given_up = 0;
        for (node, cause) in &obstacles.failures {
            // A try waits only for a connection that is expected back at once.
            let can_wait = !is_out_of_time && (!self.is_try || self.may_reconnect(*node, cx));
            if cause.is_lasting() || !can_wait {
                given_up += 1;
            }
        }
        !self.quorum().possible_without(given_up)
    }

    /// Whether a node can help to grant this request, and if not, why. The verdicts decide whether
    /// waiting is hopeless, and which nodes an error names.
    fn verdict_of(&self, node: NodeIndex, cx: Cx<'_>) -> Verdict {
        if let Some(cause) = self.failure(node, cx) {
            return Verdict::Fails(cause.clone());
        }
        if let Some(grace) = cx.nodes.grace(node, cx.now)
            && self.is_held_up_by_grace(node, cx)
        {
            return Verdict::Fails(grace);
        }

        match self.votes[node].standing() {
            // One more command must raise the node's counter to the ticket or the token (R9).
            Standing::Voted { counter, .. } if *counter < self.floor(cx.now) => Verdict::Open,
            // A node that has queued the request, or let it go, works as it should.
            Standing::Voted { .. } | Standing::Waiting { .. } | Standing::Released { .. } => {
                Verdict::Agrees
            }
            // The reply to the next command will tell.
            _ => Verdict::Open,
        }
    }

    /// Whether a node that is in its grace keeps the request from being granted. Only then may an
    /// error blame the grace.
    fn is_held_up_by_grace(&self, node: NodeIndex, cx: Cx<'_>) -> bool {
        let vote = &self.votes[node];
        match vote.standing() {
            // A vote that was first cast during the grace is not valid.
            Standing::Voted { .. } => !vote.is_valid(cx.now),
            // While a quorum is in its grace, the request ahead cannot have the lock either.
            Standing::Waiting { .. } => cx.nodes.is_paused(cx.now),
            // The request has left the queue for a while, and has asked for no vote.
            Standing::Released { .. } => false,
            // A try fails as soon as too many nodes do, so it waits for the node's next reply
            // before it blames the grace.
            _ => !self.is_try,
        }
    }

    /// Polls the public `enqueue`, which is ready once a quorum has recorded the ticket: from then
    /// on, no later request can get ahead. Fails if `queue_length` waiters or more are ahead, or
    /// too few nodes reply (R10).
    pub(crate) fn poll_enqueue(
        &mut self,
        limit: Limit,
        queue_length: u64,
        cx: Cx<'_>,
    ) -> Polled<()> {
        self.rejoin_if_unpolled(cx.now);
        if self.ended().is_some() {
            return Step::fail(ErrorKind::ShutDown);
        }
        let gives_up_at = self.gives_up_at(limit, cx);

        // Once a quorum has recorded the ticket, failures and the time limit no longer matter.
        if let Some(waiting) = self.recorded() {
            if waiting >= queue_length {
                return Step::fail(ErrorKind::QueueFull { waiting });
            }
            return Step::Ready(Ok(()));
        }

        // A failed node may recover, so the call gives up on it only if the failure is permanent,
        // such as a wrong password, or if there is no time to wait.
        let is_out_of_time = gives_up_at <= cx.now;
        let can_wait = !limit.is_no_wait && !is_out_of_time;
        let tally = self.tally(|node| self.recording(node, cx));
        let given_up = tally
            .failures
            .iter()
            .filter(|(_, cause)| cause.is_lasting() || !can_wait);
        if !self.quorum().possible_without(given_up.count()) {
            return Step::fail(CallFailure::NoQuorum(tally));
        }

        if is_out_of_time {
            return Step::fail(self.out_of_time(&tally));
        }
        Step::Until(gives_up_at)
    }

    /// Once a quorum has recorded the ticket, how many waiters that quorum shows ahead of it (F1,
    /// R10).
    pub(crate) fn recorded(&self) -> Option<u64> {
        let recorded = self.votes.iter().filter(|vote| self.is_recorded(vote));
        self.quorum().reached(recorded.filter_map(Vote::ahead))
    }

    /// Whether a node does its part to record the ticket, and if not, why. That takes two steps:
    /// each node proposes a number, and then stores the one that the request has chosen.
    fn recording(&self, node: NodeIndex, cx: Cx<'_>) -> Verdict {
        if let Some(cause) = self.failure(node, cx) {
            return Verdict::Fails(cause.clone());
        }

        // Until the request has chosen its ticket, a node can do no more than to propose one. An
        // error must not blame that node for the silence of the others.
        let vote = &self.votes[node];
        let has_proposed = self.ticket.is_none() && vote.ahead().is_some();
        if has_proposed || self.is_recorded(vote) {
            Verdict::Agrees
        } else {
            Verdict::Open
        }
    }

    /// Whether a node will give every later request a higher ticket than ours.
    fn is_recorded(&self, vote: &Vote) -> bool {
        let Some(own_ticket) = self.ticket else {
            return false;
        };
        match *vote.standing() {
            Standing::Waiting { ticket, .. } => ticket == own_ticket,
            Standing::Voted { counter, .. } => counter >= own_ticket,
            _ => false,
        }
    }

    /// Makes the request poll as often as the first waiter does.
    pub(crate) fn follow(&mut self) {
        self.is_followed = true;
    }

    /// Notes that the client's earlier requests have all left the queue.
    pub(crate) fn become_foremost(&mut self) {
        self.is_foremost = true;
    }

    /// Returns the request to the queue with its old ticket, if it had passed its turn on because
    /// its caller was not polling (C4).
    fn rejoin_if_unpolled(&mut self, now: Time) {
        if matches!(self.phase, Phase::Aside(Aside::Unpolled)) {
            self.phase = Phase::WAITING;
            self.progress.restart(now);
        }
    }

    /// Makes the request the holder if it has a grant with enough validity left, and returns its
    /// token.
    ///
    /// `hold` has the options of the guard. It is `None` if the call needs more before it can make
    /// a guard, such as the other names of a `lock_all`. The lease is then renewed in the meantime.
    fn take(&mut self, hold: Option<Hold>, cx: Cx<'_>) -> Option<u64> {
        let token = self.fresh_grant(cx)?;
        let valid_until = self.valid_until(cx.now)?;
        debug_assert!(self.waits(), "only a waiter becomes the holder");

        self.phase = Phase::Held(Box::new(LeaseState {
            token,
            since: cx.now,
            ttl: self.ttl,
            auto_extend: true,
            keeper: Keeper::Call,
            keep_until: cx.now.plus(self.ttl),
            max_hold_end: None,
            doubted_round: None,
            renewed_until: valid_until,
        }));
        if let Some(hold) = hold {
            self.hold(hold, cx.now);
        }
        for vote in &mut self.votes {
            vote.stop_waiting();
        }

        let wait = cx.now.since(self.made_at);
        self.events.push(EventKind::Acquired { token, wait });
        Some(token)
    }

    /// The fencing token, if the request may become the holder: a quorum of its votes are valid and
    /// have the token (R9).
    pub(super) fn grant(&self, now: Time) -> Option<u64> {
        if !matches!(self.phase, Phase::Waiting { .. }) {
            return None;
        }
        let token = self.token(now)?;

        // After an outage, earlier waiters get until `resumes_at` to return to the queue. Going by
        // replies from before that time could overtake them (F2).
        if let Some(resumes_at) = self.progress.resumes_at()
            && self.known_as_of() < resumes_at
        {
            return None;
        }

        // For a semaphore on several nodes, more requests can have a quorum than there are permits.
        // The scan, which counts the other holders, must also have found room (S8).
        if self.needs_scan() && !self.scan()?.has_room(self.listed()) {
            return None;
        }
        Some(token)
    }

    /// Like `grant`, but only while half of the validity is left. A caller that was paused thus
    /// waits for the next replies, instead of getting a lease that is nearly over.
    pub(super) fn fresh_grant(&self, cx: Cx<'_>) -> Option<u64> {
        let token = self.grant(cx.now)?;
        let time_left = self.valid_until(cx.now)?.since(cx.now);
        (time_left >= cx.timing.least_validity(self.ttl)).then_some(token)
    }

    /// The lowest value that a quorum's counters have reached, and had not passed when their votes
    /// became valid (R9).
    ///
    /// Earlier leases then have lower tokens, and later ones get higher tokens, because any two
    /// quorums share a node.
    fn token(&self, now: Time) -> Option<u64> {
        let candidates = self.validities(now).map(|validity| validity.first_counter);
        candidates
            .filter(|token| self.has_quorum_for(*token, now))
            .min()
    }

    /// Whether the counters of a quorum have had the value `token` while their votes were valid.
    fn has_quorum_for(&self, token: u64, now: Time) -> bool {
        let witnesses = self
            .validities(now)
            .filter(|validity| validity.first_counter <= token && token <= validity.last_counter);
        witnesses.count() >= self.quorum().size()
    }

    /// The value to which every command raises the node's counter: the ticket or the token (R8).
    pub(super) fn floor(&self, now: Time) -> u64 {
        let token = match self.lease() {
            Some(lease) => Some(lease.token),
            None => self.token(now).or_else(|| self.token_to_agree_on(now)),
        };
        self.ticket.max(token).unwrap_or(0)
    }

    /// The token to propose to a quorum of votes that has no common one. It is the highest of their
    /// counters: any quorum can agree on that, whichever node fails meanwhile.
    fn token_to_agree_on(&self, now: Time) -> Option<u64> {
        self.valid_until(now)?;
        self.validities(now)
            .map(|validity| validity.first_counter)
            .max()
    }
}

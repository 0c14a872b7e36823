//! The caller's side of a request that has no guard yet.
//!
//! A pending lock owns its request until a guard takes it over. Dropping it ends the request, and the ticker releases
//! whatever the request had on the nodes (C1). The ticker also talks to the nodes and keeps the place in line alive.
//! The waiting future only checks for its turn, so it can be dropped and recreated (C2), or left unpolled (C4).

use std::{sync::Arc, time::Duration};

use crate::{
    acquire::policy::WaitPolicy,
    client::{Client, entry::Entry, notifier::WaitStep},
    error::{LockError, ReleaseError},
    guard::LockGuard,
    request::{Cx, End, HoldOptions, Phase, Request, Taken},
    resource::Resource,
    time::Time,
};

/// The shortest pause between two rounds, so that a retrying caller cannot starve other tasks.
pub(super) const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

/// A request that has no guard yet. Dropping it releases its votes and tickets.
#[derive(Debug)]
pub struct PendingLock {
    client: Arc<Client>,
    resource: Arc<Resource>,
    /// `None` once a guard owns the request.
    entry: Option<Entry>,
}

impl PendingLock {
    /// Asks the nodes for a vote or a ticket. If too few answer, makes up to `retry_count` attempts within `patience`.
    pub(crate) async fn enter(
        client: &Arc<Client>,
        request: Request,
        patience: WaitPolicy,
    ) -> Result<Self, LockError> {
        let pending = Self {
            client: client.clone(),
            resource: request.resource().clone(),
            entry: Some(Entry::new(&client.requests, request)),
        };
        pending.first_rounds(patience).await?;
        let refused = |request: &Request, cx: Cx<'_>| match request.phase() {
            Phase::Ended(End::ShutDown) => Some(LockError::ShutDown),
            _ => request.first_round_failed().then(|| client.nodes.no_quorum_error(request, cx)),
        };
        match pending.look(refused) {
            Some(error) => Err(error),
            None => Ok(pending),
        }
    }

    /// Repeats the first round, up to `retry_count` times, until enough nodes have answered.
    async fn first_rounds(&self, patience: WaitPolicy) -> Result<(), LockError> {
        let retry_count = self.client.nodes.config.retry_count;
        for round in 1..=retry_count {
            if round > 1 {
                self.change(|request, _| request.retry_first_round());
            }
            if !self.first_round(patience).await? {
                return Err(self.timeout_error());
            }
            if !self.look(|request, _| request.first_round_failed()) || round == retry_count {
                break;
            }
            self.change(|request, _| request.end_round());
            if self.pause(patience).await? {
                break;
            }
        }
        Ok(())
    }

    /// Waits for `retry_delay`. Returns true if a shutdown or a quorum of late answers decides the request first.
    async fn pause(&self, patience: WaitPolicy) -> Result<bool, LockError> {
        let nodes = &self.client.nodes;
        let deadline = match patience {
            WaitPolicy::Until(deadline) => Some(deadline),
            WaitPolicy::WhileMoving(_) => None,
        };
        let next = nodes.clock.now().plus(nodes.config.retry_delay.max(SHORTEST_PAUSE));
        let next = deadline.map_or(next, |deadline| deadline.min(next));
        let has_come =
            |request: &Request| !matches!(request.phase(), Phase::Asking | Phase::Parked);
        let has_come = self.wait_for(has_come, Some(next)).await?;
        if !has_come && deadline.is_some_and(|deadline| deadline <= nodes.clock.now()) {
            return Err(self.timeout_error());
        }
        Ok(has_come)
    }

    /// Waits until the round is decided. Returns false if `patience` runs out first.
    async fn first_round(&self, patience: WaitPolicy) -> Result<bool, LockError> {
        let has_verdict = |request: &Request| {
            !matches!(request.phase(), Phase::Asking) || request.first_round_failed()
        };
        let WaitPolicy::WhileMoving(span) = patience else {
            return self.wait_for(has_verdict, self.deadline(patience, Time::ORIGIN)).await;
        };
        let verdict = |request: &mut Request, _: Cx<'_>| has_verdict(request).then_some(());
        Ok(self.wait_while_ticker_runs(verdict, span).await?.is_some())
    }

    /// Waits until `change` returns `Some`, for as long as the ticker runs. Returns `None` if the ticker has not run
    /// for `span`.
    pub(super) async fn wait_while_ticker_runs<T>(
        &self,
        change: impl Fn(&mut Request, Cx<'_>) -> Option<T>,
        span: Option<Duration>,
    ) -> Result<Option<T>, LockError> {
        loop {
            let start = self.client.nodes.clock.now();
            let limit = span.map(|span| start.plus(span.max(SHORTEST_PAUSE)));
            let outcome = self.wait_until(&change, limit).await?;
            if outcome.is_some() || !self.client.requests.is_served_since(start) {
                return Ok(outcome);
            }
        }
    }

    pub(crate) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// How many waiters are ahead, as last reported by the nodes.
    pub(crate) fn position(&self) -> u64 {
        self.look(|request, _| request.position())
    }

    /// Whether the wait is over. Taking a grant may still need one more round.
    pub(crate) fn is_ready(&self) -> bool {
        let is_over = || self.is(|phase| matches!(phase, Phase::Ended(_)));
        self.has_turn() || is_over() || self.client.requests.stopped().is_some()
    }

    fn has_turn(&self) -> bool {
        self.is(|phase| matches!(phase, Phase::Granted { .. } | Phase::Fencing { .. }))
    }

    pub(crate) fn entry(&self) -> Option<&Entry> {
        self.entry.as_ref()
    }

    fn is(&self, phase: impl Fn(&Phase) -> bool) -> bool {
        self.look(|request, _| phase(request.phase()))
    }

    fn has_no_room(&self) -> bool {
        self.is(|phase| matches!(phase, Phase::NoRoom))
    }

    /// Builds the error for a full line. The waiter count comes from this client's first request outside the line,
    /// because only that request keeps polling.
    pub(crate) fn queue_full(&self) -> LockError {
        let requests = &self.client.requests;
        let first = requests.first_in_overflow(self.resource.name());
        let told = |key| requests.look(key, |request, _| request.reported_queue_length());
        let told = first.and_then(told).flatten();
        let (own, room) = self.look(|request, _| (request.reported_queue_length(), request.room()));
        let waiting = told.or(own).or(room).unwrap_or(0);
        LockError::QueueFull { waiting }
    }

    /// Waits until a quorum has recorded the agreed ticket number, or the fencing token that replaces it. Returns false
    /// if the line is full.
    pub(crate) async fn recorded(&self) -> Result<bool, LockError> {
        let nodes = &self.client.nodes;
        let secure = |request: &mut Request, cx: Cx<'_>| {
            let secured = request.secure_place(cx);
            secured.then(|| match request.phase() {
                Phase::Ended(end) => Err(ended(*end)),
                Phase::Waiting if !request.is_recorded() => Err(nodes.no_quorum_error(request, cx)),
                Phase::Parked => Err(nodes.no_quorum_error(request, cx)),
                phase => Ok(!matches!(phase, Phase::NoRoom)),
            })
        };
        let secured = self.wait_while_ticker_runs(secure, nodes.config.patience()).await?;
        secured.unwrap_or_else(|| Err(self.timeout_error()))
    }

    /// Waits for the turn; on success the guard owns the request.
    pub(crate) async fn wait(
        &mut self,
        patience: WaitPolicy,
        hold: HoldOptions,
    ) -> Result<LockGuard, LockError> {
        let taken = self.turn(patience, |request, cx| taken(request, cx, hold)).await?;
        self.guard(taken)
    }

    /// Waits until `take` returns `Some` or `patience` runs out.
    pub(super) async fn turn<T>(
        &self,
        patience: WaitPolicy,
        take: impl Fn(&mut Request, Cx<'_>) -> Option<T>,
    ) -> Result<T, LockError> {
        let since = self.client.nodes.clock.now();
        loop {
            let deadline = self.deadline(patience, since);
            match self.wait_until(&take, deadline).await? {
                Some(taken) => return Ok(taken),
                // The request may have moved forward meanwhile.
                None if self.deadline(patience, since) <= deadline => {
                    return Err(self.timeout_error());
                }
                None => {}
            }
        }
    }

    /// Takes the lease without waiting for anything but the nodes; `None` if the lock is not free.
    pub(crate) async fn take_at_once(
        &mut self,
        hold: HoldOptions,
    ) -> Result<Option<LockGuard>, LockError> {
        let taken = self.at_once(|request, cx| taken(request, cx, hold)).await?;
        taken.map(|taken| self.guard(taken)).transpose()
    }

    /// Waits for the outcome of a single attempt. Returns the result of `take`, or `None` if the lock is not free.
    pub(super) async fn at_once<T>(
        &self,
        take: impl Fn(&mut Request, Cx<'_>) -> Option<T>,
    ) -> Result<Option<T>, LockError> {
        let nodes = &self.client.nodes;
        let verdict = |request: &mut Request, cx: Cx<'_>| match request.phase() {
            Phase::Ended(End::NotFree) => Some(Ok(None)),
            Phase::Ended(End::Unanswered) => Some(Err(nodes.no_quorum_error(request, cx))),
            Phase::Asking if request.first_round_failed() => {
                Some(Err(nodes.no_quorum_error(request, cx)))
            }
            Phase::NoRoom | Phase::Waiting => None,
            _ => take(request, cx).map(|taken| Ok(Some(taken))),
        };
        let verdict = self.wait_while_ticker_runs(verdict, nodes.config.patience()).await?;
        verdict.unwrap_or_else(|| Err(self.timeout_error()))
    }

    pub(crate) async fn leave(mut self) -> Result<(), ReleaseError> {
        let Some(entry) = self.entry.take() else {
            return Ok(());
        };
        let tally = self.client.release(&entry).await?;
        self.client.confirmed(tally)
    }

    fn guard(&mut self, taken: Taken) -> Result<LockGuard, LockError> {
        match taken {
            Taken::Lease(majority) => self.guard_with(majority.token()),
            Taken::Ended(end) => Err(ended(end)),
            Taken::NotYet => Err(LockError::TicketSpent),
        }
    }

    /// Moves the request into a new guard.
    pub(super) fn guard_with(&mut self, token: u64) -> Result<LockGuard, LockError> {
        let entry = self.entry.take().ok_or(LockError::TicketSpent)?;
        Ok(LockGuard::new(self.client.clone(), self.resource.clone(), entry, token))
    }

    /// Waits until the predicate `is` holds. Returns false if `deadline` passes first.
    async fn wait_for(
        &self,
        is: impl Fn(&Request) -> bool,
        deadline: Option<Time>,
    ) -> Result<bool, LockError> {
        let becomes = |request: &mut Request, _: Cx<'_>| is(request).then_some(true);
        Ok(self.wait_until(becomes, deadline).await?.is_some())
    }

    /// Calls `change` each time the request may have changed, until it returns `Some`. Returns `None` if it has not
    /// done so by `deadline`.
    pub(super) async fn wait_until<T>(
        &self,
        change: impl Fn(&mut Request, Cx<'_>) -> Option<T>,
        deadline: Option<Time>,
    ) -> Result<Option<T>, LockError> {
        let Some(entry) = &self.entry else {
            return Err(LockError::TicketSpent);
        };
        let look = |request: &mut Request, cx: Cx<'_>| match (change(request, cx), deadline) {
            (Some(outcome), _) => WaitStep::Done(Some(outcome)),
            (None, Some(deadline)) if deadline <= cx.now => WaitStep::Done(None),
            (None, deadline) => WaitStep::Again(deadline),
        };
        let outcome = entry.wait(look).await.map_err(LockError::Stopped)?;
        match self.client.requests.stopped() {
            Some(cause) if outcome.is_none() => Err(LockError::Stopped(cause)),
            _ => Ok(outcome),
        }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Request, Cx<'_>)) {
        if let Some(entry) = &self.entry {
            entry.update(change);
        }
    }

    pub(super) fn look<T: Default>(&self, look: impl FnOnce(&Request, Cx<'_>) -> T) -> T {
        let entry = self.entry.as_ref();
        entry.map_or_else(T::default, |entry| entry.look(look))
    }

    /// The deadline of a caller that started waiting at `since`.
    fn deadline(&self, patience: WaitPolicy, since: Time) -> Option<Time> {
        match patience {
            // Allow one more round to take a lock that is already granted.
            WaitPolicy::Until(deadline) if self.has_turn() => {
                Some(deadline.max(since).plus(self.client.nodes.config.node_timeout))
            }
            WaitPolicy::Until(deadline) => Some(deadline),
            WaitPolicy::WhileMoving(None) => None,
            WaitPolicy::WhileMoving(Some(span)) => {
                // A zero span would busy-loop on a request that keeps moving forward.
                let span = span.max(SHORTEST_PAUSE);
                Some(self.look(|request, cx| request.progress(cx)).plus(span))
            }
        }
    }

    /// The error for a wait that ran out: `TimedOut`, unless too few nodes answer or may vote, or the line is full.
    pub(super) fn timeout_error(&self) -> LockError {
        let unanswered = |request: &Request, cx: Cx<'_>| {
            let grace = request.waits_for_grace(cx) && !request.is_answered(cx);
            let unanswered = request.is_cut_off() || request.is_unanswered(cx) || grace;
            unanswered.then(|| self.client.nodes.no_quorum_error(request, cx))
        };
        if let Some(error) = self.look(unanswered) {
            return error;
        }
        if self.has_no_room() {
            return self.queue_full();
        }
        let (position, holder_ttl) =
            self.look(|request, cx| (request.position(), request.holder_ttl(cx.now)));
        let waited = self.look(|request, cx| cx.now.since(request.made_at()));
        LockError::TimedOut { position, holder_ttl, waited }
    }
}

/// The error for a request that ended without a guard.
pub(super) fn ended(end: End) -> LockError {
    match end {
        End::ShutDown => LockError::ShutDown,
        End::Lost(why) => LockError::LeaseLost(why),
        End::Done | End::NotFree | End::Unanswered => LockError::TicketSpent,
    }
}

/// Takes the lease if it was granted. Returns `None` while the request is still waiting.
fn taken(request: &mut Request, cx: Cx<'_>, hold: HoldOptions) -> Option<Taken> {
    match request.take(cx, hold) {
        Taken::NotYet => None,
        taken => Some(taken),
    }
}

#[cfg(test)]
mod tests;

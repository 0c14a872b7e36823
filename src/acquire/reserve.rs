//! Reserved leases, which have no guard yet because the caller needs other locks as well.
//!
//! A reserved lease lasts only while the caller's future is polled (C4). Dropping the future releases the lease (C5).

use std::{
    future::{Future, poll_fn},
    pin::pin,
};

use futures::future::try_join_all;

use crate::{
    acquire::{
        options::LockOptions,
        pending::{PendingLock, SHORTEST_PAUSE, ended},
        policy::WaitPolicy,
    },
    client::notifier::WaitStep,
    error::{LeaseLost, LockError},
    guard::LockGuard,
    request::{Cx, Renewal, Request},
    resource::Ttl,
    time::Time,
};

impl PendingLock {
    /// Waits for the turn and reserves the lease, without creating a guard.
    pub(super) async fn reserve(&self, patience: WaitPolicy) -> Result<(), LockError> {
        let clock = self.client().nodes.clock;
        loop {
            // Wake up regularly, so that the request sees that its caller is still polled.
            let pause = self.look(|request, _| request.waiter_ttl() / 3).max(SHORTEST_PAUSE);
            tokio::select! {
                biased;
                turn = self.attended(self.turn(patience, reserved)) => return turn?,
                () = clock.sleep_until(clock.now().plus(pause)) => {}
            }
        }
    }

    /// Like `reserve`, but returns false at once if other requests are ahead. Keeps the place in line.
    pub(super) async fn reserve_if_first(&self) -> Result<bool, LockError> {
        let verdict = |request: &mut Request, cx: Cx<'_>| match reserved(request, cx) {
            None => request.is_behind().then_some(Ok(false)),
            Some(reserved) => Some(reserved.map(|()| true)),
        };
        let verdict =
            self.wait_while_ticker_runs(verdict, self.client().nodes.config.patience()).await?;
        verdict.unwrap_or_else(|| Err(self.timeout_error()))
    }

    /// Like `reserve`, for a single attempt with no place in line. Returns false if the lock is not free.
    pub(super) async fn reserve_at_once(&self) -> Result<bool, LockError> {
        Ok(self.at_once(reserved).await?.transpose()?.is_some())
    }

    /// Keeps a reserved lease alive, and completes when the lease is lost.
    pub(super) async fn kept(&self) -> Result<(), LockError> {
        let Some(entry) = self.entry() else {
            return Err(LockError::TicketSpent);
        };
        let look = |request: &mut Request, cx: Cx<'_>| match request.reserve(cx) {
            Ok(true) => WaitStep::Again(Some(cx.now.plus(request.waiter_ttl() / 3))),
            _ => WaitStep::Done(()),
        };
        self.attended(entry.wait(look)).await.map_err(LockError::Stopped)
    }

    /// Waits until the reserved lease has been extended to `ttl`.
    async fn make_whole(&self, ttl: Ttl, limit: Option<Time>) -> Result<(), ExtendFailure> {
        let Some(entry) = self.entry() else {
            return Err(ExtendFailure::Failed(LockError::TicketSpent));
        };
        let look = |request: &mut Request, cx: Cx<'_>| match request.reserve(cx) {
            Ok(true) if request.make_whole(ttl, cx.now) => WaitStep::Done(Awaited::Whole),
            Ok(true) if limit.is_some_and(|limit| limit <= cx.now) => {
                WaitStep::Done(Awaited::TimedOut)
            }
            Ok(true) => {
                let next = cx.now.plus(request.waiter_ttl() / 3);
                WaitStep::Again(Some(limit.map_or(next, |limit| next.min(limit))))
            }
            _ => WaitStep::Done(Awaited::Lost),
        };
        match self.attended(entry.wait(look)).await {
            Ok(Awaited::Whole) => Ok(()),
            Ok(Awaited::Lost) => Err(ExtendFailure::Lost),
            Ok(Awaited::TimedOut) => Err(ExtendFailure::Failed(self.timeout_error())),
            Err(stopped) => Err(ExtendFailure::Failed(LockError::Stopped(stopped))),
        }
    }

    /// Awaits `wait`, and records on each poll that the caller is still active (C4).
    async fn attended<T>(&self, wait: impl Future<Output = T>) -> T {
        let mut wait = pin!(wait);
        poll_fn(|cx| {
            self.change(|request, cx| request.attend(cx.now));
            wait.as_mut().poll(cx)
        })
        .await
    }

    /// Lets other requests go first until the next call to `reserve`.
    pub(super) fn stand_aside(&self) {
        self.change(|request, _| request.stand_aside());
    }

    /// Ends a request that is no longer needed. This does not count as giving up.
    pub(super) fn withdraw(&self) {
        self.change(|request, _| request.withdraw());
    }
}

/// The outcome of waiting for the full ttl.
enum Awaited {
    Whole,
    Lost,
    TimedOut,
}

/// Why a reserved lease was not extended to its full ttl.
enum ExtendFailure {
    Lost,
    Failed(LockError),
}

/// Reserves the lease if the request's turn has come.
fn reserved(request: &mut Request, cx: Cx<'_>) -> Option<Result<(), LockError>> {
    match request.reserve(cx) {
        Ok(reserved) => reserved.then_some(Ok(())),
        Err(end) => Some(Err(ended(end))),
    }
}

impl<W> LockOptions<W> {
    /// Turns the reserved leases of `locks` into guards. Returns `None` if a lease was lost in the meantime.
    pub(super) async fn hand_out(
        &self,
        locks: &mut [PendingLock],
        patience: WaitPolicy,
    ) -> Result<Option<Vec<LockGuard>>, LockError> {
        // Some leases may be old, and nothing will renew them, so extend them to the full ttl first.
        if self.hold.renewal == Renewal::Off {
            let (ttl, nodes) = (Ttl::new(self.ttl)?, &self.client.nodes);
            // The locks are already granted, so allow one more round.
            let (now, round) = (nodes.clock.now(), nodes.config.node_timeout);
            let limit = patience.limit(now).map(|limit| limit.max(now).plus(round));
            let whole = locks.iter().map(|pending| pending.make_whole(ttl, limit));
            match try_join_all(whole).await {
                Ok(_) => {}
                Err(ExtendFailure::Lost) => return Ok(None),
                Err(ExtendFailure::Failed(error)) => return Err(error),
            }
        }
        let is_reserved = |pending: &PendingLock| {
            let reserve = |request: &mut Request, cx: Cx<'_>| request.reserve(cx) == Ok(true);
            pending.entry().is_some_and(|entry| entry.update(reserve))
        };
        if !locks.iter().all(is_reserved) {
            return Ok(None);
        }
        let guard = |pending: &mut PendingLock| {
            let hand_out = |request: &mut Request, cx: Cx<'_>| request.hand_out(self.hold, cx.now);
            let token = pending.entry().and_then(|entry| entry.update(hand_out));
            // A missing token means that the lease was lost since the check above.
            pending.guard_with(token.ok_or(LockError::LeaseLost(LeaseLost::Expired))?)
        };
        locks.iter_mut().map(guard).collect::<Result<_, _>>().map(Some)
    }
}

//! The guard, which is the holder's handle on a lease.
//!
//! A guard owns the lease from the moment it was granted. Dropping it ends the request and leaves the release to the
//! driver: no waiting, no spawning, no panic (C3). While the guard lives, the driver renews the lease. When renewals
//! fail until the validity is over, or a quorum of the nodes says that it no longer has the lease, the lease is lost
//! and stays lost. The driver also runs manual extensions and checks; the future that waits for them has its own timer
//! (S3).

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use crate::{
    driver::{Entry, Step},
    error::{ExtendError, LeaseLost, ReleaseError},
    proto::{
        id::Kind,
        request::{Cx, End, Hold, Release, Request},
        time::Time,
        timing::valid_ttl,
    },
};

/// A held lock. It is extended in the background until it is dropped or released.
///
/// No method takes `&mut self`, so a guard can be shared, and it can be moved to another task. Dropping the guard
/// releases the lock in the background; [`release`](Self::release) waits for the nodes to confirm.
///
/// A guard is a lease, not a mutex: if the process stops for longer than the ttl, the nodes give the lock to the next
/// in line. The guard knows this from its own clock before any node gives the lock away: check
/// [`is_held`](Self::is_held) or watch [`lost`](Self::lost). No check can stop a pause between the check and a write;
/// that is what the [`fencing_token`](Self::fencing_token) is for.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let guard = redlock.lock("invoice:42", Duration::from_secs(10)).await?;
/// tokio::select! {
///     () = work(guard.fencing_token()) => {}
///     why = guard.lost() => return Err(why.into()),
/// }
/// guard.release().await?;
/// # async fn work(_: u64) {}
/// # Ok(())
/// # }
/// ```
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    /// The request. Dropping it releases the lock.
    entry: Entry,
    token: u64,
}

impl LockGuard {
    pub(crate) fn new(entry: Entry, token: u64) -> Self {
        Self { entry, token }
    }

    /// Applies the options of a lease, from now on.
    pub(crate) fn hold(&self, hold: Hold) {
        self.entry.update(|request, cx| request.hold(hold, cx.now));
    }

    /// The name that is locked, as it was given.
    pub fn resource(&self) -> &str {
        self.entry.name()
    }

    /// Whether this is a [shared](crate::LockRequest::shared) lease, which other readers may hold as well.
    pub fn is_shared(&self) -> bool {
        self.entry.look(|request, _| request.id().kind() == Kind::Shared)
    }

    /// A number that rises with every lease of the resource, below 2^53.
    ///
    /// Send the token with every write, and have the store refuse a write whose token is below one that it has seen.
    /// Then a holder that was paused past its lease can do no harm. If a write depends on what was read under the lock,
    /// send the token with the read, too, and have the store remember it; otherwise a late write gets in between the
    /// next holder's read and write. The tokens of a resource keep rising when nodes crash or are wiped, but they are
    /// not consecutive.
    ///
    /// The tokens of [shared](crate::LockRequest::shared) leases have no order among themselves. So a store should
    /// refuse a reader only if its token is below that of a writer.
    pub fn fencing_token(&self) -> u64 {
        self.token
    }

    /// How much longer the lease can be trusted if nothing extends it; zero once it is lost.
    ///
    /// This reads only the local clock. It is never more than `restart_grace`, unless that is zero.
    pub fn validity(&self) -> Duration {
        self.entry.look(|request, cx| request.validity(cx.now)).unwrap_or_default()
    }

    /// Whether the lease can still be trusted.
    ///
    /// This reads only the local clock, and turns false before any node may give the lock away. It does not detect data
    /// that the nodes lost since the last extension; [`is_valid`](Self::is_valid) does.
    pub fn is_held(&self) -> bool {
        !self.validity().is_zero()
    }

    /// Asks the nodes whether a quorum of them still has the lease.
    ///
    /// A node that is down does not make the lease invalid, as long as a quorum of the others has it. Returns false
    /// if the validity is over, whatever the nodes say.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the question is an ordinary renewal, made early.
    ///
    /// # Errors
    ///
    /// [`ExtendError::NoQuorum`] if too few nodes answered; [`ExtendError::Stopped`] if the client's runtime has ended.
    pub async fn is_valid(&self) -> Result<bool, ExtendError> {
        match self.confirm(|request, _| request.ask_all()).await {
            Err(ExtendError::Lost(_)) => Ok(false),
            verdict => verdict.map(|()| true),
        }
    }

    /// Makes the lease last at least `ttl` from now. Later renewals ask for `ttl` or for the lock's own ttl, whichever
    /// is longer.
    ///
    /// This never shortens the lease, and never extends it beyond a `max_hold`. `ttl` is taken in whole milliseconds.
    /// To have the lease renewed with a ttl that is shorter than the lock's, call
    /// [`stop_auto_extend`](Self::stop_auto_extend) and [`start_auto_extend`](Self::start_auto_extend).
    /// The lease can be trusted for `ttl` less the drift (`clock_drift_factor` of it plus two milliseconds), and for
    /// at most `restart_grace` at a time.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped after its first poll, the extension is still carried out in the background, on all
    /// nodes. Call again to learn the outcome.
    ///
    /// # Errors
    ///
    /// [`ExtendError::Lost`] if the lease had ended, or a quorum no longer has it: it does not come back.
    /// [`ExtendError::NoQuorum`] if too few nodes answered; the lease lives on for what it has left.
    /// [`ExtendError::Stopped`] if the client's runtime has ended. [`ExtendError::Argument`] if `ttl` is not valid;
    /// then nothing is sent.
    pub async fn extend(&self, ttl: Duration) -> Result<(), ExtendError> {
        let ttl = valid_ttl(ttl)?;
        self.confirm(|request, cx| request.extend(ttl, cx.now)).await
    }

    /// Extends the lease to `ttl` in the background, now and then at intervals of `every`.
    ///
    /// This is for a guard that was locked without [`auto_extend`](crate::LockRequest::auto_extend), or whose extension
    /// was stopped. If the interval is above a third of `ttl`, there is time for fewer than two tries. The shortest
    /// interval is 10 ms.
    ///
    /// # Errors
    ///
    /// [`ExtendError::AutoExtendRunning`] if the guard is being extended already, as in Python.
    /// [`ExtendError::Lost`] if the lease had ended. [`ExtendError::Stopped`] if the client's runtime has ended.
    /// [`ExtendError::Argument`] if `ttl` is not valid, or if `every` is zero or above two thirds of the validity of
    /// `ttl`, as a renewal might not be answered in time.
    pub fn start_auto_extend(&self, every: Duration, ttl: Duration) -> Result<(), ExtendError> {
        let (ttl, table) = (valid_ttl(ttl)?, self.entry.table());
        let every = table.settings.interval(every, ttl)?;
        if let Some(cause) = table.stopped() {
            return Err(ExtendError::Stopped(cause));
        }
        match self.entry.update(|request, _| (request.start_renewing(every, ttl), lost(request))) {
            (_, Some(why)) => Err(ExtendError::Lost(why)),
            (false, None) => Err(ExtendError::AutoExtendRunning),
            (true, None) => Ok(()),
        }
    }

    /// Stops extending the lease in the background. The lease then runs out unless you extend it by hand.
    ///
    /// Does nothing if the guard is not being extended. An [`extend`](Self::extend) that has begun is still carried
    /// out on all nodes.
    pub fn stop_auto_extend(&self) {
        self.entry.update(|request, _| request.stop_renewing());
    }

    /// Completes with the reason when the lease is lost.
    ///
    /// The future owns what it needs: it can be moved into a child task, or kept in a struct beside the guard. It uses
    /// a timer of the runtime that polls it, so it completes in time even if the client's own runtime is blocked or has
    /// ended. If the guard is released or dropped while it has its lease, the future completes with
    /// [`LeaseLost::Released`]. So the child tasks of a cancelled handler stop, too.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a lost lease stays lost, so a new future gives the same answer, and so does this one if it is
    /// polled again.
    ///
    /// # Panics
    ///
    /// The future panics if it has to wait outside a Tokio runtime with time enabled, as `tokio::time::sleep` does.
    pub fn lost(&self) -> Lost {
        Lost::new(self.entry.watch().lost())
    }

    /// Releases the lock, and waits until a quorum of the nodes has confirmed.
    ///
    /// The release itself hands the lock to the next in line. On nodes that fail or are slow, the release goes on in
    /// the background, until each has confirmed or the lease has run out there. A node gets the release once the
    /// request's last command to it has been answered, or can no longer run.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the release goes on in the background.
    ///
    /// # Errors
    ///
    /// [`ReleaseError::Lost`] if the lease had ended before: the work may have overlapped another
    /// holder's. [`ReleaseError::Unconfirmed`] if no quorum answered. [`ReleaseError::Stopped`] if the client's
    /// runtime has ended: then the lease runs out by itself.
    pub async fn release(self) -> Result<(), ReleaseError> {
        if !release(&self.entry).await? {
            self.entry.update(|request, _| request.note_unnoticed_loss(self.token));
            return Err(ReleaseError::Lost(LeaseLost::QuorumLost));
        }
        Ok(())
    }

    /// Begins a round with `ask`, and waits until a quorum has confirmed the lease in it.
    async fn confirm(
        &self,
        ask: impl FnOnce(&mut Request, Cx<'_>) -> u32,
    ) -> Result<(), ExtendError> {
        let round = self.entry.update(ask);
        let look = |request: &mut Request, cx: Cx<'_>| {
            Step::Ready(match (lost(request), request.verdict(round, cx)) {
                (Some(why), _) => Err(ExtendError::Lost(why)),
                (None, Some(Ok(()))) => Ok(()),
                // The nodes of a client that has stopped are not to blame.
                (None, Some(Err(tally))) if self.entry.table().stopped().is_none() => {
                    Err(ExtendError::NoQuorum(self.entry.table().no_quorum(tally)))
                }
                (None, _) => return Step::Until(request.timer(cx).unwrap_or(Time::NEVER)),
            })
        };
        self.entry.wait(look).await.map_err(ExtendError::Stopped)?
    }
}

/// Ends a request, and waits until the outcome of its release is certain. Returns false if too many nodes had nothing
/// to release. The release continues if this future is dropped.
pub(crate) async fn release(entry: &Entry) -> Result<bool, ReleaseError> {
    let look = |request: &mut Request, cx: Cx<'_>| {
        request.end(End::Done, cx);
        Step::Ready(match (lost(request), request.release_outcome(cx)) {
            (Some(why), _) => Err(ReleaseError::Lost(why)),
            (None, Some(Release::Confirmed)) => Ok(true),
            (None, Some(Release::Missing)) => Ok(false),
            (None, Some(Release::Unconfirmed(tally))) if entry.table().stopped().is_none() => {
                Err(ReleaseError::Unconfirmed(entry.table().no_quorum(tally)))
            }
            (None, _) => return Step::Until(request.timer(cx).unwrap_or(Time::NEVER)),
        })
    };
    entry.wait(look).await.map_err(ReleaseError::Stopped)?
}

fn lost(request: &Request) -> Option<LeaseLost> {
    match request.ended()? {
        End::Lost(why) => Some(why),
        End::Done | End::NotFree | End::ShutDown => None,
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("resource", &self.resource())
            .field("fencing_token", &self.token)
            .field("validity", &self.validity())
            .finish()
    }
}

/// Completes when a lease is lost; see [`LockGuard::lost`].
#[must_use = "futures do nothing unless polled"]
pub struct Lost {
    future: Pin<Box<dyn Future<Output = LeaseLost> + Send + Sync>>,
    /// The result, cached for later polls.
    why: Option<LeaseLost>,
}

impl Lost {
    pub(crate) fn new(lost: impl Future<Output = LeaseLost> + Send + Sync + 'static) -> Self {
        Self { future: Box::pin(lost), why: None }
    }
}

impl Future for Lost {
    type Output = LeaseLost;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<LeaseLost> {
        let why = match self.why {
            Some(why) => why,
            None => ready!(self.future.as_mut().poll(cx)),
        };
        self.why = Some(why);
        Poll::Ready(why)
    }
}

impl fmt::Debug for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lost")
    }
}

/// One or more permits of a [`Semaphore`](crate::Semaphore), extended in the background until dropped or released.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let vendor = redlock.semaphore("vendor", 3);
/// let permit = vendor.acquire(Duration::from_secs(10)).await?;
/// assert_eq!(permit.permits(), 1);
/// permit.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the permit is given back when it is dropped"]
pub struct Permit {
    pub(crate) guard: LockGuard,
}

impl Permit {
    /// How many permits this is; see [`Semaphore::acquire_many`](crate::Semaphore::acquire_many).
    pub fn permits(&self) -> u32 {
        self.guard.entry.look(|request, _| request.id().kind().permits()).unwrap_or(1)
    }

    /// A number above the tokens of all permits that were granted before this one was asked for.
    ///
    /// Several permits are valid at once, so a store must not reject a write because its token is lower than another.
    pub fn fencing_token(&self) -> u64 {
        self.guard.fencing_token()
    }

    /// How much longer the permit can be trusted if nothing extends it; see [`LockGuard::validity`].
    pub fn validity(&self) -> Duration {
        self.guard.validity()
    }

    /// Whether the permit can still be trusted. This checks the local clock and contacts no node; see
    /// [`LockGuard::is_held`].
    pub fn is_held(&self) -> bool {
        self.guard.is_held()
    }

    /// Makes the permit last at least `ttl` from now; see [`LockGuard::extend`].
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped after its first poll, the extension is still carried out in the background.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::extend`].
    pub async fn extend(&self, ttl: Duration) -> Result<(), ExtendError> {
        self.guard.extend(ttl).await
    }

    /// Completes with the reason when the permit is lost; see [`LockGuard::lost`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a lost permit stays lost.
    pub fn lost(&self) -> Lost {
        self.guard.lost()
    }

    /// Gives the permit back, and waits until a quorum of the nodes has confirmed.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the release goes on in the background.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::release`].
    pub async fn release(self) -> Result<(), ReleaseError> {
        self.guard.release().await
    }
}

//! The guard, which owns a lease, and [`Lease`], which only watches it.
//!
//! A guard has one request for each of its names. Dropping it ends them and leaves the release to
//! the driver: no waiting, no spawning, no panic (C3). While the guard lives, the driver renews the
//! lease. When renewals fail until the validity is over, or a quorum of the nodes says that it no
//! longer has the lease, the lease is lost and stays lost. The driver also runs manual extensions
//! and checks; the future that waits for them has its own timer (S3).

use std::{
    fmt,
    future::pending,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use smallvec::SmallVec;

use crate::{
    driver::{Entry, Watch},
    error::{Error, ErrorKind, LeaseLost},
    proto::{
        request::{AT_ONCE, Request},
        time::Time,
        timing::valid_ttl,
    },
};

tokio::task_local! {
    /// Set while work runs under a lease.
    static UNDER_LEASE: ();
}

/// Whether the caller is work that runs under a lease. A shutdown still serves its requests, so
/// that it can finish.
pub(crate) fn is_under_lease() -> bool {
    UNDER_LEASE.try_with(|()| ()).is_ok()
}

/// A held lock, several locks, or permits of a semaphore. The lease is extended in the background
/// until the guard is dropped or released.
///
/// No method takes `&mut self`, so a guard can be shared, and it can be moved to another task.
/// Dropping the guard releases the lock in the background; [`release`](Self::release) waits for the
/// nodes to confirm. A guard of several names acts on all of them. It is lost as soon as one of
/// them is, and then renews none.
///
/// A guard is a lease, not a mutex: if the process stops for longer than the ttl, the nodes give
/// the lock to the next waiter. The guard knows this from its own clock before any node gives the
/// lock away, and [`run`](Self::run) and [`while_held`](Self::while_held) stop your work then. No
/// check can stop a pause between the check and a write; that is what the
/// [`fencing_token`](Self::fencing_token) is for.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let guard = redlock.lock("invoice:42", Duration::from_secs(10)).await?;
/// guard.while_held(send_invoice(guard.fencing_token())).await??;
/// guard.release().await?;
/// # async fn send_invoice(_: u64) -> std::io::Result<()> { Ok(()) }
/// # Ok(())
/// # }
/// ```
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    /// One request for each name, in the order of the names. Dropping them releases the locks.
    entries: SmallVec<[Entry; 1]>,
    lease: Lease,
}

impl LockGuard {
    pub(crate) fn new(entries: impl IntoIterator<Item = Entry>, token: u64) -> Self {
        let entries: SmallVec<_> = entries.into_iter().collect();
        let watches = entries.iter().map(Entry::watch).collect();
        Self {
            entries,
            lease: Lease { watches, token },
        }
    }

    /// The name that is locked, as it was given. For several names, this is the first in sorted
    /// order.
    pub fn name(&self) -> &str {
        self.entries.first().map_or("", Entry::name)
    }

    /// A number that rises with every lease of the name, below 2^53. A guard of several names has
    /// one token, which is valid for each of them.
    ///
    /// Send the token with every write, and have the store refuse a write whose token is below one
    /// that it has seen. Then a holder that was paused past its lease can do no harm. If a write
    /// depends on what was read under the lock, send the token with the read, too, and have the
    /// store remember it; otherwise a late write gets in between the next holder's read and write.
    /// Tokens keep rising across restarts and failovers, under the
    /// [assumptions](crate::docs::guarantees#assumptions), but they are not consecutive.
    ///
    /// In a Lua script, store the token as the string that you passed in, and use `tonumber` only to
    /// compare it. `tostring` and `cjson.encode` round its 16 digits to 14.
    ///
    /// [Readers](crate::LockRequest::shared) hold a lock together, so a store should refuse a
    /// reader only if its token is below that of a writer. The same goes for permits: a store must
    /// not refuse one for its lower token.
    pub fn fencing_token(&self) -> u64 {
        self.lease.token
    }

    /// Whether the lease is still valid.
    ///
    /// This reads only the local clock, and turns false before any node may give the lock away. It
    /// does not detect data that the nodes lost since the last extension; [`verify`](Self::verify)
    /// does.
    #[must_use = "this only reports a lost lease, and stops no work"]
    pub fn is_held(&self) -> bool {
        self.lease.is_held()
    }

    /// How much longer the lease stays valid if nothing extends it; zero once it is lost.
    ///
    /// This reads only the local clock. It is never more than `restart_grace`, unless that is zero.
    /// With a longer ttl, it is therefore less than the time for which the lock stays taken.
    #[doc(alias = "validity")]
    pub fn remaining(&self) -> Duration {
        self.lease.remaining()
    }

    /// Completes with the reason when the lease is lost.
    ///
    /// The future owns what it needs, so it can be moved into another task. It uses a timer of the
    /// runtime that polls it, so it completes in time even if the client's own runtime is blocked
    /// or has ended. If the guard is released or dropped first, the future completes with
    /// [`LeaseLost::Released`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a lost lease stays lost, so a new future returns the same reason, and so does
    /// this one if it is polled again.
    ///
    /// # Panics
    ///
    /// The future panics if it has to wait outside a Tokio runtime with time enabled, as
    /// `tokio::time::sleep` does.
    pub fn lost(&self) -> WaitForLoss {
        self.lease.lost()
    }

    /// A handle that watches this lease but does not keep it, for other tasks and threads.
    #[must_use = "a `Lease` only watches the lock; the guard keeps it"]
    pub fn lease(&self) -> Lease {
        self.lease.clone()
    }

    /// Runs `work`, stops it when the lease is lost, and releases the lock. This is
    /// [`LockRequest::run`](crate::LockRequest::run) for a guard that you already have.
    ///
    /// After a loss, the work's destructors can run while the next holder has the lock.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work` and releases the lock in the background. Anything that
    /// `work` has spawned or sent goes on without the lock, so a handler needs
    /// [a task that keeps the guard](crate::docs::recipes#work-begins-and-ends-inside-run).
    ///
    /// Even finished work's value can be lost, because this future keeps it while awaiting the
    /// release. To avoid that in `select!`, race only the request, and call `guard.run` in its
    /// branch. The other branches then have to wait.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lease ended before the work did.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// match redlock.try_lock("cache", Duration::from_secs(10)).await {
    ///     Ok(guard) => guard.run(|lease| refresh(lease.fencing_token())).await??,
    ///     Err(error) if error.is_busy() => println!("another instance is refreshing it"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # async fn refresh(_: u64) -> std::io::Result<()> { Ok(()) }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<F: Future>(self, work: impl FnOnce(Lease) -> F) -> Result<F::Output, Error> {
        let lease = self.lease();
        let value = self.while_held(async { work(lease).await }).await?;

        // The work is done whatever the release finds. A loss is logged, and the clean-up goes on.
        let _ = self.release().await;
        Ok(value)
    }

    /// Runs `work`, and drops it at its next await when the lease is lost. The lock is not
    /// released.
    ///
    /// Use this for several steps under one guard, or to get both the work's value and the outcome
    /// of the [`release`](Self::release). Tasks that `work` has spawned are not stopped; give them
    /// a [`Lease`].
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work`. The guard keeps the lock.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lease ended before the work did. That includes work that blocked
    /// past the lease's end and then returned.
    pub async fn while_held<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        let outcome = tokio::select! {
            biased;
            why = self.lost() => Err(why),
            value = UNDER_LEASE.scope((), work) => Ok(value),
        };

        // Work that blocks can outlast the lease and still return. This check also names the lock
        // that was lost, if the guard has several.
        self.check_not_lost()?;
        outcome.map_err(|why| ErrorKind::Lost(why).for_name(self.name()))
    }

    /// Checks that a quorum of the nodes still has the lease. This is an ordinary renewal, made
    /// early.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lease has ended, or a quorum no longer has it.
    /// [`ErrorKind::NoQuorum`] if too few nodes replied; the lease keeps its remaining time.
    /// [`ErrorKind::Stopped`].
    #[doc(alias = "is_valid")]
    pub async fn verify(&self) -> Result<(), Error> {
        self.on_all(|entry| {
            let round = entry.update(|request, _| request.ask_all());
            entry.confirm(round, AT_ONCE)
        })
        .await
    }

    /// Makes the lease last at least `ttl` from now. Later renewals request `ttl` or the lock's own
    /// ttl, whichever is longer.
    ///
    /// This never shortens the lease, and never extends it beyond a `max_hold`. `ttl` is taken in
    /// whole milliseconds. The lease is valid for `ttl` less the drift (`clock_drift_factor` of it
    /// plus two milliseconds), and for at most `restart_grace` at a time.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped after its first poll, the extension is still carried out in the
    /// background, on all nodes. Call again to learn the outcome.
    ///
    /// # Errors
    ///
    /// Those of [`verify`](Self::verify), and [`ErrorKind::InvalidArgument`] if `ttl` is not valid.
    pub async fn extend(&self, ttl: Duration) -> Result<(), Error> {
        let ttl = valid_ttl(ttl).map_err(|kind| kind.for_name(self.name()))?;
        self.check_not_lost()?;

        self.on_all(|entry| {
            let round = entry.update(|request, cx| request.extend(ttl, cx.now));
            entry.confirm(round, AT_ONCE)
        })
        .await
    }

    /// Starts or stops extending the lease in the background. Once stopped, the lease runs out
    /// unless you [`extend`](Self::extend) it. A lost lease stays lost.
    #[doc(alias("start_autoextend", "stop_autoextend"))]
    pub fn set_auto_extend(&self, auto_extend: bool) {
        let auto_extend = auto_extend && self.is_held();
        for entry in &self.entries {
            entry.update(|request, _| request.set_auto_extend(auto_extend));
        }
    }

    /// Releases the lock, and waits until a quorum of the nodes has confirmed.
    ///
    /// The release itself hands the lock to the next waiter. On nodes that fail or are slow, the
    /// release goes on in the background, until each has confirmed or the lease has run out there.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the release goes on in the background.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lease had ended before: the work may have overlapped another
    /// holder's. [`ErrorKind::NoQuorum`] if too few nodes confirmed. [`ErrorKind::Stopped`]; the
    /// lease then runs out by itself.
    #[doc(alias = "unlock")]
    pub async fn release(self) -> Result<(), Error> {
        self.on_all(|entry| async {
            let was_found = entry.wait(Request::poll_release).await?;
            if was_found {
                return Ok(());
            }

            // The nodes had nothing to release, so the lease was lost without the client noticing.
            entry.update(|request, _| request.note_unnoticed_loss(self.lease.token));
            Err(ErrorKind::Lost(LeaseLost::QuorumLost).for_name(entry.name()))
        })
        .await
    }

    /// One guard for each name, all with this guard's token.
    #[cfg(test)]
    pub(crate) fn split(self) -> impl Iterator<Item = Self> {
        self.entries
            .into_iter()
            .map(move |entry| Self::new([entry], self.lease.token))
    }

    /// Runs `call` for all names at once. A lost lease is reported before any other error, because
    /// it means that the caller's work is no longer protected.
    async fn on_all<'a, F>(&'a self, call: impl Fn(&'a Entry) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<(), Error>>,
    {
        if let [entry] = &self.entries[..] {
            return call(entry).await;
        }

        let mut first_error = None;
        for outcome in join_all(self.entries.iter().map(call)).await {
            match outcome {
                Ok(()) => {}
                Err(error) if matches!(error.kind(), ErrorKind::Lost(_)) => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Fails for the first name whose lease is lost by now.
    fn check_not_lost(&self) -> Result<(), Error> {
        for entry in &self.entries {
            // Unlike `look`, `update` first ends a lease whose time is up.
            if let Some(why) = entry.update(|request, _| request.loss()) {
                return Err(ErrorKind::Lost(why).for_name(entry.name()));
            }
        }
        Ok(())
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.entries.iter().map(Entry::name).collect();
        f.debug_struct("LockGuard")
            .field("names", &names)
            .field("fencing_token", &self.lease.token)
            .field("remaining", &self.remaining())
            .finish()
    }
}

/// A view of a lease: it watches the lock, but does not keep it.
///
/// The work of [`run`](crate::LockRequest::run) and [`lead`](crate::LockRequest::lead) gets one,
/// and so does a caller of [`LockGuard::lease`]. It is cheap to clone, and can be sent to other
/// tasks and threads. Once the guard is gone, the lease counts as lost.
///
/// # Examples
///
/// Nothing can stop a blocking task from outside, so it checks the lease before each step, including
/// the last. `tokio::spawn` [keeps the guard](crate::docs::recipes#work-begins-and-ends-inside-run)
/// even if a caller hangs up.
///
/// ```
/// # use std::{io, sync::Mutex, time::Duration};
/// # use redlock_fifo::{Lease, LockGuard};
/// # use tokio::task::spawn_blocking;
/// fn export(lease: &Lease) -> io::Result<()> {
///     // Each holder has a draft of its own, so a late write cannot spoil the next holder's.
///     // A failed export leaves its draft behind, so delete old drafts now and then.
///     let draft = format!("export-{}.tmp", lease.fencing_token());
///     for page in 0..100 {
///         ensure_held(lease)?;
///         write_page(&draft, page)?;
///     }
///     ensure_held(lease)?;
///     rename(&draft, "export.csv")
/// }
///
/// fn ensure_held(lease: &Lease) -> io::Result<()> {
///     if !lease.is_held() {
///         return Err(io::Error::other("the lease was lost"));
///     }
///     Ok(())
/// }
///
/// # static DROPPED_AT_LAST_PAGE: Mutex<Option<LockGuard>> = Mutex::new(None);
/// # fn write_page(_: &str, page: u32) -> io::Result<()> {
/// #     DROPPED_AT_LAST_PAGE.lock().unwrap().take_if(|_| page == 99);
/// #     Ok(())
/// # }
/// # fn rename(_: &str, _: &str) -> io::Result<()> { Ok(()) }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let request = redlock.lock("export", Duration::from_secs(30));
/// let guard = request.max_hold(Duration::from_secs(3600)).await?;
/// let work = guard.run(|lease| {
///     spawn_blocking(move || export(&lease).inspect_err(|error| eprintln!("export: {error}")))
/// });
/// let task = tokio::spawn(async { work.await.inspect_err(|lost| eprintln!("{lost}")) });
/// let outcome = task.await?;
///
/// // The lease, the blocking task and the export can each fail.
/// outcome???;
/// #
/// # // An export fails even if it loses its lease only during the last page.
/// # let guard = redlock.lock("export", Duration::from_secs(30)).await?;
/// # let lease = guard.lease();
/// # *DROPPED_AT_LAST_PAGE.lock().unwrap() = Some(guard);
/// # assert!(export(&lease).is_err());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Lease {
    watches: Arc<[Watch]>,
    token: u64,
}

impl Lease {
    /// See [`LockGuard::fencing_token`].
    pub fn fencing_token(&self) -> u64 {
        self.token
    }

    /// Whether the lease is still valid; see [`LockGuard::is_held`].
    #[must_use = "this only reports a lost lease, and stops no work"]
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// How much longer the lease stays valid if nothing extends it; see [`LockGuard::remaining`].
    pub fn remaining(&self) -> Duration {
        let remaining = self.watches.iter().map(Watch::remaining);
        remaining.min().unwrap_or(Duration::ZERO)
    }

    /// Completes with the reason when the lease is lost or released; see [`LockGuard::lost`].
    pub fn lost(&self) -> WaitForLoss {
        WaitForLoss::new(self.watches.clone())
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("fencing_token", &self.token)
            .field("remaining", &self.remaining())
            .finish()
    }
}

/// Completes when a lease is lost; see [`LockGuard::lost`].
#[must_use = "futures do nothing unless polled"]
pub struct WaitForLoss {
    watches: Arc<[Watch]>,
    /// Completes when the first of the leases ends, and wakes the caller for that.
    first_end: Pin<Box<dyn Future<Output = LeaseLost> + Send + Sync>>,
    /// Until when all leases were valid when they were last checked.
    valid_until: Option<Time>,
    /// The result, once there is one. Later polls return it again.
    why: Option<LeaseLost>,
}

impl WaitForLoss {
    /// A future that completes when the first of the watched leases ends. A guard has one for each
    /// of its names.
    fn new(watches: Arc<[Watch]>) -> Self {
        let mut ends: FuturesUnordered<_> = watches.iter().cloned().map(Watch::lost).collect();
        let first_end = async move {
            match ends.next().await {
                Some(why) => why,
                None => pending().await,
            }
        };

        Self {
            watches,
            first_end: Box::pin(first_end),
            valid_until: None,
            why: None,
        }
    }

    /// Fails if one of the leases has run out by the clock. This runs at every poll of the work
    /// under a lease, so it locks the driver's table only when the last known validity is over.
    fn check(&mut self) -> Result<(), LeaseLost> {
        let Some(now) = self.watches.first().map(Watch::now) else {
            return Ok(());
        };
        if self.valid_until.is_some_and(|until| now < until) {
            return Ok(());
        }

        let mut valid_until = Time::NEVER;
        for watch in self.watches.iter() {
            valid_until = valid_until.min(watch.valid_until()?);
        }
        self.valid_until = Some(valid_until);
        Ok(())
    }
}

impl Future for WaitForLoss {
    type Output = LeaseLost;

    /// Completes as soon as a lease has ended, whether a timer, the driver or the clock shows that.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<LeaseLost> {
        if let Some(why) = self.why {
            return Poll::Ready(why);
        }

        // A timer fires late if the runtime stalls, so each poll also reads the clock. Otherwise
        // the work could take another step after its lease had ended (S3).
        let why = match self.check() {
            Ok(()) => ready!(self.first_end.as_mut().poll(cx)),
            Err(why) => why,
        };
        self.why = Some(why);
        Poll::Ready(why)
    }
}

impl fmt::Debug for WaitForLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WaitForLoss")
    }
}

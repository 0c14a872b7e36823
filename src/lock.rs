//! Acquiring a lock: [`LockRequest`] and the ways to complete it.

use std::{
    fmt,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;

use crate::{
    acquisition::{self, MultiGuard},
    driver::Client,
    error::{LeaseLost, LockError, ReleaseError},
    guard::{LockGuard, Lost, Permit},
    proto::id::Kind,
    ticket::{Queued, Ticket},
    waiter::{Options, Wait},
};

/// A request for a lock, with its options. Returned by [`FifoRedlock::lock`](crate::FifoRedlock::lock),
/// [`FifoRedlock::lock_all`](crate::FifoRedlock::lock_all) and [`Semaphore::acquire`](crate::Semaphore::acquire).
///
/// Await it to get the guard. Instead, you can make a single attempt ([`try_once`](Self::try_once)) or run work under
/// the lock ([`run`](Self::run)). For a single lock or a permit, you can also take a ticket
/// ([`enqueue`](LockRequest::enqueue)).
///
/// Nothing is sent and no place is taken before the first poll. After that poll, setters have no effect. The future
/// owns what it needs, so you can spawn it or join it. You can also poll it as `&mut lock` in each turn of a loop, and
/// it keeps its place in line. When its turn comes, poll it within one `fifo_ephemeral_ttl`, or within the ttl if that
/// is shorter. Otherwise the turn passes to the next request, and this request is first again once it is polled.
///
/// # Cancel safety
///
/// Dropping this future leaves no ticket and no lock behind, but loses the place in line; use
/// [`FifoRedlock::enqueue`](crate::FifoRedlock::enqueue) to keep it.
///
/// # Errors
///
/// [`LockError::TimedOut`] when the time to wait is over; [`LockError::NoQuorum`] if too few nodes could vote
/// by then, or at once if a majority refuses the password, the user's rights or the key; [`LockError::ShutDown`];
/// [`LockError::Stopped`] if the client's runtime has ended; [`LockError::Argument`] before anything is sent.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let guard = redlock
///     .lock("report", Duration::from_secs(30))
///     .wait_timeout(Duration::from_secs(60))
///     .max_hold(Duration::from_secs(3600))
///     .await?;
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless awaited"]
pub struct LockRequest<G: Guard = LockGuard> {
    /// `None` after the first poll.
    options: Option<Options>,
    running: Option<BoxFuture<'static, Result<G, LockError>>>,
}

impl<G: Guard> LockRequest<G> {
    pub(crate) fn new(client: Arc<Client>, names: Vec<String>, kind: Kind, ttl: Duration) -> Self {
        Self { options: Some(Options::new(client, names, kind, ttl)), running: None }
    }

    /// Waits for at most `patience` in total, even if the line is moving. The round trips to the nodes count, and so does a
    /// restart grace. A limit below one round trip therefore fails even on a free lock. Zero is different: it means one
    /// attempt, as in [`try_once`](Self::try_once).
    ///
    /// Defaults to the builder's `wait_timeout`, if that is set. Otherwise the builder's `fifo_retry_count` decides:
    /// the request gives up after 12 s without moving forward, as in Python.
    #[must_use = "futures do nothing unless awaited"]
    pub fn wait_timeout(self, patience: Duration) -> Self {
        self.set(|options| options.wait = Wait::AtMost(patience))
    }

    /// Waits as long as it takes. Use this if a holder may work for minutes. The request also waits for nodes
    /// that are away.
    #[must_use = "futures do nothing unless awaited"]
    pub fn wait_forever(self) -> Self {
        self.set(|options| options.wait = Wait::WhileMoving(None))
    }

    /// Whether the guard is extended in the background until it is dropped.
    ///
    /// Defaults to the builder's `auto_extend`, which defaults to true, because work often takes longer than planned.
    #[must_use = "futures do nothing unless awaited"]
    pub fn auto_extend(self, auto_extend: bool) -> Self {
        self.set(|options| options.hold.auto_extend = auto_extend)
    }

    /// Ends the lease after `max_hold`, even if the guard is still held.
    ///
    /// Defaults to the builder's `max_hold`, which defaults to none, because only you know how long the work may
    /// take.
    #[must_use = "futures do nothing unless awaited"]
    pub fn max_hold(self, max_hold: Duration) -> Self {
        self.set(|options| options.hold.max_hold = Some(max_hold))
    }

    /// Takes the lock if it is free and nobody waits for it; returns `None` if not.
    ///
    /// If the request is for several locks, it takes all or none. A held lock gives `None`, never an error. An error
    /// means that the attempt could not be decided. If several clients try at once, the nodes settle which of them is
    /// first. That takes at most two `node_timeout`s. A request for several locks that has got its first name waits as
    /// long for the others.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// Those of [`enqueue`](LockRequest::enqueue), except `QueueFull`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let report = redlock.lock("report", Duration::from_secs(10)).max_hold(Duration::from_secs(600));
    /// if let Some(guard) = report.try_once().await? {
    ///     guard.release().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn try_once(self) -> Result<Option<G>, LockError> {
        let options = self.options.ok_or(LockError::TicketSpent)?;
        let attempt = async {
            match options.with_retries(|| G::acquire(&options, true)).await {
                Err(LockError::TimedOut { .. }) => Ok(None),
                outcome => outcome.map(Some),
            }
        };
        options.instrument(G::CALLS[1], attempt, |guard| guard.as_ref()?.token()).await
    }

    /// Waits for the lock, runs `work` under it, and stops `work` when the lease is lost.
    ///
    /// When the lease is lost, `work` is dropped at its next await. The timer for this belongs to the runtime that
    /// polls this future. If `work` finishes under the lease but its release is not confirmed, you still get the
    /// value, and the clean-up goes on in the background.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work` and releases the lock in the background.
    ///
    /// # Errors
    ///
    /// Those of the request itself, and [`LockError::LeaseLost`] if the lease ended before the work did.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let total = redlock
    ///     .lock("billing", Duration::from_secs(10))
    ///     .wait_forever()
    ///     .run(async |guard| bill(guard.fencing_token()).await)
    ///     .await?;
    /// # async fn bill(_: u64) -> u64 { 7 }
    /// # assert_eq!(total, 7);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<T>(self, work: impl AsyncFnOnce(&G) -> T) -> Result<T, LockError> {
        run_under(self.await?, work).await
    }

    fn set(mut self, set: impl FnOnce(&mut Options)) -> Self {
        if let Some(options) = &mut self.options {
            set(options);
        }
        self
    }
}

impl LockRequest {
    /// Asks for a shared lease, the read half of a read/write lock. Any number of readers can hold the lock together,
    /// but never beside an exclusive holder.
    ///
    /// Readers and writers wait in one line, so neither can starve the other. A reader that arrives behind a waiting
    /// writer waits for that writer, and readers that stand next to each other are admitted together.
    ///
    /// A task that holds a shared guard must not wait for the same lock again. An exclusive request would wait for the
    /// task's own guard, and so would a shared one once a writer has got in line between the two.
    ///
    /// A reader's [fencing token](LockGuard::fencing_token) is above those of all earlier writers, and below those of
    /// all later ones. Readers may have equal tokens.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let ttl = Duration::from_secs(10);
    /// let first = redlock.lock("config", ttl).shared().await?;
    /// let second = redlock.lock("config", ttl).shared().await?;
    /// assert!(redlock.try_lock("config", ttl).await?.is_none());
    /// drop((first, second));
    /// let writer = redlock.lock("config", ttl).await?;
    /// # writer.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "futures do nothing unless awaited"]
    pub fn shared(self) -> Self {
        self.set(|options| options.kind = Kind::Shared)
    }
}

impl LockRequest<MultiGuard> {
    /// Asks for a shared lease on each of the names: other readers may hold them at the same time, but no writer.
    #[must_use = "futures do nothing unless awaited"]
    pub fn shared(self) -> Self {
        self.set(|options| options.kind = Kind::Shared)
    }
}

/// For a single lock, or a permit.
impl<G: Guard + Queued> LockRequest<G> {
    /// Takes a place in line, and returns a ticket once a quorum of the nodes has recorded it. Requests that are made
    /// after that are served later. The ticket's [`acquire`](Ticket::acquire) has the options of this request.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// [`LockError::QueueFull`] if `fifo_queue_length` waiters are ahead; [`LockError::NoQuorum`] if too few nodes
    /// answered; [`LockError::TicketSpent`] if the request was polled before; [`LockError::ShutDown`];
    /// [`LockError::Stopped`]; [`LockError::Argument`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let deploy = redlock.lock("deploy", Duration::from_secs(10)).wait_forever();
    /// let mut ticket = deploy.enqueue().await?;
    /// println!("{} ahead", ticket.position());
    /// let guard = ticket.acquire().await?;
    /// # guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue(self) -> Result<Ticket<G>, LockError> {
        Ticket::enqueue(self.options.ok_or(LockError::TicketSpent)?).await
    }
}

impl LockGuard {
    /// Runs `work` under this guard, stops `work` when the lease is lost, and releases the lock.
    ///
    /// This is [`LockRequest::run`] for a guard that you already have, from a ticket or `try_lock`.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work` and releases the lock in the background.
    ///
    /// # Errors
    ///
    /// [`LockError::LeaseLost`] if the lease ended before the work did.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// if let Some(guard) = redlock.try_lock("cache", Duration::from_secs(10)).await? {
    ///     guard.run(async |guard| refresh(guard.fencing_token()).await).await?;
    /// }
    /// # async fn refresh(_: u64) {}
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<T>(self, work: impl AsyncFnOnce(&Self) -> T) -> Result<T, LockError> {
        run_under(self, work).await
    }
}

async fn run_under<G: Guard, T>(guard: G, work: impl AsyncFnOnce(&G) -> T) -> Result<T, LockError> {
    let value = while_held(&guard, work(&guard)).await.map_err(LockError::LeaseLost)?;
    match guard.release().await {
        Err(ReleaseError::Lost(why)) => Err(LockError::LeaseLost(why)),
        _ => Ok(value),
    }
}

/// Runs `work` until `guard` is lost.
pub(crate) async fn while_held<T>(
    guard: &impl Guard,
    work: impl Future<Output = T>,
) -> Result<T, LeaseLost> {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        why = guard.lost() => Err(why),
        value = &mut work => Ok(value),
    }
}

impl<G: Guard> Future for LockRequest<G> {
    type Output = Result<G, LockError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(options) = self.options.take() {
            self.running = Some(Box::pin(async move {
                let is_try = options.wait == Wait::AtMost(Duration::ZERO);
                options.instrument(G::CALLS[0], G::acquire(&options, is_try), G::token).await
            }));
        }
        match &mut self.running {
            Some(running) => running.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}

impl<G: Guard> fmt::Debug for LockRequest<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.options {
            Some(options) => write!(f, "LockRequest({:?})", options.names),
            None => f.write_str("LockRequest(running)"),
        }
    }
}

/// The result of a [`LockRequest`]: a [`LockGuard`], a [`MultiGuard`] or a [`Permit`].
///
/// No other type can implement it.
pub trait Guard: Acquire {
    /// Completes with the reason when the lock is lost.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a lost lease stays lost.
    fn lost(&self) -> Lost;

    /// Releases the lock, and waits until a quorum of the nodes has confirmed.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the release goes on in the background.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::release`].
    fn release(self) -> impl Future<Output = Result<(), ReleaseError>> + Send;
}

/// How to acquire a kind of guard.
pub trait Acquire: Sized + Send + Sync + 'static {
    /// The names of the waiting call and of the try, for the log.
    const CALLS: [&str; 2];

    /// A try fails with `TimedOut` if another request is in its way.
    fn acquire(
        options: &Options,
        is_try: bool,
    ) -> impl Future<Output = Result<Self, LockError>> + Send;

    fn token(&self) -> Option<u64>;
}

impl<G: Queued> Acquire for G {
    const CALLS: [&str; 2] = G::NAMES;

    async fn acquire(options: &Options, is_try: bool) -> Result<Self, LockError> {
        let limit = options.limit(is_try);
        options.ask_for_one(is_try)?.guard(limit, options.hold).await.map(G::wrap)
    }

    fn token(&self) -> Option<u64> {
        Some(self.inner().fencing_token())
    }
}

impl Acquire for MultiGuard {
    const CALLS: [&str; 2] = ["lock_all", "try_lock_all"];

    async fn acquire(options: &Options, is_try: bool) -> Result<Self, LockError> {
        acquisition::lock_all(options, is_try).await
    }

    fn token(&self) -> Option<u64> {
        None
    }
}

/// Implements `Guard` by forwarding to each type's inherent methods.
macro_rules! guards {
    ($($guard:ty),*) => {$(
        impl Guard for $guard {
            fn lost(&self) -> Lost {
                self.lost()
            }

            async fn release(self) -> Result<(), ReleaseError> {
                self.release().await
            }
        }
    )*};
}

guards!(LockGuard, MultiGuard, Permit);

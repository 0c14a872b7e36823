//! Acquiring a lock: [`LockRequest`] and the ways to complete it.

use std::{
    fmt,
    future::ready,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{TryFutureExt, future::BoxFuture};

use crate::{
    driver::partitions::Client,
    error::{Error, ErrorKind},
    lock::{
        acquisition::Acquisition,
        guard::{Lease, LockGuard, is_under_lease},
        options::Options,
        ticket::Ticket,
    },
    proto::{id::Kind, request::Wait},
};

/// A request for a lock, for several locks or for permits, with its options. Returned by
/// [`FifoRedlock::lock`](crate::FifoRedlock::lock),
/// [`FifoRedlock::lock_all`](crate::FifoRedlock::lock_all) and
/// [`Semaphore::acquire`](crate::Semaphore::acquire).
///
/// | to | end it with |
/// |---|---|
/// | wait for a guard | `.await` |
/// | wait, and run work that stops if the lease is lost | [`run`](Self::run) |
/// | get a guard only if it is free | [`try_acquire`](Self::try_acquire) |
/// | take a place in the queue now, and wait later | [`enqueue`](Self::enqueue) |
/// | run work as the leader, again after each lost lease | [`lead`](Self::lead) |
///
/// Nothing is sent and no place is taken before the first poll. After that poll, you can only await
/// or drop the request: a setter or a method from this table makes it fail. The future owns what it
/// needs, so you can spawn it or join it. You can also poll it as `&mut lock` in each turn of a loop,
/// and it keeps its place in the queue. When its turn comes, poll it within one
/// `fifo_ephemeral_ttl`, or within the ttl if that is shorter. Otherwise the turn passes to the next
/// request, and this request is first again once it is polled. A request with several names or a
/// `min_hold` can lose its place once it has a lease ([F6](crate::docs::guarantees#fairness)).
///
/// **Spawned tasks start in any order.** To handle messages in order, await
/// [`wait_forever().enqueue()`](Self::enqueue) for each, and only then spawn a task with its ticket.
/// After [`ErrorKind::QueueFull`], retry that message before you take the next. An outage or an
/// overload [can still change the order](crate::docs::guarantees#fairness).
///
/// Later requests can pass a `lock_all` on the names that it has yet to reach. So if some messages
/// need several names, await each message's guard with `wait_forever`, and then spawn
/// [`guard.run(work)`](LockGuard::run). That also delays unrelated messages.
///
/// # Keep the guard
///
/// You hold the lock only while you have its [`LockGuard`]. Each of these lines compiles without a
/// warning, and lets the code after it run without the lock:
///
/// | mistake | what happens |
/// |---|---|
/// | `let _ = request.await?;` | The guard is dropped at once. Name it `_guard`. |
/// | `if request.await.is_ok() {` | The guard is dropped before the block. |
/// | `_ = request => {` in `select!` | The branch also runs after an error. |
/// | `let _guard = request.await;` | The variable may hold an error. Add the `?`. |
/// | `let _guard = timeout(limit, request).await?;` | The variable may hold the request's own error, by default after 12 s. Use [`wait_timeout`](Self::wait_timeout). |
/// | `let _guard = request;` | Nothing is sent. Add `.await?`. |
/// | `let _guard = request.enqueue().await?;` | That is only a ticket. Call [`Ticket::acquire`]. |
///
/// [`run`](Self::run) avoids all of them, because it starts your work only under the lock.
///
/// The guard must also [outlive the work](crate::docs::recipes#work-begins-and-ends-inside-run).
///
/// # Cancel safety
///
/// Dropping this future leaves no ticket and no lock behind, but loses the place in the queue; use
/// [`enqueue`](Self::enqueue) to keep it.
///
/// # Errors
///
/// - [`ErrorKind::TimedOut`] if another request was in the way until the time limit, or until just
///   before it.
/// - [`ErrorKind::NoQuorum`] if Redis could not decide in time, or at once if a majority of the
///   nodes refuses the password, the user's rights or the key.
/// - [`ErrorKind::ShutDown`], [`ErrorKind::Stopped`] and [`ErrorKind::InvalidArgument`].
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), redlock_fifo::Error> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let guard = redlock
///     .lock("report", Duration::from_secs(30))
///     .wait_timeout(Duration::from_secs(60))
///     .max_hold(Duration::from_secs(3600))
///     .label("job 1207")
///     .await?;
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless awaited"]
pub struct LockRequest {
    /// `None` after the first poll.
    options: Option<Options>,
    running: Option<BoxFuture<'static, Result<LockGuard, Error>>>,
}

impl LockRequest {
    pub(crate) fn new(client: Arc<Client>, names: Vec<String>, kind: Kind, ttl: Duration) -> Self {
        Self {
            options: Some(Options::new(client, names, kind, ttl)),
            running: None,
        }
    }

    /// Waits for at most `limit` in total, even if the queue is moving. The round trips to the
    /// nodes count, and so does a restart grace. A limit below one round trip therefore fails even
    /// on a free lock. Zero is different: it means one attempt, as in
    /// [`try_acquire`](Self::try_acquire), except that a busy lock gives `TimedOut`.
    ///
    /// In a handler, keep `limit` below your caller's own timeout, less the time for the work.
    /// Otherwise a long queue serves only the callers that are about to hang up.
    ///
    /// After an outage, requests give earlier waiters 1.5 s to return, and that time counts too. A
    /// new request with a `limit` of at most 3 s skips that wait, and may pass those waiters
    /// ([F4](crate::docs::guarantees#fairness)).
    ///
    /// Defaults to the builder's `wait_timeout`, if that is set. Otherwise the builder's
    /// `fifo_retry_count` decides: the request gives up after 12 s without moving forward, as in
    /// Python. An outage can double that time.
    pub fn wait_timeout(self, limit: Duration) -> Self {
        self.set(|options| options.wait = Some(Wait::AtMost(limit)))
    }

    /// Waits as long as it takes. Use this if a holder may work for minutes. The request also waits
    /// for unreachable nodes.
    pub fn wait_forever(self) -> Self {
        self.set(|options| options.wait = Some(Wait::FOREVER))
    }

    /// Whether the lease is extended in the background until the guard is dropped.
    ///
    /// Defaults to true, because work often takes longer than planned.
    pub fn auto_extend(self, auto_extend: bool) -> Self {
        self.set(|options| options.hold.auto_extend = auto_extend)
    }

    /// Ends the lease after `max_hold`, even if the guard is still held; `None` means never.
    ///
    /// Defaults to the builder's `max_hold`, which defaults to none, because only you know how long
    /// the work may take.
    pub fn max_hold(self, max_hold: impl Into<Option<Duration>>) -> Self {
        self.set(|options| options.hold.max_hold = max_hold.into())
    }

    /// Keeps the lock taken for at least `min_hold` after it was acquired, even if the guard is
    /// dropped sooner or the process ends. This is ShedLock's `lockAtLeastFor`.
    ///
    /// Defaults to zero, and must be no longer than `max_hold`. Use it for a scheduled job that
    /// every instance tries at each tick. The job then runs at most once per tick: if the winner
    /// dies, no other instance takes over.
    ///
    /// The instances do not all try at the same moment. **Make the hold longer than the time from
    /// the first try to the last, plus [`wait_for_servers`](Self::wait_for_servers).** Otherwise a
    /// late instance repeats the job. Also keep the hold well below the job's period, or the next
    /// tick is skipped.
    ///
    /// Schedule the tries by the wall clock, and allow for clocks that differ. Do not use
    /// `tokio::time::interval`: it counts from each instance's start, so the tries can be almost a
    /// whole period apart.
    ///
    /// The guard is returned only when a majority of the nodes and their replicas have the hold
    /// ([S10](crate::docs::guarantees#safety)). That takes one more round trip, or about six with
    /// replicas. If a replica has just left or hangs, it takes up to 8 s + `address_lag`. A server
    /// that restarts without its data forgets the hold, and only a guard that is still held can
    /// restore it.
    ///
    /// # Examples
    ///
    /// Every instance spawns this loop, and one of them writes the report at each full hour. Ticks
    /// are skipped while an earlier report is still running, so set [`max_hold`](Self::max_hold) if
    /// the job can hang. A panic in the job ends that instance's schedule. For a period of a few
    /// minutes or less, copy the job of the [example service](crate::docs::recipes#a-complete-service)
    /// instead.
    ///
    /// ```
    /// use redlock_fifo::{ErrorKind, FifoRedlock};
    /// use std::time::{Duration, UNIX_EPOCH};
    ///
    /// async fn report_hourly(redlock: FifoRedlock) {
    ///     const PERIOD_SECS: u64 = 3600;
    ///
    ///     loop {
    ///         let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    ///         let next_tick = (now.as_secs() + 1).next_multiple_of(PERIOD_SECS);
    ///         tokio::time::sleep(Duration::from_secs(next_tick) - now).await;
    ///
    ///         // Keep the hold well below the period. This one lets an instance be 4 minutes late.
    ///         let request = redlock
    ///             .lock("report", Duration::from_secs(30))
    ///             .min_hold(Duration::from_secs(300))
    ///             .wait_for_servers(Duration::from_secs(60));
    ///         let work = |_lease| async {
    ///             if let Err(error) = write_report().await {
    ///                 eprintln!("the report failed: {error}");
    ///             }
    ///         };
    ///         let attempt = async { request.try_acquire().await?.run(work).await };
    ///
    ///         match attempt.await {
    ///             Ok(()) => {}
    ///             Err(error) if error.is_busy() => {} // Another instance has the job.
    ///             Err(error) if *error.kind() == ErrorKind::ShutDown => return,
    ///             Err(error) => eprintln!("the report was skipped or cancelled: {error}"),
    ///         }
    ///     }
    /// }
    /// #
    /// # static HAS_RUN: tokio::sync::Notify = tokio::sync::Notify::const_new();
    /// # async fn write_report() -> std::io::Result<()> {
    /// #     HAS_RUN.notify_one();
    /// #     Err(std::io::Error::other("the disk is full"))
    /// # }
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() {
    /// #     let schedule = tokio::spawn(report_hourly(FifoRedlock::in_memory(1)));
    /// #     tokio::select! {
    /// #         _ = schedule => panic!("a failed report has ended the schedule"),
    /// #         () = async { HAS_RUN.notified().await; HAS_RUN.notified().await } => {}
    /// #     }
    /// # }
    /// ```
    #[doc(alias = "lockAtLeastFor")]
    pub fn min_hold(self, min_hold: Duration) -> Self {
        self.set(|options| options.hold.min_hold = min_hold)
    }

    /// Lets [`try_acquire`](Self::try_acquire) wait up to `limit` while Redis is unreachable, or
    /// locks are paused after a restart or a failover. It still does not wait for a holder.
    ///
    /// Defaults to zero, because a caller that cannot wait for a holder usually cannot wait at all.
    /// A scheduled job can, and would otherwise be skipped; a minute outlasts the full pause. With
    /// a [`min_hold`](Self::min_hold), `limit` must be shorter than that, because an instance that
    /// reconnects late would repeat the job.
    ///
    /// A request with a [`wait_timeout`](Self::wait_timeout) of zero accepts this option too.
    /// [`enqueue`](Self::enqueue) and requests that wait for a holder fail with
    /// [`ErrorKind::InvalidArgument`], because their own time limit covers the servers.
    pub fn wait_for_servers(self, limit: Duration) -> Self {
        self.set(|options| options.server_wait = limit)
    }

    /// Text that other clients see with this request in [`inspect`](crate::admin::Admin::inspect)
    /// and [`watch`](crate::admin::Admin::watch), such as a job id or the leader's address. It may
    /// have 1 to 256 bytes, and no control characters. It also appears in the log, so it must not
    /// be a secret.
    ///
    /// Defaults to none.
    pub fn label(self, label: impl Into<String>) -> Self {
        self.set(|options| options.label = Some(label.into()))
    }

    /// Requests a shared lease, the read half of a read/write lock. Any number of readers can hold
    /// the lock together, but never beside an exclusive holder. Permits are shared by nature, so
    /// this does not change a request for them.
    ///
    /// Readers and writers wait in one queue, so neither can starve the other. A reader that
    /// arrives behind a waiting writer waits for that writer, and consecutive readers are admitted
    /// together.
    ///
    /// A task that holds a shared guard must not wait for the same lock again. An exclusive request
    /// would wait for the task's own guard, and so would a shared one once a writer has queued
    /// between the two.
    ///
    /// A reader's [fencing token](LockGuard::fencing_token) is above those of all earlier writers,
    /// and below those of all later ones. Readers may have equal tokens.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), redlock_fifo::Error> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let ttl = Duration::from_secs(10);
    /// let first = redlock.lock("config", ttl).shared().await?;
    /// let second = redlock.lock("config", ttl).shared().await?;
    /// assert!(redlock.try_lock("config", ttl).await.unwrap_err().is_busy());
    /// drop((first, second));
    /// let writer = redlock.lock("config", ttl).await?;
    /// # writer.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn shared(self) -> Self {
        self.set(|options| {
            if options.kind == Kind::Exclusive {
                options.kind = Kind::Shared;
            }
        })
    }

    /// Waits for the lock, runs `work` under it, and releases it. If the lease is lost, `work` is
    /// dropped at its next await. Its destructors can then run while the next holder has the lock.
    ///
    /// You get the work's value if it ended while the lease was held. If the release then fails, or
    /// finds that the nodes had lost the lease, that is only logged. To learn of it, use
    /// [`LockGuard::while_held`] and [`LockGuard::release`].
    ///
    /// If the work can fail, the value is a `Result` of its own, as with `tokio::time::timeout`:
    /// the first `?` is for the lock, and
    /// the second for the work. As in any async block that uses `?`, name the work's error type,
    /// for example with `Ok::<_, MyError>(value)`.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work` and releases the lock in the background. Anything that
    /// `work` has spawned or sent goes on without the lock, so a handler needs
    /// [a task that keeps the guard](crate::docs::recipes#work-begins-and-ends-inside-run).
    ///
    /// Even finished work's value can be lost, because this future keeps it while awaiting the
    /// release. To avoid that in `select!`, race only the request, and call
    /// [`guard.run`](LockGuard::run) in its branch. The other branches then have to wait.
    ///
    /// # Errors
    ///
    /// Those of the request itself, and [`ErrorKind::Lost`] if the lease ended before the work did.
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
    ///     .run(|lease| async move {
    ///         let total = bill(lease.fencing_token()).await?;
    ///         Ok::<_, std::io::Error>(total)
    ///     })
    ///     .await??;
    /// # async fn bill(_: u64) -> std::io::Result<u64> { Ok(7) }
    /// # assert_eq!(total, 7);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<F: Future>(self, work: impl FnOnce(Lease) -> F) -> Result<F::Output, Error> {
        self.await?.run(work).await
    }

    /// Takes the lock if it is free and nobody waits for it, and fails otherwise.
    ///
    /// If several clients try at once, the nodes settle which of them is first, which takes at most
    /// two `node_timeout`s and a round trip. On a client that is still making its first connections,
    /// the attempt waits for them, for at most `connect_timeout`.
    ///
    /// With several nodes, simultaneous tries for permits can all fail, although a permit is free
    /// ([L3](crate::docs::guarantees#progress)).
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Taken`] if the nodes showed another request. Check for that with
    ///   [`Error::is_busy`].
    /// - [`ErrorKind::NoQuorum`] if too few nodes replied in `retry_count` attempts, or if they have
    ///   restarted too recently to vote. The lock may be free then.
    /// - [`ErrorKind::InvalidArgument`], also if the request has `wait_forever`, or a `wait_timeout`
    ///   above zero. Await such a request instead. The builder's `wait_timeout` does not apply.
    /// - [`ErrorKind::ShutDown`] and [`ErrorKind::Stopped`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), redlock_fifo::Error> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let vendor = redlock.semaphore("vendor", 3);
    /// match vendor.acquire(Duration::from_secs(10)).try_acquire().await {
    ///     Ok(permit) => permit.release().await?,
    ///     Err(error) if error.is_busy() => println!("the vendor is busy"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn try_acquire(self) -> Result<LockGuard, Error> {
        let mut options = self.into_options()?;
        if options.wait.is_some_and(|wait| wait != Wait::NO_WAIT) {
            let reason = "try_acquire never waits for a holder; to use wait_timeout or \
                          wait_forever, await the request instead";
            return Err(options.error(ErrorKind::invalid(reason)));
        }
        options.wait = Some(Wait::NO_WAIT);

        let attempt = acquire(&options).map_err(Error::for_try);
        let token_of = |guard: &LockGuard| Some(guard.fencing_token());
        options.trace("try_lock").run(attempt, token_of).await
    }

    /// Takes a place in the queue, and returns a ticket once a quorum of the nodes has recorded it.
    /// Requests that are made after that are served later. The ticket's
    /// [`acquire`](Ticket::acquire) has the options of this request, and the time limit counts from
    /// this call.
    ///
    /// A request for several names takes a place only for the first, in sorted order. `acquire`
    /// then gets the others, on which later requests can pass it
    /// ([F6](crate::docs::guarantees#fairness)).
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::QueueFull`] if `fifo_queue_length` waiters are ahead, and those of the request
    /// itself, except `TimedOut`. On several nodes, permits refuse a `wait_timeout` of zero.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), redlock_fifo::Error> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let mut ticket = redlock.lock("deploy", Duration::from_secs(10)).wait_forever().enqueue().await?;
    /// println!("{} ahead", ticket.position());
    /// let guard = ticket.acquire().await?;
    /// # guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue(self) -> Result<Ticket, Error> {
        let options = self.into_options()?;
        if !options.server_wait.is_zero() {
            let reason = "wait_for_servers does not apply to enqueue; use wait_timeout instead";
            return Err(options.error(ErrorKind::invalid(reason)));
        }

        let enqueue = async { Acquisition::start(&options).await?.enqueue().await };
        let acquisition = options.trace("enqueue").run(enqueue, |_| None).await?;
        Ok(Ticket::new(acquisition))
    }

    /// Leader election: runs `work` in one process at a time. If that process fails, another one
    /// takes over.
    ///
    /// This is [`run`](Self::run) in a loop. If the lease is lost, `work` is dropped at its next
    /// await, and this client stands for election again. Each term calls a fresh clone of `work`,
    /// so a counter that was moved into the closure starts again. When the work returns, this call
    /// returns its value, and the next candidate leads.
    ///
    /// The request waits forever, also while too few nodes reply, unless it has a
    /// [`wait_timeout`](Self::wait_timeout) of its own. A `max_hold` ends each term; call
    /// `max_hold(None)` to lift the builder's. The fencing token numbers the term. A
    /// [`label`](Self::label) tells the followers who leads. Readers and permits do not exclude each
    /// other, so several such candidates lead at once.
    ///
    /// To resign between two steps, let the work return, as the
    /// [example service](crate::docs::recipes#a-complete-service) does. Also let the work return
    /// when the process is stopping, or [`shutdown`](crate::FifoRedlock::shutdown) waits until its
    /// limit.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work`, and the next candidate leads. Anything that `work` has
    /// spawned or sent
    /// [goes on without the lock](crate::docs::recipes#work-begins-and-ends-inside-run). Even
    /// finished work's value can be lost, as with [`run`](Self::run).
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Lost`] if the work blocked past the end of its lease and then returned.
    /// - [`ErrorKind::NoQuorum`] if a majority refuses the password, the user's rights or the key.
    ///   Waiting would leave the service without a leader for good.
    /// - [`ErrorKind::TimedOut`], or `NoQuorum` for another cause, only if the request has a
    ///   `wait_timeout` of its own.
    /// - [`ErrorKind::ShutDown`], [`ErrorKind::Stopped`] and [`ErrorKind::InvalidArgument`].
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_fifo::{Error, FifoRedlock};
    /// use std::time::Duration;
    /// use tokio_util::sync::CancellationToken;
    ///
    /// // Every instance runs this. On SIGTERM, cancel `stopping` and await `shutdown`.
    /// // A follower then returns `ErrorKind::ShutDown`.
    /// async fn keep_house(redlock: FifoRedlock, stopping: CancellationToken) -> Result<(), Error> {
    ///     let election = redlock.lock("leader", Duration::from_secs(10)).label("10.0.3.7:8080");
    ///     let leadership = election.lead(|lease| async move {
    ///         while !stopping.is_cancelled() {
    ///             // Await each step here. A background scheduler would go on without the lock.
    ///             if let Err(error) = prune_reports(lease.fencing_token()).await {
    ///                 eprintln!("pruning failed: {error}");
    ///             }
    ///             stopping.run_until_cancelled(tokio::time::sleep(Duration::from_secs(5))).await;
    ///         }
    ///     });
    ///     leadership.await
    /// }
    /// #
    /// # async fn prune_reports(_: u64) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// #     let redlock = FifoRedlock::in_memory(3);
    /// #     let stopping = CancellationToken::new();
    /// #     let mut leader = tokio::spawn(keep_house(redlock.clone(), stopping.clone()));
    /// #     assert!(tokio::time::timeout(Duration::from_secs(12), &mut leader).await.is_err());
    /// #     stopping.cancel();
    /// #     redlock.shutdown(Duration::from_secs(1)).await?;
    /// #     Ok(leader.await??)
    /// # }
    /// ```
    pub async fn lead<F: Future>(
        self,
        work: impl FnOnce(Lease) -> F + Clone,
    ) -> Result<F::Output, Error> {
        let mut options = self.into_options()?;
        options.wait.get_or_insert(Wait::FOREVER);

        loop {
            let guard = win_election(&options).await?;

            let work = work.clone();
            let mut has_returned = false;
            let term = guard.run(|lease| async {
                let value = work(lease).await;
                has_returned = true;
                value
            });
            let outcome = term.await;

            // Work that has run to its end is not repeated, even if its lease ended first. Work
            // that has not returned was stopped by a lost lease, so this client stands for election
            // again.
            if has_returned {
                return outcome;
            }
        }
    }

    /// Changes the options, or makes the request fail if it has already been polled.
    fn set(mut self, set: impl FnOnce(&mut Options)) -> Self {
        if let Some(options) = &mut self.options {
            set(options);
        } else {
            let error = ErrorKind::invalid("set a request's options before its first poll");
            self.running = Some(Box::pin(ready(Err(error.into()))));
        }
        self
    }

    /// Takes the options at the first poll.
    fn begin(&mut self) -> Option<Options> {
        let mut options = self.options.take()?;
        options.is_nested = is_under_lease();
        Some(options)
    }

    fn into_options(mut self) -> Result<Options, Error> {
        match self.begin() {
            Some(options) => Ok(options),
            None => Err(ErrorKind::invalid("the request has already been polled").into()),
        }
    }
}

/// Waits for the lock on behalf of `lead`. Unlike a plain `lock`, a candidate without a time limit
/// keeps trying if the address leads to a server that cannot be used.
async fn win_election(options: &Options) -> Result<LockGuard, Error> {
    let table = &options.client.table;
    let waits_forever = options.wait == Some(Wait::FOREVER);

    loop {
        match lock(options).await {
            // An address can lead to an unsuitable server for a while, as during a failover. Giving
            // up would leave the service without a leader.
            Err(error) if waits_forever && error.is_unsuitable_server() => {}
            outcome => return outcome,
        }

        let delay = table.settings.timing.retry(options.ttl);
        table.pause(delay, options.is_nested).await;
    }
}

/// Waits for the guard, in its own `tracing` span.
async fn lock(options: &Options) -> Result<LockGuard, Error> {
    let token_of = |guard: &LockGuard| Some(guard.fencing_token());
    options.trace("lock").run(acquire(options), token_of).await
}

/// Waits for the guard.
///
/// A plain `lock` never loops here. Only a call that does not wait for a holder, such as
/// `try_acquire`, is repeated: if it has failed because Redis was unavailable, and the caller has
/// set `wait_for_servers` to wait that out.
async fn acquire(options: &Options) -> Result<LockGuard, Error> {
    let since = options.client.table.clock.now();

    loop {
        // The acquisition is dropped before the wait below, which releases its requests.
        let outcome = Acquisition::start(options).await?.guard().await;
        let error = match outcome {
            Ok(guard) => return Ok(guard),
            Err(error) => error,
        };

        // This rare path is boxed, so that it does not enlarge the future of every call.
        let may_retry = Box::pin(options.wait_for_servers(&error, since)).await;
        if !may_retry {
            return Err(error);
        }
    }
}

impl Future for LockRequest {
    type Output = Result<LockGuard, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(options) = self.begin() {
            self.running = Some(Box::pin(async move { lock(&options).await }));
        }
        match &mut self.running {
            Some(running) => running.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}

impl fmt::Debug for LockRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.options {
            Some(options) => write!(f, "LockRequest({:?})", options.names),
            None => f.write_str("LockRequest(running)"),
        }
    }
}

/// The future of [`FifoRedlock::try_lock`](crate::FifoRedlock::try_lock). It borrows nothing, so
/// you can spawn it.
#[must_use = "futures do nothing unless awaited"]
pub struct TryLock(pub(crate) BoxFuture<'static, Result<LockGuard, Error>>);

impl Future for TryLock {
    type Output = Result<LockGuard, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl fmt::Debug for TryLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TryLock").finish_non_exhaustive()
    }
}

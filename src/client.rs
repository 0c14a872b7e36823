//! The client handle: [`FifoRedlock`]. Its methods for operators are in [`admin`](crate::admin).

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    acquisition::MultiGuard,
    builder::FifoRedlockBuilder,
    driver::Client,
    error::{BuildError, LockError},
    guard::LockGuard,
    lock::{LockRequest, while_held},
    proto::id::Kind,
    semaphore::Semaphore,
    ticket::Ticket,
};
#[cfg(feature = "test-util")]
use crate::{builder::Opened, memory::MemoryCluster, settings::Settings};

/// A client of the lock: cheap to clone, shared by all tasks of a service.
///
/// It keeps one connection to each node, and one task that keeps all its tickets and leases.
///
/// # Examples
///
/// ```no_run
/// # use std::time::Duration;
/// use redlock_fifo::FifoRedlock;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = FifoRedlock::connect(["redis://a", "redis://b", "redis://c"]).await?;
/// let guard = redlock.lock("invoice:42", Duration::from_secs(10)).await?;
/// println!("mine, with fencing token {}", guard.fencing_token());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct FifoRedlock {
    pub(crate) client: Arc<Client>,
}

impl FifoRedlock {
    /// Connects to independent Redis or Valkey servers, with all settings at their defaults.
    ///
    /// Each server is one node. Three nodes survive the failure of one, five the failure of two. Returns once a quorum
    /// of the nodes is connected. A node that is down causes no error: the client connects to it when it is back.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future closes the connections.
    ///
    /// # Errors
    ///
    /// [`BuildError`] if no quorum could be reached, or if one of the servers is not fit to be a node.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), redlock_fifo::BuildError> {
    /// use redlock_fifo::FifoRedlock;
    /// let redlock = FifoRedlock::connect(["redis://a", "redis://b", "redis://c"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self, BuildError> {
        let builder = urls.into_iter().fold(Self::builder(), |builder, url| builder.node(url));
        builder.connect().await
    }

    /// A builder, for other settings and other connections.
    pub fn builder() -> FifoRedlockBuilder {
        FifoRedlockBuilder::default()
    }

    /// A client on a fresh [`MemoryCluster`] of `nodes` nodes, for tests and examples.
    ///
    /// # Panics
    ///
    /// If `nodes` is zero, or if called outside a Tokio runtime.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), redlock_fifo::LockError> {
    /// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("a", std::time::Duration::from_secs(1)).await?;
    /// # drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "test-util")]
    pub fn in_memory(nodes: usize) -> Self {
        assert!(nodes > 0, "a lock needs at least one node");
        Opened::in_memory(&[MemoryCluster::new(nodes)], Settings::default()).start(None)
    }

    /// Asks for the lock on `resource`, in order of arrival. Await the returned request to get the guard.
    ///
    /// `ttl` is how long the lease lasts if nothing extends it, in whole milliseconds, at least 100. The guard extends
    /// the lease at least three times per ttl. A short ttl frees the lock sooner after a crash; a long one tolerates
    /// longer pauses, up to `restart_grace`. 10 s suits most jobs. The order is decided when a quorum of the nodes
    /// records the request, not when this is called.
    ///
    /// With the default settings the request gives up after 12 s without moving forward. If a holder may work for
    /// longer, set [`LockRequest::wait_forever`] or [`LockRequest::wait_timeout`].
    ///
    /// # Examples
    ///
    /// Leave the line when a client hangs up:
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # async fn hung_up() { std::future::pending().await }
    /// tokio::select! {
    ///     guard = redlock.lock("invoice:42", Duration::from_secs(10)) => {
    ///         guard?.release().await?;
    ///     }
    ///     () = hung_up() => {} // the place in line is free again
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, resource: impl Into<String>, ttl: Duration) -> LockRequest {
        LockRequest::new(self.client.clone(), vec![resource.into()], Kind::Exclusive, ttl)
    }

    /// Takes the lock if it is free and nobody waits for it; returns `None` if not.
    ///
    /// A held lock gives `None`, never an error. An error means that the attempt could not be decided. If several
    /// clients try at once, the nodes settle which of them is first. That takes at most two `node_timeout`s.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// [`LockError::NoQuorum`] if too few nodes answered, or if nodes have restarted too recently to vote;
    /// [`LockError::ShutDown`]; [`LockError::Stopped`]; [`LockError::Argument`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// if let Some(guard) = redlock.try_lock("refresh-cache", Duration::from_secs(10)).await? {
    ///     // No other replica refreshes it at this moment.
    ///     guard.release().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn try_lock(
        &self,
        resource: impl Into<String>,
        ttl: Duration,
    ) -> Result<Option<LockGuard>, LockError> {
        self.lock(resource, ttl).try_once().await
    }

    /// Takes a place in line, and returns a ticket once a quorum of the nodes has recorded it. Requests that are
    /// made after that are served later.
    ///
    /// This is short for [`lock`](Self::lock)[`.enqueue()`](LockRequest::enqueue), which also has options, such as
    /// [`wait_forever`](LockRequest::wait_forever).
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// [`LockError::QueueFull`] if `fifo_queue_length` waiters are ahead; [`LockError::NoQuorum`] if too few nodes answered;
    /// [`LockError::ShutDown`]; [`LockError::Stopped`]; [`LockError::Argument`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let mut ticket = redlock.enqueue("deploy", Duration::from_secs(10)).await?;
    /// // … say that it is queued, then:
    /// let guard = ticket.acquire().await?;
    /// # guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn enqueue(
        &self,
        resource: impl Into<String>,
        ttl: Duration,
    ) -> Result<Ticket, LockError> {
        self.lock(resource, ttl).enqueue().await
    }

    /// Runs `work` under the lock, and stops it when the lease is lost. This is short for
    /// [`lock`](Self::lock)[`.run(work)`](LockRequest::run), which also has options.
    ///
    /// With the default settings, it stops waiting after 12 s without moving up in line; see
    /// [`fifo_retry_count`](crate::FifoRedlockBuilder::fifo_retry_count).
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
    /// Those of [`lock`](Self::lock), and [`LockError::LeaseLost`] if the lease ended before the work did.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let total = redlock
    ///     .with_lock("billing", Duration::from_secs(10), async |guard| {
    ///         bill(guard.fencing_token()).await
    ///     })
    ///     .await?;
    /// # async fn bill(_: u64) -> u64 { 7 }
    /// # assert_eq!(total, 7);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn with_lock<T>(
        &self,
        resource: impl Into<String>,
        ttl: Duration,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<T, LockError> {
        self.lock(resource, ttl).run(work).await
    }

    /// Asks for the locks on all `resources` at once. Await the returned request to get one guard for all of them.
    ///
    /// You get all or none. The order of the names does not matter. Callers that want some of the same names cannot
    /// deadlock, unless a task that already has a guard waits for a name that sorts before the one it holds. The
    /// request first tries all names at once. If one is taken, it keeps the names that sort before that one, and waits
    /// for the rest one by one, in order.
    ///
    /// A single attempt ([`try_once`](LockRequest::try_once)) that gets the first name waits up to two `node_timeout`s
    /// for the others, so that one of several simultaneous attempts wins. It holds the earlier names meanwhile.
    ///
    /// `ttl`, and for how long the request waits, are as for [`lock`](Self::lock). The 12 s without moving forward
    /// apply to each name in turn. Without any name you get an empty guard at once, which is never lost.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # async fn transfer(_: Option<u64>, _: Option<u64>) {}
    /// redlock
    ///     .lock_all(["account:7", "account:3"], Duration::from_secs(10))
    ///     .run(async |accounts| {
    ///         transfer(accounts.fencing_token("account:7"), accounts.fencing_token("account:3")).await
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock_all(
        &self,
        resources: impl IntoIterator<Item = impl AsRef<str>>,
        ttl: Duration,
    ) -> LockRequest<MultiGuard> {
        let names = resources.into_iter().map(|name| name.as_ref().to_owned());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names.dedup();
        LockRequest::new(self.client.clone(), names, Kind::Exclusive, ttl)
    }

    /// A semaphore: at most `permits` holders at a time, across all processes. Nothing is sent until you ask for a
    /// permit.
    ///
    /// Semaphores and locks have separate names: a lock of the same name is unrelated. There can be up to 1,000
    /// permits.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let vendor = redlock.semaphore("vendor", 3);
    /// let permit = vendor.acquire(Duration::from_secs(10)).await?;
    /// assert_eq!(vendor.available().await?, 2);
    /// # permit.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn semaphore(&self, name: impl Into<String>, permits: u32) -> Semaphore {
        Semaphore::new(self.client.clone(), name.into(), permits)
    }

    /// Leader election: runs `work` in one process at a time. If that process fails, another one takes over.
    ///
    /// Waits until this client leads, however long that takes, and runs `work`. If the lease is lost, `work` is dropped
    /// at its next await, and this client stands for election again. So `work` may run several times. When `work`
    /// returns, this call returns its value, and the next candidate leads. To resign, drop this future. Do so before
    /// [`drain`](Self::drain), which would otherwise wait for `work` to return.
    ///
    /// The fencing token is the term. It rises with every leader; see [`LockGuard::fencing_token`]. The builder's
    /// `max_hold`, if set, ends each term.
    ///
    /// To spawn this future, make `work` an `async move` closure that owns what it captures. If it captures a
    /// reference, the compiler cannot prove that the future is `Send`.
    ///
    /// # Cancel safety
    ///
    /// Dropping this future drops `work`, and the next candidate leads.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`]; [`LockError::Stopped`]; [`LockError::Argument`]. While too few nodes answer, this
    /// call keeps trying.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # async fn schedule_jobs(_: u64) {}
    /// let leads = redlock.lead("scheduler", Duration::from_secs(10), async |guard| {
    ///     schedule_jobs(guard.fencing_token()).await
    /// });
    /// leads.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lead<T>(
        &self,
        resource: impl Into<String>,
        ttl: Duration,
        mut work: impl AsyncFnMut(&LockGuard) -> T,
    ) -> Result<T, LockError> {
        let (resource, table) = (resource.into(), &self.client.table);
        loop {
            match self.lock(&resource, ttl).wait_forever().auto_extend(true).await {
                Ok(guard) => {
                    if let Ok(value) = while_held(&guard, work(&guard)).await {
                        // The work is done even if the release fails.
                        let _ = guard.release().await;
                        return Ok(value);
                    }
                }
                Err(LockError::NoQuorum(_)) => table.pause(table.settings.timing.retry(ttl)).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Gives up every place in line. Then it waits until a quorum of the nodes has confirmed all earlier drops, leaves
    /// and releases, or until everything has expired. It then waits for the remaining nodes, for at most
    /// two `node_timeout`s.
    ///
    /// New and waiting requests get [`LockError::ShutDown`]. Guards that are still held stay valid, and can be
    /// released or dropped later. Await this on SIGTERM, so that the places and locks of this process are free at
    /// once. Without a quorum it takes about as long as the longest ttl, or a little longer. To set a limit, or to
    /// wait for the guards as well, use [`drain`](Self::drain).
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the client stays shut down and the clean-up goes on; call again to wait for it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// drop(redlock.lock("report", Duration::from_secs(10)).await?);
    /// redlock.shutdown().await; // now the lock is free on all nodes
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shutdown(&self) {
        self.client.table.shut_down().await;
    }

    /// Shuts the client down, and gives the work under its locks up to `limit` to finish.
    ///
    /// New and waiting requests get [`LockError::ShutDown`] at once. Guards stay valid, and are renewed as before,
    /// until they are dropped. Returns `true` as soon as no lease is held, and each release has been confirmed by a
    /// quorum of the nodes or has expired. Unlike [`shutdown`](Self::shutdown), it does not wait for the other nodes.
    ///
    /// Returns `false` if `limit` ends first. Guards that are still held then report
    /// [`LeaseLost::Drained`](crate::LeaseLost::Drained). Their locks are not released, since the work may still be
    /// running: they expire within their ttl.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the client stays shut down and the clean-up goes on, but `limit` no longer applies.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("report", Duration::from_secs(10)).await?;
    /// let work = async move {
    ///     // … finish the work, then:
    ///     drop(guard);
    /// };
    /// // On SIGTERM:
    /// let (in_time, ()) = tokio::join!(redlock.drain(Duration::from_secs(25)), work);
    /// assert!(in_time);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drain(&self, limit: Duration) -> bool {
        self.client.table.drain(limit).await
    }
}

impl fmt::Debug for FifoRedlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<&str> = self.client.table.nodes.iter().map(|node| node.name()).collect();
        f.debug_struct("FifoRedlock").field("nodes", &nodes).finish()
    }
}

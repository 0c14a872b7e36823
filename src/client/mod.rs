//! The client handle: [`FifoRedlock`].

pub(crate) mod builder;
#[cfg(feature = "serde")]
pub(crate) mod config;
mod opening;
pub(crate) mod semaphore;

use std::{fmt, sync::Arc, time::Duration};

#[cfg(feature = "test-util")]
use crate::testing::MemoryDeployment;
use crate::{
    admin::Admin,
    client::{
        builder::{Builder, IntoUrls},
        semaphore::Semaphore,
    },
    driver::partitions::Client,
    error::{BuildError, StillHeld},
    health::Health,
    lock::request::{LockRequest, TryLock},
    proto::id::Kind,
};

/// A client that takes fair locks on Redis. Callers wait in a queue, and whoever asked first is
/// served first.
///
/// ```no_run
/// use redlock_fifo::FifoRedlock;
/// use std::{error::Error, time::Duration};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn Error>> {
///     let redlock = FifoRedlock::connect("redis://127.0.0.1").await?;
///     let outcome = send_invoice(&redlock).await;
///
///     // Shut down even if the work has failed. This waits until Redis has confirmed the release.
///     redlock.shutdown(Duration::from_secs(25)).await?;
///     outcome
/// }
///
/// async fn send_invoice(redlock: &FifoRedlock) -> Result<(), Box<dyn Error>> {
///     let _guard = redlock.lock("invoice:42", Duration::from_secs(10)).await?;
///     println!("No other process has invoice 42 now.");
///     Ok(())
/// }
/// ```
///
/// Connect once per process, and clone the client for each task that needs it. Clones are cheap.
/// They share one connection to each server, and one background task that renews and releases all
/// their locks. Use [`builder`](Self::builder) to change any setting.
#[derive(Clone)]
#[doc(alias = "Redlock")]
pub struct FifoRedlock {
    pub(crate) client: Arc<Client>,
}

impl FifoRedlock {
    /// Connects to Redis or Valkey, with all settings at their defaults.
    ///
    /// Each URL is one node: a server or a managed service, with or without replicas; a Sentinel
    /// service; or a cluster (see [`Builder::nodes`]). One is enough. Three independent nodes
    /// survive the failure of one without a pause.
    ///
    /// Returns once a quorum of the nodes is connected, and tries for up to 10 s. The client
    /// connects to the other nodes when they are back. For a service that must start while Redis is
    /// down, use [`Builder::connect_lazy`].
    ///
    /// # Cancel safety
    ///
    /// Dropping this future closes the connections.
    ///
    /// # Errors
    ///
    /// [`BuildError`] if no quorum could be reached, or if one of the servers cannot be used as a
    /// node.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), redlock_fifo::BuildError> {
    /// use redlock_fifo::FifoRedlock;
    ///
    /// let one_server = FifoRedlock::connect("redis://127.0.0.1").await?;
    /// let three_servers = FifoRedlock::connect(["redis://a", "redis://b", "redis://c"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect<Shape>(urls: impl IntoUrls<Shape>) -> Result<Self, BuildError> {
        Self::builder().nodes(urls).connect().await
    }

    /// Requests the lock `name`, in order of arrival. Await the returned request to get the guard.
    ///
    /// The request joins the queue when it is first polled, and its place is fixed once Redis has
    /// recorded it.
    ///
    /// # Names
    ///
    /// The name, after the [`key_prefix`](Builder::key_prefix), is the lock's Redis key. A request
    /// fails with [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the name is empty, or if
    /// that key:
    ///
    /// - is longer than 16 KiB, or contains `:redlock-fifo:`;
    /// - has a brace but no hash tag, such as `job:{}` or `a{b`;
    /// - is only a hash tag, such as `{job}`.
    ///
    /// So encode any part of a name that comes from your users, for example in hex.
    ///
    /// # Choosing a ttl
    ///
    /// Use 10 s for short work, and 30 s for work that should survive a crash of Redis.
    /// [Some crashes](crate::docs::deploying#which-crashes-a-held-lock-survives) still end the lease.
    /// The ttl need not cover the work, because the client renews the lease three times per ttl. The
    /// ttl decides these things instead:
    ///
    /// - how long a crashed holder blocks the next waiter;
    /// - how long a released lock can stay taken if Redis restarts from an older snapshot;
    /// - how long a holder can be paused or disconnected before it loses the lock. A ttl above
    ///   [`restart_grace`](Builder::restart_grace) (30 s) does not make that any longer.
    ///
    /// The ttl is taken in whole milliseconds, and must be at least 100 ms. Below 1 s, a short stall
    /// can cost you the lock.
    ///
    /// # How long it waits
    ///
    /// By default, the request gives up after 12 s without moving up in the queue, or after an outage
    /// of Redis that lasts as long. The pause after a restart or a failover does not count. If a
    /// holder may work for longer, add [`LockRequest::wait_forever`] or
    /// [`LockRequest::wait_timeout`].
    ///
    /// # Examples
    ///
    /// Leave the queue when a client hangs up:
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
    ///     () = hung_up() => {} // the place in the queue is free again
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl Into<String>, ttl: Duration) -> LockRequest {
        LockRequest::new(self.client.clone(), vec![name.into()], Kind::Exclusive, ttl)
    }

    /// Takes the lock if it is free and nobody waits for it, and fails otherwise. This is short
    /// for [`lock`](Self::lock)[`.try_acquire()`](LockRequest::try_acquire).
    ///
    /// # Cancel safety
    ///
    /// Dropping this future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// Those of [`try_acquire`](LockRequest::try_acquire). Use
    /// [`Error::is_busy`](crate::Error::is_busy) to tell a lock that is taken from an outage.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # async fn refresh_cache() {}
    /// match redlock.try_lock("refresh-cache", Duration::from_secs(10)).await {
    ///     Ok(_guard) => refresh_cache().await,
    ///     Err(error) if error.is_busy() => println!("another instance is refreshing it"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn try_lock(&self, name: impl Into<String>, ttl: Duration) -> TryLock {
        TryLock(Box::pin(self.lock(name, ttl).try_acquire()))
    }

    /// Requests the locks on all `names` at once. Await the returned request to get one guard for
    /// all of them.
    ///
    /// You get all or none. The order of the names does not matter, nor do duplicates. Callers that
    /// want some of the same names cannot deadlock, unless a task that already has a guard waits
    /// for a name that sorts before the one it holds. The request first tries all names at once. If
    /// one is taken, it keeps the names that sort before that one, waits for it, and then tries the
    /// rest again. A wait thus spreads to the names that it keeps, so set a short `wait_timeout`, and
    /// [let fewer requests wait](crate::docs::deploying#how-many-requests-may-wait).
    ///
    /// This request can be overtaken on the names that it has yet to reach, or if it has to start
    /// again ([F6](crate::docs::guarantees#fairness)).
    ///
    /// `ttl` and the time limit work as in [`lock`](Self::lock). The 12 s without moving forward
    /// apply to each name in turn. A request without any name is refused. The guard has one
    /// [fencing token](crate::LockGuard::fencing_token), which is valid for each of the names.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # async fn transfer(_: u64) -> std::io::Result<()> { Ok(()) }
    /// redlock
    ///     .lock_all(["account:7", "account:3"], Duration::from_secs(10))
    ///     .run(|lease| transfer(lease.fencing_token()))
    ///     .await??;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock_all(
        &self,
        names: impl IntoIterator<Item = impl AsRef<str>>,
        ttl: Duration,
    ) -> LockRequest {
        let names = names.into_iter().map(|name| name.as_ref().to_owned());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names.dedup();
        LockRequest::new(self.client.clone(), names, Kind::Exclusive, ttl)
    }

    /// A semaphore: at most `permits` holders at a time, across all processes. Nothing is sent
    /// until you request a permit.
    ///
    /// Semaphores and locks have separate names: a lock of the same name is unrelated. There can be
    /// up to 1,000 permits.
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

    /// Whether locks can be acquired now, and the state of each node. This returns at once, so a
    /// health check can call it often. Use it as a readiness probe only if every route needs a lock.
    ///
    /// A node that has closed its connection shows at once. An idle client checks its nodes only
    /// every 20 s, but each call of this method prompts a check, at most every 2 s. Later calls
    /// then show a node that refuses writes; one that hangs shows after about 4 s. The client
    /// recovers from all of these by itself.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// # let cluster = redlock_fifo::testing::MemoryDeployment::new(3);
    /// # let redlock = redlock_fifo::FifoRedlock::builder().memory(&cluster).connect().await.unwrap();
    /// let health = redlock.health();
    /// let status = if health.is_ready() { 200 } else { 503 };
    /// println!("{status} {health}");
    /// # assert_eq!(status, 200);
    /// # }
    /// ```
    pub fn health(&self) -> Health {
        self.client.health()
    }

    /// Shuts this client and all its clones down, and gives the work under its locks up to `limit`
    /// to finish. Await this before the process ends, so that its locks are free at once. Drop your
    /// own guards first, or this waits for them until `limit`.
    ///
    /// Waiting and new requests fail with [`ErrorKind::ShutDown`](crate::ErrorKind::ShutDown).
    /// Guards are renewed as before. The work of [`run`](LockRequest::run),
    /// [`lead`](LockRequest::lead) and [`while_held`](crate::LockGuard::while_held) can still take further
    /// locks, so that it can finish. That does not extend to a task that the work spawns, or to
    /// code that merely holds a guard.
    ///
    /// A request that has won its lock, and is storing its [`min_hold`](LockRequest::min_hold), still
    /// gets its guard if you keep polling it. If that takes until shortly before `limit`, the
    /// request fails, and the client releases the lock and logs a warning.
    ///
    /// Returns once all guards are gone and a quorum of the nodes has confirmed each release.
    /// Within `limit`, it waits up to two `node_timeout`s more for the other nodes. On a server
    /// with replicas, the client then leaves, so that no failover waits for it. If one is under
    /// way, the client follows it first, so allow 25 s.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the client stays shut down and the clean-up goes on, but `limit`
    /// no longer applies.
    ///
    /// # Errors
    ///
    /// [`StillHeld`] if `limit` ends first. Guards that are still held then report
    /// [`LeaseLost::ShutDown`](crate::LeaseLost::ShutDown), which cancels any work under `run`,
    /// `lead` or `while_held`. Their locks are not released, since other work may still be running:
    /// they expire within their ttl.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # async fn write_report() -> std::io::Result<()> { Ok(()) }
    /// let guard = redlock.lock("report", Duration::from_secs(10)).await?;
    /// let report = tokio::spawn(guard.run(|_| write_report()));
    /// // On SIGTERM:
    /// redlock.shutdown(Duration::from_secs(25)).await?;
    /// // The task, the lease and the work can each fail.
    /// report.await???;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shutdown(&self, limit: Duration) -> Result<(), StillHeld> {
        self.client.shut_down(limit).await
    }

    /// The calls that list, inspect, watch and revoke the locks of all clients.
    pub fn admin(&self) -> Admin {
        Admin {
            client: self.client.clone(),
        }
    }

    /// A builder, for other settings and other connections.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// A client on a fresh [`MemoryDeployment`] of `nodes` nodes, for tests and examples.
    ///
    /// # Panics
    ///
    /// If `nodes` is zero, or if called outside a Tokio runtime.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), redlock_fifo::Error> {
    /// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("a", std::time::Duration::from_secs(1)).await?;
    /// # drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "test-util")]
    pub fn in_memory(nodes: usize) -> Self {
        assert!(nodes > 0, "a lock needs at least one node");
        Self::builder()
            .memory(&MemoryDeployment::new(nodes))
            .start()
    }

    /// Ends this client's leases on `name` at once, as if Redis had lost them. For tests; see the
    /// [manual](crate::docs::testing#when-the-lock-is-lost).
    ///
    /// Their guards report [`LeaseLost::QuorumLost`](crate::LeaseLost::QuorumLost), and the lock
    /// passes to the next waiter.
    #[cfg(feature = "test-util")]
    pub fn lose_lease(&self, name: &str) {
        self.client.partition_of(name).table.lose_leases(name);
    }
}

impl fmt::Debug for FifoRedlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.client.table.nodes.iter();
        let nodes: Vec<&str> = nodes.map(|node| node.name()).collect();
        f.debug_struct("FifoRedlock")
            .field("nodes", &nodes)
            .finish()
    }
}

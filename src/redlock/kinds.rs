//! Several locks at once, semaphores, and leading.

use std::time::Duration;

use super::FifoRedlock;
use crate::{
    acquire::{self, LockRequest, Semaphore},
    error::LockError,
    guard::{LockGuard, MultiGuard},
};

impl FifoRedlock {
    /// Asks for the locks on all `resources` at once. Await the returned request to get one guard for all of them.
    ///
    /// You get all or none. The order of the names does not matter. Callers that want some of the same names cannot
    /// deadlock, unless a task that already has a guard waits for a name that sorts before the one it holds. The
    /// request takes its place in every line at the start. While it waits for one name, it lets others go first on the
    /// names that sort after that one. It keeps those that sort before it.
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
        LockRequest::new(self.client.clone(), names, ttl)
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
        work: impl AsyncFnMut(&LockGuard) -> T,
    ) -> Result<T, LockError> {
        acquire::lead(&self.client, resource.into(), ttl, work).await
    }
}

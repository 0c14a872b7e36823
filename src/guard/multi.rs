//! The guard of several locks.

use std::time::Duration;

use futures::{
    StreamExt,
    future::{join_all, pending},
    stream::FuturesUnordered,
};

use crate::{
    error::{ExtendError, ReleaseError},
    guard::{LockGuard, Lost},
};

/// Several held locks, extended in the background until the guard is dropped or released.
///
/// Returned by [`FifoRedlock::lock_all`](crate::FifoRedlock::lock_all). It has one [`LockGuard`] per name, and is lost
/// as soon as one of them is. Each name has a fencing token of its own.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let guard = redlock.lock_all(["account:7", "account:3"], Duration::from_secs(10)).await?;
/// let (from, to) = (guard.fencing_token("account:7"), guard.fencing_token("account:3"));
/// assert!(from.is_some() && to.is_some());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the locks are released when the guard is dropped"]
pub struct MultiGuard {
    /// Sorted by name.
    guards: Vec<LockGuard>,
}

impl MultiGuard {
    pub(crate) fn new(guards: Vec<LockGuard>) -> Self {
        Self { guards }
    }

    #[cfg(test)]
    pub(crate) fn into_guards(self) -> Vec<LockGuard> {
        self.guards
    }

    /// The guard of each lock, sorted by name.
    pub fn guards(&self) -> &[LockGuard] {
        &self.guards
    }

    /// The fencing token of one of the locks; `None` if `resource` is not among them. See
    /// [`LockGuard::fencing_token`].
    pub fn fencing_token(&self, resource: &str) -> Option<u64> {
        let guard = self.guards.iter().find(|guard| guard.resource() == resource)?;
        Some(guard.fencing_token())
    }

    /// How much longer all leases can be trusted if nothing extends them; zero once one is lost.
    pub fn validity(&self) -> Duration {
        self.guards.iter().map(LockGuard::validity).min().unwrap_or(Duration::MAX)
    }

    /// Whether all leases can still be trusted; false once one is lost. Read from the clock, without the
    /// network; see [`LockGuard::is_held`].
    pub fn is_held(&self) -> bool {
        self.guards.iter().all(LockGuard::is_held)
    }

    /// Makes all leases last at least `ttl` from now; see [`LockGuard::extend`].
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped after its first poll, the extension is still carried out in the background.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::extend`], if extending any of the locks fails.
    pub async fn extend(&self, ttl: Duration) -> Result<(), ExtendError> {
        join_all(self.guards.iter().map(|guard| guard.extend(ttl))).await.into_iter().collect()
    }

    /// Completes with the reason when any of the locks is lost; see [`LockGuard::lost`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a lost lease stays lost.
    pub fn lost(&self) -> Lost {
        let all: Vec<Lost> = self.guards.iter().map(LockGuard::lost).collect();
        Lost::new(async {
            let mut all: FuturesUnordered<_> = all.into_iter().collect();
            match all.next().await {
                Some(why) => why,
                None => pending().await,
            }
        })
    }

    /// Releases all locks, and waits until a quorum of the nodes has confirmed each.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the release goes on in the background.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::release`]: [`ReleaseError::Lost`] if one of the leases had already ended. If no lease was
    /// lost, the error is that of a lock whose release failed.
    pub async fn release(self) -> Result<(), ReleaseError> {
        let released = join_all(self.guards.into_iter().map(LockGuard::release)).await;
        let failed = released.into_iter().filter_map(Result::err);
        // Report a lost lease first.
        failed.min_by_key(|error| !matches!(error, ReleaseError::Lost(_))).map_or(Ok(()), Err)
    }
}

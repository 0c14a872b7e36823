//! The permit of a semaphore.

use std::time::Duration;

use crate::{
    error::{ExtendError, ReleaseError},
    guard::{LockGuard, Lost},
};

/// One of the permits of a [`Semaphore`](crate::Semaphore), extended in the background until it is dropped or released.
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
/// assert!(permit.slot() < 3);
/// permit.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the permit is given back when it is dropped"]
pub struct Permit {
    slot: u32,
    guard: LockGuard,
}

impl Permit {
    pub(crate) fn new(slot: u32, guard: LockGuard) -> Self {
        Self { slot, guard }
    }

    /// Which of the permits this is, from 0. No two valid permits have the same slot.
    pub fn slot(&self) -> u32 {
        self.slot
    }

    /// A number that rises with every lease of this slot. A store that checks tokens has to keep the highest one *per
    /// slot*; see [`LockGuard::fencing_token`].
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

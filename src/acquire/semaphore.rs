//! The handle of a semaphore.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::join_all;

use crate::{
    acquire::{LockRequest, permit::Slots},
    client::Client,
    error::LockError,
    guard::Permit,
};

/// How many slots are inspected concurrently.
const AT_ONCE: u32 = 64;

/// A semaphore that processes share: it has a fixed number of permits. Returned by
/// [`FifoRedlock::semaphore`](crate::FifoRedlock::semaphore).
///
/// Permits are given in the order in which they were asked for. If a process dies, its permits are free again when
/// their ttl has run out.
///
/// All clients must use the same number of permits; nothing checks this. If they differ, the largest number is the
/// limit, and a client with a smaller one may block the waiters behind it although permits are free.
///
/// If a permit is lost, `run` stops your work. A request that the work has already sent elsewhere may still be in
/// flight when the next holder begins.
///
/// # Examples
///
/// At most three calls to a vendor, from all replicas together:
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let vendor = redlock.semaphore("vendor", 3);
/// let answer = vendor.acquire(Duration::from_secs(10)).run(async |_| call_vendor().await).await?;
/// # async fn call_vendor() -> u8 { 7 }
/// # assert_eq!(answer, 7);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Semaphore {
    client: Arc<Client>,
    slots: Slots,
}

impl Semaphore {
    pub(crate) fn new(client: Arc<Client>, name: String, permits: u32) -> Self {
        Self { client, slots: Slots { name, permits } }
    }

    /// The semaphore's name.
    pub fn name(&self) -> &str {
        &self.slots.name
    }

    /// The total number of permits.
    pub fn permits(&self) -> u32 {
        self.slots.permits
    }

    /// Asks for a permit, in order of arrival. Await the returned request to get it.
    ///
    /// `ttl` is how long the permit lasts if this process dies. See [`FifoRedlock::lock`](crate::FifoRedlock::lock) for
    /// how to choose it, and for how long the request waits. [`try_once`](LockRequest::try_once) returns `None` if no
    /// permit is free, or if others have waited in front of it for 200 ms. [`enqueue`](LockRequest::enqueue) returns a
    /// ticket that reports its position in line.
    pub fn acquire(&self, ttl: Duration) -> LockRequest<Permit> {
        LockRequest::new(self.client.clone(), self.slots.clone(), ttl)
    }

    /// How many permits are currently free. Other callers may have taken them by the time this returns. A caller that
    /// is acquiring a permit may briefly hold several.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: nothing is changed.
    ///
    /// # Errors
    ///
    /// Those of [`FifoRedlock::inspect`](crate::FifoRedlock::inspect), and [`LockError::Argument`] for a name or a
    /// number of permits that [`acquire`](Self::acquire) refuses.
    pub async fn available(&self) -> Result<u32, LockError> {
        self.slots.check()?;
        let (mut free, mut slot) = (0, 0);
        while slot < self.slots.permits {
            let until = self.slots.permits.min(slot + AT_ONCE);
            let held = join_all((slot..until).map(|slot| self.is_held(slot))).await;
            for held in held {
                free += u32::from(!held?);
            }
            slot = until;
        }
        Ok(free)
    }

    async fn is_held(&self, slot: u32) -> Result<bool, LockError> {
        let reports = self.client.inspect(&self.slots.slot(slot)).await?;
        let held = reports.iter().flatten().filter(|report| report.holder.is_some());
        Ok(held.count() >= self.client.nodes.quorum.size())
    }
}

impl fmt::Debug for Semaphore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Semaphore")
            .field("name", &self.slots.name)
            .field("permits", &self.slots.permits)
            .finish()
    }
}

//! The handle of a semaphore. A permit is a shared vote with a weight; see
//! [`scan`](crate::proto::scan).

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    admin::{self, Mode},
    driver::partitions::Client,
    error::Error,
    lock::{options::resource, request::LockRequest},
    proto::id::Kind,
};

/// A distributed semaphore with a fixed number of permits. Returned by
/// [`FifoRedlock::semaphore`](crate::FifoRedlock::semaphore).
///
/// Permits are granted in the order in which they were requested. If a process dies, its permits
/// are free again when their ttl has run out.
///
/// All clients must use the same number of permits; nothing checks this. If they differ, each
/// request is checked against its own client's total, so the permits in use never exceed the
/// largest total. A request with a smaller total blocks the waiters behind it.
///
/// If a permit is lost, `run` stops your work. A request that the work has already sent elsewhere
/// may still be in flight when the next holder begins.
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
/// let answer = vendor.acquire(Duration::from_secs(10)).run(|_| call_vendor()).await??;
/// # async fn call_vendor() -> std::io::Result<u8> { Ok(7) }
/// # assert_eq!(answer, 7);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Semaphore {
    client: Arc<Client>,
    name: String,
    permits: u32,
}

impl Semaphore {
    pub(crate) fn new(client: Arc<Client>, name: String, permits: u32) -> Self {
        Self {
            client,
            name,
            permits,
        }
    }

    /// Requests a permit, in order of arrival. Await the returned request to get its guard.
    ///
    /// `ttl` is how long the permit lasts if this process dies. See
    /// [`FifoRedlock::lock`](crate::FifoRedlock::lock) for how to choose it, and for how long the
    /// request waits. [`try_acquire`](LockRequest::try_acquire) fails at once if no permit is
    /// free. [`enqueue`](LockRequest::enqueue) returns a ticket that reports its position in the
    /// queue.
    pub fn acquire(&self, ttl: Duration) -> LockRequest {
        self.acquire_many(1, ttl)
    }

    /// Requests several permits at once; otherwise like [`acquire`](Self::acquire).
    ///
    /// The request gets all of them or none, so two jobs that each need most of the permits cannot
    /// block each other. Later requests wait behind it, even if there is room for them, so it does
    /// not starve. It fails with [`ErrorKind::InvalidArgument`](crate::ErrorKind::InvalidArgument)
    /// if `permits` is zero, or more than the semaphore has.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let gigabytes = redlock.semaphore("scratch-disk", 100);
    /// let export = gigabytes.acquire_many(70, Duration::from_secs(10)).await?;
    /// assert_eq!(gigabytes.available().await?, 30);
    /// # export.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn acquire_many(&self, permits: u32, ttl: Duration) -> LockRequest {
        let kind = Kind::Permit {
            weight: permits,
            limit: self.permits,
        };
        LockRequest::new(self.client.clone(), vec![self.name.clone()], kind, ttl)
    }

    /// How many permits are currently free. Other callers may have taken them by the time this
    /// returns. The count ignores waiters and restart graces, so a free permit may not be yours at
    /// once.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: nothing is changed.
    ///
    /// # Errors
    ///
    /// Those of [`inspect`](crate::admin::Admin::inspect), and
    /// [`ErrorKind::InvalidArgument`](crate::ErrorKind::InvalidArgument) for a name or a number of
    /// permits that [`acquire`](Self::acquire) refuses.
    pub async fn available(&self) -> Result<u32, Error> {
        let table = &self.client.partition_of(&self.name).table;

        // Validate the name and the number of permits as a request for one permit would.
        let kind = Kind::Permit {
            weight: 1,
            limit: self.permits,
        };
        let semaphore = resource(&table.settings.key_prefix, &self.name, kind)?;
        let inspection = admin::inspect(table, &[semaphore]).await;
        let inspection = inspection.map_err(|kind| kind.for_name(&self.name))?;

        // Clients with a larger total may together hold more than this semaphore has.
        let mut available = self.permits;
        for holder in inspection.holders() {
            if let Mode::Permits { count, .. } = holder.mode() {
                available = available.saturating_sub(count);
            }
        }
        Ok(available)
    }
}

impl fmt::Debug for Semaphore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Semaphore")
            .field("name", &self.name)
            .field("permits", &self.permits)
            .finish()
    }
}

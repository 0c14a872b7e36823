//! Load shedding: a limit on the requests that wait for a lock in this replica.
//!
//! Without a limit, the backlog of an outage can keep Redis overloaded for good.

use tokio::sync::{Semaphore, SemaphorePermit};

/// The accounts share this many buckets, so that memory use is fixed.
const BUCKETS: usize = 997;

pub struct WaitingRoom {
    total: Semaphore,
    /// Each bucket may use half of the room. Redis needs a round trip to say that a queue is full,
    /// and a flood on one account could fill the whole room meanwhile.
    buckets: [Semaphore; BUCKETS],
}

impl WaitingRoom {
    pub fn new(size: usize) -> Self {
        Self {
            total: Semaphore::new(size),
            buckets: std::array::from_fn(|_| Semaphore::new(size.div_ceil(2))),
        }
    }

    /// Admits a request until the permits are dropped. Returns `None` if there is no room for it.
    pub fn try_enter(&self, account: u32) -> Option<[SemaphorePermit<'_>; 2]> {
        let bucket = &self.buckets[account as usize % BUCKETS];
        let in_bucket = bucket.try_acquire().ok()?;
        let in_total = self.total.try_acquire().ok()?;
        Some([in_bucket, in_total])
    }
}

//! The busy names, and the requests that each of them gets.

use std::time::Duration;

use crate::{
    FifoRedlock, LockRequest,
    tests::simulation::{
        failovers::work::{LIMIT, WEIGHT},
        rng::SeededRng,
    },
};

/// A vote that nobody releases stalls its queue for this long. That is well above the promise, even
/// if the vote dates from before the replicas were lost.
const TTL: Duration = Duration::from_secs(20);

/// How long each request keeps its lease.
pub(super) const HOLD: Duration = Duration::from_millis(200);

/// A busy name, by the requests that it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    Writers,
    ReadersAndWriters,
    Permits,
    SeveralNames,
    /// Many of its waiters give up their places.
    Impatient,
}

impl Queue {
    pub(super) const ALL: [Self; 5] = [
        Self::Writers,
        Self::ReadersAndWriters,
        Self::Permits,
        Self::SeveralNames,
        Self::Impatient,
    ];

    /// Draws the next request for this queue.
    pub(super) fn request(self, redlock: &FifoRedlock, rng: &mut SeededRng) -> LockRequest {
        let name = format!("{self:?}");

        match self {
            Self::Writers => redlock.lock(name, TTL).wait_forever(),
            Self::ReadersAndWriters => {
                let request = redlock.lock(name, TTL).wait_forever();
                if rng.is(50) {
                    request.shared()
                } else {
                    request
                }
            }
            Self::Permits => {
                let semaphore = redlock.semaphore(name, LIMIT);
                semaphore.acquire_many(WEIGHT, TTL).wait_forever()
            }
            Self::SeveralNames => {
                let names = [format!("{name} 1"), format!("{name} 2")];
                redlock.lock_all(names, TTL).wait_forever()
            }
            Self::Impatient => redlock.lock(name, TTL).wait_timeout(HOLD + rng.millis(400)),
        }
    }
}

//! The referee: it sees every lease of a test, and knows nothing but the public API.
//!
//! A new guard is compared with the earlier leases that are still held at that moment, so no verdict depends on timing.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_fifo::{FifoRedlock, Lease, LockGuard, LockRequest};
use tokio::{task::JoinSet, time::sleep};

use crate::rig::TTL;

const PERMITS: u32 = 3;

/// The kinds of lock. The first three compete for the name `a`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Writer,
    Reader,
    /// `a` and `b`.
    Both,
    /// Two of three permits of `s`, so that two holders are too many.
    Permits,
}

impl Kind {
    pub(crate) const ALL: [Self; 4] = [Self::Writer, Self::Reader, Self::Both, Self::Permits];

    pub(crate) fn request(self, redlock: &FifoRedlock, ttl: Duration) -> LockRequest {
        match self {
            Self::Writer => redlock.lock("a", ttl),
            Self::Reader => redlock.lock("a", ttl).shared(),
            Self::Both => redlock.lock_all(["a", "b"], ttl),
            Self::Permits => redlock.semaphore("s", PERMITS).acquire_many(2, ttl),
        }
    }

    fn excludes(self, other: Self) -> bool {
        (self == Self::Permits) == (other == Self::Permits)
            && (self, other) != (Self::Reader, Self::Reader)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Ledger(Arc<Mutex<Book>>);

#[derive(Default)]
struct Book {
    held: Vec<(Kind, Lease)>,
    /// The highest token and the number of leases of each kind, by its index.
    tokens: BTreeMap<usize, (u64, usize)>,
    faults: Vec<String>,
}

impl Ledger {
    /// Records a guard that has just been acquired.
    pub(crate) fn enter(&self, kind: Kind, guard: &LockGuard) {
        let (book, token) = (&mut *self.0.lock().unwrap(), guard.fencing_token());
        book.held.retain(|(_, lease)| lease.is_held());
        // A guard that has already lost its lease may have been overtaken on its way here.
        if !guard.is_held() {
            return;
        }
        for (other, lease) in book.held.iter().filter(|(other, _)| kind.excludes(*other)) {
            book.faults.push(format!("two holders: {kind:?} {guard:?} beside {other:?} {lease:?}"));
        }
        for (other, (highest, _)) in &book.tokens {
            if kind != Kind::Permits && kind.excludes(Kind::ALL[*other]) && token <= *highest {
                book.faults.push(format!("token {token} of {kind:?} after {highest}"));
            }
        }
        let (highest, count) = book.tokens.entry(kind as usize).or_default();
        (*highest, *count) = (token.max(*highest), *count + 1);
        book.held.push((kind, guard.lease()));
    }

    /// Waits for a guard, and records it.
    pub(crate) async fn acquire(
        &self,
        kind: Kind,
        redlock: &FifoRedlock,
        ttl: Duration,
    ) -> LockGuard {
        let guard = kind.request(redlock, ttl).await.unwrap();
        self.enter(kind, &guard);
        guard
    }

    /// Lets each client take locks of every kind, and hold each for `hold`, until the result is dropped.
    pub(crate) fn contend(&self, clients: &[FifoRedlock], hold: Duration) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for (redlock, kind) in
            clients.iter().flat_map(|it| Kind::ALL.map(|kind| (it.clone(), kind)))
        {
            let ledger = self.clone();
            tasks.spawn(async move {
                loop {
                    match kind.request(&redlock, TTL).await {
                        Ok(guard) => {
                            ledger.enter(kind, &guard);
                            let _ = guard.while_held(sleep(hold)).await;
                        }
                        Err(error) => {
                            return ledger.0.lock().unwrap().faults.push(error.to_string());
                        }
                    }
                }
            });
        }
        tasks
    }

    /// How many leases there have been of each kind.
    pub(crate) fn counts(&self) -> [usize; 4] {
        let book = self.0.lock().unwrap();
        Kind::ALL.map(|kind| book.tokens.get(&(kind as usize)).map_or(0, |(_, count)| *count))
    }

    pub(crate) fn faults(&self) -> Vec<String> {
        self.0.lock().unwrap().faults.clone()
    }

    pub(crate) fn assert_clean(&self) {
        assert_eq!(self.faults(), [""; 0]);
    }
}

//! Tasks that ask for every kind of lease, all on the same few names.
//!
//! A request is reported only once it has a guard, with one entry per name.

use std::{collections::BTreeSet, time::Duration};

use redlock_fifo::{Error, FifoRedlock, LockGuard, LockRequest};
use tokio::time::{sleep, timeout};

use super::{
    LONGEST_TTL, PERMITS, RESOURCES, TASKS,
    contender::{enter, fail, tell},
};
use crate::{
    chance::Chance,
    clients::now,
    harness::worker::{Toil, report},
};

/// Starts the tasks of this process. They run until it is told to stop.
pub(crate) fn mix(redlock: &FifoRedlock, seed: u64, toil: &mut Toil) {
    for task in 0..TASKS {
        let mut mixer = Mixer { redlock: redlock.clone(), chance: Chance::new(seed, task) };
        let stopped = toil.stopped();
        toil.start(async move {
            while !*stopped.borrow() {
                mixer.request().await.unwrap_or_else(failed);
            }
        });
    }
}

struct Mixer {
    redlock: FifoRedlock,
    chance: Chance,
}

impl Mixer {
    async fn request(&mut self) -> Result<(), Error> {
        sleep(self.chance.millis(0, 60)).await;
        match self.chance.below(4) {
            0 => self.permit().await,
            1 => self.several().await,
            _ => self.single().await,
        }
    }

    async fn single(&mut self) -> Result<(), Error> {
        let (name, ttl, asked) = (self.name(), self.ttl(), now());
        let (request, is_shared) = (self.redlock.lock(&name, ttl), !self.chance.once_in(3));
        let request = if is_shared { request.shared() } else { request };
        let (recorded, guard) = if self.chance.once_in(2) {
            let mut ticket = request.enqueue().await?;
            (Some(now()), Some(ticket.acquire().await?))
        } else {
            (None, self.acquire(request).await?)
        };
        if let Some(guard) = guard {
            let id = locked("lock", &name, is_shared, asked, &guard);
            if let Some(at) = recorded {
                report(&format!("recorded {id} {}", at.as_nanos()));
            }
            self.work(&[id], || guard.remaining()).await;
            self.release(guard).await;
        }
        Ok(())
    }

    async fn several(&mut self) -> Result<(), Error> {
        let names: BTreeSet<_> = (0..2 + self.chance.below(3)).map(|_| self.name()).collect();
        let (ttl, asked) = (self.ttl(), now());
        let (request, is_shared) = (self.redlock.lock_all(&names, ttl), self.chance.once_in(3));
        let request = if is_shared { request.shared() } else { request };
        if let Some(all) = self.acquire(request).await? {
            let ids = names.iter().map(|name| locked("lock_all", name, is_shared, asked, &all));
            self.work(&ids.collect::<Vec<_>>(), || all.remaining()).await;
            self.release(all).await;
        }
        Ok(())
    }

    async fn permit(&mut self) -> Result<(), Error> {
        // A lock has this name too, and must not be affected.
        let semaphore = self.redlock.semaphore("m0", PERMITS);
        let weight = 1 + u32::from(self.chance.once_in(3));
        let (request, asked) = (semaphore.acquire_many(weight, self.ttl()), now());
        let permit = if self.chance.once_in(3) {
            Some(request.enqueue().await?.acquire().await?)
        } else {
            self.acquire(request).await?
        };
        if let Some(permit) = permit {
            let id = enter("permits", asked);
            report(&format!("shared {id}"));
            report(&format!("weighs {id} permits={weight}"));
            acquired(id, "semaphore", permit.fencing_token());
            // Permits are held for longer than locks, or they would rarely run short.
            sleep(self.chance.millis(0, 150)).await;
            self.work(&[id], || permit.remaining()).await;
            self.release(permit).await;
        }
        Ok(())
    }

    /// Most requests wait without a limit, so a deadlock keeps the process from stopping (L7).
    async fn acquire(&mut self, request: LockRequest) -> Result<Option<LockGuard>, Error> {
        let request = request.auto_extend(!self.chance.once_in(4));
        let patience = self.chance.millis(0, 150);
        match self.chance.below(8) {
            0 => request.try_acquire().await,
            1 => timeout(patience, request).await.ok().transpose(),
            2 => request.wait_timeout(patience).await.map(Some),
            _ => request.wait_forever().await.map(Some),
        }
    }

    /// Reports for how long a guard is valid, until the work is done or the lease is lost.
    async fn work(&mut self, ids: &[u64], validity: impl Fn() -> Duration) {
        let most = if self.chance.once_in(60) { 1500 } else { 40 };
        let done = now() + self.chance.millis(2, most);
        loop {
            let (at, left) = (now(), validity());
            if left.is_zero() {
                break;
            }
            for id in ids {
                report(&format!("held {id} {} {}", at.as_nanos(), left.as_nanos()));
            }
            if at > done {
                break;
            }
            sleep(Duration::from_millis(4)).await;
        }
        ids.iter().for_each(|id| tell("released", *id));
    }

    async fn release(&mut self, guard: LockGuard) {
        if !self.chance.once_in(4) {
            // Faults may make this fail. The test checks what is left in the end.
            let _ = guard.release().await;
        }
    }

    fn name(&mut self) -> String {
        format!("m{}", self.chance.below(RESOURCES))
    }

    fn ttl(&mut self) -> Duration {
        let most = u64::try_from(LONGEST_TTL.as_millis()).expect("short");
        self.chance.millis(most / 4, most + 1)
    }
}

fn locked(call: &str, name: &str, is_shared: bool, asked: Duration, guard: &LockGuard) -> u64 {
    let id = enter(name, asked);
    if is_shared {
        report(&format!("shared {id}"));
    }
    acquired(id, call, guard.fencing_token());
    id
}

fn acquired(id: u64, call: &str, token: u64) {
    report(&format!("called {id} {call}"));
    report(&format!("acquired {id} {} {token}", now().as_nanos()));
}

fn failed(error: Error) {
    fail(enter("none", now()), &error);
}

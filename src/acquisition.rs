//! Several locks at once, from ordinary guards (R12).
//!
//! The call tries all names at once. It keeps the guards that sort before the first name that was taken, releases the
//! others, and locks the rest in order. It thus never waits for a name while it holds a later one, so no cycle of
//! waiters can form (L7). Dropping the call drops its guards (C5).

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use futures::{
    StreamExt,
    future::{join_all, pending},
    stream::FuturesUnordered,
};

use crate::{
    error::{ExtendError, LockError, ReleaseError},
    guard::{LockGuard, Lost},
    proto::{request::Hold, resource::Resource, time::Time},
    runtime::Clock,
    waiter::{Limit, Options, Wait},
};

/// How the earlier names are held while the call waits for the later ones.
const MEANWHILE: Hold = Hold { auto_extend: true, max_hold: None };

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

/// Locks all names. A try fails with `TimedOut` if another request is in its way.
pub(crate) async fn lock_all(options: &Options, is_try: bool) -> Result<MultiGuard, LockError> {
    // Validate all names before sending anything.
    let resources = options.names.iter().map(|name| options.resource(name));
    let resources = resources.collect::<Result<Vec<_>, _>>()?;
    let (limit, mut first_restart) = (options.limit(is_try), None);
    loop {
        let collected = Arc::new(Collected::default());
        attended(options, &collected, collect(options, &resources, &collected, limit, is_try))
            .await?;
        let guard = MultiGuard { guards: std::mem::take(&mut collected.lock().guards) };
        if guard.guards.len() == resources.len() && guard.is_held() {
            guard.guards.iter().for_each(|guard| guard.hold(options.hold));
            return Ok(guard);
        }
        // Starting again is no progress, although the new requests cannot tell.
        let now = options.client.table.clock.now();
        let restarting = now.since(*first_restart.get_or_insert(now));
        if matches!(limit.wait, Wait::WhileMoving(Some(patience)) if restarting >= patience) {
            return Err(LockError::TimedOut {
                position: 0,
                holder_ttl: None,
                waited: now.since(limit.since),
            });
        }
    }
}

/// The guards that a call has got so far.
#[derive(Default)]
struct Collected(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    guards: Vec<LockGuard>,
    /// When the call was last polled.
    polled: Time,
}

impl Collected {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gets a guard for each resource in turn. Returns early if the earlier guards were given up.
async fn collect(
    options: &Options,
    resources: &[Arc<Resource>],
    collected: &Collected,
    mut limit: Limit,
    is_try: bool,
) -> Result<(), LockError> {
    let tries = resources.iter().map(|resource| options.ask(resource.clone(), true));
    let mut held = 0;
    for waiter in tries.collect::<Result<Vec<_>, _>>()? {
        match waiter.guard(limit, MEANWHILE).await {
            Ok(guard) => collected.lock().guards.push(guard),
            Err(LockError::TimedOut { .. } | LockError::NoQuorum(_)) if !is_try => break,
            // Another try may have got this name, and lets go when it finds that the first is ours.
            Err(LockError::TimedOut { .. }) if held > 0 => {
                limit.wait = Wait::AtMost(options.client.table.settings.timing.try_limit());
                break;
            }
            Err(error) => return Err(error),
        }
        held += 1;
    }
    for (index, resource) in resources.iter().enumerate().skip(held) {
        if collected.lock().guards.len() < index {
            break;
        }
        let guard = options.ask(resource.clone(), false)?.guard(limit, MEANWHILE).await?;
        collected.lock().guards.push(guard);
    }
    Ok(())
}

/// Awaits `work`. If this future stays unpolled for a waiter ttl, a task drops the guards that it has collected (C4).
async fn attended<T>(
    options: &Options,
    collected: &Arc<Collected>,
    work: impl Future<Output = T>,
) -> T {
    let table = &options.client.table;
    let (clock, place) = (table.clock, table.settings.timing.place(options.ttl));
    collected.lock().polled = clock.now();
    let _watchdog = options.client.spawn(give_up_unpolled(Arc::downgrade(collected), clock, place));
    let mut work = pin!(work);
    let mut work = poll_fn(|cx| {
        collected.lock().polled = clock.now();
        work.as_mut().poll(cx)
    });
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            // This wakes the caller, so that only a future that is not polled looks idle.
            () = clock.sleep_until(clock.now().plus(table.settings.timing.refresh(place))) => {}
        }
    }
}

async fn give_up_unpolled(collected: Weak<Collected>, clock: Clock, place: Duration) {
    let look = || {
        let (collected, now) = (collected.upgrade()?, clock.now());
        let mut progress = collected.lock();
        let end = progress.polled.plus(place);
        let given_up = if end <= now { std::mem::take(&mut progress.guards) } else { Vec::new() };
        // Dropping a guard runs subscribers, so it must not happen under the mutex.
        drop((progress, given_up));
        Some(if end <= now { now.plus(place) } else { end })
    };
    while let Some(next) = look() {
        clock.sleep_until(next).await;
    }
}

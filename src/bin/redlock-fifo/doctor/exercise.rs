//! `--exercise`: takes real locks under a scratch name, to show whether a service is compatible.

use std::{error::Error, process, time::Duration};

use futures::future::try_join_all;
use redlock_fifo::{Builder, FifoRedlock, LockGuard, LockRequest, unstable::disconnect};
use tokio::time::sleep;

use super::report::Report;
use crate::args::SHUTDOWN_LIMIT;

const TTL: Duration = Duration::from_secs(3);

/// How long a step sleeps so that only a renewed lease survives it.
const BEYOND_TTL: Duration = TTL.saturating_add(Duration::from_secs(1));

/// Outlasts the full pause of a server that has just started or taken over.
const LONG_WAIT: Duration = Duration::from_secs(50);

/// How long a request may wait if no pause can be in its way.
const WAIT: Duration = Duration::from_secs(5);

const NAMES_AT_ONCE: usize = 30;

/// The steps, in order. Each needs the earlier ones.
const STEPS: [&str; 5] = [
    "a free lock",
    "many names",
    "contention",
    "renewal",
    "a reconnect",
];

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Runs the [`STEPS`] with two clients. Reports those that have passed, and the one that has
/// failed.
pub(super) async fn exercise(builder: Builder, report: &mut Report) {
    let builder = builder.wait_timeout(WAIT);

    // Only invalid settings fail here, and the earlier checks would have refused those.
    let Ok(one) = builder.clone().connect_lazy() else {
        return;
    };
    let Ok(other) = builder.connect_lazy() else {
        return;
    };

    let mut passed = 0;
    let outcome = run_steps(&one, &other, &mut passed).await;

    report.exercised = STEPS[..passed].to_vec();
    if let Err(error) = outcome {
        let problem = format!("{} failed: {error}", STEPS[passed]);
        let advice = "Do not use this service for locks until the other findings are fixed. If \
                      there are none, please report this output.";
        report.error("exercise", problem, advice);
    }

    let _ = tokio::join!(one.shutdown(SHUTDOWN_LIMIT), other.shutdown(SHUTDOWN_LIMIT));
}

/// Runs the [`STEPS`] until one fails, and counts those that have `passed`.
async fn run_steps(one: &FifoRedlock, other: &FifoRedlock, passed: &mut usize) -> Outcome {
    let name = format!("redlock-fifo-doctor:{}", process::id());

    // A free lock, for each client.
    lock_patiently(other, &name).await?.release().await?;
    let first = lock_patiently(one, &name).await?;
    *passed += 1;

    // Many names. These requests share their calls, also for renewals.
    let requests = (0..NAMES_AT_ONCE).map(|index| lock_patiently(one, &format!("{name}:{index}")));
    let many = try_join_all(requests).await?;
    *passed += 1;

    // Contention.
    let second = take_over(other, &name, first).await?;
    *passed += 1;

    // Renewal.
    sleep(BEYOND_TTL).await;
    try_join_all(many.iter().map(LockGuard::verify)).await?;
    second.verify().await?;
    *passed += 1;

    // A reconnect. A service that hides its uptime has a grace after each one.
    disconnect(other, &name);
    disconnect(one, &name);
    sleep(BEYOND_TTL).await;
    second.release().await?;
    lock_patiently(one, &name).await?.release().await?;
    *passed += 1;

    Ok(())
}

/// A request that waits for a pause to end.
fn lock_patiently(client: &FifoRedlock, name: &str) -> LockRequest {
    client.lock(name, TTL).wait_timeout(LONG_WAIT)
}

/// Checks that `waiter` is kept out while `first` is held, and that it gets the lock with a higher
/// token when `first` is released. Returns the waiter's guard.
async fn take_over(waiter: &FifoRedlock, name: &str, first: LockGuard) -> Outcome<LockGuard> {
    match waiter.try_lock(name, TTL).await {
        Ok(_guard) => return Err("two clients held the lock".into()),
        Err(error) if error.is_busy() => {}
        Err(error) => return Err(error.into()),
    }

    let first_token = first.fencing_token();
    let mut ticket = waiter.lock(name, TTL).enqueue().await?;
    first.release().await?;

    let second = ticket.acquire().await?;
    if second.fencing_token() <= first_token {
        return Err("the fencing token did not rise".into());
    }
    Ok(second)
}

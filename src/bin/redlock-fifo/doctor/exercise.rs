//! `--exercise`: takes real locks under a scratch name, to show whether a service is compatible.

use std::{error::Error, process, time::Duration};

use futures::future::try_join_all;
use redlock_fifo::{Builder, FifoRedlock, unstable::disconnect};
use tokio::time::sleep;

use super::report::Report;
use crate::args::SHUTDOWN_LIMIT;

const TTL: Duration = Duration::from_secs(3);

/// Outlasts the full pause of a server that has just started or taken over.
const FIRST_WAIT: Duration = Duration::from_secs(50);

/// The longest that any later step may wait for a lock.
const WAIT: Duration = Duration::from_secs(5);

/// The steps, in order. Each needs the earlier ones.
const STEPS: [&str; 5] = [
    "a free lock",
    "many names",
    "contention",
    "renewal",
    "a reconnect",
];

type Outcome = Result<(), Box<dyn Error>>;

pub(super) async fn exercise(builder: Builder, report: &mut Report) {
    let builder = builder.wait_timeout(WAIT);
    let (Ok(one), Ok(other)) = (builder.clone().connect_lazy(), builder.connect_lazy()) else {
        return;
    };
    let mut passed = 0;
    let outcome = steps(&one, &other, || passed += 1).await;
    report.exercised = STEPS[..passed].to_vec();
    if let Err(error) = outcome {
        let advice = "Do not use this service for locks until the other findings are fixed. If there are none, \
                      please report this output.";
        report.error(
            "exercise",
            format!("{} failed: {error}", STEPS[passed]),
            advice,
        );
    }
    let _ = tokio::join!(one.shutdown(SHUTDOWN_LIMIT), other.shutdown(SHUTDOWN_LIMIT));
}

/// Calls `pass` after each of the [`STEPS`].
async fn steps(one: &FifoRedlock, other: &FifoRedlock, mut pass: impl FnMut()) -> Outcome {
    let name = format!("redlock-fifo-doctor:{}", process::id());
    other
        .lock(&name, TTL)
        .wait_timeout(FIRST_WAIT)
        .await?
        .release()
        .await?;
    let first = one.lock(&name, TTL).wait_timeout(FIRST_WAIT).await?;
    pass();

    // These share their calls, also for renewals.
    let many = (0..30).map(|index| {
        one.lock(format!("{name}:{index}"), TTL)
            .wait_timeout(FIRST_WAIT)
    });
    let many = try_join_all(many).await?;
    pass();

    expect(
        other.try_lock(&name, TTL).await?.is_none(),
        "two clients held the lock",
    )?;
    let (token, mut ticket) = (
        first.fencing_token(),
        other.lock(&name, TTL).enqueue().await?,
    );
    first.release().await?;
    let second = ticket.acquire().await?;
    expect(
        second.fencing_token() > token,
        "the fencing token did not rise",
    )?;
    pass();

    sleep(TTL * 4 / 3).await;
    try_join_all(many.iter().map(|guard| guard.verify())).await?;
    second.verify().await?;
    pass();

    disconnect(other, &name);
    disconnect(one, &name);
    sleep(TTL * 4 / 3).await;
    second.release().await?;
    // A service that hides its uptime has a grace after each reconnect.
    one.lock(&name, TTL)
        .wait_timeout(FIRST_WAIT)
        .await?
        .release()
        .await?;
    pass();
    Ok(())
}

fn expect(holds: bool, otherwise: &str) -> Outcome {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

//! Runs a job once per tick, although every replica starts it and their clocks differ.

use std::time::Duration;

use redlock_fifo::{Error, FifoRedlock};

/// Every replica calls this at each tick. Returns whether this replica ran the job.
async fn on_tick(redlock: &FifoRedlock, interval: Duration) -> Result<bool, Error> {
    let lock = redlock.lock("report", Duration::from_secs(10));
    let lock = lock.min_hold(interval / 2).wait_for_servers(interval / 3);
    let Some(guard) = lock.try_acquire().await? else { return Ok(false) };
    guard.run(|lease| write_report(lease.fencing_token())).await?;
    Ok(true)
}

/// Stands in for your work.
async fn write_report(_fencing_token: u64) {}

/// Two replicas start at the same moment, and a third after they have finished.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    for broken in crate::broken().await? {
        assert!(on_tick(&broken, Duration::from_millis(600)).await.is_err());
    }

    let replica = || crate::spawnable(on_tick(redlock, Duration::from_secs(20)));
    let (first, second) = tokio::try_join!(replica(), replica())?;
    assert!(first != second && !replica().await?);
    println!("three replicas wrote one report");
    crate::revoke(redlock, "report").await
}

//! Runs a job once per night, however many replicas start it and however far apart their clocks
//! are.

use std::{collections::HashMap, time::Duration};

use redlock_fifo::{Error, ErrorKind, FifoRedlock};
use tokio::{sync::Mutex, time::sleep};

/// Every replica calls this at midnight.
async fn nightly(
    redlock: &FifoRedlock,
    runs: &Runs,
    night: u32,
    reports: &Mutex<u32>,
) -> Result<(), Error> {
    loop {
        let lock = redlock.lock("nightly-report", Duration::from_secs(10)).wait_forever();
        let attempt = lock.run(|lease| async move {
            if runs.record(night, lease.fencing_token(), false).await {
                write_report(reports).await;
                runs.record(night, lease.fencing_token(), true).await;
            }
        });
        match attempt.await {
            // The job may not have run anywhere yet, so try again.
            Err(error) if error.is_retryable() || matches!(error.kind(), ErrorKind::Lost(_)) => {
                sleep(Duration::from_secs(1)).await
            }
            outcome => return outcome,
        }
    }
}

/// Stands in for your work.
async fn write_report(reports: &Mutex<u32>) {
    sleep(Duration::from_millis(1)).await;
    *reports.lock().await += 1;
}

/// Stands in for a table in your database: night → (fencing token, done).
#[derive(Default)]
struct Runs(Mutex<HashMap<u32, (u64, bool)>>);

impl Runs {
    /// Returns false if the night is already done, or if a later holder has started on it.
    async fn record(&self, night: u32, token: u64, done: bool) -> bool {
        let mut rows = self.0.lock().await;
        let (last_token, was_done) = rows.get(&night).copied().unwrap_or_default();
        let accepted = !was_done && last_token <= token;
        if accepted {
            rows.insert(night, (token, done));
        }
        accepted
    }
}

/// Two replicas start at the same moment, and a third starts after they have finished.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    let (runs, reports) = (Runs::default(), Mutex::new(0));
    for night in 0..20 {
        let replica = || crate::spawnable(nightly(redlock, &runs, night, &reports));
        tokio::try_join!(replica(), replica())?;
        replica().await?;
        assert_eq!(*reports.lock().await, night + 1);
    }
    println!("with a record of runs, three replicas wrote one report on each of 20 nights");

    for _replica in 0..2 {
        redlock
            .lock("nightly-report", Duration::from_secs(10))
            .run(|_| write_report(&reports))
            .await?;
    }
    assert_eq!(*reports.lock().await, 20 + 2);
    println!("with the lock alone, a late replica wrote the report again");
    Ok(())
}

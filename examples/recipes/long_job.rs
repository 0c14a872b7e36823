//! Runs a job for longer than its ttl, and stops it when the lease is lost.

use std::time::Duration;

use anyhow::Result;
use redlock_fifo::FifoRedlock;
use tokio::sync::Mutex;

async fn import(redlock: &FifoRedlock, ttl: Duration, store: &Store) -> Result<()> {
    redlock
        .lock("import", ttl)
        .wait_forever() // The previous job may take hours.
        .max_hold(Duration::from_secs(4 * 3600)) // A job that hangs loses the lock after 4 hours.
        .run(|lease| async move {
            // Load the checkpoint only now, because the previous holder may have moved it.
            let checkpoint = store.checkpoint(lease.fencing_token()).await?;
            for row in checkpoint..10_000 {
                store.import_row(row, lease.fencing_token()).await?;
            }
            Ok(())
        })
        .await?
}

/// Stands in for your database. Each call should refuse an older fencing token, and record its own.
#[derive(Default)]
struct Store(Mutex<Vec<usize>>);

impl Store {
    /// The first row that has not been imported.
    async fn checkpoint(&self, _fencing_token: u64) -> Result<usize> {
        Ok(self.0.lock().await.len())
    }

    /// Stands in for one transaction, which stores the row together with the new checkpoint.
    async fn import_row(&self, row: usize, _fencing_token: u64) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(20)).await;
        self.0.lock().await.push(row);
        Ok(())
    }
}

/// An operator revokes the lease after the job has outlasted its ttl.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use redlock_fifo::{Error, ErrorKind, LeaseLost};

    use crate::stage::{revoke, shut_down_client, spawnable, until_waiting};

    let ttl = Duration::from_secs(2);
    let store = Store::default();
    assert!(
        import(&shut_down_client().await?, ttl, &store)
            .await
            .is_err()
    );

    let job = spawnable(import(redlock, ttl, &store));
    let operator = async {
        until_waiting(redlock, "import", 0).await?;
        tokio::time::sleep(ttl).await;
        revoke(redlock, "import").await
    };
    let (imported, revoked) = tokio::join!(job, operator);
    revoked?;

    let error = imported
        .expect_err("the lease was revoked")
        .downcast::<Error>()?;
    assert_eq!(*error.kind(), ErrorKind::Lost(LeaseLost::Revoked));
    let rows = store.0.into_inner().len();
    assert!((1..10_000).contains(&rows));
    println!("the lease was lost, and the job stopped after {rows} of 10,000 rows");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_next_job_resumes_where_the_first_has_stopped() {
        let redlock = FifoRedlock::in_memory(1);
        let store = Store::default();
        let job = || import(&redlock, Duration::from_secs(30), &store);
        let loss = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            redlock.lose_lease("import");
        };

        let (first, second, ()) = tokio::join!(job(), job(), loss);

        assert!(first.is_err() && second.is_ok());
        assert!(store.0.into_inner().into_iter().eq(0..10_000));
    }
}

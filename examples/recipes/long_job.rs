//! Runs a job for longer than its ttl, and stops it when the lease is lost.

use std::time::Duration;

use anyhow::Result;
use redlock_fifo::FifoRedlock;

async fn import(redlock: &FifoRedlock, ttl: Duration, rows: &mut u32) -> Result<()> {
    redlock
        .lock("import", ttl)
        .wait_forever() // The previous job may take hours.
        .max_hold(Duration::from_secs(4 * 3600)) // A job that hangs loses the lock after 4 hours.
        .run(|lease| async move {
            while *rows < 10_000 {
                import_row(lease.fencing_token()).await?;
                *rows += 1;
            }
            Ok(())
        })
        .await?
}

/// Stands in for your work.
async fn import_row(_fencing_token: u64) -> Result<()> {
    tokio::time::sleep(Duration::from_millis(20)).await;
    Ok(())
}

/// An operator revokes the lease after the job has outlasted its ttl.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use redlock_fifo::{Error, ErrorKind, LeaseLost};

    use crate::stage::{revoke, shut_down_client, spawnable, until_waiting};

    let ttl = Duration::from_secs(2);
    let mut rows = 0;
    assert!(
        import(&shut_down_client().await?, ttl, &mut rows)
            .await
            .is_err()
    );

    let job = spawnable(import(redlock, ttl, &mut rows));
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
    assert!((1..10_000).contains(&rows));
    println!("the lease was lost, and the job stopped after {rows} of 10,000 rows");
    Ok(())
}

//! Runs a job for longer than its ttl, and stops it when the lease is lost.

use std::time::Duration;

use redlock_fifo::{Error, FifoRedlock};

async fn import(redlock: &FifoRedlock, ttl: Duration, rows: &mut u32) -> Result<(), Error> {
    redlock
        .lock("import", ttl)
        .wait_forever() // The previous job may take hours.
        .max_hold(Duration::from_secs(4 * 3600)) // A job that hangs loses the lock after 4 hours.
        .run(|lease| async move {
            while *rows < 1_000 {
                import_row(lease.fencing_token()).await;
                *rows += 1;
            }
        })
        .await
}

/// Stands in for your work.
async fn import_row(_fencing_token: u64) {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

/// An operator revokes the lease after the job has outlasted its ttl.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    use redlock_fifo::{ErrorKind, LeaseLost};
    let [_, shut_down] = crate::broken().await?;
    assert!(import(&shut_down, Duration::from_secs(1), &mut 0).await.is_err());

    let (ttl, mut rows) = (Duration::from_secs(1), 0);
    let job = crate::spawnable(import(redlock, ttl, &mut rows));
    let operator = async {
        crate::until_waiting(redlock, "import", 0).await?;
        tokio::time::sleep(ttl).await;
        crate::revoke(redlock, "import").await
    };
    let (outcome, revoked) = tokio::join!(job, operator);
    revoked?;
    assert_eq!(outcome.map_err(|it| it.kind().clone()), Err(ErrorKind::Lost(LeaseLost::Revoked)));
    assert!((1..1_000).contains(&rows));
    println!("the lease was lost, and the job stopped after {rows} of 1000 rows");
    Ok(())
}

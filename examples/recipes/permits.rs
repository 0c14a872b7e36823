//! Jobs of different sizes share 100 GB of scratch space, across all replicas.

use std::time::Duration;

use anyhow::Result;
use redlock_fifo::{FifoRedlock, Lease};

async fn with_scratch_space<T, F: Future<Output = Result<T>>>(
    redlock: &FifoRedlock,
    gigabytes: u32,
    job: impl FnOnce(Lease) -> F,
) -> Result<T> {
    let disk = redlock.semaphore("scratch-disk", 100);
    let request = disk
        .acquire_many(gigabytes, Duration::from_secs(30))
        .wait_forever();
    request.run(job).await?
}

/// Two jobs fit together. A large one has to wait for them, and a small one does not overtake it.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use tokio::sync::{Mutex, watch};

    use crate::stage::{shut_down_client, spawnable, until, until_waiting};

    assert!(
        with_scratch_space(&shut_down_client().await?, 1, |_lease| async { Ok(()) })
            .await
            .is_err()
    );

    let started = Mutex::new(Vec::new());
    let may_finish = watch::Sender::new(false);
    let job = async |gigabytes| {
        let work = |_lease| async {
            started.lock().await.push(gigabytes);
            may_finish
                .subscribe()
                .wait_for(|may_finish| *may_finish)
                .await?;
            Ok(())
        };
        spawnable(with_scratch_space(redlock, gigabytes, work)).await
    };

    let disk = redlock.semaphore("scratch-disk", 100);
    let latecomers = async {
        until("two jobs run", async || Ok(started.lock().await.len() == 2)).await?;
        assert_eq!(disk.available().await?, 10);

        let mut large = disk
            .acquire_many(95, Duration::from_secs(10))
            .enqueue()
            .await?;
        let admit_large = async {
            until_waiting(redlock, "scratch-disk", 2).await?;
            may_finish.send_replace(true);
            let _space = large.acquire().await?;
            assert_eq!(
                *started.lock().await,
                [45, 45],
                "the small job waits its turn"
            );
            Ok(())
        };
        tokio::try_join!(job(10), admit_large)
    };

    tokio::try_join!(job(45), job(45), latecomers)?;
    println!("45 and 45 GB ran together, then 95 GB, and only then the 10 GB that came last");
    Ok(())
}

//! Jobs of different sizes share 100 GB of scratch space, across all replicas.

use std::time::Duration;

use redlock_fifo::{Error, FifoRedlock};

async fn with_scratch_space<T>(
    redlock: &FifoRedlock,
    gigabytes: u32,
    job: impl Future<Output = T>,
) -> Result<T, Error> {
    let disk = redlock.semaphore("scratch-disk", 100);
    disk.acquire_many(gigabytes, Duration::from_secs(10)).wait_forever().run(|_| job).await
}

/// Two jobs fit together. A large one has to wait for them, and a small one does not overtake it.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    use tokio::sync::{Mutex, watch};
    let [_, shut_down] = crate::broken().await?;
    assert!(with_scratch_space(&shut_down, 1, async {}).await.is_err());

    let (started, finish) = (Mutex::new(Vec::new()), watch::Sender::new(false));
    let job = async |gigabytes| {
        let work = async {
            started.lock().await.push(gigabytes);
            finish.subscribe().wait_for(|finish| *finish).await.map(drop)
        };
        crate::Outcome::Ok(crate::spawnable(with_scratch_space(redlock, gigabytes, work)).await??)
    };
    let disk = redlock.semaphore("scratch-disk", 100);
    let latecomers = async {
        crate::until("two jobs run", async || Ok(started.lock().await.len() == 2)).await?;
        assert_eq!(disk.available().await?, 10);
        let mut large = disk.acquire_many(95, Duration::from_secs(10)).enqueue().await?;
        let admit_large = async {
            crate::until_waiting(redlock, "scratch-disk", 2).await?;
            finish.send_replace(true);
            let _space = large.acquire().await?;
            assert_eq!(*started.lock().await, [45, 45], "the small job waits its turn");
            Ok(())
        };
        tokio::try_join!(job(10), admit_large)
    };
    tokio::try_join!(job(45), job(45), latecomers)?;
    println!("45 and 45 GB ran together, then 95 GB, and only then the 10 GB that came last");
    Ok(())
}

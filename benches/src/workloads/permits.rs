//! How many of a semaphore's permits are in use when all of them are wanted.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use redlock_fifo::{FifoRedlock, Semaphore};
use tokio::time::sleep;

use crate::{
    Result,
    client::{Kind, TTL, url},
    report::section,
    servers::{Network, Subject},
};

const PERMITS: u32 = 100;
const HOLD: Duration = Duration::from_millis(30);
const MEASURED: Duration = Duration::from_secs(5);

pub async fn permits() -> Result<String> {
    let mut rows = Vec::new();
    for node_count in [1, 3] {
        let in_use = mean_permits_in_use(node_count).await?;
        rows.push(format!("redlock-fifo | {node_count} | {in_use:.0}"));
    }

    let about = format!(
        "{PERMITS} tasks share one client and a semaphore of {PERMITS} permits. Each holds a \
         permit for {HOLD:?} and asks again at once. The other subjects have no semaphore."
    );
    let columns = "semaphore | nodes | mean permits in use";
    Ok(section("Permits", &about, columns, &rows))
}

async fn mean_permits_in_use(node_count: usize) -> Result<f64> {
    let subject = Subject::start(Kind::Fifo, node_count, Network::Relay).await?;
    let client = FifoRedlock::connect(subject.ports().into_iter().map(url)).await?;
    let semaphore = client.semaphore("permits", PERMITS);

    // The first second is not counted, because all tasks ask at the same moment.
    let start = Instant::now() + Duration::from_secs(1);
    let tasks = (0..PERMITS).map(|_| tokio::spawn(keep_holding(semaphore.clone(), start)));

    let mut total = Duration::ZERO;
    for time_held in try_join_all(tasks).await? {
        total += time_held?;
    }
    Ok(total.div_duration_f64(MEASURED))
}

/// Returns for how long this task held a permit between `start` and the end of the run.
async fn keep_holding(semaphore: Semaphore, start: Instant) -> Result<Duration> {
    let mut time_held = Duration::ZERO;
    while start.elapsed() < MEASURED {
        let permit = semaphore.acquire(TTL).await?;

        let from = start.elapsed().min(MEASURED);
        sleep(HOLD).await;
        let to = start.elapsed().min(MEASURED);
        time_held += to - from;

        permit.release().await?;
    }
    Ok(time_held)
}

//! A client that takes distinct names as fast as it can, and so has many releases to keep.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use redlock_fifo::FifoRedlock;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    Result,
    client::TTL,
    fleet::{AFTERMATH, BUSY_CLIENTS, Fleet, MATURE},
    pair::Pair,
    report::{section, time},
    traffic::Traffic,
};

const TASKS: usize = 256;

/// How long the load runs before an event.
const WARM_UP: Duration = Duration::from_secs(3);

pub async fn load() -> Result<String> {
    let pairs = try_join_all((0..3).map(|_| Pair::start())).await?;
    let fleets = try_join_all(pairs.iter().map(|pair| Fleet::of_pair(pair, BUSY_CLIENTS))).await?;
    sleep(MATURE).await;

    let idle_memory = resident_megabytes()?;
    let hang = async {
        pairs[2].replica.pause();
        Ok(())
    };
    let rows = [
        measure("none", &fleets[0], async { Ok(()) }, idle_memory).await?,
        measure("`FAILOVER`", &fleets[1], pairs[1].hand_over(), idle_memory).await?,
        measure("the replica hangs", &fleets[2], hang, idle_memory).await?,
    ];

    let about = format!(
        "{TASKS} tasks of one client lock distinct names as fast as they can, on a primary with a \
         replica. That client and two others also take busy names. The times are the longest \
         without a write or a grant. The memory is how much the benchmark's process has grown since \
         before the first row."
    );
    let columns = "event | cycles/s | memory | a plain client | a fresh name | busy names";
    Ok(section("A failover at full load", &about, columns, &rows))
}

/// Plays `event` under the load, and returns a row of the table.
async fn measure(
    name: &str,
    fleet: &Fleet,
    event: impl Future<Output = Result<()>>,
    idle_memory: f64,
) -> Result<String> {
    let began = Instant::now();
    let cycles = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        tasks.spawn(take_names(fleet.clients[0].clone(), cycles.clone()));
    }
    let traffic = Traffic::start(&fleet.clients, fleet.route.clone());

    sleep(WARM_UP).await;
    event.await?;
    sleep(AFTERMATH).await;

    let rate = cycles.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
    let memory = resident_megabytes()? - idle_memory;
    let gaps = traffic.longest_gaps();
    let [plain, fresh, busy] = [gaps.plain, gaps.fresh, gaps.busy].map(time);
    Ok(format!(
        "{name} | {rate:.0} | {memory:.0} MB | {plain} | {fresh} | {busy}"
    ))
}

async fn take_names(client: FifoRedlock, cycles: Arc<AtomicU64>) {
    loop {
        let name = format!("account:{}", cycles.fetch_add(1, Ordering::Relaxed));
        if let Ok(guard) = client.lock(name, TTL).wait_forever().await {
            // A release that fails in a failover goes on in the background.
            let _ = guard.release().await;
        }
    }
}

fn resident_megabytes() -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let field = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let field = field.ok_or("the status lacks VmRSS")?;

    let kilobytes = field.trim().trim_end_matches(" kB");
    Ok(kilobytes.parse::<f64>()? / 1000.0)
}

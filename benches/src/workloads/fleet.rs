//! What many clients cost a primary with a replica, and how they get through a failover.

use std::time::Duration;

use redlock_fifo::FifoRedlock;
use test_support::Server;
use tokio::{
    task::JoinSet,
    time::{Instant, interval_at, sleep},
};

use crate::{
    Result,
    client::TTL,
    fleet::{COLUMNS, Fleet, MATURE},
    pair::Pair,
    report::section,
};

/// How often an active client takes a lock.
const PERIOD: Duration = Duration::from_secs(10);

const MEASURED: Duration = Duration::from_secs(20);

/// The counters in `INFO` for the table's columns.
const COUNTERS: [&str; 3] = [
    "total_commands_processed",
    "total_connections_received",
    "master_repl_offset",
];

pub async fn fleet() -> Result<String> {
    let mut load_rows = Vec::new();
    let mut failover_rows = Vec::new();

    for size in [1, 100, 1000] {
        let pair = Pair::start().await?;
        let fleet = Fleet::of_pair(&pair, size as usize).await?;
        sleep(MATURE).await;
        let rates = per_second(&pair.primary).await?;
        load_rows.push(format!("{size} | idle | {rates}"));

        // The clients take their locks evenly spread over the period.
        let mut tasks = JoinSet::new();
        for (index, client) in (0..).zip(&fleet.clients) {
            tasks.spawn(take_locks(client.clone(), index, PERIOD * index / size));
        }
        sleep(PERIOD).await;
        let rates = per_second(&pair.primary).await?;
        load_rows.push(format!("{size} | active | {rates}"));

        if size == 1000 {
            failover_rows.push(fleet.measure("`FAILOVER`", pair.hand_over()).await?);
        }
    }

    let about = format!(
        "Per second, on a primary with a replica behind an address. An active client takes a lock \
         every {PERIOD:?}. Commands include `INFO` and those inside scripts."
    );
    let columns = "clients | state | commands | new connections | replicated bytes";
    let load = section("A fleet", &about, columns, &load_rows);

    let title = "A failover with 1,000 active clients";
    let about = "The same traffic as in the table of recoveries runs beside these clients.";
    let failover = section(title, about, COLUMNS, &failover_rows);

    Ok(load + &failover)
}

async fn take_locks(client: FifoRedlock, index: u32, offset: Duration) {
    let mut ticks = interval_at(Instant::now() + offset, PERIOD);
    loop {
        ticks.tick().await;
        drop(client.lock(format!("account:{index}"), TTL).await);
    }
}

/// How fast each of the [`COUNTERS`] grows, as cells of the table.
async fn per_second(server: &Server) -> Result<String> {
    let before = read_counters(server)?;
    sleep(MEASURED).await;
    let after = read_counters(server)?;

    let mut cells = Vec::new();
    for (before, after) in before.into_iter().zip(after) {
        let rate = (after - before) / MEASURED.as_secs_f64();
        cells.push(format!("{rate:.1}"));
    }
    Ok(cells.join(" | "))
}

/// Reads all [`COUNTERS`] with one `INFO`, since that is counted too.
fn read_counters(server: &Server) -> Result<Vec<f64>> {
    let info = server.text(&["INFO"]);

    let mut counters = Vec::new();
    for name in COUNTERS {
        let prefix = format!("{name}:");
        let value = info.lines().find_map(|line| line.strip_prefix(&prefix));
        counters.push(value.ok_or("INFO lacks a counter")?.parse()?);
    }
    Ok(counters)
}

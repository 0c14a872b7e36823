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
    recovery::{COLUMNS, Fleet, MATURE},
    servers::Pair,
    workloads::section,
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
    let (mut rows, mut failover) = (Vec::new(), String::new());
    for size in [1, 100, 1000] {
        let pair = Pair::start();
        pair.attached().await?;
        let fleet = Fleet::of_pair(&pair, size as usize).await?;
        sleep(MATURE).await;
        rows.push(format!(
            "{size} | idle | {}",
            per_second(&pair.primary).await?
        ));
        let mut work = JoinSet::new();
        for (index, client) in (0..).zip(&fleet.clients) {
            work.spawn(take_locks(client.clone(), index, PERIOD * index / size));
        }
        sleep(PERIOD).await;
        rows.push(format!(
            "{size} | active | {}",
            per_second(&pair.primary).await?
        ));
        if size == 1000 {
            failover = fleet.measure("`FAILOVER`", pair.hand_over()).await?;
        }
    }
    let about = format!(
        "Per second, on a primary with a replica behind an address. An active client takes a lock every {PERIOD:?}. \
         Commands include `INFO` and those inside scripts."
    );
    let load = section(
        "A fleet",
        &about,
        "clients | state | commands | new connections | replicated bytes",
        &rows,
    );
    let about = "The same traffic as in the table of recoveries runs beside these clients.";
    Ok(load
        + &section(
            "A failover with 1,000 active clients",
            about,
            COLUMNS,
            &[failover],
        ))
}

async fn take_locks(client: FifoRedlock, index: u32, offset: Duration) {
    let mut ticks = interval_at(Instant::now() + offset, PERIOD);
    loop {
        ticks.tick().await;
        drop(client.lock(format!("account:{index}"), TTL).await);
    }
}

async fn per_second(server: &Server) -> Result<String> {
    let before = counters(server)?;
    sleep(MEASURED).await;
    let rates = counters(server)?
        .into_iter()
        .zip(before)
        .map(|(after, before)| after - before);
    Ok(Vec::from_iter(rates.map(|it| format!("{:.1}", it / MEASURED.as_secs_f64()))).join(" | "))
}

fn counters(server: &Server) -> Result<Vec<f64>> {
    let info = server.text(&["INFO"]);
    let read = |name| {
        info.lines()
            .find_map(|it| it.strip_prefix(name)?[1..].parse().ok())
    };
    Ok(COUNTERS
        .into_iter()
        .map(read)
        .collect::<Option<_>>()
        .ok_or("INFO lacks a counter")?)
}

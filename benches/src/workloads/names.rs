//! The commonest use: many names, each locked once, by many tasks at the same time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use redlock_fifo::FifoRedlock;
use rustix::time::{ClockId, clock_gettime};
use test_support::{Server, cluster::Cluster};

use crate::{
    Result,
    client::{Client, Kind},
    report::section,
};

const KINDS: [Kind; 5] = [
    Kind::Fifo,
    Kind::Rslock,
    Kind::RedisLock,
    Kind::Rlock,
    Kind::Floor,
];

/// Subjects take turns, so that a busy moment of the machine does not hit only one.
const ROUNDS: u32 = 4;
const TURN: Duration = Duration::from_millis(400);

/// The number of the next name, and so the count of all cycles so far.
static NEXT_NAME: AtomicI64 = AtomicI64::new(0);

pub async fn names() -> Result<String> {
    let mut rows = Vec::new();
    for node_count in [1, 3] {
        for task_count in [1, 16, 256] {
            rows.extend(compare(node_count, task_count).await?);
        }
    }

    let about = "The tasks share one client, over loopback. A cycle locks a new name and releases \
                 it. CPU time is in µs per cycle; the server's figures are for one node.";
    let columns =
        "nodes | tasks | lock | cycles/s | client CPU | server CPU | bytes sent | keys left";
    Ok(section("Many names", about, columns, &rows))
}

/// One subject of the comparison.
struct Run {
    kind: Kind,
    client: Arc<Client>,
    servers: Vec<Server>,
    usage: Usage,
}

/// Lets the subjects take turns, and returns a row for each.
async fn compare(node_count: usize, task_count: usize) -> Result<Vec<String>> {
    let mut runs = Vec::new();
    for kind in KINDS.into_iter().filter(|kind| kind.runs_on(node_count)) {
        let servers: Vec<_> = (0..node_count).map(|_| Server::start_tcp(&[])).collect();
        let ports = servers.iter().map(Server::port).collect();
        let client = Arc::new(Client::connect(kind, ports).await?);
        runs.push(Run {
            kind,
            client,
            servers,
            usage: Usage::default(),
        });
    }

    for _ in 0..ROUNDS {
        for run in &mut runs {
            let servers: Vec<_> = run.servers.iter().collect();
            run.usage
                .add_turn(&run.client, &servers, task_count)
                .await?;
        }
    }

    let mut rows = Vec::new();
    for Run {
        kind,
        servers,
        usage,
        ..
    } in runs
    {
        let name = kind.name();
        let rate = usage.cycles_per_second();
        let client_cpu = usage.client_micros / usage.cycles;
        let server_cpu = usage.server_micros / usage.cycles / node_count as f64;
        let bytes = usage.bytes / usage.cycles / node_count as f64;
        let keys_left = servers[0].number(&["DBSIZE"]);

        rows.push(format!(
            "{node_count} | {task_count} | {name} | {rate:.0} | {client_cpu:.1} | \
             {server_cpu:.1} | {bytes:.0} | {keys_left}"
        ));
    }
    Ok(rows)
}

pub async fn shards() -> Result<String> {
    let mut rows = Vec::new();
    for shard_count in 1..=3 {
        let usage = load_a_cluster(shard_count).await?;

        let rate = usage.cycles_per_second();
        let primary_cpu = usage.server_micros / usage.cycles / shard_count as f64;
        let full_rate = 1e6 / primary_cpu;
        rows.push(format!(
            "{shard_count} | {rate:.0} | {primary_cpu:.1} | {full_rate:.0}"
        ));
    }

    let about = "256 tasks lock new names on a cluster with six partitions, and a replica for each \
                 shard. All processes share this machine, so the last column shows what the \
                 primaries could carry with a core each.";
    let columns =
        "shards | cycles/s here | CPU of each primary, µs per cycle | cycles/s at full load";
    Ok(section("Shards", about, columns, &rows))
}

async fn load_a_cluster(shard_count: usize) -> Result<Usage> {
    let cluster = Cluster::start(shard_count).await;
    let primaries: Vec<_> = cluster.shards.iter().map(|shard| &shard.primary).collect();
    let builder = FifoRedlock::builder()
        .nodes(primaries[0].url())
        .partitions(6)
        .restart_grace(Duration::ZERO);
    let client = Arc::new(Client::Fifo(builder.connect().await?));

    // The first turn warms up, and is not counted.
    take_turn(&client, 256).await?;

    let mut usage = Usage::default();
    for _ in 0..ROUNDS {
        usage.add_turn(&client, &primaries, 256).await?;
    }
    Ok(usage)
}

/// What a number of cycles has used.
#[derive(Default)]
struct Usage {
    cycles: f64,
    /// The CPU time of this process.
    client_micros: f64,
    /// The CPU time of all servers together.
    server_micros: f64,
    /// What all servers together have received.
    bytes: f64,
}

impl Usage {
    /// Everything since this process and the `servers` started.
    fn so_far(servers: &[&Server]) -> Result<Self> {
        let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
        let mut usage = Self {
            cycles: NEXT_NAME.load(Ordering::Relaxed) as f64,
            client_micros: cpu_time.tv_sec as f64 * 1e6 + cpu_time.tv_nsec as f64 / 1e3,
            ..Self::default()
        };

        for server in servers {
            usage.server_micros += server.info("used_cpu_sys").parse::<f64>()? * 1e6;
            usage.server_micros += server.info("used_cpu_user").parse::<f64>()? * 1e6;
            usage.bytes += server.info("total_net_input_bytes").parse::<f64>()?;
        }
        Ok(usage)
    }

    /// Runs one turn, and adds what it has used.
    async fn add_turn(
        &mut self,
        client: &Arc<Client>,
        servers: &[&Server],
        task_count: usize,
    ) -> Result<()> {
        let before = Self::so_far(servers)?;
        take_turn(client, task_count).await?;
        let after = Self::so_far(servers)?;

        self.cycles += after.cycles - before.cycles;
        self.client_micros += after.client_micros - before.client_micros;
        self.server_micros += after.server_micros - before.server_micros;
        self.bytes += after.bytes - before.bytes;
        Ok(())
    }

    fn cycles_per_second(&self) -> f64 {
        self.cycles / (TURN * ROUNDS).as_secs_f64()
    }
}

/// Lets `task_count` tasks lock new names for one turn.
async fn take_turn(client: &Arc<Client>, task_count: usize) -> Result<()> {
    let end = Instant::now() + TURN;
    let tasks = (0..task_count).map(|_| tokio::spawn(lock_new_names(client.clone(), end)));

    try_join_all(tasks).await?.into_iter().collect()
}

async fn lock_new_names(client: Arc<Client>, end: Instant) -> Result<()> {
    while Instant::now() < end {
        let id = NEXT_NAME.fetch_add(1, Ordering::Relaxed);
        client.touch(id).await?;
    }
    Ok(())
}

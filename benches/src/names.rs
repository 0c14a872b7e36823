//! The commonest use: many names, each locked once, by many tasks at the same time.

use std::{
    env, fs,
    process::{Command, Stdio},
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
    client::{Client, Kind, redis_client},
    servers::{free_port, until},
    workloads::section,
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

/// What has been used so far, or by some cycles.
#[derive(Clone, Copy, Default)]
struct Usage {
    cycles: f64,
    client_seconds: f64,
    server_seconds: f64,
    bytes: f64,
}

impl Usage {
    fn of(servers: &[&Server], names: &AtomicI64) -> Self {
        let sum = |field| {
            servers
                .iter()
                .filter_map(|it| it.info(field).parse::<f64>().ok())
                .sum::<f64>()
        };
        let own = clock_gettime(ClockId::ProcessCPUTime);
        Self {
            cycles: names.load(Ordering::Relaxed) as f64,
            client_seconds: own.tv_sec as f64 + own.tv_nsec as f64 / 1e9,
            server_seconds: sum("used_cpu_sys") + sum("used_cpu_user"),
            bytes: sum("total_net_input_bytes"),
        }
    }

    /// Lets `tasks` tasks lock new names for one turn, and adds what that has used.
    async fn add_turn(
        &mut self,
        client: &Arc<Client>,
        servers: &[&Server],
        tasks: usize,
    ) -> Result<()> {
        static NAMES: AtomicI64 = AtomicI64::new(0);
        let (before, end) = (Self::of(servers, &NAMES), Instant::now() + TURN);
        let task = |client: Arc<Client>| async move {
            while Instant::now() < end {
                client
                    .cycle(NAMES.fetch_add(1, Ordering::Relaxed), Duration::ZERO)
                    .await?
                    .released?;
            }
            Result::Ok(())
        };
        let ends = try_join_all((0..tasks).map(|_| tokio::spawn(task(client.clone())))).await?;
        ends.into_iter().collect::<Result<()>>()?;
        let after = Self::of(servers, &NAMES);
        self.cycles += after.cycles - before.cycles;
        self.client_seconds += after.client_seconds - before.client_seconds;
        self.server_seconds += after.server_seconds - before.server_seconds;
        self.bytes += after.bytes - before.bytes;
        Ok(())
    }

    fn rate(self) -> f64 {
        self.cycles / (TURN * ROUNDS).as_secs_f64()
    }

    /// The microseconds for each cycle.
    fn each(self, seconds: f64) -> f64 {
        seconds * 1e6 / self.cycles
    }
}

pub async fn names() -> Result<String> {
    let mut rows = Vec::new();
    for (nodes, tasks) in [1, 3]
        .into_iter()
        .flat_map(|nodes| [1, 16, 256].map(|tasks| (nodes, tasks)))
    {
        let mut runs = Vec::new();
        for kind in KINDS.into_iter().filter(|kind| kind.runs_on(nodes)) {
            let servers = Vec::from_iter((0..nodes).map(|_| Server::start_tcp(&[])));
            let client = Client::connect(kind, servers.iter().map(Server::port).collect()).await?;
            runs.push((kind, Arc::new(client), servers, Usage::default()));
        }
        for _ in 0..ROUNDS {
            for (_, client, servers, usage) in &mut runs {
                usage
                    .add_turn(client, &Vec::from_iter(&*servers), tasks)
                    .await?;
            }
        }
        for (kind, _, servers, usage) in runs {
            let (client, server) = (
                usage.each(usage.client_seconds),
                usage.each(usage.server_seconds) / nodes as f64,
            );
            let (bytes, left) = (
                usage.bytes / usage.cycles / nodes as f64,
                servers[0].number(&["DBSIZE"]),
            );
            let (name, rate) = (kind.name(), usage.rate());
            rows.push(format!("{nodes} | {tasks} | {name} | {rate:.0} | {client:.1} | {server:.1} | {bytes:.0} | {left}"));
        }
    }
    let about = "The tasks share one client, over loopback. A cycle locks a new name and releases it. CPU time is in µs per \
                 cycle; the server's figures are for one node.";
    let columns =
        "nodes | tasks | lock | cycles/s | client CPU | server CPU | bytes sent | keys left";
    Ok(section("Many names", about, columns, &rows))
}

pub async fn shards() -> Result<String> {
    let mut rows = Vec::new();
    for shards in 1..=3 {
        let cluster = Cluster::start(shards).await;
        let builder = FifoRedlock::builder()
            .nodes([cluster.shards[0].primary.url()])
            .partitions(6);
        let client = Arc::new(Client::Fifo(
            builder.restart_grace(Duration::ZERO).connect().await?,
        ));
        let primaries = Vec::from_iter(cluster.shards.iter().map(|shard| &shard.primary));
        // The first turn opens the partitions.
        Usage::default().add_turn(&client, &primaries, 256).await?;
        let mut usage = Usage::default();
        for _ in 0..ROUNDS {
            usage.add_turn(&client, &primaries, 256).await?;
        }
        let each = usage.each(usage.server_seconds) / shards as f64;
        rows.push(format!(
            "{shards} | {:.0} | {each:.1} | {:.0}",
            usage.rate(),
            1e6 / each
        ));
    }
    let about = "256 tasks lock new names on a cluster with six partitions, and a replica for each shard. All processes share \
                 this machine, so the last column shows what the primaries could carry with a core each.";
    let columns =
        "shards | cycles/s here | CPU of each primary, µs per cycle | cycles/s at full load";
    Ok(section("Shards", about, columns, &rows))
}

/// Counts instructions, which do not depend on the machine's load.
pub async fn instructions() -> Result<String> {
    const CYCLES: usize = 640;
    let mut rows = Vec::new();
    for tasks in [1, 64] {
        for kind in [Kind::Fifo, Kind::Rslock, Kind::Floor] {
            // The difference between two runs leaves out the start and the end.
            let (short, long) = (
                count(kind, tasks, CYCLES).await?,
                count(kind, tasks, 3 * CYCLES).await?,
            );
            let [client, server] =
                [0, 1].map(|side| (long[side] - short[side]) / (2 * CYCLES) as f64 / 1e3);
            rows.push(format!(
                "{tasks} | {} | {client:.1} | {server:.1}",
                kind.name()
            ));
        }
    }
    let about = "Thousands of instructions for a cycle on one node, counted by `valgrind --tool=callgrind`. The tasks run in \
                 step, so redlock-fifo sends their commands in one call.";
    Ok(section(
        "Instructions",
        about,
        "tasks | lock | client | server",
        &rows,
    ))
}

/// The instructions of a client that runs [`cycles`], and of its server.
async fn count(kind: Kind, tasks: usize, cycles: usize) -> Result<[f64; 2]> {
    let port = free_port()?;
    let files = ["client", "server"]
        .map(|side| env::temp_dir().join(format!("redlock-bench-{side}-{port}")));
    let [mut client, mut server] = files.each_ref().map(|file| {
        let mut command = Command::new("valgrind");
        command.args([
            "--quiet",
            "--tool=callgrind",
            &format!("--callgrind-out-file={}", file.display()),
        ]);
        command.stdout(Stdio::null());
        command
    });
    server.args([
        "redis-server",
        "--save",
        "",
        "--hz",
        "1",
        "--port",
        &port.to_string(),
    ]);
    let mut server = server
        .spawn()
        .map_err(|_| "cannot run valgrind; try `apt-get install valgrind`")?;
    let connect = || redis_client(port).ok()?.get_connection().ok();
    until("the server did not start", async || connect().is_some()).await?;
    let numbers = [
        KINDS.iter().position(|it| *it == kind).unwrap_or(0),
        port.into(),
        tasks,
        cycles,
    ];
    let status = client
        .arg(env::current_exe()?)
        .arg("cycles")
        .args(numbers.map(|it| it.to_string()))
        .status();
    let _ = redis::cmd("SHUTDOWN").exec(&mut connect().ok_or("the server has ended")?);
    server.wait()?;
    let totals = files.map(|file| {
        let text = fs::read_to_string(&file)
            .ok()
            .filter(|_| fs::remove_file(&file).is_ok())?;
        text.lines()
            .find_map(|line| line.strip_prefix("totals: ")?.parse().ok())
    });
    match (status?.success(), totals) {
        (true, [Some(client), Some(server)]) => Ok([client, server]),
        _ => Err(format!("{} was not counted", kind.name()).into()),
    }
}

/// The program whose instructions are counted. Its arguments are those that [`count`] passes.
#[tokio::main(flavor = "current_thread")]
pub async fn cycles(args: &[&str]) -> Result<()> {
    let numbers = args
        .iter()
        .map(|it| it.parse())
        .collect::<std::result::Result<Vec<usize>, _>>()?;
    let [kind, port, tasks, cycles] = numbers[..] else {
        return Err("four numbers are needed".into());
    };
    let client = Arc::new(Client::connect(KINDS[kind], vec![port.try_into()?]).await?);
    let task = |(first, client): (usize, Arc<Client>)| async move {
        for name in (first..cycles).step_by(tasks) {
            client
                .cycle(name.try_into()?, Duration::ZERO)
                .await?
                .released?;
        }
        Result::Ok(())
    };
    let tasks = (0..tasks).map(|first| tokio::spawn(task((first, client.clone()))));
    try_join_all(tasks).await?.into_iter().collect()
}

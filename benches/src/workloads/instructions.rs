//! Counts the instructions of a free lock, which do not depend on the machine's load.
//!
//! The benchmark starts a server and a copy of itself, both under `valgrind`. The copy runs
//! [`run_cycles`].

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};

use futures::future::try_join_all;

use crate::{
    Result,
    client::{Client, Kind, redis_client},
    report::section,
    servers::free_port,
    wait::until,
};

const KINDS: [Kind; 3] = [Kind::Fifo, Kind::Rslock, Kind::Floor];

/// The cycles of two runs. Their difference leaves out the start and the end of the processes.
const SHORT_RUN: usize = 768;
const LONG_RUN: usize = 2304;

pub async fn instructions() -> Result<String> {
    let mut rows = Vec::new();
    for task_count in [1, 16, 256] {
        for kind in KINDS {
            let short = count(kind, task_count, SHORT_RUN).await?;
            let long = count(kind, task_count, LONG_RUN).await?;

            let cycles = (LONG_RUN - SHORT_RUN) as f64;
            let client = (long.client - short.client) / cycles / 1e3;
            let server = (long.server - short.server) / cycles / 1e3;
            rows.push(format!(
                "{task_count} | {} | {client:.1} | {server:.1}",
                kind.name()
            ));
        }
    }

    let about = "Thousands of instructions for a cycle on one node, counted by \
                 `valgrind --tool=callgrind`. The tasks run in step, so redlock-fifo sends their \
                 commands in batches.";
    let columns = "tasks | lock | client | server";
    Ok(section("Instructions", about, columns, &rows))
}

struct Counts {
    client: f64,
    server: f64,
}

/// The instructions of a client that runs `cycle_count` cycles, and of its server.
async fn count(kind: Kind, task_count: usize, cycle_count: usize) -> Result<Counts> {
    let port = free_port()?;
    let client_profile = profile_path("client", port);
    let server_profile = profile_path("server", port);

    // `--hz 1` keeps the server's background work out of the count.
    let mut command = callgrind(&server_profile);
    command.args(["redis-server", "--save", "", "--hz", "1"]);
    command.args(["--port", &port.to_string()]);
    let Ok(mut server) = command.spawn() else {
        return Err("cannot run valgrind; try `apt-get install valgrind`".into());
    };
    let redis = redis_client(port)?;
    until("the server did not start", async || {
        redis.get_connection().is_ok()
    })
    .await?;

    let mut command = callgrind(&client_profile);
    command
        .arg(env::current_exe()?)
        .args(["cycles", kind.name()]);
    command.args([
        port.to_string(),
        task_count.to_string(),
        cycle_count.to_string(),
    ]);
    let status = command.status();

    // The server closes the connection instead of replying.
    let _ = redis::cmd("SHUTDOWN").exec(&mut redis.get_connection()?);
    server.wait()?;

    let counts = Counts {
        client: take_total(&client_profile)?,
        server: take_total(&server_profile)?,
    };
    if !status?.success() {
        return Err(format!("{} failed under valgrind", kind.name()).into());
    }
    Ok(counts)
}

fn profile_path(side: &str, port: u16) -> PathBuf {
    env::temp_dir().join(format!("redlock-bench-{side}-{port}"))
}

/// A command that still lacks the program to profile.
fn callgrind(profile: &Path) -> Command {
    let mut command = Command::new("valgrind");
    command.args(["--quiet", "--tool=callgrind"]);
    command.arg(format!("--callgrind-out-file={}", profile.display()));
    command.stdout(Stdio::null());
    command
}

/// Reads the number of instructions from a profile, and deletes the file.
fn take_total(profile: &Path) -> Result<f64> {
    let text = fs::read_to_string(profile)?;
    fs::remove_file(profile)?;

    let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
    Ok(total.ok_or("the profile has no total")?.parse()?)
}

/// The program whose instructions are counted. Its arguments are those that [`count`] passes.
#[tokio::main(flavor = "current_thread")]
pub async fn run_cycles(args: &[&str]) -> Result<()> {
    let [name, port, task_count, cycle_count] = args else {
        return Err("expected a lock, a port, and the numbers of tasks and cycles".into());
    };
    let kind = KINDS.into_iter().find(|kind| kind.name() == *name);
    let kind = kind.ok_or("unknown lock")?;
    let task_count: usize = task_count.parse()?;
    let cycle_count: usize = cycle_count.parse()?;

    let client = Arc::new(Client::connect(kind, vec![port.parse()?]).await?);
    let mut tasks = Vec::new();
    for first_id in 0..task_count {
        let client = client.clone();
        tasks.push(tokio::spawn(async move {
            for id in (first_id..cycle_count).step_by(task_count) {
                client.touch(id.try_into()?).await?;
            }
            Ok(())
        }));
    }

    try_join_all(tasks).await?.into_iter().collect()
}

//! Measures redlock-fifo beside other locks, on servers that it starts itself.
//!
//! ```text
//! cargo bench                                    # a comparison of about two minutes
//! cargo bench -- recovery fleet                  # only these workloads
//! cargo bench -p redlock-fifo-bench -- publish   # all of them; writes results.md and waits.svg
//! ```
//!
//! It needs `redis-server`, and leaves PostgreSQL and etcd out if they are not installed. `publish`
//! takes half an hour, and needs them both, and `valgrind` too.

#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark reads the real clock"
)]

mod billing;
mod chart;
mod client;
mod etcd;
mod fleet;
mod load;
mod names;
mod recovery;
mod relay;
mod servers;
mod traffic;
mod workloads;

use std::{env, fs, path::Path, process::ExitCode, thread, time::Duration};

use redlock_fifo::FifoRedlock;

use crate::{
    client::{Kind, NODE_TIMEOUT, RETRY, TTL},
    servers::server_version,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// `load` comes first, because the process keeps the memory that other workloads have used.
const ALL_WORKLOADS: [&str; 13] = [
    "load",
    "free",
    "names",
    "instructions",
    "shards",
    "contention",
    "queue",
    "permits",
    "sick",
    "failover",
    "recovery",
    "fleet",
    "billing",
];

/// The workloads of a plain `cargo bench`.
const COMPARISON: [&str; 3] = ["free", "contention", "sick"];

const PUBLISH: &str = "cargo bench -p redlock-fifo-bench -- publish";

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let outcome = match args[..] {
        ["cycles", ref numbers @ ..] => names::cycles(numbers),
        ["--bench"] => print(&COMPARISON),
        ["publish", "--bench"] => publish(),
        [ref workloads @ .., "--bench"] => print(workloads),
        // `cargo test --all-targets` runs this program too, without `--bench`.
        _ => Ok(()),
    };

    let Err(error) = outcome else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{error}");
    ExitCode::FAILURE
}

#[tokio::main]
async fn print(workloads: &[&str]) -> Result<()> {
    if let Some(name) = workloads.iter().find(|name| !ALL_WORKLOADS.contains(name)) {
        return Err(format!("`{name}` is not a workload; choose among {ALL_WORKLOADS:?}").into());
    }
    measure(workloads).await?;
    Ok(())
}

/// Runs all workloads, and replaces the published figures.
#[tokio::main]
async fn publish() -> Result<()> {
    if has_features_of_the_tests() {
        return Err(format!("this build has the tests' features; run `{PUBLISH}`").into());
    }
    for kind in Kind::LOCKS {
        server_version(kind)?;
    }

    let results = measure(&ALL_WORKLOADS).await?;
    let chart = results
        .chart
        .ok_or("no chart, because one of its two subjects failed")?;
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    fs::write(directory.join("results.md"), results.page)?;
    fs::write(directory.join("waits.svg"), chart)?;
    Ok(())
}

/// Cargo merges the features of all selected packages, and only the tests turn TLS on.
fn has_features_of_the_tests() -> bool {
    FifoRedlock::builder()
        .nodes("rediss://127.0.0.1:1")
        .connect_lazy()
        .is_ok()
}

struct Results {
    page: String,
    chart: Option<String>,
}

/// Runs the workloads, and prints the table of each.
async fn measure(workloads: &[&str]) -> Result<Results> {
    let mut results = Results {
        page: header().await?,
        chart: None,
    };
    print!("{}", results.page);

    for workload in workloads {
        let section = match *workload {
            "billing" => billing::billing().await?,
            "contention" => {
                let (section, chart) = workloads::contention().await?;
                results.chart = chart;
                section
            }
            "failover" => workloads::failover().await?,
            "fleet" => fleet::fleet().await?,
            "free" => workloads::free().await?,
            "instructions" => names::instructions().await?,
            "load" => load::load().await?,
            "names" => names::names().await?,
            "permits" => workloads::permits().await?,
            "queue" => workloads::queue().await?,
            "recovery" => recovery::recovery().await?,
            "shards" => names::shards().await?,
            "sick" => workloads::sick().await?,
            _ => unreachable!("the names were checked"),
        };
        print!("{section}");
        results.page += &section;
    }
    Ok(results)
}

/// Describes the machine and the settings. Fails if `redis-server` is not installed.
async fn header() -> Result<String> {
    let mut servers = format!("Redis {}", server_version(Kind::Fifo)?);
    let mut skipped = String::new();
    for kind in [Kind::Postgres, Kind::Etcd] {
        match server_version(kind) {
            Ok(version) => servers += &format!(", {} {version}", kind.name()),
            Err(error) => skipped += &format!("- **{} is skipped:** {error}.\n", kind.name()),
        }
    }

    let crates = [
        "redlock-fifo",
        "rslock",
        "redis-lock",
        "rlock",
        "tokio-postgres",
    ];
    let crates = crates
        .map(|name| format!("{name} {}", locked_version(name)))
        .join(", ");
    let rustc = servers::version("rustc", "rustup")?;
    let cpu = cpu_model();
    let cores = thread::available_parallelism()?;
    let delay = time(relay::DELAY);
    let ping = time(workloads::ping().await?);

    Ok(format!(
        "# Benchmark results\n\n\
         {cpu}, {cores} cores for clients and servers together; {servers}; {crates}; rustc {rustc}.\n\n\
         {skipped}\
         - The published figures come from `{PUBLISH}`. Subjects take turns within a workload.\n\
         - A relay delays each direction by {delay}, also between etcd's members. A `PING` through \
           it took {ping}.\n\
         - All connections use `TCP_NODELAY`. Redis locks have a ttl of {TTL:?}. redlock-fifo has \
           its default settings.\n\
         - rslock, redis-lock and rlock retry without limit, after {RETRY:?}; rslock picks a random \
           delay below that. They wait {NODE_TIMEOUT:?} for a node.\n\
         - PostgreSQL runs `pg_advisory_lock` as a prepared statement, with a connection for each \
           task.\n\
         - etcd's lock is called by gRPC on the leader, with a lease for each task. etcd syncs \
           every write to disk; the Redis servers keep nothing on disk.\n"
    ))
}

fn cpu_model() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    model.map_or(env::consts::ARCH, |(_, name)| name).to_owned()
}

fn locked_version(name: &str) -> &'static str {
    let entry = format!("name = \"{name}\"\nversion = \"");
    let rest = include_str!("../../Cargo.lock").split(&entry).nth(1);
    rest.and_then(|rest| rest.split('"').next()).unwrap_or("?")
}

/// Formats a duration with two or three significant digits.
fn time(duration: Duration) -> String {
    match duration.as_secs_f64() * 1e3 {
        ms @ ..10.0 => format!("{ms:.2} ms"),
        ms @ ..1000.0 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1e3),
    }
}

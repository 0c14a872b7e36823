//! Measures redlock-fifo beside other locks, on servers that it starts itself. A run takes about
//! twenty minutes.
//!
//! ```text
//! apt-get install redis-server postgresql etcd-server valgrind
//! cargo run --release -p redlock-fifo-bench                 # also writes results.md and waits.svg
//! cargo run --release -p redlock-fifo-bench -- free sick    # only prints these tables
//! ```

#![allow(clippy::disallowed_methods, reason = "a benchmark reads the real clock")]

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

use crate::{
    client::{NODE_TIMEOUT, RETRY, TTL},
    servers::{postgres_program, version},
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const WORKLOADS: [&str; 13] = [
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

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let outcome = match args.split_first() {
        Some((first, rest)) if first == "cycles" => names::cycles(rest),
        _ => run(args),
    };
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

#[tokio::main]
async fn run(names: Vec<String>) -> Result<()> {
    if let Some(name) = names.iter().find(|name| !WORKLOADS.contains(&name.as_str())) {
        return Err(format!("`{name}` is not a workload; choose among {WORKLOADS:?}").into());
    }
    let is_wanted = |workload| names.is_empty() || names.iter().any(|name| name == workload);
    let mut page = String::new();
    let mut publish = |text: String| {
        print!("{text}");
        page += &text;
    };
    publish(header().await?);

    let mut chart = None;
    // This comes first, because the process keeps the memory that other workloads have used.
    if is_wanted("load") {
        publish(load::load().await?);
    }
    if is_wanted("free") {
        publish(workloads::free().await?);
    }
    if is_wanted("names") {
        publish(names::names().await?);
    }
    if is_wanted("instructions") {
        publish(names::instructions().await?);
    }
    if is_wanted("shards") {
        publish(names::shards().await?);
    }
    if is_wanted("contention") {
        let table;
        (table, chart) = workloads::contention().await?;
        publish(table);
    }
    if is_wanted("queue") {
        publish(workloads::queue().await?);
    }
    if is_wanted("permits") {
        publish(workloads::permits().await?);
    }
    if is_wanted("sick") {
        publish(workloads::sick().await?);
    }
    if is_wanted("failover") {
        publish(workloads::failover().await?);
    }
    if is_wanted("recovery") {
        publish(recovery::recovery().await?);
    }
    if is_wanted("fleet") {
        publish(fleet::fleet().await?);
    }
    if is_wanted("billing") {
        publish(billing::billing().await?);
    }

    if names.is_empty() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
        fs::write(directory.join("results.md"), page)?;
        let chart = chart.ok_or("no chart, because one of its two subjects failed")?;
        fs::write(directory.join("waits.svg"), chart)?;
    }
    Ok(())
}

/// Describes the machine and the settings. Fails if a server is not installed.
async fn header() -> Result<String> {
    let redis = env::var("REDIS_SERVER_BIN").unwrap_or_else(|_| "redis-server".to_owned());
    let redis = version(redis, "redis-server")?;
    let postgres = version(postgres_program("postgres"), "postgresql")?;
    let etcd = version("etcd", "etcd-server")?;
    let rustc = version("rustc", "rustup")?;
    let profile = if cfg!(debug_assertions) { ", **not optimized**" } else { "" };
    let crates = ["redlock-fifo", "rslock", "redis-lock", "rlock", "tokio-postgres"];
    let crates = crates.map(|name| format!("{name} {}", locked_version(name))).join(", ");
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let cpu = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cpu = cpu.map_or(env::consts::ARCH, |(_, name)| name);
    let cores = thread::available_parallelism()?;
    let (delay, ping) = (time(relay::DELAY), time(workloads::ping().await?));
    Ok(format!(
        "# Benchmark results\n\n\
         {cpu}, {cores} cores for clients and servers together; Redis {redis}, PostgreSQL {postgres}, etcd {etcd}; \
         {crates}; rustc {rustc}{profile}.\n\n\
         - The command is `cargo run --release -p redlock-fifo-bench`. Subjects take turns within a workload.\n\
         - A relay delays each direction by {delay}, also between etcd's members. A `PING` through it took {ping}.\n\
         - All connections use `TCP_NODELAY`. Redis locks have a ttl of {TTL:?}. redlock-fifo has its default settings.\n\
         - rslock, redis-lock and rlock retry without limit, after {RETRY:?}; rslock picks a random delay below that. \
         They wait {NODE_TIMEOUT:?} for a node.\n\
         - PostgreSQL runs `pg_advisory_lock` as a prepared statement, with a connection for each task.\n\
         - etcd's lock is called by gRPC on the leader, with a lease for each task. etcd syncs every write to disk; \
         the Redis servers keep nothing on disk.\n"
    ))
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

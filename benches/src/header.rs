//! The top of the results: the machine, the versions and the settings.

use std::{
    env, fs, thread,
    time::{Duration, Instant},
};

use crate::{
    Result,
    client::{Kind, NODE_TIMEOUT, RETRY, TTL, redis_client},
    relay,
    report::{median, time},
    servers::{Network, Subject, server_version, version},
};

pub const PUBLISH: &str = "cargo bench -p redlock-fifo-bench -- publish";

/// Describes the machine and the settings. Fails if `redis-server` is not installed.
pub async fn header() -> Result<String> {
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
    let rustc = version("rustc", "rustup")?;
    let cpu = cpu_model();
    let cores = thread::available_parallelism()?;
    let delay = time(relay::DELAY);
    let ping = time(ping().await?);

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
    let line = cpus.lines().find(|line| line.starts_with("model name"));

    match line.and_then(|line| line.split_once(": ")) {
        Some((_, model)) => model.to_owned(),
        None => env::consts::ARCH.to_owned(),
    }
}

/// The version of the crate `name` in the lock file.
fn locked_version(name: &str) -> &'static str {
    let entry = format!("name = \"{name}\"\nversion = \"");
    let rest = include_str!("../../Cargo.lock").split(&entry).nth(1);
    rest.and_then(|rest| rest.split('"').next()).unwrap_or("?")
}

/// The median round trip through the relay.
async fn ping() -> Result<Duration> {
    let subject = Subject::start(Kind::Floor, 1, Network::Relay).await?;
    let mut connection = redis_client(subject.ports()[0])?.get_connection()?;

    let mut times = Vec::new();
    for _ in 0..1000 {
        let sent_at = Instant::now();
        redis::cmd("PING").exec(&mut connection)?;
        times.push(sent_at.elapsed());
    }
    Ok(median(times))
}

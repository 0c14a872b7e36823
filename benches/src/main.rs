//! Measures redlock-fifo beside other locks, on servers that it starts itself.
//!
//! ```text
//! cargo bench                                    # a comparison of about two minutes
//! cargo bench -- recovery fleet                  # only these workloads
//! cargo bench -p redlock-fifo-bench -- publish   # all of them; writes results.md and waits.svg
//! ```
//!
//! It needs `redis-server`, and leaves PostgreSQL and etcd out if they are not installed. `publish`
//! takes 25 minutes, and needs them both, and `valgrind` too.

#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark reads the real clock"
)]

mod client;
mod daemon;
mod etcd;
mod fleet;
mod header;
mod pair;
mod relay;
mod report;
mod servers;
mod traffic;
mod turn;
mod wait;
mod workloads;

use std::{env, fs, path::Path, process::ExitCode};

use redlock_fifo::FifoRedlock;

use crate::{
    client::Kind,
    header::{PUBLISH, header},
    servers::server_version,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The workloads of a plain `cargo bench`.
const COMPARISON: [&str; 3] = ["free", "contention", "sick"];

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();

    let outcome = match args[..] {
        ["cycles", ref args @ ..] => workloads::instructions::run_cycles(args),
        ["--bench"] => print(&COMPARISON),
        ["publish", "--bench"] => publish(),
        [ref names @ .., "--bench"] => print(names),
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
async fn print(names: &[&str]) -> Result<()> {
    let known = workloads::ALL;
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("`{name}` is not a workload; choose among {known:?}").into());
    }

    measure(names).await?;
    Ok(())
}

/// Runs all workloads, and replaces the published figures.
#[tokio::main]
async fn publish() -> Result<()> {
    if has_features_of_the_tests() {
        return Err(format!("this build has the tests' features; run `{PUBLISH}`").into());
    }
    // The published tables leave no subject out.
    for kind in Kind::LOCKS {
        server_version(kind)?;
    }

    let results = measure(&workloads::ALL).await?;
    let Some(chart) = results.chart else {
        return Err("no chart, because one of its two subjects failed".into());
    };

    let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    fs::write(directory.join("results.md"), results.page)?;
    fs::write(directory.join("waits.svg"), chart)?;
    Ok(())
}

/// Cargo merges the features of all selected packages, and only the tests turn TLS on.
fn has_features_of_the_tests() -> bool {
    let builder = FifoRedlock::builder().nodes("rediss://127.0.0.1:1");
    builder.connect_lazy().is_ok()
}

struct Results {
    page: String,
    chart: Option<String>,
}

/// Runs the workloads, and prints the table of each.
async fn measure(names: &[&str]) -> Result<Results> {
    let mut page = header().await?;
    print!("{page}");

    let mut chart = None;
    for name in names {
        let section = workloads::run(name, &mut chart).await?;
        print!("{section}");
        page += &section;
    }
    Ok(Results { page, chart })
}

//! How long one task takes to acquire a free lock and release it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    Result,
    client::{Client, Kind},
    report::{median, section, time},
    servers::{Network, Subject, installed},
    turn::{self, OVERRUN, Outcome},
};

pub async fn free() -> Result<String> {
    let mut kinds = installed(&Kind::LOCKS);
    kinds.push(Kind::Floor);
    let mut rows: Vec<_> = kinds.iter().map(|kind| kind.name().to_owned()).collect();

    for network in [Network::Relay, Network::Loopback] {
        for node_count in [1, 3] {
            let subjects = Subject::start_all(&kinds, node_count, network).await?;
            let mut runs = connect(&subjects).await;
            take_turns(&mut runs, 20, Duration::from_millis(100)).await;

            for (row, &kind) in rows.iter_mut().zip(&kinds) {
                let run = runs.iter().find(|run| run.kind == kind);
                let cell = run.map_or("–".to_owned(), Run::cell);
                *row += &format!(" | {cell}");
            }
        }
    }

    let about = "One task acquires a free lock and releases it. The table shows the median time \
                 for both together.";
    let columns = "lock | relay, 1 node | relay, 3 nodes | loopback, 1 node | loopback, 3 nodes";
    Ok(section("A free lock", about, columns, &rows))
}

pub async fn sick() -> Result<String> {
    let subjects = Subject::start_all(&Kind::LOCKS, 3, Network::Relay).await?;
    let mut runs = connect(&subjects).await;

    for subject in &subjects {
        subject.nodes[2].hang();
    }
    take_turns(&mut runs, 5, Duration::from_secs(1)).await;

    let mut rows = Vec::new();
    for run in &runs {
        rows.push(format!("{} | {}", run.kind.name(), run.cell()));
    }
    let about = "The free lock again, while one of three nodes is stopped by `SIGSTOP`. For etcd, \
                 that is a follower.";
    Ok(section("A sick node", about, "lock | median", &rows))
}

/// What one subject has done in all its turns.
struct Run {
    kind: Kind,
    /// After its first failure, a subject has no client and takes no more turns.
    client: Outcome<Arc<Client>>,
    samples: Vec<Sample>,
}

/// One lock and its release.
struct Sample {
    duration: Duration,
    is_release_ok: bool,
}

impl Run {
    fn cell(&self) -> String {
        if let Err(failure) = self.client {
            return failure.to_string();
        }

        let durations = self.samples.iter().map(|sample| sample.duration);
        let mut cell = time(median(durations.collect()));
        if self.samples.iter().any(|sample| !sample.is_release_ok) {
            cell += ", and the release returns an error";
        }
        cell
    }
}

async fn connect(subjects: &[Subject]) -> Vec<Run> {
    let mut runs = Vec::new();
    for subject in subjects {
        let kind = subject.kind;
        let connecting = Client::connect_warm(kind, subject.ports());
        let client = turn::run(kind, OVERRUN, connecting).await;
        runs.push(Run {
            kind,
            client,
            samples: Vec::new(),
        });
    }
    runs
}

/// Gives each subject one turn of `length` in each round, so that a busy moment of the machine
/// does not hit only one.
async fn take_turns(runs: &mut [Run], rounds: i64, length: Duration) {
    for round in 1..=rounds {
        for run in runs.iter_mut() {
            let Ok(client) = &run.client else { continue };

            let sampling = sample(client.clone(), round, length);
            match turn::run(run.kind, length + OVERRUN, sampling).await {
                Ok(samples) => run.samples.extend(samples),
                Err(failure) => run.client = Err(failure),
            }
        }
    }
}

/// Acquires and releases the lock `id` again and again, for `length`.
async fn sample(client: Arc<Client>, id: i64, length: Duration) -> Result<Vec<Sample>> {
    let end = Instant::now() + length;

    let mut samples = Vec::new();
    while Instant::now() < end {
        let asked_at = Instant::now();
        let cycle = client.cycle(id, Duration::ZERO).await?;
        samples.push(Sample {
            duration: asked_at.elapsed(),
            is_release_ok: cycle.release.is_ok(),
        });
    }
    Ok(samples)
}

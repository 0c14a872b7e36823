//! Clients start and shut down at any moment of a failover, as in a rolling deployment.
//!
//! Every shutdown is given time, so locks must resume as soon as the clients can reach the new
//! primary.

use std::time::Duration;

use tokio::{task::JoinHandle, time::sleep};

use super::{
    group::Failover,
    setup::CLIENTS,
    stage::{PATIENT_SHUTDOWN, Stage, pass},
    validators::{PAUSE, PAUSE_CHECKED},
    work::spawn_caller,
};
use crate::{
    testing::Topology,
    tests::simulation::{count::count, history::Ms, run::Process},
};

pub(super) const SHUTDOWN: &str = "a client shuts down during a failover";

/// The client that runs throughout, and measures the pause.
const OBSERVER: usize = 0;

/// How many processes are replaced while the news of the failover is under way.
const REPLACEMENTS: u64 = 4;

/// Plays the scenario, and returns the shutdowns.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let kind = stage
        .rng
        .pick(&[Failover::Crash, Failover::Split, Failover::Planned]);
    let lag = draw_lag(stage);

    stage
        .expect_lock(PAUSE, OBSERVER, Duration::from_secs(1))
        .await;
    stage.fail_over_visibly(kind, &[lag; CLIENTS]);

    let mut shutdowns = Vec::new();
    for _ in 0..REPLACEMENTS {
        sleep(stage.rng.millis(lag / REPLACEMENTS + 1)).await;
        let client = stage.rng.pick(&[1, 2]);
        shutdowns.push(roll_over(stage, client));
    }

    pass(lag).await;
    count(PAUSE_CHECKED);
    stage
        .expect_lock(PAUSE, OBSERVER, Duration::from_secs(3))
        .await;
    shutdowns
}

/// Draws how late the clients learn of the failover: within 2 s from sentinels or shards, and
/// within `address_lag` from DNS.
fn draw_lag(stage: &mut Stage) -> Ms {
    const LONGEST_GROUP_LAG: Ms = 2000;

    let lag = stage.rng.below(LONGEST_GROUP_LAG);
    match stage.setup.topology {
        Some(Topology::Address) => lag * stage.setup.lag / LONGEST_GROUP_LAG,
        _ => lag,
    }
}

/// Starts a new process on the host of `client`, and returns the task that shuts the old one down.
fn roll_over(stage: &mut Stage, client: usize) -> JoinHandle<()> {
    let new = stage.start(client);
    let Process { redlock, life } = std::mem::replace(&mut stage.processes[client], new);
    stage.note_fault(SHUTDOWN, format!("client {client}"));

    spawn_caller(&life, async move {
        redlock.shutdown(PATIENT_SHUTDOWN).await.unwrap();
    })
}

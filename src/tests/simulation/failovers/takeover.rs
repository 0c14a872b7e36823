//! A holder stays with the old primary, or is cut off from all servers, while the other clients
//! want its lock. They must not get it before the holder's guard has ended (S9).

use tokio::{task::JoinHandle, time::sleep};

use super::{
    faults,
    setup::CLIENTS,
    stage::{Stage, pass},
};
use crate::testing::Topology;

const HOLDER: usize = 0;

/// Plays the scenario, and returns the tasks of the holder and its rivals.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    // If the clients have several partitions, different names reach different shards.
    let resource = stage.rng.below(8) as usize;
    let ttl = stage.rng.pick(&[3000, 12_000]);

    if stage.rng.is(50) {
        // The successor will lack the holder's key.
        stage.stall_replicas(5000);
    }
    let mut tasks = vec![stage.contend(HOLDER, resource, ttl, 90_000)];
    pass(stage.rng.between(1500, 4000)).await;
    assert!(stage.latest_call_was_granted());

    let sim = stage.sim.clone();
    let group = stage.group.clone();
    match stage.setup.topology {
        Some(Topology::Sentinel) if stage.rng.is(70) => {
            sim.with(|world| group.strand(world, HOLDER, 60_000));
        }
        Some(Topology::Cluster) if stage.rng.is(50) => {
            sim.with(|world| group.strand_in_cluster(world, HOLDER, 60_000));
        }
        _ => leave_holder_behind(stage),
    }

    for rival in HOLDER + 1..CLIENTS {
        sleep(stage.rng.millis(2500)).await;
        if stage.rng.is(50) {
            // A new process knows nothing of the old primary.
            stage.replace(rival);
        }
        tasks.push(stage.contend(rival, resource, ttl, 300));
    }
    tasks
}

/// Fails over. The holder learns of that as late as it may, and perhaps cannot follow at all.
fn leave_holder_behind(stage: &mut Stage) {
    let kind = stage.draw_failover();
    let mut lags = stage.draw_lags();
    lags[HOLDER] = stage.setup.lag;
    stage.fail_over(kind, &lags);

    stage.sim.with(|world| match stage.rng.below(3) {
        0 => faults::blind(world, HOLDER, 60_000),
        1 => faults::isolate(world, HOLDER, 20_000),
        _ => {}
    });
}

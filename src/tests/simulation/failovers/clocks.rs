//! Leases of every kind move to a server whose clock differs by seconds, while rivals wait for them.
//!
//! The times within a key stay as they are, but its expiry may shift with the clock: on a replica of
//! Redis 6, and whenever a hash slot moves. That must not end a vote early, nor block its repair.

use tokio::task::JoinHandle;

use super::{
    group::Failover,
    setup::CLIENTS,
    stage::{Stage, join, pass},
    validators::check_kept,
    work::draw_call,
};
use crate::tests::simulation::{
    count::count,
    history::{Kind, Ms},
    server::SEMAPHORES,
};

pub(super) const KEPT_CHECKED: &str = "leases checked on a successor whose clock is ahead";

const HOLDER: usize = 0;
const RIVAL: usize = 1;

/// Longer than the wait for the failover, the pause, and one more ttl together.
const HOLDS: Ms = 40_000;

/// Plays the scenario, and returns the task that judges it.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    // Assumption 2 lets the clocks differ by half the grace.
    let apart = stage.rng.between(4000, stage.setup.grace / 2);
    let is_successor_ahead = stage.rng.is(30);
    set_clocks(stage, apart, is_successor_ahead);
    stage.mature().await;

    let mut holders = Vec::new();
    let mut tasks = Vec::new();
    for resource in [0, 1, 2, 3, 4, 5, SEMAPHORES] {
        // A key is most likely to end between two renewals if its ttl is close to the difference.
        let ttl = stage.rng.between(apart * 4 / 5, apart * 4 / 3);
        let mut call = draw_call(&mut stage.rng, HOLDER, resource, Kind::Lock, ttl);
        call.shared |= stage.rng.is(75);
        let (holder, holding) = stage.start_call(call, HOLDS);
        pass(50).await;
        assert!(stage.latest_call_was_granted());

        let call = draw_call(&mut stage.rng, RIVAL, resource, Kind::Lock, ttl);
        let (_rival, waiting) = stage.start_call(call, 300);
        holders.push(holder);
        tasks.extend([holding, waiting]);
    }
    pass(stage.rng.pick(&[100, 500, 3000])).await;

    let kind = stage.draw_failover();
    stage.fail_over(kind, &[0; CLIENTS]);

    // A successor whose clock is behind stays closed until it has passed the old tokens (S2), and
    // that can outlast a lease.
    let is_orderly = matches!(kind, Failover::Planned | Failover::SlotMove);
    let must_keep_leases = is_orderly && is_successor_ahead;

    let sim = stage.sim.clone();
    let judge = async move {
        join(tasks).await;
        if must_keep_leases {
            count(KEPT_CHECKED);
            for holder in holders {
                sim.with(|world| check_kept(world, holder));
            }
        }
    };
    vec![tokio::spawn(judge)]
}

/// Puts either the locks' primary or all other servers ahead by `apart`. Clocks must not jump, so this
/// comes before any lock is taken.
fn set_clocks(stage: &Stage, apart: Ms, is_successor_ahead: bool) {
    let shard = stage.sim.with(|world| stage.group.busy_shard(world));
    let primary = stage.group.primaries()[shard];

    for member in stage.group.all_members() {
        let is_successor = member != primary;
        if is_successor == is_successor_ahead {
            stage.network.state().fleet.servers[member].step = 1000 * apart as i64;
        }
    }
}

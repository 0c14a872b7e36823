//! A holder and its waiters go through one failover, or through one outage. They must keep their
//! order (F1, F2), and after a smooth failover locks must resume within seconds.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::{
    faults,
    group::{Failover, Group, sentinels},
    setup::{CLIENTS, Setup},
    stage::{SETTLED, Stage, join, pass},
    validators::{PAUSE, PAUSE_CHECKED, check_kept},
    work::Waiters,
};
use crate::{
    proto::timing::{RETURN_TIME, as_millis},
    testing::Topology,
    tests::simulation::{
        chaos, count::count, history::Ms, outage::Outage, promises::order::check_order,
        server::SEMAPHORES, world::World,
    },
};

pub(super) const OUTAGE: &str = "all clients lose their connections";
pub(super) const UNCONFIRMED: &str = "no client can confirm the primary";

const HOLDER: usize = 0;

/// The client whose process is replaced after the failover, and which then joins the queue.
const NEWCOMER: usize = 2;

/// By how much the grace must exceed the takeover delay before a run expects an early opening. With
/// a grace that leaves less, a member may rightly object that the outage was too long.
const OUTAGE_MARGIN: Ms = 9700;

/// The failover that a queue goes through.
struct Plan {
    kind: Failover,
    lags: [Ms; CLIENTS],
    ttl: Ms,
    /// Whether the holder moves to the new primary while its waiters stay with the old one.
    is_parted: bool,
}

impl Plan {
    fn draw(stage: &mut Stage) -> Self {
        if stage.rng.is(15) {
            let mut lags = [stage.setup.lag; CLIENTS];
            lags[HOLDER] = 0;
            return Self {
                kind: Failover::Split,
                lags,
                // The lease is so short that its key expires among the waiters on the old primary.
                ttl: 3000,
                is_parted: true,
            };
        }

        let lags = if stage.rng.is(60) {
            [0; CLIENTS]
        } else {
            stage.draw_lags()
        };
        Self {
            kind: stage.draw_failover(),
            lags,
            ttl: stage.rng.pick(&[3000, 4000, 12_000]),
            is_parted: false,
        }
    }

    /// Whether all clients learn of the failover at once.
    fn is_prompt(&self) -> bool {
        self.lags == [0; CLIENTS]
    }

    /// Whether neither the set-up nor the failover gives a reason for more than a short pause.
    fn is_smooth(&self, setup: Setup) -> bool {
        let takeover_delay = as_millis(setup.timing().primary_lease) + setup.lag;
        let has_long_grace = setup.grace >= takeover_delay + OUTAGE_MARGIN;
        // A term opens only when its server's clock has passed the old tokens.
        let clocks_agree = setup.apart <= 500;

        setup.is_mature
            && has_long_grace
            && clocks_agree
            && self.kind != Failover::Restart
            && self.is_prompt()
    }

    /// Whether the waiters must keep their order, if the holder keeps its lease for `holds`.
    ///
    /// A waiter lets others pass if it has left a primary that still grants, or has not reached one
    /// that does (F2).
    fn keeps_order(&self, holds: Ms) -> bool {
        match self.kind {
            Failover::Crash => true,
            Failover::Planned => self.is_prompt(),
            // The old primary hands nothing on while the holder has the lock.
            Failover::Split | Failover::SlotMove | Failover::Restart => {
                self.is_prompt() && holds >= 8000
            }
        }
    }
}

/// Takes a holder and its waiters through one failover, after which a new process joins the queue.
/// Returns the task that judges them.
pub(super) async fn play_failover(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let plan = Plan::draw(stage);
    let resource = stage.rng.pick(&[0, 0, 0, SEMAPHORES]);
    let first_holds = stage.rng.pick(&[1200, 8000, 30_000, 30_000]);
    if !plan.is_parted && stage.rng.is(50) {
        // The successor will know nothing of the queue.
        stage.stall_replicas(1000);
    }

    let ttl = plan.ttl;
    let mut waiters = Waiters::default();
    waiters
        .enqueue(stage, HOLDER, resource, ttl, first_holds)
        .await;
    for client in [1, 2, 1] {
        let holds = stage.rng.pick(&[300, 15_000]);
        waiters.enqueue(stage, client, resource, ttl, holds).await;
    }

    pass(stage.rng.between(200, 800)).await;
    stage.fail_over(plan.kind, &plan.lags);
    let is_holder_blind = !plan.is_parted && stage.rng.is(50);
    if is_holder_blind {
        stage.sim.with(|world| faults::blind(world, HOLDER, 30_000));
    }

    // A blind holder cannot check in, which causes the full pause.
    let is_smooth = plan.is_smooth(stage.setup) && !is_holder_blind;
    if is_smooth {
        expect_short_pause(stage, plan.kind).await;
    }

    stage.replace(NEWCOMER);
    waiters.enqueue(stage, NEWCOMER, resource, ttl, 300).await;

    let sim = stage.sim.clone();
    let judge = async move {
        let Waiters { calls, tasks } = waiters;
        join(tasks).await;

        if plan.keeps_order(first_holds) {
            sim.with(|world| check_order(world, &calls));
        }
        if is_smooth && plan.kind == Failover::Planned {
            sim.with(|world| check_kept(world, calls[0]));
        }
    };
    vec![tokio::spawn(judge)]
}

async fn expect_short_pause(stage: &Stage, kind: Failover) {
    let within = match kind {
        Failover::Planned => Duration::from_secs(2),
        // A client notices a silent primary only at its next look-up.
        _ => Duration::from_secs(4),
    };

    count(PAUSE_CHECKED);
    stage.expect_lock(PAUSE, HOLDER, within).await;
}

/// Takes a queue through an outage without a failover, which may outlast the places.
pub(super) async fn play_outage(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    // A young deployment may still be paused.
    stage.expect_lock("L1", HOLDER, SETTLED).await;

    let setup = stage.setup;
    let lasts = stage.rng.pick(&[0, 300, 1200, 2500, 4500, 7000, 11_000]);
    let kind = stage.rng.below(3);
    let outage = Outage {
        sim: &stage.sim,
        processes: &stage.processes,
        clients: [0, 1, 2],
        resource: stage.rng.pick(&[0, 0, SEMAPHORES]),
        rng: &mut stage.rng,
        onset: 0,
        lasts,
    };

    match kind {
        0 => outage.play(|world| disconnect_all(world, lasts)).await,
        1 => outage.play(|world| refuse_all_writes(world, lasts)).await,
        _ => {
            let onset = as_millis(setup.timing().primary_lease);
            let strike =
                |world: &mut World| stop_look_ups(world, &stage.group, setup, onset + lasts);
            Outage { onset, ..outage }.play(strike).await;
        }
    }
    Vec::new()
}

fn disconnect_all(world: &mut World, lasts: Ms) {
    // F2 promises the order only if each client's first attempt to reconnect fails, and all clients
    // are back within `RETURN_TIME` of each other.
    let earliest_return = 50;
    let latest_return = as_millis(RETURN_TIME) * 4 / 5;

    world.fault(OUTAGE, format!("{lasts} ms"));
    for client in 0..CLIENTS {
        let returns_after = lasts + world.rng.between(earliest_return, latest_return);
        faults::disconnect(world, client, returns_after);
    }
}

fn refuse_all_writes(world: &mut World, lasts: Ms) {
    for server in faults::all_servers(world) {
        chaos::refuse_writes(world, server, lasts);
    }
}

/// Keeps all clients from confirming the primary, while their sessions stay open.
fn stop_look_ups(world: &mut World, group: &Group, setup: Setup, lasts: Ms) {
    world.fault(UNCONFIRMED, format!("{lasts} ms"));

    let (mut voters, spared) = match setup.topology {
        Some(Topology::Sentinel) => (sentinels(world), 0),
        Some(Topology::Cluster) => (group.primaries(), group.busy_shard(world)),
        Some(Topology::Address) | None => {
            for client in 0..CLIENTS {
                faults::blind(world, client, lasts);
            }
            return;
        }
    };

    voters.remove(spared);
    for voter in voters {
        faults::hang(world, voter, lasts);
    }
}

//! A holder and its waiters go through one failover, or through one outage. They must keep their
//! order (F1, F2), and after a smooth failover locks must resume within seconds.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::{
    faults,
    group::Failover,
    setup::{CLIENTS, Setup},
    stage::{Stage, join, pass},
    validators::{PAUSE, PAUSE_CHECKED, check_kept, check_order},
    work::Waiters,
};
use crate::{
    proto::timing::{RETURN_TIME, as_millis},
    tests::simulation::{count::count, history::Ms, server::SEMAPHORES},
};

pub(super) const OUTAGE: &str = "all clients lose their connections";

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

/// Takes a holder and its waiters through an outage that all clients share. The holder releases
/// meanwhile, and the outage may outlast the places. Returns the task that judges their order.
pub(super) async fn play_outage(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let resource = stage.rng.pick(&[0, 0, SEMAPHORES]);
    let lasts = stage.rng.pick(&[0, 1000, 7000]);

    let ttl = 12_000;
    let mut waiters = Waiters::default();
    waiters.enqueue(stage, HOLDER, resource, ttl, 500).await;
    for client in [2, 1, 0, 2, 1] {
        waiters.enqueue(stage, client, resource, ttl, 100).await;
    }

    // F2 promises the order only if each client's first attempt to reconnect fails, and all clients
    // are back within `RETURN_TIME` of each other.
    let earliest_return = 50;
    let latest_return = as_millis(RETURN_TIME) * 4 / 5;
    stage.sim.with(|world| {
        world.fault(OUTAGE, format!("{lasts} ms"));
        for client in 0..CLIENTS {
            let returns_after = lasts + world.rng.between(earliest_return, latest_return);
            faults::disconnect(world, client, returns_after);
        }
    });

    let sim = stage.sim.clone();
    let judge = async move {
        let Waiters { calls, tasks } = waiters;
        join(tasks).await;
        sim.with(|world| check_order(world, &calls));
    };
    vec![tokio::spawn(judge)]
}

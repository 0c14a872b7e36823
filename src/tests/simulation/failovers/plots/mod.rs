//! Plots against the opening of a term: stale copies, second successors, servers that restart or
//! return, and clients that come and go at the worst moment.
//!
//! Chance alone rarely reaches these cases. A run takes one plot from the [`catalog`], shifts its
//! [`step`]s a little, and adds some random ones. The [`director`] carries them out, while each
//! client's [`contender`] competes for one lock.

mod catalog;
mod contender;
mod director;
mod step;

use tokio::task::JoinHandle;

pub(super) use self::director::FAILOVER;
use self::{
    catalog::PLOTS,
    contender::{Contest, MOMENT},
    director::Director,
    step::{CLIENT_0, CLIENT_1, CLIENT_2, Cue, SERVERS, SPARE_3, Step, Ticks},
};
use super::{
    setup::{self, CLIENTS, Setup},
    stage::{Stage, pass},
};
use crate::{
    testing::Topology,
    tests::simulation::{history::Ms, rng::SeededRng, server::SEMAPHORES},
};

const TICKS_PER_GRACE: u64 = 10;

/// The random steps fall within this many ticks, as the steps of the catalog do.
const LONGEST_PLOT: u64 = 25;

/// How many ticks a run goes on after its last step. A full pause fits in.
const AFTERMATH: u64 = 20;

/// A step of one run, and how long after the beginning of the plot it is due.
struct Scheduled {
    due: Ms,
    step: Step,
}

/// Draws a set-up in which the durations have the lengths that [`Ticks`] gives.
pub(super) fn draw_setup(rng: &mut SeededRng) -> Setup {
    let topology = if rng.is(40) {
        Topology::Sentinel
    } else {
        Topology::Address
    };
    // The primary lease is the one duration that no setting changes, so the others follow it.
    let tick = setup::primary_lease(topology) * 2 / 5;

    Setup {
        topology: Some(topology),
        nodes: 1,
        replicas: SERVERS - 1,
        sentinels: 3,
        has_one_name: false,
        is_headless: false,
        partitions: 1,
        grace: TICKS_PER_GRACE * tick,
        lag: 3 * tick,
        cold: rng.is(20).then_some(false),
        apart: 0,
        is_redis_6: rng.peek(&[false, true]),
        delay: 2,
        proxy: None,
        // The term matures in the prologue, after the clocks are set.
        is_mature: false,
    }
}

/// Plays one plot, and returns the contenders.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let tick = stage.setup.grace / TICKS_PER_GRACE;
    let mut schedule = draw_schedule(&mut stage.rng, tick);
    let contest = Contest {
        resource: stage.rng.pick(&[0, 0, 0, SEMAPHORES]),
        longest_hold: stage.rng.pick(&[2, 10, 100, 100]) * tick,
        tick,
    };
    let mut director = Director::new(stage, contest);

    // Clocks must not jump (assumption 2), so they are set before any lock is taken.
    for clock in schedule.extract_if(.., |scheduled| matches!(scheduled.step, Step::Ahead(_))) {
        director.take(clock.step);
    }
    play_prologue(&mut director).await;

    let last_due = schedule.iter().map(|scheduled| scheduled.due).max();
    let end = last_due.unwrap_or(0) + AFTERMATH * tick;
    for now in (0..end).step_by(MOMENT as usize) {
        for Scheduled { due, step } in &schedule {
            if (now..now + MOMENT).contains(due) {
                director.take(*step);
            }
        }
        director.announce_primary();
        pass(MOMENT).await;
    }

    play_epilogue(&mut director);
    director.contenders
}

/// Picks a plot, delays each of its steps at random, and adds up to ten random steps.
fn draw_schedule(rng: &mut SeededRng, tick: Ms) -> Vec<Scheduled> {
    let mut schedule = Vec::new();

    let jitter = rng.pick(&[0, tick / 2, tick, 2 * tick]);
    for &Cue {
        at: Ticks(at),
        step,
    } in rng.pick(PLOTS)
    {
        let due = at * tick + rng.below(jitter);
        schedule.push(Scheduled { due, step });
    }

    let random_steps = rng.pick(&[0, 0, 1, 3, 10]);
    for _ in 0..random_steps {
        let step = Step::draw(rng);
        let due = rng.below(LONGEST_PLOT * tick);
        schedule.push(Scheduled { due, step });
    }

    schedule
}

/// Brings about the state in which every plot begins: a mature term with two replicas, whose only
/// member contends for the lock.
async fn play_prologue(director: &mut Director<'_>) {
    director.take(Step::Detach(SPARE_3));
    director.take(Step::Leave(CLIENT_1));
    director.take(Step::Leave(CLIENT_2));

    director.stage.mature().await;
    director.take(Step::Start(CLIENT_0));
}

/// Mends the network, and leaves an idle process on each host. Each must be able to take a lock
/// when the run ends.
fn play_epilogue(director: &mut Director<'_>) {
    for client in 0..CLIENTS {
        director.set_dns_delay(client, Ticks(0));
        for server in 0..SERVERS {
            director.take(Step::Heal(client, server));
        }

        director.take(Step::Start(client));
        director.take(Step::Rest(client));
    }
}

//! Failovers: the real client on replicated servers of each topology, or on a lone server that
//! restarts.
//!
//! A run draws a [`Scenario`] and a [`Setup`](setup::Setup), starts the servers and the clients on
//! a [`Stage`], and plays the scenario. `SCENARIO=name` chooses the scenario. All faults stay
//! within the assumptions of the guarantees, so any violation is a bug.
//!
//! | role | modules |
//! |---|---|
//! | the servers, the clients and their settings | [`setup`], [`stage`] |
//! | what befalls them | [`group`] has the failovers, and [`faults`] the rest |
//! | what the clients do | [`work`] |
//! | random scenarios | [`storm`], [`queue`], [`takeover`], [`deploy`], [`ticks`], [`pauses`], [`clocks`] |
//! | scripted attacks on single rules | [`plots`] |
//! | the judges | [`validators`] and [`presence`] for what the callers see, and [`invariant`] for the servers |
//! | single cases, outside the sweep | [`directed`] |

mod clocks;
mod deploy;
mod directed;
mod faults;
mod group;
mod invariant;
mod pauses;
mod plots;
mod presence;
mod queue;
mod scenario;
mod setup;
mod stage;
mod storm;
mod takeover;
mod ticks;
mod validators;
mod work;

pub(super) use self::work::{draw_call, hold, request_for};
use self::{group::Failover, scenario::Scenario, stage::Stage};
use super::{
    count,
    history::{History, What},
    rng::SeededRng,
    run::{self, Outcome},
};

/// What must occur in a sweep. A case that never occurs is not tested.
pub(super) const EXPECTED: &[&str] = &[
    Failover::Crash.label(),
    Failover::Split.label(),
    Failover::Planned.label(),
    Failover::SlotMove.label(),
    Failover::Restart.label(),
    group::STRANDED,
    group::STRANDED_IN_CLUSTER,
    group::PRIMARY_RESTARTS,
    group::OTHER_RESTARTS,
    group::FAILBACK,
    group::PROXY_SWITCHES,
    faults::HANG,
    faults::LOSS,
    faults::STALL,
    faults::CUT,
    faults::BLIND,
    faults::DNS,
    faults::RESET,
    super::faults::MISPLACED,
    storm::CHURN,
    queue::OUTAGE,
    queue::UNCONFIRMED,
    super::faults::REFUSAL,
    deploy::SHUTDOWN,
    ticks::RAN,
    pauses::REPLICA_REMOVED,
    pauses::REPLICA_ADDED,
    pauses::REPLICA_RESTARTS,
    pauses::REPLICAS_LOST,
    pauses::BLIP,
    pauses::RECONNECT,
    pauses::FRESH_SENTINEL,
    pauses::NO_CLIENT,
    clocks::KEPT_CHECKED,
    plots::FAILOVER,
    "F1 judged",
    "F5 judged",
    "F7 judged",
    "order judged",
    validators::PAUSE_CHECKED,
    stage::OPENED_EARLY,
];

/// Runs `seed` from beginning to end.
pub(super) fn run(seed: u64) -> Outcome {
    let history = run::in_virtual_time(seed, play(SeededRng::new(seed)));
    let violations = validators::violations(&history);

    Outcome {
        history,
        violations,
        counts: count::take(),
        beyond: None,
    }
}

/// Sets the stage for one scenario, plays it, and returns what happened.
async fn play(mut rng: SeededRng) -> History {
    let scenario = Scenario::choose(&mut rng);
    let setup = scenario.draw_setup(&mut rng);

    let mut stage = Stage::new(setup, rng).await;
    let title = format!("{}, {setup:?}", scenario.name());
    stage.sim.note(What::Plays(title));

    let tasks = scenario.play(&mut stage).await;
    stage.settle(tasks).await
}

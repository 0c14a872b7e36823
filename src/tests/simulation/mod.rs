//! The simulation: the real client on simulated nodes, a simulated network and virtual time.
//!
//! One seed decides everything that happens. `SEED=n` replays one seed, and `SEEDS=n` runs n seeds,
//! starting at `SEED` if both are set. A violation is reported with its promise, its seed and the
//! events that led to it. `ONLY=promise` checks one promise, `FULL=1` prints all events of a run,
//! and `TOLD=n` reports n failed runs. `STEPS=1` prints every command and reply, and
//! `SCENARIO=name` plays only that scenario.
//!
//! The network and the servers are those of `crate::testing`. `work` is the workload, `history`
//! records it, and `promises` validates the history. Three kinds of run use them:
//!
//! - `run`: independent servers under the faults of `chaos`, followed by `scenarios` that measure
//!   time. `observe`, `guards`, `whole` and `ending` compare the servers' keys with the promises,
//!   and `faults` says which fault voids which promise.
//! - `failovers`: replicated servers of each topology.
//! - `processes`: real servers and real processes.
//!
//! `overload` has directed tests with a workload of their own, whose requests arrive at a fixed rate.

// A test may fail by panicking.
#![allow(clippy::unwrap_used)]

mod chaos;
mod count;
mod ending;
mod failovers;
mod faults;
mod guards;
mod history;
mod life;
mod observe;
mod outage;
mod overload;
mod processes;
mod promises;
mod rng;
mod routes;
mod run;
mod scenarios;
mod server;
mod stage;
mod sweep;
mod whole;
mod work;
mod world;

pub(super) use self::rng::seed_uuids;
use self::sweep::sweep;

#[test]
fn simulation_keeps_every_promise() {
    let mut expected: Vec<_> = faults::VOIDING.iter().map(|fault| fault.name).collect();
    expected.extend(faults::HARMLESS);
    expected.extend(count::EXPECTED);

    let noisy = ["C2", "C4", "F2", "no quorum"];
    sweep(run::run, 4, &expected, &noisy);
}

#[test]
fn simulation_of_failovers_keeps_one_holder_tokens_and_order() {
    let noisy = ["F1", "L9"];

    // Many of these runs are short, so it takes more of them to meet a crash and a queue.
    sweep(failovers::run, 16, failovers::EXPECTED, &noisy);
}

#[test]
fn simulation_replays_a_seed_exactly() {
    for run in [run::run, failovers::run] {
        for seed in 0..test_support::size(1, 4) {
            let first = format!("{:#?}", run(seed).history);
            let second = format!("{:#?}", run(seed).history);

            // `assert_eq!` would print both histories in full.
            assert!(
                first == second,
                "seed {seed} ran differently the second time"
            );
        }
    }
}

#[test]
fn simulation_and_the_manual_have_the_same_table_of_faults() {
    let page = include_str!("../../docs/faults.md");
    let table = faults::table();

    assert!(
        page.contains(&table),
        "src/docs/faults.md should have this table:\n\n{table}"
    );
}

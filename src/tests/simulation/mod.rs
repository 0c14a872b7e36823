//! The simulation: the real client on simulated nodes, a simulated network and virtual time.
//!
//! One seed decides everything that happens. `SEED=n` replays one, `SEEDS=n` runs so many; both, so many from that one
//! on. A violation names the promise and the seed, and tells how it came about. `ONLY=promise` looks at one promise,
//! `FULL=1` tells all that happened in a run, `TOLD=n` tells of so many runs. `STEPS=1` prints every command and reply,
//! and `SCENARIO=name` plays only that scenario.
//!
//! What is simulated: `world` (what is under way), `way` and `wire` (network), `server` (nodes), `life` (clients that
//! stop), `chaos` (faults), `work` (what the clients do), `scenarios` (what is promised of time). What is checked:
//! `promises`, by the table in `faults`, and of leases that are out in `whole`. How far it reaches: `count`.
//! A replicated group has a sweep of its own: `failovers`.

// A test may fail by panicking.
#![allow(clippy::unwrap_used)]

mod chance;
mod chaos;
mod count;
mod failovers;
mod faults;
mod history;
mod life;
mod promises;
mod routes;
mod run;
mod scenarios;
mod server;
mod sweep;
mod whole;
mod work;
mod world;

use self::sweep::sweep;

#[test]
fn simulation_keeps_every_promise() {
    let faults =
        faults::VOIDING.iter().map(|fault| fault.name).chain(faults::HARMLESS.iter().copied());
    let expected: Vec<_> = faults.chain(count::EXPECTED.iter().copied()).collect();
    sweep(run::run, 400, &expected);
}

/// In this run, a waiter's round trip is over a third of its validity but under a third of its span.
#[test]
fn l1_a_waiter_that_is_too_slow_for_its_validity_does_not_block_the_line() {
    assert!(run::run(1977).violations.is_empty());
}

#[test]
fn simulation_of_failovers_keeps_one_holder_tokens_and_order() {
    sweep(failovers::run, 240, failovers::EXPECTED);
}

#[test]
fn simulation_replays_a_seed_exactly() {
    for run in [run::run, failovers::run] {
        for seed in 0..8 {
            let history = || format!("{:#?}", run(seed).history);
            assert!(history() == history(), "seed {seed} ran differently the second time");
        }
    }
}

#[test]
fn simulation_and_the_manual_have_the_same_table_of_faults() {
    let page = include_str!("../../docs/faults.md");
    assert!(
        page.contains(&faults::table()),
        "src/docs/faults.md should have this table:\n\n{}",
        faults::table()
    );
}

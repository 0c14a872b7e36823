//! Which promises are judged across failovers.
//!
//! This history records what the callers see, but not the votes and places on each node. F2, F4 and
//! C2 therefore show only in the order, S5 only in the invariant, and C3 and C4 not at all. Every
//! other label must be listed in [`JUDGED`] or in [`NOT_JUDGED`].

use super::{invariant, presence};
use crate::tests::simulation::{
    count::count,
    history::{History, Violation, What},
    promises::{
        self,
        order::{ORDER, overtakings},
    },
    run::PANIC,
    world::World,
};

/// Locks resume within seconds if all clients are alive, and a planned failover costs no lease.
pub(super) const PAUSE: &str = "pause";
pub(super) const PAUSE_CHECKED: &str = "pause checked";

/// The promises whose violation fails a run.
const JUDGED: &[&str] = &[
    "S1",
    "S2",
    "S2 in sequence",
    // Only that `lost()` resolves in time. The invariant checks that the servers back a guard.
    "S3",
    "S6",
    "S7",
    "S8",
    "S10",
    "L1",
    "L9",
    "L10",
    ORDER,
    PAUSE,
    PANIC,
    invariant::BACKED,
];

/// A failover may end a lease. `check_kept` judges the case in which it must not.
const NOT_JUDGED: &[&str] = &["L6", "whole lease"];

/// The violations of the promises that are judged. Reports that are set aside are counted.
///
/// # Panics
///
/// If a label is in neither list, so that a new or renamed validator cannot go unheard.
pub(super) fn violations(history: &History) -> Vec<Violation> {
    let mut judged = overtakings(history, presence::exception);
    for violation in promises::seen_by_callers(history) {
        if JUDGED.contains(&violation.promise) {
            judged.push(violation);
            continue;
        }

        assert!(
            NOT_JUDGED.contains(&violation.promise),
            "the label is in neither JUDGED nor NOT_JUDGED: {violation:?}"
        );
        count("not judged: L6 and whole lease need a record of each node's health");
    }

    judged
}

/// Reports a lease that ended before its holder released it.
pub(super) fn check_kept(world: &mut World, holder: u16) {
    let first_end = world.history.notes.iter().find(
        |note| matches!(note.what, What::Over(call) | What::Releases(call) if call == holder),
    );
    let was_released = first_end.is_some_and(|note| matches!(note.what, What::Releases(_)));

    if !was_released {
        world.broken(PAUSE, &[holder], "the lease was lost".into());
    }
}

#[test]
#[should_panic(expected = "neither JUDGED nor NOT_JUDGED")]
fn a_violation_with_an_unknown_label_fails_the_run() {
    use crate::tests::simulation::history::Note;

    let mut history = History::default();
    history.notes.push(Note {
        at: 0,
        what: What::Broken("S99", Vec::new(), String::new()),
    });

    violations(&history);
}

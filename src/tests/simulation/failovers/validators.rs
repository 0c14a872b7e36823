//! Which promises are judged across failovers, and the validators for a single queue.
//!
//! The validators of [`promises`] were written for independent servers. There, the history also
//! records each vote and place on each node. Here it records only what the callers see, so some of
//! them do not apply. Every label must be listed in [`JUDGED`] or in [`NOT_JUDGED`].

use super::invariant;
use crate::tests::simulation::{
    count::count,
    history::{History, Violation, What},
    promises,
    world::World,
};

/// F1, F5 and F7 for a single queue.
const ORDER: &str = "order";
pub(super) const ORDER_CHECKED: &str = "order checked";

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
    invariant::BACKED,
];

/// Validators that do not apply across failovers.
struct Exemption {
    labels: &'static [&'static str],
    /// The sweep's counts show how many reports were set aside for this reason.
    reason: &'static str,
}

const NOT_JUDGED: &[Exemption] = &[
    // F1 reports every ticket, because it sees no node record one. `check_order` judges the order.
    Exemption {
        labels: &["F1", "F2", "F5", "F7", "C2"],
        reason: "not judged: F1, F2, F5, F7 and C2 need a record of the places on each node",
    },
    // The invariant covers S5: a restarted server must not grant while it lacks a valid vote.
    Exemption {
        labels: &["S5", "C3", "C4"],
        reason: "not judged: S5, C3 and C4 need a record of the votes on each node",
    },
    // This validator knows a holder only by its votes, so it reports tries that rightly found one.
    Exemption {
        labels: &["verdicts"],
        reason: "not judged: verdicts need a record of the votes on each node",
    },
    // A failover may end a lease. `check_kept` judges the case in which it must not.
    Exemption {
        labels: &["L6", "whole lease"],
        reason: "not judged: L6 and whole lease need a record of each node's health",
    },
];

/// The violations of the promises that are judged. Reports that are set aside are counted.
///
/// # Panics
///
/// If a label is in neither list, so that a new or renamed validator cannot go unheard.
pub(super) fn violations(history: &History) -> Vec<Violation> {
    let mut judged = Vec::new();

    for violation in promises::violations(history) {
        if JUDGED.contains(&violation.promise) {
            judged.push(violation);
            continue;
        }

        let exemption = NOT_JUDGED
            .iter()
            .find(|exemption| exemption.labels.contains(&violation.promise));
        match exemption {
            Some(exemption) => count(exemption.reason),
            None => panic!("the label is in neither JUDGED nor NOT_JUDGED: {violation:?}"),
        }
    }

    judged
}

/// Reports any two calls that exclude each other and were served out of order. `queue` lists the
/// calls in the order in which they got their tickets.
pub(super) fn check_order(world: &mut World, queue: &[u16]) {
    count(ORDER_CHECKED);

    for (place, &earlier) in queue.iter().enumerate() {
        for &later in &queue[place + 1..] {
            if has_passed(&world.history, later, earlier) {
                let what = format!("call {later} passed call {earlier}");
                world.broken(ORDER, &[earlier, later], what);
            }
        }
    }
}

/// Whether `later` was served before `earlier`, although it had to wait for it.
fn has_passed(history: &History, later: u16, earlier: u16) -> bool {
    let later = history.call(later);
    let earlier = history.call(earlier);

    // Readers enter in any order. Requests for permits are shared too, but no two of them fit.
    let are_readers = earlier.shared && later.shared && earlier.permits.is_none();
    !are_readers && later.had < earlier.had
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

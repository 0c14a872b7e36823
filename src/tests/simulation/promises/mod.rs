//! The validators that read a whole history. A violation that shows at a single moment is noted
//! where it is seen:
//!
//! | file | checks |
//! |---|---|
//! | `observe` | S4, F4 and L2, after each command on a node |
//! | `guards` | S3, C3, and that no two rivals count one node |
//! | `whole` | L6, that a lease is on all healthy nodes, and that "no quorum" is true |
//! | `scenarios` | the bounds on time in F2, F3, C1, C3 and L1 to L8 |
//! | `ending` | L1, C1 and C3, at the end of a run |

mod cancellation;
mod fairness;
mod safety;
mod verdicts;

use super::history::{History, Violation, What};

const VALIDATORS: &[fn(&History) -> Vec<Violation>] = &[
    safety::s1,
    safety::s2,
    safety::s2_in_sequence,
    safety::s5,
    safety::s6,
    safety::s7,
    safety::s8,
    fairness::f1,
    fairness::f2,
    fairness::f5,
    fairness::f7,
    verdicts::verdicts,
    cancellation::c2,
    cancellation::c4,
];

/// All violations in a history, including those of promises that its faults void.
pub(super) fn violations(history: &History) -> impl Iterator<Item = Violation> {
    let mut found = Vec::new();

    for note in &history.notes {
        if let What::Broken(promise, calls, what) = &note.what {
            found.push(Violation::new(promise, note.at, calls, what.clone()));
        }
    }
    for validate in VALIDATORS {
        found.extend(validate(history));
    }

    found.into_iter()
}

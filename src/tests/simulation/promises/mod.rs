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
pub(super) mod order;
mod safety;
mod verdicts;

use super::history::{History, Violation, What};

type Validator = fn(&History) -> Vec<Violation>;

/// The validators that need only what the callers see.
const OF_CALLERS: &[Validator] = &[
    safety::s1,
    safety::s2,
    safety::s2_in_sequence,
    safety::s6,
    safety::s7,
    safety::s8,
];

/// The validators that also need a record of the votes and places on each node.
const OF_NODES: &[Validator] = &[
    safety::s5,
    fairness::order,
    fairness::f2,
    verdicts::verdicts,
    cancellation::c2,
    cancellation::c4,
];

/// All violations in a history of independent servers, including those of promises that its faults
/// void.
pub(super) fn violations(history: &History) -> impl Iterator<Item = Violation> {
    let on_nodes = OF_NODES.iter().flat_map(|validate| validate(history));
    seen_by_callers(history).chain(on_nodes)
}

/// The violations that were noted during a run, or that show in what its callers have seen.
pub(super) fn seen_by_callers(history: &History) -> impl Iterator<Item = Violation> {
    let mut found = Vec::new();

    for note in &history.notes {
        if let What::Broken(promise, calls, what) = &note.what {
            found.push(Violation::new(promise, note.at, calls, what.clone()));
        }
    }
    for validate in OF_CALLERS {
        found.extend(validate(history));
    }

    found.into_iter()
}

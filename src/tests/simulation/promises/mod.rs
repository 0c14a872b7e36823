//! The validators that read a whole history. A violation that shows at a single moment is noted
//! where it is seen: on a node (`server`), on a guard or a vote (`world`, `whole`), in a scenario,
//! or at the end of a run.

mod cancellation;
mod fairness;
mod safety;
mod verdicts;

use super::history::{History, Ms, Note, Violation, What};

const VALIDATORS: &[fn(&History) -> Vec<Violation>] = &[
    safety::s1,
    safety::s2,
    safety::in_sequence,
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
    let noted = history
        .notes
        .iter()
        .filter_map(|Note { at, what }| match what {
            What::Broken(promise, calls, what) => Some(broken(promise, *at, calls, what.clone())),
            _ => None,
        });
    noted.chain(VALIDATORS.iter().flat_map(|validate| validate(history)))
}

fn broken(promise: &'static str, at: Ms, calls: &[u16], what: String) -> Violation {
    Violation {
        promise,
        at,
        what,
        calls: calls.to_vec(),
    }
}

//! S1: at most one guard of a resource is valid at any time. S6: shared guards are valid only beside each other.

use std::collections::BTreeMap;

use super::broken;
use crate::tests::simulation::history::{History, Note, Violation, What};

pub(super) fn validate(history: &History) -> Vec<Violation> {
    overlaps(history, "S1", 0)
}

pub(super) fn s6(history: &History) -> Vec<Violation> {
    overlaps(history, "S6", 1)
}

/// Pairs of guards that are valid at once, with so many `readers` among the two.
fn overlaps(history: &History, promise: &'static str, readers: usize) -> Vec<Violation> {
    let mut valid: BTreeMap<usize, Vec<u16>> = BTreeMap::new();
    let mut found = Vec::new();
    for Note { at, what } in &history.notes {
        match what {
            What::Had(call, _) => {
                let valid = valid.entry(history.call(*call).resource).or_default();
                let excluded = |other: &&u16| history.readers([**other, *call]) == readers;
                if let Some(other) = valid.iter().find(excluded) {
                    let what = format!("the guards of calls {other} and {call} are valid at once");
                    found.push(broken(promise, *at, &[*other, *call], what));
                }
                valid.push(*call);
            }
            What::Over(call) | What::Releases(call) => {
                let valid = valid.entry(history.call(*call).resource).or_default();
                valid.retain(|other| other != call);
            }
            What::Crashed(client) => {
                let alive = |call: &u16| history.call(*call).client != *client;
                valid.values_mut().for_each(|valid| valid.retain(alive));
            }
            _ => {}
        }
    }
    found
}

//! Checks that what a call reports about the lock is true.

use std::collections::{BTreeMap, BTreeSet};

use super::broken;
use crate::tests::simulation::history::{History, Note, Violation, What};

/// `try_lock` reports a lock as held only if another call holds it or has requested it.
pub(super) fn verdicts(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    // By resource and call: the nodes on which the call has a vote or a place.
    let mut standing: BTreeMap<usize, BTreeMap<u16, BTreeSet<usize>>> = BTreeMap::new();
    // The pending calls. One that stands aside is on no node.
    let mut asking: BTreeSet<u16> = BTreeSet::new();
    // By call: whether it has overlapped with another call for its resource.
    let mut trying: BTreeMap<u16, bool> = BTreeMap::new();
    for Note { at, what } in &history.notes {
        match what {
            What::Asks(call) => {
                let resource = history.call(*call).resource;
                let others = standing.entry(resource).or_default();
                let asked = |other: &u16| history.call(*other).resource == resource;
                let met = asking.iter().any(asked) || others.keys().any(|other| other != call);
                trying.insert(*call, met);
                for (other, met) in &mut trying {
                    *met |= other != call && asked(other);
                }
                asking.insert(*call);
            }
            What::Had(call, _) | What::Failed(call, _) | What::Given(call) => {
                asking.remove(call);
            }
            What::Votes { call, node, .. } | What::Queues { call, node, .. } => {
                let resource = history.call(*call).resource;
                let others = standing.entry(resource).or_default();
                others.entry(*call).or_default().insert(*node);
                for (other, met) in &mut trying {
                    *met |= other != call && history.call(*other).resource == resource;
                }
            }
            What::Out { call, node, .. } => {
                let others = standing.entry(history.call(*call).resource).or_default();
                if let Some(nodes) = others.get_mut(call) {
                    nodes.remove(node);
                    if nodes.is_empty() {
                        others.remove(call);
                    }
                }
            }
            What::NotHad(call) if asking.remove(call) && trying.get(call) == Some(&false) => {
                let what = format!(
                    "call {call} was told that the lock is held, and nobody held it or asked for it"
                );
                found.push(broken("verdicts", *at, &[*call], what));
            }
            _ => {}
        }
    }
    found
}

//! Checks that what a call reports about the lock is true.

use std::collections::{BTreeMap, BTreeSet};

use crate::tests::simulation::history::{History, Violation, What};

/// L1: a try finds its lock taken only if it has overlapped with another request for its resource.
pub(super) fn verdicts(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut requests = Requests {
        history,
        pending: BTreeSet::new(),
        on_nodes: BTreeMap::new(),
        alone: BTreeSet::new(),
    };

    for note in &history.notes {
        match note.what {
            What::Asks(call) => requests.begin(call),
            What::Votes { call, node, .. } | What::Queues { call, node, .. } => {
                requests.enter_node(call, node);
            }
            What::Out { call, node, .. } => requests.leave_node(call, node),
            What::Granted(call, _) | What::Failed(call, _) | What::GaveUp(call) => {
                requests.pending.remove(&call);
            }
            What::FoundTaken(call) => {
                let was_pending = requests.pending.remove(&call);
                if was_pending && requests.alone.contains(&call) {
                    let what = format!(
                        "call {call} was told that the lock is held, and nobody held it or asked for it"
                    );
                    found.push(Violation::new("verdicts", note.at, &[call], what));
                }
            }
            _ => {}
        }
    }

    found
}

/// The requests that a try could see at one point of a history.
struct Requests<'a> {
    history: &'a History,
    /// The calls that have asked and not yet returned. One that stands aside is on no node.
    pending: BTreeSet<u16>,
    /// By resource and call: the nodes on which the call has a vote or a place.
    on_nodes: BTreeMap<usize, BTreeMap<u16, BTreeSet<usize>>>,
    /// The calls that have not overlapped with any other call for their resource.
    alone: BTreeSet<u16>,
}

impl Requests<'_> {
    fn begin(&mut self, call: u16) {
        let history = self.history;
        let is_rival = |other: &u16| history.are_for_same_resource(*other, call);
        let has_pending_rival = self.pending.iter().any(is_rival);
        let has_rival_on_nodes = self.on_nodes_for(call).keys().any(|other| *other != call);

        if has_pending_rival || has_rival_on_nodes {
            self.alone.remove(&call);
        } else {
            self.alone.insert(call);
        }
        self.show_to_rivals(call);
        self.pending.insert(call);
    }

    fn enter_node(&mut self, call: u16, node: usize) {
        let nodes = self.on_nodes_for(call).entry(call).or_default();
        nodes.insert(node);
        self.show_to_rivals(call);
    }

    fn leave_node(&mut self, call: u16, node: usize) {
        let calls = self.on_nodes_for(call);
        let Some(nodes) = calls.get_mut(&call) else {
            return;
        };

        nodes.remove(&node);
        if nodes.is_empty() {
            calls.remove(&call);
        }
    }

    /// Records that every other call for the resource of `call` may have seen it.
    fn show_to_rivals(&mut self, call: u16) {
        let history = self.history;
        self.alone
            .retain(|other| *other == call || !history.are_for_same_resource(*other, call));
    }

    /// What the nodes have of the calls for the resource of `call`.
    fn on_nodes_for(&mut self, call: u16) -> &mut BTreeMap<u16, BTreeSet<usize>> {
        let resource = self.history.call(call).resource;
        self.on_nodes.entry(resource).or_default()
    }
}

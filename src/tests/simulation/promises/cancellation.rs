//! C2 and C4: requests that are dropped, released or forgotten.

use std::collections::{BTreeMap, BTreeSet};

use super::broken;
use crate::tests::simulation::history::{History, Ms, Note, Out, Settings, Violation, What};

/// C2: a request keeps its ticket as long as it lives, however often `acquire` is dropped.
pub(super) fn c2(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for (call, _) in history.numbered() {
        let mut recorded = false;
        let mut agreed = None;
        let mut numbers: BTreeMap<usize, u64> = BTreeMap::new();
        let mut votes: BTreeSet<usize> = BTreeSet::new();
        // A node may restart with old data.
        let mut seen: BTreeSet<(usize, u64)> = BTreeSet::new();
        for note in history.of(call) {
            match note.what {
                What::Recorded(_) => recorded = true,
                What::Votes { node, .. } => {
                    // The node's earlier proposal is not an agreed ticket.
                    numbers.remove(&node);
                    votes.insert(node);
                }
                What::Had(..) | What::Given(_) | What::Failed(..) => break,
                // A retried first round gets a new ticket if its place is gone.
                What::Out {
                    node,
                    why: Out::Own | Out::Expired { vote: false, .. },
                    ..
                } if !recorded => {
                    numbers.remove(&node);
                }
                What::Queues { node, ticket, .. } => {
                    let is_new = seen.insert((node, ticket));
                    let before = numbers.insert(node, ticket).filter(|_| is_new);
                    // The first request may reach a node after the ticket was agreed without it.
                    if before.is_some() && agreed.is_some_and(|agreed| ticket > agreed) {
                        let what =
                            format!("the ticket of call {call} went from {agreed:?} to {ticket}");
                        found.push(broken("C2", note.at, &[call], what));
                    }
                }
                What::Out { node, why, .. } => {
                    votes.remove(&node);
                    // What a node remembers after a restart may be from before the ticket was
                    // agreed.
                    if why == Out::Forgot {
                        numbers.remove(&node);
                    }
                }
                _ => {}
            }
            // A request that was granted at once has no agreed ticket yet; the counter of a vote is
            // only a proposal.
            let tells = matches!(note.what, What::Recorded(_) | What::Queues { .. });
            if tells && recorded && agreed.is_none() && votes.is_empty() {
                let ticket = numbers.values().max().copied();
                let has = numbers.values().filter(|has| Some(**has) == ticket);
                agreed = ticket.filter(|_| has.count() >= history.settings_of(call).quorum);
            }
        }
    }
    found
}

/// C4: a grant that nobody polls is passed on within one waiter ttl.
///
/// An unpolled request keeps a quorum of votes for no longer than that, provided that its client
/// reaches the nodes.
pub(super) fn c4(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for (call, _) in history.numbered() {
        let settings = history.settings_of(call);
        // A client whose replies all come late does not know its votes. A `lock_all` holds guards
        // while it waits (R12).
        if history.call(call).several || !settings.waits_in_time(history.call(call).first) {
            continue;
        }
        let Settings {
            ephemeral,
            poll,
            node_timeout,
            delay,
            ..
        } = settings;
        let bound = ephemeral + poll + 2 * node_timeout + 6 * delay;
        let mut has: BTreeMap<usize, Ms> = BTreeMap::new();
        let mut polled = 0;
        for note in history.of(call) {
            match note.what {
                // A caller may poll again if the grant first had to be extended.
                What::Polled(_) => polled = note.at,
                // The client counts the vote only once the node is past its grace.
                What::Votes { node, up_since, .. } => {
                    has.entry(node)
                        .or_insert(note.at.max(settings.counts_from(up_since)));
                }
                // The request has given the vote back.
                What::Queues { node, .. } => drop(has.remove(&node)),
                What::Out { node, why, .. } => {
                    let since = quorum_since(&has, settings.quorum).map(|since| since.max(polled));
                    let forgot = why == Out::Forgot;
                    if let Some(since) =
                        since.filter(|since| !forgot && note.at.saturating_sub(*since) > bound)
                        && reached(history, call, since, note.at)
                        && !was_cut_off(history, call, &has, since)
                    {
                        let took = note.at - since;
                        let what = format!(
                            "call {call} had a quorum of the votes for {took} ms, and nobody took them"
                        );
                        found.push(broken("C4", note.at, &[call], what));
                    }
                    has.remove(&node);
                }
                What::Had(..) | What::Works(_) | What::Given(_) | What::Failed(..) => break,
                _ => {}
            }
        }
    }
    found
}

/// Since when a quorum has voted.
fn quorum_since(has: &BTreeMap<usize, Ms>, quorum: usize) -> Option<Ms> {
    let mut since: Vec<Ms> = has.values().copied().collect();
    since.sort_unstable();
    since.get(quorum - 1).copied()
}

/// Whether the client was cut off from one of its voting nodes at `since`, so that it could not
/// learn of its quorum.
fn was_cut_off(history: &History, call: u16, votes: &BTreeMap<usize, Ms>, since: Ms) -> bool {
    let own = history.call(call).client;
    let is_cut = |voter: &usize| {
        let before = history.notes.iter().rev().filter(|note| note.at <= since);
        let mut cuts = before.filter_map(|note| match note.what {
            What::Cut {
                client,
                node,
                is_cut,
            } if (client, node) == (own, *voter) => Some(is_cut),
            _ => None,
        });
        cuts.next() == Some(true)
    };
    votes.keys().any(is_cut)
}

/// Whether no fault occurred between shortly before `from` and `to`.
fn reached(history: &History, call: u16, from: Ms, to: Ms) -> bool {
    let client = history.call(call).client;
    let from = from.saturating_sub(5000);
    let harm = |note: &Note| {
        (from..=to).contains(&note.at)
            && match note.what {
                What::Fault(..) => true,
                What::Paused(other) | What::Crashed(other) => other == client,
                _ => false,
            }
    };
    !history.notes.iter().any(harm)
}

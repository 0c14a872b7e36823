//! F2: a live waiter is never evicted for waiting long.
//!
//! A ticket of a request that goes on may run out on a node only if its client could not reach that node, or
//! did not run, for some part of a waiter ttl. It is a ticket once a quorum has had it.

use std::collections::BTreeSet;

use super::{broken, liveness::scenarios};
use crate::tests::simulation::history::{History, Ms, Note, Out, Violation, What};

pub(super) fn validate(history: &History) -> Vec<Violation> {
    // A clock that is stepped ends places on its node.
    let moved = |note: &Note| match note.what {
        What::ClockMoved(node) => Some(node),
        _ => None,
    };
    let moved: BTreeSet<usize> = history.notes.iter().filter_map(moved).collect();
    // Who listens no more is taken for dead at the next handoff there, until it asks again.
    let changed = |note: &Note| match note.what {
        What::Listens { client, node } => Some((client, node)),
        _ => None,
    };
    let changed: BTreeSet<(usize, usize)> = history.notes.iter().filter_map(changed).collect();
    let mut found = scenarios(history, "F2");
    for (call, _) in history.numbered() {
        let settings = history.settings_of(call);
        // Keep-alives that are answered too late keep nothing alive, or hardly.
        let first = history.call(call).first;
        let lease = settings.ephemeral.min(first);
        // A waiter whose ttl is so short that its keep-alives have less time than others may let its place on a node
        // lapse for four times as long, after several in a row went unanswered there (L1).
        let has_short_timeout = lease * 2 / 3 < settings.node_timeout;
        let lapse = if has_short_timeout { 4 * lease } else { settings.ephemeral };
        let bound = lapse + settings.node_timeout + 4 * settings.delay;
        if !settings.waits_in_time(first) || lease < 10 * settings.round_trip() {
            continue;
        }
        // A first round that nobody polls any more is not kept alive: it is no ticket yet.
        let mut recorded = false;
        // What it has, and what it may have been granted since it was last polled.
        let (mut has, mut votes) = (BTreeSet::new(), BTreeSet::new());
        let in_line = in_line_since(history, call, settings.quorum);
        for Note { at, what } in history.of(call) {
            match what {
                What::Votes { node, .. } => drop(has.insert(*node)),
                What::Out { node, .. } => drop(has.remove(node)),
                _ => {}
            }
            recorded |= matches!(what, What::Recorded(_));
            match what {
                What::Given(_) | What::Failed(..) | What::NotHad(_) | What::Had(..) => break,
                What::Forgotten(_) | What::Unpolled(_) if !recorded => break,
                // Granted once, it waits no more until it is polled (C4).
                What::Votes { node, .. } => {
                    votes.insert(*node);
                }
                What::Polled(_) => votes.clear(),
                What::Unpolled(_) => votes.clone_from(&has),
                What::Out { node, why, .. }
                    if !moved.contains(node)
                        && !changed.contains(&(history.call(call).client, *node))
                        && votes.len() < settings.quorum
                        // It was granted, and may have to be extended before it is had.
                        && has.len() < settings.quorum
                        && in_line.is_some_and(|since| since < *at) =>
                {
                    let since = in_line.unwrap_or(*at);
                    votes.remove(node);
                    if let Out::Expired {
                        vote: false,
                        healthy,
                        ..
                    } = why
                        // Before, its client may not know yet that it is in line.
                        && (*healthy).min(at - since).saturating_sub(settings.node_timeout) > bound
                    {
                        let what = format!(
                            "the ticket of call {call} ran out on node {node}, which its client could reach for {healthy} ms"
                        );
                        found.push(broken("F2", *at, &[call], what));
                    }
                }
                _ => {}
            }
        }
    }
    found
}

/// When a quorum of the nodes first had the call at the same time, in line or with their vote.
fn in_line_since(history: &History, call: u16, quorum: usize) -> Option<Ms> {
    let change = |note: &Note| match note.what {
        What::Lines { node, .. } | What::Votes { node, .. } => Some((note.at, true, node)),
        What::Out { node, why: Out::Expired { ago, .. }, .. } => {
            Some((note.at.saturating_sub(ago), false, node))
        }
        What::Out { node, .. } => Some((note.at, false, node)),
        _ => None,
    };
    let mut changes: Vec<_> = history.of(call).filter_map(change).collect();
    changes.sort_by_key(|(at, ..)| *at);
    let mut stands = BTreeSet::new();
    changes.into_iter().find_map(|(at, comes, node)| {
        if comes {
            stands.insert(node);
        } else {
            stands.remove(&node);
        }
        (stands.len() >= quorum).then_some(at)
    })
}

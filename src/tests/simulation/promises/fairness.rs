//! F1 to F7: the order in which requests are served.

use std::collections::{BTreeMap, BTreeSet};

use super::broken;
use crate::tests::simulation::history::{History, Ms, Note, Out, Violation, What};

/// F1: if A's ticket was recorded by a quorum before B's request began, A is served before B. F5:
/// the same holds between a reader and a writer.
///
/// A ticket is recorded when `enqueue` returns. A may be passed if it left, died, or was cut off.
/// That is the case if its ticket was not on a quorum throughout, or arrived so recently that a
/// vote given meanwhile may not have been given back yet. Standing aside (C4) also takes a ticket
/// off the nodes. F2 and S4 check why a ticket is missing on a node.
pub(super) fn f1(history: &History) -> Vec<Violation> {
    let mut found = passed(history, "F1", 0);
    found.extend(
        history
            .numbered()
            .filter_map(|(call, _)| unrecorded(history, call)),
    );
    found
}

/// Finds a call whose `enqueue` returned although no quorum had the same ticket for it. A later
/// request could get a lower one.
fn unrecorded(history: &History, call: u16) -> Option<Violation> {
    let mut nodes: BTreeMap<u64, BTreeSet<usize>> = BTreeMap::new();
    for note in history.of(call) {
        match note.what {
            What::Queues { node, ticket, .. } => {
                nodes.entry(ticket).or_default().insert(node);
            }
            // The history does not record the ticket under which a vote was given.
            What::Votes { .. } => return None,
            What::Recorded(_)
                if nodes
                    .values()
                    .all(|on| on.len() < history.settings_of(call).quorum) =>
            {
                let what = format!("call {call} has its ticket, but the nodes have had {nodes:?}");
                return Some(broken("F1", note.at, &[call], what));
            }
            _ => {}
        }
    }
    None
}

pub(super) fn f5(history: &History) -> Vec<Violation> {
    passed(history, "F5", 1)
}

/// F7: F1 holds between two requests for permits that do not fit together. Others may enter in any
/// order.
pub(super) fn f7(history: &History) -> Vec<Violation> {
    let limit = |call: u16| {
        let rivals = history
            .calls
            .iter()
            .filter(|it| it.resource == history.call(call).resource);
        rivals
            .filter_map(|it| Some(it.permits?.1))
            .max()
            .unwrap_or(0)
    };
    let weight = |call: &u16| history.call(*call).permits.map_or(0, |(weight, _)| weight);
    let mut found = passed(history, "F7", 2);
    found.retain(|it| it.calls.iter().map(weight).sum::<u32>() > limit(it.calls[0]));
    found
}

/// Pairs of calls that were served out of order, where `readers` of the two are shared.
fn passed(history: &History, promise: &'static str, readers: usize) -> Vec<Violation> {
    let mut found = Vec::new();
    let asked: BTreeMap<u16, Ms> = times(history, |what| match what {
        What::Asks(call) => Some(*call),
        _ => None,
    });
    let had: BTreeMap<u16, Ms> = times(history, |what| match what {
        What::Had(call, _) => Some(*call),
        _ => None,
    });
    for Note { at: recorded, what } in &history.notes {
        let What::Recorded(first) = what else {
            continue;
        };
        let resource = history.call(*first).resource;
        let end = end_of(history, *first);
        for (later, served) in &had {
            let passed = history.call(*later).resource == resource
                && history.readers([*first, *later]) == readers
                && asked.get(later).is_some_and(|asked| asked > recorded)
                && *served < end
                && had.get(first).is_none_or(|own| served < own);
            if passed
                && !stood_aside(history, *first, *served)
                && stood(history, *first, *recorded, *served)
            {
                let what = format!(
                    "call {later} asked after the ticket of call {first} was recorded, and was served before it"
                );
                found.push(broken(promise, *served, &[*first, *later], what));
            }
        }
    }
    found
}

fn times(history: &History, pick: impl Fn(&What) -> Option<u16>) -> BTreeMap<u16, Ms> {
    let mut times = BTreeMap::new();
    for note in &history.notes {
        if let Some(call) = pick(&note.what) {
            times.entry(call).or_insert(note.at);
        }
    }
    times
}

/// When a request ended without a guard.
fn end_of(history: &History, call: u16) -> Ms {
    let client = history.call(call).client;
    let ends = |note: &&Note| match &note.what {
        What::Given(other) | What::Failed(other, _) => *other == call,
        What::Crashed(other) => *other == client,
        _ => false,
    };
    history
        .notes
        .iter()
        .find(ends)
        .map_or(Ms::MAX, |note| note.at)
}

/// Whether a request had the votes of a quorum while nobody polled it, before `to` (C4).
fn stood_aside(history: &History, call: u16, to: Ms) -> bool {
    let mut votes = BTreeSet::new();
    let mut polled = false;
    for note in history.of(call).filter(|note| note.at <= to) {
        match note.what {
            What::Polled(_) => polled = true,
            What::Unpolled(_) | What::Forgotten(_) => polled = false,
            What::Votes { node, .. } => {
                votes.insert(node);
            }
            What::Out { node, .. } => {
                votes.remove(&node);
            }
            _ => {}
        }
        if !polled && votes.len() >= history.settings_of(call).quorum {
            return true;
        }
    }
    false
}

/// Whether a ticket was on a quorum from `from` to `to`, and on each of those nodes for long
/// enough.
fn stood(history: &History, call: u16, from: Ms, to: Ms) -> bool {
    let settings = &history.settings;
    // By node: since when the ticket has been there.
    let mut since: BTreeMap<usize, Ms> = BTreeMap::new();
    let firm = |since: &BTreeMap<usize, Ms>, now: Ms| {
        let firm = |start: &&Ms| **start <= from || now.saturating_sub(**start) >= settings.slack();
        since.values().filter(firm).count() >= history.settings_of(call).quorum
    };
    let mut started = false;
    for note in history.of(call).filter(|note| note.at <= to) {
        if note.at > from && !started {
            started = true;
            if !firm(&since, from) {
                return false;
            }
        }
        match note.what {
            What::Votes { node, .. } | What::Queues { node, .. } => {
                since.entry(node).or_insert(note.at);
            }
            What::Out { node, .. } => {
                since.remove(&node);
                if note.at > from && !firm(&since, note.at) {
                    return false;
                }
            }
            _ => {}
        }
    }
    firm(&since, if started { to } else { from })
}

/// F2: a live waiter is never evicted for waiting long.
///
/// A waiter's place may expire on a node only if its client could not reach that node, or did not
/// run, for part of a waiter ttl. A request counts as a waiter once a quorum has had it.
pub(super) fn f2(history: &History) -> Vec<Violation> {
    // A clock step makes places expire on that node.
    let moved = |note: &Note| match note.what {
        What::ClockMoved(node) => Some(node),
        _ => None,
    };
    let moved: BTreeSet<usize> = history.notes.iter().filter_map(moved).collect();
    let mut found = Vec::new();
    for (call, _) in history.numbered() {
        let settings = history.settings_of(call);
        // Keep-alives cannot reliably keep a place if their replies come too late.
        let first = history.call(call).first;
        let lease = settings.waiter_ttl(first);
        let bound = lease + settings.node_timeout + 4 * settings.delay;
        if !settings.waits_in_time(first) || lease < 10 * settings.round_trip() {
            continue;
        }
        // An unpolled first round is not kept alive, because it has no ticket yet.
        let mut recorded = false;
        // The call's current votes, and those that it may have had since it was last polled.
        let (mut has, mut votes) = (BTreeSet::new(), BTreeSet::new());
        let in_queue = in_queue_since(history, call, settings.quorum);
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
                // Once granted, a request stops waiting until it is polled (C4).
                What::Votes { node, .. } => {
                    votes.insert(*node);
                }
                What::Polled(_) => votes.clear(),
                What::Unpolled(_) => votes.clone_from(&has),
                What::Out { node, why, .. }
                    if !moved.contains(node)
                        && votes.len() < settings.quorum
                        // A grant may have to be extended before the guard is handed out.
                        && has.len() < settings.quorum
                        && in_queue.is_some_and(|since| since < *at) =>
                {
                    let since = in_queue.unwrap_or(*at);
                    votes.remove(node);
                    if let Out::Expired {
                        vote: false,
                        healthy,
                        ..
                    } = why
                        // Before `since`, the client may not know yet that it is in the queue.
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

/// When a quorum of the nodes first had the call at the same time, in the queue or with their vote.
fn in_queue_since(history: &History, call: u16, quorum: usize) -> Option<Ms> {
    let change = |note: &Note| match note.what {
        What::Queues { node, .. } | What::Votes { node, .. } => Some((note.at, true, node)),
        What::Out {
            node,
            why: Out::Expired { ago, .. },
            ..
        } => Some((note.at.saturating_sub(ago), false, node)),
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

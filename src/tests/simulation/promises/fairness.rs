//! F1 to F7: the order in which requests are served.

use std::collections::{BTreeMap, BTreeSet};

use crate::tests::simulation::history::{History, Ms, Note, Out, Pair, Violation, What};

/// F1: if a quorum recorded the ticket of one writer before another writer asked, the first is
/// served first. Also, `enqueue` returns only once a quorum has recorded the ticket.
pub(super) fn f1(history: &History) -> Vec<Violation> {
    let mut found = overtakings(history, "F1", Pair::Writers);
    for (call, _) in history.numbered() {
        found.extend(unrecorded_ticket(history, call));
    }
    found
}

/// F5: the order of F1 also holds between a reader and a writer.
pub(super) fn f5(history: &History) -> Vec<Violation> {
    overtakings(history, "F5", Pair::ReaderAndWriter)
}

/// F7: the order of F1 also holds between two requests for permits that do not fit together. Others
/// may enter in any order.
pub(super) fn f7(history: &History) -> Vec<Violation> {
    let mut found = overtakings(history, "F7", Pair::Shared);
    found.retain(|violation| !fit_together(history, &violation.calls));
    found
}

/// Whether shared `calls` fit within the largest limit that any call names for their resource.
/// Readers weigh nothing, so they always do.
fn fit_together(history: &History, calls: &[u16]) -> bool {
    let resource = history.call(calls[0]).resource;
    let rivals = history
        .calls
        .iter()
        .filter(|call| call.resource == resource);
    let limit = rivals.map(|call| call.limit()).max().unwrap_or(0);

    let weight: u32 = calls.iter().map(|call| history.call(*call).weight()).sum();
    weight <= limit
}

/// Reports `call` if its `enqueue` returned although no quorum had the same ticket for it. A later
/// request could get a lower one.
fn unrecorded_ticket(history: &History, call: u16) -> Option<Violation> {
    // By ticket: the nodes that have had it.
    let mut nodes: BTreeMap<u64, BTreeSet<usize>> = BTreeMap::new();

    for note in history.of(call) {
        match note.what {
            What::Queues { node, ticket, .. } => {
                nodes.entry(ticket).or_default().insert(node);
            }
            // The history does not record the ticket under which a vote was given.
            What::Votes { .. } => return None,
            What::Recorded(_) => {
                let quorum = history.settings_of(call).quorum;
                if nodes.values().all(|agreeing| agreeing.len() < quorum) {
                    let what =
                        format!("call {call} has its ticket, but the nodes have had {nodes:?}");
                    return Some(Violation::new("F1", note.at, &[call], what));
                }
            }
            _ => {}
        }
    }

    None
}

/// Finds two calls of the kinds `pair` of which the later asked after `enqueue` had returned for
/// the first, and was served while the first still waited.
///
/// There are two excuses: the first call [stood aside](may_have_stood_aside), or its ticket did not
/// [stay on a quorum](stayed_on_quorum). F2 and S4 check why a ticket is missing on a node.
fn overtakings(history: &History, promise: &'static str, pair: Pair) -> Vec<Violation> {
    let mut asked_at: BTreeMap<u16, Ms> = BTreeMap::new();
    let mut served_at: BTreeMap<u16, Ms> = BTreeMap::new();
    for note in &history.notes {
        match note.what {
            What::Asks(call) => asked_at.entry(call).or_insert(note.at),
            What::Had(call, _) => served_at.entry(call).or_insert(note.at),
            _ => continue,
        };
    }

    let mut found = Vec::new();
    for note in &history.notes {
        let What::Recorded(first) = note.what else {
            continue;
        };
        let recorded = note.at;
        let ends = [served_at.get(&first).copied(), gave_up_at(history, first)];
        let waited_until = ends.into_iter().flatten().min().unwrap_or(Ms::MAX);

        for (&later, &served) in &served_at {
            let are_rivals =
                history.are_for_same_resource(first, later) && history.pair(first, later) == pair;
            let has_overtaken = are_rivals
                && asked_at.get(&later).is_some_and(|asked| *asked > recorded)
                && served < waited_until;

            if has_overtaken
                && !may_have_stood_aside(history, first, served)
                && stayed_on_quorum(history, first, recorded, served)
            {
                let what = format!(
                    "call {later} asked after the ticket of call {first} was recorded, and was served before it"
                );
                found.push(Violation::new(promise, served, &[first, later], what));
            }
        }
    }
    found
}

/// When a call was dropped, failed, or died with its client.
fn gave_up_at(history: &History, call: u16) -> Option<Ms> {
    let client = history.call(call).client;
    let end = history.notes.iter().find(|note| match note.what {
        What::Given(other) | What::Failed(other, _) => other == call,
        What::Crashed(other) => other == client,
        _ => false,
    })?;
    Some(end.at)
}

/// Excuses F1: at some time up to `until`, the call had the votes of a quorum while nobody polled
/// it. The lock then passes on (C4).
fn may_have_stood_aside(history: &History, call: u16, until: Ms) -> bool {
    let quorum = history.settings_of(call).quorum;
    let mut voters = BTreeSet::new();
    let mut is_polled = false;

    for note in history.of(call).filter(|note| note.at <= until) {
        match note.what {
            What::Polled(_) => is_polled = true,
            What::Unpolled(_) | What::Forgotten(_) => is_polled = false,
            What::Votes { node, .. } => {
                voters.insert(node);
            }
            What::Out { node, .. } => {
                voters.remove(&node);
            }
            _ => {}
        }

        if !is_polled && voters.len() >= quorum {
            return true;
        }
    }

    false
}

/// Whether the call's ticket was on a quorum from `from` to `to`. If not, the call counts as
/// disconnected, and lets others pass (F2).
///
/// A node that got the ticket after `from` counts only after [a while][lag]. It may have voted for
/// a later request in the meantime, which needs time to give that vote back.
///
/// [lag]: crate::tests::simulation::history::Settings::max_lag
fn stayed_on_quorum(history: &History, call: u16, from: Ms, to: Ms) -> bool {
    let quorum = history.settings_of(call).quorum;
    let max_lag = history.settings.max_lag();
    let is_on_quorum = |arrivals: &BTreeMap<usize, Ms>, now: Ms| {
        let counts = |arrival: &&Ms| **arrival <= from || now.saturating_sub(**arrival) >= max_lag;
        arrivals.values().filter(counts).count() >= quorum
    };
    let notes = history.of(call).filter(|note| note.at <= to);
    let (before, during): (Vec<&Note>, Vec<&Note>) = notes.partition(|note| note.at <= from);

    // By node: since when the ticket has been there.
    let mut arrivals = BTreeMap::new();
    for note in before {
        track_arrival(&mut arrivals, note);
    }
    if !is_on_quorum(&arrivals, from) {
        return false;
    }

    // Only the loss of a node can end the quorum.
    for note in during {
        track_arrival(&mut arrivals, note);
        if matches!(note.what, What::Out { .. }) && !is_on_quorum(&arrivals, note.at) {
            return false;
        }
    }
    true
}

/// Updates since when each node has had a vote or a place of a call.
fn track_arrival(arrivals: &mut BTreeMap<usize, Ms>, note: &Note) {
    match note.what {
        What::Votes { node, .. } | What::Queues { node, .. } => {
            arrivals.entry(node).or_insert(note.at);
        }
        What::Out { node, .. } => {
            arrivals.remove(&node);
        }
        _ => {}
    }
}

/// F2: a connected waiter keeps its place, however long it waits.
///
/// A waiter's place may expire on a node only if its client could not reach that node, or did not
/// run, for part of a waiter ttl. A request counts as a waiter once a quorum has had it.
pub(super) fn f2(history: &History) -> Vec<Violation> {
    // A step of its clock makes places expire on a node.
    let mut stepped_nodes = BTreeSet::new();
    for note in &history.notes {
        if let What::ClockMoved(node) = note.what {
            stepped_nodes.insert(node);
        }
    }

    let mut found = Vec::new();
    for (call, _) in history.numbered() {
        if can_keep_place(history, call) {
            found.extend(evictions(history, call, &stepped_nodes));
        }
    }
    found
}

/// Whether the call's waiter ttl is long enough for F2. Keep-alives cannot reliably keep a place if
/// their replies come too late.
fn can_keep_place(history: &History, call: u16) -> bool {
    let settings = history.settings_of(call);
    let ttl = history.call(call).first_ttl;
    settings.waits_in_time(ttl) && settings.waiter_ttl(ttl) >= 10 * settings.round_trip()
}

/// Finds the places of `call` that expired although its client could have kept them alive.
fn evictions(history: &History, call: u16, stepped_nodes: &BTreeSet<usize>) -> Vec<Violation> {
    let settings = history.settings_of(call);
    let Some(queued_at) = first_on_quorum(history, call) else {
        return Vec::new();
    };

    // A place that expires after this much health was refreshed over a healthy link. The margin
    // covers two calls that time out, and two round trips.
    let waiter_ttl = settings.waiter_ttl(history.call(call).first_ttl);
    let longest_excuse = waiter_ttl + 2 * settings.node_timeout + 4 * settings.delay;

    let mut found = Vec::new();
    let mut is_recorded = false;
    let mut voters = BTreeSet::new();
    // The votes that the call may have had since it was last polled.
    let mut unused_votes = BTreeSet::new();
    // The nodes that the call itself has left, for example because it was cut off (R2). A restart
    // may bring its place there back, but nobody refreshes that place.
    let mut left_nodes = BTreeSet::new();

    for note in history.of(call) {
        match note.what {
            What::Given(_) | What::Failed(..) | What::NotHad(_) | What::Had(..) => break,
            // An unpolled first round is not kept alive, because it has no ticket yet.
            What::Forgotten(_) | What::Unpolled(_) if !is_recorded => break,
            What::Recorded(_) => is_recorded = true,
            What::Polled(_) => unused_votes.clear(),
            What::Unpolled(_) => unused_votes.clone_from(&voters),
            What::Votes { node, .. } => {
                voters.insert(node);
                unused_votes.insert(node);
                left_nodes.remove(&node);
            }
            What::Queues {
                node,
                is_restored: false,
                ..
            } => {
                left_nodes.remove(&node);
            }
            What::Out { node, why, .. } => {
                voters.remove(&node);
                if why == Out::Own {
                    left_nodes.insert(node);
                }

                // Once granted, a request stops waiting until it is polled (C4). A grant may also
                // have to be extended before the guard is handed out.
                let is_granted =
                    unused_votes.len() >= settings.quorum || voters.len() >= settings.quorum;
                if is_granted || note.at <= queued_at || stepped_nodes.contains(&node) {
                    continue;
                }
                unused_votes.remove(&node);

                let Out::Expired {
                    vote: false,
                    healthy,
                    ..
                } = why
                else {
                    continue;
                };
                // Before `queued_at`, the client may not have known that it was in the queue.
                let healthy_as_waiter = healthy.min(note.at - queued_at);
                if healthy_as_waiter > longest_excuse && !left_nodes.contains(&node) {
                    let what = format!(
                        "the ticket of call {call} ran out on node {node}, which its client could reach for {healthy} ms"
                    );
                    found.push(Violation::new("F2", note.at, &[call], what));
                }
            }
            _ => {}
        }
    }

    found
}

/// When a quorum of the nodes first had the call at the same time, in the queue or with their vote.
fn first_on_quorum(history: &History, call: u16) -> Option<Ms> {
    let mut notes: Vec<&Note> = history.of(call).collect();
    notes.sort_by_key(|note| took_effect_at(note));

    let quorum = history.settings_of(call).quorum;
    let mut arrivals = BTreeMap::new();
    for note in notes {
        track_arrival(&mut arrivals, note);
        if arrivals.len() >= quorum {
            return Some(note.at);
        }
    }
    None
}

/// When an event happened. An expiry is noted later, when the node's next command reveals it.
fn took_effect_at(note: &Note) -> Ms {
    match note.what {
        What::Out {
            why: Out::Expired { ago, .. },
            ..
        } => note.at.saturating_sub(ago),
        _ => note.at,
    }
}

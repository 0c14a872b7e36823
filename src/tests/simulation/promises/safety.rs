//! S1 to S8: who may hold a lease, and with which token.

use std::collections::{BTreeMap, BTreeSet};

use super::broken;
use crate::tests::simulation::history::{Call, History, Ms, Note, Violation, What};

/// S1: at most one guard of a resource is valid at any time. S6: a shared guard overlaps only with
/// other shared guards.
pub(super) fn s1(history: &History) -> Vec<Violation> {
    overlaps(history, "S1", 0)
}

pub(super) fn s6(history: &History) -> Vec<Violation> {
    overlaps(history, "S6", 1)
}

/// Pairs of guards that are valid at once, where `readers` of the two are shared.
fn overlaps(history: &History, promise: &'static str, readers: usize) -> Vec<Violation> {
    let mut found = Vec::new();
    each_grant(history, |at, call, _, beside| {
        if let Some(other) = beside
            .iter()
            .find(|other| history.readers([**other, call]) == readers)
        {
            let what = format!("the guards of calls {other} and {call} are valid at once");
            found.push(broken(promise, at, &[*other, call], what));
        }
    });
    found
}

/// Visits each guard as it is handed out, with the time, its call, its token, and the other calls
/// whose guards are valid.
fn each_grant(history: &History, mut visit: impl FnMut(Ms, u16, u64, &[u16])) {
    let mut valid: BTreeMap<usize, Vec<u16>> = BTreeMap::new();
    for Note { at, what } in &history.notes {
        match what {
            What::Had(call, token) => {
                let valid = valid.entry(history.call(*call).resource).or_default();
                visit(*at, *call, *token, valid);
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
}

/// The first number that is not exact in JSON.
const TOO_HIGH: u64 = 1 << 53;

/// S2: fencing tokens rise strictly, in order of acquisition. S7: the same holds from a reader to a
/// writer, and back.
///
/// Where S1 is void, two requests may have votes at once and take them in any order. `in_sequence`
/// checks what still holds: a request made after a lease has ended gets a higher token.
pub(super) fn s2(history: &History) -> Vec<Violation> {
    falls(history, "S2", 0)
}

pub(super) fn s7(history: &History) -> Vec<Violation> {
    falls(history, "S7", 1)
}

/// Pairs of guards whose tokens do not rise, where `readers` of the two are shared.
fn falls(history: &History, promise: &'static str, readers: usize) -> Vec<Violation> {
    // The highest token so far, by resource and kind.
    let mut highest: BTreeMap<(usize, bool), (u64, u16)> = BTreeMap::new();
    let mut found = Vec::new();
    for Note { at, what } in &history.notes {
        let What::Had(call, token) = what else {
            continue;
        };
        let Call {
            resource, shared, ..
        } = *history.call(*call);
        for (_, (earlier, other)) in highest.range((resource, false)..=(resource, true)) {
            if earlier >= token && history.readers([*other, *call]) == readers {
                let what =
                    format!("call {call} got token {token} after call {other} got {earlier}");
                found.push(broken(promise, *at, &[*other, *call], what));
            }
        }
        let highest = highest.entry((resource, shared)).or_default();
        *highest = (*highest).max((*token, *call));
        if *token >= TOO_HIGH {
            found.push(broken(
                promise,
                *at,
                &[*call],
                format!("token {token} is too high"),
            ));
        }
    }
    found
}

/// The part of S2 that needs no S1.
pub(super) fn in_sequence(history: &History) -> Vec<Violation> {
    let mut asked: BTreeMap<u16, Option<(u64, u16)>> = BTreeMap::new();
    let mut out: BTreeMap<u16, u64> = BTreeMap::new();
    // The highest token of the leases that are over, by resource.
    let mut over: BTreeMap<usize, (u64, u16)> = BTreeMap::new();
    let mut found = Vec::new();
    for Note { at, what } in &history.notes {
        match what {
            What::Asks(call) => {
                asked.insert(*call, over.get(&history.call(*call).resource).copied());
            }
            What::Had(call, token) if !history.call(*call).shared => {
                let before = asked.get(call).copied().flatten();
                if let Some((earlier, other)) = before.filter(|(earlier, _)| earlier >= token) {
                    let what = format!(
                        "call {call} got token {token}, but asked when call {other} had had {earlier}"
                    );
                    found.push(broken("S2 in sequence", *at, &[other, *call], what));
                }
                out.insert(*call, *token);
            }
            What::Over(call) | What::Releases(call) => {
                if let Some(token) = out.remove(call) {
                    let highest = over
                        .entry(history.call(*call).resource)
                        .or_insert((token, *call));
                    *highest = (*highest).max((token, *call));
                }
            }
            _ => {}
        }
    }
    found
}

/// A node that started before this time has been up since the run began.
const STARTED_TOGETHER: Ms = 5000;

/// S5: a node that restarted gives no vote that counts until every lease that it may have forgotten
/// is over.
///
/// When a guard is handed out, a quorum of nodes that are past their grace has voted for it. Nodes
/// that have been up from the beginning started together, and have no grace.
pub(super) fn s5(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for Note { at, what } in &history.notes {
        let What::Had(call, _) = what else { continue };
        let grace = history.settings.grace;
        let counts = |note: &Note| match note.what {
            What::Votes { node, up_since, .. } if note.at <= *at => {
                let counts = up_since < STARTED_TOGETHER || up_since + grace <= *at;
                counts.then_some(node)
            }
            _ => None,
        };
        let voters: BTreeSet<usize> = history.of(*call).filter_map(counts).collect();
        if voters.len() < history.settings_of(*call).quorum {
            let what = format!(
                "call {call} was served by the votes of {voters:?}; all others were in their grace"
            );
            found.push(broken("S5", *at, &[*call], what));
        }
    }
    found
}

/// S8: the valid permits weigh no more than the largest limit that any request has named. A
/// permit's token is above those of the permits that were granted before it was requested.
pub(super) fn s8(history: &History) -> Vec<Violation> {
    let permits = |call: u16| history.call(call).permits.unwrap_or_default();
    let mut found = Vec::new();
    let mut granted: Vec<(Ms, u16, u64)> = Vec::new();
    each_grant(history, |at, call, token, beside| {
        let Call {
            resource,
            asked,
            permits: Some(_),
            ..
        } = *history.call(call)
        else {
            return;
        };
        let named = history
            .numbered()
            .filter(|(_, it)| it.resource == resource && it.asked <= at);
        let limit = named.map(|(other, _)| permits(other).1).max().unwrap_or(0);
        let calls = [beside, &[call]].concat();
        let weight: u32 = calls.iter().map(|call| permits(*call).0).sum();
        if weight > limit {
            found.push(broken(
                "S8",
                at,
                &calls,
                format!("{weight} of {limit} permits are valid"),
            ));
        }
        let mut earlier = granted
            .iter()
            .filter(|it| it.0 < asked && history.call(it.1).resource == resource);
        if let Some((_, other, high)) = earlier.find(|it| it.2 >= token) {
            let what =
                format!("call {call} got token {token}, but asked when call {other} had {high}");
            found.push(broken("S8", at, &[*other, call], what));
        }
        granted.push((at, call, token));
    });
    found
}

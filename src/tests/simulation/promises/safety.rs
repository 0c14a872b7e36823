//! S1 to S8: who may hold a lease, and with which token.
//!
//! A guard counts as valid from the moment it is handed out until it is seen to have ended, its
//! release begins, or its client is killed.

use std::collections::{BTreeMap, BTreeSet};

use crate::tests::simulation::history::{History, Ms, Note, Pair, Violation, What};

/// The first number that is not exact in JSON. Every token must be below it.
const TOO_HIGH: u64 = 1 << 53;

/// A node that started before this time has been up since the run began. Such nodes look like a new
/// deployment, and have no grace (R5).
const STARTED_TOGETHER: Ms = 5000;

/// A guard at the moment when it is handed out.
struct Grant {
    at: Ms,
    call: u16,
    token: u64,
    /// The other calls whose guards of the same resource are valid.
    beside: Vec<u16>,
}

/// A token and the call that got it. The higher token compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Issued {
    token: u64,
    call: u16,
}

/// S1: at most one exclusive guard of a resource is valid at any time.
pub(super) fn s1(history: &History) -> Vec<Violation> {
    overlaps(history, "S1", Pair::Writers)
}

/// S6: a reader's guard is never valid at the same time as a writer's.
pub(super) fn s6(history: &History) -> Vec<Violation> {
    overlaps(history, "S6", Pair::ReaderAndWriter)
}

/// Finds two guards of the kinds `pair` that are valid at once.
fn overlaps(history: &History, promise: &'static str, pair: Pair) -> Vec<Violation> {
    let mut found = Vec::new();

    for grant in grants(history) {
        let call = grant.call;
        let is_rival = |other: &u16| history.pair(*other, call) == pair;
        if let Some(other) = grant.beside.into_iter().find(is_rival) {
            let what = format!("the guards of calls {other} and {call} are valid at once");
            found.push(Violation::new(promise, grant.at, &[other, call], what));
        }
    }

    found
}

/// All guards, in the order in which they were handed out.
fn grants(history: &History) -> Vec<Grant> {
    let mut grants = Vec::new();
    let mut valid_by_resource: BTreeMap<usize, Vec<u16>> = BTreeMap::new();

    for note in &history.notes {
        match note.what {
            What::Granted(call, token) => {
                let resource = history.call(call).resource;
                let valid = valid_by_resource.entry(resource).or_default();
                grants.push(Grant {
                    at: note.at,
                    call,
                    token,
                    beside: valid.clone(),
                });
                valid.push(call);
            }
            What::Over(call) | What::Releases(call) => {
                let resource = history.call(call).resource;
                let valid = valid_by_resource.entry(resource).or_default();
                valid.retain(|other| *other != call);
            }
            What::Crashed(client) => {
                for valid in valid_by_resource.values_mut() {
                    valid.retain(|call| history.call(*call).client != client);
                }
            }
            _ => {}
        }
    }

    grants
}

/// S2: the tokens of exclusive guards rise strictly, in the order in which they are handed out.
pub(super) fn s2(history: &History) -> Vec<Violation> {
    falling_tokens(history, "S2", Pair::Writers)
}

/// S7: a writer's token is above every earlier reader's, and a reader's above every earlier
/// writer's.
pub(super) fn s7(history: &History) -> Vec<Violation> {
    falling_tokens(history, "S7", Pair::ReaderAndWriter)
}

/// Finds two guards of the kinds `pair` whose tokens do not rise, and tokens that are too high.
fn falling_tokens(history: &History, promise: &'static str, pair: Pair) -> Vec<Violation> {
    let mut found = Vec::new();
    // The highest token so far, by resource and by whether its guard was shared.
    let mut highest: BTreeMap<(usize, bool), Issued> = BTreeMap::new();

    for Grant {
        at, call, token, ..
    } in grants(history)
    {
        let resource = history.call(call).resource;

        for shared in [false, true] {
            if let Some(earlier) = highest.get(&(resource, shared))
                && earlier.token >= token
                && history.pair(earlier.call, call) == pair
            {
                let what = format!(
                    "call {call} got token {token} after call {} got {}",
                    earlier.call, earlier.token
                );
                found.push(Violation::new(promise, at, &[earlier.call, call], what));
            }
        }
        if token >= TOO_HIGH {
            let what = format!("token {token} is too high");
            found.push(Violation::new(promise, at, &[call], what));
        }

        let key = (resource, history.call(call).shared);
        keep_highest(&mut highest, key, Issued { token, call });
    }

    found
}

/// The part of S2 that needs no S1: a writer that asks after another writer's lease has ended gets
/// a higher token.
///
/// Where S1 is void, two requests may have votes at once and take them in any order, so [`s2`] no
/// longer applies.
pub(super) fn s2_in_sequence(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    // By call: the tokens of the exclusive guards that are valid.
    let mut held: BTreeMap<u16, u64> = BTreeMap::new();
    // By resource: the highest token of the leases that have ended.
    let mut ended: BTreeMap<usize, Issued> = BTreeMap::new();
    // By call: that highest token at the moment when the call asked.
    let mut to_exceed: BTreeMap<u16, Issued> = BTreeMap::new();

    for note in &history.notes {
        match note.what {
            What::Asks(call) => {
                if let Some(earlier) = ended.get(&history.call(call).resource) {
                    to_exceed.insert(call, *earlier);
                }
            }
            What::Granted(call, token) if !history.call(call).shared => {
                held.insert(call, token);

                if let Some(earlier) = to_exceed.get(&call)
                    && earlier.token >= token
                {
                    let what = format!(
                        "call {call} got token {token}, but asked when call {} had had {}",
                        earlier.call, earlier.token
                    );
                    let calls = [earlier.call, call];
                    found.push(Violation::new("S2 in sequence", note.at, &calls, what));
                }
            }
            What::Over(call) | What::Releases(call) => {
                let Some(token) = held.remove(&call) else {
                    continue;
                };
                let resource = history.call(call).resource;
                keep_highest(&mut ended, resource, Issued { token, call });
            }
            _ => {}
        }
    }

    found
}

fn keep_highest<K: Ord>(highest: &mut BTreeMap<K, Issued>, key: K, issued: Issued) {
    let entry = highest.entry(key).or_insert(issued);
    *entry = issued.max(*entry);
}

/// S5: a restarted node's vote does not count until every lease that it may have forgotten is over.
///
/// So when a guard is handed out, a quorum of nodes that are past their grace has voted for it.
pub(super) fn s5(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();

    for Grant { at, call, .. } in grants(history) {
        let voters = voters_past_grace(history, call, at);
        if voters.len() < history.settings_of(call).quorum {
            let what = format!(
                "call {call} was served by the votes of {voters:?}; all others were in their grace"
            );
            found.push(Violation::new("S5", at, &[call], what));
        }
    }

    found
}

/// The nodes that have voted for `call` by `now`, in an incarnation whose grace is over by then.
fn voters_past_grace(history: &History, call: u16, now: Ms) -> BTreeSet<usize> {
    let mut voters = BTreeSet::new();

    for Note { at, what } in history.of(call) {
        let What::Votes { node, up_since, .. } = *what else {
            continue;
        };
        let has_no_grace = up_since < STARTED_TOGETHER;
        let is_past_grace = up_since + history.settings.grace <= now;
        if *at <= now && (has_no_grace || is_past_grace) {
            voters.insert(node);
        }
    }

    voters
}

/// S8: the valid permits of a semaphore never exceed its limit. Also, a permit's token is above
/// those of the permits that were granted before it was requested.
pub(super) fn s8(history: &History) -> Vec<Violation> {
    let mut permits = grants(history);
    permits.retain(|grant| history.call(grant.call).permits.is_some());

    let mut found = Vec::new();
    for (index, grant) in permits.iter().enumerate() {
        found.extend(excess_of_permits(history, grant));
        found.extend(stale_permit_token(history, grant, &permits[..index]));
    }
    found
}

/// Reports `grant` if it takes the valid permits beyond the limit.
fn excess_of_permits(history: &History, grant: &Grant) -> Option<Violation> {
    // If clients disagree on the limit, the largest applies.
    let resource = history.call(grant.call).resource;
    let calls_so_far = history
        .numbered()
        .filter(|(_, call)| call.resource == resource && call.asked <= grant.at);
    let limit = calls_so_far
        .map(|(_, call)| call.limit())
        .max()
        .unwrap_or(0);

    let mut holders = grant.beside.clone();
    holders.push(grant.call);
    let weight: u32 = holders
        .iter()
        .map(|call| history.call(*call).weight())
        .sum();
    if weight <= limit {
        return None;
    }

    let what = format!("{weight} of {limit} permits are valid");
    Some(Violation::new("S8", grant.at, &holders, what))
}

/// Reports `grant` if a permit that was granted before its request has a token as high.
fn stale_permit_token(history: &History, grant: &Grant, before: &[Grant]) -> Option<Violation> {
    let Grant {
        at, call, token, ..
    } = *grant;
    let earlier = before.iter().find(|earlier| {
        history.are_for_same_resource(earlier.call, call)
            && earlier.at < history.call(call).asked
            && earlier.token >= token
    })?;

    let what = format!(
        "call {call} got token {token}, but asked when call {} had {}",
        earlier.call, earlier.token
    );
    Some(Violation::new("S8", at, &[earlier.call, call], what))
}

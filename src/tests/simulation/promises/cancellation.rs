//! C2 and C4: requests that are dropped, released or forgotten.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::order::DISCONNECTED;
use crate::{
    proto::timing::{RETURN_TIME, as_millis},
    tests::simulation::{
        count::{excused, judged},
        history::{Call, History, Ms, Note, Out, Violation, What},
    },
};

/// C2: a request keeps its ticket as long as it lives, however often `acquire` is dropped.
pub(super) fn c2(history: &History) -> Vec<Violation> {
    history
        .numbered()
        .flat_map(|(call, _)| lost_tickets(history, call))
        .collect()
}

/// Finds the moments at which a node replaces the ticket of `call` with one above the agreed one.
fn lost_tickets(history: &History, call: u16) -> Vec<Violation> {
    let settings = history.settings_of(call);
    let quorum = settings.quorum;
    let mut tickets = Tickets::default();
    let mut found = Vec::new();

    for note in history.of(call) {
        match note.what {
            What::Works(_) | What::Granted(..) | What::GaveUp(_) | What::Failed(..) => break,
            What::Recorded(_) => {
                tickets.first_round_ends = Some(note.at + settings.max_in_flight());
                tickets.look_for_agreement(quorum);
            }
            What::Votes { node, .. } => tickets.on_vote(node),
            What::Out { node, why, .. } => tickets.on_out(node, why, note.at),
            What::Queues { node, ticket, .. } => {
                if tickets.is_moved_back(node, ticket, note.at) {
                    let agreed = tickets.agreed;
                    let what =
                        format!("the ticket of call {call} went from {agreed:?} to {ticket}");
                    found.push(Violation::new("C2", note.at, &[call], what));
                }

                tickets.current.insert(node, ticket);
                tickets.seen.insert((node, ticket));
                tickets.look_for_agreement(quorum);
            }
            _ => {}
        }
    }

    if tickets.agreed.is_some() {
        judged("C2");
    }
    found
}

/// The tickets that the nodes have for one call.
#[derive(Default)]
struct Tickets {
    /// Until when a command of the first round may still run. `None` until the ticket is recorded.
    first_round_ends: Option<Ms>,
    agreed: Option<u64>,
    /// By node: the ticket that it has had last.
    current: BTreeMap<usize, u64>,
    /// Each node with each ticket that it has ever had.
    seen: BTreeSet<(usize, u64)>,
    voters: BTreeSet<usize>,
    /// The nodes that have dropped the call's place because its client was not listening.
    unheard: BTreeSet<usize>,
}

impl Tickets {
    /// Whether `node`, by giving the call `ticket`, puts it behind its agreed place.
    fn is_moved_back(&self, node: usize, ticket: u64, now: Ms) -> bool {
        // A node may restart with old data.
        if self.seen.contains(&(node, ticket)) {
            return false;
        }
        // The first round may reach a node after the ticket was agreed without it.
        if !self.current.contains_key(&node) {
            return false;
        }
        // The first round may be repeated after a disconnect, and find the place gone.
        let is_first_round = self.first_round_ends.is_none_or(|end| now <= end);
        if is_first_round && self.unheard.contains(&node) {
            return false;
        }

        self.agreed.is_some_and(|agreed| ticket > agreed)
    }

    fn on_vote(&mut self, node: usize) {
        // The node's earlier proposal is not an agreed ticket.
        self.current.remove(&node);
        self.voters.insert(node);
    }

    fn on_out(&mut self, node: usize, why: Out, now: Ms) {
        // A retried first round gets a new ticket if its place is gone.
        let has_expired = matches!(why, Out::Expired { vote: false, .. });
        let may_get_new_ticket = match self.first_round_ends {
            None => has_expired || why == Out::Own,
            Some(end) => has_expired && now <= end,
        };
        if may_get_new_ticket {
            self.current.remove(&node);
            return;
        }

        self.voters.remove(&node);
        if why == Out::Unheard {
            self.unheard.insert(node);
        }
        // What a node remembers after a restart may be from before the ticket was agreed.
        if why == Out::Forgot {
            self.current.remove(&node);
        }
    }

    /// Takes the highest ticket for the agreed one, if a quorum has it.
    fn look_for_agreement(&mut self, quorum: usize) {
        if self.first_round_ends.is_none() || self.agreed.is_some() {
            return;
        }
        // A request that was granted at once has no agreed ticket yet; the counter of a vote is
        // only a proposal.
        if !self.voters.is_empty() {
            return;
        }

        let Some(highest) = self.current.values().max() else {
            return;
        };
        let agreeing = self.current.values().filter(|ticket| *ticket == highest);
        if agreeing.count() >= quorum {
            self.agreed = Some(*highest);
        }
    }
}

/// C4: a grant that nobody polls is passed on within one waiter ttl.
///
/// An unpolled request keeps a quorum of votes for no longer than that, provided that its client
/// reaches the nodes.
pub(super) fn c4(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();

    for (number, call) in history.numbered() {
        // A `lock_all` holds guards while it waits (R12).
        if call.is_in_lock_all {
            continue;
        }
        // A client whose replies all come late does not know its votes.
        if !history.settings_of(number).waits_in_time(call.first_ttl) {
            continue;
        }

        found.extend(hoarded_grants(history, number));
    }

    found
}

/// Judges each time for which `call` had a quorum of the votes while nobody polled it. Such a time
/// ends with the quorum, or when the caller returns.
fn hoarded_grants(history: &History, call: u16) -> Vec<Violation> {
    let settings = history.settings_of(call);

    let mut found = Vec::new();
    // By node: since when the client can count its vote.
    let mut votes: BTreeMap<usize, Ms> = BTreeMap::new();
    let mut unpolled_since = None;
    for (at, note) in in_order_of_effect(history, call) {
        let votes_before = votes.clone();
        let was_unpolled_since = unpolled_since;

        match note.what {
            What::Granted(..) | What::Works(_) => break,
            What::Unpolled(_) | What::Forgotten(_) => unpolled_since = unpolled_since.or(Some(at)),
            What::Polled(_) | What::GaveUp(_) | What::Failed(..) => unpolled_since = None,
            What::Votes { node, up_since, .. } => {
                // The client counts the vote only once the node is past its grace.
                let grace_start = history.grace_start(call, node, up_since);
                let counts_from = at.max(settings.counts_from(grace_start));
                votes.entry(node).or_insert(counts_from);
            }
            What::Queues { node, .. } | What::Out { node, .. } => {
                votes.remove(&node);
            }
            _ => {}
        }

        let has_ended = unpolled_since.is_none() || votes.len() < votes_before.len();
        if has_ended && let Some(since) = was_unpolled_since {
            found.extend(judge_unused_votes(history, call, &votes_before, since..at));
        }
    }
    found
}

/// The notes on `call` with the times at which they took effect, earliest first. A vote may expire
/// before a poll, and be noted only after it.
fn in_order_of_effect(history: &History, call: u16) -> Vec<(Ms, &Note)> {
    let mut notes = Vec::new();
    let mut voted_at = BTreeMap::new();
    for note in history.of(call) {
        let mut at = note.took_effect_at();
        match note.what {
            What::Votes { node, .. } => {
                voted_at.insert(node, at);
            }
            // After a step of the node's clock, a vote may seem to have expired before it was given.
            What::Out { node, .. } => at = at.max(voted_at.remove(&node).unwrap_or(0)),
            _ => {}
        }
        notes.push((at, note));
    }

    notes.sort_by_key(|(at, _)| *at);
    notes
}

/// Reports `call` if a quorum of its `votes` lasted for too much of the time `unpolled`.
fn judge_unused_votes(
    history: &History,
    call: u16,
    votes: &BTreeMap<usize, Ms>,
    unpolled: Range<Ms>,
) -> Option<Violation> {
    let settings = history.settings_of(call);

    // The client learns of the grant by a poll or a keep-alive, and waits for one waiter ttl. Two calls
    // may time out, and three round trips succeed.
    let waiter_ttl = settings.waiter_ttl(history.call(call).first_ttl);
    let longest = waiter_ttl + waiter_ttl / 3 + 2 * settings.node_timeout + 6 * settings.delay;
    let is_too_long = |since: Ms, until: Ms| since.max(unpolled.start) + longest < until;

    let granted = quorum_since(votes.values().copied(), settings.quorum)?;
    if !is_too_long(granted, unpolled.end) {
        judged("C4");
        return None;
    }

    // A vote is known only over a healthy route, and after an outage the turn comes later (R4).
    let wait_after_outage = as_millis(RETURN_TIME) + settings.node_timeout;
    let answered_since = answered_since(history, call, wait_after_outage);
    let was_hoarded_at = |at: Ms| {
        let known_votes = votes.iter().filter_map(|(&node, &voted)| {
            let healthy_since = history.healthy_since(call, node, at)?;
            let returned = healthy_since.max(answered_since);
            Some(voted.max(returned + wait_after_outage))
        });
        quorum_since(known_votes, settings.quorum).is_some_and(|known| is_too_long(known, at))
    };
    let moments = unpolled.clone().step_by(10);
    let hoarded_at: Vec<Ms> = moments.filter(|at| was_hoarded_at(*at)).collect();
    if hoarded_at.is_empty() {
        excused("C4", DISCONNECTED);
        return None;
    }

    // For permits, a quorum of votes is not yet the turn: a scan must also find room (S8).
    let was_scanning = |at: Ms| {
        let mut notes = history.of(call).filter(|note| note.at <= at);
        notes.any(|note| matches!(note.what, What::FindsRivals(_)) && !is_too_long(note.at, at))
    };
    if hoarded_at.into_iter().all(was_scanning) {
        excused("C4", "no room for its permits yet");
        return None;
    }

    judged("C4");
    let what = format!(
        "call {call} has had a quorum of the votes since {granted} ms, and nobody took them"
    );
    Some(Violation::new("C4", unpolled.end, &[call], what))
}

/// Since when the client of call `number` has certainly had replies in time over healthy routes. With
/// a very short ttl, all commands of a request time out. To its client, that is an outage, which ends
/// only with the replies to a later request.
fn answered_since(history: &History, number: u16, wait_after_outage: Ms) -> Ms {
    let call = history.call(number);
    let settings = history.settings_of(number);

    // The client remembers a failed call for a while (`Outages::interruption`), and the wait after the
    // outage may begin at the end of that time.
    let remembered_for = settings.retry_delay + settings.node_timeout + as_millis(RETURN_TIME);
    let aftermath = remembered_for + wait_after_outage;

    let has_just_timed_out = |(other_number, other): (u16, &Call)| {
        let is_earlier = other.client == call.client && other.asked < call.asked;
        is_earlier
            && !settings.answers_in_time(other.ttl)
            && ended_at(history, other_number).is_none_or(|end| call.asked <= end + aftermath)
    };
    if history.numbered().any(has_just_timed_out) {
        call.recorded.unwrap_or(call.asked)
    } else {
        0
    }
}

/// When a call failed, was dropped, or ceased to hold its lock.
fn ended_at(history: &History, call: u16) -> Option<Ms> {
    let end = history.of(call).find(|note| {
        matches!(
            note.what,
            What::Failed(..)
                | What::FoundTaken(_)
                | What::GaveUp(_)
                | What::Releases(_)
                | What::Over(_)
        )
    })?;
    Some(end.at)
}

/// The time by which a quorum of `times` has come.
fn quorum_since(times: impl Iterator<Item = Ms>, quorum: usize) -> Option<Ms> {
    let mut times: Vec<Ms> = times.collect();
    times.sort_unstable();
    times.get(quorum - 1).copied()
}

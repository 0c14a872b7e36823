//! C2 and C4: requests that are dropped, released or forgotten.

use std::collections::{BTreeMap, BTreeSet};

use crate::tests::simulation::history::{History, Ms, Note, Out, Settings, Violation, What};

/// For how long after it began a fault may still keep a client from passing a grant on.
const FAULT_AFTERMATH: Ms = 5000;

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
            What::Had(..) | What::Given(_) | What::Failed(..) => break,
            What::Recorded(_) => {
                tickets.first_round_ends = Some(note.at + settings.max_in_flight());
                tickets.look_for_agreement(quorum);
            }
            What::Votes { node, .. } => tickets.on_vote(node),
            What::Out { node, why, .. } => tickets.on_out(node, why, note.at),
            What::Queues { node, ticket, .. } => {
                if tickets.is_moved_back(node, ticket) {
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

    found
}

/// The tickets that the nodes have for one call.
#[derive(Default)]
struct Tickets {
    /// Until when a command of the first round may still run. `None` until `enqueue` has returned.
    first_round_ends: Option<Ms>,
    agreed: Option<u64>,
    /// By node: the ticket that it has had last.
    current: BTreeMap<usize, u64>,
    /// Each node with each ticket that it has ever had.
    seen: BTreeSet<(usize, u64)>,
    voters: BTreeSet<usize>,
}

impl Tickets {
    /// Whether `node`, by giving the call `ticket`, puts it behind its agreed place.
    fn is_moved_back(&self, node: usize, ticket: u64) -> bool {
        // A node may restart with old data.
        if self.seen.contains(&(node, ticket)) {
            return false;
        }
        // The first round may reach a node after the ticket was agreed without it.
        if !self.current.contains_key(&node) {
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

/// How long an unpolled request may keep a grant. Its client learns of the grant by a poll at the
/// latest, and waits for one waiter ttl. Two calls may time out, and three round trips succeed.
fn longest_unused_grant(settings: &Settings) -> Ms {
    settings.ephemeral_ttl + settings.poll_interval + 2 * settings.node_timeout + 6 * settings.delay
}

/// Finds the votes that `call` gave up only after it had left its grant unused for too long.
fn hoarded_grants(history: &History, call: u16) -> Vec<Violation> {
    let settings = history.settings_of(call);
    let client = history.call(call).client;
    let mut found = Vec::new();
    // By node: since when the client can count its vote.
    let mut votes: BTreeMap<usize, Ms> = BTreeMap::new();
    let mut last_polled = 0;

    for note in history.of(call) {
        match note.what {
            What::Had(..) | What::Works(_) | What::Given(_) | What::Failed(..) => break,
            // A caller may poll again if the grant first had to be extended.
            What::Polled(_) => last_polled = note.at,
            What::Votes { node, up_since, .. } => {
                // The client counts the vote only once the node is past its grace.
                let counts_from = note.at.max(settings.counts_from(up_since));
                votes.entry(node).or_insert(counts_from);
            }
            // The request has given the vote back, or the node has lost it.
            What::Queues { node, .. }
            | What::Out {
                node,
                why: Out::Forgot,
                ..
            } => {
                votes.remove(&node);
            }
            What::Out { node, .. } => {
                if let Some(granted) = quorum_since(&votes, settings.quorum) {
                    let since = granted.max(last_polled);
                    let unused_for = note.at.saturating_sub(since);

                    if unused_for > longest_unused_grant(settings)
                        && !was_disturbed(history, client, since, note.at)
                        && !votes
                            .keys()
                            .any(|voter| was_cut_off(history, client, *voter, since))
                    {
                        let what = format!(
                            "call {call} had a quorum of the votes for {unused_for} ms, and nobody took them"
                        );
                        found.push(Violation::new("C4", note.at, &[call], what));
                    }
                }
                votes.remove(&node);
            }
            _ => {}
        }
    }

    found
}

/// Since when a quorum has voted.
fn quorum_since(votes: &BTreeMap<usize, Ms>, quorum: usize) -> Option<Ms> {
    let mut times: Vec<Ms> = votes.values().copied().collect();
    times.sort_unstable();
    times.get(quorum - 1).copied()
}

/// Excuses C4: a scenario had cut `client` off from `node` at the time `at`, so that the client
/// could not learn of that node's vote.
fn was_cut_off(history: &History, client: usize, node: usize, at: Ms) -> bool {
    for note in history.notes.iter().rev() {
        if let What::Cut {
            client: cut_client,
            node: cut_node,
            is_cut,
        } = note.what
            && (cut_client, cut_node) == (client, node)
            && note.at <= at
        {
            return is_cut;
        }
    }
    false
}

/// Excuses C4: some fault began between shortly before `from` and `to`. Any fault will do, even one
/// that has struck another client.
fn was_disturbed(history: &History, client: usize, from: Ms, to: Ms) -> bool {
    let window = from.saturating_sub(FAULT_AFTERMATH)..=to;
    let is_disturbance = |note: &Note| match note.what {
        What::Fault(..) => true,
        What::Paused(other) | What::Crashed(other) => other == client,
        _ => false,
    };

    history
        .notes
        .iter()
        .any(|note| window.contains(&note.at) && is_disturbance(note))
}

//! F1, F5 and F7: if a quorum has recorded one call before another asks, the first is served first.
//!
//! Both sweeps use this validator. They differ only in how they know that a call was disconnected.

use crate::tests::simulation::{
    count::{excused, judged},
    history::{History, Ms, Out, Pair, Violation, What},
    world::World,
};

/// The label for a queue whose scenario rules out every exception.
pub(crate) const ORDER: &str = "order";

/// F1's "just after", without the difference between the clocks.
const JUST_AFTER: Ms = 1000;

pub(crate) const DISCONNECTED: &str = "disconnected";
pub(crate) const UNPOLLED: &str = "not polled";
pub(crate) const RESTART: &str = "made just before a restart or failover";

/// The call `later` was served at the time `at`, while the call `first` still waited.
#[derive(Clone, Copy)]
pub(crate) struct Overtaking {
    pub(crate) first: u16,
    pub(crate) later: u16,
    pub(crate) at: Ms,
}

impl Overtaking {
    /// Whether the later call was made so soon that only the clocks order the tickets, and a server of
    /// the first call was replaced before the later call had its own ticket.
    pub(in crate::tests::simulation) fn is_across_restart(self, history: &History) -> bool {
        let later = history.call(self.later);
        let recorded = history.call(self.first).recorded.unwrap();
        let is_just_after = later.asked <= recorded + JUST_AFTER + history.settings.skew;

        let has_ticket_at = later.recorded.unwrap_or(self.at);
        let mut notes = history
            .of(self.first)
            .filter(|note| note.at <= has_ticket_at);
        is_just_after
            && notes.any(|note| {
                matches!(
                    note.what,
                    What::Out {
                        why: Out::Forgot,
                        ..
                    }
                )
            })
    }

    /// Whether the first call was unpolled at any time from `since` until it was overtaken.
    pub(in crate::tests::simulation) fn was_unpolled(self, history: &History, since: Ms) -> bool {
        self.was_ever(history, since, |what| match what {
            What::Unpolled(_) | What::Forgotten(_) => Some(true),
            What::Polled(_) => Some(false),
            _ => None,
        })
    }

    /// Whether the first call was in some state at any time from `since` until it was overtaken.
    /// `enters` says whether an event begins that state or ends it.
    pub(in crate::tests::simulation) fn was_ever(
        self,
        history: &History,
        since: Ms,
        enters: impl Fn(&What) -> Option<bool>,
    ) -> bool {
        let mut was_in_state = false;
        for note in history.of(self.first).filter(|note| note.at <= self.at) {
            match enters(&note.what) {
                Some(true) => was_in_state = true,
                Some(false) if note.at < since => was_in_state = false,
                _ => {}
            }
        }
        was_in_state
    }
}

/// Judges every two calls that exclude each other, of which one asked while the other stood in the
/// queue. `exception` names the exception of F1 that covers an overtaking, if one does.
pub(in crate::tests::simulation) fn overtakings(
    history: &History,
    exception: fn(&History, Overtaking) -> Option<&'static str>,
) -> Vec<Violation> {
    let served: Vec<(u16, Ms)> = history
        .numbered()
        .filter_map(|(call, _)| Some((call, served_at(history, call)?)))
        .collect();

    let mut found = Vec::new();
    for (first, call) in history.numbered() {
        let Some(recorded) = call.recorded else {
            continue;
        };
        let waited_until = waited_until(history, first);

        for &(later, at) in &served {
            let is_behind = (recorded + 1..waited_until).contains(&history.call(later).asked);
            if !is_behind {
                continue;
            }
            let Some(promise) = promise_between(history, first, later) else {
                continue;
            };

            if at >= waited_until {
                judged(promise);
            } else if let Some(exception) = exception(history, Overtaking { first, later, at }) {
                excused(promise, exception);
            } else {
                judged(promise);
                let what = format!(
                    "call {later} asked after call {first} was recorded, and was served before it"
                );
                found.push(Violation::new(promise, at, &[first, later], what));
            }
        }
    }
    found
}

/// Reports any two calls that exclude each other and were served out of order, with no excuse.
/// `queue` lists calls that have all been served, in the order in which they got their tickets.
pub(in crate::tests::simulation) fn check_order(world: &mut World, queue: &[u16]) {
    for (place, &later) in queue.iter().enumerate() {
        check_behind(world, &queue[..place], later);
    }
}

/// Like [`check_order`], for one call that came after all of `queue`.
pub(in crate::tests::simulation) fn check_behind(world: &mut World, queue: &[u16], later: u16) {
    for &first in queue {
        if promise_between(&world.history, first, later).is_none() {
            continue;
        }
        judged(ORDER);
        if world.history.call(later).granted < world.history.call(first).granted {
            world.broken(
                ORDER,
                &[first, later],
                format!("call {later} passed call {first}"),
            );
        }
    }
}

/// The promise that orders two calls; `None` if they may enter in any order.
fn promise_between(history: &History, first: u16, later: u16) -> Option<&'static str> {
    if !history.are_for_same_resource(first, later) {
        return None;
    }
    match history.pair(first, later) {
        Pair::Writers => Some("F1"),
        Pair::ReaderAndWriter => Some("F5"),
        Pair::Shared => (!fit_together(history, first, later)).then_some("F7"),
    }
}

/// Whether two shared calls fit within the larger of their limits. Readers weigh nothing, so they
/// always do.
fn fit_together(history: &History, one: u16, other: u16) -> bool {
    let (one, other) = (history.call(one), history.call(other));
    one.weight() + other.weight() <= one.limit().max(other.limit())
}

/// When a call got its guard, or began its work.
fn served_at(history: &History, call: u16) -> Option<Ms> {
    let mut notes = history.of(call);
    let note = notes.find(|note| matches!(note.what, What::Granted(..) | What::Works(_)))?;
    Some(note.at)
}

/// When a call was served, was dropped, failed, or ended with its client.
fn waited_until(history: &History, call: u16) -> Ms {
    let client = history.call(call).client;
    let first_note = history.index[usize::from(call)][0];
    let end = history.notes[first_note..]
        .iter()
        .find(|note| match note.what {
            What::Granted(other, _)
            | What::Works(other)
            | What::GaveUp(other)
            | What::Failed(other, _) => other == call,
            What::Crashed(other) | What::Stops(other) => other == client,
            _ => false,
        });
    end.map_or(Ms::MAX, |note| note.at)
}

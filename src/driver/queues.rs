//! The send queues of one node, which pace and order outgoing commands.
//!
//! Many commands may fall due together. Sent at once, they would pile up at the server until the
//! connection seemed dead. Reconnecting would put every lease in doubt and cause another burst.
//! Commands therefore go through three lanes, each with its own limit of commands in flight, and a
//! command's timeout starts when it is sent. No lane can starve another.
//!
//! Renewals and keep-alives are sent earliest deadline first, so that a burst costs no lease or
//! place (L6, F2). In the lane of releases and new requests, the names take turns, so that a crowd
//! on one name delays no other name (L1).

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    sync::Arc,
};

use super::Key;
use crate::proto::{request::Purpose, resource::Resource};

/// The lanes, in the order in which the driver serves them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Renewals,
    /// Releases and new requests.
    Requests,
    KeepAlives,
}

impl Lane {
    pub(super) const ALL: [Self; 3] = [Self::Renewals, Self::Requests, Self::KeepAlives];

    /// The most commands in flight. Renewals must keep a distant server busy. The other limits are
    /// small enough for a server to handle the bursts of several clients well within a
    /// `node_timeout`.
    fn capacity(self) -> usize {
        match self {
            Self::Renewals => 3_200,
            Self::Requests => 256,
            Self::KeepAlives => 512,
        }
    }
}

/// The requests that have a command due on one node.
#[derive(Debug, Default)]
pub(super) struct Queues {
    renewals: BTreeSet<(Purpose, Key)>,
    keep_alives: BTreeSet<(Purpose, Key)>,
    backlogs: HashMap<Arc<Resource>, Backlog>,
    /// The names that have something to send, in the order of their turns.
    turns: VecDeque<Arc<Resource>>,
    /// How many commands of each lane are in flight.
    in_flight: [usize; 3],
}

/// The releases and the new requests of one name.
#[derive(Debug, Default)]
struct Backlog {
    /// Releases come first, and requests of one kind are in order of arrival.
    due: BTreeSet<(Purpose, Key)>,
    /// The ended requests whose release waits for an open call. A later request must not overtake
    /// them (R1).
    releasing: BTreeSet<Key>,
    /// Whether the name is among the `turns`.
    has_turn: bool,
}

impl Backlog {
    /// Whether the first command that is due may be sent.
    fn can_send(&self) -> bool {
        let Some((purpose, key)) = self.due.first() else {
            return false;
        };
        let would_overtake = self.releasing.first().is_some_and(|ended| ended < key);
        *purpose == Purpose::Release || !would_overtake
    }

    fn is_empty(&self) -> bool {
        self.due.is_empty() && self.releasing.is_empty()
    }

    /// Ends the name's turn, and takes its next command if that may be sent.
    fn take_turn(&mut self) -> Option<(Purpose, Key)> {
        self.has_turn = false;
        if !self.can_send() {
            return None;
        }
        self.due.pop_first()
    }
}

impl Queues {
    /// Notes that the request `key` has a command to send.
    pub(super) fn push(&mut self, resource: &Arc<Resource>, purpose: Purpose, key: Key) {
        match purpose {
            Purpose::Renewal(_) => self.renewals.insert((purpose, key)),
            Purpose::KeepAlive(_) => self.keep_alives.insert((purpose, key)),
            Purpose::Release | Purpose::FirstRound => {
                self.change(resource, |backlog| backlog.due.insert((purpose, key)))
            }
        };
    }

    /// Notes whether the release of the request `key` waits for an open call.
    pub(super) fn set_releasing(&mut self, resource: &Arc<Resource>, key: Key, waits: bool) {
        self.change(resource, |backlog| {
            if waits {
                backlog.releasing.insert(key);
            } else {
                backlog.releasing.remove(&key);
            }
        });
    }

    /// How many commands `lane` may send now; zero if it has none.
    pub(super) fn room(&self, lane: Lane) -> usize {
        let is_empty = match lane {
            Lane::Renewals => self.renewals.is_empty(),
            Lane::Requests => self.turns.is_empty(),
            Lane::KeepAlives => self.keep_alives.is_empty(),
        };
        if is_empty {
            return 0;
        }
        lane.capacity() - self.in_flight[lane as usize]
    }

    /// Takes the request that is to send next in `lane`.
    pub(super) fn pop(&mut self, lane: Lane) -> Option<(Purpose, Key)> {
        match lane {
            Lane::Renewals => self.renewals.pop_first(),
            Lane::Requests => self.pop_in_turn(),
            Lane::KeepAlives => self.keep_alives.pop_first(),
        }
    }

    /// Takes a release or a new request of the name whose turn it is.
    fn pop_in_turn(&mut self) -> Option<(Purpose, Key)> {
        // A name may have become unable to send since it got its turn.
        loop {
            let resource = self.turns.pop_front()?;
            if let Some(next) = self.change(&resource, Backlog::take_turn) {
                return Some(next);
            }
        }
    }

    /// Counts a command of `lane` as in flight.
    pub(super) fn on_sent(&mut self, lane: Lane) {
        self.in_flight[lane as usize] += 1;
        debug_assert!(self.in_flight[lane as usize] <= lane.capacity());
    }

    /// Counts `commands` of `lane` as no longer in flight.
    pub(super) fn on_answered(&mut self, lane: Lane, commands: usize) {
        self.in_flight[lane as usize] -= commands;
    }

    pub(super) fn total_in_flight(&self) -> usize {
        self.in_flight.iter().sum()
    }

    /// Changes the backlog of a name. Gives the name a turn if it can send, and forgets it if it
    /// has nothing left.
    fn change<T>(&mut self, resource: &Arc<Resource>, change: impl FnOnce(&mut Backlog) -> T) -> T {
        let backlog = self.backlogs.entry(resource.clone()).or_default();
        let output = change(backlog);

        // A name that has a turn keeps it, and is looked at again when the turn comes.
        if backlog.has_turn {
            return output;
        }
        if backlog.can_send() {
            backlog.has_turn = true;
            self.turns.push_back(resource.clone());
        } else if backlog.is_empty() {
            self.backlogs.remove(resource);
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::proto::time::Time;

    fn name(name: &str) -> Arc<Resource> {
        Arc::new(Resource::lock("", name).expect("valid"))
    }

    fn drain(queues: &mut Queues, lane: Lane) -> Vec<Key> {
        std::iter::from_fn(|| queues.pop(lane))
            .map(|(_, key)| key)
            .collect()
    }

    #[test]
    fn l6_f2_the_earliest_deadline_comes_first_and_a_full_lane_blocks_no_other() {
        let at = |millis| Time::ORIGIN.plus(Duration::from_millis(millis));
        let mut queues = Queues::default();
        queues.push(&name("a"), Purpose::KeepAlive(at(1)), 1);
        queues.push(&name("a"), Purpose::Renewal(at(9000)), 2);
        queues.push(&name("b"), Purpose::Renewal(at(700)), 3);
        for _ in 0..Lane::KeepAlives.capacity() {
            queues.on_sent(Lane::KeepAlives);
        }

        assert_eq!(
            Lane::ALL.map(|lane| queues.room(lane) > 0),
            [true, false, false]
        );
        assert_eq!(drain(&mut queues, Lane::Renewals), [3, 2]);
    }

    #[test]
    fn l1_names_take_turns_and_releases_go_before_new_requests() {
        let mut queues = Queues::default();
        for key in 2..5 {
            queues.push(&name("crowded"), Purpose::FirstRound, key);
        }
        queues.push(&name("crowded"), Purpose::Release, 1);
        queues.push(&name("other"), Purpose::FirstRound, 5);
        assert_eq!(drain(&mut queues, Lane::Requests), [1, 5, 2, 3, 4]);
        assert!(queues.backlogs.is_empty());
    }

    #[test]
    fn new_requests_keep_their_order_behind_a_release_that_has_to_wait() {
        let mut queues = Queues::default();
        queues.set_releasing(&name("a"), 1, true);
        queues.push(&name("a"), Purpose::FirstRound, 2);
        assert_eq!(queues.room(Lane::Requests), 0);
        queues.push(&name("a"), Purpose::FirstRound, 3);
        queues.push(&name("a"), Purpose::Release, 1);
        queues.set_releasing(&name("a"), 1, false);
        assert_eq!(drain(&mut queues, Lane::Requests), [1, 2, 3]);
    }
}

//! Two queues per node, which pace and order outgoing commands.
//!
//! Many commands may fall due together. Sent at once, they would pile up at the server until the connection seemed dead.
//! Reconnecting would put every lease in doubt and cause another burst. Each queue therefore has a fixed limit of
//! commands in flight, and a command's timeout starts when it is sent.
//!
//! Renewals and keep-alives go first, earliest deadline first, so that a burst costs no lease or place (L6, F2). New
//! requests and releases share the other queue in order of arrival, so that neither starves.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use super::Key;
use crate::proto::{resource::Resource, time::Time};

/// The most renewals and keep-alives in flight to a node. It is large enough to keep a distant server busy.
const MOST_KEEPING: usize = 3_200;

/// The most new requests and releases in flight to a node. It is small enough for the server to answer the bursts of
/// several clients well within a `node_timeout`.
const MOST_ASKING: usize = 256;

/// Which of a node's queues a command came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// Renewals and keep-alives.
    Keeping,
    /// New requests and releases.
    Asking,
}

/// One node's queues of requests that have a command due.
#[derive(Debug, Default)]
pub(super) struct Queues {
    keep: BTreeSet<(Time, Key)>,
    ask: VecDeque<Key>,
    /// How many commands of each lane are in flight.
    in_flight: [usize; 2],
    /// The ended requests whose release waits for an open call, and the new requests that wait for those (R1).
    releasing: BTreeSet<(Arc<Resource>, Key)>,
    held_back: Vec<Key>,
}

impl Queues {
    /// Queues a request. `by` is the deadline of a renewal or a keep-alive.
    pub(super) fn push(&mut self, key: Key, by: Option<Time>) {
        match by {
            Some(by) => drop(self.keep.insert((by, key))),
            None => self.ask.push_back(key),
        }
    }

    /// The lane that sends next, and for how many commands it has room.
    pub(super) fn next_lane(&self) -> Option<(Lane, usize)> {
        let [keeping, asking] = self.in_flight;
        if !self.keep.is_empty() && keeping < MOST_KEEPING {
            return Some((Lane::Keeping, MOST_KEEPING - keeping));
        }
        (!self.ask.is_empty() && asking < MOST_ASKING).then(|| (Lane::Asking, MOST_ASKING - asking))
    }

    pub(super) fn pop(&mut self, lane: Lane) -> Option<Key> {
        match lane {
            Lane::Keeping => self.keep.pop_first().map(|(_, key)| key),
            Lane::Asking => self.ask.pop_front(),
        }
    }

    pub(super) fn in_flight(&mut self, lane: Lane) -> &mut usize {
        &mut self.in_flight[lane as usize]
    }

    pub(super) fn total_in_flight(&self) -> usize {
        self.in_flight.iter().sum()
    }

    /// Notes whether the release of the request `key` waits for an open call. When it no longer does, the release is in
    /// the queue, and the requests that were held back go in behind it.
    pub(super) fn set_releasing(&mut self, resource: &Arc<Resource>, key: Key, waits: bool) {
        if waits {
            self.releasing.insert((resource.clone(), key));
        } else if !self.releasing.is_empty() && self.releasing.remove(&(resource.clone(), key)) {
            self.ask.extend(self.held_back.drain(..));
        }
    }

    /// Holds a new request back if it would overtake a release of the same name. Returns whether it did.
    pub(super) fn hold_back(&mut self, resource: &Arc<Resource>, key: Key) -> bool {
        let same_name = || (resource.clone(), 0)..(resource.clone(), key);
        let waits =
            !self.releasing.is_empty() && self.releasing.range(same_name()).next().is_some();
        self.held_back.extend(waits.then_some(key));
        waits
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn drain(queues: &mut Queues) -> Vec<Key> {
        std::iter::from_fn(|| queues.pop(queues.next_lane()?.0)).collect()
    }

    #[test]
    fn l6_f2_what_would_run_out_comes_first_and_nothing_is_shut_out() {
        let mut queues = Queues::default();
        let by = |millis| Some(Time::ORIGIN.plus(Duration::from_millis(millis)));
        for (key, by) in [(2, None), (1, None), (20, by(9000)), (21, by(700))] {
            queues.push(key, by);
        }
        assert_eq!(drain(&mut queues), [21, 20, 2, 1]);
        // A queue at its limit does not block the other one.
        for (full, most, other) in
            [(Lane::Keeping, MOST_KEEPING, 3), (Lane::Asking, MOST_ASKING, 22)]
        {
            let mut queues = Queues::default();
            *queues.in_flight(full) = most;
            queues.push(3, None);
            queues.push(22, by(1));
            assert_eq!(drain(&mut queues), [other]);
        }
    }
}

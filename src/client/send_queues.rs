//! Two queues per node, which pace and order outgoing commands.
//!
//! All first rounds, keep-alives, renewals and releases pass through here, and many may fall due together. Sent at
//! once, they would pile up at the server until the connection seemed dead. Reconnecting would put every lease in doubt
//! and cause another burst. Each queue therefore has a fixed limit of commands in flight, and a command's timeout
//! starts when it is sent.
//!
//! Renewals and keep-alives go first, earliest deadline first, so that a burst costs no lease or place (L6, F2). New
//! requests and releases share the other queue in order of arrival, so that neither starves.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    quorum::{NodeIndex, PerNode, Quorum},
    request::Urgency,
    time::Time,
};

/// The most renewals and keep-alives in flight to a node. It is large enough to keep a distant server busy.
const MOST_KEEPING: usize = 3_200;

/// The most new requests and releases in flight to a node. It is small enough for the server to answer the bursts of
/// several clients well within a `node_timeout`.
const MOST_ASKING: usize = 256;

/// With this many commands in flight to a node, several requests must be active.
const CROWD: usize = 4;

/// Which of a node's queues a call came from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    /// Renewals and keep-alives.
    Keeping,
    /// New requests and releases.
    Asking,
}

/// The send queues of all nodes.
#[derive(Debug)]
pub(crate) struct SendQueues {
    queues: Vec<Queues>,
    quorum: Quorum,
}

/// The requests that send to a node now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selected<'a> {
    pub(crate) node: NodeIndex,
    pub(crate) lane: Lane,
    pub(crate) keys: &'a [u64],
}

/// One node's queues, which hold request keys.
#[derive(Debug, Default)]
struct Queues {
    /// Ordered by send deadline, then by arrival.
    keep: BTreeMap<(Time, u64), u64>,
    ask: VecDeque<u64>,
    arrivals: u64,
    /// How many commands from each queue are in flight.
    keeping: usize,
    asking: usize,
    /// The requests selected for the next call.
    next: Vec<u64>,
}

impl SendQueues {
    pub(crate) fn new(quorum: Quorum) -> Self {
        Self { queues: (0..quorum.nodes()).map(|_| Queues::default()).collect(), quorum }
    }

    /// Queues a request for a node.
    pub(crate) fn push(&mut self, node: NodeIndex, urgency: Urgency, key: u64) {
        let Some(queues) = self.queues.get_mut(node) else {
            return;
        };
        match urgency {
            Urgency::Keep { by } => {
                queues.arrivals += 1;
                queues.keep.insert((by, queues.arrivals), key);
            }
            Urgency::Ask => queues.ask.push_back(key),
        }
    }

    /// Returns the next requests for each node that has room, at most `limit` per node.
    pub(crate) fn next(&mut self, limit: usize) -> PerNode<Selected<'_>> {
        let selected = self.queues.iter_mut().enumerate().filter_map(|(node, queues)| {
            let lane = queues.advance(limit)?;
            Some(Selected { node, lane, keys: &queues.next })
        });
        selected.collect()
    }

    /// Whether no request is queued for any node.
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.iter().all(|queues| queues.keep.is_empty() && queues.ask.is_empty())
    }

    /// Whether so many commands are in flight that other callers are probably about to add more. Commands that are
    /// stuck on a hung minority do not count (L4).
    pub(crate) fn is_crowded(&self) -> bool {
        let busy = self.queues.iter().filter(|queues| queues.keeping + queues.asking >= CROWD);
        busy.count() >= self.quorum.size()
    }

    /// Notes that `size` commands are sent to a node.
    pub(crate) fn sent(&mut self, node: NodeIndex, lane: Lane, size: usize) {
        if let Some(queues) = self.queues.get_mut(node) {
            *queues.in_flight(lane) += size;
        }
    }

    /// Notes that a call with `size` commands has ended.
    pub(crate) fn ended(&mut self, node: NodeIndex, lane: Lane, size: usize) {
        if let Some(queues) = self.queues.get_mut(node) {
            *queues.in_flight(lane) -= size;
        }
    }
}

impl Queues {
    fn in_flight(&mut self, lane: Lane) -> &mut usize {
        match lane {
            Lane::Keeping => &mut self.keeping,
            Lane::Asking => &mut self.asking,
        }
    }

    /// Moves up to `limit` requests of one queue into `next`, and returns that queue; `None` if nothing can be sent.
    fn advance(&mut self, limit: usize) -> Option<Lane> {
        self.next.clear();
        let room = MOST_KEEPING.saturating_sub(self.keeping).min(limit);
        while self.next.len() < room
            && let Some((_, key)) = self.keep.pop_first()
        {
            self.next.push(key);
        }
        if !self.next.is_empty() {
            return Some(Lane::Keeping);
        }
        let room = MOST_ASKING.saturating_sub(self.asking).min(limit);
        self.next.extend(self.ask.drain(..room.min(self.ask.len())));
        (!self.next.is_empty()).then_some(Lane::Asking)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn keep(by: u64) -> Urgency {
        Urgency::Keep { by: Time::ORIGIN.plus(Duration::from_millis(by)) }
    }

    fn next(send_queues: &mut SendQueues) -> Option<(usize, Vec<u64>)> {
        let selected = send_queues.next(2);
        selected.first().map(|first| (first.node, first.keys.to_vec()))
    }

    #[test]
    fn a_burst_is_sent_as_it_is_answered_and_no_node_waits_for_another() {
        let mut send_queues = SendQueues::new(Quorum::of(2));
        (0..4).for_each(|key| send_queues.push(0, Urgency::Ask, key));
        send_queues.push(1, Urgency::Ask, 9);
        let all: Vec<_> = send_queues.next(2).iter().map(|it| it.keys.to_vec()).collect();
        assert_eq!(all, [vec![0, 1], vec![9]]);
        send_queues.sent(0, Lane::Asking, MOST_ASKING);
        send_queues.push(1, Urgency::Ask, 9);
        assert_eq!(next(&mut send_queues), Some((1, vec![9])));
        assert_eq!(next(&mut send_queues), None);
        send_queues.ended(0, Lane::Asking, MOST_ASKING);
        assert_eq!(next(&mut send_queues), Some((0, vec![2, 3])));
    }

    #[test]
    fn l6_f2_what_would_run_out_comes_first_and_nothing_is_shut_out() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        (0..4).for_each(|key| send_queues.push(0, Urgency::Ask, key));
        for (key, by) in [(22, 9000), (20, 700), (21, 800), (19, 300)] {
            send_queues.push(0, keep(by), key);
        }
        let order = std::iter::from_fn(|| next(&mut send_queues));
        let keys: Vec<_> = order.flat_map(|(_, keys)| keys).collect();
        assert_eq!(keys, [19, 20, 21, 22, 0, 1, 2, 3]);
        // A queue at its limit does not block the other one.
        send_queues.sent(0, Lane::Asking, MOST_ASKING);
        send_queues.push(0, keep(1), 21);
        assert_eq!(next(&mut send_queues), Some((0, vec![21])));
        send_queues.ended(0, Lane::Asking, MOST_ASKING);
        send_queues.sent(0, Lane::Keeping, MOST_KEEPING);
        send_queues.push(0, keep(1), 22);
        send_queues.push(0, Urgency::Ask, 23);
        assert_eq!(next(&mut send_queues), Some((0, vec![23])));
    }

    #[test]
    fn l4_commands_stuck_on_a_minority_make_no_crowd() {
        let mut send_queues = SendQueues::new(Quorum::of(3));
        send_queues.sent(0, Lane::Asking, MOST_ASKING);
        assert!(!send_queues.is_crowded());
        send_queues.sent(1, Lane::Asking, CROWD);
        assert!(send_queues.is_crowded());
    }
}

//! Per-node queues that pace and order outgoing commands.
//!
//! All first rounds, keep-alives, renewals and releases pass through here, and many may fall due together. Sent at
//! once, they would pile up at the server until the connection seemed dead. Reconnecting would put every lease in doubt
//! and cause another burst. Bursts are therefore queued, and a command's timeout starts when it is sent. The node's
//! latency determines how many commands may be in flight ([`window`](super::window)).
//!
//! Renewals and keep-alives have their own window and go first, earliest deadline first. That window shrinks only on
//! timeouts, and is large enough to send everything in time: higher latency must not cost a lease or a place (L6, F2).
//! New requests and releases alternate in the other window, so that neither starves.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::{
    client::window::{Lane, MinRtt, Sample, Window},
    quorum::{NodeIndex, Quorum},
    request::Urgency,
    time::Time,
};

/// After this many unanswered calls in a row, a node counts as silent and its connection as dead. Fewer may just mean
/// that a burst is keeping this process busy, which must not fail requests (L1). One is enough if a quorum of other
/// nodes answers in the meantime, because no request fails then.
const SILENT: u32 = 3;

/// The maximum number of queued renewals and keep-alives examined when sizing their window.
const MOST_COUNTED: usize = 32_000;

/// The send queues and congestion windows of all nodes.
#[derive(Debug)]
pub(crate) struct SendQueues {
    queues: Vec<Queues>,
    quorum: Quorum,
}

/// One node's queues, which hold request keys.
#[derive(Debug)]
struct Queues {
    /// Ordered by send deadline, then by arrival.
    keep: BTreeMap<(Time, u64), u64>,
    ask: VecDeque<u64>,
    release: VecDeque<u64>,
    /// The requests selected for the next call.
    next: Vec<u64>,
    arrivals: u64,
    /// Whether releases come next.
    release_next: bool,
    keeping: Window,
    asking: Window,
    /// The cached result of [`needed`](Self::needed).
    needed: Option<usize>,
    rtt: MinRtt,
    /// The longest timeout of a call to this node so far.
    timeout: Duration,
    /// When the last answer came.
    heard: Time,
    /// How many calls in a row went unanswered.
    unanswered: u32,
    /// Set if the node has just become silent: the longest timeout that it missed.
    silent: Option<Duration>,
}

impl Queues {
    fn new() -> Self {
        Self {
            keep: BTreeMap::new(),
            ask: VecDeque::new(),
            release: VecDeque::new(),
            next: Vec::new(),
            arrivals: 0,
            release_next: false,
            keeping: Window::new(Lane::Keeping),
            asking: Window::new(Lane::Asking),
            needed: None,
            rtt: MinRtt::new(),
            timeout: Duration::ZERO,
            heard: Time::ORIGIN,
            unanswered: 0,
            silent: None,
        }
    }

    /// How many renewals and keep-alives must be in flight for each to be sent in time, even if every answer takes the
    /// full timeout. Sending some of them does not change the result, so it is cached.
    fn needed(&mut self, now: Time) -> usize {
        let (in_flight, timeout) = (self.keeping.in_flight, self.timeout.as_millis().max(1));
        let needed = |(ahead, (by, _)): (usize, &(Time, u64))| {
            // One round can go out now, and one more per timeout until this command's send deadline.
            let rounds = 1 + by.since(now).as_millis() / timeout;
            (in_flight + ahead + 1).div_ceil(usize::try_from(rounds).unwrap_or(usize::MAX))
        };
        let all = self.keep.keys().take(MOST_COUNTED).enumerate();
        *self.needed.get_or_insert_with(|| all.map(needed).max().unwrap_or(0))
    }

    fn window(&mut self, lane: Lane) -> &mut Window {
        match lane {
            Lane::Keeping => &mut self.keeping,
            Lane::Asking => &mut self.asking,
        }
    }

    /// Moves as many requests into `next` as their window has room for.
    fn advance(&mut self, limit: usize, now: Time) -> Option<Lane> {
        self.next.clear();
        if !self.keep.is_empty() {
            let needed = self.needed(now);
            let room = self.keeping.room(needed, self.asking.in_flight);
            let most = limit.max(1).min(room);
            let first = std::iter::from_fn(|| self.keep.pop_first());
            self.next.extend(first.take(most).map(|(_, key)| key));
            if !self.next.is_empty() {
                return Some(Lane::Keeping);
            }
        }
        let room = self.asking.room(0, self.keeping.in_flight);
        if room == 0 {
            return None;
        }
        let releases = self.ask.is_empty() || self.release_next && !self.release.is_empty();
        self.release_next = !releases;
        let queue = if releases { &mut self.release } else { &mut self.ask };
        let most = limit.clamp(1, room).min(queue.len());
        self.next.extend(queue.drain(..most));
        (!self.next.is_empty()).then_some(Lane::Asking)
    }
}

impl SendQueues {
    pub(crate) fn new(quorum: Quorum) -> Self {
        Self { queues: (0..quorum.nodes()).map(|_| Queues::new()).collect(), quorum }
    }

    /// Queues a request for a node, behind others of the same urgency.
    pub(crate) fn push(&mut self, node: NodeIndex, urgency: Urgency, key: u64) {
        let Some(queues) = self.queues.get_mut(node) else {
            return;
        };
        match urgency {
            Urgency::Keep { by } => {
                queues.arrivals += 1;
                queues.needed = None;
                queues.keep.insert((by, queues.arrivals), key);
            }
            Urgency::Ask => queues.ask.push_back(key),
            Urgency::Release => queues.release.push_back(key),
        }
    }

    /// Returns a node with room in its window, and the next requests to send to it, at most one call's worth.
    pub(crate) fn next(
        &mut self,
        now: Time,
        limit: impl Fn(NodeIndex) -> usize,
    ) -> Option<(NodeIndex, Lane, &[u64])> {
        self.queues.iter_mut().enumerate().find_map(|(node, queues)| {
            let lane = queues.advance(limit(node), now)?;
            Some((node, lane, &queues.next[..]))
        })
    }

    /// Notes that `size` commands are sent to a node.
    pub(crate) fn sent(&mut self, node: NodeIndex, lane: Lane, size: usize) {
        if let Some(queues) = self.queues.get_mut(node) {
            queues.window(lane).in_flight += size;
        }
    }

    /// Records the end of a call, and adjusts the node's window from `sample`.
    pub(crate) fn on_call_ended(
        &mut self,
        node: NodeIndex,
        lane: Lane,
        size: usize,
        sample: Option<Sample>,
    ) {
        let since = sample.map_or(Time::ORIGIN, |it| it.at.minus(it.timeout));
        let is_unanswered = sample.is_some_and(|it| it.answer.is_none());
        let others_answer = is_unanswered && self.others_answer(node, since);
        let Some(queues) = self.queues.get_mut(node) else {
            return;
        };
        if let Some(sample) = sample {
            queues.timeout = queues.timeout.max(sample.timeout);
            if let Some(answer) = sample.answer {
                queues.rtt.learn(answer, sample.at);
                (queues.heard, queues.unanswered, queues.silent) = (sample.at, 0, None);
            } else if queues.heard <= since {
                queues.unanswered = queues.unanswered.saturating_add(1);
                if queues.unanswered >= SILENT || others_answer {
                    queues.silent = queues.silent.max(Some(sample.timeout));
                }
            }
        }
        queues.needed = None;
        // A waiter with a short ttl uses a shorter timeout. Missing that one is no sign of congestion (L6).
        let longest = queues.timeout;
        let sample = sample.filter(|it| it.answer.is_some() || it.timeout >= longest);
        let rtt = queues.rtt.get();
        let holds_back = match lane {
            Lane::Keeping => !queues.keep.is_empty(),
            Lane::Asking => !(queues.ask.is_empty() && queues.release.is_empty()),
        };
        queues.window(lane).end(size, sample, rtt, holds_back);
    }

    /// Whether a quorum of the other nodes has answered since the given time.
    fn others_answer(&self, node: NodeIndex, since: Time) -> bool {
        let others = self.queues.iter().enumerate();
        let others = others.filter(|(other, queues)| *other != node && queues.heard >= since);
        others.count() >= self.quorum.size()
    }

    /// Drains a node's queues if it has just become silent, and returns the timeout that it missed.
    pub(crate) fn take_if_silent(&mut self, node: NodeIndex) -> Option<(Duration, Vec<u64>)> {
        let queues = self.queues.get_mut(node)?;
        let missed = queues.silent.take()?;
        let keep = std::mem::take(&mut queues.keep).into_values();
        let others = queues.ask.drain(..).chain(queues.release.drain(..));
        Some((missed, keep.chain(others).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::window::{AT_FIRST, LEAST, MOST};

    const OF: Duration = Duration::from_millis(100);

    fn at(millis: u64) -> Time {
        Time::ORIGIN.plus(Duration::from_millis(millis))
    }

    fn keep(by: u64) -> Urgency {
        Urgency::Keep { by: at(by) }
    }

    fn next(send_queues: &mut SendQueues) -> Option<(usize, Vec<u64>)> {
        let (index, _, keys) = send_queues.next(at(0), |_| 2)?;
        Some((index, keys.to_vec()))
    }

    /// Simulates a call of `size` commands to node 0 that ends at `now`.
    fn took(
        send_queues: &mut SendQueues,
        lane: Lane,
        size: usize,
        answer: Option<Duration>,
        now: Time,
    ) {
        send_queues.sent(0, lane, size);
        let (of, at) = (OF, now);
        let took = Sample { answer, timeout: of, at };
        send_queues.on_call_ended(0, lane, size, Some(took));
    }

    #[test]
    fn a_burst_is_sent_as_it_is_answered_and_no_node_waits_for_another() {
        let mut send_queues = SendQueues::new(Quorum::of(2));
        (0..4).for_each(|key| send_queues.push(0, Urgency::Ask, key));
        send_queues.push(1, Urgency::Ask, 9);
        assert_eq!(next(&mut send_queues), Some((0, vec![0, 1])));
        send_queues.sent(0, Lane::Asking, AT_FIRST);
        assert_eq!(next(&mut send_queues), Some((1, vec![9])));
        assert_eq!(next(&mut send_queues), None);
        send_queues.on_call_ended(0, Lane::Asking, AT_FIRST, None);
        assert_eq!(next(&mut send_queues), Some((0, vec![2, 3])));
    }

    #[test]
    fn as_much_is_under_way_as_a_node_answers_in_time() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        send_queues.push(0, Urgency::Ask, 1);
        let mut asked = |times, answer| {
            (0..times)
                .for_each(|turn| took(&mut send_queues, Lane::Asking, 64, answer, at(10 * turn)));
            send_queues.queues[0].asking.size
        };
        assert_eq!(asked(1, Some(OF / 2)), AT_FIRST + 32);
        assert_eq!(asked(1, Some(OF * 7 / 10)), AT_FIRST + 32);
        assert_eq!(asked(1, None), (AT_FIRST + 32) / 2);
        assert_eq!(asked(10, None), LEAST);
        assert_eq!(asked(300, Some(OF / 10)), MOST);
    }

    #[test]
    fn l1_a_node_that_does_a_few_soon_is_not_sent_many_at_once() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        for turn in 0..1000 {
            took(&mut send_queues, Lane::Keeping, 2, Some(OF / 50), at(turn));
        }
        (0..1000).for_each(|key| send_queues.push(0, keep(100_000), key));
        let (_, _, keys) = send_queues.next(at(1000), |_| usize::MAX).expect("some");
        assert_eq!(keys.len(), AT_FIRST);
    }

    #[test]
    fn l1_between_two_lists_a_plain_majority_makes_no_node_silent() {
        for (quorum, silent) in [(Quorum::of(3), true), (Quorum::joint(1, 3, 3), false)] {
            let mut send_queues = SendQueues::new(quorum);
            send_queues.queues[1..].iter_mut().for_each(|other| other.heard = at(1000));
            took(&mut send_queues, Lane::Asking, 1, None, at(1000));
            assert_eq!(send_queues.queues[0].silent.is_some(), silent);
        }
    }

    #[test]
    fn a_longer_way_is_no_crowd() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        send_queues.push(0, Urgency::Ask, 1);
        took(&mut send_queues, Lane::Asking, 64, Some(OF / 50), at(0));
        for turn in 0..10 {
            took(&mut send_queues, Lane::Asking, 64, Some(OF * 4 / 5), at(turn));
        }
        assert_eq!(send_queues.queues[0].asking.size, LEAST);
        for turn in 0..30 {
            took(&mut send_queues, Lane::Asking, 64, Some(OF * 4 / 5), at(1000 * turn));
        }
        assert!(send_queues.queues[0].asking.size > LEAST);
    }

    #[test]
    fn l6_a_call_that_no_node_could_have_answered_tells_nothing() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        took(&mut send_queues, Lane::Asking, 1, Some(OF * 4 / 5), at(0));
        let before = (send_queues.queues[0].asking.size, send_queues.queues[0].rtt.get());
        let (of, answer) = (OF / 2, None);
        let short = Sample { answer, timeout: of, at: at(1) };
        send_queues.on_call_ended(0, Lane::Asking, 0, Some(short));
        assert_eq!((send_queues.queues[0].asking.size, send_queues.queues[0].rtt.get()), before);
    }

    #[test]
    fn answers_of_one_round_shrink_it_once() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        send_queues.queues[0].asking.size = 64;
        send_queues.sent(0, Lane::Asking, 64);
        for _ in 0..8 {
            let took = Sample { answer: None, timeout: OF, at: at(1) };
            send_queues.on_call_ended(0, Lane::Asking, 8, Some(took));
        }
        assert_eq!(send_queues.queues[0].asking.size, 32);
    }

    #[test]
    fn l6_all_that_would_run_out_is_sent_before_it_does_however_late_the_answers() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        took(&mut send_queues, Lane::Keeping, 1, Some(OF / 50), at(0));
        for turn in 0..100 {
            took(&mut send_queues, Lane::Keeping, 64, Some(OF * 19 / 20), at(turn));
        }
        // One second allows eleven rounds.
        (0..1000).for_each(|key| send_queues.push(0, keep(1000), key));
        let (_, _, keys) = send_queues.next(at(0), |_| usize::MAX).expect("some");
        assert_eq!(keys.len(), 91);
        send_queues.sent(0, Lane::Keeping, 91);
        // An answer comes, and only one more round would be in time.
        send_queues.on_call_ended(0, Lane::Keeping, 1, None);
        let (_, _, keys) = send_queues.next(at(950), |_| usize::MAX).expect("some");
        assert_eq!(keys.len(), 909);
    }

    #[test]
    fn l6_f2_what_would_run_out_comes_first_and_nothing_is_shut_out() {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        for key in 0..4 {
            send_queues.push(0, Urgency::Ask, key);
            send_queues.push(0, Urgency::Release, 10 + key);
        }
        for (key, by) in [(22, 9000), (20, 700), (21, 800), (19, 300)] {
            send_queues.push(0, keep(by), key);
        }
        let order: Vec<_> = std::iter::from_fn(|| next(&mut send_queues)).collect();
        let keys: Vec<_> = order.into_iter().flat_map(|(_, keys)| keys).collect();
        assert_eq!(keys, [19, 20, 21, 22, 0, 1, 10, 11, 2, 3, 12, 13]);
        // A full window does not block the other one.
        send_queues.sent(0, Lane::Asking, MOST);
        send_queues.push(0, keep(1), 21);
        assert_eq!(next(&mut send_queues), Some((0, vec![21])));
        send_queues.on_call_ended(0, Lane::Asking, MOST, None);
        send_queues.sent(0, Lane::Keeping, MOST);
        send_queues.push(0, keep(1), 22);
        send_queues.push(0, Urgency::Release, 23);
        assert_eq!(next(&mut send_queues), Some((0, vec![23])));
    }
}

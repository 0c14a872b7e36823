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
    client::window::{Lane, LatencySample, MinRtt, Window},
    quorum::{NodeIndex, PerNode, Quorum},
    request::Urgency,
    time::Time,
};

/// After this many unanswered calls in a row, a node counts as silent and its connection as dead. Fewer may just mean
/// that a burst is keeping this process busy, which must not fail requests (L1). One is enough if a quorum of other
/// nodes answers in the meantime, because no request fails then.
const SILENT: u32 = 3;

/// The maximum number of queued renewals and keep-alives examined when sizing their window.
const MOST_COUNTED: usize = 32_000;

/// With this many requests and releases in flight to a node, several callers must be active.
const CROWD: usize = 4;

/// The send queues and congestion windows of all nodes.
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
        let (mut commands, timeout) = (self.keeping.in_flight, self.timeout.as_millis().max(1));
        let needed = |(by, _): &(Time, u64)| {
            // One round can go out now, and one more per timeout until this command's send deadline.
            let rounds = 1 + by.since(now).as_millis() / timeout;
            commands += 1;
            commands.div_ceil(usize::try_from(rounds).unwrap_or(usize::MAX))
        };
        let all = self.keep.keys().take(MOST_COUNTED);
        *self.needed.get_or_insert_with(|| all.map(needed).max().unwrap_or(0))
    }

    fn push_keep(&mut self, by: Time, key: u64) {
        self.arrivals += 1;
        self.needed = None;
        self.keep.insert((by, self.arrivals), key);
    }

    fn is_empty(&self) -> bool {
        self.keep.is_empty() && self.ask.is_empty() && self.release.is_empty()
    }

    fn window(&mut self, lane: Lane) -> &mut Window {
        match lane {
            Lane::Keeping => &mut self.keeping,
            Lane::Asking => &mut self.asking,
        }
    }

    /// Moves as many requests into `next` as their window has room for, and returns that window.
    fn advance(&mut self, limit: usize, now: Time) -> Option<Lane> {
        self.next.clear();
        if !self.keep.is_empty() {
            let needed = self.needed(now);
            let room = self.keeping.room(needed, self.asking.in_flight);
            let most = limit.max(1).min(room);
            while self.next.len() < most
                && let Some((_, key)) = self.keep.pop_first()
            {
                self.next.push(key);
            }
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
        // Once both queues have drained, releases go first, so that relocking a dropped lock finds it free.
        self.release_next |= self.ask.is_empty() && self.release.is_empty();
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
            Urgency::Keep { by } => queues.push_keep(by, key),
            Urgency::Ask => queues.ask.push_back(key),
            Urgency::Release => queues.release.push_back(key),
        }
    }

    /// Returns the next requests for each node that has room in its window, at most one call's worth per node.
    pub(crate) fn next(
        &mut self,
        now: Time,
        limit: impl Fn(NodeIndex) -> usize,
    ) -> PerNode<Selected<'_>> {
        let queues = self.queues.iter_mut().enumerate().filter(|(_, queues)| !queues.is_empty());
        let selected = queues.filter_map(|(node, queues)| {
            let lane = queues.advance(limit(node), now)?;
            Some(Selected { node, lane, keys: &queues.next })
        });
        selected.collect()
    }

    /// Whether so many commands are in flight that other callers are probably about to add more. Commands that are
    /// stuck on a hung minority do not count (L4).
    pub(crate) fn is_crowded(&self) -> bool {
        let busy = self.queues.iter().filter(|queues| queues.asking.in_flight >= CROWD);
        busy.count() >= self.quorum.size()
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
        sample: Option<LatencySample>,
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
mod tests;

//! A snapshot of a client's servers for the core: their connections, clocks and start times.

pub(crate) mod grace;

use std::{cmp::Reverse, time::Duration};

use crate::{
    config::Config,
    message::{CallParams, Incarnation},
    quorum::{NodeIndex, PerNode, Quorum},
    request::servers::grace::Grace,
    time::Time,
};

/// A century in microseconds. A clock that is further ahead of another is ignored.
const CENTURY: u64 = 100 * 366 * 86_400 * 1_000_000;

/// The maximum spread of clocks that count as agreeing, in microseconds.
const AGREED_CLOCKS: u64 = 10_000_000;

/// The latest of the sorted `clocks` on which a majority agrees, or else the latest plausible one. A single node's
/// clock must not determine how long the others keep their counters.
pub(crate) fn agreed_clock(clocks: &[u64], quorum: Quorum) -> Option<u64> {
    let near = |group: &&[u64]| match group {
        [first, .., last] => last - first <= AGREED_CLOCKS,
        group => !group.is_empty(),
    };
    let agreed = clocks.windows(quorum.size()).rev().find(near);
    let agreed = agreed.and_then(|group| group.last());
    let first = clocks.first()?;
    let possible = |clock: &&u64| **clock - first <= CENTURY;
    agreed.or(clocks.iter().rev().find(possible)).copied()
}

/// The minimum lifetime of a vote whose waiter missed the push.
const SHORTEST_UNHEARD: Duration = Duration::from_millis(20);

/// How far ahead of the clock a counter starts, in microseconds. This covers a command's time in flight, because the
/// counter must start above any counter created in the meantime.
const START_LEAD: u64 = 100_000;

/// The lifetime of a new counter. An active counter restarts after a minute, so it is kept for at least a minute after
/// its last use.
const KEEP: Duration = Duration::from_secs(120);

/// Computes the shared call parameters; each call then sets its own deadline and waiter ttl. All commands in a round
/// use the same `now`, so that new counters start from the same value.
pub(crate) fn params(
    incarnations: impl Iterator<Item = Incarnation>,
    quorum: Quorum,
    config: &Config,
    now: Time,
) -> CallParams {
    // All nodes get the same `extra`. Numbers spread from a node in its grace to the others, and must not decrease if
    // those nodes also lose their data.
    let (mut extra, mut last_start) = (0, Time::ORIGIN);
    let mut clocks = PerNode::new();
    for incarnation in incarnations {
        clocks.push(incarnation.node_micros(now));
        extra = extra.max(incarnation.extra(now, config.restart_grace));
        last_start = last_start.max(incarnation.up_since);
    }
    clocks.sort_unstable();
    let clock = agreed_clock(&clocks, quorum);
    // Another client may see different clocks, but its reference clock is never behind `clocks[last]`.
    let last = clocks.len().saturating_sub(quorum.size());
    let behind = clock.zip(clocks.get(last)).map(|(clock, last)| clock.saturating_sub(*last));
    let grace = i64::try_from(config.restart_grace.as_micros()).unwrap_or(i64::MAX);
    let unheard = config.fifo_retry_delay.saturating_mul(2);
    CallParams {
        deadline: now,
        waiter_ttl: config.fifo_ephemeral_ttl,
        unheard: unheard.max(SHORTEST_UNHEARD),
        start: clock.map_or(0, |clock| clock + START_LEAD + extra),
        extra,
        at: now,
        last_start,
        lead: grace / 2,
        keep: KEEP.saturating_add(Duration::from_micros(behind.unwrap_or(0) + extra)),
    }
}

/// Whether this process has stalled since it computed `params`, so that counters would start in the past (S2).
pub(crate) fn are_stale(params: &CallParams, now: Time) -> bool {
    now.since(params.at) > Duration::from_micros(START_LEAD / 2)
}

/// The servers of a client, by the index of their node.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    quorum: Quorum,
    incarnations: Vec<Option<Incarnation>>,
    /// The last connection to each node, which may have ended.
    last: Vec<Option<Incarnation>>,
    grace: Grace,
}

impl Servers {
    pub(crate) fn new(quorum: Quorum, grace: Duration, cold_start_grace: bool) -> Self {
        let nodes = quorum.nodes();
        let grace = Grace::new(nodes, grace, cold_start_grace);
        Self { quorum, incarnations: vec![None; nodes], last: vec![None; nodes], grace }
    }

    /// Records the current connection to every node.
    pub(crate) fn refresh_all(&mut self, incarnations: impl Iterator<Item = Option<Incarnation>>) {
        self.grace.look();
        for (index, incarnation) in incarnations.enumerate() {
            self.refresh(index, incarnation);
        }
    }

    /// Records the current connection to a node, or that there is none.
    pub(crate) fn refresh(&mut self, index: NodeIndex, incarnation: Option<Incarnation>) {
        if let Some(incarnation) = &incarnation {
            self.grace.learn(index, incarnation);
            if let Some(last) = self.last.get_mut(index) {
                *last = Some(*incarnation);
            }
        }
        if let Some(known) = self.incarnations.get_mut(index) {
            *known = incarnation;
        }
    }

    pub(crate) fn incarnation(&self, index: NodeIndex) -> Option<Incarnation> {
        self.incarnations.get(index).copied().flatten()
    }

    /// Whether a quorum of the nodes pushes votes to this client, so that it need not poll for them.
    pub(crate) fn pushes(&self) -> bool {
        let telling = self.incarnations.iter().flatten().filter(|incarnation| incarnation.pushes);
        telling.count() >= self.quorum.size()
    }

    /// The reference clock for counters at `now`, in microseconds; 0 if unknown. If no node is connected, the last
    /// connections are used, because a caller may still take a grant (S2).
    pub(crate) fn clock(&self, now: Time) -> u64 {
        let connected = self.incarnations.iter().any(Option::is_some);
        let known = if connected { &self.incarnations } else { &self.last };
        let incarnations = known.iter().flatten();
        let mut clocks: PerNode<u64> =
            incarnations.map(|incarnation| incarnation.node_micros(now)).collect();
        clocks.sort_unstable();
        agreed_clock(&clocks, self.quorum).unwrap_or(0)
    }

    /// The value from which a counter would start now; 0 if no node has ever been connected.
    pub(crate) fn counter_start(&self, config: &Config, now: Time) -> u64 {
        params(self.last.iter().flatten().copied(), self.quorum, config, now).start
    }

    /// The lowest safe fencing token for a vote from a node that started at `up_since`. Any token that the node forgot
    /// is less than one grace ahead of that time: half for clock skew and half for `extra` (S2). A node that started
    /// together with the others has forgotten nothing.
    pub(crate) fn least_token(&self, up_since: Time) -> u64 {
        let votes_from = self.grace.votes_from(up_since);
        votes_from.map_or(0, |votes_from| self.clock(votes_from))
    }

    /// The earliest time at which any client may count a vote from this server run, given a grace of at least `grace`.
    pub(crate) fn earliest_grace_end(&self, incarnation: &Incarnation, grace: Duration) -> Time {
        match self.grace.votes_from(incarnation.up_since) {
            Some(_) => incarnation.earliest_start.plus(grace),
            None => Time::ORIGIN,
        }
    }

    /// When the restart grace of a node ends; `None` if the node is exempt.
    pub(crate) fn votes_from(&self, up_since: Time) -> Option<Time> {
        self.grace.votes_from(up_since)
    }

    /// What is left of the restart grace of a node that started at `up_since`.
    pub(crate) fn grace_left(&self, up_since: Time, now: Time) -> Duration {
        self.grace.left(up_since, now)
    }

    /// The time, past or future, from which a quorum of connected nodes is out of its grace. Returns the origin if too
    /// few nodes are connected, or if a quorum is exempt from the grace.
    pub(crate) fn quorum_votes_from(&self) -> Time {
        let connected = self.incarnations.iter().flatten();
        let from =
            connected.map(|it| Reverse(self.grace.votes_from(it.up_since).unwrap_or_default()));
        self.quorum.weakest(from).map_or(Time::ORIGIN, |Reverse(from)| from)
    }

    /// The nodes whose votes do not count yet, and for how long.
    pub(crate) fn in_grace(&self, now: Time) -> Vec<(NodeIndex, Duration)> {
        let left = |(index, incarnation): (NodeIndex, &Option<Incarnation>)| {
            let left = self.grace_left(incarnation.as_ref()?.up_since, now);
            (!left.is_zero()).then_some((index, left))
        };
        self.incarnations.iter().enumerate().filter_map(left).collect()
    }
}

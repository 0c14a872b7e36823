//! What is known of a client's servers at a moment: their connections, clocks and starts. Plain data, for the core.

pub(crate) mod grace;

use std::{cmp::Reverse, time::Duration};

use crate::{
    config::Config,
    message::{CallTerms, Incarnation, LEAST_COUNTER},
    quorum::{NodeIndex, PerNode, Quorum},
    servers::grace::Grace,
    time::Time,
};

/// Microseconds after 1970, as counters are: the middle of the year 2041, and a hundred years.
const SURELY_PLAUSIBLE: u64 = 1 << 51;
const CENTURY: u64 = 100 * 366 * 86_400 * 1_000_000;

/// How far apart the clocks of a majority may be for counters to go by them, in microseconds.
const AGREED_CLOCKS: u64 = 10_000_000;

/// The furthest of the `clocks`, in order, that a majority of the nodes agrees on, or else the furthest that can be
/// right. One node's clock alone must not rule for how long the others keep their counters.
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

/// The shortest time that a vote lasts if its waiter did not hear of it.
const SHORTEST_UNHEARD: Duration = Duration::from_millis(20);

/// How far the start of a counter is ahead of the clock, in microseconds: as long as a request may be under way. A
/// counter must start above any that was started meanwhile.
const START_LEAD: u64 = 100_000;

/// How long counters are kept from when they start. One in use starts again after a minute, so it is kept for another
/// minute after its last use at least.
const KEEP: Duration = Duration::from_secs(120);

/// The terms of calls by what is known of the servers; each call has its own deadline and waiter ttl. All commands of
/// one round share one `now`, so that counters which start from it start equal.
pub(crate) fn terms(
    incarnations: impl Iterator<Item = Incarnation>,
    quorum: Quorum,
    config: &Config,
    now: Time,
) -> CallTerms {
    // The same for all nodes: numbers pass from a node in its grace to the others, and must not fall behind when
    // those lose their memory, too.
    let mut extra = 0;
    let mut clocks = PerNode::new();
    for incarnation in incarnations {
        clocks.push(incarnation.node_micros(now));
        extra = extra.max(incarnation.extra(now, config.restart_grace));
    }
    clocks.sort_unstable();
    let clock = agreed_clock(&clocks, quorum);
    // Another client may know of other clocks. No clock that it starts counters from is behind this one.
    let last = clocks.len().saturating_sub(quorum.size());
    let behind = clock.zip(clocks.get(last)).map(|(clock, last)| clock.saturating_sub(*last));
    let grace = i64::try_from(config.restart_grace.as_micros()).unwrap_or(i64::MAX);
    let unheard = config.fifo_retry_delay.saturating_mul(2);
    CallTerms {
        deadline: now,
        waiter_ttl: config.fifo_ephemeral_ttl,
        unheard: unheard.max(SHORTEST_UNHEARD),
        start: clock.map_or(0, |clock| (clock + START_LEAD + extra).max(LEAST_COUNTER)),
        extra,
        at: now,
        lead: grace / 2,
        keep: KEEP.saturating_add(Duration::from_micros(behind.unwrap_or(0) + extra)),
    }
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
    /// Servers that were not reached yet.
    pub(crate) fn new(quorum: Quorum, grace: Duration, cold_start_grace: bool) -> Self {
        let nodes = quorum.nodes();
        let grace = Grace::new(nodes, grace, cold_start_grace);
        Self { quorum, incarnations: vec![None; nodes], last: vec![None; nodes], grace }
    }

    /// The connections to all nodes as they stand now.
    pub(crate) fn see_all(&mut self, incarnations: impl Iterator<Item = Option<Incarnation>>) {
        self.grace.look();
        for (index, incarnation) in incarnations.enumerate() {
            self.see(index, incarnation);
        }
    }

    /// The connection to a node as it stands now, if there is one.
    pub(crate) fn see(&mut self, index: NodeIndex, incarnation: Option<Incarnation>) {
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

    /// Whether a quorum of the nodes tells this client of votes, so that it need not poll for them.
    pub(crate) fn pushes(&self) -> bool {
        let telling = self.incarnations.iter().flatten().filter(|incarnation| incarnation.pushes);
        telling.count() >= self.quorum.size()
    }

    /// Whether a counter can be what an honest node tells: no more than a century ahead of the nodes' clocks,
    /// most of which are right. One that tells of the last numbers there are would use up all counters,
    /// since the highest is written to every node.
    pub(crate) fn is_plausible(&self, counter: u64, now: Time) -> bool {
        if counter < SURELY_PLAUSIBLE {
            return true;
        }
        counter <= self.clock(now).saturating_add(CENTURY)
    }

    /// The clock at `now` that counters go by, in microseconds; 0 if none is known. While no node is connected, it goes
    /// by the last connections: a grant may be taken then (S2).
    fn clock(&self, now: Time) -> u64 {
        let connected = self.incarnations.iter().any(Option::is_some);
        let known = if connected { &self.incarnations } else { &self.last };
        let incarnations = known.iter().flatten();
        let mut clocks: PerNode<u64> =
            incarnations.map(|incarnation| incarnation.node_micros(now)).collect();
        clocks.sort_unstable();
        agreed_clock(&clocks, self.quorum).unwrap_or(0)
    }

    /// The least fencing token that a vote may give of a node that is up since `up_since`: what it forgot was given
    /// before that, by a clock that was ahead by less than half a grace, and by half a grace more at most (S2). A node
    /// that has started together with the others has forgotten nothing.
    pub(crate) fn least_token(&self, up_since: Time) -> u64 {
        let votes_from = self.grace.votes_from(up_since);
        votes_from.map_or(0, |votes_from| self.clock(votes_from))
    }

    /// The moment before which surely nobody counts a vote of this run of a server, if its grace lasts at least
    /// `grace`.
    pub(crate) fn silent_until(&self, incarnation: &Incarnation, grace: Duration) -> Time {
        match self.grace.votes_from(incarnation.up_since) {
            Some(_) => incarnation.up_before.plus(grace),
            None => Time::ORIGIN,
        }
    }

    /// How long the vote of a node that is up since `up_since` still does not count.
    pub(crate) fn grace_left(&self, up_since: Time, now: Time) -> Duration {
        self.grace.left(up_since, now)
    }

    /// When nothing but the grace of some nodes stops to keep a quorum from voting, or since when it has; the origin if
    /// too few nodes are connected, or none is subject to a grace.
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

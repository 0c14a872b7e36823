//! Observes an independent server: reads its keys after each call, and notes what has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use redis::Value;

use super::{
    count::count,
    history::{History, Ms},
};
use crate::{
    proto::resource::Resource,
    testing::{
        network::Network,
        server::{self as fake, Condition, ServerMode},
        store::Store,
    },
    tests::SHARED,
};

/// The data that a node restarts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Memory {
    Empty,
    /// Everything except about the last second.
    LastSecond,
    /// A snapshot of any age.
    Old,
}

pub(super) struct Server {
    network: Network,
    index: usize,
    pub(super) started: Ms,
    /// The time that each command takes, in microseconds.
    pub(super) cost: u64,
    /// The data that it will restart with.
    pub(super) left_behind: Option<(Store, Memory)>,
    /// Its earlier states, oldest first.
    pub(super) snapshots: Vec<Store>,
    pub(super) seen: BTreeMap<usize, Seen>,
    /// The votes that it lost, by resource and call.
    lost: BTreeMap<(usize, u16), u64>,
    /// The calls in the data that it last started with.
    pub(super) restored: BTreeSet<u16>,
    /// For each request, when the last command that ran was sent.
    pub(super) last_run: BTreeMap<Box<str>, Duration>,
    /// When its keys or its clock were last tampered with while it ran.
    pub(super) meddled: Option<Ms>,
}

/// The votes and the queue of one resource on a node.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    /// By call: when the vote expires on the node's clock, and when it was given.
    pub(super) votes: BTreeMap<u16, (u64, Ms)>,
    /// By call: the ticket and the place's expiry.
    pub(super) queued: BTreeMap<u16, (u64, u64)>,
}

impl Server {
    /// Starts a server whose clock is `step` microseconds ahead, and `drift` millionths too fast.
    pub(super) fn new(network: &Network, drift: i64, step: i64) -> Self {
        let fleet = &mut network.state().fleet;
        let index = fleet.add(ServerMode::Standalone);
        (fleet.servers[index].drift, fleet.servers[index].step) = (drift, step);
        fleet.start(index);
        Self {
            network: network.clone(),
            index,
            started: 0,
            cost: 0,
            left_behind: None,
            snapshots: vec![Store::default()],
            seen: BTreeMap::new(),
            lost: BTreeMap::new(),
            restored: BTreeSet::new(),
            last_run: BTreeMap::new(),
            meddled: None,
        }
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&fake::Server) -> T) -> T {
        read(&self.network.state().fleet.servers[self.index])
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut fake::Server) -> T) -> T {
        self.network
            .change(|state| change(&mut state.fleet.servers[self.index]))
    }

    pub(super) fn condition(&self) -> Condition {
        self.read(|server| server.condition)
    }

    /// The server's clock, in microseconds.
    pub(super) fn micros(&self, now: Ms) -> u64 {
        self.read(|server| server.micros(Duration::from_millis(now)))
    }

    pub(super) fn millis(&self, now: Ms) -> u64 {
        self.micros(now) / 1000
    }

    /// Whether `call` has a vote.
    pub(super) fn has_key(&self, resource: usize, call: u16, now: Ms) -> bool {
        self.key_left(resource, call, now)
            .is_some_and(|left| left > 0)
    }

    /// The time left on the vote of `call`.
    pub(super) fn key_left(&self, resource: usize, call: u16, now: Ms) -> Option<Ms> {
        let (until, _) = self.seen.get(&resource)?.votes.get(&call)?;
        Some(until.saturating_sub(self.millis(now)))
    }

    /// The calls that have a vote.
    pub(super) fn holders(&self, resource: usize, now: Ms) -> impl Iterator<Item = u16> {
        let votes = self
            .seen
            .get(&resource)
            .into_iter()
            .flat_map(|seen| &seen.votes);
        votes
            .filter(move |(_, (until, _))| *until > self.millis(now))
            .map(|(call, _)| *call)
    }

    /// When `call` got its vote, which may have expired since.
    pub(super) fn voted_since(&self, resource: usize, call: u16) -> Option<Ms> {
        Some(self.seen.get(&resource)?.votes.get(&call)?.1)
    }

    /// Whether `call` would still have a vote if the node had not lost it.
    pub(super) fn lost_key(&self, resource: usize, call: u16, now: Ms) -> bool {
        let until = self.lost.get(&(resource, call));
        until.is_some_and(|until| *until > self.millis(now))
    }

    /// Records that the node lost a vote of `call` that would have lasted until `until`.
    pub(super) fn loses(&mut self, resource: usize, call: u16, until: u64) {
        let lost = self.lost.entry((resource, call)).or_default();
        *lost = until.max(*lost);
    }

    /// The calls that have a vote or a place here.
    pub(super) fn standing(&self, now: Ms) -> Vec<u16> {
        let millis = self.millis(now);
        let mut calls = BTreeSet::new();
        for (resource, seen) in &self.seen {
            calls.extend(self.holders(*resource, now));
            let live = seen.queued.iter().filter(|(_, (_, end))| *end > millis);
            calls.extend(live.map(|(call, _)| *call));
        }
        calls.into_iter().collect()
    }

    /// The calls that wait here and whose place has not expired.
    pub(super) fn live_waiters(&self, resource: usize, now: Ms) -> impl Iterator<Item = u16> {
        let queued = self
            .seen
            .get(&resource)
            .into_iter()
            .flat_map(|seen| &seen.queued);
        queued
            .filter(move |(_, (_, end))| *end > self.millis(now))
            .map(|(call, _)| *call)
    }

    /// Runs a command that the node's own scripts do not send.
    pub(super) fn command(&self, now: Ms, words: &[&str]) -> Value {
        let millis = self.millis(now) as i64;
        self.change(|server| server.store.command(millis, words))
            .unwrap()
    }

    /// Whether it has a lock key or a queue. Counters and the totals of semaphores block nobody.
    pub(super) fn is_used(&self, now: Ms) -> bool {
        let millis = self.millis(now) as i64;
        self.read(|it| {
            it.store
                .keys(millis)
                .any(|key| !key.contains(':') || key.ends_with(":queue"))
        })
    }

    /// Reads a resource's state directly from the keys, so that a bug in a script cannot hide
    /// itself.
    pub(super) fn see(&self, history: &History, resource: usize, now: Ms) -> Seen {
        let (name, millis) = (format!("r{resource}"), self.millis(now) as i64);
        let is_semaphore = resource >= SEMAPHORES;
        let keys = if is_semaphore {
            Resource::semaphore("", &name)
        } else {
            Resource::lock("", &name)
        };
        let (keys, state) = (keys.unwrap(), self.network.state());
        let store = &state.fleet.servers[self.index].store;
        let [lock, queue, waiters, _] = keys.keys();
        let (owner, waiters) = (
            store.get(millis, lock).unwrap(),
            store.members(millis, waiters).unwrap(),
        );
        let is_shared = is_semaphore || owner == Some(SHARED);
        let shared = waiters
            .iter()
            .filter(|(score, _)| is_shared && -score > millis);
        let owner = owner
            .filter(|_| !is_shared)
            .map(|id| (id, millis + store.ttl(millis, lock)));
        let mut seen = Seen::default();
        for (id, until) in shared.rev().map(|(score, id)| (&**id, -score)).chain(owner) {
            if let Some(call) = history.owner(id, resource) {
                let since = self.voted_since(resource, call).unwrap_or(now);
                seen.votes.insert(call, (until as u64, since));
            }
        }
        if seen.votes.len() > 1 {
            count("shared votes side by side");
        }
        let ends: BTreeMap<&str, i64> = waiters.iter().map(|(end, id)| (&**id, *end)).collect();
        for (ticket, id) in store.members(millis, queue).unwrap() {
            let end = ends.get(&**id).map_or(0, |end| (*end).max(0));
            seen.queued.extend(
                history
                    .owner(id, resource)
                    .map(|call| (call, (*ticket as u64, end as u64))),
            );
        }
        seen
    }
}

/// The resources from this one on are semaphores.
pub(super) const SEMAPHORES: usize = 100_000;

/// The index of a resource, from its name or its first key. The names are `r0`, `r1`, …
pub(super) fn place_of(name: &str) -> usize {
    name[1..].split(':').next().unwrap().parse().unwrap()
}

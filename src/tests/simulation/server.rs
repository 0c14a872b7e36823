//! An independent server, and what the simulation has last read in its keys.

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

/// The resources from this one on are semaphores.
pub(super) const SEMAPHORES: usize = 100_000;

/// The name of the resource with this index: `r0`, `r1`, …
pub(super) fn resource_name(resource: usize) -> String {
    format!("r{resource}")
}

/// The index of a resource, from its name or its first key.
pub(super) fn resource_index(key: &str) -> usize {
    let name = key.split(':').next().unwrap();
    name.strip_prefix('r').unwrap().parse().unwrap()
}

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
    /// When it last restarted; zero if it never has.
    pub(super) started: Ms,
    /// The time that each command takes.
    pub(super) micros_per_command: u64,
    /// When its keys or its clock were last tampered with while it ran.
    pub(super) meddled_at: Option<Ms>,

    /// Its earlier states, oldest first.
    pub(super) snapshots: Vec<Store>,
    /// While it is down, the data that it will restart with.
    pub(super) on_disk: Option<(Store, Memory)>,
    /// The calls in the data that it last started with.
    pub(super) restored: BTreeSet<u16>,

    /// By resource: its state after the last command.
    pub(super) seen: BTreeMap<usize, Seen>,
    /// By resource and call: when each vote that it lost would have expired.
    lost_votes: BTreeMap<(usize, u16), u64>,
    /// By holder id: when the last command that ran was sent.
    pub(super) last_run: BTreeMap<Box<str>, Duration>,
}

/// The votes and the places of one resource on a node, by call. Some may have expired.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub(super) votes: BTreeMap<u16, Vote>,
    pub(super) places: BTreeMap<u16, Place>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Vote {
    /// In milliseconds on the node's clock.
    pub(super) expiry: u64,
    given_at: Ms,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    /// In milliseconds on the node's clock.
    pub(super) expiry: u64,
    pub(super) ticket: u64,
}

impl Seen {
    /// Whether `call` has a vote or a place.
    pub(super) fn contains(&self, call: u16) -> bool {
        self.votes.contains_key(&call) || self.places.contains_key(&call)
    }
}

impl Server {
    /// Starts a server whose clock is `step` microseconds ahead, and `drift` millionths too fast.
    pub(super) fn new(network: &Network, drift: i64, step: i64) -> Self {
        let fleet = &mut network.state().fleet;
        let index = fleet.add(ServerMode::Standalone);
        fleet.servers[index].drift = drift;
        fleet.servers[index].step = step;
        fleet.start(index);

        Self {
            network: network.clone(),
            index,
            started: 0,
            micros_per_command: 0,
            meddled_at: None,
            snapshots: vec![Store::default()],
            on_disk: None,
            restored: BTreeSet::new(),
            seen: BTreeMap::new(),
            lost_votes: BTreeMap::new(),
            last_run: BTreeMap::new(),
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

    /// The server's clock, in milliseconds.
    pub(super) fn millis(&self, now: Ms) -> u64 {
        self.micros(now) / 1000
    }

    fn vote(&self, resource: usize, call: u16) -> Option<&Vote> {
        self.seen.get(&resource)?.votes.get(&call)
    }

    /// Whether `call` has a vote.
    pub(super) fn has_key(&self, resource: usize, call: u16, now: Ms) -> bool {
        self.key_left(resource, call, now)
            .is_some_and(|left| left > 0)
    }

    /// The time left on the vote of `call`.
    pub(super) fn key_left(&self, resource: usize, call: u16, now: Ms) -> Option<Ms> {
        let vote = self.vote(resource, call)?;
        Some(vote.expiry.saturating_sub(self.millis(now)))
    }

    /// When `call` got its vote, which may have expired since.
    pub(super) fn voted_since(&self, resource: usize, call: u16) -> Option<Ms> {
        Some(self.vote(resource, call)?.given_at)
    }

    /// The calls whose votes have not expired.
    pub(super) fn holders(&self, resource: usize, now: Ms) -> impl Iterator<Item = u16> {
        let clock = self.millis(now);
        let seen = self.seen.get(&resource).into_iter();
        seen.flat_map(|seen| &seen.votes)
            .filter(move |(_, vote)| vote.expiry > clock)
            .map(|(call, _)| *call)
    }

    /// The calls whose places have not expired.
    pub(super) fn waiters(&self, resource: usize, now: Ms) -> impl Iterator<Item = u16> {
        let clock = self.millis(now);
        let seen = self.seen.get(&resource).into_iter();
        seen.flat_map(|seen| &seen.places)
            .filter(move |(_, place)| place.expiry > clock)
            .map(|(call, _)| *call)
    }

    /// The holders and the waiters of all resources.
    pub(super) fn calls(&self, now: Ms) -> BTreeSet<u16> {
        let mut calls = BTreeSet::new();
        for &resource in self.seen.keys() {
            calls.extend(self.holders(resource, now));
            calls.extend(self.waiters(resource, now));
        }
        calls
    }

    /// Whether `call` would still have a vote if the node had not lost it.
    pub(super) fn has_lost_key(&self, resource: usize, call: u16, now: Ms) -> bool {
        let expiry = self.lost_votes.get(&(resource, call));
        expiry.is_some_and(|expiry| *expiry > self.millis(now))
    }

    /// Records that the node lost a vote of `call` that would have lasted until `expiry`.
    pub(super) fn note_lost_vote(&mut self, resource: usize, call: u16, expiry: u64) {
        let latest = self.lost_votes.entry((resource, call)).or_default();
        *latest = expiry.max(*latest);
    }

    /// Runs a command that the node's own scripts do not send.
    pub(super) fn command(&self, now: Ms, words: &[&str]) -> Value {
        let clock = self.millis(now) as i64;
        self.change(|server| server.store.command(clock, words))
            .unwrap()
    }

    /// Whether it has a lock key or a queue. Counters and the totals of semaphores block nobody.
    pub(super) fn is_used(&self, now: Ms) -> bool {
        let clock = self.millis(now) as i64;
        self.read(|server| {
            let mut keys = server.store.keys(clock);
            keys.any(|key| !key.contains(':') || key.ends_with(":queue"))
        })
    }

    /// Reads a resource's state directly from the keys, so that a bug in a script cannot hide
    /// itself.
    pub(super) fn read_keys(&self, history: &History, resource: usize, now: Ms) -> Seen {
        let keys = keys_of(resource);
        let clock = self.millis(now) as i64;
        let mut seen = Seen::default();

        self.read(|server| {
            for (id, expiry) in stored_votes(&server.store, &keys, clock) {
                if let Some(call) = history.owner(id, resource) {
                    let given_at = self.voted_since(resource, call).unwrap_or(now);
                    seen.votes.insert(call, Vote { expiry, given_at });
                }
            }
            for (id, place) in stored_places(&server.store, &keys, clock) {
                if let Some(call) = history.owner(id, resource) {
                    seen.places.insert(call, place);
                }
            }
        });

        if seen.votes.len() > 1 {
            count("shared votes side by side");
        }
        seen
    }
}

fn keys_of(resource: usize) -> Resource {
    let name = resource_name(resource);
    if resource >= SEMAPHORES {
        Resource::semaphore("", &name).unwrap()
    } else {
        Resource::lock("", &name).unwrap()
    }
}

/// The holder id and the expiry of each vote that has not expired by `clock`.
fn stored_votes<'a>(store: &'a Store, resource: &Resource, clock: i64) -> Vec<(&'a str, u64)> {
    let [lock_key, _, waiters_key, _] = resource.keys();
    let owner = store.get(clock, lock_key).unwrap();

    let mut votes = Vec::new();
    if resource.is_semaphore() || owner == Some(SHARED) {
        // Shared votes are listed among the waiters, with their expiry as a negative score.
        for (score, id) in store.members(clock, waiters_key).unwrap().iter().rev() {
            let expiry = -score;
            if expiry > clock {
                votes.push((&**id, expiry as u64));
            }
        }
    } else if let Some(id) = owner {
        let expiry = clock + store.ttl(clock, lock_key);
        votes.push((id, expiry as u64));
    }
    votes
}

/// The holder id and the place of each waiter in the queue.
fn stored_places<'a>(store: &'a Store, resource: &Resource, clock: i64) -> Vec<(&'a str, Place)> {
    let [_, queue_key, waiters_key, _] = resource.keys();
    let waiters = store.members(clock, waiters_key).unwrap();
    let scores: BTreeMap<&str, i64> = waiters.iter().map(|(score, id)| (&**id, *score)).collect();

    let mut places = Vec::new();
    for (ticket, id) in store.members(clock, queue_key).unwrap() {
        // A place counts as long expired if it has no score, or the negative score of a vote.
        let score = scores.get(&**id).copied().unwrap_or(0);
        let place = Place {
            expiry: score.max(0) as u64,
            ticket: *ticket as u64,
        };
        places.push((&**id, place));
    }
    places
}

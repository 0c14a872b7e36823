//! A simulated node: a memory node's store and the real scripts under a clock of its own, and what can befall it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use redis::{Cmd, Value};

use super::{
    chaos::Memory,
    count::{count, count_reply},
    history::{History, Ms, Out, What},
    world::World,
};
use crate::{
    node::wire::{self, Invocation, Script},
    proto::resource::Resource,
    testing::{lua, store::Store},
    tests::SHARED,
};

/// The nodes' clocks at the start of a run, in milliseconds.
const EPOCH: i64 = 1_800_000_000_000;

static STEPS: LazyLock<bool> = LazyLock::new(|| std::env::var("STEPS").is_ok());

/// What the validators need to know of one command in a call.
struct Asked<'a> {
    key: &'a str,
    name: &'a str,
    id: &'a str,
    /// Whether the request has no number yet.
    is_first: bool,
}

/// The commands of a call, as `scripts/batch.lua` reads them. The other scripts have none.
fn commands<'a>(invocation: &Invocation, call: &'a Cmd) -> Vec<Asked<'a>> {
    if invocation.script != Script::Batch {
        return Vec::new();
    }
    let words =
        wire::words(call).into_iter().skip(2).map(|word| std::str::from_utf8(word).unwrap());
    let words: Vec<&str> = words.collect();
    let (keys, args) = words[1..].split_at(words[0].parse().unwrap());
    let each = keys.chunks(4).zip(args[1..].chunks(8));
    each.map(|(keys, args)| Asked {
        key: keys[0],
        name: args[0],
        id: args[1],
        is_first: args[2].is_empty(),
    })
    .collect()
}

/// How many commands a call carries.
pub(super) fn size(invocation: &Invocation) -> u64 {
    commands(invocation, &invocation.encode("", None)).len().max(1) as u64
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Running,
    Hung,
    Down,
}

/// A client that listens, on a connection.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) channel: Arc<str>,
    pub(super) client: usize,
    pub(super) epoch: u64,
}

pub(super) struct Server {
    pub(super) store: Store,
    pub(super) condition: Condition,
    /// Rises with every start.
    pub(super) run: u64,
    pub(super) started: Ms,
    /// The node's clock at its start, in whole seconds.
    started_at: u64,
    /// How much faster than the clients' the node's clock runs, in millionths.
    rate: i64,
    /// How far it is ahead, in microseconds.
    pub(super) ahead: i64,
    /// What a request costs it, in microseconds: it carries them out one after the other.
    pub(super) cost: u64,
    /// When it is done with those that it has, in microseconds.
    pub(super) busy_until: u64,
    pub(super) backlog: Vec<super::world::Action>,
    pub(super) listeners: Vec<Listener>,
    /// What it will know when it comes back.
    pub(super) left_behind: Option<(Store, Memory)>,
    /// What it knew before, the latest last.
    pub(super) snapshots: Vec<Store>,
    seen: BTreeMap<usize, Seen>,
    /// The keys that it had and forgot, by resource and call.
    lost: BTreeMap<(usize, u16), u64>,
    /// What stood in the memory that it last started with.
    pub(super) restored: BTreeSet<u16>,
    /// For each request, the number of the last message that ran.
    last_run: BTreeMap<Box<str>, u64>,
    /// When something was done to its keys or its clock while it ran.
    pub(super) meddled: Option<Ms>,
}

/// What stands on a node for one resource.
#[derive(Clone, Debug, Default)]
struct Seen {
    /// Who has a vote, until when by the node's clock, and since when.
    votes: BTreeMap<u16, (u64, Ms)>,
    /// Number and end of the waiter ttl.
    line: BTreeMap<u16, (u64, u64)>,
}

impl Server {
    pub(super) fn new(node: usize, rate: i64, ahead: i64) -> Self {
        let mut server = Self {
            store: Store::default(),
            condition: Condition::Running,
            run: (node as u64) << 32 | 1,
            started: 0,
            started_at: 0,
            rate,
            ahead,
            cost: 0,
            busy_until: 0,
            backlog: Vec::new(),
            listeners: Vec::new(),
            left_behind: None,
            snapshots: vec![Store::default()],
            seen: BTreeMap::new(),
            lost: BTreeMap::new(),
            restored: BTreeSet::new(),
            last_run: BTreeMap::new(),
            meddled: None,
        };
        server.started_at = server.millis(0) / 1000;
        server
    }

    /// The node's clock, in microseconds.
    pub(super) fn micros(&self, now: Ms) -> u64 {
        let passed = now as i64 * 1000;
        let drifted = passed / 1_000_000 * self.rate + passed % 1_000_000 * self.rate / 1_000_000;
        (EPOCH * 1000 + passed + drifted + self.ahead) as u64
    }

    pub(super) fn millis(&self, now: Ms) -> u64 {
        self.micros(now) / 1000
    }

    /// What `INFO` says: whole seconds of its own clock.
    pub(super) fn uptime(&self, now: Ms) -> u64 {
        (self.millis(now) / 1000).saturating_sub(self.started_at)
    }

    /// Starts it again, with `store` as its memory.
    pub(super) fn start(&mut self, store: Store, now: Ms) {
        self.store = store;
        self.condition = Condition::Running;
        self.run += 1;
        self.started = now;
        self.started_at = self.millis(now) / 1000;
        self.backlog.clear();
        self.listeners.clear();
    }

    /// Whether that call has a vote.
    pub(super) fn has_key(&self, resource: usize, call: u16, now: Ms) -> bool {
        self.key_left(resource, call, now).is_some_and(|left| left > 0)
    }

    /// How long it still has it.
    pub(super) fn key_left(&self, resource: usize, call: u16, now: Ms) -> Option<Ms> {
        let (until, _) = self.seen.get(&resource)?.votes.get(&call)?;
        Some(until.saturating_sub(self.millis(now)))
    }

    /// The calls that have a vote.
    pub(super) fn holders(&self, resource: usize, now: Ms) -> impl Iterator<Item = u16> {
        let votes = self.seen.get(&resource).into_iter().flat_map(|seen| &seen.votes);
        votes.filter(move |(_, (until, _))| *until > self.millis(now)).map(|(call, _)| *call)
    }

    /// Since when that call has its vote, or had it when it ran out.
    pub(super) fn voted_since(&self, resource: usize, call: u16) -> Option<Ms> {
        Some(self.seen.get(&resource)?.votes.get(&call)?.1)
    }

    /// Whether it would have, and the node forgot it.
    pub(super) fn lost_key(&self, resource: usize, call: u16, now: Ms) -> bool {
        let until = self.lost.get(&(resource, call));
        until.is_some_and(|until| *until > self.millis(now))
    }

    /// Forgot that `call` has the key until then.
    fn loses(&mut self, resource: usize, call: u16, until: u64) {
        let lost = self.lost.entry((resource, call)).or_default();
        *lost = until.max(*lost);
    }

    /// The calls that stand here in any way.
    pub(super) fn standing(&self, now: Ms) -> Vec<u16> {
        let millis = self.millis(now);
        let mut calls = BTreeSet::new();
        for (resource, seen) in &self.seen {
            calls.extend(self.holders(*resource, now));
            let live = seen.line.iter().filter(|(_, (_, end))| *end > millis);
            calls.extend(live.map(|(call, _)| *call));
        }
        calls.into_iter().collect()
    }

    /// The calls that wait here and whose place has not ended.
    fn live_waiters(&self, resource: usize, now: Ms) -> impl Iterator<Item = u16> {
        let line = self.seen.get(&resource).into_iter().flat_map(|seen| &seen.line);
        line.filter(move |(_, (_, end))| *end > self.millis(now)).map(|(call, _)| *call)
    }

    /// Runs a command that the node's own scripts do not send.
    pub(super) fn command(&mut self, now: Ms, words: &[&str]) -> Value {
        self.store.command(self.millis(now) as i64, words).unwrap()
    }

    /// Whether it has a lock key or a line. Counters and the totals of semaphores block nobody.
    pub(super) fn is_used(&self, now: Ms) -> bool {
        let mut keys = self.store.keys(self.millis(now) as i64);
        keys.any(|key| !key.contains(':') || key.ends_with(":queue"))
    }

    /// What stands on the node for a resource. This reads the keys, so that no bug in a script can hide itself.
    fn see(&self, history: &History, resource: usize, now: Ms) -> Seen {
        let (name, millis) = (format!("r{resource}"), self.millis(now) as i64);
        let is_semaphore = resource >= SEMAPHORES;
        let keys =
            if is_semaphore { Resource::semaphore("", &name) } else { Resource::lock("", &name) };
        let (keys, store) = (keys.unwrap(), &self.store);
        let [lock, queue, waiters, _] = keys.keys();
        let (owner, waiters) =
            (store.get(millis, lock).unwrap(), store.members(millis, waiters).unwrap());
        let is_shared = is_semaphore || owner == Some(SHARED);
        let shared = waiters.iter().filter(|(score, _)| is_shared && -score > millis);
        let owner = owner.filter(|_| !is_shared).map(|id| (id, millis + store.ttl(millis, lock)));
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
        for (number, id) in store.members(millis, queue).unwrap() {
            let end = ends.get(&**id).map_or(0, |end| (*end).max(0));
            seen.line.extend(
                history.owner(id, resource).map(|call| (call, (*number as u64, end as u64))),
            );
        }
        seen
    }
}

/// The resources from this one on are semaphores.
pub(super) const SEMAPHORES: usize = 100_000;

/// The place of a resource, from its name or its first key: they are called `r0`, `r1`, …
pub(super) fn place_of(name: &str) -> usize {
    name[1..].split(':').next().unwrap().parse().unwrap()
}

impl World {
    /// Has a node run the message `number`, notes what that has done, and returns the reply.
    pub(super) fn carry_out(&mut self, node: usize, number: u64, invocation: &Invocation) -> Value {
        let now = self.now();
        let server = &mut self.servers[node];
        let (micros, listeners) = (server.micros(now), &server.listeners);
        let subscribers =
            |channel: &str| listeners.iter().filter(|it| *it.channel == *channel).count();
        let (reply, messages) = lua::run(invocation, &mut server.store, micros, subscribers);
        let mut told = Vec::new();
        for message in messages {
            let push = || wire::push(&message.payload).expect("a message of the right shape");
            let hearing = listeners.iter().filter(|it| *it.channel == *message.channel);
            told.extend(hearing.map(|it| (it.client, it.epoch, push())));
        }
        for (client, epoch, push) in told {
            self.push(client, node, epoch, push);
        }
        let (_, answers) = wire::envelope(reply.clone()).expect("a reply of the right shape");
        match answers.len() {
            0 => count("late request refused"),
            1 => {}
            _ => count("batch of several"),
        }
        let call = invocation.encode("", None);
        let (asked, replies) = (commands(invocation, &call), wire::replies(&answers));
        // By resource: the calls that have asked, and whether each is a newcomer.
        let mut callers: BTreeMap<usize, BTreeMap<u16, bool>> = BTreeMap::new();
        for (Asked { key, name, id, is_first }, reply) in asked.into_iter().zip(replies) {
            let resource = place_of(key);
            let call = self.history.owner(id, resource).unwrap_or(0);
            if *STEPS {
                println!(
                    "{now:>6} ms node {node}, call {call} ({}): {name} -> {reply:?}",
                    &id[..4]
                );
            }
            count_reply(name, &reply.expect("a command that does not fail"));
            if self.servers[node].last_run.insert(id.into(), number) > Some(number) {
                self.broken(
                    "S4",
                    &[call],
                    format!("a command ran on node {node} after a later one (R1)"),
                );
            }
            callers.entry(resource).or_default().insert(call, is_first && name != "release");
        }
        for (resource, callers) in callers {
            self.watch(node, resource, &callers);
        }
        reply
    }

    /// Notes what `callers` have done to a resource, and whether a newcomer got a vote past a live waiter.
    fn watch(&mut self, node: usize, resource: usize, callers: &BTreeMap<u16, bool>) {
        let (server, now) = (&self.servers[node], self.now());
        let before: Vec<u16> = server.live_waiters(resource, now).collect();
        let is_new = |call: &u16| {
            callers[call] && !before.contains(call) && !server.has_key(resource, *call, now)
        };
        let newcomers: Vec<u16> = callers.keys().copied().filter(is_new).collect();
        self.look(node, resource, &callers.keys().copied().collect::<Vec<_>>());
        for call in newcomers {
            let server = &self.servers[node];
            let waited = |other: &u16| before.contains(other) && !callers.contains_key(other);
            let past = server.live_waiters(resource, now).find(waited);
            if let Some(past) = past.filter(|_| server.has_key(resource, call, now)) {
                self.broken(
                    "F4",
                    &[call, past],
                    format!("node {node} voted for the newcomer {call} past {past}"),
                );
            }
        }
    }

    /// Notes what has changed on a node for a resource. `callers` have done it; nobody, if the node forgot.
    pub(super) fn look(&mut self, node: usize, resource: usize, callers: &[u16]) {
        let (now, by) = (self.now(), callers.first().copied());
        let server = &mut self.servers[node];
        let (millis, new) = (server.millis(now), server.see(&self.history, resource, now));
        let old = server.seen.insert(resource, new.clone()).unwrap_or_default();
        let up_since = server.started;
        let mut notes = Vec::new();
        let stands = |call: u16| new.votes.contains_key(&call) || new.line.contains_key(&call);
        let harmed = |by, whom, how: &str| {
            What::Broken(
                "S4",
                vec![by, whom],
                format!("call {by} harmed {whom} on node {node}: {how}"),
            )
        };
        let mut gone = |server: &mut Server, call: u16, until: u64, vote: bool| {
            let why = match by {
                None => {
                    if vote {
                        server.loses(resource, call, until);
                    }
                    Some(Out::Forgot)
                }
                _ if callers.contains(&call) => Some(Out::Own),
                _ if until <= millis => {
                    Some(Out::Expired { vote, ago: millis - until, healthy: 0 })
                }
                // An odd stamp says that the client listens.
                _ if !vote
                    && until % 2 == 1
                    && !server
                        .listeners
                        .iter()
                        .any(|it| it.client == self.history.call(call).client) =>
                {
                    count("waiter removed for not listening");
                    Some(Out::Unheard)
                }
                Some(by) => {
                    let how = if vote { "took its vote" } else { "threw it out of the line" };
                    notes.push(harmed(by, call, how));
                    None
                }
            };
            notes.extend(why.map(|why| What::Out { call, node, why }));
        };
        for (&call, &(until, _)) in old.votes.iter().filter(|(it, _)| !new.votes.contains_key(it)) {
            if !stands(call) {
                gone(server, call, until, true);
            } else if by.is_none() {
                server.loses(resource, call, until);
            }
        }
        for (call, (_, end)) in &old.line {
            if !stands(*call) && !old.votes.contains_key(call) {
                gone(server, *call, *end, false);
            }
        }
        for (&call, &(until, _)) in &new.votes {
            let before = old.votes.get(&call).map(|(until, _)| *until);
            let ttl = self.history.calls[usize::from(call)].longest;
            let left = until.saturating_sub(millis);
            let grown = by.is_some() && before.is_none_or(|before| before < until);
            // Rounded up on the way, and by the node.
            if grown && left > ttl + 2 && call != 0 {
                let what = format!("node {node} gave a vote of {left} ms, for a ttl of {ttl}");
                notes.push(What::Broken("L2", vec![call], what));
            }
            let same = before.filter(|until| *until > millis);
            if same.is_none() {
                notes.push(What::Votes { call, node, up_since });
            }
            if let Some(ended) = same
                && until < ended
            {
                match by {
                    None => server.loses(resource, call, ended),
                    Some(by) if !callers.contains(&call) => {
                        let how = "shortened its lease";
                        notes.push(harmed(by, call, how));
                    }
                    Some(_) => {}
                }
            }
        }
        for (call, (number, _)) in &new.line {
            if old.line.get(call).is_none_or(|(before, _)| before != number) {
                notes.push(What::Lines { call: *call, node, number: *number });
            }
        }
        // It ran out before it was given again.
        let expired = old.votes.iter().filter(|(_, (until, _))| *until <= millis);
        for (&call, &(until, _)) in expired.filter(|(call, _)| stands(**call)) {
            let why = Out::Expired { vote: true, ago: millis - until, healthy: 0 };
            notes.insert(0, What::Out { call, node, why });
        }
        // So did a place, whose owner has come back. The waiters behind it may have passed in between.
        let expired = old.line.iter().filter(|(_, (_, until))| *until <= millis);
        for (&call, &(_, until)) in expired {
            if let Some(&(number, _)) =
                new.line.get(&call).filter(|(_, now_until)| *now_until > until)
            {
                let why = Out::Expired { vote: false, ago: millis - until, healthy: 0 };
                notes.insert(0, What::Out { call, node, why });
                notes.push(What::Lines { call, node, number });
            }
        }
        for mut note in notes {
            if let What::Out { call, why: Out::Expired { healthy, .. }, .. } = &mut note {
                *healthy = self.healthy_for(self.history.call(*call).client, node);
            }
            self.note(note);
        }
    }

    /// Notes what a node knows after it started again or was flushed.
    pub(super) fn look_at_all(&mut self, node: usize) {
        let resources: Vec<usize> = self.servers[node].seen.keys().copied().collect();
        for resource in resources {
            self.look(node, resource, &[]);
        }
    }
}

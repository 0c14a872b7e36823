//! A simulated node: a memory node's store and the real scripts under a clock of its own, and what can befall it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use redis::Value;

use super::{
    chance::call_of,
    chaos::Memory,
    count::count,
    history::{Ms, Out, What},
    world::World,
};
use crate::{
    message::{CallParams, Command, Enqueue, Enqueued, Extend, Incarnation, Release, Reply},
    node::{
        EventSender,
        encode::Invocation,
        memory::{locks_in_use, lua, store::Store},
        reply,
    },
    resource::Resource,
    runtime::clock::MEMORY_EPOCH_MILLIS,
    tests::SHARED,
    time::Time,
};

/// What is asked of a node.
#[derive(Clone, Debug)]
pub(super) enum Ask {
    Batch(Vec<Command>, CallParams),
    Query(Invocation),
}

impl Ask {
    /// How many requests it carries.
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Batch(batch, _) => batch.len() as u64,
            Self::Query(_) => 1,
        }
    }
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
    pub(super) events: EventSender,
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
    /// The calls that were released for good.
    released: BTreeSet<u16>,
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
            released: BTreeSet::new(),
            meddled: None,
        };
        server.started_at = server.millis(0) / 1000;
        server
    }

    /// The node's clock, in microseconds.
    pub(super) fn micros(&self, now: Ms) -> u64 {
        let passed = now as i64 * 1000;
        let drifted = passed / 1_000_000 * self.rate + passed % 1_000_000 * self.rate / 1_000_000;
        (MEMORY_EPOCH_MILLIS as i64 * 1000 + passed + drifted + self.ahead) as u64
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
    pub(super) fn standing(&mut self, now: Ms) -> Vec<u16> {
        let millis = self.millis(now);
        let mut calls = BTreeSet::new();
        for (resource, seen) in &self.seen {
            calls.extend(self.holders(*resource, now));
            let live = seen.line.iter().filter(|(_, (_, end))| *end > millis);
            calls.extend(live.map(|(call, _)| *call));
        }
        calls.into_iter().collect()
    }

    /// The calls that wait here and whose waiter ttl has not ended.
    fn live_waiters(&self, resource: usize, now: u64) -> impl Iterator<Item = u16> {
        let line = self.seen.get(&resource).into_iter().flat_map(|seen| &seen.line);
        line.filter(move |(_, (_, end))| *end > now).map(|(call, _)| *call)
    }

    /// Runs a command that the node's own scripts do not send.
    pub(super) fn command(&mut self, now: Ms, words: &[&str]) -> Value {
        self.store.command(self.millis(now) as i64, words).unwrap()
    }

    /// The resources that are locked or waited for.
    pub(super) fn used(&self, now: Ms) -> Vec<String> {
        locks_in_use(&self.store, self.millis(now) as i64)
    }

    /// The node as a client knows it: uptime counts whole seconds, and one is taken off.
    fn incarnation(&self, now: Ms) -> Incarnation {
        Incarnation {
            epoch: 1,
            run: self.run,
            up_since: Time::ORIGIN.plus(Duration::from_millis(self.started + 1000)),
            earliest_start: Time::ORIGIN,
            clock_offset: self.micros(now) as i64 - now as i64 * 1000,
            clock_uncertainty: Duration::ZERO,
            pushes: true,
        }
    }

    /// What stands on the node for a resource. This reads the keys, so that no bug in a script can hide itself.
    fn see(&self, key: &str, resource: usize, now: Ms) -> Seen {
        let (keys, millis) = (Resource::new("", key).unwrap(), self.millis(now) as i64);
        let ([lock, queue, waiters, _], store) = (keys.keys(), &self.store);
        let (holder, waiters) =
            (store.get(millis, lock).unwrap(), store.members(millis, waiters).unwrap());
        let key_ends = millis + store.ttl(millis, lock);
        let readers = waiters.iter().filter(|(score, _)| holder == Some(SHARED) && -score > millis);
        let readers: Vec<_> = readers.map(|(score, id)| (&**id, -score)).collect();
        if readers.len() > 1 {
            count("readers side by side");
        }
        let mut seen = Seen::default();
        for (id, until) in holder.map(|id| (id, key_ends)).into_iter().chain(readers) {
            if let Some(call) = call_of(id) {
                let since = self.voted_since(resource, call).unwrap_or(now);
                seen.votes.insert(call, (until as u64, since));
            }
        }
        let ends: BTreeMap<&str, i64> = waiters.iter().map(|(end, id)| (&**id, *end)).collect();
        for (number, id) in store.members(millis, queue).unwrap() {
            let end = ends.get(&**id).map_or(0, |end| (*end).max(0));
            seen.line.extend(call_of(id).map(|call| (call, (*number as u64, end as u64))));
        }
        seen
    }
}

/// The place of a resource: they are called `r0`, `r1`, …
pub(super) fn place_of(resource: &Resource) -> usize {
    resource.name()[1..].parse().unwrap_or(usize::MAX)
}

impl World {
    /// Has a node carry out what it was asked, and returns the reply. `deadline` is in the node's clock.
    ///
    /// Each command of a batch gets a call of its own, so that what follows for others can be put down to it.
    pub(super) fn carry_out(&mut self, node: usize, ask: &Ask, deadline: u64) -> Value {
        let now = self.now();
        let (batch, params) = match ask {
            Ask::Batch(batch, params) => (batch, params),
            Ask::Query(query) => {
                let server = &mut self.servers[node];
                let micros = server.micros(now);
                return lua::run(query, &mut server.store, micros, |_| 0).0;
            }
        };
        let mut reply = vec![Value::Int(self.servers[node].millis(now) as i64)];
        for command in batch {
            let Some(answer) = self.watch(node, command, params, deadline) else {
                count("late request refused");
                return Value::Array(reply);
            };
            reply.push(answer);
        }
        if matches!(batch[..], [Command::Enqueue(_), _, ..]) {
            count("batch of several");
        }
        Value::Array(reply)
    }

    /// Runs one command, and notes what it has done. `None` if the script finds it late.
    fn watch(
        &mut self,
        node: usize,
        command: &Command,
        params: &CallParams,
        deadline: u64,
    ) -> Option<Value> {
        let (Command::Enqueue(Enqueue { id, .. })
        | Command::Extend(Extend { id, .. })
        | Command::Release(Release { id, .. })) = command;
        let (who, resource) = (call_of(id.text()).unwrap_or(0), place_of(command.resource()));
        let (server, now) = (&self.servers[node], self.now());
        // Readers may be admitted together.
        let excludes = |other: &u16| *other != who && self.history.readers([who, *other]) < 2;
        let past = server.live_waiters(resource, server.millis(now)).find(excludes);
        let stands = |seen: &Seen| seen.line.contains_key(&who) || seen.votes.contains_key(&who);
        let (in_line, had_key) =
            (server.seen.get(&resource).is_some_and(stands), server.has_key(resource, who, now));

        let answer = self.apply(node, command, who, params, deadline)?;
        match (command, reply::replies(std::slice::from_ref(&answer)).remove(0)) {
            (Command::Enqueue(one), Ok(Reply::Enqueued(standing))) => {
                if let (None, false, Some(past), Enqueued::Voted { .. }) =
                    (one.number, in_line, past, standing)
                {
                    self.note(What::Barged { call: who, node, past });
                }
                self.count_standing(one, &standing);
            }
            (Command::Extend(one), Ok(Reply::Extended(extended))) => {
                self.count_extended(one, had_key, extended)
            }
            (Command::Release(one), Ok(Reply::Released(_))) => {
                if one.is_final && !self.servers[node].released.insert(who) {
                    count("release repeated");
                }
            }
            _ => panic!("the script answered {command:?} with {answer:?}"),
        }
        Some(answer)
    }

    fn apply(
        &mut self,
        node: usize,
        command: &Command,
        who: u16,
        params: &CallParams,
        deadline: u64,
    ) -> Option<Value> {
        let now = self.now();
        let server = &mut self.servers[node];
        let batch = std::slice::from_ref(command);
        let invocation = Invocation::batch(batch, params, &server.incarnation(now), deadline);
        let (micros, listeners) = (server.micros(now), &server.listeners);
        let subscribers =
            |channel: &str| listeners.iter().filter(|it| *it.channel == *channel).count();
        let (answer, messages) = lua::run(&invocation, &mut server.store, micros, subscribers);
        let answer = reply::envelope(answer).expect("a reply of the right shape").1.pop()?;
        let mut told = Vec::new();
        for message in messages {
            let event = reply::push(&message.payload).expect("a message of the right shape");
            let hearing = listeners.iter().filter(|it| *it.channel == *message.channel);
            told.extend(hearing.map(|it| (it.client, it.epoch, it.events.clone(), event.clone())));
        }
        let resource = command.resource();
        // A semaphore is judged by its permits alone.
        if !resource.name().contains(":redlock-fifo:") {
            self.look(node, Some(resource.lock_key()), place_of(resource), Some(who));
        }
        for (client, epoch, events, event) in told {
            self.push(client, node, epoch, &events, event);
        }
        Some(answer)
    }

    /// Notes what has changed on a node for a resource, and whose doing it was; nobody's if it forgot.
    pub(super) fn look(
        &mut self,
        node: usize,
        key: Option<&str>,
        resource: usize,
        by: Option<u16>,
    ) {
        let now = self.now();
        let server = &mut self.servers[node];
        let key = key.map_or_else(|| format!("r{resource}"), str::to_owned);
        let (millis, new) = (server.millis(now), server.see(&key, resource, now));
        let old = server.seen.insert(resource, new.clone()).unwrap_or_default();
        let up_since = server.started;
        let mut notes = Vec::new();
        let stands = |call: u16| new.votes.contains_key(&call) || new.line.contains_key(&call);
        let mut gone = |server: &mut Server, call: u16, until: u64, vote: bool| {
            let why = match by {
                None => {
                    if vote {
                        server.loses(resource, call, until);
                    }
                    Some(Out::Forgot)
                }
                Some(by) if by == call => Some(Out::Own),
                _ if until <= millis => {
                    Some(Out::Expired { vote, ago: millis - until, healthy: 0 })
                }
                Some(by) => {
                    let how = if vote { "took its vote" } else { "threw it out of the line" };
                    notes.push(What::Harmed { call: by, node, whom: call, how });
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
                notes.push(What::LongVote { call, node, left, ttl });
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
                    Some(by) if by != call => {
                        let how = "shortened its lease";
                        notes.push(What::Harmed { call: by, node, whom: call, how });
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
            self.look(node, None, resource, None);
        }
    }
}

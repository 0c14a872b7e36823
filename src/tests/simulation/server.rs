//! A simulated node: the memory nodes' table under a clock of its own, and what can befall it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    chance::call_of,
    chaos::Memory,
    count::count,
    history::{Ms, Out, What},
    world::World,
};
use crate::{
    message::{
        self, CallParams, Command, Enqueue, Enqueued, Extend, Extended, Incarnation, Release,
        Released, Report,
    },
    node::{
        EventSender, NodeEvent,
        table::{Header, Push, Table},
    },
    resource::Resource,
    runtime::clock::MEMORY_EPOCH_MILLIS,
    time::Time,
};

/// What is asked of a node.
#[derive(Clone, Debug)]
pub(super) enum Ask {
    Enqueue(Vec<Enqueue>, CallParams),
    Extend(Vec<Extend>, CallParams),
    Release(Vec<Release>, CallParams),
    Inspect(Arc<Resource>),
}

impl Ask {
    /// How many requests it carries.
    pub(super) fn size(&self) -> u64 {
        let size = match self {
            Self::Enqueue(batch, _) => batch.len(),
            Self::Extend(batch, _) => batch.len(),
            Self::Release(batch, _) => batch.len(),
            Self::Inspect(_) => 1,
        };
        size as u64
    }
}

/// What it answers.
#[derive(Debug)]
pub(super) enum Reply {
    Enqueued(Vec<Enqueued>),
    Extended(Vec<Extended>),
    Released(Vec<Released>),
    Report(Report),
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
    pub(super) table: Table,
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
    pub(super) left_behind: Option<(Table, Memory)>,
    /// What it knew before, the latest last.
    pub(super) snapshots: Vec<Table>,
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
            table: Table::default(),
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
            snapshots: vec![Table::default()],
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

    /// Starts it again, with `table` as its memory.
    pub(super) fn start(&mut self, table: Table, now: Ms) {
        self.table = table;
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

    fn header(&self, params: &CallParams, now: Ms) -> Header {
        let micros = self.micros(now);
        // As a client knows it: uptime counts whole seconds, and one is taken off.
        let incarnation = Incarnation {
            epoch: 1,
            run: self.run,
            up_since: Time::ORIGIN.plus(Duration::from_millis(self.started + 1000)),
            earliest_start: Time::ORIGIN,
            clock_offset: micros as i64 - now as i64 * 1000,
            clock_uncertainty: Duration::ZERO,
            pushes: true,
        };
        Header::of(micros, params, &incarnation)
    }
}

/// The place of a resource: they are called `r0`, `r1`, …
pub(super) fn place_of(resource: &Resource) -> usize {
    resource.name()[1..].parse().unwrap_or(usize::MAX)
}

impl World {
    /// Has a node carry out what it was asked; what follows for others is noted and told.
    pub(super) fn carry_out(&mut self, node: usize, ask: &Ask) -> Reply {
        let now = self.now();
        if matches!(ask, Ask::Enqueue(batch, _) if batch.len() > 1) {
            count("batch of several");
        }
        match ask {
            Ask::Enqueue(batch, params) => Reply::Enqueued(
                batch
                    .iter()
                    .map(|one| {
                        let who = call_of(one.id.text()).unwrap_or(0);
                        let resource = place_of(&one.resource);
                        let millis = self.servers[node].millis(now);
                        // Readers may be admitted together.
                        let excludes =
                            |other: &u16| *other != who && self.history.readers([who, *other]) < 2;
                        let past = self.servers[node].live_waiters(resource, millis).find(excludes);
                        let in_line = self.servers[node].seen.get(&resource).is_some_and(|seen| {
                            seen.line.contains_key(&who) || seen.votes.contains_key(&who)
                        });
                        let reply = self.apply(node, &Command::Enqueue(one.clone()), who, params);
                        let standing = reply.enqueued().expect("the reply to an enqueue");
                        if let (None, false, Some(past), Enqueued::Voted { .. }) =
                            (one.number, in_line, past, standing)
                        {
                            self.note(What::Barged { call: who, node, past });
                        }
                        self.count_standing(one, &standing);
                        standing
                    })
                    .collect(),
            ),
            Ask::Extend(batch, params) => Reply::Extended(
                batch
                    .iter()
                    .map(|one| {
                        let who = call_of(one.id.text()).unwrap_or(0);
                        let had = self.servers[node].has_key(place_of(&one.resource), who, now);
                        let reply = self.apply(node, &Command::Extend(one.clone()), who, params);
                        let extended = reply.extended().expect("the reply to an extend");
                        self.count_extended(one, had, extended);
                        extended
                    })
                    .collect(),
            ),
            Ask::Release(batch, params) => Reply::Released(
                batch
                    .iter()
                    .map(|one| {
                        let who = call_of(one.id.text()).unwrap_or(0);
                        if one.is_final && !self.servers[node].released.insert(who) {
                            count("release repeated");
                        }
                        let reply = self.apply(node, &Command::Release(one.clone()), who, params);
                        reply.released().expect("the reply to a release")
                    })
                    .collect(),
            ),
            Ask::Inspect(resource) => {
                let server = &mut self.servers[node];
                let header = Header { micros: server.micros(now), ..Header::default() };
                Reply::Report(server.table.inspect(header, resource.lock_key()))
            }
        }
    }

    fn apply(
        &mut self,
        node: usize,
        command: &Command,
        who: u16,
        params: &CallParams,
    ) -> message::Reply {
        let now = self.now();
        let server = &mut self.servers[node];
        let header = server.header(params, now);
        let mut told = Vec::new();
        let listeners = &server.listeners;
        let mut publish = |message: &Push| {
            let hears = |listener: &&Listener| *listener.channel == *message.channel;
            let hearing: Vec<_> = listeners.iter().filter(hears).collect();
            for listener in &hearing {
                let event = NodeEvent::Voted {
                    id: message.id.to_string(),
                    waiter_end: message.waiter_end,
                    seq: message.seq,
                };
                told.push((listener.client, listener.epoch, listener.events.clone(), event));
            }
            Some(!hearing.is_empty())
        };
        let done = server.table.carry_out(header, command, &mut publish);
        let resource = command.resource();
        // A semaphore is judged by its permits alone.
        if !resource.name().contains(":redlock-fifo:") {
            self.look(node, Some(resource.lock_key()), place_of(resource), Some(who));
        }
        for (client, epoch, events, event) in told {
            self.push(client, node, epoch, &events, event);
        }
        done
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
        let millis = server.millis(now);
        let header = Header { micros: server.micros(now), ..Header::default() };
        let key = key.map_or_else(|| format!("r{resource}"), str::to_owned);
        let report = server.table.inspect(header, &key);
        let mut new = Seen::default();
        if report.readers.len() > 1 {
            count("readers side by side");
        }
        let exclusive = report.holder.iter().filter_map(|(id, left)| Some((id, left.as_ref()?)));
        for (id, left) in exclusive.chain(report.readers.iter().map(|(id, left)| (id, left))) {
            if let Some(call) = call_of(id) {
                let since = server.voted_since(resource, call).unwrap_or(now);
                new.votes.insert(call, (millis + left.as_millis() as u64, since));
            }
        }
        for waiting in &report.line {
            if let Some(call) = call_of(&waiting.id) {
                new.line.insert(call, (waiting.number, waiting.waiter_end));
            }
        }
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

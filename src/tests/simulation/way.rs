//! The way between one client and one node: a connection, and what the network does to it.
//!
//! What is sent over one connection arrives in order, or not at all. When a connection ends, what was under
//! way on it is lost, or is carried out still, or much later: that is how requests are reordered between
//! connections. A push takes a way of its own, as it does in the driver.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use redis::Value;
use tokio::sync::oneshot;

use super::{
    count::count,
    history::{Ms, What},
    server::{Condition, Listener, size},
    world::World,
};
use crate::{
    error::NodeError,
    node::{Context, SharedClock, wire::Invocation},
    proto::{
        message::Push,
        nodes::{self, NodeClock, Run, Status},
        time::Time,
    },
};

/// How often an idle connection reads its node's clock.
const HEARTBEAT: Ms = 5000;

/// After this many timeouts in a row, a connection is replaced.
const MAX_TIMEOUTS: u32 = 3;

/// For so long an earlier connection may still bring answers.
const LINGERS: Ms = 2000;

/// A node notices by then that a connection has ended.
pub(super) const NOTICED: Ms = 1500;

/// What the network does to messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weather {
    pub(super) delay: (Ms, Ms),
    /// Of a hundred.
    pub(super) loses_requests: u64,
    pub(super) loses_answers: u64,
    pub(super) loses_pushes: u64,
    pub(super) doubles_pushes: u64,
    /// The longest that a push takes.
    pub(super) late_pushes: Ms,
    /// Nothing gets from the client to the node.
    pub(super) cut_there: bool,
    /// Nothing gets from the node to the client.
    pub(super) cut_back: bool,
    /// Requests wait for [`World::deliver_detained`].
    pub(super) detains: bool,
}

pub(super) struct Way {
    pub(super) context: Context,
    /// Whether the node can tell the client of votes.
    pub(super) listens: bool,
    pub(super) weather: Weather,
    /// What it is when nothing is wrong.
    pub(super) fair: Weather,
    link: Option<Link>,
    epochs: u64,
    /// When the last attempt to connect began, once it has ended.
    attempt: Option<Time>,
    /// When what was sent last arrives, there and back.
    last: (Ms, Ms),
    /// What is waited for over earlier connections, by their epochs.
    lingering: BTreeMap<u64, BTreeMap<u64, oneshot::Sender<Value>>>,
    /// What is under way while nothing gets through.
    held_up: Vec<Message>,
    detained: Vec<Message>,
    /// Since when everything that is sent arrives in time.
    healthy: Option<Ms>,
}

struct Link {
    epoch: u64,
    run: Run,
    clock: Arc<SharedClock>,
    /// When the node last answered, and how many calls have timed out since.
    heard: (Time, u32),
    waiting: BTreeMap<u64, oneshot::Sender<Value>>,
}

/// A request under way.
struct Message {
    client: usize,
    node: usize,
    epoch: u64,
    run: u64,
    number: u64,
    invocation: Invocation,
    /// When its client gives it up.
    deadline: Ms,
    stray: bool,
}

impl Weather {
    pub(super) fn fair(delay: (Ms, Ms)) -> Self {
        Self {
            delay,
            loses_requests: 0,
            loses_answers: 0,
            loses_pushes: 0,
            doubles_pushes: 0,
            late_pushes: delay.1,
            cut_there: false,
            cut_back: false,
            detains: false,
        }
    }
}

impl Way {
    pub(super) fn new(context: Context, fair: Weather) -> Self {
        Self {
            context,
            listens: true,
            weather: fair,
            fair,
            link: None,
            epochs: 0,
            attempt: None,
            last: (0, 0),
            lingering: BTreeMap::new(),
            held_up: Vec::new(),
            detained: Vec::new(),
            healthy: None,
        }
    }

    pub(super) fn status(&self) -> Status {
        let link = self.link.as_ref().ok_or_else(|| NodeError::Down("not connected".into()));
        let link = link.map(|it| nodes::Link {
            epoch: it.epoch,
            run: it.run,
            clock: it.clock.get(),
            pushes: self.listens,
        });
        Status { link, attempt: self.attempt, resumes: None }
    }
}

impl World {
    /// For how long everything between the two has arrived in time, and both were alive.
    pub(super) fn healthy_for(&self, client: usize, node: usize) -> Ms {
        let now = self.now();
        let way = &self.ways[client][node];
        way.healthy.map_or(0, |since| now.saturating_sub(since))
    }

    /// To be called after whatever may have changed that.
    pub(super) fn review(&mut self, client: usize, node: usize) {
        let now = self.now();
        let life = &self.lives[client];
        let awake = !life.is_dead() && !life.is_paused() && !life.is_starved();
        let runs = self.servers[node].condition == Condition::Running;
        let way = &mut self.ways[client][node];
        let Weather { delay, loses_requests, loses_answers, cut_there, cut_back, .. } = way.weather;
        let fair = delay.1 <= way.fair.delay.1
            && loses_requests + loses_answers == 0
            && !cut_there
            && !cut_back
            && !way.weather.detains
            && way.held_up.is_empty();
        let (there, back) = way.last;
        way.healthy = if awake && runs && fair && way.link.is_some() {
            // What was delayed before still delays what follows it.
            way.healthy.or(Some(now.max(there).max(back)))
        } else {
            None
        };
    }

    pub(super) fn review_node(&mut self, node: usize) {
        for client in 0..self.ways.len() {
            self.review(client, node);
        }
    }

    pub(super) fn review_client(&mut self, client: usize) {
        for node in 0..self.servers.len() {
            self.review(client, node);
        }
    }

    pub(super) fn set_weather(
        &mut self,
        client: usize,
        node: usize,
        change: impl FnOnce(&mut Weather),
    ) {
        change(&mut self.ways[client][node].weather);
        self.review(client, node);
    }

    /// Sends a request over the connection `epoch`, if that still stands.
    pub(super) fn send(
        &mut self,
        (client, node, epoch): (usize, usize, u64),
        invocation: Invocation,
        deadline: Time,
    ) -> Option<(Arc<SharedClock>, oneshot::Receiver<Value>)> {
        let now = self.now();
        let way = &mut self.ways[client][node];
        let link = way.link.as_mut().filter(|link| link.epoch == epoch)?;
        self.requests += 1;
        let (number, (sender, receiver)) = (self.requests, oneshot::channel());
        link.waiting.insert(number, sender);
        let deadline = deadline.since(Time::ORIGIN).as_millis() as Ms;
        let message = Message {
            client,
            node,
            epoch,
            run: link.run.id,
            number,
            invocation,
            deadline,
            stray: false,
        };
        let (weather, clock) = (way.weather, link.clock.clone());
        if self.chance.is(weather.loses_requests) {
            count("request lost");
        } else if weather.detains {
            way.detained.push(message);
        } else {
            let arrives =
                way.last.0.max(now + self.chance.between(weather.delay.0, weather.delay.1));
            way.last.0 = arrives;
            self.at(arrives, move |world| world.arrive(message));
        }
        Some((clock, receiver))
    }

    /// Delivers the detained requests in order, even those whose connection has ended, and detains no more.
    pub(super) fn deliver_detained(&mut self, client: usize, node: usize) {
        self.set_weather(client, node, |weather| weather.detains = false);
        for message in std::mem::take(&mut self.ways[client][node].detained) {
            self.arrive(Message { stray: true, ..message });
        }
    }

    /// A request reaches its node, or what is in the way there.
    fn arrive(&mut self, mut message: Message) {
        let Message { client, node, epoch, run, .. } = message;
        let way = &self.ways[client][node];
        let current = way.link.as_ref().is_some_and(|link| link.epoch == epoch);
        if way.weather.cut_there || !way.held_up.is_empty() {
            return self.hold_up(message);
        }
        if !current && !message.stray {
            message.stray = true;
            match self.chance.below(3) {
                0 => return count("reset, request never executed"),
                1 => {
                    count("reset, request executed later");
                    let most = self.chance.pick(&[10, 100, 4000]);
                    let wait = self.chance.between(1, most);
                    return self.after(wait, move |world| world.arrive(message));
                }
                _ => count("reset, request executed"),
            }
        }
        match self.servers[node].condition {
            Condition::Down => {
                if current {
                    self.reset(client, node);
                }
            }
            _ if self.servers[node].run != run => {
                if current {
                    self.reset(client, node);
                }
            }
            Condition::Hung => {
                let act = Box::new(move |world: &mut Self| world.execute(message));
                self.servers[node].backlog.push(act);
            }
            Condition::Running if self.servers[node].cost > 0 => self.queue(message),
            Condition::Running => self.execute(message),
        }
    }

    /// Nothing gets through for the moment. What does later arrives in the order in which it was sent.
    fn hold_up(&mut self, message: Message) {
        let (client, node) = (message.client, message.node);
        let way = &mut self.ways[client][node];
        if way.weather.cut_there && self.chance.is(50) {
            return;
        }
        count("request held up by a partition");
        way.held_up.push(message);
        if way.held_up.len() == 1 {
            self.let_through_later(client, node);
        }
    }

    fn let_through_later(&mut self, client: usize, node: usize) {
        let wait = self.chance.between(20, 400);
        self.after(wait, move |world| {
            let way = &mut world.ways[client][node];
            if way.weather.cut_there {
                return world.let_through_later(client, node);
            }
            for message in std::mem::take(&mut way.held_up) {
                world.arrive(message);
            }
            world.review(client, node);
        });
    }

    /// A node has others to carry out before.
    fn queue(&mut self, message: Message) {
        let micros = self.now() * 1000;
        let server = &mut self.servers[message.node];
        let done = server.busy_until.max(micros) + size(&message.invocation) * server.cost;
        server.busy_until = done;
        self.at(done.div_ceil(1000), move |world| {
            let server = &mut world.servers[message.node];
            match server.condition {
                Condition::Running if server.run == message.run => world.execute(message),
                Condition::Hung => {
                    let act = Box::new(move |world: &mut Self| world.execute(message));
                    server.backlog.push(act);
                }
                _ => {}
            }
        });
    }

    fn execute(&mut self, message: Message) {
        let Message { client, node, epoch, number, invocation, deadline, .. } = message;
        let now = self.now();
        let before = self.history.notes.len();
        let reply = self.carry_out(node, number, &invocation);
        if now > deadline + self.history.own[client].node_timeout {
            self.note_late(node, before, now - deadline);
        }
        let way = &self.ways[client][node];
        let weather = way.weather;
        if self.chance.is(weather.loses_answers) {
            return count("answer lost");
        }
        if weather.cut_back && self.chance.is(50) {
            return;
        }
        let arrives = now + self.chance.between(weather.delay.0, weather.delay.1);
        let last = &mut self.ways[client][node].last.1;
        *last = arrives.max(*last);
        let arrives = *last;
        self.at(arrives, move |world| world.answer(client, node, epoch, number, reply));
    }

    fn note_late(&mut self, node: usize, before: usize, late: Ms) {
        let made = |what: &What| match what {
            What::Votes { call, .. } | What::Lines { call, .. } => Some(*call),
            _ => None,
        };
        let did = self.history.notes[before..].iter().find_map(|note| made(&note.what));
        if let Some(call) = did {
            self.broken(
                "S4",
                &[call],
                format!("node {node} gave something {late} ms after the deadline"),
            );
        }
    }

    fn answer(&mut self, client: usize, node: usize, epoch: u64, number: u64, outcome: Value) {
        if self.lives[client].is_paused() {
            count("answer came while its client stood still");
            let read = Box::new(move |world: &mut Self| {
                world.answer(client, node, epoch, number, outcome);
            });
            return self.unread.entry(client).or_default().push(read);
        }
        let now = self.clock.now();
        let way = &mut self.ways[client][node];
        let Some(link) = way.link.as_mut().filter(|link| link.epoch == epoch) else {
            let lingering = way.lingering.get_mut(&epoch);
            if let Some(sender) = lingering.and_then(|waiting| waiting.remove(&number)) {
                count("answered over an earlier connection");
                let _ = sender.send(outcome);
            }
            return;
        };
        if way.weather.cut_back {
            let wait = self.chance.between(20, 400);
            return self
                .after(wait, move |world| world.answer(client, node, epoch, number, outcome));
        }
        if let Some(sender) = link.waiting.remove(&number) {
            link.heard = (now, 0);
            // Whoever asked may be gone.
            let _ = sender.send(outcome);
        }
    }

    /// Tells a client of a vote.
    pub(super) fn push(&mut self, client: usize, node: usize, epoch: u64, push: Push) {
        let weather = self.ways[client][node].weather;
        if self.chance.is(weather.loses_pushes) {
            return count("push lost");
        }
        let times = if self.chance.is(weather.doubles_pushes) { 2 } else { 1 };
        for time in 0..times {
            if time > 0 {
                count("push doubled");
            }
            let wait =
                self.chance.between(weather.delay.0, weather.late_pushes.max(weather.delay.1));
            if wait > weather.delay.1 {
                count("push late");
            }
            self.after(wait, move |world| {
                let way = &world.ways[client][node];
                let current = way.link.as_ref().is_some_and(|link| link.epoch == epoch);
                if current && !way.weather.cut_back {
                    way.context.inbox.push((way.context.index, epoch, push));
                }
            });
        }
    }

    /// A call that began at `began` was not answered in time. Only `node_timeout` judges a connection.
    pub(super) fn unanswered(&mut self, (client, node, epoch): (usize, usize, u64), began: Time) {
        let waited = self.clock.now().since(began).as_millis() as Ms;
        let link = self.ways[client][node].link.as_mut();
        let Some(link) = link.filter(|link| link.epoch == epoch && link.heard.0 <= began) else {
            return;
        };
        link.heard.1 += 1;
        if link.heard.1 >= MAX_TIMEOUTS && waited >= self.history.own[client].node_timeout {
            count("connection replaced after timeouts");
            self.reset(client, node);
        }
    }

    /// Ends the connection. Its requests fail at once, or are still waited for; what becomes of those under way is
    /// chance.
    pub(super) fn reset(&mut self, client: usize, node: usize) {
        let way = &mut self.ways[client][node];
        let Some(link) = way.link.take() else {
            return;
        };
        way.context.inbox.changed();
        if self.chance.is(40) {
            // Some of what was asked over it may still be answered.
            let epoch = link.epoch;
            way.lingering.insert(epoch, link.waiting);
            self.after(LINGERS, move |world| {
                world.ways[client][node].lingering.remove(&epoch);
            });
        } else {
            drop(link.waiting);
        }
        // The server may notice much later, and tells a connection meanwhile that nobody reads.
        let wait = if self.chance.is(50) { 0 } else { self.chance.below(NOTICED) };
        self.after(wait, move |world| {
            world.servers[node]
                .listeners
                .retain(|listener| listener.client != client || listener.epoch != link.epoch);
        });
        self.review(client, node);
        let most = self.chance.pick(&[2, 10, 150]);
        let wait = self.chance.between(1, most);
        self.after(wait, move |world| world.dial(client, node));
    }

    /// Tries to connect, again and again.
    pub(super) fn dial(&mut self, client: usize, node: usize) {
        if self.lives[client].is_dead() || self.ways[client][node].link.is_some() {
            return;
        }
        let weather = self.ways[client][node].weather;
        let there = self.chance.between(weather.delay.0, weather.delay.1);
        let sent = self.clock.now();
        self.after(there, move |world| {
            let weather = world.ways[client][node].weather;
            let runs = world.servers[node].condition == Condition::Running;
            let lost = world.chance.is(weather.loses_requests.max(weather.loses_answers));
            if world.lives[client].is_paused()
                || weather.cut_there
                || weather.cut_back
                || lost
                || !runs
            {
                let way = &mut world.ways[client][node];
                way.attempt = Some(sent);
                way.context.inbox.changed();
                let wait = world.chance.between(20, 300);
                return world.after(wait, move |world| world.dial(client, node));
            }
            let back = world.chance.between(weather.delay.0, weather.delay.1);
            let found = world.greet(client, node);
            world.after(back, move |world| world.connected(client, node, sent, found));
        });
    }

    /// The node's part of a handshake.
    fn greet(&mut self, client: usize, node: usize) -> (u64, u64, u64, u64) {
        let now = self.now();
        let way = &mut self.ways[client][node];
        way.epochs += 1;
        let epoch = way.epochs;
        // What the server, or a proxy before it, allows may have changed.
        way.listens ^= epoch > 1 && self.chance.is(5);
        let server = &mut self.servers[node];
        let listener = Listener { channel: way.context.channel.clone(), client, epoch };
        server.listeners.extend(way.listens.then_some(listener));
        (epoch, server.run, server.millis(now), server.uptime(now))
    }

    fn connected(&mut self, client: usize, node: usize, sent: Time, found: (u64, u64, u64, u64)) {
        let (epoch, id, millis, uptime) = found;
        let received = self.clock.now();
        let way = &mut self.ways[client][node];
        if way.link.is_some() || self.lives[client].is_dead() {
            return;
        }
        let run = Run {
            id,
            earliest_start: sent.minus(Duration::from_secs(uptime + 1)),
            latest_start: received.minus(Duration::from_secs(uptime.saturating_sub(1))),
            is_successor: false,
        };
        let reading = NodeClock { micros: millis * 1000, at: received };
        let clock = Arc::new(SharedClock::new(reading, &way.context.settings));
        way.link = Some(Link { epoch, run, clock, heard: (received, 0), waiting: BTreeMap::new() });
        way.attempt = Some(sent);
        way.context.inbox.changed();
        self.read_clock_later(client, node, epoch);
        self.review(client, node);
    }

    /// The heartbeat of a connection, which reads the node's clock.
    fn read_clock_later(&mut self, client: usize, node: usize, epoch: u64) {
        self.after(HEARTBEAT, move |world| {
            let (way, server) = (&world.ways[client][node], &world.servers[node]);
            let Some(link) = way.link.as_ref().filter(|link| link.epoch == epoch) else {
                return;
            };
            let is_cut = way.weather.cut_there || way.weather.cut_back;
            if server.condition == Condition::Running && !is_cut && !world.lives[client].is_paused()
            {
                if server.run != link.run.id {
                    return world.reset(client, node);
                }
                // Half the way there and back.
                let (now, delay) = (world.clock.now(), Duration::from_millis(way.weather.delay.1));
                link.clock.learn(
                    server.millis(world.now() - way.weather.delay.1),
                    now.minus(2 * delay),
                    now,
                );
            }
            world.read_clock_later(client, node, epoch);
        });
    }

    /// Connects at once, without a message.
    pub(super) fn connect(&mut self, client: usize, node: usize) {
        let now = self.clock.now();
        let found = self.greet(client, node);
        self.connected(client, node, now, found);
    }
}

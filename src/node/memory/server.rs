//! One in-process server: its condition, clock, data and connected clients.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redis::Value;

use super::{lua, store::Store};
use crate::{
    message::Incarnation,
    node::{Context, EventSender, NodeEvent, encode::Invocation, reply},
    runtime::clock::{Clock, MEMORY_EPOCH_MILLIS},
    time::Time,
};

pub(super) struct Server {
    pub(super) name: Arc<str>,
    pub(super) clock: Clock,
    pub(super) state: Mutex<State>,
}

pub(super) struct State {
    pub(super) condition: Condition,
    pub(super) store: Store,
    pub(super) epoch: u64,
    pub(super) run: u64,
    pub(super) started: Time,
    /// How far the clock was stepped, in microseconds.
    pub(super) step: i64,
    pub(super) latency: Duration,
    pub(super) deaf: bool,
    pub(super) calls: u64,
    /// The channels of the clients that are connected.
    pub(super) clients: Vec<(Arc<str>, EventSender)>,
    /// The calls that came while the node was paused.
    pub(super) held_back: Vec<Job>,
}

/// Runs a call, and sends its answer.
pub(super) type Job = Box<dyn FnOnce(&mut State) + Send>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Running,
    Paused,
    Stopped,
}

impl Server {
    pub(super) fn new(index: usize, clock: Clock) -> Self {
        Self {
            name: format!("memory node {index}").into(),
            clock,
            state: Mutex::new(State {
                condition: Condition::Running,
                store: Store::default(),
                epoch: 1,
                run: (index as u64) << 32 | 1,
                started: clock.now(),
                step: 0,
                latency: Duration::ZERO,
                deaf: false,
                calls: 0,
                clients: Vec::new(),
                held_back: Vec::new(),
            }),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning, which would only hide the original panic of a test.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects a client and returns the clock offset that a handshake would find.
    pub(super) fn open(&self, context: &Context) -> i64 {
        let mut state = self.state();
        state.clients.push((context.channel.clone(), context.events.clone()));
        let lag = i64::try_from(self.lag(context.clock).as_micros());
        state.offset().saturating_sub(lag.unwrap_or(i64::MAX))
    }

    /// How much later this node's clock started than the client's.
    pub(super) fn lag(&self, client: Clock) -> Duration {
        match (self.clock, client) {
            (Clock::Tokio { origin }, Clock::Tokio { origin: other }) => {
                origin.saturating_duration_since(other)
            }
            _ => Duration::ZERO,
        }
    }

    pub(super) fn close(&self, channel: &str) {
        self.state().clients.retain(|(other, _)| **other != *channel);
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl State {
    pub(super) fn connect(&mut self) {
        self.condition = Condition::Running;
        self.epoch += 1;
        for (_, events) in &self.clients {
            events.tell(NodeEvent::Up);
        }
    }

    pub(super) fn offset(&self) -> i64 {
        (MEMORY_EPOCH_MILLIS as i64).saturating_mul(1000).saturating_add(self.step)
    }

    pub(super) fn micros(&self, clock: Clock) -> u64 {
        let elapsed = clock.now().since(Time::ORIGIN).as_micros() as i64;
        self.offset().saturating_add(elapsed).max(0) as u64
    }

    /// The connection as seen by a client with the given estimate of the node's clock. The client's own clock started
    /// `lag` earlier.
    pub(super) fn incarnation(
        &self,
        (clock_offset, clock_uncertainty): (i64, Duration),
        lag: Duration,
    ) -> Incarnation {
        let started = self.started.plus(lag);
        Incarnation {
            epoch: self.epoch,
            run: self.run,
            up_since: started,
            earliest_start: started,
            clock_offset,
            clock_uncertainty,
            pushes: true,
        }
    }

    /// Runs a script, and delivers the messages that it publishes.
    pub(super) fn eval(&mut self, invocation: &Invocation, clock: Clock) -> Value {
        self.calls += 1;
        let (micros, clients) = (self.micros(clock), &self.clients);
        let subscribers = |channel: &str| clients.iter().filter(|(it, _)| **it == *channel).count();
        let (reply, messages) = lua::run(invocation, &mut self.store, micros, subscribers);
        for message in messages.iter().filter(|_| !self.deaf) {
            let client = clients.iter().find(|(channel, _)| **channel == *message.channel);
            if let Some(((_, events), event)) = client.zip(reply::push(&message.payload)) {
                events.tell(event);
            }
        }
        reply
    }
}

//! One in-process server, and a client's connection to it, with simulated latency.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redis::Value;
use tokio::sync::oneshot;

use super::{lua, store::Store};
use crate::{
    error::NodeError,
    node::{
        Call, Context, HEARTBEAT, Node, SharedClock, timeout_at,
        wire::{self, Invocation, Script},
    },
    proto::{
        nodes::{Link, NodeClock, Run, Status},
        time::Time,
    },
    runtime::{Clock, MEMORY_EPOCH_MILLIS, spawn},
};

pub(super) struct Server {
    pub(super) name: Arc<str>,
    pub(super) clock: Clock,
    pub(super) state: Mutex<State>,
}

pub(super) struct State {
    pub(super) condition: Condition,
    pub(super) store: Store,
    epoch: u64,
    pub(super) run: u64,
    pub(super) started: Time,
    /// How far the clock was stepped, in microseconds.
    pub(super) step: i64,
    pub(super) latency: Duration,
    pub(super) deaf: bool,
    pub(super) refuses_writes: bool,
    pub(super) calls: u64,
    pub(super) clients: Vec<Context>,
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
                refuses_writes: false,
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

    /// Runs a call that has arrived, or keeps it while the node is paused. A call to an earlier `run` is dropped.
    fn receive(&self, invocation: Arc<Invocation>, run: u64, answer: oneshot::Sender<Value>) {
        let (mut state, clock) = (self.state(), self.clock);
        // The caller may be gone, so a failure to send is ignored.
        let job = move |state: &mut State| drop(answer.send(state.eval(&invocation, clock)));
        match state.condition {
            Condition::Running if state.run == run => job(&mut state),
            Condition::Paused if state.run == run => state.held_back.push(Box::new(job)),
            _ => {}
        }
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
        self.tell_clients();
    }

    pub(super) fn tell_clients(&self) {
        self.clients.iter().for_each(|client| client.inbox.changed());
    }

    pub(super) fn micros(&self, clock: Clock) -> u64 {
        let elapsed = clock.now().since(Time::ORIGIN).as_micros() as i64;
        (MEMORY_EPOCH_MILLIS as i64 * 1000).saturating_add(self.step).saturating_add(elapsed).max(0)
            as u64
    }

    /// Runs a script, and delivers the messages that it publishes.
    fn eval(&mut self, invocation: &Invocation, clock: Clock) -> Value {
        self.calls += 1;
        let (micros, clients) = (self.micros(clock), &self.clients);
        let listener = |channel: &str| clients.iter().find(|client| *client.channel == *channel);
        let subscribers = |channel: &str| listener(channel).iter().count();
        let (reply, messages) = lua::run(invocation, &mut self.store, micros, subscribers);
        for message in messages.iter().filter(|_| !self.deaf) {
            if let Some((client, push)) =
                listener(&message.channel).zip(wire::push(&message.payload))
            {
                client.inbox.push((client.index, self.epoch, push));
            }
        }
        reply
    }
}

/// One client's connection to a memory node.
pub(super) struct MemoryLink {
    server: Arc<Server>,
    context: Context,
    node_clock: Arc<SharedClock>,
    wire: Arc<Wire>,
}

impl MemoryLink {
    pub(super) fn open(server: Arc<Server>, context: Context) -> Self {
        let mut state = server.state();
        state.clients.push(context.clone());
        let reading = NodeClock { micros: state.micros(server.clock), at: context.clock.now() };
        drop(state);
        let node_clock = Arc::new(SharedClock::new(reading, &context.settings));
        Self { server, context, node_clock, wire: Arc::default() }
    }
}

impl Node for MemoryLink {
    fn name(&self) -> &str {
        &self.server.name
    }

    fn status(&self) -> Status {
        let state = self.server.state();
        if state.condition == Condition::Stopped {
            // An attempt to connect would fail whenever it was made.
            return Status { link: Err(stopped()), attempt: Some(Time::NEVER), resumes: None };
        }
        // A real client reads the clock with each heartbeat.
        let now = self.context.clock.now();
        if state.condition == Condition::Running && now.since(self.node_clock.get().at) > HEARTBEAT
        {
            self.node_clock.learn(state.micros(self.server.clock) / 1000, now, now);
        }
        let started = state.started;
        let run = Run {
            id: state.run,
            earliest_start: started,
            latest_start: started,
            is_successor: false,
        };
        let link = Link { epoch: state.epoch, run, clock: self.node_clock.get(), pushes: true };
        Status { link: Ok(link), attempt: Some(started), resumes: None }
    }

    fn refusal(&self) -> Option<NodeError> {
        let state = self.server.state();
        let hangs = (state.condition == Condition::Paused).then_some(NodeError::TimedOut);
        hangs.or_else(|| state.refuses_writes.then(refused))
    }

    fn call(&self, epoch: u64, invocation: Invocation, deadline: Time) -> Call {
        let (server, node_clock) = (self.server.clone(), self.node_clock.clone());
        // An operator's call may come from a runtime that is no longer driven, so it must not block the others.
        let wire =
            if invocation.script == Script::Batch { self.wire.clone() } else { Arc::default() };
        let clock = self.context.clock;
        Box::pin(timeout_at(clock, deadline, async move {
            let (sent, invocation) = (clock.now(), Arc::new(invocation));
            let (run, latency) = match &*server.state() {
                state if state.epoch != epoch => return Err(NodeError::Broken),
                state
                    if state.refuses_writes
                        && matches!(invocation.script, Script::Batch | Script::Revoke) =>
                {
                    return Err(refused());
                }
                state => (state.run, state.latency),
            };
            let (answer, answered) = oneshot::channel();
            let call = invocation.clone();
            wire.send(clock, epoch, latency / 2, move || server.receive(call, run, answer));
            let reply = answered.await.map_err(|_| NodeError::Broken)?;
            clock.sleep_until(clock.now().plus(latency / 2)).await;
            invocation.answers(reply, &node_clock, sent, clock.now())
        }))
    }
}

impl Drop for MemoryLink {
    fn drop(&mut self) {
        self.server.state().clients.retain(|client| client.channel != self.context.channel);
    }
}

/// Delivers requests to the node in order, even if the caller no longer waits for the answer.
#[derive(Debug, Default)]
struct Wire {
    /// The connection epoch of the latest request, and a receiver that completes when that request arrives.
    last: Mutex<Option<(u64, oneshot::Receiver<()>)>>,
}

impl Wire {
    /// Runs `arrive` after `span`, and after all earlier requests on the same connection. Runs it inline if there is
    /// nothing to wait for.
    fn send(
        &self,
        clock: Clock,
        epoch: u64,
        span: Duration,
        arrive: impl FnOnce() + Send + 'static,
    ) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let before = last
            .take()
            .filter(|(over, _)| *over == epoch)
            .map(|(_, before)| before)
            .filter(|before| before.is_empty() && !before.is_terminated());
        if span.is_zero() && before.is_none() {
            return arrive();
        }
        let (arrived, arrival) = oneshot::channel();
        *last = Some((epoch, arrival));
        drop(last);
        let due = clock.now().plus(span);
        spawn(async move {
            clock.sleep_until(due).await;
            if let Some(before) = before {
                // The previous task may have been dropped with its runtime.
                let _ = before.await;
            }
            arrive();
            let _ = arrived.send(());
        });
    }
}

fn refused() -> NodeError {
    NodeError::Refused("MISCONF".into())
}

fn stopped() -> NodeError {
    NodeError::Down("stopped".into())
}

//! A client's connection to a memory node, with simulated latency.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{FutureExt, TryFutureExt};
use redis::Value;
use tokio::sync::oneshot;

use super::server::{Condition, Server, State};
use crate::{
    error::NodeError,
    message::{Answer, CallParams, Command, Incarnation, Replies},
    node::{Call, Context, Node, encode::Invocation, node_clock::NodeClock, reply, timeout_at},
    runtime::{clock::Clock, task},
    telemetry,
    time::Time,
};

/// One client's connection to a memory node.
#[derive(Debug)]
pub(super) struct MemoryLink {
    server: Arc<Server>,
    context: Context,
    /// This client's estimate of the node's clock.
    node_clock: Arc<NodeClock>,
    way: Arc<Way>,
}

/// Delivers requests to the node in order, even if the caller no longer waits for the answer.
#[derive(Debug, Default)]
struct Way {
    /// The connection epoch of the latest request, and a receiver that completes when that request arrives.
    last: Mutex<Option<(u64, oneshot::Receiver<()>)>>,
}

impl Way {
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
        task::spawn(async move {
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

impl Node for MemoryLink {
    fn name(&self) -> &str {
        &self.server.name
    }

    fn call(&self, batch: &[Command], params: CallParams) -> Call<Replies> {
        let incarnation = self.server.state().incarnation(self.node_clock.known(), self.lag());
        let deadline = incarnation.node_micros(params.deadline).div_ceil(1000);
        let call = self.ask(
            self.way.clone(),
            Invocation::batch(batch, &params, &incarnation, deadline),
            params.deadline,
        );
        call.map_ok(|answer| answer.map(|answers| reply::replies(&answers))).boxed()
    }

    /// An operator's call may come from a runtime that is no longer driven. It does not travel in order with the other
    /// calls, so that it cannot block them.
    fn query(&self, query: Invocation, deadline: Time) -> Call<Vec<Value>> {
        self.ask(Arc::default(), query, deadline)
    }

    fn incarnation(&self) -> Result<Incarnation, NodeError> {
        let state = self.server.state();
        match state.condition {
            Condition::Stopped => Err(stopped()),
            _ => Ok(state.incarnation(self.node_clock.known(), self.lag())),
        }
    }
}

impl Drop for MemoryLink {
    fn drop(&mut self) {
        self.server.close(&self.context.channel);
    }
}

impl MemoryLink {
    pub(super) fn open(server: Arc<Server>, context: Context) -> Self {
        let offset = server.open(&context);
        Self {
            node_clock: Arc::new(NodeClock::exact(offset, context.clock.now())),
            way: Arc::default(),
            server,
            context,
        }
    }

    fn lag(&self) -> Duration {
        self.server.lag(self.context.clock)
    }

    fn ask(&self, way: Arc<Way>, invocation: Invocation, deadline: Time) -> Call<Vec<Value>> {
        let clock = self.context.clock;
        let round =
            Round { server: self.server.clone(), node_clock: self.node_clock.clone(), way, clock };
        let call = async move { timeout_at(clock, deadline, round.run(invocation)).await };
        let name = self.server.name.clone();
        call.inspect_err(move |error| telemetry::call_failed(&name, error)).boxed()
    }
}

/// One call's round trip to the node.
struct Round {
    server: Arc<Server>,
    node_clock: Arc<NodeClock>,
    way: Arc<Way>,
    clock: Clock,
}

/// The connection on which a call was answered, and the script's reply.
type Outcome = Result<(Incarnation, Value), NodeError>;

impl Round {
    async fn run(&self, invocation: Invocation) -> Result<Answer<Vec<Value>>, NodeError> {
        let (sent, commands) = (self.clock.now(), invocation.commands);
        let (epoch, run, latency) = {
            let state = self.server.state();
            (state.epoch, state.run, state.latency)
        };
        let (answer, answered) = oneshot::channel();
        self.way.send(self.clock, epoch, latency / 2, self.arrival(invocation, run, answer));
        let (incarnation, reply) = answered.await.map_err(|_| NodeError::Broken)??;
        self.clock.sleep_until(self.clock.now().plus(latency / 2)).await;
        let value = reply::answers(reply, commands, &self.node_clock, sent, self.clock.now())?;
        Ok(Answer { sent, incarnation, value })
    }

    /// Returns a closure that runs the call on arrival, or queues it if the node is paused. A call sent before a
    /// restart fails.
    fn arrival(
        &self,
        invocation: Invocation,
        run: u64,
        answer: oneshot::Sender<Outcome>,
    ) -> impl FnOnce() + Send + 'static {
        let (known, lag) = (self.node_clock.known(), self.server.lag(self.clock));
        let (server, clock) = (self.server.clone(), self.server.clock);
        move || {
            let mut state = server.state();
            // The caller may be gone, so failures to send are ignored.
            let job = move |state: &mut State, answer: oneshot::Sender<Outcome>| {
                drop(
                    answer
                        .send(Ok((state.incarnation(known, lag), state.eval(&invocation, clock)))),
                );
            };
            match state.condition {
                Condition::Stopped => drop(answer.send(Err(stopped()))),
                _ if state.run != run => drop(answer.send(Err(NodeError::Broken))),
                Condition::Running => job(&mut state, answer),
                Condition::Paused => {
                    state.held_back.push(Box::new(move |state| job(state, answer)))
                }
            }
        }
    }
}

fn stopped() -> NodeError {
    NodeError::Down("stopped".into())
}

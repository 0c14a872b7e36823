//! A client's connection to a memory node, with simulated latency.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{FutureExt, TryFutureExt};
use tokio::sync::oneshot;

use super::{Condition, Header, Server, State};
use crate::{
    error::NodeError,
    message::{Answer, CallParams, Command, Incarnation, Replies, Report, Used},
    node::{Call, Context, Node, node_clock::NodeClock, timeout_at},
    resource::Resource,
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
        let harmless = batch.first().is_some_and(Command::is_final_release);
        let refused_after = (!harmless).then_some(params.deadline);
        let batch = batch.to_vec();
        let all = move |state: &mut State, header| state.each(header, &batch);
        self.ask(Some(params), params.deadline, refused_after, all)
    }

    fn inspect(&self, resource: &Arc<Resource>, deadline: Time) -> Call<Report> {
        let resource = resource.clone();
        self.ask(None, deadline, None, move |state, header| {
            state.table.inspect(header, resource.lock_key())
        })
    }

    fn resources(&self, prefix: &str, _from: u64, deadline: Time) -> Call<Used> {
        let prefix = prefix.to_owned();
        self.ask(None, deadline, None, move |state, header| state.table.resources(header, &prefix))
    }

    fn take_away(
        &self,
        resource: &Arc<Resource>,
        id: &str,
        at_once: bool,
        deadline: Time,
    ) -> Call<bool> {
        let (resource, id) = (resource.clone(), id.to_owned());
        self.ask(None, deadline, None, move |state, header| {
            state.table.take_away(header, resource.lock_key(), &id, at_once)
        })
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

    fn ask<T: Send + 'static>(
        &self,
        params: Option<CallParams>,
        deadline: Time,
        refused_after: Option<Time>,
        act: impl Fn(&mut State, Header) -> T + Send + Sync + 'static,
    ) -> Call<T> {
        let clock = self.context.clock;
        let round = Round {
            server: self.server.clone(),
            node_clock: self.node_clock.clone(),
            way: self.way.clone(),
            clock,
            params,
            refused_after,
            act: Arc::new(act),
        };
        let call = async move {
            let attempt = round.run();
            timeout_at(clock, deadline, attempt).await
        };
        let name = self.server.name.clone();
        call.inspect_err(move |error| telemetry::call_failed(&name, error)).boxed()
    }
}

/// One request's round trip to the node.
struct Round<F> {
    server: Arc<Server>,
    node_clock: Arc<NodeClock>,
    way: Arc<Way>,
    clock: Clock,
    params: Option<CallParams>,
    refused_after: Option<Time>,
    act: Arc<F>,
}

impl<T, F> Round<F>
where
    T: Send + 'static,
    F: Fn(&mut State, Header) -> T + Send + Sync + 'static,
{
    async fn run(&self) -> Result<Answer<T>, NodeError> {
        let sent = self.clock.now();
        let (epoch, run, latency) = {
            let state = self.server.state();
            (state.epoch, state.run, state.latency)
        };
        let (answer, answered) = oneshot::channel();
        let arrival = self.arrival(run, answer);
        if self.params.is_some() {
            self.way.send(self.clock, epoch, latency / 2, arrival);
        } else {
            // Operator calls bypass the ordered delivery, so they block no other call, whichever runtime they use.
            if !latency.is_zero() {
                self.clock.sleep_until(sent.plus(latency / 2)).await;
            }
            arrival();
        }
        let (incarnation, clock, value) = answered.await.map_err(|_| NodeError::Broken)??;
        let back = latency / 2;
        if !back.is_zero() {
            self.clock.sleep_until(self.clock.now().plus(back)).await;
        }
        let received = self.clock.now();
        self.node_clock.learn(clock, sent, received);
        let value = value.ok_or_else(|| {
            self.node_clock.correct(clock, sent, received);
            NodeError::Late
        })?;
        Ok(Answer { sent, incarnation, value })
    }

    /// Returns a closure that runs the request on arrival, or queues it if the node is paused. A request sent before a
    /// restart fails.
    fn arrival(
        &self,
        run: u64,
        answer: oneshot::Sender<Result<Outcome<T>, NodeError>>,
    ) -> impl FnOnce() + Send + 'static {
        let known = self.node_clock.known();
        let (act, params) = (self.act.clone(), self.params);
        let (clock, lag) = (self.server.clock, self.server.lag(self.clock));
        let refused_after = self.refused_after;
        let job = move |state: &mut State| -> Outcome<T> {
            state.calls += 1;
            let incarnation = state.incarnation(known, lag);
            let now = state.micros(clock) / 1000;
            let limit = refused_after.map(|time| incarnation.node_micros(time).div_ceil(1000));
            if limit.is_some_and(|limit| now > limit) {
                return (incarnation, now, None);
            }
            let header = match &params {
                Some(params) => Header::of(state.micros(clock), params, &incarnation),
                None => state.plain_header(clock),
            };
            (incarnation, now, Some(act(state, header)))
        };
        let server = self.server.clone();
        move || {
            let mut state = server.state();
            let outcome = match state.condition {
                Condition::Stopped => Err(stopped()),
                _ if state.run != run => Err(NodeError::Broken),
                Condition::Running => Ok(job(&mut state)),
                Condition::Paused => {
                    state.held_back.push(Box::new(move |state| {
                        let outcome = job(state);
                        Box::new(move || drop(answer.send(Ok(outcome))))
                    }));
                    return;
                }
            };
            // Unlock first, because sending runs the caller's waker, which is user code. The caller may be gone.
            drop(state);
            drop(answer.send(outcome));
        }
    }
}

/// The connection, the node's clock in milliseconds, and the answer unless the request was late.
type Outcome<T> = (Incarnation, u64, Option<T>);

fn stopped() -> NodeError {
    NodeError::Down("stopped".into())
}

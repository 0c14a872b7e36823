//! A client's end of the way to a node: the third implementation of the trait, beside the memory node
//! and the Redis server. What a call comes to is the same as there: an answer, a refusal, or silence.

use std::sync::Arc;

use futures::{FutureExt, TryFutureExt};
use redis::Value;

use super::{server::Ask, world::Sim};
use crate::{
    error::NodeError,
    message::{Answer, CallParams, Command, Incarnation, Replies},
    node::{Call, Node, encode::Invocation, reply, timeout_at},
    runtime::clock::Clock,
    time::Time,
};

#[derive(Clone, Debug)]
pub(super) struct Wire {
    pub(super) sim: Sim,
    pub(super) clock: Clock,
    pub(super) client: usize,
    pub(super) node: usize,
    pub(super) name: Arc<str>,
}

impl Node for Wire {
    fn name(&self) -> &str {
        &self.name
    }

    fn call(&self, batch: &[Command], params: CallParams) -> Call<Replies> {
        let harmless = batch.first().is_some_and(Command::is_final_release);
        let refused_after = (!harmless).then_some(params.deadline);
        let call = self.ask(Ask::Batch(batch.to_vec(), params), params.deadline, refused_after);
        call.map_ok(|answer| answer.map(|answers| reply::replies(&answers))).boxed()
    }

    fn query(&self, query: Invocation, deadline: Time) -> Call<Vec<Value>> {
        self.ask(Ask::Query(query), deadline, None)
    }

    fn incarnation(&self) -> Result<Incarnation, NodeError> {
        let incarnation = self.sim.with(|world| world.ways[self.client][self.node].look());
        incarnation.ok_or_else(|| NodeError::Down("not connected".into()))
    }
}

impl Wire {
    fn ask(&self, ask: Ask, deadline: Time, refused_after: Option<Time>) -> Call<Vec<Value>> {
        let wire = self.clone();
        async move {
            let started = wire.clock.now();
            let mut sent = None;
            let outcome = {
                let attempt = wire.attempt(&ask, refused_after, &mut sent);
                timeout_at(wire.clock, deadline, attempt).await
            };
            if let (Err(NodeError::TimedOut), Some((epoch, number))) = (&outcome, sent) {
                wire.sim
                    .with(|world| world.unanswered(wire.client, wire.node, epoch, number, started));
            }
            outcome
        }
        .boxed()
    }

    async fn attempt(
        &self,
        ask: &Ask,
        refused_after: Option<Time>,
        in_flight: &mut Option<(u64, u64)>,
    ) -> Result<Answer<Vec<Value>>, NodeError> {
        let sent = self.clock.now();
        let (incarnation, clock, answer) = self
            .sim
            .with(|world| {
                let way = &world.ways[self.client][self.node];
                let (incarnation, clock) = (way.incarnation()?, way.clock()?);
                let (epoch, answer) =
                    world.send(self.client, self.node, ask.clone(), refused_after)?;
                *in_flight = Some((epoch, world.requests));
                Some((incarnation, clock, answer))
            })
            .ok_or_else(|| NodeError::Down("not connected".into()))?;
        let reply = answer.await.map_err(|_| NodeError::Broken)?;
        let value = reply::answers(reply, ask.size() as usize, &clock, sent, self.clock.now())?;
        let (clock_offset, clock_uncertainty) = clock.known();
        let incarnation = Incarnation { clock_offset, clock_uncertainty, ..incarnation };
        Ok(Answer { sent, incarnation, value })
    }
}

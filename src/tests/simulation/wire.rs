//! A client's end of the way to a node: the third implementation of the trait, beside the table in memory
//! and the Redis server. What a call comes to is the same as there: an answer, a refusal, or silence.

use std::sync::Arc;

use futures::FutureExt;

use super::{
    server::{Ask, Reply},
    world::Sim,
};
use crate::{
    error::NodeError,
    message::{self, Answer, CallParams, Command, Enqueue, Extend, Incarnation, Release, Report},
    node::{Call, Node, timeout_at},
    resource::Resource,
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

    fn call(&self, batch: &[Command], params: CallParams) -> Call<message::Replies> {
        let ask = match batch {
            [Command::Release(_), ..] => Ask::Release(of(batch, release), params),
            [Command::Extend(_), ..] => Ask::Extend(of(batch, extend), params),
            _ => Ask::Enqueue(of(batch, enqueue), params),
        };
        let harmless = batch.first().is_some_and(Command::is_final_release);
        let refused_after = (!harmless).then_some(params.deadline);
        self.ask(ask, params.deadline, refused_after, |reply| {
            Some(match reply {
                Reply::Enqueued(all) => {
                    all.into_iter().map(message::Reply::Enqueued).map(Ok).collect()
                }
                Reply::Extended(all) => {
                    all.into_iter().map(message::Reply::Extended).map(Ok).collect()
                }
                Reply::Released(all) => {
                    all.into_iter().map(message::Reply::Released).map(Ok).collect()
                }
                Reply::Report(_) => return None,
            })
        })
    }

    fn inspect(&self, resource: &Arc<Resource>, deadline: Time) -> Call<Report> {
        self.ask(Ask::Inspect(resource.clone()), deadline, None, |reply| match reply {
            Reply::Report(report) => Some(report),
            _ => None,
        })
    }

    fn resources(&self, _: &str, _: u64, _: Time) -> Call<message::Used> {
        unreachable!("no simulated run lists the names");
    }

    fn take_away(&self, _: &Arc<Resource>, _: &str, _: bool, _: Time) -> Call<bool> {
        unreachable!("no simulated run takes a lock away");
    }

    fn incarnation(&self) -> Result<Incarnation, NodeError> {
        let incarnation = self.sim.with(|world| world.ways[self.client][self.node].look());
        incarnation.ok_or_else(|| NodeError::Down("not connected".into()))
    }
}

/// The commands of a batch of one kind.
fn of<T>(batch: &[Command], read: fn(&Command) -> Option<T>) -> Vec<T> {
    batch.iter().filter_map(read).collect()
}

fn enqueue(command: &Command) -> Option<Enqueue> {
    match command {
        Command::Enqueue(command) => Some(command.clone()),
        _ => None,
    }
}

fn extend(command: &Command) -> Option<Extend> {
    match command {
        Command::Extend(command) => Some(command.clone()),
        _ => None,
    }
}

fn release(command: &Command) -> Option<Release> {
    match command {
        Command::Release(command) => Some(command.clone()),
        _ => None,
    }
}

impl Wire {
    fn ask<T: Send + 'static>(
        &self,
        ask: Ask,
        deadline: Time,
        refused_after: Option<Time>,
        read: fn(Reply) -> Option<T>,
    ) -> Call<T> {
        let wire = self.clone();
        async move {
            let started = wire.clock.now();
            let mut sent = None;
            let outcome = {
                let attempt = wire.attempt(&ask, refused_after, read, &mut sent);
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

    async fn attempt<T>(
        &self,
        ask: &Ask,
        refused_after: Option<Time>,
        read: fn(Reply) -> Option<T>,
        in_flight: &mut Option<(u64, u64)>,
    ) -> Result<Answer<T>, NodeError> {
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
        let (millis, reply) = answer.await.map_err(|_| NodeError::Broken)?;
        let received = self.clock.now();
        clock.learn(millis, sent, received);
        if reply.is_none() {
            clock.correct(millis, sent, received);
        }
        let (clock_offset, clock_uncertainty) = clock.known();
        let incarnation = Incarnation { clock_offset, clock_uncertainty, ..incarnation };
        let value = read(reply.ok_or(NodeError::Late)?).ok_or(NodeError::Garbled)?;
        Ok(Answer { sent, incarnation, value })
    }
}

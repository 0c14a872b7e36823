//! A client's end of the way to a node: the third implementation of the trait, beside the memory node
//! and the Redis server. What a call comes to is the same as there: an answer, a refusal, or silence.

use std::sync::Arc;

use futures::FutureExt;

use super::world::Sim;
use crate::{
    error::NodeError,
    node::{Call, Node, timeout_at, wire::Invocation},
    proto::{nodes::Status, time::Time},
    runtime::Clock,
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

    fn status(&self) -> Status {
        self.sim.with(|world| world.ways[self.client][self.node].status())
    }

    fn refusal(&self) -> Option<NodeError> {
        None
    }

    fn call(&self, epoch: u64, invocation: Invocation, deadline: Time) -> Call {
        let (sim, clock, over) = (self.sim.clone(), self.clock, (self.client, self.node, epoch));
        async move {
            let sent = clock.now();
            let call = sim.with(|world| world.send(over, invocation.clone(), deadline));
            let (node_clock, answer) = call.ok_or(NodeError::Broken)?;
            let answer = async { answer.await.map_err(|_| NodeError::Broken) };
            let reply = timeout_at(clock, deadline, answer).await;
            if matches!(reply, Err(NodeError::TimedOut)) {
                sim.with(|world| world.unanswered(over, sent));
            }
            invocation.answers(reply?, &node_clock, sent, clock.now())
        }
        .boxed()
    }
}

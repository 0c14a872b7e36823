//! A Redis server as a node.
//!
//! A batch becomes one `EVALSHA` ([`encode`](super::encode)) on the present session ([`session`](super::session)),
//! which the supervisor ([`link`](super::link)) provides.

use std::{fmt, sync::Arc};

use futures::{FutureExt, future};
use redis::Value;

use super::{
    Call, Context, Node, dial::Source, encode::Invocation, link::Link, reply, roster::Roster,
    session::Session,
};
use crate::{
    error::NodeError,
    message::{Answer, CallParams, Command, Enqueued, Incarnation, Replies, Reply},
    telemetry,
    time::Time,
};

/// One Redis server.
pub(crate) struct RedisNode {
    name: Arc<str>,
    link: Link,
}

impl RedisNode {
    /// Connects to `source` and stays connected. Needs a runtime.
    pub(crate) fn open(source: Source, context: Context, roster: Arc<Roster>) -> Arc<Self> {
        let name: Arc<str> = source.name(context.events.node).into();
        let link = Link::start(source, name.clone(), context, roster);
        Arc::new(Self { name, link })
    }

    /// Waits until the first connection attempt has succeeded, failed or timed out (see `Source::patience`). Returns an
    /// error if the node is down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: it only observes the supervisor.
    pub(crate) async fn greeted(&self) -> Result<(), NodeError> {
        self.link.greeted().await
    }

    fn down<T: Send + 'static>(&self, error: NodeError) -> Call<T> {
        telemetry::node_failed(&self.name, &error);
        future::ready(Err(error)).boxed()
    }
}

impl Node for RedisNode {
    fn name(&self) -> &str {
        &self.name
    }

    fn call(&self, batch: &[Command], params: CallParams) -> Call<Replies> {
        let session = match self.link.session() {
            Ok(session) => session,
            Err(error) => return self.down(error),
        };
        let request = session.encode(batch, &params);
        let waits = |it: &Command| matches!(it, Command::Enqueue(it) if it.number.is_some());
        let polls = batch.iter().any(waits);
        let deadline = params.deadline;
        Box::pin(async move {
            let answer = session.call(&request, deadline).await?;
            let answer = answer.map(|answers| reply::replies(&answers));
            if polls {
                note_votes(&session, &answer);
            }
            Ok(answer)
        })
    }

    fn query(&self, query: Invocation, deadline: Time) -> Call<Vec<Value>> {
        match self.link.session() {
            Ok(session) => Box::pin(async move { session.call(&query, deadline).await }),
            Err(error) => self.down(error),
        }
    }

    fn incarnation(&self) -> Result<Incarnation, NodeError> {
        self.link.look(|session| session.incarnation())
    }
}

impl fmt::Debug for RedisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RedisNode").field(&self.name).finish()
    }
}

/// Notes if a waiter had to ask for a vote that the server should have pushed.
fn note_votes(session: &Session, answer: &Answer<Replies>) {
    let is_vote = |reply: &Reply| matches!(reply, Reply::Enqueued(Enqueued::Voted { .. }));
    if answer.incarnation.pushes && answer.value.iter().flatten().any(is_vote) {
        session.health().vote_polled();
    }
}

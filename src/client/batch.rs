//! Batches: commands of one kind to one node, which go out in one call.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};
use smallvec::SmallVec;
use tokio::task::unconstrained;

use crate::{
    client::send_queues::Lane,
    error::NodeError,
    message::{Answer, CallParams, Command, Replies, Reply},
    node::Node,
    quorum::NodeIndex,
    request::Outgoing,
    time::Time,
};

/// Commands with the keys of their requests. Usually there is one.
pub(super) type Commands = SmallVec<[(u64, Outgoing); 1]>;

/// Commands of one kind to one node, each with the key of its request.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) commands: Commands,
    pub(super) node: NodeIndex,
    pub(super) lane: Lane,
    pub(super) sent: Time,
    pub(super) deadline: Time,
    /// How many times the batch has failed with `Late`.
    pub(super) late: u8,
}

pub(super) struct Answered {
    pub(super) batch: Batch,
    pub(super) outcome: Result<Answer<Replies>, NodeError>,
}

impl Answered {
    /// The outcome of the command at this position in the batch.
    pub(super) fn outcome_of(&self, position: usize) -> Result<Answer<Reply>, NodeError> {
        self.outcome.as_ref().map_err(Clone::clone)?.at(position)
    }
}

/// Yields `(list, position)` for the first entry of every list, then for the second of every list, and so on. Nodes
/// usually get the same requests in the same order, so one request's entries come together.
pub(super) fn side_by_side(
    lengths: impl Iterator<Item = usize> + Clone,
) -> impl Iterator<Item = (usize, usize)> {
    (0..lengths.clone().max().unwrap_or(0)).flat_map(move |position| {
        let lists = lengths.clone().enumerate();
        lists.filter_map(move |(list, length)| (position < length).then_some((list, position)))
    })
}

/// Groups the commands into batches by kind and timeout. Releases go first, so that relocking a dropped lock finds it
/// free.
pub(super) fn of(
    node: NodeIndex,
    lane: Lane,
    mut commands: Commands,
    sent: Time,
) -> impl Iterator<Item = Batch> {
    std::iter::from_fn(move || {
        let release = commands.iter().find(|(_, it)| matches!(it.command, Command::Release(_)));
        let (_, first) = release.or(commands.first())?;
        let first = first.clone();
        let is_like = |(_, other): &(u64, Outgoing)| shares_call(&first, other);
        let commands = if commands.iter().all(is_like) {
            std::mem::take(&mut commands)
        } else {
            let like;
            (like, commands) = commands.drain(..).partition(is_like);
            like
        };
        let deadline = sent.plus(first.timeout);
        Some(Batch { commands, node, lane, sent, deadline, late: 0 })
    })
}

/// Whether two commands can go in one call, which has one script, one deadline and one waiter ttl.
fn shares_call(one: &Outgoing, other: &Outgoing) -> bool {
    one.timeout == other.timeout
        && match (&one.command, &other.command) {
            (Command::Enqueue(_), Command::Enqueue(_)) => one.waiter_ttl == other.waiter_ttl,
            (Command::Extend(_), Command::Extend(_)) => true,
            (Command::Release(one), Command::Release(other)) => one.is_final == other.is_final,
            _ => false,
        }
}

impl Batch {
    /// The number of commands.
    pub(super) fn size(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn timeout(&self) -> Duration {
        self.deadline.since(self.sent)
    }

    /// Creates the call that sends this batch when polled.
    pub(super) fn send(self, node: &dyn Node, params: CallParams) -> BoxFuture<'static, Answered> {
        let commands: Vec<_> = self.commands.iter().map(|(_, it)| it.command.clone()).collect();
        let waiter_ttl =
            self.commands.first().map_or(params.waiter_ttl, |(_, first)| first.waiter_ttl);
        let params = CallParams { deadline: self.deadline, waiter_ttl, ..params };
        // If Tokio's cooperative budget ran out between two calls, they could be sent out of order, and a release could
        // overtake the command that it undoes (C3).
        let call = unconstrained(node.call(&commands, params));
        call.map(|outcome| Answered { batch: self, outcome }).boxed()
    }
}

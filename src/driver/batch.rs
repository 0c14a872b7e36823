//! The commands that travel to a node in one call.

use smallvec::{SmallVec, smallvec};

use super::{Key, queues::Lane};
use crate::proto::{
    message::Command,
    quorum::NodeIndex,
    time::{ServerTime, Time},
};

/// How many commands one call carries: enough for batching to pay off, and few enough for the
/// server to serve others in between.
pub(super) const BATCH: usize = 128;

/// The commands of one call. They share a deadline, so they must have the same timeout.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) node: NodeIndex,
    pub(super) lane: Lane,
    pub(super) session_id: u64,
    pub(super) sent_at: Time,
    /// When the client stops waiting for the reply.
    pub(super) deadline: Time,
    /// When the node stops accepting the call (R1).
    pub(super) node_deadline: ServerTime,
    pub(super) commands: Vec<Command>,
    /// The key of each command's request.
    pub(super) keys: SmallVec<[Key; 1]>,
}

impl Batch {
    pub(super) fn push(&mut self, key: Key, command: Command) {
        self.keys.push(key);
        self.commands.push(command);
    }

    /// One batch for each command.
    pub(super) fn split(&self) -> impl Iterator<Item = Self> {
        let pairs = self.keys.iter().zip(&self.commands);
        pairs.map(|(key, command)| Self {
            keys: smallvec![*key],
            commands: vec![command.clone()],
            ..*self
        })
    }
}

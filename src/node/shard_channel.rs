//! The subscription to a client's shard channel, which saves a command in each handoff but is never required.

use std::sync::atomic::{AtomicU8, Ordering};

use redis::cmd;

use super::connection::Connection;

/// After this many unanswered attempts in a row, a proxy is the likely cause. One may be just a broken connection.
const MOST_UNANSWERED: u8 = 2;

/// Remembers across connections whether a node answers `SSUBSCRIBE`.
#[derive(Debug, Default)]
pub(super) struct ShardChannel {
    unanswered: AtomicU8,
}

impl ShardChannel {
    /// How many attempts in a row got no answer.
    pub(super) fn unanswered(&self) -> u8 {
        self.unanswered.load(Ordering::Relaxed)
    }

    /// Subscribes, unless too many attempts got no answer. A refusal counts as an answer.
    pub(super) async fn subscribe(&self, connection: &Connection, name: &str) {
        if self.unanswered() >= MOST_UNANSWERED {
            return;
        }
        // Count first, because a timeout drops this future.
        self.unanswered.fetch_add(1, Ordering::Relaxed);
        let reply = connection.request(cmd("SSUBSCRIBE").arg(name)).await;
        if reply.err().is_none_or(|error| error.code().is_some()) {
            self.unanswered.store(0, Ordering::Relaxed);
        }
    }
}

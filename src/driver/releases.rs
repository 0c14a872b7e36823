//! The releases that a node's next primary may lack (R16).
//!
//! Replication is asynchronous, so a successor can have a vote or a place whose release reached only
//! the old primary. Nobody holds that vote, but it would block its queue until it expired. The
//! driver therefore keeps each release until the replicas have it, and repeats it in a new term.
//!
//! Only requests that have left the table are kept here. The others repeat their own releases.

use std::collections::BTreeMap;

use super::Key;
use crate::proto::{nodes::TermInfo, request::Release, time::Time};

/// The most releases that are kept for one node. Together they take about 8 MB.
pub(crate) const CAPACITY: usize = 16_384;

/// From this many on, the client does not wait for the replicas to acknowledge by themselves, which
/// they do once a second.
const BACKLOG: usize = CAPACITY / 4;

/// The releases that one node's primary has confirmed in its present term.
#[derive(Debug, Default)]
pub(super) struct Releases {
    /// The first session of that term. `None` for a lone server, which has no successor.
    first_session: Option<u64>,
    /// In the order in which their requests began.
    kept: BTreeMap<Key, Release>,
}

impl Releases {
    /// Whether the node has terms, so that its releases must be kept.
    pub(super) fn are_needed(&self) -> bool {
        self.first_session.is_some()
    }

    /// Whether a session belonged to an earlier term.
    pub(super) fn is_of_earlier_term(&self, session_id: u64) -> bool {
        self.first_session.is_some_and(|first| session_id < first)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.kept.len() >= BACKLOG
    }

    /// Keeps the release of the request `key`, if there is room.
    pub(super) fn keep(&mut self, key: Key, release: Release) {
        self.kept.insert(key, release);

        // A successor has the votes of the requests that were alive when replication stopped. Those
        // began before the ones that fill the room afterwards.
        if self.kept.len() > CAPACITY {
            self.kept.pop_last();
        }
    }

    /// Takes note of the node's present term. If that is a new one, returns the releases to repeat.
    /// Otherwise forgets those that the replicas have, or whose votes would have expired by `now`.
    pub(super) fn follow(&mut self, term: TermInfo, now: Time) -> Option<Vec<Release>> {
        if self.first_session == Some(term.first_session) {
            self.kept
                .retain(|_, release| release.may_be_needed(term, now));
            return None;
        }

        self.first_session = Some(term.first_session);
        Some(std::mem::take(&mut self.kept).into_values().collect())
    }
}

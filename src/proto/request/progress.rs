//! A waiter's progress through the queue, from which its time limit is derived (R2).

use std::time::Duration;

use crate::proto::time::Time;

/// Where a waiter stands, and since when.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WaitProgress {
    /// How many waiters are ahead; `None` if the request has never had to wait.
    position: Option<u64>,
    /// When the wait began, or the position last changed.
    moved_at: Time,
    /// When the waiter last reached its time limit, and queried all nodes to check that it is stuck.
    checked_at: Option<Time>,
    outage: Option<Outage>,
    /// After an outage, the waiter takes the lock only by commands that were sent from then on.
    resumes_at: Option<Time>,
}

/// A time during which the waiter has had no quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Outage {
    began_at: Time,
    /// When the waiter was last seen to be without a quorum.
    seen_at: Time,
}

impl WaitProgress {
    pub(super) fn new(now: Time) -> Self {
        Self {
            position: None,
            moved_at: now,
            checked_at: None,
            outage: None,
            resumes_at: None,
        }
    }

    pub(super) fn position(&self) -> Option<u64> {
        self.position
    }

    /// Whether the request has ever had to wait.
    pub(super) fn has_queued(&self) -> bool {
        self.position.is_some()
    }

    pub(super) fn moved_at(&self) -> Time {
        self.moved_at
    }

    pub(super) fn checked_at(&self) -> Option<Time> {
        self.checked_at
    }

    pub(super) fn resumes_at(&self) -> Option<Time> {
        self.resumes_at
    }

    /// Counts the time without progress from `time` on.
    pub(super) fn restart(&mut self, time: Time) {
        self.moved_at = time;
    }

    /// Records the position. Any change counts as progress: after an outage, earlier waiters
    /// return, and the position may rise before it falls.
    pub(super) fn move_to(&mut self, position: u64, now: Time) {
        if self.position.is_some_and(|old| old != position) {
            self.moved_at = now;
        }
        self.position = Some(position);
    }

    /// Records that the waiter has queried all nodes at its time limit.
    pub(super) fn check(&mut self, now: Time) {
        self.checked_at = Some(now);
    }

    /// Keeps the waiter from taking the lock before `time`, so that earlier ones can return (F2).
    pub(super) fn resume_at(&mut self, time: Time) {
        self.resumes_at = Some(time);
    }

    /// Ends the outage if a quorum has answered commands that were sent after it began.
    pub(super) fn note_quorum(&mut self, known_as_of: Time) {
        if self
            .outage
            .is_some_and(|outage| outage.began_at < known_as_of)
        {
            self.outage = None;
        }
    }

    /// Records that the waiter has no quorum at `now`. A new outage counts from `began_at`.
    pub(super) fn note_outage(&mut self, began_at: Time, now: Time) {
        let outage = self.outage.get_or_insert(Outage {
            began_at,
            seen_at: now,
        });
        outage.seen_at = now;
    }

    /// When the present outage has lasted for `limit`. Returns `None` unless the outage was seen to
    /// go on until that time, or until `now`.
    pub(super) fn outage_limit(&self, limit: Duration, now: Time) -> Option<Time> {
        let outage = self.outage?;
        let end = outage.began_at.plus(limit);
        (outage.seen_at >= end.min(now)).then_some(end)
    }
}

//! The primary lease: until when a client counts the replies of a server.
//!
//! An old primary may go on replying after a failover, and cannot tell that it has been replaced.
//! Its replicas prove nothing, because one of them may have been promoted. So only a
//! [look-up](super::look_up) confirms a primary, and a reply or a push counts only for a short
//! while after one.
//!
//! A *member* is a client that has an entry in the primary's list of clients, and *refreshes* it
//! regularly. After a failover, the new primary waits for the members in that list.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use tokio::sync::Notify;

use super::{
    kind::Kind,
    timing::{IDLE, IDLE_SHARED_AGE},
};
use crate::{
    error::{Cause, Down},
    proto::time::Time,
    runtime::{Clock, lock},
};

/// What a primary lease rests on.
#[derive(Clone, Debug, Default)]
pub(super) struct Confirmation {
    /// `None` until the handshake is over.
    kind: Option<Kind>,
    /// How long the primary lease lasts.
    duration: Duration,
    /// The last moment at which the server is known to have had no successor.
    pub(super) confirmed_at: Time,
    /// When a member sent the last refresh that found its entry.
    refreshed_at: Time,
    /// When the last call was made.
    pub(super) used_at: Time,
    /// Why the last look-up failed.
    look_up_failure: Option<Cause>,
    /// Why the last refresh failed.
    refresh_failure: Option<Cause>,
}

impl Confirmation {
    /// Whether a reply or a push that has arrived at `received` counts, because the server is known
    /// to have been the primary shortly before.
    pub(super) fn covers(&self, received: Time) -> bool {
        let Some(kind) = self.kind else {
            return false;
        };
        if !kind.needs_primary_lease(self.confirmed_at) {
            return true;
        }

        // A member also needs a recent refresh. Otherwise its entry could expire while it holds a
        // lock, and a new primary would not wait for it.
        let mut as_of = self.confirmed_at;
        if kind == Kind::Member {
            as_of = as_of.min(self.refreshed_at);
        }
        received < as_of.plus(self.duration)
    }

    /// Why the primary lease is not being renewed, for the error that a caller sees. `None` if
    /// nothing is known to be wrong.
    pub(super) fn obstacle(&self, now: Time) -> Option<Cause> {
        // Members share their look-ups through refreshes, so a failed refresh is the first cause.
        if let Some(failure) = &self.refresh_failure {
            return Some(failure.clone().into_outage());
        }
        if now < self.confirmed_at.plus(self.duration) {
            return None;
        }

        let obstacle = match &self.look_up_failure {
            Some(failure) => Down::Unconfirmed(Box::new(failure.clone())),
            None => Down::SlowLookUps,
        };
        Some(obstacle.into())
    }

    pub(super) fn is_idle(&self, now: Time) -> bool {
        now.since(self.used_at) >= IDLE
    }
}

/// A [`Confirmation`] that calls can wait for.
#[derive(Debug)]
pub(super) struct PrimaryLease {
    clock: Clock,
    state: Mutex<Confirmation>,
    /// Wakes its waiters in order. A `watch` channel wakes them at random, so no run would replay.
    changed: Notify,
}

impl PrimaryLease {
    /// A primary lease that covers nothing yet.
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Starts the primary lease of a server that a look-up begun at `asked_at` has found.
    pub(super) fn start(&self, kind: Kind, duration: Duration, asked_at: Time) {
        *lock(&self.state) = Confirmation {
            kind: Some(kind),
            duration,
            confirmed_at: asked_at,
            used_at: self.clock.now(),
            ..Confirmation::default()
        };
        self.changed.notify_waiters();
    }

    pub(super) fn get(&self) -> MutexGuard<'_, Confirmation> {
        lock(&self.state)
    }

    /// Notes that the client is not idle, so that look-ups keep the primary lease fresh.
    pub(super) fn note_use(&self) {
        let now = self.clock.now();

        let mut state = lock(&self.state);
        let was_idle = state.is_idle(now);
        state.used_at = now;
        drop(state);

        // The background task has to plan anew only if the client was idle.
        if was_idle {
            self.changed.notify_waiters();
        }
    }

    /// Notes that a look-up begun at `began_at` has reached the server.
    pub(super) fn confirm(&self, began_at: Time) {
        self.update(|state| {
            if began_at > state.confirmed_at {
                state.confirmed_at = began_at;
                state.look_up_failure = None;
            }
        });
    }

    /// Notes that a refresh of the term record, sent at `sent_at`, has found the client's entry.
    pub(super) fn refresh(&self, sent_at: Time) {
        self.update(|state| state.refreshed_at = sent_at);
    }

    /// Notes whether a refresh has failed, and why. This wakes nobody, since it covers no reply.
    pub(super) fn set_refresh_failure(&self, failure: Option<Cause>) {
        lock(&self.state).refresh_failure = failure;
    }

    /// Notes why a look-up has failed.
    pub(super) fn fail(&self, error: Cause) {
        self.update(|state| state.look_up_failure = Some(error));
    }

    /// Changes the state, and wakes all waiters.
    fn update(&self, change: impl FnOnce(&mut Confirmation)) {
        change(&mut lock(&self.state));
        self.changed.notify_waiters();
    }

    /// Waits until `is_met`.
    pub(super) async fn until(&self, is_met: impl Fn(&Confirmation) -> bool) {
        loop {
            // This future hears of every change after its creation, so it must precede the check.
            let changed = self.changed.notified();
            if is_met(&self.get()) {
                return;
            }
            changed.await;
        }
    }

    /// Sleeps until the time that `due` gives. That time is computed again whenever the state
    /// changes, for example when an idle client makes a call and needs a look-up sooner.
    pub(super) async fn sleep(&self, due: impl Fn(&Confirmation, Time) -> Time) {
        loop {
            let changed = self.changed.notified();
            let until = due(&self.get(), self.clock.now());
            tokio::select! {
                biased;
                () = self.clock.sleep_until(until) => return,
                () = changed => {}
            }
        }
    }

    /// Whether the attempts to confirm the primary are failing. An idle client lets its primary
    /// lease lapse for a while.
    pub(super) fn is_stale(&self) -> bool {
        let a_while_ago = self.clock.now().minus(IDLE_SHARED_AGE);
        !self.get().covers(a_while_ago)
    }

    /// The error for a reply that no confirmation covers.
    pub(super) fn error(&self) -> Cause {
        let obstacle = self.get().obstacle(self.clock.now());
        obstacle.unwrap_or(Down::SlowLookUps.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s9_a_reply_counts_only_soon_after_a_look_up_and_after_a_members_refresh() {
        let at = |seconds| Time::ORIGIN.plus(Duration::from_secs(seconds));
        let nanosecond = Duration::from_nanos(1);

        for (kind, refreshed_at, end) in [
            (Kind::Member, at(11), Some(at(13))),
            (Kind::Member, at(8), Some(at(11))),
            (Kind::Observer, at(0), Some(at(13))),
            (Kind::Young { until: at(10) }, at(0), Some(at(13))),
            (Kind::Young { until: at(9) }, at(0), None),
            (Kind::Lone, at(0), None),
        ] {
            let state = Confirmation {
                kind: Some(kind),
                duration: Duration::from_secs(3),
                confirmed_at: at(10),
                refreshed_at,
                ..Confirmation::default()
            };

            let last_moment = end.unwrap_or(Time::NEVER).minus(nanosecond);
            assert!(state.covers(last_moment), "{kind:?}");
            assert!(end.is_none_or(|end| !state.covers(end)), "{kind:?}");
        }
    }
}

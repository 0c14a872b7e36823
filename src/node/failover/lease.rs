//! The primary lease: until when a client counts the replies of a server.
//!
//! An old primary may go on replying after a failover, and cannot tell that it has been replaced.
//! Its replicas prove nothing, because one of them may have been promoted. So only a
//! [look-up](super::look_up) confirms a primary, and a reply or a push counts only for a short
//! while after one.

use std::time::Duration;

use tokio::sync::watch;

use super::{
    kind::Kind,
    timing::{IDLE, IDLE_SHARED_AGE},
};
use crate::{
    error::{Cause, Down},
    proto::time::Time,
    runtime::Clock,
};

/// What a primary lease rests on.
#[derive(Clone, Debug, Default)]
pub(super) struct Confirmation {
    /// `None` until the handshake is over.
    kind: Option<Kind>,
    /// How long the primary lease lasts.
    duration: Duration,
    /// The last moment at which the server is known to have had no successor.
    pub(super) confirmed: Time,
    /// When a member sent the last refresh that found its entry. The entry must outlast every vote.
    refreshed: Time,
    /// When the last call was made.
    pub(super) used: Time,
    /// Why the last look-up failed.
    failure: Option<Cause>,
    /// Why the last refresh failed.
    refresh_failure: Option<Cause>,
}

impl Confirmation {
    /// Whether a message that has arrived at `received` counts.
    pub(super) fn covers(&self, received: Time) -> bool {
        received < self.as_of().plus(self.duration)
    }

    /// What keeps the primary lease from being renewed, if anything is known to.
    pub(super) fn obstacle(&self, now: Time) -> Option<Cause> {
        // Members share their look-ups through refreshes, so a failed refresh is the first cause.
        if let Some(failure) = &self.refresh_failure {
            return Some(failure.clone().into_outage());
        }
        if now < self.confirmed.plus(self.duration) {
            return None;
        }
        let failure = self.failure.clone().map(Box::new);
        Some(failure.map_or(Down::SlowLookUps, Down::Unconfirmed).into())
    }

    pub(super) fn is_idle(&self, now: Time) -> bool {
        now.since(self.used) >= IDLE
    }

    fn as_of(&self) -> Time {
        match self.kind {
            None => Time::ORIGIN,
            Some(Kind::Member) => self.confirmed.min(self.refreshed),
            Some(kind) if kind.needs_primary_lease(self.confirmed) => self.confirmed,
            Some(_) => Time::NEVER,
        }
    }
}

/// A [`Confirmation`] that calls can wait for.
#[derive(Debug)]
pub(super) struct PrimaryLease {
    clock: Clock,
    state: watch::Sender<Confirmation>,
}

impl PrimaryLease {
    /// A primary lease that covers nothing yet.
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            state: watch::Sender::default(),
        }
    }

    /// Starts the primary lease of a server that a look-up begun at `asked` has found.
    pub(super) fn start(&self, kind: Kind, duration: Duration, asked: Time) {
        let (kind, used) = (Some(kind), self.clock.now());
        self.state.send_replace(Confirmation {
            kind,
            duration,
            confirmed: asked,
            used,
            ..Confirmation::default()
        });
    }

    pub(super) fn get(&self) -> watch::Ref<'_, Confirmation> {
        self.state.borrow()
    }

    /// Notes that a call is being made, so that the primary lease is kept fresh.
    pub(super) fn need(&self) {
        let now = self.clock.now();
        self.state
            .send_if_modified(|state| now.since(std::mem::replace(&mut state.used, now)) >= IDLE);
    }

    /// Notes that a look-up begun at `as_of` has reached the server.
    pub(super) fn confirm(&self, as_of: Time) {
        self.state.send_modify(|state| {
            if as_of > state.confirmed {
                (state.confirmed, state.failure) = (as_of, None);
            }
        });
    }

    /// Notes that a refresh of the term record, sent at `sent`, has found the client's entry.
    pub(super) fn refresh(&self, sent: Time) {
        self.state.send_modify(|state| state.refreshed = sent);
    }

    /// Notes whether a refresh has failed, and why. This wakes nobody, since it covers no reply.
    pub(super) fn set_refresh_failure(&self, failure: Option<Cause>) {
        self.state.send_if_modified(|state| {
            state.refresh_failure = failure;
            false
        });
    }

    /// Notes why a look-up has failed.
    pub(super) fn fail(&self, error: Cause) {
        self.state.send_modify(|state| state.failure = Some(error));
    }

    /// Waits until `is_met`.
    pub(super) async fn until(&self, is_met: impl Fn(&Confirmation) -> bool) {
        let mut changes = self.state.subscribe();
        while !is_met(&self.get()) {
            // This cannot fail, since `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Sleeps until the time that `due` gives, which may change meanwhile.
    pub(super) async fn sleep(&self, due: impl Fn(&Confirmation, Time) -> Time) {
        let mut changes = self.state.subscribe();
        loop {
            changes.mark_unchanged();
            let until = due(&self.get(), self.clock.now());
            tokio::select! {
                biased;
                () = self.clock.sleep_until(until) => return,
                _ = changes.changed() => {}
            }
        }
    }

    /// Whether the attempts to confirm the primary are failing. An idle client lets its primary
    /// lease lapse for a while.
    pub(super) fn is_stale(&self) -> bool {
        !self.get().covers(self.clock.now().minus(IDLE_SHARED_AGE))
    }

    /// The error for a reply that no confirmation covers.
    pub(super) fn error(&self) -> Cause {
        self.get()
            .obstacle(self.clock.now())
            .unwrap_or(Down::SlowLookUps.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s9_a_reply_counts_only_soon_after_a_look_up_and_after_a_members_refresh() {
        let at = |seconds| Time::ORIGIN.plus(Duration::from_secs(seconds));
        let until = |seconds: u64| at(seconds + 3);
        for (kind, refreshed, end) in [
            (Kind::Member, 11, until(10)),
            (Kind::Member, 8, until(8)),
            (Kind::Observer, 0, until(10)),
            (Kind::Young { until: at(10) }, 0, until(10)),
            (Kind::Young { until: at(9) }, 0, Time::NEVER),
            (Kind::Lone, 0, Time::NEVER),
        ] {
            let state = Confirmation {
                kind: Some(kind),
                duration: Duration::from_secs(3),
                confirmed: at(10),
                refreshed: at(refreshed),
                ..Confirmation::default()
            };
            assert!(
                state.covers(end.minus(Duration::from_nanos(1))) && !state.covers(end),
                "{kind:?}"
            );
        }
    }
}

//! Tracks whether a connection is still usable.

use std::{
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use crate::time::Time;

/// After this many timeouts in a row, the connection counts as dead. One timeout may be a fluke, but waiting longer
/// piles up commands that a hung server would run later.
const MAX_TIMEOUTS: u32 = 3;

/// A call starts a little after its deadline was set, so even a full timeout may fall short by this much.
const SETUP: Duration = Duration::from_millis(2);

/// Tracks a session's liveness and why it ended. Shared with the push handler.
#[derive(Debug, Default)]
pub(crate) struct Health {
    lost: OnceLock<&'static str>,
    notify: Notify,
    timeouts: AtomicU32,
    last: Mutex<Time>,
    /// Whether the client knows of the session.
    open: AtomicBool,
    /// Set when the server pushes a vote, and cleared when a waiter finds its vote by polling.
    pushed: AtomicBool,
    unpushed: Notify,
}

impl Health {
    /// Ends the session. Only the first cause is kept.
    pub(crate) fn lose(&self, cause: &'static str) {
        if self.lost.set(cause).is_ok() {
            self.notify.notify_one();
        }
    }

    /// Starts accepting pushes, now that the client knows of the session.
    pub(crate) fn open(&self) {
        self.open.store(true, Ordering::Release);
    }

    /// Ends the session and ignores further pushes, which could be mistaken for the next session's (S5).
    pub(crate) fn close(&self, cause: &'static str) {
        self.lose(cause);
        self.open.store(false, Ordering::Release);
    }

    /// Notes that the server has pushed a vote.
    pub(crate) fn vote_pushed(&self) {
        self.pushed.store(true, Ordering::Relaxed);
    }

    /// Notes that a waiter found its vote by polling.
    pub(crate) fn vote_polled(&self) {
        if !self.pushed.swap(false, Ordering::Relaxed) {
            self.unpushed.notify_one();
        }
    }

    /// Waits until a vote comes without a push. That may be chance, or the scripts may no longer publish.
    pub(crate) async fn unpushed(&self) {
        self.unpushed.notified().await;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// Why the session ended, if it did.
    pub(crate) fn cause(&self) -> Option<&'static str> {
        self.lost.get().copied()
    }

    /// Waits until the session ends. Only one task, the supervisor, may wait.
    pub(crate) async fn lost(&self) -> &'static str {
        loop {
            if let Some(cause) = self.cause() {
                return cause;
            }
            self.notify.notified().await;
        }
    }

    /// When the server last answered.
    pub(crate) fn last(&self) -> Time {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a sign of life.
    pub(crate) fn heard(&self, now: Time) {
        self.timeouts.store(0, Ordering::Relaxed);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        *last = now.max(*last);
    }

    /// Records a timeout of a call sent at `sent`. If the server has answered other calls since, it is merely slow.
    /// Reconnecting would then put all leases in doubt, and slow the server further.
    ///
    /// A command for a short lease may time out in less than a round trip, so only a call that has waited for the full
    /// `node_timeout` ends the session (L6). If no command waits that long, the next heartbeat does.
    pub(crate) fn unanswered(&self, sent: Time, waited: Duration, node_timeout: Duration) {
        if self.last() > sent || waited < node_timeout / 2 {
            return;
        }
        let earlier = self.timeouts.fetch_add(1, Ordering::Relaxed);
        if earlier >= MAX_TIMEOUTS - 1 && waited + SETUP >= node_timeout {
            self.lose("no answer in time");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL_WAIT: Duration = Duration::from_millis(500);

    #[test]
    fn only_timeouts_in_a_row_end_a_session() {
        let (health, sent) = (Health::default(), Time::default());
        health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        health.heard(sent);
        health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(health.cause(), None);
        health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(health.cause(), Some("no answer in time"));
    }

    #[test]
    fn l6_short_timeouts_end_a_session_only_together_with_a_full_one() {
        let (health, sent) = (Health::default(), Time::default());
        for _ in 0..10 {
            health.unanswered(sent, FULL_WAIT / 2, FULL_WAIT);
        }
        assert_eq!(health.cause(), None);
        health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(health.cause(), Some("no answer in time"));
    }

    #[test]
    fn a_server_that_answers_other_calls_is_slow_and_not_gone() {
        let (health, sent) = (Health::default(), Time::default());
        let later = sent.plus(Duration::from_millis(1));
        health.heard(later);
        for _ in 0..10 {
            health.unanswered(sent, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(health.cause(), None);
        for _ in 0..3 {
            health.unanswered(later, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(health.cause(), Some("no answer in time"));
    }

    #[test]
    fn the_first_cause_stands_and_wakes_the_supervisor() {
        let health = Health::default();
        let mut lost = tokio_test::task::spawn(health.lost());
        tokio_test::assert_pending!(lost.poll());
        health.lose("first");
        health.lose("second");
        assert!(lost.is_woken());
        assert_eq!(tokio_test::assert_ready!(lost.poll()), "first");
    }

    #[test]
    fn signs_of_life_that_arrive_out_of_order_do_not_age_it() {
        let health = Health::default();
        let later = Time::default().plus(Duration::from_secs(1));
        health.heard(later);
        health.heard(Time::default());
        assert_eq!(health.last(), later);
    }
}

//! Whether a session is alive, and if not, why it has ended.

use std::{
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;

use super::timing::CALL_SETUP;
use crate::{
    error::{Cause, SessionEnd, WrongServer},
    proto::time::Time,
    runtime::lock,
};

/// After this many timeouts in a row, the connection counts as dead. One timeout may be a fluke,
/// but waiting longer piles up commands that a hung server would run later.
const MAX_TIMEOUTS: u32 = 3;

impl SessionEnd {
    /// Returns the reason to end the session, if `failure` shows that the connection is unusable.
    pub(super) fn after(failure: &Cause) -> Option<Self> {
        Some(match failure {
            Cause::Broken => Self::Broken,
            Cause::Garbled => Self::Garbled,
            // Name this cause now, because the next handshake may miss it by chance.
            Cause::WrongServer(WrongServer::SeveralServers) => Self::SeveralServers,
            Cause::WrongServer(_) => Self::Unusable,
            _ => return failure.is_deposed().then_some(Self::Deposed),
        })
    }
}

/// Tracks a session's liveness and why it ended. Shared with the push handler.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    lost: OnceLock<SessionEnd>,
    notify: Notify,
    /// Asks the supervisor for a heartbeat.
    pub(super) wants_heartbeat: Notify,
    timeouts: AtomicU32,
    last: Mutex<Time>,
}

impl Liveness {
    /// Ends the session. Only the first cause is kept.
    pub(super) fn lose(&self, cause: SessionEnd) {
        if self.lost.set(cause).is_ok() {
            self.notify.notify_one();
        }
    }

    /// Why the session ended, if it did.
    pub(super) fn cause(&self) -> Option<SessionEnd> {
        self.lost.get().copied()
    }

    /// Waits until the session ends. Only one task, the supervisor, may wait.
    pub(super) async fn lost(&self) -> SessionEnd {
        loop {
            if let Some(cause) = self.cause() {
                return cause;
            }
            self.notify.notified().await;
        }
    }

    /// When the server last replied.
    pub(super) fn last(&self) -> Time {
        *lock(&self.last)
    }

    /// Notes a sign of life.
    pub(super) fn heard(&self, now: Time) {
        self.timeouts.store(0, Ordering::Relaxed);
        let mut last = lock(&self.last);
        *last = now.max(*last);
    }

    /// Records a timeout of a call sent at `sent`. If the server has replied to other calls since,
    /// it is merely slow. Reconnecting would then put all leases in doubt, and slow the server
    /// further.
    ///
    /// A command for a short lease may time out in less than a round trip, so only a call that has
    /// waited for the full `node_timeout` ends the session (L6). If no command waits that long, the
    /// next heartbeat does.
    pub(super) fn unanswered(&self, sent: Time, waited: Duration, node_timeout: Duration) {
        if self.last() > sent || waited < node_timeout / 2 {
            return;
        }
        let earlier = self.timeouts.fetch_add(1, Ordering::Relaxed);
        if earlier >= MAX_TIMEOUTS - 1 && waited + CALL_SETUP >= node_timeout {
            self.lose(SessionEnd::Silent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL_WAIT: Duration = Duration::from_millis(500);

    #[test]
    fn only_timeouts_in_a_row_end_a_session() {
        let (liveness, sent) = (Liveness::default(), Time::default());
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.heard(sent);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.cause(), None);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.cause(), Some(SessionEnd::Silent));
    }

    #[test]
    fn l6_short_timeouts_end_a_session_only_together_with_a_full_one() {
        let (liveness, sent) = (Liveness::default(), Time::default());
        for _ in 0..10 {
            liveness.unanswered(sent, FULL_WAIT / 2, FULL_WAIT);
        }
        assert_eq!(liveness.cause(), None);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.cause(), Some(SessionEnd::Silent));
    }

    #[test]
    fn a_server_that_replies_to_other_calls_is_slow_and_not_gone() {
        let (liveness, sent) = (Liveness::default(), Time::default());
        let later = sent.plus(Duration::from_millis(1));
        liveness.heard(later);
        for _ in 0..10 {
            liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(liveness.cause(), None);
        for _ in 0..3 {
            liveness.unanswered(later, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(liveness.cause(), Some(SessionEnd::Silent));
    }

    #[test]
    fn the_first_cause_is_kept_and_wakes_the_supervisor() {
        let liveness = Liveness::default();
        let mut lost = tokio_test::task::spawn(liveness.lost());
        tokio_test::assert_pending!(lost.poll());
        liveness.lose(SessionEnd::Broken);
        liveness.lose(SessionEnd::Silent);
        assert!(lost.is_woken());
        assert_eq!(tokio_test::assert_ready!(lost.poll()), SessionEnd::Broken);
    }

    #[test]
    fn the_time_of_the_last_reply_never_goes_back() {
        let liveness = Liveness::default();
        let later = Time::default().plus(Duration::from_secs(1));
        liveness.heard(later);
        liveness.heard(Time::default());
        assert_eq!(liveness.last(), later);
    }
}

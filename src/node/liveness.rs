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
        if failure.is_deposed() {
            return Some(Self::Deposed);
        }

        match failure {
            Cause::Broken => Some(Self::Broken),
            Cause::Garbled => Some(Self::Garbled),
            // The next handshake would name any other problem of the setup, but may miss this one
            // by reaching only one of the servers.
            Cause::WrongServer(WrongServer::SeveralServers) => Some(Self::SeveralServers),
            Cause::WrongServer(_) => Some(Self::Unusable),
            _ => None,
        }
    }
}

/// Tracks a session's liveness and why it ended. Shared with the push handler.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    end: OnceLock<SessionEnd>,
    /// Wakes the supervisor when the session ends.
    has_ended: Notify,
    /// Asks the supervisor for a heartbeat.
    pub(super) wants_heartbeat: Notify,
    /// How many calls have timed out since the last reply.
    timeouts: AtomicU32,
    last_reply: Mutex<Time>,
}

impl Liveness {
    /// Ends the session. Only the first cause is kept.
    pub(super) fn lose(&self, cause: SessionEnd) {
        let is_first = self.end.set(cause).is_ok();
        if is_first {
            self.has_ended.notify_one();
        }
    }

    /// Why the session ended, if it did.
    pub(super) fn end(&self) -> Option<SessionEnd> {
        self.end.get().copied()
    }

    /// Waits until the session ends. Only one task, the supervisor, may wait.
    pub(super) async fn lost(&self) -> SessionEnd {
        loop {
            if let Some(cause) = self.end() {
                return cause;
            }
            self.has_ended.notified().await;
        }
    }

    /// When the server last replied.
    pub(super) fn last_reply(&self) -> Time {
        *lock(&self.last_reply)
    }

    /// Notes a sign of life.
    pub(super) fn heard(&self, now: Time) {
        self.timeouts.store(0, Ordering::Relaxed);

        let mut last_reply = lock(&self.last_reply);
        *last_reply = now.max(*last_reply);
    }

    /// Records that a call sent at `sent` has timed out after it `waited`. Ends the session if too
    /// many calls in a row have.
    pub(super) fn unanswered(&self, sent: Time, waited: Duration, node_timeout: Duration) {
        // A server that has replied to other calls since is merely slow. Reconnecting would put all
        // leases in doubt, and slow the server further.
        if self.last_reply() > sent {
            return;
        }

        // A command for a short lease may time out in less than a round trip, which says nothing
        // about the server.
        if waited < node_timeout / 2 {
            return;
        }

        let earlier_timeouts = self.timeouts.fetch_add(1, Ordering::Relaxed);
        let are_too_many = earlier_timeouts >= MAX_TIMEOUTS - 1;

        // Only a call that has waited for the full `node_timeout` ends the session. Otherwise a
        // short lease could cut off a slow server that longer leases still depend on (L6). If no
        // command waits that long, the next heartbeat does.
        let has_waited_in_full = waited + CALL_SETUP >= node_timeout;
        if are_too_many && has_waited_in_full {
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
        let liveness = Liveness::default();
        let sent = Time::default();

        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.heard(sent);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.end(), None);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.end(), Some(SessionEnd::Silent));
    }

    #[test]
    fn l6_short_timeouts_end_a_session_only_together_with_a_full_one() {
        let liveness = Liveness::default();
        let sent = Time::default();

        for _ in 0..10 {
            liveness.unanswered(sent, FULL_WAIT / 2, FULL_WAIT);
        }
        assert_eq!(liveness.end(), None);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.end(), Some(SessionEnd::Silent));
    }

    #[test]
    fn a_server_that_replies_to_other_calls_is_slow_and_not_gone() {
        let liveness = Liveness::default();
        let sent = Time::default();

        let later = sent.plus(Duration::from_millis(1));
        liveness.heard(later);
        for _ in 0..10 {
            liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(liveness.end(), None);
        for _ in 0..3 {
            liveness.unanswered(later, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(liveness.end(), Some(SessionEnd::Silent));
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
        assert_eq!(liveness.last_reply(), later);
    }
}

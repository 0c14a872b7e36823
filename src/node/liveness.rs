//! Whether a session's replies still count: is the connection alive, and is its server still the
//! primary?

use std::{
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::sync::{Notify, watch};

use super::{
    error,
    timing::{CALL_SETUP, IDLE, IDLE_LOOK_UP_AGE, PRIMARY_LEASE, REFRESH},
};
use crate::{
    error::{NodeError, WrongServer},
    proto::time::Time,
    runtime::{Clock, lock},
};

/// After this many timeouts in a row, the connection counts as dead. One timeout may be a fluke,
/// but waiting longer piles up commands that a hung server would run later.
const MAX_TIMEOUTS: u32 = 3;

/// Why a session has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionEnd {
    Broken,
    Silent,
    Garbled,
    /// The next handshake reports the details.
    Unusable,
    SeveralServers,
    /// The server is no longer the primary.
    Deposed,
    /// The client's entry in the term record has expired.
    Expelled,
    /// The client has left the term for good.
    Left,
    /// A lone server has got a replica, so the next session must join a term.
    Replicated,
    /// New connections reach another server, although this one is still running.
    Moved,
    /// A proxy has kept the connection open, and switched to another server.
    Switched,
}

impl SessionEnd {
    /// Returns the reason to end the session, if `failure` shows that the connection is unusable.
    pub(super) fn after(failure: &NodeError) -> Option<Self> {
        Some(match failure {
            NodeError::Broken => Self::Broken,
            NodeError::Garbled => Self::Garbled,
            // Name this cause now, because the next handshake may miss it by chance.
            NodeError::WrongServer(WrongServer::SeveralServers) => Self::SeveralServers,
            NodeError::WrongServer(_) => Self::Unusable,
            _ => return failure.is_deposed().then_some(Self::Deposed),
        })
    }

    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Broken => "the connection broke",
            Self::Silent => "no reply in time",
            Self::Garbled => "a reply was not understood",
            Self::Unusable => "the server can no longer be used",
            Self::SeveralServers => "the address leads to several servers",
            Self::Deposed => "another server is the primary",
            Self::Expelled => "this client was silent for too long",
            Self::Left => "the client is shut down",
            Self::Replicated => "the server has got a replica",
            Self::Moved => "its address leads to another server",
            Self::Switched => "another server replies on the connection",
        }
    }
}

impl From<SessionEnd> for NodeError {
    fn from(end: SessionEnd) -> Self {
        Self::Down(end.text().to_owned())
    }
}

/// Tracks a session's liveness and why it ended. Shared with the push handler.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    lost: OnceLock<SessionEnd>,
    notify: Notify,
    /// Asks the supervisor for a heartbeat.
    pub(super) doubts: Notify,
    timeouts: AtomicU32,
    last: Mutex<Time>,
    /// Set if the server is the primary of a group, or may be one that has restarted.
    pub(super) lease: OnceLock<PrimaryLease>,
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

/// The time until which a client treats the server of a session as the primary. A look-up extends
/// it.
#[derive(Debug)]
pub(super) struct PrimaryLease {
    clock: Clock,
    state: watch::Sender<Confirmations>,
}

#[derive(Clone, Debug)]
struct Confirmations {
    /// The last moments at which the server had no successor, and at which this client was a
    /// member of its term.
    confirmed: Time,
    refreshed: Time,
    /// When the last call was made.
    used: Time,
    /// Why the last look-up failed.
    failure: Option<NodeError>,
}

impl Confirmations {
    fn as_of(&self) -> Time {
        self.confirmed.min(self.refreshed)
    }
}

impl PrimaryLease {
    /// Creates the primary lease for a server. A look-up begun at `asked` reached that server. The
    /// lease covers nothing before the first [`refresh`](Self::refresh).
    pub(super) fn new(clock: Clock, asked: Time) -> Self {
        Self {
            clock,
            state: watch::Sender::new(Confirmations {
                confirmed: asked,
                refreshed: Time::ORIGIN,
                used: clock.now(),
                failure: None,
            }),
        }
    }

    /// Like [`new`](Self::new), for a server that seems to be alone. It needs no refreshes.
    pub(super) fn without_term(clock: Clock, asked: Time) -> Self {
        let lease = Self::new(clock, asked);
        lease.refresh(Time::NEVER);
        lease
    }

    pub(super) fn has_term(&self) -> bool {
        self.state.borrow().refreshed != Time::NEVER
    }

    /// Notes that a call is being made, so that the lease is kept fresh.
    pub(super) fn need(&self) {
        let now = self.clock.now();
        self.state
            .send_if_modified(|state| now.since(std::mem::replace(&mut state.used, now)) >= IDLE);
    }

    /// Whether a message that has arrived at `received` counts.
    pub(super) fn covers(&self, received: Time) -> bool {
        received < self.state.borrow().as_of().plus(PRIMARY_LEASE)
    }

    pub(super) fn covers_now(&self) -> bool {
        self.covers(self.clock.now())
    }

    /// Waits until a message that has arrived at `received` counts. A later confirmation covers it
    /// as well.
    pub(super) async fn wait_for(&self, received: Time) {
        let mut changes = self.state.subscribe();
        while !self.covers(received) {
            // This cannot fail, since `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Whether the attempts to confirm the primary are failing.
    pub(super) fn is_stale(&self) -> bool {
        self.clock.now().since(self.state.borrow().as_of()) > IDLE_LOOK_UP_AGE + REFRESH * 2
    }

    /// The error for a reply that no confirmation covers.
    pub(super) fn error(&self) -> NodeError {
        let doubt = "no look-up confirms that the server is still the primary";
        error::down(doubt, self.state.borrow().failure.as_ref())
    }

    /// The last moment at which the server is known to have had no successor.
    pub(super) fn confirmed(&self) -> Time {
        self.state.borrow().confirmed
    }

    /// Notes that a refresh of the term record, sent at `sent`, has found the client's entry.
    pub(super) fn refresh(&self, sent: Time) {
        self.state.send_modify(|state| state.refreshed = sent);
    }

    /// Notes why a look-up has failed.
    pub(super) fn fail(&self, error: NodeError) {
        self.state.send_modify(|state| state.failure = Some(error));
    }

    /// Notes that a look-up begun at `as_of` has reached the server.
    pub(super) fn confirm(&self, as_of: Time) {
        self.state.send_modify(|state| {
            if as_of > state.confirmed {
                (state.confirmed, state.failure) = (as_of, None);
            }
        });
    }

    pub(super) fn is_idle(&self) -> bool {
        self.clock.now().since(self.state.borrow().used) >= IDLE
    }

    /// Sleeps until `from() + busy`, or until `from() + idle` while the client is idle.
    pub(super) async fn sleep(&self, from: impl Fn() -> Time, busy: Duration, idle: Duration) {
        let mut changes = self.state.subscribe();
        loop {
            changes.mark_unchanged();
            let until = from().plus(if self.is_idle() { idle } else { busy });
            tokio::select! {
                biased;
                () = self.clock.sleep_until(until) => return,
                _ = changes.changed() => {}
            }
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

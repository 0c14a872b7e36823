//! How long a node waits before its next connection attempt.
//!
//! Two streaks cause a delay: attempts that fail, and sessions that end soon after they began. The
//! delay doubles with the length of the streak.

use std::time::Duration;

use crate::{error::Cause, proto::time::Time};

/// The delay doubles from this.
const LEAST_DELAY: Duration = Duration::from_millis(10);

/// The longest delay at the start of an outage. It is short, because leases may be waiting to be
/// renewed.
const EARLY_OUTAGE_DELAY: Duration = Duration::from_millis(250);

/// The longest delay late in an outage.
const LATE_OUTAGE_DELAY: Duration = Duration::from_secs(1);

/// The longest delay while the server is unsuitable, or keeps closing connections.
const LONGEST_DELAY: Duration = Duration::from_secs(2);

/// A session that ends sooner is short-lived.
const STEADY_AFTER: Duration = Duration::from_secs(5);

/// A session that delivered replies for longer than this is reopened without delay.
const USEFUL_AFTER: Duration = Duration::from_millis(100);

/// The recent connection attempts and sessions of one node.
pub(super) struct Backoff {
    /// How many attempts in a row have failed.
    failures: u32,
    /// How many sessions in a row were short-lived.
    short_lived: u32,
    /// When the last session ended, or else when the first attempt began.
    down_since: Time,
}

impl Backoff {
    pub(super) fn new(now: Time) -> Self {
        Self {
            failures: 0,
            short_lived: 0,
            down_since: now,
        }
    }

    pub(super) fn short_lived(&self) -> u32 {
        self.short_lived
    }

    /// For how long the node has had no session.
    pub(super) fn outage(&self, now: Time) -> Duration {
        now.since(self.down_since)
    }

    /// Records the end of a session that `began` earlier. Returns the delay before the next
    /// attempt, if there is one.
    pub(super) fn after_session(
        &mut self,
        began: Time,
        last_reply: Time,
        now: Time,
    ) -> Option<Duration> {
        self.failures = 0;
        self.down_since = now;

        if now.since(began) >= STEADY_AFTER {
            self.short_lived = 0;
            return None;
        }
        self.short_lived = self.short_lived.saturating_add(1);

        // A single disconnect is usually a restart, so reconnect at once.
        if self.short_lived == 1 {
            return None;
        }

        // Also reconnect at once if the short session has delivered replies for a while. Renewals
        // get through in such sessions, and a delay could cost a lease (L6).
        if last_reply > began.plus(USEFUL_AFTER) {
            return None;
        }

        // The server keeps closing new connections, so reconnecting at once would be a busy loop.
        Some(doubled(self.short_lived).min(LONGEST_DELAY))
    }

    /// Records an attempt that has failed with `error`. Returns the delay before the next one.
    pub(super) fn after_failure(&mut self, error: &Cause, now: Time) -> Duration {
        self.failures = self.failures.saturating_add(1);
        if error.is_lasting() {
            return LONGEST_DELAY;
        }

        let longest = (self.outage(now) / 10).clamp(EARLY_OUTAGE_DELAY, LATE_OUTAGE_DELAY);
        doubled(self.failures).min(longest)
    }
}

/// The delay after a streak of this length, before any limit. Ten doublings exceed every limit.
fn doubled(streak: u32) -> Duration {
    LEAST_DELAY * (1 << streak.min(10))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::WrongServer;

    fn at(millis: u64) -> Time {
        Time::ORIGIN.plus(Duration::from_millis(millis))
    }

    #[test]
    fn failures_double_the_delay_up_to_a_limit_that_grows_with_the_outage() {
        let mut backoff = Backoff::new(at(0));
        let mut fail_at = |millis| backoff.after_failure(&Cause::ConnectionRefused, at(millis));

        let delays = [0, 0, 0, 0, 0, 5_000, 60_000].map(|millis| fail_at(millis).as_millis());
        assert_eq!(delays, [20, 40, 80, 160, 250, 500, 1000]);
    }

    #[test]
    fn a_lasting_failure_gets_the_longest_delay_at_once() {
        let error = WrongServer::NeedsAuthentication.into();
        assert_eq!(
            Backoff::new(at(0)).after_failure(&error, at(0)),
            LONGEST_DELAY
        );
    }

    #[test]
    fn l6_only_repeated_sessions_that_are_short_and_useless_cause_a_delay() {
        let mut backoff = Backoff::new(at(0));
        let mut end = |last_reply, now| backoff.after_session(at(0), at(last_reply), at(now));

        assert_eq!(end(0, 10), None, "the first");
        assert_eq!(end(0, 10), Some(Duration::from_millis(40)));
        assert_eq!(end(101, 200), None, "a useful one");
        assert_eq!(end(0, 5_000), None, "a steady one");
        assert_eq!(end(0, 10), None, "the first after a steady one");
    }
}

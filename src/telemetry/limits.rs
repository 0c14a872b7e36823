//! Keeps the log readable when many requests meet the same trouble at once.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{proto::time::Time, runtime::lock};

/// What one partition has warned of lately.
#[derive(Debug, Default)]
pub(crate) struct Limits {
    pub(super) unpolled: RateLimit,
    pub(super) cut_off: RateLimit,
    pub(super) refused: RateLimit,
    pub(super) congested: RateLimit,
    pub(super) foreign: RateLimit,
    pub(super) unanswered: RateLimit,

    /// Whether the restart grace has been logged since the last lock was acquired.
    has_warned_of_grace: AtomicBool,
    /// Whether a failed request has been logged since then.
    has_warned_of_failure: AtomicBool,
}

impl Limits {
    /// Notes that locks are paused by a grace, and returns whether that is news.
    pub(super) fn note_grace(&self) -> bool {
        !self.has_warned_of_grace.swap(true, Ordering::Relaxed)
    }

    /// Notes that a failed request was logged.
    pub(super) fn note_failure(&self) {
        self.has_warned_of_failure.store(true, Ordering::Relaxed);
    }

    /// Notes that a lock was acquired, and returns whether that ends trouble that was logged.
    pub(super) fn note_success(&self) -> bool {
        let was_paused = self.has_warned_of_grace.swap(false, Ordering::Relaxed);
        let had_failed = self.has_warned_of_failure.swap(false, Ordering::Relaxed);
        was_paused || had_failed
    }
}

/// Lets one warning a minute through, and counts the others.
#[derive(Debug, Default)]
pub(super) struct RateLimit(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    ends_at: Time,
    suppressed: u64,
}

impl RateLimit {
    const PAUSE: Duration = Duration::from_secs(60);

    /// Returns how many warnings were suppressed since the last one; `None` if this one is
    /// suppressed, too.
    pub(super) fn pass(&self, now: Time) -> Option<u64> {
        let mut window = lock(&self.0);
        if now < window.ends_at {
            window.suppressed += 1;
            return None;
        }

        let suppressed = window.suppressed;
        *window = Window {
            ends_at: now.plus(Self::PAUSE),
            suppressed: 0,
        };
        Some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_warning_a_minute_passes_and_counts_the_suppressed_ones() {
        let limit = RateLimit::default();
        let at = |seconds| Time::default().plus(Duration::from_secs(seconds));
        assert_eq!(limit.pass(at(5)), Some(0));
        assert_eq!(limit.pass(at(5)), None);
        assert_eq!(limit.pass(at(64)), None);
        assert_eq!(limit.pass(at(65)), Some(2));
        assert_eq!(limit.pass(at(125)), Some(0));
    }
}

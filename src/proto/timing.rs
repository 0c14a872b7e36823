//! The durations of the protocol. A request's durations all derive from its *lease period*, *waiter
//! ttl* and *timeout*.
//!
//! As in Redlock (redis.io, "Distributed Locks with Redis"), a vote is valid for its ttl minus a
//! drift allowance, counted from when its command was *sent*.

use std::time::Duration;

use super::time::Time;
use crate::error::ErrorKind;

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The shortest ttl and waiter ttl: three round trips and the drift must fit in.
pub(crate) const MIN_TTL: Duration = millis(100);

/// The longest ttl: about 69 years, far below what overflows a server's clock in milliseconds.
pub(crate) const MAX_TTL: Duration = millis(1 << 41);

/// The longest waiter ttl.
pub(crate) const MAX_WAITER_TTL: Duration = millis(3_600_000);

/// The shortest node timeout.
pub(crate) const MIN_NODE_TIMEOUT: Duration = millis(10);

/// A restart grace must be longer than this. A counter runs [`HINT_LEAD`] ahead of the most
/// advanced clock, and clocks may differ by half the grace (R8).
pub(crate) const MIN_GRACE: Duration = HINT_LEAD.saturating_mul(2);

/// The longest the driver sleeps. Timers stop while the machine is suspended, but leases go on
/// expiring. The driver therefore reads the clock regularly, ends the expired leases, and so wakes
/// the callers of `lost` (S3).
pub(crate) const LONGEST_SLEEP: Duration = millis(1000);

/// Part of every drift allowance: one millisecond for the precision of key expiry, and one for
/// rounding.
const GRANULARITY: Duration = millis(2);

/// How far the hint is ahead of the most advanced clock, so that no node's clock has passed it on
/// arrival (R8).
pub(crate) const HINT_LEAD: Duration = millis(500);

/// How long a request reuses a hint, so that all nodes get the same one in a round (R8).
pub(crate) const HINT_LIFE: Duration = millis(100);

/// Servers that certainly started within this time are a new deployment (R5). Uptimes are whole
/// seconds and arrive with a delay, so each start is only known as a range. All the ranges must fit
/// within this time.
pub(crate) const TOGETHER: Duration = millis(5000);

/// Clients that reconnect within this time of each other keep their order in the queue (F2).
pub(crate) const RETURN_TIME: Duration = millis(1000);

/// How long a request waits for the other nodes' pushes after the first, before it queries them.
pub(crate) const PUSH_WAIT: Duration = millis(10);

/// The shortest interval between renewals or between polls for an expiry, and the shortest vote
/// worth requesting.
pub(crate) const LEAST_INTERVAL: Duration = millis(10);

/// The shortest pause before a failed node is retried, unless the waiter ttl is too short for it.
const LEAST_RETRY: Duration = millis(50);

/// The limit of the exponential backoff between releases to a failing node.
pub(crate) const LONGEST_RETRY: Duration = millis(1000);

/// After a burst of commands to one node, a request pauses this long between them, so that no reply
/// can cause a busy loop.
pub(crate) const PAUSE: Duration = millis(1);

/// The length of such a burst, as the sum of the pauses that it skips.
pub(crate) const BURST: Duration = millis(32);

/// A waiter with fewer waiters than this ahead of it is at the front of the queue.
pub(crate) const FRONT: u64 = 64;

/// Behind the front, a place lasts this long for each further waiter ahead, up to
/// [`LONGEST_FAR_TTL`]. The keep-alives of a long queue then cost the same for any ttl (R13).
const TTL_PER_WAITER: Duration = millis(25);
const LONGEST_FAR_TTL: Duration = millis(60_000);

/// The settings that the protocol depends on. The builder documents them for users.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Timing {
    pub(crate) retry_delay: Duration,
    pub(crate) fifo_retry_delay: Duration,
    pub(crate) fifo_ephemeral_ttl: Duration,
    pub(crate) node_timeout: Duration,
    pub(crate) clock_drift_factor: f64,
    pub(crate) restart_grace: Duration,
    /// `None`: for servers that report their uptime. The builder turns that off for local servers.
    pub(crate) wait_after_cold_start: Option<bool>,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            retry_delay: millis(200),
            fifo_retry_delay: millis(200),
            fifo_ephemeral_ttl: millis(5000),
            node_timeout: millis(500),
            clock_drift_factor: 0.01,
            restart_grace: millis(30_000),
            wait_after_cold_start: None,
        }
    }
}

impl Timing {
    /// The lease period: `ttl`, capped at the restart grace so that the grace outlasts every valid
    /// vote (R6).
    pub(crate) fn period(&self, ttl: Duration) -> Duration {
        if self.restart_grace.is_zero() {
            ttl
        } else {
            ttl.min(self.restart_grace)
        }
    }

    /// How long a place in the queue lasts without a keep-alive.
    pub(crate) fn waiter_ttl(&self, ttl: Duration) -> Duration {
        self.fifo_ephemeral_ttl.min(self.period(ttl))
    }

    /// The waiter ttl of a waiter that has `ahead` waiters in front of it (R13).
    pub(crate) fn waiter_ttl_behind(&self, ttl: Duration, ahead: u64) -> Duration {
        self.waiter_ttl(ttl).max(far_waiter_ttl(ahead))
    }

    /// How long a node has to reply to a command. A reply that takes much more than a third of the
    /// validity leaves less than `least_validity`, so the request would keep its votes without ever
    /// taking the lock (L1).
    pub(crate) fn timeout(&self, ttl: Duration) -> Duration {
        let third_of_period = self.period(ttl) / 3;
        let third_of_validity = self.refresh(ttl) + GRANULARITY;
        self.node_timeout
            .min(third_of_period)
            .min(third_of_validity)
    }

    /// How long a vote of `ttl` is valid after its command was sent.
    pub(crate) fn validity(&self, ttl: Duration) -> Duration {
        let period = self.period(ttl);
        period.saturating_sub(self.drift(period))
    }

    /// The shortest ttl whose vote is valid for `validity`, if no lease period limits it.
    pub(crate) fn ttl_for(&self, validity: Duration) -> Duration {
        let before_drift = validity.saturating_add(GRANULARITY);
        scaled(before_drift, 1.0 / (1.0 - self.clock_drift_factor))
    }

    /// The minimum validity that a guard starts with.
    pub(crate) fn least_validity(&self, ttl: Duration) -> Duration {
        self.validity(ttl) / 2
    }

    /// How often a holder confirms a vote that lasts for `ttl`.
    pub(crate) fn refresh(&self, ttl: Duration) -> Duration {
        self.keep_alive(self.period(ttl))
    }

    /// How often a waiter refreshes a place that lasts for `waiter_ttl`.
    pub(crate) fn keep_alive(&self, waiter_ttl: Duration) -> Duration {
        waiter_ttl.saturating_sub(self.drift(waiter_ttl)) / 3
    }

    /// How often a waiter polls when it cannot rely on a push.
    pub(crate) fn poll(&self, ttl: Duration) -> Duration {
        let keep_alive = self.keep_alive(self.waiter_ttl(ttl));
        self.fifo_retry_delay.max(PAUSE).min(keep_alive)
    }

    /// How often a waiter at `position` polls nodes that never push, if it has not moved for
    /// `stalled_for`.
    pub(crate) fn poll_without_pushes(
        &self,
        ttl: Duration,
        position: u64,
        stalled_for: Duration,
    ) -> Duration {
        // The waiter polls more often as its turn nears, and less often while the queue stands still.
        let turns = u32::try_from(position)
            .unwrap_or(u32::MAX)
            .saturating_add(1);
        let adaptive = (LEAST_INTERVAL * turns).max(stalled_for / 4);
        let interval = adaptive.min(self.poll(ttl));

        // Far from the front, polls are no more frequent than keep-alives (R13).
        interval.max(self.keep_alive(far_waiter_ttl(position)))
    }

    /// How long a request waits to retry a failed node, if its place lasts for `waiter_ttl`.
    pub(crate) fn retry(&self, waiter_ttl: Duration) -> Duration {
        let longest = self.keep_alive(waiter_ttl) / 2;
        self.retry_delay.max(LEAST_RETRY).min(longest)
    }

    /// The time limit of a try when the nodes disagree (R11).
    pub(crate) fn try_limit(&self) -> Duration {
        self.node_timeout * 2
    }

    /// How long a shutdown waits for the nodes beyond the quorum.
    pub(crate) fn linger(&self) -> Duration {
        self.node_timeout * 2
    }

    /// How long a restarted node's fresh votes do not count (R5).
    pub(crate) fn grace(&self) -> Duration {
        self.by_a_slow_clock(self.restart_grace)
    }

    /// How far a node's clock may be ahead of a quorum's. After a grace, the other clocks must be
    /// above every token derived from this node's clock (R8).
    pub(crate) fn longest_clock_lead(&self) -> Duration {
        self.restart_grace.saturating_sub(MIN_GRACE).max(TOGETHER)
    }

    /// How long to wait until `duration` has surely passed on another clock.
    pub(crate) fn by_a_slow_clock(&self, duration: Duration) -> Duration {
        duration.saturating_add(self.drift(duration))
    }

    fn drift(&self, duration: Duration) -> Duration {
        scaled(duration, self.clock_drift_factor).saturating_add(GRANULARITY)
    }
}

/// How long the place of a waiter lasts because of the number `ahead` of it; zero at the front.
fn far_waiter_ttl(ahead: u64) -> Duration {
    let behind_front = u32::try_from(ahead.saturating_sub(FRONT)).unwrap_or(u32::MAX);
    (TTL_PER_WAITER * behind_front).min(LONGEST_FAR_TTL)
}

/// `duration * factor`. `Duration::mul_f64` is several times slower, and every reply comes through
/// here.
pub(crate) fn scaled(duration: Duration, factor: f64) -> Duration {
    Duration::from_nanos((duration.as_secs_f64() * factor * 1e9 + 0.5) as u64)
}

/// Validates a ttl, and rounds it down to whole milliseconds as the nodes count it.
pub(crate) fn valid_ttl(ttl: Duration) -> Result<Duration, ErrorKind> {
    if ttl > MAX_TTL {
        return Err(ErrorKind::invalid("the ttl must be at most 69 years"));
    }

    let ttl = whole_millis(ttl);
    if ttl < MIN_TTL {
        let reason = format!("a ttl of {ttl:?} is too short; the minimum is {MIN_TTL:?}");
        return Err(ErrorKind::invalid(reason));
    }
    Ok(ttl)
}

/// `duration` rounded down to whole milliseconds.
pub(crate) fn whole_millis(duration: Duration) -> Duration {
    millis(as_millis(duration))
}

/// `duration` rounded up to whole milliseconds.
pub(crate) fn whole_millis_up(duration: Duration) -> Duration {
    whole_millis(duration.saturating_add(Duration::from_nanos(999_999)))
}

/// The whole milliseconds of `duration`.
pub(crate) fn as_millis(duration: Duration) -> u64 {
    let whole_seconds = duration.as_secs().saturating_mul(1000);
    whole_seconds.saturating_add(duration.subsec_millis().into())
}

/// `interval` after `from`, or up to an eighth sooner, so that commands due at about the same time
/// share a batch.
pub(crate) fn coalesce(from: Time, interval: Duration) -> Time {
    from.plus(interval).aligned(interval / 8)
}

/// The next time after `last` in a backoff that doubles the distance from `start`, beginning at
/// [`PUSH_WAIT`].
pub(crate) fn doubling(start: Time, last: Time) -> Time {
    let delay = last.since(start).max(PUSH_WAIT);
    start.max(last).plus(delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_is_valid_for_one_period_less_a_hundredth_and_two_milliseconds() {
        let timing = Timing::default();
        assert_eq!(timing.validity(millis(10_000)), millis(9898));
        assert_eq!(timing.validity(millis(600_000)), millis(29_698));
        assert_eq!(timing.validity(millis(1)), Duration::ZERO);
    }

    #[test]
    fn a_ttl_must_leave_time_for_replies_and_not_overflow_a_servers_clock() {
        assert_eq!(valid_ttl(Duration::from_micros(100_999)), Ok(MIN_TTL));
        let short = valid_ttl(Duration::from_micros(99_999));
        assert!(short.is_err());
        assert!(valid_ttl(Duration::MAX).is_err());
    }
}

//! The client's estimate of a server's clock.
//!
//! A shorter round trip gives a more precise reading. A less precise reading does not replace the current one, or
//! deadlines (S4) would shift with every delay. There are two exceptions: the current reading is old, so the clocks may
//! have drifted, or the readings contradict each other, so the clock was set.
//!
//! If this process stalls during a call, the reading is off by half the stall. Counters start from these clocks, so
//! such a reading is used only if nothing better is known (S2).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use crate::{message::Incarnation, time::Time};

/// The most that the client's and the server's clock drift apart between two regular readings, in microseconds.
const MOST_DRIFT: i64 = 50_000;

/// The age at which a reading is refreshed. The clocks drift apart by at most `MOST_DRIFT` in this time.
pub(crate) const READ_EVERY: Duration = Duration::from_secs(5);

/// A reading that took longer than this is too vague to start counters from.
pub(super) const VAGUE: Duration = Duration::from_secs(1);

/// A server's clock, as read so far.
#[derive(Debug)]
pub(crate) struct NodeClock(Mutex<Reading>);

#[derive(Clone, Copy, Debug)]
struct Reading {
    /// Microseconds, as in [`Incarnation`].
    offset: i64,
    /// The uncertainty of `offset`, in microseconds.
    doubt: i64,
    at: Time,
}

impl NodeClock {
    /// Starts from a reading of `millis`, taken between `sent` and `received`.
    pub(crate) fn read(millis: u64, sent: Time, received: Time) -> Self {
        Self(Mutex::new(Reading::of(millis, sent, received)))
    }

    /// A clock that is known exactly; see [`known`](Self::known).
    #[cfg(feature = "test-util")]
    pub(crate) fn exact(offset: i64, now: Time) -> Self {
        Self(Mutex::new(Reading { offset, doubt: 0, at: now }))
    }

    /// Returns the server's time in microseconds at the origin of the client's clock, and a bound on its error until
    /// the next reading.
    pub(crate) fn known(&self) -> (i64, Duration) {
        let known = *self.reading();
        let doubt = known.doubt.saturating_add(MOST_DRIFT);
        (known.offset, Duration::from_micros(doubt.unsigned_abs()))
    }

    /// When the reading in use was made.
    pub(crate) fn last_read(&self) -> Time {
        self.reading().at
    }

    /// Returns how far this clock is ahead of `other`, and the uncertainty, both in microseconds.
    pub(crate) fn ahead_of(&self, other: &Self, now: Time) -> (i64, i64) {
        let (own, other) = (*self.reading(), *other.reading());
        let doubt = own.doubt_at(now).saturating_add(other.doubt_at(now));
        (own.offset.saturating_sub(other.offset), doubt)
    }

    /// Converts `deadline` to milliseconds of the server's clock, at most `margin` late however uncertain the reading.
    /// A command refused too early is just resent, but one that runs late does harm and delays the release that must
    /// follow it. Never returns zero, which means no deadline.
    pub(crate) fn deadline(&self, deadline: Time, margin: Duration, now: Time) -> u64 {
        let known = *self.reading();
        let since = micros(deadline.since(Time::default()));
        // The request allows for no more error than `known` reports, so any drift beyond that, as after a long pause,
        // must shorten the deadline (S4).
        let allowed = micros(margin).min(known.doubt.saturating_add(MOST_DRIFT));
        let doubt = known.doubt_at(now).saturating_sub(allowed).max(0);
        let earliest = known.offset.saturating_sub(doubt);
        let at = earliest.saturating_add(since) / 1000;
        u64::try_from(at).unwrap_or_default().max(1)
    }

    /// Replaces the reading after the server rejected a call as late, since the old reading may have caused that.
    pub(crate) fn correct(&self, millis: u64, sent: Time, received: Time) {
        if received.since(sent) <= VAGUE {
            *self.reading() = Reading::of(millis, sent, received);
        }
    }

    /// Takes another reading into account.
    pub(crate) fn learn(&self, millis: u64, sent: Time, received: Time) {
        let new = Reading::of(millis, sent, received);
        let mut known = self.reading();
        let doubt = known.doubt_at(received);
        let apart = new.offset.saturating_sub(known.offset).saturating_abs();
        let is_old = received.since(known.at) >= READ_EVERY;
        if new.doubt <= doubt || apart > doubt.saturating_add(new.doubt) {
            *known = new;
        } else if received.since(sent) > VAGUE {
            // Move the estimate only as far as the reading requires. The drift so far becomes part of the error that
            // `known` reports; otherwise a slow link would shorten the deadlines more and more (L6).
            let offset = known
                .offset
                .clamp(new.offset.saturating_sub(new.doubt), new.offset.saturating_add(new.doubt));
            *known = Reading { offset, doubt, at: received };
        } else if is_old {
            *known = new;
        }
    }

    fn reading(&self) -> MutexGuard<'_, Reading> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reading {
    fn of(millis: u64, sent: Time, received: Time) -> Self {
        // Half the round trip, plus one millisecond because the reading is rounded down.
        let doubt = micros(received.since(sent) / 2).saturating_add(1000);
        Self { offset: Incarnation::offset(millis, sent, received), doubt, at: received }
    }

    /// The uncertainty at `now`, given a drift of at most 1 % (S1).
    fn doubt_at(&self, now: Time) -> i64 {
        let drift = micros(now.since(self.at) / 100);
        self.doubt.saturating_add(drift)
    }
}

fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::default().plus(Duration::from_millis(millis))
    }

    /// How many milliseconds the server is ahead, according to `clock`.
    fn ahead(clock: &NodeClock) -> i64 {
        clock.known().0 / 1000
    }

    #[test]
    fn s4_a_reading_that_is_too_old_gives_way_to_a_worse_one() {
        let clock = NodeClock::read(1_000, at(0), at(0));
        // The round trip has become longer, and the clock has lost 3 ms.
        clock.learn(5_097, at(4_000), at(4_200));
        assert_eq!(ahead(&clock), 1_000);
        clock.learn(7_097, at(6_000), at(6_200));
        assert_eq!(ahead(&clock), 997);
    }

    #[test]
    fn l6_deadlines_do_not_shrink_while_every_reading_is_vague() {
        let (clock, timeout) = (NodeClock::read(0, at(0), at(0)), Duration::from_millis(1500));
        for sent in (0..200_000).step_by(3000) {
            let arrives = sent + 1300;
            assert!(clock.deadline(at(sent).plus(timeout), timeout, at(sent)) > arrives, "{sent}");
            clock.learn(arrives, at(sent), at(arrives));
        }
    }

    #[test]
    fn the_shortest_way_gives_the_best_reading() {
        let clock = NodeClock::read(1_000, at(0), at(10));
        assert_eq!(ahead(&clock), 995);
        // All of the delay was on the way back; the first reading was better.
        clock.learn(1_100, at(100), at(400));
        assert_eq!(ahead(&clock), 995);
        clock.learn(1_499, at(500), at(502));
        assert_eq!(ahead(&clock), 998);
    }

    #[test]
    fn an_old_reading_gives_way() {
        let clock = NodeClock::read(1_000, at(0), at(0));
        clock.learn(101_010, at(100_000), at(100_020));
        assert_eq!(ahead(&clock), 1_000);
        clock.learn(1_001_014, at(1_000_000), at(1_000_020));
        assert_eq!(ahead(&clock), 1_004);
    }

    #[test]
    fn a_clock_that_was_set_is_followed_at_once() {
        let clock = NodeClock::read(10_000, at(0), at(0));
        clock.learn(3_000, at(100), at(300));
        assert_eq!(ahead(&clock), 2_800);
    }

    #[test]
    fn l6_a_deadline_that_was_refused_corrects_the_clock() {
        let clock = NodeClock::read(1_000, at(0), at(0));
        // The server's clock has gained less than a reading can detect.
        clock.learn(2_015, at(995), at(1_025));
        assert_eq!(ahead(&clock), 1_000);
        clock.correct(2_015, at(995), at(1_025));
        assert_eq!(ahead(&clock), 1_005);
    }

    #[test]
    fn a_deadline_is_later_than_meant_by_its_margin_at_most() {
        // Read somewhere between 100 and 140: the server is ahead by 880, or by 860 at least.
        let clock = NodeClock::read(1_000, at(100), at(140));
        let cases = [
            (0, 140, 1_060),
            (0, 10_140, 960),
            (500, 10_140, 1_031),
            (10, 140, 1_070),
            (500, 140, 1_082),
        ];
        for (margin, now, latest) in cases {
            let deadline = clock.deadline(at(200), Duration::from_millis(margin), at(now));
            assert!((latest - 2..=latest).contains(&deadline), "{deadline}");
        }
    }

    #[test]
    fn clocks_are_as_far_apart_as_both_readings_leave_open() {
        let own = NodeClock::read(5_000, at(0), at(10));
        let other = NodeClock::read(2_000, at(0), at(4));
        assert_eq!(own.ahead_of(&other, at(0)), (2_997_000, 9_000));
        assert_eq!(other.ahead_of(&own, at(0)), (-2_997_000, 9_000));
    }
}

//! Congestion control: a client sends a node less while that node's replies are slow (R13).
//!
//! An overloaded server replies too late. Clients then repeat their commands and reconnect, which
//! keeps the server overloaded. A *congestion window* prevents that by limiting the commands in
//! flight. The others wait in the client, where they cost the server nothing and cannot time out.
//!
//! The rules come from the internet's congestion control:
//!
//! - A call is *slow* if its round-trip time (RTT) is far above the *base RTT*, which is that of an
//!   idle server (LEDBAT, RFC 6817).
//! - One slow call may be a blip. Congestion begins only if all calls stay slow for another round
//!   trip (CoDel, RFC 8289). From then on, each round trip with a slow call halves the window.
//! - The window grows with the cube of the time since its last cut (CUBIC, RFC 9438). It thus
//!   recovers equally fast at any distance, and also while it is unused.

use std::time::Duration;

use crate::{
    error::Cause,
    proto::{time::Time, timing::scaled},
};

/// The smallest window. With fewer commands in a call, the call's own cost would take much of the
/// server's time. With more, a few dozen clients could still overload a small server.
const MIN_WINDOW: usize = 4;

/// A call is slow if it uses this fraction of the time between the base RTT and its timeout: 300 ms
/// by default. With less, a network's jitter would throttle an idle server. With more, calls would
/// time out before a cut took effect.
const SLOW_FRACTION: f64 = 0.6;

/// A shorter delay is never slow. The calls for the shortest ttls time out at any hiccup, and must
/// not throttle the others.
const MIN_DELAY: Duration = Duration::from_millis(50);

/// A silent node loses its session within the time of this many timeouts. If the session outlives
/// that, the node still answers heartbeats, and is only too slow for the calls.
const SILENT_TIMEOUTS: u32 = 3;

/// After the time of *n* timeouts, the window has grown by this factor times *n*³. By default that
/// is 4 commands after a second, which many clients can add at once, and 500 after 5 s.
const GROWTH: f64 = 0.5;

/// Congestion is over after the time of this many timeouts without a cut, because the window is
/// wide again by then.
const RECOVERY_TIMEOUTS: f64 = 10.0;

/// Congestion is worth a warning once it has lasted this long. A burst is usually over sooner.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The congestion window of one node. It limits nothing until its first cut.
#[derive(Debug, Default)]
pub(super) struct CongestionWindow {
    /// `None` before the first reply.
    base_rtt: Option<Duration>,
    /// When a slow call was last counted; `None` while the node is healthy.
    slow_at: Option<Time>,
    /// The session on which a slow call has failed since the last success.
    failing_session: Option<u64>,
    last_cut: Option<Cut>,
}

/// A halving of the window.
#[derive(Clone, Copy, Debug)]
struct Cut {
    at: Time,
    /// The size after the cut.
    size: usize,
    /// The timeout of the slow call. The next sign of congestion can take about as long to arrive.
    timeout: Duration,
    /// When the first cut of this congestion was made.
    congested_since: Time,
}

impl Cut {
    fn age_in_timeouts(self, now: Time) -> f64 {
        now.since(self.at).div_duration_f64(self.timeout)
    }
}

/// A call that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) session_id: u64,
    pub(super) sent_at: Time,
    pub(super) ended_at: Time,
    pub(super) timeout: Duration,
    pub(super) outcome: Outcome,
}

impl Sample {
    fn rtt(self) -> Duration {
        self.ended_at.since(self.sent_at)
    }
}

/// How a command has ended, from worst to best. A call has the best outcome of its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Failed,
    TimedOut,
    Succeeded,
}

impl Outcome {
    pub(super) fn of<T>(reply: &Result<T, Cause>) -> Self {
        match reply {
            Ok(_) => Self::Succeeded,
            Err(Cause::TimedOut | Cause::Late) => Self::TimedOut,
            Err(_) => Self::Failed,
        }
    }
}

impl CongestionWindow {
    /// The size of the window, in commands.
    pub(super) fn size(&self, now: Time) -> usize {
        let Some(cut) = self.last_cut else {
            return usize::MAX;
        };
        let age = cut.age_in_timeouts(now);
        let growth = GROWTH * age * age * age;
        cut.size.saturating_add(growth as usize)
    }

    /// Whether the window has just been cut, in a congestion that has lasted for some seconds.
    pub(super) fn should_warn(&self, now: Time) -> bool {
        self.last_cut
            .is_some_and(|cut| cut.at == now && now.since(cut.congested_since) >= WARN_AFTER)
    }

    /// Adapts the window to a call that has ended while `in_flight` commands were using the window.
    pub(super) fn on_sample(&mut self, sample: Sample, in_flight: usize) {
        let has_succeeded = sample.outcome == Outcome::Succeeded;
        if has_succeeded {
            let rtt = sample.rtt();
            self.base_rtt = Some(self.base_rtt.map_or(rtt, |base_rtt| base_rtt.min(rtt)));

            // A stall is one blip, so its failures must not add to the late reply that ends it.
            if self.is_in_outage(sample) {
                self.slow_at = None;
            }
            self.failing_session = None;
        }

        if self.is_slow(sample) {
            self.on_slow_call(sample, in_flight);
        } else if has_succeeded && self.congested_since(sample.ended_at).is_none() {
            self.slow_at = None;
        }
    }

    fn is_slow(&self, sample: Sample) -> bool {
        let base_rtt = self.base_rtt.unwrap_or_default();
        let delay = sample.rtt().saturating_sub(base_rtt);
        let headroom = sample.timeout.saturating_sub(base_rtt);
        delay >= MIN_DELAY && delay > scaled(headroom, SLOW_FRACTION)
    }

    /// Whether a call follows a failure on its session, and the node was not congested before.
    fn is_in_outage(&self, sample: Sample) -> bool {
        let is_congested = self.congested_since(sample.ended_at).is_some();
        !is_congested && self.failing_session == Some(sample.session_id)
    }

    /// Whether a slow call shows nothing beyond the last one that was counted.
    fn is_repeat(&self, sample: Sample) -> bool {
        let Some(slow_at) = self.slow_at else {
            return false;
        };

        // Sending less would not end an outage, and waiters need the whole window to return (F2).
        if self.is_in_outage(sample) {
            let may_be_silent = sample.sent_at < slow_at.plus(sample.timeout * SILENT_TIMEOUTS);
            return sample.outcome == Outcome::Failed || may_be_silent;
        }

        // The calls that were in flight together have all met the same delay.
        sample.sent_at < slow_at
    }

    fn on_slow_call(&mut self, sample: Sample, in_flight: usize) {
        if self.is_repeat(sample) {
            return;
        }
        if sample.outcome != Outcome::Succeeded {
            self.failing_session = Some(sample.session_id);
        }

        let now = sample.ended_at;
        let may_be_blip = self.slow_at.is_none();
        self.slow_at = Some(now);
        if may_be_blip {
            return;
        }

        let used = in_flight.min(self.size(now));
        if used > MIN_WINDOW {
            self.last_cut = Some(Cut {
                at: now,
                size: (used / 2).max(MIN_WINDOW),
                timeout: sample.timeout,
                congested_since: self.congested_since(now).unwrap_or(now),
            });
        } else if sample.outcome == Outcome::Succeeded {
            // A cut would not reduce so few commands. Assume that the route has become longer.
            self.base_rtt = Some(sample.rtt());
        }
    }

    /// When the present congestion began, if there is one.
    fn congested_since(&self, now: Time) -> Option<Time> {
        let cut = self.last_cut?;
        (cut.age_in_timeouts(now) < RECOVERY_TIMEOUTS).then_some(cut.congested_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNLIMITED: usize = usize::MAX;

    /// A client that makes one call after the other, with up to 200 commands in flight.
    struct Sender {
        window: CongestionWindow,
        session_id: u64,
        timeout: Duration,
        now: Time,
    }

    impl Sender {
        fn with_base_rtt(millis: u64) -> Self {
            let mut sender = Self {
                window: CongestionWindow::default(),
                session_id: 1,
                timeout: Duration::from_millis(500),
                now: Time::ORIGIN,
            };
            sender.reply_after(millis);
            sender
        }

        fn reply_after(&mut self, millis: u64) -> usize {
            self.call(millis, Outcome::Succeeded)
        }

        fn fail_after(&mut self, millis: u64) -> usize {
            self.call(millis, Outcome::Failed)
        }

        fn time_out(&mut self) -> usize {
            self.call(500, Outcome::TimedOut)
        }

        /// Returns the size of the window after the call.
        fn call(&mut self, millis: u64, outcome: Outcome) -> usize {
            let in_flight = self.window.size(self.now).min(200);
            let sample = Sample {
                session_id: self.session_id,
                sent_at: self.now,
                ended_at: self.now.plus(Duration::from_millis(millis)),
                timeout: self.timeout,
                outcome,
            };

            self.now = sample.ended_at;
            self.window.on_sample(sample, in_flight);
            self.window.size(self.now)
        }
    }

    #[test]
    fn congestion_begins_with_two_slow_round_trips_in_a_row() {
        let mut sender = Sender::with_base_rtt(1);
        let sizes = [400, 1, 400, 400, 1, 400].map(|millis| sender.reply_after(millis));
        assert_eq!(sizes, [UNLIMITED, UNLIMITED, UNLIMITED, 100, 100, 50]);
    }

    #[test]
    fn an_unused_window_grows_slowly_at_first_and_then_fast() {
        let mut sender = Sender::with_base_rtt(1);
        sender.reply_after(400);
        sender.reply_after(400);

        let size_after = |secs| {
            sender
                .window
                .size(sender.now.plus(Duration::from_secs(secs)))
        };
        assert_eq!(
            [0, 1, 5, u64::MAX].map(size_after),
            [100, 104, 600, UNLIMITED]
        );
    }

    #[test]
    fn a_call_that_fails_at_once_measures_nothing() {
        let mut sender = Sender::with_base_rtt(350);
        sender.fail_after(0);
        sender.reply_after(350);
        assert_eq!(sender.reply_after(480), UNLIMITED);

        sender.fail_after(0);
        assert_eq!(sender.reply_after(480), 100);
    }

    #[test]
    fn the_base_rtt_rises_if_the_smallest_window_does_not_help() {
        let mut sender = Sender::with_base_rtt(1);
        let sizes = [400; 10].map(|millis| sender.reply_after(millis));
        assert_eq!(sizes, [UNLIMITED, 100, 50, 25, 12, 6, 4, 4, 6, 10]);
    }

    #[test]
    fn a_call_is_judged_by_its_own_timeout_unless_that_is_tiny() {
        for (timeout, rtt, size) in [(200, 150, 100), (2000, 600, UNLIMITED), (33, 30, UNLIMITED)] {
            let mut sender = Sender::with_base_rtt(1);
            sender.timeout = Duration::from_millis(timeout);
            sender.reply_after(rtt);
            assert_eq!(sender.reply_after(rtt), size, "{timeout} ms");
        }
    }

    #[test]
    fn l1_timeouts_cut_the_window_if_the_session_outlives_them() {
        let mut sender = Sender::with_base_rtt(1);
        for _ in 0..4 {
            assert_eq!(sender.time_out(), UNLIMITED);
        }
        assert_eq!(sender.time_out(), 100);
        assert_eq!(sender.time_out(), 50);
    }

    #[test]
    fn a_stall_is_one_blip_even_if_it_ends_with_a_late_reply() {
        for timeout in [500, 2000] {
            for count in 0..=3 {
                let mut sender = Sender::with_base_rtt(1);
                sender.timeout = Duration::from_millis(timeout);
                for _ in 0..count {
                    sender.call(timeout, Outcome::TimedOut);
                }

                let size = sender.reply_after(timeout * 9 / 10);
                assert_eq!(size, UNLIMITED, "{count} timeouts of {timeout} ms");
            }
        }
    }

    #[test]
    fn l1_lasting_slowness_after_a_timeout_cuts_the_window() {
        for outcome in [Outcome::Succeeded, Outcome::TimedOut] {
            let mut sender = Sender::with_base_rtt(1);
            sender.time_out();
            sender.reply_after(400);
            assert_eq!(sender.call(500, outcome), 100, "{outcome:?}");

            // On a congested node, the late reply after a timeout counts too.
            assert_eq!(sender.time_out(), 50);
            assert_eq!(sender.reply_after(400), 25);
        }
    }

    #[test]
    fn f2_an_outage_cuts_the_window_only_if_it_recurs_after_a_reconnect() {
        let mut sender = Sender::with_base_rtt(1);
        for _ in 0..10 {
            assert_eq!(sender.fail_after(500), UNLIMITED);
        }

        sender.session_id += 1;
        assert_eq!(sender.time_out(), 100);
    }
}

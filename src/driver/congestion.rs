//! Congestion control: a client sends a node less while that node's replies are slow (R13).
//!
//! An overloaded server replies too late. Clients then repeat their commands and reconnect, which
//! keeps the server overloaded. A *congestion window* prevents that by limiting the commands in
//! flight. The others wait in the client, where they cost the server nothing and cannot time out.
//!
//! The rules come from the internet's congestion control:
//!
//! - A call is *slow* if its round-trip time (RTT) is well above the *base RTT*, which is that of
//!   an idle server (LEDBAT, RFC 6817).
//! - One slow call may be a blip. The window is halved only if all calls stay slow for another
//!   round trip (CoDel, RFC 8289).
//! - The window then grows with the cube of the time since that cut (CUBIC, RFC 9438). It thus
//!   recovers equally fast at any distance, and also while it is unused.

use std::time::Duration;

use crate::proto::time::Time;

/// The smallest window. With fewer commands in a call, the call's own cost would take much of the
/// server's time. With more, a few dozen clients could still overload a small server.
const MIN_WINDOW: usize = 8;

/// A call is slow if it uses a fifth of the time between the base RTT and `node_timeout`. The rest
/// absorbs the overshoot before a cut takes effect. By default that fifth is 100 ms, which is also
/// the longest pause that a container's CPU limit causes on a server that keeps up.
const SLOW_DIVISOR: u32 = 5;

/// After a time of *n* × `node_timeout`, the window has grown by this factor times *n*³. By default
/// that is 4 commands after a second, which many clients can add at once, and 500 after 5 s.
const GROWTH: f64 = 0.5;

/// Congestion is worth a warning once it has lasted this long. A burst is usually over sooner.
const PERSISTENT: Duration = Duration::from_secs(5);

/// Congestion is over after this many times `node_timeout` without a cut, because the window is
/// wide again by then.
const RECOVERY_TIMEOUTS: u32 = 10;

/// The congestion window of one node.
#[derive(Debug)]
pub(super) struct CongestionWindow {
    node_timeout: Duration,
    /// `None` before the first reply.
    base_rtt: Option<Duration>,
    /// When the present round trip of slow calls began; `None` after a timely reply.
    slow_since: Option<Time>,
    /// The session on which a call has timed out since the last reply.
    silent_session: Option<u64>,
    last_cut: Option<Cut>,
}

/// A halving of the window.
#[derive(Clone, Copy, Debug)]
struct Cut {
    at: Time,
    /// The size after the cut.
    size: usize,
    /// When the first cut of this congestion was made.
    congested_since: Time,
}

/// A call that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) session_id: u64,
    pub(super) sent_at: Time,
    pub(super) ended_at: Time,
    /// Whether any of its commands has succeeded.
    pub(super) has_reply: bool,
}

impl Sample {
    fn rtt(self) -> Duration {
        self.ended_at.since(self.sent_at)
    }
}

impl CongestionWindow {
    /// A window that limits nothing until its first cut.
    pub(super) fn new(node_timeout: Duration) -> Self {
        Self {
            node_timeout,
            base_rtt: None,
            slow_since: None,
            silent_session: None,
            last_cut: None,
        }
    }

    /// How many commands may be in flight.
    pub(super) fn size(&self, now: Time) -> usize {
        let Some(cut) = self.last_cut else {
            return usize::MAX;
        };
        let age = now.since(cut.at).div_duration_f64(self.node_timeout);
        let growth = GROWTH * age * age * age;
        cut.size.saturating_add(growth as usize)
    }

    /// Whether the window has just been cut, in a congestion that has lasted for some seconds.
    pub(super) fn is_persistently_congested(&self, now: Time) -> bool {
        self.last_cut
            .is_some_and(|cut| cut.at == now && now.since(cut.congested_since) >= PERSISTENT)
    }

    /// Adapts the window to a call that has ended while `in_flight` commands were using the window.
    pub(super) fn on_sample(&mut self, sample: Sample, in_flight: usize) {
        let rtt = sample.rtt();
        if sample.has_reply {
            self.base_rtt = Some(self.base_rtt.map_or(rtt, |base_rtt| base_rtt.min(rtt)));
            self.silent_session = None;
        }

        if self.is_slow(rtt) {
            self.on_slow_call(sample, in_flight);
        } else if sample.has_reply {
            self.slow_since = None;
        }
    }

    fn is_slow(&self, rtt: Duration) -> bool {
        let base_rtt = self.base_rtt.unwrap_or_default();
        let headroom = self.node_timeout.saturating_sub(base_rtt);
        rtt.saturating_sub(base_rtt) > headroom / SLOW_DIVISOR
    }

    fn on_slow_call(&mut self, sample: Sample, in_flight: usize) {
        // The calls that were in flight together have all met the same delay, so it counts once.
        if self.slow_since.is_some_and(|since| sample.sent_at < since) {
            return;
        }

        // So does a silence. Sending less would not end an outage, and the waiters need the whole
        // window to restore their places afterwards (F2).
        if !sample.has_reply {
            if self.silent_session == Some(sample.session_id) {
                return;
            }
            self.silent_session = Some(sample.session_id);
        }

        let now = sample.ended_at;
        let was_slow = self.slow_since.is_some();
        self.slow_since = Some(now);
        if !was_slow {
            return;
        }

        let used = in_flight.min(self.size(now));
        if used > MIN_WINDOW {
            self.cut(used, now);
        } else if sample.has_reply {
            // The client cannot send less, so the delay is not its doing. The route may be longer.
            self.base_rtt = Some(sample.rtt());
        }
    }

    /// Shrinks the window to half of the part that was `used`.
    fn cut(&mut self, used: usize, now: Time) {
        let recovery = self.node_timeout.saturating_mul(RECOVERY_TIMEOUTS);
        let congested_since = match self.last_cut {
            Some(cut) if now.since(cut.at) < recovery => cut.congested_since,
            _ => now,
        };

        self.last_cut = Some(Cut {
            at: now,
            size: (used / 2).max(MIN_WINDOW),
            congested_since,
        });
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
        now: Time,
    }

    impl Sender {
        fn with_base_rtt(millis: u64) -> Self {
            let mut sender = Self {
                window: CongestionWindow::new(Duration::from_millis(500)),
                session_id: 1,
                now: Time::ORIGIN,
            };
            sender.reply_after(millis);
            sender
        }

        fn reply_after(&mut self, millis: u64) -> usize {
            self.call(millis, true)
        }

        fn fail_after(&mut self, millis: u64) -> usize {
            self.call(millis, false)
        }

        /// Returns the size of the window after the call.
        fn call(&mut self, millis: u64, has_reply: bool) -> usize {
            let in_flight = self.window.size(self.now).min(200);
            let sample = Sample {
                session_id: self.session_id,
                sent_at: self.now,
                ended_at: self.now.plus(Duration::from_millis(millis)),
                has_reply,
            };

            self.now = sample.ended_at;
            self.window.on_sample(sample, in_flight);
            self.window.size(self.now)
        }
    }

    #[test]
    fn only_slow_round_trips_in_a_row_halve_the_window() {
        let mut sender = Sender::with_base_rtt(1);
        let sizes = [300, 1, 300, 300, 300].map(|millis| sender.reply_after(millis));
        assert_eq!(sizes, [UNLIMITED, UNLIMITED, UNLIMITED, 100, 50]);
    }

    #[test]
    fn an_unused_window_grows_slowly_at_first_and_then_fast() {
        let mut sender = Sender::with_base_rtt(1);
        sender.reply_after(300);
        sender.reply_after(300);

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
        let mut sender = Sender::with_base_rtt(250);
        sender.fail_after(0);
        sender.reply_after(250);
        assert_eq!(sender.reply_after(400), UNLIMITED);

        sender.fail_after(0);
        assert_eq!(sender.reply_after(400), 100);
    }

    #[test]
    fn the_base_rtt_rises_if_the_smallest_window_does_not_help() {
        let mut sender = Sender::with_base_rtt(1);
        let sizes = [250; 10].map(|millis| sender.reply_after(millis));
        assert_eq!(sizes, [UNLIMITED, 100, 50, 25, 12, 8, 8, 8, 9, 12]);
    }

    #[test]
    fn f2_a_silence_cuts_the_window_only_if_it_recurs_after_a_reconnect() {
        let mut sender = Sender::with_base_rtt(1);
        for _ in 0..10 {
            assert_eq!(sender.fail_after(500), UNLIMITED);
        }

        sender.session_id += 1;
        assert_eq!(sender.fail_after(500), 100);
    }
}

//! TCP-style, delay-based congestion control, which limits the commands in flight to one node.

use std::time::Duration;

use crate::{error::NodeError, time::Time};

/// The maximum window size, give or take a batch. It is large enough to keep a server 50 ms away busy, and small enough
/// for that server to answer well within a `node_timeout`.
pub(super) const MOST: usize = 3_200;

/// The initial and minimum window sizes. Both are small, so that a slow node can answer in time.
pub(super) const AT_FIRST: usize = 16;
pub(super) const LEAST: usize = 8;

/// The period over which the minimum round trip is measured. It must outlast a burst, which slows all answers.
const LATELY: Duration = Duration::from_secs(10);

/// Which of a node's windows a call belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Renewals and keep-alives.
    Keeping,
    /// New requests and releases.
    #[default]
    Asking,
}

/// The latency measured by one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LatencySample {
    /// How long the answer took; `None` if none came in time.
    pub(super) answer: Option<Duration>,
    pub(super) timeout: Duration,
    pub(super) at: Time,
}

impl LatencySample {
    /// What a call's outcome and duration say about the node's capacity; `None` if nothing.
    pub(super) fn of<T>(
        outcome: &Result<T, NodeError>,
        took: Duration,
        timeout: Duration,
        at: Time,
    ) -> Option<Self> {
        let answer = match outcome {
            Ok(_) => Some(took.min(timeout)),
            Err(NodeError::TimedOut) => None,
            Err(_) => return None,
        };
        Some(Self { answer, timeout, at })
    }
}

/// A congestion window. It grows while commands are held back and answers are fast, and shrinks when they are slow.
#[derive(Debug)]
pub(super) struct Window {
    lane: Lane,
    pub(super) size: usize,
    pub(super) in_flight: usize,
    /// How many commands from before the last shrink are still in flight. They reflect the same congestion, so they
    /// must not shrink the window again.
    before_shrink: usize,
}

impl Window {
    pub(super) fn new(lane: Lane) -> Self {
        Self { lane, size: AT_FIRST, in_flight: 0, before_shrink: 0 }
    }

    /// How many more commands may be sent, given a minimum window size of `least`. The `others` in flight in the other
    /// window count too, because both windows compete for the node.
    pub(super) fn room(&self, least: usize, others: usize) -> usize {
        let size = self.size.saturating_sub(others).max(least.clamp(LEAST, MOST));
        size.saturating_sub(self.in_flight)
    }

    /// Records that `size` commands have ended, and resizes the window from `sample` and the minimum round trip `rtt`.
    /// Fast answers under light load say nothing about capacity, so the window grows only while it `holds_back`
    /// commands (RFC 7661).
    pub(super) fn end(
        &mut self,
        size: usize,
        sample: Option<LatencySample>,
        rtt: Duration,
        holds_back: bool,
    ) {
        let before_shrink = self.before_shrink > 0;
        self.in_flight = self.in_flight.saturating_sub(size);
        self.before_shrink = self.before_shrink.saturating_sub(size);
        let Some(sample) = sample else {
            return;
        };
        let timeout = sample.timeout;
        let Some(answer) = sample.answer else {
            // A timeout shorter than the round trip is not a sign of congestion.
            if timeout > rtt {
                self.shrink(before_shrink);
            }
            return;
        };
        let late = answer > timeout * 3 / 4 && answer > rtt.saturating_add(timeout / 4);
        let soon = answer <= (timeout / 2).max(rtt.saturating_add(timeout / 8));
        match self.lane {
            Lane::Asking if late => self.shrink(before_shrink),
            // Grow by 50% per round trip.
            _ if soon && holds_back => self.size = (self.size + size.div_ceil(2)).min(MOST),
            _ => {}
        }
    }

    /// Halves the window, at most once per round trip.
    fn shrink(&mut self, before_shrink: bool) {
        if !before_shrink {
            self.before_shrink = self.in_flight;
            self.size = (self.size / 2).max(LEAST);
        }
    }
}

/// The shortest round trip to a node in the current and previous [`LATELY`] periods.
#[derive(Debug)]
pub(super) struct MinRtt {
    since: Time,
    shortest: Option<Duration>,
    before: Option<Duration>,
}

impl MinRtt {
    pub(super) fn new() -> Self {
        Self { since: Time::ORIGIN, shortest: None, before: None }
    }

    pub(super) fn learn(&mut self, took: Duration, now: Time) {
        if now.since(self.since) >= LATELY {
            self.since = now;
            self.before = self.shortest.take();
        }
        self.shortest = Some(self.shortest.map_or(took, |shortest| shortest.min(took)));
    }

    /// The shortest recent round trip; zero if there are no samples.
    pub(super) fn get(&self) -> Duration {
        let known = self.shortest.into_iter().chain(self.before).min();
        known.unwrap_or(Duration::ZERO)
    }
}

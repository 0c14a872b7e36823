//! Releases an ended or parked request on one node.

use std::time::Duration;

use super::{Belief, NodeState, may_have_run, pending::Route};
use crate::{
    error::NodeError,
    message::{Answer, Released},
    time::Time,
};

/// The release of a request on one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Releasing {
    in_flight: Option<InFlight>,
    confirmed: Option<Confirmed>,
    /// Whether the node may have carried out a release without confirming it.
    perhaps: bool,
    failure: Option<Box<NodeError>>,
    /// When the release failed last, and how many times in a row.
    failed_at: Time,
    failures: u8,
}

/// A release whose answer is awaited.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    serial: u32,
    /// How many commands to the node had ended when the release was sent.
    after: u8,
}

/// A release that the node confirmed.
#[derive(Clone, Copy, Debug)]
struct Confirmed {
    sent: Time,
    /// How many commands to the node had ended when the release was sent.
    after: u8,
    /// What the first confirmed release found; `None` if that is inconclusive.
    had: Option<Released>,
    /// What the last release found.
    found: Released,
    route: Route,
    /// Whether the connection is the crate's own, so that it keeps commands in order.
    pushes: bool,
}

/// The outcome of a release on one node.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    /// Not known yet.
    Open,
    /// Confirmed, but a command over an earlier connection may take the vote again.
    Shaky,
    /// Confirmed, with what the release found; `None` if that is not known.
    Confirmed(Option<Released>),
    Failed(NodeError),
}

/// After this many failed releases in a row, a shutdown may stop waiting for the node.
const FAILURES: u8 = 5;

/// The delay before retrying a failed release. It doubles with each failure.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

impl NodeState {
    pub(crate) fn send_release(&mut self, serial: u32) {
        let after = self.pending.ended();
        let release = self.release.get_or_insert_default();
        release.in_flight = Some(InFlight { serial, after });
    }

    /// Whether `serial` is the release in flight.
    pub(super) fn releases(&self, serial: u32) -> bool {
        let release = self.release.as_ref();
        release.is_some_and(|release| release.is(serial))
    }

    fn is_releasing(&self) -> bool {
        let release = self.release.as_ref();
        release.is_some_and(|release| release.in_flight.is_some())
    }

    /// Applies the outcome of release `serial`. Returns false if it was not awaited.
    pub(crate) fn on_released(
        &mut self,
        serial: u32,
        now: Time,
        earliest_grace_end: Time,
        outcome: Result<Answer<Released>, NodeError>,
    ) -> bool {
        let run = outcome.as_ref().map_or(0, |answer| answer.incarnation.run);
        let counts_until = self.counts_until(run, earliest_grace_end);
        // Finding nothing is only a loss if the request was known to have this node's vote.
        let had_vote = matches!(self.has, Belief::Vote(_) | Belief::Gone { .. });
        let vote_ended = self.vote_until().is_some_and(|until| until <= now);
        let Some(release) = &mut self.release else {
            return false;
        };
        if !release.is(serial) {
            return false;
        }
        let Some(InFlight { after, .. }) = release.in_flight.take() else {
            return false;
        };
        match outcome {
            Ok(Answer { sent, incarnation, value }) => {
                let first = release.confirmed.map(|confirmed| confirmed.had);
                // The vote may have expired, or an earlier release may have removed it. Neither counts as a loss.
                let is_loss = had_vote && !release.perhaps && !vote_ended;
                let known = value != Released::Nothing || is_loss;
                release.confirmed = Some(Confirmed {
                    sent,
                    after,
                    had: first.unwrap_or(known.then_some(value)),
                    found: value,
                    route: Route::of(Some(incarnation)),
                    pushes: incarnation.pushes,
                });
                release.failure = None;
                release.failures = 0;
                if value == Released::Nothing && had_vote {
                    self.has = Belief::Gone { in_line_until: None, counts_until };
                }
            }
            Err(error) => {
                release.perhaps |= may_have_run(&error);
                release.failure = Some(Box::new(error));
                release.failed_at = now;
                release.failures = release.failures.saturating_add(1);
            }
        }
        true
    }

    /// When the next release is due; `None` if none is needed or one is in flight.
    pub(crate) fn release_due(&self) -> Option<Time> {
        if self.is_releasing() || self.is_released() {
            return None;
        }
        let Some(release) = &self.release else {
            return Some(Time::default());
        };
        if release.failure.is_some() {
            let pause = FIRST_PAUSE * (1 << (release.failures - 1).min(5));
            return Some(release.failed_at.plus(pause.min(LONGEST_PAUSE)));
        }
        // Release again once no stray command can recreate the vote or place.
        let confirmed = release.confirmed.map(|_| self.pending.carried_out().after);
        Some(confirmed.unwrap_or_default())
    }

    /// Whether the request has no vote or place on this node, and no stray command can recreate one.
    pub(crate) fn is_released(&self) -> bool {
        if !self.may_know() || self.rejects_resource() {
            return true;
        }
        let all = self.pending.carried_out();
        let release = self.release.as_ref();
        let Some(confirmed) = release.and_then(|release| release.confirmed) else {
            return false;
        };
        let Confirmed { sent, after, found, route, pushes, .. } = confirmed;
        let all_ran = all.after <= sent || pushes && !self.pending.may_take(route, pushes, sent);
        let in_order = all.ended == after && all_ran;
        let first = all.after_find.is_some_and(|after| after <= sent);
        in_order || found != Released::Nothing && first
    }

    /// Whether the release has failed so often in a row that it may never be confirmed.
    pub(crate) fn release_fails(&self) -> bool {
        let release = self.release.as_ref();
        release.is_some_and(|release| release.failures >= FAILURES)
    }

    /// Whether the node rejects every command for this resource, because a key has the wrong type or the user lacks
    /// permission. Any vote or place there is left to expire.
    fn rejects_resource(&self) -> bool {
        let refuses = |release: &Releasing| match release.failure.as_deref() {
            Some(NodeError::NotALock) => true,
            Some(NodeError::Refused(code)) => code == "NOPERM",
            _ => false,
        };
        self.release_fails() && self.release.as_ref().is_some_and(refuses)
    }

    /// Whether the last command or release was not answered in time.
    pub(crate) fn timed_out(&self) -> bool {
        let release = self.release.as_ref();
        let release = release.and_then(|release| release.failure.as_deref());
        [self.failure.as_deref(), release].contains(&Some(&NodeError::TimedOut))
    }

    pub(crate) fn release_outcome(&self) -> Outcome {
        let Some(release) = &self.release else {
            return Outcome::Open;
        };
        match (release.confirmed, release.failure.as_deref()) {
            // The release is repeated once the stray command has expired, and only that answer is final.
            (Some(Confirmed { route, pushes, sent, .. }), failure)
                if self.pending.may_take(route, pushes, sent) =>
            {
                failure.cloned().map_or(Outcome::Shaky, Outcome::Failed)
            }
            (Some(Confirmed { had, .. }), _) => Outcome::Confirmed(had),
            (None, Some(error)) => Outcome::Failed(error.clone()),
            (None, None) => Outcome::Open,
        }
    }

    /// Restarts the failure count and retries immediately, because a caller is now waiting for the release.
    pub(crate) fn release_anew(&mut self) {
        if let Some(release) = &mut self.release {
            release.failures = u8::from(release.failure.is_some());
        }
        self.end_release_pause();
    }

    /// Makes a failed release due at once.
    pub(crate) fn end_release_pause(&mut self) {
        if let Some(release) = &mut self.release {
            release.failed_at = Time::ORIGIN;
        }
    }

    /// Clears the release state when the request rejoins the line.
    pub(crate) fn resume(&mut self) {
        self.release = None;
    }
}

impl Releasing {
    fn is(&self, serial: u32) -> bool {
        self.in_flight.is_some_and(|in_flight| in_flight.serial == serial)
    }
}

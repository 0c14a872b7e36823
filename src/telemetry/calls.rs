//! The span around a public call, and the report of a call that fails.

use std::sync::Arc;

use futures::FutureExt;
use tracing::{Instrument, Span, debug_span, field::Empty};

use super::{
    TARGET,
    limits::Limits,
    meter::{self, Meter},
};
use crate::{
    error::{Error, ErrorKind},
    proto::id::Kind,
    runtime::Clock,
};

/// A public call that may wait. It runs in its own span.
pub(crate) struct CallSpan {
    span: Span,
    kind: Kind,
    limits: Arc<Limits>,
    clock: Clock,
}

impl CallSpan {
    /// Opens the span of the method `call`. Its fencing token is filled in if the call succeeds.
    pub(crate) fn new(
        call: &'static str,
        names: &[String],
        kind: Kind,
        limits: Arc<Limits>,
        clock: Clock,
    ) -> Self {
        let span = debug_span!(
            target: TARGET,
            "lock",
            call,
            lock = names.first(),
            names = names.len(),
            mode = meter::mode_of(kind),
            fencing_token = Empty
        );
        Self {
            span,
            kind,
            limits,
            clock,
        }
    }

    /// Runs the call. `token_of` extracts the fencing token from the result.
    pub(crate) fn run<T>(
        self,
        call: impl Future<Output = Result<T, Error>>,
        token_of: impl Fn(&T) -> Option<u64>,
    ) -> impl Future<Output = Result<T, Error>> {
        // An async function would have room for two copies of the call, which is large.
        let call = call.instrument(self.span.clone());
        call.then(|outcome| self.report(outcome, token_of))
    }

    /// Records the outcome of the call, and passes it on.
    async fn report<T>(
        self,
        outcome: Result<T, Error>,
        token_of: impl Fn(&T) -> Option<u64>,
    ) -> Result<T, Error> {
        match &outcome {
            Ok(value) => {
                self.span.record("fencing_token", token_of(value));
            }
            Err(error) => {
                self.count_refusal(error.kind());
                self.span.in_scope(|| self.log_refusal(error));

                // A caller that retries a call that fails at once must not starve the runtime.
                tokio::task::coop::consume_budget().await;
            }
        }

        // Closing the span may panic. During the return, that would leak the guard in `outcome`,
        // and its lease would be renewed for ever (rust-lang/rust#47949).
        drop(self);
        outcome
    }

    /// Counts a call that ended without a guard, in the metric of refusals.
    fn count_refusal(&self, error: &ErrorKind) {
        let reason = match error {
            ErrorKind::TimedOut { .. } => "timed_out",
            ErrorKind::QueueFull { .. } => "queue_full",
            ErrorKind::NoQuorum { .. } => "no_quorum",
            ErrorKind::ShutDown => "shut_down",
            ErrorKind::Stopped => "stopped",
            // `Taken` is a normal outcome of a try. An invalid argument is the caller's own fault,
            // and no call for a lock has the other kinds.
            _ => return,
        };
        Meter::of(self.kind).count(meter::REFUSALS, 1, Some(("reason", reason)));
    }

    /// Logs a call that ended without a guard. A busy lock is normal, but an outage gets a warning,
    /// at most once a minute because it fails every call.
    fn log_refusal(&self, error: &Error) {
        let lock = error.name();
        let error = error.kind();

        if matches!(error, ErrorKind::NoQuorum { .. })
            && let Some(suppressed) = self.limits.unanswered.pass(self.clock.now())
        {
            // The next lock that is acquired then logs that the trouble is over.
            self.limits.note_failure();
            let help = "`error` gives the cause, and health() the present state; a scheduled job \
                        can use wait_for_servers";
            warn!(target: TARGET, lock, %error, suppressed, help, "locks are unavailable");
        } else {
            debug!(target: TARGET, lock, %error, "no lock");
        }
    }
}

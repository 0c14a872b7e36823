//! The span of a call that may wait, and how it ends.

use tracing::{Instrument, debug, debug_span, field::Empty, warn};

use super::{Limit, TARGET, meter};
use crate::{error::LockError, runtime::clock::Clock, time::Time};

/// The span fields of a public call.
pub(crate) struct Call<'a> {
    pub(crate) name: &'static str,
    pub(crate) resource: &'a str,
    pub(crate) shared: bool,
}

/// Runs a call that may wait in its own span. `token` extracts the fencing token from the result.
pub(crate) async fn within<T>(
    Call { name: call, resource, shared }: Call<'_>,
    limit: &Limit,
    clock: Clock,
    carry_out: impl Future<Output = Result<T, LockError>>,
    token: impl Fn(&T) -> Option<u64>,
) -> Result<T, LockError> {
    let span = debug_span!(target: TARGET, "lock", call, resource, shared, fencing_token = Empty);
    let outcome = carry_out.instrument(span.clone()).await;
    match &outcome {
        Ok(value) => {
            span.record("fencing_token", token(value));
        }
        Err(error) => span.in_scope(|| refused(resource, error, limit, clock.now())),
    }
    outcome
}

/// Reports a call that ended without a guard.
fn refused(resource: &str, error: &LockError, limit: &Limit, now: Time) {
    let reason = match error {
        LockError::TimedOut { .. } => Some("timed_out"),
        LockError::QueueFull { .. } => Some("queue_full"),
        LockError::NoQuorum(_) => Some("no_quorum"),
        LockError::ShutDown => Some("shut_down"),
        LockError::Stopped(_) => Some("stopped"),
        LockError::LeaseLost(_) | LockError::TicketSpent | LockError::Argument(_) => None,
    };
    if let Some(reason) = reason {
        meter::count(meter::REFUSALS, Some(("reason", reason)));
    }
    let unanswered = matches!(error, LockError::NoQuorum(_));
    if let Some(suppressed) = limit.pass_if(unanswered, now) {
        let help = "no lock is granted until a majority of the nodes answers and may vote; `error` has the cause for each node";
        warn!(target: TARGET, resource, %error, suppressed, help, "no quorum");
    } else {
        debug!(target: TARGET, resource, %error, "no lock");
    }
}

//! The span of a call that may wait, and how it ends.

use std::{
    future::{Future, poll_fn},
    pin::pin,
};

use tracing::{Span, debug, debug_span, field::Empty, warn};

use super::{Limit, TARGET, catch_panic, meter};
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
    let open =
        || debug_span!(target: TARGET, "lock", call, resource, shared, fencing_token = Empty);
    let span = Guarded(catch_panic(open).unwrap_or_else(Span::none));
    // Locals drop in reverse order, so a cancelled call is also dropped inside the span.
    let _leave = OnDrop(|| span.leave());
    let mut carry_out = pin!(carry_out);
    let _enter = OnDrop(|| span.enter());
    let outcome = poll_fn(|cx| span.within(|| carry_out.as_mut().poll(cx))).await;
    match &outcome {
        Ok(value) => {
            catch_panic(|| span.0.record("fencing_token", token(value)));
        }
        Err(error) => span.within(|| {
            catch_panic(|| refused(resource, error, limit, clock.now()));
        }),
    }
    outcome
}

/// A span that catches its subscriber's panics.
struct Guarded(Span);

impl Guarded {
    fn within<T>(&self, run: impl FnOnce() -> T) -> T {
        self.enter();
        let _leave = OnDrop(|| self.leave());
        run()
    }

    fn enter(&self) {
        catch_panic(|| self.0.with_subscriber(|(id, to)| to.enter(id)));
    }

    fn leave(&self) {
        catch_panic(|| self.0.with_subscriber(|(id, to)| to.exit(id)));
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        let span = std::mem::replace(&mut self.0, Span::none());
        catch_panic(|| drop(span));
    }
}

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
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

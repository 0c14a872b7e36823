//! How callers wait for a request to change.

use std::{pin::pin, sync::OnceLock};

use tokio::sync::Notify;

use crate::{error::LeaseLost, runtime::clock::Clock, time::Time};

/// The result of checking a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitStep<T> {
    Done(T),
    /// Check again when the request changes, or at the given time.
    Again(Option<Time>),
}

impl<T> Default for WaitStep<T> {
    fn default() -> Self {
        Self::Again(None)
    }
}

/// Wakes the callers that wait for a request to change.
#[derive(Debug, Default)]
pub(crate) struct Notifier {
    changed: Notify,
    /// Why the lease ended. This outlives the request's row in the table.
    lost: OnceLock<LeaseLost>,
}

impl Notifier {
    /// Wakes all waiting callers.
    pub(super) fn notify(&self) {
        self.changed.notify_waiters();
    }

    pub(super) fn note_end(&self, why: LeaseLost) {
        let _ = self.lost.set(why);
    }

    pub(super) fn lost(&self) -> Option<LeaseLost> {
        self.lost.get().copied()
    }

    /// Calls `look` now, after each change, and at the time it last asked for, until it returns `Done`.
    pub(super) async fn wait<T>(&self, clock: Clock, look: impl Fn() -> WaitStep<T>) -> T {
        loop {
            let mut changed = pin!(self.changed.notified());
            // Register before calling `look`, so that no change is missed.
            changed.as_mut().enable();
            match look() {
                WaitStep::Done(done) => return done,
                WaitStep::Again(None) => changed.await,
                WaitStep::Again(Some(until)) => tokio::select! {
                    biased;
                    () = changed => {}
                    () = clock.sleep_until(until) => {}
                },
            }
        }
    }
}

//! What the crate reports: `tracing` events and spans, and metrics ([`meter`]).
//!
//! `docs/operating.md` lists the metrics and the events above DEBUG, and tests compare it with
//! what is emitted. Those are stable: people filter and alert by them. Nothing above DEBUG is
//! emitted while all is well, and each warning says what to do in its `help` field. Callers pass
//! raw values, so nothing is formatted or allocated without a subscriber or a logger.
//!
//! A subscriber, a logger or a recorder may panic, as `tracing_subscriber::fmt` does on a full disk.
//! That must not end the task that renews the leases, so each event and each measurement goes
//! through [`ignore_panic`]. Spans do not, because they run in the caller's own task.

use std::panic::{AssertUnwindSafe, catch_unwind};

// The modules below use these instead of the macros of `tracing`.
macro_rules! debug {
    ($($event:tt)*) => { super::ignore_panic(|| tracing::debug!($($event)*)) };
}
macro_rules! info {
    ($($event:tt)*) => { super::ignore_panic(|| tracing::info!($($event)*)) };
}
macro_rules! warn {
    ($($event:tt)*) => { super::ignore_panic(|| tracing::warn!($($event)*)) };
}
macro_rules! error {
    ($($event:tt)*) => { super::ignore_panic(|| tracing::error!($($event)*)) };
}

mod calls;
mod limits;
pub(crate) mod meter;
mod nodes;
mod requests;

pub(crate) use self::{
    calls::CallSpan,
    limits::Limits,
    nodes::*,
    requests::{Gauges, emit, stopped},
};

/// The target of all events.
const TARGET: &str = "redlock_fifo";

/// Makes one report, which is lost if it panics. A report changes none of the client's state, so a
/// panic leaves nothing half done.
fn ignore_panic(report: impl FnOnce()) {
    let _ = catch_unwind(AssertUnwindSafe(report));
}

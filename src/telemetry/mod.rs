//! What the crate reports: `tracing` events and spans, and metrics ([`meter`]).
//!
//! `docs/operating.md` lists the metrics and the events above DEBUG, and tests compare it with
//! what is emitted. Those are stable: people filter and alert by them. Nothing above DEBUG is
//! emitted while all is well, and each warning says what to do in its `help` field. Callers pass
//! raw values, so nothing is formatted or allocated without a subscriber or a logger.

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

//! Metrics, reported through the `metrics` facade. Without the `metrics` feature, this module does
//! nothing.
//!
//! Every label has a bounded set of values, so names and holder ids are never labels.
#![cfg_attr(not(feature = "metrics"), allow(dead_code, unused_variables))]

use crate::proto::id::Kind;

// See `describe_all` for what each metric measures.
pub(super) const WAIT: &str = "redlock_fifo_wait_seconds";
pub(super) const HOLD: &str = "redlock_fifo_hold_seconds";
pub(super) const AHEAD: &str = "redlock_fifo_waiters_ahead";
pub(super) const MARGIN: &str = "redlock_fifo_renewal_margin_ratio";
pub(super) const WAITERS: &str = "redlock_fifo_waiters";
pub(super) const HOLDERS: &str = "redlock_fifo_holders";
pub(super) const BARE: &str = "redlock_fifo_bare_quorum_holders";
pub(super) const NODES_UP: &str = "redlock_fifo_node_connections";
pub(super) const HANDOFFS: &str = "redlock_fifo_handoffs_total";
pub(super) const RENEWALS: &str = "redlock_fifo_renewals_total";
pub(super) const LOST: &str = "redlock_fifo_leases_lost_total";
pub(super) const SPLIT_VOTES: &str = "redlock_fifo_split_votes_total";
pub(super) const UNPOLLED: &str = "redlock_fifo_unpolled_grants_total";
pub(super) const FAILOVERS: &str = "redlock_fifo_failovers_total";
pub(super) const RECOVERIES: &str = "redlock_fifo_recoveries_total";
pub(super) const REFUSALS: &str = "redlock_fifo_refusals_total";
pub(super) const NODE_ERRORS: &str = "redlock_fifo_node_errors_total";

/// The values of the label `mode`.
pub(super) const MODES: [&str; 3] = ["exclusive", "shared", "permits"];

/// The index of a kind of request in [`MODES`].
pub(super) fn mode_index(kind: Kind) -> usize {
    match kind {
        Kind::Exclusive => 0,
        Kind::Shared => 1,
        Kind::Permit { .. } => 2,
    }
}

/// The label `mode` for a kind of request.
pub(super) fn mode_of(kind: Kind) -> &'static str {
    MODES[mode_index(kind)]
}

/// The name and value of a series' second label.
type Label = Option<(&'static str, &'static str)>;

/// What a series is about, and its first label.
#[derive(Clone, Copy)]
pub(super) enum Meter<'a> {
    /// One of [`MODES`].
    Mode(&'static str),
    /// A node's address, without credentials.
    Node(&'a str),
}

impl Meter<'_> {
    /// The series of one kind of request.
    pub(super) fn of(kind: Kind) -> Self {
        Self::Mode(mode_of(kind))
    }

    pub(super) fn count(self, name: &'static str, by: u64, label: Label) {
        #[cfg(feature = "metrics")]
        super::ignore_panic(|| metrics::counter!(name, self.labels(label)).increment(by));
    }

    pub(super) fn change(self, name: &'static str, by: i32) {
        #[cfg(feature = "metrics")]
        super::ignore_panic(|| metrics::gauge!(name, self.labels(None)).increment(by));
    }

    pub(super) fn observe(self, name: &'static str, value: f64, label: Label) {
        #[cfg(feature = "metrics")]
        super::ignore_panic(|| metrics::histogram!(name, self.labels(label)).record(value));
    }

    #[cfg(feature = "metrics")]
    fn labels(self, second: Label) -> Vec<metrics::Label> {
        let first = match self {
            Self::Mode(mode) => metrics::Label::new("mode", mode),
            Self::Node(node) => metrics::Label::new("node", node.to_owned()),
        };

        match second {
            Some((name, value)) => vec![first, metrics::Label::new(name, value)],
            None => vec![first],
        }
    }
}

/// Describes the metrics to the recorder, which must already be installed. Counters and gauges
/// start at zero, because an alert on an increase would otherwise miss their first event.
pub(crate) fn describe() {
    const LOSSES: [&str; 5] = ["expired", "quorum_lost", "revoked", "max_hold", "shut_down"];
    const REASONS: [&str; 5] = [
        "timed_out",
        "queue_full",
        "no_quorum",
        "shut_down",
        "stopped",
    ];

    #[cfg(feature = "metrics")]
    super::ignore_panic(describe_all);

    for series in MODES.map(Meter::Mode) {
        for name in [HANDOFFS, RENEWALS, SPLIT_VOTES, UNPOLLED] {
            series.count(name, 0, None);
        }
        for cause in LOSSES {
            series.count(LOST, 0, Some(("cause", cause)));
        }
        for reason in REASONS {
            series.count(REFUSALS, 0, Some(("reason", reason)));
        }
        for name in [WAITERS, HOLDERS, BARE] {
            series.change(name, 0);
        }
    }
}

/// Gives the recorder the unit and the meaning of each metric.
#[cfg(feature = "metrics")]
#[rustfmt::skip]
fn describe_all() {
    use metrics::{Unit::{Count, Seconds}, describe_counter, describe_gauge, describe_histogram};

    describe_histogram!(WAIT, Seconds, "How long requests waited.");
    describe_histogram!(HOLD, Seconds, "How long leases were held.");
    describe_histogram!(AHEAD, Count, "Waiters ahead when a request joined the queue.");
    describe_histogram!(MARGIN, Count, "Fraction of a lease remaining at renewal.");

    describe_gauge!(WAITERS, Count, "Requests waiting in the queue.");
    describe_gauge!(HOLDERS, Count, "Leases currently held.");
    describe_gauge!(BARE, Count, "Leases held on only a bare quorum of the nodes.");
    describe_gauge!(NODES_UP, Count, "Open connections to the node.");

    describe_counter!(HANDOFFS, Count, "Leases acquired after waiting in the queue.");
    describe_counter!(RENEWALS, Count, "Successful renewals.");
    describe_counter!(LOST, Count, "Leases lost.");
    describe_counter!(SPLIT_VOTES, Count, "Times a waiter gave its votes back.");
    describe_counter!(UNPOLLED, Count, "Turns missed because a future was not polled.");
    describe_counter!(FAILOVERS, Count, "Failovers of the node, counted by each client.");
    describe_counter!(RECOVERIES, Count, "Pauses after a failover that have ended.");
    describe_counter!(REFUSALS, Count, "Requests that failed.");
    describe_counter!(NODE_ERRORS, Count, "Failed calls to the node.");
}

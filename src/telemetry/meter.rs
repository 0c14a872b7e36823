//! Metrics, reported through the `metrics` facade. Without the `metrics` feature, this module does
//! nothing.
//!
//! Every label has a bounded set of values, so names and holder ids are never labels.
#![cfg_attr(not(feature = "metrics"), allow(dead_code, unused_variables))]

// See `describe` for what each metric measures.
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
    pub(super) fn count(self, name: &'static str, by: u64, label: Label) {
        #[cfg(feature = "metrics")]
        metrics::counter!(name, self.labels(label)).increment(by);
    }

    pub(super) fn change(self, name: &'static str, by: i32) {
        #[cfg(feature = "metrics")]
        metrics::gauge!(name, self.labels(None)).increment(by);
    }

    pub(super) fn observe(self, name: &'static str, value: f64, label: Label) {
        #[cfg(feature = "metrics")]
        metrics::histogram!(name, self.labels(label)).record(value);
    }

    #[cfg(feature = "metrics")]
    fn labels(self, second: Label) -> Vec<metrics::Label> {
        let first = match self {
            Self::Mode(mode) => metrics::Label::new("mode", mode),
            Self::Node(node) => metrics::Label::new("node", node.to_owned()),
        };
        std::iter::once(first)
            .chain(second.as_ref().map(Into::into))
            .collect()
    }
}

/// Describes the metrics to the recorder, which must already be installed. Counters and gauges
/// start at zero, because an alert on an increase would otherwise miss their first event.
pub(crate) fn describe() {
    #[cfg(feature = "metrics")]
    {
        use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
        describe_histogram!(WAIT, Unit::Seconds, "How long requests waited.");
        describe_histogram!(HOLD, Unit::Seconds, "How long leases were held.");
        describe_histogram!(
            AHEAD,
            Unit::Count,
            "Waiters ahead when a request joined the queue."
        );
        describe_histogram!(
            MARGIN,
            Unit::Count,
            "Fraction of a lease remaining at renewal."
        );
        describe_gauge!(WAITERS, Unit::Count, "Requests waiting in the queue.");
        describe_gauge!(HOLDERS, Unit::Count, "Leases currently held.");
        describe_gauge!(
            BARE,
            Unit::Count,
            "Leases held on only a bare quorum of the nodes."
        );
        describe_gauge!(NODES_UP, Unit::Count, "Open connections to the node.");
        describe_counter!(
            HANDOFFS,
            Unit::Count,
            "Leases acquired after waiting in the queue."
        );
        describe_counter!(RENEWALS, Unit::Count, "Successful renewals.");
        describe_counter!(LOST, Unit::Count, "Leases lost.");
        describe_counter!(
            SPLIT_VOTES,
            Unit::Count,
            "Times a waiter gave its votes back."
        );
        describe_counter!(
            UNPOLLED,
            Unit::Count,
            "Turns missed because a future was not polled."
        );
        describe_counter!(
            FAILOVERS,
            Unit::Count,
            "Failovers of the node, counted by each client."
        );
        describe_counter!(
            RECOVERIES,
            Unit::Count,
            "Pauses after a failover that have ended."
        );
        describe_counter!(REFUSALS, Unit::Count, "Requests that failed.");
        describe_counter!(NODE_ERRORS, Unit::Count, "Failed calls to the node.");
    }
    for mode in MODES.map(Meter::Mode) {
        for name in [HANDOFFS, RENEWALS, SPLIT_VOTES, UNPOLLED] {
            mode.count(name, 0, None);
        }
        for cause in ["expired", "quorum_lost", "revoked", "max_hold", "shut_down"] {
            mode.count(LOST, 0, Some(("cause", cause)));
        }
        for reason in [
            "timed_out",
            "queue_full",
            "no_quorum",
            "shut_down",
            "stopped",
        ] {
            mode.count(REFUSALS, 0, Some(("reason", reason)));
        }
        for name in [WAITERS, HOLDERS, BARE] {
            mode.change(name, 0);
        }
    }
}

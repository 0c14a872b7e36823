//! Metrics, reported through the `metrics` facade. Without the `metrics` feature, this module does nothing.
//!
//! Every label has a bounded set of values, so names and holder ids are never labels. A node's label is its
//! address, without credentials.

// See `describe` for what each metric measures.
pub(crate) const WAIT: &str = "redlock_fifo_wait_seconds";
pub(crate) const HOLD: &str = "redlock_fifo_hold_seconds";
pub(crate) const AHEAD: &str = "redlock_fifo_waiters_ahead";
pub(crate) const MARGIN: &str = "redlock_fifo_renewal_margin_ratio";
pub(crate) const WAITERS: &str = "redlock_fifo_waiters";
pub(crate) const HOLDERS: &str = "redlock_fifo_holders";
pub(crate) const BARE: &str = "redlock_fifo_bare_quorum_holders";
pub(crate) const NODES_UP: &str = "redlock_fifo_node_connections";
pub(crate) const HANDOFFS: &str = "redlock_fifo_handoffs_total";
pub(crate) const RENEWALS: &str = "redlock_fifo_renewals_total";
pub(crate) const LOST: &str = "redlock_fifo_leases_lost_total";
pub(crate) const SPLIT_VOTES: &str = "redlock_fifo_split_votes_total";
pub(crate) const UNPOLLED: &str = "redlock_fifo_unpolled_grants_total";
pub(crate) const FAILOVERS: &str = "redlock_fifo_failovers_total";
pub(crate) const REFUSALS: &str = "redlock_fifo_refusals_total";
#[cfg(feature = "metrics")]
pub(crate) const NODE_ERRORS: &str = "redlock_fifo_node_errors_total";

/// A label's name and its value.
type Label<'a> = Option<(&'static str, &'a str)>;

#[cfg(feature = "metrics")]
mod facade {
    use metrics::{
        Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
    };

    use super::*;

    fn labels(label: Label<'_>) -> Vec<metrics::Label> {
        let own = |(name, value): (&'static str, &str)| metrics::Label::new(name, value.to_owned());
        label.map(own).into_iter().collect()
    }

    pub(crate) fn count(name: &'static str, label: Label<'_>) {
        counter!(name, labels(label)).increment(1);
    }

    pub(crate) fn register(name: &'static str, label: Label<'_>) {
        counter!(name, labels(label)).increment(0);
    }

    pub(crate) fn count_node_error(node: &str, kind: &'static str) {
        counter!(NODE_ERRORS, "node" => node.to_owned(), "error" => kind).increment(1);
    }

    pub(crate) fn change(name: &'static str, by: f64, label: Label<'_>) {
        gauge!(name, labels(label)).increment(by);
    }

    pub(crate) fn observe(name: &'static str, value: f64, label: Label<'_>) {
        histogram!(name, labels(label)).record(value);
    }

    /// Describes the metrics to the recorder, which must already be installed. Series known in advance start at zero,
    /// because an alert on an increase would otherwise miss their first event.
    pub(crate) fn describe() {
        let histograms = [
            (WAIT, Unit::Seconds, "How long requests waited."),
            (HOLD, Unit::Seconds, "How long leases were held."),
            (AHEAD, Unit::Count, "Waiters ahead when a request joined the line."),
            (MARGIN, Unit::Count, "Fraction of the ttl remaining at renewal."),
        ];
        for (name, unit, help) in histograms {
            describe_histogram!(name, unit, help);
        }
        for (name, help) in [
            (WAITERS, "Requests from this process waiting in line."),
            (HOLDERS, "Leases that this process holds."),
            (BARE, "Leases that this process holds on only a bare quorum of the nodes."),
            (NODES_UP, "Open connections to the node."),
        ] {
            describe_gauge!(name, Unit::Count, help);
        }
        for (name, help) in [
            (HANDOFFS, "Leases acquired after waiting in line."),
            (RENEWALS, "Renewals that got through to a quorum."),
            (LOST, "Leases that were lost."),
            (SPLIT_VOTES, "How many times votes were given back."),
            (UNPOLLED, "Grants passed on because nobody polled."),
            (FAILOVERS, "New primaries of the node that this process has seen."),
            (REFUSALS, "Calls that ended without a guard."),
            (NODE_ERRORS, "Calls to the node that failed."),
        ] {
            describe_counter!(name, Unit::Count, help);
        }
        for name in [HANDOFFS, RENEWALS, SPLIT_VOTES, UNPOLLED] {
            counter!(name).increment(0);
        }
        for cause in ["expired", "quorum_lost", "revoked", "max_hold", "shut_down"] {
            counter!(LOST, "cause" => cause).increment(0);
        }
        for reason in ["timed_out", "queue_full", "no_quorum", "shut_down", "stopped"] {
            counter!(REFUSALS, "reason" => reason).increment(0);
        }
        for name in [WAITERS, HOLDERS, BARE] {
            gauge!(name).increment(0.0);
        }
    }
}

#[cfg(not(feature = "metrics"))]
mod facade {
    use super::Label;

    pub(crate) fn count(_: &'static str, _: Label<'_>) {}

    pub(crate) fn register(_: &'static str, _: Label<'_>) {}

    pub(crate) fn count_node_error(_: &str, _: &'static str) {}

    pub(crate) fn change(_: &'static str, _: f64, _: Label<'_>) {}

    pub(crate) fn observe(_: &'static str, _: f64, _: Label<'_>) {}

    pub(crate) fn describe() {}
}

pub(crate) use facade::{change, count, count_node_error, describe, observe, register};

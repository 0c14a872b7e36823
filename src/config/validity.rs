//! How long a holder may trust a lease: what Redlock calls validity.
//!
//! As in the Redlock algorithm (redis.io, "Distributed Locks with Redis"), a lease is trusted for `ttl` minus a drift
//! allowance, counted from when its command was *sent*. The allowance covers clocks that run at different speeds, and
//! the granularity of key expiry.

use std::time::Duration;

/// One millisecond for the precision of key expiry, and one for rounding.
const GRANULARITY: Duration = Duration::from_millis(2);

/// The drift allowance: `ttl * factor` plus two milliseconds.
pub(crate) fn drift(ttl: Duration, factor: f64) -> Duration {
    // `Duration::mul_f64` is several times slower, and every answer comes through here.
    Duration::from_nanos((ttl.as_secs_f64() * factor * 1e9 + 0.5) as u64)
        .saturating_add(GRANULARITY)
}

/// The inverse of [`of`]: the ttl whose validity is this long.
pub(crate) fn undrifted(validity: Duration, factor: f64) -> Duration {
    validity.saturating_add(GRANULARITY).div_f64(1.0 - factor)
}

/// How long a lease of `ttl` can be trusted after its command was sent.
pub(crate) fn of(ttl: Duration, factor: f64) -> Duration {
    ttl.saturating_sub(drift(ttl, factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_is_a_hundredth_and_two_milliseconds() {
        assert_eq!(drift(Duration::from_secs(10), 0.01), Duration::from_millis(102));
    }

    #[test]
    fn a_ttl_is_what_its_validity_was_taken_from() {
        for factor in [0.0, 0.01, 0.5] {
            let ttl = Duration::from_millis(9000);
            let back = undrifted(of(ttl, factor), factor);
            assert!(back.abs_diff(ttl) < Duration::from_micros(1), "{back:?}");
        }
    }

    #[test]
    fn a_ttl_below_its_drift_is_never_valid() {
        assert_eq!(of(Duration::from_millis(1), 0.01), Duration::ZERO);
    }
}

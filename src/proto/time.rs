//! Timestamps: [`Time`] from the client's [`Clock`](crate::runtime::Clock), and [`ServerTime`] from
//! a server's.

use std::{num::NonZeroU64, time::Duration};

/// An instant, in nanoseconds since its clock's origin. This covers 584 years in half the size of a
/// `Duration`, which matters because each waiter stores many. The count starts at one, so that an
/// `Option<Time>` is no larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Time(NonZeroU64);

impl Time {
    /// The earliest possible time, for "long ago".
    pub(crate) const ORIGIN: Self = Self(NonZeroU64::MIN);

    /// The latest possible time.
    pub(crate) const NEVER: Self = Self(NonZeroU64::MAX);

    /// The time elapsed since `earlier`, saturating at zero.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.get().saturating_sub(earlier.0.get()))
    }

    /// Adds `duration`, saturating on overflow.
    pub(crate) fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }

    /// Subtracts `duration`, saturating at the origin.
    pub(crate) fn minus(self, duration: Duration) -> Self {
        let count = self.0.get().saturating_sub(nanos(duration));
        NonZeroU64::new(count).map_or(Self::ORIGIN, Self)
    }

    /// Rounds down to a multiple of `grid`, so that commands due at about the same time share a
    /// batch.
    pub(crate) fn aligned(self, grid: Duration) -> Self {
        let elapsed = self.0.get() - 1;
        let grid = nanos(grid).max(1);
        Self(NonZeroU64::MIN.saturating_add(elapsed / grid * grid))
    }
}

impl Default for Time {
    fn default() -> Self {
        Self::ORIGIN
    }
}

/// An instant on a server's wall clock, in milliseconds since 1970. It cannot be compared with a
/// [`Time`], or with the instants of another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ServerTime(u64);

impl ServerTime {
    pub(crate) const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    pub(crate) const fn as_millis(self) -> u64 {
        self.0
    }

    /// Adds the whole milliseconds of `duration`, saturating on overflow.
    pub(crate) fn plus(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(millis))
    }
}

/// The nanoseconds of `duration`, saturating on overflow.
fn nanos(duration: Duration) -> u64 {
    let whole_seconds = duration.as_secs().saturating_mul(1_000_000_000);
    whole_seconds.saturating_add(duration.subsec_nanos().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_saturate_instead_of_wrapping() {
        let start = Time::default();
        let later = start.plus(Duration::from_secs(1));
        assert_eq!(start.since(later), Duration::ZERO);
        assert_eq!(later.plus(Duration::MAX), start.plus(Duration::MAX));
        assert_eq!(start.minus(Duration::from_secs(1)), start);
    }

    #[test]
    fn aligned_times_of_one_window_are_equal() {
        let grid = Duration::from_millis(100);
        let at = |ms| {
            Time::default()
                .plus(Duration::from_millis(ms))
                .aligned(grid)
        };
        assert_eq!(at(201), at(299));
        assert_ne!(at(299), at(300));
    }
}

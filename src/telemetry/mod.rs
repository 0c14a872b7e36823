//! What the crate reports: events and spans of `tracing`, and metrics ([`meter`]).
//!
//! All of it is listed in `docs/observability.md`, which a test compares with what is emitted. Names, levels
//! and fields are stable: people filter and alert by them. Nothing above DEBUG is emitted while all is well,
//! and each warning says what to do in its `help` field. Callers pass raw values, so nothing is formatted or allocated
//! without a subscriber.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use tracing::{error, level_filters::LevelFilter, warn};

use crate::{error::ClientStopped, event::Interest, time::Time};

mod call;
pub(crate) mod meter;
mod node;
mod request;

pub(crate) use call::{Call, within};
pub(crate) use node::*;
pub(crate) use request::emit;

/// The target of all stable events. TRACE events for protocol steps use their module path instead.
const TARGET: &str = "redlock_fifo";
const STEPS: &str = "redlock_fifo::request";

/// The `help` of warnings about an unreachable node.
const AWAY: &str = "locking continues while a majority of the nodes is up; otherwise no lock is granted and leases expire";

/// Rate limits for warnings that many requests may trigger at once.
#[derive(Debug, Default)]
pub(crate) struct Limits {
    late: Limit,
    unpolled: Limit,
    too_slow: Limit,
    not_a_lock: Limit,
    refused: Limit,
    /// Set once the warning about the restart grace has been logged, until the next lock is acquired.
    grace: AtomicBool,
    pub(crate) unanswered: Limit,
}

/// Returns which events a subscriber or recorder may want. This is checked before building events, and runs no user
/// code.
pub(crate) fn interest() -> Interest {
    let most = LevelFilter::current();
    Interest {
        steps: most >= LevelFilter::TRACE,
        any: cfg!(feature = "metrics") || most != LevelFilter::OFF,
    }
}

/// Changes a gauge of this process.
pub(crate) fn change(gauge: &'static str, by: i32) {
    if by != 0 {
        meter::change(gauge, f64::from(by), None);
    }
}

/// A ttl is longer than the restart grace.
pub(crate) fn ttl_above_grace(ttl: Duration, grace: Duration) {
    let help =
        "use a shorter ttl (guards are extended anyway), or a longer restart_grace on all clients";
    let (ttl_ms, restart_grace_ms) = (millis(ttl), millis(grace));
    warn!(
        target: TARGET,
        ttl_ms,
        restart_grace_ms,
        help,
        "a lease longer than restart_grace may be given away when a node restarts"
    );
}

/// The client's background task has ended with leases, waiters or releases outstanding.
pub(crate) fn stopped(cause: ClientStopped) {
    let help = "this client no longer renews or releases locks: await shutdown() before its runtime ends; to \
                continue, connect a new client on a long-lived runtime";
    error!(target: TARGET, %cause, help, "client stopped");
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Lets one warning a minute through, and counts the others.
#[derive(Debug, Default)]
pub(crate) struct Limit {
    /// When the next warning may pass, in milliseconds of the client's clock.
    next: AtomicU64,
    suppressed: AtomicU64,
}

impl Limit {
    const PAUSE: Duration = Duration::from_secs(60);

    /// How many warnings were held back since the last one that passed; `None` if this one does not pass.
    fn pass(&self, now: Time) -> Option<u64> {
        let since = |time: Time| millis(time.since(Time::default()));
        let next = self.next.load(Ordering::Relaxed);
        let passes = next <= since(now)
            && self
                .next
                .compare_exchange(
                    next,
                    since(now.plus(Self::PAUSE)),
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                )
                .is_ok();
        if passes {
            return Some(self.suppressed.swap(0, Ordering::Relaxed));
        }
        self.suppressed.fetch_add(1, Ordering::Relaxed);
        None
    }

    /// Like [`pass`](Self::pass), but does nothing unless `happens` is true.
    fn pass_if(&self, happens: bool, now: Time) -> Option<u64> {
        happens.then(|| self.pass(now)).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_warning_a_minute_passes_and_tells_of_the_others() {
        let limit = Limit::default();
        let at = |seconds| Time::default().plus(Duration::from_secs(seconds));
        assert_eq!(limit.pass(at(5)), Some(0));
        assert_eq!(limit.pass(at(5)), None);
        assert_eq!(limit.pass(at(64)), None);
        assert_eq!(limit.pass(at(65)), Some(2));
        assert_eq!(limit.pass(at(125)), Some(0));
    }
}

//! The durations of the connection layer, its backoff, and its timeout.

use std::{pin::pin, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{
    error::Cause,
    proto::time::Time,
    runtime::{Clock, Rng},
};

// ---- Connecting

/// The minimum timeout for a connection attempt.
pub(super) const CONNECT: Duration = Duration::from_secs(1);

/// A peer that does not acknowledge data within this time is considered gone.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub(super) const USER_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff between connection attempts doubles from this.
const LEAST_BACKOFF: Duration = Duration::from_millis(10);

/// The longest backoff while the server cannot be reached: a tenth of the outage so far, within
/// these bounds. It is short at first, because leases may be waiting to be renewed.
pub(super) const OUTAGE_BACKOFF: [Duration; 2] =
    [Duration::from_millis(250), Duration::from_secs(1)];

/// The longest backoff while the server is unsuitable, or keeps closing connections.
pub(super) const LONGEST_BACKOFF: Duration = Duration::from_secs(2);

/// A session that ends sooner is short-lived. Several of those in a row cause a backoff.
pub(super) const STEADY_AFTER: Duration = Duration::from_secs(5);

/// A session that delivered replies for longer than this is reopened without backoff.
pub(super) const USEFUL_AFTER: Duration = Duration::from_millis(100);

/// How long a new client waits for a `credentials` callback to return a password that works.
pub(super) const LATE_PASSWORD: Duration = Duration::from_secs(2);

/// The uncertainty of a start time derived from an uptime.
pub(super) const UPTIME_ERROR: Duration = Duration::from_secs(3);

// ---- Sessions

/// The interval between heartbeats while nothing is in doubt. Some services bill each command.
pub(super) const IDLE_HEARTBEAT: Duration = Duration::from_secs(20);

/// The least interval between heartbeats, and the shorter one while the server is silent.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(2);
pub(super) const FAST_HEARTBEAT: Duration = Duration::from_secs(1);

/// A call starts a little after its deadline was set, so even a full timeout may fall short by this
/// much.
pub(super) const CALL_SETUP: Duration = Duration::from_millis(2);

/// How late a timeout may fire in a process that is not overloaded.
pub(super) const TIMER_SLACK: Duration = Duration::from_millis(25);

/// A timeout that fires later than this does so because this process stalled, which says nothing
/// about the node.
const STALL: Duration = Duration::from_millis(3);

/// The least extra time for reading a reply that arrived during a stall.
const CATCH_UP: Duration = Duration::from_millis(10);

/// The total extra time for repeated stalls, since thousands of tasks may run before the
/// connection's task.
const MAX_CATCH_UP: Duration = Duration::from_millis(200);

/// A replica acknowledges once a second. After this long without that, it may have been promoted.
pub(crate) const SILENT_REPLICA: Duration = Duration::from_secs(3);

/// Sleeps before the next connection attempt, after this many `failures` in a row. The time is
/// random, so that clients do not reconnect in lockstep.
pub(super) async fn backoff(failures: u32, longest: Duration) {
    let half = (LEAST_BACKOFF * (1 << failures.min(10))).min(longest) / 2;
    sleep(half + Rng.up_to(half)).await;
}

/// Awaits `call`, and fails with [`Cause::TimedOut`] at `deadline`.
///
/// If this process stalls past the deadline, the reply may have arrived but still be unread. The
/// call then gets a little more time, so that a stall does not fail requests that the nodes have
/// replied to (L1).
pub(super) async fn timeout_at<T>(
    clock: Clock,
    mut deadline: Time,
    call: impl Future<Output = Result<T, Cause>>,
) -> Result<T, Cause> {
    let mut call = pin!(call);
    let mut spare = MAX_CATCH_UP;
    loop {
        if let Ok(outcome) = timeout(deadline.since(clock.now()), &mut call).await {
            return outcome;
        }
        let now = clock.now();
        let late = now.since(deadline);
        if late <= STALL || spare.is_zero() {
            return Err(Cause::TimedOut);
        }
        let extra = late.max(CATCH_UP).min(spare);
        spare -= extra;
        deadline = now.plus(extra);
    }
}

//! The durations of the connection layer, and its timeout.

use std::{pin::Pin, time::Duration};

use tokio::time::timeout;

use crate::{error::Cause, proto::time::Time, runtime::Clock};

// ---- Connecting

/// The minimum timeout for a connection attempt.
pub(super) const CONNECT: Duration = Duration::from_secs(1);

/// A peer that does not acknowledge data within this time is considered gone.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub(super) const USER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a new client waits for a `credentials` callback to return a password that works.
pub(super) const LATE_PASSWORD: Duration = Duration::from_secs(2);

/// The uncertainty of a start time derived from an uptime.
pub(super) const UPTIME_ERROR: Duration = Duration::from_secs(3);

// ---- Sessions

/// The interval between heartbeats while nothing is in doubt. Some services bill each command.
pub(super) const IDLE_HEARTBEAT: Duration = Duration::from_secs(20);

/// The least interval between heartbeats while the server replies.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(2);

/// The least interval between heartbeats while the server is silent.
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

/// Awaits `call`, and fails with [`Cause::TimedOut`] at `deadline`. The call is passed by reference,
/// because an async function would have room for two copies of it.
///
/// If this process stalls past the deadline, the reply may have arrived but still be unread. The
/// call then gets a little more time, so that a stall does not fail requests that the nodes have
/// replied to (L1).
pub(super) async fn timeout_at<T>(
    clock: Clock,
    mut deadline: Time,
    mut call: Pin<&mut impl Future<Output = Result<T, Cause>>>,
) -> Result<T, Cause> {
    let mut catch_up_left = MAX_CATCH_UP;

    loop {
        let time_left = deadline.since(clock.now());
        if let Ok(outcome) = timeout(time_left, &mut call).await {
            return outcome;
        }

        let now = clock.now();
        let overrun = now.since(deadline);
        let has_stalled = overrun > STALL;
        if !has_stalled || catch_up_left.is_zero() {
            return Err(Cause::TimedOut);
        }

        let catch_up = overrun.max(CATCH_UP).min(catch_up_left);
        catch_up_left -= catch_up;
        deadline = now.plus(catch_up);
    }
}

//! Releases the leases of a call that is no longer polled (C4).
//!
//! A call for several names holds the earlier ones while it waits for the next. If its future is
//! put aside then, the driver would renew those leases for ever.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use super::options::Options;
use crate::{
    driver::Watch,
    proto::time::Time,
    runtime::{Clock, Owned, lock, spawn},
};

/// A task that gives up a call's leases if the call stays unpolled for a waiter ttl. Dropping the
/// watchdog ends the task.
pub(super) struct Watchdog {
    attendance: Arc<Attendance>,
    _task: Owned,
}

/// What a call shares with its watchdog.
pub(super) struct Attendance {
    clock: Clock,
    /// How long the call may stay unpolled.
    idle_limit: Duration,
    /// How often the call wakes its caller.
    wake_interval: Duration,
    polled_at: Mutex<Time>,
    /// The leases that no guard has yet.
    leases: Mutex<Vec<Watch>>,
}

impl Watchdog {
    pub(super) fn start(options: &Options) -> Self {
        let table = &options.client.table;
        let idle_limit = table.settings.timing.waiter_ttl(options.ttl);
        let attendance = Arc::new(Attendance {
            clock: table.clock,
            idle_limit,
            wake_interval: table.settings.timing.keep_alive(idle_limit),
            polled_at: Mutex::new(table.clock.now()),
            leases: Mutex::default(),
        });

        // The caller's runtime may be the very thing that has stopped, so use the client's.
        let _entered = options.client.runtime.enter();
        let task = Owned(spawn(attendance.clone().give_up_unpolled()));
        Self {
            attendance,
            _task: task,
        }
    }

    pub(super) fn attendance(&self) -> Arc<Attendance> {
        self.attendance.clone()
    }
}

impl Attendance {
    /// Puts a lease under the watchdog's care.
    pub(super) fn add_lease(&self, lease: Watch) {
        lock(&self.leases).push(lease);
    }

    /// Takes all leases out of the watchdog's care.
    pub(super) fn take_leases(&self) -> Vec<Watch> {
        std::mem::take(&mut lock(&self.leases))
    }

    /// Awaits `work`, and records the time of each poll.
    pub(super) async fn attend<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut work = poll_fn(|cx| {
            *lock(&self.polled_at) = self.clock.now();
            work.as_mut().poll(cx)
        });

        // The timer wakes the caller regularly, so that only a future that is not polled looks idle.
        loop {
            let wake_at = self.clock.now().plus(self.wake_interval);
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = self.clock.sleep_until(wake_at) => {}
            }
        }
    }

    /// The watchdog's task. It never ends by itself, because the call may be polled again.
    async fn give_up_unpolled(self: Arc<Self>) {
        loop {
            let now = self.clock.now();
            let mut check_at = lock(&self.polled_at).plus(self.idle_limit);

            if check_at <= now {
                for lease in self.take_leases() {
                    lease.withdraw();
                }
                check_at = now.plus(self.idle_limit);
            }

            self.clock.sleep_until(check_at).await;
        }
    }
}

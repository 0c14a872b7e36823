//! Releases the leases of a call that is no longer polled (C4, F6).
//!
//! A call for several names holds the earlier ones while it waits for the next. If its future then
//! stops being polled without being dropped, the driver would renew those leases for ever.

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
    monitor: Arc<PollMonitor>,
    _task: Owned,
}

/// What a call shares with its watchdog: when it was last polled, and which leases it has.
pub(super) struct PollMonitor {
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
    /// Spawns the watchdog's task. The call may stay unpolled for as long as a waiter may leave its
    /// turn unused.
    pub(super) fn start(options: &Options) -> Self {
        let table = &options.client.table;
        let idle_limit = table.settings.timing.waiter_ttl(options.ttl);
        let monitor = Arc::new(PollMonitor {
            clock: table.clock,
            idle_limit,
            wake_interval: table.settings.timing.keep_alive(idle_limit),
            polled_at: Mutex::new(table.clock.now()),
            leases: Mutex::default(),
        });

        // The caller's runtime may be the very thing that has stopped, so use the client's.
        let _entered = options.client.runtime.enter();
        let task = Owned(spawn(monitor.clone().give_up_unpolled()));
        Self {
            monitor,
            _task: task,
        }
    }

    pub(super) fn monitor(&self) -> Arc<PollMonitor> {
        self.monitor.clone()
    }
}

impl PollMonitor {
    /// Puts a lease under the watchdog's care.
    pub(super) fn add_lease(&self, lease: Watch) {
        lock(&self.leases).push(lease);
    }

    /// Takes all leases out of the watchdog's care.
    pub(super) fn take_leases(&self) -> Vec<Watch> {
        std::mem::take(&mut lock(&self.leases))
    }

    /// Awaits `work`, and records the time of each poll, from which the watchdog sees that the
    /// caller is still there.
    pub(super) async fn record_polls<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut work = poll_fn(|cx| {
            *lock(&self.polled_at) = self.clock.now();
            work.as_mut().poll(cx)
        });

        // A future that merely waits is not polled either. The timer wakes it regularly, so that
        // the watchdog does not release the leases of a caller that is still awaiting it.
        loop {
            let wake_at = self.clock.now().plus(self.wake_interval);
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = self.clock.sleep_until(wake_at) => {}
            }
        }
    }

    /// The watchdog's task: releases the call's leases whenever it has not been polled for
    /// `idle_limit`. It never ends by itself, because the call may be polled again and get new
    /// leases.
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

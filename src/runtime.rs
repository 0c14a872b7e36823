//! The only sources of time, randomness and tasks. The simulation replaces them, so that a run
//! replays exactly.
//!
//! Real nodes are timed by a clock that keeps running while the machine sleeps, because leases keep
//! expiring, too: closing a laptop must not make a lease look younger than it is (S3).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

#[cfg(feature = "test-util")]
use tokio::time::Instant;
use tokio::{task::AbortHandle, time::sleep};
use uuid::Uuid;

use crate::proto::{time::Time, timing::as_millis};

/// Where a client's time comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Clock {
    /// For real nodes: monotonic, and running while the machine is suspended.
    Boot,
    /// For memory nodes: tokio's clock, which tests can pause.
    #[cfg(feature = "test-util")]
    Tokio { origin: Instant },
}

impl Clock {
    /// A clock that follows tokio's and starts now.
    #[cfg(feature = "test-util")]
    pub(crate) fn tokio() -> Self {
        Self::Tokio {
            origin: instant_now(),
        }
    }

    pub(crate) fn now(&self) -> Time {
        match self {
            Self::Boot => Time::ORIGIN.plus(boot_time()),
            #[cfg(feature = "test-util")]
            Self::Tokio { origin } => {
                Time::ORIGIN.plus(BEFORE_BOOT + instant_now().saturating_duration_since(*origin))
            }
        }
    }

    /// The time since the boot, or since a clock for memory nodes was made.
    #[cfg(feature = "test-util")]
    pub(crate) fn elapsed(&self) -> Duration {
        self.now().since(Time::ORIGIN.plus(BEFORE_BOOT))
    }

    /// Sleeps until `deadline`, using the timer of the runtime that polls this future.
    ///
    /// Timers stop while the machine is suspended, so a suspend prolongs the sleep.
    pub(crate) async fn sleep_until(&self, deadline: Time) {
        // The timer and this clock may differ slightly, and a caller must not wake before its
        // deadline.
        loop {
            let time_left = deadline.since(self.now());
            if time_left.is_zero() {
                return;
            }
            sleep(time_left).await;
        }
    }

    /// Milliseconds since 1970. No decision depends on this value.
    pub(crate) fn unix_millis(&self) -> u64 {
        match self {
            Self::Boot => unix_millis(),
            #[cfg(feature = "test-util")]
            Self::Tokio { .. } => MEMORY_EPOCH_MILLIS + as_millis(self.elapsed()),
        }
    }
}

/// The start of the memory nodes' wall clock, in 2023. It is fixed so that runs under a paused
/// clock are reproducible.
#[cfg(feature = "test-util")]
pub(crate) const MEMORY_EPOCH_MILLIS: u64 = 1_700_000_000_000;

#[allow(clippy::disallowed_methods)]
#[cfg(feature = "test-util")]
fn instant_now() -> Instant {
    Instant::now()
}

#[allow(clippy::disallowed_methods)]
fn unix_millis() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, as_millis)
}

/// How long before this machine's boot the clock's origin lies. A server may have been up for
/// longer than this machine, and its start time must not be clamped to the boot.
const BEFORE_BOOT: Duration = Duration::from_secs(100 * 365 * 86_400);

#[cfg(any(target_os = "linux", target_os = "android"))]
fn boot_time() -> Duration {
    let at = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    BEFORE_BOOT + Duration::try_from(at).unwrap_or_default()
}

/// Other platforms use std's monotonic clock. As documented, it may stop during a suspend on macOS
/// and Windows.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
#[allow(clippy::disallowed_methods)]
fn boot_time() -> Duration {
    use std::{sync::OnceLock, time::Instant};
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    BEFORE_BOOT + ORIGIN.get_or_init(Instant::now).elapsed()
}

/// A source of random bits. Every call draws from the operating system, so forked processes never
/// share an id. The uuid crate does not guarantee that, because any crate in the build can switch
/// it to a userspace generator.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rng;

impl Rng {
    /// A random UUID (version 4).
    #[allow(clippy::disallowed_methods)]
    pub(crate) fn uuid(self) -> Uuid {
        #[cfg(test)]
        if let Some(draw) = SOURCE.get() {
            return draw();
        }
        let mut bytes = [0; 16];
        match getrandom::fill(&mut bytes) {
            Ok(()) => uuid::Builder::from_random_bytes(bytes).into_uuid(),
            // The uuid crate's generator is the only fallback.
            Err(_) => Uuid::new_v4(),
        }
    }

    /// A duration between zero and `most`.
    pub(crate) fn up_to(self, most: Duration) -> Duration {
        if most.is_zero() {
            return most;
        }
        let draw = self.uuid().as_fields().0;
        most.mul_f64(f64::from(draw) / f64::from(u32::MAX))
    }
}

/// Locks a mutex. Poisoning is ignored, because it would only repeat the panic of another task.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `task` in the background, on the runtime of the caller.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    #[cfg(test)]
    if let Some(wrap) = WRAP.get() {
        return tokio::spawn(wrap(Box::pin(task))).abort_handle();
    }
    tokio::spawn(task).abort_handle()
}

/// A background task that is aborted when its owner is dropped.
#[derive(Debug)]
pub(crate) struct Owned(pub(crate) AbortHandle);

impl Drop for Owned {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
type Wrap = fn(futures::future::BoxFuture<'static, ()>) -> futures::future::BoxFuture<'static, ()>;

#[cfg(test)]
thread_local! {
    /// Overrides the source of randomness on this thread.
    pub(crate) static SOURCE: std::cell::Cell<Option<fn() -> Uuid>> = const { std::cell::Cell::new(None) };
    /// If set, wraps each task that `spawn` starts on this thread.
    pub(crate) static WRAP: std::cell::Cell<Option<Wrap>> = const { std::cell::Cell::new(None) };
}

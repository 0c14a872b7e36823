//! A client on a thread of its own.

use std::sync::LazyLock;

use redlock_fifo::FifoRedlock;
use tokio::runtime::{self, Runtime};

/// Runs only the client's background tasks. A static is never dropped, so this runtime never ends.
static LOCK_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all();
    builder.build().expect("a thread for the locks")
});

/// Use this client from any runtime, as in `LOCKS.lock(name, ttl).await`.
static LOCKS: LazyLock<FifoRedlock> = LazyLock::new(|| {
    let _entered = LOCK_RUNTIME.enter();
    let builder = crate::builder(); // your FifoRedlock::builder().nodes(url)
    builder.connect_lazy().expect("valid settings")
});

/// The client outlives the runtime that has used it first, and renews a lease for a blocked one.
pub(crate) async fn demo() -> anyhow::Result<()> {
    use std::{thread, time::Duration};

    const TTL: Duration = Duration::from_secs(2);

    for blocked_for in [Duration::ZERO, 3 * TTL] {
        let work = async move {
            let guard = LOCKS.lock("export", TTL).await?;
            thread::sleep(blocked_for);
            guard.release().await
        };
        let runtime = runtime::Builder::new_current_thread()
            .enable_time()
            .build()?;
        tokio::task::spawn_blocking(move || runtime.block_on(work)).await??;
    }
    println!("the lease outlasted a runtime that was blocked for three ttls");

    LOCKS.shutdown(Duration::from_secs(25)).await?;
    Ok(())
}

//! A function whose process is frozen between invocations.

use std::time::Duration;

use redlock_fifo::{Error, FifoRedlock};

/// Create `redlock` once per process, with `connect_lazy`.
async fn invoke(redlock: &FifoRedlock, account: u64) -> Result<(), Error> {
    let lock = redlock.lock(format!("account:{account}"), Duration::from_secs(10));
    // `run` awaits the release. A dropped guard would be released only after the next thaw.
    lock.wait_timeout(Duration::from_secs(5)).run(|lease| bill(lease.fencing_token())).await
}

/// Stands in for your work.
async fn bill(_fencing_token: u64) {}

/// The lock is free as soon as the invocation returns.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    for broken in crate::broken().await? {
        assert!(invoke(&broken, 1).await.is_err());
    }

    crate::spawnable(invoke(redlock, 7)).await?;
    assert!(redlock.admin().inspect("account:7").await?.holders().is_empty());
    println!("the invocation left no lock behind");
    Ok(())
}

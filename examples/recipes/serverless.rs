//! A function whose process is frozen between invocations.

use std::time::Duration;

use anyhow::{Result, ensure};
use redlock_fifo::FifoRedlock;

/// Create `redlock` once per process, with `connect_lazy`.
async fn invoke(redlock: &FifoRedlock, account: u64) -> Result<()> {
    let request = redlock.lock(format!("account:{account}"), Duration::from_secs(10));
    let request = request.wait_timeout(Duration::from_secs(5));

    // `run` awaits the release. A dropped guard would be released only after the next thaw.
    request.run(|_lease| bill(account)).await?
}

/// Stands in for your work.
async fn bill(account: u64) -> Result<()> {
    ensure!(account != 0, "there is no such account");
    Ok(())
}

/// The lock is free as soon as the invocation returns, even if the work has failed.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use crate::stage::{shut_down_client, spawnable};

    assert!(invoke(&shut_down_client().await?, 7).await.is_err());

    spawnable(invoke(redlock, 7)).await?;
    assert!(invoke(redlock, 0).await.is_err());
    for name in ["account:7", "account:0"] {
        assert!(redlock.admin().inspect(name).await?.holders().is_empty());
    }
    println!("the invocations left no lock behind");
    Ok(())
}

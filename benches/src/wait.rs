//! Waits for something that can only be polled, such as a server that is starting.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::Result;

/// Waits until `condition` holds, or fails with `complaint` after a minute.
pub async fn until(complaint: &str, condition: impl AsyncFn() -> bool) -> Result<()> {
    let polling = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };

    let outcome = timeout(Duration::from_secs(60), polling).await;
    outcome.map_err(|_elapsed| complaint.into())
}

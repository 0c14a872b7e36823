//! The leader election loop.

use std::{sync::Arc, time::Duration};

use crate::{
    acquire::{LockRequest, while_held},
    client::Client,
    error::LockError,
    guard::LockGuard,
};

/// Runs `work` whenever this client has the lock, until `work` returns.
pub(crate) async fn lead<T>(
    client: &Arc<Client>,
    resource: String,
    ttl: Duration,
    mut work: impl AsyncFnMut(&LockGuard) -> T,
) -> Result<T, LockError> {
    loop {
        let request = LockRequest::<LockGuard>::new(client.clone(), resource.clone(), ttl);
        match request.wait_forever().auto_extend(true).await {
            Ok(guard) => {
                if let Ok(value) = while_held(&guard, work(&guard)).await {
                    // The work is done even if the release fails.
                    let _ = guard.release().await;
                    return Ok(value);
                }
            }
            Err(LockError::NoQuorum(_)) => client.pause(None).await,
            Err(error) => return Err(error),
        }
    }
}

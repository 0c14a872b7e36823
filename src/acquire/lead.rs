//! The leader election loop.

use std::{sync::Arc, time::Duration};

use crate::{
    acquire::{LockRequest, while_held},
    client::Client,
    error::{LeaseLost, LockError},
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
        // A leader may hold the lock for weeks, so turn off the long-hold warning.
        match request.wait_forever().auto_extend(true).long_hold(None).await {
            Ok(guard) => match while_held(&guard, work(&guard)).await {
                Ok(value) => {
                    // The work is done even if the release fails.
                    let _ = guard.release().await;
                    return Ok(value);
                }
                Err(why @ LeaseLost::Copied) => return Err(LockError::LeaseLost(why)),
                Err(_) => {}
            },
            Err(LockError::NoQuorum(_)) => client.pause(None).await,
            Err(error) => return Err(error),
        }
    }
}

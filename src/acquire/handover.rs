//! How a lease passes to another process.
//!
//! Taking over is an ordinary request, except that it takes only the previous holder's votes. Each node compares the
//! holder id first, so at most one taker gets a quorum (S9). The line is not affected.

use std::{sync::Arc, time::Duration};

use crate::{
    acquire::{options::LockOptions, pending::PendingLock},
    client::Client,
    error::LockError,
    guard::LockGuard,
    holder::is_shared,
    request::NEVER_WAITS,
};

/// Takes over a lease. Returns `None` if the lease has ended or was already taken over.
pub(crate) async fn take_over(
    client: &Arc<Client>,
    handover: &str,
    ttl: Duration,
) -> Result<Option<LockGuard>, LockError> {
    let handover = client.nodes.allow_for_hidden_restarts(handover.parse()?);
    let (resource, shared) = (handover.resource.clone(), is_shared(&handover.holder_id));
    let options = LockOptions { shared, ..LockOptions::new(client.clone(), resource, ttl) };
    let resource = &*options.wanted;
    let take_over = async {
        let request = options.named(resource, NEVER_WAITS)?.taking_over(handover);
        PendingLock::enter(client, request, options.served())
            .await?
            .take_at_once(options.hold)
            .await
    };
    let token = |guard: &Option<LockGuard>| Some(guard.as_ref()?.fencing_token());
    options.instrument("take_over", resource, take_over, token).await
}

//! Notifies a waiter on the channel named in its holder id.

use std::sync::Arc;

use super::{Publish, Push};
use crate::holder::ParsedId;

/// Notifies a waiter of its vote; zeros ask it to poll instead. Returns whether the waiter's client is subscribed, or
/// `None` if that is unknown or the id names no channel.
pub(super) fn tell(id: &Arc<str>, waiter_end: u64, seq: u64, publish: Publish<'_>) -> Option<bool> {
    publish(&Push { channel: channel(id)?, id: id.clone(), waiter_end, seq })
}

/// The channel of a waiter's client; `None` if the client polls.
pub(super) fn channel(id: &str) -> Option<String> {
    ParsedId::of(id).filter(|id| id.listens)?;
    Some(format!("redlock-fifo:{}", id.split(':').nth(1)?.strip_prefix("push-")?))
}

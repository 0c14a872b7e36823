//! What the program `redlock-fifo` needs of the library.
//!
//! **This module is not part of the API.** Anything in it may change or vanish in any release.

use futures::future::join_all;

use crate::{
    BuildError, Builder, FifoRedlock, NodeError,
    admin::Admin,
    node::probe,
    proto::id::{Origin, TAKEN_AWAY, original_id},
};
pub use crate::{
    error::{Cause, Down, Role, WrongServer},
    node::probe::{
        ClientList, Probe, ProbedReplica, ProbedServer, ProbedTerms, Sentinels, command_failure,
        keys_of_name,
    },
    settings::parse_duration,
};

/// The value of a lock's key while readers hold it; see `scripts/locks.lua`.
const SHARED: &str = "redlock-fifo:shared";

/// Whether `id` is a value that this crate writes, rather than another program's lock or data.
pub fn is_ours(id: &str) -> bool {
    id == TAKEN_AWAY || id == SHARED || is_holder_id(original_id(id))
}

/// Whether `id` has every part of a holder id. [`Origin::of`] skips the client's digits and the
/// period, so it also accepts data such as `<uuid>:alice:05:34:27`.
fn is_holder_id(id: &str) -> bool {
    let parts: Vec<&str> = id.split(':').collect();
    let [_uuid, digits, period, ..] = parts[..] else {
        return false;
    };

    let has_digits = digits.len() == 12 && u64::from_str_radix(digits, 16).is_ok();
    let has_period = period.parse::<u64>().is_ok();
    has_digits && has_period && Origin::of(id).is_some()
}

/// Cuts `id` off after its uuid, so that it has no name or label that a shell could interpret.
/// A value that contains no holder id stays whole.
pub fn short_id(id: &str) -> &str {
    let original = original_id(id);
    if !is_holder_id(original) {
        return id;
    }

    let after_uuid = original.trim_start_matches(|letter| letter != ':');
    id.strip_suffix(after_uuid).unwrap_or(id)
}

/// Whether the node has found a key that cannot be a lock, such as a hash.
pub fn is_not_a_lock(error: &NodeError) -> bool {
    error.cause == Cause::NotALock
}

/// The name that the client of `builder` would give its connections.
pub fn connection_name(builder: &Builder) -> String {
    builder.connection_name()
}

/// Connects a client that takes no locks, so that no failover awaits it.
///
/// # Errors
///
/// Those of [`Builder::connect`].
pub async fn observe(builder: Builder) -> Result<Admin, BuildError> {
    Ok(builder.observer().connect().await?.admin())
}

/// Examines each node in each partition.
///
/// # Errors
///
/// [`BuildError::InvalidSetting`].
pub async fn probe(builder: &Builder) -> Result<Vec<Probe>, BuildError> {
    let targets = builder.targets()?.into_iter();
    Ok(join_all(targets.map(|(target, context)| probe::probe(target, context))).await)
}

/// The connections of the first node's server, if it can be reached and lists them.
pub async fn client_list(builder: &Builder) -> Option<ClientList> {
    let (target, context) = builder.targets().ok()?.into_iter().next()?;
    probe::client_list(target, context).await
}

/// Closes the connections that serve `name`, as a network could.
pub fn disconnect(redlock: &FifoRedlock, name: &str) {
    for node in &redlock.client.partition_of(name).table.nodes {
        node.disconnect();
    }
}

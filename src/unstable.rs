//! What the program `redlock-fifo` needs of the library.
//!
//! **This module is not part of the API.** Anything in it may change or vanish in any release.

use futures::future::join_all;

use crate::{
    BuildError, Builder, FifoRedlock, NodeError,
    admin::Admin,
    node::probe,
    proto::id::{Origin, TAKEN_AWAY, original_id, uuid_of},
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
    id == TAKEN_AWAY || id == SHARED || Origin::of(original_id(id)).is_some()
}

/// Cuts `id` off after its uuid, so that it has no name or label that a shell could interpret.
/// A value without a uuid stays whole.
pub fn short_id(id: &str) -> &str {
    match original_id(id).split_once(':') {
        Some((_, rest)) if uuid_of(id).is_some() => &id[..id.len() - rest.len() - 1],
        _ => id,
    }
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

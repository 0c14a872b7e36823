//! What the program `redlock-fifo` needs of the library.
//!
//! **This module is not part of the API.** Anything in it may change or vanish in any release.

use futures::future::join_all;

use crate::{BuildError, Builder, FifoRedlock, NodeError, admin::Admin, node::probe};
pub use crate::{
    error::{Cause, Down, Role, WrongServer},
    node::probe::{
        ClientList, Probe, ProbedReplica, ProbedServer, ProbedTerms, Sentinels, command_failure,
        keys_of_name,
    },
    proto::id::{is_ours, short_id},
    settings::parse_duration,
};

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

//! Builds a client on memory nodes.

use std::sync::Arc;

use super::connect::Shared;
use crate::{
    client::Client,
    config::Config,
    error::BuildError,
    node::{Node, memory::MemoryCluster},
    runtime::clock::Clock,
};

/// Fails if a cluster is listed twice, or if too few nodes are running.
pub(super) fn on_memory(clusters: &[MemoryCluster], config: Config) -> Result<Client, BuildError> {
    if clusters.iter().all(MemoryCluster::is_empty) {
        return Err(BuildError::NoNodes);
    }
    for (second, cluster) in clusters.iter().enumerate() {
        let twin =
            clusters[..second].iter().position(|other| other.is_same(cluster) && !other.is_empty());
        if let Some(first) = twin {
            let places = |end: usize| clusters[..end].iter().map(MemoryCluster::len).sum();
            return Err(BuildError::SameAddress {
                first: places(first),
                second: places(second),
                address: cluster.node(0).name().to_owned(),
            });
        }
    }
    let client = to_memory(clusters, config);
    let down = |(index, node): (usize, &Arc<dyn Node>)| Some((index, node.incarnation().err()?));
    let failures: Vec<_> = client.nodes.list.iter().enumerate().filter_map(down).collect();
    if client.nodes.quorum.possible_without(failures.len()) {
        return Ok(client);
    }
    Err(BuildError::NoQuorum(client.nodes.no_quorum(failures, 0)))
}

pub(crate) fn to_memory(clusters: &[MemoryCluster], config: Config) -> Client {
    // Use the earliest clock, so that no node started before the clock's origin.
    let clocks = clusters.iter().map(MemoryCluster::clock);
    let clock = clocks.reduce(Clock::earlier).unwrap_or_else(Clock::tokio);
    let shared = Shared::new(config, clock);
    let mut list: Vec<Arc<dyn Node>> = Vec::new();
    for cluster in clusters {
        for index in 0..cluster.len() {
            list.extend(cluster.link(index, shared.context(list.len())));
        }
    }
    shared.finish(list)
}

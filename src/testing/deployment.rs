//! The deployments that clients can be given: which servers exist, and how clients find the
//! primary.

use super::{
    network::NetworkState,
    server::{PORT, SERVICE, ServerId, ServerMode, Shard, host_name},
};
use crate::node::{
    HASH_SLOTS,
    codec::{self, Invocation, Script},
};

/// The name that leads to the primary of [`Topology::Address`].
pub(crate) const ENDPOINT: &str = "memory-primary";

/// How long the servers of a replicated deployment have been up, in seconds. Recently started
/// servers would be in their restart grace.
const AGE: u64 = 30 * 86_400;

/// How clients find the primary of a [replicated](super::MemoryDeployment::replicated) deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Topology {
    /// A host name follows the primary, as on most managed services.
    Address,
    /// Three sentinels name the primary.
    Sentinel,
    /// A Redis Cluster of three shards.
    Cluster,
}

/// Replicated servers, which clients treat as one node.
#[derive(Clone, Debug)]
pub(crate) struct Deployment {
    pub(crate) url: String,
    /// The true primaries. Sentinels, members of a cluster and DNS may be behind.
    pub(crate) shards: Vec<Shard>,
    /// The primary and the replicas of each shard.
    pub(crate) members: Vec<Vec<ServerId>>,
}

impl Deployment {
    /// Starts the primaries, then their replicas, then the sentinels.
    pub(crate) fn start(state: &mut NetworkState, topology: Topology, replicas: usize) -> Self {
        let (first, fleet) = (state.fleet.servers.len(), &mut state.fleet);
        let (mode, count) = if topology == Topology::Cluster {
            (ServerMode::Cluster, 3)
        } else {
            (ServerMode::Standalone, 1)
        };
        let shard = |index| Shard {
            slots: index * HASH_SLOTS / count..(index + 1) * HASH_SLOTS / count,
            primary: fleet.add(mode),
            epoch: 0,
        };
        let shards: Vec<Shard> = (0..count).map(shard).collect();
        let mut members: Vec<_> = shards.iter().map(|shard| vec![shard.primary]).collect();
        for shard in (0..count).cycle().take(count * replicas) {
            let replica = fleet.add(mode);
            fleet.follow(replica, shards[shard].primary);
            members[shard].push(replica);
        }
        let url = match topology {
            Topology::Address => format!("redis://{ENDPOINT}"),
            Topology::Cluster => format!("redis+cluster://{}", list(first..fleet.servers.len())),
            Topology::Sentinel => {
                let sentinels = list((0..3).map(|_| fleet.add(ServerMode::Sentinel)));
                format!("redis+sentinel://{sentinels}/{SERVICE}")
            }
        };
        fleet.servers[first..]
            .iter_mut()
            .for_each(|server| server.started -= AGE);
        let deployment = Self {
            url,
            shards,
            members,
        };
        deployment.announce(state);
        deployment
    }

    /// Begins the first term as if clients with `prefix` had long been using the address. A
    /// failover would otherwise cost the full pause for the first 40 s, because the server might
    /// have been a lone one until now.
    pub(super) fn age(&self, state: &mut NetworkState, prefix: &str) {
        let primary = self.shards[0].primary;
        let server = &state.fleet.servers[primary];
        if self.url.contains(ENDPOINT) && self.shards[0].epoch == 0 {
            let join = Invocation::term(prefix, "join")
                .with("term", "first")
                .with("member", "");
            let join = join
                .with("run", format!("{:040x}", server.run_id))
                .with("replid", format!("{:040x}", server.replication.id));
            let join = ["delay", "grace", "lone_votes"]
                .into_iter()
                .fold(join, |it, name| it.with(name, 0));
            let join = join.with("uptime", AGE * 1000);
            let join = join.with("attachments", format!("1/{}/0", server.replication.syncs));
            for command in [Script::Term.load(), join.encode(Script::Term.hash(), None)] {
                let words =
                    Vec::from_iter(codec::words(&command).into_iter().flat_map(str::from_utf8));
                let _ = state.fleet.execute(primary, &words, |_| 0);
            }
        }
    }

    /// Promotes a replica. The other servers and DNS learn of it in `announce`.
    pub(crate) fn promote(&mut self, state: &mut NetworkState, shard: usize, replica: ServerId) {
        state.fleet.promote(replica);
        let shard = &mut self.shards[shard];
        (shard.primary, shard.epoch) = (replica, shard.epoch + 1);
    }

    /// Restores the replication of a server that has restarted: as a replica, or to its replicas.
    pub(crate) fn resync(&self, state: &mut NetworkState, server: ServerId) {
        for (shard, members) in self.shards.iter().zip(&self.members) {
            for &replica in members.iter().filter(|member| **member != shard.primary) {
                if [replica, shard.primary].contains(&server)
                    && [replica, shard.primary]
                        .iter()
                        .all(|it| state.fleet.is_running(*it))
                {
                    state.fleet.follow(replica, shard.primary);
                }
            }
        }
    }

    /// Announces the primaries to all servers and to the DNS of all hosts.
    pub(crate) fn announce(&self, state: &mut NetworkState) {
        state
            .fleet
            .servers
            .iter_mut()
            .for_each(|server| server.view.clone_from(&self.shards));
        for host in &mut state.hosts {
            host.names
                .insert(ENDPOINT.to_owned(), [self.shards[0].primary].into());
        }
    }
}

fn list(servers: impl Iterator<Item = ServerId>) -> String {
    servers
        .map(|server| format!("{}:{PORT}", host_name(server)))
        .collect::<Vec<_>>()
        .join(",")
}

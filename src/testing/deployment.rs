//! The deployments that clients can be given: which servers exist, and how clients find the
//! primary.

use super::{
    network::NetworkState,
    server::{Fleet, PORT, SERVICE, ServerId, ServerMode, Shard, host_name},
};
use crate::node::{
    HASH_SLOTS,
    codec::{self, CallNumber, Invocation, Script},
};

/// The name that leads to the primary of [`Topology::Address`].
pub(crate) const ENDPOINT: &str = "memory-primary";

/// How long the servers of a replicated deployment have been up, in seconds. Recently started
/// servers would be in their restart grace.
const AGE: u64 = 30 * 86_400;

const CLUSTER_SHARDS: usize = 3;
const SENTINELS: usize = 3;

/// How clients find the primary of a [replicated](super::MemoryDeployment::replicated) deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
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
    /// Starts the primaries, then `replicas` replicas for each, then the sentinels.
    pub(crate) fn start(state: &mut NetworkState, topology: Topology, replicas: usize) -> Self {
        let fleet = &mut state.fleet;
        let first_server = fleet.servers.len();

        let shards = match topology {
            Topology::Address | Topology::Sentinel => {
                start_primaries(fleet, ServerMode::Standalone, 1)
            }
            Topology::Cluster => start_primaries(fleet, ServerMode::Cluster, CLUSTER_SHARDS),
        };
        let members = start_replicas(fleet, &shards, replicas);

        let url = match topology {
            Topology::Address => format!("redis://{ENDPOINT}"),
            Topology::Cluster => {
                let seeds = address_list(first_server..fleet.servers.len());
                format!("redis+cluster://{seeds}")
            }
            Topology::Sentinel => {
                let sentinels = address_list(start_sentinels(fleet));
                format!("redis+sentinel://{sentinels}/{SERVICE}")
            }
        };

        // Servers that have just started would grant no locks during their restart grace.
        for server in &mut fleet.servers[first_server..] {
            server.started -= AGE;
        }

        let deployment = Self {
            url,
            shards,
            members,
        };
        deployment.announce(state);
        deployment
    }

    /// Writes the record that the first client with `prefix` would write on a replicated server, as
    /// if that had happened long ago. A failover in a test's first 40 s would otherwise cost the
    /// full pause, because clients might have used the server without registering until now.
    pub(super) fn backdate_first_term(&self, state: &mut NetworkState, prefix: &str) {
        // A server that sentinels or a cluster name is never taken for a lone one.
        let is_plain_address = self.url.contains(ENDPOINT);
        let Shard { primary, epoch, .. } = self.shards[0];
        let has_failed_over = epoch > 0;
        if !is_plain_address || has_failed_over {
            return;
        }

        let server = &state.fleet.servers[primary];
        let join = Invocation::term(prefix, "join")
            .with("term", "first")
            .with("member", "")
            .with("run", format!("{:040x}", server.run_id))
            .with("replid", format!("{:040x}", server.replication.id))
            .with("delay", 0)
            .with("grace", 0)
            .with("lone_votes", 0)
            .with("uptime", AGE * 1000)
            .with("attachments", format!("1/{}/0", server.replication.syncs));

        let join = join.encode(Script::Term.hash(), None, CallNumber::default());
        for command in [Script::Term.load(), join] {
            let words = codec::words(&command);
            let words: Vec<&str> = words.into_iter().flat_map(str::from_utf8).collect();
            let no_subscribers = |_: &str| 0;
            let _ = state.fleet.execute(primary, &words, no_subscribers);
        }
    }

    /// Promotes a replica. The other servers and DNS learn of it in `announce`.
    pub(crate) fn promote(&mut self, state: &mut NetworkState, shard: usize, replica: ServerId) {
        state.fleet.promote(replica);

        let shard = &mut self.shards[shard];
        shard.primary = replica;
        shard.epoch += 1;
    }

    /// Crashes a shard's primary, and promotes its first running replica. The old primary comes
    /// back empty, as the new one's replica.
    ///
    /// # Panics
    ///
    /// If no replica of the shard is running.
    pub(super) fn fail_over(&mut self, state: &mut NetworkState, shard: usize) {
        let old_primary = self.shards[shard].primary;
        let mut members = self.members[shard].iter().copied();
        let successor = members
            .find(|&member| member != old_primary && state.fleet.is_running(member))
            .expect("no replica is running");

        state.stop(old_primary);
        state.fleet.start(old_primary);
        self.promote(state, shard, successor);
        state.fleet.follow(old_primary, successor);
    }

    /// Restores the replication of a server that has restarted: as a replica, or to its replicas.
    pub(crate) fn resync(&self, state: &mut NetworkState, server: ServerId) {
        let fleet = &mut state.fleet;
        for (shard, members) in self.shards.iter().zip(&self.members) {
            let primary = shard.primary;
            for &replica in members.iter().filter(|&&member| member != primary) {
                let involves_server = server == replica || server == primary;
                let are_both_running = fleet.is_running(replica) && fleet.is_running(primary);
                if involves_server && are_both_running {
                    fleet.follow(replica, primary);
                }
            }
        }
    }

    /// Announces the primaries to all servers and to the DNS of all hosts.
    pub(crate) fn announce(&self, state: &mut NetworkState) {
        for server in &mut state.fleet.servers {
            server.view.clone_from(&self.shards);
        }

        let primary = self.shards[0].primary;
        for host in &mut state.hosts {
            host.names.insert(ENDPOINT.to_owned(), [primary].into());
        }
    }
}

/// Starts `count` primaries, which share the hash slots evenly.
fn start_primaries(fleet: &mut Fleet, mode: ServerMode, count: usize) -> Vec<Shard> {
    let mut shards = Vec::new();
    for index in 0..count {
        let start = index * HASH_SLOTS / count;
        let end = (index + 1) * HASH_SLOTS / count;
        shards.push(Shard {
            slots: start..end,
            primary: fleet.add(mode),
            epoch: 0,
        });
    }
    shards
}

/// Starts `count` replicas for each shard. Returns each shard's servers, with its primary first.
fn start_replicas(fleet: &mut Fleet, shards: &[Shard], count: usize) -> Vec<Vec<ServerId>> {
    let mut members: Vec<_> = shards.iter().map(|shard| vec![shard.primary]).collect();
    for _ in 0..count {
        for (shard, shard_members) in shards.iter().zip(&mut members) {
            let mode = fleet.servers[shard.primary].mode;
            let replica = fleet.add(mode);
            fleet.follow(replica, shard.primary);
            shard_members.push(replica);
        }
    }
    members
}

fn start_sentinels(fleet: &mut Fleet) -> [ServerId; SENTINELS] {
    std::array::from_fn(|_| fleet.add(ServerMode::Sentinel))
}

/// The hosts and ports of `servers`, as a URL lists them.
fn address_list(servers: impl IntoIterator<Item = ServerId>) -> String {
    let addresses: Vec<String> = servers
        .into_iter()
        .map(|server| format!("{}:{PORT}", host_name(server)))
        .collect();
    addresses.join(",")
}

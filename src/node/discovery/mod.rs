//! How a node's server is found: at a fixed address, through sentinels, or in a cluster.
//!
//! One sentinel or cluster member may be cut off together with a primary that has been replaced,
//! and go on naming it. A look-up therefore needs a majority, and it must be a majority of those
//! that exist: a URL may list only some of the sentinels, or an address that leads to any of them.
//! A sentinel that has been reset knows no peers, so the URL gives the least number of sentinels.
//!
//! | module | what it does |
//! |---|---|
//! | [`lines`] | Keeps the connections to the *voters*: the sentinels, or a cluster's members. |
//! | [`poll`] | Counts the voters' views until a majority agrees. |
//! | [`sentinel`] | Looks the primary up through sentinels. |
//! | `survey` | Queries all sentinels, for `doctor`. |
//! | [`slot`], [`cluster`] | Choose a node's hash slot, and look its owner up. |

mod cluster;
mod lines;
mod poll;
mod sentinel;
mod slot;
#[cfg(feature = "cli")]
mod survey;

use std::{sync::OnceLock, time::Duration};

use redis::aio::ConnectionManager;

pub(super) use self::lines::VoterConnections;
#[cfg(feature = "test-util")]
pub(crate) use self::slot::{HASH_SLOTS, hash_slot};
#[cfg(feature = "cli")]
pub use self::survey::Sentinels;
use self::{cluster::Cluster, lines::Lines, sentinel::SentinelGroup, slot::HashSlot};
use super::{
    context::Context,
    error,
    transport::Endpoint,
    url::{Address, Target},
};
use crate::error::{Cause, Role};

/// Looks up the server of one node.
pub(super) struct Discovery {
    name: String,
    route: Route,
    context: Context,
    connections: VoterConnections,
}

/// The way to a node's server.
enum Route {
    /// The user has supplied the connection.
    Supplied(ConnectionManager),
    /// A plain address. If it turns out to lead into a cluster, it becomes that cluster's seed.
    Address {
        address: Box<Address>,
        cluster: OnceLock<Cluster>,
    },
    Sentinels(SentinelGroup),
    Cluster(Cluster),
}

impl Discovery {
    /// Prepares the look-ups for `target`. This connects to nothing yet.
    pub(super) fn new(target: Target, context: Context, connections: VoterConnections) -> Self {
        let name = target.name(context.index);

        let route = match target {
            Target::Supplied(manager) => Route::Supplied(manager),
            Target::Address(address) => Route::Address {
                address,
                cluster: OnceLock::new(),
            },
            Target::Sentinel {
                sentinels,
                least,
                service,
                login,
            } => {
                let lines = Lines::new(&context, &connections);
                Route::Sentinels(SentinelGroup::new(sentinels, least, service, login, lines))
            }
            Target::Cluster(seeds) => Route::Cluster(cluster_of(seeds, &context, &connections)),
        };

        Self {
            name,
            route,
            context,
            connections,
        }
    }

    /// Notes that the node's address leads into a cluster. Returns false if that changes nothing.
    pub(super) fn enter_cluster(&self) -> bool {
        let Route::Address { address, cluster } = &self.route else {
            return false;
        };
        let seeds = vec![Address::clone(address)];
        let entered = cluster_of(seeds, &self.context, &self.connections);
        cluster.set(entered).is_ok()
    }

    pub(super) fn name(&self) -> String {
        self.name.clone()
    }

    /// Whether the server is one of a group, whether or not it reports replicas.
    pub(super) fn is_group(&self) -> bool {
        self.cluster().is_some() || self.has_sentinels()
    }

    pub(super) fn has_sentinels(&self) -> bool {
        matches!(self.route, Route::Sentinels(_))
    }

    /// The node's cluster, once the node is known to be in one.
    fn cluster(&self) -> Option<&Cluster> {
        match &self.route {
            Route::Cluster(cluster) => Some(cluster),
            Route::Address { cluster, .. } => cluster.get(),
            Route::Supplied(_) | Route::Sentinels(_) => None,
        }
    }

    /// How long a look-up may still lead to a primary after another look-up has led to its
    /// successor. Two majorities of the sentinels always overlap. Two majorities of a cluster's
    /// primaries need not, because a failover changes the set.
    pub(super) fn lag(&self) -> Duration {
        if self.has_sentinels() {
            Duration::ZERO
        } else {
            self.context.settings.address_lag
        }
    }

    /// Where the node's server is now.
    pub(super) async fn find(&self) -> Result<Endpoint, Cause> {
        match &self.route {
            Route::Supplied(manager) => Ok(Endpoint::Supplied(manager.clone())),
            Route::Address { address, cluster } => match cluster.get() {
                Some(cluster) => cluster.find().await,
                None => Ok(Endpoint::at(Address::clone(address))),
            },
            Route::Sentinels(sentinels) => sentinels.find().await,
            Route::Cluster(cluster) => cluster.find().await,
        }
    }

    /// Adds the address of `endpoint` to its `error`, if the node's name does not show it.
    pub(super) fn locate(&self, endpoint: &Endpoint, error: Cause) -> Cause {
        match endpoint.address() {
            Some(address) if self.is_group() && !error.is_lasting() => {
                error::at(Role::Primary, address.server(), error)
            }
            _ => error,
        }
    }

    /// How many shards the node's cluster has; zero outside a cluster.
    #[cfg(feature = "cli")]
    pub(super) fn shard_count(&self) -> usize {
        self.cluster().map_or(0, Cluster::shard_count)
    }

    /// Whether the node is in a cluster, and its URL also leads to a server outside that cluster.
    #[cfg(feature = "cli")]
    pub(super) async fn has_foreign_seed(&self) -> bool {
        match self.cluster() {
            Some(cluster) => cluster.has_foreign_seed().await,
            None => false,
        }
    }

    /// What all sentinels of the node say, if it has any.
    #[cfg(feature = "cli")]
    pub(super) async fn survey(&self) -> Option<Sentinels> {
        let Route::Sentinels(sentinels) = &self.route else {
            return None;
        };
        Some(survey::survey(sentinels).await)
    }
}

/// The cluster behind `seeds`, for the partition that `context` names.
fn cluster_of(seeds: Vec<Address>, context: &Context, connections: &VoterConnections) -> Cluster {
    let slot = HashSlot::new(&context.settings, context.partition);
    let lines = Lines::new(context, connections);
    Cluster::new(seeds, slot, lines)
}

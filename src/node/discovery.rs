//! How a node's server is found: at a fixed address, through sentinels, or in a cluster.
//!
//! One sentinel or cluster member may be cut off together with a primary that has been replaced,
//! and go on naming it. A look-up therefore needs a majority, and it must be a majority of those
//! that exist: a URL may list only some of the sentinels, or an address that leads to any of them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Shared, join3},
    stream::FuturesUnordered,
};
use redis::{Cmd, Value, cmd};
use tokio::time::timeout;

use super::{
    codec::{self, ClusterMember, Shards},
    context::Context,
    error,
    transport::{Connection, Endpoint, KnownAs},
    url::{Address, Target},
};
use crate::{
    error::NodeError,
    proto::{
        quorum::Quorum,
        resource::{self, has_tag},
    },
    runtime::{lock, spawn},
    settings::Settings,
};

/// How many hash slots a cluster has.
pub(crate) const HASH_SLOTS: usize = 16_384;

/// With fewer shards than this, a majority of them would not outlast the failure of one.
const LEAST_SHARDS: usize = 3;

/// Looks up the server of one node.
pub(super) struct Discovery {
    target: Target,
    context: Context,
    /// Set once the node is known to be in a cluster.
    slot: OnceLock<HashSlot>,
    /// The primaries that the cluster had at the last look-up.
    shards: Mutex<Vec<Address>>,
    /// The replicas that the cluster had at the last look-up.
    replicas: Mutex<Vec<Address>>,
    /// The connections to sentinels and to shards, by their addresses.
    connections: Mutex<BTreeMap<String, PendingConnection>>,
}

/// A connection that is open, or being opened.
type PendingConnection = Shared<BoxFuture<'static, Result<Connection, NodeError>>>;

/// The primary according to one sentinel or one member of a cluster.
#[derive(Clone)]
struct View {
    primary: Address,
    known_as: KnownAs,
    /// Identifies this voter.
    voter: String,
    /// How many voters exist, as far as this one knows.
    voters: usize,
}

impl View {
    /// Whether this voter names the primary of `other`. It need not know the process.
    fn supports(&self, other: &Self) -> bool {
        let (own, its) = (&self.known_as, &other.known_as);
        (self.primary.server(), own.epoch) == (other.primary.server(), its.epoch)
            && (own.process.is_none() || own.process == its.process)
    }
}

/// The hash slot that holds all keys of a node.
struct HashSlot {
    number: usize,
    /// The prefix that puts a key in this hash slot.
    tag: Arc<str>,
}

impl Discovery {
    pub(super) fn new(target: Target, context: Context) -> Self {
        let (slot, shards, replicas, connections) = Default::default();
        let discovery = Self { target, context, slot, shards, replicas, connections };
        if let Target::Cluster(_) = discovery.target {
            discovery.enter_cluster();
        }
        discovery
    }

    /// Notes that the node's address leads into a cluster. Returns false if that changes nothing.
    pub(super) fn enter_cluster(&self) -> bool {
        let may_be_seed = matches!(self.target, Target::Address(_) | Target::Cluster(_));
        may_be_seed
            && self.slot.set(HashSlot::new(&self.context.settings, self.context.partition)).is_ok()
    }

    /// Whether the server is one of a group, whether or not it reports replicas.
    pub(super) fn is_group(&self) -> bool {
        self.slot.get().is_some() || self.has_sentinels()
    }

    pub(super) fn name(&self) -> String {
        self.target.name(self.context.index)
    }

    pub(super) fn has_sentinels(&self) -> bool {
        matches!(self.target, Target::Sentinel { .. })
    }

    /// How long a look-up may still lead to a primary after another look-up has led to its
    /// successor. Two majorities of the sentinels always overlap. Two majorities of a cluster's
    /// primaries need not, because a failover changes the set.
    pub(super) fn lag(&self) -> Duration {
        if self.has_sentinels() { Duration::ZERO } else { self.context.settings.address_lag }
    }

    /// The primaries of the cluster, if the node is in one.
    pub(super) fn shards(&self) -> Vec<Address> {
        lock(&self.shards).clone()
    }

    /// Where the node's server is now.
    pub(super) async fn find(&self) -> Result<Endpoint, NodeError> {
        let view = match (&self.target, self.slot.get()) {
            (Target::Supplied(manager), _) => return Ok(Endpoint::Supplied(manager.clone())),
            (Target::Sentinel { sentinels, service, login }, _) => {
                let queries =
                    sentinels.iter().map(|sentinel| self.primary(sentinel, service, login));
                // If several addresses have led to one sentinel, new connections may reach
                // different ones.
                let primary = majority("sentinels", queries).await;
                if primary.as_ref().is_err_and(NodeError::is_lasting) {
                    lock(&self.connections).clear();
                }
                primary?
            }
            (target, Some(slot)) => self.owner(target.seeds(), slot).await?,
            (Target::Address(address), None) => return Ok(Endpoint::at((**address).clone())),
            (Target::Cluster(_), None) => return Err(error::no_cluster()),
        };
        Ok(Endpoint::new(view.primary, self.slot.get().map(|slot| slot.tag.clone()), view.known_as))
    }

    /// Queries every sentinel, and returns the errors. A look-up stops at a majority, and so may
    /// miss them.
    #[cfg(feature = "cli")]
    pub(super) async fn failing_sentinels(&self) -> Vec<NodeError> {
        let Target::Sentinel { sentinels, service, login } = &self.target else {
            return Vec::new();
        };
        let queries = sentinels.iter().map(|sentinel| self.primary(sentinel, service, login));
        futures::future::join_all(queries).await.into_iter().filter_map(Result::err).collect()
    }

    /// The primary of `service`, according to one sentinel.
    async fn primary(
        &self,
        sentinel: &Address,
        service: &str,
        login: &Address,
    ) -> Result<View, NodeError> {
        let query = async |subcommand: &str, service: Option<&str>| {
            let command = cmd("SENTINEL").arg(subcommand).arg(service).clone();
            self.query(sentinel, command, &format!("sentinel|{subcommand}")).await
        };
        let view = async {
            let (primary, details, id) = join3(
                query("get-master-addr-by-name", Some(service)),
                query("master", Some(service)),
                query("myid", None),
            )
            .await;
            let unknown =
                || error::unsupported(format!("it does not know the service `{service}`"));
            let primary = primary?;
            let (host, port) = codec::host_and_port(&primary).ok_or_else(unknown)?;
            let details = details?;
            let number = |field| codec::sentinel_field(&details, field).ok_or(NodeError::Garbled);
            let process = codec::sentinel_run_id(&details, (host, port)).map(str::to_owned);
            Ok(View {
                primary: login.at(host, port).ok_or(NodeError::Garbled)?,
                known_as: KnownAs { epoch: Some(number("config-epoch")?), process },
                voters: usize::try_from(number("num-other-sentinels")? + 1).unwrap_or(usize::MAX),
                voter: codec::text(&id?).ok_or(NodeError::Garbled)?.to_owned(),
            })
        };
        view.await.map_err(|error| error::at("sentinel", sentinel.server(), error))
    }

    /// The primary that serves `slot`.
    async fn owner(&self, seeds: &[Address], slot: &HashSlot) -> Result<View, NodeError> {
        let vote = async |shards: Vec<Address>| {
            majority("shards", shards.iter().map(|shard| self.view(shard, slot))).await
        };
        let known = self.shards();
        if known.len() >= LEAST_SHARDS
            && let Ok(owner) = vote(known).await
        {
            return Ok(owner);
        }
        // A seed may be a name that has moved to another member, so query it over a new connection.
        lock(&self.connections)
            .retain(|server, _| seeds.iter().all(|seed| seed.server() != server));
        let mut owner = self.first_view(seeds, slot).await;
        // A seed that is only cut off may still be the primary for other clients. A seed that has
        // stopped cannot be.
        if owner.as_ref().is_err_and(|error| *error == NodeError::ConnectionRefused) {
            let members = [self.shards(), lock(&self.replicas).clone()].concat();
            owner = self.first_view(&members, slot).await;
        }
        match self.shards() {
            shards if owner.is_ok() && shards.len() >= LEAST_SHARDS => vote(shards).await,
            _ => owner,
        }
    }

    /// The primary that serves `slot`, according to the first of `members` that replies. Fails with
    /// [`NodeError::ConnectionRefused`] only if all members refuse the connection.
    async fn first_view(&self, members: &[Address], slot: &HashSlot) -> Result<View, NodeError> {
        let mut views: FuturesUnordered<_> = members.iter().map(|it| self.view(it, slot)).collect();
        let mut failure = NodeError::ConnectionRefused;
        while let Some(view) = views.next().await {
            match view {
                Ok(view) => return Ok(view),
                Err(error) if error != NodeError::ConnectionRefused => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// The primary that serves `slot`, according to one member of the cluster. Remembers the
    /// members that it names.
    async fn view(&self, member: &Address, slot: &HashSlot) -> Result<View, NodeError> {
        let reply =
            self.query(member, cmd("CLUSTER").arg("SLOTS").clone(), "cluster|slots").await?;
        let Shards { primaries, replicas, owner } =
            codec::shards(&reply, slot.number).ok_or(NodeError::Garbled)?;
        let owner = owner
            .ok_or_else(|| NodeError::Down("no shard serves the locks' hash slot".to_owned()))?;
        // A cluster may announce IP addresses, although its certificate has only host names.
        let own_name = self.target.seeds().iter().find_map(|seed| Some(seed.host_name()?.0));
        let address = |ClusterMember { host, port, name, .. }: ClusterMember<'_>| {
            Some(member.at(host, port)?.certified_as(name.or(own_name)))
        };
        *lock(&self.shards) = primaries.into_iter().filter_map(address).collect();
        *lock(&self.replicas) = replicas.into_iter().filter_map(address).collect();
        let primary = address(owner).ok_or(NodeError::Garbled)?;
        let known_as = KnownAs { epoch: None, process: owner.id.map(str::to_owned) };
        Ok(View { primary, known_as, voter: member.server().to_owned(), voters: 0 })
    }

    /// Sends `command` over a connection that is kept for the next look-up. `right` names the
    /// permission that it needs.
    async fn query(
        &self,
        address: &Address,
        command: Cmd,
        right: &str,
    ) -> Result<Value, NodeError> {
        let connection = self.connection(address).await?;
        let reply =
            match timeout(self.context.settings.timing.node_timeout, connection.request(&command))
                .await
            {
                Ok(reply) => reply.map_err(|error| error::missing(&error, right)),
                Err(_) => Err(NodeError::TimedOut),
            };
        reply.inspect_err(|_| drop(lock(&self.connections).remove(address.server())))
    }

    /// The connection to `address`. A task opens it, because a look-up stops at a majority: the
    /// slowest server would otherwise be dialled anew each time. That task ends with the attempt.
    fn connection(&self, address: &Address) -> PendingConnection {
        let mut connections = lock(&self.connections);
        connections.retain(|_, kept| kept.peek().is_none_or(Result::is_ok));
        let open = || {
            let endpoint = Endpoint::at(address.clone());
            let context = self.context.clone();
            let kept = async move { endpoint.open(&context).await }.boxed().shared();
            drop(spawn(kept.clone().map(drop)));
            kept
        };
        connections.entry(address.server().to_owned()).or_insert_with(open).clone()
    }
}

impl HashSlot {
    /// The hash slot for the client's partition `index`. A hash tag in the key prefix determines
    /// it. Otherwise the partitions are spread evenly over the hash slots, so that shards of equal
    /// size get equal shares.
    fn new(settings: &Settings, index: usize) -> Self {
        let prefix = &settings.key_prefix;
        if has_tag(prefix) {
            return Self { number: hash_slot(prefix), tag: "".into() };
        }
        let (start, width) =
            (index * HASH_SLOTS / settings.partitions, HASH_SLOTS / settings.partitions);
        let middle = start + width / 4..start + width - width / 4;
        let candidate = |serial: u32| {
            let tag = format!("{{{prefix}redlock-fifo:{serial}}}");
            Self { number: hash_slot(&tag), tag: tag.into() }
        };
        (0..u32::MAX)
            .map(candidate)
            .find(|slot| middle.contains(&slot.number))
            .unwrap_or_else(|| candidate(0))
    }
}

/// The hash slot of a key that has a hash tag (redis.io, "Redis cluster specification").
pub(crate) fn hash_slot(key: &str) -> usize {
    let tag = resource::tag(key).unwrap_or(key);
    usize::from(crc16::State::<crc16::XMODEM>::calculate(tag.as_bytes())) % HASH_SLOTS
}

/// The primary that a majority names, as soon as there is one. There are at least as many voters as
/// `queries`.
async fn majority<F>(who: &str, queries: impl Iterator<Item = F>) -> Result<View, NodeError>
where
    F: Future<Output = Result<View, NodeError>>,
{
    let mut queries: FuturesUnordered<F> = queries.collect();
    let (mut voters, mut named, mut failures) = (queries.len(), BTreeMap::new(), Vec::new());
    while let Some(answer) = queries.next().await {
        match answer {
            Ok(view) => {
                voters = voters.max(view.voters);
                named.insert(view.voter.clone(), view);
                let votes = |view: &View| named.values().filter(|it| it.supports(view)).count();
                if let Some(view) = named.values().find(|it| votes(it) >= Quorum::of(voters).size())
                {
                    return Ok(view.clone());
                }
            }
            Err(error) => failures.push(error),
        }
    }
    let (quorum, reached) = (Quorum::of(voters), named.len() + failures.len());
    if reached < quorum.size() {
        return Err(error::unsupported(format!(
            "the URL leads to only {reached} of the {voters} {who}, and a failover is safe only if a majority is asked \
             (list each one's own address; if some no longer exist, run SENTINEL RESET)"
        )));
    }
    let lasting = failures.iter().filter(|error| error.is_lasting()).count();
    failures.sort_by_key(|error| !error.is_lasting());
    let disagree = format!("no majority of the {who} names the same primary");
    Err(match failures.into_iter().next() {
        Some(error) if reached - lasting < quorum.size() => error,
        cause => error::down(&disagree, cause.as_ref()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_slots_are_those_of_the_cluster_specification() {
        assert_eq!(hash_slot("{123456789}"), 0x31c3);
        assert_eq!(hash_slot("a{foo}b{bar}"), 12_182);
    }

    /// Clients of different versions must agree on the keys.
    #[test]
    fn partitions_are_spread_evenly_and_never_change() {
        let slots = |slots| {
            (0..slots).map(move |index| {
                HashSlot::new(&Settings { partitions: slots, ..Settings::default() }, index)
            })
        };
        for count in [3, 6, 30, 255] {
            let on =
                |shard| slots(count).filter(|slot| slot.number * 3 / HASH_SLOTS == shard).count();
            assert_eq!([0, 1, 2].map(on), [count / 3; 3]);
        }
        assert_eq!(
            slots(3).map(|slot| slot.tag.to_string()).collect::<Vec<_>>(),
            ["{redlock-fifo:21}", "{redlock-fifo:1}", "{redlock-fifo:0}"]
        );
    }
}

//! The look-up in a cluster: the primary is the server that a majority of the shards names as the
//! owner of the node's hash slot.
//!
//! The client learns who the shards are from the cluster itself, and a single member may be wrong
//! about that. So a vote counts only if it comes from a known member, only among primaries that
//! agree on who the primaries are, and against the largest number of shards that any of them lists.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, stream::FuturesUnordered};
use redis::{Value, cmd};

use super::{
    lines::{Line, Lines, Query, has_new_line},
    poll::{Poll, View, Voter},
    slot::HashSlot,
};
use crate::{
    error::{Cause, Down, Role, WrongServer},
    node::{
        codec::{self, ClusterMember, Shards},
        error,
        transport::{Endpoint, KnownAs},
        url::Address,
    },
    runtime::lock,
};

/// With fewer shards than this, a majority of them would not outlast the failure of one.
const LEAST_SHARDS: usize = 3;

/// The cluster that one node is in.
pub(super) struct Cluster {
    /// The addresses in the node's URL.
    seeds: Vec<Address>,
    slot: HashSlot,
    lines: Lines,
    /// The topology that the last successful look-up found.
    last_topology: Mutex<Arc<Topology>>,
}

/// The members of a cluster, as one of them lists them.
#[derive(Default)]
struct Topology {
    /// The primary of each shard. One without a valid address cannot vote, but still counts
    /// towards the number of shards.
    shards: Vec<Option<Address>>,
    replicas: Vec<Address>,
    /// The ids of the primaries and the replicas. Empty if the service hides them.
    member_ids: Vec<String>,
}

impl Topology {
    /// Whether there are enough shards for a poll.
    fn allows_poll(&self) -> bool {
        self.shards.len() >= LEAST_SHARDS
    }

    /// The addresses of the primaries, as far as they are valid.
    fn primaries(&self) -> impl Iterator<Item = &Address> {
        self.shards.iter().flatten()
    }
}

/// A member of the cluster that has replied.
#[derive(Clone)]
struct ClusterVoter {
    /// The member's id in the cluster, or its address if the service hides that id.
    id: String,
    /// The ids of the primaries that the member lists; `None` if it hides any of those, or its own.
    shard_ids: Option<BTreeSet<String>>,
    topology: Arc<Topology>,
}

impl Voter for ClusterVoter {
    fn id(&self) -> &str {
        &self.id
    }

    /// The cluster may have grown since the client last heard of it. A majority of the old shards
    /// is then too few.
    fn known_voters(&self) -> usize {
        self.topology.shards.len()
    }

    /// Whether `other` lists the same primaries as this member, and is one of them. A shard's
    /// address may have passed to a replica, or lead to a primary that has been replaced. Neither
    /// speaks for the shard, even if a third member is out of date and still thinks so.
    fn accepts_voter(&self, other: &Self) -> bool {
        match (&self.shard_ids, &other.shard_ids) {
            (Some(ours), Some(theirs)) => ours == theirs && ours.contains(&other.id),
            // Without ids, the members are counted by address.
            _ => true,
        }
    }
}

impl Cluster {
    pub(super) fn new(seeds: Vec<Address>, slot: HashSlot, lines: Lines) -> Self {
        Self {
            seeds,
            slot,
            lines,
            last_topology: Mutex::default(),
        }
    }

    /// How many shards the cluster had at the last look-up.
    #[cfg(feature = "cli")]
    pub(super) fn shard_count(&self) -> usize {
        self.last_topology().shards.len()
    }

    fn last_topology(&self) -> Arc<Topology> {
        lock(&self.last_topology).clone()
    }

    /// Finds the primary that serves the node's hash slot.
    pub(super) async fn find(&self) -> Result<Endpoint, Cause> {
        let view = self.owner().await?;
        *lock(&self.last_topology) = view.voter.topology.clone();

        let tag = self.slot.tag.clone();
        Ok(Endpoint::new(view.primary, Some(tag), view.known_as))
    }

    /// Finds out who owns the node's hash slot. That takes a majority of the shards, because one
    /// member may be cut off and name a replaced primary. With too few shards for a majority to
    /// outlast a failure, one member's view has to do.
    async fn owner(&self) -> Result<View<ClusterVoter>, Cause> {
        // Usually the shards are still those of the last look-up.
        let known = self.last_topology();
        if known.allows_poll()
            && let Ok(view) = self.poll_shards(&known).await
        {
            return Ok(view);
        }

        // Otherwise one member must tell who the shards are now.
        let view = self.ask_seeds(&known).await?;
        if !view.voter.topology.allows_poll() {
            return Ok(view);
        }

        self.poll_shards(&view.voter.topology).await
    }

    /// The view that a majority of the shards in `topology` supports.
    async fn poll_shards(&self, topology: &Topology) -> Result<View<ClusterVoter>, Cause> {
        let role = Role::Shard;
        let queries = topology
            .primaries()
            .map(|shard| self.ask_member(role, shard, topology));

        let mut poll = Poll::new(topology.shards.len());
        let majority = poll.majority(queries).await;
        majority.ok_or_else(|| poll.failure(|first| Down::NoMajority { role, first }))
    }

    /// The first usable view from a seed. Without one, any `known` member may reply instead,
    /// where that is safe.
    async fn ask_seeds(&self, known: &Topology) -> Result<View<ClusterVoter>, Cause> {
        let lines = self.seed_lines();
        let mut outcome = self.ask_anew(&lines).await;

        // Dialling may have shown that a seed's name has further addresses.
        if outcome.is_err() && has_new_line(&lines, &self.seed_lines()) {
            outcome = self.ask_anew(&self.seed_lines()).await;
        }
        let Err(cause) = outcome else {
            return outcome;
        };

        // Without a poll, one member's word decides. A seed that is only cut off may then still be
        // the primary for other clients. One that refuses connections has stopped, and cannot be.
        let have_seeds_stopped = cause == Cause::ConnectionRefused;
        if !known.allows_poll() && !have_seeds_stopped {
            return Err(cause);
        }

        let members = known.primaries().chain(&known.replicas);
        self.first_view(members.map(|member| self.ask_known(member, known)))
            .await
    }

    fn seed_lines(&self) -> Vec<Line<'_>> {
        self.seeds
            .iter()
            .flat_map(|seed| self.lines.refresh(seed))
            .collect()
    }

    /// Queries the seeds on `lines` over new connections, because a seed may be a name that has moved
    /// to another member.
    async fn ask_anew(&self, lines: &[Line<'_>]) -> Result<View<ClusterVoter>, Cause> {
        for line in lines {
            self.lines.hang_up(*line);
        }
        self.first_view(lines.iter().map(|line| self.ask(*line)))
            .await
    }

    /// The first usable view from `queries`. Fails with [`Cause::ConnectionRefused`] only if each server
    /// refuses the connection or has no socket file. To the caller, that proves that all have stopped.
    ///
    /// A member that has just joined knows only some of the shards, so the primary must confirm that
    /// the cluster is really too small for a poll. If that primary fails, another member may know of
    /// its successor.
    async fn first_view<F>(
        &self,
        queries: impl Iterator<Item = F>,
    ) -> Result<View<ClusterVoter>, Cause>
    where
        F: Future<Output = Result<View<ClusterVoter>, Cause>>,
    {
        let mut queries: FuturesUnordered<F> = queries.collect();
        let mut failure = Cause::ConnectionRefused;
        let mut asked_primaries = BTreeSet::new();

        while let Some(reply) = queries.next().await {
            let view = match reply {
                Ok(view) if view.voter.topology.allows_poll() => return Ok(view),
                Ok(view) => view,
                Err(Cause::ConnectionRefused | Cause::Down(Down::NoSocketFile)) => continue,
                Err(error) => {
                    failure = error;
                    continue;
                }
            };

            if asked_primaries.insert(view.primary.server().to_owned()) {
                match self
                    .ask_member(Role::Primary, &view.primary, &view.voter.topology)
                    .await
                {
                    Ok(confirmed) => return Ok(confirmed),
                    Err(error) => failure = error,
                }
            }
        }
        Err(failure)
    }

    /// Whether the seeds lead to a member of a cluster, and also to a server outside that cluster.
    #[cfg(feature = "cli")]
    pub(super) async fn has_foreign_seed(&self) -> bool {
        let queries = self.seed_lines().into_iter().map(|line| self.ask(line));
        let replies = futures::future::join_all(queries).await;
        let Some(member) = replies.iter().flatten().next() else {
            return false;
        };

        let known_ids = &member.voter.topology.member_ids;
        replies.iter().any(|reply| match reply {
            Ok(view) => {
                let ids = &view.voter.topology.member_ids;
                !ids.is_empty() && !ids.iter().any(|id| known_ids.contains(id))
            }
            Err(cause) => *cause == error::unknown("cluster|slots"),
        })
    }

    /// Like [`ask_known`](Self::ask_known), but an error names the member and its `role`.
    async fn ask_member(
        &self,
        role: Role,
        address: &Address,
        topology: &Topology,
    ) -> Result<View<ClusterVoter>, Cause> {
        let reply = self.ask_known(address, topology).await;
        reply.map_err(|cause| error::at(role, address.server(), cause))
    }

    /// The view of the server at one of the addresses in `topology`, provided that it is one of the
    /// members there. The address may have passed to a server of another cluster, and a client
    /// that followed that server would take its locks in the wrong cluster.
    async fn ask_known(
        &self,
        address: &Address,
        topology: &Topology,
    ) -> Result<View<ClusterVoter>, Cause> {
        let view = self.ask(Line::first(address)).await?;

        let member_ids = &topology.member_ids;
        if !member_ids.is_empty() && !member_ids.contains(&view.voter.id) {
            self.lines.hang_up(Line::first(address));
            return Err(Down::AnotherProcess.into());
        }
        Ok(view)
    }

    /// The view of the member on `line`. After a failure, this hangs up.
    async fn ask(&self, line: Line<'_>) -> Result<View<ClusterVoter>, Cause> {
        let reply = self.query(line).await;
        if reply.is_err() {
            self.lines.hang_up(line);
        }
        reply
    }

    /// Queries the member on `line`, and parses its replies.
    async fn query(&self, line: Line<'_>) -> Result<View<ClusterVoter>, Cause> {
        let [slots, own_id] = self.lines.query(line, queries()).await?;
        let slots = slots?;
        let own_id = parse_own_id(&own_id)?;
        let shards = codec::shards(&slots, self.slot.number).ok_or(Cause::Garbled)?;
        let owner = shards.owner.ok_or(Down::SlotNotServed)?;

        let source = Source {
            address: line.address,
            id: own_id,
            seeds: &self.seeds,
        };
        let topology = Arc::new(source.topology(&shards));

        let primary = source.address_of(&owner).ok_or(Cause::Garbled)?;
        let known_as = KnownAs {
            epoch: None,
            process: owner.id.map(str::to_owned),
        };
        let voter = ClusterVoter {
            // Two addresses may lead to one member, which must count once.
            id: own_id.unwrap_or(line.address.server()).to_owned(),
            // A member that hides its own id cannot be found in the others' lists of primaries, so
            // its own list is not compared either.
            shard_ids: own_id.and(shard_ids(&shards)),
            topology,
        };
        Ok(View {
            primary,
            known_as,
            voter,
        })
    }
}

/// The member that a reply to `CLUSTER SLOTS` came from. The addresses in the reply depend on it.
struct Source<'a> {
    /// The address at which the client has reached the member.
    address: &'a Address,
    id: Option<&'a str>,
    seeds: &'a [Address],
}

impl Source<'_> {
    /// The addresses and the ids of the members in `shards`.
    fn topology(&self, shards: &Shards<'_>) -> Topology {
        let address_of = |member| self.address_of(member);

        // The ids are of use only if members say which one is theirs.
        let mut member_ids = Vec::new();
        if self.id.is_some() {
            let members = shards.primaries.iter().chain(&shards.replicas);
            member_ids.extend(members.filter_map(|member| member.id.map(str::to_owned)));
        }

        Topology {
            member_ids,
            shards: shards.primaries.iter().map(address_of).collect(),
            replicas: shards.replicas.iter().filter_map(address_of).collect(),
        }
    }

    /// The address at which to dial a `member` that the source lists; `None` if it is not valid.
    fn address_of(&self, member: &ClusterMember<'_>) -> Option<Address> {
        // A member that has moved may list itself under its old address (Redis issue 4289), so the
        // address that has just worked is better. A seed's address is the exception: it may be a
        // name for all members, and lead to another one next time.
        let is_source = member.id.is_some() && member.id == self.id;
        if is_source && !self.is_seed() {
            return Some(self.address.clone());
        }

        // A cluster may announce IP addresses, although its certificate has only host names.
        let seed_name = self.seeds.iter().find_map(Address::host_name);
        let address = self.address.at(member.host, member.port)?;
        Some(address.certified_as(member.name.or(seed_name)))
    }

    fn is_seed(&self) -> bool {
        let server = self.address.server();
        self.seeds.iter().any(|seed| seed.server() == server)
    }
}

/// The queries for the owners of the hash slots, and for the member's own id.
fn queries() -> [Query; 2] {
    let query = |subcommand: &str, right| Query {
        command: cmd("CLUSTER").arg(subcommand).clone(),
        right,
    };
    [
        query("SLOTS", "cluster|slots"),
        query("MYID", "cluster|myid"),
    ]
}

/// Parses the reply to `CLUSTER MYID`, which some services lack. Any other failure is an error, or
/// else a member that is only loading its data would vote without showing who it is.
fn parse_own_id(reply: &Result<Value, Cause>) -> Result<Option<&str>, Cause> {
    match reply {
        Ok(id) => codec::text(id).map(Some).ok_or(Cause::Garbled),
        Err(Cause::WrongServer(WrongServer::Unsupported(_))) => Ok(None),
        Err(cause) => Err(cause.clone()),
    }
}

/// The ids of all primaries, or `None` if any of them has none.
fn shard_ids(shards: &Shards<'_>) -> Option<BTreeSet<String>> {
    let primaries = shards.primaries.iter();
    primaries.map(|shard| shard.id.map(str::to_owned)).collect()
}

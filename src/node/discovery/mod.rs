//! How a node's server is found: at a fixed address, through sentinels, or in a cluster.
//!
//! One sentinel or cluster member may be cut off together with a primary that has been replaced,
//! and go on naming it. A look-up therefore needs a majority, and it must be a majority of those
//! that exist: a URL may list only some of the sentinels, or an address that leads to any of them.
//! A sentinel that has been reset knows no peers, so the URL gives the least number of sentinels.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt, StreamExt, TryFutureExt,
    future::{BoxFuture, Shared},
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
    error::{Cause, Down, Role, WrongServer},
    proto::{
        quorum::{NodeIndex, Quorum},
        resource::{self, has_tag},
    },
    runtime::{lock, spawn},
    settings::Settings,
};

/// How many hash slots a cluster has.
pub(crate) const HASH_SLOTS: usize = 16_384;

/// With fewer shards than this, a majority of them would not outlast the failure of one.
const LEAST_SHARDS: usize = 3;

/// How often one look-up dials an address that has led to the same sentinel twice.
const ROUNDS: usize = 4;

/// The most connections to one address, however many sentinels it may lead to.
const MOST_LINES: usize = 24;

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
    /// How many connections each sentinel's address gets, since it may lead to several sentinels.
    lines: AtomicUsize,
    connections: VoterConnections,
}

/// The connections to sentinels and shards, which all partitions of a client share.
pub(super) type VoterConnections = Arc<Mutex<BTreeMap<Line, PendingConnection>>>;

/// Identifies a connection: its node, its address, and its number among those to that address.
type Line = (NodeIndex, String, usize);

/// A connection that is open, or being opened.
type PendingConnection = Shared<BoxFuture<'static, Result<Connection, Cause>>>;

/// The primary according to one sentinel or one member of a cluster.
#[derive(Clone)]
struct View {
    primary: Address,
    known_as: KnownAs,
    /// Identifies this voter.
    voter: String,
    /// How many voters exist, as far as this one knows.
    voters: usize,
    /// The ids of the cluster's primaries; `None` for a sentinel, or a member that has no id.
    shard_ids: Option<Vec<String>>,
    /// For how long a sentinel lets the primary be silent.
    #[cfg_attr(not(feature = "cli"), allow(dead_code))]
    down_after: Option<u64>,
    line: Line,
}

/// The replies to a look-up so far.
#[derive(Default)]
struct Poll {
    /// How many voters exist.
    voters: usize,
    /// The view of each voter that has replied.
    views: BTreeMap<String, View>,
    /// The connections that have led to a voter for the second time.
    repeats: Vec<Line>,
    failures: Vec<Cause>,
}

/// What all sentinels of a node say, for `doctor`.
#[cfg(feature = "cli")]
#[derive(Debug, Default)]
pub struct Sentinels {
    /// How many different ones have replied.
    pub reached: usize,
    /// How many exist, according to those.
    pub known: usize,
    /// How many the URL stands for.
    pub assumed: usize,
    /// Whether any of them knows the primary by a host name.
    pub monitor_a_name: bool,
    /// The longest `down-after-milliseconds` among them.
    pub down_after: Duration,
    /// How many of them could not lead a failover, because they reach too few others.
    pub without_quorum: usize,
    /// Whether the user may ask them that.
    pub is_quorum_checked: bool,
    /// Why some addresses name no primary.
    pub failures: Vec<Cause>,
}

impl View {
    /// Whether this voter names the primary of `other`. It need not know the process.
    fn supports(&self, other: &Self) -> bool {
        let (own, its) = (&self.known_as, &other.known_as);
        (self.primary.server(), own.epoch) == (other.primary.server(), its.epoch)
            && (own.process.is_none() || own.process == its.process)
            && self.accepts_voter(other)
            && other.accepts_voter(self)
    }

    /// Whether this voter takes `other` for a voter, too. A shard's address may have passed to a
    /// replica, or lead to a primary that has been replaced. Neither speaks for the shard.
    fn accepts_voter(&self, other: &Self) -> bool {
        let shard_ids = self.shard_ids.as_ref();
        shard_ids.is_none_or(|ids| other.shard_ids.is_none() || ids.contains(&other.voter))
    }
}

/// The hash slot that holds all keys of a node.
struct HashSlot {
    number: usize,
    /// The prefix that puts a key in this hash slot.
    tag: Arc<str>,
}

impl Discovery {
    pub(super) fn new(target: Target, context: Context, connections: VoterConnections) -> Self {
        let ((slot, shards, replicas), lines) = (Default::default(), AtomicUsize::new(1));
        let discovery = Self {
            target,
            context,
            slot,
            shards,
            replicas,
            lines,
            connections,
        };
        if let Target::Cluster(_) = discovery.target {
            discovery.enter_cluster();
        }
        discovery
    }

    /// Notes that the node's address leads into a cluster. Returns false if that changes nothing.
    pub(super) fn enter_cluster(&self) -> bool {
        let may_be_seed = matches!(self.target, Target::Address(_) | Target::Cluster(_));
        may_be_seed
            && self
                .slot
                .set(HashSlot::new(
                    &self.context.settings,
                    self.context.partition,
                ))
                .is_ok()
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
        if self.has_sentinels() {
            Duration::ZERO
        } else {
            self.context.settings.address_lag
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
        lock(&self.shards).len()
    }

    fn shards(&self) -> Vec<Address> {
        lock(&self.shards).clone()
    }

    /// Where the node's server is now.
    pub(super) async fn find(&self) -> Result<Endpoint, Cause> {
        let view = match (&self.target, self.slot.get()) {
            (Target::Supplied(manager), _) => return Ok(Endpoint::Supplied(manager.clone())),
            (
                Target::Sentinel {
                    sentinels,
                    least,
                    service,
                    login,
                },
                _,
            ) => {
                self.ask_sentinels(sentinels, *least, service, login)
                    .await?
            }
            (target, Some(slot)) => self.owner(target.seeds(), slot).await?,
            (Target::Address(address), None) => return Ok(Endpoint::at((**address).clone())),
            (Target::Cluster(_), None) => return Err(error::no_cluster()),
        };
        Ok(Endpoint::new(
            view.primary,
            self.slot.get().map(|slot| slot.tag.clone()),
            view.known_as,
        ))
    }

    /// The primary that a majority of all sentinels names. An address may lead to any of them, so
    /// this dials until it has reached enough different ones.
    async fn ask_sentinels(
        &self,
        sentinels: &[Address],
        least: usize,
        service: &str,
        login: &Address,
    ) -> Result<View, Cause> {
        let mut poll = Poll::default();
        for _ in 0..ROUNDS {
            let lines = self.lines.load(Ordering::Relaxed);
            poll = Poll {
                voters: least,
                ..Poll::default()
            };
            let queries = lines_to(sentinels, lines)
                .map(|(sentinel, number)| self.ask_sentinel(sentinel, number, service, login));
            if poll.majority(queries).await.is_some() {
                match self.ask_again(&poll, sentinels, service, login).await {
                    Some(view) => return Ok(view),
                    None => continue,
                }
            }
            let needed = poll.voters.div_ceil(sentinels.len()).min(MOST_LINES);
            self.lines.store(needed, Ordering::Relaxed);
            self.hang_up(poll.repeats.iter().cloned());
            if needed <= lines && poll.repeats.is_empty() {
                break;
            }
        }
        let (reached, known) = (poll.views.len(), poll.voters);
        if reached >= Quorum::of(known).size() {
            return Err(poll.failure(|first| Down::NoMajority {
                role: Role::Sentinel,
                first,
            }));
        }
        let is_assumed = known <= least;
        Err(poll.failure(|first| Down::TooFewSentinels {
            reached,
            known,
            is_assumed,
            first,
        }))
    }

    /// Queries all sentinels that can be reached. A look-up stops at a majority.
    #[cfg(feature = "cli")]
    pub(super) async fn survey(&self) -> Option<Sentinels> {
        let Target::Sentinel {
            sentinels,
            least,
            service,
            login,
        } = &self.target
        else {
            return None;
        };
        let mut poll = Poll {
            voters: *least,
            ..Poll::default()
        };
        let replies = |lines| {
            let queries = lines_to(sentinels, lines)
                .map(|(sentinel, number)| self.ask_sentinel(sentinel, number, service, login));
            futures::future::join_all(queries)
        };
        replies(1)
            .await
            .into_iter()
            .for_each(|reply| poll.add(reply));
        if poll.views.len() + poll.failures.len() < poll.voters {
            replies(MOST_LINES)
                .await
                .into_iter()
                .flatten()
                .for_each(|view| poll.add(Ok(view)));
        }
        let down_after = poll
            .views
            .values()
            .filter_map(|it| it.down_after)
            .max()
            .unwrap_or(0);
        let checks = poll
            .views
            .values()
            .map(|view| self.has_quorum(&view.line, service));
        let checks = futures::future::join_all(checks).await;
        Some(Sentinels {
            without_quorum: checks.iter().filter(|check| **check == Some(false)).count(),
            is_quorum_checked: checks.iter().all(Option::is_some),
            reached: poll.views.len(),
            known: poll.voters,
            assumed: *least,
            monitor_a_name: poll.views.values().any(|view| view.primary.needs_dns()),
            down_after: Duration::from_millis(down_after),
            failures: poll.failures,
        })
    }

    /// Whether the sentinel on `line` reaches enough others to fail `service` over; `None` if it
    /// does not say.
    #[cfg(feature = "cli")]
    async fn has_quorum(&self, line: &Line, service: &str) -> Option<bool> {
        let pending = lock(&self.connections).get(line)?.clone();
        let connection = pending.await.ok()?;
        let check = cmd("SENTINEL").arg("CKQUORUM").arg(service).clone();
        let limit = self.context.settings.timing.node_timeout;
        match timeout(limit, connection.request(&check)).await.ok()? {
            Ok(_) => Some(true),
            Err(error) if error.code() == Some("NOQUORUM") => Some(false),
            Err(_) => None,
        }
    }

    /// The primary that a majority names, if only the sentinels in `first` count.
    ///
    /// A sentinel that restarts from its original file gets a new id, and so may have replied twice
    /// in `first`. Only one of its ids can reply again.
    async fn ask_again(
        &self,
        first: &Poll,
        sentinels: &[Address],
        service: &str,
        login: &Address,
    ) -> Option<View> {
        let queries = first.views.values().map(|earlier| async move {
            let (_, server, number) = &earlier.line;
            let sentinel = sentinels
                .iter()
                .find(|sentinel| sentinel.server() == server);
            let sentinel = sentinel.ok_or(Cause::Broken)?;
            let view = self.ask_sentinel(sentinel, *number, service, login).await?;
            if view.voter == earlier.voter {
                Ok(view)
            } else {
                Err(Cause::Broken)
            }
        });
        Poll {
            voters: first.voters,
            ..Poll::default()
        }
        .majority(queries)
        .await
    }

    /// Queries a sentinel over the connection with this `number`.
    async fn ask_sentinel(
        &self,
        sentinel: &Address,
        number: usize,
        service: &str,
        login: &Address,
    ) -> Result<View, Cause> {
        let line = self.line(sentinel, number);
        let cause = match self.primary(sentinel, line.clone(), service, login).await {
            Ok(view) => return Ok(view),
            Err(Cause::WrongServer(WrongServer::NeedsAuthentication)) => {
                WrongServer::NeedsSentinelPassword.into()
            }
            Err(cause) => cause,
        };
        self.hang_up([line]);
        Err(error::at(Role::Sentinel, sentinel.server(), cause))
    }

    /// The primary of `service`, according to one sentinel.
    async fn primary(
        &self,
        sentinel: &Address,
        line: Line,
        service: &str,
        login: &Address,
    ) -> Result<View, Cause> {
        let command =
            |name: &str, service: Option<&str>| cmd("SENTINEL").arg(name).arg(service).clone();
        let address = (
            command("get-master-addr-by-name", Some(service)),
            "sentinel|get-master-addr-by-name",
        );
        let commands = [
            address,
            (command("master", Some(service)), "sentinel|master"),
            (command("myid", None), "sentinel|myid"),
        ];
        let [primary, details, id] = self.query(sentinel, &line, commands).await?;
        let unknown = || error::unsupported(format!("it does not know the service `{service}`"));
        let (host, port) = codec::host_and_port(&primary?)
            .map(|(host, port)| (host.to_owned(), port))
            .ok_or_else(unknown)?;
        let details = details?;
        let number = |field| codec::sentinel_field(&details, field).ok_or(Cause::Garbled);
        let process = codec::sentinel_run_id(&details, (&host, port)).map(str::to_owned);
        // Sentinels announce IP addresses by default, although certificates have only host names.
        let primary = login.at(&host, port).ok_or(Cause::Garbled)?;
        Ok(View {
            primary: primary.certified_as(sentinel.host_name()),
            known_as: KnownAs {
                epoch: Some(number("config-epoch")?),
                process,
            },
            voters: usize::try_from(number("num-other-sentinels")? + 1).unwrap_or(usize::MAX),
            shard_ids: None,
            down_after: number("down-after-milliseconds").ok(),
            voter: codec::text(&id?).ok_or(Cause::Garbled)?.to_owned(),
            line,
        })
    }

    /// The primary that serves `slot`.
    async fn owner(&self, seeds: &[Address], slot: &HashSlot) -> Result<View, Cause> {
        let vote = async |shards: Vec<Address>| {
            let mut poll = Poll {
                voters: shards.len(),
                ..Poll::default()
            };
            let owner = poll
                .majority(shards.iter().map(|shard| {
                    self.view(shard, slot)
                        .map_err(|it| error::at(Role::Shard, shard.server(), it))
                }))
                .await;
            owner.ok_or_else(|| {
                poll.failure(|first| Down::NoMajority {
                    role: Role::Shard,
                    first,
                })
            })
        };
        let known = self.shards();
        if known.len() >= LEAST_SHARDS
            && let Ok(owner) = vote(known).await
        {
            return Ok(owner);
        }
        // A seed may be a name that has moved to another member, so query it over a new connection.
        self.hang_up(seeds.iter().map(|seed| self.line(seed, 0)));
        let mut owner = self.first_view(seeds, slot).await;
        // A seed that is only cut off may still be the primary for other clients. A seed that has
        // stopped cannot be.
        if owner
            .as_ref()
            .is_err_and(|error| *error == Cause::ConnectionRefused)
        {
            let members = [self.shards(), lock(&self.replicas).clone()].concat();
            owner = self.first_view(&members, slot).await;
        }
        match self.shards() {
            shards if owner.is_ok() && shards.len() >= LEAST_SHARDS => vote(shards).await,
            _ => owner,
        }
    }

    /// The primary that serves `slot`, according to the first of `members` that replies. Fails with
    /// [`Cause::ConnectionRefused`] only if all members refuse the connection.
    async fn first_view(&self, members: &[Address], slot: &HashSlot) -> Result<View, Cause> {
        let mut views: FuturesUnordered<_> = members.iter().map(|it| self.view(it, slot)).collect();
        let mut failure = Cause::ConnectionRefused;
        while let Some(view) = views.next().await {
            match view {
                Ok(view) => return Ok(view),
                Err(error) if error != Cause::ConnectionRefused => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// The primary that serves `slot`, according to one member of the cluster. Remembers the
    /// members that it names.
    async fn view(&self, member: &Address, slot: &HashSlot) -> Result<View, Cause> {
        let line = self.line(member, 0);
        let view = self.ask_member(member, line.clone(), slot).await;
        view.inspect_err(|_| self.hang_up([line]))
    }

    async fn ask_member(
        &self,
        member: &Address,
        line: Line,
        slot: &HashSlot,
    ) -> Result<View, Cause> {
        let commands = [
            (cmd("CLUSTER").arg("SLOTS").clone(), "cluster|slots"),
            (cmd("CLUSTER").arg("MYID").clone(), "cluster|myid"),
        ];
        let [reply, own_id] = self.query(member, &line, commands).await?;
        let reply = reply?;
        let own_id = match &own_id {
            Ok(id) => codec::text(id),
            Err(cause @ Cause::WrongServer(WrongServer::MissingRights(_))) => {
                return Err(cause.clone());
            }
            // Some services lack this command.
            Err(_) => None,
        };
        let Shards {
            primaries,
            replicas,
            owner,
        } = codec::shards(&reply, slot.number).ok_or(Cause::Garbled)?;
        let owner = owner.ok_or(Down::SlotNotServed)?;
        // A cluster may announce IP addresses, although its certificate has only host names.
        let own_name = self.target.seeds().iter().find_map(Address::host_name);
        // A seed may be a name for all members, so it is no member's own address.
        let is_seed = self
            .target
            .seeds()
            .iter()
            .any(|seed| seed.server() == member.server());
        let address = |ClusterMember {
                           host,
                           port,
                           id,
                           name,
                       }: ClusterMember<'_>| {
            // A member that has moved may list itself under its old address (Redis issue 4289).
            if id.is_some() && id == own_id && !is_seed {
                return Some(member.clone());
            }
            Some(member.at(host, port)?.certified_as(name.or(own_name)))
        };
        let shard_ids = primaries.iter().map(|shard| shard.id.map(str::to_owned));
        let shard_ids: Option<Vec<_>> = shard_ids.collect();
        *lock(&self.shards) = primaries.into_iter().filter_map(address).collect();
        *lock(&self.replicas) = replicas.into_iter().filter_map(address).collect();
        let primary = address(owner).ok_or(Cause::Garbled)?;
        let known_as = KnownAs {
            epoch: None,
            process: owner.id.map(str::to_owned),
        };
        Ok(View {
            primary,
            known_as,
            // Two addresses may lead to one member, which must count once.
            voter: own_id.unwrap_or(member.server()).to_owned(),
            voters: 0,
            shard_ids: own_id.and(shard_ids),
            down_after: None,
            line,
        })
    }

    /// Sends `commands`, each with the permission that it needs, over a connection that is kept for
    /// the next look-up.
    async fn query<const N: usize>(
        &self,
        address: &Address,
        line: &Line,
        commands: [(Cmd, &str); N],
    ) -> Result<[Result<Value, Cause>; N], Cause> {
        let pending = self.connection(address, line);
        let (is_kept, connection) = (pending.peek().is_some(), pending.await?);
        let (commands, rights): (Vec<_>, Vec<_>) = commands.into_iter().unzip();
        let limit = self.context.settings.timing.node_timeout;
        match timeout(limit, connection.requests(commands)).await {
            Ok(Ok(replies)) => {
                let replies = replies
                    .into_iter()
                    .zip(rights)
                    .map(|(it, right)| error::required(it, right));
                Vec::from_iter(replies)
                    .try_into()
                    .map_err(|_| Cause::Garbled)
            }
            Ok(Err(error)) if is_kept => Err(error::failure(&error)),
            Ok(Err(error)) => Err(error::in_handshake(&error)),
            Err(_) => Err(Cause::TimedOut),
        }
    }

    fn line(&self, address: &Address, number: usize) -> Line {
        (self.context.index, address.server().to_owned(), number)
    }

    /// Forgets connections, so that the next query dials anew.
    fn hang_up(&self, lines: impl IntoIterator<Item = Line>) {
        let mut connections = lock(&self.connections);
        lines
            .into_iter()
            .for_each(|line| drop(connections.remove(&line)));
    }

    /// The connection `line`. A task opens it, because a look-up stops at a majority: the slowest
    /// server would otherwise be dialled anew each time. That task ends with the attempt.
    fn connection(&self, address: &Address, line: &Line) -> PendingConnection {
        let mut connections = lock(&self.connections);
        connections.retain(|_, kept| kept.peek().is_none_or(Result::is_ok));
        let open = || {
            let (endpoint, context) = (Endpoint::at(address.clone()), self.context.clone());
            let kept = match line {
                (.., 0) => async move { endpoint.open(&context).await }
                    .boxed()
                    .shared(),
                _ => async move { endpoint.open_any(&context).await }
                    .boxed()
                    .shared(),
            };
            drop(spawn(kept.clone().map(drop)));
            kept
        };
        connections.entry(line.clone()).or_insert_with(open).clone()
    }
}

/// Each address with the numbers of its first `lines` connections.
fn lines_to(sentinels: &[Address], lines: usize) -> impl Iterator<Item = (&Address, usize)> {
    (0..lines).flat_map(|number| sentinels.iter().map(move |sentinel| (sentinel, number)))
}

impl HashSlot {
    /// The hash slot for the client's partition `index`. A hash tag in the key prefix determines
    /// it. Otherwise the partitions are spread evenly over the hash slots, so that shards of equal
    /// size get equal shares.
    fn new(settings: &Settings, index: usize) -> Self {
        let prefix = &settings.key_prefix;
        if has_tag(prefix) {
            return Self {
                number: hash_slot(prefix),
                tag: "".into(),
            };
        }
        let (start, width) = (
            index * HASH_SLOTS / settings.partitions,
            HASH_SLOTS / settings.partitions,
        );
        let middle = start + width / 4..start + width - width / 4;
        let candidate = |serial: u32| {
            let tag = format!("{{{prefix}redlock-fifo:{serial}}}");
            Self {
                number: hash_slot(&tag),
                tag: tag.into(),
            }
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

impl Poll {
    /// The primary that a majority names, as soon as there is one.
    async fn majority<F>(&mut self, queries: impl Iterator<Item = F>) -> Option<View>
    where
        F: Future<Output = Result<View, Cause>>,
    {
        let mut queries: FuturesUnordered<F> = queries.collect();
        while let Some(reply) = queries.next().await {
            self.add(reply);
            let votes = |view: &View| self.views.values().filter(|it| it.supports(view)).count();
            let needed = Quorum::of(self.voters).size();
            if let Some(view) = self.views.values().find(|it| votes(it) >= needed) {
                return Some(view.clone());
            }
        }
        None
    }

    fn add(&mut self, reply: Result<View, Cause>) {
        match reply {
            Ok(view) => {
                self.voters = self.voters.max(view.voters);
                let earlier = self.views.insert(view.voter.clone(), view);
                self.repeats.extend(earlier.map(|it| it.line));
            }
            Err(error) => self.failures.push(error),
        }
    }

    /// The error for a poll without a majority. It lasts if too many voters fail for a lasting
    /// cause. Otherwise `outage` makes it from a voter's failure.
    fn failure(&self, outage: impl FnOnce(Option<Box<Cause>>) -> Down) -> Cause {
        let lasting = self
            .failures
            .iter()
            .filter(|error| error.is_lasting())
            .count();
        match self.failures.iter().min_by_key(|error| !error.is_lasting()) {
            Some(error) if !Quorum::of(self.voters).possible_without(lasting) => error.clone(),
            first => outage(first.cloned().map(Box::new)).into(),
        }
    }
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
                HashSlot::new(
                    &Settings {
                        partitions: slots,
                        ..Settings::default()
                    },
                    index,
                )
            })
        };
        for count in [3, 6, 30, 255] {
            let on = |shard| {
                slots(count)
                    .filter(|slot| slot.number * 3 / HASH_SLOTS == shard)
                    .count()
            };
            assert_eq!([0, 1, 2].map(on), [count / 3; 3]);
        }
        assert_eq!(
            slots(3)
                .map(|slot| slot.tag.to_string())
                .collect::<Vec<_>>(),
            ["{redlock-fifo:21}", "{redlock-fifo:1}", "{redlock-fifo:0}"]
        );
    }
}

//! The servers of one node, and the failovers and restarts that befall them.
//!
//! The fake sentinels and clusters hold no elections. A [`Group`] promotes a replica, and then
//! decides when each host and each server learns of that. It keeps to the operator's conditions in
//! "Deploying": a failover that would break one of them is skipped, and counted as such.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use super::{
    faults::{self, Blocks, Keeps, all_servers},
    setup::{Proxy, Setup, longest_full_pause, longest_takeover_delay},
};
use crate::{
    node::{codec::Script, hash_slot},
    proto::resource::TERM,
    testing::{
        Topology,
        deployment::{Deployment, ENDPOINT},
        network::{NetworkState, Socket},
        server::{Condition, SERVICE, ServerId, ServerMode, Shard, host_name},
        store::Store,
    },
    tests::simulation::{count::count, history::Ms, routes, world::World},
};

pub(super) const PRIMARY_RESTARTS: &str = "a primary restarts";
pub(super) const OTHER_RESTARTS: &str = "a replica or a sentinel restarts";
pub(super) const STRANDED: &str = "failover: sentinels are cut off with the primary, and reset";
pub(super) const STRANDED_IN_CLUSTER: &str =
    "failover: a shard's address leads to a member that is cut off with the primary";
pub(super) const FAILBACK: &str = "failback";
pub(super) const PROXY_SWITCHES: &str = "a proxy moves a connection";

const NO_CANDIDATE: &str = "failover skipped: no replica may be promoted yet";
const NO_SLOT_MOVE: &str = "failover skipped: a shard is recovering, so no hash slot may move";

/// How long a replica takes to sync, before it may be promoted.
pub(super) const SYNC: Ms = 3000;

/// The longest that a primary is down when it restarts.
const LONGEST_DOWNTIME: Ms = 2000;

/// How many sentinels [`Deployment::start`] starts, and a client assumes.
const USUAL_SENTINELS: usize = 3;

/// The host name that leads to each of the sentinels in turn.
const SENTINELS_NAME: &str = "sentinels";

/// How the key of a lock's counter ends.
const COUNTER: &str = ":seq";

/// A way in which another process becomes the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failover {
    /// The primary stops, and a replica is promoted.
    Crash,
    /// A replica is promoted, and the old primary runs on without knowing.
    Split,
    /// A replica gets all writes before it is promoted, and the old primary follows it at once.
    Planned,
    /// Two shards of a cluster exchange their hash slots.
    SlotMove,
    /// A lone server restarts.
    Restart,
}

impl Failover {
    /// The name in the history and in the sweep's counts.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Crash => "failover: the primary crashes",
            Self::Split => "failover: the old primary stays alive",
            Self::Planned => "failover: planned",
            Self::SlotMove => "failover: the hash slots move to another shard",
            Self::Restart => "the only server restarts",
        }
    }
}

/// Whether the servers' connections show that a replica was promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signs {
    /// Connections are closed, as when a process ends.
    Visible,
    /// No connection is closed, as when a machine vanishes. The old primary goes on listing the
    /// promoted replica.
    Silent,
}

/// The servers of one node. Clones are handles on the same group.
#[derive(Clone)]
pub(super) struct Group {
    setup: Setup,
    /// The host name that leads to the primary.
    endpoint: String,
    truth: Arc<Mutex<Truth>>,
}

/// What the run knows of a group. The servers and the hosts may be behind.
pub(super) struct Truth {
    pub(super) deployment: Deployment,
    /// From when each replica may be promoted. A replica without an entry may be promoted now.
    fit_from: BTreeMap<ServerId, Ms>,
    /// The epoch of the latest failover that each host's DNS reflects.
    dns_epochs: BTreeMap<usize, u64>,
    last_failover: Option<Ms>,
    last_primary_restart: Option<Ms>,
}

impl Group {
    /// Starts the servers of the clients' node number `node`, and enters their names on host 0.
    pub(super) fn start(state: &mut NetworkState, setup: Setup, node: usize) -> Self {
        let mut deployment = match setup.topology {
            Some(topology) => Deployment::start(state, topology, setup.replicas),
            None => Deployment::start(state, Topology::Address, 0),
        };

        let endpoint = match node {
            0 => ENDPOINT.to_owned(),
            _ => format!("node-{node}"),
        };
        deployment.url = deployment.url.replace(ENDPOINT, &endpoint);
        let primary = deployment.shards[0].primary;
        let names = &mut state.hosts[0].names;
        names.insert(endpoint.clone(), [primary].into());

        if setup.has_sentinels() {
            for _ in USUAL_SENTINELS..setup.sentinels {
                state.fleet.add(ServerMode::Sentinel);
            }
            deployment.announce(state);
            deployment.url = name_sentinels(state, setup);
        }

        let truth = Truth {
            deployment,
            fit_from: BTreeMap::new(),
            dns_epochs: BTreeMap::new(),
            last_failover: None,
            last_primary_restart: None,
        };
        Self {
            setup,
            endpoint,
            truth: Arc::new(Mutex::new(truth)),
        }
    }

    pub(super) fn truth(&self) -> MutexGuard<'_, Truth> {
        self.truth.lock().unwrap()
    }

    pub(super) fn url(&self) -> String {
        self.truth().deployment.url.clone()
    }

    fn shard(&self, shard: usize) -> Shard {
        self.truth().deployment.shards[shard].clone()
    }

    /// The true primary of each shard.
    pub(super) fn primaries(&self) -> Vec<ServerId> {
        let shards = &self.truth().deployment.shards;
        shards.iter().map(|shard| shard.primary).collect()
    }

    /// The primary and the replicas of a shard, beginning with its first primary.
    pub(super) fn members(&self, shard: usize) -> Vec<ServerId> {
        self.truth().deployment.members[shard].clone()
    }

    /// The primaries and the replicas of all shards.
    pub(super) fn all_members(&self) -> Vec<ServerId> {
        self.truth().deployment.members.concat()
    }

    /// Whether a replica has been one for long enough to be promoted.
    pub(super) fn is_fit(&self, replica: ServerId, now: Ms) -> bool {
        let fit_from = self.truth().fit_from.get(&replica).copied();
        fit_from.is_none_or(|from| from <= now)
    }

    /// Keeps a former primary from being promoted until its replies have stopped counting.
    pub(super) fn note_demotion(&self, server: ServerId, now: Ms) {
        let fit_from = now + self.setup.demotion();
        self.truth().fit_from.insert(server, fit_from);
    }

    /// Keeps a replica from being promoted until it has synced.
    fn note_sync(&self, server: ServerId, now: Ms) {
        self.truth().fit_from.insert(server, now + SYNC);
    }

    /// Picks a shard whose failover the clients will feel: one that has locks, or else one that has
    /// a term record.
    pub(super) fn busy_shard(&self, world: &mut World) -> usize {
        for suffix in [COUNTER, TERM] {
            let shards = self.shards_with_key(&world.network.state(), suffix);
            if !shards.is_empty() {
                return world.rng.pick(&shards);
            }
        }
        0
    }

    fn shards_with_key(&self, state: &NetworkState, suffix: &str) -> Vec<usize> {
        let primaries = self.primaries();
        (0..primaries.len())
            .filter(|shard| has_key(state, primaries[*shard], suffix))
            .collect()
    }

    /// Replaces the primary of a shard. Each host learns of that after its entry in `lags`.
    pub(super) fn fail_over(&self, world: &mut World, kind: Failover, shard: usize, lags: &[Ms]) {
        let signs = if world.rng.is(40) {
            Signs::Silent
        } else {
            Signs::Visible
        };

        match kind {
            Failover::Crash | Failover::Split | Failover::Planned => {
                self.promote(world, kind, shard, lags, signs);
            }
            Failover::SlotMove => self.move_slots(world, shard, lags),
            Failover::Restart => {
                world.fault(kind.label(), String::new());
                restart_after_downtime(world, self.shard(shard).primary);
            }
        }
    }

    /// Promotes a random replica of a shard, if one is fit.
    pub(super) fn promote(
        &self,
        world: &mut World,
        kind: Failover,
        shard: usize,
        lags: &[Ms],
        signs: Signs,
    ) {
        let candidates = self.candidates(world, shard);
        if candidates.is_empty() {
            count(NO_CANDIDATE);
            return;
        }

        let old = self.shard(shard).primary;
        let new = world.rng.pick(&candidates);
        let is_silent = signs == Signs::Silent;
        let on = format!("server {old} to {new}, silent: {is_silent}, lags {lags:?}");
        world.fault(kind.label(), on);
        // The first primary has the lowest number.
        if new < old {
            count(FAILBACK);
        }
        let now = world.now();
        self.truth().last_failover = Some(now);

        world.network.change(|state| {
            match kind {
                Failover::Planned => state.fleet.catch_up(new),
                Failover::Crash => state.stop(old),
                _ => {}
            }

            let listed_before = state.fleet.servers[old].replication.replicas.clone();
            self.truth().deployment.promote(state, shard, new);
            if is_silent {
                state.fleet.servers[old].replication.replicas = listed_before;
            }

            // A replica may still point at the new primary, from that server's earlier term. It must
            // sync again before it may be promoted.
            for member in self.members(shard) {
                if source_of(state, member) == Some(new) {
                    state.fleet.follow(member, new);
                    self.note_sync(member, now);
                }
            }
        });

        // The cut keeps the clients from seeing their connections end.
        if kind == Failover::Crash && is_silent {
            for client in 0..lags.len() {
                faults::cut(world, client, old, Blocks::Both, 10_000);
            }
        }

        if self.setup.topology == Some(Topology::Address) {
            self.announce_to_hosts(world, shard, lags);
        }
        let cut_off = (kind == Failover::Split).then_some(old);
        self.announce_to_servers(world, shard, lags, cut_off);
        self.reattach_members(world, kind, shard);
    }

    /// The replicas that may be promoted: those that run, follow the primary, and are fit.
    fn candidates(&self, world: &World, shard: usize) -> Vec<ServerId> {
        let primary = self.shard(shard).primary;
        let state = world.network.state();

        let mut candidates = self.members(shard);
        candidates.retain(|&member| {
            source_of(&state, member) == Some(primary)
                && state.fleet.is_running(member)
                && self.is_fit(member, world.now())
        });
        candidates
    }

    /// Moves the address on each host after that host's lag. Before then, some hosts get the old
    /// and the new primary in turns.
    fn announce_to_hosts(&self, world: &mut World, shard: usize, lags: &[Ms]) {
        for (host, &lag) in lags.iter().enumerate() {
            let flaps_after = world.rng.below(lag);
            if world.rng.is(30) {
                let group = self.clone();
                let news = self.shard(shard);
                world.after(flaps_after, move |world| {
                    group.add_address(world, host, &news)
                });
            }

            let group = self.clone();
            let news = self.shard(shard);
            world.after(lag, move |world| group.move_address(world, host, &news));
        }
    }

    /// Tells the servers of a new primary, each in its own time. A `cut_off` primary does not hear
    /// of it, and one sentinel is then cut off with it for a minute.
    fn announce_to_servers(
        &self,
        world: &mut World,
        shard: usize,
        lags: &[Ms],
        cut_off: Option<ServerId>,
    ) {
        // The sentinels are the last servers.
        let last_server = all_servers(world).len() - 1;
        let from_last = world.rng.below(USUAL_SENTINELS as u64) as usize;
        let has_stale_sentinel = self.setup.has_sentinels() && cut_off.is_some();
        let stale_sentinel = has_stale_sentinel.then(|| last_server - from_last);

        for server in all_servers(world) {
            if Some(server) == cut_off {
                continue;
            }

            let news = self.shard(shard);
            let wait = if server == news.primary {
                0
            } else if Some(server) == stale_sentinel {
                60_000
            } else {
                world.rng.pick(lags)
            };
            world.after(wait, move |world| tell(world, server, shard, &news));
        }
    }

    /// Lets the members of a shard follow its new primary. Unless the failover was planned, that
    /// may take most of them 40 s, during which an old primary can go on granting.
    fn reattach_members(&self, world: &mut World, kind: Failover, shard: usize) {
        let usual = world.rng.pick(&[0, 40_000]);

        for member in self.members(shard) {
            let wait = world.rng.pick(&[usual, usual, usual, 300, 4000]);
            if kind == Failover::Planned {
                self.follow_primary(world, member);
            } else {
                let group = self.clone();
                world.after(wait, move |world| group.follow_primary(world, member));
            }
        }
    }

    /// Lets a host's DNS lead to a new primary in turns with the old one.
    fn add_address(&self, world: &World, host: usize, news: &Shard) {
        if self.has_heard(host, news) {
            return;
        }

        world.network.change(|state| {
            let name = state.hosts[host].names.entry(self.endpoint.clone());
            name.or_default().push_back(news.primary);
        });
    }

    /// Lets a host's DNS lead to a new primary alone. A switching proxy takes the host's open
    /// connections along.
    fn move_address(&self, world: &World, host: usize, news: &Shard) {
        if self.has_heard(host, news) {
            return;
        }
        self.truth().dns_epochs.insert(host, news.epoch);

        world.network.change(|state| {
            let names = &mut state.hosts[host].names;
            let old_servers = names.insert(self.endpoint.clone(), [news.primary].into());

            if self.setup.proxy != Some(Proxy::Switch) || is_down(state, news.primary) {
                return;
            }
            for old in old_servers.unwrap_or_default() {
                for connection in routes::connections(state, host, old) {
                    // Moving it could give two holders; see "Behind a proxy" in "Deploying".
                    if may_be_loading_scripts(connection) {
                        continue;
                    }
                    count(PROXY_SWITCHES);
                    connection.server = news.primary;
                }
            }
        });
    }

    /// Whether a host's DNS reflects this failover or a later one. An address never leads back.
    fn has_heard(&self, host: usize, news: &Shard) -> bool {
        let epoch = self.truth().dns_epochs.get(&host).copied();
        epoch.is_some_and(|epoch| epoch >= news.epoch)
    }

    /// Makes a member a replica of its shard's primary. A member that is down starts again, empty.
    pub(super) fn follow_primary(&self, world: &World, member: ServerId) {
        let shards = self.truth().deployment.shards.clone();
        for (shard, news) in shards.iter().enumerate() {
            tell(world, member, shard, news);
        }

        let primary = shards[self.shard_of(member)].primary;
        world.network.change(|state| {
            if member == primary || source_of(state, member) == Some(primary) {
                return;
            }

            if is_down(state, member) {
                state.fleet.start(member);
                self.note_sync(member, world.now());
            } else if faults::is_replica(state, member) {
                self.note_sync(member, world.now());
            } else {
                self.note_demotion(member, world.now());
            }
            state.fleet.follow(member, primary);
        });
    }

    fn shard_of(&self, member: ServerId) -> usize {
        let shards = &self.truth().deployment.members;
        let shard = shards.iter().position(|members| members.contains(&member));
        shard.expect("a member of this group")
    }

    /// Cuts a client off with the first primary and a minority of the sentinels, which then forget
    /// their peers. The other sentinels promote a replica.
    ///
    /// The client must not take the sentinels that it still reaches for a majority.
    pub(super) fn strand(&self, world: &mut World, client: usize, lasts: Ms) {
        let sentinels = sentinels(world);
        let (minority, majority) = sentinels.split_at(sentinels.len() / 2);
        let members = self.members(0);
        let replicas = &members[1..];
        world.fault(STRANDED, format!("client {client}, sentinels {minority:?}"));

        for &server in majority.iter().chain(replicas) {
            faults::cut(world, client, server, Blocks::Both, lasts);
        }
        for &sentinel in minority {
            self.restart_afresh(world, sentinel, lasts);
        }

        let network = &world.network;
        network.change(|state| self.truth().deployment.promote(state, 0, replicas[0]));
        for &sentinel in majority {
            tell(world, sentinel, 0, &self.shard(0));
        }
    }

    /// Cuts a client off with the primary of a busy shard, and with a replica of the next shard.
    /// The rest of the cluster promotes a successor.
    ///
    /// For that client, the address of the next shard's primary now leads to one of the two
    /// servers that it still reaches, as when a pod's IP address is reused. The client must not
    /// count that server as a second shard. The replica may also have forgotten the other shards,
    /// like a member that has just joined.
    pub(super) fn strand_in_cluster(&self, world: &mut World, client: usize, lasts: Ms) {
        let shard = self.busy_shard(world);
        let next_shard = (shard + 1) % self.primaries().len();
        let minority = [self.shard(shard).primary, self.members(next_shard)[1]];
        let heir = world.rng.pick(&minority);
        world.fault(
            STRANDED_IN_CLUSTER,
            format!("client {client}, servers {minority:?}, heir {heir}"),
        );

        // The reset makes the client dial the address again.
        let next_primary = self.shard(next_shard).primary;
        world.reset(client, next_primary);
        world.network.change(|state| {
            let names = &mut state.hosts[client].names;
            names.insert(host_name(next_primary), [heir].into());
        });

        let successor = self.members(shard)[1];
        let network = &world.network;
        network.change(|state| self.truth().deployment.promote(state, shard, successor));

        for server in all_servers(world).filter(|server| !minority.contains(server)) {
            faults::cut(world, client, server, Blocks::Both, lasts);
            tell(world, server, shard, &self.shard(shard));
        }

        let [_, replica] = minority;
        if shard == 0 && world.rng.is(50) {
            world.network.state().fleet.servers[replica]
                .view
                .truncate(1);
        }

        // When the cut heals, the address and the two servers are put right.
        let group = self.clone();
        world.after(lasts, move |world| {
            world.network.state().hosts[client]
                .names
                .remove(&host_name(next_primary));
            let shards = group.truth().deployment.shards.clone();
            world.network.state().fleet.servers[replica].view = shards;
            for server in minority {
                world.reset(client, server);
                group.follow_primary(world, server);
            }
        });
    }

    /// Restarts a sentinel from its original file, which names the first primary and no peers. It
    /// hears from the others after `alone`.
    pub(super) fn restart_afresh(&self, world: &mut World, sentinel: ServerId, alone: Ms) {
        let first_primary = self.members(0)[0];
        world.network.change(|state| {
            faults::restart(state, sentinel, Keeps::Nothing);

            let server = &mut state.fleet.servers[sentinel];
            server.knows_peers = false;
            server.view[0].primary = first_primary;
            server.view[0].epoch = 0;
        });

        let group = self.clone();
        world.after(alone, move |world| group.bring_up_to_date(world, sentinel));
    }

    /// Lets a sentinel hear from the others.
    pub(super) fn bring_up_to_date(&self, world: &World, sentinel: ServerId) {
        world.network.state().fleet.servers[sentinel].knows_peers = true;
        tell(world, sentinel, 0, &self.shard(0));
    }

    /// Gives all hash slots of a shard to the next one, and takes that one's in return.
    ///
    /// A [`Shard`] stands for its range of slots. So the two shards keep their keys, and exchange
    /// their servers.
    fn move_slots(&self, world: &mut World, shard: usize, lags: &[Ms]) {
        let next = (shard + 1) % self.primaries().len();
        if !self.may_move_slots(world, shard) || !self.may_move_slots(world, next) {
            count(NO_SLOT_MOVE);
            return;
        }

        self.truth().last_failover = Some(world.now());
        let on = format!("shards [{shard}, {next}], lags {lags:?}");
        world.fault(Failover::SlotMove.label(), on);

        world
            .network
            .change(|state| self.exchange_keys(state, shard, next));
        self.exchange_servers(shard, next);

        // The servers of the two shards know at once. The rest of the cluster hears later.
        let parties = [self.members(shard), self.members(next)].concat();
        for moved in [next, shard] {
            for server in 0..self.all_members().len() {
                let news = self.shard(moved);
                if parties.contains(&server) {
                    tell(world, server, moved, &news);
                } else {
                    world.after(lags[0], move |world| tell(world, server, moved, &news));
                }
            }
        }
    }

    /// A cluster moves no slot while it is recovering from a failover. Keys that a restart has lost
    /// must have expired; see "Deploying".
    fn may_move_slots(&self, world: &World, shard: usize) -> bool {
        let last_restart = self.truth().last_primary_restart;
        if last_restart.is_some_and(|at| world.now() < at + longest_full_pause()) {
            return false;
        }

        let primary = self.shard(shard).primary;
        let state = world.network.state();
        self.members(shard)
            .into_iter()
            .all(|member| member == primary || source_of(&state, member) == Some(primary))
    }

    /// Moves the keys of each of two shards to the servers of the other.
    fn exchange_keys(&self, state: &mut NetworkState, one: usize, other: usize) {
        for member in [self.members(one), self.members(other)].concat() {
            state.fleet.catch_up(member);
        }

        let keys_of_one = self.take_keys(state, one);
        let keys_of_other = self.take_keys(state, other);

        self.restore_keys(state, &keys_of_one, one, other);
        self.restore_keys(state, &keys_of_other, other, one);
    }

    /// Removes the keys in a shard's slots from all its members, and returns the primary's. The
    /// replicas must have caught up.
    fn take_keys(&self, state: &mut NetworkState, shard: usize) -> Store {
        let Shard { slots, primary, .. } = self.shard(shard);
        let is_moved = |key: &str| slots.contains(&hash_slot(key));

        let keys = state.fleet.servers[primary].store.take(is_moved);
        for member in self.members(shard) {
            state.fleet.servers[member].store.take(is_moved);
        }
        keys
    }

    /// Gives `keys` of the shard `from` to all members of the shard `to`. In every version of Redis,
    /// `MIGRATE` sends the time that a key has left, which the target counts on its own clock.
    fn restore_keys(&self, state: &mut NetworkState, keys: &Store, from: usize, to: usize) {
        let now = state.fleet.now();
        let servers = &mut state.fleet.servers;
        let sent_at = servers[self.shard(from).primary].millis(now);

        for member in self.members(to) {
            let timekeeper = if self.setup.is_redis_6 {
                member
            } else {
                self.shard(to).primary
            };
            let arrived_at = servers[timekeeper].millis(now);
            servers[member].store.merge(keys, arrived_at - sent_at);
        }
    }

    fn exchange_servers(&self, one: usize, other: usize) {
        let deployment = &mut self.truth().deployment;
        deployment.members.swap(one, other);

        let [one, other] = deployment.shards.get_disjoint_mut([one, other]).unwrap();
        std::mem::swap(&mut one.primary, &mut other.primary);
        one.epoch += 1;
        other.epoch += 1;
    }

    /// Restarts a sentinel or a server of a busy shard, most often its primary.
    pub(super) fn restart_any(&self, world: &mut World, lags: &[Ms]) {
        let shard = self.busy_shard(world);
        let primary = self.shard(shard).primary;
        let servers = [self.members(shard), sentinels(world)].concat();
        let server = world.rng.pick(&servers);

        // A new primary must not restart within seconds of taking over; see "Deploying".
        let last_failover = self.truth().last_failover;
        let primary_may_restart =
            last_failover.is_none_or(|at| at + longest_takeover_delay() <= world.now());

        if world.rng.is(60) && primary_may_restart {
            self.restart_primary(world, shard, lags);
        } else if server != primary {
            self.restart_other(world, shard, server);
        }
    }

    /// Restarts a shard's primary. Its replicas later copy it, unless one is promoted first.
    fn restart_primary(&self, world: &mut World, shard: usize, lags: &[Ms]) {
        let primary = self.shard(shard).primary;
        world.fault(PRIMARY_RESTARTS, format!("server {primary}"));
        self.truth().last_primary_restart = Some(world.now());
        restart_after_downtime(world, primary);

        let fails_over_after = world.rng.below(12_000);
        if world.rng.is(50) {
            let group = self.clone();
            let lags = lags.to_vec();
            world.after(fails_over_after, move |world| {
                group.fail_over(world, Failover::Split, shard, &lags);
            });
        }

        // Replication resumes after any failover, and when the server is surely up again.
        let resyncs_after = fails_over_after + world.rng.pick(&[LONGEST_DOWNTIME + 1, 10_000]);
        let group = self.clone();
        world.after(resyncs_after, move |world| group.resync(world, primary));
    }

    /// Restarts a replica of `shard`, or a sentinel.
    fn restart_other(&self, world: &mut World, shard: usize, server: ServerId) {
        world.fault(OTHER_RESTARTS, format!("server {server}"));
        world.network.change(|state| state.stop(server));

        let downtime = world.rng.pick(&[0, 300, 5000]);
        if self.members(shard).contains(&server) {
            let group = self.clone();
            world.after(downtime, move |world| group.follow_primary(world, server));
        } else {
            world.after(downtime, move |world| {
                world.network.change(|state| state.fleet.start(server));
            });
        }
    }

    /// Restores the replication between a server that has restarted and the rest of its shard.
    fn resync(&self, world: &World, server: ServerId) {
        let network = &world.network;
        let old_sources: Vec<_> = all_servers(world)
            .map(|member| source_of(&network.state(), member))
            .collect();

        network.change(|state| self.truth().deployment.resync(state, server));
        self.note_sync(server, world.now());

        // A server that has a new source must wait before it is promoted.
        for (member, old_source) in old_sources.into_iter().enumerate() {
            if source_of(&network.state(), member) == old_source {
                continue;
            }
            match old_source {
                Some(_) => self.note_sync(member, world.now()),
                None => self.note_demotion(member, world.now()),
            }
        }
    }
}

/// Returns the URL that the manual advises for the sentinels, which are the last servers. If they
/// share a name, this enters it on host 0.
fn name_sentinels(state: &mut NetworkState, setup: Setup) -> String {
    let server_count = state.fleet.servers.len();
    let sentinels = server_count - setup.sentinels..server_count;

    if !setup.has_one_name {
        let hosts: Vec<String> = sentinels.map(host_name).collect();
        return format!("redis+sentinel://{}/{SERVICE}", hosts.join(","));
    }

    let names = &mut state.hosts[0].names;
    names.insert(SENTINELS_NAME.to_owned(), sentinels.collect());
    if setup.is_headless {
        state.hosts[0].headless.insert(SENTINELS_NAME.to_owned());
    }

    // One name does not tell a client how many sentinels make a majority.
    let url = format!("redis+sentinel://{SENTINELS_NAME}/{SERVICE}");
    match setup.sentinels {
        USUAL_SENTINELS => url,
        count => format!("{url}?sentinel_count={count}"),
    }
}

/// Stops a server, and starts it again a little later, with its keys or without.
fn restart_after_downtime(world: &mut World, server: ServerId) {
    world.network.change(|state| state.stop(server));

    let downtime = world.rng.pick(&[0, 300, LONGEST_DOWNTIME]);
    let keeps = Keeps::draw(&mut world.rng);
    world.after(downtime, move |world| {
        world.network.change(|state| {
            // A failover may have started the server as a replica meanwhile.
            if is_down(state, server) {
                faults::restart(state, server, keeps);
            }
        });
    });
}

/// Tells a server of a shard's primary, unless it knows of a later one.
fn tell(world: &World, server: ServerId, shard: usize, news: &Shard) {
    world.network.change(|state| {
        if let Some(known) = state.fleet.servers[server].view.get_mut(shard)
            && known.epoch < news.epoch
        {
            *known = news.clone();
        }
    });
}

pub(super) fn sentinels(world: &World) -> Vec<ServerId> {
    let servers = &world.network.state().fleet.servers;
    (0..servers.len())
        .filter(|server| servers[*server].mode == ServerMode::Sentinel)
        .collect()
}

/// Whether a server has a key that ends in `suffix`, even an expired one.
pub(super) fn has_key(state: &NetworkState, server: ServerId, suffix: &str) -> bool {
    let store = &state.fleet.servers[server].store;
    store.keys(0).any(|key| key.ends_with(suffix))
}

/// The server that `server` replicates.
fn source_of(state: &NetworkState, server: ServerId) -> Option<ServerId> {
    state.fleet.servers[server].replication.primary
}

fn is_down(state: &NetworkState, server: ServerId) -> bool {
    state.fleet.servers[server].condition == Condition::Stopped
}

/// Whether a `SCRIPT LOAD` is under way on a connection, or a reply upon which the client sends one.
fn may_be_loading_scripts(connection: &Socket) -> bool {
    // A reload follows the run id. A handshake goes on after the hashes of its preloaded scripts.
    let signs = [&["run_id:"], &Script::ALL.map(Script::hash)[..]].concat();
    let precedes_load = |reply: &str| signs.iter().any(|sign| reply.contains(sign));

    let mut commands = connection.commands.iter().flat_map(|(_, command)| command);
    let mut replies = connection.replies.iter().flat_map(|(_, reply)| reply);

    commands.any(|(_sent, words)| words[0] == "SCRIPT")
        || replies.any(|reply| precedes_load(&String::from_utf8_lossy(reply)))
}

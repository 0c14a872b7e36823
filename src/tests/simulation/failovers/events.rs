//! What befalls a deployment: failovers of every kind, and the faults between them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use redis::Value;

use crate::{
    node::hash_slot,
    testing::{
        Topology,
        deployment::Deployment,
        network::{Exchange, Link, NetworkState},
        resp::{Response, bulk},
        server::{Condition, ServerId, ServerMode, Shard, host_name},
    },
    tests::simulation::{chaos, count::count, history::Ms, routes, world::World},
};

pub(super) const CRASH: &str = "failover: the primary crashes";
pub(super) const SPLIT: &str = "failover: the old primary stays alive";
pub(super) const PLANNED: &str = "failover: planned";
pub(super) const PLOTTED: &str = "failover: in a plot";
pub(super) const SLOT_MOVE: &str = "failover: the hash slots move to another shard";
pub(super) const RESTART: &str = "the only server restarts";
pub(super) const PRIMARY_RESTARTS: &str = "a primary restarts";
pub(super) const OTHER_RESTARTS: &str = "a replica or a sentinel restarts";
pub(super) const STRANDED: &str = "failover: sentinels are cut off with the primary, and reset";
pub(super) const HANG: &str = "a server hangs";
pub(super) const LOSS: &str = "a link loses messages and pushes";
pub(super) const STALL: &str = "a replica stalls";
pub(super) const CUT: &str = "a link is cut silently";
pub(super) const BLIND: &str = "a client can open no connection";
pub(super) const DNS: &str = "DNS is slow";
pub(super) const RESET: &str = "a connection is reset";

/// No takeover delay is longer than the first of these, and no pause longer than the second.
const LONGEST_DELAY: Ms = 14_000;
const LONGEST_PAUSE: Ms = LONGEST_DELAY + 31_000;

/// How long a replica takes to sync, before it may be promoted.
pub(super) const SYNC: Ms = 3000;

/// What a server has after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keeps {
    Nothing,
    /// All its keys, but no replication ids, as from an append-only file.
    Keys,
}

/// The servers of a node, and what the run knows of them beyond what they say.
#[derive(Clone)]
pub(super) struct Group {
    /// `None` for a lone server.
    pub(super) topology: Option<Topology>,
    /// The host name that leads to the primary.
    pub(super) endpoint: String,
    /// Whether a proxy at the address moves open connections to the new primary.
    pub(super) keeps_connections: bool,
    /// For how long a former primary must be a replica before it is promoted again.
    pub(super) demotion: Ms,
    pub(super) truth: Arc<Mutex<Truth>>,
}

pub(super) struct Truth {
    pub(super) deployment: Deployment,
    /// From when each replica may be promoted.
    pub(super) fit_from: BTreeMap<ServerId, Ms>,
    /// The failover that each host's DNS reflects.
    pub(super) known: BTreeMap<usize, u64>,
    /// When a replica was last promoted, and when a primary last restarted.
    pub(super) promoted: Option<Ms>,
    pub(super) restarted: Option<Ms>,
}

impl Truth {
    pub(super) fn of(deployment: Deployment) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            deployment,
            fit_from: BTreeMap::new(),
            known: BTreeMap::new(),
            promoted: None,
            restarted: None,
        }))
    }
}

impl Group {
    /// One of the shards that have locks. If there are none yet, one that has a term record.
    pub(super) fn busy_shard(&self, world: &mut World) -> usize {
        let shards = self.truth.lock().unwrap().deployment.shards.clone();
        let keys = |shard: usize, kind: &str| {
            let store = &world.network.state().fleet.servers[shards[shard].primary].store;
            store.keys(0).any(|key| key.ends_with(kind))
        };
        let with = |kind| Vec::from_iter((0..shards.len()).filter(|shard| keys(*shard, kind)));
        let busy = [":seq", ":term"]
            .map(with)
            .into_iter()
            .find(|it| !it.is_empty());
        busy.map_or(0, |busy| world.rng.pick(&busy))
    }

    /// Replaces the primary of a shard, if a replica is fit. Each host learns of that after its
    /// entry in `lags`.
    pub(super) fn fail_over(
        &self,
        world: &mut World,
        kind: &'static str,
        shard: usize,
        lags: &[Ms],
    ) {
        let (old, is_silent) = (
            self.truth.lock().unwrap().deployment.shards[shard].primary,
            world.rng.is(40),
        );
        match kind {
            RESTART => {
                world.fault(RESTART, String::new());
                self.restart(world, old);
            }
            SLOT_MOVE => self.move_slots(world, shard, lags),
            _ => self.promote(world, kind, shard, lags, is_silent),
        }
    }

    /// Promotes a replica, if one is fit. If that `is_silent`, no connection is closed.
    pub(super) fn promote(
        &self,
        world: &mut World,
        kind: &'static str,
        shard: usize,
        lags: &[Ms],
        is_silent: bool,
    ) {
        let old = self.truth.lock().unwrap().deployment.shards[shard].primary;
        let candidates = self.candidates(world, shard);
        if candidates.is_empty() {
            return;
        }
        let new = world.rng.pick(&candidates);
        world.fault(
            kind,
            format!("server {old} to {new}, silent: {is_silent}, lags {lags:?}"),
        );
        if new < old {
            count("failback");
        }
        self.truth.lock().unwrap().promoted = Some(world.now());
        world.network.change(|state| {
            match kind {
                PLANNED => state.fleet.catch_up(new),
                CRASH => state.stop(old),
                _ => {}
            }
            let listed = state.fleet.servers[old].replication.replicas.clone();
            self.truth
                .lock()
                .unwrap()
                .deployment
                .promote(state, shard, new);
            if is_silent {
                state.fleet.servers[old].replication.replicas = listed;
            }
        });
        for client in (0..lags.len()).filter(|_| kind == CRASH && is_silent) {
            cut(world, (client, old), [true; 2], 10_000);
        }
        self.announce(world, shard, lags, (kind == SPLIT).then_some(old));
        let usual = world.rng.pick(&[0, 40_000]);
        let members = self.truth.lock().unwrap().deployment.members[shard].clone();
        for member in members {
            let (late, group) = (
                world.rng.pick(&[usual, usual, usual, 300, 4000]),
                self.clone(),
            );
            match kind {
                PLANNED => self.follow_primary(world, member),
                _ => world.after(late, move |world| group.follow_primary(world, member)),
            }
        }
    }

    /// Cuts a client off with the primary and a minority of the sentinels, which then forget their
    /// peers. The other sentinels promote a replica.
    pub(super) fn strand(&self, world: &mut World, client: usize, lasts: Ms) {
        let sentinels = sentinels(world);
        let (minority, majority) = sentinels.split_at(sentinels.len() / 2);
        let members = self.truth.lock().unwrap().deployment.members[0].clone();
        let replicas = &members[1..];
        world.fault(STRANDED, format!("client {client}, sentinels {minority:?}"));

        for server in majority.iter().chain(replicas) {
            cut(world, (client, *server), [true; 2], lasts);
        }
        for sentinel in minority {
            self.restart_afresh(world, *sentinel, lasts);
        }

        let news = {
            let deployment = &mut self.truth.lock().unwrap().deployment;
            world
                .network
                .change(|state| deployment.promote(state, 0, replicas[0]));
            deployment.shards[0].clone()
        };
        for sentinel in majority {
            tell(world, *sentinel, 0, &news);
        }
    }

    /// Restarts a sentinel from its original file, which names the first primary and no peers. It
    /// hears from the others after `alone`.
    pub(super) fn restart_afresh(&self, world: &mut World, sentinel: ServerId, alone: Ms) {
        let first_primary = self.truth.lock().unwrap().deployment.members[0][0];
        world.network.change(|state| {
            restart(state, sentinel, Keeps::Nothing);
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
        tell(
            world,
            sentinel,
            0,
            &self.truth.lock().unwrap().deployment.shards[0],
        );
    }

    /// The replicas that may be promoted.
    fn candidates(&self, world: &World, shard: usize) -> Vec<ServerId> {
        let (truth, now) = (self.truth.lock().unwrap(), world.now());
        let (primary, state) = (
            truth.deployment.shards[shard].primary,
            world.network.state(),
        );
        let is_fit = |member: &ServerId| {
            state.fleet.servers[*member].replication.primary == Some(primary)
                && state.fleet.is_running(*member)
                && truth.fit_from.get(member).is_none_or(|from| *from <= now)
        };
        truth.deployment.members[shard]
            .iter()
            .copied()
            .filter(is_fit)
            .collect()
    }

    /// Tells the hosts and the other servers of a new primary, each in its own time. A `cut_off`
    /// primary does not hear of it, and one of the sentinels may be with it.
    fn announce(&self, world: &mut World, shard: usize, lags: &[Ms], cut_off: Option<ServerId>) {
        let news = self.truth.lock().unwrap().deployment.shards[shard].clone();
        for (host, &lag) in lags
            .iter()
            .enumerate()
            .filter(|_| self.topology == Some(Topology::Address))
        {
            let (early, flaps) = (world.rng.below(lag), world.rng.is(30));
            for (wait, is_final) in flaps
                .then_some((early, false))
                .into_iter()
                .chain([(lag, true)])
            {
                let (group, news) = (self.clone(), news.clone());
                world.after(wait, move |world| {
                    group.move_address(world, host, &news, is_final)
                });
            }
        }
        let servers = world.network.state().fleet.servers.len();
        let stale = servers - 1 - world.rng.below(3).min(servers as u64 - 1) as usize;
        for server in (0..servers).filter(|server| Some(*server) != cut_off) {
            let is_sentinel = self.topology == Some(Topology::Sentinel);
            let wait = match () {
                () if server == news.primary => 0,
                () if is_sentinel && cut_off.is_some() && server == stale => 60_000,
                () => world.rng.pick(lags),
            };
            let news = news.clone();
            world.after(wait, move |world| tell(world, server, shard, &news));
        }
    }

    /// Lets a host's DNS lead to a new primary: always, or unless it `is_final`, in turns with the
    /// old one.
    fn move_address(&self, world: &World, host: usize, news: &Shard, is_final: bool) {
        let known = &mut self.truth.lock().unwrap().known;
        if known.get(&host).is_some_and(|known| *known >= news.epoch) {
            return;
        }
        known.extend(is_final.then_some((host, news.epoch)));
        world.network.change(|state| {
            let servers = state.hosts[host]
                .names
                .entry(self.endpoint.clone())
                .or_default();
            let old = if is_final {
                std::mem::take(servers)
            } else {
                [].into()
            };
            servers.push_back(news.primary);
            let is_up = state.fleet.servers[news.primary].condition != Condition::Stopped;
            for server in old.into_iter().filter(|_| self.keeps_connections && is_up) {
                for connection in routes::connections(state, host, server) {
                    count("a proxy moves a connection");
                    connection.server = news.primary;
                }
            }
        });
    }

    /// Makes a member a replica of its shard's primary. A member that is down starts again, empty.
    pub(super) fn follow_primary(&self, world: &World, member: ServerId) {
        let truth = &mut *self.truth.lock().unwrap();
        let shards = &truth.deployment.shards;
        shards
            .iter()
            .enumerate()
            .for_each(|(shard, news)| tell(world, member, shard, news));
        let news = &shards[truth
            .deployment
            .members
            .iter()
            .position(|it| it.contains(&member))
            .unwrap()];
        world.network.change(|state| {
            let server = &state.fleet.servers[member];
            if member == news.primary || server.replication.primary == Some(news.primary) {
                return;
            }
            let is_down = server.condition == Condition::Stopped;
            let was_primary = !is_down && server.replication.primary.is_none();
            if is_down {
                state.fleet.start(member);
            }
            state.fleet.follow(member, news.primary);

            let wait = if was_primary { self.demotion } else { SYNC };
            truth.fit_from.insert(member, world.now() + wait);
        });
    }

    /// Gives all hash slots of a shard to the next one, and takes that one's in return.
    fn move_slots(&self, world: &mut World, from: usize, lags: &[Ms]) {
        let truth = &mut *self.truth.lock().unwrap();
        let Deployment {
            shards, members, ..
        } = &mut truth.deployment;
        let pair = [from, (from + 1) % shards.len()];
        let is_settled = |shard: &usize| {
            let (state, primary) = (world.network.state(), shards[*shard].primary);
            let follows =
                |it: &ServerId| state.fleet.servers[*it].replication.primary == Some(primary);
            members[*shard]
                .iter()
                .all(|member| *member == primary || follows(member))
        };
        // A cluster moves no slot while it is recovering from a failover. Keys that a restart has
        // lost must have expired; see "Which Redis?".
        let has_lost_keys = truth
            .restarted
            .is_some_and(|at| world.now() < at + LONGEST_PAUSE);
        if !pair.iter().all(is_settled) || has_lost_keys {
            return;
        }
        truth.promoted = Some(world.now());
        world.fault(SLOT_MOVE, format!("shards {pair:?}, lags {lags:?}"));
        world.network.change(|state| {
            pair.iter()
                .flat_map(|it| &members[*it])
                .for_each(|it| state.fleet.catch_up(*it));
            let moved = pair.map(|shard| {
                let take = |member: &ServerId| {
                    let store = &mut state.fleet.servers[*member].store;
                    store.take(|key| shards[shard].slots.contains(&hash_slot(key)))
                };
                members[shard].iter().map(take).last().unwrap()
            });
            for (shard, keys) in pair.iter().rev().zip(&moved) {
                members[*shard]
                    .iter()
                    .for_each(|it| state.fleet.servers[*it].store.merge(keys));
            }
        });
        members.swap(pair[0], pair[1]);
        let primaries = pair.map(|shard| shards[shard].primary);
        for (shard, primary) in pair.into_iter().rev().zip(primaries) {
            (shards[shard].primary, shards[shard].epoch) = (primary, shards[shard].epoch + 1);
            for server in 0..members.concat().len() {
                let is_party = pair.iter().any(|it| members[*it].contains(&server));
                let news = shards[shard].clone();
                match is_party {
                    true => tell(world, server, shard, &news),
                    false => world.after(lags[0], move |world| tell(world, server, shard, &news)),
                }
            }
        }
    }

    /// Restarts one of the servers. A primary's replicas then copy it, unless one of them is
    /// promoted first.
    pub(super) fn restart_any(&self, world: &mut World, lags: &[Ms]) {
        let (shard, now) = (self.busy_shard(world), world.now());
        let (primary, members, promoted) = {
            let Truth {
                deployment,
                promoted,
                ..
            } = &*self.truth.lock().unwrap();
            (
                deployment.shards[shard].primary,
                deployment.members[shard].clone(),
                *promoted,
            )
        };
        let servers = [members.clone(), sentinels(world)].concat();
        let server = world.rng.pick(&servers);
        // A new primary does not restart within seconds of taking over; see "Which Redis?".
        if world.rng.is(60) && promoted.is_none_or(|at| at + LONGEST_DELAY <= now) {
            world.fault(PRIMARY_RESTARTS, format!("server {primary}"));
            self.truth.lock().unwrap().restarted = Some(now);
            self.restart(world, primary);
            let (group, lags, wait) = (self.clone(), lags.to_vec(), world.rng.below(12_000));
            if world.rng.is(50) {
                world.after(wait, move |world| {
                    group.fail_over(world, SPLIT, shard, &lags)
                });
            }
            let (group, wait) = (self.clone(), wait + world.rng.pick(&[2001, 10_000]));
            world.after(wait, move |world| group.resync(world, primary));
        } else if server != primary {
            world.fault(OTHER_RESTARTS, format!("server {server}"));
            world.network.change(|state| state.stop(server));
            let (group, is_replica) = (self.clone(), members.contains(&server));
            let down = world.rng.pick(&[0, 300, 5000]);
            world.after(down, move |world| match is_replica {
                true => group.follow_primary(world, server),
                false => world.network.change(|state| state.fleet.start(server)),
            });
        }
    }

    fn restart(&self, world: &mut World, server: ServerId) {
        world.network.change(|state| state.stop(server));
        let (down, keeps) = (
            world.rng.pick(&[0, 300, 2000]),
            world.rng.pick(&[Keeps::Nothing, Keeps::Keys]),
        );
        world.after(down, move |world| {
            let is_down =
                |state: &NetworkState| state.fleet.servers[server].condition == Condition::Stopped;
            world
                .network
                .change(|state| is_down(state).then(|| restart(state, server, keeps)));
        });
    }

    /// Restores the replication between a server that has restarted and the rest of its shard.
    fn resync(&self, world: &World, server: ServerId) {
        let truth = &mut *self.truth.lock().unwrap();
        let sources = || {
            Vec::from_iter(
                world
                    .network
                    .state()
                    .fleet
                    .servers
                    .iter()
                    .map(|it| it.replication.primary),
            )
        };
        let before = sources();
        world
            .network
            .change(|state| truth.deployment.resync(state, server));

        truth.fit_from.insert(server, world.now() + SYNC);
        // A former primary may have become a replica in this step.
        for (member, source) in sources().into_iter().enumerate() {
            if before[member] != source {
                let wait = if before[member].is_none() {
                    self.demotion
                } else {
                    SYNC
                };
                truth.fit_from.insert(member, world.now() + wait);
            }
        }
    }
}

pub(super) fn sentinels(world: &World) -> Vec<ServerId> {
    let servers = &world.network.state().fleet.servers;
    (0..servers.len())
        .filter(|server| servers[*server].mode == ServerMode::Sentinel)
        .collect()
}

/// Ends a server's process, and starts another one at once.
pub(super) fn restart(state: &mut NetworkState, server: ServerId, keeps: Keeps) {
    state.stop(server);
    let keys = state.fleet.servers[server].store.clone();
    state.fleet.start(server);
    if keeps == Keeps::Keys {
        state.fleet.servers[server].store = keys;
    }
}

/// Keeps a server from running for a while, as SIGSTOP does.
pub(super) fn hang(world: &mut World, server: ServerId, lasts: Ms) {
    world.fault(HANG, format!("server {server}, {lasts} ms"));
    let turn = move |world: &mut World, from, to| {
        world.network.change(|state| {
            let condition = &mut state.fleet.servers[server].condition;
            *condition = if *condition == from { to } else { *condition };
        });
    };
    turn(world, Condition::Running, Condition::Paused);
    world.after(lasts, move |world| {
        turn(world, Condition::Paused, Condition::Running)
    });
}

/// Tells a server of a shard's primary, unless it knows of a later one.
fn tell(world: &World, server: ServerId, shard: usize, news: &Shard) {
    world.network.change(|state| {
        let known = state.fleet.servers[server].view.get_mut(shard);
        known
            .into_iter()
            .filter(|it| it.epoch < news.epoch)
            .for_each(|it| *it = news.clone());
    });
}

/// One fault that is no failover.
pub(super) fn disturb(world: &mut World) {
    let client = world.rng.below(world.lives.len() as u64) as usize;
    let servers = world.network.state().fleet.servers.len();
    let server = world.rng.below(servers as u64) as usize;
    let most = world.rng.pick(&[500, 4000, 20_000]);
    let lasts = world.rng.below(most);
    match world.rng.below(12) {
        0..3 => stall(world, server, lasts),
        3..5 => {
            let directions = world
                .rng
                .pick(&[[true, false], [false, true], [true, true]]);
            cut(world, (client, server), directions, lasts);
        }
        5..7 => blind(world, client, lasts),
        7 => {
            world.fault(RESET, format!("client {client}, server {server}"));
            world.reset(client, server);
        }
        8 => {
            world.fault(DNS, format!("client {client}, {lasts} ms"));
            let set = move |world: &mut World, delay| {
                world.network.state().hosts[client].dns_delay = delay
            };
            set(world, Duration::from_millis(lasts / 2));
            world.after(lasts, move |world| set(world, Duration::ZERO));
        }
        9 => hang(world, server, lasts),
        10 => {
            world.fault(
                LOSS,
                format!("client {client}, server {server}, {lasts} ms"),
            );
            impair(world, (client, server), lasts, |link, is_on| {
                (link.loss, link.push_loss) = if is_on { (30, 50) } else { (0, 0) };
            });
        }
        _ => chaos::pause(world, client, lasts, format!("client {client}, {lasts} ms")),
    }
}

/// Delays the writes that a replica gets in the next `lasts` milliseconds by as much.
pub(super) fn stall(world: &mut World, server: ServerId, lasts: Ms) {
    if world.network.state().fleet.servers[server]
        .replication
        .primary
        .is_none()
    {
        return;
    }
    world.fault(STALL, format!("server {server}, {lasts} ms"));
    let set = move |world: &mut World, lag| {
        world.network.state().fleet.servers[server].replication.lag = Duration::from_millis(lag);
    };
    set(world, lasts);
    world.after(lasts, move |world| set(world, 2));
}

/// Keeps a client from opening connections.
pub(super) fn blind(world: &mut World, client: usize, lasts: Ms) {
    world.fault(BLIND, format!("client {client}, {lasts} ms"));
    let servers = world.network.state().fleet.servers.len();
    for server in 0..servers {
        impair(world, (client, server), lasts, |link, is_on| {
            link.blocks_connecting = is_on
        });
    }
}

/// Makes a client's new connections fail at once.
fn refuse(world: &mut World, client: usize, lasts: Ms) {
    let names = std::mem::take(&mut world.network.state().hosts[client].names);
    let servers = world.network.state().fleet.servers.len();
    let nowhere = (0..servers).map(host_name).chain(names.keys().cloned());
    world.network.state().hosts[client].names = nowhere.map(|name| (name, [].into())).collect();
    world.after(lasts, move |world| {
        world.network.state().hosts[client].names = names
    });
}

/// Closes all connections of a client, and makes its new ones fail for `lasts`.
pub(super) fn disconnect(world: &mut World, client: usize, lasts: Ms) {
    let servers = world.network.state().fleet.servers.len();
    for server in 0..servers {
        world.reset(client, server);
    }
    refuse(world, client, lasts);
}

/// Cuts a client off from all servers, without closing a connection.
pub(super) fn isolate(world: &mut World, client: usize, lasts: Ms) {
    let servers = world.network.state().fleet.servers.len();
    for server in 0..servers {
        cut(world, (client, server), [true; 2], lasts);
    }
}

/// Blocks the commands, the replies, or both.
pub(super) fn cut(world: &mut World, route: (usize, ServerId), directions: [bool; 2], lasts: Ms) {
    world.fault(
        CUT,
        format!("client and server {route:?}, {directions:?}, {lasts} ms"),
    );
    impair(world, route, lasts, move |link, is_on| {
        [link.blocks_commands, link.blocks_replies] = directions.map(|it| it && is_on);
    });
}

fn impair(
    world: &mut World,
    (client, server): (usize, ServerId),
    lasts: Ms,
    set: impl Fn(&mut Link, bool) + Send + 'static,
) {
    world
        .network
        .change(|state| set(state.link(client, server), true));
    world.after(lasts, move |world| {
        world
            .network
            .change(|it| set(it.link(client, server), false))
    });
}

/// A service mesh, behind which a primary sees all its replicas at one address.
pub(super) fn mesh(exchange: &Exchange, reply: &mut Response) {
    if let (true, Ok(Value::BulkString(info))) = (exchange.words == ["INFO", "replication"], &reply)
    {
        let hide =
            |info: String, server| info.replace(&format!("ip={},", host_name(server)), "ip=mesh,");
        *reply = Ok(bulk(
            (0..9).fold(String::from_utf8_lossy(info).into_owned(), hide),
        ));
    }
}

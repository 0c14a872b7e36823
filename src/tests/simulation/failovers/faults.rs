//! The faults that are no failovers: of a client's links, of its DNS, and of a single server.
//!
//! A fault that takes `lasts` puts its own end on the world's agenda.

use std::{collections::VecDeque, ops::Range, time::Duration};

use redis::Value;

use crate::{
    testing::{
        network::{Exchange, Link, NetworkState},
        resp::{Response, bulk},
        server::{Condition, ServerId, host_name},
    },
    tests::simulation::{chaos, faults::MISPLACED, history::Ms, rng::SeededRng, world::World},
};

pub(super) const HANG: &str = "a server hangs";
pub(super) const LOSS: &str = "a link loses messages and pushes";
pub(super) const STALL: &str = "a replica stalls";
pub(super) const CUT: &str = "a link is cut silently";
pub(super) const BLIND: &str = "a client can open no connection";
pub(super) const DNS: &str = "DNS is slow";
pub(super) const RESET: &str = "a connection is reset";

/// How long a write takes to reach a replica that has recovered from a stall.
pub(super) const HEALTHY_REPLICA_LAG: Duration = Duration::from_millis(2);

/// Which messages a cut link blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocks {
    Commands,
    Replies,
    Both,
}

impl Blocks {
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        rng.pick(&[Self::Commands, Self::Replies, Self::Both])
    }
}

/// What a server has after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keeps {
    Nothing,
    /// All its keys, but no replication ids, as from an append-only file.
    Keys,
}

impl Keeps {
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        rng.pick(&[Self::Nothing, Self::Keys])
    }
}

/// Injects one random fault into a random client, server, or the link between them.
pub(super) fn disturb(world: &mut World) {
    let client = world.rng.below(world.lives.len() as u64) as usize;
    let server_count = all_servers(world).len();
    let server = world.rng.below(server_count as u64) as usize;
    let longest = world.rng.pick(&[500, 4000, 20_000]);
    let lasts = world.rng.below(longest);

    // The width of a range is the weight of its fault.
    match world.rng.below(15) {
        0..3 => stall(world, server, lasts),
        3..5 => {
            let blocks = Blocks::draw(&mut world.rng);
            cut(world, client, server, blocks, lasts);
        }
        5..7 => blind(world, client, lasts),
        7 => {
            world.fault(RESET, format!("client {client}, server {server}"));
            world.reset(client, server);
        }
        8 => slow_down_dns(world, client, lasts),
        9 => hang(world, server, lasts),
        10 => lose_messages(world, client, server, lasts),
        11..14 => misplace_replies(world, client),
        _ => chaos::pause(world, client, lasts, format!("client {client}, {lasts} ms")),
    }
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

    change_condition(world, server, Condition::Running, Condition::Paused);
    world.after(lasts, move |world| {
        change_condition(world, server, Condition::Paused, Condition::Running);
    });
}

/// Leaves a server alone unless it is in the condition `from`. A hang thus revives no dead server.
fn change_condition(world: &World, server: ServerId, from: Condition, to: Condition) {
    world.network.change(|state| {
        let condition = &mut state.fleet.servers[server].condition;
        if *condition == from {
            *condition = to;
        }
    });
}

/// Delays each write that a replica gets in the next `lasts` milliseconds by `lasts`. Does nothing
/// to a server that is no replica.
pub(super) fn stall(world: &mut World, server: ServerId, lasts: Ms) {
    if !is_replica(&world.network.state(), server) {
        return;
    }
    world.fault(STALL, format!("server {server}, {lasts} ms"));

    set_replica_lag(world, server, Duration::from_millis(lasts));
    world.after(lasts, move |world| {
        set_replica_lag(world, server, HEALTHY_REPLICA_LAG);
    });
}

fn set_replica_lag(world: &World, server: ServerId, lag: Duration) {
    world.network.state().fleet.servers[server].replication.lag = lag;
}

/// Misplaces one reply on each connection of a client: its sessions, and those of its look-ups.
fn misplace_replies(world: &mut World, client: usize) {
    world.fault(MISPLACED, format!("client {client}"));
    world.misplaced_at.insert(client, world.now());
    for server in all_servers(world) {
        world.misplace_reply(client, server, 500);
    }
}

fn slow_down_dns(world: &mut World, client: usize, lasts: Ms) {
    world.fault(DNS, format!("client {client}, {lasts} ms"));

    world.network.state().hosts[client].dns_delay = Duration::from_millis(lasts / 2);
    world.after(lasts, move |world| {
        world.network.state().hosts[client].dns_delay = Duration::ZERO;
    });
}

/// Makes a link lose 30 % of its messages, which TCP sends again, and half of its pushes.
fn lose_messages(world: &mut World, client: usize, server: ServerId, lasts: Ms) {
    let on = format!("client {client}, server {server}, {lasts} ms");
    world.fault(LOSS, on);

    impair(world, client, server, lasts, |link, is_impaired| {
        link.loss = if is_impaired { 30 } else { 0 };
        link.push_loss = if is_impaired { 50 } else { 0 };
    });
}

/// Keeps a client from opening connections, so that it can make no look-up at an address. Its open
/// connections go on working.
pub(super) fn blind(world: &mut World, client: usize, lasts: Ms) {
    world.fault(BLIND, format!("client {client}, {lasts} ms"));

    for server in all_servers(world) {
        impair(world, client, server, lasts, |link, is_impaired| {
            link.blocks_connecting = is_impaired;
        });
    }
}

/// Closes all connections of a client, and makes its new ones fail for `lasts`.
pub(super) fn disconnect(world: &mut World, client: usize, lasts: Ms) {
    for server in all_servers(world) {
        world.reset(client, server);
    }
    refuse_connections(world, client, lasts);
}

/// Makes a client's new connections fail at once, by letting every name resolve to no server.
fn refuse_connections(world: &mut World, client: usize, lasts: Ms) {
    let real_names = world.network.state().hosts[client].names.clone();

    // A server's own name resolves even without an entry, so it needs an empty one too.
    let server_names = all_servers(world).map(host_name);
    let all_names = server_names.chain(real_names.keys().cloned());
    let dead_names = all_names.map(|name| (name, VecDeque::new())).collect();
    world.network.state().hosts[client].names = dead_names;

    world.after(lasts, move |world| {
        world.network.state().hosts[client].names = real_names;
    });
}

/// Cuts a client off from all servers, without closing a connection.
pub(super) fn isolate(world: &mut World, client: usize, lasts: Ms) {
    for server in all_servers(world) {
        cut(world, client, server, Blocks::Both, lasts);
    }
}

/// Holds back messages between a client and a server, without closing a connection.
pub(super) fn cut(world: &mut World, client: usize, server: ServerId, blocks: Blocks, lasts: Ms) {
    let commands = blocks != Blocks::Replies;
    let replies = blocks != Blocks::Commands;
    let on = format!("client and server ({client}, {server}), [{commands}, {replies}], {lasts} ms");
    world.fault(CUT, on);

    impair(world, client, server, lasts, move |link, is_impaired| {
        link.blocks_commands = is_impaired && commands;
        link.blocks_replies = is_impaired && replies;
    });
}

/// Calls `set` on a link with `true` now, and with `false` after `lasts`.
fn impair(
    world: &mut World,
    client: usize,
    server: ServerId,
    lasts: Ms,
    set: impl Fn(&mut Link, bool) + Send + 'static,
) {
    let network = world.network.clone();

    network.change(|state| set(state.link(client, server), true));
    world.after(lasts, move |_| {
        network.change(|state| set(state.link(client, server), false));
    });
}

/// The tap of a service mesh, behind which a primary sees all its replicas at one address.
pub(super) fn mesh(exchange: &Exchange, reply: &mut Response) {
    /// No run with a mesh has more primaries and replicas: three nodes of three servers.
    const MOST_SERVERS: usize = 9;

    if exchange.words != ["INFO", "replication"] {
        return;
    }
    let Ok(Value::BulkString(info)) = reply else {
        return;
    };

    let mut info = String::from_utf8_lossy(info).into_owned();
    for server in 0..MOST_SERVERS {
        let real_address = format!("ip={},", host_name(server));
        info = info.replace(&real_address, "ip=mesh,");
    }
    *reply = Ok(bulk(info));
}

/// All servers of the network, sentinels included.
pub(super) fn all_servers(world: &World) -> Range<ServerId> {
    0..world.network.state().fleet.servers.len()
}

pub(super) fn is_replica(state: &NetworkState, server: ServerId) -> bool {
    state.fleet.servers[server].replication.primary.is_some()
}

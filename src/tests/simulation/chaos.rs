//! Injects faults and heals them.

use std::time::Duration;

use tokio::time::sleep;

use super::{
    faults::{
        BACK, COLD, CRASH, DEATH, DELAY, EMPTY, FLUSH, FOREIGN, FORWARD, HUNG, ISLAND, LONG_PAUSE,
        LOSS, MEDDLED, OLD, ONE_WAY, PARTITION, PAUSE, PUSHES, RESET, STALE, STARVED,
    },
    history::{Ms, What},
    life::Part,
    rng::SeededRng,
    server::Memory,
    world::{Sim, World},
};
use crate::testing::{network::Link, server::Condition, store::Store};

/// The largest clock skew between nodes in most runs.
pub(super) const CLOCKS_APART: Ms = 600;

/// How many snapshots of each node are kept.
const SNAPSHOTS: usize = 24;

/// Deletes keys on one otherwise healthy node, or moves its clock, until `end`. It acts only while
/// every lease should be on all nodes, because a single node can do no harm then.
pub(super) async fn meddle(sim: Sim, mut rng: SeededRng, end: Ms) {
    let node = rng.below(sim.with(|world| world.servers.len()) as u64) as usize;
    let kind = rng.below(5);
    while sim.now() < end {
        sleep(rng.millis(1500)).await;
        sim.look_at_guards();
        sim.with(|world| {
            if world.is_whole() {
                let resource = rng.below(2) as usize;
                match kind {
                    0 | 1 => delete(world, node, resource),
                    2 => flush(world, node),
                    3 => step(world, node, rng.between(10_000, 3_600_000)),
                    _ => {}
                }
            }
        });
    }
}

/// Deletes the lock key of a resource on a node.
pub(super) fn delete(world: &mut World, node: usize, resource: usize) {
    world.fault(MEDDLED, format!("node {node}, the key of r{resource}"));
    world.servers[node].change(|server| server.store.delete(&format!("r{resource}")));
    meddled(world, node);
}

/// Flushes a node.
fn flush(world: &mut World, node: usize) {
    world.fault(MEDDLED, format!("node {node}, all keys"));
    world.servers[node].change(|server| server.store = Store::default());
    meddled(world, node);
}

/// Steps the clock of a node forward.
pub(super) fn step(world: &mut World, node: usize, millis: Ms) {
    world.fault(MEDDLED, format!("node {node}, its clock by {millis} ms"));
    world.servers[node].change(|server| server.step += millis as i64 * 1000);
    world.note(What::ClockMoved(node));
    meddled(world, node);
}

fn meddled(world: &mut World, node: usize) {
    world.servers[node].meddled = Some(world.now());
    world.look_at_all(node);
}

/// Stops polling one part of a client for a while.
pub(super) fn starve(world: &mut World, client: usize, part: Part, lasts: Ms, on: String) {
    if world.lives[client].is_dead() || world.lives[client].is_starved() {
        return;
    }
    world.fault(STARVED, format!("{part:?}, {on}"));
    world.lives[client].starve(part, true);
    world.review_client(client);
    world.after(lasts, move |world| {
        world.lives[client].starve(part, false);
        world.review_client(client);
    });
}

/// Injects faults until `end`. `beyond` is the one fault of this run that voids promises.
pub(super) async fn run(sim: Sim, mut rng: SeededRng, end: Ms, beyond: Option<&'static str>) {
    let fierce = rng.pick(&[1, 1, 2, 4]);
    // When each node's data is reliable again. A majority must have its data at all times.
    let mut sound_from = vec![0; sim.with(|world| world.servers.len())];
    while sim.now() < end {
        sleep(rng.millis(900 / fierce)).await;
        let lasts = rng.between(20, rng.clone().pick(&[200, 1500, 3000]));
        sim.with(|world| {
            if beyond.is_some() && rng.is(25) {
                exceed(world, &mut rng, beyond.unwrap_or_default());
            } else {
                befall(world, &mut rng, lasts, &mut sound_from);
            }
        });
    }
}

fn befall(world: &mut World, rng: &mut SeededRng, lasts: Ms, sound_from: &mut [Ms]) {
    let node = rng.below(world.servers.len() as u64) as usize;
    let client = rng.below(world.routes.len() as u64) as usize;
    let on = format!("client {client}, node {node}, {lasts} ms");
    let mut now = world.routes[client][node].link.clone();
    match rng.below(23) {
        0 => {
            now.delay = Duration::ZERO..=Duration::from_millis(rng.pick(&[20, 100, 400, 1500]));
            impair(world, DELAY, (client, node), now, lasts);
        }
        1 => {
            now.loss = rng.pick(&[10, 30, 80]);
            impair(world, LOSS, (client, node), now, lasts);
        }
        2 => impair(world, PARTITION, (client, node), cut(now), lasts),
        3 => {
            now.blocks_commands = rng.is(50);
            now.blocks_replies = !now.blocks_commands;
            impair(world, ONE_WAY, (client, node), now, lasts);
        }
        4 | 5 => {
            now.push_loss = rng.pick(&[0, 0, 50, 100]);
            now.push_repeats = rng.pick(&[0, 50]);
            now.most_push_delay = Duration::from_millis(rng.pick(&[0, 50, 500, 3000]));
            impair(world, PUSHES, (client, node), now, lasts);
        }
        6 => {
            for node in 0..world.servers.len() {
                impair(
                    world,
                    ISLAND,
                    (client, node),
                    cut(world.routes[client][node].link.clone()),
                    lasts,
                );
            }
        }
        7 | 8 => {
            world.fault(RESET, on);
            world.reset(client, node);
            // Reset repeatedly, while requests are in flight.
            for _ in 0..rng.pick(&[0, 0, 20]) {
                let wait = rng.below(lasts);
                world.after(wait, move |world| world.reset(client, node));
            }
        }
        9..=11 => hang(world, node, lasts, on),
        12..=14 if may_forget(world, node, sound_from) => {
            let memory = rng.pick(&[
                Memory::Empty,
                Memory::Empty,
                Memory::LastSecond,
                Memory::Old,
            ]);
            let down = if rng.is(50) { 0 } else { lasts };
            let sound = world.now() + down + world.history.settings.grace + 1500;
            sound_from[node] = sound;
            crash(world, node, down, memory, on);
        }
        15..=17 if !world.lives[client].is_paused() => pause(world, client, lasts, on),
        20..=22 => {
            let part = rng.pick(&[Part::Own, Part::Own, Part::Callers]);
            starve(world, client, part, lasts, on);
        }
        18 if rng.is(30) && living(world) > 2 => die(world, client, on),
        _ => {}
    }
}

/// Whether a majority still has its data if `node` loses its own.
fn may_forget(world: &World, node: usize, sound_from: &[Ms]) -> bool {
    let now = world.now();
    let unsound = |(other, from): &(usize, &Ms)| *other != node && **from > now;
    let unsound = sound_from.iter().enumerate().filter(unsound).count();
    // Soon after a cold start, a restart would look like part of it and get no grace either.
    let young = |server: &super::server::Server| now - server.started <= 5000;
    let mut others = (0..)
        .zip(&world.servers)
        .filter(|(other, _)| *other != node);
    unsound + 1 < world.history.settings.quorum
        && unsound < world.servers.len() / 2
        && world.servers[node].condition() != Condition::Stopped
        && !others.all(|(_, server)| young(server))
}

fn living(world: &World) -> usize {
    world.lives.iter().filter(|life| !life.is_dead()).count()
}

fn cut(link: Link) -> Link {
    Link {
        blocks_commands: true,
        blocks_replies: true,
        ..link
    }
}

fn impair(
    world: &mut World,
    fault: &'static str,
    (client, node): (usize, usize),
    bad: Link,
    lasts: Ms,
) {
    world.fault(fault, format!("client {client}, node {node}, {lasts} ms"));
    world.change_link(client, node, |link| *link = bad);
    world.after(lasts, move |world| world.mend(client, node));
}

pub(super) fn hang(world: &mut World, node: usize, lasts: Ms, on: String) {
    if world.servers[node].condition() != Condition::Running {
        return;
    }
    world.fault(HUNG, on);
    world.servers[node].change(|server| server.condition = Condition::Paused);
    world.review_node(node);
    world.after(lasts, move |world| wake(world, node));
}

/// Resumes a hung node, which then runs its pending commands in order.
pub(super) fn wake(world: &mut World, node: usize) {
    if world.servers[node].condition() == Condition::Paused {
        world.servers[node].change(|server| server.condition = Condition::Running);
        world.review_node(node);
    }
}

/// Kills a node and restarts it at once with `store`.
pub(super) fn restart_with(world: &mut World, node: usize, store: Store, on: String) {
    crash(world, node, 0, Memory::Old, on);
    world.servers[node].left_behind = Some((store, Memory::Old));
}

/// Kills a node, and starts it again after `down`.
pub(super) fn crash(world: &mut World, node: usize, down: Ms, memory: Memory, on: String) {
    let kept = world.servers[node].snapshots.len();
    let snapshot = match memory {
        Memory::Empty => None,
        Memory::LastSecond => kept.checked_sub(2),
        Memory::Old => Some(world.rng.below(kept as u64) as usize),
    };
    let server = &mut world.servers[node];
    let store = snapshot.and_then(|place| server.snapshots.get(place));
    let store = store.cloned().unwrap_or_default();
    server.change(|server| server.store = Store::default());
    world.network.change(|state| state.stop(node));
    if down > 0 {
        world.fault(CRASH, on.clone());
    }
    world.look_at_all(node);
    world.review_node(node);
    world.servers[node].left_behind = Some((store, memory));
    world.after(down, move |world| start(world, node));
}

/// Restarts a node if it is still down.
fn start(world: &mut World, node: usize) {
    let Some((store, memory)) = world.servers[node].left_behind.take() else {
        return;
    };
    let fault = match memory {
        Memory::Empty => EMPTY,
        Memory::LastSecond => STALE,
        Memory::Old => OLD,
    };
    world.fault(fault, format!("node {node}"));
    let now = world.now();
    world.network.change(|state| state.fleet.start(node));
    world.servers[node].change(|server| server.store = store);
    world.servers[node].started = now;
    world.look_at_all(node);
    world.servers[node].restored = world.servers[node].standing(now).into_iter().collect();
    world.review_node(node);
}

pub(super) fn pause(world: &mut World, client: usize, lasts: Ms, on: String) {
    if world.lives[client].is_dead() {
        return;
    }
    world.fault(if lasts > 1000 { LONG_PAUSE } else { PAUSE }, on);
    world.note(What::Paused(client));
    world.lives[client].pause(true);
    world.review_client(client);
    world.after(lasts, move |world| resume(world, client));
}

pub(super) fn resume(world: &mut World, client: usize) {
    if world.lives[client].is_paused() && !world.lives[client].is_dead() {
        world.note(What::Resumed(client));
        world.lives[client].pause(false);
        world.review_client(client);
    }
}

/// Kills a client. Its connections close when the servers notice.
pub(super) fn die(world: &mut World, client: usize, on: String) {
    if world.lives[client].is_dead() {
        return;
    }
    world.fault(DEATH, on);
    world.note(What::Crashed(client));
    for node in 0..world.servers.len() {
        world.reset(client, node);
    }
    world.lives[client].end();
    world.review_client(client);
}

/// Injects a fault that voids promises.
fn exceed(world: &mut World, rng: &mut SeededRng, fault: &'static str) {
    let nodes = world.servers.len() as u64;
    let node = rng.below(nodes) as usize;
    let on = format!("node {node}");
    match fault {
        FORWARD => {
            world.fault(fault, on);
            world.servers[node].change(|it| it.step += rng.between(100_000, 5_000_000) as i64);
        }
        BACK
            // A larger total step would void S2 as well.
            if world.servers[node].read(|it| it.step) > -400_000 => {
                world.fault(fault, on);
                world.servers[node].change(|it| it.step -= rng.between(10_000, 300_000) as i64);
            }
        FLUSH => {
            let all = rng.is(30);
            for node in (0..nodes as usize).filter(|other| all || *other == node) {
                world.fault(fault, format!("node {node}"));
                world.servers[node].change(|server| server.store = Store::default());
                world.look_at_all(node);
            }
        }
        COLD => {
            // If a second cold start came too soon, the clock skew could exceed half the time
            // between the two, and tokens could fall.
            let soon = world.history.settings.grace.max(3 * CLOCKS_APART);
            let young = |server: &super::server::Server| world.now() - server.started < soon;
            if world.servers.iter().any(young) {
                return;
            }
            for node in 0..nodes as usize {
                world.fault(fault, format!("node {node}"));
                crash(world, node, 0, Memory::Empty, format!("node {node}"));
            }
        }
        FOREIGN => {
            let now = world.now();
            for node in 0..nodes as usize {
                let server = &mut world.servers[node];
                let set = ["SET", "r0", "foreign", "NX", "PX", "300"];
                if server.condition() == Condition::Running
                    && server.command(now, &set) == redis::Value::Okay
                {
                    world.fault(fault, format!("node {node}"));
                    world.look(node, 0, &[0]);
                }
            }
        }
        _ => {}
    }
}

/// Ends all faults.
pub(super) fn heal(world: &mut World) {
    for node in 0..world.servers.len() {
        wake(world, node);
        start(world, node);
        for client in 0..world.routes.len() {
            world.deliver(client, node);
            world.mend(client, node);
        }
    }
    for client in 0..world.routes.len() {
        resume(world, client);
        for part in [Part::Own, Part::Callers] {
            world.lives[client].starve(part, false);
        }
        world.review_client(client);
    }
}

/// Takes periodic snapshots of the nodes for later restarts.
pub(super) async fn remember(sim: Sim) {
    loop {
        sleep(Duration::from_millis(700)).await;
        sim.with(|world| {
            for server in &mut world.servers {
                if server.condition() == Condition::Running {
                    let store = server.read(|server| server.store.clone());
                    server.snapshots.push(store);
                    // Thin out the older snapshots.
                    if server.snapshots.len() > SNAPSHOTS {
                        let kept = std::mem::take(&mut server.snapshots)
                            .into_iter()
                            .enumerate();
                        let kept =
                            kept.filter(|(place, _)| place % 2 == 0 || *place > SNAPSHOTS / 2);
                        server.snapshots = kept.map(|(_, store)| store).collect();
                    }
                }
            }
        });
    }
}

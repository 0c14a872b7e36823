//! Plots against the opening of a term: stale copies, second successors, servers that restart or
//! return, and clients that come and go at the worst moment.
//!
//! Chance alone rarely reaches these cases. A run takes one of [`PLOTS`], shifts its steps a
//! little, and adds some random ones. The clients contend for one lock throughout, and their work
//! goes on for as long as a guard has promised, even if it reports a loss sooner.

use std::sync::atomic::{AtomicBool, Ordering};

use self::Step::*;
use super::{events::Keeps, *};
use crate::testing::{
    server::{ServerId, Shard, host_name},
    store::Store,
};

/// The plots count time in *ticks*, which are tenths of the grace. A primary lease lasts two and a
/// half of them.
pub(super) fn setup(rng: &mut SeededRng) -> Setup {
    let (topology, tick) = if rng.is(40) {
        (Topology::Sentinel, 1200)
    } else {
        (Topology::Address, 3200)
    };
    Setup {
        topology: Some(topology),
        nodes: 1,
        replicas: 3,
        sentinels: 3,
        has_one_name: false,
        partitions: 1,
        grace: 10 * tick,
        lag: 3 * tick,
        cold: rng.is(20).then_some(false),
        apart: 0,
        delay: 2,
        proxy: None,
        is_mature: false,
    }
}

/// How often the plot advances, and a holder looks at its guard.
const MOMENT: Ms = 100;

type Client = usize;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A replica becomes the primary and gets the address. The old primary runs on.
    Promote(ServerId),
    /// A replica gets no more writes. Its primary goes on listing it, or with `Detach` does not.
    Stall(ServerId),
    Detach(ServerId),
    Follow(ServerId, ServerId),
    /// Server 0 saves its keys, and restarts with them.
    Snapshot,
    Restore,
    /// The server restarts, and is no replica then.
    Restart(ServerId, Keeps),
    Hang(ServerId, Ms),
    /// The server restarts empty, and takes the primary's host name. The sentinels notice no
    /// failover, and the old primary runs on.
    Rename(ServerId),
    /// The server's clock is half a grace ahead from the start.
    Ahead(ServerId),
    Start(Client),
    /// The client gets a ticket for a lock of its own, and takes the lock three ticks later.
    Ticket(Client),
    /// A process that takes no locks connects to the server's own address.
    Misaddress(ServerId),
    /// The client is connected, but takes no more locks.
    Rest(Client),
    /// The client releases its lock and shuts down.
    Leave(Client),
    /// The client shuts down, and lets its lease expire.
    Abandon(Client),
    Kill(Client),
    Freeze(Client, Ms),
    /// The client's DNS, or its link to a server, is slow but works.
    SlowDns(Client),
    Slow(Client, ServerId),
    Cut(Client, ServerId),
    Heal(Client, ServerId),
    /// Whether the client's DNS keeps each old address for as long as it may.
    Lags(Client, bool),
}

/// At first, client 0 runs, server 0 is the primary, and servers 1 and 2 are its replicas.
#[rustfmt::skip]
const PLOTS: &[&[(Ms, Step)]] = &[
    // Nothing is planned but the failover.
    &[(1, Start(1)), (8, Promote(1))],
    // The holder's key reaches no replica.
    &[(0, Rest(0)), (0, Start(1)), (0, Rest(1)), (3, Stall(1)), (4, Start(0)), (7, Promote(1)), (7, Start(2))],
    &[(1, Start(1)), (2, Stall(1)), (7, Abandon(0)), (7, Abandon(1)), (8, Promote(1)), (8, Start(2))],
    // A holder checks in with the second successor, and the address leads it back to the first.
    &[(7, Cut(0, 1)), (8, Promote(1)), (8, Start(1)), (11, Promote(2)), (12, Heal(0, 1)), (13, Lags(0, true)), (13, Cut(0, 2))],
    // The old primary's members change after a successor has opened, and its other replica is
    // promoted.
    &[(8, Stall(1)), (8, Cut(0, 0)), (9, Cut(1, 1)), (9, Lags(1, true)), (10, Start(1)), (12, Promote(1)), (18, Lags(1, false)), (21, Promote(2))],
    // A replica is replaced, and promoted soon or much later.
    &[(0, Rest(0)), (4, Cut(0, 0)), (6, Detach(1)), (6, Follow(3, 0)), (8, Start(1)), (8, Cut(1, 1)), (9, Promote(1)), (9, Start(2))],
    &[(4, Detach(1)), (20, Cut(0, 0)), (20, Lags(1, true)), (20, Start(1)), (22, Promote(1)), (22, Cut(1, 1))],
    // A member has seen a newcomer that the successor does not know.
    &[(0, Rest(0)), (4, Stall(1)), (5, Start(1)), (5, Lags(1, true)), (5, Cut(1, 1)), (9, Promote(1)), (10, Start(2))],
    // No member has seen the newcomer, or only another newcomer.
    &[(0, Rest(0)), (4, Stall(1)), (4, Cut(0, 0)), (5, Start(1)), (5, Start(2)), (5, Cut(1, 1)), (5, Cut(2, 1)), (8, Promote(1)), (10, Start(0))],
    &[(0, Rest(0)), (4, Detach(1)), (4, Cut(0, 0)), (5, Start(1)), (5, Cut(1, 1)), (8, Promote(1)), (9, Start(2))],
    // A newcomer is admitted when the last member expires, just before the old primary's lease
    // ends.
    &[(0, Rest(0)), (4, Stall(1)), (4, Cut(0, 0)), (5, Start(1)), (5, Lags(1, true)), (5, Cut(1, 1)), (15, Promote(1)), (15, Start(2))],
    // A slow client stays with the old primary for as long as it can.
    &[(1, SlowDns(0)), (7, Cut(0, 1)), (7, Lags(0, true)), (8, Promote(1)), (8, Start(1))],
    &[(1, Slow(0, 0)), (6, Cut(0, 1)), (6, Freeze(0, 19)), (7, Promote(1)), (7, Start(1))],
    &[(1, Slow(0, 0)), (1, Start(1)), (4, Stall(1)), (8, Promote(1)), (8, Start(2))],
    // The successor knows no member.
    &[(0, Leave(0)), (3, Stall(1)), (5, Start(1)), (5, Cut(1, 1)), (8, Promote(1)), (8, Start(2))],
    // The replicas have a newcomer, but the snapshot does not.
    &[(0, Rest(0)), (7, Snapshot), (7, Cut(0, 0)), (8, Start(1)), (11, Freeze(1, 20)), (11, Restore), (11, Heal(0, 0)), (12, Start(2))],
    // A client leaves just before a failover to a clock that is behind, or ahead.
    &[(0, Ahead(0)), (0, Rest(0)), (1, Start(1)), (9, Leave(1)), (10, Promote(1)), (10, Start(2))],
    &[(0, Ahead(1)), (0, Rest(0)), (1, Start(1)), (7, Abandon(1)), (8, Promote(1)), (8, Start(2))],
    // The successor lacks the latest tokens, and its clock is behind.
    &[(0, Ahead(0)), (0, Rest(0)), (4, Stall(1)), (6, Start(0)), (7, Rest(0)), (8, Promote(1)), (8, Start(2))],
    // A client whose entry has expired returns to the old primary.
    &[(1, Start(1)), (5, Cut(0, 0)), (19, Cut(0, 1)), (19, Lags(0, true)), (20, Promote(1)), (21, Heal(0, 0))],
    // Two failovers in a row, with a clock that is behind.
    &[(0, Ahead(0)), (1, Start(1)), (8, Promote(1)), (9, Cut(1, 2)), (10, Promote(2))],
    &[(0, Ahead(0)), (0, Ahead(1)), (0, Rest(0)), (1, Start(1)), (1, Rest(1)), (4, Stall(1)), (6, Start(1)), (7, Rest(1)),
        (7, Promote(1)), (7, Follow(2, 1)), (9, Leave(1)), (10, Promote(2)), (10, Start(2))],
    // The second successor's copy is of a term that still awaits the holder.
    &[(7, Cut(0, 1)), (7, Cut(0, 2)), (7, Lags(0, true)), (8, Promote(1)), (8, Follow(2, 1)), (8, Start(1)), (11, Promote(2))],
    // A deposed successor outlives its pause, and its own replica is promoted.
    &[(7, Cut(0, 1)), (7, Lags(0, true)), (8, Promote(1)), (8, Start(1)), (8, Cut(1, 2)), (9, Follow(3, 1)), (13, Lags(0, false)), (16, Promote(2)),
        (16, Lags(1, true)), (21, Lags(1, false)), (24, Cut(0, 3)), (25, Promote(3))],
    // A member misses a whole term.
    &[(7, Cut(0, 1)), (8, Promote(1)), (8, Start(1)), (8, Cut(1, 2)), (22, Promote(2)), (22, Lags(1, true))],
    // The primary is replaced, and restarts. A new client reaches it before the address moves.
    &[(7, Promote(1)), (7, Restart(0, Keeps::Nothing)), (7, Lags(1, true)), (8, Start(1))],
    &[(7, Promote(1)), (7, Restart(0, Keeps::Keys)), (7, Lags(1, true)), (7, Cut(1, 1)), (8, Start(1)), (9, Start(2))],
    // The primary restarts, and serves a new client for a while before it is replaced.
    &[(4, Cut(0, 0)), (4, Restart(0, Keeps::Nothing)), (5, Start(2)), (5, Lags(2, true)), (5, Cut(2, 1)), (10, Promote(1))],
    &[(4, Cut(0, 0)), (4, Restart(0, Keeps::Nothing)), (5, Start(2)), (5, Cut(2, 1)), (18, Promote(1))],
    // The sentinels return to a primary that has restarted empty since.
    &[(3, Promote(1)), (3, Restart(0, Keeps::Nothing)), (17, Cut(0, 0)), (17, Cut(0, 1)), (18, Promote(0)), (18, Start(1))],
    // A granted ticket checks in with the successor, and the address leads it to the restarted
    // primary.
    &[(6, Ticket(0)), (7, Restart(0, Keeps::Nothing)), (7, Promote(1)), (8, Lags(0, true)), (9, Cut(0, 1)), (9, Start(1))],
    // A primary thaws long after it was replaced.
    &[(5, Hang(0, 14)), (6, Promote(1)), (19, Start(1)), (20, Start(2))],
    // A primary is demoted, and promoted again as soon as it may be. A frozen client misses both.
    &[(0, Rest(0)), (0, Start(1)), (0, Rest(1)), (3, Stall(1)), (4, Start(0)), (7, Freeze(1, 6)), (7, Cut(0, 0)), (7, Cut(0, 1)),
        (7, Promote(1)), (7, Follow(0, 1)), (8, Promote(0)), (9, Promote(0)), (10, Promote(0))],
    // The old primary keeps a client whose address never moves.
    &[(1, Misaddress(0)), (7, Cut(0, 1)), (8, Promote(1)), (8, Start(1))],
    // The primary's host name passes to a new server.
    &[(7, Rename(3)), (8, Start(1))],
];

/// The state of a run beyond its stage.
struct Plot<'a> {
    stage: &'a mut Stage,
    /// The primaries so far, each with the time of its promotion.
    primaries: Vec<(ServerId, Ms)>,
    lags: [bool; CLIENTS],
    snapshot: Option<Store>,
    /// How many failovers the sentinels have made.
    epoch: u64,
    /// The processes that take no locks.
    bystanders: Vec<Process>,
    /// Tells a client's worker to release its lock and end.
    rests: [Arc<AtomicBool>; CLIENTS],
    workers: Vec<JoinHandle<()>>,
    /// What all workers lock, and the longest that they hold it.
    resource: usize,
    holds: Ms,
}

/// Plays one plot, and returns the workers.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let tick = stage.setup.grace / 10;
    let mut steps = draw(&mut stage.rng, tick);
    let resource = stage.rng.pick(&[0, 0, 0, SEMAPHORES]);
    let holds = stage
        .rng
        .pick(&[2 * tick, 10 * tick, 100 * tick, 100 * tick]);
    let mut plot = Plot {
        stage,
        primaries: vec![(0, 0)],
        lags: [false; CLIENTS],
        snapshot: None,
        epoch: 0,
        bystanders: Vec::new(),
        rests: Default::default(),
        workers: Vec::new(),
        resource,
        holds,
    };
    let skews = steps
        .iter()
        .map(|(_, step)| *step)
        .filter(|step| matches!(step, Ahead(_)));
    skews
        .chain([Detach(3), Leave(1), Leave(2)])
        .for_each(|step| plot.take(step));
    steps.retain(|(_, step)| !matches!(step, Ahead(_)));
    plot.stage.mature().await;
    plot.take(Start(0));

    let end = steps.iter().map(|(at, _)| *at).max().unwrap_or(0) + 20 * tick;
    for now in (0..end).step_by(MOMENT as usize) {
        let due = steps
            .iter()
            .filter(|(at, _)| (now..now + MOMENT).contains(at));
        due.for_each(|(_, step)| plot.take(*step));
        plot.resolve();
        sleep(Duration::from_millis(MOMENT)).await;
    }
    for client in 0..CLIENTS {
        plot.stage.network().state().hosts[client].dns_delay = Duration::ZERO;
        (0..4).for_each(|server| plot.take(Heal(client, server)));
        [Start(client), Rest(client)]
            .into_iter()
            .for_each(|step| plot.take(step));
    }
    plot.workers
}

/// The steps of a run, each with its time in milliseconds.
fn draw(rng: &mut SeededRng, tick: Ms) -> Vec<(Ms, Step)> {
    let jitter = rng.pick(&[0, tick / 2, tick, 2 * tick]);
    let plot = rng.pick(PLOTS).iter();
    let mut steps: Vec<_> = plot
        .map(|(ticks, step)| (ticks * tick + rng.below(jitter), *step))
        .collect();
    for _ in 0..rng.pick(&[0, 0, 1, 3, 10]) {
        let (client, server) = (rng.below(CLIENTS as u64) as usize, rng.below(4) as usize);
        let (other, ticks) = (rng.below(4) as usize, rng.pick(&[1, 2, 4, 8, 14]));
        let for_servers = [
            Promote(server),
            Stall(server),
            Detach(server),
            Follow(server, other),
            Snapshot,
            Restore,
            Restart(server, rng.pick(&[Keeps::Nothing, Keeps::Keys])),
            Hang(server, ticks),
            Rename(server),
        ];
        let for_clients = [
            Start(client),
            Ticket(client),
            Misaddress(server),
            Rest(client),
            Leave(client),
            Abandon(client),
            Kill(client),
            Freeze(client, ticks),
        ];
        let for_links = [
            Cut(client, server),
            Heal(client, server),
            Lags(client, rng.is(70)),
            Promote(server),
            Start(client),
        ];
        let step = rng.pick(&[&for_servers[..], &for_clients, &for_links].concat());
        steps.push((rng.below(25 * tick), step));
    }
    steps
}

impl Plot<'_> {
    /// Takes a step, unless it is impossible or breaks an assumption.
    fn take(&mut self, step: Step) {
        let tick = self.stage.setup.grace / 10;
        let (sim, network) = (self.stage.sim.clone(), self.stage.network());
        let (now, primary) = (sim.now(), self.primaries[self.primaries.len() - 1].0);
        sim.note(What::Fault("plot", format!("{step:?}")));
        let truth = self.stage.group.truth.clone();
        let fit_from = truth.lock().unwrap().fit_from.clone();
        let is_replica = |it: ServerId| {
            network.state().fleet.servers[it]
                .replication
                .primary
                .is_some()
        };
        let has_sentinels = self.stage.setup.topology == Some(Topology::Sentinel);
        let is_settled = |ticks| {
            self.primaries.len() == 1 || self.primaries[self.primaries.len() - 1].1 + ticks <= now
        };
        match step {
            Promote(server) => {
                // Only sentinels return to a server that has stayed a primary. A client that names it
                // by its own address breaks assumption 3, and would check in there.
                let may_return = server != primary && has_sentinels && self.bystanders.is_empty();
                if is_replica(server) && fit_from.get(&server).is_none_or(|from| *from <= now) {
                    network.change(|state| state.fleet.promote(server));
                } else if is_replica(server) || !may_return {
                    return;
                }
                count(PLOTTED);
                self.primaries.push((server, now));
                self.epoch += 1;
            }
            Restart(server, keeps) if has_sentinels || self.may_restart(server, keeps) => {
                network.change(|state| events::restart(state, server, keeps));
            }
            Hang(server, ticks) => sim.with(|world| events::hang(world, server, ticks * tick)),
            Rename(server)
                if has_sentinels
                    && server != primary
                    && is_settled(self.stage.takeover_delay()) =>
            {
                self.primaries.push((server, now));
                network.change(|state| {
                    events::restart(state, server, Keeps::Nothing);
                    let [old, new] = state
                        .fleet
                        .servers
                        .get_disjoint_mut([primary, server])
                        .unwrap();
                    std::mem::swap(&mut old.announced_as, &mut new.announced_as);
                    let names = [(old.announced_as, primary), (new.announced_as, server)];
                    for host in &mut state.hosts {
                        host.names
                            .extend(names.map(|(name, it)| (host_name(name), [it].into())));
                    }
                });
            }
            Ticket(client) => self.ticket(client),
            Misaddress(server) => {
                // This breaks assumption 3. The other clients stay safe, unless their own address
                // also fails them.
                let builder = self
                    .stage
                    .builder(&[format!("redis://{}", host_name(server))]);
                self.bystanders
                    .push(run::start_client(&sim, CLIENTS - 1, builder));
            }
            Stall(server) | Detach(server) => network.change(|state| {
                let replica = &mut state.fleet.servers[server].replication;
                replica.lag = Duration::MAX;
                if let (Detach(_), Some(primary)) = (step, replica.primary) {
                    state.fleet.servers[primary]
                        .replication
                        .replicas
                        .remove(&server);
                }
            }),
            Follow(server, source)
                if server != primary && server != source && !is_replica(source) =>
            {
                if !is_replica(server) {
                    truth
                        .lock()
                        .unwrap()
                        .fit_from
                        .insert(server, now + self.stage.group.demotion);
                }
                network.change(|state| {
                    state.fleet.servers[server].replication.lag = Duration::from_millis(2);
                    state.fleet.follow(server, source);
                });
            }
            Snapshot => self.snapshot = Some(network.state().fleet.servers[0].store.clone()),
            Restore if primary == 0 && self.may_restart(0, Keeps::Keys) => {
                network.change(|state| {
                    let Some(snapshot) = self.snapshot.take() else {
                        return;
                    };
                    count(PLOTTED);
                    state.stop(0);
                    state.fleet.start_from(0, snapshot);
                })
            }
            Follow(..) | Restore | Restart(..) | Rename(_) => {}
            Ahead(server) => network.state().fleet.servers[server].step = 5000 * tick as i64,
            Start(client) => self.start(client),
            Rest(client) => self.rests[client].store(true, Ordering::Relaxed),
            Leave(client) | Abandon(client) => {
                let limit = Duration::from_millis(if let Leave(_) = step { tick } else { 0 });
                self.rests[client].fetch_or(!limit.is_zero(), Ordering::Relaxed);
                let Process { redlock, life } = self.stage.processes[client].clone();
                let shutdown = async move {
                    // With a lease that is abandoned, the limit must leave time to leave the term.
                    let _ = redlock.shutdown(limit).await;
                    let _ = redlock.shutdown(Duration::from_secs(1)).await;
                };
                tokio::spawn(life.gate(Part::Callers, Box::pin(shutdown)));
            }
            Kill(client) => sim.with(|world| chaos::die(world, client, String::new())),
            Freeze(client, ticks) => {
                sim.with(|world| chaos::pause(world, client, ticks * tick, String::new()))
            }
            Cut(client, server) | Heal(client, server) => network.change(|state| {
                let (link, is_cut) = (state.link(client, server), matches!(step, Cut(..)));
                (link.blocks_commands, link.blocks_replies) = (is_cut, is_cut);
            }),
            SlowDns(client) => {
                network.state().hosts[client].dns_delay = Duration::from_millis(2 * tick)
            }
            Slow(client, server) => {
                network.state().link(client, server).delay = routes::link((150, 240)).delay
            }
            Lags(client, lags) => self.lags[client] = lags,
        }
    }

    /// Whether a restart of a server behind an address stays within the assumptions.
    fn may_restart(&self, server: ServerId, keeps: Keeps) -> bool {
        let (now, network) = (self.stage.sim.now(), self.stage.network());
        let is_new = |(it, since): &(ServerId, Ms)| {
            *it == server && now < since + self.stage.takeover_delay()
        };
        let has_record = network.state().fleet.servers[server]
            .store
            .keys(0)
            .any(|it| it.ends_with(":term"));
        // Without `wait_after_cold_start`, only the term record shows that a server has restarted.
        let is_noticed = self.stage.setup.cold != Some(false) || keeps == Keeps::Keys && has_record;
        is_noticed && !self.primaries[1..].iter().any(is_new)
    }

    /// See [`Ticket`].
    fn ticket(&self, client: usize) {
        let tick = self.stage.setup.grace / 10;
        let Process { redlock, life } = &self.stage.processes[client];
        let request = redlock.lock(format!("own{client}"), Duration::from_millis(10 * tick));
        let work = async move {
            let Ok(mut ticket) = request.enqueue().await else {
                return;
            };
            sleep(Duration::from_millis(3 * tick)).await;
            let _guard = ticket.acquire().await;
            sleep(Duration::from_millis(15 * tick)).await;
        };
        tokio::spawn(life.gate(Part::Callers, Box::pin(work)));
    }

    /// Tells the sentinels of the primary, and each host of the server that its DNS may name now.
    fn resolve(&mut self) {
        let (now, lag) = (self.stage.sim.now(), self.stage.setup.lag - MOMENT);
        let primary = self.primaries[self.primaries.len() - 1].0;
        let oldest = self
            .primaries
            .iter()
            .rfind(|(_, since)| since + lag <= now)
            .unwrap()
            .0;
        let network = self.stage.network();
        let state = &mut *network.state();
        for (host, lags) in state.hosts.iter_mut().zip(self.lags) {
            let server = if lags { oldest } else { primary };
            host.names.insert(ENDPOINT.to_owned(), [server].into());
        }
        for sentinel in state.fleet.servers.iter_mut().skip(4) {
            sentinel.view[0] = Shard {
                primary,
                epoch: self.epoch,
                slots: 0..0,
            };
        }
    }

    /// Starts a worker on the host of `client`, and a new process unless the last one still serves.
    fn start(&mut self, client: usize) {
        let tick = self.stage.setup.grace / 10;
        let Process { redlock, life } = &self.stage.processes[client];
        if life.is_dead() || redlock.client.table.is_shut_down() {
            self.stage.sim.with(|world| {
                chaos::resume(world, client);
                world.lives[client] = Life::default();
            });
            self.stage.processes[client] = self.stage.start(client);
        }
        std::mem::take(&mut self.rests[client]).store(true, Ordering::Relaxed);
        let (Process { redlock, life }, sim) =
            (self.stage.processes[client].clone(), self.stage.sim.clone());
        let (rests, mut rng, resource, holds) = (
            self.rests[client].clone(),
            self.stage.rng.fork(),
            self.resource,
            self.holds,
        );
        let work = async move {
            while !rests.load(Ordering::Relaxed) && !redlock.client.table.is_shut_down() {
                let ttl = rng.pick(&[4 * tick, 10 * tick, 10 * tick]);
                let permits = (resource == SEMAPHORES).then_some((2, 3));
                let shared = permits.is_some() || rng.is(15);
                let call = Call {
                    shared,
                    permits,
                    ..Call::new(client, resource, Kind::Lock, ttl)
                };
                let call = sim.with(|world| world.call(call));
                let (name, ttl) = (format!("r{resource}"), Duration::from_millis(ttl));
                let request = match permits {
                    Some((weight, limit)) => {
                        redlock.semaphore(name, limit).acquire_many(weight, ttl)
                    }
                    None if shared => redlock.lock(name, ttl).shared(),
                    None => redlock.lock(name, ttl),
                };
                sim.note(What::Asks(call));
                tokio::select! {
                    biased;
                    Ok(guard) = request.wait_forever() => work(&sim, call, &guard, rng.between(holds / 4, holds), &rests).await,
                    () = until(|| rests.load(Ordering::Relaxed) || redlock.client.table.is_shut_down()) => {}
                }
            }
        };
        self.workers
            .push(tokio::spawn(life.gate(Part::Callers, Box::pin(work))));
    }
}

/// Holds a lease for `lasts`, or until told to rest. The history counts the lease as valid until
/// the latest end that the guard has reported.
async fn work(sim: &Sim, call: u16, guard: &LockGuard, lasts: Ms, rests: &AtomicBool) {
    let end = sim.now() + lasts;
    let is_valid = || {
        let valid = sim.now() + guard.remaining().as_millis() as Ms;
        sim.with(|world| {
            if valid > world.history.call(call).valid.max(world.now()) {
                world.call_mut(call).valid = valid;
                world.at(valid - 1, move |world| {
                    if world.history.call(call).valid == valid {
                        world.note(What::Over(call));
                    }
                });
            }
            valid > world.now()
        })
    };
    if is_valid() {
        sim.note(What::Had(call, guard.fencing_token()));
        until(|| !is_valid() || sim.now() >= end || rests.load(Ordering::Relaxed)).await;
    }
    if guard.is_held() {
        sim.note(What::Releases(call));
    }
}

async fn until(is_over: impl Fn() -> bool) {
    while !is_over() {
        sleep(Duration::from_millis(MOMENT)).await;
    }
}

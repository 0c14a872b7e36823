//! Failovers: the real client on one replicated deployment of each topology, or on a lone server
//! that restarts.
//!
//! A run is a `storm` of failovers and other faults under the usual workload, takes one `queue` of
//! waiters through one failover, has others attempt a `takeover` from a holder that stays behind,
//! has clients come and go as in a `deploy`, runs a scheduled job at `ticks`, takes a queue through
//! an `outage` without a failover, measures the `pauses` of busy queues, or plays a `plot`.
//! `SCENARIO` chooses one. The validators judge what the callers see, and [`invariant`] watches the
//! servers. All faults stay within the assumptions.

mod directed;
mod events;
mod invariant;
mod pauses;
mod plots;
mod ticks;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::{
    events::{
        BLIND, CRASH, CUT, DNS, Group, HANG, LOSS, OTHER_RESTARTS, PLANNED, PLOTTED,
        PRIMARY_RESTARTS, RESET, RESTART, SLOT_MOVE, SPLIT, STALL, STRANDED, SYNC, Truth, blind,
        cut, disturb, stall,
    },
    invariant::{BACKED, Clients},
};
use super::{
    chaos,
    count::{self, count},
    history::{Call, History, Kind, Ms, Settings, What},
    life::{Life, Part},
    promises,
    rng::SeededRng,
    routes,
    run::{self, Outcome, Process},
    server::SEMAPHORES,
    work::Worker,
    world::{Sim, World},
};
use crate::{
    Builder, FifoRedlock, LockGuard, Recovery,
    node::failover::timing::TermTiming,
    proto::timing::as_millis,
    testing::{
        Topology,
        deployment::{Deployment, ENDPOINT},
        network::{Network, NetworkState},
        server::{SERVICE, ServerMode, host_name},
    },
};

/// What must occur in a sweep.
pub(super) const EXPECTED: &[&str] = &[
    CRASH,
    SPLIT,
    PLANNED,
    PLOTTED,
    SLOT_MOVE,
    STRANDED,
    RESTART,
    PRIMARY_RESTARTS,
    OTHER_RESTARTS,
    HANG,
    LOSS,
    CHURN,
    DEPLOY,
    STALL,
    CUT,
    BLIND,
    DNS,
    RESET,
    "failback",
    "a proxy moves a connection",
    ticks::RAN,
    pauses::REPLICA_REMOVED,
    pauses::REPLICA_ADDED,
    pauses::REPLICA_RESTARTS,
    pauses::REPLICAS_LOST,
    pauses::BLIP,
    pauses::RECONNECT,
    pauses::FRESH_SENTINEL,
    pauses::NO_CLIENT,
    OUTAGE,
    "order checked",
    "pause checked",
    "a term has opened early",
];

/// The promises that are judged. `order` is F1, F5 and F7 for a queue; `pause` is that locks resume
/// within seconds if all clients are alive, and that a planned failover costs no lease.
const PROMISES: &[&str] = &[
    "S1",
    "S2",
    "S2 in sequence",
    "S3",
    "S6",
    "S7",
    "S8",
    "S10",
    "L1",
    "L9",
    "L10",
    "order",
    "pause",
    BACKED,
];

/// The name that leads to each of the sentinels in turn.
const SENTINELS: &str = "sentinels";

const CHURN: &str = "a client ends, and another one starts";

const DEPLOY: &str = "a client shuts down during a failover";

const OUTAGE: &str = "all clients lose their connections";

const CLIENTS: usize = 3;

/// Longer than all that is left to do once the faults have ended.
const SETTLED: Duration = Duration::from_secs(180);

/// Runs `seed` from beginning to end.
pub(super) fn run(seed: u64) -> Outcome {
    let history = run::in_virtual_time(seed, play(SeededRng::new(seed)));
    let violations = promises::violations(&history).filter(|it| PROMISES.contains(&it.promise));
    Outcome {
        violations: violations.collect(),
        history,
        counts: count::take(),
        beyond: None,
    }
}

/// What is fixed for a run.
#[derive(Clone, Copy, Debug)]
struct Setup {
    /// `None` for a lone server.
    topology: Option<Topology>,
    /// How many such deployments the clients use as their nodes. Several must all have addresses.
    nodes: usize,
    replicas: usize,
    /// How many sentinels there are, if the topology has any, and whether the clients know them by
    /// one name.
    sentinels: usize,
    has_one_name: bool,
    partitions: usize,
    grace: Ms,
    /// `address_lag`.
    lag: Ms,
    /// `wait_after_cold_start`, unless it is left at its default.
    cold: Option<bool>,
    /// How far the servers' clocks are apart at most.
    apart: Ms,
    /// The longest that a message takes.
    delay: Ms,
    proxy: Option<Proxy>,
    /// Whether the first term has lasted long enough for a successor to open early.
    is_mature: bool,
}

impl Setup {
    /// The durations that the clients derive from their settings.
    fn timing(self) -> TermTiming {
        let mut settings = crate::settings::Settings::default();
        settings.timing.restart_grace = Duration::from_millis(self.grace);
        settings.address_lag = Duration::from_millis(self.lag);
        match self.topology {
            None | Some(Topology::Address) => {
                TermTiming::new(&settings, settings.address_lag, false)
            }
            Some(Topology::Sentinel) => TermTiming::new(&settings, Duration::ZERO, true),
            Some(Topology::Cluster) => TermTiming::new(&settings, settings.address_lag, true),
        }
    }

    /// For how long a former primary must be a replica: until its replies have stopped counting.
    /// A look-up of an address finds a replica out at once, whereas shards may go on naming it.
    fn demotion(self) -> Ms {
        let timing = self.timing();
        match self.topology {
            None | Some(Topology::Address) => as_millis(timing.primary_lease),
            Some(_) => as_millis(timing.delay),
        }
    }

    /// Adds the sentinels beyond the usual three, and returns the URL that the manual advises.
    fn sentinel_url(self, state: &mut NetworkState, deployment: &Deployment) -> String {
        for _ in 3..self.sentinels {
            state.fleet.add(ServerMode::Sentinel);
        }
        deployment.announce(state);

        let servers = state.fleet.servers.len();
        let sentinels = servers - self.sentinels..servers;
        if !self.has_one_name {
            let hosts = Vec::from_iter(sentinels.map(host_name)).join(",");
            return format!("redis+sentinel://{hosts}/{SERVICE}");
        }

        state.hosts[0]
            .names
            .insert(SENTINELS.to_owned(), sentinels.collect());
        match self.sentinels {
            3 => format!("redis+sentinel://{SENTINELS}/{SERVICE}"),
            count => format!("redis+sentinel://{SENTINELS}/{SERVICE}?sentinel_count={count}"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proxy {
    /// A primary sees all its replicas at one address.
    Mesh,
    /// Connections stay open while the address moves.
    Switch,
}

struct Stage {
    sim: Sim,
    rng: SeededRng,
    setup: Setup,
    /// The first node, and the others.
    group: Group,
    others: Vec<Group>,
    processes: Vec<Process>,
    clients: Clients,
    agenda: JoinHandle<()>,
}

async fn play(mut rng: SeededRng) -> History {
    let drawn = rng.pick(&[
        "storm", "queue", "queue", "takeover", "deploy", "ticks", "outage", "takeover", "pauses",
        "pauses", "plot", "plot", "plot", "plot", "plot",
    ]);
    let scenario = std::env::var("SCENARIO").unwrap_or(drawn.to_owned());
    let topologies = [
        Topology::Address,
        Topology::Address,
        Topology::Sentinel,
        Topology::Cluster,
    ];
    let (is_takeover, is_storm) = (scenario == "takeover", scenario == "storm");
    let topology = Some(rng.pick(&topologies))
        .filter(|_| matches!(&*scenario, "queue" | "deploy" | "ticks" | "pauses") || rng.is(85));
    let proxies = match topology {
        Some(Topology::Address) => [Some(Proxy::Mesh), Some(Proxy::Switch), None, None],
        Some(Topology::Sentinel) if is_takeover => [Some(Proxy::Mesh), None, None, None],
        _ => [None; 4],
    };
    let grace = rng.pick(&[3000, 6000, 12_000, 30_000, 30_000]);
    let setup = Setup {
        topology,
        nodes: if (is_storm || scenario == "ticks")
            && topology == Some(Topology::Address)
            && rng.is(30)
        {
            3
        } else {
            1
        },
        replicas: rng.pick(&[1, 2, 2]),
        sentinels: rng.pick(&[3, 3, 5]),
        has_one_name: rng.is(50),
        partitions: if scenario == "queue" {
            1
        } else {
            rng.pick(&[1, 1, 4])
        },
        grace,
        lag: rng.pick(&[500, 5000, 5000]),
        cold: rng.pick(&[None, None, None, Some(true)]),
        apart: rng.pick(&[0, 0, 40, 500, grace / 2]),
        delay: rng.pick(&[1, 2, 5]),
        proxy: rng.pick(&proxies),
        is_mature: rng.is(85),
    };
    let setup = match &*scenario {
        "plot" => plots::setup(&mut rng),
        "ticks" => Setup {
            is_mature: true,
            proxy: None,
            ..setup
        },
        "deploy" | "pauses" => Setup {
            grace: 30_000,
            lag: 5000,
            apart: 0,
            proxy: None,
            is_mature: true,
            ..setup
        },
        _ => setup,
    };
    let mut stage = Stage::new(setup, rng).await;
    stage
        .sim
        .note(What::Plays(format!("{scenario}, {setup:?}")));
    let tasks = match &*scenario {
        "storm" => stage.storm().await,
        "queue" => stage.queue().await,
        "deploy" => stage.deploy().await,
        "ticks" => ticks::play(&mut stage).await,
        "outage" => stage.outage().await,
        "pauses" => pauses::play(&mut stage).await,
        "plot" => plots::play(&mut stage).await,
        _ => stage.takeover().await,
    };
    stage.settle(tasks).await
}

impl Stage {
    /// Starts the servers and the clients, and waits until the replicas may be promoted.
    async fn new(setup: Setup, mut rng: SeededRng) -> Self {
        let Setup {
            topology,
            grace,
            delay,
            ..
        } = setup;
        let (network, settings) = (
            Network::new(),
            Settings {
                grace,
                delay,
                ..Settings::default()
            },
        );
        let sim = Sim::new(&network, rng.fork(), settings.clone(), Vec::new());
        let replicas = topology.map_or(0, |_| setup.replicas);
        let keeps_connections = setup.proxy == Some(Proxy::Switch);
        let mut groups = (0..setup.nodes).rev().map(|node| {
            let state = &mut *network.state();
            let mut deployment =
                Deployment::start(state, topology.unwrap_or(Topology::Address), replicas);
            let endpoint = if node == 0 {
                ENDPOINT.to_owned()
            } else {
                format!("node-{node}")
            };
            deployment.url = deployment.url.replace(ENDPOINT, &endpoint);
            state.hosts[0]
                .names
                .insert(endpoint.clone(), [deployment.shards[0].primary].into());
            if topology == Some(Topology::Sentinel) {
                deployment.url = setup.sentinel_url(state, &deployment);
            }
            let truth = Truth::of(deployment);
            Group {
                topology,
                endpoint,
                keeps_connections,
                demotion: setup.demotion(),
                truth,
            }
        });
        let others = groups.by_ref().take(setup.nodes - 1).collect();
        let group = groups.next().unwrap();
        if setup.proxy == Some(Proxy::Mesh) {
            *network.tap.lock().unwrap() = Some(Box::new(events::mesh));
        }
        sim.with(|world| {
            world.lives.resize_with(CLIENTS, Life::default);
            world.history.own = vec![settings; CLIENTS];
            let drifts = rng.is(50);
            network.change(|state| {
                for server in 0..state.fleet.servers.len() {
                    // At this rate, the clocks take longer than any run to drift that far apart,
                    // and their speeds differ by less than 1 %.
                    let (it, apart) = (
                        &mut state.fleet.servers[server],
                        rng.below(setup.apart + 1) as i64,
                    );
                    (it.step, it.drift) = if drifts {
                        (0, (apart * 3 / 2).min(9000))
                    } else {
                        (1000 * apart, 0)
                    };
                    state.fleet.servers[server].replication.lag = rng.millis(100);
                    *state.link(0, server) = routes::link((1, delay));
                }
                state.hosts = vec![state.hosts[0].clone(); CLIENTS];
            });
            // A lone replica may even lack the term record.
            if replicas == 1 && topology != Some(Topology::Cluster) && rng.is(20) {
                stall(world, 1, 10_000);
            }
        });
        let (clients, agenda) = (Clients::default(), tokio::spawn(sim.clone().run()));
        tokio::spawn(clients.clone().watch(sim.clone()));
        let mut stage = Self {
            sim,
            rng,
            setup,
            group,
            others,
            processes: Vec::new(),
            clients,
            agenda,
        };
        stage.processes = (0..CLIENTS).map(|client| stage.start(client)).collect();
        sleep(Duration::from_millis(SYNC)).await;
        if setup.is_mature {
            stage.mature().await;
        }
        stage
    }

    /// Waits until the term has lasted for longer than a member's entry, and no lone client can be
    /// left.
    async fn mature(&self) {
        sleep(self.setup.timing().lone_votes + Duration::from_secs(4)).await;
    }

    /// An upper bound on the takeover delay.
    fn takeover_delay(&self) -> Ms {
        as_millis(self.setup.timing().delay) + 1000
    }

    fn network(&self) -> Network {
        self.sim.with(|world| world.network.clone())
    }

    /// Starts a process on the host of `client`.
    fn start(&self, client: usize) -> Process {
        let process = run::start_client(&self.sim, client, self.builder(&self.urls()));
        self.clients.add(&process);
        process
    }

    /// Kills the process on the host of `client`, or shuts it down, and starts another one.
    fn replace(&mut self, client: usize) {
        let (Process { redlock, life }, limit) =
            (self.processes[client].clone(), self.rng.millis(8000));
        let is_killed = self.rng.is(40);
        self.sim.with(|world| {
            world.fault(CHURN, format!("client {client}, killed: {is_killed}"));
            chaos::resume(world, client);
            if is_killed {
                chaos::die(world, client, String::new());
                world.lives[client] = Life::default();
            }
        });
        let shutdown = async move { drop(redlock.shutdown(limit).await) };
        tokio::spawn(life.gate(Part::Callers, Box::pin(shutdown)));
        self.processes[client] = self.start(client);
    }

    fn urls(&self) -> Vec<String> {
        let groups = [&self.group].into_iter().chain(&self.others);
        groups
            .map(|group| group.truth.lock().unwrap().deployment.url.clone())
            .collect()
    }

    fn builder(&self, urls: &[String]) -> Builder {
        (self
            .setup
            .cold
            .into_iter()
            .fold(FifoRedlock::builder(), Builder::wait_after_cold_start))
        .nodes(urls)
        .partitions(self.setup.partitions)
        .restart_grace(Duration::from_millis(self.setup.grace))
        .address_lag(Duration::from_millis(self.setup.lag))
    }

    /// One of the kinds of failover that the topology has.
    fn kind(&mut self) -> &'static str {
        match self.setup.topology {
            None => RESTART,
            Some(Topology::Cluster) if self.rng.is(20) => SLOT_MOVE,
            Some(_) => self.rng.pick(&[CRASH, SPLIT, SPLIT, PLANNED, PLANNED]),
        }
    }

    fn fail_over(&mut self, kind: &'static str, lags: &[Ms]) {
        self.sim.with(|world| {
            let shard = self.group.busy_shard(world);
            self.group.fail_over(world, kind, shard, lags);
        });
    }

    /// Keeps the writes of the next `lasts` milliseconds from the replicas.
    fn stall_replicas(&self, lasts: Ms) {
        let members = self.group.truth.lock().unwrap().deployment.members.concat();
        self.sim
            .with(|world| members.iter().for_each(|it| stall(world, *it, lasts)));
    }

    /// Has a holder stay with the old primary, or be cut off from all servers, while the other
    /// clients want its lock.
    async fn takeover(&mut self) -> Vec<JoinHandle<()>> {
        let (resource, ttl) = (self.rng.below(8) as usize, self.rng.pick(&[3000, 12_000]));
        if self.rng.is(50) {
            self.stall_replicas(5000);
        }
        let holder = self.contend(0, resource, ttl, 90_000);
        sleep(Duration::from_millis(self.rng.between(1500, 4000))).await;
        assert!(self.is_held());
        let mut tasks = vec![holder];
        if self.setup.topology == Some(Topology::Sentinel) && self.rng.is(50) {
            self.sim.with(|world| self.group.strand(world, 0, 60_000));
        } else {
            self.leave_behind(0);
        }
        for client in 1..CLIENTS {
            sleep(self.rng.millis(2500)).await;
            if self.rng.is(50) {
                self.processes[client] = self.start(client);
            }
            tasks.push(self.contend(client, resource, ttl, 300));
        }
        tasks
    }

    /// Fails over, while a client learns of that as late as it may, or cannot follow at all.
    fn leave_behind(&mut self, client: usize) {
        let kind = self.kind();
        let mut lags = self.lags();
        lags[client] = self.setup.lag;
        self.fail_over(kind, &lags);

        self.sim.with(|world| match self.rng.below(3) {
            0 => blind(world, client, 60_000),
            1 => events::isolate(world, client, 20_000),
            _ => {}
        });
    }

    /// Starts a task that waits for a lock, and holds it for `holds` or until it is lost.
    fn contend(&self, client: usize, resource: usize, ttl: Ms, holds: Ms) -> JoinHandle<()> {
        let (Process { redlock, life }, sim) = (&self.processes[client], self.sim.clone());
        let call = sim.with(|world| world.call(Call::new(client, resource, Kind::Lock, ttl)));
        let lock = redlock
            .lock(format!("r{resource}"), Duration::from_millis(ttl))
            .wait_forever();
        let task = async move {
            sim.note(What::Asks(call));
            match lock.await {
                Ok(guard) => hold(&sim, call, guard, holds).await,
                Err(error) => sim.note(What::Failed(call, error.to_string())),
            }
        };
        tokio::spawn(life.gate(Part::Callers, Box::pin(task)))
    }

    /// Whether the latest call has got its lock. Without a holder, a scenario would prove nothing.
    fn is_held(&self) -> bool {
        self.sim
            .with(|world| world.history.calls.last().unwrap().had.is_some())
    }

    /// Has failovers, restarts and other faults befall clients that come and go, and use every kind
    /// of lock.
    async fn storm(&mut self) -> Vec<JoinHandle<()>> {
        let end = self.sim.now() + 60_000;
        let mut tasks = Vec::from_iter((0..CLIENTS).map(|client| self.work(client, end)));
        let [failovers, restarts, churn] =
            [[10, 20, 50], [0, 5, 20], [0, 10, 30]].map(|it| self.rng.pick(&it));
        while self.sim.now() < end {
            sleep(self.rng.millis(3000)).await;
            let (kind, lags, node) = (
                self.kind(),
                self.lags(),
                self.rng.below(self.setup.nodes as u64),
            );
            let group = self
                .others
                .get(node as usize)
                .unwrap_or(&self.group)
                .clone();
            if self.rng.is(churn) {
                let client = self.rng.below(CLIENTS as u64) as usize;
                self.replace(client);
                tasks.push(self.work(client, end));
            }
            self.sim.with(|world| match () {
                () if world.rng.is(failovers) => {
                    let shard = group.busy_shard(world);
                    group.fail_over(world, kind, shard, &lags);
                }
                () if kind != RESTART && world.rng.is(restarts) => group.restart_any(world, &lags),
                () => disturb(world),
            });
        }
        tasks
    }

    /// Lets a client contend for every kind of lock until `end`. It also keeps a lock of its own,
    /// so that there is always a valid vote to lose.
    fn work(&mut self, client: usize, end: Ms) -> JoinHandle<()> {
        let (Process { redlock, life }, ttls) =
            (self.processes[client].clone(), [400, 2500, 5000, 10_000]);
        let worker =
            Worker::of_every_kind(&self.sim, client, &redlock, self.rng.fork(), &ttls, end);
        let own = keep_own_lock(redlock, client, self.rng.fork());
        let task = async move {
            tokio::select! {
                biased;
                () = worker.run() => {}
                () = own => {}
            }
        };
        tokio::spawn(life.gate(Part::Callers, Box::pin(task)))
    }

    /// Takes a holder and its waiters through one failover, during which a new process joins the
    /// queue.
    async fn queue(&mut self) -> Vec<JoinHandle<()>> {
        // The holder moves on with a short lease, whose key then expires among the waiters on the
        // old primary.
        let is_parted = self.rng.is(15);
        let (kind, lags, ttl) = if is_parted {
            (SPLIT, vec![0, self.setup.lag, self.setup.lag], 3000)
        } else {
            let lags = if self.rng.is(60) {
                vec![0; CLIENTS]
            } else {
                self.lags()
            };
            (self.kind(), lags, self.rng.pick(&[3000, 4000, 12_000]))
        };
        let is_prompt = lags == [0; CLIENTS];
        let resource = self.rng.pick(&[0, 0, 0, SEMAPHORES]);
        let holds = self.rng.pick(&[1200, 8000, 30_000, 30_000]);
        if !is_parted && self.rng.is(50) {
            // The successor will know nothing of the queue.
            self.stall_replicas(1000);
        }
        let mut waiters = vec![self.enqueue(0, resource, ttl, holds).await];
        for client in [1, 2, 1] {
            let holds = self.rng.pick(&[300, 15_000]);
            waiters.push(self.enqueue(client, resource, ttl, holds).await);
        }
        sleep(Duration::from_millis(self.rng.between(200, 800))).await;
        self.fail_over(kind, &lags);
        let is_left_behind = !is_parted && self.rng.is(50);
        if is_left_behind {
            self.sim.with(|world| blind(world, 0, 30_000));
        }
        let is_smooth = self.setup.is_mature
            && self.setup.grace
                >= self.setup.lag + as_millis(self.setup.timing().primary_lease) + 9700
            && kind != RESTART
            && is_prompt
            && !is_left_behind
            && self.setup.apart <= 500;
        if is_smooth {
            count("pause checked");
            // A client notices a silent primary only at its next look-up.
            let within = if kind == PLANNED { 2 } else { 4 };
            self.expect_lock("pause", 0, Duration::from_secs(within))
                .await;
        }
        self.processes[2] = self.start(2);
        waiters.push(self.enqueue(2, resource, ttl, 300).await);
        let (calls, tasks): (Vec<u16>, Vec<_>) = waiters.into_iter().unzip();
        // A waiter lets others pass if it has left a primary that still grants, or has not reached
        // one that does (F2).
        let is_orderly = kind == CRASH || is_prompt && (kind == PLANNED || holds >= 8000);
        let sim = self.sim.clone();
        vec![tokio::spawn(async move {
            join_all(tasks).await.into_iter().for_each(Result::unwrap);
            sim.with(|world| {
                if is_orderly {
                    check_order(world, &calls);
                }
                if is_smooth && kind == PLANNED {
                    check_kept(world, calls[0]);
                }
            });
        })]
    }

    /// Takes a holder and its waiters through an outage that all clients share. The holder releases
    /// meanwhile, and the outage may outlast the places.
    async fn outage(&mut self) -> Vec<JoinHandle<()>> {
        let (resource, lasts) = (
            self.rng.pick(&[0, 0, SEMAPHORES]),
            self.rng.pick(&[0, 1000, 7000]),
        );
        let mut waiters = vec![self.enqueue(0, resource, 12_000, 500).await];
        for client in [2, 1, 0, 2, 1] {
            waiters.push(self.enqueue(client, resource, 12_000, 100).await);
        }
        self.sim.with(|world| {
            world.fault(OUTAGE, format!("{lasts} ms"));
            for client in 0..CLIENTS {
                // A client that is back at its first attempt may pass the others (F2).
                let back = lasts + world.rng.between(50, 800);
                events::disconnect(world, client, back);
            }
        });
        let ((calls, tasks), sim): ((Vec<u16>, Vec<_>), _) =
            (waiters.into_iter().unzip(), self.sim.clone());
        vec![tokio::spawn(async move {
            join_all(tasks).await.into_iter().for_each(Result::unwrap);
            sim.with(|world| check_order(world, &calls));
        })]
    }

    /// Has clients start and shut down at any moment of a failover. All of them are given time, so
    /// locks must resume as soon as the clients can reach the new primary.
    async fn deploy(&mut self) -> Vec<JoinHandle<()>> {
        let (kind, lag) = (
            self.rng.pick(&[CRASH, SPLIT, PLANNED]),
            self.rng.below(2000),
        );
        let is_address = self.setup.topology == Some(Topology::Address);
        let lag = if is_address { lag * 5 / 2 } else { lag };
        self.expect_lock("pause", 0, Duration::from_secs(1)).await;
        self.sim.with(|world| {
            let shard = self.group.busy_shard(world);
            self.group
                .promote(world, kind, shard, &[lag; CLIENTS], false);
        });
        let mut tasks = Vec::new();
        for _ in 0..4 {
            sleep(self.rng.millis(lag / 4 + 1)).await;
            let client = 1 + self.rng.below(2) as usize;
            let next = self.start(client);
            let Process { redlock, life } = std::mem::replace(&mut self.processes[client], next);
            self.sim
                .with(|world| world.fault(DEPLOY, format!("client {client}")));
            let shutdown = async move { redlock.shutdown(Duration::from_secs(25)).await.unwrap() };
            tasks.push(tokio::spawn(life.gate(Part::Callers, Box::pin(shutdown))));
        }
        sleep(Duration::from_millis(lag)).await;
        count("pause checked");
        self.expect_lock("pause", 0, Duration::from_secs(3)).await;
        tasks
    }

    /// Gets a ticket. Returns its call, and the task that waits for the lease and holds it for
    /// `holds`.
    async fn enqueue(
        &mut self,
        client: usize,
        resource: usize,
        ttl: Ms,
        holds: Ms,
    ) -> (u16, JoinHandle<()>) {
        let (Process { redlock, life }, sim) = (&self.processes[client], self.sim.clone());
        let (name, duration) = (format!("r{resource}"), Duration::from_millis(ttl));
        let permits = (resource == SEMAPHORES).then_some((2, 3));
        let shared = permits.is_some() || self.rng.is(15);
        let call = Call {
            shared,
            permits,
            ..Call::new(client, resource, Kind::Enqueue, ttl)
        };
        let call = sim.with(|world| world.call(call));
        sim.note(What::Asks(call));
        let ticket = match permits {
            Some((weight, limit)) => {
                redlock
                    .semaphore(name, limit)
                    .acquire_many(weight, duration)
                    .wait_forever()
                    .enqueue()
                    .await
            }
            None if shared => {
                redlock
                    .lock(name, duration)
                    .shared()
                    .wait_forever()
                    .enqueue()
                    .await
            }
            None => redlock.lock(name, duration).wait_forever().enqueue().await,
        };
        let mut ticket = ticket.expect("a request that waits through the failover");
        sim.note(What::Recorded(call));
        let task = async move {
            let guard = ticket
                .acquire()
                .await
                .expect("a ticket that outlasts the failover");
            hold(&sim, call, guard, holds).await;
        };
        (call, tokio::spawn(life.gate(Part::Callers, Box::pin(task))))
    }

    /// How late each client's address moves. The extremes are the hardest cases.
    fn lags(&mut self) -> Vec<Ms> {
        let lag = |_| {
            let any = self.rng.below(self.setup.lag);
            self.rng.pick(&[0, 0, any, self.setup.lag, self.setup.lag])
        };
        (0..CLIENTS).map(lag).collect()
    }

    /// Expects all requests to end, and every client to work afterwards.
    async fn settle(self, tasks: Vec<JoinHandle<()>>) -> History {
        match timeout(SETTLED, join_all(tasks)).await {
            Ok(ends) => ends.into_iter().for_each(Result::unwrap),
            Err(_) => self
                .sim
                .with(|world| world.broken("L1", &[], "a request still waits".into())),
        }
        for client in 0..self.processes.len() {
            self.expect_lock("L1", client, SETTLED).await;
        }
        let recovery = self.processes[0].redlock.health().nodes()[0]
            .recovery()
            .cloned();
        if recovery == Some(Recovery::Early) {
            count("a term has opened early");
        }
        self.agenda.abort();
        assert!(
            self.agenda.await.is_err_and(|end| end.is_cancelled()),
            "the agenda has panicked"
        );
        self.sim.with(|world| std::mem::take(&mut world.history))
    }

    /// Notes `promise` as broken unless the client gets a free lock `within` that time.
    async fn expect_lock(&self, promise: &'static str, client: usize, within: Duration) {
        let lock = self.processes[client]
            .redlock
            .lock("free", Duration::from_secs(3));
        if let Err(error) = lock.wait_forever().wait_timeout(within).await {
            self.sim
                .with(|world| world.broken(promise, &[], format!("client {client}: {error}")));
        }
    }
}

/// Holds a lock that no other host wants, and takes it again whenever it is lost. Returns when the
/// client is shut down.
async fn keep_own_lock(redlock: FifoRedlock, client: usize, mut rng: SeededRng) {
    while !redlock.client.table.is_shut_down() {
        let request = redlock.lock(
            format!("own{client}"),
            Duration::from_secs(rng.pick(&[10, 30])),
        );
        let request = request.min_hold(Duration::from_secs(rng.pick(&[0, 0, 0, 20])));
        let Ok(mut ticket) = request.wait_forever().enqueue().await else {
            return;
        };
        // A ticket that has been granted renews its vote in another way than a guard does.
        sleep(rng.millis(4000)).await;
        let Ok(guard) = ticket.acquire().await else {
            return;
        };
        guard.lost().await;
    }
}

/// Keeps a guard for `holds`, or until it is lost.
pub(super) async fn hold(sim: &Sim, call: u16, guard: LockGuard, holds: Ms) {
    let guard = Arc::new(guard);
    sim.follow(call, &guard);
    let _ = timeout(Duration::from_millis(holds), guard.lost()).await;
    sim.look_at_guards();
    sim.note(What::Releases(call));
}

/// Notes any two calls of a queue that exclude each other and were served out of order.
fn check_order(world: &mut World, waiters: &[u16]) {
    count("order checked");
    for (place, first) in waiters.iter().enumerate() {
        for later in &waiters[place + 1..] {
            let [one, other] = [first, later].map(|call| world.history.call(*call));
            let are_readers = one.shared && other.shared && one.permits.is_none();
            if !are_readers && other.had < one.had {
                world.broken(
                    "order",
                    &[*first, *later],
                    format!("call {later} passed call {first}"),
                );
            }
        }
    }
}

/// Notes if a lease ended before its holder released it.
fn check_kept(world: &mut World, call: u16) {
    let mut ends = world
        .history
        .notes
        .iter()
        .filter_map(|note| match note.what {
            What::Over(it) if it == call => Some(false),
            What::Releases(it) if it == call => Some(true),
            _ => None,
        });
    if ends.next() != Some(true) {
        world.broken("pause", &[call], "the lease was lost".into());
    }
}

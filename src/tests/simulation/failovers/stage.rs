//! The servers and the clients of a run: how they start, and how the run ends.

use std::time::Duration;

use futures::future::join_all;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    faults,
    group::{Failover, Group, SYNC, Signs},
    invariant::Clients,
    presence,
    setup::{CLIENTS, Proxy, Setup},
};
use crate::{
    Builder, Recovery,
    proto::timing::Timing,
    testing::{
        Topology,
        network::{Network, NetworkState},
    },
    tests::simulation::{
        count::count,
        history::{History, Ms, Settings},
        life::Life,
        rng::SeededRng,
        routes,
        run::{self, Process},
        world::{Sim, World},
    },
};

pub(super) const OPENED_EARLY: &str = "a term has opened early";

/// Longer than all that is left to do once the faults have ended.
pub(super) const SETTLED: Duration = Duration::from_secs(180);

/// A time limit for `shutdown` that lets a client follow a failover before it leaves.
pub(super) const PATIENT_SHUTDOWN: Duration = Duration::from_secs(25);

/// Everything that a scenario acts on.
pub(super) struct Stage {
    pub(super) sim: Sim,
    pub(super) network: Network,
    /// The scenario's own random numbers. The faults draw from the world's.
    pub(super) rng: SeededRng,
    pub(super) setup: Setup,
    /// The clients' first node. Most runs have no other.
    pub(super) group: Group,
    pub(super) other_groups: Vec<Group>,
    /// The latest process on each host.
    pub(super) processes: Vec<Process>,
    /// All processes whose votes the invariant checks.
    watched: Clients,
    /// The task that carries out the world's agenda.
    agenda: JoinHandle<()>,
}

impl Stage {
    /// Starts the servers and the clients, and waits until the replicas may be promoted.
    pub(super) async fn new(setup: Setup, mut rng: SeededRng) -> Self {
        let network = Network::new();
        let settings = Settings {
            grace: setup.grace,
            delay: setup.delay,
            skew: setup.apart,
            ..Settings::default()
        };
        let sim = Sim::new(&network, rng.fork(), settings.clone(), Vec::new());

        // Each new deployment points `ENDPOINT` at itself, so the first node starts last.
        let other_groups = (1..setup.nodes)
            .rev()
            .map(|node| Group::start(&mut network.state(), setup, node))
            .collect();
        let group = Group::start(&mut network.state(), setup, 0);
        if setup.proxy == Some(Proxy::Mesh) {
            *network.tap.lock().unwrap() = Some(Box::new(faults::mesh));
        }

        sim.with(|world| {
            world.lives.resize_with(CLIENTS, Life::default);
            world.history.own = vec![settings; CLIENTS];
            network.change(|state| draw_clocks_and_links(state, setup, &mut rng));
            maybe_stall_only_replica(world, setup, &mut rng);
        });

        let agenda = tokio::spawn(sim.clone().run());
        let watched = Clients::default();
        tokio::spawn(watched.clone().watch(sim.clone()));
        tokio::spawn(presence::watch(watched.clone(), sim.clone()));

        let mut stage = Self {
            sim,
            network,
            rng,
            setup,
            group,
            other_groups,
            processes: Vec::new(),
            watched,
            agenda,
        };
        stage.processes = (0..CLIENTS).map(|client| stage.start(client)).collect();

        pass(SYNC).await;
        if setup.is_mature {
            stage.mature().await;
        }
        stage
    }

    /// Waits until the first term's record is complete, so that a successor can open early. Until
    /// then, a client that took the server for a lone one might still have votes.
    pub(super) async fn mature(&self) {
        let margin = Duration::from_secs(4);
        sleep(self.setup.timing().lone_votes + margin).await;
    }

    /// Starts a process on the host of `client`.
    pub(super) fn start(&self, client: usize) -> Process {
        let process = run::start_client(&self.sim, client, self.builder());
        self.watched.add(&process);
        process
    }

    /// Starts a process on the host of `client`, and drops the handle on the previous one.
    pub(super) fn replace(&mut self, client: usize) {
        self.processes[client] = self.start(client);
    }

    /// A builder for a client of all nodes.
    pub(super) fn builder(&self) -> Builder {
        let mut urls = vec![self.group.url()];
        urls.extend(self.other_groups.iter().map(Group::url));
        self.setup.builder(&urls)
    }

    pub(super) fn draw_client(&mut self) -> usize {
        self.rng.below(CLIENTS as u64) as usize
    }

    /// Draws one of the kinds of failover that the topology has.
    pub(super) fn draw_failover(&mut self) -> Failover {
        let Some(topology) = self.setup.topology else {
            return Failover::Restart;
        };
        if topology == Topology::Cluster && self.rng.is(20) {
            return Failover::SlotMove;
        }

        self.rng.pick(&[
            Failover::Crash,
            Failover::Split,
            Failover::Split,
            Failover::Planned,
            Failover::Planned,
        ])
    }

    /// Draws how late each client's address moves. The extremes are the hardest cases.
    pub(super) fn draw_lags(&mut self) -> [Ms; CLIENTS] {
        let longest = self.setup.lag;
        std::array::from_fn(|_| {
            let between = self.rng.below(longest);
            self.rng.pick(&[0, 0, between, longest, longest])
        })
    }

    /// Replaces the primary of a busy shard of the first node, perhaps silently.
    pub(super) fn fail_over(&self, kind: Failover, lags: &[Ms]) {
        self.sim.with(|world| {
            let shard = self.group.busy_shard(world);
            self.group.fail_over(world, kind, shard, lags);
        });
    }

    /// Promotes a replica of a busy shard so that the old primary stops listing it.
    ///
    /// A scenario needs this if clients shut down during the failover and locks must resume soon. A
    /// client that leaves a primary which still lists the promoted replica causes the full pause.
    pub(super) fn fail_over_visibly(&self, kind: Failover, lags: &[Ms]) {
        self.sim.with(|world| {
            let shard = self.group.busy_shard(world);
            self.group.promote(world, kind, shard, lags, Signs::Visible);
        });
    }

    /// Keeps the writes of the next `lasts` milliseconds from the replicas of the first node.
    pub(super) fn stall_replicas(&self, lasts: Ms) {
        self.sim.with(|world| {
            for member in self.group.all_members() {
                faults::stall(world, member, lasts);
            }
        });
    }

    /// Records a fault in the history, and counts it.
    pub(super) fn note_fault(&self, fault: &'static str, on: String) {
        self.sim.with(|world| world.fault(fault, on));
    }

    /// Reports `promise` as broken unless the client gets a free lock `within` that time.
    pub(super) async fn expect_lock(&self, promise: &'static str, client: usize, within: Duration) {
        let redlock = &self.processes[client].redlock;
        let request = redlock.lock("free", Duration::from_secs(3));

        // A short `wait_timeout` would skip the wait after an outage, and so hide a needless one.
        let what = match timeout(within, request.wait_forever()).await {
            Ok(Ok(_guard)) => return,
            Ok(Err(error)) => format!("client {client}: {error}"),
            Err(_) => format!("client {client} still waits, and is {}", redlock.health()),
        };
        self.sim.with(|world| world.broken(promise, &[], what));
    }

    /// Ends the run, and returns its history. All `tasks` must end, and every client must be able
    /// to take a lock afterwards (L1).
    pub(super) async fn settle(self, tasks: Vec<JoinHandle<()>>) -> History {
        if timeout(SETTLED, join(tasks)).await.is_err() {
            let what = "a request still waits".to_owned();
            self.sim.with(|world| world.broken("L1", &[], what));
        }
        for client in 0..self.processes.len() {
            self.expect_lock("L1", client, SETTLED).await;
        }

        // The sweep would also pass if every term took the full pause, so it counts the others.
        let health = self.processes[0].redlock.health();
        if health.nodes()[0].recovery() == Some(&Recovery::Early) {
            count(OPENED_EARLY);
        }

        stop(self.agenda, "the agenda").await;
        self.sim.with(|world| std::mem::take(&mut world.history))
    }
}

/// Gives each server a clock and a replication lag of its own, and each client a host.
fn draw_clocks_and_links(state: &mut NetworkState, setup: Setup, rng: &mut SeededRng) {
    let clocks_drift = rng.is(50);

    for index in 0..state.fleet.servers.len() {
        let server = &mut state.fleet.servers[index];
        let ahead = rng.below(setup.apart + 1) as i64;
        if clocks_drift {
            // At this rate, in millionths, a clock needs over ten minutes to get that far ahead.
            server.drift = (ahead * 3 / 2).min(fastest_drift());
        } else {
            server.step = 1000 * ahead;
        }
        server.replication.lag = rng.millis(100);
        server.is_redis_6 = setup.is_redis_6;

        *state.link(0, index) = routes::link((1, setup.delay));
    }

    state.hosts = vec![state.hosts[0].clone(); CLIENTS];
}

/// Nine tenths of the drift that the clients allow for, in millionths.
fn fastest_drift() -> i64 {
    let allowed = (Timing::default().clock_drift_factor * 1e6).round() as i64;
    allowed * 9 / 10
}

/// Sometimes stalls a primary's only replica from the start, so that it even lacks the term record.
fn maybe_stall_only_replica(world: &mut World, setup: Setup, rng: &mut SeededRng) {
    let has_one_shard = matches!(setup.topology, Some(Topology::Address | Topology::Sentinel));
    if has_one_shard && setup.replicas == 1 && rng.is(20) {
        // The replica starts right after its primary, which is server 0.
        faults::stall(world, 1, 10_000);
    }
}

/// Lets virtual time pass.
pub(super) async fn pass(millis: Ms) {
    sleep(Duration::from_millis(millis)).await;
}

/// Waits for all tasks, and panics if one of them has.
pub(super) async fn join(tasks: Vec<JoinHandle<()>>) {
    for end in join_all(tasks).await {
        end.unwrap();
    }
}

/// Aborts a task that never ends by itself, and panics if it has.
pub(super) async fn stop(task: JoinHandle<()>, name: &str) {
    task.abort();
    let was_running = task.await.is_err_and(|end| end.is_cancelled());
    assert!(was_running, "{name} has panicked");
}

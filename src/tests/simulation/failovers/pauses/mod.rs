//! Busy queues through harmless events and orderly failovers (L9, L10).
//!
//! All clients take the same few names in turn, with every kind of request. No client dies, and
//! nothing happens that causes the full pause. A [`Monitor`] checks that each queue keeps moving,
//! and that no term begins without a failover.

mod monitor;
mod queues;

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::future::join_all;
use tokio::{task::JoinHandle, time::sleep};

use self::{
    monitor::{LONGEST_STANDSTILL, Monitor},
    queues::{HOLD, Queue},
};
use super::{
    deploy, faults,
    group::{self, Failover, Group},
    setup::CLIENTS,
    stage::{PATIENT_SHUTDOWN, Stage, pass, stop},
    work::{is_shut_down, spawn_caller},
};
use crate::{
    proto::timing::as_millis,
    testing::server::ServerId,
    tests::simulation::{history::Ms, life::Life, run::Process, world::Sim},
};

pub(super) const REPLICA_REMOVED: &str = "harmless: a replica is removed";
pub(super) const REPLICA_ADDED: &str = "harmless: a replica is added";
pub(super) const REPLICA_RESTARTS: &str = "harmless: a replica restarts";
pub(super) const REPLICAS_LOST: &str = "the replicas lose their link before a failover";
pub(super) const BLIP: &str = "harmless: no client reaches the servers";
pub(super) const RECONNECT: &str = "harmless: one client reconnects";
pub(super) const FRESH_SENTINEL: &str = "harmless: a sentinel restarts afresh";
pub(super) const NO_CLIENT: &str = "harmless: no client is connected";

/// How many events a run has.
const EVENTS: usize = 3;

/// How long the queues are watched after an event. A stale place can get a vote some seconds later.
const AFTERMATH: Ms = 10_000;

/// How often the monitor checks the promises.
const CHECK_INTERVAL: Ms = 100;

/// Plays a few events, one after the other. No task is left afterwards.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let sim = stage.sim.clone();
    let group = stage.group.clone();
    let monitor = Arc::<Mutex<Monitor>>::default();
    let mut scene = Scene {
        stage,
        monitor: monitor.clone(),
        workers: Vec::new(),
    };

    for client in 0..CLIENTS {
        scene.start_workers(client);
    }
    let watcher = tokio::spawn(watch(sim, group, monitor));

    for _ in 0..EVENTS {
        pass(scene.stage.rng.between(1000, 3000)).await;
        scene.play_event().await;
        pass(AFTERMATH).await;
    }

    stop(watcher, "the monitor").await;
    for worker in scene.workers {
        worker.abort();
    }
    Vec::new()
}

/// Checks the promises until the task is aborted.
async fn watch(sim: Sim, group: Group, monitor: Arc<Mutex<Monitor>>) {
    loop {
        let primaries = group.primaries();
        sim.with(|world| {
            let mut monitor = monitor.lock().unwrap();
            monitor.check_queues(world, &primaries);
            monitor.check_terms(world, &primaries);
        });

        pass(CHECK_INTERVAL).await;
    }
}

/// The state of a run beyond its stage.
struct Scene<'a> {
    stage: &'a mut Stage,
    monitor: Arc<Mutex<Monitor>>,
    workers: Vec<JoinHandle<()>>,
}

impl Scene<'_> {
    /// Plays one random event. Two or three in ten are failovers.
    async fn play_event(&mut self) {
        let has_sentinels = self.stage.setup.has_sentinels();

        match self.stage.rng.below(10) {
            0 => self.remove_replica(),
            1 => self.add_replicas(),
            2 => self.restart_replica(),
            3 => self.blip().await,
            4 => self.reconnect().await,
            5 => self.do_without_clients().await,
            6 | 7 if has_sentinels => self.restart_sentinel(),
            6 => self.blip().await,
            _ => self.fail_over().await,
        }
    }

    /// Fails over while the replicas lack the latest writes, and so the latest releases (R16).
    async fn fail_over(&mut self) {
        // This is longer than a client waits for a replica that has left, but too short to cause
        // the full pause.
        let long_absence = as_millis(self.stage.setup.timing().unsettled) + 2000;

        let stall = self.stage.rng.pick(&[0, 500, 1500, long_absence]);
        self.stage.stall_replicas(stall + 1);

        if stall == long_absence {
            self.fail_over_to_a_lost_replica(stall).await;
        } else {
            pass(stall).await;
            self.fail_over_now().await;
        }
    }

    /// Fails over in any way. A client may shut down before the news has reached it.
    async fn fail_over_now(&mut self) {
        const LEAVER: usize = 2;

        let kind = self.stage.draw_failover();
        let lag = self.stage.rng.pick(&[0, 300, 2000]);
        let lags = [lag; CLIENTS];
        self.excuse(lag);

        let all_clients_stay = kind == Failover::SlotMove || self.stage.rng.is(60);
        if all_clients_stay {
            self.stage.fail_over(kind, &lags);
            return;
        }

        self.stage.fail_over_visibly(kind, &lags);
        self.stage
            .note_fault(deploy::SHUTDOWN, format!("client {LEAVER}"));
        sleep(self.stage.rng.millis(lag)).await;
        self.shut_down(LEAVER).await;
        self.start(LEAVER);
    }

    /// The primaries stop listing their stalled replicas, and one of those is promoted after
    /// `absence`.
    async fn fail_over_to_a_lost_replica(&mut self, absence: Ms) {
        self.stage.note_fault(REPLICAS_LOST, String::new());
        for server in &mut self.stage.network.state().fleet.servers {
            server.replication.replicas.clear();
        }
        pass(absence).await;

        self.excuse(0);
        self.stage.fail_over(Failover::Crash, &[0; CLIENTS]);

        // The replicas that were not promoted attach again.
        let group = &self.stage.group;
        self.stage.network.change(|state| {
            for primary in group.primaries() {
                group.truth().deployment.resync(state, primary);
            }
        });
    }

    fn remove_replica(&mut self) {
        let Some(replica) = self.draw_replica() else {
            return;
        };

        self.stage
            .note_fault(REPLICA_REMOVED, format!("server {replica}"));
        self.stage.network.change(|state| state.stop(replica));
    }

    /// Starts all replicas that are down, halfway through the aftermath. If none is down, this
    /// removes one first.
    fn add_replicas(&mut self) {
        let members = self.stage.group.all_members();
        let network = &self.stage.network;
        let all_run = members
            .iter()
            .all(|member| network.state().fleet.is_running(*member));
        if all_run {
            self.remove_replica();
        }

        let group = self.stage.group.clone();
        self.stage.sim.with(|world| {
            world.after(AFTERMATH / 2, move |world| {
                world.fault(REPLICA_ADDED, String::new());
                for member in members {
                    group.follow_primary(world, member);
                }
            });
        });
    }

    fn restart_replica(&mut self) {
        let Some(replica) = self.draw_replica() else {
            return;
        };

        self.stage.sim.with(|world| {
            world.fault(REPLICA_RESTARTS, format!("server {replica}"));
            world.network.change(|state| state.stop(replica));
            self.stage.group.follow_primary(world, replica);
        });
    }

    /// Cuts all clients off, or refuses their connections. A replica may restart meanwhile.
    async fn blip(&mut self) {
        let lasts = self.stage.rng.pick(&[100, 2000, 9000, 15_000]);
        let is_silent = self.stage.rng.is(50);
        self.excuse(lasts);

        self.stage.sim.with(|world| {
            world.fault(BLIP, format!("{lasts} ms, silent: {is_silent}"));
            for client in 0..CLIENTS {
                if is_silent {
                    faults::isolate(world, client, lasts);
                } else {
                    faults::disconnect(world, client, lasts);
                }
            }
        });

        if self.stage.rng.is(50) {
            self.restart_replica();
        }
        pass(lasts).await;
    }

    /// Closes the connections of one client, which must then get a free lock within a second.
    async fn reconnect(&mut self) {
        let client = self.stage.draw_client();
        let lasts = self.stage.rng.pick(&[0, 100]);
        self.excuse(lasts);

        self.stage.sim.with(|world| {
            world.fault(RECONNECT, format!("client {client}, {lasts} ms"));
            faults::disconnect(world, client, lasts);
        });

        // A free lock has no queue whose order the client would have to wait for (R4).
        let within = Duration::from_secs(1);
        self.stage.expect_lock("L9", client, within).await;
    }

    /// Restarts a sentinel from its original file.
    fn restart_sentinel(&mut self) {
        self.stage.sim.with(|world| {
            let sentinels = group::sentinels(world);
            let sentinel = world.rng.pick(&sentinels);

            // The sentinels that have missed a failover must remain a minority.
            for other in sentinels {
                self.stage.group.bring_up_to_date(world, other);
            }

            world.fault(FRESH_SENTINEL, format!("server {sentinel}"));
            self.stage.group.restart_afresh(world, sentinel, 2000);
        });
    }

    /// Shuts all clients down, as between the runs of a scheduled job. The next clients must find
    /// no pause, although a replica has restarted meanwhile.
    async fn do_without_clients(&mut self) {
        self.stage.note_fault(NO_CLIENT, String::new());
        join_all((0..CLIENTS).map(|client| self.shut_down(client))).await;

        sleep(self.stage.rng.millis(30_000)).await;
        self.restart_replica();
        sleep(self.stage.rng.millis(30_000)).await;

        for client in 0..CLIENTS {
            self.start(client);
        }
        let within = Duration::from_millis(LONGEST_STANDSTILL);
        self.stage.expect_lock("L9", 0, within).await;
    }

    /// Draws a replica of a shard that has locks, if that shard has any.
    fn draw_replica(&mut self) -> Option<ServerId> {
        let stage = &mut *self.stage;
        let shard = stage.sim.with(|world| stage.group.busy_shard(world));

        let mut replicas = stage.group.members(shard);
        replicas.retain(|member| faults::is_replica(&stage.network.state(), *member));
        if replicas.is_empty() {
            return None;
        }
        Some(stage.rng.pick(&replicas))
    }

    fn monitor(&self) -> MutexGuard<'_, Monitor> {
        self.monitor.lock().unwrap()
    }

    /// Tells the monitor that the network will not lead to the primary for `lasts`.
    fn excuse(&self, lasts: Ms) {
        self.monitor().excuse_until(self.stage.sim.now() + lasts);
    }

    /// Shuts a client down, and ends its process.
    async fn shut_down(&self, client: usize) {
        let Process { redlock, life } = &self.stage.processes[client];
        let outcome = redlock.shutdown(PATIENT_SHUTDOWN).await;
        outcome.expect("all locks are released");

        // Whatever the client has not done by now is lost with its process.
        life.end();
        self.monitor().note_departure(client);
    }

    /// Starts a new process on a host whose last one has ended.
    fn start(&mut self, client: usize) {
        self.stage
            .sim
            .with(|world| world.lives[client] = Life::default());
        self.stage.replace(client);
        self.start_workers(client);
    }

    /// Lets a client take each name again and again, until it shuts down.
    fn start_workers(&mut self, client: usize) {
        for queue in Queue::ALL {
            let Process { redlock, life } = self.stage.processes[client].clone();
            let sim = self.stage.sim.clone();
            let monitor = self.monitor.clone();
            let mut rng = self.stage.rng.fork();

            let worker = spawn_caller(&life, async move {
                while !is_shut_down(&redlock) {
                    // A request fails if it is impatient, or if its client shuts down.
                    let Ok(_guard) = queue.request(&redlock, &mut rng).await else {
                        continue;
                    };

                    let now = sim.now();
                    monitor
                        .lock()
                        .unwrap()
                        .note_grant(queue, client, &redlock, now);
                    sleep(HOLD).await;
                }
            });
            self.workers.push(worker);
        }
    }
}

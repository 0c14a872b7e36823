//! Busy queues through harmless events and orderly failovers (L9, L10).
//!
//! All clients take the same few names in turn, with every kind of request. No client dies, and
//! nothing happens that causes the full pause. A [`Monitor`] checks that each queue keeps moving,
//! and that no term begins without a failover.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use super::*;
use crate::{LockRequest, proto::resource::TERM, testing::server::ServerId};

pub(super) const REPLICA_REMOVED: &str = "harmless: a replica is removed";
pub(super) const REPLICA_ADDED: &str = "harmless: a replica is added";
pub(super) const REPLICA_RESTARTS: &str = "harmless: a replica restarts";
pub(super) const REPLICAS_LOST: &str = "the replicas lose their link before a failover";
pub(super) const BLIP: &str = "harmless: no client reaches the servers";
pub(super) const RECONNECT: &str = "harmless: one client reconnects";
pub(super) const FRESH_SENTINEL: &str = "harmless: a sentinel restarts afresh";
pub(super) const NO_CLIENT: &str = "harmless: no client is connected";

/// For how long a queue may stand still while all members are at the primary (L9).
const LONGEST_STALL: Ms = 3000;

/// How long the members may take to get there, once the network leads there.
const LONGEST_RETURN: Ms = 5000;

/// A vote that nobody releases stalls its queue for this long. That is well above the promise, even
/// after the replicas have been away for [`REPLICAS_AWAY`].
const TTL: Duration = Duration::from_secs(20);

/// Longer than a client waits for a replica that has left, but too short for the full pause.
const REPLICAS_AWAY: Ms = 10_000;

const HOLD: Duration = Duration::from_millis(200);

/// How long the queues are watched after an event. A stale place can get a vote some seconds later.
const AFTERMATH: Duration = Duration::from_secs(10);

const EVENTS: usize = 3;

/// A busy name, by the requests that it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    Writers,
    ReadersAndWriters,
    Permits,
    SeveralNames,
    /// Many of its waiters give up their places.
    Impatient,
}

impl Queue {
    const ALL: [Self; 5] = [
        Self::Writers,
        Self::ReadersAndWriters,
        Self::Permits,
        Self::SeveralNames,
        Self::Impatient,
    ];

    fn request(self, redlock: &FifoRedlock, rng: &mut SeededRng) -> LockRequest {
        let name = format!("{self:?}");
        let request = match self {
            Self::ReadersAndWriters if rng.is(50) => redlock.lock(name, TTL).shared(),
            Self::Permits => redlock.semaphore(name, 3).acquire_many(2, TTL),
            Self::SeveralNames => redlock.lock_all([format!("{name} 1"), format!("{name} 2")], TTL),
            Self::Impatient => return redlock.lock(name, TTL).wait_timeout(HOLD + rng.millis(400)),
            Self::Writers | Self::ReadersAndWriters => redlock.lock(name, TTL),
        };
        request.wait_forever()
    }
}

/// Plays a few events, one after the other.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let mut scene = Scene {
        stage,
        monitor: Arc::default(),
        workers: Vec::new(),
    };
    for client in 0..CLIENTS {
        scene.work(client);
    }
    let watch = tokio::spawn(scene.watch());

    for _ in 0..EVENTS {
        sleep(Duration::from_secs(1) + scene.stage.rng.millis(2000)).await;
        scene.play_event().await;
        sleep(AFTERMATH).await;
    }

    watch.abort();
    assert!(
        watch.await.is_err_and(|end| end.is_cancelled()),
        "the monitor has panicked"
    );
    for worker in scene.workers {
        worker.abort();
    }
    Vec::new()
}

struct Scene<'a> {
    stage: &'a mut Stage,
    monitor: Arc<Mutex<Monitor>>,
    workers: Vec<JoinHandle<()>>,
}

impl Scene<'_> {
    async fn play_event(&mut self) {
        let has_sentinels = self.stage.setup.topology == Some(Topology::Sentinel);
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

    /// Fails over while the replicas lack the latest writes. A client may shut down meanwhile.
    async fn fail_over(&mut self) {
        let replica_lag = self.stage.rng.pick(&[0, 500, 1500, REPLICAS_AWAY]);
        self.stage.stall_replicas(replica_lag + 1);
        if replica_lag == REPLICAS_AWAY {
            return self.fail_over_to_a_lost_replica().await;
        }
        sleep(Duration::from_millis(replica_lag)).await;

        let kind = self.stage.kind();
        let lag = self.stage.rng.pick(&[0, 300, 2000]);
        let lags = [lag; CLIENTS];
        self.monitor.lock().unwrap().failovers += 1;
        self.excuse(lag);
        if kind == SLOT_MOVE || self.stage.rng.is(60) {
            self.stage.fail_over(kind, &lags);
            return;
        }

        // A client that leaves a primary which still lists the promoted replica causes the full
        // pause, so this failover is not silent.
        self.stage.sim.with(|world| {
            let shard = self.stage.group.busy_shard(world);
            self.stage.group.promote(world, kind, shard, &lags, false);
            world.fault(DEPLOY, "client 2".to_owned());
        });
        sleep(self.stage.rng.millis(lag)).await;
        self.shut_down(2).await;
        self.start(2);
    }

    /// The primaries stop listing their stalled replicas, and one of those is promoted much later.
    async fn fail_over_to_a_lost_replica(&mut self) {
        self.stage.sim.with(|world| {
            world.fault(REPLICAS_LOST, String::new());
            for server in &mut world.network.state().fleet.servers {
                server.replication.replicas.clear();
            }
        });
        sleep(Duration::from_millis(REPLICAS_AWAY)).await;

        self.monitor.lock().unwrap().failovers += 1;
        self.excuse(0);
        self.stage.fail_over(events::CRASH, &[0; CLIENTS]);

        // The replicas that were not promoted attach again.
        let deployment = self.stage.group.truth.lock().unwrap().deployment.clone();
        self.stage.network().change(|state| {
            for shard in &deployment.shards {
                deployment.resync(state, shard.primary);
            }
        });
    }

    fn remove_replica(&mut self) {
        if let Some(replica) = self.replica() {
            self.stage
                .sim
                .with(|world| world.fault(REPLICA_REMOVED, format!("server {replica}")));
            self.stage.network().change(|state| state.stop(replica));
        }
    }

    /// Replaces a replica, if none is missing.
    fn add_replicas(&mut self) {
        let members = self
            .stage
            .group
            .truth
            .lock()
            .unwrap()
            .deployment
            .members
            .concat();
        let network = self.stage.network();
        if members
            .iter()
            .all(|member| network.state().fleet.is_running(*member))
        {
            self.remove_replica();
        }

        let group = self.stage.group.clone();
        self.stage.sim.with(|world| {
            world.after(AFTERMATH.as_millis() as Ms / 2, move |world| {
                world.fault(REPLICA_ADDED, String::new());
                for member in members {
                    group.follow_primary(world, member);
                }
            });
        });
    }

    fn restart_replica(&mut self) {
        let Some(replica) = self.replica() else {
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
                    events::isolate(world, client, lasts);
                } else {
                    events::disconnect(world, client, lasts);
                }
            }
        });

        if self.stage.rng.is(50) {
            self.restart_replica();
        }
        sleep(Duration::from_millis(lasts)).await;
    }

    /// A free lock has no queue whose order it would have to wait for (R4).
    async fn reconnect(&mut self) {
        let client = self.stage.rng.below(CLIENTS as u64) as usize;
        let lasts = self.stage.rng.pick(&[0, 100]);
        self.excuse(lasts);
        self.stage.sim.with(|world| {
            world.fault(RECONNECT, format!("client {client}, {lasts} ms"));
            events::disconnect(world, client, lasts);
        });
        self.stage
            .expect_lock("L9", client, Duration::from_secs(1))
            .await;
    }

    fn restart_sentinel(&mut self) {
        self.stage.sim.with(|world| {
            let sentinels = events::sentinels(world);
            let sentinel = world.rng.pick(&sentinels);
            // The sentinels that have missed a failover must remain a minority.
            for other in sentinels {
                self.stage.group.bring_up_to_date(world, other);
            }
            world.fault(FRESH_SENTINEL, format!("server {sentinel}"));
            self.stage.group.restart_afresh(world, sentinel, 2000);
        });
    }

    /// Shuts all clients down, as between the runs of a scheduled job.
    async fn do_without_clients(&mut self) {
        self.stage
            .sim
            .with(|world| world.fault(NO_CLIENT, String::new()));
        join_all((0..CLIENTS).map(|client| self.shut_down(client))).await;

        sleep(self.stage.rng.millis(30_000)).await;
        self.restart_replica();
        sleep(self.stage.rng.millis(30_000)).await;

        for client in 0..CLIENTS {
            self.start(client);
        }
        self.stage
            .expect_lock("L9", 0, Duration::from_millis(LONGEST_STALL))
            .await;
    }

    /// One of the replicas of a shard that has locks.
    fn replica(&mut self) -> Option<ServerId> {
        let shard = self
            .stage
            .sim
            .with(|world| self.stage.group.busy_shard(world));
        let mut replicas = self.stage.group.truth.lock().unwrap().deployment.members[shard].clone();
        let network = self.stage.network();
        replicas.retain(|member| {
            network.state().fleet.servers[*member]
                .replication
                .primary
                .is_some()
        });
        (!replicas.is_empty()).then(|| self.stage.rng.pick(&replicas))
    }

    /// Tells the monitor that the network will not lead to the primary for `lasts`.
    fn excuse(&self, lasts: Ms) {
        self.monitor.lock().unwrap().reachable_from = self.stage.sim.now() + lasts;
    }

    async fn shut_down(&self, client: usize) {
        let Process { redlock, life } = &self.stage.processes[client];
        redlock
            .shutdown(Duration::from_secs(25))
            .await
            .expect("all locks are released");
        // Whatever the client has not done by now is lost with its process.
        life.end();
        self.monitor.lock().unwrap().members.remove(&client);
    }

    fn start(&mut self, client: usize) {
        self.stage
            .sim
            .with(|world| world.lives[client] = Life::default());
        self.stage.processes[client] = self.stage.start(client);
        self.work(client);
    }

    /// Lets a client take each name again and again, until it shuts down.
    fn work(&mut self, client: usize) {
        for queue in Queue::ALL {
            let Process { redlock, life } = self.stage.processes[client].clone();
            let sim = self.stage.sim.clone();
            let monitor = self.monitor.clone();
            let mut rng = self.stage.rng.fork();
            let work = async move {
                while !redlock.client.table.is_shut_down() {
                    let Ok(_guard) = queue.request(&redlock, &mut rng).await else {
                        continue;
                    };
                    monitor.lock().unwrap().moved.insert(queue, sim.now());
                    monitor
                        .lock()
                        .unwrap()
                        .members
                        .insert(client, redlock.clone());
                    sleep(HOLD).await;
                }
            };
            self.workers
                .push(tokio::spawn(life.gate(Part::Callers, Box::pin(work))));
        }
    }

    /// Checks the promises until the task is aborted.
    fn watch(&self) -> impl Future<Output = ()> + use<> {
        let sim = self.stage.sim.clone();
        let truth = self.stage.group.truth.clone();
        let monitor = self.monitor.clone();
        async move {
            loop {
                let shards = truth.lock().unwrap().deployment.shards.clone();
                let primaries = Vec::from_iter(shards.iter().map(|shard| shard.primary));
                sim.with(|world| {
                    let mut monitor = monitor.lock().unwrap();
                    monitor.check_queues(world, &primaries);
                    monitor.check_terms(world, &primaries);
                });
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// The validator of L9 and L10.
#[derive(Default)]
struct Monitor {
    /// The clients that have been admitted and have not left, by host.
    members: BTreeMap<usize, FifoRedlock>,
    /// From when the network leads to the primary again.
    reachable_from: Ms,
    /// When there last was no member, or one that had not reached the primary.
    last_incomplete: Ms,
    /// When each queue last served a request.
    moved: BTreeMap<Queue, Ms>,
    failovers: usize,
    /// The ids of the terms so far, by the key of their record.
    terms: BTreeMap<String, BTreeSet<String>>,
}

impl Monitor {
    fn check_queues(&mut self, world: &mut World, primaries: &[ServerId]) {
        let now = world.now();
        if self.members.is_empty() {
            self.reachable_from = now;
        }
        if now <= self.reachable_from {
            self.last_incomplete = now;
            return;
        }

        // A client that is shutting down leaves its partitions one after the other.
        if self
            .members
            .values()
            .any(|member| member.client.table.is_shut_down())
        {
            self.reachable_from = now;
        }

        let is_astray = |(_, member): &(&usize, &FifoRedlock)| !is_at(primaries, member, world);
        if let Some((client, _)) = self.members.iter().find(is_astray) {
            self.last_incomplete = now;
            if now > self.reachable_from + LONGEST_RETURN {
                world.broken("L9", &[], format!("client {client} is not at the primary"));
            }
            return;
        }

        for queue in Queue::ALL {
            let moved = self.moved.get(&queue).copied().unwrap_or(0);
            if now > moved.max(self.last_incomplete) + LONGEST_STALL {
                world.broken(
                    "L9",
                    &[],
                    format!("{queue:?} has stood still since {moved} ms"),
                );
            }
        }
    }

    fn check_terms(&mut self, world: &mut World, primaries: &[ServerId]) {
        for primary in primaries {
            let store = &mut world.network.state().fleet.servers[*primary].store;
            let keys = store.keys(0).filter(|key| key.ends_with(TERM));
            for key in Vec::from_iter(keys.map(str::to_owned)) {
                let record = store.get(0, &key).unwrap().unwrap();
                let id = record.split(' ').nth(1).unwrap().to_owned();
                self.terms.entry(key).or_default().insert(id);
            }
        }

        let terms = self.terms.values().map(BTreeSet::len).max().unwrap_or(0);
        if terms > self.failovers + 1 {
            world.broken(
                "L10",
                &[],
                format!("{terms} terms after {} failovers", self.failovers),
            );
        }
    }
}

/// Whether each partition of a client counts the replies of one of the `primaries`.
fn is_at(primaries: &[ServerId], redlock: &FifoRedlock, world: &World) -> bool {
    let servers = &world.network.state().fleet.servers;
    redlock.client.tables().all(|table| {
        let Some((run_id, _)) = table.nodes[0].trusted() else {
            return false;
        };
        primaries
            .iter()
            .any(|primary| format!("{:040x}", servers[*primary].run_id) == run_id)
    })
}

//! What stays the same throughout a run on independent servers, and the clients that enter it.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::timeout;

use super::{
    history::{Ms, Settings, What},
    life::{self, Life},
    rng::SeededRng,
    work::Cut,
    world::{Route, Sim},
};
use crate::{
    Builder, FifoRedlock,
    testing::{
        network::{Host, Link},
        server::host_name,
    },
};

/// For how many milliseconds after a node recovers a shutdown may still give up on it: the pause
/// before a failed release is retried, plus a margin.
const GIVEN_UP: Ms = 1200;

/// A client as the run sees it.
#[derive(Clone)]
pub(super) struct Process {
    pub(super) redlock: FifoRedlock,
    pub(super) life: Life,
}

/// What does not change in a run.
pub(super) struct Stage {
    pub(super) sim: Sim,
    pub(super) settings: Settings,
    pub(super) sound: Link,
    /// The percentage of requests that are shared.
    pub(super) readers: u64,
}

/// Starts a client on the host that has its index.
pub(super) fn start_client(sim: &Sim, client: usize, mut builder: Builder) -> Process {
    let (network, life) = sim.with(|world| (world.network.clone(), world.lives[client].clone()));
    builder.transport = Some(network.transport(client));
    let connect = || {
        builder
            .client_name(format!("client {client}"))
            .connect_lazy()
            .unwrap()
    };
    Process {
        redlock: life::within(&life, connect),
        life,
    }
}

impl Stage {
    /// Draws valid settings for a client, varying those that may differ between clients.
    pub(super) fn draw(&self, rng: &mut SeededRng, equal_clocks: bool) -> Settings {
        let base = &self.settings;
        let trip = base.round_trip();
        let mut settings = Settings {
            ephemeral: rng.pick(&[base.ephemeral, base.ephemeral, 300, 3000, 8000]),
            node_timeout: rng
                .pick(&[base.node_timeout, 60, 120, 250, 500])
                .max(2 * trip),
            poll: rng.pick(&[base.poll, base.poll, base.poll, base.poll, 10, 300, 5000]),
            drift: rng.pick(&[10, 10, 10, 50, 300, 500]),
            room: rng.pick(&[base.room, base.room, 64]),
            retry: rng.pick(&[base.retry, base.retry, 0, 200]),
            attempts: rng.pick(&[1, 1, 1, 3]),
            ..base.clone()
        };
        if rng.is(4) {
            settings.ephemeral = rng.between(100, 5 * trip + 100);
        }
        if rng.is(2) {
            settings.node_timeout = rng.between(10, 2 * trip.max(6));
        }
        if rng.is(5) {
            settings.polled = 60;
        }
        if equal_clocks && rng.is(30) {
            settings.drift = 0;
        }
        settings
    }

    /// Adds a client.
    pub(super) fn enter(&self, settings: Settings, patience: Option<u32>) -> Process {
        let client = self.sim.with(|world| {
            let now = world.now();
            world.history.settings = world.history.settings.max(&settings);
            world.history.own.push(settings.clone());
            world.lives.push(Life::default());
            world.entered.push(now);
            let route = |_| Route::new(self.sound.clone(), !world.rng.is(settings.polled));
            let routes = (0..settings.nodes).map(route).collect();
            world.routes.push(routes);
            world
                .network
                .state()
                .hosts
                .resize_with(world.routes.len(), Host::default);
            world.routes.len() - 1
        });
        let millis = Duration::from_millis;
        let listed = (0..settings.nodes).filter(|node| Some(*node) != settings.lacks);
        let builder = FifoRedlock::builder()
            .nodes(listed.map(|node| format!("redis://{}", host_name(node))))
            .fifo_ephemeral_ttl(millis(settings.ephemeral))
            .node_timeout(millis(settings.node_timeout))
            .fifo_retry_delay(millis(settings.poll))
            .retry_delay(millis(settings.retry))
            .retry_count(settings.attempts)
            .fifo_retry_count(patience)
            .fifo_queue_length(settings.room as u32)
            .clock_drift_factor(settings.drift as f64 / 1000.0)
            // The sweep of failovers covers the default, whose look-ups would disturb the counts
            // here.
            .wait_after_cold_start(false)
            .restart_grace(millis(settings.grace));
        let process = start_client(&self.sim, client, builder);
        self.sim
            .with(|world| world.clients.push(process.redlock.clone()));
        process
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// How long it takes until every client considers every node's grace over. The margin covers
    /// drift, and uptime being reported in whole seconds.
    pub(super) fn past_grace(&self) -> Duration {
        Duration::from_millis(self.settings.grace + self.settings.grace / 50 + 2500)
    }

    /// Reports the calls that still wait although nothing is in their way.
    pub(super) fn tell_starved(&self) {
        self.sim.with(|world| {
            let mut waiting = std::collections::BTreeSet::new();
            for note in &world.history.notes {
                match &note.what {
                    What::Asks(call) => {
                        waiting.insert(*call);
                    }
                    What::Had(call, _)
                    | What::NotHad(call)
                    | What::Failed(call, _)
                    | What::Given(call)
                    | What::Forgotten(call) => {
                        waiting.remove(call);
                    }
                    _ => {}
                }
            }
            for call in waiting.iter().copied() {
                let client = world.history.call(call).client;
                let (ttl, own) = (
                    world.history.call(call).ttl,
                    world.history.settings_of(call),
                );
                let could = own.answers_in_time(ttl) && own.waits_in_time(ttl);
                if could && !world.lives[client].is_dead() {
                    world.broken(
                        "L1",
                        &[call],
                        "it still waits minutes after all has healed".into(),
                    );
                }
            }
        });
    }

    /// Shuts all clients down, and reports what they have left on the nodes (C3).
    pub(super) async fn shut_down(&self, processes: &[Process]) {
        for (client, process) in processes.iter().enumerate() {
            if process.life.is_dead() {
                continue;
            }
            if client % 2 == 0 {
                // A shutdown continues even if its future is dropped.
                let _ = Cut::new(process.redlock.shutdown(Duration::MAX), 1, 0).await;
            }
            if timeout(
                Duration::from_secs(60),
                process.redlock.shutdown(Duration::MAX),
            )
            .await
            .is_err()
            {
                self.sim.with(|world| {
                    world.broken(
                        "C3",
                        &[],
                        format!("the shutdown of client {client} has no end"),
                    )
                });
            }
            self.sim.look_at_guards();
            self.sim.with(|world| {
                let now = world.now();
                let held: Vec<u16> = world.guards.iter().map(|out| out.call).collect();
                // How many nodes a call is left on, and whether one of them could be reached.
                let mut left: BTreeMap<u16, (usize, bool)> = BTreeMap::new();
                for node in 0..world.servers.len() {
                    let reached = world.healthy_for(client, node) > GIVEN_UP;
                    let server = &mut world.servers[node];
                    // A node that lost its last second shows the votes released in that second
                    // again.
                    let standing = server.standing(now).into_iter();
                    for call in standing.filter(|call| !server.restored.contains(call)) {
                        let on = left.entry(call).or_default();
                        *on = (on.0 + 1, on.1 || reached);
                    }
                }
                left.retain(|call, (on, reached)| {
                    let it = world.history.call(*call);
                    let own @ Settings { nodes, quorum, .. } = world.history.settings_of(*call);
                    // A release that reaches a node after its deadline does nothing there.
                    let waited_for =
                        *reached && own.answers_in_time(it.first) || nodes - *on < *quorum;
                    it.client == client && !held.contains(call) && waited_for
                });
                for call in left.into_keys() {
                    world.broken(
                        "C3",
                        &[call],
                        format!("client {client} has shut down, and left this"),
                    );
                }
            });
        }
    }

    /// Reports what is left after all clients are gone and everything has expired (C1).
    pub(super) async fn tell_residue(&self) {
        tokio::task::yield_now().await;
        // Only the agenda's task should be alive; the current future is not a task.
        let tasks = tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks();
        self.sim.with(|world| {
            let now = world.now();
            let left: Vec<u16> = world
                .servers
                .iter()
                .flat_map(|it| it.standing(now))
                .collect();
            if !left.is_empty() || tasks > 1 || world.servers.iter().any(|it| it.is_used(now)) {
                world.broken(
                    "C1",
                    &left,
                    format!("keys, or some of {tasks} tasks, are left"),
                );
            }
        });
    }
}

//! The scenarios of the sweep: how often each is played, and with which settings.

use tokio::task::JoinHandle;

use super::{
    clocks, deploy, pauses, plots, queue,
    setup::{LONGEST_GRACE, LONGEST_LAG, Proxy, Setup},
    stage::Stage,
    storm, takeover, ticks,
};
use crate::{testing::Topology, tests::simulation::rng::SeededRng};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Failovers and other faults at random, under the usual workload.
    Storm,
    /// One queue of waiters goes through one failover.
    Queue,
    /// One queue goes through an outage without a failover.
    Outage,
    /// A holder stays with the old primary, and the other clients want its lock.
    Takeover,
    /// Clients start and shut down during a failover.
    Deploy,
    /// A scheduled job must run once at each tick.
    Ticks,
    /// Busy queues must keep moving through harmless events and orderly failovers.
    Pauses,
    /// Leases of every kind move to a server whose clock differs by seconds.
    Clocks,
    /// A scripted attack on one rule of the failover.
    Plot,
}

impl Scenario {
    /// All scenarios, each as often as it is to be played in eighteen runs.
    const WEIGHTED: [Self; 18] = [
        Self::Storm,
        Self::Queue,
        Self::Queue,
        Self::Takeover,
        Self::Deploy,
        Self::Ticks,
        Self::Outage,
        Self::Outage,
        Self::Takeover,
        Self::Pauses,
        Self::Pauses,
        Self::Clocks,
        Self::Clocks,
        Self::Plot,
        Self::Plot,
        Self::Plot,
        Self::Plot,
        Self::Plot,
    ];

    /// The scenario that `SCENARIO` names, or else a random one. Panics if the name is unknown.
    pub(super) fn choose(rng: &mut SeededRng) -> Self {
        // The draw is made in either case, so that naming a seed's own scenario replays its run.
        let drawn = rng.pick(&Self::WEIGHTED);

        match std::env::var("SCENARIO") {
            Ok(name) => Self::named(&name),
            Err(_) => drawn,
        }
    }

    fn named(name: &str) -> Self {
        Self::WEIGHTED
            .into_iter()
            .find(|scenario| scenario.name() == name)
            .unwrap_or_else(|| panic!("there is no scenario {name} among the failovers"))
    }

    /// The name for `SCENARIO` and for `tests/mutants`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Storm => "storm",
            Self::Queue => "queue",
            Self::Outage => "outage",
            Self::Takeover => "takeover",
            Self::Deploy => "deploy",
            Self::Ticks => "ticks",
            Self::Pauses => "pauses",
            Self::Clocks => "clocks",
            Self::Plot => "plot",
        }
    }

    /// Plays the scenario. Returns the tasks that must end before the run does.
    pub(super) async fn play(self, stage: &mut Stage) -> Vec<JoinHandle<()>> {
        match self {
            Self::Storm => storm::play(stage).await,
            Self::Queue => queue::play_failover(stage).await,
            Self::Outage => queue::play_outage(stage).await,
            Self::Takeover => takeover::play(stage).await,
            Self::Deploy => deploy::play(stage).await,
            Self::Ticks => ticks::play(stage).await,
            Self::Pauses => pauses::play(stage).await,
            Self::Clocks => clocks::play(stage).await,
            Self::Plot => plots::play(stage).await,
        }
    }

    /// Draws a set-up, and overrides the parts that the scenario's expectations depend on.
    pub(super) fn draw_setup(self, rng: &mut SeededRng) -> Setup {
        let drawn = self.draw_any_setup(rng);

        match self {
            Self::Storm | Self::Queue | Self::Outage | Self::Takeover => drawn,
            // S10 makes an exception for the first term of a deployment.
            Self::Ticks => Setup {
                proxy: None,
                is_mature: true,
                ..drawn
            },
            // These two measure pauses, so nothing may keep a term from opening early.
            Self::Deploy | Self::Pauses => Setup {
                grace: LONGEST_GRACE,
                lag: LONGEST_LAG,
                apart: 0,
                proxy: None,
                is_mature: true,
                ..drawn
            },
            // The scenario sets the clocks, and then lets the term mature. Only a successor that opens
            // early relies on the keys that it has inherited.
            Self::Clocks => Setup {
                grace: LONGEST_GRACE,
                apart: 0,
                proxy: None,
                is_mature: false,
                ..drawn
            },
            Self::Plot => plots::draw_setup(rng),
        }
    }

    /// Draws every part of a set-up. A value that is listed twice is twice as likely.
    fn draw_any_setup(self, rng: &mut SeededRng) -> Setup {
        let topology = self.draw_topology(rng);
        let grace = rng.pick(&[3000, 6000, 12_000, LONGEST_GRACE, LONGEST_GRACE]);

        Setup {
            topology,
            nodes: self.draw_nodes(topology, rng),
            replicas: rng.pick(&[1, 2, 2]),
            sentinels: rng.pick(&[3, 3, 5]),
            has_one_name: rng.is(50),
            is_headless: rng.is(50),
            partitions: self.draw_partitions(rng),
            grace,
            lag: rng.pick(&[500, LONGEST_LAG, LONGEST_LAG]),
            cold: rng.pick(&[None, None, None, Some(true)]),
            // Assumption 2 lets the clocks differ by half the grace.
            apart: rng.pick(&[0, 0, 40, 500, grace / 2]),
            is_redis_6: rng.peek(&[false, true]),
            delay: rng.pick(&[1, 2, 5]),
            proxy: self.draw_proxy(topology, rng),
            is_mature: rng.is(85),
        }
    }

    /// Returns `None` for a lone server.
    fn draw_topology(self, rng: &mut SeededRng) -> Option<Topology> {
        let topology = rng.pick(&[
            Topology::Address,
            Topology::Address,
            Topology::Sentinel,
            Topology::Cluster,
        ]);

        let needs_replicas = matches!(
            self,
            Self::Queue | Self::Deploy | Self::Ticks | Self::Pauses | Self::Clocks
        );
        let has_replicas = needs_replicas || rng.is(85);
        has_replicas.then_some(topology)
    }

    fn draw_nodes(self, topology: Option<Topology>, rng: &mut SeededRng) -> usize {
        let may_have_several =
            matches!(self, Self::Storm | Self::Ticks) && topology == Some(Topology::Address);
        if may_have_several && rng.is(30) { 3 } else { 1 }
    }

    fn draw_partitions(self, rng: &mut SeededRng) -> usize {
        match self {
            Self::Queue | Self::Outage | Self::Clocks => 1,
            _ => rng.pick(&[1, 1, 4]),
        }
    }

    fn draw_proxy(self, topology: Option<Topology>, rng: &mut SeededRng) -> Option<Proxy> {
        let proxies = match (topology, self) {
            (Some(Topology::Address), _) => [Some(Proxy::Mesh), Some(Proxy::Switch), None, None],
            (Some(Topology::Sentinel), Self::Takeover) => [Some(Proxy::Mesh), None, None, None],
            _ => [None; 4],
        };
        rng.pick(&proxies)
    }
}

#[test]
#[should_panic(expected = "there is no scenario plots")]
fn an_unknown_scenario_is_refused() {
    Scenario::named("plots");
}

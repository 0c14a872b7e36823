//! What is fixed for a run.

use super::*;

/// The name that leads to each of the sentinels in turn.
pub(super) const SENTINELS: &str = "sentinels";

/// What is fixed for a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    /// `None` for a lone server.
    pub(super) topology: Option<Topology>,
    /// How many such deployments the clients use as their nodes. Several must all have addresses.
    pub(super) nodes: usize,
    pub(super) replicas: usize,
    /// How many sentinels there are, if the topology has any, and whether the clients know them by
    /// one name.
    pub(super) sentinels: usize,
    pub(super) has_one_name: bool,
    pub(super) partitions: usize,
    pub(super) grace: Ms,
    /// `address_lag`.
    pub(super) lag: Ms,
    /// `wait_after_cold_start`, unless it is left at its default.
    pub(super) cold: Option<bool>,
    /// How far the servers' clocks are apart at most.
    pub(super) apart: Ms,
    /// The longest that a message takes.
    pub(super) delay: Ms,
    pub(super) proxy: Option<Proxy>,
    /// Whether the first term has lasted long enough for a successor to open early.
    pub(super) is_mature: bool,
}

impl Setup {
    /// The durations that the clients derive from their settings.
    pub(super) fn timing(self) -> TermTiming {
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
    pub(super) fn demotion(self) -> Ms {
        let timing = self.timing();
        match self.topology {
            None | Some(Topology::Address) => as_millis(timing.primary_lease),
            Some(_) => as_millis(timing.delay),
        }
    }

    /// Adds the sentinels beyond the usual three, and returns the URL that the manual advises.
    pub(super) fn sentinel_url(self, state: &mut NetworkState, deployment: &Deployment) -> String {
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
pub(super) enum Proxy {
    /// A primary sees all its replicas at one address.
    Mesh,
    /// Connections stay open while the address moves.
    Switch,
}

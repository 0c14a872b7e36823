//! What is fixed for a run: the deployment, the clients' settings, and the durations that follow.
//!
//! The durations come from the library's own [`TermTiming`]. A copy of a number would let the
//! simulation go on testing an old rule after the library had changed it.

use std::time::Duration;

use crate::{
    Builder, FifoRedlock, node::failover::timing::TermTiming, proto::timing::as_millis,
    settings::Settings, testing::Topology, tests::simulation::history::Ms,
};

/// How many hosts run a client. A client's number is that of its host.
pub(super) const CLIENTS: usize = 3;

/// The largest `restart_grace` and `address_lag` that a run draws.
pub(super) const LONGEST_GRACE: Ms = 30_000;
pub(super) const LONGEST_LAG: Ms = 5000;

/// What is fixed for a run. Each report of a violation shows it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    /// `None` for a lone server.
    pub(super) topology: Option<Topology>,
    /// How many such deployments the clients use as their nodes. Only [`Topology::Address`] can
    /// have more than one.
    pub(super) nodes: usize,
    /// How many replicas each primary has, unless the server is a lone one.
    pub(super) replicas: usize,
    /// How many sentinels there are, if the topology has any.
    pub(super) sentinels: usize,
    /// Whether the clients know all sentinels by one host name.
    pub(super) has_one_name: bool,
    /// Whether that name has an address for each sentinel, instead of one for all.
    pub(super) is_headless: bool,
    pub(super) partitions: usize,
    /// `restart_grace`.
    pub(super) grace: Ms,
    /// `address_lag`.
    pub(super) lag: Ms,
    /// `wait_after_cold_start`, unless it is left at its default.
    pub(super) cold: Option<bool>,
    /// How far the servers' clocks are apart at most.
    pub(super) apart: Ms,
    /// Whether the replicas count a key's ttl from its arrival, as those of Redis 6 do.
    pub(super) is_redis_6: bool,
    /// The longest that a message takes.
    pub(super) delay: Ms,
    pub(super) proxy: Option<Proxy>,
    /// Whether the first term has lasted long enough for a successor to open early.
    pub(super) is_mature: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proxy {
    /// A primary sees all its replicas at one address.
    Mesh,
    /// Connections stay open while the address moves.
    Switch,
}

impl Setup {
    pub(super) fn has_sentinels(self) -> bool {
        self.topology == Some(Topology::Sentinel)
    }

    /// A builder for a client with these settings.
    pub(super) fn builder(self, urls: &[String]) -> Builder {
        let builder = FifoRedlock::builder()
            .nodes(urls)
            .partitions(self.partitions)
            .restart_grace(Duration::from_millis(self.grace))
            .address_lag(Duration::from_millis(self.lag));

        match self.cold {
            Some(waits) => builder.wait_after_cold_start(waits),
            None => builder,
        }
    }

    /// The durations that the clients derive from these settings.
    pub(super) fn timing(self) -> TermTiming {
        term_timing(self.topology, self.grace, self.lag)
    }

    /// For how long a former primary must be a replica before it is promoted again: until its
    /// replies have stopped counting.
    pub(super) fn demotion(self) -> Ms {
        let timing = self.timing();
        match self.topology {
            // A look-up of an address sees at once that the server is a replica.
            None | Some(Topology::Address) => as_millis(timing.primary_lease),
            // Shards may go on naming the server for `address_lag`.
            Some(Topology::Sentinel | Topology::Cluster) => as_millis(timing.delay),
        }
    }
}

/// How long a look-up confirms a primary of this topology. No setting changes that.
pub(super) fn primary_lease(topology: Topology) -> Ms {
    let timing = term_timing(Some(topology), LONGEST_GRACE, LONGEST_LAG);
    as_millis(timing.primary_lease)
}

/// An upper bound on the takeover delay of any drawn set-up.
pub(super) fn longest_takeover_delay() -> Ms {
    whole_seconds_up(slowest_timing().delay)
}

/// An upper bound on the full pause of any drawn set-up.
pub(super) fn longest_full_pause() -> Ms {
    longest_takeover_delay() + whole_seconds_up(slowest_timing().grace)
}

/// A plain address has the longest primary lease, and needs `address_lag` as well.
fn slowest_timing() -> TermTiming {
    term_timing(Some(Topology::Address), LONGEST_GRACE, LONGEST_LAG)
}

fn term_timing(topology: Option<Topology>, grace: Ms, address_lag: Ms) -> TermTiming {
    let mut settings = Settings::default();
    settings.timing.restart_grace = Duration::from_millis(grace);
    settings.address_lag = Duration::from_millis(address_lag);

    // Two majorities of the sentinels always overlap, so their look-ups cannot lag.
    let lag = match topology {
        Some(Topology::Sentinel) => Duration::ZERO,
        _ => settings.address_lag,
    };
    let is_group = matches!(topology, Some(Topology::Sentinel | Topology::Cluster));
    TermTiming::new(&settings, lag, is_group)
}

fn whole_seconds_up(duration: Duration) -> Ms {
    as_millis(duration).next_multiple_of(1000)
}

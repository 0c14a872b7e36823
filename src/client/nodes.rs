//! The nodes of one client, and what all its requests share.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::watch;

use crate::{
    config::Config,
    error::{LockError, NoQuorum, NodeError, NodeFailure},
    event::Event,
    holder::{ClientId, HolderId},
    message::CallParams,
    node::Node,
    quorum::{NodeIndex, Quorum},
    request::{
        Cx, Request,
        servers::{self, Servers},
    },
    resource::Ttl,
    runtime::{clock::Clock, rng::Rng},
    telemetry::{self, Limits},
    time::Time,
};

/// A client's nodes, settings, clock and identity.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) list: Vec<Arc<dyn Node>>,
    pub(crate) quorum: Quorum,
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Clock,
    id: ClientId,
    pub(crate) limits: Limits,
    warned_of_ttl: AtomicBool,
    /// Whether the client is shut down.
    closed: watch::Sender<bool>,
}

impl Nodes {
    pub(crate) fn new(
        list: Vec<Arc<dyn Node>>,
        quorum: Quorum,
        config: Arc<Config>,
        clock: Clock,
        id: ClientId,
    ) -> Self {
        Self {
            list,
            quorum,
            config,
            clock,
            id,
            limits: Limits::default(),
            warned_of_ttl: AtomicBool::new(false),
            closed: watch::Sender::new(false),
        }
    }

    pub(crate) fn holder_id(&self) -> HolderId {
        HolderId::new(Rng.uuid(), &self.id, self.clock.unix_millis())
    }

    /// The parameters of the calls that are sent at `now`.
    pub(crate) fn params(&self, now: Time) -> CallParams {
        let incarnations = self.list.iter().filter_map(|node| node.incarnation().ok());
        servers::params(incarnations, self.quorum, &self.config, now)
    }

    /// Updates `servers` from the current connections.
    pub(crate) fn refresh(&self, servers: &mut Servers) {
        servers.refresh_all(self.list.iter().map(|node| node.incarnation().ok()));
    }

    /// Records one node's connection. If that is new, it records all, since the grace compares their starts (S5).
    pub(crate) fn refresh_one(&self, index: NodeIndex, servers: &mut Servers) {
        let present = self.list.get(index).and_then(|node| node.incarnation().ok());
        if present.map(|it| it.epoch) == servers.incarnation(index).map(|it| it.epoch) {
            servers.refresh(index, present);
        } else {
            self.refresh(servers);
        }
    }

    /// Builds a new client's initial view of the servers.
    pub(crate) fn servers(&self) -> Servers {
        let config = &self.config;
        let mut servers = Servers::new(self.quorum, config.grace(), config.cold_start_grace);
        self.refresh(&mut servers);
        servers
    }

    /// A node's display name.
    pub(crate) fn name(&self, index: NodeIndex) -> &str {
        self.list.get(index).map_or("?", |node| node.name())
    }

    /// Builds the error for a round that too few nodes answered. `open` counts the nodes that were not waited for.
    pub(crate) fn no_quorum(&self, failures: Vec<(NodeIndex, NodeError)>, open: usize) -> NoQuorum {
        let failures: Vec<NodeFailure> = failures
            .into_iter()
            .map(|(index, error)| NodeFailure::new(self.name(index), error))
            .collect();
        let answered = self.list.len().saturating_sub(failures.len() + open);
        NoQuorum::new(self.quorum.size(), answered, failures)
    }

    /// Builds the error for a request that got too few answers from nodes whose votes count.
    pub(crate) fn no_quorum_error(&self, request: &Request, cx: Cx<'_>) -> LockError {
        let (mut failures, mut open) = (request.failures(cx), request.open());
        // The round may be decided before the request learns that another node is down.
        for (index, node) in self.list.iter().enumerate() {
            if open > 0
                && let Err(place) = failures.binary_search_by_key(&index, |(failed, _)| *failed)
                && let Err(cause) = node.incarnation()
            {
                failures.insert(place, (index, cause));
                open -= 1;
            }
        }
        LockError::NoQuorum(self.no_quorum(failures, open).about(request.resource().name()))
    }

    pub(crate) fn emit(&self, event: Event) {
        telemetry::emit(event, |node| self.name(node), &self.limits, self.clock.now());
    }

    /// Warns once if the ttl is so long that a restarted node could vote again before the lease expires.
    pub(crate) fn warn_of_ttl(&self, ttl: Ttl) {
        let ttl = ttl.get();
        let grace = self.config.restart_grace;
        if ttl > grace && !grace.is_zero() && !self.warned_of_ttl.swap(true, Ordering::Relaxed) {
            telemetry::ttl_above_grace(ttl, grace);
        }
    }

    /// Stops accepting new requests.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Completes when the client is shut down.
    pub(crate) async fn closed(&self) {
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use crate::MemoryCluster;

    /// One clock is far ahead, and the set of reachable nodes changes. No node loses data.
    #[tokio::test(start_paused = true)]
    async fn s2_tokens_rise_over_idle_times_beside_a_clock_that_is_ahead() {
        let ttl = Duration::from_secs(10);
        for ahead in [70, 300, 3600] {
            for idle in [1, 30, 59, 61, 65, 100, 200, 3700] {
                let cluster = MemoryCluster::new(3);
                cluster.node(2).step_clock(f64::from(ahead));
                sleep(Duration::from_secs(100)).await;
                let builder = crate::FifoRedlock::builder().memory(&cluster);
                let redlock = builder.connect().await.unwrap();
                // Node 0 is unreachable for a while, but keeps its data.
                cluster.node(0).stop();
                let guard = redlock.lock("r", ttl).await.unwrap();
                let first = guard.fencing_token();
                guard.release().await.unwrap();
                cluster.node(0).reconnect();
                sleep(Duration::from_secs(idle)).await;
                // A minority hangs.
                cluster.node(1).pause();
                let guard = redlock.lock("r", ttl).await.unwrap();
                assert!(guard.fencing_token() > first, "{ahead} s ahead, idle for {idle} s");
            }
        }
    }
}

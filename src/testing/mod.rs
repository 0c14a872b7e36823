//! Servers in this process, for your tests. See the [manual](crate::docs::testing).
//!
//! A memory node speaks the Redis protocol and runs the crate's own scripts, and clients connect to
//! it as they would to a real server. It can also fail like one: it can be stopped, restarted
//! empty, paused, slowed, or replaced by its replica.

mod commands;
pub(crate) mod deployment;
pub(crate) mod lua;
pub(crate) mod network;
pub(crate) mod replication;
pub(crate) mod resp;
pub(crate) mod server;
pub(crate) mod store;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

pub use self::deployment::Topology;
use self::{
    deployment::Deployment,
    network::{Link, Network, NetworkState, Socket},
    server::{Condition, Server, ServerId, ServerMode, host_name},
    store::Store,
};
use crate::{
    node::{Transport, codec},
    proto::resource::{self, Resource, SEMAPHORE, TERM},
    runtime::spawn,
};

/// A set of servers in this process, which several clients can share.
///
/// The nodes are independent, as a quorum requires, unless they are [replicated](Self::replicated).
/// They follow tokio's clock, so a test under `tokio::time::pause` runs instantly. Clones are
/// handles on the same nodes.
///
/// # Examples
///
/// Two services share the nodes, one of which is down:
///
/// ```
/// # use std::time::Duration;
/// use redlock_fifo::{FifoRedlock, testing::MemoryDeployment};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let memory = MemoryDeployment::new(3);
/// let billing = FifoRedlock::builder().memory(&memory).connect().await?;
/// let reports = FifoRedlock::builder().memory(&memory).connect().await?;
/// memory.server(0).stop();
///
/// let guard = billing.lock("month-end", Duration::from_secs(10)).await?;
/// assert!(reports.try_lock("month-end", Duration::from_secs(10)).await?.is_none());
/// # guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct MemoryDeployment {
    pub(crate) network: Network,
    setup: Arc<Mutex<Setup>>,
}

#[derive(Debug, Default)]
struct Setup {
    /// `None` if the servers are independent.
    deployment: Option<Deployment>,
    /// The key prefixes of the clients so far.
    prefixes: BTreeSet<String>,
}

impl MemoryDeployment {
    /// A deployment of `nodes` fresh, independent servers. Any odd number makes sense; 3 survives
    /// one failure, 5 two.
    pub fn new(nodes: usize) -> Self {
        let network = Network::new();
        for _ in 0..nodes {
            network.state().fleet.add(ServerMode::Standalone);
        }
        Self {
            network,
            setup: Arc::default(),
        }
    }

    /// Primaries with one replica each, which clients treat as a single node.
    ///
    /// [`servers`](Self::servers) lists all servers, and [`primaries`](Self::primaries) those that
    /// have the locks now.
    ///
    /// # Examples
    ///
    /// A lease survives a failover:
    ///
    /// ```
    /// # use std::time::Duration;
    /// use redlock_fifo::{FifoRedlock, testing::{MemoryDeployment, Topology}};
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let memory = MemoryDeployment::replicated(Topology::Address);
    /// let redlock = FifoRedlock::builder().memory(&memory).connect().await?;
    /// let guard = redlock.lock("report", Duration::from_secs(10)).await?;
    /// memory.fail_over();
    /// tokio::time::sleep(Duration::from_secs(60)).await;
    /// assert!(guard.is_held());
    /// # Ok(())
    /// # }
    /// ```
    pub fn replicated(topology: Topology) -> Self {
        let memory = Self::new(0);
        let deployment = Deployment::start(&mut memory.network.state(), topology, 1);
        memory.setup().deployment = Some(deployment);
        memory
    }

    /// Crashes each primary and promotes its replica. The old primary comes back empty, as the new
    /// one's replica.
    ///
    /// # Panics
    ///
    /// If the deployment is not [replicated](Self::replicated), or a replica is stopped or paused.
    pub fn fail_over(&self) {
        let Some(deployment) = &mut self.setup().deployment else {
            panic!("only a replicated deployment can fail over");
        };
        self.network.change(|state| {
            for (shard, members) in deployment.members.clone().into_iter().enumerate() {
                let primary = deployment.shards[shard].primary;
                let is_fit = |it: &ServerId| *it != primary && state.fleet.is_running(*it);
                let replica = members
                    .into_iter()
                    .find(is_fit)
                    .expect("no replica is running");
                state.stop(primary);
                state.fleet.start(primary);
                deployment.promote(state, shard, replica);
                state.fleet.follow(primary, replica);
            }
            deployment.announce(state);
        });
    }

    /// Makes all servers unreachable for `duration`. They keep their data.
    ///
    /// # Panics
    ///
    /// If called outside a Tokio runtime.
    pub fn outage(&self, duration: Duration) {
        self.servers()
            .for_each(|node| node.turn(Condition::Running, Condition::Unreachable));
        self.network
            .change(|state| state.connections.values_mut().for_each(Socket::reset));
        let memory = self.clone();
        spawn(async move {
            tokio::time::sleep(duration).await;
            memory
                .servers()
                .for_each(|node| node.turn(Condition::Unreachable, Condition::Running));
        });
    }

    /// A handle on the server `index`, from 0.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn server(&self, index: usize) -> MemoryServer {
        assert!(index < self.servers().len(), "there is no server {index}");
        MemoryServer {
            memory: self.clone(),
            index,
        }
    }

    /// Handles on all servers.
    pub fn servers(&self) -> impl ExactSizeIterator<Item = MemoryServer> + '_ {
        let count = self.network.state().fleet.servers.len();
        (0..count).map(|index| MemoryServer {
            memory: self.clone(),
            index,
        })
    }

    /// Handles on the servers that are primaries now: one for each shard, or all independent nodes.
    pub fn primaries(&self) -> Vec<MemoryServer> {
        let shards = self.setup().deployment.as_ref().map(|it| it.shards.clone());
        match shards {
            Some(shards) => shards
                .iter()
                .map(|shard| self.server(shard.primary))
                .collect(),
            None => self.servers().collect(),
        }
    }

    /// The URLs of the nodes.
    pub(crate) fn urls(&self) -> Vec<String> {
        match &self.setup().deployment {
            Some(deployment) => vec![deployment.url.clone()],
            None => self
                .servers()
                .map(|it| format!("redis://{}", host_name(it.index)))
                .collect(),
        }
    }

    /// The network for a client whose keys begin with `prefix`.
    pub(crate) fn transport(&self, prefix: &str) -> Arc<dyn Transport> {
        let mut setup = self.setup();
        if setup.prefixes.insert(prefix.to_owned()) {
            setup
                .deployment
                .iter()
                .for_each(|it| it.age(&mut self.network.state(), prefix));
        }
        self.network.transport(0)
    }

    fn setup(&self) -> MutexGuard<'_, Setup> {
        self.setup.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle on one memory node, to make it fail.
///
/// # Examples
///
/// A lease that loses its nodes is reported lost:
///
/// ```
/// # use std::time::Duration;
/// use redlock_fifo::{FifoRedlock, LeaseLost, testing::MemoryDeployment};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let memory = MemoryDeployment::new(3);
/// let redlock = FifoRedlock::builder().memory(&memory).connect().await?;
/// let guard = redlock.lock("report", Duration::from_secs(10)).await?;
/// memory.servers().for_each(|node| node.stop());
/// assert_eq!(guard.lost().await, LeaseLost::Expired);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct MemoryServer {
    memory: MemoryDeployment,
    index: ServerId,
}

impl MemoryServer {
    /// Stops the server: its connections are reset, and new ones are refused.
    pub fn stop(&self) {
        self.memory.network.change(|state| state.stop(self.index));
    }

    /// Restarts the server with no data, like a server without persistence. The server need not be
    /// stopped first. Clients reconnect within 250 ms, or a second after a long outage.
    pub fn restart(&self) {
        self.stop();
        let setup = self.memory.setup();
        self.memory.network.change(|state| {
            state.fleet.start(self.index);
            setup
                .deployment
                .iter()
                .for_each(|it| it.resync(state, self.index));
        });
    }

    /// Hangs the server, as SIGSTOP does: requests are buffered and get no reply.
    pub fn pause(&self) {
        self.turn(Condition::Running, Condition::Paused);
    }

    /// Ends a [`pause`](Self::pause), and runs the pending requests in order.
    pub fn resume(&self) {
        self.turn(Condition::Paused, Condition::Running);
        self.memory.network.serve(self.index);
    }

    /// Forgets the holders and the waiters of the lock and the semaphore `name`, as an eviction
    /// would. A lease is lost once a quorum of the nodes has forgotten it. `name` is the lock's
    /// name, without a client's `key_prefix`.
    ///
    /// As with a real eviction, another request can then get the lock before the holder notices.
    /// While the clock is paused, it can even get the same fencing token.
    pub fn forget(&self, name: &str) {
        let prefixes = self.memory.setup().prefixes.clone();
        let kinds = |prefix: &String| {
            [
                Resource::lock(prefix, name),
                Resource::semaphore(prefix, name),
            ]
        };
        let resources: Vec<Resource> = prefixes.iter().flat_map(kinds).flatten().collect();
        let is_its = |key: &&str| {
            resources
                .iter()
                .any(|it| it.keys().contains(&untagged(key)))
        };
        let keys: Vec<String> = self.with_server(|server, now| {
            server
                .store
                .keys(now)
                .filter(is_its)
                .map(str::to_owned)
                .collect()
        });
        for key in keys {
            let _ = self.command(&["DEL", &key]);
        }
    }

    /// Whether the server refuses all writes, like a server with a full disk. Defaults to false.
    pub fn refuse_writes(&self, refuse: bool) {
        self.with_server(|server, _| server.refuses_writes = refuse);
    }

    /// Makes each round trip take `latency`, half of it on the way to the server. Defaults to none.
    pub fn set_latency(&self, latency: Duration) {
        self.change_link(|link| link.delay = latency / 2..=latency / 2);
    }

    /// Sets the server's clock forward by `step`.
    pub fn set_clock_forward(&self, step: Duration) {
        self.step_clock(step, i64::saturating_add);
    }

    /// Sets the server's clock back by `step`.
    pub fn set_clock_back(&self, step: Duration) {
        self.step_clock(step, i64::saturating_sub);
    }

    fn step_clock(&self, step: Duration, apply: fn(i64, i64) -> i64) {
        let micros = i64::try_from(step.as_micros()).unwrap_or(i64::MAX);
        self.with_server(|server, _| server.step = apply(server.step, micros));
    }

    /// Runs a command on the server's keys, as another program would: `FLUSHALL`, `GET`, `DEL`,
    /// `PTTL`, or `SET` with `PX`. Returns the reply as text, or `None` for nil.
    ///
    /// # Errors
    ///
    /// The message of the error reply, also for a command that memory nodes do not support.
    pub fn command(&self, words: &[&str]) -> Result<Option<String>, &'static str> {
        let run = |state: &mut NetworkState| {
            state.fleet.replicate();
            state.fleet.access(self.index, state.fleet.now(), words)
        };
        self.memory.network.change(run).map(|reply| match reply {
            redis::Value::Okay => Some("OK".to_owned()),
            redis::Value::Int(number) => Some(number.to_string()),
            reply => codec::text(&reply).map(str::to_owned),
        })
    }

    /// The keys of the locks and semaphores that are held or waited for on this node. Empty if
    /// nothing was left behind.
    pub fn used(&self) -> Vec<String> {
        self.with_server(|server, now| locks_in_use(&server.store, now))
    }

    /// How many calls this node has handled, including those rejected as late. Handshakes and
    /// heartbeats do not count.
    pub fn calls(&self) -> u64 {
        self.with_server(|server, _| server.calls)
    }

    fn turn(&self, from: Condition, to: Condition) {
        self.with_server(|server, _| {
            server.condition = if server.condition == from {
                to
            } else {
                server.condition
            }
        });
    }

    fn change_link(&self, change: impl FnOnce(&mut Link)) {
        self.memory
            .network
            .change(|state| change(state.link(0, self.index)));
    }

    /// Runs `act` on the server, with the server's clock in milliseconds.
    fn with_server<T>(&self, act: impl FnOnce(&mut Server, i64) -> T) -> T {
        self.memory.network.change(|state| {
            state.fleet.replicate();
            let (now, server) = (state.fleet.now(), &mut state.fleet.servers[self.index]);
            act(server, server.millis(now))
        })
    }
}

impl fmt::Debug for MemoryServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemoryServer")
            .field(&host_name(self.index))
            .finish()
    }
}

/// A key without the hash tag that clients put in front of it in a Redis Cluster.
fn untagged(key: &str) -> &str {
    let tagged = key
        .split_once('}')
        .filter(|(tag, _)| tag.contains("redlock-fifo:"));
    tagged.map_or(key, |(_, key)| key)
}

/// The first keys of the locks and semaphores that have a holder or a queue, in order.
fn locks_in_use(store: &Store, now: i64) -> Vec<String> {
    let in_use = |key| match resource::owner_of(untagged(key)) {
        _ if key.contains(TERM) => None,
        // A semaphore's totals outlive its votes, and so does every counter.
        (owner, 0) if !owner.ends_with(SEMAPHORE) => Some(owner),
        (owner, 1) => Some(owner),
        (owner, 2) if owner.ends_with(SEMAPHORE) => {
            let (score, _) = store.members(now, key).ok()?.first()?;
            (-score > now).then_some(owner)
        }
        _ => None,
    };
    let locks: BTreeSet<&str> = store.keys(now).filter_map(in_use).collect();
    locks.into_iter().map(str::to_owned).collect()
}

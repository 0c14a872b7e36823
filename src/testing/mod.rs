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
    network::{HostId, Network},
    server::{Condition, Server, ServerId, ServerMode, host_name},
    store::Store,
};
use crate::{
    node::{Transport, codec},
    proto::resource::{self, Resource, SEMAPHORE, TERM},
    runtime::spawn,
};

/// The host that all clients of a [`MemoryDeployment`] run on.
const CLIENT_HOST: HostId = 0;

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
/// assert!(reports.try_lock("month-end", Duration::from_secs(10)).await.unwrap_err().is_busy());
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
        let mut setup = self.setup();
        let Some(deployment) = &mut setup.deployment else {
            panic!("only a replicated deployment can fail over");
        };

        self.network.change(|state| {
            for shard in 0..deployment.shards.len() {
                deployment.fail_over(state, shard);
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
        for server in self.servers() {
            server.change_condition(Condition::Running, Condition::Unreachable);
        }
        self.network.change(|state| {
            for connection in state.connections.values_mut() {
                connection.reset();
            }
        });

        let memory = self.clone();
        spawn(async move {
            tokio::time::sleep(duration).await;
            for server in memory.servers() {
                server.change_condition(Condition::Unreachable, Condition::Running);
            }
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
        let Some(deployment) = self.setup().deployment.clone() else {
            return self.servers().collect();
        };

        let shards = deployment.shards.iter();
        shards.map(|shard| self.server(shard.primary)).collect()
    }

    /// The URLs of the nodes.
    pub(crate) fn urls(&self) -> Vec<String> {
        if let Some(deployment) = &self.setup().deployment {
            return vec![deployment.url.clone()];
        }

        self.servers()
            .map(|server| format!("redis://{}", host_name(server.index)))
            .collect()
    }

    /// The network for a client whose keys begin with `prefix`.
    pub(crate) fn transport(&self, prefix: &str) -> Arc<dyn Transport> {
        let mut setup = self.setup();

        // Each prefix has a term record of its own.
        let is_new_prefix = setup.prefixes.insert(prefix.to_owned());
        if is_new_prefix && let Some(deployment) = &setup.deployment {
            deployment.backdate_first_term(&mut self.network.state(), prefix);
        }

        self.network.transport(CLIENT_HOST)
    }

    /// The lock and the semaphore `name`, under the key prefix of each client so far.
    fn resources_named(&self, name: &str) -> Vec<Resource> {
        let mut resources = Vec::new();
        for prefix in &self.setup().prefixes {
            resources.extend(Resource::lock(prefix, name).ok());
            resources.extend(Resource::semaphore(prefix, name).ok());
        }
        resources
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
            if let Some(deployment) = &setup.deployment {
                deployment.resync(state, self.index);
            }
        });
    }

    /// Hangs the server, as SIGSTOP does: requests are buffered and get no reply.
    pub fn pause(&self) {
        self.change_condition(Condition::Running, Condition::Paused);
    }

    /// Ends a [`pause`](Self::pause), and runs the pending requests in order.
    pub fn resume(&self) {
        self.change_condition(Condition::Paused, Condition::Running);
        self.memory.network.serve(self.index);
    }

    /// Forgets the holders and the waiters of the lock and the semaphore `name`, as an eviction
    /// would. A lease is lost once a quorum of the nodes has forgotten it, unless its holder can
    /// restore it during a restart's grace. `name` is the lock's name, without a client's
    /// `key_prefix`.
    ///
    /// As with a real eviction, another request can then get the lock before the holder notices.
    /// While the clock is paused, it can even get the same fencing token.
    pub fn forget(&self, name: &str) {
        let resources = self.memory.resources_named(name);
        let own_keys: Vec<&str> = resources.iter().flat_map(Resource::keys).collect();

        let mut stored_keys: Vec<String> = self.with_server(|server, now| {
            let keys = server.store.keys(now);
            keys.map(str::to_owned).collect()
        });
        stored_keys.retain(|key| own_keys.contains(&untagged(key)));

        // A command also reaches the replicas, as an eviction does.
        for key in stored_keys {
            let _ = self.command(&["DEL", &key]);
        }
    }

    /// Whether the server refuses all writes, like a server with a full disk. Defaults to false.
    pub fn refuse_writes(&self, refuse: bool) {
        self.with_server(|server, _| server.refuses_writes = refuse);
    }

    /// Makes each round trip take `latency`, half of it on the way to the server. Defaults to none.
    pub fn set_latency(&self, latency: Duration) {
        let one_way = latency / 2;
        self.memory.network.change(|state| {
            state.link(CLIENT_HOST, self.index).delay = one_way..=one_way;
        });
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
    /// Returns [`CommandError`] if the server refuses the command, or memory nodes do not support
    /// it.
    pub fn command(&self, words: &[&str]) -> Result<Option<String>, CommandError> {
        let reply = self.memory.network.change(|state| {
            state.fleet.replicate();
            let now = state.fleet.now();
            state.fleet.access(self.index, now, words)
        });
        let reply = reply.map_err(|message| CommandError { message })?;

        let text = match reply {
            redis::Value::Okay => Some("OK".to_owned()),
            redis::Value::Int(number) => Some(number.to_string()),
            reply => codec::text(&reply).map(str::to_owned),
        };
        Ok(text)
    }

    /// The keys of the locks and semaphores that are held or waited for on this node. Empty if
    /// nothing was left behind.
    pub fn keys_in_use(&self) -> Vec<String> {
        self.with_server(|server, now| locks_in_use(&server.store, now))
    }

    /// How many calls this node has handled, including those rejected as late. Handshakes and
    /// heartbeats do not count.
    pub fn call_count(&self) -> u64 {
        self.with_server(|server, _| server.calls)
    }

    /// Puts the server into the condition `to`, but only if it is in the condition `from`.
    fn change_condition(&self, from: Condition, to: Condition) {
        self.with_server(|server, _| {
            if server.condition == from {
                server.condition = to;
            }
        });
    }

    /// Runs `act` on the server, with the server's clock in milliseconds.
    fn with_server<T>(&self, act: impl FnOnce(&mut Server, i64) -> T) -> T {
        self.memory.network.change(|state| {
            state.fleet.replicate();

            let now = state.fleet.now();
            let server = &mut state.fleet.servers[self.index];
            let millis = server.millis(now);
            act(server, millis)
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

/// A memory node's error reply to a [`command`](MemoryServer::command).
///
/// It displays as the reply's text, which begins with a code such as `WRONGTYPE`.
///
/// # Examples
///
/// ```
/// use redlock_fifo::testing::MemoryDeployment;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let server = MemoryDeployment::new(1).server(0);
/// server.refuse_writes(true);
///
/// let error = server.command(&["DEL", "report"]).unwrap_err();
/// assert!(error.to_string().starts_with("MISCONF"));
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    message: &'static str,
}

/// A key without the hash tag that clients put in front of it in a Redis Cluster.
fn untagged(key: &str) -> &str {
    match key.split_once('}') {
        Some((tag, rest)) if tag.contains("redlock-fifo:") => rest,
        _ => key,
    }
}

/// The first keys of the locks and semaphores that have a holder or a queue, in order.
fn locks_in_use(store: &Store, now: i64) -> Vec<String> {
    let keys = store.keys(now);
    let locks: BTreeSet<&str> = keys
        .filter_map(|key| owner_if_in_use(store, now, key))
        .collect();
    locks.into_iter().map(str::to_owned).collect()
}

/// The first key of the lock or semaphore that `key` belongs to, if `key` shows that it is in use.
fn owner_if_in_use<'a>(store: &Store, now: i64, key: &'a str) -> Option<&'a str> {
    // The positions in `Resource::keys`.
    const FIRST_KEY: usize = 0;
    const QUEUE: usize = 1;
    const WAITERS: usize = 2;

    if key.contains(TERM) {
        return None;
    }

    let (owner, position) = resource::owner_of(untagged(key));
    let is_semaphore = owner.ends_with(SEMAPHORE);
    let is_in_use = match position {
        // A semaphore's first key has the total weight, which outlives the votes.
        FIRST_KEY => !is_semaphore,
        QUEUE => true,
        WAITERS => is_semaphore && has_unexpired_vote(store, now, key),
        // A counter outlives the votes too.
        _ => false,
    };
    is_in_use.then_some(owner)
}

/// Whether a semaphore's key `waiters` lists a vote that has not expired.
fn has_unexpired_vote(store: &Store, now: i64, waiters: &str) -> bool {
    // A vote's score is its negated expiry, so the vote that lasts longest comes first.
    match store.members(now, waiters) {
        Ok([(score, _), ..]) => -score > now,
        _ => false,
    }
}

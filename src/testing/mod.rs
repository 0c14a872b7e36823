//! Memory nodes: servers that live in this process.
//!
//! A memory node runs the crate's own scripts ([`lua`]) on keys in a plain map ([`store`]), so it follows the same rules
//! as a real server. It can also fail like one: it can be stopped, restarted empty, paused, slowed, flushed or made to
//! lose pushes, and its clock can be stepped.

pub(crate) mod lua;
mod server;
pub(crate) mod store;

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use self::{
    server::{Condition, MemoryLink, Server},
    store::Store,
};
use crate::{
    node::{Context, Node, wire},
    proto::resource::{self, Resource, SEMAPHORE},
    runtime::Clock,
};

/// A set of servers in this process, which several clients can share.
///
/// The nodes are independent, as a quorum requires. They follow tokio's clock, so a test under `tokio::time::pause`
/// runs instantly. Clones are handles on the same nodes.
///
/// # Examples
///
/// Two services share the nodes, one of which is down:
///
/// ```
/// # use std::time::Duration;
/// use redlock_fifo::{FifoRedlock, testing::MemoryCluster};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = MemoryCluster::new(3);
/// let billing = FifoRedlock::builder().memory(&cluster).connect().await?;
/// let reports = FifoRedlock::builder().memory(&cluster).connect().await?;
/// cluster.node(0).stop();
///
/// let guard = billing.lock("month-end", Duration::from_secs(10)).await?;
/// assert!(reports.try_lock("month-end", Duration::from_secs(10)).await?.is_none());
/// # guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct MemoryCluster {
    clock: Clock,
    servers: Arc<[Arc<Server>]>,
}

impl MemoryCluster {
    /// A cluster of `nodes` fresh nodes. Any odd number makes sense; 3 survives one failure, 5 two.
    pub fn new(nodes: usize) -> Self {
        let clock = Clock::tokio();
        let server = |index| Arc::new(Server::new(index, clock));
        Self { clock, servers: (0..nodes).map(server).collect() }
    }

    /// A handle on the node `index`, from 0.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn node(&self, index: usize) -> MemoryNode {
        MemoryNode(self.servers[index].clone())
    }

    /// Handles on all nodes.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = MemoryNode> + '_ {
        self.servers.iter().cloned().map(MemoryNode)
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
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
/// use redlock_fifo::{FifoRedlock, LeaseLost, testing::MemoryCluster};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = MemoryCluster::new(3);
/// let redlock = FifoRedlock::builder().memory(&cluster).connect().await?;
/// let guard = redlock.lock("report", Duration::from_secs(10)).await?;
/// cluster.nodes().for_each(|node| node.stop());
/// assert_eq!(guard.lost().await, LeaseLost::Expired);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct MemoryNode(Arc<Server>);

impl MemoryNode {
    /// A client's connection to this node.
    pub(crate) fn link(&self, context: Context) -> Arc<dyn Node> {
        Arc::new(MemoryLink::open(self.0.clone(), context))
    }

    /// Stops the node: every call fails at once, as on a refused connection.
    pub fn stop(&self) {
        let mut state = self.0.state();
        state.condition = Condition::Stopped;
        state.held_back.clear();
        state.tell_clients();
    }

    /// Restarts the node with no data, like a server without persistence. The node need not be stopped first.
    pub fn restart(&self) {
        let mut state = self.0.state();
        state.held_back.clear();
        state.store = Store::default();
        state.run += 1;
        state.started = self.0.clock.now();
        state.connect();
    }

    /// Makes the node answer on new connections, while calls on the old ones keep hanging.
    #[cfg(test)]
    pub(crate) fn reconnect(&self) {
        self.0.state().connect();
    }

    /// Hangs the node, as SIGSTOP does: requests are kept and nothing is answered.
    pub fn pause(&self) {
        let mut state = self.0.state();
        if state.condition == Condition::Running {
            state.condition = Condition::Paused;
        }
    }

    /// Ends a [`pause`](Self::pause), and runs the pending requests in order.
    pub fn resume(&self) {
        let mut state = self.0.state();
        if state.condition == Condition::Paused {
            state.condition = Condition::Running;
            for job in std::mem::take(&mut state.held_back) {
                job(&mut state);
            }
        }
    }

    /// Forgets the holders and the waiters of the lock and the semaphore `name`, as an eviction would. A lease is lost once
    /// a quorum of the nodes has forgotten it. `name` is the lock's name, without a client's `key_prefix`.
    pub fn forget(&self, name: &str) {
        let state = &mut *self.0.state();
        for prefix in state.clients.iter().map(|client| &client.settings.key_prefix) {
            let resources = [Resource::lock(prefix, name), Resource::semaphore(prefix, name)];
            resources
                .iter()
                .flatten()
                .flat_map(Resource::keys)
                .for_each(|key| state.store.delete(key));
        }
    }

    /// Whether the node refuses all writes, as a server does whose disk is full. Defaults to false.
    pub fn refuse_writes(&self, refuse: bool) {
        self.0.state().refuses_writes = refuse;
    }

    /// Makes each call take `latency`, half of it on the way to the node. Defaults to none.
    pub fn set_latency(&self, latency: Duration) {
        self.0.state().latency = latency;
    }

    /// Whether the node loses the messages that notify waiters of their turn. Defaults to false.
    pub fn lose_pushes(&self, lose: bool) {
        self.0.state().deaf = lose;
    }

    /// Moves the node's clock by `seconds`, back if negative.
    pub fn step_clock(&self, seconds: f64) {
        let mut state = self.0.state();
        state.step = state.step.saturating_add((seconds * 1e6) as i64);
    }

    /// Runs a command on the node's keys, as another program would: `FLUSHALL`, `GET`, `DEL`, `PTTL`, or `SET` with `PX`.
    /// Returns the reply as text, or `None` for nil.
    ///
    /// # Errors
    ///
    /// The message of the error reply, also for a command that memory nodes do not support.
    pub fn command(&self, words: &[&str]) -> Result<Option<String>, &'static str> {
        self.with_store(|store, now| store.command(now, words)).map(|reply| match reply {
            redis::Value::Okay => Some("OK".to_owned()),
            redis::Value::Int(number) => Some(number.to_string()),
            reply => wire::text(&reply).map(str::to_owned),
        })
    }

    /// The keys of the locks and semaphores that are held or waited for on this node. Empty if nothing was left behind.
    pub fn used(&self) -> Vec<String> {
        self.with_store(|store, now| locks_in_use(store, now))
    }

    /// How many calls this node has handled, including those rejected as late.
    pub fn calls(&self) -> u64 {
        self.0.state().calls
    }

    /// Runs `act` on the node's keys, with the node's clock in milliseconds.
    fn with_store<T>(&self, act: impl FnOnce(&mut Store, i64) -> T) -> T {
        let mut state = self.0.state();
        let now = state.micros(self.0.clock) / 1000;
        act(&mut state.store, now as i64)
    }
}

impl fmt::Debug for MemoryNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemoryNode").field(&self.0.name).finish()
    }
}

/// The first keys of the locks and semaphores that have a holder or a line, in order.
pub(crate) fn locks_in_use(store: &Store, now: i64) -> Vec<String> {
    let in_use = |key| match resource::owner_of(key) {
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

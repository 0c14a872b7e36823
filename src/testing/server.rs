//! The fake server: a lone server, a primary or a replica, a sentinel, or a member of a cluster.
//!
//! This module holds the servers' state. [`replication`](super::replication) copies writes between
//! them, and [`commands`](super::commands) replies to their clients.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use super::store::Store;
use crate::{
    node::codec::Script,
    runtime::{Clock, MEMORY_EPOCH_MILLIS, Rng},
};

/// A server's index in its [`Fleet`].
pub(crate) type ServerId = usize;

/// The port of every server.
pub(crate) const PORT: u16 = 6379;

/// The name under which sentinels know their primary.
pub(crate) const SERVICE: &str = "locks";

/// The name that always resolves to this server.
pub(crate) fn host_name(server: ServerId) -> String {
    format!("memory-{server}")
}

/// All servers of one network.
pub(crate) struct Fleet {
    pub(crate) clock: Clock,
    pub(crate) servers: Vec<Server>,
}

pub(crate) struct Server {
    pub(crate) mode: ServerMode,
    pub(crate) condition: Condition,
    pub(crate) store: Store,
    pub(crate) replication: ReplicationState,
    /// The primaries according to this sentinel or cluster member. A sentinel knows only one.
    pub(crate) view: Vec<Shard>,
    /// Whether this sentinel knows the others. After a reset, it has to meet them again.
    pub(crate) knows_peers: bool,
    /// How far the clock has been stepped, in microseconds, and how fast it runs, in millionths.
    pub(crate) step: i64,
    pub(crate) drift: i64,
    /// The clock's reading when the server started, in seconds.
    pub(crate) started: u64,
    /// Until then the server is busy with the last command.
    pub(crate) busy_until: Duration,
    pub(crate) refuses_writes: bool,
    /// How many scripts the server has run for locks and for operators.
    pub(crate) calls: u64,
    /// A command that scripts may not call, as on some managed services.
    pub(crate) denied_to_scripts: Option<&'static str>,
    /// The server whose host name the sentinels and the cluster announce for this one.
    pub(crate) announced_as: ServerId,
    pub(crate) run_id: u128,
    pub(crate) scripts: BTreeMap<String, Script>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerMode {
    Standalone,
    Sentinel,
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Running,
    Paused,
    /// The server refuses connections, but keeps its data.
    Unreachable,
    Stopped,
}

/// The primary of some hash slots.
#[derive(Clone, Debug)]
pub(crate) struct Shard {
    pub(crate) slots: Range<usize>,
    pub(crate) primary: ServerId,
    /// Rises with each failover.
    pub(crate) epoch: u64,
}

/// One server's part in a replicated group.
pub(crate) struct ReplicationState {
    /// The server that this one replicates; `None` if this server acts as a primary.
    pub(crate) primary: Option<ServerId>,
    /// How long a write takes to reach this replica.
    pub(crate) lag: Duration,
    /// The replicas that this server lists, each with the offset and the time of its last
    /// acknowledgement.
    pub(crate) replicas: BTreeMap<ServerId, (u64, Duration)>,
    /// How often a replica has attached.
    pub(super) syncs: u64,
    pub(super) id: u128,
    pub(super) offset: u64,
    /// The id of the previous stream, and the offset at which it ended.
    pub(super) former: Option<(u128, u64)>,
    pub(super) has_backlog: bool,
    pub(super) incoming: VecDeque<Write>,
    pub(super) next_acknowledgement: Duration,
}

/// A write on its way to a replica.
pub(super) struct Write {
    pub(super) arrives: Duration,
    /// The primary's clock. Expiries are replicated as absolute times.
    pub(super) millis: i64,
    pub(super) words: Vec<String>,
}

impl ReplicationState {
    /// The state of a server that has just started.
    pub(super) fn new() -> Self {
        Self {
            primary: None,
            lag: Duration::ZERO,
            replicas: BTreeMap::new(),
            syncs: 0,
            id: Rng.uuid().as_u128(),
            offset: 0,
            former: None,
            has_backlog: false,
            incoming: VecDeque::new(),
            next_acknowledgement: Duration::ZERO,
        }
    }
}

impl Server {
    /// The server's clock at the network's time `now`.
    pub(crate) fn micros(&self, now: Duration) -> u64 {
        let elapsed = now.as_micros() as i128 * (1_000_000 + i128::from(self.drift)) / 1_000_000;
        (i128::from(MEMORY_EPOCH_MILLIS) * 1000 + elapsed + i128::from(self.step)).max(0) as u64
    }

    pub(crate) fn millis(&self, now: Duration) -> i64 {
        (self.micros(now) / 1000) as i64
    }
}

impl Fleet {
    /// The time since the network was made.
    pub(crate) fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    pub(crate) fn is_running(&self, index: ServerId) -> bool {
        self.servers[index].condition == Condition::Running
    }

    /// Starts another server.
    pub(crate) fn add(&mut self, mode: ServerMode) -> ServerId {
        self.servers.push(Server {
            mode,
            condition: Condition::Stopped,
            store: Store::default(),
            replication: ReplicationState::new(),
            view: Vec::new(),
            knows_peers: true,
            step: 0,
            drift: 0,
            started: 0,
            busy_until: Duration::ZERO,
            refuses_writes: false,
            calls: 0,
            denied_to_scripts: None,
            announced_as: self.servers.len(),
            run_id: 0,
            scripts: BTreeMap::new(),
        });
        self.start(self.servers.len() - 1);
        self.servers.len() - 1
    }

    /// Starts a new process for a stopped server. It is empty, and is not a replica.
    pub(crate) fn start(&mut self, index: ServerId) {
        let now = self.now();
        let server = &mut self.servers[index];
        (server.store, server.replication) = (Store::default(), ReplicationState::new());
        (server.run_id, server.started) = (Rng.uuid().as_u128(), server.micros(now) / 1_000_000);
        (server.condition, server.busy_until) = (Condition::Running, Duration::ZERO);
        server.scripts.clear();
    }
}

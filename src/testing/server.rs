//! The fake server: a lone server, a primary or a replica, a sentinel, or a member of a cluster.
//!
//! This module holds the servers' state. [`replication`](super::replication) copies writes between
//! them, and [`commands`](super::commands) replies to their clients.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use super::{lua::Loaded, store::Store};
use crate::runtime::{Clock, MEMORY_EPOCH_MILLIS, Rng};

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

/// One server. Its address and its clock outlast a restart, and its data does not.
pub(crate) struct Server {
    pub(crate) mode: ServerMode,
    pub(crate) condition: Condition,
    pub(crate) store: Store,
    pub(crate) replication: ReplicationState,
    /// The primaries according to this sentinel or cluster member. A sentinel knows only one.
    pub(crate) view: Vec<Shard>,
    /// Whether this sentinel knows the others. After a reset, it has to meet them again.
    pub(crate) knows_peers: bool,
    /// How far the clock has been stepped, in microseconds.
    pub(crate) step: i64,
    /// How much faster the clock runs than the network's, in millionths.
    pub(crate) drift: i64,
    /// The clock's reading when the server started, in seconds.
    pub(crate) started: u64,
    /// Until then the server is busy with the last command.
    pub(crate) busy_until: Duration,
    pub(crate) refuses_writes: bool,
    /// Whether the server, as a replica, counts `PX` and `PEXPIRE` from their arrival, on its own
    /// clock. From version 7 on, the primary sends the time of the expiry instead.
    pub(crate) is_redis_6: bool,
    /// How many scripts the server has run for locks and for operators.
    pub(crate) calls: u64,
    /// A command that scripts may not call, as on some managed services.
    pub(crate) denied_to_scripts: Option<&'static str>,
    /// The server whose host name the sentinels and the cluster announce for this one.
    pub(crate) announced_as: ServerId,
    pub(crate) run_id: u128,
    /// The scripts that have been loaded, by their hashes.
    pub(crate) scripts: BTreeMap<String, Loaded>,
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
    /// The replicas that this server lists, each with its last acknowledgement.
    pub(crate) replicas: BTreeMap<ServerId, Acknowledgement>,
    /// How often a replica has attached.
    pub(super) syncs: u64,
    /// The id of the stream of writes.
    pub(super) id: u128,
    /// How many writes of the stream this server has.
    pub(super) offset: u64,
    /// The stream that this one continues, since a promotion.
    pub(super) former: Option<FormerStream>,
    /// Whether the server has had or been a replica. Only then does it count its writes.
    pub(super) has_backlog: bool,
    pub(super) incoming: VecDeque<Write>,
    pub(super) next_acknowledgement: Duration,
}

/// A replica's report to its primary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acknowledgement {
    pub(super) offset: u64,
    pub(super) heard_at: Duration,
}

/// A stream of writes that a promotion has ended.
#[derive(Clone, Copy)]
pub(super) struct FormerStream {
    pub(super) id: u128,
    pub(super) end_offset: u64,
}

/// A write on its way to a replica.
pub(super) struct Write {
    pub(super) arrives_at: Duration,
    /// The primary's clock when it made the write.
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
    /// The server's clock at the network's time `now`, in microseconds since 1970.
    pub(crate) fn micros(&self, now: Duration) -> u64 {
        let rate = 1_000_000 + i128::from(self.drift);
        let elapsed = now.as_micros() as i128 * rate / 1_000_000;
        let epoch = i128::from(MEMORY_EPOCH_MILLIS) * 1000;

        let reading = epoch + elapsed + i128::from(self.step);
        reading.max(0) as u64
    }

    /// Like [`micros`](Self::micros), in milliseconds.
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
        let index = self.servers.len();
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
            is_redis_6: false,
            calls: 0,
            denied_to_scripts: None,
            announced_as: index,
            run_id: 0,
            scripts: BTreeMap::new(),
        });

        self.start(index);
        index
    }

    /// Starts a new process for a stopped server. It is empty, and is not a replica.
    pub(crate) fn start(&mut self, index: ServerId) {
        let now = self.now();
        let server = &mut self.servers[index];

        server.store = Store::default();
        server.scripts.clear();
        server.replication = ReplicationState::new();

        server.run_id = Rng.uuid().as_u128();
        server.started = server.micros(now) / 1_000_000;
        server.condition = Condition::Running;
        server.busy_until = Duration::ZERO;
    }
}

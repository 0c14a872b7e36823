//! The public API, a file per feature, on memory nodes: no server is needed, and time is virtual.

// A test may fail by panicking, and measures the time that the code under test must not read.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../common/chance.rs"]
#[allow(dead_code)]
mod chance;
#[path = "../common/cluster.rs"]
mod cluster;
#[path = "../common/events.rs"]
mod events;
#[path = "../common/memory.rs"]
mod memory;
#[path = "../common/recorder.rs"]
mod recorder;

mod admin;
#[path = "../behaviour/mod.rs"]
mod behaviour;
mod cancellation;
mod config;
mod forms;
mod handoff;
mod health;
mod layering;
mod lease;
mod line;
mod lock;
mod lock_all;
mod long_line;
mod manual;
mod memory_nodes;
mod metrics;
mod node_faults;
mod permits;
mod renewal;
mod restarts;
mod rig;
mod runtimes;
mod settings;
mod shutdown;
mod telemetry;
mod tickets;
mod time_limits;
mod tokens;
mod try_lock;
mod types;
mod work;

/// The nodes that the behaviours run on here.
type Kind = redlock_fifo::testing::MemoryCluster;

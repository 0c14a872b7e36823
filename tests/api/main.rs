//! The public API, a file per feature, on memory nodes: no server is needed, and time is virtual.

// Tests may panic and read the clock, unlike the code under test.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod admin;
mod cancellation;
mod config;
mod errors;
mod failing_reports;
mod forms;
mod handoff;
mod health;
mod late_turns;
mod lease;
mod lock;
mod lock_all;
mod long_queue;
mod manual;
mod memory_nodes;
mod metrics;
mod node_faults;
mod one_server;
mod options;
mod order;
mod outage;
mod partitions;
mod permits;
mod queue;
mod renewal;
mod restarts;
mod rig;
mod runtimes;
mod schedules;
mod settings;
mod shared;
mod shutdown;
mod telemetry;
mod tickets;
mod time_limits;
mod tokens;
mod try_lock;
mod types;
mod work;

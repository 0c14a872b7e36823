//! What needs real servers and real processes, through the public API.

// A test may fail by panicking, and measures the time that the code under test must not read.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../common/chance.rs"]
mod chance;
#[path = "../common/clients.rs"]
mod clients;
#[path = "../common/cluster.rs"]
mod cluster;
#[path = "../common/events.rs"]
mod events;
#[path = "../common/servers.rs"]
mod nodes;
#[path = "../common/recorder.rs"]
mod recorder;

mod addresses;
#[path = "../behaviour/mod.rs"]
mod behaviour;
mod bursts;
mod chaos;
mod connections;
mod contention;
mod counts;
mod deaths;
mod harness;
mod health;
mod hostile;
mod keys;
mod lost_updates;
mod peers;
mod permits;
mod refusals;
mod restarts;
mod rollouts;
mod runtimes;
mod services;
mod setups;
mod soak;
mod supplied;
mod tls;
mod tool;
mod warnings;

/// The nodes that the behaviours run on here.
type Kind = nodes::Servers;

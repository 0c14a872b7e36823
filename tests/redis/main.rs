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
mod answers;
#[path = "../behaviour/mod.rs"]
mod behaviour;
mod cancelled;
mod causes;
mod chaos;
mod clocks;
mod counts;
mod deaths;
mod end_to_end;
mod fake;
mod handoff;
mod hostile;
mod left_over;
mod links;
mod listeners;
mod lost_updates;
mod memory_full;
mod misbehaviour;
#[cfg(unix)]
mod moved;
mod node_loss;
mod operating;
mod peers;
mod process;
mod refused_writes;
mod rollouts;
mod rounds;
mod runtimes;
mod services;
mod setups;
mod snapshots;
mod soak;
mod standing;
mod supplied;
mod telemetry;
mod tls;
mod tool;
mod votes;
mod worker;

/// The nodes that the behaviours run on here.
type Kind = nodes::Servers;

//! Failovers on real servers: a primary behind an address, Sentinel, and a cluster.

// A test may fail by panicking, and measures the time that the code under test must not read.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod address;
#[allow(dead_code)] // This binary needs only some of it.
#[path = "../common/chance.rs"]
mod chance;
mod cluster;
#[path = "../common/events.rs"]
mod events;
mod ledger;
#[path = "../common/recorder.rs"]
mod recorder;
mod relay;
mod rig;
mod sentinel;
mod shards;
mod slots;

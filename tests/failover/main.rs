//! Failovers on real servers: a primary behind an address, Sentinel, and a cluster.

// A test may fail by panicking, and measures the time that the code under test must not read.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod address;
mod cluster;
mod ledger;
mod relay;
mod rig;
mod sentinel;
mod shards;
mod slots;

//! What only real servers can show, through the public API: logins, TLS, full disks, other programs' keys, and the
//! number of calls.

// A test may fail by panicking, and measures the time that the code under test must not read.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod cluster;
mod counts;
mod health;
mod keys;
mod peers;
mod refusals;
mod replicas;
mod runtimes;
mod sentinel;
mod setups;
mod supplied;
mod tls;

//! What only real servers can show, through the public API: logins, TLS, full disks, other
//! programs' keys, and the number of calls.

// Tests may panic and read the clock, unlike the code under test.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod cluster;
mod counts;
mod health;
mod io_threads;
mod isolation;
mod keys;
mod peers;
mod refusals;
mod replicas;
mod restarts;
mod runtimes;
mod sentinel;
mod setups;
mod supplied;
#[cfg(target_os = "linux")]
mod threads;
mod tls;

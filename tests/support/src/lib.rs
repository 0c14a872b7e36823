//! What the tests of redlock-fifo share: real servers, a proxy in front of them, and listeners for
//! events and metrics.

mod clients;
pub mod cluster;
pub mod events;
pub mod proxy;
pub mod recorder;
pub mod sentinel;
mod server;

pub use clients::*;
pub use server::Server;

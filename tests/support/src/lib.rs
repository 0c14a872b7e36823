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
pub use server::{Server, send_signal};

/// Chooses the size of a large test: `small` for a plain `cargo test`, which is not optimized, and
/// `full` if `FULL_SIZE` is set, as in CI.
pub fn size<T>(small: T, full: T) -> T {
    let is_full_size = std::env::var_os("FULL_SIZE").is_some();
    if is_full_size { full } else { small }
}

//! A distributed lock on Redis or Valkey, for Tokio. Requests are served in the order in which they
//! arrive, and the lock is held until its guard is dropped.
//!
//! ```
//! use redlock_fifo::FifoRedlock;
//! use std::time::Duration;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let redlock = FifoRedlock::in_memory(3);
//! # if false {
//! let redlock = FifoRedlock::connect("redis://my-redis").await?;
//! # }
//! let invoice = redlock.lock("invoice:42", Duration::from_secs(10));
//! // Waits in the queue, and stops the work if the lock is lost.
//! invoice.run(|lease| send_invoice(lease.fencing_token())).await??;
//! # async fn send_invoice(_: u64) -> Result<(), std::io::Error> { Ok(()) }
//! # Ok(())
//! # }
//! ```
//!
//! | you want | call |
//! |---|---|
//! | one job at a time, stopped when the lock is lost | [`lock(name, ttl)`](FifoRedlock::lock)[`.run(work)`](LockRequest::run) |
//! | a guard to drop when done | [`lock(name, ttl).await`](FifoRedlock::lock) |
//! | a place in the queue and its position | [`lock(name, ttl).enqueue()`](LockRequest::enqueue), then [`Ticket::acquire`] |
//! | the lock only if it is free | [`try_lock`](FifoRedlock::try_lock) |
//! | a scheduled job once per tick | [`min_hold`](LockRequest::min_hold) and [`wait_for_servers`](LockRequest::wait_for_servers) |
//! | several locks, all or none | [`lock_all`](FifoRedlock::lock_all) |
//! | many readers, one writer | [`lock(name, ttl).shared()`](LockRequest::shared) for the readers |
//! | at most *n* at a time | [`semaphore`](FifoRedlock::semaphore), then [`acquire`](Semaphore::acquire) or [`acquire_many`](Semaphore::acquire_many) |
//! | one leader | [`lock(name, ttl).lead(work)`](LockRequest::lead) |
//! | to see the holders and the waiters, or find the leader | [`admin`](FifoRedlock::admin) |
//! | to start while Redis is down | [`connect_lazy`](Builder::connect_lazy), and [`health`](FifoRedlock::health) for `/healthz` |
//! | to stop on SIGTERM | [`shutdown`](FifoRedlock::shutdown) |
//!
//! By default, a request gives up after 12 s at the same position in the queue. If the holder may
//! work for longer, add [`.wait_forever()`](LockRequest::wait_forever) or
//! [`.wait_timeout(d)`](LockRequest::wait_timeout) to the request. Guards renew themselves, so the
//! ttl need not cover the job. The ttl is how long a crashed holder blocks others.
//!
//! Start with the [recipes](docs::recipes). The [manual](docs) also covers settings, monitoring and
//! troubleshooting.
//!
//! # What it promises
//!
//! - A lock has one exclusive holder or any number of readers, provided clocks drift by at most 1 %
//!   and you stop when the lease is [lost](LockGuard::lost). [`run`](LockRequest::run) stops the
//!   work for you.
//! - Each exclusive holder gets a higher [fencing token](LockGuard::fencing_token), so a store can
//!   reject late writes.
//! - Requests are served in the order in which they arrived, however many wait. A waiter whose
//!   process has ended usually delays nobody.
//! - A lease is extended in the background until its guard is dropped, and is reported
//!   [lost](LockGuard::lost) before anyone else can get it.
//! - A cancelled wait leaves nothing behind. A [`Ticket`] keeps its place across cancelled waits.
//! - A failover of a managed primary, Sentinel or a cluster causes no second holder, under the
//!   conditions in [*Which Redis?*](docs::which_redis)
//! - Locking continues while a minority of the nodes hangs or is down.
//!
//! Each promise has a number and tests; see the [guarantees](docs::guarantees).
//!
//! # Limits
//!
//! Set `maxmemory-policy noeviction`, or a full server can drop a lock. A lock's name is its Redis
//! key, so set [`key_prefix`](Builder::key_prefix) if your data could have the same names.
//!
//! After a failover, new locks pause for about a second. After a restart, or if a client is missing
//! in a failover, they [pause](docs::which_redis) for 30 to 43 s.
//!
//! A process that is paused between a check and a write can write after its lease has ended, so let
//! the store compare fencing tokens. Not supported: re-entrance, upgrading a reader to a writer,
//! priorities, and blocking calls.
//!
//! # Features
//!
//! All features are off by default.
//!
//! - `cli` builds `redlock-fifo`, a [tool for operators](docs::operating). It also adds a hidden
//!   module for that tool, which is not part of the API.
//! - `metrics` reports [metrics](docs::monitoring) through the `metrics` facade.
//! - `serde` adds `Config`, which reads the settings from a file or the environment.
//! - `test-util` adds [nodes in memory](docs::testing) for your tests. It builds Lua with a C
//!   compiler.
//! - `tls-ring` and `tls-aws-lc-rs` enable [`rediss://` URLs](docs::settings#tls), using rustls
//!   with that crypto provider. `tls` uses only the one that the process has installed.
//!
//! # Runtimes
//!
//! A client lives on the Tokio runtime on which it was connected. That runtime needs time enabled,
//! and I/O for real servers. After that runtime has ended, every call that needs the nodes fails
//! with [`ErrorKind::Stopped`]. The client's futures may be polled on any Tokio runtime that has
//! time enabled. Like `tokio::time::sleep`, they panic outside of one.

// Shows on docs.rs which items need a feature.
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
mod client;
mod driver;
mod error;
mod health;
mod lock;
mod node;
mod proto;
mod runtime;
mod settings;
mod telemetry;
#[cfg(feature = "test-util")]
pub mod testing;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod unstable;

// These need the repository, whose tests turn that feature on.
#[cfg(feature = "test-util")]
#[cfg(test)]
mod tests;

pub use client::FifoRedlock;
pub use client::builder::{Builder, IntoUrls};
#[cfg(feature = "serde")]
pub use client::config::Config;
pub use client::semaphore::Semaphore;
pub use error::{BuildError, Error, ErrorKind, LeaseLost, NodeError, NodeErrorKind, StillHeld};
pub use health::{Health, NodeHealth, Recovery};
pub use lock::guard::{Lease, LockGuard, WaitForLoss};
pub use lock::request::LockRequest;
pub use lock::ticket::{Positions, Ticket};
/// The version of redis-rs whose connections [`Builder::connection`] takes.
pub use redis;
pub use settings::Credentials;

// `links.md` precedes each page because the first definition of a link wins. It replaces the file
// links at the end of the page, which are for reading the repository.
#[doc = include_str!("docs/links.md")]
#[doc = include_str!("docs/README.md")]
pub mod docs {
    #[doc = include_str!("docs/links.md")]
    // The code on this page and on `monitoring` is a copy of programs in `examples`, and is
    // compiled there.
    #[cfg_attr(not(doctest), doc = include_str!("docs/recipes.md"))]
    pub mod recipes {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/which_redis.md")]
    pub mod which_redis {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/settings.md")]
    pub mod settings {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/operating.md")]
    pub mod operating {}
    #[doc = include_str!("docs/links.md")]
    #[cfg_attr(not(doctest), doc = include_str!("docs/monitoring.md"))]
    pub mod monitoring {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/testing.md")]
    pub mod testing {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/migrating.md")]
    pub mod migrating {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/guarantees.md")]
    pub mod guarantees {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/protocol.md")]
    pub mod protocol {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/failover.md")]
    pub mod failover {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/faults.md")]
    pub mod faults {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/performance.md")]
    pub mod performance {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/comparison.md")]
    pub mod comparison {}
}

/// The README's examples are compiled with the others.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

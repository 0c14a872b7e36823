//! A fair distributed lock for Tokio, on Redis or Valkey. It is like `tokio::sync::Mutex`, but works
//! across processes and machines: callers wait in a queue, and whoever asked first is served first.
//!
//! ```no_run
//! use redlock_fifo::FifoRedlock;
//! use std::{error::Error, time::Duration};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn Error>> {
//!     let redlock = FifoRedlock::connect("redis://127.0.0.1").await?;
//!     let outcome = back_up(&redlock).await;
//!
//!     // Always shut down before you exit. This waits up to 25 s for your locks to be released,
//!     // and then cancels any work still inside `run`.
//!     redlock.shutdown(Duration::from_secs(25)).await?;
//!     outcome
//! }
//!
//! async fn back_up(redlock: &FifoRedlock) -> Result<(), Box<dyn Error>> {
//!     let guard = redlock.lock("backup", Duration::from_secs(10)).await?;
//!     let work = |_lease| async {
//!         println!("No other process runs a backup now.");
//!         tokio::time::sleep(Duration::from_secs(5)).await;
//!     };
//!     guard.run(work).await?; // Runs the work, and then releases the lock.
//!     Ok(())
//! }
//! ```
//!
//! You hold the lock until `run` ends, or you drop the guard. The ten seconds are the lock's *ttl*,
//! its time to live in Redis. The client keeps renewing the lock in the background, so the ttl need
//! not cover your work, unless that work [blocks its thread](#runtimes). The ttl decides how long
//! the lock stays taken if your process dies, and how long an outage of Redis the lock survives.
//!
//! By default, a request gives up after 12 s without moving up in the queue, even if the holder is
//! still working. To limit the whole wait instead, use [`wait_timeout`](LockRequest::wait_timeout).
//! For no limit, use [`wait_forever`](LockRequest::wait_forever).
//!
//! Unlike a mutex, a distributed lock can be lost while you hold it. These pages therefore call a
//! holder's claim on a lock its *lease*. [`run`](LockGuard::run) stops polling your work when the
//! lease is lost, before anyone else gets the lock. The work's destructors can still run beside the
//! next holder, and so can a statement that was already sent. Without `run`, all your work goes on.
//! In a handler, give the guard and the work
//! [a task of their own](docs::recipes#work-begins-and-ends-inside-run). If a caller's retry must
//! not repeat the work, follow the [payment recipe](docs::recipes#a-payment).
//!
//! # Which call
//!
//! | you want | call |
//! |---|---|
//! | a guard to drop when you are done | [`lock(name, ttl).await`](FifoRedlock::lock) |
//! | work that stops if the lock is lost | [`lock(name, ttl).run(work)`](LockRequest::run) |
//! | the lock only if it is free | [`try_lock`](FifoRedlock::try_lock) |
//! | to see your position in the queue | [`lock(name, ttl).enqueue()`](LockRequest::enqueue), then [`Ticket::acquire`] |
//! | a scheduled job that runs at most once | [`min_hold`](LockRequest::min_hold) and [`wait_for_servers`](LockRequest::wait_for_servers) |
//! | several locks, all or none | [`lock_all`](FifoRedlock::lock_all) |
//! | many readers or one writer | [`lock(name, ttl).shared()`](LockRequest::shared) for the readers |
//! | at most *n* holders at a time | [`semaphore`](FifoRedlock::semaphore), then [`acquire`](Semaphore::acquire) or [`acquire_many`](Semaphore::acquire_many) |
//! | one leader among the instances of your service | [`lock(name, ttl).lead(work)`](LockRequest::lead) |
//! | to see the holders and the waiters, or find the leader | [`admin`](FifoRedlock::admin) |
//! | to start while Redis is down | [`connect_lazy`](Builder::connect_lazy), and [`health`](FifoRedlock::health) for `/healthz` |
//! | to stop on SIGTERM | [`shutdown`](FifoRedlock::shutdown) |
//!
//! The [recipes](docs::recipes) show most of these calls. The [manual](docs) has all other topics.
//!
//! # What it promises
//!
//! - A lock has one exclusive holder or any number of readers, provided that you stop when the
//!   lease is [lost](LockGuard::lost).
//! - Requests are served in the order in which they arrived, with
//!   [some exceptions](docs::guarantees#fairness). A waiter whose process has ended usually delays
//!   nobody.
//! - A cancelled wait leaves nothing behind.
//! - A restart or a failover of Redis causes no second holder. If any client uses `localhost`, that
//!   holds for a restart only if you set [`wait_after_cold_start`](Builder::wait_after_cold_start)
//!   in all clients.
//!
//! The [guarantees](docs::guarantees) give the exact promises, and their assumptions.
//!
//! # Which Redis
//!
//! Use Redis 6.0 or newer (6.2 with Sentinel), or Valkey: a single server, a managed Redis,
//! Sentinel, a cluster, or several independent servers. Each URL is called a *node*. A lock needs
//! a *quorum*, which is more than half of the nodes. With one URL, that node is the quorum.
//!
//! - Set `maxmemory-policy noeviction`, or a full server can drop a lock that is held.
//! - A lock's name is its Redis key. If the server holds other data, set
//!   [`key_prefix`](Builder::key_prefix).
//! - A server that has just started grants no lock for 30 to 43 s. A new client skips that wait if
//!   all servers are on `localhost`, without replicas, sentinels or a cluster. After a failover,
//!   locks usually pause for a second or two.
//! - Use a ttl of 30 s for work that should survive a crash of Redis. Even then,
//!   [some crashes end the lock](docs::deploying#which-crashes-a-held-lock-survives).
//!
//! [Deploying](docs::deploying) has a checklist for each set-up, and the cost of each event.
//!
//! # What it does not do
//!
//! It cannot stop a paused process from writing after its lock has expired, so let your database
//! check the [fencing token](LockGuard::fencing_token). It has no re-entrant locks, no upgrade from
//! reader to writer, no priorities and no blocking calls.
//!
//! # Features
//!
//! All features are off by default.
//!
//! - `cli` builds `redlock-fifo`, a [tool for operators](docs::operating). It also adds a hidden
//!   module for that tool, which is not part of the API.
//! - `metrics` reports [metrics](docs::operating#monitoring) through the `metrics` facade.
//! - `serde` adds `Config`, which lets `serde` read the settings, for example from a file.
//! - `test-util` adds [nodes in memory](docs::testing) for your tests. It builds Lua with a C
//!   compiler.
//! - `tls-ring` and `tls-aws-lc-rs` enable [`rediss://` URLs](docs::deploying#tls), using rustls
//!   with that crypto provider. Choose the one that your program already has. `tls` uses only the
//!   one that the process has installed.
//!
//! # Runtimes
//!
//! A client lives on the Tokio runtime on which it was connected. That runtime needs time enabled,
//! and I/O for real servers. After that runtime has ended, every call that needs the nodes fails
//! with [`ErrorKind::Stopped`]. The client's futures may be polled on any Tokio runtime that has
//! time enabled. Like `tokio::time::sleep`, they panic outside of one.
//!
//! One blocking call on the client's runtime can stop its renewals, even if other workers are idle.
//! If your service blocks, or a static client must outlive the runtime that first uses it, give the
//! client [its own thread](docs::recipes#a-client-on-its-own-thread).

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
pub use lock::request::{LockRequest, TryLock};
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
    // The code on this page and on `operating` is a copy of programs in `examples`, and is compiled
    // there.
    #[cfg_attr(not(doctest), doc = include_str!("docs/recipes.md"))]
    pub mod recipes {}
    #[doc = include_str!("docs/links.md")]
    #[doc = include_str!("docs/deploying.md")]
    pub mod deploying {}
    #[doc = include_str!("docs/links.md")]
    #[cfg_attr(not(doctest), doc = include_str!("docs/operating.md"))]
    pub mod operating {}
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
}

/// The README's examples are compiled with the others.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

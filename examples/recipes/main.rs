//! The recipes of the manual, as programs that assert their outcome.
//!
//! `cargo run -p recipes -- NAME` runs one recipe, and `all` runs them all. The nodes are in memory
//! unless you set `REDIS_URLS=redis://a,redis://b,redis://c`.
//!
//! Each file starts with the code that `src/docs/recipes.md` shows. The function `demo` after it
//! runs that code.

mod cache_fill;
mod deploy_queue;
mod environment;
mod fencing;
mod handler;
mod health;
mod http;
mod leader;
mod long_job;
mod per_tick;
mod permits;
mod readme;
mod serverless;
mod sigterm;
mod transfer;

use std::{env, error::Error, sync::LazyLock, time::Duration};

use futures::future::LocalBoxFuture;
use redlock_fifo::{BuildError, FifoRedlock, admin::Handoff, testing::MemoryDeployment};
use rustix::process::{Signal, getpid, kill_process};

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
type Demo = fn(&FifoRedlock) -> LocalBoxFuture<'_, Outcome>;

const RECIPES: &[(&str, Demo)] = &[
    ("readme", |redlock| Box::pin(readme::check(redlock))),
    ("handler", |redlock| Box::pin(handler::demo(redlock))),
    ("health", |redlock| Box::pin(health::demo(redlock))),
    ("sigterm", |redlock| Box::pin(sigterm::demo(redlock))),
    ("leader", |redlock| Box::pin(leader::demo(redlock))),
    ("per_tick", |redlock| Box::pin(per_tick::demo(redlock))),
    ("cache_fill", |redlock| Box::pin(cache_fill::demo(redlock))),
    ("environment", |redlock| Box::pin(environment::demo(redlock))),
    ("serverless", |redlock| Box::pin(serverless::demo(redlock))),
    ("long_job", |redlock| Box::pin(long_job::demo(redlock))),
    ("deploy_queue", |redlock| Box::pin(deploy_queue::demo(redlock))),
    ("transfer", |redlock| Box::pin(transfer::demo(redlock))),
    ("permits", |redlock| Box::pin(permits::demo(redlock))),
    ("fencing", |redlock| Box::pin(fencing::demo(redlock))),
];

#[tokio::main]
async fn main() -> Outcome {
    let wanted = env::args().nth(1).unwrap_or_default();
    let chosen: Vec<_> =
        RECIPES.iter().filter(|(name, _)| wanted == *name || wanted == "all").collect();
    if chosen.is_empty() {
        let names: Vec<_> = RECIPES.iter().map(|(name, _)| *name).collect();
        eprintln!("Name a recipe, or `all`: {}.", names.join(", "));
        std::process::exit(2);
    }
    for (name, demo) in chosen {
        if wanted == "all" {
            println!("-- {name}");
        }
        let redlock = connect().await?;
        demo(&redlock).await?;
        redlock.shutdown(Duration::from_secs(10)).await?;
    }
    Ok(())
}

/// A new client. All clients of this program have the same nodes.
async fn connect() -> Result<FifoRedlock, BuildError> {
    static CLUSTER: LazyLock<MemoryDeployment> = LazyLock::new(|| MemoryDeployment::new(3));
    match env::var("REDIS_URLS") {
        Ok(urls) => FifoRedlock::connect(urls).await,
        Err(_) => FifoRedlock::builder().memory(&CLUSTER).connect().await,
    }
}

/// A client whose server is down, and one that is shut down. Neither waits long by default.
async fn broken() -> Outcome<[FifoRedlock; 2]> {
    let builder = FifoRedlock::builder().nodes("redis://127.0.0.1:1");
    let builder = builder
        .wait_timeout(Duration::from_millis(100))
        .connect_timeout(Duration::from_millis(100));
    let (down, shut_down) = (builder.clone().connect_lazy()?, builder.connect_lazy()?);
    shut_down.shutdown(Duration::ZERO).await?;
    Ok([down, shut_down])
}

/// Checks at compile time that a recipe also works inside `tokio::spawn` or an axum handler.
fn spawnable<F: Future + Send>(recipe: F) -> F {
    recipe
}

/// The argument after the name of the recipe.
fn argument() -> Option<String> {
    env::args().nth(2)
}

/// Sends SIGTERM to this process.
fn send_sigterm() -> Outcome {
    Ok(kill_process(getpid(), Signal::TERM)?)
}

/// Ends the lease on `name`, as an operator would.
async fn revoke(redlock: &FifoRedlock, name: &str) -> Outcome {
    let seen = redlock.admin().inspect(name).await?;
    let holder = seen.holders().first().ok_or("the lock is not held")?;
    assert!(redlock.admin().revoke(name, holder.id(), Handoff::Now).await?);
    Ok(())
}

/// Waits until `name` is held and has this many waiters.
async fn until_waiting(redlock: &FifoRedlock, name: &str, waiters: usize) -> Outcome {
    let is_so = async || {
        let seen = redlock.admin().inspect(name).await?;
        Ok(!seen.holders().is_empty() && seen.waiters().len() == waiters)
    };
    until(&format!("`{name}` has a holder and {waiters} waiters"), is_so).await
}

async fn until(what: &str, mut is_so: impl AsyncFnMut() -> Outcome<bool>) -> Outcome {
    for _ in 0..1000 {
        if is_so().await? {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Err(format!("waited in vain until {what}").into())
}

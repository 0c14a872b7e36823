//! The recipes of the manual, as programs that assert their outcome.
//!
//! `cargo run --example recipes -- NAME` runs one recipe, and `all` runs them all. The nodes are in memory unless
//! you set `REDIS_URLS=redis://a,redis://b,redis://c`.
//!
//! Each file starts with the code that `src/docs/recipes.md` shows. The function `demo` after it runs that code.

mod at_most_n;
mod cached_config;
mod deploy_queue;
mod fencing;
mod handler;
mod http;
mod keep_place;
mod leader;
mod long_job;
mod once_per_night;
mod own_tests;
mod transfer;

use std::{env, error::Error};

use futures::future::LocalBoxFuture;
use redlock_fifo::{BuildError, FifoRedlock};

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
type Demo = fn(&FifoRedlock) -> LocalBoxFuture<'_, Outcome>;

const RECIPES: &[(&str, Demo)] = &[
    ("once_per_night", |redlock| Box::pin(once_per_night::demo(redlock))),
    ("handler", |redlock| Box::pin(handler::demo(redlock))),
    ("long_job", |redlock| Box::pin(long_job::demo(redlock))),
    ("deploy_queue", |redlock| Box::pin(deploy_queue::demo(redlock))),
    ("keep_place", |redlock| Box::pin(keep_place::demo(redlock))),
    ("transfer", |redlock| Box::pin(transfer::demo(redlock))),
    ("cached_config", |redlock| Box::pin(cached_config::demo(redlock))),
    ("at_most_n", |redlock| Box::pin(at_most_n::demo(redlock))),
    ("leader", |redlock| Box::pin(leader::demo(redlock))),
    ("fencing", |redlock| Box::pin(fencing::demo(redlock))),
    ("own_tests", |_| Box::pin(own_tests::demo())),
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
        redlock.shutdown().await;
    }
    Ok(())
}

async fn connect() -> Result<FifoRedlock, BuildError> {
    match env::var("REDIS_URLS") {
        Ok(urls) => FifoRedlock::connect(urls.split(',')).await,
        Err(_) => Ok(FifoRedlock::in_memory(3)),
    }
}

/// Checks at compile time that a recipe also works inside `tokio::spawn` or an axum handler.
fn spawnable<F: Future + Send>(recipe: F) -> F {
    recipe
}

/// The argument after the name of the recipe.
fn argument() -> Option<String> {
    env::args().nth(2)
}

/// Waits until the lock `name` is held and has this many waiters.
async fn until_waiting(redlock: &FifoRedlock, name: &str, waiters: usize) -> Outcome {
    for _ in 0..2000 {
        let seen = redlock.inspect(name).await?;
        let held = seen.holder().is_some() || !seen.readers().is_empty();
        if held && seen.waiters().len() == waiters {
            return Ok(());
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    Err(format!("`{name}` never had a holder and {waiters} waiters").into())
}

//! The recipes of the manual, as programs that assert their outcome.
//!
//! `cargo run --example recipes -- NAME` runs one recipe, and `all` runs them all. The nodes are in
//! memory, unless `LOCK_NODES` has the URL of your Redis.
//!
//! Each file starts with the code that the manual shows. The function `demo` after it runs that
//! code.

mod billing;
mod cache_fill;
mod deploy_queue;
mod long_job;
mod own_thread;
mod payment;
mod permits;
mod serverless;
mod stage;
mod transfer;

use std::{env, time::Duration};

use anyhow::{Result, bail};
use redlock_fifo::{Builder, FifoRedlock, testing::MemoryDeployment};

const RECIPES: [&str; 8] = [
    "cache_fill",
    "deploy_queue",
    "long_job",
    "own_thread",
    "payment",
    "permits",
    "serverless",
    "transfer",
];

#[tokio::main]
async fn main() -> Result<()> {
    let redlock = builder().connect().await?;

    let wanted = env::args().nth(1).unwrap_or_default();
    let outcome = run(&wanted, &redlock).await;

    redlock.shutdown(Duration::from_secs(10)).await?;
    outcome
}

fn builder() -> Builder {
    match env::var("LOCK_NODES") {
        Ok(urls) => FifoRedlock::builder().nodes(urls),
        Err(_) => FifoRedlock::builder().memory(&MemoryDeployment::new(3)),
    }
}

async fn run(wanted: &str, redlock: &FifoRedlock) -> Result<()> {
    if wanted != "all" {
        return demo(wanted, redlock).await;
    }
    for recipe in RECIPES {
        println!("-- {recipe}");
        demo(recipe, redlock).await?;
    }
    Ok(())
}

async fn demo(recipe: &str, redlock: &FifoRedlock) -> Result<()> {
    match recipe {
        "cache_fill" => cache_fill::demo(redlock).await,
        "deploy_queue" => deploy_queue::demo(redlock).await,
        "long_job" => long_job::demo(redlock).await,
        "own_thread" => own_thread::demo().await,
        "payment" => payment::demo(redlock).await,
        "permits" => permits::demo(redlock).await,
        "serverless" => serverless::demo(redlock).await,
        "transfer" => transfer::demo(redlock).await,
        _ => bail!("name a recipe, or `all`: {}", RECIPES.join(", ")),
    }
}

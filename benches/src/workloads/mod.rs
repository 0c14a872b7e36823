//! The workloads. Each starts its own servers and returns a section of Markdown.

mod billing;
mod chart;
mod contention;
mod failover;
mod fleet;
mod free;
pub mod instructions;
mod load;
mod names;
mod permits;
mod queue;
mod recovery;

use crate::Result;

/// `load` comes first, because the process keeps the memory that other workloads have used.
pub const ALL: [&str; 13] = [
    "load",
    "free",
    "names",
    "instructions",
    "shards",
    "contention",
    "queue",
    "permits",
    "sick",
    "failover",
    "recovery",
    "fleet",
    "billing",
];

/// Runs one of [`ALL`]. `contention` also fills `chart`.
pub async fn run(name: &str, chart: &mut Option<String>) -> Result<String> {
    match name {
        "billing" => billing::billing().await,
        "contention" => contention::contention(chart).await,
        "failover" => failover::failover().await,
        "fleet" => fleet::fleet().await,
        "free" => free::free().await,
        "instructions" => instructions::instructions().await,
        "load" => load::load().await,
        "names" => names::names().await,
        "permits" => permits::permits().await,
        "queue" => queue::queue().await,
        "recovery" => recovery::recovery().await,
        "shards" => names::shards().await,
        "sick" => free::sick().await,
        _ => unreachable!("the names were checked"),
    }
}

//! Explores the state machine that ships.
//!
//! cd tests/model && cargo run --release       # what was explored, and that every promise held cd tests/model && cargo
//! test                # the same three steps less deep, and that each lie of a node is found
//!
//! What a client believes and asks is the crate's own code (`src/request`), and what a node answers is the memory
//! nodes' table (`src/node/table`), which is compared with the scripts on servers call by call. Only what lies
//! between is made here: requests of different clients, or to different nodes, arrive in any order, and so do pushes.
//! An answer is heard before anything else happens, but for a bounded number of slow ones. A bounded number of
//! connections breaks, of requests is carried out after that, of nodes forgets all. Time goes on when nothing else
//! can happen, and a bounded number of times when something is under way. Each scenario is explored to its end, or to
//! a depth.

#![allow(dead_code, unused_imports)]

#[path = "../../../src/config/mod.rs"]
mod config;
#[path = "../../../src/error/mod.rs"]
mod error;
#[path = "../../../src/event.rs"]
mod event;
#[path = "../../../src/holder/mod.rs"]
mod holder;
#[path = "../../../src/message/mod.rs"]
mod message;
#[path = "../../../src/quorum.rs"]
mod quorum;
#[path = "../../../src/request/mod.rs"]
mod request;
#[path = "../../../src/resource.rs"]
mod resource;
#[path = "../../../src/node/table/mod.rs"]
mod table;
#[path = "../../../src/time.rs"]
mod time;

mod client;
mod explore;
mod node;
mod runtime;
mod scenario;
#[cfg(test)]
mod tests;
mod world;

use std::process::ExitCode;

use explore::{Findings, explore, walk};
use scenario::{scenarios, walks};
use stateright::HasDiscoveries;

/// How many states the walks of a scenario see.
const WALKED: usize = 200_000;

fn main() -> ExitCode {
    let mut kept = true;
    for scenario in scenarios() {
        let (name, depth) = (scenario.name, scenario.depth);
        let how = if depth > 0 { format!(", to depth {depth}") } else { String::new() };
        kept &= tell(name, &how, &explore(scenario));
    }
    for scenario in walks() {
        kept &= tell(scenario.name, ", at random", &walk(scenario, WALKED, HasDiscoveries::All));
    }
    if kept { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints what was found, and returns whether every promise held.
fn tell(name: &str, how: &str, (violated, states): &Findings) -> bool {
    println!("{name}{how}: {states} states");
    let mut kept = true;
    for (promise, how) in violated {
        // What is only to be seen sometimes may lie beyond the depth.
        let beyond = how == "never";
        kept &= beyond;
        println!("  {promise}: {}", if beyond { "beyond the bound" } else { how });
    }
    kept
}

//! Explores the state machine that ships, and checks that each lie of a node breaks the promise that it offends.
//!
//! What a client believes and asks is the crate's own code (`src/request`), and what a node answers is a memory node's.
//! Only what lies between is made here: requests of different clients, or to different nodes, arrive in any order, and
//! so do pushes. An answer is heard before anything else happens, but for a bounded number of slow ones. A bounded
//! number of connections breaks, of requests is carried out after that, of nodes forgets all. Time goes on when nothing
//! else can happen, and a bounded number of times when something is under way. Each scenario is explored to its end, or
//! to a depth. `DEEP=1` explores further, which takes many minutes.

mod client;
mod explore;
mod node;
mod scenario;
mod world;

use std::collections::BTreeSet;

use stateright::{HasDiscoveries, Model};

use self::{
    explore::{Findings, explore, walk},
    node::Lie,
    scenario::{Scenario, scenarios, walks},
};

/// How many states the walks of a scenario see at most.
const WALKED: usize = 200_000;

/// How many steps less than a scenario's depth are taken, and how many states the walks see where nothing lies.
fn effort() -> (usize, usize) {
    if std::env::var_os("DEEP").is_some() { (0, WALKED) } else { (3, 50_000) }
}

/// What was violated; what is only to be seen sometimes may lie beyond a bound.
fn violated((violated, states): Findings) -> (Vec<(&'static str, String)>, usize) {
    let offends = |(_, how): &(&str, String)| how != "never";
    (violated.into_iter().filter(offends).collect(), states)
}

#[test]
fn every_promise_holds() {
    for mut scenario in scenarios() {
        scenario.depth = scenario.depth.saturating_sub(effort().0);
        let name = scenario.name;
        let (violated, states) = violated(explore(scenario));
        println!("{name}: {states} states");
        assert!(violated.is_empty(), "{name}, {states} states: {violated:?}");
    }
}

#[test]
fn every_promise_holds_to_the_end_of_random_walks() {
    for scenario in walks() {
        let name = scenario.name;
        let (violated, states) = violated(walk(scenario, effort().1, HasDiscoveries::AnyFailures));
        assert!(violated.is_empty(), "{name}, {states} states: {violated:?}");
    }
}

fn walk_named(name: &str) -> Scenario {
    let mut scenarios = walks().into_iter();
    scenarios.find(|scenario| scenario.name == name).unwrap()
}

/// Nodes that lie like this break `promise`, in walks of the scenario with this name.
fn breaks(lie: Lie, promise: &str, name: &str) {
    let scenario = Scenario { lie, ..walk_named(name) };
    let properties = scenario.properties().into_iter().map(|property| property.name);
    let promises: BTreeSet<_> = properties.filter(|name| name.starts_with(promise)).collect();
    let enough = HasDiscoveries::AnyOf(promises.clone());
    let (violated, states) = violated(walk(scenario, WALKED, enough));
    let found = violated.iter().any(|(name, _)| promises.contains(name));
    assert!(found, "{lie:?} went unnoticed in {states} states: {violated:?}");
}

#[test]
fn a_vote_that_is_given_twice_makes_two_holders() {
    breaks(Lie::GivesItsVoteTwice, "S1", "2 clients, to the end");
    breaks(Lie::GivesItsVoteTwice, "S1", "2 readers and a writer, to the end");
}

#[test]
fn a_late_request_that_is_carried_out_leaves_something_behind() {
    breaks(Lie::CarriesOutLate, "C1", "2 clients, to the end");
}

#[test]
fn what_is_not_released_is_left() {
    breaks(Lie::KeepsWhatIsReleased, "C1", "2 clients, to the end");
}

#[test]
fn a_counter_that_stays_gives_a_token_twice() {
    breaks(Lie::RepeatsItsCounter, "S2", "2 clients, to the end");
}

#[test]
fn lower_numbers_for_newcomers_let_them_pass() {
    breaks(Lie::LetsNewcomersFirst, "F1", "2 behind a holder, to the end");
}

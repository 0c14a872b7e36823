//! The model as stateright sees it: which actions are possible, and the two ways to search.

use std::{collections::BTreeSet, thread::available_parallelism};

use stateright::{Checker, CheckerBuilder, Chooser, HasDiscoveries, Model, Property};

use super::{
    client::Fault,
    promises::{Promise, Sight},
    scenario::{Budget, Grain, Scenario},
    shared::digest,
    world::{Action, World},
};
use crate::proto::request::Request;

/// A little over a third of a lease period, so that three such steps outlast a vote or a grace.
const STEP: u64 = 410;

impl Model for Scenario {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.record.is_finished || world.record.has_broken_any() {
            return;
        }
        let mut faults = Vec::new();
        for arrival in world.arrivals() {
            actions.push(arrival);
            match arrival {
                Action::Deliver(me, node) => faults.push(Action::Run(me, node)),
                Action::Push(me, node, nth) => faults.push(Action::Repeat(me, node, nth)),
                _ => {}
            }
        }
        for (me, client) in world.clients.iter().enumerate() {
            match &client.request {
                _ if client.is_paused => actions.push(Action::Resume(me)),
                None => actions.push(Action::Start(me)),
                Some(_) if client.holds(world.now) => actions.push(Action::Release(me)),
                Some(request) if request.waits() => faults.push(Action::Leave(me)),
                Some(_) => {}
            }
            if client.is(|request| request.ended().is_none()) && !client.is_paused {
                faults.push(Action::Pause(me));
            }
            if self.lazy == Some(me) && client.is(Request::is_granted) && !client.is_paused {
                actions.push(Action::Poll(me));
            }
            let is_done = client.is(|request| request.is_finished(world.now));
            for (node, channel) in client.channels.iter().enumerate().filter(|_| !is_done) {
                match channel.fault {
                    Some(Fault::Cut | Fault::Jammed) => actions.push(Action::Heal(me, node)),
                    None => faults.extend([Action::Cut(me, node), Action::Jam(me, node)]),
                }
                if channel.open.is_some() || !channel.pushes.is_empty() {
                    faults.push(Action::Break(me, node));
                }
            }
        }
        let is_calm = actions.is_empty();
        actions.extend((0..world.strays.len()).map(Action::Stray));
        if !world.is_over() || !is_calm {
            faults.extend(
                (0..self.nodes)
                    .map(Action::Restart)
                    .chain([Action::Pass(STEP)]),
            );
        }
        if self.grain == Grain::Messages && world.next_moment().is_some() {
            faults.push(Action::Wait);
        }
        let is_allowed =
            |it: &Action| cost(&mut { world.left }, world, *it).is_none_or(|it| *it > 0);
        actions.extend(faults.into_iter().filter(is_allowed));
        if is_calm {
            actions.push(Action::Finish);
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        if let Some(left) = cost(&mut world.left, last, action) {
            *left -= 1;
        }
        world.apply(action);
        if self.grain == Grain::Faults {
            world.settle();
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // A property is a plain function, so each promise and each sight needs its own.
        macro_rules! always {
            ($($it:ident),+) => {[$(Property::always(stringify!($it), |_, world: &World| {
                !world.record.has_broken(Promise::$it)
            })),+]};
        }
        macro_rules! sometimes {
            ($($it:ident),+) => {[$((Sight::$it, Property::sometimes(stringify!($it), |_, world: &World| {
                world.shows(Sight::$it)
            }))),+]};
        }
        let promises = always!(
            Exclusion,
            OneCount,
            CountedVoteStands,
            RisingTokens,
            Order,
            NobodyStuck,
            SplitsResolve,
            OneTryWins,
            NoRevival,
            LeaseSurvives,
            NothingLeft,
            NoSpin
        );
        let sights = sometimes!(
            AllServed,
            TwoHolders,
            GiveBack,
            Refusal,
            LostLease,
            StrayGiveBack,
            StrayRelease,
            StalePush,
            OvertakingPush,
            ForgottenVote,
            InheritedVote,
            UncountedVote,
            ExemptIncarnation
        );
        let sights = sights
            .into_iter()
            .filter(|(sight, _)| self.shows.contains(sight));
        promises
            .into_iter()
            .chain(sights.map(|(_, property)| property))
            .collect()
    }
}

/// The part of the budget that an action uses.
fn cost<'a>(left: &'a mut Budget, world: &World, action: Action) -> Option<&'a mut u8> {
    Some(match action {
        Action::Leave(_) => &mut left.leavers,
        Action::Run(..) => &mut left.slow,
        Action::Repeat(..) => &mut left.repeats,
        Action::Break(..) => &mut left.breaks,
        Action::Cut(..) => &mut left.cuts,
        Action::Jam(..) => &mut left.jams,
        Action::Pause(_) => &mut left.pauses,
        Action::Restart(_) => &mut left.restarts,
        Action::Pass(_) => &mut left.steps,
        Action::Wait if world.arrivals().next().is_some() => &mut left.delays,
        Action::Wait => &mut left.waits,
        _ => return None,
    })
}

/// The result of a search.
#[derive(Debug)]
pub(super) struct Findings {
    /// How many states were reached, and the most actions that led to one.
    pub(super) states: usize,
    pub(super) depth: usize,
    /// The promises that were broken, each with the actions that follow the opening.
    pub(super) broken: Vec<(&'static str, Vec<Action>)>,
    /// The sights that no state has shown.
    pub(super) unseen: Vec<Sight>,
}

/// Explores breadth first, until there is no new state or about `states` have been reached.
pub(super) fn explore(scenario: &Scenario, states: usize) -> Findings {
    findings(scenario, &checker(scenario, states).spawn_bfs().join())
}

/// Walks at random from the opening to the end, repeatedly, until about `states` have been reached.
/// With `sought`, only that promise ends the search early.
pub(super) fn walk(scenario: &Scenario, states: usize, sought: Option<Promise>) -> Findings {
    let names = scenario
        .properties()
        .into_iter()
        .map(|property| property.name);
    let names: BTreeSet<_> = names
        .filter(|name| format!("{sought:?}").contains(name))
        .collect();
    let enough = sought.map_or(HasDiscoveries::AnyFailures, |_| {
        HasDiscoveries::AnyOf(names)
    });
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    // With one thread, a seed always gives the same walks.
    let checker = checker(scenario, states).threads(1).finish_when(enough);
    findings(scenario, &checker.spawn_simulation(seed, RareFaults).join())
}

fn checker(scenario: &Scenario, states: usize) -> CheckerBuilder<Scenario> {
    let threads = available_parallelism().map_or(1, usize::from);
    let checker = scenario.clone().checker().threads(threads);
    checker
        .target_state_count(states)
        .finish_when(HasDiscoveries::AnyFailures)
}

fn findings(scenario: &Scenario, checker: &impl Checker<Scenario>) -> Findings {
    let mut found = checker.discoveries();
    let mut unseen = scenario.shows.to_vec();
    unseen.retain(|sight| found.remove(&*format!("{sight:?}")).is_none());
    let broken = found
        .into_iter()
        .map(|(name, path)| (name, path.into_actions()))
        .collect();
    Findings {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        broken,
        unseen,
    }
}

/// Spreads the faults over a walk. A uniform choice would spend them all in its first steps.
#[derive(Clone)]
struct RareFaults;

impl Chooser<Scenario> for RareFaults {
    type State = u64;

    fn new_state(&self, seed: u64) -> u64 {
        seed
    }

    fn choose_initial_state(&self, _: &mut u64, _: &[World]) -> usize {
        0
    }

    fn choose_action(&self, rng: &mut u64, _: &World, actions: &[Action]) -> usize {
        let weight = |action: &Action| match action {
            Action::Deliver(..) | Action::Dial(..) => 60,
            Action::Start(_) | Action::Wait | Action::Push(..) | Action::Hear(..) => 30,
            Action::Run(..) | Action::Repeat(..) | Action::Stray(_) | Action::Poll(_) => 12,
            Action::Release(_) | Action::Pass(_) => 8,
            Action::Break(..) | Action::Heal(..) | Action::Resume(_) => 4,
            Action::Restart(_) | Action::Leave(_) | Action::Pause(_) | Action::Finish => 2,
            Action::Cut(..) | Action::Jam(..) => 1,
        };
        *rng = digest(rng);
        let mut rest = *rng % actions.iter().map(weight).sum::<u64>();
        let is_hit = |action| {
            rest.checked_sub(weight(action))
                .map(|left| rest = left)
                .is_none()
        };
        actions.iter().position(is_hit).expect("less than the sum")
    }
}

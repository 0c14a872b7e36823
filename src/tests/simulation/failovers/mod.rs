//! Failovers: the real client and the real terms on one replicated group behind an address.
//!
//! A run is a `storm` of failovers and other faults under the usual workload, or takes one `line` of waiters through one
//! failover. `SCENARIO` chooses one of the two. The group is not among the world's servers, so only what the callers
//! see is judged. All faults stay within the assumptions, and the clocks differ but run at the same rate.

mod group;
mod node;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

pub(super) use self::group::Group;
use self::{
    group::{ATTACHED, BACK, Member, THERE},
    node::GroupNode,
};
use super::{
    chance::Chance,
    chaos,
    count::{self, count},
    history::{Call, History, Kind, Ms, Settings, What},
    life::{self, Life, Part},
    promises,
    run::{self, Outcome, Party},
    server::{Condition, SEMAPHORES},
    work::{Attic, Worker},
    world::{Sim, World},
};
use crate::{FifoRedlock, node::Node, runtime::Clock};

const CRASH: &str = "failover: the primary crashes";
const SPLIT: &str = "failover: the old primary stays alive";
const PLANNED: &str = "failover: planned";
const KINDS: &[&str] = &[CRASH, SPLIT, SPLIT, PLANNED, PLANNED];
const STALL: &str = "a replica stalls";
const CUT: &str = "a route is cut silently";
const BLIND: &str = "a client can open no connection";

/// What must occur in a sweep.
pub(super) const EXPECTED: &[&str] = &[
    CRASH,
    SPLIT,
    PLANNED,
    STALL,
    CUT,
    BLIND,
    "failback",
    "stream continued",
    "full resynchronization",
    "answer waited for a confirmation",
    "order checked",
    "pause checked",
];

/// The promises that are judged. `order` is F1, F5 and F7 for a line; `planned` is that a planned failover costs no lease
/// and no grace.
const PROMISES: &[&str] =
    &["S1", "S2", "S2 in sequence", "S6", "S7", "S8", "L1", "order", "planned"];

const CLIENTS: usize = 3;

/// Longer than all that is left to do once the faults have ended.
const SETTLED: Duration = Duration::from_secs(180);

/// Runs `seed` from beginning to end.
pub(super) fn run(seed: u64) -> Outcome {
    let history = run::in_virtual_time(seed, play(Chance::new(seed)));
    let violations = promises::violations(&history).filter(|it| PROMISES.contains(&it.promise));
    Outcome { violations: violations.collect(), history, counts: count::take(), beyond: None }
}

struct Stage {
    sim: Sim,
    chance: Chance,
    parties: Vec<Party>,
    grace: Ms,
    /// `address_lag`.
    lag: Ms,
    /// How far the members' clocks are apart at most.
    apart: Ms,
}

async fn play(mut chance: Chance) -> History {
    let drawn = if chance.is(25) { "storm" } else { "line" };
    let scenario = std::env::var("SCENARIO").unwrap_or(drawn.to_owned());
    let (grace, lag) = (chance.pick(&[3000, 6000, 6000, 12_000]), chance.pick(&[500, 5000, 5000]));
    let (apart, members) = (chance.pick(&[0, 0, 40, 500, 500]), chance.pick(&[2, 3, 3]));
    let settings = Settings { grace, delay: chance.pick(&[1, 2, 5]), ..Settings::default() };
    let sim = Sim::new(Clock::tokio(), chance.fork(), settings, Vec::new());
    // The first primary is past its grace.
    sleep(Duration::from_millis(grace + 3000)).await;
    let agenda = tokio::spawn(sim.clone().run());
    sim.with(|world| {
        let member = |index| Member::new(index, chance.below(apart + 1));
        world.group.members = (0..members).map(member).collect();
        world.note(What::Plays(format!("{scenario}, {members} members, lag {lag}, apart {apart}")));
        world.group.routes.resize_with(CLIENTS, Default::default);
        world.lives.resize_with(CLIENTS, Life::default);
        world.history.own = vec![world.history.settings.clone(); CLIENTS];
        world.replicate();
        // A lone replica may even lack the marker.
        if members == 2 && chance.is(20) {
            stall(world, 1, 10_000);
        }
    });
    let parties = (0..CLIENTS).map(|client| start(&sim, client, lag)).collect();
    let mut stage = Stage { sim: sim.clone(), chance, parties, grace, lag, apart };
    sleep(Duration::from_millis(ATTACHED)).await;
    let tasks = if scenario == "storm" { stage.storm().await } else { stage.line().await };
    stage.settle(tasks).await;
    agenda.abort();
    assert!(agenda.await.is_err_and(|end| end.is_cancelled()), "the agenda has panicked");
    sim.with(|world| std::mem::take(&mut world.history))
}

/// Starts a process on the machine of `client`.
fn start(sim: &Sim, client: usize, lag: Ms) -> Party {
    let (clock, life, grace) =
        sim.with(|world| (world.clock, world.lives[client].clone(), world.history.settings.grace));
    let builder = FifoRedlock::builder()
        .client_name(format!("client {client}"))
        .restart_grace(Duration::from_millis(grace))
        .address_lag(Duration::from_millis(lag));
    let open =
        |_, context| Arc::new(GroupNode::open(sim.clone(), client, context)) as Arc<dyn Node>;
    Party { redlock: life::within(&life, || builder.on_nodes(clock, 1, open)), life }
}

impl Stage {
    /// Has failovers and other faults befall clients that use every kind of lock.
    async fn storm(&mut self) -> Vec<JoinHandle<()>> {
        let (end, attic) = (self.sim.now() + 60_000, Attic::default());
        let mut tasks = Vec::new();
        for (client, Party { redlock, life }) in self.parties.iter().enumerate() {
            let worker = Worker {
                sim: self.sim.clone(),
                client,
                redlock: redlock.clone(),
                life: life.clone(),
                chance: self.chance.fork(),
                resources: 2,
                readers: 30,
                permits: 25,
                limits: &[2],
                ttls: vec![400, 2500, 5000, 10_000],
                attic: attic.clone(),
                end,
            };
            tasks.push(tokio::spawn(life.gate(Part::Callers, Box::pin(worker.run()))));
        }
        let rate = self.chance.pick(&[10, 20, 50]);
        while self.sim.now() < end {
            sleep(self.chance.millis(3000)).await;
            if self.chance.is(rate) {
                let (kind, lags) = (self.chance.pick(KINDS), self.lags());
                self.sim.with(|world| fail_over(world, kind, &lags));
            } else {
                self.sim.with(disturb);
            }
        }
        tasks
    }

    /// Takes a holder and its waiters through one failover, during which a new process joins the line.
    async fn line(&mut self) -> Vec<JoinHandle<()>> {
        // The holder moves on with a short lease, whose key then expires among the waiters on the old primary.
        let is_parted = self.chance.is(15);
        let (kind, lags, ttl) = if is_parted {
            (SPLIT, vec![0, self.lag, self.lag], 3000)
        } else {
            let lags = if self.chance.is(40) { vec![0; CLIENTS] } else { self.lags() };
            (self.chance.pick(KINDS), lags, self.chance.pick(&[3000, 4000, 12_000]))
        };
        let is_prompt = lags == [0; CLIENTS];
        let resource = self.chance.pick(&[0, 0, 0, SEMAPHORES]);
        let holds = self.chance.pick(&[1200, 8000, 30_000, 30_000]);
        if !is_parted && self.chance.is(50) {
            // The successor will know nothing of the line.
            self.sim
                .with(|world| (1..world.group.members.len()).for_each(|it| stall(world, it, 1000)));
        }
        let mut line = vec![self.queue(0, resource, ttl, holds).await];
        for client in [1, 2, 1] {
            let holds = self.chance.pick(&[300, 15_000]);
            line.push(self.queue(client, resource, ttl, holds).await);
        }
        sleep(Duration::from_millis(self.chance.between(200, 800))).await;
        self.sim.with(|world| fail_over(world, kind, &lags));
        let is_left_behind = !is_parted && self.chance.is(50);
        if is_left_behind {
            self.sim.with(|world| blind(world, 0, 30_000));
        }
        let is_smooth =
            kind == PLANNED && is_prompt && !is_left_behind && self.apart == 0 && self.grace > 3000;
        if is_smooth {
            count("pause checked");
            self.expect_lock("planned", 0, Duration::from_secs(3)).await;
        }
        self.parties[2] = start(&self.sim, 2, self.lag);
        line.push(self.queue(2, resource, ttl, 300).await);
        let (calls, tasks): (Vec<u16>, Vec<_>) = line.into_iter().unzip();
        // A waiter lets others pass if it has left a primary that still grants, or has not reached one that does (F2).
        let is_orderly = kind == CRASH || is_prompt && (kind == PLANNED || holds >= 8000);
        let sim = self.sim.clone();
        vec![tokio::spawn(async move {
            join_all(tasks).await.into_iter().for_each(Result::unwrap);
            sim.with(|world| {
                if is_orderly {
                    check_order(world, &calls);
                }
                if is_smooth {
                    check_kept(world, calls[0]);
                }
            });
        })]
    }

    /// Gets a ticket. Returns its call, and the task that waits for the lease and holds it for `holds`.
    async fn queue(
        &mut self,
        client: usize,
        resource: usize,
        ttl: Ms,
        holds: Ms,
    ) -> (u16, JoinHandle<()>) {
        let (Party { redlock, life }, sim) = (&self.parties[client], self.sim.clone());
        let (name, span) = (format!("r{resource}"), Duration::from_millis(ttl));
        let permits = (resource == SEMAPHORES).then_some((2, 3));
        let shared = permits.is_some() || self.chance.is(15);
        let call = Call { shared, permits, ..Call::new(client, resource, Kind::Enqueue, ttl) };
        let call = sim.with(|world| world.call(call));
        sim.note(What::Asks(call));
        let ticket = match permits {
            Some((weight, limit)) => {
                redlock
                    .semaphore(name, limit)
                    .acquire_many(weight, span)
                    .wait_forever()
                    .enqueue()
                    .await
            }
            None if shared => redlock.lock(name, span).shared().wait_forever().enqueue().await,
            None => redlock.lock(name, span).wait_forever().enqueue().await,
        };
        let mut ticket = ticket.expect("a request that waits through the failover");
        sim.note(What::Recorded(call));
        let task = async move {
            let guard =
                Arc::new(ticket.acquire().await.expect("a ticket that outlasts the failover"));
            sim.follow(call, &guard);
            let _ = timeout(Duration::from_millis(holds), guard.lost()).await;
            sim.look_at_guards();
            sim.note(What::Releases(call));
        };
        (call, tokio::spawn(life.gate(Part::Callers, Box::pin(task))))
    }

    /// How late each client's address moves. The extremes are the hardest cases.
    fn lags(&mut self) -> Vec<Ms> {
        let lag = |_| {
            let any = self.chance.below(self.lag);
            self.chance.pick(&[0, 0, any, self.lag, self.lag])
        };
        (0..CLIENTS).map(lag).collect()
    }

    /// Expects all requests to end, and every client to work afterwards.
    async fn settle(&self, tasks: Vec<JoinHandle<()>>) {
        match timeout(SETTLED, join_all(tasks)).await {
            Ok(ends) => ends.into_iter().for_each(Result::unwrap),
            Err(_) => {
                self.sim.with(|world| world.broken("L1", &[], "a request still waits".into()))
            }
        }
        for client in 0..CLIENTS {
            self.expect_lock("L1", client, SETTLED).await;
        }
    }

    /// Notes `promise` as broken unless the client gets a free lock `within` that time.
    async fn expect_lock(&self, promise: &'static str, client: usize, within: Duration) {
        let lock = self.parties[client].redlock.lock("free", Duration::from_secs(3));
        if let Err(error) = lock.wait_forever().wait_timeout(within).await {
            self.sim.with(|world| world.broken(promise, &[], format!("client {client}: {error}")));
        }
    }
}

/// Promotes a replica, if one is fit. The other members learn of it sooner or later.
fn fail_over(world: &mut World, kind: &'static str, lags: &[Ms]) {
    let (old, candidates) = (world.group.primary, world.candidates());
    if candidates.is_empty() {
        return;
    }
    let (new, is_silent) = (world.chance.pick(&candidates), world.chance.is(40));
    world.fault(kind, format!("member {old} to {new}, silent: {is_silent}, lags {lags:?}"));
    if kind == PLANNED {
        world.copy(new);
    }
    world.promote(new, is_silent, lags);
    if kind == CRASH {
        world.group.members[old].server.condition = Condition::Down;
        for client in (0..CLIENTS).filter(|_| is_silent) {
            cut(world, (client, old), &[THERE, BACK], 10_000);
        }
    }
    let usual = world.chance.pick(&[0, 40_000]);
    for member in 0..world.group.members.len() {
        if kind == PLANNED {
            world.group.members[member].stalls_until = 0;
            world.follow_primary(member);
        } else {
            let late = world.chance.pick(&[usual, usual, usual, usual, 300, 4000]);
            world.after(late, move |world| world.follow_primary(member));
        }
    }
}

/// One fault that is no failover.
fn disturb(world: &mut World) {
    let client = world.chance.below(CLIENTS as u64) as usize;
    let member = world.chance.below(world.group.members.len() as u64) as usize;
    let most = world.chance.pick(&[500, 4000, 20_000]);
    let lasts = world.chance.below(most);
    match world.chance.below(8) {
        0..3 => stall(world, member, lasts),
        3..5 => {
            let directions = world.chance.pick::<&[usize]>(&[&[THERE], &[BACK], &[THERE, BACK]]);
            cut(world, (client, member), directions, lasts);
        }
        5..7 => blind(world, client, lasts),
        _ => chaos::pause(world, client, lasts, format!("client {client}, {lasts} ms")),
    }
}

fn stall(world: &mut World, member: usize, lasts: Ms) {
    world.fault(STALL, format!("member {member}, {lasts} ms"));
    world.group.members[member].stalls_until = world.now() + lasts;
}

fn blind(world: &mut World, client: usize, lasts: Ms) {
    world.fault(BLIND, format!("client {client}, {lasts} ms"));
    world.group.routes[client].is_blind_until = world.now() + lasts;
}

fn cut(world: &mut World, (client, member): (usize, usize), directions: &[usize], lasts: Ms) {
    world.fault(CUT, format!("client {client}, member {member}, {directions:?}, {lasts} ms"));
    let until = world.now() + lasts;
    for direction in directions {
        world.group.routes[client].hold(member, *direction, until);
    }
}

/// Notes any two calls of a line that exclude each other and were served out of order.
fn check_order(world: &mut World, line: &[u16]) {
    count("order checked");
    for (place, first) in line.iter().enumerate() {
        for later in &line[place + 1..] {
            let [one, other] = [first, later].map(|call| world.history.call(*call));
            let are_readers = one.shared && other.shared && one.permits.is_none();
            if !are_readers && other.had < one.had {
                world.broken(
                    "order",
                    &[*first, *later],
                    format!("call {later} passed call {first}"),
                );
            }
        }
    }
}

/// Notes if a lease ended before its holder released it.
fn check_kept(world: &mut World, call: u16) {
    let mut ends = world.history.notes.iter().filter_map(|note| match note.what {
        What::Over(it) if it == call => Some(false),
        What::Releases(it) if it == call => Some(true),
        _ => None,
    });
    if ends.next() != Some(true) {
        world.broken("planned", &[call], "the lease was lost".into());
    }
}

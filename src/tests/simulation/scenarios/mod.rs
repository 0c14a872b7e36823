//! Scenarios check time bounds and the effects of single events while nothing else is going on.
//!
//! Each run ends with a few scenarios, on the nodes as the faults have left them. A minority of the
//! nodes may be hung or down. A scenario that checks nothing itself sets a trap for the validators,
//! which judge its history like any other.

mod deaths;
mod lease;
mod load;
mod queue;
mod tokens;

use std::{ops::Range, sync::Arc, time::Duration};

use futures::future::{join, join_all, select_all};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    chaos,
    count::{count, judged},
    history::{Call, Kind, Ms, Settings, What},
    life::{self, Life, Part},
    rng::SeededRng,
    routes::{self, NOTICED},
    server::{Memory, SEMAPHORES, resource_name},
    stage::{Process, Stage},
    work::on_behalf_of,
    world::World,
};
use crate::{
    LockGuard, LockRequest, Ticket,
    proto::timing::{Timing, as_millis},
    testing::network::Link,
};

/// No scenario waits for longer than this.
const NEVER: Duration = Duration::from_secs(60);

/// The ttl of a request where it does not matter.
const TTL: Ms = 4000;

/// For how long a node stays hung or down if it is to miss a whole scenario.
const OUTAGE: Ms = 20_000;

/// Each scenario of a run has a resource of its own, beginning with this one.
const FIRST_RESOURCE: usize = 10;

/// Where the guard of a waiting call arrives.
type PendingGuard = oneshot::Receiver<Arc<LockGuard>>;

/// Defines `SCENARIOS` and `Scenario::play` from one list of methods and their weights.
macro_rules! scenarios {
    ($($name:ident: $weight:literal,)*) => {
        const SCENARIOS: &[(&str, u64)] = &[$((stringify!($name), $weight)),*];

        impl Scenario<'_> {
            async fn play(&mut self, name: &str) {
                match name {
                    $(stringify!($name) => self.$name().await,)*
                    other => panic!("there is no scenario {other}"),
                }
            }
        }
    };
}

scenarios! {
    dead_holder: 9,
    dead_waiters: 6,
    dead_process: 6,
    dies_with_a_first_vote: 3,
    push_after_expiry: 6,
    dead_writer_between_readers: 3,
    deleted_under_a_dead_reader: 3,
    split_vote: 9,
    split_beside_resets: 6,
    split_by_pushes: 3,
    quorum_comes_back: 3,
    reaches_a_minority: 6,
    answers_come_too_late: 6,
    asks_a_minority: 3,
    shared_outage: 9,
    hasty_in_front: 3,
    stands_still: 3,
    hasty_attempt: 3,
    late_taker: 6,
    one_node_meddles: 6,
    rolling_restart: 6,
    restart_beside_a_minority_that_is_away: 6,
    vote_given_twice: 9,
    shifting_views: 9,
    forgotten_token: 12,
    old_snapshot: 6,
    seldom_used_beside_a_far_clock: 6,
    stalls_before_writing: 3,
    asks_after_a_long_pause: 3,
    vote_won_again_while_fencing: 9,
    token_that_is_not_written: 3,
    ticket_from_counters_ahead: 3,
    permits_on_different_quorums: 3,
    burst: 2,
    crowd: 2,
    looping: 4,
    scan_beside_a_grace: 2,
    dead_waiter_for_permits: 3,
    one_token_for_two_names: 3,
}

/// The scenario that `SCENARIO` names, if that is set. Panics if there is no such scenario.
pub(super) fn selected() -> Option<&'static str> {
    let wanted = std::env::var("SCENARIO").ok()?;
    let names: Vec<&str> = SCENARIOS.iter().map(|(name, _)| *name).collect();

    match names.iter().find(|name| **name == wanted) {
        Some(name) => Some(name),
        None => panic!("there is no scenario {wanted} on independent servers, only {names:?}"),
    }
}

/// Plays three scenarios, one after the other. They are random, unless one is `selected`.
pub(super) async fn run(
    stage: &Stage,
    selected: Option<&'static str>,
    rng: &mut SeededRng,
    processes: &mut Vec<Process>,
) {
    sleep(stage.past_grace()).await;

    for turn in 0..3 {
        // The clocks drift apart during a scenario that takes minutes, beyond assumption 2.
        if stage.sim.with(has_far_clock) {
            count("scenario skipped: a clock has drifted far ahead");
            return;
        }

        // The draw is made in either case, so that the scenario gets the same numbers.
        let drawn = rng.pick_weighted(SCENARIOS);
        let name = selected.unwrap_or(drawn);
        stage.sim.note(What::Plays(name.to_owned()));

        let mut scenario = Scenario {
            stage,
            base: &stage.settings,
            rng,
            processes,
            resource: FIRST_RESOURCE + turn,
            minority_delay: 0,
            readers: Vec::new(),
        };
        scenario.play(name).await;

        stage.sim.with(chaos::heal);
        sleep(stage.past_grace()).await;
    }
}

/// Whether a node's clock is so far ahead of a quorum's that waiters avoid it, or soon will (R8).
fn has_far_clock(world: &mut World) -> bool {
    const MARGIN: Ms = 1000;

    let now = world.now();
    let readings = world.servers.iter().map(|server| server.millis(now));
    let mut clocks: Vec<Ms> = readings.collect();
    clocks.sort_unstable();

    let settings = &world.history.settings;
    let lead = clocks[clocks.len() - 1] - clocks[settings.quorum - 1];

    let timing = Timing {
        restart_grace: Duration::from_millis(settings.grace),
        ..Timing::default()
    };
    lead + MARGIN > as_millis(timing.longest_clock_lead())
}

struct Scenario<'a> {
    stage: &'a Stage,
    /// The settings of a client, unless the scenario gives it others.
    base: &'a Settings,
    rng: &'a mut SeededRng,
    /// All clients of the run, by index.
    processes: &'a mut Vec<Process>,
    resource: usize,
    /// The most delay that the faulty minority may add (L4).
    minority_delay: Ms,
    /// The clients whose requests are shared.
    readers: Vec<usize>,
}

impl Scenario<'_> {
    fn with_world<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        self.stage.sim.with(act)
    }

    fn now(&self) -> Ms {
        self.stage.sim.now()
    }

    fn note(&self, what: What) {
        self.stage.sim.note(what);
    }

    // ---- Clients

    /// Adds a fresh client, and returns its index.
    fn add_client(&mut self) -> usize {
        self.add_client_with(self.base.clone())
    }

    /// Adds a client that has these settings, but never finds a queue full.
    fn add_client_with(&mut self, settings: Settings) -> usize {
        self.add_client_with_exactly(Settings {
            queue_length: 10_000,
            ..settings
        })
    }

    fn add_client_with_exactly(&mut self, settings: Settings) -> usize {
        let process = self.stage.add_client(settings, None);
        self.processes.push(process);
        self.processes.len() - 1
    }

    fn add_reader(&mut self) -> usize {
        let reader = self.add_client();
        self.readers.push(reader);
        reader
    }

    /// In a run with readers, may make one of these clients a reader.
    fn let_one_read(&mut self, clients: &[usize]) {
        let percent = self.stage.percent_readers;
        if percent > 0 && self.rng.is(percent) {
            self.readers.push(self.rng.pick(clients));
        }
    }

    /// The usual settings, with this `fifo_ephemeral_ttl`.
    fn with_ephemeral_ttl(&self, ephemeral_ttl: Ms) -> Settings {
        Settings {
            ephemeral_ttl,
            ..self.base.clone()
        }
    }

    /// Settings that tolerate this message delay.
    fn patient(&self, delay: Ms) -> Settings {
        Settings {
            delay: delay.max(self.base.delay),
            node_timeout: 500,
            ephemeral_ttl: self.base.ephemeral_ttl.max(20 * delay),
            ..self.base.clone()
        }
    }

    fn spawn(&self, client: usize, task: impl Future<Output = ()> + Send + 'static) {
        self.processes[client].life.spawn(Part::Callers, task);
    }

    // ---- Calls

    /// Adds a call for the scenario's lock to the history, and returns its number.
    fn new_call(&self, client: usize, kind: Kind, ttl: Ms) -> u16 {
        let call = Call {
            shared: self.readers.contains(&client),
            ..Call::new(client, self.resource, kind, ttl)
        };
        self.with_world(|world| world.call(call))
    }

    /// A request for the scenario's lock.
    fn request(&self, client: usize, ttl: Ms) -> LockRequest {
        let redlock = &self.processes[client].redlock;
        let request = redlock.lock(resource_name(self.resource), Duration::from_millis(ttl));

        if self.readers.contains(&client) {
            request.shared()
        } else {
            request
        }
    }

    /// Requests the lock on a task of the client, with no time limit.
    fn start_waiting(&self, client: usize, ttl: Ms) -> (u16, PendingGuard) {
        let call = self.new_call(client, Kind::Lock, ttl);
        let request = self.request(client, ttl);
        (call, self.spawn_request(client, call, request))
    }

    /// Like `start_waiting`, for `weight` of `limit` permits.
    fn start_waiting_for_permits(
        &self,
        client: usize,
        weight: u32,
        limit: u32,
    ) -> (u16, PendingGuard) {
        let resource = SEMAPHORES + self.resource;
        let call = Call::new(client, resource, Kind::Lock, TTL).for_permits(weight, limit);
        let call = self.with_world(|world| world.call(call));

        let redlock = &self.processes[client].redlock;
        let semaphore = redlock.semaphore(resource_name(resource), limit);
        let request = semaphore.acquire_many(weight, Duration::from_millis(TTL));
        (call, self.spawn_request(client, call, request))
    }

    /// Awaits `request` on a task of the client, with no time limit, and follows its guard.
    fn spawn_request(&self, client: usize, call: u16, request: LockRequest) -> PendingGuard {
        let request = request.wait_forever();
        let (sender, pending) = oneshot::channel();
        let sim = self.stage.sim.clone();

        self.spawn(client, async move {
            sim.note(What::Asks(call));
            let Ok(guard) = on_behalf_of(call, request).await else {
                sim.note(What::Failed(call, String::new()));
                return;
            };

            let guard = Arc::new(guard);
            sim.follow(call, &guard);
            let _ = sender.send(guard);
        });

        pending
    }

    /// Takes the lock. Panics if that fails.
    async fn lock(&self, client: usize, ttl: Ms) -> (u16, Arc<LockGuard>) {
        let (call, pending) = self.start_waiting(client, ttl);
        let guard = guard_from(pending).await.expect("a guard in time");
        (call, guard)
    }

    /// Takes the lock and releases it, so that the validators see one more token.
    async fn lock_and_release(&self, client: usize, ttl: Ms) {
        let (call, guard) = self.lock(client, ttl).await;
        self.release(call, guard).await;
    }

    /// Takes a ticket. Panics if that fails.
    async fn enqueue(&self, client: usize, ttl: Ms) -> (u16, Ticket) {
        let call = self.new_call(client, Kind::Enqueue, ttl);
        let enqueue = self.request(client, ttl).enqueue();
        let (sender, recorded) = oneshot::channel();
        let sim = self.stage.sim.clone();

        self.spawn(client, async move {
            sim.note(What::Asks(call));
            if let Ok(ticket) = on_behalf_of(call, enqueue).await {
                sim.note(What::Recorded(call));
                let _ = sender.send(ticket);
            }
        });

        (call, recorded.await.expect("a ticket"))
    }

    /// Waits for a ticket's turn, and drops the guard at once.
    async fn take_turn(&self, call: u16, ticket: &mut Ticket) {
        let outcome = timeout(NEVER, on_behalf_of(call, ticket.acquire())).await;
        let guard = outcome.ok().and_then(Result::ok);
        self.stage.sim.give_up(call, guard);
    }

    /// Tries the lock, and releases it at once. The try may fail.
    async fn try_and_release(&self, client: usize) {
        const TRY_TTL: Ms = 1000;

        let call = self.new_call(client, Kind::TryLock, TRY_TTL);
        let outcome = self.try_lock(client, call, TRY_TTL).await;
        self.end_try(call, outcome).await;
    }

    /// Makes the try `call`, and returns its guard if it gets one.
    async fn try_lock(&self, client: usize, call: u16, ttl: Ms) -> Option<LockGuard> {
        let Process { redlock, life } = &self.processes[client];
        let name = resource_name(self.resource);

        self.note(What::Asks(call));
        let attempt = redlock.try_lock(&name, Duration::from_millis(ttl));
        let outcome = within_life(life, on_behalf_of(call, attempt)).await;
        outcome.ok()
    }

    /// Releases the guard of a try, if it has got one, and notes the end of the call.
    async fn end_try(&self, call: u16, guard: Option<LockGuard>) {
        if let Some(guard) = guard {
            let guard = Arc::new(guard);
            self.stage.sim.follow(call, &guard);
            self.release(call, guard).await;
        }
        self.note(What::GaveUp(call));
    }

    /// Releases a guard, and waits for the confirmation.
    async fn release(&self, call: u16, guard: Arc<LockGuard>) {
        self.stage.sim.note_release(call);
        let Some(guard) = Arc::into_inner(guard) else {
            return;
        };

        let outcome = guard.release().await;
        if outcome.is_ok() {
            self.note(What::Confirmed(call));
        }
    }

    /// Waits for the guard of a call, and releases it if it comes.
    async fn release_when_served(&self, call: u16, pending: PendingGuard) {
        if let Some(guard) = guard_from(pending).await {
            self.release(call, guard).await;
        }
    }

    fn drop_guard(&self, call: u16, guard: Arc<LockGuard>) {
        self.stage.sim.note_release(call);
        drop(guard);
    }

    // ---- Time, and its bounds

    /// Waits for a guard, and drops it. Returns when it came, or `None` if it did not.
    async fn served_at(&self, pending: PendingGuard) -> Option<Ms> {
        drop(guard_from(pending).await?);
        Some(self.now())
    }

    /// Waits until the requests so far are in the queue on all nodes that reply.
    async fn let_queue_settle(&self) {
        sleep_ms(self.round_trips(10) + self.minority_delay).await;
    }

    /// The duration of `count` round trips, plus the timer granularity.
    fn round_trips(&self, count: Ms) -> Ms {
        count * self.base.round_trip() + 2
    }

    /// The lease period for `ttl`, on a node whose clock is slow.
    fn longest_period(&self, ttl: Ms) -> Ms {
        with_drift(self.base.period(ttl))
    }

    /// Reports `promise` as broken if more than `bound` has passed from `start` to `end`. An `end`
    /// of `None` has never come.
    fn check_time(
        &self,
        promise: &'static str,
        calls: &[u16],
        start: Ms,
        end: Option<Ms>,
        bound: Ms,
        what: &str,
    ) {
        let took = end.map_or(NEVER.as_millis() as Ms, |end| end - start);
        self.check_at_most(promise, calls, took, bound, what);
    }

    /// Reports `promise` as broken if the lease of `guard` is over.
    fn check_held(&self, promise: &'static str, calls: &[u16], guard: &LockGuard, what: &str) {
        let losses = u64::from(!guard.is_held());
        self.check_at_most(promise, calls, losses, 0, what);
    }

    /// Reports `promise` as broken if a time or a count is above `bound`.
    fn check_at_most(
        &self,
        promise: &'static str,
        calls: &[u16],
        value: u64,
        bound: u64,
        what: &str,
    ) {
        judged(promise);
        if value > bound {
            let what = format!("{what}: took {value} ms, may take {bound}");
            self.with_world(|world| world.broken(promise, calls, what));
        }
    }

    // ---- Faults

    fn kill(&self, client: usize) {
        self.with_world(|world| chaos::die(world, client, format!("client {client}")));
    }

    fn pause(&self, client: usize, duration: Ms, description: String) {
        self.with_world(|world| chaos::pause(world, client, duration, description));
    }

    fn hang(&self, node: usize, duration: Ms) {
        self.with_world(|world| chaos::hang(world, node, duration, format!("node {node}")));
    }

    /// Restarts a node at once, with no data.
    fn restart(&self, node: usize) {
        self.crash(node, 0, "for a scenario");
    }

    /// Kills a node, and starts it again after `downtime`, with no data.
    fn crash(&self, node: usize, downtime: Ms, remark: &str) {
        let description = format!("node {node}, {remark}");
        self.with_world(|world| chaos::crash(world, node, downtime, Memory::Empty, description));
    }

    /// Hangs or crashes a minority of the nodes, or does nothing.
    fn maybe_fail_minority(&mut self) {
        let nodes = self.base.nodes;
        let first = self.rng.index(nodes);
        let minority = (first..first + self.base.minority()).map(|node| node % nodes);

        match self.rng.below(3) {
            0 => {
                for node in minority {
                    let description = format!("node {node}, for a scenario");
                    self.with_world(|world| chaos::hang(world, node, OUTAGE, description));
                }
                self.minority_delay = self.base.node_timeout;
            }
            1 => {
                for node in minority {
                    self.crash(node, OUTAGE, "for a scenario");
                }
            }
            _ => {}
        }
    }

    /// Sets the delay of a client's link to each node. The delay counts as healthy.
    fn set_delays(&self, client: usize, mut delay_to: impl FnMut(usize) -> Ms) {
        for node in 0..self.base.nodes {
            let delay = delay_to(node);
            self.with_world(|world| {
                world.routes[client][node].sound = routes::link((delay, delay));
                world.mend(client, node);
            });
        }
    }

    /// Changes the link between a client and each node.
    fn change_links(&self, client: usize, change: impl Fn(&mut Link)) {
        for node in 0..self.base.nodes {
            self.with_world(|world| world.change_link(client, node, &change));
        }
    }

    /// Drops everything between a client and these nodes.
    fn cut(&self, client: usize, nodes: Range<usize>) {
        for node in nodes {
            self.set_cut(client, node, true);
        }
    }

    /// Drops everything between a client and a node, or stops doing so.
    fn set_cut(&self, client: usize, node: usize, is_cut: bool) {
        self.with_world(|world| {
            world.change_link(client, node, |link| {
                link.blocks_commands = is_cut;
                link.blocks_replies = is_cut;
            });
            world.note(What::Cut {
                client,
                node,
                is_cut,
            });
        });
    }
}

/// The guard of a waiting call, unless the call fails or takes too long.
async fn guard_from(pending: PendingGuard) -> Option<Arc<LockGuard>> {
    timeout(NEVER, pending).await.ok()?.ok()
}

/// How long `duration` lasts on a clock that is 1 % slow.
fn with_drift(duration: Ms) -> Ms {
    duration + duration / 100
}

async fn sleep_ms(duration: Ms) {
    sleep(Duration::from_millis(duration)).await;
}

/// Polls a future on behalf of a client, whose tasks it may start.
async fn within_life<F: Future>(life: &Life, future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| life::within(life, || future.as_mut().poll(cx))).await
}

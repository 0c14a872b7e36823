//! Scenarios check time bounds and the effects of single events while nothing else is going on.
//!
//! Each run ends with a few scenarios, on the nodes as the faults have left them. A minority of the
//! nodes may be hung or down.

mod deaths;
mod lease;
mod load;
mod queue;
mod tokens;

use std::{future::Future, ops::Range, sync::Arc, time::Duration};

use futures::future::{join, join_all};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    chaos,
    history::{Call, Kind, Ms, Note, Settings, What},
    life::{self, Life, Part},
    rng::SeededRng,
    routes::{self, NOTICED},
    server::{Memory, SEMAPHORES, Server},
    stage::{Process, Stage},
    work::Cut,
    world::World,
};
use crate::{Error, LockGuard, LockRequest, Ticket, testing::network::Link};

/// No scenario waits for longer than this.
const NEVER: Duration = Duration::from_secs(60);

/// The ttl of a request where it does not matter.
const TTL: Ms = 4000;

/// A call that waits, and where its guard arrives.
type Waiting = (u16, oneshot::Receiver<Arc<LockGuard>>);

/// Plays one of these scenarios, chosen by weight, or the one that `SCENARIO` names.
macro_rules! one_of {
    ($scenario:ident, $($name:ident: $weight:literal),* $(,)?) => {{
        let names = [$(vec![stringify!($name); $weight]),*].concat();
        let drawn = $scenario.rng.pick(&names);
        let name = std::env::var("SCENARIO").unwrap_or_else(|_| drawn.to_owned());
        $scenario.note(What::Plays(name.clone()));
        match &*name {
            $(stringify!($name) => $scenario.$name().await,)*
            other => panic!("there is no scenario {other}"),
        }
    }};
}

struct Scenario<'a> {
    stage: &'a Stage,
    rng: &'a mut SeededRng,
    processes: &'a mut Vec<Process>,
    resource: usize,
    /// The most delay that the faulty minority may add.
    sick: Ms,
    /// The clients whose requests are shared.
    readers: Vec<usize>,
}

/// Polls a future on behalf of a client, whose tasks it may start.
async fn within_life<F: Future>(life: &Life, future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| life::within(life, || future.as_mut().poll(cx))).await
}

/// Plays three scenarios, one after the other.
pub(super) async fn run(stage: &Stage, rng: &mut SeededRng, processes: &mut Vec<Process>) {
    sleep(stage.past_grace()).await;
    for turn in 0..3 {
        let mut scenario = Scenario {
            stage,
            rng,
            processes,
            resource: 10 + turn,
            sick: 0,
            readers: Vec::new(),
        };
        scenario.go().await;
        stage.sim.with(chaos::heal);
        sleep(stage.past_grace()).await;
    }
}

impl Scenario<'_> {
    async fn go(&mut self) {
        one_of! {
            self,
            dead_holder: 9, dead_waiters: 6, dead_process: 6, dies_with_a_first_vote: 3, push_after_expiry: 6,
            dead_writer_between_readers: 3, deleted_under_a_dead_reader: 3, split_vote: 9,
            split_beside_resets: 6, split_by_pushes: 3, quorum_comes_back: 3, reaches_a_minority: 6,
            answers_come_too_late: 6, asks_a_minority: 3, hasty_in_front: 3, stands_still: 3, hasty_attempt: 3,
            late_taker: 6, one_node_meddles: 6, rolling_restart: 6, restart_beside_a_minority_that_is_away: 6,
            vote_given_twice: 9, shifting_views: 9, forgotten_token: 12, old_snapshot: 6,
            seldom_used_beside_a_far_clock: 6, stalls_before_writing: 3, asks_after_a_long_pause: 3,
            vote_won_again_while_fencing: 9,
            token_that_is_not_written: 3, ticket_from_counters_ahead: 3, permits_on_different_quorums: 3, burst: 2, crowd: 2, looping: 4, scan_beside_a_grace: 2,
            dead_waiter_for_permits: 3, one_token_for_two_names: 3,
        }
    }

    /// Hangs or crashes a minority of the nodes, or does nothing.
    fn minority_falls_sick(&mut self) {
        let nodes = self.stage.settings().nodes;
        let first = self.rng.below(nodes as u64) as usize;
        let minority = nodes - self.stage.settings().quorum;
        let kind = self.rng.below(3);
        self.stage.sim.with(|world| {
            for node in (0..minority).map(|place| (first + place) % nodes) {
                let on = format!("node {node}, for a scenario");
                match kind {
                    0 => chaos::hang(world, node, 20_000, on),
                    1 => chaos::crash(world, node, 20_000, Memory::Empty, on),
                    _ => {}
                }
            }
        });
        if kind == 0 {
            self.sick = self.stage.settings().node_timeout;
        }
    }

    /// Adds a fresh client.
    fn enter(&mut self) -> usize {
        let settings = self.stage.settings().clone();
        self.enter_with(settings)
    }

    fn enter_with(&mut self, settings: Settings) -> usize {
        self.processes.push(self.stage.enter(
            Settings {
                room: 10_000,
                ..settings
            },
            None,
        ));
        self.processes.len() - 1
    }

    fn dies(&self, process: usize) {
        let on = format!("client {process}");
        self.stage.sim.with(|world| chaos::die(world, process, on));
    }

    fn call(&self, client: usize, kind: Kind, ttl: Ms) -> u16 {
        let shared = self.readers.contains(&client);
        let call = Call {
            shared,
            ..Call::new(client, self.resource, kind, ttl)
        };
        self.stage.sim.with(|world| world.call(call))
    }

    fn request(&self, process: usize, ttl: Ms) -> LockRequest {
        let lock = self.processes[process]
            .redlock
            .lock(self.name(), Duration::from_millis(ttl));
        if self.readers.contains(&process) {
            lock.shared()
        } else {
            lock
        }
    }

    fn name(&self) -> String {
        format!("r{}", self.resource)
    }

    fn spawn(&self, process: usize, task: impl Future<Output = ()> + Send + 'static) {
        let life = &self.processes[process].life;
        tokio::spawn(life.gate(Part::Callers, Box::pin(task)));
    }

    /// Requests the lock, with no time limit.
    fn waits(&self, process: usize, ttl: Ms) -> Waiting {
        self.asks(
            process,
            self.call(process, Kind::Lock, ttl),
            self.request(process, ttl).wait_forever(),
        )
    }

    /// Like `waits`, for `weight` of `limit` permits.
    fn waits_for_permits(&self, process: usize, weight: u32, limit: u32) -> Waiting {
        let resource = SEMAPHORES + self.resource;
        let call = Call::new(process, resource, Kind::Lock, TTL);
        let call = Call {
            shared: true,
            permits: Some((weight, limit)),
            ..call
        };
        let semaphore = self.processes[process]
            .redlock
            .semaphore(format!("r{resource}"), limit);
        let request = semaphore
            .acquire_many(weight, Duration::from_millis(TTL))
            .wait_forever();
        let call = self.stage.sim.with(|world| world.call(call));
        self.asks(process, call, request)
    }

    fn asks(
        &self,
        process: usize,
        call: u16,
        lock: impl Future<Output = Result<LockGuard, Error>> + Send + 'static,
    ) -> Waiting {
        let (answer, served) = oneshot::channel();
        let sim = self.stage.sim.clone();
        self.spawn(process, async move {
            sim.note(What::Asks(call));
            match Cut::new(lock, u64::MAX, call).await {
                Some(Ok(guard)) => {
                    let guard = Arc::new(guard);
                    sim.follow(call, &guard);
                    let _ = answer.send(guard);
                }
                _ => sim.note(What::Failed(call, String::new())),
            }
        });
        (call, served)
    }

    async fn lock(&self, process: usize, ttl: Ms) -> (u16, Arc<LockGuard>) {
        let (call, served) = self.waits(process, ttl);
        (
            call,
            timeout(NEVER, served)
                .await
                .expect("in time")
                .expect("a guard"),
        )
    }

    async fn ticket(&self, process: usize, ttl: Ms) -> (u16, Ticket) {
        let call = self.call(process, Kind::Enqueue, ttl);
        let asked = self.request(process, ttl).enqueue();
        let (answer, recorded) = oneshot::channel();
        let sim = self.stage.sim.clone();
        self.spawn(process, async move {
            sim.note(What::Asks(call));
            if let Some(Ok(ticket)) = Cut::new(asked, u64::MAX, call).await {
                sim.note(What::Recorded(call));
                let _ = answer.send(ticket);
            }
        });
        (call, recorded.await.expect("a ticket"))
    }

    /// Tries the lock and releases it at once. Returns the call if the try failed.
    async fn tries(&self, process: usize) -> Option<u16> {
        let call = self.call(process, Kind::TryLock, 1000);
        let (redlock, name) = (self.processes[process].redlock.clone(), self.name());
        self.note(What::Asks(call));
        let tries = redlock.try_lock(&name, Duration::from_secs(1));
        let tries = Cut::new(tries, u64::MAX, call);
        let had = match within_life(&self.processes[process].life, tries).await {
            Some(Ok(Some(guard))) => {
                let guard = Arc::new(guard);
                self.stage.sim.follow(call, &guard);
                self.releases(call, guard).await;
                true
            }
            _ => false,
        };
        self.note(What::Given(call));
        (!had).then_some(call)
    }

    async fn releases(&self, call: u16, guard: Arc<LockGuard>) {
        self.stage.sim.look_at_guards();
        self.note(What::Releases(call));
        if let Some(guard) = Arc::into_inner(guard)
            && guard.release().await.is_ok()
        {
            self.note(What::Confirmed(call));
        }
    }

    fn let_go(&self, call: u16, guard: Arc<LockGuard>) {
        self.stage.sim.look_at_guards();
        self.note(What::Releases(call));
        drop(guard);
    }

    async fn served(&self, waits: oneshot::Receiver<Arc<LockGuard>>) -> Option<Ms> {
        let served = timeout(NEVER, waits).await;
        served
            .is_ok_and(|served| served.is_ok())
            .then(|| self.now())
    }

    fn now(&self) -> Ms {
        self.stage.sim.now()
    }

    fn note(&self, what: What) {
        self.stage.sim.note(what);
    }

    fn period(&self, ttl: Ms) -> Ms {
        self.stage.settings().period(ttl)
    }

    fn poll(&self) -> Ms {
        self.stage.settings().poll
    }

    /// The duration of `many` round trips, plus the timer granularity.
    fn round_trips(&self, many: Ms) -> Ms {
        many * (2 * self.stage.settings().delay + 1) + 2
    }

    fn tell(
        &self,
        promise: &'static str,
        calls: Vec<u16>,
        from: Ms,
        to: Option<Ms>,
        bound: Ms,
        what: &str,
    ) {
        let took = to.map_or(NEVER.as_millis() as Ms, |to| to - from);
        if took > bound {
            self.note(What::Broken(
                promise,
                calls,
                format!("{what}: took {took} ms, may take {bound}"),
            ));
        }
    }

    /// In a run with readers, may make one of these clients a reader.
    fn one_may_read(&mut self, processes: &[usize]) {
        if self.stage.readers > 0 && self.rng.is(self.stage.readers) {
            self.readers.push(self.rng.pick(processes));
        }
    }

    fn reader(&mut self) -> usize {
        let reader = self.enter();
        self.readers.push(reader);
        reader
    }

    /// Waits until the requests so far are in the queue on all nodes that reply.
    async fn in_queue(&self) {
        sleep(Duration::from_millis(self.round_trips(10) + self.sick)).await;
    }

    /// Settings that tolerate this message delay.
    fn patient(&self, delay: Ms) -> Settings {
        let base = self.stage.settings();
        Settings {
            delay: delay.max(base.delay),
            node_timeout: 500,
            ephemeral: base.ephemeral.max(20 * delay),
            ..base.clone()
        }
    }

    /// Sets the delay of a client's link to each node. The delay counts as healthy.
    fn slow(&mut self, client: usize, mut delay: impl FnMut(usize) -> (Ms, Ms)) {
        for node in 0..self.stage.settings().nodes {
            self.stage.sim.with(|world| {
                world.routes[client][node].sound = routes::link(delay(node));
                world.mend(client, node);
            });
        }
    }

    /// Changes the link between a client and each node.
    fn change_links(&mut self, client: usize, mut change: impl FnMut(&mut Link, &mut SeededRng)) {
        for node in 0..self.stage.settings().nodes {
            let rng = &mut *self.rng;
            self.stage
                .sim
                .with(|world| world.change_link(client, node, |link| change(link, rng)));
        }
    }

    /// Drops everything between a client and these nodes, or stops doing so.
    fn cut(&self, process: usize, nodes: Range<usize>, is_cut: bool) {
        for node in nodes {
            self.stage.sim.with(|world| {
                world.change_link(process, node, |it| {
                    (it.blocks_commands, it.blocks_replies) = (is_cut, is_cut)
                });
                world.note(What::Cut {
                    client: process,
                    node,
                    is_cut,
                });
            });
        }
    }

    /// Restarts a node at once, with no data.
    fn restarts(&self, node: usize) {
        let on = format!("node {node}, for a scenario");
        let crash = |world: &mut World| chaos::crash(world, node, 0, Memory::Empty, on);
        self.stage.sim.with(crash);
    }

    fn hangs(&self, node: usize, duration: Ms) {
        self.stage
            .sim
            .with(|world| chaos::hang(world, node, duration, format!("node {node}")));
    }
}

//! Directed tests of congestion control (L1, R13).
//!
//! In a [`Service`], requests keep arriving whether or not earlier ones have ended. An outage thus
//! leaves a backlog, which the sweeps' callers never do.

// These tests read the clock directly, which the code under test must not do.
#![allow(clippy::disallowed_methods)]

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use test_support::events::Listener;
use tokio::{
    task::JoinSet,
    time::{Instant, advance, sleep, timeout},
};

use super::{
    observe::parse_batch,
    rng::{SeededRng, seed_uuids},
};
use crate::{
    FifoRedlock, LockGuard, Ticket,
    testing::{MemoryDeployment, Topology, network::Exchange, resp::Response},
};

const TTL: Duration = secs(10);
const WARNING: &str = "node is congested";

/// A service's clients, and the accounts that they lock.
const CLIENTS: usize = 4;
const ACCOUNTS: usize = 300;

/// With a request at this interval, the service keeps its servers about half busy.
const ARRIVAL_INTERVAL: Duration = millis(12);
const MICROS_PER_COMMAND: u64 = 1500;

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Connects `N` clients, and waits until a failover would need only the short pause.
async fn connect<const N: usize>(memory: &MemoryDeployment) -> [FifoRedlock; N] {
    seed_uuids(0);
    let connect = |_| {
        FifoRedlock::builder()
            .memory(memory)
            .fifo_queue_length(None)
            .connect()
    };
    let clients = try_join_all((0..N).map(connect)).await.unwrap();
    sleep(secs(60)).await;
    clients.try_into().unwrap()
}

/// Makes each command keep its server busy. As on a real server, the call itself costs about as much
/// as one command, and a call that is too late runs no command.
fn slow_down(memory: &MemoryDeployment, micros_per_command: u64) {
    let network = memory.network.clone();
    let charge = move |exchange: &Exchange, response: &mut Response| {
        if parse_batch(&exchange.words).is_none() {
            return;
        }
        let reply = response.as_ref().ok().and_then(redis::Value::as_sequence);
        let Some([_call, _clock, answers @ ..]) = reply else {
            return;
        };

        let cost = Duration::from_micros((1 + answers.len() as u64) * micros_per_command);
        let server = &mut network.state().fleet.servers[exchange.server];
        server.busy_until = network.clock.elapsed() + cost;
    };
    *memory.network.tap.lock().unwrap() = Some(Box::new(charge));
}

fn set_round_trip(memory: &MemoryDeployment, round_trip: Duration) {
    for server in memory.servers() {
        server.set_latency(round_trip);
    }
}

/// Hangs all primaries for `duration`.
async fn stall(memory: &MemoryDeployment, duration: Duration) {
    let primaries = memory.primaries();
    primaries.iter().for_each(|server| server.pause());
    sleep(duration).await;
    primaries.iter().for_each(|server| server.resume());
}

/// Locks `count` free names at once: `<prefix>0`, `<prefix>1` and so on.
async fn lock_many(client: &FifoRedlock, prefix: &str, count: usize) -> Vec<LockGuard> {
    let lock = |number| client.lock(format!("{prefix}{number}"), secs(30));
    try_join_all((0..count).map(lock)).await.unwrap()
}

fn warnings(listener: &Listener) -> usize {
    let names = listener.names();
    names.iter().filter(|name| *name == WARNING).count()
}

// ---- A service with a backlog

/// Several clients that lock random accounts at a fixed rate.
struct Service {
    clients: [FifoRedlock; CLIENTS],
    names_per_request: usize,
    rng: SeededRng,
    holders: Holders,
    /// The requests that have not ended. Each returns whether it was served.
    open: JoinSet<bool>,
    served: usize,
    failed: usize,
}

impl Service {
    async fn start(memory: &MemoryDeployment, names_per_request: usize) -> Self {
        let mut service = Self {
            clients: connect(memory).await,
            names_per_request,
            rng: SeededRng::new(1),
            holders: Holders::default(),
            open: JoinSet::new(),
            served: 0,
            failed: 0,
        };
        slow_down(memory, MICROS_PER_COMMAND / names_per_request as u64);

        service.run_during(sleep(secs(1))).await;
        assert!(
            service.is_calm(),
            "the servers are too slow without a fault"
        );
        service
    }

    /// Lets requests arrive until `event` is over.
    async fn run_during<T>(&mut self, event: impl Future<Output = T>) -> T {
        let arrivals = async {
            loop {
                self.step().await;
            }
        };
        tokio::select! {
            biased;
            output = event => output,
            never = arrivals => never,
        }
    }

    /// Lets requests arrive until the backlog is gone, which must happen within `limit`.
    async fn expect_recovery(&mut self, limit: Duration) {
        assert!(!self.is_calm(), "the fault has left no backlog");

        let start = Instant::now();
        while !self.is_calm() {
            let open = self.open.len();
            assert!(start.elapsed() < limit, "{open} requests are still open");
            self.step().await;
        }
    }

    fn is_calm(&self) -> bool {
        self.open.len() < 10
    }

    /// Makes one request, waits until the next is due, and counts those that have ended.
    async fn step(&mut self) {
        let client = self.clients[self.rng.index(CLIENTS)].clone();
        let names = (0..self.names_per_request)
            .map(|bank| format!("account:{bank}:{}", self.rng.index(ACCOUNTS)))
            .collect();
        self.open.spawn(serve(client, names, self.holders.clone()));

        sleep(ARRIVAL_INTERVAL).await;
        while let Some(was_served) = self.open.try_join_next() {
            if was_served.unwrap() {
                self.served += 1;
            } else {
                self.failed += 1;
            }
        }
    }
}

/// Holds `names` for a moment. Returns false if the request has failed.
async fn serve(client: FifoRedlock, names: Vec<String>, holders: Holders) -> bool {
    let Ok(guard) = client.lock_all(&names, TTL).await else {
        return false;
    };

    let guard = Arc::new(guard);
    for name in names {
        holders.check_next(name, &guard);
    }
    sleep(millis(5)).await;
    true
}

/// The latest holder of each name.
#[derive(Clone, Default)]
struct Holders(Arc<Mutex<BTreeMap<String, Holder>>>);

struct Holder {
    guard: Weak<LockGuard>,
    token: u64,
}

impl Holders {
    /// Records the next holder of `name`, and checks S1 and S2 against the previous one.
    fn check_next(&self, name: String, guard: &Arc<LockGuard>) {
        let holder = Holder {
            guard: Arc::downgrade(guard),
            token: guard.fencing_token(),
        };
        let Some(previous) = self.0.lock().unwrap().insert(name, holder) else {
            return;
        };

        let previous_guard = previous.guard.upgrade();
        assert!(previous_guard.is_none_or(|guard| !guard.is_held()), "S1");
        assert!(previous.token < guard.fencing_token(), "S2");
    }
}

async fn expect_recovery_from_a_stall(nodes: usize, names_per_request: usize, limit: Duration) {
    let memory = MemoryDeployment::new(nodes);
    let mut service = Service::start(&memory, names_per_request).await;
    let leader = service.clients[0].lock("leader", secs(30)).await.unwrap();

    service.run_during(stall(&memory, secs(8))).await;
    service.expect_recovery(limit).await;
    assert_eq!(service.failed, 0);
    assert!(leader.is_held());
}

#[tokio::test(start_paused = true)]
async fn l1_a_busy_service_recovers_from_a_stall() {
    expect_recovery_from_a_stall(1, 1, secs(15)).await;
}

#[tokio::test(start_paused = true)]
async fn l1_a_busy_service_recovers_from_a_stall_of_three_nodes() {
    expect_recovery_from_a_stall(3, 1, secs(30)).await;
}

#[tokio::test(start_paused = true)]
async fn l1_a_service_that_locks_two_names_at_once_recovers_from_a_stall() {
    expect_recovery_from_a_stall(1, 2, secs(30)).await;
}

#[tokio::test(start_paused = true)]
async fn l1_a_busy_service_recovers_from_a_failover() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        let memory = MemoryDeployment::replicated(topology);
        let mut service = Service::start(&memory, 1).await;

        memory.primaries().iter().for_each(|server| server.stop());
        service.run_during(sleep(secs(10))).await;
        memory.fail_over();
        service.expect_recovery(secs(20)).await;
        assert_eq!(service.failed, 0, "{topology:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_busy_service_recovers_from_a_restart_and_its_tries_pass_the_backlog() {
    let (listener, _guard) = Listener::listen();
    let memory = MemoryDeployment::new(1);
    let mut service = Service::start(&memory, 1).await;

    memory.server(0).restart();
    service.run_during(sleep(secs(32))).await;

    for (number, client) in service.clients.clone().iter().enumerate() {
        let start = Instant::now();
        let attempt = client.try_lock(format!("free{number}"), TTL);
        let _guard = service.run_during(attempt).await.unwrap();
        assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
    }

    service.expect_recovery(secs(30)).await;
    assert!(service.failed < service.served / 50, "{}", service.failed);
    assert_eq!(warnings(&listener), CLIENTS);
}

// ---- Bursts on a slow server

#[tokio::test(start_paused = true)]
async fn l6_the_polls_of_many_waiters_cost_no_lease() {
    let memory = MemoryDeployment::new(1);
    let [holder, waiters @ ..] = connect::<5>(&memory).await;
    let leader = holder.lock("leader", secs(3)).await.unwrap();
    let _guards = lock_many(&holder, "r", 600).await;

    slow_down(&memory, MICROS_PER_COMMAND);
    for (number, client) in (0..600).zip(waiters.iter().cycle()) {
        tokio::spawn(client.lock(format!("r{number}"), TTL).wait_forever());
        sleep(millis(5)).await;
    }
    sleep(secs(15)).await;
    assert!(leader.is_held());
}

/// Slows the servers down, and gives `client` a backlog of new requests that lasts for seconds.
async fn start_slow_burst(memory: &MemoryDeployment, client: &FifoRedlock) {
    slow_down(memory, MICROS_PER_COMMAND);
    for number in 0..3000 {
        tokio::spawn(client.lock(format!("r{number}"), TTL));
    }
    sleep(secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn l1_a_try_does_not_wait_for_a_burst_on_other_names() {
    let memory = MemoryDeployment::new(1);
    let [client] = connect(&memory).await;
    start_slow_burst(&memory, &client).await;

    let start = Instant::now();
    let _guard = client.try_lock("free", TTL).await.unwrap();
    assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn r13_a_release_does_not_wait_for_a_burst_on_other_names() {
    let memory = MemoryDeployment::new(1);
    let [client] = connect(&memory).await;
    let guard = client.lock("held", TTL).await.unwrap();
    start_slow_burst(&memory, &client).await;

    let start = Instant::now();
    guard.release().await.unwrap();
    assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn r1_a_try_does_not_overtake_the_last_of_many_releases() {
    let memory = MemoryDeployment::new(1);
    let [client] = connect(&memory).await;
    let guards = lock_many(&client, "r", 1000).await;

    slow_down(&memory, MICROS_PER_COMMAND);
    drop(guards);
    let _guard = client.try_lock("r999", TTL).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn l6_a_burst_of_releases_is_paced_and_costs_no_other_lease() {
    let memory = MemoryDeployment::new(1);
    let [holder, others @ ..] = connect::<9>(&memory).await;
    let leader = holder.lock("leader", secs(1)).await.unwrap();
    let mut guards = Vec::new();
    for (number, client) in others.iter().enumerate() {
        let count = test_support::size(1000, 3000);
        guards.extend(lock_many(client, &format!("{number}:"), count).await);
    }

    slow_down(&memory, 120);
    drop(guards);
    for _ in 0..40 {
        sleep(millis(100)).await;
        leader.extend(secs(1)).await.unwrap();
    }
    assert_eq!(memory.server(0).keys_in_use(), ["leader"]);
}

// ---- Servers that are not overloaded

/// Checks that a burst takes no more round trips than the capacity of its lane requires.
async fn expect_fast_burst(client: &FifoRedlock, round_trip: Duration) {
    let start = Instant::now();
    let guards = lock_many(client, "burst", 500).await;
    assert!(start.elapsed() < 3 * round_trip, "{:?}", start.elapsed());

    let releases = guards.into_iter().map(LockGuard::release);
    try_join_all(releases).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_blip_neither_slows_the_next_burst_nor_causes_a_warning() {
    let (listener, _guard) = Listener::listen();
    let round_trip = millis(50);
    let memory = MemoryDeployment::new(1);
    set_round_trip(&memory, round_trip);
    let [client] = connect(&memory).await;
    expect_fast_burst(&client, round_trip).await;

    // One reply is late, and then one call times out.
    for duration in [millis(400), millis(900)] {
        tokio::join!(biased; stall(&memory, duration), lock_many(&client, "r", 1));
        expect_fast_burst(&client, round_trip).await;
    }

    // The runtime is blocked while many commands are in flight.
    let block = async {
        sleep(millis(10)).await;
        advance(millis(250)).await;
    };
    let _guards = tokio::join!(biased; block, lock_many(&client, "r", 100));
    expect_fast_burst(&client, round_trip).await;

    // The timeout of such a short ttl is less than the round trip.
    let too_short = |_| client.lock("short", millis(100)).wait_timeout(secs(6));
    let outcomes = join_all((0..10).map(too_short)).await;
    assert!(outcomes.iter().all(Result::is_err));
    // Those timeouts count as an outage, after which new requests wait for a while (R4).
    sleep(secs(2)).await;
    expect_fast_burst(&client, round_trip).await;

    assert_eq!(warnings(&listener), 0);
}

/// Stalls an idle server for `duration`, while 120 requests arrive in that many `groups`.
async fn expect_one_blip(node_timeout: Duration, duration: Duration, groups: u32) {
    println!("a stall of {duration:?}, a timeout of {node_timeout:?}, {groups} groups");
    seed_uuids(0);
    let round_trip = millis(50);
    let memory = MemoryDeployment::new(1);
    set_round_trip(&memory, round_trip);
    let builder = FifoRedlock::builder().memory(&memory);
    let client = &builder.node_timeout(node_timeout).connect().await.unwrap();
    let _first = client.lock("first", secs(30)).await.unwrap();

    let arrivals = (0..groups).map(|group| async move {
        sleep(duration * group / groups).await;
        lock_many(client, &format!("{group}:"), 120 / groups as usize).await
    });
    let _guards = tokio::join!(biased; stall(&memory, duration), join_all(arrivals));
    expect_fast_burst(client, round_trip).await;
}

#[tokio::test(start_paused = true)]
async fn a_short_stall_with_many_open_requests_does_not_slow_the_next_burst() {
    for node_timeout in [millis(500), secs(2)] {
        for quarters in 3..=12 {
            for groups in [1, 60] {
                expect_one_blip(node_timeout, node_timeout * quarters / 4, groups).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f2_a_round_trip_that_rises_for_good_costs_no_place_and_soon_no_speed() {
    let (listener, _guard) = Listener::listen();
    for round_trip in [millis(250), millis(400)] {
        let memory = MemoryDeployment::new(1);
        let [client] = connect(&memory).await;
        let _holder = client.lock("queue", TTL).await.unwrap();
        let tickets = enqueue_many(&client, 200).await;

        set_round_trip(&memory, round_trip);
        for _ in 0..50 {
            sleep(millis(200)).await;
            assert_eq!(places(&memory), tickets.len());
        }
        expect_fast_burst(&client, round_trip).await;
    }
    assert_eq!(warnings(&listener), 0);
}

#[tokio::test(start_paused = true)]
async fn jitter_does_not_throttle_an_idle_server() {
    let memory = MemoryDeployment::new(1);
    let [client] = connect(&memory).await;
    drop(client.lock("first", TTL).await.unwrap());
    memory.network.state().link(0, 0).delay = millis(10)..=millis(140);

    let mut requests = JoinSet::new();
    for number in 0..1000 {
        let request = client.lock(format!("r{number}"), TTL);
        requests.spawn(request.wait_timeout(millis(300)));
        sleep(millis(5)).await;
    }
    assert!(requests.join_all().await.iter().all(Result::is_ok));
}

/// Puts `count` waiters into the queue of the lock `queue`.
async fn enqueue_many(client: &FifoRedlock, count: usize) -> Vec<Ticket> {
    let enqueue = |_| client.lock("queue", TTL).wait_forever().enqueue();
    try_join_all((0..count).map(enqueue)).await.unwrap()
}

/// How many places the only server has for the lock `queue`.
fn places(memory: &MemoryDeployment) -> usize {
    let command = ["ZCARD", "{queue}:redlock-fifo:queue"];
    let reply = memory.server(0).command(&command).unwrap();
    reply.unwrap().parse().unwrap()
}

/// Takes 500 waiters, each for a name of its own, through a `fault`. Meanwhile the locks are
/// released, and another client asks for some of them. All waiters must be served first, and soon.
async fn expect_waiters_to_return(memory: &MemoryDeployment, fault: impl Future<Output = ()>) {
    let [holder, waiter, latecomer] = connect(memory).await;
    let guards = lock_many(&holder, "r", 500).await;

    let ask = |client: &FifoRedlock, number| {
        tokio::spawn(client.lock(format!("r{number}"), TTL).wait_forever())
    };
    let waiters: Vec<_> = (0..guards.len())
        .map(|number| ask(&waiter, number))
        .collect();
    sleep(millis(500)).await;

    // A latecomer that wins keeps its lock in this list, so its waiter is never served.
    let mut latecomers = Vec::new();
    let meanwhile = async {
        sleep(millis(500)).await;
        for number in (0..guards.len()).step_by(50) {
            latecomers.push(ask(&latecomer, number));
        }
        drop(guards);
    };
    tokio::join!(biased; fault, meanwhile);

    // The clients need up to a second to reconnect, and L9 allows 3 s from then on.
    let guards = timeout(secs(4), try_join_all(waiters)).await;
    let guards = guards.expect("a waiter was passed, or is late").unwrap();
    assert!(guards.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn f2_f4_l9_distant_waiters_return_in_time_after_an_outage() {
    let memory = MemoryDeployment::new(1);
    set_round_trip(&memory, millis(100));
    expect_waiters_to_return(&memory, stall(&memory, secs(3))).await;
}

#[tokio::test(start_paused = true)]
async fn f2_f4_l9_distant_waiters_return_in_time_after_a_failover() {
    for (before, after) in [(100, 100), (2, 150)] {
        let memory = MemoryDeployment::replicated(Topology::Address);
        set_round_trip(&memory, millis(before));

        let failover = async {
            stall(&memory, secs(3)).await;
            set_round_trip(&memory, millis(after));
            memory.fail_over();
        };
        expect_waiters_to_return(&memory, failover).await;
    }
}

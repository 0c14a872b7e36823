//! The same workload and validators on real servers, with a process for each client.
//!
//! A process reports each lease, and the last moment at which it has seen the lease valid. All
//! processes read the same clock, so a slow machine can make a lease look shorter, but never
//! longer. `ROUNDS` repeats the faults.

use std::{
    collections::BTreeMap,
    env,
    io::{self, BufRead, BufReader},
    panic,
    process::{Child, Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use test_support::{
    Server,
    cluster::{Cluster, move_slot},
    proxy::Proxy,
    send_signal,
    sentinel::Group,
    servers, until, urls,
};
use tokio::time::sleep;

use super::{
    failovers::hold,
    history::{Call, History, Kind, Ms, Note, Settings, What},
    life::Life,
    promises,
    rng::SeededRng,
    server::resource_name,
    work::Worker,
    world::Sim,
};
use crate::{FifoRedlock, runtime::Clock, testing::network::Network};

const GRACE: Duration = Duration::from_secs(2);
const PROCESSES: usize = 3;
const WORKERS_PER_PROCESS: usize = 12;

/// The limit of the semaphore in `Worker::of_every_kind`.
const LIMIT: u32 = 2;

/// How many new leases a process must report to count as served.
const PROGRESS: usize = 10;

/// The promises that can be checked from the reports.
const PROMISES: &[&str] = &["S1", "S2", "S6", "S7", "S8"];

/// The line by which a process reports a panic.
const PANICKED: &str = "panicked";

/// A lease as its process reports it, in one line of its output.
#[derive(Clone, Copy)]
struct Lease {
    call: u16,
    resource: usize,
    is_shared: bool,
    /// The number of permits; zero for a lock.
    weight: u32,
    token: u64,
    requested_at: Ms,
    granted_at: Ms,
    last_valid_at: Ms,
}

impl Lease {
    fn to_line(self) -> String {
        format!(
            "lease {} {} {} {} {} {} {} {}",
            self.call,
            self.resource,
            self.is_shared,
            self.weight,
            self.token,
            self.requested_at,
            self.granted_at,
            self.last_valid_at
        )
    }

    /// `None` for any other line, such as those of the test harness.
    fn from_line(line: &str) -> Option<Self> {
        let mut words = line.strip_prefix("lease ")?.split(' ');

        Some(Self {
            call: words.next()?.parse().ok()?,
            resource: words.next()?.parse().ok()?,
            is_shared: words.next()?.parse().ok()?,
            weight: words.next()?.parse().ok()?,
            token: words.next()?.parse().ok()?,
            requested_at: words.next()?.parse().ok()?,
            granted_at: words.next()?.parse().ok()?,
            last_valid_at: words.next()?.parse().ok()?,
        })
    }

    /// The call that got this lease, as far as the validators of [`PROMISES`] read it.
    fn to_call(self) -> Call {
        Call {
            shared: self.is_shared,
            permits: (self.weight > 0).then_some((self.weight, LIMIT)),
            asked: self.requested_at,
            ..Call::new(0, self.resource, Kind::Lock, 0)
        }
    }
}

fn now() -> Ms {
    Clock::Boot.elapsed().as_millis() as Ms
}

/// The program of a client process. It does nothing unless one of the tests below has started it.
#[tokio::test]
async fn client_process() {
    let Ok(urls) = env::var("SIMULATION_NODES") else {
        return;
    };
    thread::spawn(exit_with_parent);
    // Tokio would catch the panic of a task, and the other tasks would carry on.
    panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        println!("\n{PANICKED}");
    }));

    let redlock = FifoRedlock::builder()
        .nodes([urls])
        .restart_grace(GRACE)
        .address_lag(GRACE / 2)
        .wait_after_cold_start(true)
        .connect_lazy()
        .unwrap();
    let mut rng = SeededRng::new(std::process::id().into());
    let sim = world_in_real_time(rng.fork());

    for _ in 0..WORKERS_PER_PROCESS {
        let mut worker =
            Worker::of_every_kind(&sim, 0, &redlock, rng.fork(), &[300, 1000], Ms::MAX);
        worker.mix.longest_hold = 5;
        tokio::spawn(worker.run());
    }
    tokio::spawn(hold_through_faults(sim.clone(), redlock));
    tokio::spawn(sim.clone().run());

    let mut reported = BTreeMap::new();
    loop {
        sleep(Duration::from_millis(20)).await;
        sim.with(|world| report_leases(&world.history, &mut reported));
    }
}

/// Ends this process when the test that started it closes its input.
fn exit_with_parent() {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    std::process::exit(0);
}

/// A world with one client and no servers, which only keeps the history of this process.
fn world_in_real_time(rng: SeededRng) -> Sim {
    let mut network = Network::new();
    network.clock = Clock::Boot;

    let sim = Sim::new(&network, rng, Settings::default(), Vec::new());
    sim.with(|world| {
        world.lives.push(Life::default());
        world.history.own.push(Settings::default());
    });
    sim
}

/// Prints each lease that has been seen valid since it was last printed. `reported` has that time
/// for each call.
fn report_leases(history: &History, reported: &mut BTreeMap<u16, Ms>) {
    for note in &history.notes {
        let What::Granted(number, token) = note.what else {
            continue;
        };
        let call = history.call(number);

        let was_seen_valid = call.valid >= note.at;
        if !was_seen_valid || reported.get(&number) == Some(&call.valid) {
            continue;
        }
        reported.insert(number, call.valid);

        let lease = Lease {
            call: number,
            resource: call.resource,
            is_shared: call.shared,
            weight: call.weight(),
            token,
            requested_at: call.asked,
            granted_at: note.at,
            last_valid_at: call.valid,
        };
        // The test harness may have left a line unfinished.
        println!("\n{}", lease.to_line());
    }
}

/// Competes for a lock that is never released, so that each fault meets a holder and waiters.
async fn hold_through_faults(sim: Sim, redlock: FifoRedlock) {
    const RESOURCE: usize = 9;
    const FOREVER: Ms = u32::MAX as Ms;

    loop {
        let call = Call::new(0, RESOURCE, Kind::Lock, GRACE.as_millis() as Ms);
        let call = sim.with(|world| world.call(call));

        let request = redlock.lock(resource_name(RESOURCE), GRACE).wait_forever();
        let guard = request.await.unwrap();
        hold(&sim, call, guard, FOREVER).await;
    }
}

/// Client processes, and the leases that they have reported.
struct Clients {
    urls: String,
    processes: Vec<Child>,
    /// By process id and call.
    leases: Arc<Mutex<BTreeMap<(u32, u16), Lease>>>,
    has_panicked: Arc<AtomicBool>,
}

impl Clients {
    /// Starts the processes, and waits until they are served.
    async fn start(urls: String) -> Self {
        let mut clients = Self {
            urls,
            processes: Vec::new(),
            leases: Arc::default(),
            has_panicked: Arc::default(),
        };
        clients.processes = (0..PROCESSES).map(|_| clients.spawn()).collect();

        clients.wait_for_progress().await;
        clients
    }

    /// Runs [`client_process`] in a new process, and collects its reports on a thread.
    fn spawn(&self) -> Child {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["processes::client_process", "--nocapture"])
            .env("SIMULATION_NODES", &self.urls)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let process_id = child.id();
        let output = BufReader::new(child.stdout.take().unwrap());
        let leases = self.leases.clone();
        let has_panicked = self.has_panicked.clone();
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some(lease) = Lease::from_line(&line) {
                    leases
                        .lock()
                        .unwrap()
                        .insert((process_id, lease.call), lease);
                } else if line == PANICKED {
                    has_panicked.store(true, Ordering::Relaxed);
                }
            }
        });

        child
    }

    /// Waits until every client has been granted some newly requested leases. The first client is
    /// exempt, because it may be stopped.
    async fn wait_for_progress(&self) {
        let since = now();
        let is_served = |child: &Child| {
            let leases = self.leases.lock().unwrap();
            let own = leases.range((child.id(), 0)..=(child.id(), u16::MAX));
            own.filter(|(_, lease)| lease.requested_at > since).count() >= PROGRESS
        };

        let are_served = || self.processes[1..].iter().all(is_served);
        until("the clients are served", are_served).await;
    }

    /// Stops the first client while the others go on, and later replaces it with a new process.
    async fn pause_and_kill_one(&mut self) {
        send_signal(self.processes[0].id(), "STOP");
        self.wait_for_progress().await;
        send_signal(self.processes[0].id(), "CONT");
        self.wait_for_progress().await;

        let successor = self.spawn();
        let mut victim = std::mem::replace(&mut self.processes[0], successor);
        victim.kill().unwrap();
        victim.wait().unwrap();
    }

    /// Waits for progress, and validates all leases so far.
    async fn check(&self) {
        self.wait_for_progress().await;
        let has_panicked = self.has_panicked.load(Ordering::Relaxed);
        assert!(!has_panicked, "a client process has panicked");

        let leases: Vec<Lease> = self.leases.lock().unwrap().values().copied().collect();
        let history = history_of(&leases);

        for violation in promises::seen_by_callers(&history) {
            if PROMISES.contains(&violation.promise) {
                let account = history.account(&violation);
                panic!("{}: {}\n{account}", violation.promise, violation.what);
            }
        }
        println!("{} leases", leases.len());
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        for process in &mut self.processes {
            if process.kill().is_ok() {
                let _ = process.wait();
            }
        }
    }
}

/// Merges the leases of all processes into one history, in which each begins and ends.
fn history_of(leases: &[Lease]) -> History {
    let nobody = Call::new(0, 0, Kind::Lock, 0);
    let mut history = History {
        own: vec![Settings::default()],
        calls: vec![nobody],
        ..History::default()
    };

    for (number, lease) in (1..).zip(leases) {
        history.calls.push(lease.to_call());
        history.notes.push(Note {
            at: lease.granted_at,
            what: What::Granted(number, lease.token),
        });
        history.notes.push(Note {
            at: lease.last_valid_at,
            what: What::Over(number),
        });
    }

    // Within one millisecond the order is unknown. The leases from earlier end first, and the new
    // ones follow in the order of their tokens. Each begins before it ends.
    history.notes.sort_by_cached_key(|note| {
        let number = note.what.calls()[0];
        let lease = &leases[usize::from(number) - 1];
        let is_new = lease.granted_at == note.at;
        let rank = if is_new { lease.token } else { 0 };
        let is_end = matches!(note.what, What::Over(_));
        (note.at, rank, is_end)
    });

    history.close();
    history
}

/// One round, or as many as `ROUNDS` says.
fn rounds() -> std::ops::Range<usize> {
    0..env::var("ROUNDS").map_or(1, |rounds| rounds.parse().unwrap())
}

#[tokio::test]
async fn independent_servers_and_their_clients_are_paused_and_killed() {
    let servers = servers(3);
    let mut clients = Clients::start(urls(&servers).join(",")).await;

    for round in rounds() {
        let server = &servers[round % 3];
        server.pause();
        clients.check().await;
        server.resume();

        clients.pause_and_kill_one().await;

        server.restart();
        clients.check().await;

        // The next round must find this server past its grace, or there would be no quorum.
        sleep(GRACE).await;
    }
}

#[tokio::test]
async fn a_primary_behind_an_address_hands_over_and_crashes() {
    let options = [
        "--repl-diskless-sync",
        "yes",
        "--repl-diskless-sync-delay",
        "0",
    ];
    let first = &Server::start_tcp(&options);
    let second = &Server::start_tcp(&options);
    let address = Proxy::to(first);
    second.follow(first).await;
    let clients = Clients::start(address.url()).await;

    for _ in rounds() {
        // Redis 6.0 lacks `FAILOVER`.
        if first.info("redis_version").starts_with("6.0.") {
            second.run("REPLICAOF NO ONE");
            first.follow(second).await;
        } else {
            first.run("FAILOVER");
            first.until_attached(second).await;
        }
        address.point_to(&[second]);
        clients.check().await;

        second.kill();
        first.run("REPLICAOF NO ONE");
        address.point_to(&[first]);
        clients.check().await;

        second.restart();
        second.follow(first).await;
    }
}

#[tokio::test]
async fn sentinels_replace_a_primary_on_request_or_after_a_crash() {
    let play = async |is_crash: bool| {
        let group = Group::start(1).await;
        let clients = Clients::start(group.url()).await;
        group.discover().await;

        if is_crash {
            group.crash().await
        } else {
            group.fail_over().await
        }
        clients.check().await;
    };

    for _ in rounds() {
        tokio::join!(play(true), play(false));
    }
}

#[tokio::test]
async fn a_cluster_hands_over_moves_the_hash_slot_and_crashes() {
    for _ in rounds() {
        let cluster = Cluster::start(3).await;
        let clients = Clients::start(cluster.shards[0].primary.url()).await;
        let record = cluster.record();
        let (shard, other) = cluster.shard_of(&record);

        shard.fail_over().await;
        clients.check().await;

        move_slot(
            &record,
            &shard.replica,
            &other.primary,
            Duration::from_millis(50),
        )
        .await;
        clients.check().await;

        cluster.crash(other).await;
        clients.check().await;
    }
}

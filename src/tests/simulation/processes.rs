//! The same workload and validators on real servers, with a process for each client.
//!
//! A process reports each lease, and the last moment at which it has seen the lease valid. All
//! processes read the same clock, so a slow machine can make a lease look shorter, but never
//! longer. `ROUNDS` repeats the faults.

use std::{
    collections::BTreeMap,
    env,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use test_support::{
    Server,
    cluster::{Cluster, move_slot},
    proxy::Proxy,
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
    work::Worker,
    world::Sim,
};
use crate::{FifoRedlock, runtime::Clock, testing::network::Network};

const GRACE: Duration = Duration::from_secs(2);
const PROCESSES: usize = 3;

/// The promises that can be checked from the reports.
const PROMISES: &[&str] = &["S1", "S2", "S6", "S7", "S8"];

/// A lease as its process reports it: the call, its resource, whether it is shared, its permits,
/// its token, and when it was requested, granted, and last seen valid.
type Lease = [u64; 8];

fn now() -> Ms {
    Clock::Boot.elapsed().as_millis() as Ms
}

/// The program of a client process. It does nothing unless one of the tests below has started it.
#[tokio::test]
async fn client_process() {
    let Ok(urls) = env::var("SIMULATION_NODES") else {
        return;
    };
    // Exit when the parent test closes stdin.
    thread::spawn(|| std::process::exit(std::io::stdin().lines().count() as i32));
    let builder = FifoRedlock::builder()
        .nodes([urls])
        .restart_grace(GRACE)
        .address_lag(GRACE / 2);
    let redlock = builder.wait_after_cold_start(true).connect_lazy().unwrap();
    let (mut network, mut rng) = (Network::new(), SeededRng::new(std::process::id().into()));
    network.clock = Clock::Boot;
    let sim = Sim::new(&network, rng.fork(), Settings::default(), Vec::new());
    sim.with(|world| {
        (world.lives, world.history.own) = (vec![Life::default()], vec![Settings::default()])
    });
    for _ in 0..12 {
        let worker = Worker::of_every_kind(&sim, 0, &redlock, rng.fork(), &[300, 1000], Ms::MAX);
        tokio::spawn(
            Worker {
                longest_hold: 5,
                ..worker
            }
            .run(),
        );
    }
    tokio::spawn(hold_through_faults(sim.clone(), redlock));
    tokio::spawn(sim.clone().run());
    let mut reported = BTreeMap::new();
    loop {
        sleep(Duration::from_millis(20)).await;
        sim.with(|world| {
            for Note { at, what } in &world.history.notes {
                let &What::Had(number, token) = what else { continue };
                let Call { resource, shared, permits, asked, valid, .. } = *world.history.call(number);
                if valid >= *at && reported.insert(number, valid) != Some(valid) {
                    let (shared, permits) = (u8::from(shared), permits.unwrap_or_default().0);
                    println!("\nlease {number} {resource} {shared} {permits} {token} {asked} {at} {valid}");
                }
            }
        });
    }
}

/// Competes for a lock that is never released, so that each fault meets a holder and waiters.
async fn hold_through_faults(sim: Sim, redlock: FifoRedlock) {
    loop {
        let call = sim.with(|world| world.call(Call::new(0, 9, Kind::Lock, 2000)));
        let guard = redlock.lock("r9", GRACE).wait_forever().await.unwrap();
        hold(&sim, call, guard, u32::MAX.into()).await;
    }
}

/// Client processes, and the leases that they have reported.
struct Clients {
    urls: String,
    processes: Vec<Child>,
    /// By process id and call.
    leases: Arc<Mutex<BTreeMap<(u32, u64), Lease>>>,
}

impl Clients {
    async fn start(urls: String) -> Self {
        let mut clients = Self {
            urls,
            processes: Vec::new(),
            leases: Arc::default(),
        };
        clients.processes = (0..PROCESSES).map(|_| clients.spawn()).collect();
        clients.progress().await;
        clients
    }

    fn spawn(&self) -> Child {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["processes::client_process", "--nocapture"])
            .env("SIMULATION_NODES", &self.urls);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (process, leases, output) = (
            child.id(),
            self.leases.clone(),
            child.stdout.take().unwrap(),
        );
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let numbers = line.split(' ').filter_map(|number| number.parse().ok());
                if let Ok(lease) = Lease::try_from(Vec::from_iter(numbers)) {
                    leases.lock().unwrap().insert((process, lease[0]), lease);
                }
            }
        });
        child
    }

    /// Waits until every client except the first has been granted some newly requested leases.
    async fn progress(&self) {
        let since = now();
        let is_served = |child: &Child| {
            let leases = self.leases.lock().unwrap();
            let own = leases.range((child.id(), 0)..(child.id(), u64::MAX));
            own.filter(|(_, [.., asked, _, _])| *asked > since).count() >= 10
        };
        until("the clients are served", || {
            self.processes[1..].iter().all(is_served)
        })
        .await;
    }

    /// Stops the first client while the others go on, and later replaces it with a new process.
    async fn pause_and_kill_one(&mut self) {
        let signal = |name| {
            Command::new("kill")
                .args([name, &*self.processes[0].id().to_string()])
                .status()
        };
        signal("-STOP").unwrap();
        self.progress().await;
        signal("-CONT").unwrap();
        self.progress().await;
        let next = self.spawn();
        let mut killed = std::mem::replace(&mut self.processes[0], next);
        killed.kill().and_then(|()| killed.wait()).unwrap();
    }

    /// Waits for progress, and validates all leases so far.
    async fn check(&self) {
        self.progress().await;
        let mut history = History {
            calls: vec![Call::new(0, 0, Kind::Lock, 0)],
            ..History::default()
        };
        let mut notes = Vec::new();
        for [_, resource, shared, weight, token, asked, had, valid] in
            self.leases.lock().unwrap().values().copied()
        {
            let (number, permits) = (
                history.calls.len() as u16,
                (weight > 0).then_some((weight as u32, 2)),
            );
            let call = Call::new(0, resource as usize, Kind::Lock, 0);
            history.calls.push(Call {
                shared: shared > 0,
                permits,
                asked,
                ..call
            });
            // Within one millisecond the order is unknown, so it is taken to be that of the tokens.
            notes.push(((had, token, 0), What::Had(number, token)));
            notes.push((
                (valid, if valid == had { token } else { 0 }, 1),
                What::Over(number),
            ));
        }
        notes.sort_by_key(|(order, _)| *order);
        history.notes = notes
            .into_iter()
            .map(|((at, ..), what)| Note { at, what })
            .collect();
        history.own.push(Settings::default());
        history.close();
        if let Some(found) =
            promises::violations(&history).find(|it| PROMISES.contains(&it.promise))
        {
            panic!(
                "{}: {}\n{}",
                found.promise,
                found.what,
                history.account(&found)
            );
        }
        println!("{} leases", history.calls.len() - 1);
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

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
        sleep(GRACE).await;
    }
}

#[tokio::test]
async fn a_primary_behind_an_address_hands_over_and_crashes() {
    let pair = [(); 2].map(|()| {
        Server::start_tcp(&[
            "--repl-diskless-sync",
            "yes",
            "--repl-diskless-sync-delay",
            "0",
        ])
    });
    let ([first, second], address) = (&pair, Proxy::to(&pair[0]));
    second.follow(first).await;
    let clients = Clients::start(address.url()).await;
    for _ in rounds() {
        first.run("FAILOVER");
        first.until_attached(second).await;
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

//! One run: builds a world and its clients from a seed, plays it, and returns the outcome.

use std::time::Duration;

use tokio::time::{sleep, timeout};

pub(super) use super::stage::{Process, start_client};
use super::{
    chaos::{self, CLOCKS_APART},
    count::{self, Counts},
    faults::{self, ONE_MORE, OTHER_LISTS, RATE},
    history::{History, Ms, Note, Settings, Violation, What},
    life::{self, Part},
    promises,
    rng::{self, SeededRng},
    routes, scenarios,
    server::Server,
    stage::Stage,
    work::{Cut, LeakedFutures, Worker},
    world::Sim,
};
use crate::{FifoRedlock, testing::network::Network};

/// When the clients start: the nodes are long past their grace.
const START: Ms = 40_000;

/// The result of a run.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) history: History,
    pub(super) counts: Counts,
    pub(super) violations: Vec<Violation>,
    /// The one fault of this run that voids promises.
    pub(super) beyond: Option<&'static str>,
}

/// Runs `seed` from beginning to end.
pub(super) fn run(seed: u64) -> Outcome {
    let mut rng = SeededRng::new(seed);
    let voiding = faults::VOIDING.iter().map(|fault| fault.name);
    let voiding: Vec<_> = voiding.filter(|fault| *fault != OTHER_LISTS).collect();
    let beyond = rng.is(25).then(|| rng.pick(&voiding));
    // A separate generator keeps this choice from changing the other runs.
    let lists = match SeededRng::new(!seed).below(100) {
        0..6 if beyond.is_none() => Some(ONE_MORE),
        6..9 => Some(OTHER_LISTS),
        _ => None,
    };
    let beyond = lists.filter(|lists| *lists == OTHER_LISTS).or(beyond);
    let readers = SeededRng::new(!seed).fork().pick(&[0, 0, 0, 30, 70]);
    let history = in_virtual_time(seed, play(rng, beyond, lists, readers));
    let violations = promises::violations(&history).filter(|it| is_checked(it.promise, beyond));
    Outcome {
        violations: violations.collect(),
        history,
        counts: count::take(),
        beyond,
    }
}

/// Plays a run on a runtime of its own, with the uuids of `seed`.
pub(super) fn in_virtual_time(seed: u64, play: impl Future<Output = History>) -> History {
    rng::seed_uuids(seed);
    life::follow_spawns();
    count::take();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    let mut history = runtime.block_on(play);
    history.close();
    history
}

async fn play(
    mut rng: SeededRng,
    beyond: Option<&'static str>,
    lists: Option<&'static str>,
    readers: u64,
) -> History {
    let nodes = if rng.is(6) {
        1
    } else {
        rng.pick(&[3, 3, 3, 5])
    };
    let nodes = match lists {
        Some(ONE_MORE) => rng.pick(&[3, 4, 5]),
        Some(_) => 4,
        None => nodes,
    };
    let ephemeral = rng.pick(&[600, 900, 1500]);
    // In some runs the clocks do not drift, so that a drift factor of zero is correct.
    let rates = match beyond {
        Some(RATE) => 80_000,
        _ => rng.pick(&[0, 4_500, 4_500]),
    };
    let settings = Settings {
        nodes,
        lacks: None,
        // The smallest quorum of any client.
        quorum: (nodes - usize::from(lists.is_some())) / 2 + 1,
        ephemeral,
        node_timeout: rng.pick(&[60, 120, 250]),
        poll: rng.pick(&[40, 100, 200]),
        grace: rng.pick(&[1100, 1500, 3000, 6000, 12_000, 12_000]),
        drift: 10,
        delay: rng.pick(&[1, 2, 2, 5, 5, 10]),
        room: rng.pick(&[1, 2, 64, 64, 64]),
        polled: 0,
        retry: 50,
        attempts: 1,
    };
    // A quiet run has no node or network faults, so the promises about healthy nodes are checked
    // throughout.
    let quiet = beyond.is_none() && rng.is(30);
    let apart = if rng.is(80) {
        settings.clocks_apart().max(CLOCKS_APART)
    } else {
        CLOCKS_APART
    };
    let network = Network::new();
    let servers = (0..nodes)
        .map(|_| {
            let rate = rng.below(2 * rates + 1) as i64 - rates as i64;
            let apart = 1000 * apart;
            Server::new(
                &network,
                rate,
                rng.below(apart + 1) as i64 - apart as i64 / 2,
            )
        })
        .collect();
    let stage = Stage {
        sim: Sim::new(&network, rng.fork(), settings.clone(), servers),
        sound: routes::link((
            rng.pick(&[0, 1, settings.delay]).min(settings.delay),
            settings.delay,
        )),
        settings,
        readers,
    };
    let sim = &stage.sim;
    life::WATCHER.set(Some(sim.clone()));
    let observer = sim.clone();
    *network.tap.lock().unwrap() = Some(Box::new(move |exchange, reply| {
        observer.with(|it| it.observe(exchange, reply))
    }));
    let agenda = tokio::spawn(sim.clone().run());
    let memory = tokio::spawn(chaos::remember(sim.clone()));
    sleep(Duration::from_millis(START)).await;

    let patience = Some(rng.pick(&[10, 60]));
    let processes = (0..rng.between(2, 4)).map(|client| {
        let mut settings = stage.draw(&mut rng, rates == 0);
        settings.lacks = match lists {
            Some(ONE_MORE) => (client % 2 == 1).then_some(nodes / 2),
            Some(_) => Some(client as usize % (nodes - 1)),
            None => None,
        };
        settings.quorum = settings.listed() / 2 + 1;
        stage.enter(settings, patience)
    });
    let mut processes: Vec<Process> = processes.collect();
    let leaked = LeakedFutures::default();
    let end = sim.now() + rng.between(3000, 9000);
    let resources = rng.between(1, 2);
    // Some ttls exceed the grace.
    let ttls = [100, 150, 400, 1000, 2500, 5000, 10_000];
    let ttls: Vec<Ms> = ttls
        .into_iter()
        .filter(|ttl| *ttl <= 4 * stage.settings.grace)
        .collect();
    // A quiet run flushes a node only while every lease is on all nodes, which it cannot determine
    // for permits.
    let permits = if quiet {
        0
    } else {
        rng.pick(&[0, 0, 0, 20, 100])
    };
    let limits = rng.pick::<&[u32]>(&[&[1], &[2], &[2], &[3], &[5], &[1, 2], &[2, 3, 4]]);
    if lists == Some(ONE_MORE) {
        sim.with(|world| world.fault(ONE_MORE, "in this run".into()));
    }
    let mut workers = Vec::new();
    for (client, process) in processes.iter().enumerate() {
        for _ in 0..rng.between(1, 3) {
            let worker = Worker {
                sim: sim.clone(),
                client,
                redlock: process.redlock.clone(),
                life: process.life.clone(),
                rng: rng.fork(),
                resources,
                readers,
                permits,
                limits,
                ttls: ttls.clone(),
                longest_hold: 4000,
                leaked: leaked.clone(),
                end,
            };
            workers.push(tokio::spawn(
                process.life.gate(Part::Callers, Box::pin(worker.run())),
            ));
        }
    }
    if rng.is(6) {
        let process = &processes[rng.below(processes.len() as u64) as usize];
        let shuts = shuts_down(process.redlock.clone(), rng.fork(), end - sim.now());
        workers.push(tokio::spawn(
            process.life.gate(Part::Callers, Box::pin(shuts)),
        ));
    }
    let beyond = beyond.inspect(|fault| sim.with(|world| world.fault(fault, "in this run".into())));
    // A list of one or two nodes can spare none.
    let spares = nodes - usize::from(lists.is_some()) > 2;
    if quiet && spares {
        chaos::meddle(sim.clone(), rng.fork(), end).await;
    } else {
        chaos::run(sim.clone(), rng.fork(), end, beyond).await;
    }
    sim.with(chaos::heal);

    // Every waiter is served or gives up (L1).
    let settled = async {
        for worker in &mut workers {
            worker.await.expect("a worker that does not panic");
        }
    };
    if timeout(Duration::from_secs(180), settled).await.is_err() {
        stage.tell_starved();
    }
    workers.iter().for_each(|worker| worker.abort());
    // The scenarios need a minority to spare, and waiters that use all nodes.
    let moved = |note: &Note| matches!(note.what, What::ClockMoved(_));
    let has_far_clock = sim.with(|world| world.history.notes.iter().any(moved));
    if beyond.is_none() && lists.is_none() && spares && !has_far_clock {
        scenarios::run(&stage, &mut rng, &mut processes).await;
    }

    stage.shut_down(&processes).await;
    leaked.lock().expect("no panic").clear();
    for process in processes.iter().filter(|process| !process.life.is_dead()) {
        // `shut_down` has already checked that this returns.
        let _ = timeout(
            Duration::from_secs(60),
            process.redlock.shutdown(Duration::MAX),
        )
        .await;
    }
    life::WATCHER.take();
    drop((
        processes,
        sim.with(|world| std::mem::take(&mut world.clients)),
    ));
    let longest = sim.with(|world| {
        let calls = world.history.calls.iter();
        let longest = calls.map(|call| call.longest).max().unwrap_or(0);
        let Settings {
            ephemeral,
            node_timeout,
            ..
        } = world.history.settings;
        // A queue lasts twice as long as its last place, which may be a holder's. The stale entries
        // of a node that lost its last second expire with the queue.
        2 * longest.max(ephemeral) + ephemeral + 2 * node_timeout + 2000
    });
    sleep(Duration::from_millis(longest)).await;
    memory.abort();
    stage.tell_residue().await;
    agenda.abort();
    assert!(
        agenda.await.is_err_and(|end| end.is_cancelled()),
        "the agenda has panicked"
    );
    network.tap.lock().unwrap().take();
    sim.with(|world| std::mem::take(&mut world.history))
}

/// Shuts a client down while it works, sometimes twice, and does not always wait for it.
async fn shuts_down(redlock: FifoRedlock, mut rng: SeededRng, within: Ms) {
    let pause = rng.millis(within);
    sleep(pause).await;
    count::count("shutdown amid the work");
    let first = rng.pick(&[0, 1, 2, u64::MAX]);
    let _ = Cut::new(redlock.shutdown(Duration::MAX), first, 0).await;
    if rng.is(50) {
        redlock.shutdown(Duration::MAX).await.expect("no limit");
    }
}

/// Whether a promise is to be checked in a run with the fault `beyond`.
fn is_checked(promise: &str, beyond: Option<&str>) -> bool {
    // A promise for readers or permits is void whenever a promise that it rests on is.
    let rests_on: &[&str] = match promise {
        "S6" | "one count" => &["S1"],
        "S7" => &["S2"],
        "S8" => &["S1", "S2"],
        "F5" | "F7" => &["F1"],
        _ => &[promise],
    };
    rests_on
        .iter()
        .all(|promise| faults::holds(promise, beyond))
}

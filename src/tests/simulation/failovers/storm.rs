//! Failovers, restarts and other faults at random, while clients come and go and use every kind of
//! lock.

use std::time::Duration;

use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    faults,
    group::{Failover, Group},
    setup::CLIENTS,
    stage::Stage,
    work::{is_shut_down, spawn_caller},
};
use crate::{
    FifoRedlock, LeaseLost, LockGuard,
    proto::timing::as_millis,
    tests::simulation::{
        chaos,
        history::{Ms, What},
        life::Life,
        rng::SeededRng,
        run::Process,
        work::Worker,
        world::Sim,
    },
};

pub(super) const CHURN: &str = "a client ends, and another one starts";

const DURATION: Ms = 60_000;

/// The ttls of the workers' requests.
const TTLS: [Ms; 4] = [400, 2500, 5000, 10_000];

/// Injects a fault every few seconds for [`DURATION`]. Returns the clients' tasks.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    let end = stage.sim.now() + DURATION;
    let mut tasks = Vec::new();
    for client in 0..CLIENTS {
        tasks.push(start_work(stage, client, end));
    }

    // The rates differ between runs, so that some storms leave the servers time to recover.
    let failover_percent = stage.rng.pick(&[10, 20, 50]);
    let restart_percent = stage.rng.pick(&[0, 5, 20]);
    let churn_percent = stage.rng.pick(&[0, 10, 30]);

    while stage.sim.now() < end {
        sleep(stage.rng.millis(3000)).await;
        let kind = stage.draw_failover();
        let lags = stage.draw_lags();
        let group = draw_group(stage);

        if stage.rng.is(churn_percent) {
            let client = stage.draw_client();
            end_process(stage, client);
            stage.replace(client);
            tasks.push(start_work(stage, client, end));
        }

        // For a lone server, the failover is itself a restart.
        let has_replicas = kind != Failover::Restart;
        stage.sim.with(|world| {
            if world.rng.is(failover_percent) {
                let shard = group.busy_shard(world);
                group.fail_over(world, kind, shard, &lags);
            } else if has_replicas && world.rng.is(restart_percent) {
                group.restart_any(world, &lags);
            } else {
                faults::disturb(world);
            }
        });
    }
    tasks
}

/// Draws one of the clients' nodes.
fn draw_group(stage: &mut Stage) -> Group {
    let index = stage.rng.below(stage.setup.nodes as u64) as usize;
    let group = stage.other_groups.get(index).unwrap_or(&stage.group);
    group.clone()
}

/// Kills the process on the host of `client`, or begins to shut it down with a random time limit.
fn end_process(stage: &mut Stage, client: usize) {
    let Process { redlock, life } = stage.processes[client].clone();
    let limit = stage.rng.millis(8000);
    let is_killed = stage.rng.is(40);

    stage.sim.with(|world| {
        world.fault(CHURN, format!("client {client}, killed: {is_killed}"));
        world.note(What::Stops(client));
        chaos::resume(world, client);
        if is_killed {
            chaos::die(world, client, String::new());
            world.lives[client] = Life::default();
        }
    });

    // The task of a process that was killed is never polled.
    spawn_caller(&life, async move {
        let _ = redlock.shutdown(limit).await;
    });
}

/// Lets a client contend for every kind of lock until `end`. It also keeps a lock of its own, so
/// that there is always a valid vote to lose.
fn start_work(stage: &mut Stage, client: usize, end: Ms) -> JoinHandle<()> {
    let Process { redlock, life } = stage.processes[client].clone();
    let worker = Worker::of_every_kind(&stage.sim, client, &redlock, stage.rng.fork(), &TTLS, end);
    let sim = stage.sim.clone();
    let own_lock = keep_own_lock(sim.clone(), redlock, client, stage.rng.fork());

    spawn_caller(&life, async move {
        tokio::select! {
            biased;
            () = worker.run() => {}
            () = own_lock => {}
        }
        // The worker has taken its forgotten requests with it.
        sim.note(What::Stops(client));
    })
}

/// Holds a lock that no other host wants, and takes it again whenever it is lost. Returns when the
/// client is shut down.
async fn keep_own_lock(sim: Sim, redlock: FifoRedlock, client: usize, mut rng: SeededRng) {
    while !is_shut_down(&redlock) {
        let ttl = Duration::from_secs(rng.pick(&[10, 30]));
        let min_hold = Duration::from_secs(rng.pick(&[0, 0, 0, 20]));
        let request = redlock.lock(format!("own{client}"), ttl).min_hold(min_hold);
        let Ok(mut ticket) = request.wait_forever().enqueue().await else {
            return;
        };

        // A ticket that has been granted renews its vote in another way than a guard does. One
        // that waits for longer stands aside, and so has a release behind it.
        sleep(rng.millis(8000)).await;

        let Ok(guard) = ticket.acquire().await else {
            return;
        };
        hold_own_lock(&sim, client, &guard).await;
    }
}

/// Keeps `guard` until it is lost. If a shutdown ends it, the next process on the host must not get
/// the lock before the time that the guard had promised to its work.
async fn hold_own_lock(sim: &Sim, client: usize, guard: &LockGuard) {
    sim.with(|world| {
        if world
            .left_to_expire
            .get(&client)
            .is_some_and(|until| world.now() < *until)
        {
            world.broken(
                "S3",
                &[],
                format!("a shutdown has freed the lock of client {client}"),
            );
        }
    });

    loop {
        let promised = sim.now() + as_millis(guard.remaining());
        let Ok(why) = timeout(Duration::from_secs(1), guard.lost()).await else {
            continue;
        };
        if why == LeaseLost::ShutDown {
            sim.with(|world| world.left_to_expire.insert(client, promised));
            // Work that ignores the loss keeps its guard.
            sleep(Duration::from_millis(promised.saturating_sub(sim.now()))).await;
        }
        return;
    }
}

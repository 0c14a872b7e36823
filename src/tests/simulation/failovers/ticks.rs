//! A job that every host tries at each tick, through a failover and faults of the network (S10).
//!
//! The hosts' clocks differ by up to five seconds. Two hosts run a service, and the third starts a
//! process for each tick, which may end the moment that it has the guard. Each tick has a name of
//! its own, so that ticks can follow each other closely.

use super::*;
use crate::Error;

pub(super) const RAN: &str = "a tick has run";

const TICKS: u64 = 8;
const MIN_HOLD: Duration = Duration::from_secs(120);
const SERVER_WAIT: Duration = Duration::from_secs(60);

/// The kind of request that uses `lock_all`.
const SEVERAL_NAMES: u64 = 2;

/// The host that starts a process for each tick.
const CRON: usize = CLIENTS - 1;

/// Plays the ticks, and returns the tasks that judge them.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    // Sometimes no service runs, so that no member notices a replica leave.
    let hosts = if stage.rng.is(25) {
        [CRON; CLIENTS]
    } else {
        [0, 1, CRON]
    };
    if hosts[0] == CRON {
        join_all(
            stage
                .processes
                .drain(..)
                .map(async |it| it.redlock.shutdown(SERVER_WAIT).await),
        )
        .await;
    }
    let (period, fails_at) = (stage.rng.pick(&[300, 1500]), stage.rng.below(TICKS));
    let mut judges = Vec::new();
    for tick in 0..TICKS {
        let kind = stage.rng.below(3);
        let tries = hosts.map(|host| attempt(stage, host, format!("tick{tick}"), kind));
        judges.push(tokio::spawn(judge(stage.sim.clone(), tick, kind, tries)));
        if tick == fails_at {
            // A replica that is silent for longer counts as hung.
            let (kind, lags, lag) = (stage.kind(), stage.lags(), stage.rng.below(2000));
            stage.stall_replicas(lag);
            sleep(stage.rng.millis(20)).await;
            stage.fail_over(kind, &lags);
        } else if stage.rng.is(30) {
            stage.sim.with(disconnect);
        }
        sleep(Duration::from_millis(period)).await;
    }
    if stage.processes.is_empty() {
        sleep(SERVER_WAIT).await;
        stage.processes.push(stage.start(0));
    }
    judges
}

/// One host's attempt at a tick. Its outcome says whether it has run the job.
fn attempt(
    stage: &mut Stage,
    host: usize,
    name: String,
    kind: u64,
) -> JoinHandle<Result<bool, Error>> {
    let late = Duration::from_millis(stage.rng.pick(&[0, 0, 40, 5000]));
    let (sim, is_abrupt) = (stage.sim.clone(), stage.rng.is(50));
    let (service, builder) = (
        stage.processes.get(host).cloned(),
        stage.builder(&stage.urls()),
    );
    tokio::spawn(async move {
        sleep(late).await;
        let Process { redlock, life } = match service.filter(|_| host != CRON) {
            Some(service) => service,
            None => {
                let usual = sim.with(|world| std::mem::take(&mut world.lives[CRON]));
                let process = run::start_client(&sim, CRON, builder);
                sim.with(|world| world.lives[CRON] = usual);
                process
            }
        };
        let ttl = Duration::from_secs(10);
        let request = match kind {
            0 => redlock.lock(name, ttl),
            1 => redlock.semaphore(name, 1).acquire(ttl),
            _ => redlock.lock_all([format!("{name}a"), format!("{name}b")], ttl),
        };
        let guard = request
            .min_hold(MIN_HOLD)
            .wait_for_servers(SERVER_WAIT)
            .try_acquire()
            .await;
        let has_run = guard.as_ref().map(Option::is_some).map_err(Clone::clone);
        if host == CRON && is_abrupt && matches!(has_run, Ok(true)) {
            life.end();
        } else if host == CRON {
            drop(guard);
            let _ = redlock.shutdown(Duration::from_secs(25)).await;
        }
        has_run
    })
}

/// A tick must run once, or else somebody must have got an error.
async fn judge(sim: Sim, tick: u64, kind: u64, tries: [JoinHandle<Result<bool, Error>>; CLIENTS]) {
    let outcomes = Vec::from_iter(join_all(tries).await.into_iter().map(Result::unwrap));
    match outcomes.iter().filter(|it| matches!(it, Ok(true))).count() {
        1 => count(RAN),
        0 if outcomes.iter().any(Result::is_err) => {}
        // Simultaneous tries for several names can all fail (L3).
        0 if kind == SEVERAL_NAMES => {}
        _ => sim.with(|world| world.broken("S10", &[], format!("tick {tick}: {outcomes:?}"))),
    }
}

/// Resets or cuts one client's connections.
fn disconnect(world: &mut World) {
    let (client, lasts) = (
        world.rng.below(CLIENTS as u64) as usize,
        world.rng.pick(&[0, 3000, 12_000]),
    );
    let directions = world
        .rng
        .pick(&[[true, false], [false, true], [true, true]]);
    let servers = world.network.state().fleet.servers.len();
    for server in 0..servers {
        match lasts {
            0 => world.reset(client, server),
            _ => cut(world, (client, server), directions, lasts),
        }
    }
}

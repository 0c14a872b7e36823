//! A job that every host tries at each tick, through a failover and faults of the network (S10).
//!
//! The hosts' clocks differ by up to five seconds. Two hosts run a service, and the third starts a
//! process for each tick, which may end the moment that it has the guard. Each tick has a name of
//! its own, so that ticks can follow each other closely.

use std::time::Duration;

use futures::future::join_all;
use tokio::{task::JoinHandle, time::sleep};

use super::{
    faults::{self, Blocks},
    setup::CLIENTS,
    stage::{PATIENT_SHUTDOWN, Stage, pass},
};
use crate::{
    Builder, Error, FifoRedlock, LockGuard,
    node::timing::SILENT_REPLICA,
    proto::timing::as_millis,
    tests::simulation::{
        count::{count, excused},
        history::Ms,
        run::{self, Process},
        world::{Sim, World},
    },
};

pub(super) const RAN: &str = "a tick has run";

const TICKS: u64 = 8;
const TTL: Duration = Duration::from_secs(10);
const MIN_HOLD: Duration = Duration::from_secs(120);
const SERVER_WAIT: Duration = Duration::from_secs(60);

/// Tries count as simultaneous if they overlap, and end within this time of each other. That is twice
/// the default `node_timeout`.
const TRY_LIMIT: Ms = 1000;

/// The host that starts a process for each tick.
const CRON: usize = CLIENTS - 1;

/// One host's attempt at a tick.
struct Attempt {
    begins_at: Ms,
    /// Its outcome says whether the host has run the job.
    task: JoinHandle<Result<bool, Error>>,
}

/// One run of the job.
#[derive(Clone, Copy)]
struct Tick {
    number: u64,
    guarded_by: Guard,
}

/// The kind of request that keeps the other hosts from running the job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Guard {
    Lock,
    Permit,
    SeveralNames,
}

/// Plays the ticks, and returns the tasks that judge them.
pub(super) async fn play(stage: &mut Stage) -> Vec<JoinHandle<()>> {
    // Sometimes no service runs, so that no member notices a replica leave.
    let has_no_service = stage.rng.is(25);
    let hosts = if has_no_service {
        shut_down_services(stage).await;
        [CRON; CLIENTS]
    } else {
        [0, 1, CRON]
    };

    let period = stage.rng.pick(&[300, 1500]);
    let failover_tick = stage.rng.below(TICKS);
    let mut judges = Vec::new();
    for number in 0..TICKS {
        let guarded_by = stage
            .rng
            .pick(&[Guard::Lock, Guard::Permit, Guard::SeveralNames]);
        let tick = Tick { number, guarded_by };
        let attempts = hosts.map(|host| start_attempt(stage, host, tick));
        let verdict = judge(stage.sim.clone(), tick, attempts, stage.setup.nodes);
        judges.push(tokio::spawn(verdict));

        if number == failover_tick {
            fail_over_to_a_lagging_replica(stage).await;
        } else if stage.rng.is(30) {
            stage.sim.with(disturb_one_client);
        }
        pass(period).await;
    }

    // The end of a run needs a client, which must not be a member while the attempts wait.
    if has_no_service {
        sleep(SERVER_WAIT).await;
        stage.processes.push(stage.start(0));
    }
    judges
}

async fn shut_down_services(stage: &mut Stage) {
    let services = stage.processes.drain(..);
    join_all(services.map(async |service| service.redlock.shutdown(SERVER_WAIT).await)).await;
}

/// Fails over while the attempts that have just begun are storing their holds.
async fn fail_over_to_a_lagging_replica(stage: &mut Stage) {
    let kind = stage.draw_failover();
    let lags = stage.draw_lags();

    // A replica that is silent for longer counts as hung. Its last acknowledgement may be a second
    // old already.
    let longest_stall = as_millis(SILENT_REPLICA) - 1000;
    let stall = stage.rng.below(longest_stall);
    stage.stall_replicas(stall);

    sleep(stage.rng.millis(20)).await;
    stage.fail_over(kind, &lags);
}

/// Resets or cuts all connections of one client.
fn disturb_one_client(world: &mut World) {
    let client = world.rng.below(CLIENTS as u64) as usize;
    let cut_for = world.rng.pick(&[None, Some(3000), Some(12_000)]);
    let blocks = Blocks::draw(&mut world.rng);

    for server in faults::all_servers(world) {
        match cut_for {
            Some(lasts) => faults::cut(world, client, server, blocks, lasts),
            None => world.reset(client, server),
        }
    }
}

/// Lets a host try the job as soon as its own clock reaches the tick.
fn start_attempt(stage: &mut Stage, host: usize, tick: Tick) -> Attempt {
    let clock_behind = stage.rng.pick(&[0, 0, 40, 5000]);
    let exits_abruptly = stage.rng.is(50);
    let begins_at = stage.sim.now() + clock_behind;

    if host == CRON {
        let sim = stage.sim.clone();
        let builder = stage.builder();
        let task = tokio::spawn(async move {
            pass(clock_behind).await;
            attempt_in_new_process(&sim, builder, tick, exits_abruptly).await
        });
        return Attempt { begins_at, task };
    }

    let service = stage.processes[host].redlock.clone();
    let task = tokio::spawn(async move {
        pass(clock_behind).await;
        has_won(tick.try_acquire(&service).await)
    });
    Attempt { begins_at, task }
}

/// Starts a process that tries the job once. If it `exits_abruptly`, it dies as soon as it has the
/// guard, so nobody can restore its hold after a failover.
async fn attempt_in_new_process(
    sim: &Sim,
    builder: Builder,
    tick: Tick,
    exits_abruptly: bool,
) -> Result<bool, Error> {
    // The process gets a life of its own, so that its end spares the others on its host.
    let hosts_life = sim.with(|world| std::mem::take(&mut world.lives[CRON]));
    let Process { redlock, life } = run::start_client(sim, CRON, builder);
    sim.with(|world| world.lives[CRON] = hosts_life);

    let outcome = tick.try_acquire(&redlock).await;
    if exits_abruptly && outcome.is_ok() {
        life.end();
        return Ok(true);
    }

    // This drops the guard, for which the shutdown would wait.
    let has_run = has_won(outcome);
    let _ = redlock.shutdown(PATIENT_SHUTDOWN).await;
    has_run
}

/// Whether an attempt has got the tick. Losing to another host is no error.
fn has_won(outcome: Result<LockGuard, Error>) -> Result<bool, Error> {
    match outcome {
        Ok(_guard) => Ok(true),
        Err(error) if error.is_busy() => Ok(false),
        Err(error) => Err(error),
    }
}

impl Tick {
    async fn try_acquire(self, redlock: &FifoRedlock) -> Result<LockGuard, Error> {
        let name = format!("tick{}", self.number);
        let request = match self.guarded_by {
            Guard::Lock => redlock.lock(name, TTL),
            Guard::Permit => redlock.semaphore(name, 1).acquire(TTL),
            Guard::SeveralNames => redlock.lock_all([format!("{name}a"), format!("{name}b")], TTL),
        };

        let request = request.min_hold(MIN_HOLD).wait_for_servers(SERVER_WAIT);
        request.try_acquire().await
    }
}

/// Reports a tick that ran twice, or that did not run although no host got an error.
async fn judge(sim: Sim, tick: Tick, attempts: [Attempt; CLIENTS], nodes: usize) {
    let last_start = attempts.iter().map(|attempt| attempt.begins_at).max();
    let ends = attempts.map(|Attempt { task, .. }| async { (task.await.unwrap(), sim.now()) });
    let (outcomes, end_times): (Vec<_>, Vec<_>) = join_all(ends).await.into_iter().unzip();

    let runs = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Ok(true)))
        .count();
    if runs == 1 {
        count(RAN);
        return;
    }

    // Simultaneous tries of some kinds can all fail (L3).
    let overlap_from = last_start.unwrap().max(sim.now() - TRY_LIMIT);
    let are_simultaneous = end_times.iter().all(|end| *end >= overlap_from);
    let may_all_fail = match tick.guarded_by {
        Guard::Lock => false,
        Guard::Permit => nodes > 1 && are_simultaneous,
        Guard::SeveralNames => true,
    };
    if runs == 0 && outcomes.iter().any(Result::is_err) {
        return;
    }
    if runs == 0 && may_all_fail {
        excused("S10", "simultaneous tries");
        return;
    }

    let what = format!("tick {}: {outcomes:?}", tick.number);
    sim.with(|world| world.broken("S10", &[], what));
}

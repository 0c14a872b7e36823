//! The background work: a leader, and a job that one replica runs at each tick.
//!
//! Nothing awaits these tasks. `shutdown` waits for the work that runs under a lock, and fails the
//! requests that are still waiting for one. The process may exit as soon as the locks are released,
//! so the work logs its outcome before that.

use std::time::{Duration, UNIX_EPOCH};

use redlock_fifo::{ErrorKind, Lease};
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use crate::App;

/// The pause between two steps of the leader, and before it stands for election after an error.
const PAUSE: Duration = Duration::from_secs(5);

/// A step of the leader that takes this long counts as hung, and the leader resigns.
const LONGEST_STEP: Duration = Duration::from_secs(60);

/// A report that takes this long counts as hung, and loses its lock. Keep this far above your job's
/// usual duration. A statement that was already sent goes on, so fence it or make it safe to repeat.
const LONGEST_REPORT: Duration = Duration::from_secs(600);

/// How long a tick waits for Redis. This outlasts the longest pause after a failover.
const SERVER_WAIT: Duration = Duration::from_secs(60);

/// How long a tick's lock stays taken, so that a replica that comes late does not repeat the job.
/// It must exceed `SERVER_WAIT` by more than the replicas' clocks differ.
const TICK_HOLD: Duration = Duration::from_secs(120);

/// Stands for election until the process stops. One replica at a time does the housekeeping.
pub async fn lead(app: App) {
    while !app.stopping.is_cancelled() {
        // `redlock-fifo show leader` displays the label.
        let election = app
            .redlock
            .lock("leader", app.settings.lock_ttl)
            .label(&app.settings.listen);

        // Without this task, a panic in the work would end the loop for good.
        let app = app.clone();
        let task = tokio::spawn(election.lead(|lease| keep_house(app, lease)));

        // `lead` itself waits out outages and lost leases. It gives up if Redis refuses the
        // password, but that may be mended later, and the service needs a leader again then.
        match task.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if *error.kind() == ErrorKind::ShutDown => return,
            Ok(Err(error)) => error!(%error, "cannot stand for election"),
            Err(error) if error.is_cancelled() => return,
            Err(error) => error!(%error, "the housekeeping has panicked; resigning"),
        }
        sleep(PAUSE).await;
    }
}

/// The leader's work. Returning resigns, so this finishes its step when the process stops.
async fn keep_house(app: App, lease: Lease) {
    info!(fencing_token = lease.fencing_token(), "this replica leads");
    while !app.stopping.is_cancelled() {
        // A hung step may go on beside the next leader's, so it must be fenced or safe to repeat.
        let outcome = timeout(LONGEST_STEP, app.store.prune_reports()).await;
        if !matches!(outcome, Ok(Ok(()))) {
            error!(?outcome, "the housekeeping has failed or hung; resigning");
            return;
        }
        app.stopping.run_until_cancelled(sleep(PAUSE)).await;
    }
}

/// Every replica tries the job at each tick, and one of them runs it.
///
/// A tick that finds another run under way is skipped, with a warning. A tick is also missed if all
/// replicas stop while it waits for Redis, and they may exit before they have logged that. So let
/// each run do all the work that is due, not only that of its own tick.
pub async fn report_at_each_tick(app: App) {
    let interval = app.settings.tick.as_millis() as u64;
    let mut tick = 0;
    loop {
        // A tick is named by its time in milliseconds, so all replicas agree, whatever their `TICK`.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        tick = (now.max(tick) + 1).next_multiple_of(interval);
        let wait = sleep(Duration::from_millis(tick - now));
        if app.stopping.run_until_cancelled(wait).await.is_none() {
            return;
        }

        // A tick that has to wait for Redis must not delay the next.
        let app = app.clone();
        tokio::spawn(async move {
            if let Err(error) = report(&app, tick).await {
                error!(%error, tick, "this replica could not write the report");
            }
        });
    }
}

/// Claims the tick, so that at most one replica runs the job for it.
async fn report(app: &App, tick: u64) -> anyhow::Result<()> {
    // Each tick has a lock of its own, so its hold cannot block the next tick.
    let request = app
        .redlock
        .lock(format!("report:{tick}"), app.settings.lock_ttl);
    let request = request.min_hold(TICK_HOLD).wait_for_servers(SERVER_WAIT);
    let guard = match request.try_acquire().await {
        Ok(guard) => guard,
        // Another replica has this tick.
        Err(error) if error.is_busy() => return Ok(()),
        Err(error) if *error.kind() == ErrorKind::ShutDown => {
            warn!(tick, "stopping, so only another replica can run this tick");
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };

    // The job takes another lock, which a shutdown allows only inside `run`.
    guard.run(|_lease| report_unless_running(app, tick)).await?
}

/// Runs the job under a lock that all ticks share, so that it never runs beside itself.
async fn report_unless_running(app: &App, tick: u64) -> anyhow::Result<()> {
    let request = app.redlock.lock("report", app.settings.lock_ttl);
    let request = request.max_hold(LONGEST_REPORT);
    let guard = match request.wait_for_servers(SERVER_WAIT).try_acquire().await {
        Ok(guard) => guard,
        Err(error) if error.is_busy() => {
            warn!(tick, "skipped a tick, because another report has the lock");
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };

    info!(tick, "writing the report");
    match guard.run(|_lease| app.store.add_report(tick)).await? {
        Ok(()) => info!(tick, "wrote the report"),
        Err(error) => error!(%error, tick, "the report has failed"),
    }
    Ok(())
}

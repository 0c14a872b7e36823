//! The background work: a leader, and a job that one replica runs at each tick.
//!
//! Nothing awaits these tasks. `shutdown` waits for the work that runs under a lock, and fails the
//! requests that are still waiting for one.

use std::time::{Duration, UNIX_EPOCH};

use redlock_fifo::{ErrorKind, Lease};
use tokio::time::sleep;
use tracing::{error, info};

use crate::App;

/// The pause between two steps of the leader, and before it stands for election after an error.
const PAUSE: Duration = Duration::from_secs(5);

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

        // `lead` itself waits out outages and lost leases. It gives up if Redis refuses the
        // password, but that may be mended later, and the service needs a leader again then.
        match election.lead(|lease| keep_house(&app, lease)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error!(%error, "the housekeeping has failed; resigning"),
            Err(error) if *error.kind() == ErrorKind::ShutDown => return,
            Err(error) => error!(%error, "cannot stand for election"),
        }
        sleep(PAUSE).await;
    }
}

/// The leader's work. Returning resigns, so this returns only between two steps.
async fn keep_house(app: &App, lease: Lease) -> anyhow::Result<()> {
    info!(fencing_token = lease.fencing_token(), "this replica leads");
    while !app.stopping.is_cancelled() {
        app.store.prune_reports().await?;
        app.stopping.run_until_cancelled(sleep(PAUSE)).await;
    }
    Ok(())
}

/// Every replica tries the job at each tick, and one of them runs it.
pub async fn report_at_each_tick(app: App) {
    let interval = app.settings.tick.as_millis() as u64;
    let mut tick = 0;
    loop {
        // Ticks are numbered by the wall clock, so all replicas agree on them.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        tick = (now / interval).max(tick) + 1;
        let wait = sleep(Duration::from_millis(tick * interval - now));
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
        Err(error) => return Err(error.into()),
    };

    guard.run(|_lease| app.store.add_report(tick)).await??;
    info!(tick, "wrote the report");
    Ok(())
}

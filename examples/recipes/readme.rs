//! The handler that the README shows.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use redlock_fifo::{ErrorKind, FifoRedlock};
use tokio::sync::{Mutex, watch};

#[derive(Clone)]
struct App {
    redlock: FifoRedlock,
    stopping: watch::Receiver<bool>,
}

async fn pay(State(mut app): State<App>, Path(id): Path<u64>) -> StatusCode {
    let lock = app.redlock.lock(format!("invoice:{id}"), Duration::from_secs(10));
    let guard = tokio::select! {
        guard = lock.wait_timeout(Duration::from_secs(5)) => guard,
        // Dropping the request gives up its place in the queue.
        _ = app.stopping.wait_for(|it| *it) => return StatusCode::SERVICE_UNAVAILABLE,
    };
    // A task finishes the payment even if the caller hangs up.
    let work = async move { guard?.run(|lease| charge(id, lease.fencing_token())).await };
    let Err(error) = tokio::spawn(work).await.expect("no panic") else { return StatusCode::OK };
    eprintln!("{error}");
    match error.kind() {
        ErrorKind::Lost(_) => StatusCode::INTERNAL_SERVER_ERROR, // It may be half done.
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// A payment waits for the bank, and is counted then.
static BANK: Mutex<()> = Mutex::const_new(());
static PAID: AtomicU32 = AtomicU32::new(0);

async fn charge(_invoice: u64, _fencing_token: u64) {
    let _bank = BANK.lock().await;
    PAID.fetch_add(1, Ordering::Relaxed);
}

/// A caller hangs up during its payment, a waiting one sees a shutdown, and Redis is down.
pub(crate) async fn check(redlock: &FifoRedlock) -> crate::Outcome {
    let (stop, stopping) = watch::channel(false);
    let call = |redlock: &FifoRedlock| {
        let app = App { redlock: redlock.clone(), stopping: stopping.clone() };
        tokio::spawn(pay(State(app), Path(1)))
    };
    let slow_bank = BANK.lock().await;
    let working = call(redlock);
    crate::until_waiting(redlock, "invoice:1", 0).await?;
    let patient = call(redlock);
    crate::until_waiting(redlock, "invoice:1", 1).await?;
    working.abort();
    drop(slow_bank);
    assert_eq!((patient.await?, PAID.load(Ordering::Relaxed)), (StatusCode::OK, 2));

    for broken in crate::broken().await? {
        assert_eq!(call(&broken).await?, StatusCode::SERVICE_UNAVAILABLE);
    }

    let _guard = redlock.lock("invoice:1", Duration::from_secs(10)).await?;
    let waiting = call(redlock);
    crate::until_waiting(redlock, "invoice:1", 1).await?;
    stop.send_replace(true);
    assert_eq!(waiting.await?, StatusCode::SERVICE_UNAVAILABLE);
    crate::until_waiting(redlock, "invoice:1", 0).await?;
    println!("the payment outlived its caller, and an outage and a shutdown gave 503");
    Ok(())
}

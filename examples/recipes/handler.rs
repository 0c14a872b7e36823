//! An axum handler whose work survives a hang-up, while a waiting request leaves the queue.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use redlock_fifo::{Error, ErrorKind, FifoRedlock};
use tokio::sync::Mutex;

async fn pay(
    State((redlock, bank)): State<(FifoRedlock, Bank)>,
    Path(invoice): Path<u64>,
) -> Result<(), StatusCode> {
    // If the caller hangs up during this wait, the request leaves the queue.
    let lock = redlock.lock(format!("invoice:{invoice}"), Duration::from_secs(10));
    let guard = lock.await.map_err(status)?;
    // The task owns the guard, so from here on the work continues without the caller.
    let work = tokio::spawn(guard.run(move |lease| charge(bank, invoice, lease.fencing_token())));
    work.await.expect("the work panicked").map_err(status)
}

fn status(error: Error) -> StatusCode {
    // The error can name your servers. Log it, but do not send it to the caller.
    eprintln!("request failed: {error}");
    match error.kind() {
        // Some or all of the work may be done. After any other error, it never started.
        ErrorKind::Lost(_) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// These two stand in for your work.
type Bank = Arc<Mutex<Vec<u64>>>;
async fn charge(bank: Bank, invoice: u64, _fencing_token: u64) {
    bank.lock().await.push(invoice);
}

/// The bank is slow. Two callers hang up, a third is served, and the work of a fourth loses its
/// lease.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    use crate::{http, until_waiting};
    for broken in crate::broken().await? {
        let refused = pay(State((broken, Bank::default())), Path(7)).await;
        assert_eq!(refused, Err(StatusCode::SERVICE_UNAVAILABLE));
    }

    let bank = Bank::default();
    let routes = axum::Router::new().route("/pay/{invoice}", axum::routing::post(pay));
    let service = http::spawn(routes.with_state((redlock.clone(), bank.clone()))).await?;

    let slow_bank = bank.lock().await;
    let working = http::post(service, "/pay/7").await?;
    until_waiting(redlock, "invoice:7", 0).await?;
    let waiting = http::post(service, "/pay/7").await?;
    until_waiting(redlock, "invoice:7", 1).await?;
    let mut patient = http::post(service, "/pay/7").await?;
    until_waiting(redlock, "invoice:7", 2).await?;
    working.hang_up().await?;
    waiting.hang_up().await?;
    until_waiting(redlock, "invoice:7", 1).await?;
    drop(slow_bank);
    assert_eq!(patient.status().await?, 200);
    assert_eq!(*bank.lock().await, [7, 7], "the first caller's charge, and the third's");
    println!("the work survived its caller's hang-up, and the waiter that hung up left the queue");

    let _slow_bank = bank.lock().await;
    let mut interrupted = http::post(service, "/pay/8").await?;
    until_waiting(redlock, "invoice:8", 0).await?;
    crate::revoke(redlock, "invoice:8").await?;
    assert_eq!(interrupted.status().await?, 500);
    Ok(())
}

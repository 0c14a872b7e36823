//! The handler that the README shows.

use std::time::Duration;

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use redlock_fifo::FifoRedlock;
use tokio::time::sleep;

async fn pay(State(redlock): State<FifoRedlock>, Path(id): Path<u64>) -> StatusCode {
    let lock = redlock.lock(format!("invoice:{id}"), Duration::from_secs(10));
    let guard = tokio::select! {
        guard = lock => guard,
        // Dropping the request gives up its place in the queue.
        () = sleep(Duration::from_secs(2)) => return StatusCode::CONFLICT,
    };
    let Ok(guard) = guard else { return StatusCode::SERVICE_UNAVAILABLE };
    match guard.run(|lease| charge(id, lease.fencing_token())).await {
        Ok(()) => StatusCode::OK,
        Err(_lost) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

async fn charge(_invoice: u64, _fencing_token: u64) {}

/// A free invoice is paid, and a locked one is refused.
pub(crate) async fn check(redlock: &FifoRedlock) -> crate::Outcome {
    let call = || crate::spawnable(pay(State(redlock.clone()), Path(1)));
    assert_eq!(call().await, StatusCode::OK);
    let _guard = redlock.lock("invoice:1", Duration::from_secs(10)).await?;
    assert_eq!(call().await, StatusCode::CONFLICT);
    println!("the handler gave up its place after two seconds");
    Ok(())
}

//! The handler that the README shows.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::stage::{revoke, shut_down_client, until_waiting};

#[derive(Clone)]
struct App {
    redlock: FifoRedlock,
    waiting_room: Arc<Semaphore>,
    stopping: CancellationToken,
}

async fn pay(State(app): State<App>, Path(id): Path<u64>) -> StatusCode {
    let Ok(permit) = app.waiting_room.try_acquire() else {
        return StatusCode::SERVICE_UNAVAILABLE;
    };
    let name = format!("invoice:{id}");
    let request = app.redlock.lock(name, Duration::from_secs(10));
    let request = request.max_hold(Duration::from_secs(60)); // in case the payment hangs
    let outcome = tokio::select! {
        outcome = request.wait_timeout(Duration::from_secs(15)) => outcome,
        // Dropping the request gives up its place in the queue.
        () = app.stopping.cancelled() => return StatusCode::SERVICE_UNAVAILABLE,
    };
    drop(permit);
    let guard = match outcome {
        Ok(guard) => guard,
        Err(error) if error.is_busy() => return StatusCode::CONFLICT,
        Err(_redis_is_down) => return StatusCode::SERVICE_UNAVAILABLE,
    };

    // Without this task, a caller that hangs up would release the lock in mid-payment.
    let payment = tokio::spawn(settle(id, guard));
    payment.await.expect("the payment has panicked")
}

async fn settle(id: u64, guard: LockGuard) -> StatusCode {
    let work = |_lease| async move {
        eprintln!("invoice {id}: charging"); // After a crash, this line is the only trace.
        let outcome = charge(id).await;
        eprintln!("invoice {id}: {outcome:?}"); // A stopping process may exit before `run` returns.
        outcome
    };
    let outcome = guard.run(work).await;
    match outcome.inspect_err(|lost| eprintln!("invoice {id} may be half paid: {lost}")) {
        Ok(Ok(())) => StatusCode::OK,
        Ok(Err(ChargeError::Declined)) => StatusCode::PAYMENT_REQUIRED,
        // After any other error, or a lost lock, the card may have been charged.
        Ok(Err(_)) | Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// A payment waits for the bank, and is counted then.
static BANK: Mutex<()> = Mutex::const_new(());
static PAID: AtomicU32 = AtomicU32::new(0);

const DECLINED_INVOICE: u64 = 13;
const UNANSWERED_INVOICE: u64 = 14;

#[derive(Debug)]
enum ChargeError {
    Declined,
    Unknown,
}

async fn charge(invoice: u64) -> Result<(), ChargeError> {
    let _bank = BANK.lock().await;
    if invoice == DECLINED_INVOICE {
        return Err(ChargeError::Declined);
    }
    if invoice == UNANSWERED_INVOICE {
        return Err(ChargeError::Unknown);
    }
    PAID.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// Each outcome of the handler gets its status.
pub(crate) async fn demo(redlock: &FifoRedlock) -> anyhow::Result<()> {
    let waiting_room = Arc::new(Semaphore::new(2));
    let stopping = CancellationToken::new();
    let call = |redlock: &FifoRedlock, invoice| {
        let app = App {
            redlock: redlock.clone(),
            waiting_room: waiting_room.clone(),
            stopping: stopping.clone(),
        };
        tokio::spawn(pay(State(app), Path(invoice)))
    };

    assert_eq!(
        call(redlock, DECLINED_INVOICE).await?,
        StatusCode::PAYMENT_REQUIRED
    );
    assert_eq!(
        call(redlock, UNANSWERED_INVOICE).await?,
        StatusCode::INTERNAL_SERVER_ERROR
    );
    assert_eq!(
        call(&shut_down_client().await?, 1).await?,
        StatusCode::SERVICE_UNAVAILABLE
    );

    // A caller is refused while the waiting room is full.
    let crowd = waiting_room.try_acquire_many(2)?;
    assert_eq!(call(redlock, 1).await?, StatusCode::SERVICE_UNAVAILABLE);
    drop(crowd);

    // The first caller hangs up during its payment, which goes through all the same.
    let slow_bank = BANK.lock().await;
    let first = call(redlock, 1);
    until_waiting(redlock, "invoice:1", 0).await?;
    let second = call(redlock, 1);
    until_waiting(redlock, "invoice:1", 1).await?;
    first.abort();
    drop(slow_bank);
    assert_eq!(second.await?, StatusCode::OK);
    assert_eq!(PAID.load(Ordering::Relaxed), 2);

    // The service stops while one caller waits, and then the other loses its lock.
    let _slow_bank = BANK.lock().await;
    let working = call(redlock, 2);
    until_waiting(redlock, "invoice:2", 0).await?;
    let waiting = call(redlock, 2);
    until_waiting(redlock, "invoice:2", 1).await?;
    stopping.cancel();
    assert_eq!(waiting.await?, StatusCode::SERVICE_UNAVAILABLE);
    revoke(redlock, "invoice:2").await?;
    assert_eq!(working.await?, StatusCode::INTERNAL_SERVER_ERROR);

    println!("only the payments that went through got the status 200");
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_payment_that_hangs_loses_its_lock() {
        let app = App {
            redlock: FifoRedlock::in_memory(1),
            waiting_room: Arc::new(Semaphore::new(1)),
            stopping: CancellationToken::new(),
        };
        let _hung_bank = BANK.lock().await;

        let status = timeout(Duration::from_secs(600), pay(State(app), Path(1))).await;

        assert_eq!(status, Ok(StatusCode::INTERNAL_SERVER_ERROR));
    }
}

//! The HTTP handlers.

use std::time::Duration;

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use redlock_fifo::{ErrorKind, Lease, LockGuard};
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::{App, store::Store};

/// How long a request waits for its account. This outlasts an ordinary failover. Keep it below your
/// callers' timeout, less the payment's time, or the queue serves those who are about to hang up.
const LONGEST_WAIT: Duration = Duration::from_secs(15);

/// A payment that takes this long counts as hung, and loses its lock. This is a last resort, so
/// give each of its calls a shorter timeout.
const LONGEST_PAYMENT: Duration = Duration::from_secs(60);

pub fn router(app: App) -> Router {
    Router::new()
        .route("/accounts/{account}/top-up/{cents}", post(top_up))
        .route("/healthz", get(healthz))
        .with_state(app)
}

/// Charges the account's card, credits the account, and replies with the new balance.
///
/// A top-up has no id, so a caller that retries after a timeout or an unknown outcome may pay twice.
async fn top_up(
    State(app): State<App>,
    Path((account, cents)): Path<(u32, u32)>,
) -> Result<String, Failure> {
    // Dropping the wait frees its room and its place in the queue. That also happens if the
    // caller hangs up, because axum then drops this whole future.
    let guard = tokio::select! {
        outcome = lock_account(&app, account) => outcome?,
        () = no_time_left(&app) => return Err(Failure::NotStarted),
    };

    // Without this task, a hang-up would stop the payment halfway, and could release the lock
    // while a write is still under way.
    let work = guard.run(move |lease| pay(app.store, lease, account, cents));
    let finished = tokio::spawn(work).await;
    let finished = finished.map_err(|_panic| Failure::Unfinished)?;

    // The outer result says whether the lease lasted, and the inner one is the work's own.
    let paid = finished.map_err(|_lost| Failure::Unfinished)?;
    let balance = paid?;
    Ok(format!("{balance}\n"))
}

/// Waits for the account's lock, unless too many requests wait already.
async fn lock_account(app: &App, account: u32) -> Result<LockGuard, Failure> {
    let Some(_permits) = app.waiting_room.try_enter(account) else {
        return Err(Failure::Overloaded);
    };

    let name = format!("account:{account}");
    let request = app.redlock.lock(name, app.settings.lock_ttl);
    let request = request.wait_timeout(LONGEST_WAIT).max_hold(LONGEST_PAYMENT);

    // `enqueue` fails behind `fifo_queue_length` waiters, which leaves room for other accounts.
    let mut ticket = request.enqueue().await.map_err(Failure::no_lock)?;
    ticket.acquire().await.map_err(Failure::no_lock)
}

/// Completes when this replica is stopping, and could soon no longer finish a payment.
async fn no_time_left(app: &App) {
    app.stopping.cancelled().await;
    sleep(app.settings.shutdown_timeout / 2).await;
}

/// The work under the lock. Without the lock, two payments could overwrite each other's balance.
async fn pay(store: Store, lease: Lease, account: u32, cents: u32) -> Result<i64, Failure> {
    let token = lease.fencing_token();
    let balance = store.balance(account, token).await.map_err(|error| {
        error!(%error, "the balance could not be read");
        Failure::NotStarted
    })?;

    let payment = OpenPayment::open(account, cents, token);
    match charge_card(cents).await {
        Ok(()) => {}
        Err(ChargeError::Declined) => {
            payment.close("declined");
            return Err(Failure::Declined);
        }
        Err(ChargeError::Unknown) => return Err(Failure::Unfinished),
    }

    let balance = balance + i64::from(cents);
    if let Err(error) = store.set_balance(account, balance, token).await {
        error!(%error, "the balance could not be written");
        return Err(Failure::Unfinished);
    }
    payment.close("credited");
    Ok(balance)
}

/// Logs a payment that somebody has to reconcile, unless it is closed first.
///
/// The work can be dropped at any await, if the lease is lost or the process stops. The handler
/// cannot report that, because it is gone if the caller has hung up.
struct OpenPayment {
    account: u32,
    cents: u32,
    token: u64,
}

impl OpenPayment {
    /// A killed process runs no `Drop`. After a crash, reconcile each payment that the log shows as
    /// opened, but not as closed.
    fn open(account: u32, cents: u32, token: u64) -> Self {
        info!(account, cents, token, "payment opened");
        Self {
            account,
            cents,
            token,
        }
    }

    fn close(self, outcome: &str) {
        info!(
            account = self.account,
            token = self.token,
            outcome,
            "payment closed"
        );
        std::mem::forget(self);
    }
}

impl Drop for OpenPayment {
    fn drop(&mut self) {
        error!(
            account = self.account,
            cents = self.cents,
            token = self.token,
            "a card may have been charged; check whether it was credited"
        );
    }
}

/// Stands in for a payment provider.
async fn charge_card(cents: u32) -> Result<(), ChargeError> {
    sleep(Duration::from_millis(20)).await;
    match cents {
        9_999 => Err(ChargeError::Unknown),
        10_001.. => Err(ChargeError::Declined),
        _ => Ok(()),
    }
}

enum ChargeError {
    /// The provider has said that it charged nothing.
    Declined,
    /// Any other error, such as a timeout or a lost reply. The card may have been charged.
    Unknown,
}

/// Why a top-up has failed, as far as its caller needs to know. The details name your servers, so
/// they go only to the log.
enum Failure {
    Busy,
    Overloaded,
    NotStarted,
    Declined,
    Unfinished,
}

impl Failure {
    /// The failure of a request that has not got its lock.
    fn no_lock(error: redlock_fifo::Error) -> Self {
        match error.kind() {
            // The pause after a restart fills queues too, so the account may not be busy at all.
            ErrorKind::QueueFull { .. } => Self::Overloaded,
            _ if error.is_busy() => Self::Busy,
            _ => {
                warn!(%error, "no lock");
                Self::NotStarted
            }
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let response = match self {
            Self::Busy => (StatusCode::CONFLICT, "the account is busy; try again\n"),
            Self::Overloaded => (
                StatusCode::SERVICE_UNAVAILABLE,
                "too many requests are waiting; try again\n",
            ),
            Self::NotStarted => (
                StatusCode::SERVICE_UNAVAILABLE,
                "nothing was done; try again\n",
            ),
            Self::Declined => (StatusCode::PAYMENT_REQUIRED, "the card was declined\n"),
            Self::Unfinished => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the outcome is unknown\n",
            ),
        };
        response.into_response()
    }
}

/// Says whether locks can be had now. The body names your servers, so keep this route internal.
///
/// Use it for alerts, and as a readiness probe only if every route needs a lock. Never use it as a
/// liveness probe: a restart of the service does not bring Redis back.
async fn healthz(State(app): State<App>) -> (StatusCode, String) {
    let health = app.redlock.health();
    let status = if health.is_ready() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, format!("{health}\n"))
}

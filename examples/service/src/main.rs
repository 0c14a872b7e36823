//! A service that tops up accounts. Any number of its replicas can run side by side.
//!
//! `cargo run --example service` starts it on nodes in memory. [`settings`] lists the environment
//! variables, among them the URL of your Redis.
//!
//! - [`routes`] takes a lock per account around a payment, and answers `/healthz`.
//! - [`waiting_room`] limits how many payments wait for their locks.
//! - [`store`] is the database, which checks fencing tokens.
//! - [`jobs`] has a leader, and a job that one replica runs at each tick.
//! - This file starts them, and shuts them down in order.

mod jobs;
mod routes;
mod settings;
mod store;
mod waiting_room;

use std::{
    io::{self, Write},
    net::SocketAddr,
    sync::Arc,
};

use redlock_fifo::FifoRedlock;
use tokio::{
    net::TcpListener,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{settings::Settings, store::Store, waiting_room::WaitingRoom};

/// What the handlers and the jobs share.
#[derive(Clone)]
struct App {
    redlock: FifoRedlock,
    store: Store,
    settings: Arc<Settings>,
    /// Only payments use this, so a flood of them stops neither the jobs nor `/healthz`.
    waiting_room: Arc<WaitingRoom>,
    /// Cancelled when the process has been asked to stop.
    stopping: CancellationToken,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The library's warnings say what is wrong with Redis, and what to do about it.
    //
    // By default, the subscriber panics if it cannot write to stderr. That is turned off here, so the
    // service takes payments without logging them while the log's disk is full.
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .log_internal_errors(false)
        .init();

    let settings = Settings::from_env()?;
    let store = Store::open(&settings.database)?;
    let stop_signal = stop_signal()?;
    let listener = TcpListener::bind(&settings.listen).await?;
    let address = listener.local_addr()?;

    // From here on, every path must reach `shutdown`.
    let app = App {
        // This does not wait for Redis, so the service also starts during an outage.
        redlock: settings::lock_builder()?.connect_lazy()?,
        store,
        waiting_room: Arc::new(WaitingRoom::new(settings.max_waiting)),
        settings: Arc::new(settings),
        stopping: CancellationToken::new(),
    };
    let _ = print_banner(address);

    let server = axum::serve(listener, routes::router(app.clone()))
        .with_graceful_shutdown(app.stopping.clone().cancelled_owned());
    let server = tokio::spawn(server.into_future());
    tokio::spawn(jobs::lead(app.clone()));
    tokio::spawn(jobs::report_at_each_tick(app.clone()));

    stop_signal.await;
    info!("stopping");
    let limit = app.settings.shutdown_timeout;
    let deadline = Instant::now() + limit;

    // First finish the requests in flight. `shutdown` would fail those that still wait for a lock.
    app.stopping.cancel();
    match timeout_at(deadline - limit / 3, server).await {
        Ok(Ok(Ok(()))) => {}
        Ok(failure) => warn!(?failure, "the HTTP server has failed"),
        Err(_) => warn!("some requests are still in flight"),
    }

    // Then wait for all work under a lock, including the jobs, and say goodbye to Redis. A failover
    // would otherwise wait half a minute for this process.
    let time_left = deadline.saturating_duration_since(Instant::now());
    app.redlock.shutdown(time_left).await?;
    info!("stopped");
    Ok(())
}

/// Unlike `println!`, this does not panic if stdout is on a full disk.
fn print_banner(address: SocketAddr) -> io::Result<()> {
    writeln!(
        io::stdout(),
        "Listening on {address}. Try a payment:
  curl -i -X POST http://{address}/accounts/1/top-up/500
Payments above 10000 cents are declined, and one of 9999 fails with an unknown outcome."
    )
}

/// Completes on SIGTERM or Ctrl-C.
#[cfg(unix)]
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Completes on Ctrl-C.
#[cfg(windows)]
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        interrupt.recv().await;
    })
}

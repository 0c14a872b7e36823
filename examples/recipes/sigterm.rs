//! A service that finishes its work on SIGTERM, even if that work needs further locks.
//!
//! `cargo run -p recipes -- sigterm 127.0.0.1:3000` serves `POST /order/ID` until SIGTERM.

use std::{io, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use redlock_fifo::{Error, FifoRedlock};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::oneshot,
    time::timeout,
};

const TTL: Duration = Duration::from_secs(10);

async fn serve(redlock: FifoRedlock, listener: TcpListener) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let routes = Router::new().route("/order/{id}", post(order)).with_state(redlock.clone());
    let (stop, stopping) = oneshot::channel::<()>();
    let server = axum::serve(listener, routes).with_graceful_shutdown(async { _ = stopping.await });
    let server = tokio::spawn(server.into_future());
    terminate.recv().await;
    // First let the requests in flight finish, including those that wait for a lock.
    drop(stop);
    let _ = timeout(Duration::from_secs(15), server).await;
    if let Err(still_held) = redlock.shutdown(Duration::from_secs(13)).await {
        eprintln!("work was cut short: {still_held}");
    }
    Ok(())
}

async fn order(State(redlock): State<FifoRedlock>, Path(id): Path<u64>) -> StatusCode {
    let guard = match redlock.lock(format!("order:{id}"), TTL).await {
        Ok(guard) => guard,
        Err(error) => {
            // The work never started, so another replica can take the order.
            eprintln!("order {id} was refused: {error}");
            return StatusCode::SERVICE_UNAVAILABLE;
        }
    };
    let work = tokio::spawn(guard.run(move |_| fulfil(redlock, id)));
    match work.await.expect("the work panicked") {
        Ok(Ok(())) => StatusCode::OK,
        Ok(Err(error)) | Err(error) => {
            eprintln!("order {id} failed: {error}");
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

/// This runs inside `run`, so its requests are still served during the shutdown.
async fn fulfil(redlock: FifoRedlock, id: u64) -> Result<(), Error> {
    redlock.lock("stock", TTL).run(|_| async { println!("reserved order {id}") }).await?;
    let vendor = redlock.semaphore("vendor", 3);
    vendor.acquire(TTL).run(|_| async { println!("shipped order {id}") }).await
}

/// SIGTERM arrives while one request is halfway through its work, and another waits for the same
/// order. The first caller then hangs up.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    use crate::{http, until_waiting};

    let listener = TcpListener::bind(crate::argument().as_deref().unwrap_or("127.0.0.1:0")).await?;
    let address = listener.local_addr()?;
    println!("listening on {address}");
    let service = tokio::spawn(serve(crate::connect().await?, listener));
    if crate::argument().is_none() {
        let stock = redlock.lock("stock", TTL).await?;
        let working = http::post(address, "/order/7").await?;
        until_waiting(redlock, "stock", 1).await?;
        let mut waiting = http::post(address, "/order/7").await?;
        until_waiting(redlock, "order:7", 1).await?;
        crate::send_sigterm()?;
        working.hang_up().await?;
        stock.release().await?;
        assert_eq!(waiting.status().await?, 200);
        for broken in crate::broken().await? {
            assert_eq!(order(State(broken), Path(8)).await, StatusCode::SERVICE_UNAVAILABLE);
        }
    }
    Ok(service.await??)
}

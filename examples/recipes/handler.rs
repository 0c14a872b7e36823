//! An axum service: `POST /work/NAME/MS` works for MS milliseconds under the lock NAME.
//!
//! `cargo run --example recipes -- handler 127.0.0.1:3000` serves until SIGTERM or Ctrl-C.

use std::{io, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use redlock_fifo::{FifoRedlock, LockError};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

async fn work(
    State(redlock): State<FifoRedlock>,
    Path((name, millis)): Path<(String, u64)>,
) -> Result<String, (StatusCode, String)> {
    let lock = redlock.lock(name, Duration::from_secs(3)).wait_timeout(Duration::from_secs(2));
    // If the caller hangs up during this wait, the request leaves the line.
    let guard = lock.await.map_err(failure)?;
    // From here on, the work continues even if the caller hangs up.
    let task = tokio::spawn(async move {
        let outcome = tokio::select! {
            biased;
            why = guard.lost() => Err(failure(LockError::LeaseLost(why))),
            text = charge(millis, guard.fencing_token()) => Ok(text),
        };
        if let Err(error) = guard.release().await {
            eprintln!("release failed: {error}");
        }
        outcome
    });
    task.await.expect("the work panicked")
}

fn failure(error: LockError) -> (StatusCode, String) {
    // The error can name your servers. Log it, but do not send it to the caller.
    eprintln!("request failed: {error}");
    match error {
        // Some or all of the work may be done. After any other error, it never started.
        LockError::LeaseLost(_) => (StatusCode::INTERNAL_SERVER_ERROR, "interrupted\n".into()),
        LockError::TimedOut { position, .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("busy, {position} ahead of you in line\n"))
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "try again later\n".into()),
    }
}

async fn serve(redlock: FifoRedlock, listener: TcpListener) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let routes = Router::new().route("/work/{name}/{millis}", post(work));
    let service = routes.with_state(redlock.clone());
    let client = redlock.clone();
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        println!("draining");
        client.shutdown().await; // Waiting requests get a 503. Running work continues.
    };
    axum::serve(listener, service).with_graceful_shutdown(stop).await?;
    // axum does not wait for work whose caller has hung up, but this does.
    redlock.drain(Duration::from_secs(25)).await;
    println!("drained");
    Ok(())
}

/// Stands in for your work.
async fn charge(millis: u64, fencing_token: u64) -> String {
    tokio::time::sleep(Duration::from_millis(millis)).await;
    format!("done, token {fencing_token}\n")
}

/// Without an address, the service gets SIGTERM while one request works and another waits.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    use rustix::process::{Signal, getpid, kill_process};

    let listener = TcpListener::bind(crate::argument().as_deref().unwrap_or("127.0.0.1:0")).await?;
    let address = listener.local_addr()?;
    println!("listening on {address}");
    let service = tokio::spawn(serve(redlock.clone(), listener));
    if crate::argument().is_none() {
        let mut working = crate::http::post(address, "/work/billing/1000").await?;
        crate::until_waiting(redlock, "billing", 0).await?;
        let mut waiting = crate::http::post(address, "/work/billing/1").await?;
        crate::until_waiting(redlock, "billing", 1).await?;
        kill_process(getpid(), Signal::TERM)?;
        assert_eq!(waiting.line("HTTP/1.0 ").await?, "503 Service Unavailable");
        assert_eq!(waiting.line("try again later").await?, "");
        assert_eq!(working.line("HTTP/1.0 ").await?, "200 OK");
    }
    Ok(service.await??)
}

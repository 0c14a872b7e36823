//! Keeps locks of all three kinds busy and serves their metrics, until you stop it.
//!
//! `cargo run --example monitoring` runs on three nodes in memory, or on the servers in `LOCK_NODES`. It
//! listens on `METRICS_ADDRESS`, which defaults to `127.0.0.1:9464`. To scrape it and evaluate the
//! alerts, run `prometheus --config.file examples/monitoring/prometheus.yml`.

use std::{env, error::Error, thread, time::Duration};

use axum::{Router, routing::get};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use redlock_fifo::{FifoRedlock, LockRequest};
use tokio::{net::TcpListener, time::sleep};

const TTL: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The recorder comes first, because a new client starts the counters at zero.
    let metrics = install_recorder()?;
    let redlock = match env::var("LOCK_NODES") {
        Ok(urls) => FifoRedlock::connect([urls]).await?,
        Err(_) => FifoRedlock::in_memory(3),
    };

    keep_busy(&redlock, 3, 100, |redlock| redlock.lock("invoices", TTL));
    keep_busy(&redlock, 1, 10_000, |redlock| redlock.lock("report", TTL));
    keep_busy(&redlock, 3, 1200, |redlock| {
        redlock.lock("catalog", TTL).shared()
    });
    keep_busy(&redlock, 1, 300, |redlock| redlock.lock("catalog", TTL));
    keep_busy(&redlock, 4, 700, |redlock| {
        redlock.semaphore("uploads", 2).acquire(TTL)
    });

    let address = env::var("METRICS_ADDRESS").unwrap_or_else(|_| "127.0.0.1:9464".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("Serving http://{}/metrics", listener.local_addr()?);
    let routes = Router::new().route("/metrics", get(async move || metrics.render()));
    Ok(axum::serve(listener, routes).await?)
}

fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let durations = Matcher::Prefix("redlock_fifo_".into());
    let waiters = Matcher::Full("redlock_fifo_waiters_ahead".into());
    let margins = Matcher::Full("redlock_fifo_renewal_margin_ratio".into());
    let seconds = [
        0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 120.0, 600.0,
    ];

    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(durations, &seconds)?
        .set_buckets_for_metric(waiters, &[0.0, 1.0, 3.0, 10.0, 30.0, 100.0, 1000.0])?
        .set_buckets_for_metric(margins, &[0.15, 0.33, 0.5, 0.65])?
        .install_recorder()?;

    // Without upkeep, samples pile up while nobody scrapes.
    let upkeep = handle.clone();
    thread::spawn(move || {
        loop {
            thread::sleep(Duration::from_secs(5));
            upkeep.run_upkeep();
        }
    });
    Ok(handle)
}

/// Starts `workers` tasks. Each one repeatedly makes the request and holds the lock for `work_ms`.
fn keep_busy(
    redlock: &FifoRedlock,
    workers: usize,
    work_ms: u64,
    request: fn(&FifoRedlock) -> LockRequest,
) {
    for _ in 0..workers {
        let redlock = redlock.clone();
        tokio::spawn(async move {
            loop {
                let request = request(&redlock).wait_timeout(Duration::from_secs(5));
                if let Err(error) = request.run(|_| sleep(Duration::from_millis(work_ms))).await
                    && !error.is_busy()
                {
                    eprintln!("{error}");
                    sleep(Duration::from_secs(1)).await;
                }
            }
        });
    }
}

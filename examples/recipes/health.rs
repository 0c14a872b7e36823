//! A service that reads its settings from TOML, starts while Redis is down, and answers `/healthz`.
//!
//! `cargo run -p recipes -- health 'nodes = ["redis://a"]'` serves until it is killed.

use std::error::Error;

use axum::{Router, extract::State, http::StatusCode, routing::get};
use redlock_fifo::{Builder, Config, FifoRedlock};

/// Fails if the settings are invalid, but not if the servers are down.
fn start(settings: &str) -> Result<FifoRedlock, Box<dyn Error + Send + Sync>> {
    let config: Config = toml::from_str(settings)?;
    Ok(Builder::from(config).connect_lazy()?)
}

fn routes(redlock: FifoRedlock) -> Router {
    Router::new().route("/healthz", get(healthz)).with_state(redlock)
}

async fn healthz(State(redlock): State<FifoRedlock>) -> (StatusCode, String) {
    let health = redlock.health();
    let status = if health.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, format!("{health}\n"))
}

/// The service answers 503 while it cannot reach its nodes, and 200 once it can.
pub(crate) async fn demo(_: &FifoRedlock) -> crate::Outcome {
    use crate::http;

    if let Some(settings) = crate::argument() {
        println!("listening on {}", http::spawn(routes(start(&settings)?)).await?);
        return std::future::pending().await;
    }
    let status = async |service| http::get(service, "/healthz").await?.status().await;
    let mut service = http::spawn(routes(start("nodes = ['redis://127.0.0.1:1']")?)).await?;
    assert_eq!(status(service).await?, 503);

    if let Ok(urls) = std::env::var("REDIS_URLS") {
        service = http::spawn(routes(start(&format!("nodes = '{urls}'"))?)).await?;
    } else {
        let cluster = redlock_fifo::testing::MemoryDeployment::new(3);
        cluster.servers().for_each(|node| node.stop());
        let redlock = FifoRedlock::builder().memory(&cluster).connect_lazy()?;
        service = http::spawn(routes(redlock)).await?;
        assert_eq!(status(service).await?, 503);
        cluster.servers().for_each(|node| node.restart());
    }
    crate::until("the service is ready", async || Ok(status(service).await? == 200)).await?;
    println!("/healthz answered 503 without nodes, and 200 with them");
    Ok(())
}

//! Settings that keep failovers short, and ways to look at servers.

use std::time::Duration;

use redlock_fifo::{Builder, FifoRedlock};
use test_support::Server;
use tokio::time::{sleep, timeout};

pub(crate) const GRACE: Duration = Duration::from_secs(3);
pub(crate) const LAG: Duration = Duration::from_secs(1);
pub(crate) const TTL: Duration = Duration::from_secs(3);

/// How long a test waits for something that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

/// A builder whose requests never give up.
pub(crate) fn builder(url: &str) -> Builder {
    let builder = FifoRedlock::builder().nodes([url]).restart_grace(GRACE).address_lag(LAG);
    builder.fifo_retry_count(None).fifo_queue_length(None).connect_timeout(PATIENCE)
}

/// Awaits something that must happen.
pub(crate) async fn soon<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
    timeout(PATIENCE, future).await.unwrap_or_else(|_| panic!("timed out: {what}"))
}

/// Waits until `condition` holds.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let looks = async {
        while !condition() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    soon(what, looks).await;
}

/// A field of `INFO`; empty if the server has none of that name.
pub(crate) fn info(server: &Server, field: &str) -> String {
    let text = server.text(&["INFO"]);
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap_or_default().trim().to_owned()
}

/// The port of a server that was started with `start_tcp`.
pub(crate) fn port(server: &Server) -> u16 {
    server.url().rsplit_once(':').unwrap().1.parse().unwrap()
}

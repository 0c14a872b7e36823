//! A very long queue, and whether it slows down the other locks of its client.

use std::time::{Duration, Instant};

use futures::{FutureExt, future::try_join_all};
use redlock_fifo::{FifoRedlock, Lease};
use test_support::Server;
use tokio::time::{sleep, timeout};

use crate::{
    Result,
    client::TTL,
    report::{kept_or_lost, section, time},
};

pub async fn queue() -> Result<String> {
    let rows = [
        measure(100_000, Duration::from_secs(10)).await?,
        measure(10_000, Duration::from_secs(1)).await?,
        measure(3000, Duration::from_millis(200)).await?,
    ];

    let about = "One client with the default settings puts all waiters in the queue at once, on \
                 one server without the relay. The queue stands for 3 s, and then each waiter \
                 releases at once. Meanwhile the same client holds another name with a ttl of 1 s, \
                 and tries a free one every 10 ms.";
    let columns =
        "waiters | ttl | served in order | handoffs/s | the other lease | slowest free try";
    Ok(section("A long queue", about, columns, &rows))
}

/// Fills a queue, lets it drain, and returns a row of the table.
async fn measure(waiter_count: usize, ttl: Duration) -> Result<String> {
    let server = Server::start_tcp(&[]);
    let client = FifoRedlock::connect(server.url()).await?;
    let other = client.lock("other", Duration::from_secs(1)).await?;
    let holder = client.lock("line", ttl).await?;
    let slowest_try = tokio::spawn(keep_trying(client.clone(), other.lease()));

    let mut waiters = Vec::new();
    for _ in 0..waiter_count {
        let mut request = client.lock("line", ttl);
        // The first poll fixes the order.
        assert!((&mut request).now_or_never().is_none());
        waiters.push(tokio::spawn(async move {
            let guard = request.await.ok()?;
            Some(guard.fencing_token())
        }));
    }
    sleep(Duration::from_secs(3)).await;

    let released_at = Instant::now();
    holder.release().await?;
    let tokens = try_join_all(waiters).await?;
    let rate = waiter_count as f64 / released_at.elapsed().as_secs_f64();

    // A waiter was served in order if its token is greater than that of the one before it.
    let mut in_order = 0;
    let mut previous = None;
    for token in tokens {
        in_order += usize::from(token > previous);
        previous = token;
    }

    let lease = kept_or_lost(other.release().await.is_ok());
    let slowest_try = time(slowest_try.await??);
    Ok(format!(
        "{waiter_count} | {ttl:?} | {in_order} | {rate:.0} | {lease} | {slowest_try}"
    ))
}

/// Tries a free lock every 10 ms until `lease` ends, and returns the time of the slowest try.
async fn keep_trying(client: FifoRedlock, lease: Lease) -> Result<Duration> {
    let interval = Duration::from_millis(10);

    let mut slowest = Duration::ZERO;
    while timeout(interval, lease.lost()).await.is_err() {
        let asked_at = Instant::now();
        drop(client.try_lock("free", TTL).await?);
        slowest = slowest.max(asked_at.elapsed());
    }
    Ok(slowest)
}

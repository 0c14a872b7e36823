//! Semaphores on real servers.

use std::time::Duration;

use futures::{FutureExt, future::try_join_all};
use tokio::time::timeout;

use crate::{
    clients::{PATIENCE, builder, client, servers, until},
    harness::{connect, left},
};

const TTL: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s8_a_thousand_callers_at_once_get_a_thousand_permits_and_nobody_gets_more() {
    let servers = servers(3);
    // The default length of a line, which limits only `enqueue`.
    let redlock =
        connect(builder(&servers).node_timeout(TTL / 3).fifo_queue_length(Some(64))).await;
    let vendor = redlock.semaphore("vendor", 1000);
    let permits = try_join_all((0..1000).map(|_| vendor.acquire(TTL))).await.expect("all are free");
    assert_eq!(vendor.available().await.expect("a quorum"), 0);
    assert_eq!(redlock.admin().inspect("vendor").await.expect("a quorum").holders().len(), 1000);
    assert!(!matches!(vendor.acquire(TTL).try_acquire().await, Ok(Some(_))), "S8");
    drop(permits);
    until("only the counters are left", || left(&servers).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l8_permits_that_lapse_go_to_the_head_of_the_line_which_nobody_passes() {
    let servers = servers(3);
    let vendor = client(&servers).await.semaphore("vendor", 4);
    let short = Duration::from_secs(2);
    let lapses = vendor.acquire_many(3, short).auto_extend(false).await.expect("free");
    let mut head = vendor.acquire_many(4, TTL).enqueue().await.expect("room");
    let mut small = vendor.acquire(TTL).enqueue().await.expect("room");
    let all = timeout(PATIENCE, head.acquire()).await.expect("in time").expect("served");
    assert!(!lapses.is_held() && small.acquire().now_or_never().is_none(), "S8");
    all.release().await.expect("held");
    let _small = small.acquire().await.expect("served");
}

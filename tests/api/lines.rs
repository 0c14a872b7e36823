//! What callers see of a line: their positions in it, and their order outside of it.

use std::time::Duration;

use futures::{FutureExt, StreamExt, future::try_join_all};
use redlock_fifo::ArgumentError;
use tokio::time::sleep;

use crate::rig::{client, millis, nodes, patient};

const TTL: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn positions_come_at_every_change() {
    let redlock = client(&nodes(&[1, 1, 1])).await;
    let mut line = Vec::new();
    for _ in 0..6 {
        line.push(redlock.enqueue("r", TTL).await.unwrap());
    }
    let positions = tokio::spawn(line[5].positions().collect::<Vec<_>>());
    for mut ticket in line {
        ticket.acquire().await.unwrap().run(async |_| sleep(millis(300)).await).await.unwrap();
    }
    assert_eq!(positions.await.unwrap(), [4, 3, 2, 1, 0]);
}

/// Requests with different ttls travel in different calls.
#[tokio::test(start_paused = true)]
async fn f5_a_writer_does_not_pass_readers_that_get_into_the_line_together() {
    let redlock = patient(&nodes(&[5, 5, 5])).fifo_queue_length(1).connect().await.unwrap();
    let held = redlock.lock("r", TTL).await.unwrap();
    let mut readers = [TTL, TTL, TTL, TTL / 5].map(|ttl| redlock.lock("r", ttl).shared());
    let mut writer = redlock.lock("r", TTL);
    for request in readers.iter_mut().chain([&mut writer]) {
        assert!(request.now_or_never().is_none());
        sleep(millis(50)).await;
    }
    drop(held);
    let together = tokio::time::timeout(TTL, try_join_all(readers)).await;
    drop(together.expect("the writer is behind all of them").unwrap());
    drop(writer.await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn no_lock_stands_in_the_lines_of_a_semaphore() {
    let redlock = client(&nodes(&[1])).await;
    for name in ["s:redlock-fifo:gate", "s:redlock-fifo:permit:0"] {
        let refused = redlock.lock(name, TTL).await.unwrap_err();
        assert_eq!(refused, ArgumentError::ResourceReserved.into());
    }
}

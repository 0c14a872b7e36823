//! A queue of any length drains in order, costs little, and hurts nobody else.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlock_fifo::{FifoRedlock, Ticket};
use test_support::size;
use tokio::time::{Instant, sleep};

use crate::rig::{TTL, dies, millis, nodes, patient, secs, unbounded};

async fn line_up(redlock: &FifoRedlock, waiters: usize, ttl: Duration) -> Vec<Ticket> {
    let tickets = (0..waiters).map(|_| tokio::spawn(redlock.lock("r", ttl).enqueue()));
    try_join_all(tickets)
        .await
        .unwrap()
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn l6_f1_thousands_of_short_requests_are_served_in_order_beside_another_lease() {
    let redlock = unbounded(&nodes(&[10])).await;
    let other = redlock.lock("other", millis(200)).await.unwrap();
    let holder = redlock.lock("r", millis(200)).await.unwrap();
    let turns = line_up(&redlock, size(200, 3000), millis(200))
        .await
        .into_iter()
        .map(|mut ticket| {
            tokio::spawn(async move { ticket.acquire().await.unwrap().fencing_token() })
        });
    let turns: Vec<_> = turns.collect();

    sleep(secs(1)).await;
    holder.release().await.unwrap();
    assert!(try_join_all(turns).await.unwrap().is_sorted());
    assert!(other.is_held());
}

#[tokio::test(start_paused = true)]
async fn l1_a_crowd_on_one_name_delays_neither_a_release_nor_another_name() {
    let redlock = unbounded(&nodes(&[10])).await;
    let holder = redlock.lock("r", TTL).await.unwrap();
    let _crowd: Vec<_> = (0..size(1000, 5000))
        .map(|_| tokio::spawn(redlock.lock("r", TTL)))
        .collect();
    sleep(millis(1)).await;
    let asked = Instant::now();
    let (free, released) = tokio::join!(redlock.try_lock("other", TTL), holder.release());
    assert!(free.is_ok() && released.is_ok());
    assert!(asked.elapsed() <= millis(30), "{:?}", asked.elapsed());
}

#[tokio::test(start_paused = true)]
async fn l2_a_waiter_from_far_back_notices_a_holder_that_stops_renewing() {
    let redlock = unbounded(&nodes(&[2])).await;
    let holder = redlock.lock("r", millis(300)).await.unwrap();
    let mut line = line_up(&redlock, size(300, 2000), millis(300)).await;
    let mut last = line.pop().unwrap();
    sleep(secs(1)).await;
    join_all(line.into_iter().map(Ticket::leave)).await;
    holder.set_auto_extend(false);
    let stopped = Instant::now();
    drop(last.acquire().await.unwrap());
    assert!(stopped.elapsed() < millis(350), "{:?}", stopped.elapsed());
}

#[tokio::test(start_paused = true)]
async fn f3_the_waiters_of_a_process_that_has_ended_delay_nobody_however_many() {
    let cluster = nodes(&[0]);
    let survivor = unbounded(&cluster).await;
    dies(patient(&cluster).fifo_queue_length(None), async |doomed| {
        let holder = doomed.lock("r", secs(1)).await.unwrap();
        (holder, line_up(&doomed, 1500, secs(1)).await)
    })
    .await;
    let died = Instant::now();
    drop(survivor.lock("r", secs(1)).await.unwrap());
    assert!(died.elapsed() < millis(1200), "{:?}", died.elapsed());
}

//! `drain`: one call ends the waiting, lets the work finish, and returns in time.

use std::time::Duration;

use redlock_fifo::{FifoRedlock, LeaseLost, LockError, MemoryCluster};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::rig::{client, millis, nodes};

const TTL: Duration = Duration::from_secs(3);
const LIMIT: Duration = Duration::from_secs(20);

/// What a drain in another task returns, and how long it takes.
fn drain(redlock: &FifoRedlock, limit: Duration) -> JoinHandle<(bool, Duration)> {
    let (redlock, start) = (redlock.clone(), Instant::now());
    tokio::spawn(async move { (redlock.drain(limit).await, start.elapsed()) })
}

#[tokio::test(start_paused = true)]
async fn c3_waiters_end_at_once_and_guards_stay_until_they_are_dropped() {
    let cluster = nodes(&[10, 10, 10]);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.enqueue("r", TTL).await.unwrap();
    let (drained, start) = (drain(&redlock, Duration::MAX), Instant::now());
    assert_eq!(ticket.acquire().await.unwrap_err(), LockError::ShutDown);
    assert_eq!(redlock.lock("new", TTL).await.unwrap_err(), LockError::ShutDown);
    assert_eq!(start.elapsed(), Duration::ZERO);
    sleep(3 * TTL).await;
    assert!(guard.is_held() && !drained.is_finished());
    drop(guard);
    let (clean, took) = drained.await.unwrap();
    assert!(clean && took < 3 * TTL + millis(50), "{took:?}");
    assert!(cluster.nodes().all(|node| node.get("r").is_none()));
}

#[tokio::test(start_paused = true)]
async fn l4_a_hung_or_dead_minority_is_not_waited_for() {
    let cluster = nodes(&[10; 5]);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.node(0).pause();
    cluster.node(1).stop();
    drop(guard);
    let (clean, took) = drain(&redlock, LIMIT).await.unwrap();
    assert!(clean && took < millis(50), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn s3_at_the_limit_a_guard_is_told_and_its_lease_runs_out_by_itself() {
    let cluster = MemoryCluster::new(3);
    let (redlock, other) = (client(&cluster).await, client(&cluster).await);
    let guard = redlock.lock("r", TTL).await.unwrap();
    let (drained, lost) = (drain(&redlock, LIMIT), tokio::spawn(guard.lost()));
    sleep(LIMIT - millis(1)).await;
    let promised = Instant::now() + guard.validity();
    assert_eq!(drained.await.unwrap(), (false, LIMIT));
    assert_eq!(lost.await.unwrap(), LeaseLost::Drained);
    let told = Instant::now();
    let _next = other.lock("r", TTL).await.unwrap();
    assert!(told < promised && promised <= Instant::now(), "the work has time to stop");
    assert!(told.elapsed() < TTL + millis(500));
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_it_ends_at_the_limit_or_when_all_has_expired() {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.nodes().for_each(|node| node.stop());
    drop(guard);
    assert_eq!(drain(&redlock, millis(100)).await.unwrap(), (false, millis(100)));
    let (clean, took) = drain(&redlock, LIMIT).await.unwrap();
    assert!(clean && took < 2 * TTL, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_guard_whose_lease_has_run_out_is_not_waited_for() {
    let redlock = FifoRedlock::in_memory(3);
    let _guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();
    let (clean, took) = drain(&redlock, LIMIT).await.unwrap();
    assert!(clean && (TTL / 2..2 * TTL).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn c3_a_node_that_was_never_reached_confirms_no_release() {
    let cluster = nodes(&[0, 100, 0]);
    cluster.node(2).stop();
    let redlock = client(&cluster).await;
    drop(redlock.lock("r", TTL).await.unwrap());
    assert!(redlock.drain(TTL).await);
    assert_eq!(cluster.node(1).used(), [""; 0]);
}

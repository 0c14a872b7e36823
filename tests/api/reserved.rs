//! Leases without a guard: what callers have that want several locks, and what is left of a lease that changes hands.

use std::time::Duration;

use futures::FutureExt;
use redlock_fifo::{ArgumentError, FifoRedlock, LockError, MemoryCluster};
use tokio::time::{Instant, sleep, timeout};

use crate::rig::{client, millis, nodes, patient, with_defaults};

const TTL: Duration = Duration::from_secs(10);

/// `a` is had at once and `b` a second later, so `a` has to be extended before there is a guard.
#[tokio::test(start_paused = true)]
async fn l1_a_lease_that_cannot_be_made_whole_ends_with_the_patience() {
    for later in (0..120).step_by(4) {
        let cluster = nodes(&[20; 3]);
        let (redlock, other) = (client(&cluster).await, client(&cluster).await);
        let held = other.lock("b", TTL).await.unwrap();
        let all = redlock.lock_all(["a", "b"], 6 * TTL).auto_extend(false);
        let all = tokio::spawn(all.wait_timeout(millis(3000)).into_future());
        sleep(millis(1000)).await;
        held.release().await.unwrap();
        sleep(millis(later)).await;
        let (before, since) = (cluster.node(0).calls(), Instant::now());
        cluster.node(1).pause();
        cluster.node(2).pause();
        let ended = all.await.unwrap();
        assert!(since.elapsed() < millis(2500), "after {later} ms: {:?}", since.elapsed());
        let calls = cluster.node(0).calls() - before;
        assert!(calls < 60, "{calls} calls after {later} ms: {ended:?}");
    }
}

/// The way is so long for the ttl that no lease is ever made whole.
#[tokio::test(start_paused = true)]
async fn l1_leases_that_are_lost_before_there_is_a_guard_end_with_the_patience() {
    for latency in [4, 5, 6] {
        let cluster = nodes(&[latency; 3]);
        let redlock = patient(&cluster).clock_drift_factor(0.5).connect().await.unwrap();
        for ttl in [20, 24, 30].map(millis) {
            let all = redlock.lock_all(["a", "b"], ttl).auto_extend(false);
            let ended = timeout(6 * TTL, all.wait_timeout(millis(1000))).await;
            assert!(ended.is_ok(), "{latency} ms away, {ttl:?}");
        }
        let usual = FifoRedlock::builder().memory(&cluster).clock_drift_factor(0.5);
        let redlock = usual.connect().await.unwrap();
        for ttl in [20, 24, 30].map(millis) {
            let permit = redlock.semaphore("s", 1).acquire(ttl).auto_extend(false);
            assert!(timeout(6 * TTL, permit).await.is_ok(), "{latency} ms away, {ttl:?}");
        }
    }
}

/// As in a `select!` loop whose other arm takes 7 s.
#[tokio::test(start_paused = true)]
async fn f6_c4_a_caller_that_is_seldom_polled_keeps_its_place() {
    let cluster = nodes(&[1; 3]);
    let (redlock, other) = (client(&cluster).await, client(&cluster).await);
    let held = other.lock("a", TTL).await.unwrap();
    let mut all = redlock.lock_all(["a", "b"], TTL);
    assert!(timeout(millis(50), &mut all).await.is_err());
    let behind = tokio::spawn(other.lock("a", TTL).into_future());
    sleep(millis(6000)).await;
    held.release().await.unwrap();
    sleep(millis(1000)).await;
    assert!(!behind.is_finished());
    all.await.unwrap().release().await.unwrap();
    behind.await.unwrap().unwrap().release().await.unwrap();
}

/// A reserved lease is kept for a waiter ttl after each poll, whatever the poll was for.
#[tokio::test(start_paused = true)]
async fn c4_each_poll_keeps_what_is_reserved() {
    let cluster = nodes(&[1; 3]);
    let (redlock, other) = (client(&cluster).await, client(&cluster).await);
    let held = other.lock("b", TTL).await.unwrap();
    let mut all = redlock.lock_all(["a", "b"], TTL);
    assert!(timeout(millis(50), &mut all).await.is_err());
    for _ in 0..4 {
        for pause in [1600, 4900] {
            sleep(millis(pause)).await;
            assert!((&mut all).now_or_never().is_none());
            assert!(other.try_lock("a", TTL).await.unwrap().is_none(), "it was given up");
        }
    }
    held.release().await.unwrap();
    all.await.unwrap().release().await.unwrap();
}

/// The round trip takes longer than a third of a waiter ttl.
#[tokio::test(start_paused = true)]
async fn l1_a_free_permit_is_had_whatever_the_waiter_ttl() {
    let cluster = nodes(&[60; 3]);
    for waiter_ttl in [50, 100, 200, 300].map(millis) {
        let redlock = patient(&cluster).fifo_ephemeral_ttl(waiter_ttl).connect().await.unwrap();
        let permit = redlock.semaphore("s", 1).acquire(TTL).await;
        permit.unwrap_or_else(|error| panic!("{waiter_ttl:?}: {error}")).release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_pause_before_the_next_term() {
    let cluster = MemoryCluster::new(3);
    let redlock = patient(&cluster).retry_delay(6 * TTL).connect().await.unwrap();
    cluster.nodes().for_each(|node| node.stop());
    let leader = redlock.clone();
    let term = tokio::spawn(async move { leader.lead("r", TTL, async |_| ()).await });
    sleep(TTL).await;
    let since = Instant::now();
    redlock.shutdown().await;
    assert_eq!(term.await.unwrap(), Err(LockError::ShutDown));
    assert!(since.elapsed() < TTL);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_if_one_of_many_names_cannot_be_had() {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    let names = (0..40).map(|name| name.to_string()).chain([String::new()]);
    let refused = redlock.lock_all(names, TTL).await.unwrap_err();
    assert_eq!(refused, LockError::Argument(ArgumentError::EmptyResource));
    let unnamed = redlock.semaphore("", 3).acquire(TTL).await.unwrap_err();
    assert_eq!(unnamed, LockError::Argument(ArgumentError::EmptyResource));
    sleep(TTL).await;
    assert!(cluster.node(0).used().is_empty());
}

#[tokio::test(start_paused = true)]
async fn c2_a_wait_for_a_permit_that_is_cancelled_all_the_time_comes_to_its_end() {
    let cluster = nodes(&[20, 20, 20]);
    let semaphore = with_defaults(&cluster).await.semaphore("s", 1);
    let acquire = async || {
        let mut ticket = semaphore.acquire(Duration::from_secs(10)).enqueue().await.unwrap();
        for _ in 0..3000 {
            if let Ok(outcome) = timeout(millis(5), ticket.acquire()).await {
                return outcome;
            }
        }
        panic!("neither a permit nor a timeout in 15 s");
    };
    let _held = acquire().await.unwrap();
    assert!(matches!(acquire().await, Err(LockError::TimedOut { position: 0, .. })));
}

#[tokio::test(start_paused = true)]
async fn c4_a_permit_that_is_not_renewed_is_had_by_a_caller_that_is_seldom_polled() {
    let semaphore = client(&nodes(&[20, 20, 20])).await.semaphore("s", 1);
    let mut ticket = semaphore.acquire(TTL).auto_extend(false).enqueue().await.unwrap();
    for _ in 0..10 {
        if let Some(permit) = ticket.acquire().now_or_never() {
            return assert!(permit.unwrap().validity() > TTL / 2);
        }
        sleep(millis(1000)).await;
    }
    panic!("no permit in ten polls");
}

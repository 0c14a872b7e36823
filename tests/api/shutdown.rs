//! `shutdown` ends the waiting, lets the work finish, and returns in time.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake},
    time::Duration,
};

use futures::FutureExt;
use redlock_fifo::{
    ErrorKind, FifoRedlock, LeaseLost, LockGuard,
    testing::{MemoryDeployment, Topology},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::rig::{
    Outcome, RawKeys, TIMEOUT, TTL, assert_no_residue, client, held, lengthen, millis, nodes,
    patient, secs, with_defaults,
};

const LIMIT: Duration = secs(20);

/// Shuts its client down when it is woken, and notes whether there was anything to wait for.
struct ShutsDown {
    client: FifoRedlock,
    had_to_wait: AtomicBool,
}

impl Wake for ShutsDown {
    fn wake(self: Arc<Self>) {
        let waits = self.client.shutdown(LIMIT).now_or_never().is_none();
        self.had_to_wait.fetch_or(waits, Ordering::Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn c3_a_shutdown_right_after_a_loss_waits_for_the_release() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();
    let waker = Arc::new(ShutsDown {
        client: redlock.clone(),
        had_to_wait: AtomicBool::new(false),
    });
    let mut lost = guard.lost();

    let context = waker.clone().into();
    let polled = Pin::new(&mut lost).poll(&mut Context::from_waker(&context));
    assert!(polled.is_pending());

    sleep(TTL).await;
    assert!(waker.had_to_wait.load(Ordering::Relaxed));
    assert_no_residue(&cluster, &[&redlock]).await;
}

#[tokio::test(start_paused = true)]
async fn c3_a_shutdown_beside_a_hung_node_takes_two_node_timeouts() {
    for guards in [1, 300] {
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        let held = held(&redlock, guards, 30_000).await;
        cluster.server(0).pause();
        drop(held);
        let start = Instant::now();
        redlock.shutdown(TIMEOUT).await.unwrap();
        let took = start.elapsed();
        assert!(took <= millis(1010), "{guards} guards: {took:?}");
    }
}

/// The lease had a long ttl at first, and has a short one now.
#[tokio::test(start_paused = true)]
async fn c3_a_shutdown_does_not_wait_for_what_has_expired() {
    let short = millis(10_000);
    let long = millis(120_000);
    let cluster = MemoryDeployment::new(3);
    let redlock = with_defaults(&cluster).await;
    let guard = redlock.lock("r", short).await.unwrap();

    guard.extend(long).await.unwrap();
    guard.extend(short).await.unwrap();
    sleep(2 * long).await;
    cluster.server(0).stop();
    cluster.server(1).stop();
    drop(guard);
    let start = Instant::now();
    redlock.shutdown(TIMEOUT).await.unwrap();
    let took = start.elapsed();
    assert!(took < short + millis(2000), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn c3_shutdown_does_not_wait_for_what_healthy_nodes_have_confirmed() {
    let cluster = MemoryDeployment::new(3);
    lengthen(&cluster, millis(100));
    let one = FifoRedlock::builder()
        .memory(&cluster)
        .node_timeout(millis(600_000))
        .connect()
        .await
        .unwrap();
    let refused = one.lock("r", millis(100)).await; // The ttl is below the round trip.
    assert!(matches!(refused.kind(), Err(ErrorKind::NoQuorum { .. })));

    sleep(millis(1000)).await;
    assert!(cluster.servers().all(|node| node.keys_in_use().is_empty()));
    let start = Instant::now();
    one.shutdown(TIMEOUT).await.unwrap();
    assert!(start.elapsed() < millis(3000), "took {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_pause_between_two_rounds() {
    let cluster = MemoryDeployment::new(3);
    let pause = secs(3600);
    let builder = FifoRedlock::builder().memory(&cluster);
    let builder = builder.retry_count(2).retry_delay(pause);
    let client = builder.connect().await.expect("memory nodes");

    for node in cluster.servers() {
        node.stop();
    }
    let start = Instant::now();
    let lock = tokio::spawn(client.lock("r", TTL));
    tokio::time::sleep(secs(1)).await;
    client.shutdown(TIMEOUT).await.unwrap();
    assert_eq!(lock.await.unwrap().kind(), Err(ErrorKind::ShutDown));
    assert!(start.elapsed() < pause);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_pause_before_the_next_term() {
    let cluster = MemoryDeployment::new(3);
    let redlock = patient(&cluster)
        .retry_delay(6 * TTL)
        .connect()
        .await
        .unwrap();

    for node in cluster.servers() {
        node.stop();
    }
    let leader = redlock.clone();
    let term = tokio::spawn(async move { leader.lock("r", TTL).lead(async |_| ()).await });
    sleep(TTL).await;
    let since = Instant::now();
    redlock.shutdown(TIMEOUT).await.unwrap();
    assert_eq!(term.await.unwrap().kind(), Err(ErrorKind::ShutDown));
    assert!(since.elapsed() < TTL);
}

/// Whether a shutdown in another task succeeds, and how long it takes.
fn shut_down(redlock: &FifoRedlock, limit: Duration) -> JoinHandle<(bool, Duration)> {
    let redlock = redlock.clone();
    let start = Instant::now();
    tokio::spawn(async move { (redlock.shutdown(limit).await.is_ok(), start.elapsed()) })
}

#[tokio::test(start_paused = true)]
async fn c3_waiters_end_at_once_and_guards_stay_until_they_are_dropped() {
    let cluster = nodes(&[10, 10, 10]);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.lock("r", TTL).enqueue().await.unwrap();
    let shutdown = shut_down(&redlock, Duration::MAX);

    let start = Instant::now();
    assert_eq!(ticket.acquire().await.kind(), Err(ErrorKind::ShutDown));
    assert_eq!(
        redlock.lock("new", TTL).await.kind(),
        Err(ErrorKind::ShutDown)
    );
    assert_eq!(start.elapsed(), Duration::ZERO);

    sleep(3 * TTL).await;
    assert!(guard.is_held() && !shutdown.is_finished());
    drop(guard);
    let (clean, took) = shutdown.await.unwrap();
    assert!(clean && took < 3 * TTL + millis(50), "{took:?}");
    assert!(cluster.servers().all(|node| node.get("r").is_none()));
}

#[tokio::test(start_paused = true)]
async fn l4_a_hung_or_dead_minority_is_not_waited_for_beyond_the_limit_and_is_no_failure() {
    let cluster = nodes(&[10; 5]);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.server(0).pause();
    cluster.server(1).stop();
    drop(guard);
    assert_eq!(
        shut_down(&redlock, millis(50)).await.unwrap(),
        (true, millis(50))
    );
}

#[tokio::test(start_paused = true)]
async fn s3_at_the_limit_a_guard_is_notified_and_its_lease_expires() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let shutdown = shut_down(&redlock, LIMIT);
    let lost = tokio::spawn(guard.lost());

    sleep(LIMIT - millis(1)).await;
    let promised = Instant::now() + guard.remaining();
    assert_eq!(shutdown.await.unwrap(), (false, LIMIT));
    assert_eq!(lost.await.unwrap(), LeaseLost::ShutDown);

    let told = Instant::now();
    let _next = other.lock("r", TTL).await.unwrap();
    assert!(
        told < promised && promised <= Instant::now(),
        "the work has time to stop"
    );
    assert!(told.elapsed() < TTL + millis(500));
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_it_ends_at_the_limit_or_when_all_has_expired() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();

    for node in cluster.servers() {
        node.stop();
    }
    drop(guard);
    assert_eq!(
        shut_down(&redlock, millis(100)).await.unwrap(),
        (false, millis(100))
    );

    let (clean, took) = shut_down(&redlock, LIMIT).await.unwrap();
    assert!(clean && took < 2 * TTL, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_guard_whose_lease_has_run_out_is_not_waited_for() {
    let redlock = FifoRedlock::in_memory(3);
    let _guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();
    let (clean, took) = shut_down(&redlock, LIMIT).await.unwrap();
    assert!(clean && (TTL / 2..2 * TTL).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn c3_a_node_that_was_never_reached_confirms_no_release() {
    let cluster = nodes(&[0, 100, 0]);
    cluster.server(2).stop();
    let redlock = client(&cluster).await;
    drop(redlock.lock("r", TTL).await.unwrap());
    redlock.shutdown(TTL).await.unwrap();
    assert_eq!(cluster.server(1).keys_in_use(), [""; 0]);
}

/// One silent node must not delay the shutdown for a whole lease.
#[tokio::test(start_paused = true)]
async fn c3_shutdown_beside_a_dead_node_is_done_when_a_quorum_has_confirmed() {
    for nodes in [3, 5] {
        let cluster = MemoryDeployment::new(nodes);
        let redlock = client(&cluster).await;
        let hour = secs(3600);
        let released = redlock.lock("released", hour).await.unwrap();
        let dropped = redlock.lock("dropped", hour).await.unwrap();

        sleep(millis(100)).await;
        cluster.server(nodes - 1).stop();
        released.release().await.unwrap();
        drop(dropped);
        let asked = Instant::now();
        redlock.shutdown(TIMEOUT).await.unwrap();
        let took = asked.elapsed();
        assert!(took <= millis(10_000), "{nodes} nodes: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn c3_shutdown_waits_for_a_release_that_another_task_awaits() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("r", TTL).await.unwrap();
    let nodes = || cluster.servers();
    for node in nodes() {
        node.set_latency(millis(200));
    }
    let release = tokio::spawn(guard.release());
    tokio::task::yield_now().await;
    client.shutdown(TIMEOUT).await.unwrap();
    assert!(nodes().all(|node| node.keys_in_use().is_empty()));
    release.await.unwrap().unwrap();
}

/// A release that is no longer polled ends when the lease expires.
#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_release_for_longer_than_the_lease() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("r", TTL).await.unwrap();

    for node in cluster.servers() {
        node.pause();
    }
    let mut release = std::pin::pin!(guard.release());
    assert!(release.as_mut().now_or_never().is_none());

    let start = Instant::now();
    client.shutdown(TIMEOUT).await.unwrap();
    assert!(start.elapsed() >= TTL);

    for node in cluster.servers() {
        node.resume();
    }
}

/// Shuts `holder` down while `guard` is at work, and then lets `event` happen. Asserts that another
/// client gets the lock only after the time that the guard had promised to its work.
async fn assert_left_to_expire(
    holder: &FifoRedlock,
    guard: LockGuard,
    rival: &FifoRedlock,
    event: impl Future<Output = ()>,
) {
    let promised = Instant::now() + guard.remaining();
    assert!(holder.shutdown(Duration::ZERO).await.is_err());
    event.await;

    let _next = rival.lock("r", TTL).await.unwrap();
    assert!(Instant::now() >= promised);
}

#[tokio::test(start_paused = true)]
async fn s3_a_failover_repeats_no_earlier_release_of_a_lease_that_outlives_the_shutdown() {
    let cluster = MemoryDeployment::replicated(Topology::Sentinel);
    let (holder, rival) = tokio::join!(client(&cluster), client(&cluster));

    // The ticket leaves its turn unused, and so releases its first vote.
    let mut ticket = holder.lock("r", secs(30)).enqueue().await.unwrap();
    sleep(secs(6)).await;
    let guard = ticket.acquire().await.unwrap();

    assert_left_to_expire(&holder, guard, &rival, async { cluster.fail_over() }).await;
}

#[tokio::test(start_paused = true)]
async fn s3_a_refused_renewal_does_not_release_a_lease_that_outlives_the_shutdown() {
    let cluster = MemoryDeployment::new(1);
    let (holder, rival) = tokio::join!(client(&cluster), client(&cluster));
    let guard = holder.lock("r", secs(30)).await.unwrap();

    cluster.server(0).set_latency(millis(100));
    cluster.server(0).refuse_writes(true);
    assert!(timeout(millis(10), guard.verify()).await.is_err());

    let recovery = async {
        sleep(secs(1)).await;
        cluster.server(0).refuse_writes(false);
    };
    assert_left_to_expire(&holder, guard, &rival, recovery).await;
}

#[tokio::test(start_paused = true)]
async fn s3_a_shutdown_does_not_give_up_a_vote_that_a_new_primary_lacks() {
    let cluster = MemoryDeployment::replicated(Topology::Sentinel);
    let (holder, rival) = tokio::join!(client(&cluster), client(&cluster));
    let guard = holder.lock("r", secs(30)).await.unwrap();

    cluster.fail_over();
    let primary = cluster.primaries().remove(0);
    primary.forget("r");
    primary.set_latency(millis(20));

    // The holder's repair has run, and its reply is still on the way.
    while primary.command(&["GET", "r"]).unwrap().is_none() {
        sleep(millis(1)).await;
    }
    assert_left_to_expire(&holder, guard, &rival, async {}).await;
}

//! One node that hangs, restarts or is far away at the very moment in which it counts.

use std::{future::IntoFuture, time::Duration};

use futures::{FutureExt, future::join_all};
use redlock_fifo::{FifoRedlock, MemoryCluster};
use tokio::time::{Instant, sleep};

use crate::rig::{client, lengthen, let_node_1_run_ahead, millis, nodes, patient, settle};

const TTL: Duration = Duration::from_secs(10);

/// Nobody else asks. One node is `far`, and another restarts `after` the guard is out.
async fn survives_a_restart(far: u64, after: u64) -> bool {
    let cluster = MemoryCluster::new(3);
    sleep(10 * TTL).await;
    let redlock = client(&cluster).await;
    cluster.node(2).set_latency(millis(far));
    let guard = redlock.lock("r", TTL).await.unwrap();
    sleep(millis(after)).await;
    cluster.node(0).restart();
    sleep(3 * TTL).await;
    guard.is_held()
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_a_restart_just_after_it_was_given() {
    for (far, after) in [(0, 1), (20, 5), (100, 90), (100, 110), (400, 10), (400, 390)] {
        assert!(survives_a_restart(far, after).await, "{far} ms, {after} ms");
    }
}

/// While one node is away, each of the others restarts.
#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_restarts_while_a_minority_is_away() {
    let cluster = MemoryCluster::new(3);
    sleep(10 * TTL).await;
    let (redlock, other) = (client(&cluster).await, client(&cluster).await);
    cluster.node(2).stop();
    let guard = redlock.lock("r", TTL).await.unwrap();
    for node in [0, 1] {
        sleep(2 * TTL).await;
        cluster.node(node).restart();
        assert!(other.try_lock("r", TTL).await.is_err(), "S1: no quorum may vote");
    }
    sleep(4 * TTL).await;
    assert!(guard.is_held());
    assert_eq!(guard.is_valid().await, Ok(true));
}

/// A key that is deleted on a running node is another matter: then somebody else may get the vote at once.
#[tokio::test(start_paused = true)]
async fn s1_a_vote_that_a_running_node_lost_counts_no_more() {
    let cluster = MemoryCluster::new(3);
    sleep(10 * TTL).await;
    let redlock = client(&cluster).await;
    cluster.node(2).stop();
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.node(0).delete("r");
    assert_eq!(guard.is_valid().await, Ok(false));
}

/// Two ask at once, the counters differ, and a node hangs after it has voted.
async fn split_beside_a_node_that_hangs(differ: bool, hangs: bool) -> Duration {
    let cluster = MemoryCluster::new(3);
    let clients = join_all((0..3).map(|_| client(&cluster))).await;
    drop(clients[0].lock("r", TTL).await.unwrap());
    settle().await;
    if differ {
        let_node_1_run_ahead(&cluster, &clients[0]).await;
    }
    let (served, mut first) = tokio::sync::mpsc::unbounded_channel();
    let ask = |client: &FifoRedlock| {
        let lock = client.lock("r", 3 * TTL).wait_forever();
        let served = served.clone();
        tokio::spawn(async move {
            let _guard = lock.await.unwrap();
            let _ = served.send(());
            std::future::pending::<()>().await;
        })
    };
    let start = Instant::now();
    // Nodes 0 and 1 vote for the first, and node 2 for the second.
    cluster.node(1).set_latency(millis(20));
    cluster.node(2).set_latency(millis(200));
    let one = ask(&clients[0]);
    sleep(millis(1)).await;
    cluster.node(2).set_latency(Duration::ZERO);
    let others = clients[1..].iter().map(|client| (ask(client), ()));
    let others: Vec<_> = others.collect();
    sleep(millis(14)).await;
    if hangs {
        cluster.node(1).pause();
    }
    first.recv().await.unwrap();
    one.abort();
    others.iter().for_each(|(other, ())| other.abort());
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn l4_a_node_that_hangs_after_its_vote_does_not_hold_a_split_vote_up() {
    for (differ, hangs) in [(false, false), (false, true), (true, false), (true, true)] {
        let took = split_beside_a_node_that_hangs(differ, hangs).await;
        assert!(took < millis(1500), "{differ} {hangs}: {took:?}");
    }
}

/// Waiters with a short ttl, and a way that becomes longer than they can stand.
#[tokio::test(start_paused = true)]
async fn l6_waiters_that_are_not_answered_in_time_cost_no_lease() {
    for latency in [300, 400] {
        let cluster = nodes(&[2; 3]);
        let (redlock, other) = (client(&cluster).await, client(&cluster).await);
        let leases = (0..200).map(|n| redlock.lock(format!("r{n}"), millis(3000)).into_future());
        let guards = join_all(leases).await;
        let held = other.lock("s", TTL).await.unwrap();
        let short = redlock.lock("s", millis(400)).wait_forever();
        let short = tokio::spawn(short.into_future());
        sleep(millis(3000)).await;
        lengthen(&cluster, millis(latency));
        sleep(millis(9000)).await;
        let lost = guards.iter().flatten().filter(|guard| !guard.is_held());
        assert_eq!(lost.count(), 0, "answers after {latency} ms");
        short.abort();
        drop(held);
    }
}

/// What it was given for its ttl, before the grace was known, would be in the way of others for as long if it died.
#[tokio::test(start_paused = true)]
async fn f3_a_waiter_that_waits_for_a_grace_has_its_votes_for_a_waiter_ttl() {
    let cluster = nodes(&[2; 3]);
    let graced = patient(&cluster).cold_start_grace(true);
    let redlock = graced.connect().await.unwrap();
    let waits = tokio::spawn(redlock.lock("r", 3 * TTL).wait_forever().into_future());
    for _ in 0..20 {
        sleep(millis(1000)).await;
        for node in cluster.nodes() {
            let left = node.ttl("r").expect("its vote");
            assert!(left <= Duration::from_secs(5), "{left:?}");
        }
    }
    waits.await.unwrap().unwrap().release().await.unwrap();
}

/// A future that was granted at once and passed on keeps its place before whoever asks later, whatever the counters
/// say.
#[tokio::test(start_paused = true)]
async fn c4_a_future_that_was_granted_at_once_and_stood_aside_is_first_again() {
    for differ in [false, true] {
        let cluster = MemoryCluster::new(3);
        let (one, two) = (client(&cluster).await, client(&cluster).await);
        drop(one.lock("r", TTL).await.unwrap());
        settle().await;
        if differ {
            let_node_1_run_ahead(&cluster, &one).await;
        }
        let mut first = Box::pin(one.lock("r", TTL).wait_forever().into_future());
        assert!((&mut first).now_or_never().is_none());
        sleep(millis(12_000)).await;
        // Whoever asks now hears nothing of node 1.
        cluster.node(1).set_latency(millis(80));
        let guard = two.lock("r", TTL).await.unwrap();
        let mut second = two.enqueue("r", TTL).await.unwrap();
        cluster.node(1).set_latency(Duration::ZERO);
        assert!((&mut first).now_or_never().is_none());
        sleep(millis(2000)).await;
        guard.release().await.unwrap();
        tokio::select! {
            biased;
            _ = second.acquire() => panic!("F1: counters differ: {differ}"),
            guard = &mut first => drop(guard.unwrap()),
        }
    }
}

/// A request that was on its way to a node when it restarted died with it, as its connection did.
#[tokio::test(start_paused = true)]
async fn c3_what_was_on_its_way_to_a_node_that_restarts_is_not_carried_out() {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    sleep(10 * TTL).await;
    cluster.node(0).set_latency(millis(400));
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.node(0).restart();
    cluster.node(0).set_latency(Duration::ZERO);
    sleep(millis(10)).await;
    guard.release().await.unwrap();
    redlock.shutdown().await;
    sleep(millis(1000)).await;
    assert_eq!(cluster.node(0).get("r"), None);
}

/// It has no caller meanwhile, so nobody but the client itself can bring it back.
#[tokio::test(start_paused = true)]
async fn f2_a_ticket_that_nobody_awaits_is_back_in_line_after_an_outage() {
    let cluster = MemoryCluster::new(3);
    sleep(10 * TTL).await;
    let (redlock, other) = (client(&cluster).await, client(&cluster).await);
    let held = redlock.lock("r", 3 * TTL).await.unwrap();
    let ticket = other.enqueue("r", TTL).await.unwrap();
    (0..2).for_each(|node| cluster.node(node).pause());
    sleep(TTL).await;
    (0..2).for_each(|node| cluster.node(node).resume());
    sleep(TTL).await;
    assert_eq!(redlock.inspect("r").await.unwrap().waiters().len(), 1);
    drop(held);
    sleep(TTL / 10).await;
    assert!(ticket.is_ready());
}

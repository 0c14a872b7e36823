//! L1: progress does not depend on the settings of the waiter in front.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use redlock_fifo::{FifoRedlock, MemoryCluster, NodeInspection};
use tokio::time::{sleep, timeout};

use crate::rig::{client, millis, nodes, patient, settle};

const TTL: Duration = Duration::from_secs(10);

/// Whether a waiter with default settings is served behind one with this waiter ttl.
async fn is_served_behind(lease: Duration) -> bool {
    let cluster = nodes(&[50; 3]);
    let in_front = patient(&cluster).fifo_ephemeral_ttl(lease).connect().await;
    // Settings that cannot work may be refused as soon as that is known.
    let Ok(in_front) = in_front else { return true };
    let behind = patient(&cluster).connect().await.unwrap();
    let holding = patient(&cluster).connect().await.unwrap();
    let held = holding.lock("r", TTL).await.unwrap();
    let lock = in_front.lock("r", TTL).wait_forever();
    let first = tokio::spawn(async move {
        if let Ok(guard) = lock.await {
            let _ = guard.release().await;
        }
    });
    sleep(millis(200)).await;
    let lock = behind.lock("r", TTL).wait_forever();
    let second = tokio::spawn(lock.into_future());
    sleep(millis(500)).await;
    held.release().await.unwrap();
    let served = timeout(Duration::from_secs(60), second).await;
    first.abort();
    served.is_ok()
}

#[tokio::test(start_paused = true)]
async fn l1_a_waiter_whose_lease_is_too_short_for_its_turn_blocks_nobody() {
    let mut stuck = Vec::new();
    for lease in (60..200).step_by(4).chain([107, 127]) {
        if !is_served_behind(millis(lease)).await {
            stuck.push(lease);
        }
    }
    assert!(stuck.is_empty(), "a waiter ttl of that many milliseconds in front: {stuck:?}");
}

/// A waiter that got the vote of one node gives it back to whoever comes first, however seldom it polls.
#[tokio::test(start_paused = true)]
async fn l1_l6_a_waiter_that_polls_hourly_keeps_no_vote_from_others() {
    for (poll, ttl) in [(3_600_000, 1000), (60_000, 1000), (200, 50)] {
        let cluster = nodes(&[2; 3]);
        let holding = patient(&cluster).connect().await.unwrap();
        let builder = patient(&cluster).fifo_retry_delay(millis(poll));
        let waiting = builder.connect().await.unwrap();
        let held = holding.lock("r", millis(ttl)).await.unwrap();
        let next = tokio::spawn(holding.lock("r", millis(ttl)).wait_forever().into_future());
        sleep(millis(20)).await;
        let last = tokio::spawn(waiting.lock("r", TTL).wait_forever().into_future());
        for n in 0..12 {
            // For longer than the lease has, there.
            cluster.node(0).pause();
            sleep(millis(ttl * 13 / 10 + 37 * n % 20)).await;
            cluster.node(0).resume();
            sleep(millis(5 * ttl)).await;
            assert!(held.is_held());
        }
        cluster.node(1).pause();
        sleep(millis(3 * ttl)).await;
        assert!(held.is_held(), "L6: polls every {poll} ms, ttl {ttl} ms");
        held.release().await.unwrap();
        let served = timeout(Duration::from_secs(5), next).await;
        assert!(served.is_ok(), "L1: polls every {poll} ms, ttl {ttl} ms");
        last.abort();
    }
}

/// How far the nodes are away, the drift factor in hundredths, and the ttls of those who ask too hastily.
type Hasty = (&'static [u64], f64, &'static [u64]);

/// The line has room for fewer than there are of them, and they ask again and again.
#[tokio::test(start_paused = true)]
async fn l1_a_full_line_of_waiters_that_cannot_be_served_lets_others_in() {
    let cases: [Hasty; 4] = [
        (&[11, 7], 0.01, &[100, 43, 31, 49, 97, 65, 55, 29]),
        (&[15, 7], 0.5, &[61, 81, 41, 71, 54, 30, 39, 75]),
        (&[16, 2, 15, 19], 0.01, &[95, 34, 61, 83, 44, 38, 33, 24]),
        (&[12, 14, 8], 0.01, &[62, 72, 27, 82, 27, 35, 89, 68]),
    ];
    for (latencies, drift, ttls) in cases {
        for (room, poll) in [(1, 10), (1, 200), (2, 10)] {
            for (same, pause) in [(false, 40), (true, 40), (true, 250)] {
                let cluster = nodes(latencies);
                let line = || {
                    patient(&cluster).fifo_queue_length(Some(room)).fifo_retry_delay(millis(poll))
                };
                let hasty = line().clock_drift_factor(drift).connect().await;
                let (hasty, own) = (hasty.unwrap(), line().connect().await.unwrap());
                let first = hasty.lock("r", TTL).await.unwrap();
                let waiters = ttls.iter().map(|ttl| {
                    let lock = hasty.lock("r", millis(*ttl)).wait_forever();
                    tokio::spawn(async move { lock.await.map(drop) })
                });
                let waiters: Vec<_> = waiters.collect();
                sleep(millis(pause)).await;
                let last = if same { &hasty } else { &own };
                let last = last.lock("r", TTL).wait_forever().into_future();
                let last = tokio::spawn(last);
                sleep(millis(300)).await;
                drop(first);
                let served = timeout(Duration::from_secs(120), last).await;
                assert!(served.is_ok(), "{latencies:?}, {ttls:?}, {room}, {poll}, {same}, {pause}");
                waiters.iter().for_each(|waiter| waiter.abort());
            }
        }
    }
}

/// Each client is near to another node, and all ask at the same moment: every line is full, each with other requests,
/// and none of them is in line on a quorum.
#[tokio::test(start_paused = true)]
async fn l1_requests_that_each_fill_another_line_do_not_block_a_free_lock() {
    for room in [1, 3] {
        let cluster = MemoryCluster::new(3);
        let served = Arc::new(AtomicU64::new(0));
        for near in 0..3 {
            for (place, node) in cluster.nodes().enumerate() {
                node.set_latency(millis(if place == near { 0 } else { 40 }));
            }
            let redlock = patient(&cluster).fifo_queue_length(room).connect().await.unwrap();
            for _ in 0..=room {
                let (redlock, served) = (redlock.clone(), served.clone());
                tokio::spawn(async move {
                    let guard = redlock.lock("r", TTL).await.unwrap();
                    served.fetch_add(1, Ordering::Relaxed);
                    guard.release().await.unwrap();
                });
            }
            settle().await;
        }
        cluster.nodes().for_each(|node| node.set_latency(millis(2)));
        sleep(Duration::from_secs(60)).await;
        assert_eq!(served.load(Ordering::Relaxed), 3 * (room + 1), "lines of {room}");
    }
}

/// Those outside of a full line keep nothing from those in it.
#[tokio::test(start_paused = true)]
async fn l3_a_crowd_outside_of_a_short_line_delays_no_handoff() {
    const NODES: usize = 5;
    let (served, cluster) = (Arc::new(AtomicU64::new(0)), MemoryCluster::new(NODES));
    for _ in 0..50 {
        let builder = FifoRedlock::builder().memory(&cluster).fifo_queue_length(4);
        let (redlock, served) = (builder.connect().await.unwrap(), served.clone());
        tokio::spawn(async move {
            loop {
                let guard = redlock.lock("r", TTL).wait_forever().await.unwrap();
                served.fetch_add(1, Ordering::Relaxed);
                sleep(millis(10)).await;
                guard.release().await.unwrap();
            }
        });
    }
    // Requests reach the nodes in different orders.
    for step in 0..5_000 {
        for (index, node) in cluster.nodes().enumerate() {
            node.set_latency(millis(20 + (step * (2 * index as u64 + 3)) % 20));
        }
        sleep(millis(1)).await;
    }
    let served = served.load(Ordering::Relaxed);
    assert!(served > 50, "{served} handoffs in 5 s");
}

/// The nodes have room at different times, until all have it. The next in line is there already.
#[tokio::test(start_paused = true)]
async fn l1_who_waits_for_room_gets_in_once_all_nodes_have_it() {
    for latency in [1, 20] {
        let cluster = nodes(&[latency; 3]);
        let builder = || patient(&cluster).fifo_queue_length(2).fifo_retry_delay(millis(40));
        let holding = builder().connect().await.unwrap();
        let held = holding.lock("r", TTL).await.unwrap();
        let first = holding.enqueue("r", TTL).await.unwrap();
        let second = holding.enqueue("r", TTL).await.unwrap();
        let mut outside = Vec::new();
        for _ in 0..20 {
            let redlock = builder().connect().await.unwrap();
            outside.push(tokio::spawn(async move {
                let lock = redlock.lock("r", TTL).wait_forever();
                lock.await.unwrap().release().await.unwrap();
            }));
        }
        // Each node is slow in turn, so that the requests are out of step.
        for step in 0..300 {
            cluster.node(step % 3).set_latency(millis(latency + step as u64 % 37));
            sleep(millis(13)).await;
        }
        cluster.nodes().for_each(|node| node.set_latency(millis(latency)));
        second.leave().await.unwrap();
        first.leave().await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let told = holding.inspect("r").await.unwrap();
        let in_line = |id: &str| {
            let there = |node: &&NodeInspection| node.waiters().iter().any(|it| it.id() == id);
            told.nodes().iter().filter(there).count() >= 2
        };
        let waiting = told.waiters().iter().filter(|waiter| in_line(waiter.id())).count();
        assert_eq!(waiting, 2, "{latency} ms away: {told:?}");
        held.release().await.unwrap();
        for served in outside {
            timeout(Duration::from_secs(60), served).await.expect("served").unwrap();
        }
    }
}

/// Each poll puts a ticket first again, so together they could fill all the time with unused turns.
#[tokio::test(start_paused = true)]
async fn l1_tickets_that_are_never_polled_in_their_turn_go_to_the_back() {
    let (cluster, ttl) = (nodes(&[2; 3]), millis(10_000));
    let (slow, other) = (client(&cluster).await, client(&cluster).await);
    let guard = slow.lock("r", ttl).await.unwrap();
    for place in 0..3 {
        let mut ticket = slow.enqueue("r", ttl).await.unwrap();
        tokio::spawn(async move {
            sleep(millis(4000 * place)).await;
            while futures::FutureExt::now_or_never(ticket.acquire()).is_none() {
                sleep(millis(12_000)).await;
            }
        });
    }
    sleep(millis(10)).await;
    drop(guard);
    drop(other.lock("r", ttl).wait_timeout(3 * 4 * millis(5000)).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn l1_many_waiters_whose_ttl_is_too_short_do_not_take_turns_for_ever() {
    for (latency, waiter_ttl, many) in [(200, 250, 5), (50, 60, 20)] {
        let (cluster, ttl) = (nodes(&[latency; 3]), millis(10_000));
        let hasty = patient(&cluster).fifo_ephemeral_ttl(millis(waiter_ttl));
        let (hasty, other) = (hasty.connect().await.unwrap(), client(&cluster).await);
        let guard = other.lock("r", ttl).await.unwrap();
        for _ in 0..many {
            tokio::spawn(hasty.lock("r", ttl).wait_forever());
            sleep(millis(137)).await;
        }
        sleep(millis(1000)).await;
        let mut ticket = other.lock("r", ttl).wait_timeout(3 * ttl).enqueue().await.unwrap();
        drop(guard);
        drop(ticket.acquire().await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn c4_a_ticket_is_first_again_until_it_has_left_three_turns_unused() {
    let (cluster, ttl) = (nodes(&[2; 3]), millis(10_000));
    let redlock = client(&cluster).await;
    let mut guard = redlock.lock("r", ttl).await.unwrap();
    let mut line = Vec::new();
    for _ in 0..5 {
        line.push(redlock.lock("r", ttl).wait_forever().enqueue().await.unwrap());
    }
    let mut idle = line.remove(0);
    for position in [0, 0, 1] {
        drop(guard);
        guard = line.remove(0).acquire().await.unwrap();
        assert!(timeout(millis(100), idle.acquire()).await.is_err());
        assert_eq!(idle.position(), position);
    }
}

/// Counters run ahead of the clock during a restart grace.
#[tokio::test(start_paused = true)]
async fn c4_a_ticket_goes_to_the_back_during_a_restart_grace_too() {
    let (cluster, ttl) = (nodes(&[2; 3]), millis(10_000));
    sleep(10 * ttl).await;
    cluster.node(0).restart();
    let redlock = client(&cluster).await;
    let mut idle = redlock.enqueue("r", millis(1000)).await.unwrap();
    for _ in 0..2 {
        sleep(millis(1100)).await;
        assert!(futures::FutureExt::now_or_never(idle.acquire()).is_none());
    }
    sleep(millis(100)).await;
    let mut first = redlock.enqueue("r", ttl).await.unwrap();
    let _second = redlock.enqueue("r", ttl).await.unwrap();
    let _guard = first.acquire().await.unwrap();
    assert!(timeout(millis(100), idle.acquire()).await.is_err());
    assert_eq!(idle.position(), 1);
}

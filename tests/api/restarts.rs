//! Nodes that restart empty: their grace (S5), and the leases that survive them (L5).

use std::time::Duration;

use futures::FutureExt;
use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost, LockGuard, testing::MemoryDeployment};
use test_support::Attempt;
use tokio::time::{Instant, advance, sleep, timeout};
use tokio_test::{assert_pending, task};

use crate::rig::{
    EPHEMERAL, GRACE, Outcome, RawKeys, TIMEOUT, TTL, assert_no_residue, client, lengthen, millis,
    nodes, patient, secs, settle, with_defaults,
};

#[tokio::test(start_paused = true)]
async fn s5_a_node_that_restarted_gives_no_vote_that_counts() {
    let cluster = MemoryDeployment::new(3);
    sleep(secs(100)).await;
    let one = client(&cluster).await;
    let two = client(&cluster).await;
    let ttl = secs(20);
    let guard = one.lock("r", ttl).auto_extend(false).await.unwrap();

    // One node restarts and another stops. Only two nodes reply, and one of them has lost its vote.
    cluster.server(0).restart();
    cluster.server(1).stop();
    let refused = two.try_lock("r", ttl).await;
    let is_unknown = matches!(refused.kind(), Err(ErrorKind::NoQuorum { .. }));
    assert!(is_unknown || refused.is_taken(), "{refused:?}");

    let mut next = task::spawn(two.lock("r", ttl).wait_forever());
    while guard.is_held() {
        assert_pending!(next.poll());
        advance(millis(100)).await;
        settle().await;
    }
    assert!(timeout(secs(40), next).await.is_ok());
}

/// The holder is cut off, so it repairs nothing. The restarts look like a new deployment to any
/// other client.
#[tokio::test(start_paused = true)]
async fn s5_a_waiter_that_saw_all_nodes_restart_waits_out_the_grace() {
    for age in [0, 100].map(secs) {
        for count in [1, 3] {
            let cluster = MemoryDeployment::new(count);
            sleep(age).await;
            for node in cluster.servers() {
                assert!(node.set_nx("r", "cut off", GRACE));
            }

            let waiter = tokio::spawn(client(&cluster).await.lock("r", TTL));
            sleep(secs(1)).await;
            for node in cluster.servers() {
                node.restart();
            }
            let restarted = Instant::now();
            let _guard = waiter.await.unwrap().unwrap();
            let took = restarted.elapsed();
            assert!(
                (GRACE..GRACE + secs(3)).contains(&took),
                "{count} nodes, {age:?}: {took:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn s5_nodes_that_started_together_vote_at_once() {
    let mut late = Vec::new();
    // Uptimes are whole seconds, so servers that are closer to five seconds apart may get a grace.
    for apart in [0, 1000, 2900] {
        let cluster = MemoryDeployment::new(3);
        sleep(millis(apart)).await;
        cluster.server(0).restart();
        cluster.server(1).restart();
        let redlock = patient(&cluster).connect().await.unwrap();
        if timeout(millis(2000), redlock.lock("r", millis(10_000)))
            .await
            .is_err()
        {
            late.push(apart);
        }
    }
    assert!(late.is_empty(), "{late:?}");
}

/// The client has sent no request yet, so it knows the older node only from connecting to it.
#[tokio::test(start_paused = true)]
async fn s5_a_client_that_was_idle_knows_the_node_that_is_away_now() {
    for comes_later in [false, true] {
        let cluster = nodes(&[1; 3]);
        if comes_later {
            cluster.server(0).stop();
        }
        let redlock = client(&cluster).await;
        if comes_later {
            sleep(secs(10)).await;
            cluster.server(0).restart();
        }
        sleep(secs(100)).await;

        cluster.server(0).stop();
        cluster.server(1).restart();
        cluster.server(2).restart();
        sleep(millis(100)).await;
        let lock = redlock.lock("r", secs(10));
        let outcome = lock.wait_timeout(secs(5)).await;
        assert!(
            outcome.is_err(),
            "the votes of two nodes in their grace counted"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn s5_a_late_reply_from_an_earlier_incarnation_does_not_end_the_grace() {
    let mut early = Vec::new();
    for late in (900..1300).step_by(50) {
        let cluster = MemoryDeployment::new(3);
        let redlock = FifoRedlock::builder()
            .memory(&cluster)
            .node_timeout(secs(5))
            .fifo_retry_count(None)
            .connect()
            .await
            .unwrap();

        sleep(secs(100)).await;
        let z = redlock
            .lock("z", secs(25))
            .auto_extend(false)
            .await
            .unwrap();
        sleep(millis(100)).await;

        cluster.server(2).set_latency(millis(late));
        let _ = z.verify().now_or_never();
        sleep(millis(late / 2 + 10)).await;
        cluster.server(0).stop();
        cluster.server(2).restart();
        cluster.server(2).set_latency(Duration::ZERO);
        cluster.server(1).set_latency(millis(100));
        let begin = tokio::time::Instant::now();
        let got = timeout(secs(20), redlock.lock("r", secs(10))).await;
        if let Ok(guard) = got {
            early.push((late, begin.elapsed(), guard.is_ok()));
        }
    }

    assert!(
        early.is_empty(),
        "S5: a node that restarted 30 s too late to vote made a quorum: {early:?}"
    );
}

/// Nobody can get the lock during the grace, so that time does not count against a waiter's
/// timeout.
#[tokio::test(start_paused = true)]
async fn l1_all_that_wait_for_the_end_of_a_grace_are_served() {
    for sick in [false, true] {
        let cluster = nodes(&[2; 3]);
        sleep(secs(100)).await;

        // Two waiters fit in the queue, and the others wait for room.
        let builder = FifoRedlock::builder().memory(&cluster).fifo_queue_length(2);
        let redlock = builder.connect().await.unwrap();
        for node in 0..2 {
            cluster.server(node).restart();
            sleep(secs(1)).await;
        }
        if sick {
            cluster.server(2).stop();
        }
        let lock = async || drop(redlock.lock("r", secs(10)).await.unwrap());
        tokio::join!(lock(), lock(), lock(), lock(), lock(), lock());
    }
}

/// The grace is over before the request would have given up.
#[tokio::test(start_paused = true)]
async fn l1_a_grace_does_not_count_as_waiting() {
    let cluster = nodes(&[2; 3]);
    sleep(secs(100)).await;
    let ttl = secs(10);
    let builder = FifoRedlock::builder().memory(&cluster).restart_grace(ttl);
    let redlock = builder.connect().await.unwrap();
    for node in 0..2 {
        cluster.server(node).restart();
    }
    let hold = async || {
        let guard = redlock.lock("r", ttl).await.unwrap();
        sleep(secs(9)).await;
        drop(guard);
    };
    tokio::join!(hold(), hold());
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_a_restart_of_every_node() {
    let cluster = MemoryDeployment::new(5);
    sleep(secs(100)).await;
    let clients = [client(&cluster).await, client(&cluster).await];
    let guard = clients[0].lock("r", TTL).await.unwrap();
    let mut tickets = Vec::new();
    for turn in 0..3 {
        tickets.push(clients[turn % 2].lock("r", TTL).enqueue().await.unwrap());
    }
    settle().await;
    let holder = cluster.server(0).get("r");
    assert!(holder.is_some());

    for node in cluster.servers() {
        node.restart();
        let repaired = async {
            while node.get("r") != holder {
                sleep(millis(50)).await;
            }
        };
        timeout(TTL, repaired).await.unwrap();
        assert!(guard.is_held());
    }

    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    for mut ticket in tickets {
        ticket.acquire().await.unwrap().release().await.unwrap();
    }
    assert_no_residue(&cluster, &clients.iter().collect::<Vec<_>>()).await;
}

/// The lock is uncontended. One node is `far` ms away, and another restarts `after` ms after the
/// grant.
async fn survives_a_restart(far: u64, after: u64) -> bool {
    let cluster = MemoryDeployment::new(3);
    sleep(10 * TTL).await;
    let redlock = client(&cluster).await;
    cluster.server(2).set_latency(millis(far));
    let guard = redlock.lock("r", TTL).await.unwrap();
    sleep(millis(after)).await;
    cluster.server(0).restart();
    sleep(3 * TTL).await;
    guard.is_held()
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_a_restart_just_after_it_was_given() {
    for (far, after) in [
        (0, 1),
        (20, 5),
        (100, 90),
        (100, 110),
        (400, 10),
        (400, 390),
    ] {
        assert!(survives_a_restart(far, after).await, "{far} ms, {after} ms");
    }
}

/// While one node is away, each of the others restarts.
#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_restarts_while_a_minority_is_away() {
    let cluster = MemoryDeployment::new(3);
    sleep(10 * TTL).await;
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    cluster.server(2).stop();
    let guard = redlock.lock("r", TTL).await.unwrap();
    for node in [0, 1] {
        sleep(2 * TTL).await;
        cluster.server(node).restart();
        assert!(other.try_lock("r", TTL).await.is_err(), "S1");
    }
    sleep(4 * TTL).await;
    assert!(guard.is_held());
    assert_eq!(guard.verify().await, Ok(()));
}

/// Without auto-extension, no later renewal would restore the lost vote.
#[tokio::test(start_paused = true)]
async fn l5_a_lease_that_was_extended_by_hand_survives_a_restart_of_any_node() {
    for place in 0..3 {
        let cluster = nodes(&[0, 1, 2]);
        sleep(secs(100)).await;
        let redlock = client(&cluster).await;
        let lock = redlock.lock("r", TTL).auto_extend(false);
        let guard = lock.await.unwrap();
        guard.extend(2 * TTL).await.unwrap();
        sleep(TTL + millis(500)).await;
        cluster.server(place).restart();
        assert_eq!(guard.verify().await, Ok(()), "node {place}");
        assert!(guard.is_held());
        assert_eq!(guard.lost().await, LeaseLost::Expired);
    }
}

/// A node replies and then restarts, while the verdict still waits for another node.
#[tokio::test(start_paused = true)]
async fn l5_a_restart_between_a_reply_and_the_verdict_is_noticed() {
    for auto_extend in [true, false] {
        let cluster = nodes(&[2, 100, 100]);
        let redlock = client(&cluster).await;
        sleep(millis(100_000)).await;
        let lock = redlock.lock("r", millis(10_000)).auto_extend(auto_extend);
        let lock = tokio::spawn(lock);
        sleep(millis(50)).await;
        assert!(cluster.server(0).get("r").is_some());

        cluster.server(0).restart();
        let guard = lock.await.unwrap().unwrap();
        sleep(millis(300)).await;
        assert!(
            cluster.server(0).get("r").is_some(),
            "auto_extend {auto_extend}"
        );
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn l5_a_late_reply_from_an_earlier_incarnation_does_not_hide_a_lost_vote() {
    let mut missing = Vec::new();
    for auto in [true, false] {
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        sleep(secs(100)).await;
        let guard = redlock.lock("r", secs(25)).auto_extend(auto).await.unwrap();
        sleep(millis(100)).await;

        cluster.server(2).set_latency(millis(400));
        let _ = guard.verify().now_or_never();
        sleep(millis(210)).await;
        cluster.server(2).restart();
        cluster.server(2).set_latency(Duration::ZERO);
        sleep(secs(9)).await;
        if cluster.server(2).get("r").is_none() {
            missing.push(auto);
        }

        // The next node restarts, more than a third of the ttl later.
        cluster.server(1).restart();
        sleep(secs(1)).await;
    }

    assert!(
        missing.is_empty(),
        "L5: not asked for the vote that it forgot, auto_extend {missing:?}"
    );
}

/// A lease on two of three nodes, while node 0 is down.
async fn on_two_nodes(cluster: &MemoryDeployment, ttl: Duration) -> LockGuard {
    let holder = client(cluster).await;
    sleep(10 * TTL).await;
    cluster.server(0).stop();
    let guard = holder.lock("r", ttl).await.unwrap();
    sleep(millis(1000)).await;
    guard
}

/// Restarts node 0 just before another client's first request reaches it. Returns how long the
/// lease takes to reappear there, or `None` after `most`.
async fn comes_back(cluster: &MemoryDeployment, most: Duration) -> Option<Duration> {
    sleep(millis(9)).await;
    cluster.server(0).restart();
    let restarted = Instant::now();
    while restarted.elapsed() < most {
        sleep(millis(10)).await;
        let votes = [0, 1].map(|node| cluster.server(node).get("r"));
        if votes[0].is_some() && votes[0] == votes[1] {
            return Some(restarted.elapsed());
        }
    }
    None
}

#[tokio::test(start_paused = true)]
async fn l5_a_repair_outwaits_a_failed_first_round_that_is_not_polled() {
    let cluster = nodes(&[20; 3]);
    let guard = on_two_nodes(&cluster, TTL).await;
    let hurried = patient(&cluster).node_timeout(millis(30));
    let hurried = hurried.connect().await.unwrap();

    for node in [1, 2] {
        cluster.server(node).set_latency(millis(80));
    }
    let mut lock = hurried.lock("r", TTL);
    assert!((&mut lock).now_or_never().is_none());

    // If that round gets the vote before the holder, it keeps the vote until it stands aside (R2).
    assert!(
        comes_back(&cluster, EPHEMERAL + millis(500))
            .await
            .is_some()
    );
    drop(guard);
}

/// A restart closes the node's connections, so a request in flight is lost.
#[tokio::test(start_paused = true)]
async fn c3_a_request_in_flight_to_a_node_that_restarts_is_not_executed() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    sleep(10 * TTL).await;
    cluster.server(0).set_latency(millis(400));
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.server(0).restart();
    cluster.server(0).set_latency(Duration::ZERO);
    sleep(millis(10)).await;
    guard.release().await.unwrap();
    redlock.shutdown(TIMEOUT).await.unwrap();
    sleep(millis(1000)).await;
    assert_eq!(cluster.server(0).get("r"), None);
}

#[tokio::test(start_paused = true)]
async fn c1_nothing_is_left_on_a_node_that_comes_up_during_a_request() {
    let cluster = MemoryDeployment::new(3);
    let redlock = with_defaults(&cluster).await;
    sleep(secs(1)).await;
    lengthen(&cluster, millis(20));
    cluster.server(2).stop();
    let mut lock = redlock.lock("r", 10 * TTL);
    assert!((&mut lock).now_or_never().is_none());

    sleep(millis(5)).await;
    cluster.server(2).restart();
    drop(lock);
    redlock.shutdown(TIMEOUT).await.unwrap();
    sleep(secs(2)).await;
    for node in cluster.servers() {
        assert_eq!(node.keys_in_use(), Vec::<String>::new(), "{node:?}: C1, C3");
    }
}

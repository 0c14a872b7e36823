//! How long `lock` waits, for what, and what its error says then.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlock_fifo::LeaseLost;
use redlock_fifo::{ErrorKind, FifoRedlock, testing::MemoryDeployment};
use test_support::Attempt;
use tokio::time::{Instant, advance, sleep};

use crate::rig::{
    GRACE, Outcome, RawKeys, TIMEOUT, TTL, assert_no_residue, client, held, lengthen, millis,
    nodes, secs, settle, values, with_defaults,
};

#[tokio::test(start_paused = true)]
async fn l1_a_wait_timeout_of_zero_is_one_attempt() {
    for latency in [0, 2, 100] {
        let redlock = with_defaults(&nodes(&[latency; 3])).await;
        let lock = || redlock.lock("r", TTL).wait_timeout(Duration::ZERO);
        let _guard = lock().await.expect("it is free");
        let start = Instant::now();

        let refused = lock().await;
        assert!(
            matches!(refused.kind(), Err(ErrorKind::TimedOut { .. })),
            "{refused:?}"
        );
        assert!(
            start.elapsed() <= millis(3 * latency + 5),
            "{:?}",
            start.elapsed()
        );

        let all = redlock
            .lock_all(["a", "b"], TTL)
            .wait_timeout(Duration::ZERO);
        drop(all.await.expect("they are free"));
        let permit = redlock
            .semaphore("s", 1)
            .acquire(TTL)
            .wait_timeout(Duration::ZERO);
        drop(permit.await.expect("it is free"));
    }
}

#[tokio::test(start_paused = true)]
async fn l1_every_kind_of_request_returns_by_its_limit_and_says_how_long_it_waited() {
    let limit = millis(150);
    let cluster = MemoryDeployment::new(3);
    let holder = client(&cluster).await;
    let redlock = client(&cluster).await;
    let _permits = holder
        .semaphore("s", 1000)
        .acquire_many(1000, TTL)
        .await
        .unwrap();
    let _held = holder.lock("r", TTL).await.unwrap();
    lengthen(&cluster, millis(100));

    for kind in ["permit", "lock", "shared", "all"] {
        let start = Instant::now();
        let outcome = match kind {
            "permit" => {
                redlock
                    .semaphore("s", 1000)
                    .acquire(TTL)
                    .wait_timeout(limit)
                    .await
            }
            "lock" => redlock.lock("r", TTL).wait_timeout(limit).await,
            "shared" => redlock.lock("r", TTL).shared().wait_timeout(limit).await,
            _ => {
                redlock
                    .lock_all(["q", "r", "t"], TTL)
                    .wait_timeout(limit)
                    .await
            }
        };
        let took = start.elapsed();

        let Err(ErrorKind::TimedOut { waited, .. }) = outcome.kind() else {
            panic!("{kind}: {outcome:?}");
        };
        assert!(
            took <= limit + millis(2),
            "{kind}: {took:?}, and it says {waited:?}"
        );
        assert!(
            waited.abs_diff(took) <= millis(2),
            "{kind}: {took:?}, but it says {waited:?}"
        );
    }
}

/// The first calls get no reply, as after a freeze during which a middlebox dropped the
/// connections.
#[tokio::test(start_paused = true)]
async fn l1_a_lock_outwaits_nodes_that_are_silent_or_down_at_first() {
    for down in [false, true] {
        let cluster = nodes(&[2; 3]);
        let builder = FifoRedlock::builder()
            .memory(&cluster)
            .restart_grace(secs(2));
        let redlock = builder.connect().await.unwrap();

        for node in cluster.servers() {
            if down {
                node.stop()
            } else {
                node.pause()
            };
        }

        advance(secs(3)).await;
        let lock = tokio::spawn(redlock.lock("r", TTL).wait_timeout(TTL));
        sleep(secs(2)).await;

        for node in cluster.servers() {
            if down {
                node.restart()
            } else {
                node.resume()
            };
        }

        drop(lock.await.unwrap().expect("the nodes are back in time"));
    }
}

#[tokio::test(start_paused = true)]
async fn l2_a_dead_holder_costs_what_is_left_of_its_lease() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    for node in cluster.servers() {
        assert!(node.set_nx("r", "a client that died", TTL));
    }
    let asked = Instant::now();
    let guard = redlock.lock("r", TTL).wait_forever().await.unwrap();
    assert!(asked.elapsed() >= TTL && asked.elapsed() <= TTL + millis(200));
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn l3_split_votes_resolve_without_a_ttl() {
    let cluster = MemoryDeployment::new(5);
    for (place, node) in cluster.servers().enumerate() {
        node.set_latency(millis(2 + 3 * place as u64));
    }
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(client(&cluster).await);
    }
    let started = Instant::now();
    let cycles = clients.iter().map(|client| async {
        let guard = client.lock("r", TTL).wait_forever().await.unwrap();
        guard.release().await.unwrap();
    });
    join_all(cycles).await;
    assert!(started.elapsed() < secs(2), "{:?}", started.elapsed());
    assert_no_residue(&cluster, &clients.iter().collect::<Vec<_>>()).await;
}

#[tokio::test(start_paused = true)]
async fn hung_nodes_cost_no_more_than_the_timeout() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    for node in cluster.servers() {
        node.pause();
    }
    let patience = millis(100);
    let start = Instant::now();
    let outcome = client.lock("r", TTL).wait_timeout(patience).await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{outcome:?}"
    );
    assert_eq!(start.elapsed(), patience);

    let outcome = client.lock("other", TTL).wait_timeout(TTL).await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_request_in_flight_at_the_timeout_is_not_a_node_failure() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let _held = client.lock("r", TTL).await.unwrap();
    for node in cluster.servers() {
        node.set_latency(millis(150));
    }

    for millis in (200..1000).step_by(50) {
        let patience = Duration::from_millis(millis);
        let outcome = client.lock("r", TTL).wait_timeout(patience).await;
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::TimedOut { .. })),
            "{patience:?}: {outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_not_waited_for_is_no_failure() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    cluster.server(0).stop();
    cluster.server(1).stop();
    cluster.server(2).set_latency(millis(50));
    let Err(ErrorKind::NoQuorum { failures, .. }) = client.try_lock("r", TTL).await.kind() else {
        panic!("a quorum is down");
    };
    let failed: Vec<_> = failures.iter().map(|failure| failure.node()).collect();
    assert_eq!(
        failed,
        ["redis://memory-0:6379/0", "redis://memory-1:6379/0"]
    );
}

/// The Python-style settings count polls, which may add up to less than a round trip.
#[tokio::test(start_paused = true)]
async fn a_timeout_below_the_round_trip_aborts_no_round() {
    for (pause, latency) in [(1, 2), (2, 30), (60, 70), (90, 70), (150, 70)] {
        let cluster = nodes(&[latency; 3]);
        // The counters differ, so writing the token takes another round before the guard exists.
        cluster.server(1).set_clock_forward(millis(500));
        let builder = FifoRedlock::builder().memory(&cluster);
        let builder = builder.retry_delay(millis(pause));
        let builder = builder.fifo_retry_count(1).fifo_retry_delay(millis(0));
        let client = builder.connect().await.expect("memory nodes");

        // These are more requests than the client sends at once.
        let locks = (0..100).map(|n| client.lock(format!("l{n}"), TTL).into_future());
        let guards = join_all(locks).await;
        let refused = guards.iter().find_map(|guard| guard.as_ref().err());
        assert_eq!(refused, None, "{pause} ms, {latency} ms away");

        let tried = client.try_lock("l0", TTL).await.decided();
        assert!(matches!(tried, Ok(None)), "{tried:?}");
        let ticket = client.lock("l0", TTL).enqueue().await.expect("recorded");
        drop(ticket);
    }
}

/// The client's estimate of the nodes' clocks is wrong, so the first call misses its deadline and
/// is sent again.
#[tokio::test(start_paused = true)]
async fn a_timeout_below_the_round_trip_aborts_no_resent_call() {
    let cluster = nodes(&[300; 3]);
    let builder = FifoRedlock::builder().memory(&cluster);
    let builder = builder.fifo_retry_count(1).retry_delay(millis(10));
    let client = builder.fifo_retry_delay(millis(10)).connect().await;
    let client = client.expect("memory nodes");
    sleep(10 * TTL).await;
    for node in cluster.servers() {
        node.set_clock_forward(secs(2));
    }
    let guard = client.lock("r", TTL).await.expect("free");
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn l1_a_timeout_with_overdue_replies_reports_that_no_node_replied() {
    for patience in [501, 700, 2000] {
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        for node in cluster.servers() {
            node.pause();
        }

        for _ in 0..3 {
            let lock = redlock.lock("r", TTL).wait_timeout(millis(patience));
            match lock.await.kind() {
                Err(ErrorKind::NoQuorum { agreed, .. }) => {
                    assert_eq!(agreed, 0, "{patience} ms")
                }
                other => panic!("after {patience} ms: {other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_quorum_says_how_many_nodes_replied() {
    let cluster = MemoryDeployment::new(3);
    sleep(millis(60_000)).await;
    let one = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;
    let guard = other.lock("r", millis(10_000)).await.unwrap();
    sleep(millis(1000)).await;

    cluster.server(0).restart();
    sleep(millis(8000)).await; // The holder is on node 0 again.
    cluster.server(2).set_latency(millis(2000));
    tokio::spawn(async move {
        sleep(millis(50)).await;
        drop(guard);
    });
    match one
        .lock("r", millis(10_000))
        .wait_timeout(millis(600))
        .await
        .kind()
    {
        Err(ErrorKind::NoQuorum { agreed, needed, .. }) => {
            assert!(agreed < needed, "{agreed}")
        }
        other => panic!("{other:?}"),
    }
}

/// The round trip is so long, relative to the ttl, that no reply about the lease arrives in time.
#[tokio::test(start_paused = true)]
async fn l1_every_call_ends_even_if_its_grant_cannot_be_completed() {
    for latencies in [[25, 60, 15], [25, 40, 45], [20, 30, 50], [30, 30, 30]] {
        for ttl in [100, 120, 135].map(millis) {
            let cluster = nodes(&latencies);
            let builder = FifoRedlock::builder().memory(&cluster);
            let builder = builder.clock_drift_factor(0.5).retry_count(5);
            let client = builder.retry_delay(millis(0)).connect().await;
            let client = client.expect("memory nodes");
            let most = secs(60);
            let calls = async {
                let _ = client.try_lock("r", ttl).await;
                let _ = client.lock("r", ttl).enqueue().await;
                let _ = client.lock("r", ttl).await;
            };

            let ended = tokio::time::timeout(most, calls).await;
            assert!(ended.is_ok(), "{latencies:?} ms away, {ttl:?}");
        }
    }
}

/// Sends more requests than may be in flight, with a timeout of two polls.
#[tokio::test(start_paused = true)]
async fn l1_none_of_a_burst_on_free_locks_is_refused() {
    let builder = FifoRedlock::builder()
        .memory(&nodes(&[400; 3]))
        .fifo_retry_count(2);
    let redlock = builder.connect().await.unwrap();
    let tries = (0..800).map(|n| redlock.try_lock(format!("t{n}"), GRACE));
    let (locks, tries) = tokio::join!(held(&redlock, 800, 30_000), try_join_all(tries));
    assert_eq!(tries.unwrap().len(), locks.len());
}

#[tokio::test(start_paused = true)]
async fn releasing_a_lost_lock_says_so_and_leaves_the_next_holder_alone() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;
    let brief = |name| {
        client
            .lock(name, Duration::from_millis(500))
            .auto_extend(false)
    };

    let released = brief("shorts").await.unwrap();
    let dropped = brief("trousers").await.unwrap();
    let shorts = other.lock("shorts", TTL).await.unwrap();
    let trousers = other.lock("trousers", TTL).await.unwrap();

    // A node that has not voted yet gets another request in the background.
    settle().await;
    let held = [values(&cluster, "shorts"), values(&cluster, "trousers")];

    let lost = Err(ErrorKind::Lost(LeaseLost::Expired));
    assert_eq!(released.release().await.kind(), lost);
    drop(dropped);
    client.shutdown(TIMEOUT).await.unwrap();

    assert_eq!(
        [values(&cluster, "shorts"), values(&cluster, "trousers")],
        held
    );

    shorts.verify().await.unwrap();
    trousers.verify().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn another_clients_value_survives_our_release() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("shorts", TTL).auto_extend(false).await.unwrap();
    settle().await;
    cluster.server(1).delete("shorts");
    assert!(cluster.server(1).set_nx("shorts", "abcde", TTL));
    guard.release().await.unwrap();
    client.shutdown(TIMEOUT).await.unwrap();
    let theirs = Some("abcde".to_owned());
    assert_eq!(values(&cluster, "shorts"), [None, theirs, None]);
    cluster.server(1).delete("shorts");
}

#[tokio::test(start_paused = true)]
async fn unrelated_names_do_not_block_each_other() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let names = [
        "a",
        "a__5",
        "a__1",
        "{a}:x",
        "{a}:redlock-fifo",
        "a:queue",
        "b",
    ];

    let mut guards = Vec::new();
    for name in names {
        let guard = client.try_lock(name, TTL).await.decided().unwrap();
        guards.push(guard.unwrap_or_else(|| panic!("{name} is blocked")));
    }
    for name in names {
        assert!(client.try_lock(name, TTL).await.is_taken());
    }

    for suffix in ["queue", "waiters", "seq"] {
        let derived = format!("{{a}}:redlock-fifo:{suffix}");
        let refused = client.try_lock(derived, TTL).await;
        assert!(
            matches!(refused.kind(), Err(ErrorKind::InvalidArgument(_))),
            "{refused:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_bare_majority_of_many_nodes_locks_and_one_node_less_does_not() {
    let cluster = MemoryDeployment::new(100);
    let client = with_defaults(&cluster).await;
    for node in cluster.servers().take(49) {
        node.stop();
    }
    client
        .lock("r", TTL)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    cluster.server(49).stop();
    let refused = client.try_lock("r", TTL).await;
    assert!(
        matches!(refused.kind(), Err(ErrorKind::NoQuorum { needed: 51, .. })),
        "{refused:?}"
    );

    settle().await;
    assert!(cluster.servers().all(|node| node.keys_in_use().is_empty()));
}

//! Nodes that hang, stop, are slow or lose a key.

use std::time::Duration;

use futures::future::join_all;
use redlock_fifo::{ErrorKind, FifoRedlock, testing::MemoryDeployment};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::rig::{
    GRACE, Outcome, RawKeys, TTL, assert_no_residue, client, held, let_node_1_run_ahead, millis,
    nodes, secs, settle, with_defaults,
};

#[tokio::test(start_paused = true)]
async fn l4_a_hung_or_dead_minority_costs_nothing() {
    let cluster = MemoryDeployment::new(5);
    let redlock = client(&cluster).await;
    cluster.server(0).pause();
    cluster.server(3).stop();
    let started = Instant::now();
    for _ in 0..10 {
        let guard = redlock.lock("r", TTL).await.unwrap();
        guard.release().await.unwrap();
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn s4_a_request_to_a_hung_node_has_no_effect_when_the_node_wakes() {
    let cluster = MemoryDeployment::new(3);
    let one = client(&cluster).await;
    let two = client(&cluster).await;

    cluster.server(0).pause();
    let guard = one.lock("r", TTL).await.unwrap();
    guard.release().await.unwrap();
    sleep(secs(2)).await;
    cluster.server(0).resume();
    assert_eq!(cluster.server(0).get("r"), None);

    let guard = two.lock("r", TTL).await.unwrap();
    assert!(cluster.servers().all(|node| node.get("r").is_some()));
    drop(guard);
    assert_no_residue(&cluster, &[&one, &two]).await;
}

/// The holder restores a node's lost vote two round trips after it notices the loss.
#[tokio::test(start_paused = true)]
async fn l5_votes_that_a_minority_lost_are_restored_at_once() {
    for lags in [[0, 0, 0], [0, 20, 40], [40, 0, 20], [20, 40, 0]] {
        let cluster = MemoryDeployment::new(3);
        let redlock = client(&cluster).await;
        let guard = redlock.lock("r", TTL).await.unwrap();
        settle().await;
        for (node, lag) in cluster.servers().zip(lags) {
            node.set_latency(millis(lag));
        }
        cluster.server(0).delete("r");
        sleep(TTL / 3 + millis(3 * 40)).await;
        assert!(cluster.server(0).get("r").is_some(), "{lags:?}");
        guard.release().await.unwrap();
        assert_no_residue(&cluster, &[&redlock]).await;
    }
}

/// No script runs when a vote expires, so no push notifies the holder.
#[tokio::test(start_paused = true)]
async fn l5_a_holder_takes_a_dead_requests_vote_as_soon_as_it_expires() {
    for left in [30, 250, 1010] {
        let cluster = MemoryDeployment::new(3);
        let redlock = client(&cluster).await;
        cluster.server(0).set_nx("r", "dead", millis(left));
        let _guard = redlock.lock("r", TTL).await.unwrap();
        sleep(millis(left + 12)).await;
        assert_eq!(
            cluster.server(0).get("r"),
            cluster.server(1).get("r"),
            "{left} ms"
        );
    }
}

/// Two clients request the lock at once, the counters differ, and a node hangs after it has voted.
async fn split_beside_a_node_that_hangs(differ: bool, hangs: bool) -> Duration {
    let cluster = MemoryDeployment::new(3);
    let clients = join_all((0..3).map(|_| client(&cluster))).await;
    drop(clients[0].lock("r", TTL).await.unwrap());
    settle().await;
    if differ {
        let_node_1_run_ahead(&cluster).await;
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
    cluster.server(1).set_latency(millis(20));
    cluster.server(2).set_latency(millis(200));
    let one = ask(&clients[0]);
    sleep(millis(1)).await;

    cluster.server(2).set_latency(Duration::ZERO);
    let others = clients[1..].iter().map(|client| (ask(client), ()));
    let others: Vec<_> = others.collect();
    sleep(millis(14)).await;

    if hangs {
        cluster.server(1).pause();
    }
    first.recv().await.unwrap();
    one.abort();
    for (other, ()) in &others {
        other.abort();
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn l4_a_node_that_hangs_after_its_vote_does_not_hold_a_split_vote_up() {
    for (differ, hangs) in [(false, false), (false, true), (true, false), (true, true)] {
        let took = split_beside_a_node_that_hangs(differ, hangs).await;
        assert!(took < millis(1500), "{differ} {hangs}: {took:?}");
    }
}

/// How many waves a client needs to send `count` requests to a silent node, given its limit on
/// requests in flight (L1, L4, C3).
fn waves(count: usize) -> u32 {
    u32::try_from(count.div_ceil(256).max(1)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn l1_requests_without_a_quorum_of_replies_fail_a_wave_at_a_time() {
    for (count, hung) in [(1, 2), (100, 3), (600, 2)] {
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        for node in cluster.servers().take(hung) {
            node.pause();
        }
        let start = Instant::now();

        let lock = |index| redlock.lock(format!("r{index}"), TTL).try_acquire();
        for outcome in join_all((0..count).map(lock)).await {
            assert!(
                matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
                "{outcome:?}"
            );
        }

        let took = start.elapsed();
        assert!(
            took < millis(500) * waves(count) + millis(100),
            "{count} requests: {took:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_burst_retries_a_node_that_was_silent_when_the_burst_began() {
    // Nodes 0 and 1 hang in turn, each from one of these times to the next.
    for times in [
        &[0, 600, 1200][..],
        &[0, 550, 900],
        &[0, 600, 1200, 1900, 3000],
    ] {
        let cluster = nodes(&[200, 200, 2]);
        let redlock = with_defaults(&cluster).await;
        let start = Instant::now();
        let faults = async {
            for (step, time) in times.iter().enumerate() {
                sleep_until(start + millis(*time)).await;
                let node = cluster.server(step / 2 % 2);
                if step % 2 == 0 {
                    node.pause()
                } else {
                    node.resume()
                }
            }
        };
        tokio::join!(faults, held(&redlock, 600, 30_000));
    }
}

#[tokio::test(start_paused = true)]
async fn c3_a_release_is_retried_for_the_longest_ttl_that_the_lease_had() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    // Renewals now use a ttl of one second, but the keys on the nodes keep their longer expiry.
    guard.extend(secs(1)).await.unwrap();
    settle().await;
    cluster.server(2).pause();
    drop(guard);
    sleep(secs(7)).await;
    cluster.server(2).resume();
    assert_no_residue(&cluster, &[&redlock]).await;
}

/// The three votes arrive one after another, each with a different counter. The token cannot be
/// written to the first node.
#[tokio::test(start_paused = true)]
async fn l4_a_node_that_votes_and_stops_does_not_hold_the_token_up() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    cluster.server(1).set_nx("r", "dead", millis(300));
    cluster.server(2).set_nx("r", "dead", millis(600));
    let lock = tokio::spawn(redlock.lock("r", GRACE));
    sleep(millis(100)).await;

    cluster.server(0).stop();
    drop(
        timeout(millis(600), lock)
            .await
            .expect("two nodes are free")
            .unwrap()
            .unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn a_release_to_a_hung_node_is_repeated_about_once_a_second() {
    let cluster = MemoryDeployment::new(3);
    let guard = client(&cluster).await.lock("r", GRACE).await.unwrap();
    settle().await;
    cluster.server(0).pause();
    let before = cluster.server(0).call_count();
    guard.release().await.unwrap();
    sleep(secs(20)).await;
    cluster.server(0).resume();
    let calls = cluster.server(0).call_count() - before;
    assert!(calls <= 25, "{calls} in 20 s");
    sleep(secs(2)).await;
    assert_eq!(cluster.server(0).get("r"), None);
}

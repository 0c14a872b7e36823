//! S2: tokens rise across restarts, for any clock skew that the guarantee allows.

use redlock_fifo::{FifoRedlock, testing::MemoryDeployment};
use tokio::time::{sleep, timeout};

use crate::rig::{RawKeys, TTL, assert_no_residue, client, millis, secs, settle};

#[tokio::test(start_paused = true)]
async fn s2_tokens_rise_across_wiped_nodes_and_idle_times() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;

    let mut last = 0;
    for round in 0..12 {
        sleep(millis([1, 1000, 100_000][round % 3])).await;
        match round % 4 {
            1 => cluster.server(round % 3).restart(),
            2 => cluster.server(round % 3).flush(),
            3 => {
                for node in cluster.servers() {
                    node.flush();
                }
            }
            _ => {}
        }
        let guard = redlock.lock("r", TTL).await.unwrap();
        assert!(guard.fencing_token() > last, "round {round}");

        last = guard.fencing_token();
        guard.release().await.unwrap();
    }
    assert_no_residue(&cluster, &[&redlock]).await;
}

#[tokio::test(start_paused = true)]
async fn s2_unequal_counters_are_written_to_a_quorum_first() {
    let cluster = MemoryDeployment::new(3);
    let one = client(&cluster).await;
    let two = client(&cluster).await;

    cluster.server(2).stop();
    drop(one.lock("r", TTL).await.unwrap());
    settle().await;
    let ahead = one.lock("r", TTL).await.unwrap();
    let token = ahead.fencing_token();
    ahead.release().await.unwrap();

    // Now node 2 is the only one that lags, and node 0 is gone.
    cluster.server(2).restart();
    sleep(secs(31)).await;
    cluster.server(0).stop();
    assert!(two.lock("r", TTL).await.unwrap().fencing_token() > token);
}

/// One node's clock is `ahead`. A node restarts, hangs and misses a lease. Then another node
/// forgets that lease.
async fn tokens(ahead: i64, pauses: [u64; 2]) -> (u64, u64) {
    let cluster = MemoryDeployment::new(3);
    shift_clock(&cluster, ahead);

    // Age the nodes, so that they do not look like a new deployment.
    sleep(secs(100)).await;
    let redlock = client(&cluster).await;
    cluster.server(1).restart();
    sleep(millis(pauses[0])).await;

    cluster.server(1).pause();
    let guard = redlock.lock("r", TTL).await.unwrap();
    let first = guard.fencing_token();
    guard.release().await.unwrap();
    sleep(millis(pauses[1])).await;
    cluster.server(1).resume();
    cluster.server(0).restart();
    cluster.server(2).stop();
    (first, token_after_stop(&redlock).await)
}

/// Locks once the client has noticed that a node has stopped. Until then, its hints follow that node's
/// clock, and tokens would rise even without a grace.
async fn token_after_stop(redlock: &FifoRedlock) -> u64 {
    settle().await;
    let guard = redlock.lock("r", TTL).wait_forever().await.unwrap();
    guard.fencing_token()
}

#[tokio::test(start_paused = true)]
async fn s2_tokens_rise_over_two_restarts_within_a_grace() {
    let mut lower = Vec::new();
    for ahead in test_support::size(vec![13, -13], vec![0, 2, 5, 9, -9, 13, -13]) {
        for pauses in [[100, 700], [1000, 1000], [3000, 2000], [10_000, 2000]] {
            let (first, second) = tokens(ahead, pauses).await;
            if second <= first {
                lower.push((ahead, pauses, first - second));
            }
        }
    }
    assert!(lower.is_empty(), "{lower:?}");
}

#[tokio::test(start_paused = true)]
async fn s2_tokens_rise_over_a_restart_in_a_new_deployment() {
    for ahead in [0, 5, 9, 13, -9] {
        let cluster = MemoryDeployment::new(3);
        shift_clock(&cluster, ahead);
        let redlock = client(&cluster).await;

        // Wait out the window in which nodes count as having started together.
        sleep(secs(7)).await;
        cluster.server(1).pause();
        let guard = redlock.lock("r", TTL).await.unwrap();
        let first = guard.fencing_token();
        guard.release().await.unwrap();
        sleep(secs(1)).await;

        cluster.server(1).resume();
        cluster.server(0).restart();
        cluster.server(2).stop();
        let second = token_after_stop(&redlock).await;
        assert!(second > first, "{second} after {first}, {ahead} s ahead");
    }
}

#[tokio::test(start_paused = true)]
async fn s2_tokens_rise_where_a_minority_of_five_forgets() {
    let cluster = MemoryDeployment::new(5);
    for ahead in [2, 3] {
        cluster.server(ahead).set_clock_forward(secs(9));
    }
    sleep(secs(100)).await;

    let redlock = client(&cluster).await;
    cluster.server(4).restart();
    sleep(secs(1)).await;
    for hung in [1, 4] {
        cluster.server(hung).pause();
    }
    let guard = redlock.lock("r", TTL).await.unwrap();
    let first = guard.fencing_token();
    guard.release().await.unwrap();
    sleep(secs(1)).await;

    for hung in [1, 4] {
        cluster.server(hung).resume();
    }
    cluster.server(0).restart();
    for gone in [2, 3] {
        cluster.server(gone).stop();
    }
    assert!(token_after_stop(&redlock).await > first);
}

/// One node's clock is beyond the range of a counter, and no two reachable clocks agree.
#[tokio::test(start_paused = true)]
async fn l1_a_clock_that_is_centuries_ahead_sets_no_counter() {
    let cluster = MemoryDeployment::new(3);
    cluster
        .server(2)
        .set_clock_forward(secs(150 * 365 * 86_400));
    sleep(secs(100)).await;

    cluster.server(1).stop();
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    guard.release().await.unwrap();
    cluster.server(1).restart();
    sleep(secs(4000)).await;
    let lock = redlock.lock("r", TTL).wait_forever();
    let lock = timeout(secs(100), lock).await;
    assert!(matches!(lock, Ok(Ok(_))), "{lock:?}");
}

#[tokio::test(start_paused = true)]
async fn s2_tokens_do_not_follow_one_clock_that_is_far_ahead() {
    let cluster = crate::rig::nodes(&[1, 4, 8]);
    let redlock = client(&cluster).await;
    let token = async || redlock.lock("r", TTL).await.unwrap().fencing_token();
    let first = token().await;

    cluster.server(0).set_clock_forward(secs(3600));
    let second = token().await;
    assert!(second - first < 1_000_000, "{first}, then {second}");
    assert!(
        redlock.health().to_string().contains("clock is far ahead"),
        "{}",
        redlock.health()
    );

    // Without a majority of other clocks, nobody can tell which one is wrong.
    cluster.server(2).stop();
    assert!(token().await > second);
}

/// Moves the third server's clock by `seconds`, back if negative.
fn shift_clock(memory: &MemoryDeployment, seconds: i64) {
    let server = memory.server(2);
    let step = secs(seconds.unsigned_abs());
    if seconds < 0 {
        server.set_clock_back(step)
    } else {
        server.set_clock_forward(step)
    }
}

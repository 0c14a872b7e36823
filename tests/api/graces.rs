//! What a node in its restart grace costs those who ask.

use std::time::Duration;

use redlock_fifo::FifoRedlock;
use tokio::time::sleep;

use crate::rig::{client, nodes, orders};

#[tokio::test(start_paused = true)]
async fn l4_a_node_in_its_grace_costs_a_try_lock_nothing_in_any_order_of_answers() {
    for count in [3, 5] {
        for order in orders(count) {
            let latencies: Vec<u64> = order.iter().map(|&place| 5 * place as u64 + 1).collect();
            let cluster = nodes(&latencies);
            sleep(Duration::from_secs(40)).await;
            let redlock = client(&cluster).await;
            cluster.node(0).restart();
            sleep(Duration::from_secs(4)).await;
            for moment in 0..4 {
                let tried = redlock.try_lock("r", Duration::from_secs(10)).await;
                let guard = tried.unwrap_or_else(|error| {
                    panic!("{latencies:?}, {moment} s into the grace: {error}")
                });
                guard.expect("it is free").release().await.unwrap();
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn s5_nodes_that_started_within_five_seconds_vote_at_once() {
    let mut late = Vec::new();
    for apart in [1000, 2900, 4900] {
        let cluster = redlock_fifo::MemoryCluster::new(3);
        tokio::time::sleep(std::time::Duration::from_millis(apart)).await;
        cluster.node(0).restart();
        cluster.node(1).restart();
        let redlock = crate::rig::patient(&cluster).connect().await.unwrap();
        if tokio::time::timeout(
            std::time::Duration::from_millis(2000),
            redlock.lock("r", std::time::Duration::from_millis(10_000)),
        )
        .await
        .is_err()
        {
            late.push(apart);
        }
    }
    assert!(late.is_empty(), "{late:?}");
}

/// It knows an older node only from being connected, as it has asked for nothing yet.
#[tokio::test(start_paused = true)]
async fn s5_a_client_that_was_idle_knows_the_node_that_is_away_now() {
    for comes_later in [false, true] {
        let cluster = nodes(&[1; 3]);
        if comes_later {
            cluster.node(0).stop();
        }
        let redlock = client(&cluster).await;
        if comes_later {
            sleep(Duration::from_secs(10)).await;
            cluster.node(0).restart();
        }
        sleep(Duration::from_secs(100)).await;
        cluster.node(0).stop();
        cluster.node(1).restart();
        cluster.node(2).restart();
        sleep(Duration::from_millis(100)).await;
        let lock = redlock.lock("r", Duration::from_secs(10));
        let outcome = lock.wait_timeout(Duration::from_secs(5)).await;
        assert!(outcome.is_err(), "the votes of two nodes in their grace counted");
    }
}

/// Nobody can have the lock before that, so no time to wait is lost.
#[tokio::test(start_paused = true)]
async fn l1_all_that_wait_for_the_end_of_a_grace_are_served() {
    for sick in [false, true] {
        let cluster = nodes(&[2; 3]);
        sleep(Duration::from_secs(100)).await;
        // Two of them find room in the line, and the others wait for it.
        let builder = FifoRedlock::builder().memory(&cluster).fifo_queue_length(2);
        let redlock = builder.connect().await.unwrap();
        for node in 0..2 {
            cluster.node(node).restart();
            sleep(Duration::from_secs(1)).await;
        }
        if sick {
            cluster.node(2).stop();
        }
        let lock = async || drop(redlock.lock("r", Duration::from_secs(10)).await.unwrap());
        tokio::join!(lock(), lock(), lock(), lock(), lock(), lock());
    }
}

/// The grace is over before the request would have given up.
#[tokio::test(start_paused = true)]
async fn l1_a_grace_does_not_count_as_waiting() {
    let cluster = nodes(&[2; 3]);
    sleep(Duration::from_secs(100)).await;
    let ttl = Duration::from_secs(10);
    let builder = FifoRedlock::builder().memory(&cluster).restart_grace(ttl);
    let redlock = builder.connect().await.unwrap();
    (0..2).for_each(|node| cluster.node(node).restart());
    let hold = async || {
        let guard = redlock.lock("r", ttl).await.unwrap();
        sleep(Duration::from_secs(9)).await;
        drop(guard);
    };
    tokio::join!(hold(), hold());
}

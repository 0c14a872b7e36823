//! What errors say is true: who did not answer, what became of a lease, and whether work was done under it.

use std::time::Duration;

use futures::FutureExt;
use redlock_fifo::{ExtendError, FifoRedlock, LeaseLost, LockError, MemoryCluster};
use tokio::time::{sleep, timeout};

use crate::rig::{client, millis, nodes, with_defaults};

const TTL: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn l1_who_gives_up_when_answers_are_overdue_is_told_that_no_node_answered() {
    for patience in [150, 300, 499, 500, 501] {
        let cluster = MemoryCluster::new(3);
        let redlock = with_defaults(&cluster).await;
        cluster.nodes().for_each(|node| node.pause());
        for _ in 0..3 {
            let lock = redlock.lock("r", TTL).wait_timeout(millis(patience));
            match lock.await {
                Err(LockError::NoQuorum(error)) => assert_eq!(error.answered(), 0, "{patience} ms"),
                other => panic!("after {patience} ms: {other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l6_no_quorum_never_names_as_many_answers_as_are_needed() {
    for nodes in [3, 5, 7] {
        let cluster = MemoryCluster::new(nodes);
        let redlock = with_defaults(&cluster).await;
        let guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();
        sleep(millis(50)).await;
        cluster.node(0).stop();
        (1..=nodes / 2).for_each(|node| cluster.node(node).delete("r"));
        let asked = [guard.is_valid().await.map(drop), guard.extend(TTL).await];
        for outcome in asked {
            match outcome {
                Err(ExtendError::NoQuorum(error)) => {
                    assert!(error.answered() < error.needed(), "{nodes} nodes: {error}");
                }
                Err(ExtendError::Lost(why)) => assert_eq!(why, LeaseLost::QuorumLost),
                other => panic!("{nodes} nodes: {other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn s3_a_lease_that_ends_by_a_deletion_beside_a_node_that_is_down_names_that_cause() {
    for asks in [true, false] {
        let cluster = MemoryCluster::new(3);
        let redlock = with_defaults(&cluster).await;
        let guard = redlock.lock("r", TTL).await.unwrap();
        sleep(millis(50)).await;
        cluster.node(0).stop();
        cluster.node(1).delete("r");
        if asks {
            let _ = guard.is_valid().await;
        }
        assert_eq!(guard.lost().await, LeaseLost::QuorumLost);
    }
}

#[tokio::test(start_paused = true)]
async fn c3_a_release_that_arrives_after_the_lease_has_run_out_is_no_loss() {
    for (ttl, left, latency) in [(10_000, 100, 450), (1000, 50, 250), (10_000, 20, 300)] {
        let cluster = MemoryCluster::new(3);
        let builder = FifoRedlock::builder().memory(&cluster).auto_extend(false);
        let redlock = builder.connect().await.unwrap();
        let slow =
            |latency| move |node: redlock_fifo::MemoryNode| node.set_latency(millis(latency));
        let guard = redlock.lock("r", millis(ttl)).await.unwrap();
        sleep(guard.validity() - millis(left)).await;
        cluster.nodes().for_each(slow(latency));
        assert!(guard.is_held());
        assert_eq!(guard.release().await, Ok(()));
        cluster.nodes().for_each(slow(0));
        let value = redlock.with_lock("other", millis(ttl), async |guard| {
            sleep(guard.validity() - millis(left)).await;
            cluster.nodes().for_each(slow(latency));
            7
        });
        assert_eq!(value.await, Ok(7), "ttl {ttl}, answers after {latency}");
    }
}

#[tokio::test(start_paused = true)]
async fn c3_leaving_with_a_ticket_that_stood_aside_is_confirmed() {
    for polls in 0..3 {
        let cluster = nodes(&[5; 3]);
        let redlock = client(&cluster).await;
        let mut ticket = redlock.enqueue("r", millis(300)).await.unwrap();
        sleep(millis(1000)).await;
        for _ in 0..polls {
            assert!(ticket.acquire().now_or_never().is_none(), "its turn was over");
            sleep(millis(1)).await;
        }
        assert_eq!(ticket.leave().await, Ok(()), "polled {polls} times");
    }
}

#[tokio::test(start_paused = true)]
async fn l6_a_short_extension_costs_no_lease_that_is_renewed() {
    let cluster = nodes(&[30; 3]);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", millis(10_000)).await.unwrap();
    guard.extend(millis(20)).await.unwrap();
    let mut lost = guard.lost();
    assert!(timeout(millis(60_000), &mut lost).await.is_err(), "it is lost");
    // It may be polled again when it has completed.
    guard.release().await.unwrap();
    assert_eq!((&mut lost).await, LeaseLost::Released);
    assert_eq!(lost.await, LeaseLost::Released);
}

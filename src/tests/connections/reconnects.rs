//! R1 on memory nodes: connections break and come back at once, while a command is in flight and
//! may still run.

use std::{future::IntoFuture, time::Duration};

use futures::{FutureExt, future::select_all};
use tokio::time::{Instant, sleep};

use super::{TTL, millis};
use crate::{
    FifoRedlock, LockGuard,
    testing::{MemoryDeployment, server::Condition},
};

/// How long a sent command may still run: one `node_timeout`, plus another for clock uncertainty.
const QUIET: Duration = Duration::from_secs(1);

async fn held(cluster: &MemoryDeployment) -> LockGuard {
    let redlock = FifoRedlock::builder().memory(cluster).connect().await;
    redlock.unwrap().lock("r", TTL).await.unwrap()
}

/// Breaks a node's connections and lets it reply on new ones. The commands that it has not run yet
/// are stuck.
fn reconnect(cluster: &MemoryDeployment, node: usize) {
    cluster.network.change(|state| {
        let server = &mut state.fleet.servers[node];
        let was_paused =
            std::mem::replace(&mut server.condition, Condition::Running) == Condition::Paused;

        for connection in state
            .connections
            .values_mut()
            .filter(|connection| connection.server == node)
        {
            if was_paused {
                for (at, _) in &mut connection.commands {
                    *at = Duration::MAX;
                }
            }
            connection.replies = [(Duration::ZERO, None)].into();
            connection.channel = None;
        }
    });
}

/// Runs the commands that were stuck on the way to node 0.
fn carry_out(cluster: &MemoryDeployment) {
    cluster.network.change(|state| {
        let commands = state
            .connections
            .values_mut()
            .flat_map(|connection| &mut connection.commands);
        for (at, _) in commands {
            *at = Duration::ZERO;
        }
    });
    cluster.network.serve(0);
}

#[tokio::test(start_paused = true)]
async fn c3_a_node_that_may_take_the_vote_again_has_not_confirmed() {
    let cluster = MemoryDeployment::new(3);
    let guard = held(&cluster).await;
    sleep(TTL / 10).await;

    // Slow down the other nodes, because the repair waits for them to confirm the lease.
    for node in 1..3 {
        cluster.server(node).set_latency(QUIET / 10);
    }
    cluster.server(0).command(&["DEL", "r"]).unwrap();
    let check = guard.verify();
    assert!(tokio::time::timeout(QUIET / 20, check).await.is_err());

    cluster.server(0).pause();
    sleep(QUIET / 5).await;
    reconnect(&cluster, 0);
    for node in 1..3 {
        cluster.server(node).set_latency(Duration::ZERO);
    }
    cluster.server(2).stop();
    sleep(millis(1)).await;
    let release = tokio::spawn(guard.release());
    sleep(QUIET / 5).await;
    assert!(!release.is_finished(), "the repair is still under way");

    carry_out(&cluster);
    assert!(
        cluster.server(0).command(&["GET", "r"]).unwrap().is_some(),
        "it was a repair"
    );

    release.await.unwrap().unwrap();
    assert_eq!(cluster.server(0).command(&["GET", "r"]).unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn c3_a_node_that_may_yet_give_the_vote_has_not_confirmed() {
    let cluster = MemoryDeployment::new(3);
    let redlock = super::connect(&cluster).await;
    cluster.server(0).pause();
    let guard = redlock.lock("r", TTL).await.unwrap();

    // The first enqueue is still in flight on the old connection.
    reconnect(&cluster, 0);
    cluster.server(2).stop();
    sleep(millis(1)).await;
    let release = tokio::spawn(guard.release());
    sleep(QUIET / 4).await;
    assert_eq!(cluster.server(0).command(&["GET", "r"]).unwrap(), None);

    // The stray enqueue runs now that the lock is free on that node.
    carry_out(&cluster);
    assert!(cluster.server(0).command(&["GET", "r"]).unwrap().is_some());

    release.await.unwrap().unwrap();
    assert_eq!(cluster.server(0).command(&["GET", "r"]).unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn c3_shutdown_waits_for_a_node_that_is_soon_back() {
    let cluster = MemoryDeployment::new(3);
    let redlock = FifoRedlock::builder()
        .memory(&cluster)
        .connect()
        .await
        .unwrap();
    let guard = redlock.lock("r", 360 * TTL).await.unwrap();

    sleep(millis(100)).await;
    let away = cluster.server(2);
    away.stop();
    drop(guard);
    let back = async {
        sleep(millis(400)).await;
        reconnect(&cluster, 2);
    };
    tokio::join!(redlock.shutdown(Duration::MAX), back)
        .0
        .unwrap();
    assert_eq!(away.command(&["GET", "r"]).unwrap(), None);
}

/// An unused grant is released. Before the release arrives, all connections are replaced and the
/// future is polled.
#[tokio::test(start_paused = true)]
async fn s1_a_release_that_arrives_late_takes_no_vote_that_was_given_since() {
    let ttl = millis(6000);
    for replaced in (5400..5800).step_by(10) {
        let cluster = MemoryDeployment::new(3);
        let connect = || FifoRedlock::builder().memory(&cluster).connect();
        let one = connect().await.unwrap();
        let two = connect().await.unwrap();

        for node in cluster.servers() {
            node.set_latency(millis(400));
        }
        let mut first = Box::pin(one.lock("r", ttl).into_future());
        assert!((&mut first).now_or_never().is_none());

        sleep(millis(replaced)).await;
        for node in 0..3 {
            reconnect(&cluster, node);
            cluster.server(node).set_latency(Duration::ZERO);
        }
        sleep(millis(1)).await;
        let taken = tokio::time::timeout(millis(20), &mut first).await;
        let second = two.lock("r", ttl).wait_timeout(millis(1000)).await;
        if let (Ok(Ok(first)), Ok(second)) = (taken, second) {
            assert!(!(first.is_held() && second.is_held()), "{replaced} ms");
        }
    }
}

/// Nobody polls a grant, so it is released. The connections break in that round trip, and the
/// future is polled again.
#[tokio::test(start_paused = true)]
async fn c4_a_waiter_that_is_polled_again_is_served_although_its_release_was_lost() {
    for node_timeout in [500, 2000, 30_000] {
        let cluster = MemoryDeployment::new(3);
        let builder = FifoRedlock::builder().memory(&cluster);
        let redlock = builder.node_timeout(millis(node_timeout)).connect().await;
        let mut first = Box::pin(redlock.unwrap().lock("r", TTL).into_future());

        for node in cluster.servers() {
            node.set_latency(millis(2));
        }
        assert!((&mut first).now_or_never().is_none());

        sleep(millis(4990)).await;
        for node in cluster.servers() {
            node.pause();
        }
        sleep(millis(30)).await;
        for node in 0..3 {
            reconnect(&cluster, node);
        }
        sleep(millis(5)).await;
        let start = Instant::now();
        drop(first.await.unwrap());
        let took = start.elapsed();

        // The lost release may run until its deadline (R1).
        assert!(
            took < millis(node_timeout.min(3333) + 50),
            "node_timeout {node_timeout} ms: {took:?}"
        );
    }
}

/// One node is down, and two waiters split the other votes. A connection breaks after `after` ms,
/// around the time the second waiter gives its vote back. Returns how long the lock then stays
/// without a holder.
async fn split(node_timeout: u64, after: u64) -> Duration {
    let cluster = MemoryDeployment::new(3);
    cluster.server(2).stop();
    let client = || {
        let builder = FifoRedlock::builder()
            .memory(&cluster)
            .fifo_retry_count(None);
        let builder = builder.retry_count(20).retry_delay(millis(1));
        builder.node_timeout(millis(node_timeout)).connect()
    };

    let one = client().await.unwrap();
    let two = client().await.unwrap();
    cluster.server(1).pause();
    let first = tokio::spawn(one.lock("r", TTL).into_future());
    sleep(millis(5)).await;

    reconnect(&cluster, 1);
    let second = tokio::spawn(two.lock("r", TTL).into_future());
    let first_round = node_timeout.min(3333);
    sleep(millis(first_round - 20)).await;

    for node in cluster.servers() {
        node.set_latency(millis(20));
    }
    sleep(millis(after)).await;
    cluster.server(0).pause();
    sleep(millis(15)).await;
    reconnect(&cluster, 0);
    let start = Instant::now();
    let (served, ..) = select_all([first, second]).await;
    drop(served.unwrap().unwrap());
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn l3_a_split_vote_is_resolved_soon_although_a_give_back_went_astray() {
    for node_timeout in [500, 2000, 5000] {
        for after in (0..120).step_by(4) {
            let took = split(node_timeout, after).await;
            assert!(
                took < millis(node_timeout + 200),
                "node_timeout {node_timeout} ms, {after} ms: {took:?}"
            );
        }
    }
}

/// A node's confirmation counts towards the quorum whether it had a vote, a ticket or nothing.
#[tokio::test(start_paused = true)]
async fn l4_a_hung_node_does_not_delay_leave_or_release() {
    let cluster = MemoryDeployment::new(3);
    cluster
        .server(1)
        .command(&["SET", "r", "somebody", "PX", "60000"])
        .unwrap();
    let redlock = FifoRedlock::builder().memory(&cluster).connect().await;
    let redlock = redlock.unwrap();
    let guard = redlock.lock("r", TTL).await.unwrap();
    let ticket = redlock.lock("r", TTL).enqueue().await.unwrap();
    sleep(millis(1000)).await;

    cluster.server(2).pause();
    let start = Instant::now();
    guard.release().await.unwrap();
    ticket.leave().await.unwrap();
    let took = start.elapsed();
    assert!(took < millis(10), "{took:?}");
}

/// One clock is far ahead, and the set of reachable nodes changes. No node loses data.
#[tokio::test(start_paused = true)]
async fn s2_tokens_rise_over_idle_times_beside_a_clock_that_is_ahead() {
    let ttl = Duration::from_secs(10);
    for ahead in [70, 300, 3600] {
        for idle in [1, 30, 59, 61, 65, 100, 200, 3700] {
            let cluster = MemoryDeployment::new(3);
            cluster
                .server(2)
                .set_clock_forward(std::time::Duration::from_secs(ahead));
            sleep(Duration::from_secs(100)).await;
            let builder = crate::FifoRedlock::builder().memory(&cluster);
            let redlock = builder.connect().await.unwrap();

            // Node 0 is unreachable for a while, but keeps its data.
            cluster.server(0).stop();
            let guard = redlock.lock("r", ttl).await.unwrap();
            let first = guard.fencing_token();
            guard.release().await.unwrap();
            reconnect(&cluster, 0);
            sleep(Duration::from_secs(idle)).await;

            cluster.server(1).stop();
            let guard = redlock.lock("r", ttl).await.unwrap();
            assert!(
                guard.fencing_token() > first,
                "{ahead} s ahead, idle for {idle} s"
            );
        }
    }
}

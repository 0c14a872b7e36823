//! The promises hold for clients with hundreds of idle leases or waiters, which are refreshed in batches.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_fifo::{FifoRedlock, LockGuard, MemoryCluster, Ticket};
use tokio::time::{Instant, sleep};

use crate::rig::{ends, millis, nodes, patient};

const TTL: Duration = Duration::from_secs(9);
const MANY: usize = 200;

/// Long enough for several rounds of renewals.
const WARM: Duration = Duration::from_secs(40);

async fn client(cluster: &MemoryCluster) -> FifoRedlock {
    patient(cluster).fifo_queue_length(None).connect().await.unwrap()
}

async fn leases(redlock: &FifoRedlock) -> Vec<LockGuard> {
    let guards = try_join_all((0..MANY).map(|name| redlock.lock(format!("r{name}"), TTL))).await;
    sleep(WARM).await;
    guards.unwrap()
}

async fn waiters(redlock: &FifoRedlock) -> Vec<Ticket> {
    let mut tickets = Vec::new();
    for _ in 0..MANY {
        tickets.push(redlock.enqueue("r", TTL).await.unwrap());
    }
    sleep(WARM).await;
    tickets
}

/// Returns as soon as node 0 has renewed `name`, and so before the client has the answer.
async fn until_renewed(cluster: &MemoryCluster, name: &str) {
    let mut left = cluster.node(0).ttl(name);
    loop {
        sleep(millis(1)).await;
        let before = std::mem::replace(&mut left, cluster.node(0).ttl(name));
        if left > before {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l6_idle_leases_stay_valid_and_take_no_more_calls() {
    let cluster = nodes(&[2, 20, 50]);
    let guards = leases(&client(&cluster).await).await;
    let before = cluster.node(0).calls();
    sleep(10 * TTL).await;
    let calls = cluster.node(0).calls() - before;
    assert!(calls <= 3 * 32, "{calls} calls in 30 rounds");
    for guard in &guards {
        let left = cluster.nodes().filter_map(|node| node.ttl(guard.resource())).min().unwrap();
        let validity = guard.validity();
        assert!(TTL / 2 < validity && validity < left, "{validity:?} of {left:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn s3_an_answer_that_is_read_after_a_stall_revives_no_lease() {
    let cluster = nodes(&[50; 3]);
    let guards = leases(&client(&cluster).await).await;
    until_renewed(&cluster, "r0").await;
    // The earlier votes expire while the answers wait to be read.
    tokio::time::advance(TTL * 3 / 4).await;
    sleep(millis(200)).await;
    assert!(!guards[0].is_held());
}

#[tokio::test(start_paused = true)]
async fn l5_idle_leases_survive_a_restart_of_every_node() {
    let cluster = nodes(&[10; 3]);
    let guards = leases(&client(&cluster).await).await;
    for node in cluster.nodes() {
        node.restart();
        sleep(WARM).await;
    }
    assert!(guards.iter().all(LockGuard::is_held));
}

#[test]
fn l4_a_slow_node_causes_no_busy_loop_in_lines_behind_short_leases() {
    ends(async || {
        let cluster = nodes(&[0; 3]);
        let redlock = client(&cluster).await;
        let names = || (0..MANY).map(|name| format!("r{name}"));
        let guards = try_join_all(names().map(|name| redlock.lock(name, millis(2000)))).await;
        let (guards, mut tickets) = (guards.unwrap(), Vec::new());
        for _ in 0..4 {
            tickets
                .push(try_join_all(names().map(|name| redlock.enqueue(name, TTL))).await.unwrap());
        }
        sleep(millis(4000)).await;
        cluster.node(2).set_latency(millis(5000));
        sleep(millis(3000)).await;
        assert!(guards.iter().all(LockGuard::is_held));
    });
}

#[tokio::test(start_paused = true)]
async fn f1_idle_waiters_keep_their_order_and_learn_that_the_line_has_moved() {
    let cluster = nodes(&[2, 10, 20]);
    let other = client(&cluster).await;
    let held = other.lock("r", TTL).await.unwrap();
    let leaves = other.enqueue("r", TTL).await.unwrap();
    let tickets = waiters(&client(&cluster).await).await;
    leaves.leave().await.unwrap();
    sleep(millis(2000)).await;
    assert!(tickets.iter().map(Ticket::position).eq(0..MANY as u64));
    sleep(WARM).await;
    let (start, mut token) = (Instant::now(), held.fencing_token());
    drop(held);
    for mut ticket in tickets {
        let guard = ticket.acquire().await.unwrap();
        assert!(std::mem::replace(&mut token, guard.fencing_token()) < token);
    }
    assert!(start.elapsed() <= millis(15) * MANY as u32, "one trip each: {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn f3_an_idle_waiter_polls_when_the_lock_key_expires() {
    let cluster = nodes(&[2; 3]);
    let hold = WARM + TTL;
    let ends = Instant::now() + hold;
    cluster.nodes().for_each(|node| assert!(node.set_nx("r", "another client", hold)));
    let _tickets = waiters(&client(&cluster).await).await;
    tokio::time::sleep_until(ends - millis(1)).await;
    let before = cluster.node(0).calls();
    sleep(millis(50)).await;
    assert!(cluster.node(0).calls() - before >= 2, "all of them poll, and not only the first");
}

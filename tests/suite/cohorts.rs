//! The promises hold for clients with so many leases or waiters that these are renewed in cohorts.
//!
//! Reading a guard or a ticket dissolves its cohort, so these tests look at the nodes until the end.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlock_fifo::{FifoRedlock, LeaseLost, LockGuard, MemoryCluster, Ticket};
use tokio::time::{Instant, sleep, timeout};

use crate::rig::{ends, millis, nodes, patient};

const TTL: Duration = Duration::from_secs(9);
const MANY: usize = 200;

/// Long enough for the congestion windows to grow, and for the cohorts to form and to run several rounds.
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

fn used(cluster: &MemoryCluster) -> Vec<String> {
    cluster.nodes().flat_map(|node| node.used()).collect()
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
async fn s3_one_lost_lease_is_noticed_at_its_next_renewal_and_the_others_stay() {
    let cluster = nodes(&[10; 3]);
    let guards = leases(&client(&cluster).await).await;
    (0..2).for_each(|node| cluster.node(node).delete("r7"));
    cluster.node(0).delete("r150");
    sleep(TTL / 3 + millis(100)).await;
    assert!(cluster.node(0).get("r150").is_some(), "repaired (L5)");
    let lost: Vec<_> = guards.iter().filter(|it| !it.is_held()).map(LockGuard::resource).collect();
    assert_eq!(lost, ["r7"]);
}

#[tokio::test(start_paused = true)]
async fn s3_every_lease_is_lost_before_a_node_can_give_it_away() {
    for stops_after in [0, 20, 60, 1500] {
        let cluster = nodes(&[50; 3]);
        let guards = leases(&client(&cluster).await).await;
        until_renewed(&cluster, "r0").await;
        sleep(millis(stops_after)).await;
        cluster.nodes().for_each(|node| node.pause());
        let lost = guards.iter().map(async |guard| {
            assert_eq!(guard.lost().await, LeaseLost::Expired);
            assert!(cluster.node(0).get(guard.resource()).is_some());
        });
        timeout(TTL, join_all(lost)).await.expect("lost in time");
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

#[tokio::test(start_paused = true)]
async fn l4_a_hung_node_delays_no_call_of_a_guard() {
    let cluster = nodes(&[10; 3]);
    let guards = leases(&client(&cluster).await).await;
    cluster.node(2).pause();
    until_renewed(&cluster, "r0").await;
    let start = Instant::now();
    guards[0].extend(2 * TTL).await.unwrap();
    assert!(start.elapsed() <= millis(20), "{:?}", start.elapsed());
    assert!(cluster.node(0).ttl("r0") > Some(TTL), "the renewal in flight is not the extension");
    sleep(3 * TTL).await;
    assert!(guards.iter().all(LockGuard::is_held));
}

#[tokio::test(start_paused = true)]
async fn l4_a_slow_node_adds_no_calls_to_the_others_while_guards_are_polled() {
    let cluster = nodes(&[2; 3]);
    let redlock = client(&cluster).await;
    let guards = try_join_all((0..5000).map(|name| redlock.lock(format!("r{name}"), TTL))).await;
    let guards = guards.unwrap();
    sleep(2 * TTL).await;
    cluster.node(2).set_latency(millis(300));
    let (before, end) = (cluster.node(0).calls(), Instant::now() + TTL);
    while Instant::now() < end {
        assert!(guards.iter().step_by(100).all(LockGuard::is_held));
        sleep(millis(20)).await;
    }
    let calls = cluster.node(0).calls() - before;
    assert!(calls <= 4 * 40, "{calls} calls in three rounds of 40");
}

#[test]
fn l4_a_slow_node_causes_no_busy_loop_in_lines_behind_short_leases() {
    ends(async || {
        let cluster = nodes(&[0; 3]);
        let redlock = client(&cluster).await;
        let names = || (0..2000).map(|name| format!("r{name}"));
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
async fn max_hold_ends_one_lease_on_time() {
    let cluster = nodes(&[10; 3]);
    let redlock = client(&cluster).await;
    let limited = redlock.lock("limited", TTL).max_hold(WARM + TTL).await.unwrap();
    let guards = leases(&redlock).await;
    sleep(TTL + millis(50)).await;
    assert_eq!(cluster.node(0).get("limited"), None);
    assert_eq!(limited.lost().await, LeaseLost::MaxHold);
    assert!(guards.iter().all(LockGuard::is_held));
}

#[tokio::test(start_paused = true)]
async fn c3_guards_and_tickets_that_are_dropped_at_any_moment_leave_nothing() {
    for dropped_after in (0..1700).step_by(85) {
        let cluster = nodes(&[20, 100, 200]);
        let redlock = client(&cluster).await;
        let held = redlock.lock("r", TTL).await.unwrap();
        let all = (leases(&redlock).await, waiters(&redlock).await, held);
        sleep(millis(dropped_after)).await;
        drop(all);
        redlock.shutdown().await;
        assert_eq!(used(&cluster), [""; 0], "after {dropped_after} ms");
    }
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

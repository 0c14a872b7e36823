//! The line: its order, its length, and waiters that are dead or cannot be served.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::try_join_all};
use redlock_fifo::{FifoRedlock, MemoryCluster, Ticket};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use crate::rig::{
    EPHEMERAL, TTL, assert_no_residue, client, ends, lengthen, let_node_1_run_ahead, millis, nodes,
    patient, secs, settle, unbounded, with_defaults,
};

const MANY: usize = 200;

/// Long enough for several rounds of renewals.
const WARM: Duration = secs(40);

/// More workers than `fifo_queue_length`, on one client or with one of them on a client of its own.
#[tokio::test(start_paused = true)]
async fn f1_l1_any_number_of_looping_workers_get_equal_turns() {
    for (workers, latency) in [(&[70][..], 0), (&[65, 1], 2)] {
        let cluster = nodes(&[latency; 3]);
        let end = Instant::now() + secs(15);
        let mut tasks = JoinSet::new();
        for &count in workers {
            let redlock = with_defaults(&cluster).await;
            for _ in 0..count {
                let redlock = redlock.clone();
                tasks.spawn(async move {
                    let mut turns = 0;
                    let turn = || redlock.lock("r", TTL).wait_forever();
                    while let Ok(guard) = timeout_at(end, turn()).await {
                        let _guard = guard.unwrap();
                        turns += 1;
                        sleep(millis(50)).await;
                    }
                    turns
                });
            }
        }
        let mut turns = tasks.join_all().await;
        turns.sort_unstable();
        assert!(turns[0] >= 3 && turns[turns.len() - 1] - turns[0] <= 1, "{workers:?}: {turns:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn f1_order_holds_beyond_the_queue_length() {
    let cluster = nodes(&[1, 4, 9]);
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(patient(&cluster).fifo_queue_length(2).connect().await.unwrap());
    }
    let held = clients[0].lock("r", TTL).await.unwrap();
    let mut tasks = Vec::new();
    for arrival in 0..12 {
        let lock = clients[arrival % 3].lock("r", TTL);
        tasks.push(tokio::spawn(async { lock.await.unwrap().fencing_token() }));
        sleep(millis(50)).await;
    }
    drop(held);
    let tokens = try_join_all(tasks).await.unwrap();
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test(start_paused = true)]
async fn f1_a_ticket_is_out_only_when_a_quorum_has_its_number() {
    let cluster = MemoryCluster::new(3);
    let [holder, first, second] =
        [client(&cluster).await, client(&cluster).await, client(&cluster).await];
    let held = holder.lock("r", TTL).await.unwrap();
    settle().await;
    let_node_1_run_ahead(&cluster, &first).await;

    // The first hears of nodes 0 and 1 in time, the second of nodes 0 and 2, and overtakes on the way.
    cluster.node(0).set_latency(millis(40));
    cluster.node(2).set_latency(millis(80));
    let mut one = first.enqueue("r", TTL).await.unwrap();
    cluster.node(0).set_latency(Duration::ZERO);
    cluster.node(1).set_latency(millis(80));
    cluster.node(2).set_latency(Duration::ZERO);
    let mut two = second.enqueue("r", TTL).await.unwrap();
    cluster.node(1).set_latency(Duration::ZERO);
    sleep(secs(2)).await;
    held.release().await.unwrap();
    tokio::select! {
        biased;
        guard = two.acquire() => panic!("the second was first: {guard:?}"),
        guard = one.acquire() => guard.unwrap().release().await.unwrap(),
    }
    two.acquire().await.unwrap().release().await.unwrap();
    assert_no_residue(&cluster, &[&holder, &first, &second]).await;
}

#[test]
fn f1_a_fence_that_takes_long_costs_no_place() {
    ends(async || {
        let cluster = MemoryCluster::new(3);
        sleep(secs(60)).await;
        let (first, second) = (client(&cluster).await, client(&cluster).await);
        first.lock("r", TTL).await.unwrap().release().await.unwrap();
        settle().await;
        // The counters differ, and of three nodes one is in its grace: both others must be fenced.
        cluster.node(2).flush();
        cluster.node(1).restart();
        for (place, latency) in [10, 40, 10].into_iter().enumerate() {
            let latency = millis(latency);
            cluster.node(place).set_latency(latency);
        }
        let lock = first.lock("r", 3 * TTL);
        let waits = tokio::spawn(lock.wait_forever());
        sleep(millis(12)).await;
        cluster.node(2).pause();
        let mut ticket = second.enqueue("r", TTL).await.unwrap();
        sleep(EPHEMERAL + secs(1)).await;
        cluster.node(2).resume();
        let served = tokio::spawn(async move { ticket.acquire().await });
        let guard = timeout(secs(2), waits).await;
        let guard = guard.expect("who is polled is served").unwrap().unwrap();
        assert!(!served.is_finished());
        guard.release().await.unwrap();
        served.await.unwrap().unwrap().release().await.unwrap();
    });
}

#[tokio::test(start_paused = true)]
async fn f2_a_live_waiter_is_never_evicted() {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.enqueue("r", TTL).await.unwrap();
    sleep(secs(3600)).await;
    let later = redlock.enqueue("r", TTL).await.unwrap();
    assert_eq!((ticket.position(), later.position()), (0, 1));
    drop(guard);
    ticket.acquire().await.unwrap().release().await.unwrap();
}

/// A waiter in second place, and the nodes hang for less than half of the waiter ttl.
async fn f2(node_timeout: u64, from: u64, to: u64) -> (bool, Vec<&'static str>) {
    let cluster = MemoryCluster::new(3);
    let make = || patient(&cluster).node_timeout(millis(node_timeout));
    let holder = make().connect().await.unwrap();
    let first = make().connect().await.unwrap();
    let second = make().connect().await.unwrap();
    let late = make().connect().await.unwrap();
    let held = holder.lock("r", secs(60)).await.unwrap();
    let start = Instant::now();
    let one = first.enqueue("r", TTL).await.unwrap();
    let two = second.enqueue("r", TTL).await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let spawn = |mut ticket: Ticket, name: &'static str| {
        let order = order.clone();
        tokio::spawn(async move {
            let guard = ticket.acquire().await.unwrap();
            order.lock().unwrap().push(name);
            sleep(millis(20)).await;
            guard.release().await.unwrap();
        })
    };
    let a = spawn(one, "first");
    let b = spawn(two, "second");
    sleep_until(start + millis(from)).await;
    cluster.nodes().for_each(|node| node.pause());
    sleep_until(start + millis(to)).await;
    cluster.nodes().for_each(|node| node.resume());
    sleep_until(start + millis(5010)).await;
    let three = late.enqueue("r", TTL).await.unwrap();
    late.inspect("r").await.unwrap();
    let c = spawn(three, "late");
    held.release().await.unwrap();
    timeout(secs(30), async {
        a.await.unwrap();
        b.await.unwrap();
        c.await.unwrap();
    })
    .await
    .unwrap();
    let order = order.lock().unwrap().clone();
    (order == ["first", "second", "late"], order)
}

#[tokio::test(start_paused = true)]
async fn f2_a_hang_that_is_shorter_than_the_waiter_lease_costs_no_place() {
    let mut bad = Vec::new();
    for (timeout, from) in
        [(500u64, 1300u64), (2000, 1300), (2300, 1300), (3000, 1300), (500, 2700)]
    {
        for to in (from + 200..4900).step_by(100) {
            let (ok, order) = f2(timeout, from, to).await;
            if !ok {
                bad.push((timeout, from, to, order));
            }
        }
    }
    assert!(bad.is_empty(), "{bad:?}");
}

/// Five waiters of a client whose runtime is gone: nobody keeps or takes back what it left.
async fn leave_dead_waiters(cluster: &MemoryCluster) {
    let other = cluster.clone();
    let died = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let dying = client(&other).await;
            for _ in 0..5 {
                std::mem::forget(dying.enqueue("r", TTL).await.unwrap());
            }
            std::mem::forget(dying);
        });
        Instant::now()
    });
    // That thread runs on the real clock, and so do the places that it took. The paused clock has to catch up.
    tokio::time::sleep_until(died.join().unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn f3_who_waits_behind_the_dead_asks_when_their_lease_ends() {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    leave_dead_waiters(&cluster).await;
    let released = Instant::now();
    drop(guard);
    // The last keep-alive comes shortly before the end of that lease, and the next one long after it.
    sleep(millis(1600)).await;
    let mut ticket = redlock.enqueue("r", TTL).await.unwrap();
    let guard = ticket.acquire().await.unwrap();
    let took = released.elapsed();
    assert!(took <= EPHEMERAL + millis(10), "{took:?}");
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn l1_a_waiter_goes_on_when_the_quorum_is_back() {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.enqueue("r", TTL).await.unwrap();
    cluster.node(0).pause();
    cluster.node(1).pause();
    drop(guard);
    sleep(secs(3)).await;
    cluster.nodes().for_each(|node| node.resume());
    let acquired = timeout(secs(20), ticket.acquire()).await.unwrap();
    acquired.unwrap().release().await.unwrap();
    assert_no_residue(&cluster, &[&redlock]).await;
}

async fn waiters(redlock: &FifoRedlock) -> Vec<Ticket> {
    let mut tickets = Vec::new();
    for _ in 0..MANY {
        tickets.push(redlock.enqueue("r", TTL).await.unwrap());
    }
    sleep(WARM).await;
    tickets
}

#[tokio::test(start_paused = true)]
async fn f1_idle_waiters_keep_their_order_and_learn_that_the_line_has_moved() {
    let cluster = nodes(&[2, 10, 20]);
    let other = unbounded(&cluster).await;
    let held = other.lock("r", TTL).await.unwrap();
    let leaves = other.enqueue("r", TTL).await.unwrap();
    let tickets = waiters(&unbounded(&cluster).await).await;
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

/// Its calls still reach the nodes, but the answers come too late for a waiter with so short a ttl.
#[tokio::test(start_paused = true)]
async fn l1_f2_a_waiter_without_timely_answers_stands_aside_and_keeps_its_number() {
    let cluster = nodes(&[2; 3]);
    let (hasty, other) = (client(&cluster).await, client(&cluster).await);
    let held = other.lock("r", TTL).await.unwrap();
    let first = tokio::spawn(hasty.lock("r", millis(300)));
    sleep(millis(10)).await;
    let mut second = other.enqueue("r", TTL).await.unwrap();
    let third = other.enqueue("r", TTL).await.unwrap();
    lengthen(&cluster, millis(150));
    sleep(secs(2)).await;
    drop(held);
    let guard = timeout(millis(500), second.acquire()).await.expect("nobody is in front").unwrap();
    lengthen(&cluster, millis(2));
    sleep(secs(2)).await;
    drop(guard);
    let _guard = timeout(millis(100), first).await.expect("it is first again").unwrap().unwrap();
    assert!(!third.is_ready());
}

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
    let second = tokio::spawn(lock);
    sleep(millis(500)).await;
    held.release().await.unwrap();
    let served = timeout(secs(60), second).await;
    first.abort();
    served.is_ok()
}

#[tokio::test(start_paused = true)]
async fn l1_a_waiter_whose_lease_is_too_short_for_its_turn_blocks_nobody() {
    let mut stuck = Vec::new();
    for lease in (100..200).step_by(8).chain([107, 127]) {
        if !is_served_behind(millis(lease)).await {
            stuck.push(lease);
        }
    }
    assert!(stuck.is_empty(), "a waiter ttl of that many milliseconds in front: {stuck:?}");
}

/// A waiter that got the vote of one node gives it back to whoever comes first, however seldom it polls.
#[tokio::test(start_paused = true)]
async fn l1_l6_a_waiter_that_polls_hourly_keeps_no_vote_from_others() {
    for (poll, ttl) in [(3_600_000, 1000), (60_000, 1000), (200, 100)] {
        let cluster = nodes(&[2; 3]);
        let holding = patient(&cluster).connect().await.unwrap();
        let builder = patient(&cluster).fifo_retry_delay(millis(poll));
        let waiting = builder.connect().await.unwrap();
        let held = holding.lock("r", millis(ttl)).await.unwrap();
        let next = tokio::spawn(holding.lock("r", millis(ttl)).wait_forever());
        sleep(millis(20)).await;
        let last = tokio::spawn(waiting.lock("r", TTL).wait_forever());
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
        let served = timeout(secs(5), next).await;
        assert!(served.is_ok(), "L1: polls every {poll} ms, ttl {ttl} ms");
        last.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn l1_many_waiters_whose_ttl_is_too_short_do_not_take_turns_for_ever() {
    for (latency, waiter_ttl, many) in [(200, 250, 5), (85, 100, 20)] {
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

/// Requests with different ttls travel in different calls.
#[tokio::test(start_paused = true)]
async fn f5_a_writer_does_not_pass_readers_that_get_into_the_line_together() {
    let redlock = patient(&nodes(&[5, 5, 5])).fifo_queue_length(1).connect().await.unwrap();
    let held = redlock.lock("r", TTL).await.unwrap();
    let mut readers = [TTL, TTL, TTL, TTL / 5].map(|ttl| redlock.lock("r", ttl).shared());
    let mut writer = redlock.lock("r", TTL);
    for request in readers.iter_mut().chain([&mut writer]) {
        assert!(request.now_or_never().is_none());
        sleep(millis(50)).await;
    }
    drop(held);
    let together = tokio::time::timeout(TTL, try_join_all(readers)).await;
    drop(together.expect("the writer is behind all of them").unwrap());
    drop(writer.await.unwrap());
}

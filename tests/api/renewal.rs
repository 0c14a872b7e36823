//! L6: an auto-extended lease survives while a quorum replies in time, whatever else its client
//! does.

use std::time::Duration;

use redlock_fifo::ErrorKind;
use redlock_fifo::LeaseLost;
use redlock_fifo::{FifoRedlock, LockGuard, testing::MemoryDeployment};
use test_support::Attempt;
use tokio::time::{Instant, sleep, timeout};
use tokio_test::{assert_pending, task};

use crate::rig::{
    Outcome, RawKeys, TTL, client, held, lengthen, millis, nodes, secs, unbounded, values,
    with_defaults,
};

/// The lease must outlive this many of its ttls.
const LIVES: u32 = 3;

async fn asks_again_and_again(guard: &LockGuard, step: Duration, until: Instant) {
    while Instant::now() < until {
        assert_eq!(guard.verify().await, Ok(()), "round trips and {step:?}");
        sleep(step).await;
    }
}

#[tokio::test(start_paused = true)]
async fn l6_verifying_in_a_loop_stops_no_renewal() {
    let cases = [(50, 20, 3), (50, 49, 3), (20, 5, 2), (2, 1, 1)];
    for (round_trip, step, ttl) in cases {
        let ttl = secs(ttl);
        let cluster = nodes(&[round_trip; 3]);
        let redlock = client(&cluster).await;
        let guard = redlock.lock("r", ttl).await.unwrap();
        let until = Instant::now() + LIVES * ttl;
        asks_again_and_again(&guard, millis(step), until).await;
        assert!(guard.is_held());
        guard.release().await.unwrap();
    }
}

/// The round trip is about as long as a call may take.
#[tokio::test(start_paused = true)]
async fn l6_verifying_a_lease_delays_no_renewal() {
    let ttl = millis(1605);
    for pause in [1, 400, 700, 900, 1040] {
        let cluster = nodes(&[450; 3]);
        let redlock = client(&cluster).await;
        let guard = redlock.lock("r", ttl).await.unwrap();

        sleep(2 * TTL).await;
        assert!(guard.is_held());
        for _ in 0..10 {
            sleep(millis(pause)).await;
            assert_eq!(guard.verify().await, Ok(()), "every {pause} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l6_a_verify_that_is_polled_once_and_kept_stops_no_renewal() {
    for latency in [10, 50, 200] {
        let cluster = nodes(&[latency; 3]);
        let redlock = client(&cluster).await;
        let guard = redlock.lock("r", TTL).await.unwrap();
        let mut kept = task::spawn(guard.verify());
        assert_pending!(kept.poll());
        sleep(LIVES * TTL).await;
        assert!(guard.is_held(), "{latency} ms");
        assert_eq!(kept.await, Ok(()), "the question is answered late");
    }
}

#[tokio::test(start_paused = true)]
async fn l6_a_grant_that_is_taken_late_is_renewed_from_when_its_votes_were_given() {
    let ttl = secs(3);
    for late in [0, 1000, 1990, 2010, 2500, 2900] {
        let cluster = nodes(&[1; 3]);
        let redlock = client(&cluster).await;
        let mut ticket = redlock.lock("r", ttl).enqueue().await.unwrap();
        sleep(millis(late)).await;
        let guard = ticket.acquire().await.unwrap();
        sleep(LIVES * ttl).await;
        assert!(guard.is_held(), "taken after {late} ms");
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn l6_an_extension_to_a_shorter_ttl_brings_the_next_renewal_forward() {
    for after in [0, 1, 50, 1000] {
        let cluster = nodes(&[2; 3]);
        let one = client(&cluster).await;
        let two = client(&cluster).await;
        let held = one.lock("r", 3 * TTL).await.unwrap();
        let mut next = two.lock("r", 3 * TTL).enqueue().await.unwrap();
        held.release().await.unwrap();
        let guard = next.acquire().await.unwrap();
        sleep(millis(after)).await;
        guard.extend(secs(6)).await.unwrap();
        sleep(3 * TTL).await;
        assert!(guard.is_held(), "extended {after} ms after the handoff");
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn l6_idle_leases_stay_valid_and_take_no_more_calls() {
    let cluster = nodes(&[2, 20, 50]);
    let guards = held(&client(&cluster).await, 200, 10_000).await;
    sleep(TTL).await;
    let before = cluster.server(0).call_count();
    sleep(3 * TTL).await;
    let calls = cluster.server(0).call_count() - before;
    assert!(calls <= 3 * 10, "{calls} calls in 9 rounds");

    for guard in &guards {
        let left = cluster
            .servers()
            .filter_map(|node| node.ttl(guard.name()))
            .min()
            .unwrap();
        let validity = guard.remaining();
        assert!(
            TTL / 2 < validity && validity < left,
            "{validity:?} of {left:?}"
        );
    }
}

fn count_lost(guards: &[LockGuard]) -> usize {
    guards.iter().filter(|guard| !guard.is_held()).count()
}

/// Counts the leases lost while all nodes reply after `latency`, with a `node_timeout` of 500 ms.
async fn lost_at(count: usize, latency: u64, ttl: u64) -> usize {
    let cluster = nodes(&[5; 3]);
    let redlock = client(&cluster).await;
    let guards = held(&redlock, count, ttl).await;
    sleep(millis(ttl / 4)).await;
    assert_eq!(count_lost(&guards), 0);
    lengthen(&cluster, millis(latency));
    sleep(millis(ttl)).await;
    count_lost(&guards)
}

#[tokio::test(start_paused = true)]
async fn l6_many_leases_survive_a_rise_in_latency() {
    let mut lost = Vec::new();
    // The second case has more leases than there may be renewals in flight.
    for (count, ttl, latency) in [(300, 10_000, 490), (3500, 10_000, 450)] {
        let gone = lost_at(count, latency, ttl).await;
        if gone > 0 {
            lost.push((count, ttl, latency, gone));
        }
    }
    assert!(lost.is_empty(), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn l6_leases_of_two_lengths_survive_a_rise_in_latency() {
    let cluster = nodes(&[5; 3]);
    let redlock = client(&cluster).await;
    let mut guards = held(&redlock, 300, 10_000).await;
    for n in 0..30 {
        guards.push(redlock.lock(format!("s{n}"), millis(1600)).await.unwrap());
    }
    lengthen(&cluster, millis(470));
    sleep(TTL).await;
    assert_eq!(count_lost(&guards), 0);
}

#[tokio::test(start_paused = true)]
async fn l6_many_leases_survive_varying_latency() {
    let mut lost = Vec::new();
    for count in [1, 40] {
        for (low, high) in [(5u64, 400u64), (50, 450), (5, 250), (100, 490)] {
            let cluster = nodes(&[5; 3]);
            let redlock = client(&cluster).await;
            let guards = held(&redlock, count, 10_000).await;

            for n in 0..500u64 {
                let of = |node: u64| {
                    if (n * 7 + node * 3).is_multiple_of(5) {
                        low
                    } else {
                        high
                    }
                };
                for (node, at) in cluster.servers().zip(0..) {
                    node.set_latency(millis(of(at)));
                }
                sleep(millis(50)).await;
            }

            let gone = count_lost(&guards);
            if gone > 0 {
                lost.push((count, low, high, gone));
            }
        }
    }
    assert!(lost.is_empty(), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn l6_a_renewal_leaves_time_for_a_reply() {
    let mut lost = Vec::new();
    for ttl in [100u64, 300, 1000, 1300, 1500] {
        for back in [1u64, 2, 10] {
            let cluster = MemoryDeployment::new(3);
            let redlock = client(&cluster).await;
            sleep(millis(ttl * 7 % 31)).await;
            let guard = redlock.lock("r", millis(ttl)).await.unwrap();
            let validity = millis(ttl) - millis(2) - millis(ttl) / 100;

            sleep(millis(1)).await;
            let latency = (validity / 3).min(millis(500)) - millis(back);
            lengthen(&cluster, latency);
            if timeout(millis(ttl * 50), guard.lost()).await.is_ok() {
                lost.push((ttl, back));
            }
        }
    }
    assert!(lost.is_empty(), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn l6_a_renewal_does_not_wait_behind_requests() {
    for crowd in [0, 600] {
        let cluster = MemoryDeployment::new(3);
        let redlock = unbounded(&cluster).await;
        let other = with_defaults(&cluster).await;
        let _q = other.lock("q", 10 * TTL).await.unwrap();

        // This node is slow, but replies in time.
        cluster.server(2).set_latency(millis(450));
        let waiters: Vec<_> = (0..crowd)
            .map(|_| tokio::spawn(redlock.lock("q", 10 * TTL).wait_forever()))
            .collect();
        sleep(millis(1)).await;

        let guard = redlock.lock("r", TTL).await.unwrap();
        sleep(millis(100)).await;
        cluster.server(0).stop();
        let lost = timeout(TTL, guard.lost()).await;
        for waiter in &waiters {
            waiter.abort();
        }

        assert!(
            lost.is_err(),
            "crowd {crowd}: L6: two of three nodes answer within node_timeout: {lost:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l6_f2_a_rise_in_latency_costs_no_lease_and_no_place() {
    let mut fails = Vec::new();
    let ttl = secs(10);

    for (crowd, latency) in [(0, 450), (300, 450)] {
        let cluster = MemoryDeployment::new(3);
        let redlock = unbounded(&cluster).await;
        let other = FifoRedlock::builder()
            .memory(&cluster)
            .fifo_queue_length(None)
            .connect()
            .await
            .unwrap();
        let _q = other.lock("q", ttl).await.unwrap();
        let guard = redlock.lock("r", ttl).await.unwrap();
        let waiters: Vec<_> = (0..crowd)
            .map(|_| tokio::spawn(redlock.lock("q", ttl).wait_forever()))
            .collect();

        sleep(secs(5)).await;
        lengthen(&cluster, millis(latency));
        let lost = timeout(2 * TTL, guard.lost()).await;
        let line = other.admin().inspect("q").await.unwrap().waiters().len();
        if lost.is_ok() || line != crowd {
            fails.push((crowd, latency, line));
        }
        for waiter in &waiters {
            waiter.abort();
        }
    }
    assert!(fails.is_empty(), "L6: {fails:?}");
}

#[tokio::test(start_paused = true)]
async fn started_extension_outlives_the_ttl_until_it_is_stopped() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("shorts", TTL).auto_extend(false).await.unwrap();
    guard.set_auto_extend(true);
    sleep(TTL * 2).await;
    guard.verify().await.unwrap();
    guard.set_auto_extend(false);
    assert_eq!(guard.lost().await, LeaseLost::Expired);
    assert!(client.lock("shorts", TTL).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn starting_the_extension_does_not_revive_a_lost_lease() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client
        .lock("shorts", Duration::from_millis(300))
        .auto_extend(false)
        .await
        .unwrap();

    guard.lost().await;
    guard.set_auto_extend(true);
    assert_eq!(
        guard.verify().await.kind(),
        Err(ErrorKind::Lost(LeaseLost::Expired))
    );
}

#[tokio::test(start_paused = true)]
async fn extension_never_brings_a_flushed_lock_back() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("shorts", TTL).await.unwrap();

    for place in 0..3 {
        cluster.server(place).flush();
    }
    assert_eq!(guard.lost().await, LeaseLost::QuorumLost);
    assert!(matches!(
        guard.verify().await.kind(),
        Err(ErrorKind::Lost(_))
    ));

    sleep(TTL).await;
    assert_eq!(values(&cluster, "shorts"), [None, None, None]);
    let next = client.try_lock("shorts", TTL).await.decided().unwrap();
    let next = next.expect("it is free");
    drop(guard);
    sleep(TTL).await;
    next.verify().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_guard_holds_no_longer_than_it_may() {
    let cluster = MemoryDeployment::new(3);
    let client = FifoRedlock::builder()
        .memory(&cluster)
        .max_hold(TTL * 2)
        .connect()
        .await
        .unwrap();
    std::mem::forget(client.lock("shorts", TTL).await.unwrap());
    sleep(TTL).await;
    assert!(client.try_lock("shorts", TTL).await.is_taken());
    let next = client.lock("shorts", TTL).wait_forever().await.unwrap();
    assert!(next.is_held());
}

//! Several locks at once: what they cost, and callers that give up or are seldom polled.

use futures::FutureExt;
use redlock_fifo::LeaseLost;
use redlock_fifo::{
    ErrorKind, NodeError, NodeErrorKind, admin::Handoff, testing::MemoryDeployment,
};
use test_support::Attempt;
use tokio::time::{Instant, sleep, timeout};

use crate::rig::{
    Outcome, RawKeys, TTL, assert_invalid, client, dies, millis, nodes, patient, secs, settle,
    with_defaults,
};

/// Counts the calls to one node while the client waits for `count` names, and while it holds them.
async fn calls_for(count: usize) -> [u64; 2] {
    let cluster = nodes(&[2; 3]);
    let redlock = client(&cluster).await;
    let names: Vec<_> = (0..count).map(|name| format!("r{name:03}")).collect();

    // Each name becomes free a little after the previous one, so no two are acquired together.
    for (name, place) in names.iter().zip(1..) {
        for node in cluster.servers() {
            assert!(node.set_nx(name, "other", place * millis(50)));
        }
    }

    let guard = redlock.lock_all(&names, TTL).await.unwrap();
    let waiting = cluster.server(0).call_count();
    sleep(3 * TTL).await;
    guard.release().await.unwrap();
    [waiting, cluster.server(0).call_count() - waiting]
}

#[tokio::test(start_paused = true)]
async fn the_calls_grow_linearly_with_the_names() {
    let few = calls_for(10).await;
    let many = calls_for(80).await;
    println!("calls waiting and holding: {few:?} for 10 names, {many:?} for 80");
    assert!(
        many[0] <= 10 * few[0] && many[1] <= 10 * few[1],
        "{few:?}, then {many:?}"
    );
}

/// The caller is polled as in a `select!` loop whose other arm takes 7 s.
#[tokio::test(start_paused = true)]
async fn f6_c4_a_caller_that_is_seldom_polled_keeps_its_place() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let held = other.lock("a", TTL).await.unwrap();
    let mut all = redlock.lock_all(["a", "b"], TTL);
    assert!(timeout(millis(50), &mut all).await.is_err());

    let behind = tokio::spawn(other.lock("a", TTL));
    sleep(millis(6000)).await;
    held.release().await.unwrap();
    sleep(millis(1000)).await;
    assert!(!behind.is_finished());

    all.await.unwrap().release().await.unwrap();
    behind.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_if_one_of_many_names_is_refused() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let names = (0..40).map(|name| name.to_string()).chain([String::new()]);
    assert_invalid(redlock.lock_all(names, TTL).await, "empty");
    assert_invalid(redlock.semaphore("", 3).acquire(TTL).await, "empty");
    sleep(TTL).await;
    assert!(cluster.server(0).keys_in_use().is_empty());
}

/// The first name is deleted while the call waits for the second. Another client retakes the second
/// name as soon as the call releases it.
#[tokio::test(start_paused = true)]
async fn l1_a_call_that_keeps_starting_over_ends_at_its_timeout() {
    let cluster = nodes(&[2; 3]);
    let redlock = with_defaults(&cluster).await;
    let other = client(&cluster).await;
    let mut held = other.lock("b", TTL).await.unwrap();
    let all = tokio::spawn(redlock.lock_all(["a", "b"], millis(300)));

    for _ in 0..60 {
        sleep(millis(100)).await;
        for node in cluster.servers() {
            node.delete("a");
        }
        let mut next = other.lock("b", TTL).enqueue().await.unwrap();
        sleep(millis(200)).await;
        drop(held);
        held = next.acquire().await.unwrap();
    }

    let outcome = all.now_or_never().expect("it has ended").unwrap();
    let kinds = Vec::from_iter(test_support::causes(&outcome).iter().map(NodeError::kind));
    assert_eq!(kinds, [NodeErrorKind::NoLease; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_try_ends_within_a_few_round_trips_if_a_later_name_is_held() {
    let redlock = client(&nodes(&[2; 3])).await;
    let _held = redlock.lock("b", TTL).await.unwrap();
    let asked = Instant::now();
    assert!(
        redlock
            .lock_all(["a", "b"], TTL)
            .try_acquire()
            .await
            .is_taken()
    );
    assert!(asked.elapsed() <= millis(10), "{:?}", asked.elapsed());
    assert!(redlock.try_lock("a", TTL).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn f6_a_call_keeps_its_leases_if_the_node_hangs_while_it_raises_its_token() {
    let cluster = nodes(&[10]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let held = other.lock("b", TTL).await.unwrap();
    let all = tokio::spawn(redlock.lock_all(["a", "b"], TTL));

    sleep(secs(1)).await;
    let later = tokio::spawn(other.lock("a", TTL));
    sleep(secs(1)).await;

    // The handoff of "b" arrives with the reply to the release. The call then raises its token.
    held.release().await.unwrap();
    cluster.server(0).pause();
    sleep(millis(600)).await;
    cluster.server(0).resume();
    let guard = timeout(secs(1), all).await.unwrap().unwrap().unwrap();
    assert!(!later.is_finished());
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn many_names_take_a_few_round_trips_after_the_first_is_free() {
    let cluster = nodes(&[10]);
    let redlock = client(&cluster).await;
    let asked = Instant::now();
    assert!(cluster.server(0).set_nx("r000", "other", millis(30)));
    let _all = redlock
        .lock_all((0..500).map(|name| format!("r{name:03}")), TTL)
        .await
        .unwrap();
    assert!(asked.elapsed() <= millis(120), "{:?}", asked.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_guard_that_has_lost_one_name_renews_no_other() {
    let redlock = client(&nodes(&[2; 3])).await;
    let guard = redlock.lock_all(["a", "b"], TTL).await.unwrap();
    let seen = redlock.admin().inspect("a").await.unwrap();

    redlock
        .admin()
        .revoke("a", seen.holders()[0].id(), Handoff::AfterTtl)
        .await
        .unwrap();
    sleep(TTL / 2).await;
    assert!(!guard.is_held());

    guard.set_auto_extend(true);
    guard.extend(10 * TTL).await.unwrap_err();
    sleep(TTL).await;
    assert!(redlock.try_lock("b", TTL).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_try_that_was_slow_does_not_keep_its_names_for_a_second_one() {
    let redlock = client(&nodes(&[2; 3])).await;
    let _held = redlock.lock("b", TTL).await.unwrap();
    let mut attempt = Box::pin(redlock.lock_all(["a", "b"], TTL).try_acquire());
    assert!((&mut attempt).now_or_never().is_none());
    sleep(secs(4)).await;
    assert!(timeout(millis(10), attempt).await.unwrap().is_taken());
}

#[tokio::test(start_paused = true)]
async fn several_locks_are_acquired_and_released_together() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;
    let guard = client.lock_all(["b", "a", "b"], TTL).await.unwrap();
    assert_eq!(guard.name(), "a");

    let before = guard.fencing_token();
    for name in ["a", "b"] {
        assert!(other.try_lock(name, TTL).await.is_taken());
    }
    assert!(
        other
            .lock_all(["b", "c"], TTL)
            .try_acquire()
            .await
            .is_taken()
    );

    drop(
        other
            .lock("c", TTL)
            .wait_timeout(TTL / 2)
            .await
            .expect("c5: it keeps nothing"),
    );
    guard.release().await.unwrap();
    let guard = other
        .lock_all(["a", "b"], TTL)
        .try_acquire()
        .await
        .expect("all free");
    assert!(guard.fencing_token() > before, "s2");

    guard.extend(TTL).await.unwrap();
    assert!(guard.is_held() && guard.remaining() > TTL / 2);
}

#[tokio::test(start_paused = true)]
async fn f6_a_caller_that_waits_for_one_name_keeps_the_earlier_ones_and_blocks_no_later_one() {
    let cluster = MemoryDeployment::new(3);
    let client = crate::rig::client(&cluster).await;
    let other = crate::rig::client(&cluster).await;
    let held = other.lock("b", TTL).await.unwrap();
    let all = tokio::spawn(client.lock_all(["a", "b", "c"], TTL));
    settle().await;

    let meanwhile = other.lock("c", TTL).await.unwrap();
    assert!(other.try_lock("a", TTL).await.is_taken());

    held.release().await.unwrap();
    settle().await;
    let mut later = other.lock("c", TTL).enqueue().await.unwrap();
    meanwhile.release().await.unwrap();
    let guard = all.await.unwrap().unwrap();
    assert!(later.acquire().now_or_never().is_none());

    let last = guard.fencing_token();
    guard.release().await.unwrap();
    assert!(later.acquire().await.unwrap().fencing_token() > last);
}

#[tokio::test(start_paused = true)]
async fn several_locks_that_are_not_renewed_begin_with_their_full_ttl() {
    let cluster = MemoryDeployment::new(3);
    let client = crate::rig::client(&cluster).await;
    let ttl = TTL / 10;
    let held = client.lock("b", TTL).await.unwrap();
    let all = client.lock_all(["a", "b"], ttl).auto_extend(false);

    let release = async {
        settle().await;
        sleep(ttl / 2).await;
        held.release().await.unwrap();
    };
    let (guard, ()) = tokio::join!(all, release);
    let guard = guard.unwrap();
    assert!(guard.remaining() > ttl / 2, "{:?}", guard.remaining());
    assert_eq!(guard.lost().await, LeaseLost::Expired);
}

#[tokio::test(start_paused = true)]
async fn c5_a_caller_that_gives_up_on_several_locks_leaves_none_behind() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;
    let held = other.lock("b", TTL).await.unwrap();

    let all = client
        .lock_all(["a", "b", "c"], TTL)
        .wait_timeout(millis(300))
        .await;
    assert!(
        matches!(all.kind(), Err(ErrorKind::TimedOut { .. })),
        "{all:?}"
    );

    let free = other
        .lock_all(["a", "c"], TTL)
        .wait_timeout(TTL / 2)
        .await
        .unwrap();
    drop((held, free));
}

#[tokio::test(start_paused = true)]
async fn l2_a_caller_that_dies_while_it_waits_keeps_its_earlier_names_for_their_ttl() {
    let cluster = MemoryDeployment::new(1);
    let ttl = secs(300);
    assert!(cluster.server(0).set_nx("b", "other", TTL));

    let asked = Instant::now();
    dies(patient(&cluster), async |redlock| {
        let mut ticket = redlock.lock_all(["a", "b"], ttl).enqueue().await.unwrap();
        assert!(timeout(secs(1), ticket.acquire()).await.is_err());
        ticket
    })
    .await;

    let redlock = client(&cluster).await;
    for (name, taken_for) in [("b", TTL), ("a", ttl)] {
        let _guard = redlock.lock(name, TTL).await.unwrap();
        assert_eq!(asked.elapsed().as_secs(), taken_for.as_secs(), "{name}");
    }
}

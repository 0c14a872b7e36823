//! The client's events, levels and fields, checked against the page that lists them.

use std::{collections::BTreeSet, time::Duration};

use futures::FutureExt;
use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost, testing::MemoryDeployment};
use test_support::{
    Attempt,
    events::{Listener, listed},
};
use tokio::time::{advance, sleep};

use crate::rig::{Outcome, RawKeys, TIMEOUT};

const TTL: Duration = Duration::from_secs(9);

#[test]
fn the_page_lists_every_event_above_debug_and_no_other() {
    let source = concat!(
        include_str!("../../src/telemetry/calls.rs"),
        include_str!("../../src/telemetry/nodes.rs"),
        include_str!("../../src/telemetry/requests.rs"),
    );

    let mut told = BTreeSet::new();
    for call in ["log!(", "info!(", "warn!(", "error!("] {
        for (at, _) in source.match_indices(call) {
            let mut depth = 0;
            let end = source[at..].find(|letter| {
                depth += i32::from(letter == '(') - i32::from(letter == ')');
                depth == 0 && letter == ')'
            });
            let words: Vec<_> = source[at..at + end.unwrap()].split('"').collect();
            if !words[0].contains("debug,") {
                told.insert(words[words.len() - 2]);
            }
        }
    }
    assert_eq!(told, listed().keys().copied().collect());
}

async fn client(cluster: &MemoryDeployment) -> FifoRedlock {
    let builder = FifoRedlock::builder().memory(cluster).client_name("web-1");
    builder.connect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_healthy_client_logs_at_debug_only() {
    let (listener, _guard) = Listener::listen();
    let redlock = client(&MemoryDeployment::new(3)).await;
    let first = redlock.lock("a", TTL).await.unwrap();
    let one = first.fencing_token();
    let two = redlock.lock("a", TTL).enqueue().await.unwrap();
    let third = redlock.lock("a", TTL).enqueue().await.unwrap();

    sleep(Duration::from_secs(4)).await;
    drop(third);
    first.release().await.unwrap();
    let mut two = two;
    let second = two.acquire().await.unwrap();
    drop(second);
    redlock.shutdown(TIMEOUT).await.unwrap();

    let told = listener.told();
    assert!(told.iter().all(|told| told.level == "DEBUG"), "{told:#?}");
    let names = listener.names();
    let expected = [
        "connected",
        "connected",
        "connected",
        "lock acquired",
        "in the queue",
        "in the queue",
        "lease renewed",
        "left the queue",
        "lock released",
        "lock acquired",
        "lock released",
    ];
    assert_eq!(names, expected);

    let events: Vec<_> = told.iter().filter(|told| !told.name().is_empty()).collect();
    let [
        ..,
        acquired,
        in_queue,
        behind,
        renewed,
        left,
        released,
        handed,
        _,
    ] = *events
    else {
        panic!("{events:#?}");
    };
    assert_eq!(acquired.get("lock"), "a");
    assert!(
        acquired.get("holder_id").contains(":web-1:"),
        "{acquired:?}"
    );
    assert_eq!(acquired.number("fencing_token"), one);
    assert_eq!(acquired.number("wait_ms"), 0);
    assert!(
        !acquired.fields.contains_key("ticket"),
        "it never stood in the queue"
    );
    assert_eq!(
        (in_queue.number("position"), behind.number("position")),
        (0, 1)
    );
    assert!(in_queue.number("ticket") < behind.number("ticket"));

    // The margin is the validity minus a third of the ttl, rounded to an eighth of that third.
    assert!(
        (5800..6300).contains(&renewed.number("margin_ms")),
        "{renewed:?}"
    );
    assert_eq!((left.number("position"), left.number("wait_ms")), (1, 4000));
    assert_eq!(
        (released.number("held_ms"), released.number("fencing_token")),
        (4000, one)
    );
    assert_eq!(handed.number("wait_ms"), 4000);
    assert_eq!(handed.number("ticket"), in_queue.number("ticket"));

    let calls: Vec<_> = listener.spans();
    let calls: Vec<_> = calls
        .iter()
        .map(|span| (span.get("call"), span.get("fencing_token")))
        .collect();
    let first = one.to_string();

    let second = handed.number("fencing_token").to_string();
    let expected = [
        ("lock", &*first),
        ("enqueue", ""),
        ("enqueue", ""),
        ("acquire", &*second),
    ];
    assert_eq!(calls, expected);
}

#[tokio::test(start_paused = true)]
async fn every_renewal_is_logged_once_on_any_number_of_nodes() {
    for nodes in 1..=5 {
        let redlock = client(&MemoryDeployment::new(nodes)).await;
        let (listener, _listening) = Listener::listen();
        let _guard = redlock.lock("a", TTL).await.unwrap();
        sleep(TTL * 5 / 6).await;
        assert_eq!(
            listener.names(),
            ["lock acquired", "lease renewed", "lease renewed"],
            "{nodes}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_reports_which_nodes_failed_and_how_long_it_was_held() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let (listener, _guard) = Listener::listen();
    let guard = redlock.lock("a", TTL).await.unwrap();

    sleep(Duration::from_secs(10)).await;
    cluster.server(0).stop();
    cluster.server(2).pause();
    assert_eq!(guard.lost().await, LeaseLost::Expired);

    let lost = listener.only("lease lost");
    assert_eq!(lost.level, "WARN");
    let faults = "redis://memory-0:6379/0: connection refused; \
        redis://memory-2:6379/0: no reply in time";
    assert_eq!(lost.get("faults"), faults);
    assert_eq!(lost.get("cause"), "it ran out before it was extended");
    assert!(lost.get("help").contains("`faults`"), "{lost:?}");
    assert!(
        (16_000..19_000).contains(&lost.number("held_ms")),
        "{lost:?}"
    );
    assert!(lost.number("overdue_ms") < 5, "{lost:?}");

    // Only the hung node's calls are logged. A node that is down would add an event for every call.
    let told = listener.told();
    let failed = told.iter().filter(|told| told.name() == "call failed");
    let failed: BTreeSet<_> = failed
        .map(|told| (told.get("node"), told.get("error")))
        .collect();
    let hung = ("redis://memory-2:6379/0", "no reply in time");
    assert_eq!(failed, BTreeSet::from([hung]));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_ends_by_max_hold_says_so() {
    let redlock = client(&MemoryDeployment::new(3)).await;
    let (listener, _guard) = Listener::listen();
    let lock = redlock.lock("a", TTL).max_hold(TTL);
    assert_eq!(lock.await.unwrap().lost().await, LeaseLost::MaxHold);
    let lost = listener.only("lease lost");
    assert!(lost.get("help").contains("max_hold"), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_lost_in_a_pause_reports_how_long_the_pause_was() {
    let redlock = client(&MemoryDeployment::new(3)).await;
    let (listener, _guard) = Listener::listen();
    let guard = redlock.lock("a", TTL).await.unwrap();
    // Nothing of this process runs meanwhile.
    advance(Duration::from_secs(60)).await;
    assert!(guard.lost().await == LeaseLost::Expired);
    let lost = listener.only("lease lost");
    assert_eq!(lost.get("faults"), "");
    assert!(
        (51_000..51_200).contains(&lost.number("overdue_ms")),
        "{lost:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_lease_whose_keys_were_deleted_reports_that_cause() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let (listener, _guard) = Listener::listen();
    let guard = redlock.lock("a", TTL).await.unwrap();
    let other = redlock.lock("b", TTL).await.unwrap();

    for place in 0..2 {
        cluster.server(place).delete("a");
        cluster.server(place).delete("b");
    }
    other.release().await.unwrap_err();
    listener.only("lease was lost before its release");
    assert_eq!(guard.lost().await, LeaseLost::QuorumLost);

    let lost = listener.only("lease lost");
    assert_eq!(
        lost.get("faults"),
        "redis://memory-0:6379/0: no longer has the lease; redis://memory-1:6379/0: no longer has the lease"
    );
    assert!(lost.get("help").contains("maxmemory-policy"), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_nobody_polls_is_warned_of_once_a_minute() {
    let redlock = client(&MemoryDeployment::new(3)).await;
    let (listener, _guard) = Listener::listen();
    let held = redlock.lock("a", TTL).await.unwrap();
    let one = redlock.lock("a", TTL).enqueue().await.unwrap();
    let two = redlock.lock("a", TTL).enqueue().await.unwrap();

    drop(held);
    sleep(Duration::from_secs(20)).await;
    let told = listener.told();
    let unpolled = told
        .iter()
        .filter(|told| told.name() == "granted, but nobody took it");
    let levels: Vec<_> = unpolled
        .map(|told| (&*told.level, told.number("granted_ms")))
        .collect();
    assert_eq!(levels, [("WARN", 5000), ("DEBUG", 5000)]);
    drop((one, two));
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_guard_logs_its_error() {
    let redlock = client(&MemoryDeployment::new(3)).await;
    let (listener, _guard) = Listener::listen();
    let held = redlock.lock("a", TTL).await.unwrap();

    let lock = redlock.lock("a", TTL).wait_timeout(Duration::from_secs(1));
    assert!(matches!(lock.await.kind(), Err(ErrorKind::TimedOut { .. })));
    let told = listener.only("no lock");
    assert_eq!(told.get("lock"), "a");
    assert!(
        told.get("error")
            .contains("timed out after 1.0s while next in the queue (the lease in the way")
    );
    assert_eq!(listener.only("left the queue").number("wait_ms"), 1000);
    assert!(redlock.try_lock("a", TTL).await.is_taken());

    listener.only("left the queue");
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn a_quorum_that_is_missing_is_warned_of_once_a_minute() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let (listener, _guard) = Listener::listen();

    for node in cluster.servers().skip(1) {
        node.stop();
    }
    let refused = async || redlock.lock("a", TTL).await.unwrap_err();
    for _ in 0..3 {
        refused().await;
    }

    let warned = listener.only("locks are unavailable");
    assert_eq!((&*warned.level, warned.get("lock")), ("WARN", "a"));
    assert!(
        warned.get("error").contains("redis://memory-2:6379/0"),
        "{warned:?}"
    );

    sleep(Duration::from_secs(60)).await;
    refused().await;
    let told = listener.told();
    let suppressed: Vec<_> = told
        .iter()
        .filter(|told| told.name() == "locks are unavailable")
        .map(|told| told.number("suppressed"))
        .collect();
    assert_eq!(suppressed, [0, 2]);
}

/// The process stalled past the end of the lease, and nothing has checked the lease since.
#[tokio::test(start_paused = true)]
async fn s3_a_guard_that_is_dropped_after_its_lease_expired_is_reported_as_lost() {
    let (listener, _guard) = Listener::listen();
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let lost = guard.lost();
    let _ = tokio::time::advance(2 * TTL).now_or_never();
    drop(guard);
    assert_eq!(lost.await, LeaseLost::Expired);
    let names = listener.names();
    assert!(names.contains(&"lease lost".to_owned()), "{names:?}");
    assert!(!names.contains(&"lock released".to_owned()), "{names:?}");
}

/// Whether a client logs that it has stopped when its runtime ends after `work`. One of its three
/// nodes hangs.
fn stops_after(work: impl AsyncFnOnce(FifoRedlock)) -> bool {
    let (listener, _guard) = Listener::listen();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();

    runtime.block_on(async {
        let cluster = MemoryDeployment::new(3);
        cluster.server(2).pause();
        work(client(&cluster).await).await;
    });
    drop(runtime);
    listener
        .told()
        .iter()
        .any(|told| told.name() == "client stopped")
}

#[test]
fn a_client_that_has_released_everything_ends_silently() {
    assert!(!stops_after(async |redlock| {
        redlock
            .lock("a", TTL)
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }));
    assert!(!stops_after(async |redlock| {
        drop(redlock.lock("a", TTL).await.unwrap());
        redlock.shutdown(TIMEOUT).await.unwrap();
    }));
    assert!(stops_after(async |redlock| drop(
        redlock.lock("a", TTL).await.unwrap()
    )));
}

#[test]
fn a_client_that_ends_without_leaving_its_term_says_so() {
    for shuts_down in [false, true] {
        let (listener, _listening) = Listener::listen();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(async {
                let memory = MemoryDeployment::replicated(redlock_fifo::testing::Topology::Address);
                let redlock = FifoRedlock::builder()
                    .memory(&memory)
                    .connect()
                    .await
                    .unwrap();
                if shuts_down {
                    redlock.shutdown(TTL).await.unwrap();
                }
            });

        let has_warned = listener
            .names()
            .iter()
            .any(|name| name == "client ended without leaving");
        assert_eq!(has_warned, !shuts_down);
    }
}

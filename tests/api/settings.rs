//! Settings and arguments that cannot work are refused, and those at the edge of what can work do.

use std::{sync::mpsc, time::Duration};

use redlock_fifo::{
    ArgumentError, BuildError, FifoRedlock, FifoRedlockBuilder, LockError, MemoryCluster,
};
use tokio::time::sleep;

use crate::rig::{client, ends, millis, nodes, patient};

const TTL: Duration = Duration::from_secs(9);

async fn refusal(builder: FifoRedlockBuilder) -> BuildError {
    builder.connect().await.expect_err("it is refused")
}

fn on(urls: &[&str]) -> FifoRedlockBuilder {
    urls.iter().fold(FifoRedlock::builder(), FifoRedlockBuilder::node)
}

#[tokio::test(start_paused = true)]
async fn no_nodes_are_too_few() {
    assert_eq!(refusal(FifoRedlock::builder()).await, BuildError::NoNodes);
    let empty = MemoryCluster::new(0);
    let builder = FifoRedlock::builder().memory(&empty);
    assert_eq!(refusal(builder).await, BuildError::NoNodes);
    let none = FifoRedlock::connect([""; 0]).await;
    assert!(matches!(none, Err(BuildError::NoNodes)));
}

#[tokio::test(start_paused = true)]
async fn one_address_is_one_node_however_it_is_spelt() {
    for twins in [
        ["redis://a", "redis://a"],
        ["redis://a", "redis://A:6379/"],
        ["redis://user:secret@a", "redis://a/3?protocol=resp2"],
        ["redis+unix:///run/a", "unix:///run/a?db=2"],
    ] {
        let error = refusal(on(&["redis://b", twins[0], twins[1]])).await;
        assert!(
            matches!(error, BuildError::SameAddress { first: 1, second: 2, .. }),
            "{twins:?}: {error:?}"
        );
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }
    let (one, other) = (MemoryCluster::new(2), MemoryCluster::new(3));
    let builder = FifoRedlock::builder().memory(&one).memory(&other).memory(&other.clone());
    let error = refusal(builder).await;
    assert!(matches!(error, BuildError::SameAddress { first: 2, second: 5, .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_url_that_cannot_be_read_is_named_by_its_place_and_not_repeated() {
    for url in [
        "",
        "cat://hog",
        "redis://",
        "redis://user:secret@:99999",
        "redis://user:secret@host:port",
        "redis://user:secret@host/nonsense",
        "http://user:secret@host",
        "user:secret@host",
    ] {
        let error = refusal(on(&["redis://a", url])).await;
        assert!(matches!(error, BuildError::InvalidUrl { node: 1, .. }), "{url}: {error:?}");
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }
    let builder = on(&["redis://user:secret@a"]);
    assert!(!format!("{builder:?}").contains("secret"), "{builder:?}");
}

#[tokio::test(start_paused = true)]
async fn settings_that_cannot_work_are_named() {
    let cluster = MemoryCluster::new(3);
    let base = || FifoRedlock::builder().memory(&cluster);
    for (name, builder) in [
        ("retry_count", base().retry_count(0)),
        ("fifo_retry_count", base().fifo_retry_count(0)),
        ("fifo_queue_length", base().fifo_queue_length(0)),
        ("fifo_ephemeral_ttl", base().fifo_ephemeral_ttl(Duration::ZERO)),
        ("node_timeout", base().node_timeout(Duration::ZERO)),
        ("node_timeout", base().node_timeout(millis(1))),
        ("fifo_ephemeral_ttl", base().fifo_ephemeral_ttl(millis(99))),
        ("restart_grace", base().restart_grace(millis(1000))),
        ("key_prefix", base().key_prefix("{")),
        ("key_prefix", base().key_prefix("a{")),
        ("clock_drift_factor", base().clock_drift_factor(0.6)),
        ("max_hold", base().max_hold(Duration::ZERO)),
        ("client_name", base().client_name("")),
        ("client_name", base().client_name("x".repeat(129))),
        ("key_prefix", base().key_prefix("x".repeat(16 * 1024))),
    ] {
        let error = refusal(builder).await;
        let BuildError::InvalidSetting { setting, .. } = error else {
            panic!("{name}: {error:?}");
        };
        assert_eq!(setting, name);
    }
    let mixed = base().node("redis://a");
    assert_eq!(refusal(mixed).await, BuildError::MixedNodes);
}

#[tokio::test(start_paused = true)]
async fn bad_arguments_are_refused_before_anything_is_sent() {
    let cluster = MemoryCluster::new(3);
    let client = FifoRedlock::builder().memory(&cluster).connect().await.unwrap();
    let long = "x".repeat(16 * 1024 + 1);
    let names = ["", &long, "a{b", "a}b{c", "r:redlock-fifo:queue", "{r}:redlock-fifo:seq"];
    for name in names {
        let outcome = client.lock(name, TTL).await;
        assert!(
            matches!(outcome, Err(LockError::Argument(_))),
            "{}: {outcome:?}",
            &name[..name.len().min(40)]
        );
    }
    let ttls = [(Duration::ZERO, false), (millis(99), false), (Duration::MAX, true)];
    for (ttl, long) in ttls {
        let Err(LockError::Argument(error)) = client.lock("r", ttl).await else {
            panic!("{ttl:?} is no ttl");
        };
        match error {
            ArgumentError::TtlTooShort { .. } => assert!(!long),
            ArgumentError::TtlTooLong { .. } => assert!(long),
            other => panic!("{ttl:?}: {other:?}"),
        }
    }
    assert!(cluster.nodes().all(|node| node.calls() == 0));
    assert!(client.lock("x".repeat(16 * 1024), TTL).await.is_ok());
}

/// Whether a lease of this ttl is refused as such, or lives on for many of them.
async fn is_refused_or_lives(ttl: Duration, round_trip: u64) -> bool {
    let cluster = nodes(&[round_trip; 3]);
    let redlock = client(&cluster).await;
    match redlock.lock("r", ttl).await {
        Err(LockError::Argument(_)) => true,
        Err(_) => false,
        Ok(guard) => {
            sleep(50 * ttl).await;
            guard.is_held()
        }
    }
}

/// Two milliseconds are what a round trip takes on a local network that is busy.
#[test]
fn l6_a_ttl_is_refused_or_long_enough_to_be_renewed() {
    ends(async || {
        let mut lost = Vec::new();
        for round_trip in [2, 4] {
            for ttl in [5, 20, 99, 100, 101, 110] {
                if !is_refused_or_lives(millis(ttl), round_trip).await {
                    lost.push((ttl, round_trip));
                }
            }
        }
        assert!(lost.is_empty(), "ttl and round trip in ms: {lost:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn a_prefix_with_a_hash_tag_of_its_own_is_taken() {
    let cluster = MemoryCluster::new(3);
    let redlock = patient(&cluster).key_prefix("{billing}:").connect().await.unwrap();
    let guard = redlock.lock("r", TTL).await.unwrap();
    guard.release().await.unwrap();
}

/// How many calls one node carries out per second of a lease that is extended every nanosecond.
#[test]
fn an_auto_extension_without_a_pause_sends_few_renewals() {
    for round_trip in [0, 1] {
        ends(async move || {
            let cluster = nodes(&[round_trip; 3]);
            let redlock = client(&cluster).await;
            let lock = redlock.lock("r", TTL).auto_extend(false);
            let guard = lock.await.unwrap();
            let before = cluster.node(0).calls();
            if guard.start_auto_extend(Duration::from_nanos(1), TTL).is_err() {
                return;
            }
            sleep(millis(10_000)).await;
            let calls = cluster.node(0).calls() - before;
            assert!(calls <= 1000, "{calls} in ten seconds");
            assert!(guard.is_held());
        });
    }
}

/// How many calls one node carries out in a minute of a lease that is held, once every node has it.
async fn calls_in_a_minute(every: Duration) -> u64 {
    let cluster = MemoryCluster::new(3);
    let redlock = client(&cluster).await;
    let lock = redlock.lock("r", TTL).auto_extend(false);
    let guard = lock.await.unwrap();
    guard.start_auto_extend(every, TTL).unwrap();
    guard.extend(10 * TTL).await.unwrap();
    sleep(TTL).await;
    let before = cluster.node(0).calls();
    sleep(Duration::from_secs(60)).await;
    cluster.node(0).calls() - before
}

/// A third of the ttl is the default interval, but whoever names it means it.
#[tokio::test(start_paused = true)]
async fn an_interval_of_a_third_of_the_ttl_stays_when_the_ttl_changes() {
    let (other, third) =
        (calls_in_a_minute(TTL / 3 - millis(1)).await, calls_in_a_minute(TTL / 3).await);
    assert!(other >= 19, "renewed every three seconds: {other}");
    assert!(third >= 19, "renewed every three seconds: {third}");
}

/// Runs on a thread of its own, in real time: a task that never yields would keep the test from failing.
#[test]
fn l1_attempts_without_a_pause_let_others_run() {
    let (done, finished) = mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let gave_up = runtime.block_on(async {
            let cluster = MemoryCluster::new(3);
            let redlock = FifoRedlock::builder()
                .memory(&cluster)
                .retry_delay(Duration::ZERO)
                .retry_count(u32::MAX)
                .connect()
                .await
                .unwrap();
            cluster.nodes().for_each(|node| node.stop());
            let lock = redlock.lock("r", TTL);
            tokio::time::timeout(millis(200), lock).await.is_err()
        });
        done.send(gave_up).unwrap();
    });
    let finished = finished.recv_timeout(Duration::from_secs(20));
    assert_eq!(finished, Ok(true), "the timeout around it fires");
}

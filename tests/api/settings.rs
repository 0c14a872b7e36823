//! Settings and arguments that cannot work are refused, and borderline ones work.

use std::{sync::mpsc, time::Duration};

use redlock_fifo::{BuildError, Builder, ErrorKind, FifoRedlock, testing::MemoryDeployment};
use tokio::time::sleep;

use crate::rig::{Outcome, assert_invalid, client, ends, millis, nodes, patient};

const TTL: Duration = Duration::from_secs(9);

/// The message of a refusal that names the setting `name`.
async fn refusal_of(name: &str, builder: Builder) -> String {
    let error = builder.connect().await.expect_err("it is refused");
    assert!(
        matches!(error, BuildError::InvalidSetting { setting, .. } if setting == name),
        "{name}: {error:?}"
    );
    assert!(
        !format!("{error} {error:?}").contains("secret"),
        "{error:?}"
    );
    error.to_string()
}

fn on(urls: &[&str]) -> Builder {
    FifoRedlock::builder().nodes(urls)
}

#[tokio::test(start_paused = true)]
async fn no_nodes_are_too_few() {
    refusal_of("nodes", FifoRedlock::builder()).await;
    refusal_of(
        "nodes",
        FifoRedlock::builder().memory(&MemoryDeployment::new(0)),
    )
    .await;
    let none = FifoRedlock::connect([""; 0]).await;
    assert!(matches!(
        none,
        Err(BuildError::InvalidSetting {
            setting: "nodes",
            ..
        })
    ));
}

#[tokio::test(start_paused = true)]
async fn a_user_without_a_password_is_refused() {
    for url in [
        "redis://secret@a",
        "redis+cluster://secret@a",
        "redis+sentinel://secret@a/one",
    ] {
        let error = refusal_of("nodes", on(&[url])).await;
        assert!(error.contains("a user but no password"), "{url}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_address_is_one_node_however_it_is_spelt() {
    for twins in [
        ["redis://a", "redis://a"],
        ["redis://a", "redis://A:6379/"],
        ["redis://user:secret@a", "redis://a/3?protocol=resp2"],
        ["redis+unix:///run/a", "unix:///run/a?db=2"],
    ] {
        let error = refusal_of("nodes", on(&["redis://b", twins[0], twins[1]])).await;
        assert!(
            error.contains("twice, as nodes 1 and 2"),
            "{twins:?}: {error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_url_is_named_by_its_index_and_not_echoed() {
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
        let error = refusal_of("nodes", on(&["redis://a", url])).await;
        assert!(error.contains("invalid URL for node 1"), "{url}: {error}");
    }

    let builder = on(&["redis://user:secret@a"]);
    assert!(!format!("{builder:?}").contains("secret"), "{builder:?}");
}

#[tokio::test(start_paused = true)]
async fn settings_that_cannot_work_are_named() {
    let cluster = MemoryDeployment::new(3);
    let base = || FifoRedlock::builder().memory(&cluster);

    for (name, builder) in [
        ("retry_count", base().retry_count(0)),
        ("fifo_retry_count", base().fifo_retry_count(0)),
        ("fifo_queue_length", base().fifo_queue_length(0)),
        (
            "fifo_ephemeral_ttl",
            base().fifo_ephemeral_ttl(Duration::ZERO),
        ),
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
        ("memory", base().nodes(["redis://a"])),
    ] {
        refusal_of(name, builder).await;
    }
}

#[tokio::test(start_paused = true)]
async fn bad_arguments_are_refused_before_anything_is_sent() {
    let cluster = MemoryDeployment::new(3);
    let client = FifoRedlock::builder()
        .memory(&cluster)
        .connect()
        .await
        .unwrap();
    let long = "x".repeat(16 * 1024 + 1);
    let names = [
        "",
        &long,
        "a{b",
        "a}b{c",
        "r:redlock-fifo:queue",
        "{r}:redlock-fifo:seq",
    ];

    for name in names {
        let outcome = client.lock(name, TTL).await;
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::InvalidArgument(_))),
            "{}: {outcome:?}",
            &name[..name.len().min(40)]
        );
    }

    for (ttl, reason) in [
        (Duration::ZERO, "too short"),
        (millis(99), "too short"),
        (Duration::MAX, "at most 69 years"),
    ] {
        assert_invalid(client.lock("r", ttl).await, reason);
    }
    assert!(cluster.servers().all(|node| node.call_count() == 0));
    assert!(client.lock("x".repeat(16 * 1024), TTL).await.is_ok());
}

/// Whether a lease with this ttl is either refused as invalid or survives many ttls.
async fn is_refused_or_lives(ttl: Duration, round_trip: u64) -> bool {
    let cluster = nodes(&[round_trip; 3]);
    let redlock = client(&cluster).await;
    match redlock.lock("r", ttl).await {
        Err(error) => matches!(error.kind(), ErrorKind::InvalidArgument(_)),
        Ok(guard) => {
            sleep(50 * ttl).await;
            guard.is_held()
        }
    }
}

/// A round trip on a busy local network takes two milliseconds.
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
async fn a_prefix_with_its_own_hash_tag_is_accepted() {
    let cluster = MemoryDeployment::new(3);
    let redlock = patient(&cluster)
        .key_prefix("{billing}:")
        .connect()
        .await
        .unwrap();
    let guard = redlock.lock("r", TTL).await.unwrap();
    guard.release().await.unwrap();
}

/// Runs on a thread of its own, in real time: a task that never yields would keep the test from
/// failing.
#[test]
fn l1_attempts_without_a_pause_let_others_run() {
    let (done, finished) = mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let gave_up = runtime.block_on(async {
            let cluster = MemoryDeployment::new(3);
            let redlock = FifoRedlock::builder()
                .memory(&cluster)
                .retry_delay(Duration::ZERO)
                .retry_count(u32::MAX)
                .connect()
                .await
                .unwrap();

            for node in cluster.servers() {
                node.stop();
            }
            let lock = redlock.lock("r", TTL);
            tokio::time::timeout(millis(200), lock).await.is_err()
        });
        done.send(gave_up).unwrap();
    });
    let finished = finished.recv_timeout(Duration::from_secs(20));
    assert_eq!(finished, Ok(true), "the timeout around it fires");
}

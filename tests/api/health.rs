//! `health`, and a client that starts before its nodes.

use redlock_fifo::{BuildError, ErrorKind, FifoRedlock, NodeError, testing::MemoryDeployment};
use test_support::Attempt;
use tokio::time::{Instant, sleep};

use crate::rig::{GRACE, TTL, client, secs};

/// A client that is in doubt, and an idle one, have checked on their nodes within these times.
const HEARTBEAT: std::time::Duration = secs(3);
const IDLE_HEARTBEAT: std::time::Duration = secs(21);

/// Asserts that the report and an attempt to lock agree.
async fn assert_ready(redlock: &FifoRedlock, expected: bool) {
    let health = redlock.health();
    let attempt = redlock.try_lock("probe", TTL).await.decided();
    assert_eq!(
        (health.is_ready(), attempt.is_ok()),
        (expected, expected),
        "{health}: {attempt:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn health_turns_bad_and_good_again_and_gives_each_cause() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    assert_ready(&redlock, true).await;

    // The last look has prompted a heartbeat.
    for node in cluster.servers() {
        node.pause();
    }
    sleep(secs(5)).await;
    assert_ready(&redlock, false).await;

    for node in cluster.servers() {
        node.resume();
    }
    sleep(TTL).await;
    cluster.server(0).stop();
    assert_ready(&redlock, true).await;

    cluster.server(1).refuse_writes(true);
    sleep(IDLE_HEARTBEAT).await;
    assert_ready(&redlock, false).await;

    cluster.server(0).restart();
    sleep(secs(10)).await;
    assert_ready(&redlock, false).await;
    let report = redlock.health().to_string();

    for part in [
        "not ready: too few nodes can vote; redis://memory-0:6379/0: the server started recently, so it grants no locks for another 2",
        "; redis://memory-1:6379/0: the server refuses commands with MISCONF (it cannot write to its disk);",
        " redis://memory-2:6379/0: connected",
    ] {
        assert!(report.contains(part), "{report}");
    }

    sleep(GRACE).await;
    assert_ready(&redlock, true).await;
    cluster.server(1).refuse_writes(false);
    sleep(HEARTBEAT).await;
    assert!(
        redlock
            .health()
            .nodes()
            .iter()
            .all(|node| node.problem().is_none())
    );

    redlock.shutdown(TTL).await.unwrap();
    assert_ready(&redlock, false).await;
}

#[tokio::test(start_paused = true)]
async fn requests_of_a_lazy_client_wait_for_the_nodes_within_their_limit() {
    let cluster = MemoryDeployment::new(3);
    for node in cluster.servers() {
        node.stop();
    }
    let redlock = FifoRedlock::builder()
        .memory(&cluster)
        .connect_lazy()
        .unwrap();
    assert_eq!(
        redlock.health().nodes()[0].problem().map(NodeError::kind),
        Some(redlock_fifo::NodeErrorKind::Unreachable)
    );

    let began = Instant::now();
    let error = redlock
        .lock("r", TTL)
        .wait_timeout(secs(2))
        .enqueue()
        .await
        .unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::NoQuorum { .. }) && error.is_retryable(),
        "{error}"
    );
    assert_eq!(began.elapsed(), secs(2));

    let lock = tokio::spawn(redlock.lock("r", TTL));
    let ticket = tokio::spawn(redlock.lock("q", TTL).enqueue());
    sleep(secs(5)).await;
    for node in cluster.servers() {
        node.restart();
    }
    drop((lock.await.unwrap().unwrap(), ticket.await.unwrap().unwrap()));

    assert_eq!(
        began.elapsed().as_secs(),
        7,
        "servers that start together are a new deployment"
    );
    assert_ready(&redlock, true).await;
}

#[tokio::test(start_paused = true)]
async fn connect_tries_until_its_limit() {
    let cluster = MemoryDeployment::new(3);
    for node in cluster.servers() {
        node.stop();
    }
    let builder = FifoRedlock::builder()
        .memory(&cluster)
        .connect_timeout(secs(3));
    let error = builder.clone().connect().await.unwrap_err();
    assert!(
        matches!(&error, BuildError::Unreachable { waited, failures, .. } if *waited == secs(3) && failures.len() == 3)
    );

    let start = async {
        sleep(secs(2)).await;
        for node in cluster.servers() {
            node.restart();
        }
    };
    assert_ready(&tokio::join!(builder.connect(), start).0.unwrap(), true).await;
}

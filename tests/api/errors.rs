//! The errors that a caller sees: each cause has its own, and none of them looks like "locked".

use futures::FutureExt;
use redlock_fifo::testing::MemoryDeployment;
use redlock_fifo::{Error, ErrorKind, FifoRedlock};
use std::{pin::pin, time::Duration};
use test_support::Attempt;

use crate::rig::{Outcome, TIMEOUT, TTL, millis, secs, settle, with_defaults};

#[tokio::test(start_paused = true)]
async fn a_wait_times_out_after_the_configured_number_of_polls() {
    let cluster = MemoryDeployment::new(3);
    let client = FifoRedlock::builder()
        .memory(&cluster)
        .fifo_retry_count(3)
        .retry_delay(Duration::from_millis(50))
        .fifo_retry_delay(Duration::from_millis(50))
        .connect()
        .await
        .unwrap();
    let _guard = client.lock("shorts", TTL).await.unwrap();

    // A poll takes both delays.
    let polls_until = |error: Error| match error.kind() {
        ErrorKind::TimedOut { waited, .. } => waited.as_millis() / 100,
        other => panic!("{other}"),
    };
    let error = client.lock("shorts", TTL).await.unwrap_err();
    assert_eq!(polls_until(error), 3);

    let mut ticket = client.lock("shorts", TTL).enqueue().await.unwrap();
    let error = ticket.acquire().await.unwrap_err();
    assert_eq!(polls_until(error), 3);

    let outcome = ticket.acquire().await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::InvalidArgument(_))),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_is_reported_as_full() {
    let cluster = MemoryDeployment::new(3);
    let client = FifoRedlock::builder()
        .memory(&cluster)
        .fifo_queue_length(2)
        .connect()
        .await
        .unwrap();
    let _guard = client.lock("shorts", TTL).await.unwrap();
    let _first = client.lock("shorts", TTL).enqueue().await.unwrap();
    let _second = client.lock("shorts", TTL).enqueue().await.unwrap();
    settle().await;

    let outcome = client.lock("shorts", TTL).enqueue().await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::QueueFull { waiting: 2, .. })),
        "{outcome:?}"
    );

    let outcome = client.lock("shorts", TTL).wait_timeout(millis(300)).await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::TimedOut { .. })),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn missing_nodes_are_named() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    cluster.server(0).stop();
    cluster.server(2).stop();
    let locked = client
        .lock("shorts", TTL)
        .wait_timeout(millis(300))
        .await
        .map(drop);
    let tried = client.try_lock("shorts", TTL).await.map(drop);
    let queued = client
        .lock("shorts", TTL)
        .wait_timeout(millis(300))
        .enqueue()
        .await
        .map(drop);
    let inspected = client.admin().inspect("shorts").await.map(drop);

    for outcome in [locked, tried, queued, inspected] {
        let Err(ErrorKind::NoQuorum {
            needed, failures, ..
        }) = outcome.kind()
        else {
            panic!("{outcome:?}");
        };
        assert_eq!(needed, 2);
        assert!(failures.len() >= 2, "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_shut_down_says_so() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;
    let guard = other.lock("shorts", TTL).await.unwrap();
    let mine = client.lock("trousers", TTL).await.unwrap();
    let mut ticket = client.lock("shorts", TTL).enqueue().await.unwrap();
    let waiting = tokio::spawn(client.lock("shorts", TTL));
    settle().await;

    let mut shutdown = pin!(client.shutdown(TIMEOUT));
    assert!(shutdown.as_mut().now_or_never().is_none());

    let outcomes = [
        waiting.await.unwrap().map(drop),
        ticket.acquire().await.map(drop),
        client.lock("shorts", TTL).await.map(drop),
        client.try_lock("shorts", TTL).await.map(drop),
        client.lock("shorts", TTL).enqueue().await.map(drop),
    ];
    for outcome in outcomes {
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::ShutDown)),
            "{outcome:?}"
        );
    }

    mine.verify().await.unwrap();
    mine.release().await.unwrap();
    shutdown.await.unwrap();
    guard.release().await.unwrap();
    let again = other.try_lock("shorts", TTL).await.decided().unwrap();
    assert!(again.is_some(), "its places are free at once");
}

#[tokio::test(start_paused = true)]
async fn an_unconfirmed_release_is_not_a_lost_lease() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let ttl = Duration::from_secs(2);
    let guard = client.lock("shorts", ttl).await.unwrap();
    cluster.server(0).stop();
    cluster.server(1).stop();
    let outcome = guard.release().await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn finished_work_is_not_thrown_away_for_an_unconfirmed_release() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let outcome = client
        .lock("shorts", Duration::from_secs(2))
        .run(async |_| {
            cluster.server(0).stop();
            cluster.server(1).stop();
            42
        })
        .await;
    assert_eq!(outcome, Ok(42));
}

#[tokio::test(start_paused = true)]
async fn a_held_lock_excludes_and_the_second_caller_learns_why() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let other = with_defaults(&cluster).await;
    let guard = client.lock("shorts", TTL).await.unwrap();
    let refused = other.lock("shorts", TTL).wait_timeout(secs(2)).await;

    match *refused.unwrap_err().kind() {
        ErrorKind::TimedOut {
            position,
            holder_ttl,
            waited,
            ..
        } => {
            assert!(waited > secs(2) / 2, "{waited:?}");
            assert_eq!(position, 0);
            let left = holder_ttl.expect("somebody holds");
            assert!(Duration::ZERO < left && left <= TTL, "{left:?}");
        }
        ref kind => panic!("{kind:?}"),
    }
    assert!(other.try_lock("shorts", TTL).await.is_taken());
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn the_second_caller_learns_how_many_are_ahead() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let _guard = client.lock("shorts", TTL).await.unwrap();
    let _first = client.lock("shorts", TTL).enqueue().await.unwrap();
    let _second = client.lock("shorts", TTL).enqueue().await.unwrap();
    let third = client.lock("shorts", TTL).wait_timeout(secs(2)).await;
    assert!(
        matches!(third.kind(), Err(ErrorKind::TimedOut { position: 2, .. })),
        "{third:?}"
    );
}

/// The servers stop after the grant, while the request stores its `min_hold`.
#[tokio::test(start_paused = true)]
async fn a_min_hold_that_cannot_be_stored_names_the_outage() {
    let cluster = MemoryDeployment::new(1);
    let client = with_defaults(&cluster).await;
    cluster.server(0).set_latency(millis(10));
    let outage = async {
        tokio::time::sleep(millis(13)).await;
        cluster.server(0).stop();
    };

    let request = client.lock("tick", TTL).min_hold(secs(60));
    let (outcome, ()) = tokio::join!(request.wait_timeout(secs(2)), outage);

    let error = outcome.unwrap_err().to_string();
    assert!(error.contains("connection refused"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_that_leaves_many_locks_names_only_a_few() {
    let client = FifoRedlock::in_memory(1);
    let names = (0..8).map(|number| format!("job:{number}"));
    let _guard = client.lock_all(names, TTL).await.unwrap();

    let error = client.shutdown(secs(1)).await.unwrap_err();

    assert_eq!(error.names().len(), 8);
    assert!(
        error.to_string().ends_with(r#""job:4"] and 3 more"#),
        "{error}"
    );
}

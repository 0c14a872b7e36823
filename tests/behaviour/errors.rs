//! What the user is told: every cause has an error of its own, and none of them looks like "locked".

use std::{pin::pin, time::Duration};

use futures::FutureExt;
use redlock_fifo::{ErrorKind, LeaseLost};

use crate::cluster::{Outcome, PATIENCE, run};

const TTL: Duration = Duration::from_secs(10);
const SOON: Duration = Duration::from_millis(300);

#[test]
fn the_set_patience_ends_after_so_many_polls() {
    run(3, async |cluster| {
        let client = cluster
            .client_with(|builder| {
                builder
                    .fifo_retry_count(3)
                    .retry_delay(Duration::from_millis(50))
                    .fifo_retry_delay(Duration::from_millis(50))
            })
            .await;
        let _guard = client.lock("shorts", TTL).await.unwrap();
        let outcome = client.lock("shorts", TTL).await;
        assert!(matches!(outcome.kind(), Err(ErrorKind::TimedOut { .. })), "{outcome:?}");
        let mut ticket = client.lock("shorts", TTL).enqueue().await.unwrap();
        let outcome = ticket.acquire().await;
        assert!(matches!(outcome.kind(), Err(ErrorKind::TimedOut { .. })), "{outcome:?}");
        let outcome = ticket.acquire().await;
        assert!(matches!(outcome.kind(), Err(ErrorKind::InvalidArgument(_))), "{outcome:?}");
    });
}

#[test]
fn a_full_line_is_said_to_be_full() {
    run(3, async |cluster| {
        let client = cluster.client_with(|builder| builder.fifo_queue_length(2)).await;
        let _guard = client.lock("shorts", TTL).await.unwrap();
        let _first = client.lock("shorts", TTL).enqueue().await.unwrap();
        let _second = client.lock("shorts", TTL).enqueue().await.unwrap();
        cluster.until_waiting(&client, "shorts", 2).await;
        let outcome = client.lock("shorts", TTL).enqueue().await;
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::QueueFull { waiting: 2, .. })),
            "{outcome:?}"
        );
        let outcome = client.lock("shorts", TTL).wait_timeout(SOON).await;
        assert!(matches!(outcome.kind(), Err(ErrorKind::TimedOut { .. })), "{outcome:?}");
    });
}

#[test]
fn missing_nodes_are_named() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        cluster.stop(0);
        cluster.stop(2);
        let locked = client.lock("shorts", TTL).wait_timeout(SOON).await.map(drop);
        let tried = client.try_lock("shorts", TTL).await.map(drop);
        let queued = client.lock("shorts", TTL).wait_timeout(SOON).enqueue().await.map(drop);
        let inspected = client.admin().inspect("shorts").await.map(drop);
        for outcome in [locked, tried, queued, inspected] {
            let Err(ErrorKind::NoQuorum { needed, failures, .. }) = outcome.kind() else {
                panic!("{outcome:?}");
            };
            assert_eq!(needed, 2);
            assert!(failures.len() >= 2, "{outcome:?}");
        }
    });
}

#[test]
fn a_client_that_is_shut_down_says_so() {
    run(3, async |cluster| {
        let (client, other) = (cluster.client().await, cluster.client().await);
        let guard = other.lock("shorts", TTL).await.unwrap();
        let mine = client.lock("trousers", TTL).await.unwrap();
        let mut ticket = client.lock("shorts", TTL).enqueue().await.unwrap();
        let waiting = tokio::spawn(client.lock("shorts", TTL));
        cluster.until_waiting(&other, "shorts", 2).await;

        let mut shutdown = pin!(client.shutdown(PATIENCE));
        assert!(shutdown.as_mut().now_or_never().is_none());

        let outcomes = [
            waiting.await.unwrap().map(drop),
            ticket.acquire().await.map(drop),
            client.lock("shorts", TTL).await.map(drop),
            client.try_lock("shorts", TTL).await.map(drop),
            client.lock("shorts", TTL).enqueue().await.map(drop),
        ];
        for outcome in outcomes {
            assert!(matches!(outcome.kind(), Err(ErrorKind::ShutDown)), "{outcome:?}");
        }
        mine.verify().await.unwrap();
        mine.release().await.unwrap();
        shutdown.await.unwrap();
        guard.release().await.unwrap();
        let again = other.try_lock("shorts", TTL).await.unwrap();
        assert!(again.is_some(), "its places are free at once");
    });
}

#[test]
fn an_unconfirmed_release_is_not_a_lost_lease() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let ttl = Duration::from_secs(2);
        let guard = client.lock("shorts", ttl).await.unwrap();
        cluster.stop(0);
        cluster.stop(1);
        let outcome = guard.release().await;
        assert!(matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })), "{outcome:?}");
    });
}

#[test]
fn work_under_a_lease_that_was_lost_is_stopped_and_told() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let ttl = Duration::from_secs(1);
        let outcome = client
            .lock("shorts", ttl)
            .run(async |_| {
                (0..3).for_each(|place| cluster.flush(place));
                std::future::pending::<()>().await;
            })
            .await;
        assert_eq!(outcome.kind(), Err(ErrorKind::Lost(LeaseLost::QuorumLost)));
        let value = client.lock("shorts", ttl).run(async |guard| guard.fencing_token());
        assert!(value.await.unwrap() > 0);
        assert!(client.try_lock("shorts", ttl).await.unwrap().is_some());
    });
}

#[test]
fn finished_work_is_not_thrown_away_for_an_unconfirmed_release() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let outcome = client
            .lock("shorts", Duration::from_secs(2))
            .run(async |_| {
                cluster.stop(0);
                cluster.stop(1);
                42
            })
            .await;
        assert_eq!(outcome, Ok(42));
    });
}

#[test]
fn bad_arguments_cost_nothing() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        for (name, ttl) in [("", TTL), ("shorts", Duration::ZERO), ("shor{ts", TTL)] {
            let outcomes = [
                client.lock(name, ttl).await.map(drop),
                client.try_lock(name, ttl).await.map(drop),
                client.lock(name, ttl).enqueue().await.map(drop),
                client.lock(name, ttl).run(async |_| ()).await,
            ];
            for outcome in outcomes {
                assert!(
                    matches!(outcome.kind(), Err(ErrorKind::InvalidArgument(_))),
                    "{outcome:?}"
                );
            }
        }
        assert!(client.try_lock("shorts", TTL).await.unwrap().is_some());
    });
}

//! Looking at locks from outside: labels, `watch` and `revoke`.

use futures::StreamExt;
use redlock_fifo::{
    ErrorKind, FifoRedlock,
    admin::{Handoff, Holders, Mode, RequestInfo},
    testing::MemoryDeployment,
};
use tokio::time::{sleep, timeout};

use crate::rig::{TTL, client, nodes, patient, secs};

fn labels(requests: &[RequestInfo]) -> Vec<&str> {
    requests.iter().filter_map(RequestInfo::label).collect()
}

#[tokio::test(start_paused = true)]
async fn a_label_shows_whatever_it_looks_like() {
    let cluster = nodes(&[1; 3]);
    let redlock = patient(&cluster)
        .client_name("web:1")
        .connect()
        .await
        .unwrap();
    let permit = redlock
        .semaphore("sample", 3)
        .acquire_many(2, TTL)
        .await
        .unwrap();

    let permits = redlock.admin().inspect("sample").await.unwrap().holders()[0].mode();
    assert!(matches!(
        permits,
        Mode::Permits {
            count: 2,
            total: 3,
            ..
        }
    ));
    permit.release().await.unwrap();

    for label in [
        "10.0.3.7:8080",
        "x:shared",
        "x:1/2",
        "1 2 3",
        "é %s {a}",
        &"x".repeat(256),
    ] {
        for mode in [Mode::Exclusive, Mode::Shared, permits] {
            let request = |mode| match mode {
                Mode::Exclusive => redlock.lock("r", TTL),
                Mode::Shared => redlock.lock("r", TTL).shared(),
                _ => redlock.semaphore("r", 3).acquire_many(2, TTL),
            };

            let guard = request(mode).label(label).await.unwrap();
            let next = if mode == Mode::Shared {
                Mode::Exclusive
            } else {
                mode
            };
            let mut ticket = request(next).label(label).enqueue().await.unwrap();

            let seen = redlock.admin().inspect("r").await.unwrap();
            let ([holder], [waiter]) = (seen.holders(), seen.waiters()) else {
                panic!("{seen:?}")
            };
            assert_eq!(
                (holder.client_name(), holder.label(), holder.mode()),
                (Some("web:1"), Some(label), mode)
            );
            assert_eq!(
                (waiter.label(), waiter.mode(), seen.queue_length()),
                (Some(label), next, 1)
            );

            drop(guard);
            ticket.acquire().await.unwrap().release().await.unwrap();
        }
    }

    for label in ["", "a\tb", &"x".repeat(257)] {
        let error = redlock.lock("r", TTL).label(label).await.unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::InvalidArgument(_)),
            "{label}"
        );
    }
}

async fn next(holders: &mut Holders) -> Vec<RequestInfo> {
    timeout(secs(1), holders.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_each_change_and_outlasts_an_outage() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let follower = client(&cluster).await;
    let mut leaders = follower.admin().watch("r");
    assert_eq!(next(&mut leaders).await, []);

    let first = redlock.lock("r", TTL).label("first").await.unwrap();
    let second = tokio::spawn(redlock.lock("r", TTL).label("second"));
    assert_eq!(labels(&next(&mut leaders).await), ["first"]);
    assert!(
        timeout(3 * TTL, leaders.next()).await.is_err(),
        "a renewal is no change"
    );

    drop(first);
    let _second = second.await.unwrap().unwrap();
    assert_eq!(labels(&next(&mut leaders).await), ["second"]);

    for node in cluster.servers() {
        node.pause();
    }
    assert!(leaders.next().await.unwrap().unwrap_err().is_retryable());
    assert!(
        timeout(secs(2), leaders.next()).await.is_err(),
        "one error for an outage"
    );

    for node in cluster.servers() {
        node.resume();
    }
    assert_eq!(labels(&next(&mut leaders).await), ["second"]);

    follower.shutdown(TTL).await.unwrap();
    assert_eq!(leaders.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_bad_name_ends_with_its_error() {
    let items: Vec<_> = FifoRedlock::in_memory(1).admin().watch("").collect().await;
    assert!(matches!(&items[..], [Err(error)] if !error.is_retryable()));
}

#[tokio::test(start_paused = true)]
async fn revoke_reports_success_only_if_the_lease_is_over() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let admin = redlock.admin();
    let guard = redlock.lock("r", TTL).await.unwrap();

    sleep(secs(1)).await;
    let id = admin.inspect("r").await.unwrap().holders()[0]
        .id()
        .to_owned();
    assert_eq!(admin.revoke("r", "another", Handoff::Now).await, Ok(false));

    for node in cluster.servers() {
        node.refuse_writes(true);
    }
    let unknown = admin.revoke("r", &id, Handoff::Now).await.unwrap_err();
    assert!(matches!(unknown.kind(), ErrorKind::NoQuorum { .. }));

    for node in cluster.servers().skip(1) {
        node.refuse_writes(false);
    }
    guard.verify().await.unwrap();

    assert_eq!(admin.revoke("r", &id, Handoff::Now).await, Ok(true));
    assert!(guard.verify().await.is_err());
}

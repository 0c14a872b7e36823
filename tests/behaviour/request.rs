//! What a request can end in, with the options that it was given.

use std::time::Duration;

use futures::StreamExt;
use redlock_fifo::{ErrorKind, LeaseLost};

use crate::cluster::{Outcome, now, run};

const TTL: Duration = Duration::from_secs(20);
const SOON: Duration = Duration::from_millis(1500);

#[test]
fn a_ticket_has_the_options_of_its_request() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let held = client.lock("pants", TTL).await.unwrap();
        let mut late = client.lock("pants", TTL).wait_timeout(SOON).enqueue().await.unwrap();
        let mut next = client.lock("pants", TTL).max_hold(SOON).enqueue().await.unwrap();
        let start = now();
        assert!(matches!(late.acquire().await.kind(), Err(ErrorKind::TimedOut { .. })));
        assert!(start.elapsed() < TTL / 2, "{:?}", start.elapsed());

        held.release().await.unwrap();
        let guard = next.acquire().await.unwrap();
        assert_eq!(guard.lost().await, LeaseLost::MaxHold);
    });
}

#[test]
fn an_attempt_and_work_have_the_options_of_their_request() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let once = client.lock("pants", TTL).max_hold(SOON).try_acquire();
        let held = once.await.unwrap().expect("it is free");
        assert!(client.lock("pants", TTL).try_acquire().await.unwrap().is_none());
        assert_eq!(held.lost().await, LeaseLost::MaxHold);

        let work =
            client.lock("pants", TTL).wait_forever().run(async |guard| guard.fencing_token());
        assert!(work.await.unwrap() > held.fencing_token());
        let endless = async |_| std::future::pending::<()>().await;
        let work = client.lock("pants", TTL).max_hold(SOON).run(endless);
        assert_eq!(work.await.kind(), Err(ErrorKind::Lost(LeaseLost::MaxHold)));
    });
}

#[test]
fn requests_wait_for_as_long_as_the_client_is_told() {
    run(3, async |cluster| {
        let client = cluster.client_with(|builder| builder.wait_timeout(SOON)).await;
        let _held = client.lock("pants", TTL).await.unwrap();
        let start = now();
        assert!(matches!(client.lock("pants", TTL).await.kind(), Err(ErrorKind::TimedOut { .. })));
        let mut ticket = client.lock("pants", TTL).enqueue().await.unwrap();
        assert!(matches!(ticket.acquire().await.kind(), Err(ErrorKind::TimedOut { .. })));
        assert!(start.elapsed() < TTL / 2, "{:?}", start.elapsed());
    });
}

#[test]
fn f7_c2_the_ticket_for_a_permit_tells_its_position_and_keeps_its_place() {
    run(3, async |cluster| {
        let semaphore = cluster.client().await.semaphore("s", 1);
        let held = semaphore.acquire(TTL).await.unwrap();
        let mut first = semaphore.acquire(TTL).enqueue().await.unwrap();
        let mut second = semaphore.acquire(TTL).enqueue().await.unwrap();
        assert_eq!((first.position(), second.position()), (0, 1));
        let mut positions = second.positions();
        assert_eq!(positions.next().await, Some(1));
        assert!(tokio::time::timeout(Duration::from_millis(50), first.acquire()).await.is_err());
        drop(held);
        let permit = tokio::select! {
            biased;
            _ = second.acquire() => panic!("served out of order"),
            permit = first.acquire() => permit.unwrap(),
        };
        assert_eq!(positions.next().await, Some(0));
        drop(permit);
        drop(second.acquire().await.unwrap());
        assert_eq!(positions.next().await, None);
    });
}

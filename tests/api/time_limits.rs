//! When a request gives up, and whether its error names the real cause.

use futures::future::join_all;
use redlock_fifo::{
    ErrorKind, FifoRedlock, LockRequest,
    testing::{MemoryDeployment, Topology},
};
use test_support::Attempt;
use tokio::time::{advance, sleep, timeout};
use tokio_test::{assert_pending, task};

use crate::rig::{GRACE, Outcome, TTL, client, millis, nodes, secs, with_defaults};

/// A request of each kind for the name "r".
fn kinds(redlock: &FifoRedlock) -> [LockRequest; 4] {
    [
        redlock.lock("r", secs(1)),
        redlock.lock("r", secs(1)).shared(),
        redlock.lock_all(["q", "r"], secs(1)),
        redlock.semaphore("r", 3).acquire_many(2, secs(1)),
    ]
}

/// The limit of 1.2 s is shorter than the interval between a waiter's keep-alives.
#[tokio::test(start_paused = true)]
async fn f2_nobody_gives_up_in_a_moving_queue() {
    for latencies in [&[2][..], &[1, 3, 8]] {
        let builder = FifoRedlock::builder().memory(&nodes(latencies));
        let builder = builder.retry_delay(millis(20)).fifo_retry_delay(millis(20));
        let redlock = builder.connect().await.unwrap();
        let callers = (0..60).map(|_| redlock.lock("r", TTL).run(|_| sleep(millis(50))));
        for outcome in join_all(callers).await {
            outcome.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f2_a_waiter_still_gives_up_in_a_stalled_queue() {
    let redlock = with_defaults(&nodes(&[2; 3])).await;
    let _holder = redlock.lock("r", TTL).await.unwrap();

    let waiters = test_support::size(120, 300);
    let requests = join_all((0..waiters).map(|_| redlock.lock("r", secs(1))));
    for outcome in timeout(secs(13), requests).await.unwrap() {
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::TimedOut { .. })),
            "{outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l1_the_time_in_a_grace_does_not_count_when_the_connection_ends() {
    let cluster = MemoryDeployment::new(1);
    let redlock = with_defaults(&cluster).await;
    let node = cluster.server(0);
    node.restart();
    let waiter = tokio::spawn(redlock.lock("r", TTL));
    sleep(GRACE / 2).await;
    node.stop();
    sleep(millis(100)).await;
    node.restart();
    drop(waiter.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn l1_a_short_outage_at_the_time_limit_fails_nobody() {
    let cluster = nodes(&[2]);
    let redlock = with_defaults(&cluster).await;
    let callers = (0..1000).map(|_| redlock.lock("r", TTL).run(|_| sleep(millis(20))));
    let outage = async {
        sleep(millis(11_500)).await;
        cluster.server(0).pause();
        sleep(millis(1500)).await;
        cluster.server(0).resume();
    };
    let (outcomes, ()) = tokio::join!(join_all(callers.map(tokio::spawn)), outage);

    for outcome in outcomes {
        outcome.unwrap().unwrap();
    }
}

/// Nothing else runs while the clock advances, as in a process that is stopped.
#[tokio::test(start_paused = true)]
async fn a_stall_does_not_make_a_free_lock_look_taken() {
    for (stall, after) in [
        (1100, 0),
        (1100, 1),
        (1100, 3),
        (20_000, 0),
        (20_000, 1),
        (20_000, 3),
    ] {
        for request in kinds(&with_defaults(&nodes(&[4; 3])).await) {
            let mut attempt = task::spawn(request.try_acquire());
            assert_pending!(attempt.poll());
            sleep(millis(after)).await;
            advance(millis(stall)).await;
            let outcome = attempt.await;
            assert!(
                !outcome.is_taken(),
                "a stall of {stall} ms after {after} ms"
            );

            if let Ok(guard) = outcome {
                guard.release().await.unwrap();
            }
            sleep(TTL).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_beyond_the_time_limit_does_not_fail_a_request_for_a_free_lock() {
    for request in kinds(&with_defaults(&nodes(&[4; 3])).await) {
        let mut request = task::spawn(request);
        assert_pending!(request.poll());
        advance(secs(20)).await;
        request.await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_is_not_reported_as_busy_if_the_limit_ends_before_the_replies() {
    let redlock = client(&nodes(&[20; 3])).await;
    for request in kinds(&redlock) {
        let outcome = request.wait_timeout(millis(5)).await;
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
            "{outcome:?}"
        );
        sleep(TTL).await;
    }

    let outcome = redlock
        .lock("r", TTL)
        .wait_timeout(millis(5))
        .enqueue()
        .await;
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn s10_a_hold_that_cannot_be_stored_is_not_reported_as_a_busy_lock() {
    for kind in 0..4 {
        let deployment = MemoryDeployment::replicated(Topology::Address);
        let redlock = with_defaults(&deployment).await;
        drop(redlock.lock("first", TTL).await.unwrap());
        deployment.server(1).pause();

        let request = kinds(&redlock).into_iter().nth(kind).unwrap();
        let error = request
            .min_hold(secs(60))
            .wait_timeout(secs(5))
            .await
            .unwrap_err();

        assert!(
            matches!(error.kind(), ErrorKind::NoQuorum { .. }),
            "{error}"
        );
        assert!(error.to_string().contains("min_hold"), "{error}");
    }
}

//! An option is obeyed or refused, but never ignored.

use std::{fmt::Debug, time::Duration};

use futures::FutureExt;
use redlock_fifo::{Error, ErrorKind, FifoRedlock, testing::MemoryDeployment};

use crate::rig::{TTL, secs};

/// Checks that `call` fails at its first poll, with an error that gives this `advice`.
#[track_caller]
fn assert_refused<T: Debug>(call: impl Future<Output = Result<T, Error>>, advice: &str) {
    let error = call.now_or_never().expect("no round trip").unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::InvalidArgument(reason) if reason.contains(advice)),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_try_refuses_to_wait_for_a_holder() {
    let redlock = FifoRedlock::in_memory(1);

    for request in [
        redlock.lock("r", TTL).wait_timeout(secs(5)),
        redlock.lock("r", TTL).wait_forever(),
        redlock.lock_all(["r", "s"], TTL).wait_timeout(secs(5)),
        redlock.semaphore("r", 2).acquire(TTL).wait_forever(),
    ] {
        assert_refused(request.try_acquire(), "await the request");
    }
}

#[tokio::test(start_paused = true)]
async fn a_try_accepts_the_builders_time_limit_and_a_limit_of_zero() {
    let builder = FifoRedlock::builder().memory(&MemoryDeployment::new(1));
    let redlock = builder.wait_timeout(secs(5)).connect().await.unwrap();

    assert!(redlock.try_lock("r", TTL).await.is_ok());
    let request = redlock.lock("r", TTL).wait_timeout(Duration::ZERO);
    assert!(request.try_acquire().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn only_a_request_that_does_not_queue_accepts_wait_for_servers() {
    let redlock = FifoRedlock::in_memory(1);
    let request = || redlock.lock("r", TTL).wait_for_servers(secs(60));
    let advice = "use wait_timeout";

    assert_refused(request(), advice);
    assert_refused(request().wait_timeout(secs(5)), advice);
    assert_refused(request().wait_forever(), advice);
    assert_refused(request().run(|_| async {}), advice);
    assert_refused(request().lead(|_| async {}), advice);
    assert_refused(request().wait_timeout(Duration::ZERO).enqueue(), advice);

    assert!(request().try_acquire().await.is_ok());
    assert!(request().wait_timeout(Duration::ZERO).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_option_after_the_first_poll_ends_the_request() {
    let redlock = FifoRedlock::in_memory(1);
    let mut request = redlock.lock("r", TTL);
    assert!((&mut request).now_or_never().is_none());

    assert_refused(request.max_hold(secs(5)), "before its first poll");
    assert!(redlock.try_lock("r", TTL).await.is_ok());
}

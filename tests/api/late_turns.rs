//! Calls that need more round trips after their turn, because they have several names or a
//! `min_hold`. If their time runs out then, the error must tell a busy lock from an outage (L1).

use std::time::Duration;

use redlock_fifo::{
    Error, ErrorKind, FifoRedlock, LockGuard, LockRequest,
    testing::{MemoryDeployment, MemoryServer, Topology},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};

use crate::rig::{Outcome, TTL, client, lengthen, millis, patient, secs};

const LATENCY: Duration = millis(10);
const HOLD: Duration = millis(100);
/// A limit of exactly 1 s would coincide with the waiter's polls, and hide most late turns.
const LIMIT: Duration = millis(1090);

/// A request that needs the name "r".
#[derive(Clone, Copy, Debug)]
enum Kind {
    FirstOfTwoNames,
    LastOfTwoNames,
    ReaderOfTwoNames,
    WriterWithHold,
    ReaderWithHold,
    PermitWithHold,
}

impl Kind {
    const ALL: [Self; 6] = [
        Self::FirstOfTwoNames,
        Self::LastOfTwoNames,
        Self::ReaderOfTwoNames,
        Self::WriterWithHold,
        Self::ReaderWithHold,
        Self::PermitWithHold,
    ];

    fn request(self, redlock: &FifoRedlock) -> LockRequest {
        match self {
            Self::FirstOfTwoNames => redlock.lock_all(["r", "s"], TTL),
            Self::LastOfTwoNames => redlock.lock_all(["q", "r"], TTL),
            Self::ReaderOfTwoNames => redlock.lock_all(["r", "s"], TTL).shared(),
            Self::WriterWithHold => redlock.lock("r", TTL).min_hold(HOLD),
            Self::ReaderWithHold => redlock.lock("r", TTL).shared().min_hold(HOLD),
            Self::PermitWithHold => redlock.semaphore("r", 1).acquire(TTL).min_hold(HOLD),
        }
    }

    /// Takes "r", so that the request has to wait.
    async fn block(self, redlock: &FifoRedlock) -> LockGuard {
        let rival = match self {
            Self::PermitWithHold => redlock.semaphore("r", 1).acquire(TTL),
            _ => redlock.lock("r", TTL),
        };
        rival.await.unwrap()
    }
}

/// Awaits `request` in a task of its own.
fn start(request: LockRequest, has_ticket: bool) -> JoinHandle<Result<LockGuard, Error>> {
    tokio::spawn(async move {
        if has_ticket {
            request.enqueue().await?.acquire().await
        } else {
            request.await
        }
    })
}

/// Releases "r" later and later: first in time for the request, and finally after its limit.
async fn move_turn_across_limit(redlock: &FifoRedlock, kind: Kind, has_ticket: bool) {
    let mut successes = Vec::new();

    for blocked_for in (960..1100).step_by(7).map(millis) {
        let rival = kind.block(redlock).await;
        let call = start(kind.request(redlock).wait_timeout(LIMIT), has_ticket);
        sleep(blocked_for).await;
        drop(rival);

        let outcome = call.await.unwrap();
        successes.push(outcome.is_ok());
        if let Err(error) = outcome {
            let message = error.to_string();
            assert!(
                message.starts_with("lock `r`: timed out after 1.1s while next in the queue"),
                "{kind:?}, ticket: {has_ticket}, blocked for {blocked_for:?}: {message}"
            );
        }
    }

    assert!(matches!(successes[..], [true, .., false]), "{kind:?}");
}

#[tokio::test(start_paused = true)]
async fn l1_a_turn_that_comes_too_late_is_reported_as_a_busy_lock() {
    for (deployment, partitions) in [
        (MemoryDeployment::new(1), 1),
        (MemoryDeployment::new(3), 1),
        (MemoryDeployment::replicated(Topology::Address), 1),
        (MemoryDeployment::replicated(Topology::Sentinel), 1),
        (MemoryDeployment::replicated(Topology::Cluster), 3),
    ] {
        let builder = patient(&deployment).partitions(partitions);
        let redlock = builder.connect().await.unwrap();
        lengthen(&deployment, LATENCY);

        for kind in Kind::ALL {
            for has_ticket in [false, true] {
                move_turn_across_limit(&redlock, kind, has_ticket).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_late_turn_is_reported_as_a_busy_lock_although_a_minority_is_down() {
    let deployment = MemoryDeployment::new(3);
    let redlock = client(&deployment).await;
    lengthen(&deployment, LATENCY);
    deployment.server(2).stop();

    for kind in [Kind::FirstOfTwoNames, Kind::WriterWithHold] {
        for has_ticket in [false, true] {
            move_turn_across_limit(&redlock, kind, has_ticket).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_ticket_that_is_polled_late_does_not_report_a_free_lock_as_busy() {
    for kind in Kind::ALL {
        let deployment = MemoryDeployment::new(1);
        let redlock = client(&deployment).await;
        lengthen(&deployment, LATENCY);
        let too_late = Instant::now() + LIMIT - LATENCY / 2;
        let request = kind.request(&redlock).wait_timeout(LIMIT);
        let mut ticket = request.enqueue().await.unwrap();

        sleep_until(too_late).await;

        let outcome = ticket.acquire().await;
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
            "{kind:?}: {outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_replica_that_hangs_after_a_timely_turn_is_reported_as_an_outage() {
    // A turn is late if it leaves less time than the call has waited, and less than `node_timeout`.
    // Each of the last two cases meets only one of those conditions.
    for (blocked_for, limit) in [(2000, 5000), (4400, 5000), (100, 400)] {
        for kind in Kind::ALL {
            let deployment = MemoryDeployment::replicated(Topology::Address);
            let redlock = client(&deployment).await;
            let rival = kind.block(&redlock).await;
            let request = kind.request(&redlock).min_hold(secs(300));
            let call = tokio::spawn(request.wait_timeout(millis(limit)));

            sleep(millis(blocked_for)).await;
            deployment.server(1).pause();
            drop(rival);

            let outcome = call.await.unwrap();
            assert!(
                matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
                "{kind:?}, blocked for {blocked_for} of {limit} ms: {outcome:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_server_that_is_seen_to_fail_after_the_turn_is_reported_as_an_outage() {
    // The client notices all of these at once, except for a server that hangs.
    let faults: [(_, _, fn(&MemoryServer)); 5] = [
        ("hangs", 2000, MemoryServer::pause),
        ("stops", 2000, MemoryServer::stop),
        ("stops", 4600, MemoryServer::stop),
        ("restarts", 4600, MemoryServer::restart),
        ("refuses writes", 4600, |server| server.refuse_writes(true)),
    ];

    for (fault, blocked_for, inject) in faults {
        for kind in Kind::ALL {
            let deployment = MemoryDeployment::new(1);
            let redlock = client(&deployment).await;
            lengthen(&deployment, LATENCY);
            let rival = kind.block(&redlock).await;
            let call = tokio::spawn(kind.request(&redlock).wait_timeout(secs(5)));

            sleep(millis(blocked_for)).await;
            rival.release().await.unwrap();
            sleep(millis(1)).await;
            inject(&deployment.server(0));

            let outcome = call.await.unwrap();
            assert!(
                matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
                "{kind:?}, the server {fault} after {blocked_for} ms: {outcome:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_majority_that_fails_in_different_ways_is_reported_as_an_outage() {
    for (kind, has_ticket) in [(Kind::WriterWithHold, false), (Kind::FirstOfTwoNames, true)] {
        let deployment = MemoryDeployment::new(3);
        let redlock = client(&deployment).await;
        lengthen(&deployment, LATENCY);
        let rival = kind.block(&redlock).await;
        let call = start(kind.request(&redlock).wait_timeout(secs(5)), has_ticket);

        sleep(millis(4600)).await;
        rival.release().await.unwrap();
        sleep(millis(1)).await;
        deployment.server(0).restart();
        deployment.server(1).refuse_writes(true);

        let outcome = call.await.unwrap();
        assert!(
            matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
            "{kind:?}: {outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_blocked_again_after_a_late_turn_names_the_second_lock() {
    let redlock = client(&MemoryDeployment::new(1)).await;
    let first = redlock.lock("r", TTL).await.unwrap();
    let _second = redlock.lock("s", TTL).await.unwrap();
    let call = tokio::spawn(redlock.lock_all(["r", "s"], TTL).wait_timeout(LIMIT));

    sleep(secs(1)).await;
    drop(first);

    let error = call.await.unwrap().unwrap_err();
    assert_eq!((error.name(), error.is_busy()), (Some("s"), true));
}

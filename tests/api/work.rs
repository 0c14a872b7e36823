//! Work under a lease: `run`, `while_held`, `lead`, and the `Lease` that it gets.

use std::{
    future::pending,
    sync::atomic::{AtomicU32, Ordering},
    task::Poll,
};

use futures::{FutureExt, StreamExt, future::join_all, stream};
use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost, LockRequest, testing::MemoryDeployment};
use std::sync::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, advance, interval, sleep, timeout},
};

use crate::rig::{
    RawKeys, TTL, assert_no_residue, client, millis, nodes, patient, secs, with_defaults,
};

/// A request of each kind for the name "r".
fn kinds(redlock: &FifoRedlock) -> [LockRequest; 5] {
    [
        redlock.lock("r", TTL),
        redlock.lock("r", TTL).shared(),
        redlock.lock_all(["q", "r"], TTL),
        redlock.lock_all(["q", "r"], TTL).shared(),
        redlock.semaphore("r", 3).acquire_many(2, TTL),
    ]
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_request_supports_every_way_to_run() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;

    for way in 0..5 {
        for request in kinds(&redlock) {
            let request = request
                .label("job")
                .max_hold(TTL)
                .auto_extend(false)
                .wait_timeout(TTL);
            let work = async |lease: redlock_fifo::Lease| assert!(lease.is_held());
            let ended = match way {
                0 => request.await.unwrap().run(work).await,
                1 => {
                    let request = request.wait_timeout(secs(0));
                    request.try_acquire().await.unwrap().run(work).await
                }
                2 => {
                    request
                        .enqueue()
                        .await
                        .unwrap()
                        .acquire()
                        .await
                        .unwrap()
                        .run(work)
                        .await
                }
                3 => request.run(work).await,
                _ => request.lead(work).await,
            };
            ended.unwrap();
        }
    }
    assert_no_residue(&cluster, &[&redlock]).await;
}

#[tokio::test(start_paused = true)]
async fn s3_work_of_every_kind_stops_with_its_lease_and_the_error_names_the_lock() {
    let cluster = MemoryDeployment::new(3);
    let redlock = patient(&cluster)
        .key_prefix("app:")
        .connect()
        .await
        .unwrap();

    for request in kinds(&redlock) {
        let work = async |_| {
            for node in cluster.servers() {
                node.forget("r");
            }
            pending::<()>().await;
        };
        let error = request.run(work).await.unwrap_err();
        assert_eq!(
            (error.name(), error.kind()),
            (Some("r"), &ErrorKind::Lost(LeaseLost::QuorumLost))
        );
        assert!(!error.is_retryable());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_watches_the_lock_and_does_not_keep_it() {
    let redlock = FifoRedlock::in_memory(3);
    let guard = redlock.lock("r", TTL).await.unwrap();
    let lease = guard.lease();

    sleep(3 * TTL).await;
    assert_eq!(
        (lease.fencing_token(), lease.remaining()),
        (guard.fencing_token(), guard.remaining())
    );
    assert!(lease.is_held());

    drop(guard);
    assert_eq!(
        (lease.is_held(), lease.lost().await),
        (false, LeaseLost::Released)
    );
    assert!(redlock.try_lock("r", TTL).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_value_survives_a_loss_that_only_the_release_finds() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let work = async || {
        for node in cluster.servers() {
            node.forget("r");
        }
        "receipt"
    };
    assert_eq!(redlock.lock("r", TTL).run(|_| work()).await, Ok("receipt"));

    let guard = redlock.lock("r", TTL).await.unwrap();
    assert_eq!(guard.while_held(work()).await, Ok("receipt"));
    assert_eq!(
        guard.release().await.unwrap_err().kind(),
        &ErrorKind::Lost(LeaseLost::QuorumLost)
    );
}

#[tokio::test(start_paused = true)]
async fn a_run_or_lead_that_is_dropped_during_its_release_loses_the_value_of_finished_work() {
    for method in ["request.run", "guard.run", "lead"] {
        let redlock = client(&nodes(&[10])).await;
        let request = redlock.lock("r", TTL);
        let finished = Notify::new();
        let work = |_| async { finished.notify_one() };
        let call = match method {
            "request.run" => request.run(work).boxed(),
            "guard.run" => request.await.unwrap().run(work).boxed(),
            _ => request.lead(work).boxed(),
        };

        tokio::select! {
            biased;
            _ = call => panic!("{method} has not awaited the release"),
            () = finished.notified() => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_select_loop_that_races_only_the_request_loses_no_message() {
    let redlock = client(&nodes(&[10])).await;
    let mut inbox = stream::iter(0..50);
    let mut ticks = interval(millis(75));
    let mut received = Vec::new();

    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            guard = redlock.lock("inbox", TTL) => {
                match guard.unwrap().run(|_| inbox.next()).await.unwrap() {
                    Some(message) => received.push(message),
                    None => break,
                }
            }
        }
    }

    assert_eq!(received, Vec::from_iter(0..50));
}

#[tokio::test(start_paused = true)]
async fn s3_work_that_blocks_past_its_lease_and_returns_is_reported() {
    let redlock = FifoRedlock::in_memory(3);
    // The first poll of `advance` moves the clock, and no other task runs meanwhile.
    let block = async |_| assert!(advance(millis(500)).now_or_never().is_none());
    let request = || redlock.lock("r", millis(200));
    for outcome in [request().run(block).await, request().lead(block).await] {
        assert_eq!(
            outcome.unwrap_err().kind(),
            &ErrorKind::Lost(LeaseLost::Expired)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_takes_the_options_of_its_request() {
    let cluster = MemoryDeployment::new(3);
    let redlock = patient(&cluster)
        .max_hold(secs(4))
        .wait_timeout(secs(1))
        .connect()
        .await
        .unwrap();
    let terms = AtomicU32::new(0);

    let work = async |_| {
        terms.fetch_add(1, Ordering::Relaxed);
        pending::<()>().await;
    };

    for (request, expected) in [
        (redlock.lock("r", TTL), 3),
        (redlock.lock("r", TTL).max_hold(None), 1),
    ] {
        assert!(timeout(secs(10), request.lead(work)).await.is_err());
        assert_eq!(terms.swap(0, Ordering::Relaxed), expected);
    }

    // Only the request's own time limit ends the candidacy.
    let _leader = redlock.lock("r", TTL).max_hold(None).await.unwrap();
    assert!(
        timeout(secs(60), redlock.lock("r", TTL).lead(work))
            .await
            .is_err()
    );

    let error = redlock
        .lock("r", TTL)
        .wait_timeout(secs(2))
        .lead(work)
        .await
        .unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TimedOut { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_lets_running_work_take_further_locks_and_refuses_all_else() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let busy = other.lock("busy", TTL).await.unwrap();

    // One job is queued for its second lock when the shutdown begins. The other requests it later.
    let job = |name: &str, pause| {
        let inner = redlock.clone();
        tokio::spawn(redlock.lock(name, TTL).run(async move |_| {
            sleep(pause).await;
            inner.lock("busy", TTL).run(|_| sleep(secs(1))).await
        }))
    };

    let jobs = [job("a", millis(10)), job("b", secs(2))];
    let idle = tokio::spawn(redlock.lock("busy", TTL));
    sleep(secs(1)).await;

    let began = Instant::now();
    let meanwhile = async {
        assert_eq!(
            idle.await.unwrap().unwrap_err().kind(),
            &ErrorKind::ShutDown
        );
        assert_eq!(
            redlock.lock("free", TTL).await.unwrap_err().kind(),
            &ErrorKind::ShutDown
        );
        sleep(secs(3)).await;
        drop(busy);
    };
    assert_eq!(
        tokio::join!(redlock.shutdown(secs(25)), meanwhile).0,
        Ok(())
    );
    assert!(began.elapsed() < secs(6));

    for job in join_all(jobs).await {
        job.unwrap().unwrap().unwrap();
    }

    // After a shutdown, even work under a lease is refused.
    let late = other
        .lock("a", TTL)
        .run(|_| redlock.lock("free", TTL))
        .await
        .unwrap();
    assert_eq!(late.unwrap_err().kind(), &ErrorKind::ShutDown);
    assert_no_residue(&cluster, &[&other]).await;
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_that_runs_out_of_time_names_what_is_held_and_ends_what_waits() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let _busy = other.lock("busy", TTL).await.unwrap();
    let inner = redlock.clone();
    let job = tokio::spawn(
        redlock
            .lock("job", TTL)
            .run(move |_| inner.lock("busy", TTL)),
    );

    sleep(secs(1)).await;
    assert_eq!(
        redlock.shutdown(secs(2)).await.unwrap_err().names(),
        ["job"]
    );
    assert_eq!(
        job.await.unwrap().unwrap_err().kind(),
        &ErrorKind::Lost(LeaseLost::ShutDown)
    );

    sleep(secs(1)).await;
    assert!(
        other
            .admin()
            .inspect("busy")
            .await
            .unwrap()
            .waiters()
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn s2_one_token_serves_all_names_of_a_guard() {
    let cluster = nodes(&[1; 3]);
    // The counter of "a" runs ahead of the clocks, so the two names get different tokens.
    for node in cluster.servers() {
        node.set_clock_forward(secs(20));
    }
    let earlier = client(&cluster)
        .await
        .lock("a", TTL)
        .run(async |lease| lease.fencing_token())
        .await
        .unwrap();
    sleep(secs(1)).await;

    for node in cluster.servers() {
        node.set_clock_back(secs(20));
    }

    let redlock = client(&cluster).await;
    let both = redlock.lock_all(["a", "b"], TTL).await.unwrap();
    let token = both.fencing_token();
    assert!(token > earlier);

    // The nodes must know the token before the guard exists, because its release may never arrive.
    for node in cluster.servers() {
        node.command(&["DEL", "b"]).unwrap();
    }

    assert!(
        client(&cluster)
            .await
            .lock("b", TTL)
            .await
            .unwrap()
            .fencing_token()
            > token
    );
}

#[tokio::test(start_paused = true)]
async fn c2_a_ticket_for_several_names_keeps_its_places_across_cancelled_waits() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let a = other.lock("a", TTL).await.unwrap();
    let b = other.lock("b", TTL).await.unwrap();
    let mut ticket = redlock.lock_all(["b", "a"], TTL).enqueue().await.unwrap();
    let behind_a = tokio::spawn(other.lock("a", TTL));

    drop(a);
    assert!(timeout(secs(1), ticket.acquire()).await.is_err());

    let behind_b = tokio::spawn(other.lock("b", TTL));
    assert!(timeout(secs(1), ticket.acquire()).await.is_err());
    drop(b);
    sleep(secs(1)).await;
    let guard = ticket.acquire().await.unwrap();
    assert!(!behind_a.is_finished() && !behind_b.is_finished());

    drop(guard);
    drop((behind_a.await, behind_b.await));
    assert_no_residue(&cluster, &[&redlock, &other]).await;
}

#[tokio::test(start_paused = true)]
async fn c4_a_ticket_for_several_names_that_lies_unused_blocks_nobody() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let b = other.lock("b", TTL).await.unwrap();
    let mut ticket = redlock.lock_all(["a", "b"], TTL).enqueue().await.unwrap();
    assert!(timeout(secs(1), ticket.acquire()).await.is_err());

    let a = other.lock("a", TTL).wait_timeout(secs(6)).await.unwrap();
    drop(b);
    assert!(
        timeout(secs(3), ticket.acquire()).await.is_err(),
        "`a` is another's"
    );

    drop(a);
    ticket.acquire().await.unwrap().release().await.unwrap();

    let _b = other.lock("b", TTL).await.unwrap();
    let mut ticket = redlock.lock_all(["a", "b"], TTL).enqueue().await.unwrap();
    assert!(timeout(secs(1), ticket.acquire()).await.is_err());

    ticket.leave().await.unwrap();
    assert_eq!(other.admin().list().await.unwrap(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn s3_work_takes_no_step_after_its_lease_even_if_no_timer_has_fired() {
    let redlock = FifoRedlock::in_memory(3);
    for request in [
        redlock.lock("r", millis(200)),
        redlock.lock_all(["a", "b"], millis(200)),
    ] {
        let work = async |_| {
            // This advances the clock and yields once, like work that has blocked its thread.
            let mut has_blocked = false;
            let block = std::future::poll_fn(|cx| {
                if std::mem::replace(&mut has_blocked, true) {
                    return Poll::Ready(());
                }
                assert!(advance(millis(500)).now_or_never().is_none());
                cx.waker().wake_by_ref();
                Poll::Pending
            });
            block.await;
            panic!("the work went on");
        };

        let outcome = tokio::spawn(request.run(work)).await.unwrap();
        assert_eq!(
            outcome.unwrap_err().kind(),
            &ErrorKind::Lost(LeaseLost::Expired)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn c2_a_ticket_for_several_names_is_served_by_waits_shorter_than_a_round_trip() {
    let cluster = nodes(&[30; 3]);
    let redlock = client(&cluster).await;

    for limit in [TTL, secs(0)] {
        let mut ticket = redlock
            .lock_all(["a", "b"], TTL)
            .wait_timeout(limit)
            .enqueue()
            .await
            .unwrap();
        let waits = async {
            loop {
                if let Ok(guard) = timeout(millis(20), ticket.acquire()).await {
                    break guard;
                }
            }
        };

        timeout(secs(1), waits)
            .await
            .unwrap()
            .unwrap()
            .release()
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_serves_the_requests_that_work_polls_wherever_they_were_made() {
    let redlock = FifoRedlock::in_memory(3);
    let guard = redlock.lock("a", TTL).await.unwrap();
    let inner = redlock.lock("b", TTL);
    let work = guard.run(|_| async {
        drop(inner.await.unwrap());
        tokio::spawn(redlock.lock("c", TTL)).await.unwrap()
    });
    let (stopped, spawned) = tokio::join!(redlock.shutdown(TTL), work);
    assert_eq!(
        (stopped, spawned.unwrap().unwrap_err().kind()),
        (Ok(()), &ErrorKind::ShutDown)
    );
}

#[tokio::test(start_paused = true)]
async fn c5_a_shutdown_releases_the_names_that_a_call_has_got_so_far() {
    let cluster = nodes(&[1; 3]);
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let _b = other.lock("b", TTL).await.unwrap();
    let mut ticket = redlock.lock_all(["a", "b"], TTL).enqueue().await.unwrap();
    assert!(timeout(secs(1), ticket.acquire()).await.is_err());
    assert_eq!(redlock.shutdown(secs(1)).await, Ok(()));
    assert!(other.try_lock("a", TTL).await.is_ok());
    assert_eq!(
        ticket.acquire().await.unwrap_err().kind(),
        &ErrorKind::ShutDown
    );
}

#[tokio::test(start_paused = true)]
async fn a_lasting_refusal_ends_an_election() {
    let cluster = MemoryDeployment::new(1);
    cluster
        .server(0)
        .command(&["SET", "r", "another program's"])
        .unwrap();
    let election = client(&cluster).await.lock("r", TTL).lead(async |_| ());
    assert!(
        !timeout(TTL, election)
            .await
            .unwrap()
            .unwrap_err()
            .is_retryable()
    );
}

#[tokio::test(start_paused = true)]
async fn a_leader_steps_down_when_the_lease_is_lost_and_leads_again() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let terms = Mutex::new(Vec::new());

    let lead = client.lock("leader", TTL).lead(async |term| {
        terms.lock().unwrap().push(term.fencing_token());
        let count = terms.lock().unwrap().len();
        if count < 3 {
            for node in 0..3 {
                cluster.server(node).delete("leader");
            }
            std::future::pending::<()>().await;
        }
        count
    });
    assert_eq!(lead.await.unwrap(), 3);
    let terms = terms.into_inner().unwrap();
    assert!(terms.is_sorted_by(|one, next| one < next), "{terms:?}");

    // `lead` also works in a spawned task, as it would run beside a server.
    let other = client.clone();
    let lead = async move {
        other
            .lock("leader", TTL)
            .lead(async |term| term.fencing_token())
            .await
    };
    assert!(tokio::spawn(lead).await.unwrap().unwrap() > terms[2]);
}

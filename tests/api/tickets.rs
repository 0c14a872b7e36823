//! Tickets, and futures that are polled late or never.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use redlock_fifo::FifoRedlock;
use redlock_fifo::LeaseLost;
use redlock_fifo::{
    ErrorKind,
    testing::{MemoryDeployment, MemoryServer},
};
use test_support::Attempt;
use tokio::time::{Instant, sleep, timeout};
use tokio_test::{assert_pending, assert_ready, task};

use crate::rig::{
    EPHEMERAL, Outcome, RawKeys, TTL, assert_no_residue, client, lengthen, let_node_1_run_ahead,
    millis, nodes, secs, settle, with_defaults,
};

#[tokio::test(start_paused = true)]
async fn positions_come_at_every_change() {
    let redlock = client(&nodes(&[1, 1, 1])).await;
    let mut line = Vec::new();
    for _ in 0..6 {
        line.push(redlock.lock("r", TTL).enqueue().await.unwrap());
    }
    let positions = tokio::spawn(line[5].positions().collect::<Vec<_>>());

    for mut ticket in line {
        ticket
            .acquire()
            .await
            .unwrap()
            .run(async |_| sleep(millis(300)).await)
            .await
            .unwrap();
    }
    assert_eq!(positions.await.unwrap(), [4, 3, 2, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn c2_an_acquire_that_is_dropped_keeps_the_place() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    let mut ticket = redlock.lock("r", TTL).enqueue().await.unwrap();

    let mut later = task::spawn(redlock.lock("r", TTL).wait_forever());
    assert_pending!(later.poll());
    for _ in 0..20 {
        assert!(timeout(millis(700), ticket.acquire()).await.is_err());
    }

    drop(guard);
    let guard = ticket.acquire().await.unwrap();
    settle().await;
    assert_pending!(later.poll());

    guard.release().await.unwrap();
    assert!(matches!(
        ticket.acquire().await.kind(),
        Err(ErrorKind::InvalidArgument(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn c3_leaving_is_confirmed_however_long_the_ticket_lay_unpolled() {
    for latencies in [[2, 2, 2], [2, 10, 30]] {
        for (polled, handed_off) in [(false, false), (false, true), (true, false), (true, true)] {
            for unpolled in (196..226)
                .step_by(2)
                .chain((240..700).step_by(31))
                .map(millis)
            {
                let redlock = with_defaults(&nodes(&latencies)).await;
                let held = redlock
                    .lock(if handed_off { "r" } else { "other" }, TTL)
                    .await
                    .unwrap();
                let mut ticket = redlock.lock("r", millis(200)).enqueue().await.unwrap();

                drop(held);
                sleep(unpolled).await;
                if polled && ticket.acquire().now_or_never().is_some() {
                    continue;
                }
                let left = ticket.leave().await;
                assert_eq!(
                    left,
                    Ok(()),
                    "{latencies:?}, {polled}, {handed_off}, {unpolled:?}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c3_leaving_is_confirmed_also_just_after_the_turn_was_passed_on() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let ticket = redlock.lock("r", TTL).enqueue().await.unwrap();
    settle().await;

    for node in cluster.servers() {
        node.set_latency(millis(100));
    }

    // Nobody takes the grant, so the client gives up its votes. The ticket leaves before that
    // release reaches any node.
    sleep(EPHEMERAL + millis(1)).await;
    assert!(cluster.servers().all(|node| node.get("r").is_some()));

    ticket.leave().await.unwrap();
    let has = |node: &MemoryServer| node.get("r").is_some();
    assert!(cluster.servers().filter(|node| has(node)).count() < 2);
    assert_no_residue(&cluster, &[&redlock]).await;
}

#[tokio::test(start_paused = true)]
async fn c4_a_grant_that_nobody_polls_is_passed_on() {
    let cluster = MemoryDeployment::new(3);
    let one = client(&cluster).await;
    let two = client(&cluster).await;
    let guard = one.lock("r", TTL).await.unwrap();
    let mut forgotten = task::spawn(one.lock("r", TTL).wait_forever());
    assert_pending!(forgotten.poll());

    let mut next = two.lock("r", TTL).enqueue().await.unwrap();
    drop(guard);
    let granted = Instant::now();
    let guard = next.acquire().await.unwrap();
    assert!(granted.elapsed() <= EPHEMERAL + millis(500));

    // When the future is polled again, it is first in the queue again.
    assert_pending!(forgotten.poll());
    settle().await;
    let last = two.lock("r", TTL).enqueue().await.unwrap();
    assert_eq!(last.position(), 1);

    guard.release().await.unwrap();
    settle().await;
    let guard = assert_ready!(forgotten.poll()).unwrap();
    drop((guard, last));
    assert_no_residue(&cluster, &[&one, &two]).await;
}

#[tokio::test(start_paused = true)]
async fn f1_a_ticket_that_was_granted_at_once_and_stood_aside_is_first_again() {
    let cluster = MemoryDeployment::new(3);
    let one = client(&cluster).await;
    let two = client(&cluster).await;
    drop(one.lock("r", TTL).await.unwrap());
    settle().await;
    let_node_1_run_ahead(&cluster).await;

    cluster.server(2).set_latency(millis(80));
    let mut first = one.lock("r", TTL).enqueue().await.unwrap();
    cluster.server(2).set_latency(Duration::ZERO);
    sleep(EPHEMERAL * 2).await;

    // Nobody took the grant, so it was passed on. The next requests get no timely reply from node
    // 1.
    cluster.server(1).set_latency(millis(80));
    let guard = two.lock("r", TTL).await.unwrap();
    let mut second = two.lock("r", TTL).enqueue().await.unwrap();
    cluster.server(1).set_latency(Duration::ZERO);
    assert!(first.acquire().now_or_never().is_none());

    sleep(secs(2)).await;
    guard.release().await.unwrap();
    tokio::select! {
        biased;
        guard = second.acquire() => panic!("the second was first: {guard:?}"),
        guard = first.acquire() => guard.unwrap().release().await.unwrap(),
    }
    second.acquire().await.unwrap().release().await.unwrap();
    assert_no_residue(&cluster, &[&one, &two]).await;
}

/// The turn has passed by the time `enqueue` is polled again. The ticket must still have a place.
#[tokio::test(start_paused = true)]
async fn f1_c4_a_ticket_whose_call_was_left_unpolled_is_in_the_queue() {
    let cluster = nodes(&[1; 3]);
    let one = with_defaults(&cluster).await;
    let two = with_defaults(&cluster).await;
    let mut enqueue = Box::pin(one.lock("r", TTL).enqueue());
    assert!((&mut enqueue).now_or_never().is_none());
    sleep(millis(7000)).await;
    let mut ticket = enqueue.await.unwrap();
    assert!(two.try_lock("r", TTL).await.is_taken(), "it asked later");
    ticket.acquire().await.unwrap().release().await.unwrap();
}

/// A future is polled at intervals shorter than its turn, while another request waits behind it.
#[tokio::test(start_paused = true)]
async fn l1_c4_a_lock_that_is_polled_now_and_then_is_acquired() {
    let cases = [
        (false, 10_000, 600),
        (false, 10_000, 4900),
        (false, 300, 110),
        (false, 3000, 510),
        (true, 10_000, 1000),
        (true, 1000, 800),
        (true, 300, 250),
    ];

    for (auto_extend, ttl, every) in cases {
        for held in [false, true] {
            let cluster = nodes(&[2; 3]);
            let one = client(&cluster).await;
            let two = client(&cluster).await;
            let before = if held {
                Some(two.lock("r", TTL).await.unwrap())
            } else {
                None
            };

            let lock = one.lock("r", millis(ttl)).auto_extend(auto_extend);
            let mut lock = lock.wait_forever();
            assert!((&mut lock).now_or_never().is_none());
            sleep(millis(50)).await;

            // The request behind may be served first if the next poll comes after the turn has
            // ended.
            let next = two.lock("r", TTL).wait_forever().into_future();
            let next = tokio::spawn(async { next.await?.release().await });
            sleep(millis(50)).await;
            drop(before);

            let mut guard = None;
            for _ in 0..8 {
                sleep(millis(every)).await;
                if let Some(had) = (&mut lock).now_or_never() {
                    guard = Some(had.unwrap());
                    break;
                }
            }

            let guard = guard.unwrap_or_else(|| panic!("{auto_extend}, {ttl}, {every}: not had"));

            // An auto-extended lease may start with only the time that is left from the handoff.
            let enough = auto_extend || guard.remaining() >= millis(ttl) / 2;
            assert!(enough, "{:?}", guard.remaining());

            guard.release().await.unwrap();
            timeout(TTL, next).await.unwrap().unwrap().unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c4_a_turn_that_is_polled_in_time_is_not_passed_on() {
    for part in [60, 84, 96] {
        for phase in (0..50).step_by(7) {
            let cluster = nodes(&[2; 3]);
            let one = client(&cluster).await;
            let two = client(&cluster).await;
            let three = client(&cluster).await;
            let held = two.lock("r", TTL).await.unwrap();
            let ahead = two.clone();

            tokio::spawn(async move { drop(ahead.lock("r", TTL).await) });
            sleep(millis(10)).await;
            let mut ticket = one.lock("r", TTL).enqueue().await.unwrap();
            let behind = tokio::spawn(three.lock("r", TTL).wait_forever());
            sleep(millis(10)).await;

            tokio::spawn(async move {
                sleep(millis(phase * 100)).await;
                drop(held);
            });
            while ticket.acquire().now_or_never().is_none() {
                assert!(!behind.is_finished(), "{part} %, {phase}");
                sleep(millis(50 * part)).await;
            }
            behind.abort();
        }
    }
}

/// No caller polls the ticket, so the client must restore its place in the background.
#[tokio::test(start_paused = true)]
async fn f2_a_ticket_that_nobody_awaits_is_back_in_the_queue_after_an_outage() {
    let cluster = MemoryDeployment::new(3);
    sleep(10 * TTL).await;
    let redlock = client(&cluster).await;
    let other = client(&cluster).await;
    let held = redlock.lock("r", 3 * TTL).await.unwrap();
    let mut ticket = other.lock("r", TTL).enqueue().await.unwrap();
    for node in 0..2 {
        cluster.server(node).pause();
    }
    sleep(TTL).await;

    for node in 0..2 {
        cluster.server(node).resume();
    }
    sleep(TTL).await;

    assert_eq!(
        redlock.admin().inspect("r").await.unwrap().waiters().len(),
        1
    );

    drop(held);
    sleep(TTL / 10).await;
    drop(
        ticket
            .acquire()
            .now_or_never()
            .expect("its turn has come")
            .unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn enqueue_fails_if_the_quorum_is_lost_before_it_records_the_ticket() {
    let cluster = MemoryDeployment::new(3);
    let redlock = with_defaults(&cluster).await;
    let_node_1_run_ahead(&cluster).await;
    cluster.server(2).stop();
    lengthen(&cluster, millis(100));
    let asks = tokio::spawn(
        redlock
            .lock("r", TTL)
            .wait_timeout(Duration::ZERO)
            .enqueue(),
    );
    sleep(millis(120)).await;
    assert!(!asks.is_finished(), "it writes its number back");

    cluster.server(0).stop();
    let outcome = timeout(secs(1), asks).await.unwrap().unwrap();
    assert!(
        matches!(outcome.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{outcome:?}"
    );
}

/// The nodes confirmed a release when the ticket first stood aside. That confirmation must not
/// count as a reply the second time.
#[tokio::test(start_paused = true)]
async fn l1_a_ticket_that_stands_aside_unpolled_and_then_cut_off_comes_back() {
    let cluster = MemoryDeployment::new(3);
    let mut ticket = client(&cluster)
        .await
        .lock("r", secs(1))
        .enqueue()
        .await
        .unwrap();

    sleep(millis(1500)).await;
    for node in cluster.servers() {
        node.pause();
    }
    let turn = tokio::spawn(async move { ticket.acquire().await });
    sleep(millis(400)).await;

    tokio::time::advance(secs(4)).await;
    sleep(millis(20)).await;
    for node in cluster.servers() {
        node.resume();
    }
    drop(
        timeout(secs(2), turn)
            .await
            .expect("the nodes are back")
            .unwrap()
            .unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn c4_an_enqueue_that_is_not_polled_until_its_limit_fails_and_blames_no_node() {
    let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    let request = redlock
        .lock("r", Duration::from_secs(10))
        .wait_timeout(Duration::from_secs(1));
    let mut enqueue = Box::pin(request.enqueue());
    assert!((&mut enqueue).now_or_never().is_none());

    sleep(Duration::from_secs(10)).await;
    let error = enqueue.await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::NoQuorum { .. }),
        "{error}"
    );
    assert!(
        error.to_string().contains("the request's time limit ended"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_ticket_has_the_options_of_its_request() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let held = client.lock("pants", TTL).await.unwrap();
    let mut late = client
        .lock("pants", TTL)
        .wait_timeout(millis(1500))
        .enqueue()
        .await
        .unwrap();
    let mut next = client
        .lock("pants", TTL)
        .max_hold(millis(1500))
        .enqueue()
        .await
        .unwrap();

    let start = Instant::now();
    assert!(matches!(
        late.acquire().await.kind(),
        Err(ErrorKind::TimedOut { .. })
    ));
    assert!(start.elapsed() < TTL / 2, "{:?}", start.elapsed());

    held.release().await.unwrap();
    let guard = next.acquire().await.unwrap();
    assert_eq!(guard.lost().await, LeaseLost::MaxHold);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_and_work_have_the_options_of_their_request() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let once = client
        .lock("pants", TTL)
        .max_hold(millis(1500))
        .try_acquire();

    let held = once.await.expect("it is free");
    assert!(client.lock("pants", TTL).try_acquire().await.is_taken());
    assert_eq!(held.lost().await, LeaseLost::MaxHold);

    let work = client
        .lock("pants", TTL)
        .wait_forever()
        .run(async |guard| guard.fencing_token());
    assert!(work.await.unwrap() > held.fencing_token());

    let endless = async |_| std::future::pending::<()>().await;
    let work = client
        .lock("pants", TTL)
        .max_hold(millis(1500))
        .run(endless);
    assert_eq!(work.await.kind(), Err(ErrorKind::Lost(LeaseLost::MaxHold)));
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_as_long_as_the_client_is_configured_to() {
    let cluster = MemoryDeployment::new(3);
    let client = FifoRedlock::builder()
        .memory(&cluster)
        .wait_timeout(millis(1500))
        .connect()
        .await
        .unwrap();
    let _held = client.lock("pants", TTL).await.unwrap();

    let start = Instant::now();
    assert!(matches!(
        client.lock("pants", TTL).await.kind(),
        Err(ErrorKind::TimedOut { .. })
    ));

    let mut ticket = client.lock("pants", TTL).enqueue().await.unwrap();
    assert!(matches!(
        ticket.acquire().await.kind(),
        Err(ErrorKind::TimedOut { .. })
    ));
    assert!(start.elapsed() < TTL / 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn f7_c2_the_ticket_for_a_permit_reports_its_position_and_keeps_its_place() {
    let cluster = MemoryDeployment::new(3);
    let semaphore = with_defaults(&cluster).await.semaphore("s", 1);
    let held = semaphore.acquire(TTL).await.unwrap();
    let mut first = semaphore.acquire(TTL).enqueue().await.unwrap();

    let mut second = semaphore.acquire(TTL).enqueue().await.unwrap();
    assert_eq!((first.position(), second.position()), (0, 1));
    let mut positions = second.positions();
    assert_eq!(positions.next().await, Some(1));
    assert!(
        tokio::time::timeout(Duration::from_millis(50), first.acquire())
            .await
            .is_err()
    );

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
}

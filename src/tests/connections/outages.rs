//! What the wait after an outage costs (R4), and the exception of F1 for a restart. The sweeps
//! check that the wait keeps the order.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{TTL, builder, connect, millis, secs, servers};
use crate::{FifoRedlock, LockRequest, testing::MemoryDeployment};

/// Makes the only server refuse writes for `duration`.
fn refuse_writes(cluster: &MemoryDeployment, duration: Duration) {
    let server = cluster.server(0);
    server.refuse_writes(true);
    tokio::spawn(async move {
        sleep(duration).await;
        server.refuse_writes(false);
    });
}

const OUTAGES: [fn(&MemoryDeployment, Duration); 2] = [MemoryDeployment::outage, refuse_writes];

/// Unlike a `wait_timeout`, this `limit` does not exempt the request from the wait.
async fn is_served_within(limit: Duration, request: LockRequest) -> bool {
    matches!(timeout(limit, request).await, Ok(Ok(_guard)))
}

#[tokio::test(start_paused = true)]
async fn l1_a_short_outage_does_not_hold_a_free_lock_back() {
    for outage in OUTAGES {
        let cluster = servers(1).await;
        let client = connect(&cluster).await;

        outage(&cluster, millis(100));
        assert!(is_served_within(secs(1), client.lock("r", TTL)).await);
    }
}

#[tokio::test(start_paused = true)]
async fn f4_a_long_outage_holds_back_new_requests_but_no_tries() {
    for outage in OUTAGES {
        let cluster = servers(1).await;
        let client = connect(&cluster).await;
        outage(&cluster, secs(3));
        let made_meanwhile = tokio::spawn(client.lock("a", TTL));

        sleep(millis(3400)).await;
        let made_after = tokio::spawn(client.lock_all(["b", "c"], TTL));
        drop(
            timeout(millis(10), client.try_lock("d", TTL))
                .await
                .unwrap()
                .unwrap(),
        );

        sleep(secs(1)).await;
        assert!(!made_meanwhile.is_finished() && !made_after.is_finished());
        for request in [made_meanwhile, made_after] {
            assert!(
                timeout(millis(500), request)
                    .await
                    .unwrap()
                    .unwrap()
                    .is_ok()
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f4_a_new_request_skips_the_wait_only_if_its_limit_is_at_most_twice_as_long() {
    for (nodes, outage) in [1, 3]
        .into_iter()
        .zip([refuse_writes, MemoryDeployment::outage])
    {
        let cluster = servers(nodes).await;
        let client = connect(&cluster).await;
        outage(&cluster, secs(2));
        let made_meanwhile = client.lock("r", TTL).wait_timeout(secs(3));
        drop(made_meanwhile.await.unwrap());

        for (limit, is_exempt) in [(secs(3), true), (millis(3001), false)] {
            for request in [
                client.lock("a", TTL),
                client.lock("b", TTL).shared(),
                client.lock_all(["c", "d"], TTL),
                client.semaphore("e", 1).acquire(TTL),
            ] {
                let request = request.wait_timeout(limit);
                assert_eq!(is_served_within(millis(50), request).await, is_exempt);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f4_a_short_limit_on_standing_still_does_not_skip_the_wait() {
    let cluster = servers(1).await;
    let builder = FifoRedlock::builder().memory(&cluster).fifo_retry_count(5);
    let client = builder.connect().await.unwrap();

    refuse_writes(&cluster, millis(1100));
    assert!(!is_served_within(secs(2), client.lock("r", TTL)).await);
}

#[tokio::test(start_paused = true)]
async fn f2_a_queued_request_waits_after_an_outage_whatever_its_limit() {
    let cluster = servers(1).await;
    let client = connect(&cluster).await;
    let guard = client.lock("r", TTL).await.unwrap();
    let request = client.lock("r", TTL).wait_timeout(secs(3));
    let mut ticket = request.enqueue().await.unwrap();

    cluster.outage(millis(300));
    drop(guard);
    assert!(timeout(millis(1500), ticket.acquire()).await.is_err());
    drop(ticket.acquire().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn l1_an_idle_client_gets_a_free_lock_in_time_after_a_short_refusal() {
    let cluster = servers(1).await;
    let client = connect(&cluster).await;
    sleep(secs(5)).await;

    refuse_writes(&cluster, millis(100));
    drop(client.lock("r", TTL).wait_timeout(secs(1)).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn f2_the_wait_after_an_outage_does_not_use_up_the_default_time_limit() {
    for outage in OUTAGES {
        let cluster = servers(1).await;
        let client = connect(&cluster).await;
        let guard = client.lock("r", 3 * TTL).await.unwrap();
        let waiters = [(); 3].map(|()| tokio::spawn(client.lock("r", TTL).run(|_| async {})));
        sleep(millis(100)).await;

        // The queue stands still beyond the limit of 12 s, but no longer than the wait.
        outage(&cluster, secs(11));
        sleep(millis(12_400)).await;
        drop(guard);
        for waiter in waiters {
            waiter.await.unwrap().unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l1_a_refusal_that_is_long_past_holds_nothing_back() {
    let cluster = servers(1).await;
    let client = connect(&cluster).await;
    refuse_writes(&cluster, secs(3));
    assert!(client.lock("r", TTL).wait_timeout(secs(2)).await.is_err());

    sleep(secs(4)).await;
    assert!(is_served_within(millis(10), client.lock("r", TTL)).await);
}

#[tokio::test(start_paused = true)]
async fn l1_a_client_that_keeps_reconnecting_stalls_no_queue() {
    for away in [100, 1300, 3000, 6000] {
        let cluster = servers(1).await;
        let point_to = |servers: &[usize]| {
            let names = &mut cluster.network.state().hosts[1].names;
            names.insert("redis".to_owned(), servers.iter().copied().collect());
        };
        point_to(&[0]);
        let flapping = builder(&cluster, 1, &["redis"])
            .wait_after_cold_start(false)
            .connect()
            .await
            .unwrap();
        let steady = connect(&cluster).await;

        let guard = steady.lock("r", TTL).await.unwrap();
        tokio::spawn(flapping.lock("r", TTL).run(|_| async {}));
        sleep(millis(10)).await;

        let flap = async || {
            point_to(&[]);
            crate::unstable::disconnect(&flapping, "r");
            sleep(millis(away)).await;
            point_to(&[0]);
            while !flapping.health().is_ready() {
                sleep(millis(10)).await;
            }
            sleep(millis(200)).await;
        };

        // The flapping client gets the vote while it is held back.
        flap().await;
        let next = tokio::spawn(steady.lock("r", TTL).wait_forever());
        drop(guard);
        sleep(millis(10)).await;

        let released_at = Instant::now();
        while !next.is_finished() {
            assert!(released_at.elapsed() < TTL, "away for {away} ms");
            flap().await;
        }
    }
}

/// Whether a request passes one that was recorded `gap` earlier, if the server restarts in between
/// and its clock is then two seconds behind.
async fn passes_after_a_restart(gap: Duration) -> bool {
    let cluster = servers(1).await;
    let early = builder(&cluster, 1, &["memory-0"]).connect().await.unwrap();
    let guard = early.lock("r", TTL).await.unwrap();
    let mut first = early.lock("r", TTL).enqueue().await.unwrap();

    // The first request returns only after the second has got its ticket.
    cluster.network.state().link(1, 0).blocks_connecting = true;
    cluster.server(0).set_clock_back(secs(2));
    cluster.server(0).restart();
    drop(guard);
    sleep(gap).await;

    let late = FifoRedlock::builder()
        .memory(&cluster)
        .wait_after_cold_start(true)
        .connect()
        .await
        .unwrap();
    let mut second = late.lock("r", TTL).enqueue().await.unwrap();
    cluster.network.state().link(1, 0).blocks_connecting = false;

    tokio::select! {
        biased;
        guard = first.acquire() => guard.map(|_| false).unwrap(),
        guard = second.acquire() => guard.map(|_| true).unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn f1_a_restart_reorders_only_requests_within_the_difference_of_the_clocks() {
    assert!(passes_after_a_restart(secs(1)).await);
    assert!(!passes_after_a_restart(secs(3)).await);
}

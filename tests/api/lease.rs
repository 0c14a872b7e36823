//! A lease: how long it is valid, how it is extended, and how it ends.

use std::time::Duration;

use futures::FutureExt;
use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost, admin::Handoff, testing::MemoryDeployment};
use tokio::time::{Instant, advance, sleep, timeout};

use crate::rig::{
    GRACE, Outcome, RawKeys, TTL, assert_no_residue, client, held, lengthen, millis, nodes,
    patient, secs, settle, values, with_defaults,
};

#[tokio::test(start_paused = true)]
async fn s3_a_loss_is_reported_before_any_node_gives_the_lease_away() {
    let cluster = MemoryDeployment::new(3);
    let redlock = client(&cluster).await;
    let ttl = millis(300);
    let guard = redlock.lock("r", ttl).auto_extend(false).await.unwrap();
    settle().await;
    while guard.is_held() {
        assert!(cluster.servers().all(|node| node.get("r").is_some()));
        advance(millis(1)).await;
    }
    assert_eq!(guard.remaining(), Duration::ZERO);
    assert_eq!(guard.lost().await, LeaseLost::Expired);
}

/// Returns as soon as node 0 has renewed `name`, before the client receives the reply.
async fn until_renewed(cluster: &MemoryDeployment, name: &str) {
    let mut left = cluster.server(0).ttl(name);
    loop {
        sleep(millis(1)).await;
        let before = std::mem::replace(&mut left, cluster.server(0).ttl(name));
        if left > before {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn s3_a_reply_that_is_read_after_a_stall_revives_no_lease() {
    let cluster = nodes(&[50; 3]);
    let guards = held(&client(&cluster).await, 200, 10_000).await;
    sleep(TTL).await;
    until_renewed(&cluster, "l0").await;
    // The earlier votes expire while the replies wait to be read.
    tokio::time::advance(TTL * 3 / 4).await;
    sleep(millis(200)).await;
    assert!(!guards[0].is_held());
}

/// Deleting keys by hand voids S1 until the holder notices. From then on, the lease must stay lost.
#[tokio::test(start_paused = true)]
async fn s1_a_lease_whose_quorum_is_gone_does_not_come_back() {
    // The replies arrive one by one, the first while the other nodes' votes still count.
    for lags in [[0, 0, 0], [0, 20, 40], [40, 0, 20], [20, 40, 0]] {
        let cluster = MemoryDeployment::new(3);
        let first = client(&cluster).await;
        let second = client(&cluster).await;
        let guard = first.lock("r", TTL).await.unwrap();

        for (node, lag) in cluster.servers().zip(lags) {
            node.set_latency(millis(lag));
            node.delete("r");
        }
        let other = second.lock("r", TTL).await.unwrap();
        other.release().await.unwrap();
        let lost = timeout(TTL / 3 + millis(100), guard.lost());
        assert_eq!(lost.await, Ok(LeaseLost::QuorumLost), "{lags:?}");
        assert_no_residue(&cluster, &[&first, &second]).await;
    }
}

/// Unlike a restarted node, a running node whose key is deleted may vote for another client at
/// once.
#[tokio::test(start_paused = true)]
async fn s1_a_vote_that_a_running_node_lost_no_longer_counts() {
    let cluster = MemoryDeployment::new(3);
    sleep(10 * TTL).await;
    let redlock = client(&cluster).await;
    cluster.server(2).stop();
    let guard = redlock.lock("r", TTL).await.unwrap();
    cluster.server(0).delete("r");
    assert_eq!(
        guard.verify().await.kind(),
        Err(ErrorKind::Lost(LeaseLost::QuorumLost))
    );
}

#[tokio::test(start_paused = true)]
async fn s3_a_lease_that_ends_by_a_deletion_beside_a_node_that_is_down_names_that_cause() {
    for asks in [true, false] {
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        let guard = redlock.lock("r", TTL).await.unwrap();
        sleep(millis(50)).await;
        cluster.server(0).stop();
        cluster.server(1).delete("r");
        if asks {
            let _ = guard.verify().await;
        }
        assert_eq!(guard.lost().await, LeaseLost::QuorumLost);
    }
}

/// The holder renews between the operator's calls to two nodes.
#[tokio::test(start_paused = true)]
async fn a_lease_that_is_revoked_node_by_node_names_that_cause() {
    let ttl = millis(600);
    for how in [Handoff::Now, Handoff::AfterTtl] {
        for latencies in [[0, 800, 1600], [0, 800, 800], [0, 0, 0]] {
            let cluster = MemoryDeployment::new(3);
            let operator = patient(&cluster)
                .node_timeout(secs(5))
                .connect()
                .await
                .unwrap();
            let guard = client(&cluster).await.lock("r", ttl).await.unwrap();
            let id = operator.admin().inspect("r").await.unwrap().holders()[0]
                .id()
                .to_owned();

            for (node, latency) in cluster.servers().zip(latencies) {
                node.set_latency(millis(latency));
            }
            let taken = tokio::spawn(async move { operator.admin().revoke("r", &id, how).await });
            settle().await;
            lengthen(&cluster, Duration::ZERO);

            // A holder that notices early releases the other nodes before the operator reaches
            // them.
            let taken = taken.await.unwrap().unwrap();
            assert!(taken || latencies[1] > 0 && !guard.is_held(), "{taken:?}");

            let lost = timeout(ttl, guard.lost()).await;
            assert_eq!(lost, Ok(LeaseLost::Revoked), "{how:?}, {latencies:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn s5_a_ttl_above_the_grace_is_stored_in_full_but_valid_for_one_grace_at_a_time() {
    let ttl = 10 * GRACE;
    for auto_extend in [true, false] {
        let cluster = nodes(&[2; 3]);
        sleep(2 * GRACE).await;
        let redlock = client(&cluster).await;
        let guard = redlock
            .lock("r", ttl)
            .auto_extend(auto_extend)
            .await
            .unwrap();
        sleep(millis(100)).await;

        assert!(
            cluster
                .servers()
                .all(|node| node.ttl("r") > Some(ttl - secs(1)))
        );

        for _ in 0..20 {
            assert!(
                (GRACE / 2..GRACE).contains(&guard.remaining()),
                "{:?}",
                guard.remaining()
            );
            sleep(secs(7)).await;
        }

        // A majority could restart while the holder is cut off, so the lease must end within a
        // grace.
        for node in cluster.servers() {
            node.stop();
        }
        let cut_off = Instant::now();
        assert_eq!(guard.lost().await, LeaseLost::Expired);
        assert!(cut_off.elapsed() < GRACE, "{:?}", cut_off.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_not_renewed_lasts_one_ttl_also_above_the_grace() {
    let ttl = 3 * GRACE;
    let redlock = client(&nodes(&[2; 3])).await;
    let guard = redlock.lock("r", ttl).auto_extend(false).await.unwrap();
    let start = Instant::now();
    assert_eq!(guard.lost().await, LeaseLost::Expired);
    assert!(
        (ttl * 49 / 50..=ttl).contains(&start.elapsed()),
        "{:?}",
        start.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn two_extensions_at_once_each_get_what_they_ask() {
    let redlock = FifoRedlock::in_memory(3);
    let guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();
    let (long, short) = tokio::join!(guard.extend(secs(20)), guard.extend(secs(4)));
    assert_eq!((long, short), (Ok(()), Ok(())));
    assert!(guard.remaining() > secs(15), "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn an_extension_that_is_dropped_after_its_first_poll_is_carried_out() {
    let redlock = FifoRedlock::in_memory(3);
    let guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();
    assert!(guard.extend(secs(20)).now_or_never().is_none());
    guard.set_auto_extend(true);
    sleep(millis(100)).await;
    assert!(guard.remaining() > secs(15), "{:?}", guard.remaining());
}

/// A node that lacks the vote is repaired during the extension.
#[tokio::test(start_paused = true)]
async fn an_extension_gives_what_was_asked_for() {
    for (drift, auto_extend, far) in [
        (0.01, false, 2),
        (0.01, true, 2),
        (0.5, false, 2),
        (0.5, true, 2),
        (0.01, false, 60),
        (0.01, true, 60),
    ] {
        let cluster = nodes(&[2; 3]);
        let blocked = cluster.server(1);
        assert!(blocked.set_nx("r", "another", 100 * TTL));

        let redlock = FifoRedlock::builder()
            .memory(&cluster)
            .clock_drift_factor(drift)
            .fifo_retry_delay(millis(10));
        let redlock = redlock.connect().await.unwrap();
        let guard = redlock.lock("r", TTL).auto_extend(auto_extend).await;
        let guard = guard.unwrap();
        sleep(millis(100)).await;

        cluster.server(0).set_latency(millis(far));
        cluster.server(2).set_latency(millis(400));
        let start = Instant::now();
        tokio::spawn(async move {
            sleep(millis(5)).await;
            blocked.delete("r");
        });
        guard.extend(GRACE).await.unwrap();
        let valid = GRACE.mul_f64(1.0 - drift) - millis(5) - start.elapsed();

        let validity = guard.remaining();
        assert!(
            validity >= valid,
            "{drift}, {auto_extend}, {far}: {validity:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l6_an_extension_reaches_the_nodes_beyond_the_quorum_as_well() {
    for latencies in [[0, 0, 0], [1, 2, 30], [30, 1, 2], [2, 30, 1]] {
        let cluster = nodes(&latencies);
        let redlock = client(&cluster).await;
        let guard = redlock.lock("r", TTL).await.unwrap();

        sleep(millis(200)).await;
        guard.extend(4 * TTL).await.unwrap();
        guard.set_auto_extend(false);
        settle().await;
        sleep(millis(200)).await;
        let left: Vec<_> = cluster.servers().map(|node| node.ttl("r")).collect();
        assert!(
            left.iter().all(|left| *left > Some(4 * TTL - millis(1000))),
            "{latencies:?}: {left:?}"
        );
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn l6_a_short_extension_costs_no_lease_that_is_renewed() {
    let cluster = nodes(&[150; 3]);
    let redlock = client(&cluster).await;
    let guard = redlock.lock("r", millis(10_000)).await.unwrap();

    guard.extend(millis(100)).await.unwrap();
    let mut lost = guard.lost();
    assert!(
        timeout(millis(60_000), &mut lost).await.is_err(),
        "it is lost"
    );

    // The future may be polled again after it has completed.
    guard.release().await.unwrap();
    assert_eq!((&mut lost).await, LeaseLost::Released);
    assert_eq!(lost.await, LeaseLost::Released);
}

#[tokio::test(start_paused = true)]
async fn l6_a_no_quorum_error_never_reports_a_quorum_of_replies() {
    for nodes in [3, 5, 7] {
        let cluster = MemoryDeployment::new(nodes);
        let redlock = with_defaults(&cluster).await;
        let guard = redlock.lock("r", TTL).auto_extend(false).await.unwrap();

        sleep(millis(50)).await;
        cluster.server(0).stop();
        for node in 1..=nodes / 2 {
            cluster.server(node).delete("r");
        }
        let asked = [guard.verify().await, guard.extend(TTL).await];

        for outcome in asked {
            match outcome.kind() {
                Err(ErrorKind::NoQuorum { agreed, needed, .. }) => {
                    assert!(agreed < needed, "{nodes} nodes: {outcome:?}");
                }
                Err(ErrorKind::Lost(why)) => assert_eq!(why, LeaseLost::QuorumLost),
                other => panic!("{nodes} nodes: {other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c3_a_release_that_arrives_after_the_lease_has_run_out_is_no_loss() {
    for (ttl, left, latency) in [(10_000, 100, 450), (1000, 50, 250), (10_000, 20, 300)] {
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        let lock = |name| redlock.lock(name, millis(ttl)).auto_extend(false);
        let set_latency = |latency| {
            for node in cluster.servers() {
                node.set_latency(millis(latency));
            }
        };

        let guard = lock("r").await.unwrap();
        sleep(guard.remaining() - millis(left)).await;
        set_latency(latency);
        assert!(guard.is_held());
        assert_eq!(guard.release().await, Ok(()));

        set_latency(0);
        let value = lock("other").run(async |lease| {
            sleep(lease.remaining() - millis(left)).await;
            set_latency(latency);
            7
        });
        assert_eq!(value.await, Ok(7), "ttl {ttl}, answers after {latency}");
    }
}

/// One node never voted. Another has just lost its vote in a restart, but that vote still counts.
#[tokio::test(start_paused = true)]
async fn l5_releasing_a_valid_lease_reports_no_loss() {
    for after in (3300..3500).chain(4000..4200).step_by(25) {
        let cluster = nodes(&[1; 3]);
        sleep(secs(60)).await;
        let client = with_defaults(&cluster).await;
        cluster.server(2).pause();
        let guard = client.lock("r", TTL).await.unwrap();
        sleep(millis(after)).await;
        cluster.server(2).resume();
        cluster.server(1).restart();

        // The client reconnects meanwhile.
        sleep(millis(10)).await;
        assert!(guard.is_held());

        let released = guard.release().await;
        released.unwrap_or_else(|error| panic!("after {after} ms: {error}"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_lock_cannot_be_extended() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("shorts", millis(500)).auto_extend(false).await;
    let guard = guard.unwrap();

    sleep(millis(500) + Duration::from_millis(250)).await;
    assert_eq!(
        guard.extend(TTL).await.kind(),
        Err(ErrorKind::Lost(LeaseLost::Expired))
    );
    assert!(matches!(
        guard.verify().await.kind(),
        Err(ErrorKind::Lost(_))
    ));
    assert_eq!(values(&cluster, "shorts"), [None, None, None]);
}

#[tokio::test(start_paused = true)]
async fn an_extension_never_shortens_a_lease() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("shorts", TTL).auto_extend(false).await.unwrap();
    guard.extend(millis(500)).await.unwrap();
    sleep(millis(500) * 2).await;
    guard.verify().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_extension_to_zero_is_refused_and_keeps_the_lock() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("shorts", TTL).auto_extend(false).await.unwrap();
    for ttl in [Duration::ZERO, Duration::from_millis(2)] {
        let refused = guard.extend(ttl).await;
        assert!(
            matches!(refused.kind(), Err(ErrorKind::InvalidArgument(_))),
            "{refused:?}"
        );
    }
    guard.verify().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn validity_is_the_ttl_less_the_drift_and_the_time_that_passed() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("pants", TTL).auto_extend(false).await.unwrap();
    let validity = guard.remaining();
    let drift = Duration::from_millis(102);
    assert!(validity <= TTL - drift, "{validity:?}");
    assert!(validity > TTL - Duration::from_secs(5), "{validity:?}");
    sleep(Duration::from_millis(20)).await;
    assert!(guard.remaining() <= validity - Duration::from_millis(20));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_not_valid_once_a_majority_of_the_nodes_lost_it() {
    let cluster = MemoryDeployment::new(5);
    let client = with_defaults(&cluster).await;
    let guard = client.lock("pants", TTL).auto_extend(false).await.unwrap();
    settle().await;

    cluster.server(0).delete("pants");
    cluster.server(1).delete("pants");
    guard.verify().await.unwrap();

    // The client repairs a minority, but not a majority.
    settle().await;

    // Let the minority's repair finish, so that it cannot restore a key deleted below.
    sleep(millis(500)).await;
    for node in 0..3 {
        cluster.server(node).delete("pants");
    }
    assert!(matches!(
        guard.verify().await.kind(),
        Err(ErrorKind::Lost(_))
    ));
    assert_eq!(guard.lost().await, LeaseLost::QuorumLost);
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_the_outcome_is_unknown_and_the_lease_lives_on() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let ttl = Duration::from_secs(3);
    let guard = client.lock("pants", ttl).auto_extend(false).await.unwrap();

    cluster.server(0).stop();
    cluster.server(1).stop();
    let unknown = guard.verify().await;
    assert!(
        matches!(unknown.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{unknown:?}"
    );

    let unknown = guard.extend(ttl).await;
    assert!(
        matches!(unknown.kind(), Err(ErrorKind::NoQuorum { .. })),
        "{unknown:?}"
    );
    assert!(guard.is_held());
    assert_eq!(guard.lost().await, LeaseLost::Expired);
}

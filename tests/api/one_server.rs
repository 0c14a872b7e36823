//! What somebody with a single Redis is told.

use futures::StreamExt;
use redlock_fifo::{
    ErrorKind, FifoRedlock, LeaseLost,
    testing::{MemoryDeployment, Topology},
};
use test_support::events::Listener;
use tokio::time::sleep;

use crate::rig::{TTL, client, millis, secs, with_defaults};

#[tokio::test(start_paused = true)]
async fn a_name_that_is_also_a_cache_key_is_explained() {
    let (listener, _listening) = Listener::listen();
    let cluster = MemoryDeployment::new(1);
    let redlock = with_defaults(&cluster).await;
    let fill = async |_| {
        cluster
            .server(0)
            .command(&["SET", "cache:s", "v", "PX", "300000"])
    };

    redlock
        .lock("cache:s", TTL)
        .run(fill)
        .await
        .unwrap()
        .unwrap();
    listener.only("another program has set the lock's key");
    let error = redlock.lock("cache:s", TTL).await.unwrap_err();
    assert!(matches!(
        error.kind(),
        ErrorKind::TimedOut {
            is_foreign: true,
            ..
        }
    ));
    assert!(error.to_string().ends_with("set key_prefix"), "{error}");
}

/// With a prefix, this client would no longer respect the other library's lock.
#[tokio::test(start_paused = true)]
async fn the_advice_to_set_a_prefix_excepts_another_librarys_lock() {
    let other_locks: [&[&str]; 3] = [
        &["SET", "r", "token", "PX", "300000"],
        &["SET", "r", "token"],
        &["ZADD", "r", "1", "token"],
    ];

    for command in other_locks {
        let cluster = MemoryDeployment::new(1);
        let redlock = with_defaults(&cluster).await;
        cluster.server(0).command(command).unwrap();

        let try_error = redlock.try_lock("r", TTL).await.unwrap_err();
        let wait_error = redlock.lock("r", TTL).await.unwrap_err();
        for error in [try_error, wait_error] {
            let advice = "unless that program uses the key as a lock, set key_prefix";
            assert!(error.to_string().contains(advice), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_reported_cause_first_and_so_is_its_end() {
    let (listener, _listening) = Listener::listen();
    let cluster = MemoryDeployment::new(1);
    let redlock = client(&cluster).await;

    cluster.server(0).restart();
    sleep(secs(1)).await;
    let error = redlock.try_lock("r", TTL).await.unwrap_err().to_string();
    assert!(
        error.starts_with("lock `r`: the server started recently"),
        "{error}"
    );
    assert!(!format!("{error} {}", redlock.health()).contains("nodes"));

    drop(redlock.lock("r", TTL).await.unwrap());
    listener.only("locks are available again");
}

#[tokio::test(start_paused = true)]
async fn no_leader_is_named_before_it_leads() {
    let cluster = MemoryDeployment::replicated(Topology::Address);
    cluster.fail_over();
    let redlock = client(&cluster).await;
    let candidate = tokio::spawn(redlock.lock("leader", TTL));
    let mut changes = redlock.admin().watch("leader");
    while !changes
        .next()
        .await
        .unwrap()
        .is_ok_and(|holders| !holders.is_empty())
    {}
    sleep(millis(10)).await;
    assert!(candidate.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_test_can_end_a_lease_in_the_middle_of_short_work() {
    let redlock = FifoRedlock::in_memory(1);
    let lose = async |_| redlock.lose_lease("r");
    let error = redlock.lock("r", TTL).run(lose).await.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Lost(LeaseLost::QuorumLost));

    let revoke = async |_| {
        let seen = redlock.admin().inspect("r").await.unwrap();
        let handoff = redlock_fifo::admin::Handoff::Now;
        redlock
            .admin()
            .revoke("r", seen.holders()[0].id(), handoff)
            .await
            .unwrap();
        sleep(millis(200)).await;
    };

    let error = redlock.lock("r", TTL).run(revoke).await.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Lost(LeaseLost::Revoked));
}

#[tokio::test(start_paused = true)]
async fn a_lease_survives_a_short_outage_and_a_failover_of_every_topology() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        let cluster = MemoryDeployment::replicated(topology);
        let redlock = client(&cluster).await;
        let guard = redlock.lock("r", TTL).await.unwrap();

        cluster.fail_over();
        drop(
            redlock
                .lock("other", TTL)
                .wait_timeout(secs(2))
                .await
                .unwrap(),
        );
        cluster.outage(secs(4));
        assert!(
            redlock
                .try_lock("other", TTL)
                .await
                .is_err_and(|error| !error.is_busy())
        );

        sleep(2 * TTL).await;
        guard.verify().await.unwrap();
    }
}

#[tokio::test]
async fn a_url_may_be_any_string_or_list() {
    let url = "redis://127.0.0.1:1".to_owned();
    let new = FifoRedlock::builder;
    for builder in [
        new().nodes(&url),
        new().nodes(&*url),
        new().nodes([&url]),
        new().nodes(url.split(' ')),
    ] {
        assert_eq!(builder.connect_lazy().unwrap().health().nodes().len(), 1);
    }
}

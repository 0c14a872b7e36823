//! Behaviour that involves several partitions.

use std::time::Duration;

use futures::future::join_all;
use redlock_fifo::{
    ErrorKind, FifoRedlock, LeaseLost,
    admin::Handoff,
    testing::{MemoryDeployment, Topology},
};
use tokio::time::{Instant, sleep};

use test_support::{Attempt, soon};

const NODES: usize = 3;
const TTL: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// A name in each of three partitions.
const NAMES: [&str; 3] = ["export", "report", "invoice"];

#[tokio::test(start_paused = true)]
async fn a_partition_that_was_never_used_recovers_from_a_failover_like_the_others() {
    let cluster = MemoryDeployment::replicated(Topology::Cluster);
    let client = connect(&cluster).await;
    sleep(SECOND * 60).await;
    cluster.fail_over();
    sleep(SECOND * 45).await;
    for name in NAMES {
        assert!(client.try_lock(name, TTL).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn s2_one_token_serves_names_in_different_partitions() {
    let cluster = MemoryDeployment::new(NODES);
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;

    let mut highest = 0;
    for _ in 0..5 {
        highest = other.lock(NAMES[1], TTL).await.unwrap().fencing_token();
    }
    let all = client.lock_all(NAMES, TTL).await.unwrap();
    let token = all.fencing_token();
    assert!(token > highest);

    sleep(TTL * 3).await;
    for name in NAMES {
        assert!(other.try_lock(name, TTL).await.is_taken());
    }

    all.release().await.unwrap();
    for name in NAMES {
        assert!(other.lock(name, TTL).await.unwrap().fencing_token() > token);
    }
}

#[tokio::test(start_paused = true)]
async fn l7_calls_for_names_in_different_partitions_do_not_deadlock() {
    let cluster = MemoryDeployment::new(NODES);
    for node in cluster.servers() {
        node.set_latency(Duration::from_millis(1));
    }
    let contend = async |index: usize| {
        let client = connect(&cluster).await;
        for _ in 0..10 {
            let _guard = client
                .lock_all([NAMES[index], NAMES[(index + 1) % 3]], TTL)
                .await
                .unwrap();
            sleep(SECOND / 10).await;
        }
        client.shutdown(TTL).await.unwrap();
    };

    soon("all calls", join_all([0, 1, 2].map(contend))).await;
    assert_no_residue(&cluster);
}

#[tokio::test(start_paused = true)]
async fn a_guard_for_several_partitions_is_lost_with_any_of_its_names() {
    let cluster = MemoryDeployment::new(NODES);
    let client = connect(&cluster).await;
    let admin = connect(&cluster).await.admin();

    for name in NAMES {
        let all = client.lock_all(NAMES, TTL).await.unwrap();
        let found = admin.inspect(name).await.unwrap();
        assert!(
            admin
                .revoke(name, found.holders()[0].id(), Handoff::Now)
                .await
                .unwrap()
        );
        assert_eq!(soon("the loss", all.lost()).await, LeaseLost::Revoked);
    }
}

#[tokio::test(start_paused = true)]
async fn permits_are_counted_and_listed_in_every_partition() {
    let cluster = MemoryDeployment::new(NODES);
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;

    let mut guards = Vec::new();
    for name in NAMES {
        guards.push(
            client
                .semaphore(name, 3)
                .acquire_many(2, TTL)
                .await
                .unwrap(),
        );

        let semaphore = other.semaphore(name, 3);
        assert_eq!(semaphore.available().await.unwrap(), 1);
        assert!(
            semaphore
                .acquire_many(2, TTL)
                .try_acquire()
                .await
                .is_taken()
        );
    }

    let operator = connect(&cluster).await;
    let mut names = NAMES;
    names.sort_unstable();
    assert_eq!(operator.admin().list().await.unwrap(), names);
}

#[tokio::test(start_paused = true)]
async fn health_needs_a_quorum_in_each_open_partition() {
    let cluster = MemoryDeployment::new(NODES);
    let client = connect(&cluster).await;
    client
        .lock_all(NAMES, TTL)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();

    for (stopped, is_ready) in [(1, true), (2, false)] {
        cluster.server(stopped).stop();
        sleep(SECOND).await;
        let health = client.health();
        assert_eq!(health.is_ready(), is_ready, "{health}");
        assert_eq!(
            health
                .nodes()
                .iter()
                .filter(|node| node.problem().is_some())
                .count(),
            stopped * 3
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_lets_work_take_a_lock_in_another_partition_and_waits_for_it() {
    // The second lock's partition is either not open yet, or has already finished its shutdown.
    for (outer, inner) in [(NAMES[0], NAMES[1]), (NAMES[1], NAMES[0])] {
        let cluster = MemoryDeployment::new(NODES);
        let client = connect(&cluster).await;
        let since = Instant::now();
        let guard = client.lock(outer, TTL).await.unwrap();
        let work = async {
            let nested = guard.run(async |_| {
                sleep(SECOND).await;
                client.lock(inner, TTL).await.unwrap()
            });
            let nested = nested.await.unwrap();
            let refused = client.lock(NAMES[2], TTL).await.unwrap_err();
            assert_eq!(*refused.kind(), ErrorKind::ShutDown);
            sleep(TTL * 2).await;
            assert!(nested.is_held());
        };
        let shutdown = async {
            client.shutdown(TTL * 6).await.unwrap();
            assert!((TTL * 2..TTL * 3).contains(&since.elapsed()));
            assert_no_residue(&cluster);
        };
        tokio::join!(shutdown, work);
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_waiters_and_names_the_leases_of_all_partitions() {
    let client = connect(&MemoryDeployment::new(NODES)).await;
    let mut held = [NAMES[0], NAMES[1]];
    held.sort_unstable();
    let guards = [
        client.lock(held[0], TTL).await.unwrap(),
        client.lock(held[1], TTL).await.unwrap(),
    ];
    let mut ticket = client.lock(NAMES[1], TTL).enqueue().await.unwrap();

    assert_eq!(client.shutdown(SECOND).await.unwrap_err().names(), held);
    assert_eq!(
        *ticket.acquire().await.unwrap_err().kind(),
        ErrorKind::ShutDown
    );
    for guard in &guards {
        assert_eq!(guard.lost().await, LeaseLost::ShutDown);
    }
    assert_eq!(
        *client.lock(NAMES[2], TTL).await.unwrap_err().kind(),
        ErrorKind::ShutDown
    );
    assert!(!client.health().is_ready());
}

async fn connect(cluster: &MemoryDeployment) -> FifoRedlock {
    FifoRedlock::builder()
        .memory(cluster)
        .partitions(3)
        .connect()
        .await
        .unwrap()
}

fn assert_no_residue(cluster: &MemoryDeployment) {
    for node in cluster.servers() {
        assert_eq!(node.keys_in_use(), [""; 0]);
    }
}

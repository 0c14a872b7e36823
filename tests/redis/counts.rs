//! How many commands each operation costs, as counted by the servers.

use std::{collections::BTreeMap, time::Duration};

use futures::future::try_join_all;
use redlock_fifo::{FifoRedlock, LockGuard, Ticket};
use test_support::{
    Server, TIMEOUT, all_vote, builder, client, connect, now, servers, unhurried, until,
    until_in_queue, urls,
};
use tokio::time::sleep;

/// The commands that scripts call. Servers count them too, but they are not round trips.
const WITHIN_SCRIPTS: &str = "get set del exists pttl pexpire pexpireat zadd zrem zrange zrank zrangebyscore \
                              zremrangebyscore zscore time publish pubsub pubsub|numsub";

/// Resets the servers' command counts.
fn reset(servers: &[Server]) {
    for server in servers {
        server.command(&["CONFIG", "RESETSTAT"]);
    }
}

/// Returns the number of script calls, and the other commands, that the server has received since
/// the last reset.
fn sent(server: &Server) -> (u64, Vec<String>) {
    let mut calls: BTreeMap<String, u64> = server.commandstats();
    let scripts = calls.remove("evalsha").unwrap_or_default();

    // Redis 6 does not name subcommands.
    let own = ["keys", "config|resetstat", "config", "info"];
    let is_known = |name: &str| {
        own.into_iter()
            .chain(WITHIN_SCRIPTS.split(' '))
            .any(|known| known == name)
    };

    (
        scripts,
        calls.into_keys().filter(|name| !is_known(name)).collect(),
    )
}

async fn lock(redlock: &FifoRedlock, resource: &str, ttl: Duration) -> LockGuard {
    redlock.lock(resource, ttl).await.expect("free")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_uncontended_cycle_takes_two_calls_per_node() {
    for count in [1, 3, 5] {
        let (servers, redlock) = quiet(count).await;
        let mut counted = Vec::new();
        for turn in 0..20 {
            reset(&servers);
            // Also use names without a counter, which all nodes must initialise to the same value.
            let name = if turn < 10 { "r" } else { &format!("r{turn}") };
            let guard = lock(&redlock, name, LONG).await;
            calls_until(&servers, 1).await;
            guard.release().await.expect("held");
            counted.push(calls_until(&servers, 0).await);
            assert_eq!(sent(&servers[0]).1, [""; 0], "of {count} nodes");
        }
        assert_eq!(typical(counted), vec![2; count]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_renewed_three_times_per_ttl() {
    let ttl = Duration::from_secs(1);
    let servers = servers(3);
    let redlock = client(&servers).await;
    let since = now();
    let guard = lock(&redlock, "r", ttl).await;
    until("all nodes have voted", || {
        servers
            .iter()
            .all(|server| server.number(&["EXISTS", "r"]) == 1)
    })
    .await;

    reset(&servers);
    sleep(5 * ttl).await;
    assert!(guard.is_held());

    for server in &servers {
        let (scripts, others) = sent(server);
        println!("{scripts} renewals in 5 ttls");
        // This is 16, unless a busy machine has made the test take longer.
        let most = (now() - since).div_duration_f64(ttl / 3) as u64 + 1;
        assert!((10..=most).contains(&scripts), "{scripts}");
        assert_eq!(others, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_and_waiters_of_one_client_share_their_calls() {
    let ttl = Duration::from_secs(15);
    let servers = servers(3);
    let builder = unhurried()
        .nodes(urls(&servers))
        .fifo_ephemeral_ttl(ttl)
        .fifo_retry_delay(ttl / 15);
    let redlock = connect(builder).await;
    let mut guards = Vec::new();

    let mut tickets = Vec::new();
    for number in 0..100 {
        let resource = format!("r{number}");
        guards.push(lock(&redlock, &resource, ttl).await);
        tickets.push(
            redlock
                .lock(resource, ttl)
                .enqueue()
                .await
                .expect("enqueued"),
        );
    }

    reset(&servers);
    sleep(ttl).await;
    assert!(guards.iter().all(LockGuard::is_held));

    for server in &servers {
        let (scripts, others) = sent(server);
        println!("{scripts} calls in one ttl");
        // Unbatched, there would be 1800: three renewals of each lease, and 15 polls of each waiter.
        assert!(scripts <= 180, "{scripts}");
        assert_eq!(others, [""; 0]);
    }
}

/// Long enough that no renewal or poll happens while a test counts calls.
const LONG: Duration = Duration::from_secs(1800);

/// How long a test watches for calls that should not come.
const SETTLE: Duration = Duration::from_millis(50);

/// Servers, and a client that sends them nothing on a timer.
async fn quiet(count: usize) -> (Vec<Server>, FifoRedlock) {
    let servers = servers(count);
    let redlock = quiet_client(&servers).await;
    (servers, redlock)
}

async fn quiet_client(servers: &[Server]) -> FifoRedlock {
    let builder = builder(servers)
        .fifo_ephemeral_ttl(LONG)
        .fifo_retry_delay(LONG / 10);
    let redlock = connect(builder.restart_grace(LONG).node_timeout(TIMEOUT)).await;
    // `connect` waits only for a quorum.
    until("all are connected", || all_vote(&redlock)).await;
    redlock
}

/// Waits until each server has `keys` keys besides its counters, and returns each one's script
/// calls.
async fn calls_until(servers: &[Server], keys: usize) -> Vec<u64> {
    let held = |server: &Server| {
        server
            .keys()
            .iter()
            .filter(|key| !key.ends_with(":seq"))
            .count()
    };
    until("all nodes have caught up", || {
        servers.iter().all(|server| held(server) == keys)
    })
    .await;
    servers.iter().map(|server| sent(server).0).collect()
}

/// The calls per node in the turn at the first quartile. On a busy machine, late replies cause
/// retries in some turns.
fn typical(mut turns: Vec<Vec<u64>>) -> Vec<u64> {
    println!("calls of each node in each turn: {turns:?}");
    turns.sort_by_key(|calls| calls.iter().sum::<u64>());
    turns.swap_remove(turns.len() / 4)
}

/// The runtime has one thread here; with more, the client may start to send while the caller is
/// still adding names.
#[tokio::test]
async fn lock_all_of_128_free_names_takes_one_call_per_node() {
    let (servers, redlock) = quiet(3).await;
    reset(&servers);
    let all = redlock.lock_all((0..128).map(|name| format!("r{name}")), LONG);
    let all = all.await.expect("free");
    // A node gets a second call if the others take 10 ms longer, so the slowest never does.
    assert_eq!(calls_until(&servers, 128).await.iter().min(), Some(&1));
    all.release().await.expect("held");
}

/// With one node a vote is the permit. With more, the client also scans the votes.
#[tokio::test]
async fn a_free_permit_and_its_release_take_two_calls_on_one_node_and_three_on_more() {
    for (count, calls) in [(1, 2), (3, 3)] {
        let (servers, redlock) = quiet(count).await;
        for permits in [4, 1000] {
            let semaphore = redlock.semaphore("r", permits);
            let mut counted = Vec::new();
            for _ in 0..10 {
                reset(&servers);
                let permit = semaphore.acquire_many(3, LONG).await.expect("free");
                calls_until(&servers, 2).await;
                permit.release().await.expect("held");
                counted.push(calls_until(&servers, 0).await);
            }

            // The slowest node may be spared the scan.
            assert_eq!(
                typical(counted).iter().max(),
                Some(&calls),
                "of {permits} permits"
            );
        }
    }
}

/// The release is the only call: the next holder neither requests its vote nor extends it.
#[tokio::test]
async fn a_handoff_takes_one_call_per_node_and_no_extension() {
    for count in [1, 3] {
        let (servers, first) = quiet(count).await;
        let clients = [first, quiet_client(&servers).await];
        let mut guard = lock(&clients[0], "r", LONG).await;

        let mut counted = Vec::new();
        for turn in 1..=10 {
            let mut ticket = clients[turn % 2]
                .lock("r", LONG)
                .enqueue()
                .await
                .expect("enqueued");
            until_in_queue(&servers, 1).await;

            sleep(SETTLE).await;
            reset(&servers);
            guard.release().await.expect("held");
            guard = ticket.acquire().await.expect("served");

            // Querying a server blocks this thread, so let the client read the last push first.
            sleep(SETTLE).await;
            until_in_queue(&servers, 0).await;
            counted.push(servers.iter().map(|server| sent(server).0).collect());
            for server in &servers {
                assert!(
                    server.number(&["PTTL", "r"]) > 1_700_000,
                    "the vote lasts for the ttl"
                );
            }
        }
        assert_eq!(typical(counted), vec![1; count]);
    }
}

#[tokio::test]
async fn f5_one_release_admits_64_readers_in_one_call() {
    let (servers, redlock) = quiet(1).await;
    let writer = lock(&redlock, "r", LONG).await;
    let readers = (0..64).map(|_| redlock.lock("r", LONG / 2).shared().enqueue());
    let mut readers = try_join_all(readers).await.expect("enqueued");

    reset(&servers);
    writer.release().await.expect("held");
    let guards = try_join_all(readers.iter_mut().map(Ticket::acquire))
        .await
        .expect("admitted");
    assert_eq!(
        (sent(&servers[0]).0, servers[0].commandstats()["publish"]),
        (1, 64)
    );
    assert!(guards.iter().all(LockGuard::is_held));
}

//! Servers that restart, empty or with an older state.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use test_support::Server;

use crate::{
    clients::{PATIENCE, builder, client, patient, residue, servers, until},
    harness::{
        connect,
        fake::{Act, Call, Fake, now_millis},
        links::{Link, Way, carrier, cut, links},
        until_in_line,
    },
};

const TTL: Duration = Duration::from_secs(3);

/// Who holds `r` on this server, by the name of its client.
fn holder(server: &Server) -> Option<String> {
    let id: Option<String> =
        redis::from_redis_value(server.command(&["GET", "r"])).expect("a text or nil");
    Some(id?.split(':').nth(3).expect("a name").to_owned())
}

async fn named(servers: &[Server], name: &str) -> FifoRedlock {
    // As long as the leases, so that the waiters are served soon after the restarts.
    let builder = builder(servers).client_name(name).restart_grace(TTL);
    builder.connect().await.expect("connected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l5_a_held_lease_survives_a_restart_of_every_node() {
    let servers = servers(5);
    let holding = named(&servers, "holder").await;
    let guard = holding.lock("r", TTL).await.expect("free");

    let (sender, mut served) = mpsc::unbounded_channel::<(usize, LockGuard)>();
    let mut waiting = Vec::new();
    for place in 0..3 {
        let redlock = named(&servers, &format!("waiter {place}")).await;
        let mut ticket = redlock.lock("r", TTL).enqueue().await.expect("enqueued");
        let sender = sender.clone();
        waiting.push((
            redlock,
            tokio::spawn(async move {
                let guard = ticket.acquire().await.expect("acquired");
                sender.send((place, guard)).expect("the test listens");
            }),
        ));
    }

    for server in &servers {
        server.restart();
        until("the lease stands again on the restarted node", || {
            assert!(guard.is_held());
            holder(server).as_deref() == Some("holder")
        })
        .await;
    }
    guard.verify().await.expect("held");
    assert!(served.try_recv().is_err(), "nobody was served meanwhile");

    let mut token = guard.fencing_token();
    guard.release().await.expect("held until now");
    for place in 0..3 {
        let (who, guard) = served.recv().await.expect("served");
        assert_eq!(who, place, "in order of their tickets");
        assert!(guard.fencing_token() > token, "S2");
        token = guard.fencing_token();
        guard.release().await.expect("held");
    }
    for (redlock, task) in waiting {
        task.await.expect("no panic");
        redlock.shutdown(PATIENCE).await.expect("nothing is held");
    }
    holding.shutdown(PATIENCE).await.expect("nothing is held");
    assert_eq!(residue(&servers, "r"), [""; 0]);
}

/// As short as the leases allow, so that the test takes seconds.
const GRACE: Duration = Duration::from_secs(2);

const SHORT: Duration = Duration::from_secs(1);

async fn graceful(servers: &[Server]) -> FifoRedlock {
    let builder = builder(servers).restart_grace(GRACE).cold_start_grace(true);
    builder.connect().await.expect("connected")
}

async fn lock(redlock: &FifoRedlock, resource: &str) -> LockGuard {
    redlock.lock(resource, SHORT).wait_timeout(PATIENCE).await.expect("enough nodes vote")
}

/// The token of a lease that is given back at once.
async fn lease(redlock: &FifoRedlock, resource: &str) -> u64 {
    let guard = lock(redlock, resource).await;
    let token = guard.fencing_token();
    guard.release().await.expect("held");
    token
}

/// A release is confirmed by a quorum, and reaches the last server a little later.
async fn until_given_back(servers: &[Server]) {
    until("all servers have it back", || {
        servers.iter().all(|server| server.number(&["EXISTS", "r"]) == 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s2_a_node_that_comes_back_with_an_older_snapshot_repeats_no_token() {
    let servers = servers(3);
    let redlock = graceful(&servers).await;
    let mut last = lease(&redlock, "r").await;
    until_given_back(&servers).await;

    // One server hangs, and another one saves what it has: that is already old when it goes on.
    servers[2].pause();
    servers[0].command(&["SAVE"]);
    for _ in 0..5 {
        let token = lease(&redlock, "r").await;
        assert!(token > last, "S2 among healthy nodes: {token} after {last}");
        last = token;
    }
    // What the one that hangs was asked must be too late when it goes on.
    sleep(2 * SHORT).await;
    servers[2].resume();
    servers[0].restart();
    let kept = servers[0].text(&["GET", "{r}:redlock-fifo:seq"]);
    assert!(
        kept.parse::<u64>().expect("a number") < last,
        "it came back with its old state: {kept}"
    );

    // All of them vote again before the next one hangs: one at a time is away.
    let next = graceful(&servers).await;
    servers[1].pause();
    let other = lease(&next, "other").await;
    let token = lease(&next, "r").await;
    assert!(token > last, "S2: {token} after {last}, and {other} for another name");
    servers[1].resume();
}

/// The waiter ttl is above the grace here, as it is by default for every grace below five seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s5_a_vote_that_was_handed_over_is_forgotten_only_for_as_long_as_the_grace_lasts() {
    let ttl = Duration::from_secs(1);
    let servers = servers(3);
    let graceful =
        || builder(&servers).restart_grace(Duration::from_secs(2)).cold_start_grace(true);
    let (one, two) = (connect(graceful()).await, connect(graceful()).await);
    let held = timeout(PATIENCE, one.lock("r", ttl).wait_forever()).await;
    let held = held.expect("the grace ends").expect("free");
    let lock = two.lock("r", ttl).wait_forever().auto_extend(false);
    let waiter = tokio::spawn(lock.into_future());
    until_in_line(&servers, 1).await;
    held.release().await.expect("held");
    let handed = waiter.await.expect("no panic").expect("served");

    servers[0].restart();
    servers[1].restart();
    let newcomer = connect(graceful()).await;
    let asked = timeout(PATIENCE, newcomer.lock("r", ttl).wait_forever()).await;
    let second = asked.expect("L1: the grace ends").expect("served");
    let shown = handed.remaining();
    assert!(
        !(second.is_held() && handed.is_held()),
        "S1: two holders at once, the first for another {shown:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s5_no_setting_makes_a_vote_outlive_the_restart_grace() {
    let ttl = Duration::from_secs(10);
    let grace = Duration::from_secs(30);
    let servers = servers(3);
    let long = builder(&servers).restart_grace(grace).fifo_ephemeral_ttl(2 * grace);
    // Such settings may as well be refused.
    let Ok(waiting) = long.connect().await else {
        return;
    };
    let holding = client(&servers).await;
    let held = holding.lock("r", ttl).await.expect("free");
    let lock = waiting.lock("r", ttl).wait_forever().auto_extend(false);
    let waiter = tokio::spawn(lock.into_future());
    until_in_line(&servers, 1).await;
    held.release().await.expect("held");
    let handed = waiter.await.expect("no panic").expect("served");
    let left: Vec<_> = servers.iter().map(|server| server.number(&["PTTL", "r"])).collect();
    assert!(
        handed.remaining() <= grace && left.iter().all(|left| *left <= 30_000),
        "{:?} of validity, {left:?} ms on the servers",
        handed.remaining()
    );
}

/// The answer to `TIME`.
fn time(now: u64) -> String {
    let (seconds, micros) = (now / 1000, format!("{:06}", now % 1000 * 1000));
    format!("*2\r\n$10\r\n{seconds}\r\n$6\r\n{micros}\r\n")
}

#[tokio::test]
async fn s2_a_stall_during_the_handshake_starts_no_counter_in_the_future() {
    const STALL: u64 = 2000;
    let (stalled, ahead) = (OnceLock::new(), Arc::new(OnceLock::new()));
    let seen = ahead.clone();
    let fake = Fake::start(Arc::new(move |call: &Call| {
        if call.is_request() {
            // The hint is in microseconds, and so the highest number of the call.
            let hint = call.words.iter().filter_map(|word| word.parse::<u64>().ok()).max();
            seen.get_or_init(|| (hint.expect("numbers") / 1000).saturating_sub(now_millis()));
        }
        (call.words[0] == "TIME" && stalled.set(()).is_ok()).then(|| {
            let then = time(now_millis() + STALL);
            vec![Act::Pause(Duration::from_millis(STALL)), Act::Send(then.into_bytes())]
        })
    }))
    .await;
    let builder = builder(&[]).nodes([fake.url()]).node_timeout(Duration::from_secs(3));
    let redlock = builder.restart_grace(Duration::ZERO).connect().await.expect("connected");
    let _ = redlock.try_lock("r", Duration::from_secs(9)).await;
    // A hint is 500 ms ahead of the clock (R8).
    assert!(ahead.get().is_some_and(|ahead| *ahead < 500 + STALL / 3), "{ahead:?} ms ahead");
}

#[test]
fn s1_s5_a_lease_whose_ttl_is_above_the_grace_ends_before_restarted_nodes_vote() {
    let (carrier, servers) = (carrier(), servers(3));
    let links = links(&carrier, &servers);
    carrier.block_on(async {
        let holding = patient().nodes(links.iter().map(Link::url));
        let holding = connect(holding.restart_grace(GRACE)).await;
        let first = holding.lock("r", 10 * PATIENCE).await.expect("free");
        cut(&links, &servers, Way::Cut).await;
        servers[..2].iter().for_each(Server::restart);
        let second = lock(&graceful(&servers).await, "r").await;
        assert!(!first.is_held(), "S1: {first:?} beside {second:?}");
    });
}

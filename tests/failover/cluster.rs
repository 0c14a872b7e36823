//! Locks on a cluster: how clients find their shard, and what failovers and slot moves do.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::future::{join_all, try_join_all};
use redis::aio::ConnectionManager;
use redlock_fifo::{BuildError, Builder, FifoRedlock, LockGuard, NodeError, admin::Handoff};
use test_support::Server;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    ledger::{Kind, Ledger},
    rig::{TTL, builder, info, port, soon, until},
    shards::{Cluster, begin_move, move_slot},
};

/// Longer than any test waits.
const HOUR: Duration = Duration::from_secs(3600);

/// How long contenders hold a lock.
const HOLD: Duration = Duration::from_millis(50);

#[tokio::test(flavor = "multi_thread")]
async fn any_member_leads_to_the_locks_and_they_work_as_on_one_server() {
    let cluster = Cluster::start(3).await;
    let dead = Server::start_tcp(&[]);
    dead.kill();
    let seeds = format!(
        "redis+cluster://127.0.0.1:{},127.0.0.1:{}",
        port(&dead),
        port(&cluster.shards[0].primary)
    );
    let urls = cluster.members().map(Server::url).chain([seeds]);
    let clients = join_all(urls.map(|url| connect(graceless(&url)))).await;
    let (url, owner) =
        (cluster.shards[0].replica.url(), &cluster.shard_of(&cluster.marker()).0.primary);

    let guard = soon("a lock", clients[0].lock("door", HOUR)).await.unwrap();
    for client in &clients {
        assert_eq!(holders(client, "door").await, 1);
        assert!(!client.health().nodes()[0].is_polled());
    }
    guard.release().await.unwrap();
    let ledger = Ledger::default();
    let work = ledger.contend(&clients[5..], HOLD);
    progress(&ledger).await;
    drop(work);

    // This waiter does not ask again before the test gives up, so only a push can wake it.
    let patient = graceless(&url).fifo_retry_delay(HOUR / 10).fifo_ephemeral_ttl(HOUR);
    let patient = connect(patient).await;
    let guard = soon("a lock", clients[0].lock("door", HOUR)).await.unwrap();
    let mut ticket = patient.lock("door", HOUR).enqueue().await.unwrap();
    let published = calls(owner, "publish");
    drop(guard);
    let guard = soon("a pushed handoff", ticket.acquire()).await.unwrap();
    assert!(calls(owner, "publish") > published);

    let admin = clients[1].admin();
    assert!(admin.list().await.unwrap().contains(&"door".to_owned()));
    let door = admin.inspect("door").await.unwrap();
    assert!(admin.revoke("door", door.holders()[0].id(), Handoff::Now).await.unwrap());
    assert!(guard.verify().await.is_err());
    drop(clients);

    // On their own, these names would be in different hash slots.
    let before = calls(owner, "evalsha");
    let guards = lock_each(&patient, (0..300).map(|number| format!("{{{number}}}:job"))).await;
    let scripts = calls(owner, "evalsha") - before;
    assert!(scripts < guards.len() as u64, "{scripts} calls are no batches");

    for prefix in ["{a}:", "{b}:", "{c}:"] {
        let client = connect(graceless(&url).key_prefix(prefix)).await;
        let _guard = soon("a lock", client.lock("door", HOUR)).await.unwrap();
        let key = format!("{prefix}door");
        assert_eq!(cluster.shard_of(&key).0.primary.number(&["EXISTS", &key]), 1);
        assert_eq!(client.admin().list().await.unwrap(), ["door"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_named_wrongly_is_refused_with_advice() {
    let (cluster, lone) = (Cluster::start(3).await, Server::start_tcp(&[]));
    let urls = [0, 1, 2].map(|index| cluster.shards[index].primary.url());
    let manager = ConnectionManager::new(redis::Client::open(&*urls[0]).unwrap()).await.unwrap();
    let cases = [
        (builder(&urls[0]).nodes(&urls[1..2]), "is the same as node"),
        (builder(&urls[0]).nodes(&urls[1..]), "is the same as node"),
        (
            builder(&lone.url().replace("redis:", "redis+cluster:")),
            "not part of a cluster (use a redis:// URL)",
        ),
        (FifoRedlock::builder().connection(manager), "part of a cluster (pass its URL"),
    ];
    for (builder, advice) in cases {
        let error = builder.connect().await.unwrap_err();
        assert!(matches!(error, BuildError::WrongServer { .. }), "{error}");
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn s1_s2_f1_a_crash_of_the_seed_that_loses_leases_admits_no_second_holder() {
    // The leases outlast the election.
    const GRACE: Duration = Duration::from_secs(5);
    let (cluster, ledger) = (Cluster::start(3).await, Ledger::default());
    let (shard, other) = cluster.shard_of(&marker(&cluster).await);
    let client = |member: &Server| connect(builder(&member.url()).restart_grace(GRACE));
    let clients = join_all([(); 2].map(|()| client(&shard.primary))).await;
    shard.stop_replicating().await;
    let guards = hold(&ledger, &clients[0], GRACE).await;
    let line = Line::form(&clients, TTL).await;

    let crashed = Instant::now();
    cluster.crash(shard).await;
    let promoted = Instant::now();
    let newcomer = client(&other.replica).await;
    let _work = ledger.contend(&[clients[1].clone(), newcomer.clone()], HOLD);
    until("the failover is reported", || {
        ledger.assert_clean();
        pause_left(&clients[1]).is_some()
    })
    .await;
    soon("a free lock", newcomer.lock("free", TTL)).await.unwrap().release().await.unwrap();
    println!(
        "the election took {:.1?}, and locks {:.1?} more",
        promoted - crashed,
        promoted.elapsed()
    );
    line.assert_served_in_order().await;
    progress(&ledger).await;
    assert!(guards.iter().all(|guard| !guard.is_held()));
}

#[tokio::test(flavor = "multi_thread")]
async fn s1_s2_clients_leave_an_isolated_primary_that_still_accepts_writes() {
    let (cluster, ledger) = (Cluster::start_divisible(3).await, Ledger::default());
    let marker = marker(&cluster).await;
    let (shard, other) = cluster.shard_of(&marker);
    let stayer = connect(builder(&shard.primary.url())).await;
    shard.stop_replicating().await;
    let guards = hold(&ledger, &stayer, TTL).await;

    cluster.isolate(&shard.primary);
    shard.replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let rival = connect(builder(&other.primary.url())).await;
    let key = format!("{marker}.free");
    until("the rival is granted locks by the successor", || {
        rival.health().is_ready()
            && !shard.replica.text(&["CLIENT", "LIST", "TYPE", "pubsub"]).is_empty()
    })
    .await;
    for kind in Kind::ALL {
        if let Ok(Some(guard)) = kind.request(&rival, TTL).try_acquire().await {
            ledger.enter(kind, &guard);
        }
    }
    ledger.assert_clean();
    drop(guards);

    // The only seed of this client says that it is the primary.
    let misled = connect(builder(&shard.primary.url())).await;
    for client in [&stayer, &misled] {
        let _guard = soon("a lock", client.lock("door", TTL)).await.unwrap();
        assert!(shard.replica.keys().iter().any(|key| key.ends_with("}door")));
    }
    let _work = ledger.contend(&[stayer, rival, misled], HOLD);
    progress(&ledger).await;
    assert_eq!(shard.primary.text(&["SET", &key, "still writable"]), "OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn f1_leases_and_the_line_survive_a_planned_failover_and_slot_moves_without_the_grace() {
    const GRACE: Duration = Duration::from_secs(10);
    let (cluster, ledger) = (Cluster::start(3).await, Ledger::default());
    // A term for which the predecessor does not testify would begin in an hour.
    let client = |member: &Server| {
        connect(
            builder(&member.url()).address_lag(HOUR).restart_grace(GRACE).clock_drift_factor(0.05),
        )
    };
    let clients = join_all(cluster.shards.iter().map(|shard| client(&shard.primary))).await;
    let marker = cluster.marker();
    let (shard, other) = cluster.shard_of(&marker);
    let line = Line::form(&clients, GRACE).await;
    let _work = ledger.contend(&clients[..2], HOLD);
    progress(&ledger).await;

    let survive = async |what: &str, since: Instant| {
        let renewed = async {
            while line.holder.verify().await.is_err() {
                assert!(line.holder.is_held(), "the lease was lost in {what}");
                sleep(HOLD).await;
            }
        };
        soon(what, renewed).await;
        assert!(pause_left(&clients[0]) < Some(GRACE / 2), "{}", clients[0].health());
        let renewed = since.elapsed();
        soon(what, clients[0].lock("free", TTL)).await.unwrap().release().await.unwrap();
        println!("{what}: renewed after {renewed:.1?}, a new lock after {:.1?}", since.elapsed());
        progress(&ledger).await;
    };
    let since = Instant::now();
    shard.fail_over().await;
    survive("a failover", since).await;
    let since = Instant::now();
    move_slot(&marker, &shard.replica, &other.primary, Duration::ZERO).await;
    survive("a slot move", since).await;
    let since = Instant::now();
    move_slot(&marker, &other.primary, &shard.replica, Duration::ZERO).await;
    survive("a slot move to a promoted replica", since).await;
    line.assert_served_in_order().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s1_s2_f1_a_slot_move_that_outlasts_leases_and_places_keeps_the_order() {
    let (cluster, ledger) = (Cluster::start(3).await, Ledger::default());
    let clients =
        join_all(cluster.shards.iter().map(|it| connect(builder(&it.primary.url())))).await;
    let marker = cluster.marker();
    let (shard, other) = cluster.shard_of(&marker);
    let line = Line::form(&clients, TTL).await;
    let _work = ledger.contend(&clients[..2], HOLD);
    progress(&ledger).await;

    let since = Instant::now();
    move_slot(&marker, &shard.primary, &other.primary, Duration::from_millis(600)).await;
    let moved = since.elapsed();
    line.assert_served_in_order().await;
    println!("the move took {moved:.1?}, and the line was served after {:.1?}", since.elapsed());
    progress(&ledger).await;
}

/// If this primary granted locks and crashed, the slot's old shard would testify again, to the replica.
#[tokio::test(flavor = "multi_thread")]
async fn s9_a_slot_move_gives_no_testimony_while_the_new_term_is_not_replicated() {
    let cluster = Cluster::start(3).await;
    let marker = marker(&cluster).await;
    let (shard, other) = cluster.shard_of(&marker);
    other.stop_replicating().await;
    move_slot(&marker, &shard.primary, &other.primary, Duration::ZERO).await;

    // Each hearing of the old shard reads its clock three times.
    let hearings = || shard.primary.commandstats().get("time").map_or(0, |calls| calls / 3);
    let (before, client) =
        (hearings(), connect(builder(&other.primary.url()).address_lag(HOUR)).await);
    until("several hearings", || hearings() >= before + 8 || pause_left(&client) < Some(HOUR / 2))
        .await;
    assert!(pause_left(&client) > Some(HOUR / 2), "{}", client.health());
}

#[tokio::test(flavor = "multi_thread")]
async fn s8_a_release_during_a_slot_move_is_not_applied_by_half() {
    let cluster = Cluster::start(2).await;
    let client = connect(graceless(&cluster.shards[0].primary.url())).await;
    let marker = cluster.marker();
    let (shard, other) = cluster.shard_of(&marker);
    let pool = client.semaphore("pool", 4);
    let _staying = soon("a permit", pool.acquire(HOUR)).await.unwrap();
    let leaving = soon("a permit", pool.acquire(TTL * 3)).await.unwrap();
    let mut ticket = pool.acquire_many(3, HOUR).enqueue().await.unwrap();

    // All keys of the semaphore exist now, and the handoff would empty its queue.
    begin_move(&marker, &shard.primary, &other.primary);
    leaving.release().await.unwrap_err();
    move_slot(&marker, &shard.primary, &other.primary, Duration::ZERO).await;
    let _three = soon("three permits", ticket.acquire()).await.unwrap();
    let mut fifth = soon("a place", pool.acquire(HOUR).enqueue()).await.unwrap();
    let granted = timeout(TTL / 3, fifth.acquire()).await;
    assert!(granted.is_err(), "five of four permits: {granted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_share_the_work_among_the_shards_and_a_failover_stops_only_its_own_names() {
    let cluster = Cluster::start(3).await;
    // An unplanned failover stops its names for the rest of the test.
    let spread = || connect(graceless(&cluster.shards[2].replica.url()).slots(6).address_lag(HOUR));
    let subscribers =
        |server: &Server| server.text(&["CLIENT", "LIST", "TYPE", "pubsub"]).lines().count();
    let connections = || Vec::from_iter(cluster.shards.iter().map(|it| subscribers(&it.primary)));
    let client = spread().await;
    assert_eq!((connections(), client.health().nodes().len()), (vec![1, 0, 0], 1));

    let names: Vec<_> = (0..300).map(|number| format!("invoice:{number}")).collect();
    let guards = lock_each(&client, names.clone()).await;
    assert_eq!((connections(), client.health().nodes().len()), (vec![2, 2, 2], 6));
    let on = |server: &Server| {
        let keys = server.keys();
        let is_here = |name: &&String| keys.iter().any(|key| key.ends_with(&format!("}}{name}")));
        Vec::from_iter(names.iter().filter(is_here).cloned())
    };
    let shares = [0, 1, 2].map(|index| on(&cluster.shards[index].primary));
    println!("names on each shard: {:?}", shares.each_ref().map(Vec::len));
    assert!(shares.iter().all(|share| (80..=120).contains(&share.len())));
    assert_eq!(shares.iter().map(Vec::len).sum::<usize>(), names.len());
    let other = spread().await;
    assert_eq!(other.admin().list().await.unwrap().len(), names.len());
    for share in &shares {
        assert_eq!(holders(&other, &share[0]).await, 1);
    }
    drop(guards);

    // The counter of one name is ahead, and the common token has to reach the other shards.
    let trio = shares.each_ref().map(|share| &share[0]);
    for _ in 0..5 {
        drop(soon("a lock", client.lock(trio[1], HOUR)).await.unwrap());
    }
    let token = soon("all locks", other.lock_all(trio, HOUR)).await.unwrap().fencing_token();
    for guard in lock_each(&client, trio.map(String::clone)).await {
        assert!(guard.fencing_token() > token);
    }
    let (ledger, clients) = (Ledger::default(), [client.clone(), other]);
    let work = ledger.contend(&clients, HOLD);
    progress(&ledger).await;
    drop(work);

    let bystander = soon("a lock", client.lock("{x}bystander", HOUR)).await.unwrap();
    let is_spared = |index: &usize| {
        !cluster.shards[*index].primary.keys().iter().any(|key| key.ends_with("bystander"))
    };
    let crashed = (0..3).find(is_spared).unwrap();
    cluster.crash(&cluster.shards[crashed]).await;
    let paused = || {
        let health = client.health();
        health
            .nodes()
            .iter()
            .filter(|it| matches!(it.problem(), Some(NodeError::Failover { .. })))
            .count()
    };
    until("both slots of the shard report the failover", || paused() == 2).await;
    assert!(!client.health().is_ready());
    for (index, share) in shares.into_iter().enumerate() {
        if index == crashed {
            let tries = join_all(share.iter().map(|name| client.try_lock(name, TTL))).await;
            assert!(tries.iter().all(Result::is_err));
        } else {
            lock_each(&client, share).await;
        }
    }
    bystander.verify().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_shard_is_followed_through_a_planned_failover() {
    let (cluster, ledger) = (Cluster::start(1).await, Ledger::default());
    let clients = cluster.members().map(|it| connect(builder(&it.url()).address_lag(HOUR)));
    let _work = ledger.contend(&join_all(clients).await, HOLD);
    progress(&ledger).await;
    cluster.shards[0].fail_over().await;
    assert_eq!(info(&cluster.shards[0].replica, "role"), "master");
    progress(&ledger).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_shard_is_followed_when_the_member_in_the_url_has_crashed() {
    let (cluster, ledger) = (Cluster::start(1).await, Ledger::default());
    let shard = &cluster.shards[0];
    let _work = ledger.contend(&[connect(builder(&shard.primary.url())).await], HOLD);
    progress(&ledger).await;
    shard.primary.kill();
    shard.replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    progress(&ledger).await;
}

/// A holder, and waiters that note when their turn comes.
struct Line {
    holder: LockGuard,
    waiters: JoinSet<()>,
    /// The place and the token of each waiter that was served.
    served: Arc<Mutex<Vec<(usize, u64)>>>,
}

impl Line {
    const LENGTH: usize = 6;

    /// The first client holds the lock, and all take turns to join its line.
    async fn form(clients: &[FifoRedlock], ttl: Duration) -> Self {
        let holder = soon("a lock", clients[0].lock("line", ttl)).await.unwrap();
        let mut line = Self { holder, waiters: JoinSet::new(), served: Arc::default() };
        for (place, client) in clients.iter().cycle().take(Self::LENGTH).enumerate() {
            let mut ticket = soon("a place", client.lock("line", ttl).enqueue()).await.unwrap();
            let served = line.served.clone();
            line.waiters.spawn(async move {
                let guard = ticket.acquire().await.unwrap();
                served.lock().unwrap().push((place, guard.fencing_token()));
            });
        }
        line
    }

    async fn assert_served_in_order(self) {
        let first = self.holder.fencing_token();
        drop(self.holder);
        soon("the line is served", self.waiters.join_all()).await;
        let (places, tokens): (Vec<_>, Vec<_>) =
            self.served.lock().unwrap().iter().copied().unzip();
        assert_eq!(places, Vec::from_iter(0..Self::LENGTH));
        assert!(first < tokens[0] && tokens.is_sorted_by(|a, b| a < b), "{tokens:?} after {first}");
    }
}

/// A builder for tests that need not wait until new servers have served their grace.
fn graceless(url: &str) -> Builder {
    builder(url).restart_grace(Duration::ZERO)
}

async fn connect(builder: Builder) -> FifoRedlock {
    builder.connect().await.unwrap()
}

/// Lets a client write the marker, and returns its key.
async fn marker(cluster: &Cluster) -> String {
    connect(builder(&cluster.shards[0].primary.url())).await;
    cluster.marker()
}

/// Takes leases that are in the way of every kind of lock.
async fn hold(ledger: &Ledger, client: &FifoRedlock, ttl: Duration) -> Vec<LockGuard> {
    soon(
        "leases",
        join_all([Kind::Both, Kind::Permits].map(|kind| ledger.acquire(kind, client, ttl))),
    )
    .await
}

async fn lock_each(
    client: &FifoRedlock,
    names: impl IntoIterator<Item = String>,
) -> Vec<LockGuard> {
    let locks = names.into_iter().map(|name| client.lock(name, HOUR).into_future());
    soon("many locks", try_join_all(locks)).await.unwrap()
}

/// Waits until locks of every kind have been granted several more times, and checks all leases so far.
async fn progress(ledger: &Ledger) {
    let before = ledger.counts();
    until("locks of every kind", || {
        ledger.assert_clean();
        ledger.counts().iter().zip(before).all(|(now, before)| *now >= before + 4)
    })
    .await;
    ledger.assert_clean();
}

async fn holders(client: &FifoRedlock, name: &str) -> usize {
    client.admin().inspect(name).await.unwrap().holders().len()
}

/// How long the client says that a failover will still stop its locks.
fn pause_left(client: &FifoRedlock) -> Option<Duration> {
    match client.health().nodes()[0].problem() {
        Some(NodeError::Failover { left, .. } | NodeError::RestartGrace { left, .. }) => {
            Some(*left)
        }
        _ => None,
    }
}

fn calls(server: &Server, command: &str) -> u64 {
    server.commandstats().get(command).copied().unwrap_or(0)
}

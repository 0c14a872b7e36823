//! A replicated primary behind an address.
//!
//! A relay between the primary and its replica makes the replica lag. A relay in front of a client is its address.

use std::{
    collections::HashMap,
    env, mem,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use futures::future::join_all;
use redis::Value;
use redlock_fifo::{
    BuildError, Builder, ErrorKind, FifoRedlock, LockGuard, NodeError, Ticket, WrongServer,
};
use test_support::Server;
use tokio::time::sleep;

use crate::{
    chance::Chance,
    events::Listener,
    ledger::{Kind, Ledger},
    recorder::{self, Recorded},
    relay::Relay,
    rig::{GRACE, LAG, PATIENCE, TTL, builder, info, port, soon, until},
};

const MARKER: &str = ":redlock-fifo:term";

/// How long a client believes in a primary without a new confirmation.
const BELIEF: Duration = Duration::from_secs(3);

/// Outlasts any test: as a ttl it cannot run out, and as a pause it cannot be waited for.
const FOREVER: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn s9_a_lease_that_a_silently_dead_primary_did_not_replicate_has_no_rival() {
    let (mut pair, address) = Pair::start().await;
    let (ledger, holder) = (Ledger::default(), connect(builder(&address.url())).await);
    pair.link.cut();
    let held = hold(&ledger, &holder, TTL).await;
    address.cut();
    pair.promote(&[&address]);

    let rival = connect(builder(&address.url())).await;
    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s9_a_lease_that_a_killed_primary_did_not_replicate_has_no_rival() {
    let (mut pair, address) = Pair::start().await;
    let (ledger, [holder, rival]) = (Ledger::default(), clients(builder(&address.url())).await);
    pair.link.cut();
    let held = hold(&ledger, &holder, TTL).await;
    pair.primary.kill();
    until("the rival misses the primary", || !rival.health().is_ready()).await;
    pair.promote(&[&address]);

    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s9_a_holder_that_is_connected_to_a_replaced_primary_has_no_rival() {
    let (mut pair, address) = Pair::start().await;
    let (ledger, holder) = (Ledger::default(), connect(builder(&address.url())).await);
    pair.link.cut();
    let held = hold(&ledger, &holder, TTL).await;
    pair.promote(&[&address]);

    let rival = connect(builder(&address.url())).await;
    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

/// The restarted primary has neither a replica nor a marker, so it looks like a lone server.
#[tokio::test(flavor = "multi_thread")]
async fn s9_a_holder_leaves_a_primary_that_restarted_empty_and_was_then_replaced() {
    let (mut pair, address) = Pair::start().await;
    let (ledger, holder) = (Ledger::default(), connect(builder(&address.url())).await);
    pair.link.cut();
    pair.primary.restart();
    let held = hold(&ledger, &holder, TTL).await;
    pair.promote(&[&address]);

    let rival = connect(builder(&address.url())).await;
    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

/// The old primary has as many replicas as ever, and they all acknowledge its writes. It lists them under one address, as
/// it would behind a service mesh.
#[tokio::test(flavor = "multi_thread")]
async fn s9_a_new_replica_does_not_stand_in_for_one_that_was_promoted() {
    let ((mut pair, address), other) = (Pair::start().await, server());
    other.command(&["CONFIG", "SET", "replica-announce-port", &port(&pair.replica).to_string()]);
    let (ledger, holder) = (Ledger::default(), connect(builder(&address.url())).await);
    pair.link.cut();
    pair.primary.command(&["CLIENT", "KILL", "TYPE", "replica"]);
    let held = hold(&ledger, &holder, TTL).await;
    other.command(&["REPLICAOF", "127.0.0.1", &port(&pair.primary).to_string()]);
    until("the new replica is attached", || info(&other, "master_link_status") == "up").await;
    pair.promote(&[&address]);

    let rival = connect(builder(&address.url())).await;
    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

/// Another client has loaded its scripts on the new primary, and the lease was not replicated.
#[tokio::test(flavor = "multi_thread")]
async fn s9_a_proxy_that_switches_under_open_connections_gives_no_second_holder() {
    let (mut pair, proxy) = Pair::start().await;
    if pair.primary.is_redis_6() {
        // Its replicas have their primary's scripts; see "Behind a proxy" in the manual.
        return;
    }
    let url = format!("{}?protocol=resp2", proxy.url());
    let (ledger, [holder, rival]) = (Ledger::default(), clients(builder(&url)).await);
    pair.link.cut();
    let held = hold(&ledger, &holder, TTL).await;
    pair.promote(&[]);
    drop(connect(builder(&pair.primary.url()).key_prefix("other:")).await);
    proxy.switch_to(port(&pair.primary));

    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s5_a_slot_that_is_opened_after_its_server_was_replaced_waits_for_the_grace() {
    let (first, second) = (server(), server());
    let address = Relay::to(port(&first)).await;
    let client = connect(builder(&address.url()).restart_grace(FOREVER).slots(3)).await;
    address.point_to(port(&second));
    first.kill();
    let is_in_grace = || client.health().to_string().contains("started recently");
    until("the first slot reaches the second server", is_in_grace).await;
    for name in ["export", "report", "invoice"] {
        assert!(client.try_lock(name, TTL).await.is_err(), "{name}");
    }
}

/// The holder stops renewing on the old primary, which then grants the lock to the waiter.
#[tokio::test(flavor = "multi_thread")]
async fn s9_a_waiter_whose_address_moves_late_is_no_rival_of_a_holder_that_has_moved() {
    const LAG: Duration = Duration::from_secs(4);
    let (mut pair, early) = Pair::start().await;
    let (ledger, late) = (Ledger::default(), pair.address().await);
    let holder = connect(builder(&early.url()).address_lag(LAG)).await;
    let waiter = connect(builder(&late.url()).address_lag(LAG)).await;
    let held = hold(&ledger, &holder, TTL).await;
    let waiting = ledger.contend(std::slice::from_ref(&waiter), Duration::from_millis(20));
    pair.replicate().await;
    pair.promote(&[&early]);

    until("the holder has moved", || pause(&holder).is_some()).await;
    sleep(LAG * 7 / 8).await;
    late.point_to(port(&pair.primary));
    ledger.assert_clean();
    until("the waiter has moved", || pause(&waiter).is_some()).await;
    drop((held, waiting));
    assert_all_work(&ledger, &[holder, waiter]).await;
}

/// The promise assumes that an address moves within `address_lag`. This shows that the assumption is needed.
#[tokio::test(flavor = "multi_thread")]
async fn s9_does_not_hold_if_an_address_moves_far_too_late() {
    let (mut pair, moved) = Pair::start().await;
    let (ledger, stuck) = (Ledger::default(), pair.address().await);
    let behind = connect(builder(&stuck.url())).await;
    pair.promote(&[&moved]);
    let ahead = connect(builder(&moved.url())).await;

    soon("two holders", async {
        while !ledger.faults().iter().any(|fault| fault.starts_with("two holders")) {
            let _first = ledger.acquire(Kind::Writer, &ahead, TTL).await;
            let _second = ledger.acquire(Kind::Writer, &behind, TTL).await;
        }
    })
    .await;
}

/// The first primary never hears of the term in between, so it comes back to a marker with its own run id.
#[tokio::test(flavor = "multi_thread")]
async fn s9_tokens_rise_through_a_failback_to_the_same_process() {
    let (mut pair, address) = Pair::start().await;
    let ledger = Ledger::default();
    pair.promote(&[&address]);
    pair.attach().await;
    pair.link.cut();
    let holder = connect(builder(&address.url())).await;
    let held = hold(&ledger, &holder, TTL).await;
    pair.promote(&[&address]);

    let rival = connect(builder(&address.url())).await;
    challenge(&ledger, &rival).await;
    drop(held);
    assert_all_work(&ledger, &[holder, rival]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn f1_waiters_keep_their_order_through_a_crash() {
    let (mut pair, address) = Pair::start().await;
    let ledger = Ledger::default();
    let [holder, newcomer, waiters @ ..] = clients::<5>(builder(&address.url())).await;
    let held = hold(&ledger, &holder, TTL).await;
    let line = line_up(&waiters, TTL).await;
    pair.replicate().await;
    pair.primary.kill();
    pair.promote(&[&address]);

    until("the newcomer sees the failover", || pause(&newcomer).is_some()).await;
    drop(held);
    assert_served_in_order(&ledger, line, &newcomer, TTL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn l6_replicated_leases_survive_a_crash_and_a_split_brain() {
    let survive = async |is_crash: bool| {
        let (mut pair, address) = Pair::start().await;
        let holder = connect(builder(&address.url()).restart_grace(FOREVER)).await;
        let held = hold(&Ledger::default(), &holder, FOREVER).await;
        pair.replicate().await;
        if is_crash {
            pair.primary.kill();
        }
        pair.promote(&[&address]);
        until("the holder has moved", || pause(&holder).is_some()).await;
        assert_kept(&held).await;
    };
    tokio::join!(survive(true), survive(false));
}

/// Only testimony can end this pause. The user has no more permissions than the manual lists.
#[tokio::test(flavor = "multi_thread")]
async fn f1_a_planned_failover_keeps_leases_and_order_and_costs_no_grace() {
    let (mut pair, address) = Pair::start().await;
    let manual = include_str!("../../src/docs/settings.md");
    let user = manual.lines().find(|line| line.starts_with("ACL SETUSER lock on")).unwrap();
    for server in [&pair.primary, &pair.replica] {
        server.command(&user.split(' ').collect::<Vec<_>>());
    }
    let (ledger, url) = (Ledger::default(), address.url().replace("//", "//lock:password@"));
    let [holder, newcomer, waiters @ ..] = clients::<5>(unforgiving(&url)).await;
    let held = hold(&ledger, &holder, FOREVER).await;
    let line = line_up(&waiters, FOREVER).await;
    pair.hand_over().await;
    address.point_to(port(&pair.primary));

    let switched = Instant::now();
    assert_kept(&held).await;
    for client in waiters.iter().chain([&newcomer]) {
        drop(soon("a free lock", client.lock("free", FOREVER)).await.unwrap());
    }
    println!("locks resumed {:.1?} after the switch", switched.elapsed());
    drop(held);
    assert_served_in_order(&ledger, line, &newcomer, FOREVER).await;

    // The driver offers its name and version, and ignores a refusal.
    let refusals: Vec<HashMap<String, Value>> =
        redis::from_redis_value(pair.primary.command(&["ACL", "LOG"])).unwrap();
    let harmless = if pair.primary.is_redis_6() { "client" } else { "client|setinfo" };
    for refusal in refusals {
        assert_eq!(refusal["object"], Value::BulkString(harmless.into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn s9_a_demoted_primary_that_lost_writes_does_not_shorten_the_pause() {
    let (mut pair, address) = Pair::start().await;
    let holder = connect(unforgiving(&address.url())).await;
    pair.link.cut();
    let _held = hold(&Ledger::default(), &holder, FOREVER).await;
    pair.promote(&[&address]);
    pair.attach().await;
    until("the holder has moved", || pause(&holder).is_some()).await;

    // `connect` returns although the term is an hour away.
    let rival = connect(unforgiving(&address.url())).await;
    // Each hearing of the demoted primary reads its clock three times.
    let hearings = || pair.replica.commandstats().get("time").map_or(0, |calls| calls / 3);
    let before = hearings();
    until("several hearings", || hearings() >= before + 8 || pause(&rival) < Some(FOREVER)).await;
    assert!(pause(&rival) > Some(FOREVER), "{}", rival.health());

    let error = rival.try_lock("a", TTL).await.unwrap_err();
    let ErrorKind::NoQuorum { failures, .. } = error.kind() else { panic!("{error}") };
    assert!(matches!(failures[..], [(_, NodeError::Failover { left, .. })] if left > FOREVER));
    assert!(error.is_retryable());
    for text in [error.to_string(), rival.health().to_string()] {
        assert!(text.contains("failover: locks resume in"), "{text}");
    }
}

/// The first primary loses nothing in either case, and all replicas are attached in the end.
#[tokio::test(flavor = "multi_thread")]
async fn s9_testimony_fails_if_another_replica_has_served_in_between() {
    let fail_over = async |has_served: bool| {
        let ((pair, address), other) = (Pair::start().await, server());
        let (first, successor) = (&pair.primary, &pair.replica);
        let follow = async |primary: &Server, replicas: &str| {
            other.command(&["REPLICAOF", "127.0.0.1", &port(primary).to_string()]);
            until("the other replica is attached", || {
                info(&other, "master_link_status") == "up"
                    && info(primary, "connected_slaves") == replicas
            })
            .await;
        };
        follow(first, "2").await;
        drop(connect(builder(&address.url())).await);
        if has_served {
            other.command(&["REPLICAOF", "NO", "ONE"]);
            drop(connect(builder(&other.url())).await);
        }
        first.command(&["FAILOVER", "TO", "127.0.0.1", &port(successor).to_string()]);
        until("the first primary follows", || info(first, "master_link_status") == "up").await;
        follow(successor, "2").await;

        let hearings = || first.commandstats().get("time").map_or(0, |calls| calls / 3);
        let (before, rival) = (hearings(), connect(unforgiving(&successor.url())).await);
        let is_spared = || pause(&rival) < Some(FOREVER);
        until("a verdict", || is_spared() || has_served && hearings() >= before + 8).await;
        assert_eq!(is_spared(), !has_served, "{}", rival.health());
    };
    tokio::join!(fail_over(true), fail_over(false));
}

/// The overlap alone is longer than the default wait limit of 12 s.
#[tokio::test]
async fn l1_a_default_lock_waits_through_a_failover_that_is_reported_once() {
    let (mut pair, address) = Pair::start().await;
    let (listener, _listening) = Listener::listen();
    let metrics = Arc::new(recorder::Ledger::default());
    let recorded = Recorded(metrics.clone());
    let _recording = metrics::set_default_local_recorder(&recorded);
    let settings = FifoRedlock::builder().nodes([address.url()]).connect_timeout(PATIENCE);
    let client = connect(settings.restart_grace(GRACE).address_lag(LAG * 10)).await;
    pair.primary.kill();
    pair.promote(&[&address]);

    let _guard = soon("the lock", client.lock("a", TTL)).await.unwrap();
    let (told, health) = (listener.only("failover"), client.health());
    let node = health.nodes()[0].name();
    assert_eq!((told.level.as_str(), told.get("node")), ("WARN", node));
    assert!(told.number("resumes_in_ms") > 0);
    assert_eq!(metrics.sum(&format!("failovers_total{{node={node}}}")), 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn l6_leases_survive_a_full_primary_and_the_death_of_its_replica() {
    let (pair, address) = Pair::start().await;
    let (ledger, holder) = (Ledger::default(), connect(unforgiving(&address.url())).await);
    let held = hold(&ledger, &holder, FOREVER).await;

    pair.primary.command(&["CONFIG", "SET", "maxmemory", "1"]);
    sleep(BELIEF).await;
    assert_kept(&held).await;
    pair.primary.command(&["CONFIG", "SET", "maxmemory", "0"]);

    pair.replica.kill();
    sleep(BELIEF).await;
    assert_kept(&held).await;
    drop(held);
    assert_all_work(&ledger, &[holder]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_server_has_no_marker_until_it_gets_a_replica_and_keeps_its_leases_then() {
    let mut pair = Pair::apart().await;
    let address = pair.address().await;
    let holder = connect(unforgiving(&address.url())).await;
    let held = hold(&Ledger::default(), &holder, FOREVER).await;
    let has_marker = |server: &Server| server.number(&["EXISTS", MARKER]) == 1;
    assert!(!has_marker(&pair.primary));

    pair.attach().await;
    until("the marker is replicated", || has_marker(&pair.replica)).await;
    assert_kept(&held).await;
    drop(soon("a free lock", holder.lock("free", FOREVER)).await.unwrap());

    pair.promote(&[&address]);
    until("the holder has moved", || pause(&holder).is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_supplied_connection_to_a_replicated_server_is_refused() {
    let (_pair, address) = Pair::start().await;
    let manager = redis::Client::open(address.url()).unwrap().get_connection_manager().await;
    let settings = FifoRedlock::builder().connection(manager.unwrap()).connect_timeout(PATIENCE);
    match settings.connect().await.unwrap_err() {
        BuildError::WrongServer { problem: WrongServer::Unsupported(why), .. } => {
            assert!(why.contains("pass its URL"), "{why}");
        }
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn l6_a_backup_does_not_disturb_a_supplied_connection() {
    let server = server();
    let settings = async || {
        let manager = redis::Client::open(server.url()).unwrap().get_connection_manager().await;
        FifoRedlock::builder().connection(manager.unwrap()).connect_timeout(PATIENCE)
    };
    let held = hold(&Ledger::default(), &connect(settings().await).await, FOREVER).await;
    // This is what `redis-cli --rdb` sends.
    let mut backup = std::net::TcpStream::connect(("127.0.0.1", port(&server))).unwrap();
    std::io::Write::write_all(&mut backup, b"SYNC\r\n").unwrap();
    until("the backup has begun", || info(&server, "connected_slaves") == "1").await;

    assert!(connect(settings().await).await.try_lock("free", TTL).await.unwrap().is_some());
    assert_kept(&held).await;
}

/// `REDLOCK_FIFO_FAILOVERS` sets the number of failovers, and `SEED` repeats the choices of a run.
#[tokio::test(flavor = "multi_thread")]
async fn s9_random_failovers_give_no_second_holder_and_no_lower_token() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let seed = number("SEED").unwrap_or(now);
    println!("SEED={seed}");
    let (mut chance, ledger) = (Chance::new(seed, 0), Ledger::default());
    let (mut pair, _) = Pair::start().await;
    let addresses = join_all((0..4).map(|_| pair.address())).await;
    let clients = join_all(addresses.iter().map(|it| connect(builder(&it.url())))).await;
    let _contending = ledger.contend(&clients, Duration::from_millis(50));

    for round in 1..=number("REDLOCK_FIFO_FAILOVERS").unwrap_or(2) {
        let mishap = *[Mishap::Planned, Mishap::Crash, Mishap::Silence]
            .get(chance.place(6))
            .unwrap_or(&Mishap::SplitBrain);
        mishap.befall(&mut pair, &addresses, &mut chance).await;

        // The promise assumes that a demoted server is not promoted again at once.
        let (before, rested) = (ledger.counts(), sleep(BELIEF));
        until("every client is back and every kind of lock is served", || {
            ledger.assert_clean();
            clients.iter().all(|client| client.health().is_ready())
                && ledger.counts().iter().zip(before).all(|(now, before)| *now > before + 4)
        })
        .await;
        rested.await;
        println!("failover {round}, {mishap:?}: {:?} leases so far", ledger.counts());
    }
    ledger.assert_clean();
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mishap {
    Planned,
    Crash,
    Silence,
    SplitBrain,
}

impl Mishap {
    /// Replaces the primary, moves the addresses one by one, and gives the new primary a replica.
    async fn befall(self, pair: &mut Pair, addresses: &[Relay], chance: &mut Chance) {
        if self == Self::Planned {
            pair.hand_over().await;
        } else {
            if !chance.once_in(3) {
                pair.link.cut();
            }
            sleep(chance.millis(0, 1000)).await;
            match self {
                Self::Crash => pair.primary.kill(),
                Self::Silence => addresses.iter().for_each(Relay::cut),
                Self::Planned | Self::SplitBrain => {}
            }
            pair.promote(&[]);
        }
        for address in addresses {
            sleep(chance.millis(0, 150)).await;
            address.point_to(port(&pair.primary));
        }
        sleep(chance.millis(0, if self == Self::SplitBrain { 8000 } else { 2000 })).await;
        if self == Self::Crash {
            pair.replica = server();
        }
        pair.attach().await;
        addresses.iter().for_each(Relay::heal);
    }
}

/// Two servers. After a promotion, `replica` is the former primary, whatever state it is in.
struct Pair {
    primary: Server,
    replica: Server,
    /// Carries the replication.
    link: Relay,
}

impl Pair {
    /// A primary that has had a replica for long enough to be past any grace, and its address.
    async fn start() -> (Self, Relay) {
        const BACKDATE: &str = "
            local words = {}
            for word in string.gmatch(redis.call('GET', KEYS[1]), '%S+') do words[#words + 1] = word end
            local since = 6
            words[since] = string.format('%.0f', words[since] - ARGV[1])
            redis.call('SET', KEYS[1], table.concat(words, ' '))";
        let mut pair = Self::apart().await;
        pair.attach().await;
        drop(connect(builder(&pair.primary.url())).await);
        let age = (FOREVER * 2).as_millis().to_string();
        pair.primary.command(&["EVAL", BACKDATE, "1", MARKER, &age]);
        pair.replicate().await;
        let address = pair.address().await;
        (pair, address)
    }

    /// Two servers that know nothing of each other yet.
    async fn apart() -> Self {
        let (primary, replica) = (server(), server());
        Self { link: Relay::to(port(&primary)).await, primary, replica }
    }

    async fn address(&self) -> Relay {
        Relay::to(port(&self.primary)).await
    }

    /// Makes the replica follow the primary, over a new link.
    async fn attach(&mut self) {
        let old = mem::replace(&mut self.link, Relay::to(port(&self.primary)).await);
        self.replica.command(&["REPLICAOF", "127.0.0.1", &self.link.port.to_string()]);
        drop(old);
        until("the replica is attached", || {
            info(&self.replica, "master_link_status") == "up"
                && info(&self.primary, "slave0").contains("state=online")
        })
        .await;
    }

    /// Waits until the replica has all writes made so far.
    async fn replicate(&self) {
        let offset = |server| info(server, "master_repl_offset").parse::<u64>().unwrap();
        let written = offset(&self.primary);
        until("the replica has caught up", || offset(&self.replica) >= written).await;
    }

    /// Promotes the replica without telling the primary, and moves `addresses`.
    fn promote(&mut self, addresses: &[&Relay]) {
        self.replica.command(&["REPLICAOF", "NO", "ONE"]);
        mem::swap(&mut self.primary, &mut self.replica);
        addresses.iter().for_each(|address| address.point_to(port(&self.primary)));
    }

    /// Makes a planned failover.
    async fn hand_over(&mut self) {
        self.primary.command(&["FAILOVER"]);
        mem::swap(&mut self.primary, &mut self.replica);
        until("the replica has taken over", || info(&self.primary, "role") == "master").await;
    }
}

fn server() -> Server {
    // A synchronization through the disk would leave a snapshot, which a restart would load.
    Server::start_tcp(&["--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0"])
}

/// Settings with which no place in line expires, and an overlap or a grace never ends.
fn unforgiving(url: &str) -> Builder {
    builder(url).restart_grace(FOREVER).address_lag(FOREVER).fifo_ephemeral_ttl(PATIENCE)
}

async fn connect(settings: Builder) -> FifoRedlock {
    soon("connect", settings.connect()).await.unwrap()
}

async fn clients<const N: usize>(settings: Builder) -> [FifoRedlock; N] {
    join_all((0..N).map(|_| connect(settings.clone()))).await.try_into().unwrap()
}

/// How long a failover still keeps `client` from new locks, if one does.
fn pause(client: &FifoRedlock) -> Option<Duration> {
    match client.health().nodes()[0].problem() {
        Some(NodeError::Failover { left, .. }) => Some(*left),
        _ => None,
    }
}

/// Takes leases that exclude every kind of lock.
async fn hold(ledger: &Ledger, holder: &FifoRedlock, ttl: Duration) -> [LockGuard; 2] {
    let take = |kind| soon("the holder's lease", ledger.acquire(kind, holder, ttl));
    [take(Kind::Both).await, take(Kind::Permits).await]
}

/// Tries every kind of lock at the first moment at which `rival` can get one.
async fn challenge(ledger: &Ledger, rival: &FifoRedlock) {
    for kind in Kind::ALL {
        let answer = soon("an answer to the rival", async {
            loop {
                match kind.request(rival, TTL).try_acquire().await {
                    Ok(answer) => return answer,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
        answer.await.inspect(|guard| ledger.enter(kind, guard));
    }
}

/// Asserts that the primary confirms the leases as soon as it can be asked.
async fn assert_kept(held: &[LockGuard]) {
    for guard in held {
        soon("the lease is confirmed", async {
            while let Err(error) = guard.verify().await {
                assert!(error.is_retryable(), "{error}");
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }
}

/// Asserts that each client gets every kind of lock, and that no promise has been broken.
async fn assert_all_work(ledger: &Ledger, clients: &[FifoRedlock]) {
    ledger.assert_clean();
    for client in clients {
        for kind in Kind::ALL {
            drop(soon("a lock after the failover", ledger.acquire(kind, client, TTL)).await);
        }
    }
    ledger.assert_clean();
}

/// Puts three requests in line for one name, each of which excludes the others.
async fn line_up(waiters: &[FifoRedlock; 3], ttl: Duration) -> Vec<(Kind, Ticket)> {
    let mut line = Vec::new();
    for (kind, waiter) in [Kind::Writer, Kind::Reader, Kind::Writer].into_iter().zip(waiters) {
        line.push((kind, soon("a ticket", kind.request(waiter, ttl).enqueue()).await.unwrap()));
    }
    line
}

/// Asserts that `line` is served in order, and before a request that `newcomer` makes now.
async fn assert_served_in_order(
    ledger: &Ledger,
    line: Vec<(Kind, Ticket)>,
    newcomer: &FifoRedlock,
    ttl: Duration,
) {
    let waiters = join_all(line.into_iter().map(async |(kind, mut ticket)| {
        let guard = ticket.acquire().await.unwrap();
        ledger.enter(kind, &guard);
        Instant::now()
    }));
    let last = async {
        let _guard = ledger.acquire(Kind::Both, newcomer, ttl).await;
        Instant::now()
    };
    let (last, mut served) = soon("the line", async { tokio::join!(last, waiters) }).await;
    served.push(last);
    assert!(served.is_sorted(), "{served:?}");
    ledger.assert_clean();
}

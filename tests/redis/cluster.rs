//! Locks on a real cluster: how clients find their shard, and what moving a hash slot does to a
//! script.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redis::aio::ConnectionManager;
use redlock_fifo::{BuildError, Builder, Credentials, FifoRedlock, LockGuard, admin::Handoff};
use test_support::{
    Server, TIMEOUT, awaited,
    cluster::{Cluster, begin_move, move_slot},
    connect,
    events::Listener,
    patient, soon, until,
};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(3);

/// Longer than any test waits.
const HOUR: Duration = Duration::from_secs(3600);

/// A builder that does not wait until new servers have served their grace.
fn builder(url: &str) -> Builder {
    let builder = patient().nodes([url]).restart_grace(Duration::ZERO);
    builder
        .address_lag(Duration::from_secs(1))
        .connect_timeout(TIMEOUT)
}

#[tokio::test(flavor = "multi_thread")]
async fn any_member_leads_to_the_locks_and_they_work_as_on_one_server() {
    let cluster = Cluster::start(3).await;
    let dead = Server::start_tcp(&[]);
    dead.kill();
    let seeds = format!(
        "redis+cluster://127.0.0.1:{},127.0.0.1:{}",
        dead.port(),
        cluster.shards[0].primary.port()
    );
    let urls = cluster.members().map(Server::url).chain([seeds]);
    let clients = join_all(urls.map(|url| connect(builder(&url)))).await;
    let url = cluster.shards[0].replica.url();
    let owner = &cluster.shard_of(&cluster.record()).0.primary;

    let guard = soon("a lock", clients[0].lock("door", HOUR)).await.unwrap();
    for client in &clients {
        assert_eq!(holders(client, "door").await, 1);
        assert!(!client.health().nodes()[0].is_polled());
    }
    guard.release().await.unwrap();

    // This waiter does not poll before the test gives up, so only a push can wake it.
    let patient = builder(&url)
        .fifo_retry_delay(HOUR / 10)
        .fifo_ephemeral_ttl(HOUR);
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
    assert!(
        admin
            .revoke("door", door.holders()[0].id(), Handoff::Now)
            .await
            .unwrap()
    );
    assert!(guard.verify().await.is_err());
    drop(clients);

    // On their own, these names would be in different hash slots.
    let before = calls(owner, "evalsha");
    let guards = lock_each(&patient, (0..300).map(|number| format!("{{{number}}}:job"))).await;
    let scripts = calls(owner, "evalsha") - before;
    assert!(
        scripts < guards.len() as u64,
        "{scripts} calls are no batches"
    );

    for prefix in ["{a}:", "{b}:", "{c}:"] {
        let client = connect(builder(&url).key_prefix(prefix)).await;
        let _guard = soon("a lock", client.lock("door", HOUR)).await.unwrap();
        let key = format!("{prefix}door");
        assert_eq!(
            cluster.shard_of(&key).0.primary.number(&["EXISTS", &key]),
            1
        );
        assert_eq!(client.admin().list().await.unwrap(), ["door"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_named_wrongly_is_refused_with_advice() {
    let cluster = Cluster::start(3).await;
    let lone = Server::start_tcp(&[]);
    let urls = [0, 1, 2].map(|index| cluster.shards[index].primary.url());
    let manager = ConnectionManager::new(redis::Client::open(&*urls[0]).unwrap())
        .await
        .unwrap();
    let cases = [
        (builder(&urls[0]).nodes(&urls[1..2]), "is the same as node"),
        (builder(&urls[0]).nodes(&urls[1..]), "is the same as node"),
        (
            builder(&lone.url().replace("redis:", "redis+cluster:")),
            "not part of a cluster (use a redis:// URL)",
        ),
        (
            FifoRedlock::builder().connection(manager),
            "part of a cluster (pass its URL",
        ),
    ];

    for (builder, advice) in cases {
        let error = builder.connect().await.unwrap_err();
        assert!(matches!(error, BuildError::WrongServer { .. }), "{error}");
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn s8_a_release_during_a_hash_slot_move_is_not_half_applied() {
    let cluster = Cluster::start(2).await;
    let client = connect(builder(&cluster.shards[0].primary.url())).await;
    let record = cluster.record();
    let (shard, other) = cluster.shard_of(&record);
    let pool = client.semaphore("pool", 4);
    let _staying = soon("a permit", pool.acquire(HOUR)).await.unwrap();
    let leaving = soon("a permit", pool.acquire(TTL * 3)).await.unwrap();
    let mut ticket = pool.acquire_many(3, HOUR).enqueue().await.unwrap();

    // All keys of the semaphore exist now, and the handoff would empty its queue.
    begin_move(&record, &shard.primary, &other.primary);
    leaving.release().await.unwrap_err();
    move_slot(&record, &shard.primary, &other.primary, Duration::ZERO).await;
    let _three = soon("three permits", ticket.acquire()).await.unwrap();
    let mut fifth = soon("a place", pool.acquire(HOUR).enqueue()).await.unwrap();
    let granted = timeout(TTL / 3, fifth.acquire()).await;
    assert!(granted.is_err(), "five of four permits: {granted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_shard_is_followed_when_the_member_in_the_url_has_crashed() {
    let cluster = Cluster::start(1).await;
    let shard = &cluster.shards[0];

    // A replica is listed only once it has received a write.
    shard.primary.run("SET key value");
    let slots = || format!("{:?}", shard.primary.command(&["CLUSTER", "SLOTS"]));
    until("the replica is listed", || {
        slots().contains(&format!("int({})", shard.replica.port()))
    })
    .await;
    let client = connect(builder(&shard.primary.url())).await;
    shard.primary.kill();
    shard.replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    drop(soon("a lock", client.lock("r", TTL)).await.unwrap());
}

async fn lock_each(
    client: &FifoRedlock,
    names: impl IntoIterator<Item = String>,
) -> Vec<LockGuard> {
    let locks = names
        .into_iter()
        .map(|name| client.lock(name, HOUR).into_future());
    soon("many locks", try_join_all(locks)).await.unwrap()
}

async fn holders(client: &FifoRedlock, name: &str) -> usize {
    client.admin().inspect(name).await.unwrap().holders().len()
}

fn calls(server: &Server, command: &str) -> u64 {
    server.commandstats().get(command).copied().unwrap_or(0)
}

/// Each node is a cluster here, because such nodes share a table of connections.
#[tokio::test]
async fn l4_a_panic_stops_only_its_own_node_and_is_logged() {
    let (listener, _guard) = Listener::listen();
    let clusters = join_all([1; 3].map(Cluster::start)).await;
    let address = |cluster: &Cluster| cluster.shards[0].primary.address();
    let url = |cluster| format!("redis+cluster://{}", address(cluster));

    let doomed = address(&clusters[0]);
    let credentials = move |node: &str| {
        assert!(!node.ends_with(&doomed), "the user's own panic");
        Credentials::new("default", "any")
    };
    let builder = patient().nodes(clusters.iter().map(url));
    let builder = builder
        .restart_grace(Duration::ZERO)
        .address_lag(Duration::ZERO);
    let redlock = builder.credentials(credentials).connect_lazy().unwrap();

    awaited(&listener, "node stopped").await;
    drop(soon("a lock", redlock.lock("r", TTL)).await.unwrap());
    assert_eq!(listener.only("node stopped").get("node"), url(&clusters[0]));
}

//! For how long each kind of failover stops locks, with many clients and the default settings.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlock_fifo::FifoRedlock;
use test_support::{
    Server,
    cluster::{Cluster, move_slot},
    sentinel::Group,
};
use tokio::time::sleep;

use crate::{
    Result,
    client::{TTL, url},
    servers::Pair,
    time,
    traffic::{BUSY_HOLD, Route, Traffic},
    workloads::section,
};

const CLIENTS: usize = 200;
const WAITERS: usize = 3;

/// How many clients take the busy names.
pub const BUSY_CLIENTS: usize = 3;

/// After this long, a term knows all its clients, and those that take no locks are idle.
pub const MATURE: Duration = Duration::from_secs(48);

/// How long the traffic goes on after a failover. A vote that nobody releases would last for a ttl.
pub const AFTERMATH: Duration = Duration::from_secs(12);

/// The columns that [`Fleet::measure`] fills.
pub const COLUMNS: &str =
    "event | a plain client | a fresh name | busy names | the lease | the waiters' order";

pub async fn recovery() -> Result<String> {
    let mut rows = behind_an_address().await?;
    rows.extend(under_sentinel().await?);
    rows.extend(in_a_cluster().await?);

    let about = format!(
        "The longest time without a write or a grant. {CLIENTS} clients with the default settings \
         are connected. One holds a lock with a ttl of {TTL:?}, and {WAITERS} wait for it. \
         {BUSY_CLIENTS} take two busy locks and a semaphore in turn, for {BUSY_HOLD:?} each, and \
         one of those also takes fresh names. The others are idle. The plain client repeats a \
         `SET`, and looks for the primary after an error."
    );
    Ok(section("Recovery from a failover", &about, COLUMNS, &rows))
}

async fn behind_an_address() -> Result<Vec<String>> {
    let pairs = [(); 4].map(|()| Pair::start());
    try_join_all(pairs.iter().map(Pair::attached)).await?;
    let fleets = try_join_all(pairs.iter().map(|pair| Fleet::of_pair(pair, CLIENTS))).await?;
    sleep(MATURE).await;

    let maintenance = "maintenance: a new replica takes over, and the old primary is gone before \
                       the address moves";
    let quick_crash = pairs[2].crash(Duration::from_millis(3500));
    let slow_crash = pairs[3].crash(Duration::from_secs(13));
    Ok(vec![
        fleets[0]
            .measure("`FAILOVER`", pairs[0].hand_over())
            .await?,
        fleets[1].measure(maintenance, pairs[1].replace()).await?,
        fleets[2]
            .measure("a crash, promoted after 3.5 s", quick_crash)
            .await?,
        fleets[3]
            .measure("a crash, promoted after 13 s", slow_crash)
            .await?,
    ])
}

async fn under_sentinel() -> Result<Vec<String>> {
    let groups = [Group::start(1).await, Group::start(1).await];
    join_all(groups.iter().map(Group::discover)).await;
    let fleets = try_join_all(groups.iter().map(Fleet::of_group)).await?;
    sleep(MATURE).await;

    let planned = infallible(groups[0].fail_over());
    let crash = infallible(groups[1].crash());
    Ok(vec![
        fleets[0].measure("`SENTINEL FAILOVER`", planned).await?,
        fleets[1]
            .measure("a crash under Sentinel, `down-after` 1 s", crash)
            .await?,
    ])
}

async fn in_a_cluster() -> Result<Vec<String>> {
    let clusters = [
        Cluster::start(3).await,
        Cluster::start(3).await,
        Cluster::start(3).await,
    ];
    let fleets = try_join_all(clusters.iter().map(Fleet::of_cluster)).await?;
    sleep(MATURE).await;

    let (shard, _) = clusters[0].shard_of(&clusters[0].record());
    let planned = infallible(shard.fail_over());

    let (shard, _) = clusters[1].shard_of(&clusters[1].record());
    let crash = infallible(clusters[1].crash(shard));

    let record = clusters[2].record();
    let (from, to) = clusters[2].shard_of(&record);
    let slot_move = infallible(move_slot(
        &record,
        &from.primary,
        &to.primary,
        Duration::ZERO,
    ));

    Ok(vec![
        fleets[0].measure("`CLUSTER FAILOVER`", planned).await?,
        fleets[1].measure("a crash in a cluster", crash).await?,
        fleets[2].measure("the hash slot moves", slot_move).await?,
    ])
}

async fn infallible(event: impl Future<Output = ()>) -> Result<()> {
    event.await;
    Ok(())
}

/// The clients of one deployment.
pub struct Fleet {
    pub clients: Vec<FifoRedlock>,
    pub route: Route,
}

impl Fleet {
    pub async fn of_pair(pair: &Pair, size: usize) -> Result<Self> {
        let port = pair.address.port;
        let clients = connect(&url(port), size).await?;
        Ok(Self {
            clients,
            route: Route::Address { port },
        })
    }

    async fn of_group(group: &Group) -> Result<Self> {
        let clients = connect(&group.url(), CLIENTS).await?;
        Ok(Self {
            clients,
            route: Route::Sentinel {
                port: group.sentinels[0].port(),
            },
        })
    }

    async fn of_cluster(cluster: &Cluster) -> Result<Self> {
        let clients = connect(&cluster.shards[0].primary.url(), CLIENTS).await?;
        let ports = cluster.members().map(Server::port).collect();
        // The record's hash tag puts this key into the locks' hash slot.
        let key = format!("{}:plain", cluster.record());
        Ok(Self {
            clients,
            route: Route::Cluster { ports, key },
        })
    }

    /// Plays `event`, which ends when the new primary is reachable. Returns a row of [`COLUMNS`].
    pub async fn measure(
        &self,
        name: &str,
        event: impl Future<Output = Result<()>>,
    ) -> Result<String> {
        let holder = self.clients[0].lock("held", TTL).await?;
        let mut waiters = Vec::new();
        for client in &self.clients[1..=WAITERS] {
            let mut ticket = client.lock("held", TTL).wait_forever().enqueue().await?;
            let token = async move { ticket.acquire().await.map(|guard| guard.fencing_token()) };
            waiters.push(tokio::spawn(token));
        }

        let busy_clients = &self.clients[WAITERS + 1..][..BUSY_CLIENTS];
        let traffic = Traffic::start(busy_clients, self.route.clone());
        sleep(Duration::from_secs(2)).await;
        event.await?;
        sleep(AFTERMATH).await;
        let gaps = traffic.longest_gaps();
        drop(traffic);

        let lease = kept_or_lost(holder.release().await.is_ok());
        let mut tokens = Vec::new();
        for waiter in waiters {
            tokens.push(waiter.await??);
        }
        let order = kept_or_lost(tokens.is_sorted());

        let [plain, fresh, busy] = [gaps.plain, gaps.fresh, gaps.busy].map(time);
        Ok(format!(
            "{name} | {plain} | {fresh} | {busy} | {lease} | {order}"
        ))
    }
}

async fn connect(url: &str, count: usize) -> Result<Vec<FifoRedlock>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(FifoRedlock::connect(url).await?);
    }
    Ok(clients)
}

fn kept_or_lost(is_kept: bool) -> &'static str {
    if is_kept { "kept" } else { "lost" }
}

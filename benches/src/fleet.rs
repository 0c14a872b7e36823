//! Many clients of one deployment, and what a failover does to their locks.

use std::time::Duration;

use redlock_fifo::FifoRedlock;
use test_support::{Server, cluster::Cluster, sentinel::Group};
use tokio::time::sleep;

use crate::{
    Result,
    client::{TTL, url},
    pair::Pair,
    report::{kept_or_lost, time},
    traffic::{Route, Traffic},
};

/// How many clients wait for the lock that is held through the failover.
pub const WAITERS: usize = 3;

/// How many clients take the busy names.
pub const BUSY_CLIENTS: usize = 3;

/// After this long, a term knows all its clients, and those that take no locks are idle.
pub const MATURE: Duration = Duration::from_secs(48);

/// How long the traffic goes on after a failover. A vote that nobody releases would last for a ttl.
pub const AFTERMATH: Duration = Duration::from_secs(12);

/// The columns that [`Fleet::measure`] fills.
pub const COLUMNS: &str =
    "event | a plain client | a fresh name | busy names | the lease | the waiters' order";

pub struct Fleet {
    pub clients: Vec<FifoRedlock>,
    pub route: Route,
}

impl Fleet {
    pub async fn of_pair(pair: &Pair, size: usize) -> Result<Self> {
        let port = pair.address.port;
        Ok(Self {
            clients: connect(&url(port), size).await?,
            route: Route::Address { port },
        })
    }

    pub async fn of_group(group: &Group, size: usize) -> Result<Self> {
        let port = group.sentinels[0].port();
        Ok(Self {
            clients: connect(&group.url(), size).await?,
            route: Route::Sentinel { port },
        })
    }

    pub async fn of_cluster(cluster: &Cluster, size: usize) -> Result<Self> {
        let clients = connect(&cluster.shards[0].primary.url(), size).await?;

        // The record exists only now. Its hash tag puts this key into the locks' hash slot.
        let key = format!("{}:plain", cluster.record());
        let ports = cluster.members().map(Server::port).collect();
        let route = Route::Cluster { ports, key };
        Ok(Self { clients, route })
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

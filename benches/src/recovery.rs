//! How soon locks resume after each kind of failover, with many clients and the default settings.

use std::time::{Duration, Instant};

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
    workloads::section,
};

const CLIENTS: usize = 200;
const WAITERS: usize = 3;

/// After this long, a term knows all its clients, and those that take no locks are idle.
pub const MATURE: Duration = Duration::from_secs(48);

pub async fn recovery() -> Result<String> {
    let pairs = [(); 4].map(|()| Pair::start());
    try_join_all(pairs.iter().map(Pair::attached)).await?;
    let groups = [Group::start(1).await, Group::start(1).await];
    join_all(groups.iter().map(Group::discover)).await;
    let clusters = [Cluster::start(3).await, Cluster::start(3).await, Cluster::start(3).await];
    let urls = (pairs.iter().map(|it| url(it.address.port)))
        .chain(groups.iter().map(Group::url))
        .chain(clusters.iter().map(|it| it.shards[0].primary.url()));
    let mut fleets = Vec::new();
    for url in urls {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            clients.push(FifoRedlock::connect([&url]).await?);
        }
        fleets.push(clients);
    }
    sleep(MATURE).await;

    let (mut fleets, mut rows) = (fleets.into_iter(), Vec::new());
    let mut play =
        async |name: &str, event: std::pin::Pin<Box<dyn Future<Output = Result<()>> + '_>>| {
            rows.push(format!(
                "{name} | {}",
                measure(&fleets.next().ok_or("too few deployments")?, event).await?
            ));
            Result::Ok(())
        };
    play("`FAILOVER`", Box::pin(pairs[0].hand_over())).await?;
    play("maintenance: a new replica takes over, and the old primary is gone before the address moves", Box::pin(pairs[1].replace())).await?;
    play("a crash, promoted after 3.5 s", Box::pin(pairs[2].crash(Duration::from_millis(3500))))
        .await?;
    play("a crash, promoted after 13 s", Box::pin(pairs[3].crash(Duration::from_secs(13)))).await?;
    play("`SENTINEL FAILOVER`", Box::pin(done(groups[0].fail_over()))).await?;
    play("a crash under Sentinel, `down-after` 1 s", Box::pin(done(groups[1].crash()))).await?;
    let shard = |index: usize| clusters[index].shard_of(&clusters[index].record());
    play("`CLUSTER FAILOVER`", Box::pin(done(shard(0).0.fail_over()))).await?;
    play("a crash in a cluster", Box::pin(done(clusters[1].crash(shard(1).0)))).await?;
    let (record, (from, to)) = (clusters[2].record(), shard(2));
    let [from, to]: [&Server; 2] = [&from.primary, &to.primary];
    play("the hash slot moves", Box::pin(done(move_slot(&record, from, to, Duration::ZERO))))
        .await?;

    let about = format!(
        "{CLIENTS} clients with the default settings are connected. One holds a lock with a ttl of {TTL:?}, {WAITERS} wait \
         for it, and the others are idle. One of those asks for a free lock as soon as the new primary is reachable."
    );
    let columns = "event | outage | then, until a lock | the lease | the waiters' order";
    Ok(section("Recovery from a failover", &about, columns, &rows))
}

async fn done(event: impl Future<Output = ()>) -> Result<()> {
    event.await;
    Ok(())
}

/// Plays `event`, which ends when the new primary is reachable.
pub async fn measure(
    clients: &[FifoRedlock],
    event: impl Future<Output = Result<()>>,
) -> Result<String> {
    let holder = clients[0].lock("held", TTL).await?;
    let mut waiters = Vec::new();
    for client in &clients[1..=WAITERS] {
        let mut ticket = client.lock("held", TTL).wait_forever().enqueue().await?;
        waiters
            .push(tokio::spawn(async move { ticket.acquire().await.map(|it| it.fencing_token()) }));
    }
    sleep(Duration::from_secs(2)).await;
    let began = Instant::now();
    event.await?;
    let (outage, reachable) = (began.elapsed(), Instant::now());
    // The old primary may still grant locks, so wait for one that follows the failover.
    let client = &clients[CLIENTS - 1];
    loop {
        let has_moved = client.health().nodes()[0].recovery().is_some();
        drop(client.lock("free", TTL).wait_forever().await?);
        if has_moved {
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    let pause = reachable.elapsed();
    let lease = if holder.release().await.is_ok() { "kept" } else { "lost" };
    let tokens =
        try_join_all(waiters).await?.into_iter().collect::<std::result::Result<Vec<_>, _>>()?;
    let order = if tokens.is_sorted() { "kept" } else { "lost" };
    Ok(format!("{} | {} | {lease} | {order}", time(outage), time(pause)))
}

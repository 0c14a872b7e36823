//! For how long each kind of failover stops locks, with many clients and the default settings.

use std::time::Duration;

use futures::{FutureExt, future::try_join_all};
use test_support::{
    cluster::{Cluster, move_slot},
    sentinel::Group,
};
use tokio::time::sleep;

use crate::{
    Result,
    client::TTL,
    fleet::{BUSY_CLIENTS, COLUMNS, Fleet, MATURE, WAITERS},
    pair::Pair,
    report::section,
    traffic::BUSY_HOLD,
};

const CLIENTS: usize = 200;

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

// Each event has servers and a fleet of its own, and all of a kind mature at the same time.

async fn behind_an_address() -> Result<Vec<String>> {
    let pairs = try_join_all((0..4).map(|_| Pair::start())).await?;
    let fleets = try_join_all(pairs.iter().map(|pair| Fleet::of_pair(pair, CLIENTS))).await?;
    sleep(MATURE).await;
    let mut rows = Vec::new();

    let planned = pairs[0].hand_over();
    rows.push(fleets[0].measure("`FAILOVER`", planned).await?);

    let name = "maintenance: a new replica takes over, and the old primary is gone before the \
                address moves";
    rows.push(fleets[1].measure(name, pairs[1].replace()).await?);

    let name = "a crash, promoted after 3.5 s";
    let crash = pairs[2].crash(Duration::from_millis(3500));
    rows.push(fleets[2].measure(name, crash).await?);

    let name = "a crash, promoted after 13 s";
    let crash = pairs[3].crash(Duration::from_secs(13));
    rows.push(fleets[3].measure(name, crash).await?);

    Ok(rows)
}

async fn under_sentinel() -> Result<Vec<String>> {
    let groups = [Group::start(1).await, Group::start(1).await];
    let mut fleets = Vec::new();
    for group in &groups {
        group.discover().await;
        fleets.push(Fleet::of_group(group, CLIENTS).await?);
    }
    sleep(MATURE).await;
    let mut rows = Vec::new();

    let planned = groups[0].fail_over().map(Ok);
    rows.push(fleets[0].measure("`SENTINEL FAILOVER`", planned).await?);

    let name = "a crash under Sentinel, `down-after` 1 s";
    let crash = groups[1].crash().map(Ok);
    rows.push(fleets[1].measure(name, crash).await?);

    Ok(rows)
}

async fn in_a_cluster() -> Result<Vec<String>> {
    let mut clusters = Vec::new();
    let mut fleets = Vec::new();
    for _ in 0..3 {
        let cluster = Cluster::start(3).await;
        fleets.push(Fleet::of_cluster(&cluster, CLIENTS).await?);
        clusters.push(cluster);
    }
    sleep(MATURE).await;
    let mut rows = Vec::new();

    let (shard, _) = clusters[0].shard_of(&clusters[0].record());
    let planned = shard.fail_over().map(Ok);
    rows.push(fleets[0].measure("`CLUSTER FAILOVER`", planned).await?);

    let (shard, _) = clusters[1].shard_of(&clusters[1].record());
    let crash = clusters[1].crash(shard).map(Ok);
    rows.push(fleets[1].measure("a crash in a cluster", crash).await?);

    let record = clusters[2].record();
    let (from, to) = clusters[2].shard_of(&record);
    let slot_move = move_slot(&record, &from.primary, &to.primary, Duration::ZERO).map(Ok);
    rows.push(fleets[2].measure("the hash slot moves", slot_move).await?);

    Ok(rows)
}

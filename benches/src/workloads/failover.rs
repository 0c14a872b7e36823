//! For how long the loss of a server stops one task, for each kind of lock.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use redlock_fifo::FifoRedlock;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use crate::{
    Result,
    client::{Client, Kind, NODE_TIMEOUT, RETRY, WORK, url},
    fleet::MATURE,
    pair::Pair,
    report::{section, time},
    servers::{Network, Subject, installed},
    turn::{self, Failure, OVERRUN},
    wait::until,
};

pub async fn failover() -> Result<String> {
    let mut rows = Vec::new();
    for kind in installed(&Kind::LOCKS) {
        if kind.runs_on(3) {
            rows.push(kill_one_of_three(kind).await?);
        }
    }
    rows.extend(promote_a_replica().await?);

    let about = format!(
        "One task holds a lock for {WORK:?} at a time, and asks again after any error. The table \
         shows the longest time between two acquisitions, which is a few milliseconds without a \
         fault. etcd's client uses a follower here, and abandons an attempt after \
         {NODE_TIMEOUT:?}. The replica is promoted at once, and the relay's address follows it."
    );
    let columns = "lock | event | longest gap";
    Ok(section("A failover", &about, columns, &rows))
}

async fn kill_one_of_three(kind: Kind) -> Result<String> {
    let mut subject = Subject::start(kind, 3, Network::Relay).await?;
    // etcd's leader becomes the last node, so the client connects to a member that survives.
    subject.nodes.rotate_left(1);

    let kill = async {
        subject.nodes[2].kill();
        Ok(())
    };
    let gap = longest_gap(kind, subject.ports(), kill).await?;

    let victim = match kind {
        Kind::Etcd => "the leader of three",
        _ => "one of three nodes",
    };
    Ok(format!("{} | {victim} is killed | {gap}", kind.name()))
}

/// A planned failover and a crash, each of a primary whose term is mature.
async fn promote_a_replica() -> Result<[String; 2]> {
    let planned = Pair::start().await?;
    let crashing = Pair::start().await?;
    let _first_clients = [
        FifoRedlock::connect(url(planned.address.port)).await?,
        FifoRedlock::connect(url(crashing.address.port)).await?,
    ];
    sleep(MATURE).await;

    let hand_over = planned.hand_over();
    let planned_gap = longest_gap(Kind::Fifo, vec![planned.address.port], hand_over).await?;
    let crash = crashing.crash(Duration::ZERO);
    let crash_gap = longest_gap(Kind::Fifo, vec![crashing.address.port], crash).await?;

    Ok([
        format!("redlock-fifo | a primary hands over to its replica by `FAILOVER` | {planned_gap}"),
        format!("redlock-fifo | a primary is killed, and its replica promoted | {crash_gap}"),
    ])
}

/// The longest time without an acquisition, from `fault` until the lock has worked again for a
/// while.
async fn longest_gap(
    kind: Kind,
    ports: Vec<u16>,
    fault: impl Future<Output = Result<()>>,
) -> Result<String> {
    let client = match turn::run(kind, 4 * OVERRUN, Client::connect_warm(kind, ports)).await {
        Ok(client) => client,
        Err(failure) => return Ok(failure.to_string()),
    };
    let grants = Arc::new(Mutex::new(vec![Instant::now()]));
    let task = tokio::spawn(keep_locking(kind, client, grants.clone()));
    sleep(Duration::from_secs(1)).await;

    let last_before_fault = grants.lock().await.len() - 1;
    fault.await?;

    let settled_at = Instant::now() + Duration::from_secs(3);
    let has_recovered = async || grants.lock().await.last() > Some(&settled_at);
    let recovery = until("no grant", has_recovered).await;
    task.abort();
    if recovery.is_err() {
        return Ok(Failure::Hangs.to_string());
    }

    let grants = &grants.lock().await[last_before_fault..];
    let gaps = grants.windows(2).map(|pair| pair[1] - pair[0]);
    Ok(time(gaps.max().unwrap_or_default()))
}

/// Takes one lock again and again, and appends the time of each grant to `grants`.
async fn keep_locking(kind: Kind, client: Arc<Client>, grants: Arc<Mutex<Vec<Instant>>>) {
    let limit = match kind {
        // etcd would take 7 s to fail a request that its dead leader had received.
        Kind::Etcd => NODE_TIMEOUT,
        _ => Duration::MAX,
    };

    loop {
        match timeout(limit, client.cycle(1, WORK)).await {
            Ok(Ok(cycle)) => grants.lock().await.push(cycle.granted_at),
            Ok(Err(_)) | Err(_) => sleep(RETRY).await,
        }
    }
}

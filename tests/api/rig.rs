//! Shared helpers: clients on memory nodes, and a watchdog on the real clock.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_fifo::{
    Builder, Error, ErrorKind, FifoRedlock, LockGuard,
    testing::{MemoryDeployment, MemoryServer},
};

pub(crate) use test_support::TIMEOUT;
use tokio::time::{Instant, advance};

/// The ttl of a lock, unless a test needs another.
pub(crate) const TTL: Duration = secs(10);
/// The default of `restart_grace`.
pub(crate) const GRACE: Duration = secs(30);
/// The default of `fifo_ephemeral_ttl`.
pub(crate) const EPHEMERAL: Duration = secs(5);

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A client on `cluster` with the default settings.
pub(crate) async fn with_defaults(cluster: &MemoryDeployment) -> FifoRedlock {
    FifoRedlock::builder()
        .memory(cluster)
        .connect()
        .await
        .unwrap()
}

/// A builder on `cluster` whose waiters never give up.
pub(crate) fn patient(cluster: &MemoryDeployment) -> Builder {
    FifoRedlock::builder()
        .memory(cluster)
        .fifo_retry_count(None)
}

/// A client on `cluster` whose waiters never give up.
pub(crate) async fn client(cluster: &MemoryDeployment) -> FifoRedlock {
    patient(cluster).connect().await.unwrap()
}

/// A client whose waiters never give up, and whose `enqueue` accepts a queue of any length.
pub(crate) async fn unbounded(cluster: &MemoryDeployment) -> FifoRedlock {
    patient(cluster)
        .fifo_queue_length(None)
        .connect()
        .await
        .unwrap()
}

/// Takes `count` locks that nobody else wants, each for `ttl` milliseconds.
pub(crate) async fn held(redlock: &FifoRedlock, count: usize, ttl: u64) -> Vec<LockGuard> {
    try_join_all((0..count).map(|n| redlock.lock(format!("l{n}"), millis(ttl))))
        .await
        .unwrap()
}

/// Asserts that a call was refused as an invalid argument, with `reason` in the message.
#[track_caller]
pub(crate) fn assert_invalid<T>(outcome: Result<T, Error>, reason: &str) {
    let kind = outcome.kind();
    assert!(
        matches!(&kind, Err(ErrorKind::InvalidArgument(message)) if message.contains(reason)),
        "{kind:?}"
    );
}

/// How many calls all nodes have handled.
pub(crate) fn calls(cluster: &MemoryDeployment) -> u64 {
    cluster.servers().map(|node| node.call_count()).sum()
}

/// Shuts the clients down, and asserts that nothing is left on the nodes.
pub(crate) async fn assert_no_residue(cluster: &MemoryDeployment, clients: &[&FifoRedlock]) {
    for client in clients {
        client.shutdown(TIMEOUT).await.unwrap();
    }
    for node in cluster.servers() {
        assert_eq!(node.keys_in_use(), [""; 0], "{node:?}");
    }
}

/// Nodes whose calls take this many milliseconds each.
pub(crate) fn nodes(latencies: &[u64]) -> MemoryDeployment {
    let cluster = MemoryDeployment::new(latencies.len());
    for (node, latency) in cluster.servers().zip(latencies) {
        node.set_latency(millis(*latency));
    }
    cluster
}

/// Sets the latency of every node.
pub(crate) fn lengthen(cluster: &MemoryDeployment, latency: Duration) {
    for node in cluster.servers() {
        node.set_latency(latency);
    }
}

/// All permutations of `0..count`.
pub(crate) fn orders(count: usize) -> Vec<Vec<usize>> {
    let mut orders = vec![Vec::new()];
    for next in 0..count {
        orders = orders
            .iter()
            .flat_map(|order: &Vec<usize>| {
                (0..=order.len()).map(move |place| {
                    let mut longer = order.clone();
                    longer.insert(place, next);
                    longer
                })
            })
            .collect();
    }

    orders
}

/// Lets the background tasks catch up, without time passing.
pub(crate) async fn settle() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

/// Puts the counter of "r" on node 1 twenty seconds ahead of the others'.
pub(crate) async fn let_node_1_run_ahead(cluster: &MemoryDeployment) {
    let now = client(cluster)
        .await
        .lock("another", TTL)
        .await
        .unwrap()
        .fencing_token();
    let ahead = (now + 20_000_000).to_string();
    cluster
        .server(1)
        .command(&["SET", "{r}:redlock-fifo:seq", &ahead, "PX", "80000"])
        .unwrap();
}

/// Runs `behaviour`, and fails if it spins. A task that never yields also stops the paused clock,
/// so the time limit uses the real clock.
pub(crate) fn ends(behaviour: impl AsyncFnOnce() + Send + 'static) {
    let (done, finished) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(behaviour());
        done.send(()).unwrap();
    });
    let finished = finished.recv_timeout(TIMEOUT);
    assert_eq!(finished, Ok(()), "a task spins, or the behaviour failed");
}

/// Runs `work` in a process of its own, as far as the nodes can tell, and then kills that process.
/// Its runtime ends first, so nothing that `work` returns is released.
pub(crate) async fn dies<T: Send>(
    builder: Builder,
    work: impl AsyncFnOnce(FifoRedlock) -> T + Send,
) {
    let birth = Instant::now();
    let live = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().start_paused(true).build().unwrap();
        let (_left, death) = runtime.block_on(async {
            advance(birth.saturating_duration_since(Instant::now())).await;
            let client = builder.connect().await.unwrap();
            ((client.clone(), work(client).await), Instant::now())
        });
        drop(runtime);
        death
    };

    let death = std::thread::scope(|scope| scope.spawn(live).join()).unwrap();
    advance(death.saturating_duration_since(Instant::now())).await;
}

/// The value of a key on each node.
pub(crate) fn values(cluster: &MemoryDeployment, key: &str) -> Vec<Option<String>> {
    cluster.servers().map(|node| node.get(key)).collect()
}

/// Lets a test match the outcome of a call against an [`ErrorKind`].
pub(crate) trait Outcome {
    /// The kind of the error, without the value.
    fn kind(&self) -> Result<(), ErrorKind>;
}

impl<T> Outcome for Result<T, Error> {
    fn kind(&self) -> Result<(), ErrorKind> {
        self.as_ref()
            .map(drop)
            .map_err(|error| error.kind().clone())
    }
}

/// The bare commands of another Redis client.
pub(crate) trait RawKeys {
    /// `FLUSHALL`.
    fn flush(&self);

    /// `GET key`.
    fn get(&self, key: &str) -> Option<String>;

    /// `PTTL key`; `None` if there is no such key.
    fn ttl(&self, key: &str) -> Option<Duration>;

    /// `DEL key`.
    fn delete(&self, key: &str);

    /// `SET key value NX PX ttl`.
    fn set_nx(&self, key: &str, value: &str, ttl: Duration) -> bool;
}

impl RawKeys for MemoryServer {
    fn flush(&self) {
        self.command(&["FLUSHALL"]).expect("a known command");
    }

    fn get(&self, key: &str) -> Option<String> {
        self.command(&["GET", key]).expect("a string key")
    }

    fn ttl(&self, key: &str) -> Option<Duration> {
        let left = self.command(&["PTTL", key]).expect("a known command")?;
        left.parse().ok().map(Duration::from_millis)
    }

    fn delete(&self, key: &str) {
        self.command(&["DEL", key]).expect("a known command");
    }

    fn set_nx(&self, key: &str, value: &str, ttl: Duration) -> bool {
        let ttl = ttl.as_millis().to_string();
        self.command(&["SET", key, value, "NX", "PX", &ttl])
            .expect("a valid ttl")
            .is_some()
    }
}

//! Checks that other Redlock packages and this crate exclude each other. Run by
//! `tests/interop/run`.

// Tests may panic and read the clock, unlike the code under test.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod peer;
mod shared;

use std::time::Duration;

use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::time::{Instant, sleep, timeout};

use peer::{Package, Peer};
use test_support::{Attempt, Server};

const NAME: &str = "invoice:42";
const TTL: Duration = Duration::from_secs(10);

/// How long a test waits for an expected event, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A peer's ttl, in milliseconds, that outlasts the test.
const LONG: u64 = 600_000;

fn servers() -> Vec<Server> {
    (0..3).map(|_| Server::start_tcp(&[])).collect()
}

async fn client(servers: &[Server]) -> FifoRedlock {
    let builder = FifoRedlock::builder()
        .fifo_retry_count(None)
        .node_timeout(TTL / 3);
    let client = builder
        .nodes(servers.iter().map(Server::url))
        .connect()
        .await;
    client.expect("connected")
}

/// The values of the lock key.
fn values(servers: &[Server]) -> Vec<Option<String>> {
    let value = |server: &Server| redis::from_redis_value(server.command(&["GET", NAME])).unwrap();
    servers.iter().map(value).collect()
}

/// Waits until all nodes have the same value, which is set if `locked`. Clients return as soon as a
/// majority has replied, so the last node may lag.
async fn settled(servers: &[Server], locked: bool) -> Vec<Option<String>> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let values = values(servers);
        if values[0].is_some() == locked && values.iter().all(|value| *value == values[0]) {
            return values;
        }
        assert!(
            Instant::now() < deadline,
            "still not the same on all: {values:?}"
        );
        sleep(Duration::from_millis(2)).await;
    }
}

/// The values once we have all votes: the last of a peer's keys may expire after the others.
async fn ours(servers: &[Server], guard: &LockGuard) -> Vec<Option<String>> {
    let values = settled(servers, true).await;
    assert!(guard.is_held());
    values
}

/// The peer gets the lock only after we have released it.
async fn it_is_excluded_by_us(package: Package) {
    let servers = servers();
    let redlock = client(&servers).await;
    let mut peer = Peer::start(package, &servers);
    let guard = redlock.lock(NAME, TTL).await.unwrap();

    let ours = ours(&servers, &guard).await;
    assert!(!peer.locks(NAME, 10_000));
    assert_eq!(values(&servers), ours, "it took nothing of ours");

    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    redlock.shutdown(Duration::MAX).await.unwrap();
    assert!(peer.locks(NAME, LONG));

    peer.unlock();
    settled(&servers, false).await;
}

/// While the peer holds the lock, we neither get it nor disturb it. Its unlock lets our waiter in.
async fn it_excludes_us(package: Package) {
    let servers = servers();
    let redlock = client(&servers).await;
    let mut peer = Peer::start(package, &servers);
    assert!(peer.locks(NAME, LONG));

    let theirs = settled(&servers, true).await;
    assert!(redlock.try_lock(NAME, TTL).await.is_taken());
    let ticket = redlock.lock(NAME, TTL).enqueue().await.unwrap();
    ticket.leave().await.unwrap();
    let mut ticket = redlock.lock(NAME, TTL).enqueue().await.unwrap();
    assert_eq!(values(&servers), theirs, "we took nothing of theirs");

    let inspection = redlock.admin().inspect(NAME).await.unwrap();
    let [holder] = inspection.holders() else {
        panic!("not only the peer: {inspection:?}")
    };
    assert_eq!(
        (Some(holder.id()), holder.client_name()),
        (theirs[0].as_deref(), None)
    );

    let unlocked = Instant::now();
    peer.unlock();
    let guard = timeout(TIMEOUT, ticket.acquire())
        .await
        .expect("long before its ttl")
        .unwrap();
    let waited = unlocked.elapsed();
    println!("{package:?}: served {waited:?} after its unlock");
    guard.release().await.unwrap();
}

/// The peer unlocks after its lock has expired and we have taken it. Our lease must survive.
async fn its_late_unlock_does_not_harm_us(package: Package) {
    let servers = servers();
    let redlock = client(&servers).await;
    let mut peer = Peer::start(package, &servers);
    let locked = Instant::now();

    // On a busy machine, such a short lock may expire before the peer has acquired it.
    while !peer.locks(NAME, 1000) {
        assert!(locked.elapsed() < TIMEOUT, "it never gets the free lock");
    }
    let guard = redlock.lock(NAME, TTL).await.unwrap();
    assert!(
        locked.elapsed() >= Duration::from_secs(1),
        "not before its end"
    );

    let ours = ours(&servers, &guard).await;
    peer.unlock();
    assert_eq!(values(&servers), ours);

    guard.verify().await.unwrap();
    guard.release().await.unwrap();
}

/// Both sides lock repeatedly until each has had a turn, and never hold the lock at once. The share
/// of turns depends on the machine, so it is only printed.
async fn at_most_one_is_inside(package: Package) {
    for (tasks, gap) in [(1, Duration::from_millis(30)), (3, Duration::ZERO)] {
        let servers = servers();
        let store = Server::start_tcp(&[]);
        let redlock = client(&servers).await;
        let mut peer = Peer::start(package, &servers);

        peer.contend(NAME, 2, &store);
        let end = Instant::now() + Duration::from_secs(2);
        let one = async || {
            let mut connection = redis::Client::open(store.url())
                .unwrap()
                .get_multiplexed_async_connection()
                .await
                .unwrap();
            let mut served = 0;

            let mut met = 0;
            while served == 0 || Instant::now() < end {
                let guard = redlock.lock(NAME, TTL).wait_forever().await.unwrap();
                let inside: i64 = redis::cmd("INCR")
                    .arg("inside")
                    .query_async(&mut connection)
                    .await
                    .unwrap();

                met += u64::from(inside != 1);
                sleep(Duration::from_millis(2)).await;
                let _: i64 = redis::cmd("DECR")
                    .arg("inside")
                    .query_async(&mut connection)
                    .await
                    .unwrap();
                guard.release().await.unwrap();
                served += 1;
                sleep(gap).await;
            }

            (served, met)
        };

        let ours = futures::future::join_all((0..tasks).map(|_| one())).await;
        let ours = ours
            .into_iter()
            .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let theirs = peer.contended();
        println!(
            "{package:?}, {tasks} of ours with gaps of {gap:?}: we {}, it {}",
            ours.0, theirs.0
        );
        assert_eq!((ours.1, theirs.1), (0, 0), "two were inside");
        redlock.shutdown(Duration::MAX).await.unwrap();
    }
}

macro_rules! for_each_package {
    ($($module:ident: $package:ident),*) => {$(
        mod $module {
            use super::Package::$package;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn is_excluded_by_us() {
                super::it_is_excluded_by_us($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn excludes_us() {
                super::it_excludes_us($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn does_no_harm_when_it_is_late() {
                super::its_late_unlock_does_not_harm_us($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn at_most_one_is_inside() {
                super::at_most_one_is_inside($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn s6_is_excluded_by_readers() {
                super::shared::it_is_excluded_by_readers($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn s6_excludes_readers() {
                super::shared::it_excludes_readers($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn s6_never_meets_a_reader() {
                super::shared::it_never_meets_a_reader($package).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn s6_does_readers_no_harm_when_it_is_late() {
                super::shared::its_late_unlock_does_not_harm_readers($package).await;
            }
        }
    )*};
}

for_each_package! {
    python_redlock_py: RedlockPy,
    python_redlock_fifo: RedlockFifo,
    node_redlock_4: Redlock4,
    node_redlock_5: Redlock5
}

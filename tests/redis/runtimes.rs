//! Runtimes that are blocked or end.

use std::{
    error::Error,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{OnceLock, mpsc},
    thread,
    time::Duration,
};

use redlock_fifo::{FifoRedlock, LockGuard, Ticket};
use test_support::{
    Server, TIMEOUT, client, connections, now, patient, residue, servers, until, urls,
};
use tokio::{
    runtime::{Builder, Runtime},
    sync::oneshot,
    time::{sleep, timeout},
};

const TTL: Duration = Duration::from_secs(1);

/// The time limit for events that should be immediate, even on a busy machine.
const AT_ONCE: Duration = Duration::from_secs(5);

/// Runs `work` on a plain thread.
fn plainly<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (done, finished) = mpsc::channel();
    thread::spawn(move || {
        let _ = done.send(work());
    });
    finished.recv_timeout(TIMEOUT).ok()
}

fn small() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().build().expect("a runtime")
}

async fn client_at(urls: &[String]) -> FifoRedlock {
    patient().nodes(urls).connect().await.expect("connected")
}

/// A guard whose client lives on a runtime that is blocked until the sender is dropped.
fn on_a_blocked_runtime(servers: &[Server]) -> (LockGuard, mpsc::Sender<()>) {
    let urls = urls(servers);
    let (give, guard) = mpsc::channel();
    let (block, unblock) = mpsc::channel::<()>();
    thread::spawn(move || {
        small().block_on(async {
            let redlock = client_at(&urls).await;
            let lock = redlock.lock("r", TTL).wait_forever();
            give.send(lock.await.expect("locked")).expect("taken");
            let _ = unblock.recv();
        });
    });
    (guard.recv().expect("locked"), block)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s3_lost_completes_in_time_while_the_clients_runtime_is_blocked() {
    let servers = servers(3);
    let next = client(&servers).await;
    let (guard, block) = on_a_blocked_runtime(&servers);
    let lost = tokio::spawn(guard.lost());
    let lock = next.lock("r", TTL).wait_forever();

    let second = timeout(TIMEOUT, lock).await.expect("served");
    let second = second.expect("served");
    assert!(!guard.is_held());

    let told = timeout(TTL, lost).await;
    assert!(
        told.is_ok(),
        "S3: another client has had the lock for {TTL:?}, and `lost` is still not ready"
    );
    drop((second, block));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s3_run_stops_its_work_while_the_clients_runtime_is_blocked() {
    let servers = servers(3);
    let next = client(&servers).await;
    let urls = urls(&servers);
    let (give, redlock) = mpsc::channel();
    let (block, unblock) = mpsc::channel::<()>();
    let (now_block, blocks) = mpsc::channel::<()>();

    thread::spawn(move || {
        small().block_on(async {
            let redlock = client_at(&urls).await;
            let first = redlock.lock("first", TIMEOUT).await.expect("free");
            first.release().await.expect("held");
            give.send(redlock).expect("taken");
            while blocks.try_recv().is_err() {
                sleep(Duration::from_millis(1)).await;
            }
            let _ = unblock.recv();
        });
    });
    let redlock = redlock.recv().expect("connected");
    let (begin, begun) = oneshot::channel();
    let work = tokio::spawn(async move {
        let work = async |_| {
            now_block.send(()).expect("it listens");
            begin.send(()).expect("it listens");
            std::future::pending::<()>().await;
        };
        redlock.lock("r", TTL).run(work).await
    });
    begun.await.expect("the work begins");
    let lock = next.lock("r", TTL).wait_forever();
    let second = timeout(TIMEOUT, lock).await.expect("served");
    let stopped = timeout(TTL, work).await;
    assert!(stopped.is_ok(), "S3: the work goes on beside another's");
    drop((second, block));
}

/// While a machine is suspended, its timers stand still and the clock for leases goes on.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn s3_lost_completes_within_a_second_after_a_suspend() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let guard = redlock
        .lock("r", 4 * TTL)
        .auto_extend(false)
        .await
        .expect("free");
    let lost = tokio::spawn(guard.lost());

    sleep(TTL / 4).await;
    tokio::time::pause();
    thread::sleep(4 * TTL);
    let lost = timeout(TTL + TTL / 10, lost)
        .await
        .expect("S3: `lost` is ready");
    assert_eq!(lost.expect("no panic"), redlock_fifo::LeaseLost::Expired);
}

/// The handles that remain after a client's runtime has ended.
struct Left {
    redlock: FifoRedlock,
    guard: LockGuard,
    tickets: [Ticket; 2],
}

fn outlives_its_runtime(servers: &[Server]) -> Left {
    let urls = urls(servers);
    let left = plainly(move || {
        small().block_on(async {
            let redlock = client_at(&urls).await;
            let ttl = Duration::from_secs(30);
            let guard = redlock.lock("held", ttl).await.expect("free");
            let ticket = async || redlock.lock("held", ttl).enqueue().await.expect("enqueued");
            let tickets = [ticket().await, ticket().await];
            Left {
                redlock,
                guard,
                tickets,
            }
        })
    });
    left.expect("locked")
}

/// The call fails at once, and its error says what has happened.
async fn says_so<T, E: Error>(call: &str, future: impl Future<Output = Result<T, E>>) {
    let outcome = timeout(AT_ONCE, future).await;
    let outcome = outcome.unwrap_or_else(|_| panic!("{call} hangs"));
    let error = outcome.err().unwrap_or_else(|| panic!("{call} succeeds"));
    let text = error.to_string();
    assert!(text.contains("runtime"), "{call}: {text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_of_a_client_says_that_its_runtime_has_ended() {
    static CLIENT: OnceLock<FifoRedlock> = OnceLock::new();
    let servers = servers(3);
    let left = outlives_its_runtime(&servers);
    let redlock = CLIENT.get_or_init(|| left.redlock.clone());
    says_so("lock", redlock.lock("r", TTL)).await;
    says_so("lock", redlock.lock("r", TTL).wait_forever()).await;
    says_so("try_lock", redlock.try_lock("r", TTL)).await;
    says_so("enqueue", redlock.lock("r", TTL).enqueue()).await;
    says_so("inspect", redlock.admin().inspect("r")).await;
    says_so("run", redlock.lock("r", TTL).run(async |_| ())).await;
    drop(left);
    let shut_down = timeout(AT_ONCE, redlock.shutdown(TIMEOUT)).await;
    assert!(shut_down.is_ok(), "shutdown hangs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_of_a_guard_and_a_ticket_says_that_the_clients_runtime_has_ended() {
    let servers = servers(3);
    let Left {
        redlock: _redlock,
        guard,
        tickets: [mut ticket, other],
    } = outlives_its_runtime(&servers);
    says_so("extend", guard.extend(Duration::from_secs(60))).await;
    says_so("verify", guard.verify()).await;
    says_so("acquire", ticket.acquire()).await;
    says_so("leave", other.leave()).await;
    says_so("release", guard.release()).await;
}

/// Ends `runtime` while it has a holder, a waiter in a task, a ticket, a lock future that was
/// polled once, and one that never was. Their handles outlive the runtime.
async fn ends_in_the_middle(runtime: Runtime, servers: &[Server]) {
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let ended = std::thread::spawn(move || {
        let left = runtime.block_on(async {
            let nodes = patient().nodes(&urls);
            let redlock = nodes.fifo_ephemeral_ttl(TTL).connect().await.unwrap();
            let guard = redlock.lock("r", TTL).await.unwrap();
            let waiter = tokio::spawn(redlock.lock("r", TTL).wait_forever());
            let ticket = redlock.lock("r", TTL).enqueue().await.unwrap();
            let mut polled_once = tokio_test::task::spawn(redlock.lock("r", TTL).wait_forever());
            assert!(polled_once.poll().is_pending());
            let never_polled = redlock.lock("r", TTL);
            (guard, waiter, ticket, polled_once, never_polled, redlock)
        });

        drop(runtime);
        let lost = left.0.lost();
        let held = left.0.is_held();
        catch_unwind(AssertUnwindSafe(move || drop((left, lost)))).expect("no drop panics");
        held
    });
    ended.join().expect("no panic");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_a_runtime_that_ends_leaves_leases_that_run_out_and_no_connection() {
    let servers = servers(3);
    let runtimes = [Builder::new_current_thread(), Builder::new_multi_thread()];

    for mut runtime in runtimes {
        let runtime = runtime.enable_all().build().unwrap();
        ends_in_the_middle(runtime, &servers).await;
        until("no connection is left", || {
            servers.iter().all(|server| connections(server) == 0)
        })
        .await;
        let next = client(&servers).await;
        let asked = now();
        let guard = next.lock("r", TTL).wait_forever().await.unwrap();

        // The wait covers the rest of the lease and the places of the waiters behind it.
        assert!(now() - asked < 3 * TTL, "{:?}", now() - asked);
        guard.release().await.unwrap();
        next.shutdown(TIMEOUT).await.expect("nothing is held");
        until("it has run out", || residue(&servers, "r").is_empty()).await;
    }
}

//! A client, its futures and its guards on several runtimes, and what shuts down meanwhile.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::pin,
    sync::{Arc, mpsc},
    task::{Context, Wake, Waker},
    time::Duration,
};

use futures::{FutureExt, StreamExt};
use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost, testing::MemoryDeployment};
use test_support::events::Listener;
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, sleep, timeout},
};

use crate::rig::{Outcome, RawKeys, TIMEOUT, lengthen, with_defaults};

const TTL: Duration = Duration::from_secs(3);

fn small() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn other() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

async fn client() -> FifoRedlock {
    with_defaults(&MemoryDeployment::new(3)).await
}

#[test]
fn a_client_whose_runtime_ended_at_once_says_so() {
    let redlock = small().block_on(async { client().await });
    let rt = small();
    let outcome =
        rt.block_on(async { timeout(Duration::from_secs(20), redlock.lock("r", TTL)).await });
    assert_eq!(outcome.unwrap().kind(), Err(ErrorKind::Stopped));
}

/// The inspection is in flight when its caller's runtime stops being driven.
#[test]
fn l1_an_inspection_that_is_left_alone_holds_nobody_up() {
    let home = other();
    let cluster = MemoryDeployment::new(3);
    let redlock = home.block_on(async { with_defaults(&cluster).await });

    lengthen(&cluster, Duration::from_millis(10));
    let left = small();
    let asked = left.block_on(async {
        timeout(Duration::from_millis(1), redlock.admin().inspect("r"))
            .await
            .is_err()
    });
    assert!(asked, "it has no answer yet");

    let held = home.block_on(async { redlock.lock("r", TTL).await });
    assert!(held.is_ok(), "{held:?}");
    drop(left);
}

#[test]
fn an_inspection_ends_beside_a_blocked_runtime() {
    let home = small();
    let cluster = MemoryDeployment::new(3);
    let redlock = home.block_on(async { with_defaults(&cluster).await });
    lengthen(&cluster, Duration::from_millis(10));
    let asked = small().block_on(async { timeout(TTL, redlock.admin().inspect("r")).await });
    assert!(matches!(
        asked.unwrap().kind(),
        Err(ErrorKind::NoQuorum { .. })
    ));
    drop(home);
}

#[test]
fn a_ticket_fails_at_once_when_the_runtime_of_its_client_has_ended() {
    let home = other();
    let (mut ticket, _held) = home.block_on(async {
        let redlock = client().await;
        let held = redlock.lock("r", TTL).await.unwrap();
        (redlock.lock("r", TTL).enqueue().await.unwrap(), held)
    });
    drop(home);
    let outcome = small().block_on(async { ticket.acquire().now_or_never() });
    assert_eq!(outcome.unwrap().kind(), Err(ErrorKind::Stopped));
}

#[test]
fn a_lock_gives_up_while_its_clients_runtime_is_blocked() {
    let rt1 = small();
    let redlock = rt1.block_on(async {
        let redlock = FifoRedlock::builder()
            .memory(&MemoryDeployment::new(3))
            .fifo_retry_count(2)
            .connect()
            .await
            .unwrap();
        drop(redlock.lock("r", TTL).await.unwrap());
        redlock
    });
    let rt2 = small();

    let outcome =
        rt2.block_on(async { timeout(Duration::from_secs(10), redlock.lock("r", TTL)).await });
    assert!(outcome.is_ok(), "two polls are over, and it waits on");
    drop(rt1);
}

#[test]
fn extend_says_that_the_client_has_stopped() {
    let runtime = other();
    let redlock = runtime.block_on(client());
    let guard = runtime
        .block_on(redlock.lock("r", TTL).auto_extend(false))
        .unwrap();
    drop(runtime);
    assert_eq!(
        small().block_on(guard.extend(TTL)).kind(),
        Err(ErrorKind::Stopped)
    );
}

#[tokio::test(start_paused = true)]
async fn positions_end_when_the_ticket_is_used() {
    for auto in [false, true] {
        let redlock = client().await;
        let mut ticket = redlock
            .lock("r", 10 * TTL)
            .auto_extend(auto)
            .enqueue()
            .await
            .unwrap();
        let mut positions = ticket.positions();
        assert_eq!(positions.next().await, Some(0));

        let ends = tokio::spawn(async move { positions.next().await });
        tokio::task::yield_now().await;
        let guard = ticket.acquire().await.unwrap();
        let ended = timeout(Duration::from_secs(5), ends).await;
        assert!(
            ended.is_ok(),
            "auto_extend {auto}: the ticket is used, and the stream goes on"
        );
        drop(guard);
    }
}

/// The client's runtime stops being driven after its calls have received one reply and need
/// another.
#[test]
fn calls_beside_a_blocked_runtime_end_at_their_timeout() {
    for call in ["enqueue", "try_lock"] {
        let cluster = MemoryDeployment::new(3);
        let home = small();
        let builder = FifoRedlock::builder().memory(&cluster).fifo_retry_count(2);
        let redlock = home.block_on(builder.connect()).unwrap();
        let ahead = home.block_on(with_defaults(&cluster));

        // The counters differ, so a request must write the highest one to a quorum.
        cluster.server(0).pause();
        cluster.server(2).pause();
        for _ in 0..3 {
            assert!(
                home.block_on(ahead.lock("r", TTL).wait_timeout(Duration::ZERO).enqueue())
                    .is_err()
            );
        }

        cluster.server(0).resume();
        cluster.server(2).resume();
        home.block_on(ahead.shutdown(TIMEOUT)).unwrap();
        lengthen(&cluster, Duration::from_millis(100));
        let (tell, told) = mpsc::channel();
        std::thread::spawn(move || {
            let outcome = small().block_on(async {
                match call {
                    "enqueue" => redlock.lock("r", TTL).enqueue().await.map(drop),
                    _ => redlock.try_lock("r", TTL).await.map(drop),
                }
            });
            tell.send(outcome)
        });
        std::thread::sleep(Duration::from_millis(5));
        home.block_on(async { sleep(Duration::from_millis(145)).await });
        let outcome = told.recv_timeout(Duration::from_secs(10));
        assert!(outcome.is_ok(), "{call} waits for ever");
    }
}

#[test]
fn c3_shutdown_beside_a_blocked_runtime_ends_when_all_has_expired() {
    let home = small();
    let (redlock, guard) = home.block_on(async {
        let redlock = client().await;
        let guard = redlock.lock("r", Duration::from_secs(1)).await.unwrap();
        (redlock, guard)
    });
    drop(guard);
    let shut = small().block_on(async { timeout(3 * TTL, redlock.shutdown(TIMEOUT)).await });
    assert_eq!(shut, Ok(Ok(())));
}

#[test]
fn a_client_whose_runtime_ended_in_a_panic_says_that_it_has_stopped() {
    let mut kept = None;
    let panics = AssertUnwindSafe(|| {
        let home = small();
        kept = Some(home.block_on(client()));
        resume_unwind(Box::new("the user's own"));
    });
    assert!(catch_unwind(panics).is_err());
    assert_eq!(
        small().block_on(kept.unwrap().lock("r", TTL)).kind(),
        Err(ErrorKind::Stopped)
    );
}

/// A waker that panics, and so ends the task that wakes it.
struct PanicsWhenWoken;

impl Wake for PanicsWhenWoken {
    fn wake(self: Arc<Self>) {
        resume_unwind(Box::new("the user's own"));
    }
}

#[tokio::test(start_paused = true)]
async fn s3_a_client_whose_task_has_panicked_says_so_and_its_lease_ends_on_time() {
    let cluster = MemoryDeployment::new(3);
    let (listener, _listening) = Listener::listen();
    let redlock = with_defaults(&cluster).await;
    let guard = redlock.lock("r", TTL).await.unwrap();

    // The client's background task wakes this request when the nodes have replied.
    let waker = Waker::from(Arc::new(PanicsWhenWoken));
    let mut request = pin!(redlock.lock("doomed", TTL).into_future());
    let polled = request.poll_unpin(&mut Context::from_waker(&waker));
    assert!(polled.is_pending());

    sleep(TTL / 2).await;
    assert_eq!(
        redlock.lock("other", TTL).await.kind(),
        Err(ErrorKind::Stopped)
    );
    assert_eq!(
        listener.only("client stopped").get("cause"),
        "its background task has panicked"
    );
    assert!(guard.is_held());
    assert_eq!(guard.lost().await, LeaseLost::Expired);
    assert!(!guard.is_held());
    let kept = cluster.servers().filter_map(|node| node.get("r")).count();
    assert!(kept >= 2, "S3: before a quorum is free");
}

/// The client sends commands in the order in which it decided on them, however busy the runtime is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c3_shutdown_leaves_nothing_behind_a_crowd_that_comes_and_goes() {
    let cluster = MemoryDeployment::new(3);
    let redlock = crate::rig::client(&cluster).await;
    let tasks: Vec<_> = (0..24)
        .map(|_| {
            let redlock = redlock.clone();
            tokio::spawn(async move {
                let end = Instant::now() + Duration::from_secs(1);
                while Instant::now() < end {
                    drop(redlock.lock("r", 3 * TTL).into_future().now_or_never());
                    let guard = redlock.lock("r", 3 * TTL).await.unwrap();
                    guard.release().await.unwrap();
                }
            })
        })
        .collect();

    for task in tasks {
        task.await.unwrap();
    }
    redlock.shutdown(TIMEOUT).await.unwrap();
    let left: Vec<_> = cluster.servers().map(|node| node.keys_in_use()).collect();
    assert!(left.iter().all(Vec::is_empty), "{left:?}");
}

/// A thread without a runtime does not see the paused clock.
#[tokio::test(start_paused = true)]
async fn c3_a_guard_that_is_dropped_on_a_plain_thread_is_released() {
    let cluster = MemoryDeployment::new(3);
    let redlock = with_defaults(&cluster).await;
    sleep(10 * TTL).await;
    let guard = redlock.lock("r", TTL).await.unwrap();
    std::thread::spawn(move || drop(guard)).join().unwrap();
    redlock.shutdown(TIMEOUT).await.unwrap();
    assert!(cluster.servers().all(|node| node.get("r").is_none()));
}

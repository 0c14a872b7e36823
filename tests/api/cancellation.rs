//! Drops futures at their first, second, … poll, under each node fault. Nothing may be left behind,
//! and the next caller must get the lock.

use std::{task::Poll, time::Duration};

use futures::{TryFutureExt, future::try_join};
use redlock_fifo::{
    ErrorKind, FifoRedlock, LeaseLost, LockGuard, Ticket, testing::MemoryDeployment,
};
use test_support::Attempt;
use tokio::time::sleep;

use crate::rig::{EPHEMERAL, Outcome, TIMEOUT, TTL, settle};

/// The default of `node_timeout`.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// More polls than any of these futures takes.
const MOST_POLLS: usize = 12;

/// What the nodes do while a future is polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFault {
    None,
    OneRefuses,
    OneIsSlow,
    OneHangs,
    AllAreSlow,
    AllHang,
}

impl NodeFault {
    const ALL: [Self; 6] = [
        Self::None,
        Self::OneRefuses,
        Self::OneIsSlow,
        Self::OneHangs,
        Self::AllAreSlow,
        Self::AllHang,
    ];

    fn befall(self, cluster: &MemoryDeployment) {
        let slow = Duration::from_millis(60);
        match self {
            Self::None => {}
            Self::OneRefuses => cluster.server(1).stop(),
            Self::OneIsSlow => cluster.server(1).set_latency(slow),
            Self::OneHangs => cluster.server(1).pause(),
            Self::AllAreSlow => {
                for node in cluster.servers() {
                    node.set_latency(slow);
                }
            }
            Self::AllHang => {
                for node in cluster.servers() {
                    node.pause();
                }
            }
        }
    }

    fn heal(self, cluster: &MemoryDeployment) {
        for node in cluster.servers() {
            node.set_latency(Duration::ZERO);
            node.resume();
        }
        if self == Self::OneRefuses {
            cluster.server(1).restart();
        }
    }

    /// Whether a quorum stays reachable during this fault.
    fn spares_a_quorum(self) -> bool {
        self != Self::AllHang
    }

    /// How long the next caller may have to wait for the cleanup after a drop.
    fn delay(self) -> Duration {
        match self {
            Self::None => Duration::ZERO,
            Self::OneRefuses | Self::OneIsSlow | Self::OneHangs => NODE_TIMEOUT,
            Self::AllAreSlow => NODE_TIMEOUT * 2,
            // After an outage, a waiter gives earlier ones a second and a timeout to return (F2).
            Self::AllHang => NODE_TIMEOUT * 3 + Duration::from_secs(1),
        }
    }
}

/// Three nodes, a client whose futures are dropped, and another that comes next.
struct Scene {
    cluster: MemoryDeployment,
    client: FifoRedlock,
    next: FifoRedlock,
}

impl Scene {
    async fn new() -> Self {
        let cluster = MemoryDeployment::new(3);
        let connect = async || FifoRedlock::builder().memory(&cluster).connect().await;
        let client = connect().await;
        let next = connect().await;
        Self {
            client: client.expect("memory nodes"),
            next: next.expect("memory nodes"),
            cluster,
        }
    }

    /// Asserts that the next caller gets the lock, and that nothing is left afterwards.
    async fn finish(self, fault: NodeFault, case: &str) {
        if !fault.spares_a_quorum() {
            fault.heal(&self.cluster);
        }
        settle().await;
        let start = tokio::time::Instant::now();
        let lock = self.next.lock("r", TTL).wait_timeout(TTL * 2);
        let guard = lock.await.unwrap_or_else(|error| panic!("{case}: {error}"));
        assert!(
            start.elapsed() <= fault.delay(),
            "{case}: {:?}",
            start.elapsed()
        );

        drop(guard);
        fault.heal(&self.cluster);
        self.client.shutdown(TIMEOUT).await.unwrap();
        self.next.shutdown(TIMEOUT).await.unwrap();

        for node in self.cluster.servers() {
            assert!(
                node.keys_in_use().is_empty(),
                "{case}: {node:?} still has {:?}",
                node.keys_in_use()
            );
        }
    }
}

/// Polls a future up to `polls` times, once per wake-up, and then drops it. Returns its output if
/// it completed.
async fn poll_and_drop<F: Future>(polls: usize, future: F) -> Option<F::Output> {
    let mut task = tokio_test::task::spawn(future);
    for poll in 1..=polls {
        if let Poll::Ready(output) = task.poll() {
            return Some(output);
        }
        for _ in 0..2000 {
            if task.is_woken() || poll == polls {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    None
}

/// Drops the future of `act` at each of its polls, under each fault. `prepare` runs first, and
/// `after` receives the results of both.
async fn sweep<P, T>(
    prepare: impl AsyncFn(&Scene) -> P,
    act: impl AsyncFn(&Scene, &mut P) -> T,
    after: impl AsyncFn(&Scene, P, Option<T>, &str),
) {
    for fault in NodeFault::ALL {
        let mut finished = false;
        for polls in 1..=MOST_POLLS {
            let case = format!("{fault:?}, dropped after {polls} polls");
            let scene = Scene::new().await;
            let mut prepared = prepare(&scene).await;

            // Let the votes beyond the quorum arrive as well.
            settle().await;
            fault.befall(&scene.cluster);
            let outcome = poll_and_drop(polls, act(&scene, &mut prepared)).await;
            finished = outcome.is_some();
            after(&scene, prepared, outcome, &case).await;
            scene.finish(fault, &case).await;
            if finished {
                break;
            }
        }

        assert!(
            finished || !fault.spares_a_quorum(),
            "{fault:?}: it never came to an end"
        );
    }
}

async fn hold(scene: &Scene) -> LockGuard {
    scene.client.lock("r", TTL).await.expect("it is free")
}

async fn queue(scene: &Scene) -> (LockGuard, Ticket) {
    let held = scene.next.lock("r", TTL).await.expect("it is free");
    let ticket = scene.client.lock("r", TTL).enqueue().await;
    (held, ticket.expect("there is room"))
}

async fn dropped<P, T>(_: &Scene, prepared: P, outcome: Option<T>, _: &str) {
    drop((prepared, outcome));
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_free_resource() {
    let act = async |scene: &Scene, (): &mut ()| scene.client.lock("r", TTL).await;
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_held_resource() {
    let held = async |scene: &Scene| scene.next.lock("r", TTL).await.expect("it is free");
    let act = async |scene: &Scene, _: &mut LockGuard| {
        let lock = scene.client.lock("r", TTL);
        lock.wait_timeout(Duration::from_secs(1)).await
    };
    sweep(held, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn lock_whose_turn_comes_meanwhile() {
    let held = async |scene: &Scene| Some(scene.next.lock("r", TTL).await.expect("it is free"));
    let act = async |scene: &Scene, held: &mut Option<LockGuard>| {
        let mut lock = scene.client.lock("r", TTL);
        tokio::select! {
            biased;
            guard = &mut lock => return guard,
            () = sleep(Duration::from_millis(200)) => drop(held.take()),
        }
        lock.await
    };
    sweep(held, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn shared_lock_beside_a_reader() {
    let held = async |scene: &Scene| {
        scene
            .next
            .lock("r", TTL)
            .shared()
            .await
            .expect("it is free")
    };
    let act = async |scene: &Scene, _: &mut LockGuard| scene.client.lock("r", TTL).shared().await;
    sweep(held, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn shared_lock_behind_a_writer() {
    let held = async |scene: &Scene| Some(scene.next.lock("r", TTL).await.expect("it is free"));
    let act = async |scene: &Scene, held: &mut Option<LockGuard>| {
        let mut ticket = scene.client.lock("r", TTL).shared().enqueue().await?;
        drop(held.take());
        ticket.acquire().await
    };
    sweep(held, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn ticket_for_a_permit() {
    let act = async |scene: &Scene, (): &mut ()| {
        scene
            .client
            .semaphore("s", 2)
            .acquire(TTL)
            .enqueue()
            .await?
            .acquire()
            .await
    };
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn lead() {
    let work = async |_| sleep(Duration::from_millis(10)).await;
    let act = async |scene: &Scene, (): &mut ()| scene.client.lock("r", TTL).lead(work).await;
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn try_lock() {
    let act = async |scene: &Scene, (): &mut ()| scene.client.try_lock("r", TTL).await.decided();
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn try_lock_of_a_held_resource() {
    let held = async |scene: &Scene| scene.next.lock("r", TTL).await.expect("it is free");
    let act =
        async |scene: &Scene, _: &mut LockGuard| scene.client.try_lock("r", TTL).await.decided();
    sweep(held, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn enqueue_on_a_free_resource() {
    let act = async |scene: &Scene, (): &mut ()| scene.client.lock("r", TTL).enqueue().await;
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn enqueue_on_a_held_resource() {
    let held = async |scene: &Scene| scene.next.lock("r", TTL).await.expect("it is free");
    let act = async |scene: &Scene, _: &mut LockGuard| scene.client.lock("r", TTL).enqueue().await;
    sweep(held, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_then_the_ticket() {
    let free = async |scene: &Scene| scene.client.lock("r", TTL).enqueue().await.expect("room");
    let act = async |_: &Scene, ticket: &mut Ticket| ticket.acquire().await;
    sweep(free, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_called_again_keeps_the_place() {
    for fault in [NodeFault::None, NodeFault::OneIsSlow, NodeFault::OneHangs] {
        for polls in 1..=MOST_POLLS {
            let scene = Scene::new().await;
            let (held, mut first) = queue(&scene).await;
            let mut second = scene.next.lock("r", TTL).enqueue().await.unwrap();
            settle().await;

            fault.befall(&scene.cluster);
            let release = tokio::spawn(async move {
                sleep(Duration::from_millis(5)).await;
                held.release().await
            });
            let early = poll_and_drop(polls, first.acquire()).await;
            let guard = match early {
                Some(guard) => guard.unwrap(),
                None => tokio::select! {
                    biased;
                    _ = second.acquire() => panic!("{fault:?}, {polls}: passed over"),
                    guard = first.acquire() => guard.unwrap(),
                },
            };
            assert!(guard.is_held());

            release.await.unwrap().unwrap();
            drop(guard);
            second.acquire().await.unwrap().release().await.unwrap();
            scene.finish(fault, "kept").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lock_all_of_free_resources() {
    let act = async |scene: &Scene, (): &mut ()| scene.client.lock_all(["q", "r", "s"], TTL).await;
    sweep(async |_| (), act, dropped).await;
    let act = async |scene: &Scene, (): &mut ()| {
        scene
            .client
            .lock_all(["q", "r", "s"], TTL)
            .try_acquire()
            .await
    };
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn lock_all_while_one_after_the_other_is_released() {
    let prepare = async |scene: &Scene| {
        let held = scene
            .next
            .lock_all(["r", "t"], TTL)
            .await
            .expect("they are free");
        Some(held)
    };

    let act = async |scene: &Scene, held: &mut Option<_>| {
        let mut all = scene.client.lock_all(["q", "r", "s", "t"], TTL);
        tokio::select! {
            biased;
            guard = &mut all => return guard,
            () = sleep(Duration::from_millis(200)) => drop(held.take()),
        }
        all.await
    };
    sweep(prepare, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_of_a_semaphore() {
    for held in [0, 2] {
        let prepare = async |scene: &Scene| {
            let vendor = scene.next.semaphore("r", 2);
            let mut permits = Vec::new();
            while permits.len() < held {
                permits.push(vendor.acquire(TTL).await.expect("it is free"));
            }
            permits
        };

        let act = async |scene: &Scene, permits: &mut Vec<_>| {
            let mut permit = scene.client.semaphore("r", 2).acquire(TTL);
            tokio::select! {
                biased;
                permit = &mut permit => return permit,
                () = sleep(Duration::from_millis(200)) => drop(permits.pop()),
            }
            permit.await
        };
        sweep(prepare, act, dropped).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c4_an_unpolled_lock_all_that_waits_for_its_last_name_blocks_nobody() {
    for polled in [0, 30] {
        let scene = Scene::new().await;
        let held = scene.next.lock("r", TTL).await.unwrap();
        let mut all = Box::pin(scene.client.lock_all(["q", "r", "s"], TTL).wait_forever());
        let wait = tokio::time::timeout(Duration::from_secs(polled), &mut all);
        assert!(wait.await.is_err(), "one of them is held");

        let start = tokio::time::Instant::now();
        let guard = scene.next.lock_all(["q", "s"], TTL).await.unwrap();
        assert!(start.elapsed() <= EPHEMERAL, "{:?}", start.elapsed());

        let mut rival = scene.next.lock("q", TTL).enqueue().await.unwrap();

        // Let the call return to the queue before "q" is free, or it would race the handoff.
        let wait = tokio::time::timeout(Duration::from_secs(1), &mut all);
        assert!(wait.await.is_err());
        drop((guard, held));

        // The call had got "q" and lost it, so it has started again at the back (F6).
        let token_of = |guard: LockGuard| guard.fencing_token();
        let tokens = try_join(all.map_ok(token_of), rival.acquire().map_ok(token_of));
        let (own_token, rival_token) = tokens.await.unwrap();
        assert!(rival_token < own_token, "polled for {polled} s");

        scene.finish(NodeFault::None, "polled again").await;
    }
}

#[tokio::test(start_paused = true)]
async fn leave() {
    let act = async |_: &Scene, prepared: &mut (LockGuard, Option<Ticket>)| {
        prepared.1.take().expect("once").leave().await
    };
    let prepare = async |scene: &Scene| {
        let (held, ticket) = queue(scene).await;
        (held, Some(ticket))
    };
    sweep(prepare, act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn release() {
    let act = async |_: &Scene, guard: &mut Option<LockGuard>| {
        guard.take().expect("once").release().await
    };
    sweep(async |scene| Some(hold(scene).await), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn extend() {
    let act = async |_: &Scene, guard: &mut LockGuard| guard.extend(TTL * 2).await;
    let after = async |_: &Scene, guard: LockGuard, _, case: &str| {
        assert!(guard.is_held(), "{case}");
        assert!(guard.remaining() > TTL / 2, "{case}");
    };
    sweep(hold, act, after).await;
}

#[tokio::test(start_paused = true)]
async fn verify() {
    let act = async |_: &Scene, guard: &mut LockGuard| guard.verify().await.kind();
    let after = async |_: &Scene, guard: LockGuard, outcome: Option<_>, case: &str| {
        assert!(guard.is_held(), "{case}");
        assert!(!matches!(outcome, Some(Err(ErrorKind::Lost(_)))), "{case}");
    };
    sweep(hold, act, after).await;
}

#[tokio::test(start_paused = true)]
async fn run() {
    let act = async |scene: &Scene, (): &mut ()| {
        let work = async |_| sleep(Duration::from_millis(5)).await;
        scene.client.lock("r", TTL).run(work).await
    };
    sweep(async |_| (), act, dropped).await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_called_again_waits_for_the_same_work() {
    for polls in 1..=3 {
        let scene = Scene::new().await;
        drop(hold(&scene).await);
        for node in scene.cluster.servers() {
            node.pause();
        }
        assert!(
            poll_and_drop(polls, scene.client.shutdown(TIMEOUT))
                .await
                .is_none()
        );

        let refused = scene.client.lock("r", TTL).await;
        assert!(matches!(refused.kind(), Err(ErrorKind::ShutDown)));
        scene.finish(NodeFault::AllHang, "shut down").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_future_that_is_never_polled_sends_nothing() {
    let scene = Scene::new().await;
    let calls =
        |scene: &Scene| -> u64 { scene.cluster.servers().map(|node| node.call_count()).sum() };
    let lock = scene.client.lock("r", TTL).wait_forever();
    let enqueue = scene.client.lock("r", TTL).enqueue();
    sleep(TTL).await;
    drop((lock, enqueue));
    assert_eq!(calls(&scene), 0);
    scene.finish(NodeFault::None, "never polled").await;
}

#[tokio::test(start_paused = true)]
async fn aborted_tasks_leave_the_queue_and_release() {
    let scene = Scene::new().await;
    let guard = hold(&scene).await;
    let holder = tokio::spawn(async move {
        let lost = guard.lost();
        std::future::pending::<()>().await;
        drop((guard, lost));
    });
    let waiter = tokio::spawn(scene.client.lock("r", TTL));
    let mut next = scene.next.lock("r", TTL).enqueue().await.unwrap();

    sleep(Duration::from_secs(1)).await;
    waiter.abort();
    holder.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
    assert!(holder.await.unwrap_err().is_cancelled());

    let start = tokio::time::Instant::now();
    let guard = next.acquire().await.unwrap();
    assert_eq!(start.elapsed(), Duration::ZERO);

    drop(guard);
    scene.finish(NodeFault::None, "aborted").await;
}

#[tokio::test(start_paused = true)]
async fn children_learn_that_the_guard_is_gone() {
    let scene = Scene::new().await;
    let dropped = hold(&scene).await;
    let released = scene.client.lock("s", TTL).await.unwrap();
    let watchers = [tokio::spawn(dropped.lost()), tokio::spawn(released.lost())];
    let before = dropped.lost();
    settle().await;
    assert!(watchers.iter().all(|watcher| !watcher.is_finished()));

    drop(dropped);
    released.release().await.unwrap();
    for watcher in watchers {
        assert_eq!(watcher.await.unwrap(), LeaseLost::Released);
    }
    assert_eq!(before.await, LeaseLost::Released);
    scene.finish(NodeFault::None, "watched").await;
}

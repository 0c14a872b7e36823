//! Semaphores: weights, limits, utilisation and inspection.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use redlock_fifo::{
    ErrorKind, LockGuard, Semaphore, Ticket,
    admin::{Mode, RequestInfo},
    testing::MemoryDeployment,
};
use test_support::Attempt;
use tokio::{
    task::JoinSet,
    time::{Instant, advance, sleep, timeout, timeout_at},
};

use crate::rig::{
    Outcome, TTL, assert_invalid, client, millis, nodes, secs, settle, with_defaults,
};

#[tokio::test(start_paused = true)]
async fn a_hundred_permits_are_mostly_in_use() {
    let hold = millis(30);
    let duration = millis(700);

    let mut figures = Vec::new();
    for count in [1, 3] {
        let vendor = client(&nodes(&vec![4; count]))
            .await
            .semaphore("vendor", 100);
        let end = Instant::now() + duration;
        let worker = |vendor: Semaphore| async move {
            let mut inside = Duration::ZERO;
            while let Ok(permit) = timeout_at(end, vendor.acquire(TTL)).await {
                let _permit = permit.unwrap();
                inside += hold.min(end - Instant::now());
                sleep(hold).await;
            }
            inside
        };

        let workers: JoinSet<_> = (0..100).map(|_| worker(vendor.clone())).collect();
        let inside: Duration = workers.join_all().await.into_iter().sum();
        figures.push(inside.div_duration_f64(duration));
    }

    println!("permits in use on one node and on three: {figures:.1?} of 100");
    assert!(figures[0] >= 80.0 && figures[1] >= 65.0, "{figures:.1?}");
}

#[tokio::test(start_paused = true)]
async fn l1_a_thousand_callers_get_a_thousand_permits_within_a_second() {
    let vendor = with_defaults(&nodes(&[10; 3]))
        .await
        .semaphore("vendor", 1000);
    let start = Instant::now();
    let permits = join_all((0..1000).map(|_| vendor.acquire(TTL))).await;
    let refused: Vec<_> = permits
        .iter()
        .filter_map(|permit| permit.as_ref().err())
        .collect();
    let took = start.elapsed();

    println!("1,000 permits took {took:?}");
    assert!(
        refused.is_empty(),
        "{} refused in {took:?}: {}",
        refused.len(),
        refused[0]
    );
    assert!(took <= secs(1), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn simultaneous_tries_all_get_a_free_permit() {
    let cluster = MemoryDeployment::new(3);
    let clients = join_all((0..5).map(|_| with_defaults(&cluster))).await;
    let mut rng = fastrand::Rng::with_seed(1);

    let mut tries = JoinSet::new();
    for client in clients.iter().cycle().take(50) {
        for node in cluster.servers() {
            node.set_latency(2 * millis(rng.u64(1..4)));
        }
        tries.spawn(client.semaphore("vendor", 100).acquire(TTL).try_acquire());
        settle().await;
    }

    let outcomes = tries.join_all().await;
    let permits = outcomes
        .into_iter()
        .filter_map(|outcome| outcome.decided().unwrap());
    assert_eq!(permits.count(), 50);
}

#[tokio::test(start_paused = true)]
async fn available_is_exact_right_after_an_acquisition_and_a_release() {
    let cluster = MemoryDeployment::new(3);
    let vendor = with_defaults(&cluster).await.semaphore("vendor", 5);
    let mut rng = fastrand::Rng::with_seed(1);
    let mut vary = || {
        for node in cluster.servers() {
            node.set_latency(2 * millis(rng.u64(0..10)));
        }
    };

    for round in 0..150 {
        vary();
        let permit = vendor.acquire(TTL).await.unwrap();
        // The query could overtake the client's background requests.
        settle().await;
        vary();
        assert_eq!(vendor.available().await, Ok(4), "round {round}");
        permit.release().await.unwrap();
        assert_eq!(vendor.available().await, Ok(5), "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn inspect_lists_the_holders_and_waiters_of_a_semaphore() {
    let redlock = client(&nodes(&[1; 3])).await;
    let vendor = redlock.semaphore("vendor", 4);
    let _held = [
        vendor.acquire(TTL).await.unwrap(),
        vendor.acquire_many(3, TTL).await.unwrap(),
    ];

    let mut tickets = Vec::new();
    for permits in [2, 1, 4] {
        tickets.push(vendor.acquire_many(permits, TTL).enqueue().await.unwrap());
    }
    assert!(tickets.iter().map(Ticket::position).eq(0..3));
    assert!(
        tickets
            .iter_mut()
            .all(|ticket| ticket.acquire().now_or_never().is_none())
    );

    let seen = redlock.admin().inspect("vendor").await.unwrap();
    let modes: Vec<_> = seen.holders().iter().map(RequestInfo::mode).collect();
    let is_listed = |wanted| {
        modes
            .iter()
            .any(|mode| matches!(*mode, Mode::Permits { count, total: 4, .. } if count == wanted))
    };
    assert!(is_listed(1) && is_listed(3), "{modes:?}");
    assert_eq!((seen.holders().len(), seen.waiters().len()), (2, 3));
    assert_eq!(vendor.available().await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn l7_two_jobs_that_each_need_three_of_four_permits_both_run() {
    let cluster = nodes(&[2, 4, 6]);
    let job = async || {
        let vendor = with_defaults(&cluster).await.semaphore("vendor", 4);
        let _permit = vendor.acquire_many(3, TTL).await.unwrap();
        assert_eq!(vendor.available().await, Ok(1));
        sleep(millis(100)).await;
    };

    let start = Instant::now();
    tokio::join!(job(), job());
    assert!(
        (millis(200)..millis(400)).contains(&start.elapsed()),
        "{:?}",
        start.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn f7_a_large_request_is_not_starved_by_small_ones() {
    let cluster = nodes(&[2, 4, 6]);
    let small = client(&cluster).await.semaphore("vendor", 4);

    let mut workers = JoinSet::new();
    for worker in 0..6 {
        let small = small.clone();
        workers.spawn(async move {
            loop {
                let _permit = small.acquire(TTL).await.unwrap();
                sleep(millis(30 + 7 * worker)).await;
            }
        });
    }

    sleep(millis(500)).await;
    let large = client(&cluster).await.semaphore("vendor", 4);
    let _all = large
        .acquire_many(4, TTL)
        .wait_timeout(millis(300))
        .await
        .unwrap();
    assert_eq!(large.available().await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn s8_each_client_is_served_by_its_own_limit() {
    for count in [1, 3] {
        let redlock = client(&nodes(&vec![2; count])).await;
        let two = redlock.semaphore("vendor", 2);
        let four = redlock.semaphore("vendor", 4);
        let attempt =
            async |vendor: &Semaphore| vendor.acquire(TTL).try_acquire().await.decided().unwrap();
        let mut held = vec![attempt(&two).await.unwrap(), attempt(&four).await.unwrap()];
        assert!(attempt(&two).await.is_none());

        held.extend([attempt(&four).await.unwrap(), attempt(&four).await.unwrap()]);
        assert!(attempt(&four).await.is_none());
        assert_eq!(
            (two.available().await, four.available().await),
            (Ok(0), Ok(0))
        );

        let next = tokio::spawn(two.acquire(TTL));
        held.truncate(2);
        sleep(TTL).await;
        assert!(!next.is_finished() && held.iter().all(LockGuard::is_held));

        held.pop();
        drop(next.await.unwrap().unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn more_permits_than_the_semaphore_has_are_refused() {
    let vendor = client(&nodes(&[0])).await.semaphore("vendor", 4);
    for permits in [5, 0] {
        assert_invalid(vendor.acquire_many(permits, TTL).await, "1 to 4 permits");
    }
}

#[tokio::test(start_paused = true)]
async fn s3_a_permit_starts_with_most_of_its_ttl() {
    let ttl = secs(30);
    let vendor = client(&nodes(&[2; 3])).await.semaphore("vendor", 1);
    let free = vendor.acquire(ttl).await.unwrap();
    assert!(free.remaining() > ttl * 13 / 20, "{:?}", free.remaining());

    tokio::spawn(async move {
        sleep(millis(4900)).await;
        drop(free);
    });
    let waited_for = vendor.acquire(ttl).await.unwrap();
    assert!(
        waited_for.remaining() > ttl * 13 / 20,
        "{:?}",
        waited_for.remaining()
    );

    advance(secs(7)).await;
    assert!(waited_for.is_held());
}

#[tokio::test(start_paused = true)]
async fn no_lock_enters_the_queues_of_a_semaphore() {
    let redlock = client(&nodes(&[1])).await;
    for name in [
        "s:redlock-fifo:permits",
        "{s:redlock-fifo:permits}:redlock-fifo:queue",
    ] {
        assert_invalid(redlock.lock(name, TTL).await, "redlock-fifo");
    }
}

#[tokio::test(start_paused = true)]
async fn c2_a_wait_for_a_permit_completes_despite_repeated_cancellation() {
    let cluster = nodes(&[20, 20, 20]);
    let semaphore = with_defaults(&cluster).await.semaphore("s", 1);
    let acquire = async || {
        let mut ticket = semaphore.acquire(secs(10)).enqueue().await.unwrap();
        for _ in 0..3000 {
            if let Ok(outcome) = timeout(millis(5), ticket.acquire()).await {
                return outcome;
            }
        }
        panic!("neither a permit nor a timeout in 15 s");
    };

    let _held = acquire().await.unwrap();
    assert!(matches!(
        acquire().await.kind(),
        Err(ErrorKind::TimedOut { position: 0, .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn a_try_gets_a_permit_at_once_or_not_at_all() {
    let cluster = MemoryDeployment::new(3);
    let client = with_defaults(&cluster).await;
    let vendor = client.semaphore("vendor", 20);

    let mut permits = Vec::new();
    while permits.len() < 20 {
        permits.extend(vendor.acquire(TTL).try_acquire().await.decided().unwrap());
    }
    assert!(vendor.acquire(TTL).try_acquire().await.is_taken());

    // A lock with the same name is unrelated to the semaphore.
    drop(client.try_lock("vendor", TTL).await.expect("unrelated"));

    let outcomes = [
        vendor.acquire(TTL).max_hold(Duration::ZERO).await.kind(),
        client.semaphore("vendor", 0).acquire(TTL).await.kind(),
        client
            .semaphore("vendor", u32::MAX)
            .acquire(TTL)
            .await
            .kind(),
        client
            .semaphore("vendor", u32::MAX)
            .available()
            .await
            .kind(),
    ];

    for (outcome, reason) in
        outcomes
            .into_iter()
            .zip(["max_hold", "1 to 1000", "1 to 1000", "1 to 1000"])
    {
        assert!(
            matches!(&outcome, Err(ErrorKind::InvalidArgument(message)) if message.contains(reason)),
            "{outcome:?}"
        );
    }
}

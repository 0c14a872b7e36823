//! Several locks at once, semaphores, and leading.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::join_all};
use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost};
use tokio::time::sleep;

use crate::cluster::{Cluster, Outcome, now, run};

const TTL: Duration = Duration::from_secs(10);
const SOON: Duration = Duration::from_millis(300);

/// A client that waits for as long as it takes.
async fn patient(cluster: &Cluster) -> FifoRedlock {
    cluster.client_with(|builder| builder.fifo_retry_count(None)).await
}

#[test]
fn several_locks_are_had_and_released_together() {
    run(3, async |cluster| {
        let (client, other) = (cluster.client().await, cluster.client().await);
        let guard = client.lock_all(["b", "a", "b"], TTL).await.unwrap();
        assert_eq!(guard.name(), "a");
        let before = guard.fencing_token();
        for name in ["a", "b"] {
            assert!(other.try_lock(name, TTL).await.unwrap().is_none());
        }
        assert!(other.lock_all(["b", "c"], TTL).try_acquire().await.unwrap().is_none());
        drop(other.lock("c", TTL).wait_timeout(TTL / 2).await.expect("c5: it keeps nothing"));
        guard.release().await.unwrap();
        let guard = other.lock_all(["a", "b"], TTL).try_acquire().await.unwrap().expect("all free");
        assert!(guard.fencing_token() > before, "s2");
        guard.extend(TTL).await.unwrap();
        assert!(guard.is_held() && guard.remaining() > TTL / 2);
    });
}

#[test]
fn f6_a_caller_that_waits_for_one_name_keeps_the_earlier_ones_and_blocks_no_later_one() {
    run(3, async |cluster| {
        let (client, other) = (patient(cluster).await, patient(cluster).await);
        let held = other.lock("b", TTL).await.unwrap();
        let all = tokio::spawn(client.lock_all(["a", "b", "c"], TTL));
        cluster.until_waiting(&other, "b", 1).await;
        let meanwhile = other.lock("c", TTL).await.unwrap();
        assert!(other.try_lock("a", TTL).await.unwrap().is_none());
        held.release().await.unwrap();
        cluster.until_waiting(&other, "c", 1).await;
        let mut later = other.lock("c", TTL).enqueue().await.unwrap();
        meanwhile.release().await.unwrap();
        let guard = all.await.unwrap().unwrap();
        assert!(later.acquire().now_or_never().is_none());
        let last = guard.fencing_token();
        guard.release().await.unwrap();
        assert!(later.acquire().await.unwrap().fencing_token() > last);
    });
}

#[test]
fn l7_callers_that_want_the_same_names_never_wait_for_each_other() {
    run(3, async |cluster| {
        let names = ["a", "b", "c", "d"];
        let held = Arc::new(Mutex::new(BTreeSet::new()));
        let clients = [patient(cluster).await, patient(cluster).await];
        let callers = (0..8).map(|caller| {
            let (client, held) = (&clients[caller % 2], held.clone());
            async move {
                for turn in 0..6 {
                    let (first, second) = (caller + turn, 3 * caller + turn / 2 + 1);
                    let wanted = [first, second, first + 2].map(|name| names[name % 4]);
                    let guard = client.lock_all(&wanted[..1 + turn % 3], TTL).await.unwrap();
                    let mine: BTreeSet<_> = wanted[..1 + turn % 3].iter().copied().collect();
                    for name in &mine {
                        assert!(held.lock().unwrap().insert(*name), "s1: {name} twice");
                    }
                    sleep(Duration::from_millis(5)).await;
                    assert!(guard.is_held());
                    held.lock().unwrap().retain(|name| !mine.contains(name));
                    if turn % 2 == 0 {
                        guard.release().await.unwrap();
                    }
                }
            }
        });
        join_all(callers).await;
    });
}

#[test]
fn several_locks_are_lost_with_the_first_of_them() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let guard = client.lock_all(["a", "b"], TTL).await.unwrap();
        (0..3).for_each(|node| cluster.delete(node, "b"));
        assert_eq!(guard.lost().await, LeaseLost::QuorumLost);
        assert!(!guard.is_held());
        assert!(guard.remaining().is_zero());
    });
}

#[test]
fn several_locks_that_are_not_renewed_begin_with_their_full_ttl() {
    run(3, async |cluster| {
        let client = patient(cluster).await;
        let (ttl, held) = (TTL / 10, client.lock("b", TTL).await.unwrap());
        let all = client.lock_all(["a", "b"], ttl).auto_extend(false);
        let release = async {
            cluster.until_waiting(&client, "b", 1).await;
            sleep(ttl / 2).await;
            held.release().await.unwrap();
        };
        let (guard, ()) = tokio::join!(all, release);
        let guard = guard.unwrap();
        assert!(guard.remaining() > ttl / 2, "{:?}", guard.remaining());
        assert_eq!(guard.lost().await, LeaseLost::Expired);
    });
}

#[test]
fn c5_whoever_gives_up_waiting_for_several_locks_leaves_none_behind() {
    run(3, async |cluster| {
        let (client, other) = (cluster.client().await, cluster.client().await);
        let held = other.lock("b", TTL).await.unwrap();
        let all = client.lock_all(["a", "b", "c"], TTL).wait_timeout(SOON).await;
        assert!(matches!(all.kind(), Err(ErrorKind::TimedOut { .. })), "{all:?}");
        let free = other.lock_all(["a", "c"], TTL).wait_timeout(TTL / 2).await.unwrap();
        drop((held, free));
    });
}

#[test]
fn s8_no_more_permits_are_out_than_there_are() {
    run(3, async |cluster| {
        let clients = [patient(cluster).await, patient(cluster).await];
        let out = Arc::new(Mutex::new((0, 0)));
        let workers = (0..12).map(|worker| {
            let (vendor, out) = (clients[worker % 2].semaphore("vendor", 3), out.clone());
            async move {
                for _ in 0..3 {
                    let permit = vendor.acquire(TTL).await.unwrap();
                    {
                        let mut out = out.lock().unwrap();
                        out.0 += 1;
                        out.1 = out.1.max(out.0);
                    }
                    sleep(Duration::from_millis(10)).await;
                    assert!(permit.is_held());
                    out.lock().unwrap().0 -= 1;
                    permit.release().await.unwrap();
                }
            }
        });
        join_all(workers).await;
        assert_eq!(out.lock().unwrap().1, 3, "the most that were out at once");
    });
}

#[test]
fn f7_permits_are_given_in_order_of_arrival() {
    run(3, async |cluster| {
        let (client, other) = (patient(cluster).await, patient(cluster).await);
        let vendor = client.semaphore("vendor", 2);
        let mut held = vec![vendor.acquire(TTL).await.unwrap(), vendor.acquire(TTL).await.unwrap()];
        assert_eq!(vendor.available().await.unwrap(), 0);
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = tokio::task::JoinSet::new();
        for name in 0..5 {
            let vendor = [&client, &other][name % 2].semaphore("vendor", 2);
            let order = order.clone();
            tasks.spawn(async move {
                let permit = vendor.acquire(TTL).await.unwrap();
                order.lock().unwrap().push(name);
                permit.release().await.unwrap();
            });
            cluster.until_waiting(&client, "vendor", name + 1).await;
        }
        held.pop().unwrap().release().await.unwrap();
        tasks.join_all().await;
        assert_eq!(*order.lock().unwrap(), [0, 1, 2, 3, 4]);
        assert_eq!(vendor.available().await.unwrap(), 1);
    });
}

#[test]
fn l8_a_process_that_dies_waiting_for_a_permit_delays_the_next_by_one_waiter_ttl() {
    run(3, async |cluster| {
        let client = patient(cluster).await;
        let vendor = client.semaphore("vendor", 1);
        let held = vendor.acquire(TTL).await.unwrap();
        let dies_waiting = async |dying: FifoRedlock| {
            let mut permit = dying.semaphore("vendor", 1).acquire(6 * TTL).wait_forever();
            assert!(tokio::time::timeout(SOON, &mut permit).await.is_err(), "there is one permit");
            // What is returned dies with the process.
            [permit]
        };
        cluster.dies(|builder| builder, dies_waiting).await;
        let start = now();
        held.release().await.unwrap();
        drop(vendor.acquire(TTL).await.unwrap());
        // The default of `fifo_ephemeral_ttl`, and a poll.
        assert!(start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
    });
}

#[test]
fn a_permit_is_had_at_once_or_not_at_all() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let vendor = client.semaphore("vendor", 20);
        let mut permits = Vec::new();
        while permits.len() < 20 {
            permits.extend(vendor.acquire(TTL).try_acquire().await.unwrap());
        }
        assert!(vendor.acquire(TTL).try_acquire().await.unwrap().is_none());
        // The name is its own.
        drop(client.try_lock("vendor", TTL).await.unwrap().expect("unrelated"));

        let outcomes = [
            vendor.acquire(TTL).max_hold(Duration::ZERO).await.kind(),
            client.semaphore("vendor", 0).acquire(TTL).await.kind(),
            client.semaphore("vendor", u32::MAX).acquire(TTL).await.kind(),
            client.semaphore("vendor", u32::MAX).available().await.kind(),
        ];
        for (outcome, reason) in
            outcomes.into_iter().zip(["max_hold", "1 to 1000", "1 to 1000", "1 to 1000"])
        {
            assert!(
                matches!(&outcome, Err(ErrorKind::InvalidArgument(it)) if it.contains(reason)),
                "{outcome:?}"
            );
        }
    });
}

#[test]
fn whoever_leads_steps_down_when_the_lease_is_lost_and_leads_again() {
    run(3, async |cluster| {
        let client = cluster.client().await;
        let terms = Mutex::new(Vec::new());
        let lead = client.lock("leader", TTL).lead(async |term| {
            terms.lock().unwrap().push(term.fencing_token());
            let count = terms.lock().unwrap().len();
            if count < 3 {
                (0..3).for_each(|node| cluster.delete(node, "leader"));
                std::future::pending::<()>().await;
            }
            count
        });
        assert_eq!(lead.await.unwrap(), 3);
        let terms = terms.into_inner().unwrap();
        assert!(terms.is_sorted_by(|one, next| one < next), "{terms:?}");
        // As beside a server.
        let other = client.clone();
        let lead =
            async move { other.lock("leader", TTL).lead(async |term| term.fencing_token()).await };
        assert!(tokio::spawn(lead).await.unwrap().unwrap() > terms[2]);
    });
}

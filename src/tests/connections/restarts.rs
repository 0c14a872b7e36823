//! Which leases survive a restart of their only server, or of a majority, and which must end (R7).

use std::time::Duration;

use futures::FutureExt;
use tokio::time::{sleep, timeout};

use super::{
    GRACE, TTL, builder, hide, is_request, millis, point, secs, send_instead, servers, tap,
};
use crate::{
    Builder, FifoRedlock, LeaseLost, LockGuard,
    admin::Handoff,
    node::failover::timing::YOUNG,
    testing::{MemoryDeployment, Topology},
};

/// The hosts of the clients.
const HOLDER: usize = 0;
const RIVAL: usize = 1;

/// The servers of a rolling update.
const OLD: usize = 0;
const NEW: usize = 1;

/// A builder on `host` for all servers. They are remote, so `wait_after_cold_start` is on.
fn remote(cluster: &MemoryDeployment, host: usize) -> Builder {
    let names = ["memory-0", "memory-1", "memory-2"];
    builder(cluster, host, &names[..cluster.servers().len()])
}

async fn client(builder: Builder) -> FifoRedlock {
    builder.connect().await.unwrap()
}

async fn hold(builder: Builder, ttl: Duration) -> LockGuard {
    client(builder).await.lock("r", ttl).await.unwrap()
}

fn restart_all(cluster: &MemoryDeployment) {
    for server in cluster.servers() {
        server.restart();
    }
}

fn disconnect_holder(cluster: &MemoryDeployment) {
    cluster.network.change(|state| {
        for connection in state.connections.values_mut() {
            if connection.host == HOLDER {
                connection.reset();
            }
        }
    });
}

/// Makes each of the holder's attempts to connect take this long.
fn delay_reconnects(cluster: &MemoryDeployment, delay: Duration) {
    cluster.network.state().hosts[HOLDER].dns_delay = delay;
}

fn lock_as_plain_client(cluster: &MemoryDeployment, server: usize) {
    let set = ["SET", "r", "theirs", "NX", "PX", "3000"];
    assert!(cluster.server(server).command(&set).unwrap().is_some());
}

async fn assert_survives(guard: &LockGuard) {
    sleep(2 * GRACE).await;
    assert_eq!(guard.verify().await, Ok(()));
}

/// Allows for one lost call, whose deadline must pass before the next is sent (R1).
async fn assert_lost_at_once(guard: &LockGuard) {
    let loss = timeout(millis(600), guard.lost()).await;
    assert_eq!(loss, Ok(LeaseLost::QuorumLost));
}

// ---- Leases that survive

#[tokio::test(start_paused = true)]
async fn l5_every_kind_of_lease_survives_a_restart_of_all_servers() {
    for count in [1, 3] {
        for (ttl, downtime) in [(TTL, 0), (TTL, 3), (GRACE, 15)] {
            let cluster = servers(count).await;
            let holder = client(remote(&cluster, HOLDER)).await;
            let guards = [
                holder.lock("writer", ttl).await.unwrap(),
                holder.lock("readers", ttl).shared().await.unwrap(),
                holder.lock("readers", ttl).shared().await.unwrap(),
                holder.semaphore("permits", 1).acquire(ttl).await.unwrap(),
                holder.lock_all(["a", "b"], ttl).await.unwrap(),
            ];

            for server in cluster.servers() {
                server.stop();
            }
            sleep(secs(downtime)).await;
            restart_all(&cluster);

            // The rival reaches the servers first, and takes the keys.
            delay_reconnects(&cluster, millis(300));
            let rival = client(remote(&cluster, RIVAL)).await;
            let requests = [
                rival.lock("writer", ttl),
                rival.lock("readers", ttl),
                rival.semaphore("permits", 1).acquire(ttl),
                rival.lock("b", ttl),
            ];
            let waiters = requests.map(tokio::spawn);
            sleep(GRACE + TTL).await;

            let case = format!("{count} servers, down for {downtime} s");
            assert!(guards.iter().all(LockGuard::is_held), "{case}: {guards:?}");
            assert!(!waiters.iter().any(|task| task.is_finished()), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn f1_s2_waiters_follow_a_restored_lease_in_order() {
    for count in [1, 3] {
        let cluster = servers(count).await;
        let guard = hold(remote(&cluster, HOLDER), TTL).await;
        let early = client(remote(&cluster, HOLDER)).await;
        let first = tokio::spawn(early.lock("r", TTL));
        sleep(secs(2)).await;

        restart_all(&cluster);
        delay_reconnects(&cluster, millis(300));
        let late = client(remote(&cluster, RIVAL)).await;
        let second = tokio::spawn(late.lock("r", TTL));
        assert_survives(&guard).await;

        let mut token = guard.fencing_token();
        drop(guard);
        for waiter in [first, second] {
            let next = timeout(secs(1), waiter).await.unwrap().unwrap().unwrap();
            assert!(next.fencing_token() > token);
            token = next.fencing_token();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_two_restarts_in_a_row() {
    for gap in [millis(1), secs(5), GRACE - secs(1), GRACE + secs(5)] {
        let cluster = servers(1).await;
        let guard = hold(remote(&cluster, HOLDER), TTL).await;

        restart_all(&cluster);
        sleep(gap).await;
        restart_all(&cluster);

        assert_survives(&guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_survives_a_restart_that_follows_a_reconnect() {
    let cluster = servers(1).await;
    let guard = hold(remote(&cluster, HOLDER), TTL).await;
    sleep(secs(1)).await;

    disconnect_holder(&cluster);
    sleep(secs(1)).await;
    restart_all(&cluster);

    assert_survives(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn l5_leases_in_several_partitions_survive_a_restart() {
    let cluster = servers(1).await;
    let holder = client(remote(&cluster, HOLDER).partitions(3)).await;
    let request = holder.lock_all(["export", "report", "invoice"], TTL);
    let guard = request.await.unwrap();

    restart_all(&cluster);

    assert_survives(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn l5_a_leader_keeps_its_term_across_a_restart() {
    let cluster = servers(1).await;
    let holder = client(remote(&cluster, HOLDER)).await;

    let leader = holder.lock("r", TTL).lead(|_lease| {
        restart_all(&cluster);
        sleep(2 * GRACE)
    });

    assert_eq!(timeout(3 * GRACE, leader).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn l5_a_lease_can_be_extended_by_hand_across_a_restart() {
    let cluster = servers(1).await;
    let holder = client(remote(&cluster, HOLDER)).await;
    let guard = holder.lock("r", TTL).auto_extend(false).await.unwrap();

    restart_all(&cluster);
    delay_reconnects(&cluster, millis(100));
    let rival = client(remote(&cluster, RIVAL)).await;
    let waiter = tokio::spawn(rival.lock("r", TTL));
    for _ in 0..8 {
        sleep(TTL / 2).await;
        guard.extend(TTL).await.unwrap();
    }

    assert!(!waiter.is_finished());
    assert_eq!(guard.lost().await, LeaseLost::Expired);
}

#[tokio::test(start_paused = true)]
async fn s10_a_holder_restores_its_min_hold_after_a_restart() {
    let cluster = servers(1).await;
    let holder = client(remote(&cluster, HOLDER)).await;
    let guard = holder.lock("r", TTL).min_hold(3 * GRACE).await.unwrap();

    restart_all(&cluster);
    sleep(secs(1)).await;
    drop(guard);

    sleep(3 * GRACE - secs(2)).await;
    assert!(holder.try_lock("r", TTL).await.unwrap_err().is_busy());
    sleep(secs(2)).await;
    assert!(holder.try_lock("r", TTL).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_restored_lease_can_be_revoked_during_the_grace() {
    let cluster = servers(1).await;
    let holder = client(remote(&cluster, HOLDER)).await;
    let guard = holder.lock("r", TTL).await.unwrap();
    let admin = holder.admin();
    let lock = admin.inspect("r").await.unwrap();

    restart_all(&cluster);
    sleep(secs(1)).await;
    let id = lock.holders()[0].id();
    assert_eq!(admin.revoke("r", id, Handoff::Now).await, Ok(true));

    assert_eq!(timeout(TTL, guard.lost()).await, Ok(LeaseLost::Revoked));
}

// ---- Two servers behind one address

/// Two servers that have run for a long time, and a holder on the old one.
async fn holder_on_old_server(ttl: Duration) -> (MemoryDeployment, LockGuard) {
    let cluster = servers(2).await;
    sleep(YOUNG).await;
    point(&cluster, "redis", OLD);
    let guard = hold(builder(&cluster, HOLDER, &["redis"]), ttl).await;
    (cluster, guard)
}

/// Starts the new server, and gives it the address after `delay`. The old server keeps running.
async fn roll_out(cluster: &MemoryDeployment, delay: Duration) {
    cluster.server(NEW).restart();
    sleep(delay).await;
    point(cluster, "redis", NEW);
}

/// The rival stays on the old server, where the holder's key expires.
#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_the_old_server_has_replied_beside_the_new_one() {
    let (cluster, guard) = holder_on_old_server(TTL).await;
    let rival = client(builder(&cluster, RIVAL, &["redis"])).await;

    roll_out(&cluster, millis(1500)).await;
    guard.verify().await.unwrap();
    disconnect_holder(&cluster);

    assert_lost_at_once(&guard).await;
    assert!(rival.lock("r", TTL).wait_timeout(2 * TTL).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_an_idle_connection_has_outlasted_the_new_servers_start() {
    let (cluster, guard) = holder_on_old_server(GRACE).await;

    roll_out(&cluster, secs(3)).await;
    disconnect_holder(&cluster);

    assert_lost_at_once(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_the_old_server_has_only_fallen_silent() {
    // The new server starts before the holder has given up on the old one, or afterwards.
    for silence in [0, 20] {
        let (cluster, guard) = holder_on_old_server(GRACE).await;

        cluster.network.state().link(HOLDER, OLD).blocks_commands = true;
        sleep(secs(silence)).await;
        roll_out(&cluster, Duration::ZERO).await;

        let loss = timeout(GRACE, guard.lost()).await;
        assert_eq!(loss, Ok(LeaseLost::QuorumLost));
    }
}

#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_while_another_partition_is_connected_to_the_old_server() {
    let cluster = servers(2).await;
    point(&cluster, "redis", OLD);
    let holder = client(builder(&cluster, HOLDER, &["redis"]).partitions(3)).await;
    let others = holder.lock_all(["export", "report", "invoice"], TTL);
    drop(others.await.unwrap());
    let guard = holder.lock("r", TTL).await.unwrap();

    // Only the lock's own connection breaks.
    roll_out(&cluster, Duration::ZERO).await;
    tap(&cluster, |state, exchange, _| {
        if is_request(exchange) && exchange.server == OLD {
            send_instead(state, exchange, b"", true);
        }
    });
    let _ = guard.verify().now_or_never();

    assert_lost_at_once(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_on_another_server_than_the_one_that_denied_it() {
    let (cluster, guard) = holder_on_old_server(TTL).await;

    // A snapshot brings back an earlier holder's key, so the repair has to wait.
    cluster.server(OLD).restart();
    let earlier_holder = ["SET", "r", "a:b:10000:earlier:1", "PX", "10000"];
    cluster.server(OLD).command(&earlier_holder).unwrap();
    sleep(secs(1)).await;
    assert!(guard.is_held());

    cluster.server(OLD).stop();
    point(&cluster, "redis", NEW);

    assert_lost_at_once(&guard).await;
}

/// The uptime cannot show so short an overlap.
#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_a_look_up_finds_the_new_server_at_once() {
    // The old server is young, so the holder looks it up every two seconds.
    let cluster = servers(2).await;
    point(&cluster, "redis", OLD);
    let guard = hold(builder(&cluster, HOLDER, &["redis"]), TTL).await;
    sleep(millis(1900)).await;

    roll_out(&cluster, Duration::ZERO).await;

    assert_lost_at_once(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_the_address_has_moved_back_and_forth() {
    let cluster = servers(2).await;
    point(&cluster, "redis", OLD);
    let guard = hold(builder(&cluster, HOLDER, &["redis"]), TTL).await;
    sleep(millis(1900)).await;

    // A look-up finds the new server, but the next session leads to the old one again.
    cluster.server(NEW).restart();
    let in_turn = [NEW, OLD, NEW].into();
    cluster.network.state().hosts[HOLDER]
        .names
        .insert("redis".to_owned(), in_turn);
    sleep(millis(300)).await;
    assert!(guard.is_held());
    disconnect_holder(&cluster);

    assert_lost_at_once(&guard).await;
}

/// The holder learns of the switch from its next call, or after five idle seconds from a heartbeat.
#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_a_proxy_has_switched_to_the_new_server() {
    for idle_for in [0, 6] {
        let (cluster, guard) = holder_on_old_server(GRACE).await;
        sleep(secs(idle_for)).await;

        roll_out(&cluster, Duration::ZERO).await;
        for connection in cluster.network.state().connections.values_mut() {
            connection.server = NEW;
        }
        let _ = guard.verify().now_or_never();

        assert_lost_at_once(&guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn s1_a_lease_is_not_restored_if_a_reconnect_or_a_restart_follows_an_overlap() {
    for restarts in [false, true] {
        let (cluster, guard) = holder_on_old_server(GRACE).await;
        roll_out(&cluster, secs(5)).await;

        // The first session to the new server ends before the holder hears the denial. The next
        // begins four seconds later.
        let mut is_first = true;
        tap(&cluster, move |state, exchange, _| {
            if is_request(exchange) && std::mem::take(&mut is_first) {
                send_instead(state, exchange, b"", true);
                state.hosts[HOLDER].dns_delay = secs(4);
            }
        });
        disconnect_holder(&cluster);

        sleep(millis(3900)).await;
        assert!(guard.is_held());
        if restarts {
            cluster.server(NEW).restart();
        }

        assert_lost_at_once(&guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn l5_a_later_lease_survives_a_restart_after_a_rolling_update() {
    let cluster = servers(2).await;
    point(&cluster, "redis", OLD);
    let holder = client(builder(&cluster, HOLDER, &["redis"])).await;
    roll_out(&cluster, secs(5)).await;
    sleep(2 * GRACE).await;
    let guard = holder.lock("r", TTL).await.unwrap();

    cluster.server(NEW).restart();

    assert_survives(&guard).await;
}

// ---- Plain clients, which wait for no grace

#[tokio::test(start_paused = true)]
async fn s3_a_lease_is_not_restored_if_a_plain_client_has_taken_its_key() {
    let cluster = servers(1).await;
    let guard = hold(remote(&cluster, HOLDER), TTL).await;

    restart_all(&cluster);
    lock_as_plain_client(&cluster, 0);

    assert_lost_at_once(&guard).await;
}

/// The holder sees the plain client's key on only one node, which replies first or last.
#[tokio::test(start_paused = true)]
async fn s3_a_lease_is_not_restored_if_a_plain_client_may_have_a_majority() {
    for seen in [0, 1] {
        let cluster = servers(3).await;
        let guard = hold(remote(&cluster, HOLDER), TTL).await;
        cluster.server(0).set_latency(millis(20));
        cluster.server(1).set_latency(millis(22));

        cluster.network.state().link(HOLDER, 2).blocks_connecting = true;
        restart_all(&cluster);
        lock_as_plain_client(&cluster, seen);
        lock_as_plain_client(&cluster, 2);

        assert_lost_at_once(&guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn l6_a_lease_outlasts_a_plain_clients_key_on_a_new_primary() {
    let cluster = MemoryDeployment::replicated(Topology::Address);
    let guard = hold(FifoRedlock::builder().memory(&cluster), TTL).await;

    cluster.fail_over();
    let stale_key = ["SET", "r", "theirs", "PX", "1000"];
    cluster.primaries()[0].command(&stale_key).unwrap();

    assert_survives(&guard).await;
}

// ---- Servers whose grace may not keep everybody out

#[tokio::test(start_paused = true)]
async fn s3_a_lease_is_not_restored_if_new_clients_do_not_wait() {
    let settings: [fn(Builder) -> Builder; 2] = [
        |builder| builder.wait_after_cold_start(false),
        |builder| builder.restart_grace(Duration::ZERO),
    ];
    for setting in settings {
        let cluster = servers(1).await;
        let guard = hold(setting(remote(&cluster, HOLDER)), TTL).await;

        restart_all(&cluster);

        assert_lost_at_once(&guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn s3_a_lease_is_not_restored_on_a_server_that_hides_its_state() {
    for field in ["uptime", "run_id", "master_replid"] {
        let cluster = servers(1).await;
        tap(&cluster, move |_, _, reply| hide(field, reply));
        let guard = hold(remote(&cluster, HOLDER).wait_after_cold_start(true), TTL).await;

        restart_all(&cluster);

        assert_lost_at_once(&guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn s3_a_lease_is_not_restored_on_a_replacement_that_is_past_its_grace() {
    let (cluster, guard) = holder_on_old_server(TTL).await;

    cluster.server(OLD).stop();
    point(&cluster, "redis", NEW);

    assert_lost_at_once(&guard).await;
}

#[tokio::test(start_paused = true)]
async fn s3_a_lease_is_not_restored_after_a_flush_once_a_newcomer_can_lock() {
    let (cluster, guard) = holder_on_old_server(TTL).await;

    // The holder notices the restart a little late, so its own grace ends after a newcomer's.
    roll_out(&cluster, millis(1800)).await;
    cluster.server(OLD).stop();
    let newcomer = client(builder(&cluster, RIVAL, &["redis"])).await;
    drop(newcomer.lock("other", TTL).await.unwrap());
    assert!(guard.is_held());

    cluster.server(NEW).command(&["FLUSHALL"]).unwrap();
    let _ = guard.verify().now_or_never();

    assert_lost_at_once(&guard).await;
}

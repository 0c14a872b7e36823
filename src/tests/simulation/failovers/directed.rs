//! Single failovers that are worth a test of their own. They use the stage and the validators of
//! the sweep.

use std::sync::atomic::{AtomicUsize, Ordering};

use test_support::events::Listener;

use super::*;
use crate::{
    driver::releases::CAPACITY,
    error::Cause,
    proto::resource::term_keys,
    testing::server::{Condition, SERVICE, ServerMode, host_name},
};

const TTL: Ms = 6000;

/// A primary with two replicas behind an address.
const USUAL: Setup = Setup {
    topology: Some(Topology::Address),
    nodes: 1,
    replicas: 2,
    sentinels: 3,
    has_one_name: false,
    partitions: 1,
    grace: 6000,
    lag: 5000,
    cold: None,
    apart: 0,
    delay: 1,
    proxy: None,
    is_mature: true,
};
const SENTINEL: Setup = Setup {
    topology: Some(Topology::Sentinel),
    ..USUAL
};

/// Plays `script` with a few seeds, and returns the promises that it breaks.
fn broken(
    setup: Setup,
    script: impl AsyncFn(&mut Stage) -> Vec<JoinHandle<()>>,
) -> Vec<&'static str> {
    let play = |seed| {
        run::in_virtual_time(seed, async {
            let mut stage = Stage::new(setup, SeededRng::new(seed)).await;
            let tasks = script(&mut stage).await;
            stage.settle(tasks).await
        })
    };
    let histories: Vec<History> = (0..3).map(play).collect();
    let promises = histories
        .iter()
        .flat_map(promises::violations)
        .map(|it| it.promise);
    promises
        .filter(|promise| PROMISES.contains(promise))
        .collect()
}

#[track_caller]
fn assert_kept(setup: Setup, script: impl AsyncFn(&mut Stage) -> Vec<JoinHandle<()>>) {
    assert_eq!(broken(setup, script), [""; 0], "{setup:?}");
}

impl Stage {
    /// Client 0 takes a lock, and keeps it for as long as it can.
    async fn holder(&self) -> JoinHandle<()> {
        let holder = self.contend(0, 0, TTL, 120_000);
        for _ in 0..10 {
            if !self.is_held() {
                pass(TTL).await;
            }
        }
        assert!(self.is_held());
        holder
    }

    /// Client 0 leaves, and the primary restarts empty. The replica and the other clients do not
    /// reach it for half a minute.
    async fn restart_primary_unnoticed(&self) {
        self.processes[0]
            .redlock
            .shutdown(Duration::from_secs(1))
            .await
            .unwrap();
        pass(500).await;
        self.sim.with(|world| {
            stall(world, 1, 30_000);
            (1..3).for_each(|client| cut(world, (client, 0), [true; 2], 30_000));
        });
        self.network().change(|state| {
            state.stop(0);
            state.fleet.start(0);
        });
    }

    fn set(&self, server: usize, condition: Condition) {
        self.network()
            .change(|state| state.fleet.servers[server].condition = condition);
    }

    fn health(&self, client: usize) -> String {
        self.processes[client].redlock.health().to_string()
    }

    async fn assert_locks(&self, client: usize) {
        let lock = self.processes[client]
            .redlock
            .try_lock("free", Duration::from_secs(3));
        drop(lock.await.unwrap().unwrap());
    }
}

async fn pass(millis: Ms) {
    sleep(Duration::from_millis(millis)).await;
}

#[test]
fn s9_no_proxy_gives_a_second_holder() {
    for setup in [
        Setup {
            proxy: Some(Proxy::Mesh),
            ..USUAL
        },
        Setup {
            proxy: Some(Proxy::Switch),
            ..USUAL
        },
        Setup {
            proxy: Some(Proxy::Mesh),
            ..SENTINEL
        },
    ] {
        assert_kept(setup, async |stage| stage.takeover().await);
    }
}

#[test]
fn s9_does_not_hold_if_an_address_moves_far_too_late() {
    let broken = broken(USUAL, async |stage| {
        stage
            .sim
            .with(|world| (1..3).for_each(|replica| stall(world, replica, 60_000)));
        let holder = stage.holder().await;
        stage.network().change(|state| {
            state.fleet.promote(1);
            state.hosts[1].names.insert(ENDPOINT.to_owned(), [1].into());
        });
        vec![holder, stage.contend(1, 0, TTL, 300)]
    });
    assert!(broken.contains(&"S1"), "{broken:?}");
}

/// The restarted primary has neither a replica nor a term record, so it looks like a lone server.
#[test]
fn s9_a_holder_leaves_a_primary_that_restarted_empty_and_was_then_replaced() {
    assert_kept(USUAL, async |stage| {
        stage.network().change(|state| {
            state.stop(0);
            state.fleet.start(0);
        });
        let holder = stage.holder().await;
        pass(2 * TTL).await;
        stage.network().change(|state| {
            let deployment = &mut stage.group.truth.lock().unwrap().deployment;
            deployment.promote(state, 0, 1);
            deployment.announce(state);
        });
        stage.processes[1] = stage.start(1);
        vec![holder, stage.contend(1, 0, TTL, 300)]
    });
}

/// The snapshot has the term record, but not the lease.
#[test]
fn s5_a_primary_that_restarts_from_a_snapshot_begins_a_term() {
    for setup in [USUAL, SENTINEL] {
        assert_kept(setup, async |stage| {
            let snapshot = stage.network().state().fleet.servers[0].store.clone();
            let holder = stage.holder().await;
            stage
                .sim
                .with(|world| cut(world, (0, 0), [true; 2], 20_000));
            stage.network().change(|state| {
                state
                    .connections
                    .values_mut()
                    .filter(|it| it.host != 0)
                    .for_each(|it| it.reset());
                state.fleet.start_from(0, snapshot);
                [1, 2]
                    .into_iter()
                    .for_each(|replica| state.fleet.follow(replica, 0));
            });
            stage.processes[2] = stage.start(2);
            vec![
                holder,
                stage.contend(1, 0, TTL, 300),
                stage.contend(2, 0, TTL, 300),
            ]
        });
    }
}

/// A blue/green move: the address leads to empty servers, and the old ones run on.
#[test]
fn s9_a_holder_soon_leaves_servers_whose_address_has_moved_to_others() {
    assert_kept(USUAL, async |stage| {
        let holder = stage.holder().await;
        stage
            .network()
            .change(|state| Deployment::start(state, Topology::Address, 1));
        pass(3000).await;
        let network = stage.network();
        assert!(
            network
                .state()
                .connections
                .values()
                .all(|it| it.host != 0 || it.server == 3)
        );
        vec![holder]
    });
}

/// The primary freezes, its successor serves and crashes, and the sentinels choose the first one
/// again.
#[test]
fn s9_a_primary_that_the_sentinels_choose_again_begins_a_new_term() {
    assert_kept(
        Setup {
            replicas: 1,
            ..SENTINEL
        },
        async |stage| {
            let announce = |primary| {
                stage.network().change(|state| {
                    let deployment = &mut stage.group.truth.lock().unwrap().deployment;
                    let shard = &mut deployment.shards[0];
                    (shard.primary, shard.epoch) = (primary, shard.epoch + 1);
                    deployment.announce(state);
                });
            };
            stage.set(0, Condition::Paused);
            stage.network().change(|state| state.fleet.promote(1));
            announce(1);
            let holder = stage.holder().await;
            pass(2 * TTL).await;
            stage.sim.with(|world| blind(world, 0, 10_000));
            stage.network().change(|state| state.stop(1));
            stage.set(0, Condition::Running);
            announce(0);
            stage.processes[1] = stage.start(1);
            vec![holder, stage.contend(1, 0, TTL, 300)]
        },
    );
}

#[test]
fn s1_one_sentinel_that_is_wrong_hung_or_dead_changes_nothing() {
    assert_kept(SENTINEL, async |stage| {
        let stranger = stage.network().change(|state| {
            let stranger = state.fleet.add(ServerMode::Standalone);
            state.fleet.servers[3].view[0].primary = stranger;
            // The wrong sentinel answers first.
            *state.link(1, 3) = routes::link((0, 0));
            stranger
        });
        for condition in [Condition::Running, Condition::Paused, Condition::Stopped] {
            stage.set(3, condition);
            stage.processes[1] = stage.start(1);
            pass(10_000).await;
            stage.assert_locks(0).await;
            stage.assert_locks(1).await;
        }
        assert_eq!(stage.network().state().fleet.servers[stranger].calls, 0);
        Vec::new()
    });
}

#[test]
fn s1_without_a_majority_of_the_sentinels_nothing_confirms_the_primary() {
    assert_kept(SENTINEL, async |stage| {
        stage.network().change(|state| state.stop(3));
        stage.set(4, Condition::Paused);
        stage.processes[1] = stage.start(1);
        pass(10_000).await;
        let cause = "only 1 of 3 known sentinels reply";
        for client in 0..2 {
            assert!(
                stage.health(client).contains(cause),
                "{}",
                stage.health(client)
            );
            let lock = stage.processes[client]
                .redlock
                .try_lock("free", Duration::from_secs(3));
            assert!(lock.await.unwrap_err().is_retryable());
        }
        stage.set(4, Condition::Running);
        Vec::new()
    });
}

#[test]
fn s9_a_url_must_lead_to_a_majority_of_the_sentinels() {
    assert_kept(SENTINEL, async |stage| {
        let network = stage.network();
        network.state().hosts[0]
            .names
            .insert("alias".to_owned(), [3].into());
        let connect = async |hosts: &str| {
            let mut builder =
                FifoRedlock::builder().nodes([format!("redis+sentinel://{hosts}/{SERVICE}")]);
            builder.transport = Some(network.transport(0));
            builder.connect().await
        };
        for hosts in ["memory-3", "memory-3,alias"] {
            let refused = connect(hosts).await.unwrap_err().to_string();
            assert!(
                refused.contains("only 1 of 3 known sentinels reply"),
                "{refused}"
            );
        }
        connect("memory-3,memory-4").await.unwrap();
        network.state().hosts[0]
            .names
            .insert("service".to_owned(), [3, 3, 4, 5].into());
        connect("service").await.unwrap();
        Vec::new()
    });
}

#[test]
fn connections_to_sentinels_are_kept_even_to_one_that_answers_last() {
    assert_kept(SENTINEL, async |stage| {
        let network = stage.network();
        (0..CLIENTS).for_each(|host| *network.state().link(host, 3) = routes::link((100, 100)));
        stage.processes[0] = stage.start(0);
        let holder = stage.holder().await;
        let to_sentinels = || {
            let state = network.state();
            Vec::from_iter(
                state
                    .connections
                    .iter()
                    .filter(|(_, it)| it.server >= 3)
                    .map(|(id, _)| *id),
            )
        };
        let before = to_sentinels();
        pass(10_000).await;
        assert_eq!((before.len(), &before), (3 * CLIENTS, &to_sentinels()));
        vec![holder]
    });
}

#[test]
fn s9_locks_resume_within_seconds_with_idle_clients_and_after_one_has_left() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        assert_kept(
            Setup {
                topology: Some(topology),
                grace: 30_000,
                ..USUAL
            },
            async |stage| {
                let guard = stage.processes[0]
                    .redlock
                    .lock("r", Duration::from_secs(10))
                    .await
                    .unwrap();
                pass(60_000).await;
                stage
                    .processes
                    .pop()
                    .unwrap()
                    .redlock
                    .shutdown(Duration::from_secs(1))
                    .await
                    .unwrap();
                // This client ends without a shutdown.
                drop(
                    stage
                        .start(2)
                        .redlock
                        .lock("other", Duration::from_secs(10))
                        .await
                        .unwrap(),
                );
                pass(1000).await;
                stage.fail_over(CRASH, &[0; CLIENTS]);
                stage.expect_lock("pause", 0, Duration::from_secs(4)).await;
                assert!(
                    stage
                        .health(0)
                        .contains("last failover: all clients checked in")
                );
                pass(20_000).await;
                assert!(guard.is_held());
                Vec::new()
            },
        );
    }
}

#[test]
fn a_new_client_is_admitted_by_the_replicas_or_by_a_member_or_once_the_dead_have_expired() {
    assert_kept(USUAL, async |stage| {
        let wait = async |stage: &mut Stage| {
            let since = stage.sim.now();
            stage.processes[2] = stage.start(2);
            stage.expect_lock("L1", 2, SETTLED).await;
            stage.sim.now() - since
        };
        stage
            .sim
            .with(|world| (1..3).for_each(|replica| stall(world, replica, 1)));
        pass(200).await;
        assert!(wait(stage).await < 100);
        stage.sim.with(|world| stall(world, 1, 60_000));
        assert!((100..1500).contains(&wait(stage).await));
        stage.sim.with(|world| {
            world.lives.iter().for_each(Life::end);
            world.lives.fill_with(Life::default);
        });
        assert!((12_000..18_000).contains(&wait(stage).await));
        stage.processes.drain(..2);
        Vec::new()
    });
}

/// The holder is no member, because it has not yet noticed the replica.
#[test]
fn s9_a_server_that_was_alone_lately_has_no_complete_list_of_its_clients() {
    assert_kept(
        Setup {
            topology: None,
            grace: 12_000,
            ..USUAL
        },
        async |stage| {
            let holder = stage.contend(0, 0, 12_000, 120_000);
            pass(100).await;
            stage
                .sim
                .with(|world| (0..2).for_each(|server| cut(world, (0, server), [true; 2], 20_000)));
            let network = stage.network();
            let replica = network.change(|state| state.fleet.add(ServerMode::Standalone));
            network.change(|state| state.fleet.follow(replica, 0));
            pass(6000).await;
            network.change(|state| {
                state.fleet.servers[replica].store.delete("r0");
                let deployment = &mut stage.group.truth.lock().unwrap().deployment;
                deployment.promote(state, 0, replica);
                deployment.announce(state);
            });
            vec![holder, stage.contend(1, 0, TTL, 300)]
        },
    );
}

/// The pause is longer than the default time limit of 12 s.
#[test]
fn l1_a_default_lock_waits_through_a_failover_that_is_reported_once() {
    assert_kept(
        Setup {
            grace: 30_000,
            ..USUAL
        },
        async |stage| {
            stage.processes.truncate(1);
            stage
                .sim
                .with(|world| world.lives[1..].iter().for_each(Life::end));
            let (listener, _listening) = Listener::listen();
            stage.fail_over(CRASH, &[0]);
            drop(
                stage.processes[0]
                    .redlock
                    .lock("free", Duration::from_secs(3))
                    .await
                    .unwrap(),
            );
            assert!(listener.only("failover").number("at_most_ms") > 12_000);
            pass(1100).await; // The supervisor logs with its next refresh.
            assert!(listener.only("locks resume").number("paused_ms") > 12_000);
            let health = stage.health(0);
            assert!(
                health.contains("no check-in from client ") && !health.contains("client 0"),
                "{health}"
            );
            Vec::new()
        },
    );
}

#[test]
fn l6_a_lone_server_keeps_its_leases_when_it_gets_a_replica_and_loses_it() {
    assert_kept(
        Setup {
            topology: None,
            ..USUAL
        },
        async |stage| {
            let network = stage.network();
            let has_record = |server: usize| {
                network.state().fleet.servers[server]
                    .store
                    .keys(0)
                    .any(|it| it.ends_with(":term"))
            };
            let guard = stage.processes[0]
                .redlock
                .lock("r", Duration::from_secs(3))
                .await
                .unwrap();
            assert!(!has_record(0));
            let replica = network.change(|state| state.fleet.add(ServerMode::Standalone));
            network.change(|state| state.fleet.follow(replica, 0));
            pass(10_000).await;
            assert!(has_record(replica));
            network.change(|state| state.stop(replica));
            pass(10_000).await;
            assert!(guard.is_held());
            Vec::new()
        },
    );
}

#[test]
fn partitions_share_the_work_among_the_shards_and_a_failover_stops_only_its_own_names() {
    assert_kept(
        Setup {
            topology: Some(Topology::Cluster),
            partitions: 6,
            ..USUAL
        },
        async |stage| {
            let (client, ttl) = (stage.processes[0].redlock.clone(), Duration::from_secs(3));
            let try_all = async || {
                let tries =
                    join_all((0..300).map(|name| client.try_lock(format!("invoice:{name}"), ttl)));
                tries
                    .await
                    .iter()
                    .filter(|outcome| outcome.is_err())
                    .count()
            };
            assert_eq!(try_all().await, 0);
            // A client that has died is awaited in vain.
            let victim = stage.processes.pop().unwrap();
            pass(1000).await;
            victim.life.end();
            stage.fail_over(CRASH, &[0; CLIENTS]);
            pass(2500).await;
            let is_paused = |it: &&crate::NodeHealth| {
                matches!(
                    it.problem().map(|problem| &problem.cause),
                    Some(Cause::Failover { .. } | Cause::Down(_))
                )
            };
            assert_eq!(client.health().nodes().iter().filter(is_paused).count(), 2);
            assert!((80..=120).contains(&try_all().await));
            Vec::new()
        },
    );
}

#[test]
fn s9_a_new_client_leaves_a_restarted_primary_whose_address_moves_during_its_grace() {
    assert_kept(USUAL, async |stage| {
        stage.sim.with(|world| world.lives[0].end());
        stage.sim.with(|world| world.lives[0] = Life::default());
        let network = stage.network();
        network.change(|state| {
            state.stop(0);
            state.fleet.start(0);
            state.fleet.promote(1);
            (1..3).for_each(|host| {
                drop(
                    state.hosts[host]
                        .names
                        .insert(ENDPOINT.to_owned(), [1].into()),
                )
            });
        });
        stage.processes[0] = stage.start(0);
        let latecomer = stage.contend(0, 0, TTL, 60_000);
        pass(2000).await;
        network.state().hosts[0]
            .names
            .insert(ENDPOINT.to_owned(), [1].into());
        vec![latecomer, stage.contend(1, 0, TTL, 60_000)]
    });
}

/// No replica returns to the primary, so the new client takes it for a lone server. Its look-ups
/// then fail, so it cannot see the address move.
#[test]
fn s9_a_new_client_leaves_a_restarted_primary_whose_address_moves_after_its_grace() {
    assert_kept(
        Setup {
            replicas: 1,
            ..USUAL
        },
        async |stage| {
            stage.restart_primary_unnoticed().await;
            stage.network().change(|state| state.fleet.promote(1));
            stage.processes[0] = stage.start(0);
            let latecomer = stage.contend(0, 0, TTL, 60_000);
            pass(3 * TTL).await;
            assert!(stage.is_held());
            stage.sim.with(|world| blind(world, 0, 30_000));
            for host in &mut stage.network().state().hosts {
                host.names.insert(ENDPOINT.to_owned(), [1].into());
            }
            vec![latecomer, stage.contend(1, 0, TTL, 60_000)]
        },
    );
}

/// The replica lists all the old members, but the restarted primary's grace ends during its lease.
#[test]
fn s9_no_term_opens_early_if_its_predecessor_may_have_restarted_and_granted_locks() {
    assert_kept(
        Setup {
            replicas: 1,
            grace: 3000,
            ..SENTINEL
        },
        async |stage| {
            stage.restart_primary_unnoticed().await;
            stage.processes[0] = stage.start(0);
            let latecomer = stage.contend(0, 0, TTL, 60_000);
            pass(3000).await;
            let servers = stage.network().state().fleet.servers.len();
            stage
                .sim
                .with(|world| (1..servers).for_each(|it| cut(world, (0, it), [true; 2], 20_000)));
            stage.network().change(|state| {
                let deployment = &mut stage.group.truth.lock().unwrap().deployment;
                deployment.promote(state, 0, 1);
                deployment.announce(state);
            });
            vec![latecomer, stage.contend(1, 0, TTL, 60_000)]
        },
    );
}

#[test]
fn a_lease_with_a_short_max_hold_does_not_prolong_the_pause() {
    assert_kept(
        Setup {
            grace: 30_000,
            ..USUAL
        },
        async |stage| {
            let lock = stage.processes[0]
                .redlock
                .lock("r", Duration::from_secs(30));
            let _guard = lock.max_hold(Duration::from_secs(20)).await.unwrap();
            stage.fail_over(PLANNED, &[0; CLIENTS]);
            stage.expect_lock("pause", 0, Duration::from_secs(3)).await;
            Vec::new()
        },
    );
}

#[test]
fn f1_waiters_that_stood_aside_during_an_outage_return_before_the_term_opens() {
    assert_kept(
        Setup {
            grace: 30_000,
            ..USUAL
        },
        async |stage| {
            let network = stage.network();
            *network.state().link(1, 1) = routes::link((150, 150));
            let mut waiters = Vec::new();
            for client in 0..CLIENTS {
                waiters.push(stage.enqueue(client, 0, 3000, 5000).await);
            }
            network.change(|state| state.stop(0));
            pass(8000).await;
            network.change(|state| {
                let deployment = &mut stage.group.truth.lock().unwrap().deployment;
                deployment.promote(state, 0, 1);
                deployment.announce(state);
            });
            let (calls, tasks): (Vec<u16>, Vec<_>) = waiters.into_iter().unzip();
            join_all(tasks).await;
            stage.sim.with(|world| check_order(world, &calls));
            Vec::new()
        },
    );
}

#[test]
fn a_client_that_is_not_yet_admitted_leaves_no_entry_when_it_shuts_down() {
    assert_kept(USUAL, async |stage| {
        stage.sim.with(|world| {
            stall(world, 1, 60_000);
            world.lives.iter().for_each(Life::end);
            world.lives.fill_with(Life::default);
        });
        let job = stage.start(0);
        pass(1000).await;
        job.redlock.shutdown(Duration::from_secs(1)).await.unwrap();
        job.life.end();
        let (network, [_, ends, ..]) = (stage.network(), term_keys(""));
        assert_eq!(
            network.state().fleet.servers[0]
                .store
                .members(0, &ends)
                .unwrap()
                .len(),
            CLIENTS
        );
        stage.processes = vec![stage.start(1)];
        Vec::new()
    });
}

#[test]
fn s9_a_client_leaves_a_member_of_a_cluster_whose_host_name_has_passed_to_another() {
    assert_kept(
        Setup {
            topology: Some(Topology::Cluster),
            ..USUAL
        },
        async |stage| {
            let holder = stage.holder().await;
            let shard = stage.sim.with(|world| stage.group.busy_shard(world));
            stage.network().change(|state| {
                let deployment = &mut stage.group.truth.lock().unwrap().deployment;
                let (old, new) = (
                    deployment.shards[shard].primary,
                    state.fleet.add(ServerMode::Cluster),
                );
                let stale = deployment.shards.clone();
                deployment.shards[shard].primary = new;
                deployment.announce(state);
                (
                    state.fleet.servers[old].view,
                    state.fleet.servers[new].announced_as,
                ) = (stale, old);
                for host in &mut state.hosts {
                    host.names.insert(host_name(old), [new].into());
                }
            });
            stage.processes[1] = stage.start(1);
            vec![holder, stage.contend(1, 0, TTL, 300)]
        },
    );
}

/// The client is blind from the server's first minute until after its tenth.
#[test]
fn s9_a_young_server_needs_look_ups_until_one_shows_that_it_has_kept_its_address() {
    assert_kept(
        Setup {
            topology: None,
            ..USUAL
        },
        async |stage| {
            stage
                .network()
                .change(|state| events::restart(state, 0, events::Keeps::Nothing));
            pass(30_000).await;
            stage.sim.with(|world| blind(world, 0, 700_000));
            pass(620_000).await;
            stage.sim.with(|world| blind(world, 1, 60_000));
            pass(30_000).await;
            assert!(
                stage.health(0).contains("no look-up confirms"),
                "{}",
                stage.health(0)
            );
            stage.assert_locks(1).await;
            Vec::new()
        },
    );
}

#[test]
fn l6_a_resolver_that_takes_five_seconds_costs_no_lease_and_no_pause() {
    assert_kept(
        Setup {
            grace: 30_000,
            ..USUAL
        },
        async |stage| {
            let guard = stage.processes[0]
                .redlock
                .lock("r", Duration::from_secs(3))
                .await
                .unwrap();
            for host in &mut stage.network().state().hosts {
                host.dns_delay = Duration::from_secs(5);
            }
            for _ in 0..240 {
                stage.assert_locks(0).await;
                pass(250).await;
            }
            assert!(guard.is_held());
            stage.processes[2] = stage.start(2);
            for client in [2, 1] {
                stage
                    .expect_lock("pause", client, Duration::from_secs(7))
                    .await;
            }
            Vec::new()
        },
    );
}

#[test]
fn a_client_that_was_frozen_for_longer_than_its_entry_waits_for_its_new_connection() {
    assert_kept(USUAL, async |stage| {
        stage
            .sim
            .with(|world| chaos::pause(world, 0, 40_000, String::new()));
        pass(40_000).await;
        let lock = stage.processes[0]
            .redlock
            .try_lock("free", Duration::from_secs(3));
        assert!(lock.await.unwrap().is_some());
        Vec::new()
    });
}

#[test]
fn a_restarted_primary_is_not_reported_as_a_failover() {
    assert_kept(SENTINEL, async |stage| {
        stage
            .network()
            .change(|state| events::restart(state, 0, events::Keeps::Nothing));
        pass(2000).await;
        let health = stage.health(0);
        assert!(
            health.contains("started recently") && !health.contains("failover"),
            "{health}"
        );
        Vec::new()
    });
}

/// Far more releases than a client keeps come between the stall of the replicas and the failover.
#[test]
fn l9_the_releases_of_the_oldest_requests_are_repeated_and_keep_their_holds() {
    let ttl = Duration::from_secs(6);
    assert_kept(
        Setup {
            grace: 30_000,
            ..USUAL
        },
        async |stage| {
            let redlock = stage.processes[0].redlock.clone();
            let other = stage.processes[1].redlock.clone();
            let busy = redlock.lock("busy", ttl).await.unwrap();
            let tick = redlock.lock("tick", ttl).min_hold(10 * ttl).await.unwrap();

            stage.stall_replicas(60_000);
            busy.release().await.unwrap();
            tick.release().await.unwrap();
            let fresh = |number| {
                redlock
                    .lock(format!("fresh {number}"), ttl)
                    .run(|_| async {})
            };
            for outcome in join_all((0..CAPACITY + 100).map(fresh).map(tokio::spawn)).await {
                outcome.unwrap().unwrap();
            }
            stage.fail_over(events::CRASH, &[0; CLIENTS]);
            pass(2000).await;

            assert!(other.try_lock("busy", ttl).await.unwrap().is_some());
            assert!(other.try_lock("tick", ttl).await.unwrap().is_none());
            Vec::new()
        },
    );
}

/// The proxy has forwarded the command, so the client's entry may be gone.
#[test]
fn s9_a_client_whose_leave_got_a_bare_error_does_not_stay_a_member() {
    assert_kept(USUAL, async |stage| {
        let leaves = Arc::new(AtomicUsize::new(0));
        let counter = leaves.clone();
        *stage.network().tap.lock().unwrap() = Some(Box::new(move |exchange, reply| {
            if exchange.words.iter().any(|word| word == "leave") {
                counter.fetch_add(1, Ordering::Relaxed);
                *reply = Err("ERR upstream timed out".to_owned());
            }
        }));

        let leaver = stage.processes.pop().unwrap();
        leaver
            .redlock
            .shutdown(Duration::from_secs(5))
            .await
            .unwrap();

        assert_eq!(leaves.load(Ordering::Relaxed), 1);
        Vec::new()
    });
}

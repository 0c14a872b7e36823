//! Single failovers that are worth a test of their own. They use the stage and the validators of
//! the sweep.
//!
//! Server 0 is the first primary. Its replicas have the next numbers, and then come the sentinels.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use test_support::events::Listener;
use tokio::task::JoinHandle;

use super::{
    faults::{self, Blocks, Keeps},
    group::{Failover, has_key},
    setup::{CLIENTS, LONGEST_GRACE, LONGEST_LAG, Proxy, Setup},
    stage::{SETTLED, Stage, pass},
    takeover,
    validators::{self, PAUSE},
    work::Waiters,
};
use crate::{
    FifoRedlock, NodeHealth,
    driver::releases::CAPACITY,
    error::Cause,
    node::failover::timing::YOUNG,
    proto::{
        resource::{TERM, term_keys},
        timing::as_millis,
    },
    testing::{
        Topology,
        deployment::{Deployment, ENDPOINT},
        network::{Host, NetworkState},
        server::{Condition, SERVICE, ServerId, ServerMode, host_name},
    },
    tests::simulation::{
        chaos, history::Ms, life::Life, promises::order::check_order, rng::SeededRng, routes, run,
    },
};

const TTL: Ms = 6000;

/// The one resource that the clients contend for. Its name is `r0`.
const RESOURCE: usize = 0;

const PRIMARY: ServerId = 0;
const REPLICA: ServerId = 1;
const REPLICAS: [ServerId; 2] = [1, 2];

/// The sentinels of [`SENTINEL`].
const SENTINELS: [ServerId; 3] = [3, 4, 5];

/// A primary with two replicas behind an address.
const USUAL: Setup = Setup {
    topology: Some(Topology::Address),
    nodes: 1,
    replicas: 2,
    sentinels: 3,
    has_one_name: false,
    is_headless: false,
    partitions: 1,
    grace: 6000,
    lag: LONGEST_LAG,
    cold: None,
    apart: 0,
    is_redis_6: false,
    delay: 1,
    proxy: None,
    is_mature: true,
};

const SENTINEL: Setup = Setup {
    topology: Some(Topology::Sentinel),
    ..USUAL
};

const CLUSTER: Setup = Setup {
    topology: Some(Topology::Cluster),
    ..USUAL
};

const LONE: Setup = Setup {
    topology: None,
    ..USUAL
};

/// A grace that is long enough for a term to open early.
const LONG_GRACE: Setup = Setup {
    grace: LONGEST_GRACE,
    ..USUAL
};

/// Plays `script` with a few seeds, and returns the promises that it breaks. The script returns the
/// tasks that must end before the run does.
fn broken_promises(
    setup: Setup,
    script: impl AsyncFn(&mut Stage) -> Vec<JoinHandle<()>>,
) -> Vec<&'static str> {
    let mut broken = Vec::new();

    for seed in 0..test_support::size(1, 3) {
        let history = run::in_virtual_time(seed, async {
            let mut stage = Stage::new(setup, SeededRng::new(seed)).await;
            let tasks = script(&mut stage).await;
            stage.settle(tasks).await
        });

        for violation in validators::violations(&history) {
            broken.push(violation.promise);
        }
    }

    broken
}

#[track_caller]
fn assert_kept(setup: Setup, script: impl AsyncFn(&mut Stage) -> Vec<JoinHandle<()>>) {
    let broken = broken_promises(setup, script);
    assert!(broken.is_empty(), "{broken:?} broken with {setup:?}");
}

/// The steps that several scripts share.
impl Stage {
    /// Client 0 takes the lock, and keeps it for as long as it can.
    async fn start_holder(&self) -> JoinHandle<()> {
        let holder = self.contend(0, RESOURCE, TTL, 120_000);

        // The holder may have to wait through a pause.
        for _ in 0..10 {
            if self.latest_call_was_granted() {
                break;
            }
            pass(TTL).await;
        }

        assert!(self.latest_call_was_granted());
        holder
    }

    /// A client waits for the lock, and holds it briefly.
    fn start_rival(&self, client: usize) -> JoinHandle<()> {
        self.contend(client, RESOURCE, TTL, 300)
    }

    /// A client waits for the lock, and holds it for a minute.
    fn start_lasting_rival(&self, client: usize) -> JoinHandle<()> {
        self.contend(client, RESOURCE, TTL, 60_000)
    }

    /// Client 0 leaves, and the primary restarts empty. The replica and the other clients do not
    /// reach it for half a minute.
    async fn restart_primary_unnoticed(&self) {
        self.redlock(0).shutdown(secs(1)).await.unwrap();
        pass(500).await;

        self.stall(REPLICA, 30_000);
        for client in 1..CLIENTS {
            self.cut(client, PRIMARY, 30_000);
        }
        self.restart_primary_empty();
    }

    fn restart_primary_empty(&self) {
        self.network
            .change(|state| faults::restart(state, PRIMARY, Keeps::Nothing));
    }

    /// Promotes a replica, and tells all hosts and servers at once. The old primary runs on.
    fn promote_and_announce(&self, state: &mut NetworkState, replica: ServerId) {
        let deployment = &mut self.group.truth().deployment;
        deployment.promote(state, 0, replica);
        deployment.announce(state);
    }

    /// Lets the sentinels name a server in a new epoch, whatever its role is.
    fn elect(&self, primary: ServerId) {
        self.network.change(|state| {
            let deployment = &mut self.group.truth().deployment;
            deployment.shards[0].primary = primary;
            deployment.shards[0].epoch += 1;
            deployment.announce(state);
        });
    }

    /// Starts a server that replicates the primary.
    fn add_replica(&self) -> ServerId {
        let replica = self
            .network
            .change(|state| state.fleet.add(ServerMode::Standalone));
        self.network
            .change(|state| state.fleet.follow(replica, PRIMARY));
        replica
    }

    fn set_condition(&self, server: ServerId, condition: Condition) {
        self.network
            .change(|state| state.fleet.servers[server].condition = condition);
    }

    fn stall(&self, replica: ServerId, lasts: Ms) {
        self.sim.with(|world| faults::stall(world, replica, lasts));
    }

    fn cut(&self, client: usize, server: ServerId, lasts: Ms) {
        self.sim
            .with(|world| faults::cut(world, client, server, Blocks::Both, lasts));
    }

    fn blind(&self, client: usize, lasts: Ms) {
        self.sim.with(|world| faults::blind(world, client, lasts));
    }

    /// Kills all processes on a host, which can then start new ones.
    fn kill(&self, client: usize) {
        self.sim.with(|world| {
            world.lives[client].end();
            world.lives[client] = Life::default();
        });
    }

    fn kill_all(&self) {
        for client in 0..CLIENTS {
            self.kill(client);
        }
    }

    fn redlock(&self, client: usize) -> &FifoRedlock {
        &self.processes[client].redlock
    }

    fn health(&self, client: usize) -> String {
        self.redlock(client).health().to_string()
    }

    /// Asserts that a client gets a free lock without waiting.
    async fn assert_locks(&self, client: usize) {
        let guard = self.redlock(client).try_lock("free", secs(3)).await;
        assert!(guard.is_ok(), "{guard:?}");
    }
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Lets the primary's address lead to `server` on one host.
fn point_address(host: &mut Host, server: ServerId) {
    host.names.insert(ENDPOINT.to_owned(), [server].into());
}

#[test]
fn s9_a_mesh_or_a_switch_after_the_handshake_gives_no_second_holder() {
    let cases = [
        (USUAL, Proxy::Mesh),
        (USUAL, Proxy::Switch),
        (SENTINEL, Proxy::Mesh),
    ];

    for (setup, proxy) in cases {
        let setup = Setup {
            proxy: Some(proxy),
            ..setup
        };
        assert_kept(setup, takeover::play);
    }
}

/// The replica lacks the handoff to client 1. When client 0 repeats its release there, the new
/// primary serves client 2, whose subscription a proxy has moved.
#[test]
fn s9_a_push_from_another_server_grants_nothing() {
    assert_kept(USUAL, async |stage| {
        let first = stage.contend(0, RESOURCE, TTL, 500);
        pass(100).await;
        let second = stage.start_lasting_rival(1);
        pass(100).await;
        let third = stage.start_rival(2);
        pass(250).await;
        stage.stall_replicas(60_000);
        pass(100).await;

        stage.network.change(|state| {
            stage.promote_and_announce(state, REPLICA);
            for client in [0, 2] {
                for connection in routes::connections(state, client, PRIMARY) {
                    connection.server = REPLICA;
                }
            }
        });

        // Any call shows the switch to client 0.
        drop(stage.redlock(0).try_lock("other", secs(1)).await);
        vec![first, second, third]
    });
}

/// The holder's address never moves. This shows that the validators can see two holders.
#[test]
fn s9_does_not_hold_if_an_address_moves_far_too_late() {
    let broken = broken_promises(USUAL, async |stage| {
        stage.stall_replicas(60_000);
        let holder = stage.start_holder().await;

        stage.network.change(|state| {
            state.fleet.promote(REPLICA);
            point_address(&mut state.hosts[1], REPLICA);
        });
        vec![holder, stage.start_rival(1)]
    });

    assert!(broken.contains(&"S1"), "{broken:?}");
}

/// The restarted primary has neither a replica nor a term record, so it looks like a lone server.
#[test]
fn s9_a_holder_leaves_a_primary_that_restarted_empty_and_was_then_replaced() {
    assert_kept(USUAL, async |stage| {
        stage.restart_primary_empty();
        let holder = stage.start_holder().await;
        pass(2 * TTL).await;

        stage
            .network
            .change(|state| stage.promote_and_announce(state, REPLICA));
        stage.replace(1);
        vec![holder, stage.start_rival(1)]
    });
}

/// The snapshot has the term record, but not the lease.
#[test]
fn s5_a_primary_that_restarts_from_a_snapshot_begins_a_term() {
    for setup in [USUAL, SENTINEL] {
        assert_kept(setup, async |stage| {
            let snapshot = stage.network.state().fleet.servers[PRIMARY].store.clone();
            let holder = stage.start_holder().await;

            // Only the holder, on host 0, does not see its connections end.
            stage.cut(0, PRIMARY, 20_000);
            stage.network.change(|state| {
                for connection in state.connections.values_mut() {
                    if connection.host != 0 {
                        connection.reset();
                    }
                }

                state.fleet.start_from(PRIMARY, snapshot);
                for replica in REPLICAS {
                    state.fleet.follow(replica, PRIMARY);
                }
            });

            // One rival has seen the restart, and the other has not.
            stage.replace(2);
            vec![holder, stage.start_rival(1), stage.start_rival(2)]
        });
    }
}

/// A blue/green move: the address leads to empty servers, and the old ones run on.
#[test]
fn s9_a_holder_soon_leaves_servers_whose_address_has_moved_to_others() {
    assert_kept(USUAL, async |stage| {
        let holder = stage.start_holder().await;

        let green = stage
            .network
            .change(|state| Deployment::start(state, Topology::Address, 1));
        pass(3000).await;

        for connection in stage.network.state().connections.values() {
            if connection.host == 0 {
                assert_eq!(connection.server, green.shards[0].primary);
            }
        }
        vec![holder]
    });
}

/// The primary freezes, its successor serves and crashes, and the sentinels choose the first one
/// again.
#[test]
fn s9_a_primary_that_the_sentinels_choose_again_begins_a_new_term() {
    let setup = Setup {
        replicas: 1,
        ..SENTINEL
    };

    assert_kept(setup, async |stage| {
        stage.set_condition(PRIMARY, Condition::Paused);
        stage.network.change(|state| state.fleet.promote(REPLICA));
        stage.elect(REPLICA);
        let holder = stage.start_holder().await;
        pass(2 * TTL).await;

        stage.blind(0, 10_000);
        stage.network.change(|state| state.stop(REPLICA));
        stage.set_condition(PRIMARY, Condition::Running);
        stage.elect(PRIMARY);

        stage.replace(1);
        vec![holder, stage.start_rival(1)]
    });
}

#[test]
fn s1_one_sentinel_that_is_wrong_hung_or_dead_changes_nothing() {
    assert_kept(SENTINEL, async |stage| {
        let [faulty, ..] = SENTINELS;
        let stranger = stage.network.change(|state| {
            let stranger = state.fleet.add(ServerMode::Standalone);
            state.fleet.servers[faulty].view[0].primary = stranger;
            // The wrong sentinel answers first.
            *state.link(1, faulty) = routes::link((0, 0));
            stranger
        });

        for condition in [Condition::Running, Condition::Paused, Condition::Stopped] {
            stage.set_condition(faulty, condition);
            stage.replace(1);
            pass(10_000).await;

            stage.assert_locks(0).await;
            stage.assert_locks(1).await;
        }

        assert_eq!(stage.network.state().fleet.servers[stranger].calls, 0);
        Vec::new()
    });
}

#[test]
fn s1_without_a_majority_of_the_sentinels_nothing_confirms_the_primary() {
    assert_kept(SENTINEL, async |stage| {
        let [dead, hung, _] = SENTINELS;
        stage.network.change(|state| state.stop(dead));
        stage.set_condition(hung, Condition::Paused);
        stage.replace(1);
        pass(10_000).await;

        // Client 0 was connected before, and client 1 is new.
        for client in [0, 1] {
            let health = stage.health(client);
            assert!(
                health.contains("only 1 of 3 known sentinels reply"),
                "{health}"
            );

            let outcome = stage.redlock(client).try_lock("free", secs(3)).await;
            assert!(outcome.is_err_and(|error| error.is_retryable() && !error.is_busy()));
        }

        stage.set_condition(hung, Condition::Running);
        Vec::new()
    });
}

/// Connects a new client on host 0 through the sentinels at `hosts`.
async fn connect_to_sentinels(
    stage: &Stage,
    hosts: &str,
) -> Result<FifoRedlock, crate::BuildError> {
    let url = format!("redis+sentinel://{hosts}/{SERVICE}");
    let mut builder = FifoRedlock::builder().nodes([url]);
    builder.transport = Some(stage.network.transport(0));
    builder.connect().await
}

#[test]
fn s9_a_url_must_lead_to_a_majority_of_the_sentinels() {
    assert_kept(SENTINEL, async |stage| {
        let [first, second, third] = SENTINELS;
        let add_name = |name: &str, servers: &[ServerId]| {
            let names = &mut stage.network.state().hosts[0].names;
            names.insert(name.to_owned(), servers.to_vec().into());
        };
        let connect = async |hosts: &str| connect_to_sentinels(stage, hosts).await;

        // One sentinel is no majority, even under two names.
        add_name("alias", &[first]);
        for hosts in ["memory-3", "memory-3,alias"] {
            let refusal = connect(hosts).await.unwrap_err().to_string();
            assert!(
                refusal.contains("only 1 of 3 known sentinels reply"),
                "{refusal}"
            );
        }

        connect("memory-3,memory-4").await.unwrap();

        // One name is enough if it leads to the others in turn.
        add_name("service", &[first, first, second, third]);
        connect("service").await.unwrap();
        Vec::new()
    });
}

#[test]
fn s9_two_listed_sentinels_are_no_majority_if_they_know_of_five() {
    let setup = Setup {
        sentinels: 5,
        ..SENTINEL
    };

    assert_kept(setup, async |stage| {
        let outcome = connect_to_sentinels(stage, "memory-3,memory-4").await;
        let refusal = outcome.unwrap_err().to_string();

        assert!(
            refusal.contains("only 2 of 5 known sentinels reply"),
            "{refusal}"
        );
        Vec::new()
    });
}

#[test]
fn connections_to_sentinels_are_kept_even_to_one_that_answers_last() {
    fn connections_to_sentinels(stage: &Stage) -> Vec<u64> {
        let connections = &stage.network.state().connections;
        connections
            .iter()
            .filter(|(_, connection)| SENTINELS.contains(&connection.server))
            .map(|(id, _)| *id)
            .collect()
    }

    assert_kept(SENTINEL, async |stage| {
        let [slow, ..] = SENTINELS;
        for host in 0..CLIENTS {
            *stage.network.state().link(host, slow) = routes::link((100, 100));
        }
        stage.replace(0);
        let holder = stage.start_holder().await;

        let before = connections_to_sentinels(stage);
        pass(10_000).await;

        assert_eq!(before.len(), SENTINELS.len() * CLIENTS);
        assert_eq!(before, connections_to_sentinels(stage));
        vec![holder]
    });
}

#[test]
fn s9_locks_resume_within_seconds_with_idle_clients_and_after_one_has_left() {
    for topology in [Topology::Address, Topology::Sentinel, Topology::Cluster] {
        let setup = Setup {
            topology: Some(topology),
            ..LONG_GRACE
        };

        assert_kept(setup, async |stage| {
            let guard = stage.redlock(0).lock("r", secs(10)).await.unwrap();
            pass(60_000).await;

            let leaver = stage.processes.pop().unwrap();
            leaver.redlock.shutdown(secs(1)).await.unwrap();
            drop(leaver);

            // This client ends without a shutdown.
            let job = stage.start(2);
            drop(job.redlock.lock("other", secs(10)).await.unwrap());
            drop(job);
            pass(1000).await;

            stage.fail_over(Failover::Crash, &[0; CLIENTS]);
            stage.expect_lock(PAUSE, 0, secs(4)).await;
            let health = stage.health(0);
            assert!(health.contains("last failover: all clients checked in"));

            pass(20_000).await;
            assert!(guard.is_held());
            Vec::new()
        });
    }
}

#[test]
fn a_new_client_is_admitted_by_the_replicas_or_by_a_member_or_once_the_dead_have_expired() {
    /// Starts a client, and returns how long it takes to get its first lock.
    async fn time_to_first_lock(stage: &mut Stage) -> Ms {
        let started = stage.sim.now();
        stage.replace(2);
        stage.expect_lock("L1", 2, SETTLED).await;
        stage.sim.now() - started
    }

    assert_kept(USUAL, async |stage| {
        // After a stall, a replica has hardly any lag. The replicas then admit the client at once.
        stage.stall_replicas(1);
        pass(200).await;
        assert!(time_to_first_lock(stage).await < 100);

        // A member vouches for the client with its next refresh.
        stage.stall(REPLICA, 60_000);
        assert!((100..1500).contains(&time_to_first_lock(stage).await));

        // No member is left to vouch, so the client waits for about an entry ttl.
        stage.kill_all();
        assert!((12_000..18_000).contains(&time_to_first_lock(stage).await));

        // Only the new process can take a lock when the run ends.
        stage.processes.drain(..2);
        Vec::new()
    });
}

/// The holder is no member, because it has not yet noticed the replica.
#[test]
fn s9_a_server_that_was_alone_lately_has_no_complete_list_of_its_clients() {
    let setup = Setup {
        grace: 12_000,
        ..LONE
    };

    assert_kept(setup, async |stage| {
        let holder = stage.contend(0, RESOURCE, 12_000, 120_000);
        pass(100).await;

        stage.cut(0, PRIMARY, 20_000);
        stage.cut(0, REPLICA, 20_000);
        let replica = stage.add_replica();
        pass(6000).await;

        // The successor lacks the holder's key.
        stage.network.change(|state| {
            state.fleet.servers[replica].store.delete("r0");
            stage.promote_and_announce(state, replica);
        });
        vec![holder, stage.start_rival(1)]
    });
}

/// The pause is longer than the default time limit of 12 s.
#[test]
fn l1_a_default_lock_waits_through_a_failover_that_is_reported_once() {
    assert_kept(LONG_GRACE, async |stage| {
        // The dead clients never check in, which causes the full pause.
        stage.processes.truncate(1);
        for client in 1..CLIENTS {
            stage.kill(client);
        }

        let (listener, _listening) = Listener::listen();
        stage.fail_over(Failover::Crash, &[0]);
        drop(stage.redlock(0).lock("free", secs(3)).await.unwrap());
        assert!(listener.only("failover").number("at_most_ms") > 12_000);

        // The supervisor logs with its next refresh.
        pass(1100).await;
        assert!(listener.only("locks resume").number("paused_ms") > 12_000);

        let health = stage.health(0);
        assert!(health.contains("no check-in from client "), "{health}");
        assert!(!health.contains("client 0"), "{health}");
        Vec::new()
    });
}

#[test]
fn l6_a_lone_server_keeps_its_leases_when_it_gets_a_replica_and_loses_it() {
    assert_kept(LONE, async |stage| {
        let guard = stage.redlock(0).lock("r", secs(3)).await.unwrap();
        assert!(!has_key(&stage.network.state(), PRIMARY, TERM));

        let replica = stage.add_replica();
        pass(10_000).await;
        assert!(has_key(&stage.network.state(), replica, TERM));

        stage.network.change(|state| state.stop(replica));
        pass(10_000).await;
        assert!(guard.is_held());
        Vec::new()
    });
}

#[test]
fn partitions_share_the_work_among_the_shards_and_a_failover_stops_only_its_own_names() {
    /// Tries 300 names at once, and returns how many tries fail.
    async fn failed_tries(redlock: &FifoRedlock) -> usize {
        let tries = (0..300).map(|number| redlock.try_lock(format!("invoice:{number}"), secs(3)));
        let outcomes = join_all(tries).await;
        outcomes.iter().filter(|outcome| outcome.is_err()).count()
    }

    fn is_paused(node: &NodeHealth) -> bool {
        let cause = node.problem().map(|problem| &problem.cause);
        matches!(cause, Some(Cause::Failover { .. } | Cause::Down(_)))
    }

    let setup = Setup {
        partitions: 6,
        ..CLUSTER
    };

    assert_kept(setup, async |stage| {
        let redlock = stage.redlock(0).clone();
        assert_eq!(failed_tries(&redlock).await, 0);

        // A client that has died is awaited in vain.
        let victim = stage.processes.pop().unwrap();
        pass(1000).await;
        victim.life.end();
        stage.fail_over(Failover::Crash, &[0; CLIENTS]);
        pass(2500).await;

        // One shard of three has a third of the partitions, and about a third of the names.
        let health = redlock.health();
        let paused = health.nodes().iter().filter(|node| is_paused(node));
        assert_eq!(paused.count(), 2);
        assert!((80..=120).contains(&failed_tries(&redlock).await));
        Vec::new()
    });
}

#[test]
fn s9_a_new_client_leaves_a_restarted_primary_whose_address_moves_during_its_grace() {
    assert_kept(USUAL, async |stage| {
        stage.kill(0);

        // Only on host 0 does the address still lead to the restarted primary.
        stage.network.change(|state| {
            faults::restart(state, PRIMARY, Keeps::Nothing);
            state.fleet.promote(REPLICA);
            for host in &mut state.hosts[1..] {
                point_address(host, REPLICA);
            }
        });
        stage.replace(0);
        let latecomer = stage.start_lasting_rival(0);
        pass(2000).await;

        point_address(&mut stage.network.state().hosts[0], REPLICA);
        vec![latecomer, stage.start_lasting_rival(1)]
    });
}

/// No replica returns to the primary, so the new client takes it for a lone server. Its look-ups
/// then fail, so it cannot see the address move.
#[test]
fn s9_a_new_client_leaves_a_restarted_primary_whose_address_moves_after_its_grace() {
    let setup = Setup {
        replicas: 1,
        ..USUAL
    };

    assert_kept(setup, async |stage| {
        stage.restart_primary_unnoticed().await;
        stage.network.change(|state| state.fleet.promote(REPLICA));

        stage.replace(0);
        let latecomer = stage.start_lasting_rival(0);
        pass(3 * TTL).await;
        assert!(stage.latest_call_was_granted());

        stage.blind(0, 30_000);
        for host in &mut stage.network.state().hosts {
            point_address(host, REPLICA);
        }
        vec![latecomer, stage.start_lasting_rival(1)]
    });
}

/// The replica lists all the old members, but the restarted primary's grace ends during its lease.
#[test]
fn s9_no_term_opens_early_if_its_predecessor_may_have_restarted_and_granted_locks() {
    let setup = Setup {
        replicas: 1,
        grace: 3000,
        ..SENTINEL
    };

    assert_kept(setup, async |stage| {
        stage.restart_primary_unnoticed().await;
        stage.replace(0);
        let latecomer = stage.start_lasting_rival(0);
        pass(3000).await;

        // The latecomer reaches only the restarted primary, and so misses the failover.
        let server_count = stage.network.state().fleet.servers.len();
        for server in PRIMARY + 1..server_count {
            stage.cut(0, server, 20_000);
        }
        stage
            .network
            .change(|state| stage.promote_and_announce(state, REPLICA));

        vec![latecomer, stage.start_lasting_rival(1)]
    });
}

#[test]
fn a_lease_with_a_short_max_hold_does_not_prolong_the_pause() {
    assert_kept(LONG_GRACE, async |stage| {
        let request = stage.redlock(0).lock("r", secs(30));
        let _guard = request.max_hold(secs(20)).await.unwrap();

        stage.fail_over(Failover::Planned, &[0; CLIENTS]);
        stage.expect_lock(PAUSE, 0, secs(3)).await;
        Vec::new()
    });
}

#[test]
fn f1_waiters_that_stood_aside_during_an_outage_return_before_the_term_opens() {
    assert_kept(LONG_GRACE, async |stage| {
        // The first waiter is the last to reach the successor.
        *stage.network.state().link(1, REPLICA) = routes::link((150, 150));
        let mut waiters = Waiters::default();
        for client in 0..CLIENTS {
            waiters.enqueue(stage, client, RESOURCE, 3000, 5000).await;
        }

        // The outage is longer than a waiter ttl.
        stage.network.change(|state| state.stop(PRIMARY));
        pass(8000).await;
        stage
            .network
            .change(|state| stage.promote_and_announce(state, REPLICA));

        join_all(waiters.tasks).await;
        stage.sim.with(|world| check_order(world, &waiters.calls));
        Vec::new()
    });
}

#[test]
fn a_client_that_is_not_yet_admitted_leaves_no_entry_when_it_shuts_down() {
    assert_kept(USUAL, async |stage| {
        // Neither the replicas nor a member can admit the job.
        stage.stall(REPLICA, 60_000);
        stage.kill_all();

        let job = stage.start(0);
        pass(1000).await;
        job.redlock.shutdown(secs(1)).await.unwrap();
        job.life.end();

        // Only the entries of the dead clients are left.
        let [_record, ends, ..] = term_keys("");
        let store = stage.network.state().fleet.servers[PRIMARY].store.clone();
        assert_eq!(store.members(0, &ends).unwrap().len(), CLIENTS);

        stage.processes = vec![stage.start(1)];
        Vec::new()
    });
}

#[test]
fn s9_a_client_leaves_a_member_of_a_cluster_whose_host_name_has_passed_to_another() {
    assert_kept(CLUSTER, async |stage| {
        let holder = stage.start_holder().await;
        let shard = stage.sim.with(|world| stage.group.busy_shard(world));

        stage.network.change(|state| {
            let deployment = &mut stage.group.truth().deployment;
            let old = deployment.shards[shard].primary;
            let new = state.fleet.add(ServerMode::Cluster);

            // Every server but the old primary learns of the new one.
            let stale_view = deployment.shards.clone();
            deployment.shards[shard].primary = new;
            deployment.announce(state);
            state.fleet.servers[old].view = stale_view;

            // The new primary has the old one's host name.
            state.fleet.servers[new].announced_as = old;
            for host in &mut state.hosts {
                host.names.insert(host_name(old), [new].into());
            }
        });

        stage.replace(1);
        vec![holder, stage.start_rival(1)]
    });
}

#[test]
fn s9_a_young_server_needs_look_ups_until_one_shows_that_it_has_kept_its_address() {
    assert_kept(LONE, async |stage| {
        stage.restart_primary_empty();
        pass(30_000).await;

        // Client 0 is blind from the server's first minute until well after its youth.
        let youth = as_millis(YOUNG);
        stage.blind(0, youth + 100_000);
        pass(youth + 20_000).await;

        // Client 1 has made a look-up since then, and needs no more.
        stage.blind(1, 60_000);
        pass(30_000).await;

        let health = stage.health(0);
        assert!(health.contains("no look-up confirms"), "{health}");
        stage.assert_locks(1).await;
        Vec::new()
    });
}

#[test]
fn l6_a_resolver_that_takes_five_seconds_costs_no_lease_and_no_pause() {
    assert_kept(LONG_GRACE, async |stage| {
        let guard = stage.redlock(0).lock("r", secs(3)).await.unwrap();
        for host in &mut stage.network.state().hosts {
            host.dns_delay = secs(5);
        }

        // A busy client gets its locks at once for a whole minute.
        for _ in 0..240 {
            stage.assert_locks(0).await;
            pass(250).await;
        }
        assert!(guard.is_held());

        // A new client and an idle one wait for one look-up at most.
        stage.replace(2);
        for client in [2, 1] {
            stage.expect_lock(PAUSE, client, secs(7)).await;
        }
        Vec::new()
    });
}

#[test]
fn a_client_that_was_frozen_for_longer_than_its_entry_waits_for_its_new_connection() {
    assert_kept(USUAL, async |stage| {
        stage
            .sim
            .with(|world| chaos::pause(world, 0, 40_000, String::new()));
        pass(40_000).await;

        stage.assert_locks(0).await;
        Vec::new()
    });
}

#[test]
fn a_restarted_primary_is_not_reported_as_a_failover() {
    assert_kept(SENTINEL, async |stage| {
        stage.restart_primary_empty();
        pass(2000).await;

        let health = stage.health(0);
        assert!(health.contains("started recently"), "{health}");
        assert!(!health.contains("failover"), "{health}");
        Vec::new()
    });
}

/// Many releases come between the stall of the replicas and the failover. At full size, they are
/// more than a client keeps.
#[test]
fn l9_the_releases_of_the_oldest_requests_are_repeated_and_keep_their_holds() {
    let ttl = secs(6);

    assert_kept(LONG_GRACE, async |stage| {
        let redlock = stage.redlock(0).clone();
        let other = stage.redlock(1).clone();
        let busy = redlock.lock("busy", ttl).await.unwrap();
        let tick = redlock.lock("tick", ttl).min_hold(10 * ttl).await.unwrap();

        stage.stall_replicas(60_000);
        busy.release().await.unwrap();
        tick.release().await.unwrap();

        let mut newer = Vec::new();
        for number in 0..test_support::size(100, CAPACITY + 100) {
            let request = redlock.lock(format!("fresh {number}"), ttl);
            newer.push(tokio::spawn(request.run(|_| async {})));
        }
        for outcome in join_all(newer).await {
            outcome.unwrap().unwrap();
        }

        stage.fail_over(Failover::Crash, &[0; CLIENTS]);
        pass(2000).await;

        assert!(other.try_lock("busy", ttl).await.is_ok());
        assert!(other.try_lock("tick", ttl).await.unwrap_err().is_busy());
        Vec::new()
    });
}

#[test]
fn s3_a_failover_repeats_no_release_of_a_lease_that_is_left_to_expire() {
    assert_kept(LONG_GRACE, async |stage| {
        let leaver = stage.processes.pop().unwrap();
        let request = leaver.redlock.lock("work", secs(30)).wait_forever();

        // A ticket that leaves its turn unused releases its vote, and takes it again later.
        let mut ticket = request.enqueue().await.unwrap();
        pass(6000).await;
        let _guard = ticket.acquire().await.unwrap();
        leaver.redlock.shutdown(secs(1)).await.unwrap_err();

        stage.fail_over(Failover::Planned, &[0; CLIENTS]);
        let rival = stage.redlock(0).lock("work", secs(30));
        assert!(rival.wait_timeout(secs(20)).await.is_err());
        Vec::new()
    });
}

/// The proxy has forwarded the command, so the client's entry may be gone.
#[test]
fn s9_a_client_whose_leave_got_a_bare_error_does_not_stay_a_member() {
    assert_kept(USUAL, async |stage| {
        let leaves = Arc::new(AtomicUsize::new(0));
        let counter = leaves.clone();
        *stage.network.tap.lock().unwrap() = Some(Box::new(move |exchange, reply| {
            if exchange.words.iter().any(|word| word == "leave") {
                counter.fetch_add(1, Ordering::Relaxed);
                *reply = Err("ERR upstream timed out".to_owned());
            }
        }));

        let leaver = stage.processes.pop().unwrap();
        leaver.redlock.shutdown(secs(5)).await.unwrap();

        assert_eq!(leaves.load(Ordering::Relaxed), 1);
        Vec::new()
    });
}

//! Each step of the page *Changing the nodes*, taken by one process after the other while all of them contend.

use std::time::Duration;

use redlock_fifo::BuildError;
use tokio::time::sleep;

use test_support::Server;

use crate::{
    clients::{patient, servers, until},
    events::Listener,
    process::Worker,
    rounds::{Rounds, TTL},
};

const GRACE: Duration = TTL;
const PROCESSES: usize = 8;

/// How many clients listen on a server.
pub(crate) fn listening(server: &Server) -> usize {
    let channels = server.command(&["PUBSUB", "CHANNELS", "redlock-fifo:????????????"]);
    channels.as_sequence().expect("a list").len()
}

/// The lists of nodes that the clients of a server have, as the page asks for them.
fn lists(server: &Server) -> usize {
    let channels = server.command(&["PUBSUB", "CHANNELS", "redlock-fifo:nodes:*"]);
    channels.as_sequence().expect("a list").len()
}

/// A list of nodes, and the next one for clients between two.
type Step<'a> = (&'a [usize], &'a [usize]);

/// A process that contends on the nodes of a step.
fn contender(servers: &[Server], (nodes, next): Step<'_>) -> Worker {
    let urls: Vec<_> = nodes.iter().map(|node| servers[*node].url()).collect();
    let mut settings = vec![format!("restart_grace={}", GRACE.as_millis())];
    settings.extend(next.iter().map(|node| format!("next={}", servers[*node].url())));
    let mut worker = Worker::start_at(&urls, &settings.join(","));
    worker.order("rounds");
    worker
}

/// Takes the steps by replacing one process after the other.
async fn roll_out(servers: &[Server], steps: &[Step<'_>]) {
    let mut rounds = Rounds::default();
    let mut workers = [(); PROCESSES].map(|()| contender(servers, steps[0]));
    for step in &steps[1..] {
        for worker in &mut workers {
            rounds.stop(worker);
            *worker = contender(servers, *step);
            rounds.await_turn(worker);
        }
        // By which the page tells that no client has the former list.
        for (node, server) in servers.iter().enumerate() {
            let told = usize::from(step.0.contains(&node) || step.1.contains(&node));
            until("all have the new list", || lists(server) == told).await;
        }
        // As the page has it: a lease of a client that was killed would stand on the former nodes for so long.
        sleep(GRACE).await;
    }
    workers.iter_mut().for_each(|worker| rounds.stop(worker));
}

#[tokio::test]
async fn s1_a_node_is_replaced_by_adding_one_and_then_removing_one() {
    roll_out(&servers(4), &[(&[0, 1, 2], &[]), (&[0, 1, 2, 3], &[]), (&[0, 1, 3], &[])]).await;
}

#[tokio::test]
async fn s1_all_nodes_are_replaced_by_clients_that_ask_both_lists() {
    let (old, new): (&[usize], &[usize]) = (&[0, 1, 2], &[3, 4, 5]);
    roll_out(&servers(6), &[(old, &[]), (old, new), (new, &[])]).await;
}

#[tokio::test]
async fn s1_one_node_becomes_three_and_three_become_five_one_by_one() {
    let steps: [&[usize]; 5] = [&[0], &[0, 1], &[0, 1, 2], &[0, 1, 2, 3], &[0, 1, 2, 3, 4]];
    let steps = steps.map(|nodes| (nodes, [].as_slice()));
    roll_out(&servers(5), &steps).await;
}

#[tokio::test]
async fn s1_l6_f2_all_servers_are_replaced_under_their_names_beside_a_lease_and_a_line() {
    let servers = servers(3);
    let mut rounds = Rounds::default();
    let mut workers = [(); PROCESSES].map(|()| contender(&servers, (&[0, 1, 2], &[])));
    // The first process holds, and the others stand in line. The ttl outlasts any pause of a busy machine; the lease
    // and the line still have to be written to each new server.
    let lock = "lock held 10000";
    let token_of = |locked: Vec<String>| locked[1].parse::<u64>().expect("a token");
    workers[0].order(lock);
    let mut token = token_of(rounds.expect(&workers[0], "locked"));
    let has_line = |server: &Server, waiters: usize| {
        server.number(&["EXISTS", "held"]) == 1
            && server.number(&["ZCARD", "{held}:redlock-fifo:queue"]) == waiters as i64
    };
    for (place, worker) in workers.iter_mut().enumerate().skip(1) {
        worker.order(lock);
        until("it is in line", || servers.iter().all(|server| has_line(server, place))).await;
    }
    for server in &servers {
        server.kill();
        workers.iter().for_each(|worker| rounds.await_turn(worker));
        sleep(GRACE).await;
        server.restart();
        // Its vote counts again then.
        sleep(GRACE + Duration::from_secs(1)).await;
        until("the line is back", || has_line(server, PROCESSES - 1)).await;
    }
    workers[0].order("held held");
    assert_eq!(rounds.expect(&workers[0], "held"), ["true"], "L6");
    for (place, worker) in workers.iter_mut().enumerate() {
        if place > 0 {
            // F1, F2: a process that was served out of turn would keep the lock from this one.
            let next = token_of(rounds.expect(worker, "locked"));
            assert!(next > std::mem::replace(&mut token, next), "S2");
        }
        worker.order("release held");
        rounds.expect(worker, "released");
    }
    workers.iter_mut().for_each(|worker| rounds.stop(worker));
}

#[tokio::test]
async fn s1_clients_with_colliding_lists_of_nodes_are_warned_of_or_refused() {
    let servers = servers(4);
    let with =
        |nodes: &[usize]| nodes.iter().fold(patient(), |it, node| it.node(servers[*node].url()));
    let _present = with(&[0, 1, 2]).connect().await.expect("connected");
    until("it tells its list", || servers[..3].iter().all(|server| lists(server) == 1)).await;
    let strict = |nodes: &[usize]| with(nodes).refuse_other_nodes(true).connect();
    let refused = strict(&[0, 1, 3]).await.expect_err("they collide");
    assert!(matches!(refused, BuildError::OtherNodes { .. }), "{refused}");
    assert!(
        refused.to_string().contains(&servers[3].url().replace("redis+unix://", "")),
        "{refused}"
    );
    strict(&[0, 1, 2, 3]).await.expect("one more");

    let (listener, _default) = Listener::listen();
    // It has another run id now, which the clients find out one after the other.
    servers[2].kill();
    servers[2].restart();
    strict(&[0, 1, 2]).await.expect("the same nodes");
    let _other = with(&[0, 1, 3]).connect().await.expect("connected");
    let warning = "another client uses different nodes";
    until("warned", || listener.names().iter().any(|name| name == warning)).await;
    // Whichever of the two it was.
    let told = listener.told();
    let told = told.iter().find(|told| told.name() == warning).expect("one");
    let ends =
        |list: &str, node: usize| list.contains(&servers[node].url().replace("redis+unix://", ""));
    let (own, other) = (told.get("own"), told.get("other"));
    assert!(ends(own, 3) && ends(other, 2) || ends(own, 2) && ends(other, 3), "{told:?}");
}

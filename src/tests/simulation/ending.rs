//! The end of a run, and the promises that show only then: no waiter is left over (L1), a shutdown
//! releases everything (C3), and no key and no task remains (C1).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::{task::JoinHandle, time::timeout};

use super::{
    count::judged,
    history::{History, Ms, NOBODY, What},
    stage::Process,
    work::Cut,
    world::{Sim, World},
};

/// How long the workers may take to finish, once all faults have healed.
const WORKERS_END_WITHIN: Duration = Duration::from_secs(180);

/// How long a shutdown may take.
pub(super) const SHUTDOWN_ENDS_WITHIN: Duration = Duration::from_secs(60);

/// For how many milliseconds after a node recovers a shutdown may still give up on it: the pause
/// before a failed release is retried, plus a margin.
const GIVEN_UP: Ms = 1200;

/// L1: once all faults have healed, every waiter is served or gives up. Waits for that, and ends
/// the workers that remain.
pub(super) async fn finish_workers(sim: &Sim, mut workers: Vec<JoinHandle<()>>) {
    let all_finish = async {
        for worker in &mut workers {
            worker.await.expect("a worker that does not panic");
        }
    };
    let outcome = timeout(WORKERS_END_WITHIN, all_finish).await;
    if outcome.is_err() {
        sim.with(report_starved_calls);
    }

    for worker in workers {
        worker.abort();
    }
}

/// Reports the calls that still wait, unless their client is dead or its settings allow no
/// progress.
fn report_starved_calls(world: &mut World) {
    for number in pending_calls(&world.history) {
        let call = world.history.call(number);
        let settings = world.history.settings_of(number);
        let can_progress = settings.answers_in_time(call.ttl) && settings.waits_in_time(call.ttl);

        if can_progress && !world.lives[call.client].is_dead() {
            let what = "it still waits minutes after all has healed".to_owned();
            world.broken("L1", &[number], what);
        }
    }
}

/// The calls that have asked, and have neither returned nor been dropped or forgotten.
fn pending_calls(history: &History) -> BTreeSet<u16> {
    let mut pending = BTreeSet::new();

    for note in &history.notes {
        match note.what {
            What::Asks(call) => {
                pending.insert(call);
            }
            What::Granted(call, _)
            | What::FoundTaken(call)
            | What::Failed(call, _)
            | What::GaveUp(call)
            | What::Forgotten(call) => {
                pending.remove(&call);
            }
            _ => {}
        }
    }

    pending
}

/// C3: a shutdown ends, and waits for the nodes to confirm its releases. Shuts down each live
/// client in turn, and checks that.
pub(super) async fn shut_down(sim: &Sim, processes: &[Process]) {
    for (client, Process { redlock, life }) in processes.iter().enumerate() {
        if life.is_dead() {
            continue;
        }

        // Half of the clients also show that a shutdown continues if its future is dropped.
        if client.is_multiple_of(2) {
            let _ = Cut::new(redlock.shutdown(Duration::MAX), 1, NOBODY).await;
        }

        let outcome = timeout(SHUTDOWN_ENDS_WITHIN, redlock.shutdown(Duration::MAX)).await;
        if outcome.is_err() {
            let what = format!("the shutdown of client {client} has no end");
            sim.with(|world| world.broken("C3", &[], what));
        }

        sim.look_at_guards();
        sim.with(|world| report_leftovers(world, client));
    }
}

/// Reports the votes and places that `client` has left on the nodes, and should have waited for.
fn report_leftovers(world: &mut World, client: usize) {
    for (number, nodes) in nodes_by_call(world) {
        let call = world.history.call(number);
        let settings = world.history.settings_of(number);
        // A shutdown takes no lease from a guard that is still valid.
        if call.client != client || world.has_guard(number) {
            continue;
        }

        let is_released_on_quorum = settings.nodes - nodes.len() >= settings.quorum;
        let is_reachable = |node: &usize| world.healthy_for(client, *node) > GIVEN_UP;
        // A release that reaches a node after its deadline does nothing there.
        let could_release =
            nodes.iter().any(is_reachable) && settings.answers_in_time(call.first_ttl);

        if could_release || !is_released_on_quorum {
            let what = format!("client {client} has shut down, and left this");
            world.broken("C3", &[number], what);
        }
    }
}

/// The nodes on which each call has a vote or a place. What a node has restored in a restart does
/// not count, because its data may be from before the release.
fn nodes_by_call(world: &World) -> BTreeMap<u16, Vec<usize>> {
    let mut nodes: BTreeMap<u16, Vec<usize>> = BTreeMap::new();

    for (node, server) in world.servers.iter().enumerate() {
        for call in server.calls(world.now()).difference(&server.restored) {
            nodes.entry(*call).or_default().push(node);
        }
    }

    nodes
}

/// How long it takes until every vote and every queue of a run has expired.
pub(super) fn time_to_expire(history: &History) -> Duration {
    const MARGIN: Ms = 2000;

    let ephemeral_ttl = history.settings.ephemeral_ttl;
    let ttls = history.calls.iter().map(|call| call.longest_ttl);
    let longest_entry = ttls.max().unwrap_or(0).max(ephemeral_ttl);

    // A queue lasts twice as long as its last place, which may be a holder's. The stale entries of
    // a node that lost its last second expire with the queue.
    let queue_lifetime = 2 * longest_entry + ephemeral_ttl;
    let in_flight = history.settings.max_in_flight();
    Duration::from_millis(queue_lifetime + in_flight + MARGIN)
}

/// C1: once all clients are gone and everything has expired, no key and no task is left.
pub(super) async fn report_residue(sim: &Sim) {
    // The tasks that were just aborted need a turn to end.
    tokio::task::yield_now().await;
    let tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    // Only the agenda's task should be alive; the current future is not a task.
    let has_tasks = tasks > 1;

    sim.with(|world| {
        let now = world.now();
        let servers = &world.servers;
        let calls: Vec<u16> = servers
            .iter()
            .flat_map(|server| server.calls(now))
            .collect();
        let has_keys = servers.iter().any(|server| server.is_used(now));

        judged("C1");
        if has_tasks || has_keys || !calls.is_empty() {
            let what = format!("keys, or some of {tasks} tasks, are left");
            world.broken("C1", &calls, what);
        }
    });
}

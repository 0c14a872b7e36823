//! When a waiter is disconnected, which lets later ones pass it (F1, F2).
//!
//! This sweep keeps no record of the places on the servers. It samples the clients and the network
//! instead.

use std::{collections::BTreeMap, time::Duration};

use super::{
    invariant::{Clients, Vote, has_vote, server_with_run_id},
    stage::pass,
};
use crate::{
    driver::Table,
    proto::{
        quorum::NodeIndex,
        request::{Cx, Request},
    },
    testing::{network::NetworkState, server::ServerId},
    tests::simulation::{
        history::{History, Ms, NOBODY, Out, What},
        promises::order::{DISCONNECTED, Overtaking, RESTART, UNPOLLED},
        rng::call_of,
        routes::connections,
        world::{Sim, World},
    },
};

const INTERVAL: Ms = 50;

/// How long a waiter needs to return: a lost call's deadline, a retry, and a few round trips.
const RETURN: Ms = 800;

/// A client notices a dropped reply after three calls have timed out.
const SHIFT_NOTICED: Ms = 6000;

/// The exception of F1 that covers an overtaking.
pub(super) fn exception(history: &History, overtaking: Overtaking) -> Option<&'static str> {
    let was_away = |since| {
        overtaking.was_ever(history, since, |what| match what {
            What::Away(_) => Some(true),
            What::Back(_) => Some(false),
            _ => None,
        })
    };

    // The later call may have got its votes long before it took the lock.
    let later_notes = history
        .of(overtaking.later)
        .filter(|note| note.at <= overtaking.at);
    let last_votes = later_notes
        .filter(|note| matches!(note.what, What::HasVotes(_)))
        .last();
    let since = last_votes.map_or(overtaking.at, |note| note.at) - 2 * INTERVAL;

    let has_had_turn = history
        .of(overtaking.first)
        .any(|note| note.at <= overtaking.at && matches!(note.what, What::HasVotes(_)));

    if was_away(since) {
        Some(DISCONNECTED)
    } else if has_had_turn && overtaking.was_unpolled(history, since) {
        Some(UNPOLLED)
    } else if overtaking.is_across_restart(history) {
        Some(RESTART)
    } else {
        None
    }
}

/// What the last sample has shown of a call.
#[derive(Default)]
struct Presence {
    /// The session over which the call reached each node.
    sessions: Vec<Option<u64>>,
    /// The server process that each node has last led to.
    servers: BTreeMap<NodeIndex, Option<u64>>,
    /// While the call is away, when it counts as back.
    back_at: Option<Ms>,
    has_votes: bool,
}

/// Samples the requests of all clients, for ever.
pub(super) async fn watch(clients: Clients, sim: Sim) {
    let mut calls: BTreeMap<u16, Presence> = BTreeMap::new();
    loop {
        pass(INTERVAL).await;
        for client in clients.living() {
            for table in client.tables() {
                table.visit(|request, cx| {
                    let call = call_of(request.id().text()).unwrap();
                    if call != NOBODY && request.ended().is_none() {
                        let presence = calls.entry(call).or_default();
                        presence.sample(&mut sim.world(), call, request, table, cx);
                    }
                });
            }
        }
    }
}

impl Presence {
    /// Notes what has changed for `call` since the last sample.
    fn sample(
        &mut self,
        world: &mut World,
        call: u16,
        request: &Request,
        table: &Table,
        cx: Cx<'_>,
    ) {
        // A call that is away may hear of its votes long after it has got them.
        let is_away = self.back_at.is_some();
        let has_votes = request.counts_until(cx.now).is_some()
            || (is_away && has_vote_on_a_server(world, request, table));

        // The requests of a `lock_all` share one number, so only its first votes are noted.
        let is_in_lock_all = world.history.call(call).is_in_lock_all;
        if has_votes && !self.has_votes {
            world.note(What::HasVotes(call));
        }
        self.has_votes = has_votes || (self.has_votes && is_in_lock_all);

        if !request.waits() || is_in_lock_all {
            return;
        }
        if world.recorded_call(request).is_some() {
            world.note(What::Recorded(call));
        }

        self.note_new_servers(world, call, cx);

        let host = world.history.call(call).client;
        let sessions: Vec<_> = cx
            .nodes
            .indices()
            .map(|node| working_session(world, host, table, node, cx))
            .collect();
        let is_steady = |node: &NodeIndex| {
            sessions[*node].is_some()
                && self
                    .sessions
                    .get(*node)
                    .is_none_or(|last| *last == sessions[*node])
        };
        let is_connected = cx.nodes.indices().filter(is_steady).count() >= table.quorum().size();
        self.sessions = sessions;

        // A waiter on a new primary that is still closed is away from the old one, which may still
        // grant. It needs no time to return when the new one opens.
        let now = world.now();
        let back_at = if is_connected {
            cx.nodes.is_paused(cx.now).then_some(now + INTERVAL)
        } else {
            Some(now + RETURN)
        };
        if back_at.is_some() && self.back_at.is_none() {
            world.note(What::Away(call));
        }
        self.back_at = self.back_at.max(back_at);
        if self.back_at.take_if(|back_at| *back_at <= now).is_some() {
            world.note(What::Back(call));
        }
    }

    /// Notes each node that has restarted or failed over, and so may have forgotten the call.
    fn note_new_servers(&mut self, world: &mut World, call: u16, cx: Cx<'_>) {
        for node in cx.nodes.indices() {
            let Ok(session) = cx.nodes.session(node) else {
                continue;
            };
            let server = session.incarnation.id;
            if self
                .servers
                .insert(node, server)
                .is_some_and(|last| last != server)
            {
                world.note(What::Out {
                    call,
                    node,
                    why: Out::Forgot,
                });
            }
        }
    }
}

/// Whether one of the servers that a client uses has voted for its `request`.
fn has_vote_on_a_server(world: &World, request: &Request, table: &Table) -> bool {
    let fleet = &mut world.network.state().fleet;
    let mut has_voted = |node: NodeIndex| {
        let (run_id, key_tag) = table.nodes[node].trusted()?;
        let server = server_with_run_id(fleet, &run_id)?;
        has_vote(fleet, server, &key_tag, &Vote::new(request, node))
    };

    (0..table.nodes.len()).any(|node| has_voted(node) == Some(true))
}

/// The session over which `host` reaches `node`, if that server is confirmed and answers in time.
fn working_session(
    world: &World,
    host: usize,
    table: &Table,
    node: NodeIndex,
    cx: Cx<'_>,
) -> Option<u64> {
    let session = cx.nodes.session(node).ok()?;
    let (run_id, _) = table.nodes[node].trusted()?;
    let may_be_shifted = world
        .misplaced_at
        .get(&host)
        .is_some_and(|at| world.now() < at + SHIFT_NOTICED);
    if world.lives[host].is_paused() || may_be_shifted {
        return None;
    }

    let mut state = world.network.state();
    let server = server_with_run_id(&state.fleet, &run_id)?;
    answers_in_time(&mut state, host, server).then_some(session.id)
}

fn answers_in_time(state: &mut NetworkState, host: usize, server: ServerId) -> bool {
    let link = state.link(host, server);
    let is_link_sound = link.loss == 0 && !link.blocks_commands && !link.blocks_replies;

    // A proxy may have moved the connection to another server, before the client has noticed.
    let is_connected = connections(state, host, server).next().is_some();

    // A message that was delayed earlier still holds up those behind it.
    let soon = state.fleet.now() + Duration::from_millis(INTERVAL);
    let is_congested = connections(state, host, server).any(|connection| {
        connection.last_reply > soon
            || connection
                .commands
                .iter()
                .any(|(arrival, _)| *arrival > soon)
    });

    is_link_sound
        && is_connected
        && !is_congested
        && state.fleet.is_running(server)
        && !state.fleet.servers[server].refuses_writes
}

//! The routes between clients and independent servers: their faults, and for how long each has been
//! healthy.
//!
//! The network itself is that of `crate::testing`. A client's host has the client's index.

use std::time::Duration;

use super::{count::count, history::Ms, life::Life, rng::SeededRng, world::World};
use crate::{
    error::SessionEnd,
    testing::{
        network::{Link, Misplacement, NetworkState, Socket},
        resp::bulk,
        server::Condition,
    },
};

/// How long a server takes at most to notice that a connection has ended.
pub(super) const NOTICED: Ms = 1500;

/// The arrival time of a message that is held back until [`World::deliver`].
const HELD_BACK: Duration = Duration::MAX;

/// A link on which a message takes from `least` to `most`.
pub(super) fn link((least, most): (Ms, Ms)) -> Link {
    Link {
        delay: Duration::from_millis(least)..=Duration::from_millis(most),
        ..Link::default()
    }
}

impl World {
    /// Notes which of a client's connections have come or gone.
    pub(super) fn look_at_connections(&mut self, life: &Life) {
        let Some(client) = self.lives.iter().position(|other| other == life) else {
            return;
        };
        let Some(redlock) = self.clients.get(client).cloned() else {
            return;
        };

        let listed_nodes = self.history.own[client].listed_nodes();
        for (node, handle) in listed_nodes.zip(&redlock.client.table.nodes) {
            let status = handle.status();
            let session_id = status.session.as_ref().ok().map(|session| session.id);
            let route = &self.routes[client][node];

            // A new route does not stay perfect while its server is down.
            let is_down = self.servers[node].condition() != Condition::Running;
            let has_changed = route.session_id != session_id || (route.is_new && is_down);
            if !has_changed {
                continue;
            }

            if status.session == Err(SessionEnd::Silent.into()) {
                count("connection replaced after timeouts");
            }
            self.on_session_changed(client, node, session_id, is_down);
        }
    }

    /// Starts the route's health afresh, with the session `session_id` or with none.
    fn on_session_changed(
        &mut self,
        client: usize,
        node: usize,
        session_id: Option<u64>,
        is_down: bool,
    ) {
        let now = self.now();
        let route = &mut self.routes[client][node];

        let has_restarted = route.session_changed_at < self.servers[node].started;
        if route.session_id.is_some() && has_restarted {
            route.noticed_restart_at = now;
        }

        route.session_id = session_id;
        route.session_changed_at = now;
        route.is_shifted = false;
        if session_id.is_some() || is_down {
            route.is_new = false;
        }
        self.end_health(client, node);
        self.apply_link(client, node);
    }

    /// For how long the client and the node have both been alive, with all messages on time.
    pub(super) fn healthy_for(&self, client: usize, node: usize) -> Ms {
        match self.routes[client][node].healthy_since {
            Some(since) => self.now().saturating_sub(since),
            None => 0,
        }
    }

    /// Updates the route's health. Call this after anything that may have changed it.
    fn review(&mut self, client: usize, node: usize) {
        if !self.is_healthy(client, node) {
            self.end_health(client, node);
        } else if self.routes[client][node].healthy_since.is_none() {
            // A message that was delayed earlier still holds up those behind it.
            let clear_from = self.now().max(self.last_arrival(client, node));
            self.routes[client][node].healthy_since = Some(clear_from);
            self.history
                .health
                .entry((client, node))
                .or_default()
                .push(clear_from..Ms::MAX);
        }
    }

    fn end_health(&mut self, client: usize, node: usize) {
        let now = self.now();
        if self.routes[client][node].healthy_since.take().is_some() {
            let spells = self.history.health.get_mut(&(client, node)).unwrap();
            spells.last_mut().unwrap().end = now;
        }
    }

    /// Whether both ends run and are connected, and new messages between them arrive in time.
    fn is_healthy(&self, client: usize, node: usize) -> bool {
        let life = &self.lives[client];
        let is_client_running = !life.is_dead() && !life.is_paused() && !life.is_starved();
        let is_server_running = self.servers[node]
            .read(|server| server.condition == Condition::Running && !server.refuses_writes);

        let route = &self.routes[client][node];
        let is_link_sound = route.link.delay.end() <= route.sound.delay.end()
            && route.link.loss == 0
            && !route.link.blocks_commands
            && !route.link.blocks_replies
            && !route.is_shifted;

        is_client_running && is_server_running && is_link_sound && route.session_id.is_some()
    }

    /// When the last message that is under way on a route arrives, rounded up.
    fn last_arrival(&self, client: usize, node: usize) -> Ms {
        let mut arrivals = Vec::new();
        for connection in connections(&mut self.network.state(), client, node) {
            arrivals.extend(connection.commands.iter().map(|(arrival, _)| *arrival));
            arrivals.push(connection.last_reply);
        }
        arrivals.retain(|arrival| *arrival != HELD_BACK);

        let last = arrivals.into_iter().max().unwrap_or_default();
        last.as_micros().div_ceil(1000) as Ms
    }

    pub(super) fn review_node(&mut self, node: usize) {
        for client in self.client_indices() {
            self.review(client, node);
        }
    }

    pub(super) fn review_client(&mut self, client: usize) {
        for node in self.nodes() {
            self.review(client, node);
        }
    }

    pub(super) fn change_link(
        &mut self,
        client: usize,
        node: usize,
        change: impl FnOnce(&mut Link),
    ) {
        change(&mut self.routes[client][node].link);
        self.apply_link(client, node);
    }

    /// Passes the route's link on to the network.
    fn apply_link(&mut self, client: usize, node: usize) {
        let route = &self.routes[client][node];
        let link = if route.is_new {
            Link::default()
        } else {
            route.link.clone()
        };

        self.network
            .change(|state| *state.link(client, node) = link);
        self.review(client, node);
    }

    /// Ends all faults of a link.
    pub(super) fn mend(&mut self, client: usize, node: usize) {
        let sound = self.routes[client][node].sound.clone();
        self.change_link(client, node, |link| *link = sound);
    }

    /// Ends a client's connections to a server. The commands in flight are lost, or still run,
    /// perhaps much later.
    pub(super) fn reset(&mut self, client: usize, node: usize) {
        let now = self.clock.elapsed();
        self.network.change(|state| {
            for connection in connections(state, client, node) {
                reset_connection(connection, &mut self.rng, now);
            }
        });
    }

    /// Adds, drops or repeats the next reply on each connection between a client and a server. That
    /// reply is also late by up to `longest_delay`, so that several calls are open when it arrives.
    pub(super) fn misplace_reply(&mut self, client: usize, server: usize, longest_delay: Ms) {
        let arrival = self.clock.elapsed() + self.rng.millis(longest_delay);
        let misplacement = match self.rng.below(6) {
            0 => Misplacement::Add(Ok(bulk("a torn push"))),
            1 => {
                let code = self.rng.pick(&["OOM", "BUSY", "NOSCRIPT"]);
                Misplacement::Add(Err(format!("{code} of another call")))
            }
            2 | 3 => Misplacement::Drop,
            _ => Misplacement::Repeat,
        };

        for connection in connections(&mut self.network.state(), client, server) {
            connection.misplacement = Some(misplacement.clone());
            connection.last_reply = connection.last_reply.max(arrival);
        }
    }

    /// Ends a session that has outlived a misplaced reply, so that its route counts as healthy again.
    pub(super) fn end_shift(&mut self, client: usize, node: usize) {
        if self.routes[client][node].is_shifted {
            self.reset(client, node);
        }
    }

    /// Replaces a client's connection at once. The commands in flight wait for
    /// [`deliver`](Self::deliver).
    pub(super) fn strand(&mut self, client: usize, node: usize) {
        self.network.change(|state| {
            for connection in connections(state, client, node) {
                for (arrival, _) in &mut connection.commands {
                    *arrival = HELD_BACK;
                }
                close_for_client(connection, Duration::ZERO);
                connection.channel = None;
            }
        });

        self.routes[client][node].is_new = true;
        self.apply_link(client, node);
    }

    /// Delivers all blocked or stranded commands.
    pub(super) fn deliver(&mut self, client: usize, node: usize) {
        self.network.change(|state| {
            for connection in connections(state, client, node) {
                for (arrival, _) in &mut connection.commands {
                    if *arrival == HELD_BACK {
                        *arrival = Duration::ZERO;
                    }
                }
            }
        });

        self.change_link(client, node, |link| link.blocks_commands = false);
    }
}

/// Ends a connection at once for its client, and some time later for its server.
fn reset_connection(connection: &mut Socket, rng: &mut SeededRng, now: Duration) {
    close_for_client(connection, now);

    let longest_delay = rng.pick(&[0, 10, 100, 4000]);
    let are_commands_lost = rng.is(33);
    let delay = rng.millis(longest_delay);
    let has_commands = !connection.commands.is_empty();

    if are_commands_lost {
        if has_commands {
            count("reset, command lost");
        }
        connection.commands.clear();
    } else {
        if has_commands {
            count("reset, command still runs");
        }
        connection.commands.retain(|(_, command)| command.is_some());
        for (arrival, _) in &mut connection.commands {
            *arrival = arrival.saturating_add(delay);
        }

        // The end of the stream waits behind those commands, but the subscription must not outlast
        // `NOTICED`.
        if !delay.is_zero() {
            connection.channel = None;
        }
    }

    // The server may notice much later, and meanwhile sends pushes that nobody reads.
    let longest_unnoticed = rng.pick(&[0, NOTICED]);
    let noticed_at = now + rng.millis(longest_unnoticed);
    connection.commands.push_back((noticed_at, None));
}

/// Drops the replies in flight, and shows the client the end of the stream at the time `at`.
fn close_for_client(connection: &mut Socket, at: Duration) {
    connection.replies = [(at, None)].into();
}

/// A client's connections that a server has not closed yet.
pub(super) fn connections(
    state: &mut NetworkState,
    client: usize,
    server: usize,
) -> impl Iterator<Item = &mut Socket> {
    state.connections.values_mut().filter(move |connection| {
        connection.host == client && connection.server == server && connection.is_open
    })
}

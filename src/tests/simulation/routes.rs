//! The routes between clients and independent servers: their faults, and for how long each has been
//! healthy.
//!
//! The network itself is that of `crate::testing`. A client's host has the client's index.

use std::time::Duration;

use super::{
    count::count,
    history::Ms,
    life::Life,
    world::{Route, Sim, World},
};
use crate::{
    error::SessionEnd,
    testing::{
        network::{Link, NetworkState, Socket},
        server::Condition,
    },
};

/// How long a server takes at most to notice that a connection has ended.
pub(super) const NOTICED: Ms = 1500;

/// A link on which a message takes from `least` to `most`.
pub(super) fn link((least, most): (Ms, Ms)) -> Link {
    Link {
        delay: Duration::from_millis(least)..=Duration::from_millis(most),
        ..Link::default()
    }
}

impl Sim {
    /// Notes which of a client's connections have come or gone.
    pub(super) fn look_at_connections(&self, life: &Life) {
        self.with(|world| {
            let Some(client) = world.lives.iter().position(|it| it == life) else {
                return;
            };
            let Some(redlock) = world.clients.get(client).cloned() else {
                return;
            };
            let lacks = world.history.own[client].lacks;
            let servers = (0..world.servers.len()).filter(|server| Some(*server) != lacks);
            for (server, node) in servers.zip(&redlock.client.table.nodes) {
                let (status, now) = (node.status(), world.now());
                let route = &mut world.routes[client][server];
                let connection = status.session.as_ref().ok().map(|it| it.id);
                let is_down = world.servers[server].condition() != Condition::Running;
                if route.connection == connection && !(route.is_new && is_down) {
                    continue;
                }
                if status.session == Err(SessionEnd::Silent.into()) {
                    count("connection replaced after timeouts");
                }
                if route.connection.is_some() && route.connected < world.servers[server].started {
                    route.noticed_restart = now;
                }
                (route.connection, route.connected, route.healthy) = (connection, now, None);
                route.is_new &= connection.is_none() && !is_down;
                world.change_link(client, server, |_| ());
            }
        });
    }
}

impl World {
    /// For how long the client and the node have both been alive, with all messages on time.
    pub(super) fn healthy_for(&self, client: usize, node: usize) -> Ms {
        self.routes[client][node]
            .healthy
            .map_or(0, |since| self.now().saturating_sub(since))
    }

    /// Updates the route's health. Call this after anything that may have changed it.
    fn review(&mut self, client: usize, node: usize) {
        let life = &self.lives[client];
        let is_awake = !life.is_dead() && !life.is_paused() && !life.is_starved();
        let Route {
            link,
            sound,
            connection,
            healthy,
            ..
        } = &self.routes[client][node];
        let is_sound = link.delay.end() <= sound.delay.end()
            && link.loss == 0
            && !link.blocks_commands
            && !link.blocks_replies
            && self.servers[node].condition() == Condition::Running;
        // A message that was delayed earlier still holds up those behind it.
        let clear_from = || {
            let state = &mut *self.network.state();
            let arrivals = connections(state, client, node).flat_map(|connection| {
                connection
                    .commands
                    .iter()
                    .map(|(at, _)| *at)
                    .chain([connection.last_reply])
            });
            let last = arrivals
                .filter(|at| *at < Duration::MAX)
                .max()
                .unwrap_or_default();
            self.now().max(last.as_micros().div_ceil(1000) as Ms)
        };
        let is_healthy = is_awake && is_sound && connection.is_some();
        self.routes[client][node].healthy = is_healthy.then(|| healthy.unwrap_or_else(clear_from));
    }

    pub(super) fn review_node(&mut self, node: usize) {
        (0..self.routes.len()).for_each(|client| self.review(client, node));
    }

    pub(super) fn review_client(&mut self, client: usize) {
        (0..self.servers.len()).for_each(|node| self.review(client, node));
    }

    pub(super) fn change_link(
        &mut self,
        client: usize,
        node: usize,
        change: impl FnOnce(&mut Link),
    ) {
        let route = &mut self.routes[client][node];
        change(&mut route.link);
        let link = if route.is_new {
            Link::default()
        } else {
            route.link.clone()
        };
        self.network
            .change(|state| *state.link(client, node) = link);
        self.review(client, node);
    }

    pub(super) fn mend(&mut self, client: usize, node: usize) {
        let sound = self.routes[client][node].sound.clone();
        self.change_link(client, node, |link| *link = sound);
    }

    /// Ends a client's connections to a server. The commands in flight are lost, or still run,
    /// perhaps much later.
    pub(super) fn reset(&mut self, client: usize, node: usize) {
        let (network, now) = (self.network.clone(), self.clock.elapsed());
        network.change(|state| {
            for connection in connections(state, client, node) {
                connection.replies = [(now, None)].into();
                let most = self.rng.pick(&[0, 10, 100, 4000]);
                let (is_lost, later) = (self.rng.is(33), self.rng.millis(most));
                if !connection.commands.is_empty() {
                    count(if is_lost {
                        "reset, command lost"
                    } else {
                        "reset, command still runs"
                    });
                }
                connection
                    .commands
                    .retain(|(_, command)| !is_lost && command.is_some());
                connection
                    .commands
                    .iter_mut()
                    .for_each(|(at, _)| *at = at.saturating_add(later));
                // The server may notice much later, and meanwhile sends pushes that nobody reads.
                let most = self.rng.pick(&[0, NOTICED]);
                connection
                    .commands
                    .push_back((now + self.rng.millis(most), None));
                if !is_lost && !later.is_zero() {
                    connection.channel = None;
                }
            }
        });
    }

    /// Replaces a client's connection at once. The commands in flight wait for
    /// [`deliver`](Self::deliver).
    pub(super) fn strand(&mut self, client: usize, node: usize) {
        self.network.change(|state| {
            for connection in connections(state, client, node) {
                connection
                    .commands
                    .iter_mut()
                    .for_each(|(at, _)| *at = Duration::MAX);
                (connection.replies, connection.channel) = ([(Duration::ZERO, None)].into(), None);
            }
        });
        self.routes[client][node].is_new = true;
        self.change_link(client, node, |_| ());
    }

    /// Delivers all blocked or stranded commands.
    pub(super) fn deliver(&mut self, client: usize, node: usize) {
        self.network.change(|state| {
            let commands = connections(state, client, node).flat_map(|it| &mut it.commands);
            commands
                .filter(|(at, _)| *at == Duration::MAX)
                .for_each(|(at, _)| *at = Duration::ZERO);
        });
        self.change_link(client, node, |link| link.blocks_commands = false);
    }
}

/// A client's connections that a server has not closed yet.
pub(super) fn connections(
    state: &mut NetworkState,
    client: usize,
    server: usize,
) -> impl Iterator<Item = &mut Socket> {
    let is_between = move |it: &&mut Socket| (it.host, it.server) == (client, server);
    state
        .connections
        .values_mut()
        .filter(is_between)
        .filter(|connection| connection.is_open)
}

//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, an answer made no sense, or several
//! calls in a row were not answered. From then on every call fails at once, and the supervisor
//! ([`link`](super::link)) opens another session. Calls in flight run until their deadlines.

mod call;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use redis::{RedisError, cmd};
use tokio::time::timeout;

use super::{
    Context,
    connection::Connection,
    dial::Dialled,
    fault,
    handshake::{self, ServerInfo},
    health::Health,
    label::digest,
    node_clock::READ_EVERY,
    reply,
};
use crate::{
    error::{NodeError, WrongServer},
    message::Incarnation,
    runtime::clock::Clock,
    time::Time,
};

/// How long a server may be silent before the client sends a heartbeat.
const SILENCE: Duration = Duration::from_secs(2);

/// How late a timeout may fire in a process that is not overloaded.
const LATE: Duration = Duration::from_millis(25);

/// A connection that has completed its handshake.
pub(super) struct Session {
    name: Arc<str>,
    connection: Connection,
    epoch: u64,
    run: u64,
    pushes: bool,
    found: ServerInfo,
    health: Arc<Health>,
    /// Whether the server has said that it does not know a script.
    forgotten: AtomicBool,
    clock: Clock,
    node_timeout: Duration,
}

impl Session {
    pub(super) fn new(
        name: Arc<str>,
        dialled: Dialled,
        found: ServerInfo,
        epoch: u64,
        context: &Context,
    ) -> Self {
        Self {
            name,
            connection: dialled.connection,
            epoch,
            // Zero stands for an unknown run.
            run: found.run_id.as_deref().map_or(0, |run_id| digest(run_id) | 1),
            pushes: dialled.listens,
            found,
            health: dialled.health,
            forgotten: AtomicBool::new(false),
            clock: context.clock,
            node_timeout: context.config.node_timeout,
        }
    }

    /// Whether the user supplied the connection.
    pub(super) fn is_supplied(&self) -> bool {
        self.connection.is_supplied()
    }

    pub(super) fn health(&self) -> &Health {
        &self.health
    }

    /// What the handshake found.
    pub(super) fn found(&self) -> &ServerInfo {
        &self.found
    }

    /// The connection as the core sees it.
    pub(super) fn incarnation(&self) -> Incarnation {
        let (clock_offset, clock_uncertainty) = self.found.node_clock.known();
        Incarnation {
            epoch: self.epoch,
            run: self.run,
            up_since: self.found.up_since,
            earliest_start: self.found.earliest_start,
            clock_offset,
            clock_uncertainty,
            pushes: self.pushes,
        }
    }

    /// Sends a heartbeat, which also reads the server's clock.
    pub(super) async fn beat(&self) {
        let sent = self.clock.now();
        let time = cmd("TIME");
        match timeout(self.node_timeout, self.connection.request(&time)).await {
            Err(_) => self.unanswered(sent),
            // A user-supplied connection may time out sooner, and then no call can wait for longer.
            Ok(Err(error)) if self.failed(&error) == NodeError::TimedOut => {
                self.health.unanswered(sent, self.node_timeout, self.node_timeout);
            }
            Ok(Err(_)) => {}
            Ok(Ok(time)) => {
                let now = self.clock.now();
                self.health.heard(now);
                if let Some(millis) = reply::time(&time) {
                    self.found.node_clock.learn(millis, sent, now);
                }
            }
        }
    }

    /// Checks again that the user may run every command. Returns `None` if the check is inconclusive.
    pub(super) async fn probe(&self, context: &Context) -> Option<Result<(), NodeError>> {
        let probe = handshake::probe(&self.connection, context);
        match timeout(self.node_timeout, probe).await {
            Ok(Ok(())) => Some(Ok(())),
            Ok(Err(problem @ NodeError::WrongServer(_))) => Some(Err(problem)),
            _ => None,
        }
    }

    /// When to send the next `TIME`: if the server has been silent for too long, or if the reading of its clock is old.
    pub(super) fn next_beat(&self) -> Time {
        let silent = self.health.last().plus(SILENCE);
        silent.min(self.found.node_clock.last_read().plus(READ_EVERY))
    }

    fn failed(&self, error: &RedisError) -> NodeError {
        if error.code().is_some() {
            self.health.heard(self.clock.now());
        }
        let failure = fault::failure(error);
        self.judge(&failure);
        failure
    }

    /// Ends the session if `failure` shows that its connection is of no more use.
    fn judge(&self, failure: &NodeError) {
        match failure {
            NodeError::Broken => self.health.lose("the connection broke"),
            NodeError::Garbled => self.health.lose("an answer was not understood"),
            // Name the cause now, because the next handshake may miss it by chance.
            NodeError::WrongServer(WrongServer::SeveralServers) => {
                self.health.lose("the address leads to several servers");
            }
            // The next handshake will report the details.
            NodeError::WrongServer(_) => self.health.lose("the server can no longer be used"),
            _ => {}
        }
    }

    fn unanswered(&self, started: Time) {
        // A timeout that fires late means that this process was busy, so the connection's task may not have run either.
        let waited = self.clock.now().since(started);
        if waited <= self.node_timeout + LATE {
            self.health.unanswered(started, waited, self.node_timeout);
        }
    }
}

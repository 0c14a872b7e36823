//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, an answer made no sense, or several
//! calls in a row were not answered. The supervisor ([`redis`](super::redis)) then opens another session. Calls in
//! flight run until their deadlines.

use std::{sync::Arc, time::Duration};

use futures::TryFutureExt;
use redis::{RedisError, Value, cmd};
use tokio::time::timeout;

use super::{
    Context, SILENCE, SharedClock,
    connection::{Connection, Health},
    dial::Dialled,
    fault,
    handshake::{self, ServerInfo},
    timeout_at,
    wire::{self, Invocation},
};
use crate::{
    error::{NodeError, WrongServer},
    proto::{nodes::Link, time::Time},
    runtime::Clock,
};

/// How late a timeout may fire in a process that is not overloaded.
const LATE: Duration = Duration::from_millis(25);

/// A connection that has completed its handshake.
pub(super) struct Session {
    connection: Connection,
    pub(super) epoch: u64,
    pub(super) found: ServerInfo,
    pub(super) health: Arc<Health>,
    pub(super) node_clock: SharedClock,
    clock: Clock,
    node_timeout: Duration,
}

impl Session {
    pub(super) fn new(dialled: Dialled, found: ServerInfo, epoch: u64, context: &Context) -> Self {
        Self {
            connection: dialled.connection,
            epoch,
            node_clock: SharedClock::new(found.clock, &context.settings),
            found,
            health: dialled.health,
            clock: context.clock,
            node_timeout: context.settings.timing.node_timeout,
        }
    }

    /// Whether the user supplied the connection.
    pub(super) fn is_supplied(&self) -> bool {
        self.connection.is_supplied()
    }

    /// The connection as the protocol sees it.
    pub(super) fn link(&self) -> Link {
        let ServerInfo { run, listens: pushes, .. } = self.found;
        Link { epoch: self.epoch, run, clock: self.node_clock.get(), pushes }
    }

    /// Runs a script, and returns its answers.
    pub(super) async fn call(
        &self,
        invocation: &Invocation,
        deadline: Time,
    ) -> Result<Vec<Value>, NodeError> {
        let sent = self.clock.now();
        let call = self.connection.invoke(invocation).map_err(|error| self.failed(&error));
        let reply = timeout_at(self.clock, deadline, call).await.inspect_err(|error| {
            if *error == NodeError::TimedOut {
                self.unanswered(sent);
            }
        })?;
        let received = self.clock.now();
        self.health.heard(received);
        // A reply of the wrong shape may be another call's, so later replies may be shifted too.
        let answers = invocation.answers(reply, &self.node_clock, sent, received);
        let answers = answers.inspect_err(|error| self.judge(error))?;
        answers.iter().filter_map(wire::failure).for_each(|error| self.judge(&error));
        Ok(answers)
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
                if let Some(millis) = wire::time(&time) {
                    self.node_clock.learn(millis, sent, now);
                }
            }
        }
    }

    /// Checks again that the user may run every command. Returns `None` if the check is inconclusive.
    pub(super) async fn probe(&self, context: &Context) -> Option<Result<(), NodeError>> {
        let probe = handshake::probe(&self.connection, context);
        match timeout(self.node_timeout, probe).await {
            Ok(Ok(_)) => Some(Ok(())),
            Ok(Err(problem @ NodeError::WrongServer(_))) => Some(Err(problem)),
            _ => None,
        }
    }

    /// When to send the next heartbeat.
    pub(super) fn next_beat(&self) -> Time {
        self.health.last().plus(SILENCE)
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

//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, an answer made no sense, or several
//! calls in a row were not answered. The supervisor ([`redis`](super::supervisor)) then opens another session. Calls in
//! flight run until their deadlines.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::FutureExt;
use redis::{Cmd, RedisError, Value, cmd};
use tokio::time::timeout;

use super::{
    Context, SharedClock,
    codec::{self, Invocation, Script},
    connection::{Connection, Liveness},
    error,
    failover::{DEPOSED, Replication, Term},
    handshake::{self, ServerInfo},
    timeout_at,
    transport::{Dialled, Endpoint},
};
use crate::{
    error::NodeError,
    proto::{nodes::Link, time::Time},
    runtime::Clock,
};

/// How late a timeout may fire in a process that is not overloaded.
const LATE: Duration = Duration::from_millis(25);

/// The cause given for ending a session so that the next one joins a term.
pub(super) const REPLICATED: &str = "the server has got a replica";

/// The cause given for ending a session whose proxy has kept the connection open, and switched to another server.
pub(super) const SWITCHED: &str = "another server answers on the connection";

/// A connection that has completed its handshake.
pub(super) struct Session {
    pub(super) endpoint: Endpoint,
    pub(super) connection: Connection,
    /// The server's term, if it is the primary of a group.
    pub(super) term: Option<Term>,
    pub(super) epoch: u64,
    pub(super) found: ServerInfo,
    pub(super) liveness: Arc<Liveness>,
    pub(super) node_clock: SharedClock,
    /// The write of a heartbeat, and why the server refused the last one.
    write: Cmd,
    refusal: Mutex<Option<NodeError>>,
    clock: Clock,
    node_timeout: Duration,
}

impl Session {
    pub(super) fn new(
        endpoint: Endpoint,
        dialled: Dialled,
        found: ServerInfo,
        epoch: u64,
        context: &Context,
    ) -> Self {
        Self {
            write: handshake::empty_write(&dialled.connection, context),
            endpoint,
            connection: dialled.connection,
            term: None,
            epoch,
            node_clock: SharedClock::new(found.clock, &context.settings),
            refusal: Mutex::new(found.refusal.clone()),
            found,
            liveness: dialled.liveness,
            clock: context.clock,
            node_timeout: context.settings.timing.node_timeout,
        }
    }

    /// Whether the user supplied the connection.
    pub(super) fn is_supplied(&self) -> bool {
        self.connection.is_supplied()
    }

    /// Whether the server may have a successor, or be one. A backlog alone is left by a replica, but also by a backup.
    /// It is no reason to refuse a supplied connection.
    pub(super) fn is_replicated(&self, replication: &Replication) -> bool {
        replication.has_peers() || replication.has_backlog && !self.is_supplied()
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
        let (sent, belief) = (self.clock.now(), self.liveness.belief.get());
        belief.inspect(|belief| belief.need());
        let call = self.invoke(invocation);
        let reply = timeout_at(self.clock, deadline, call).await.inspect_err(|error| {
            if *error == NodeError::TimedOut {
                self.unanswered(sent);
            }
        })?;
        let received = self.clock.now();
        self.liveness.heard(received);
        // A reply of the wrong shape may be another call's, so later replies may be shifted too.
        let answers = invocation.answers(reply, &self.node_clock, sent, received);
        let answers = answers.inspect_err(|error| self.judge(error))?;
        answers.iter().filter_map(codec::failure).for_each(|error| self.judge(&error));
        if let Some(belief) = belief.filter(|belief| !belief.covers(received)) {
            // The commands have run, but on a server that may have been replaced.
            let covered = timeout_at(self.clock, deadline, belief.wait_for(received).map(Ok));
            Box::pin(covered).await.map_err(|_| belief.doubt())?;
        }
        Ok(answers)
    }

    /// Runs a script. Requests use the server's own [copy](codec::Edition) of theirs, so `NOSCRIPT` means that either the
    /// scripts were flushed, or another server has answered (S9).
    async fn invoke(&self, invocation: &Invocation) -> Result<Value, NodeError> {
        let failed = |error| self.failed(&error);
        if invocation.script != Script::Batch {
            return self.connection.invoke(invocation).await.map_err(failed);
        }
        let call = invocation.encode(self.found.batch.hash(), self.connection.tag());
        match self.connection.request(&call).await {
            // Box this rare path, so that it does not enlarge the future of every call.
            Err(error) if error.code() == Some("NOSCRIPT") => {
                Box::pin(async {
                    let server = self.connection.request(&handshake::info("server")).await;
                    self.expect_same_run(&server.map_err(failed)?)?;
                    self.connection
                        .load_and_run(self.found.batch.load(), call)
                        .await
                        .map_err(failed)
                })
                .await
            }
            reply => reply.map_err(failed),
        }
    }

    /// Ends the session unless this reply to `INFO server` proves that the server is still the same.
    fn expect_same_run(&self, reply: &Value) -> Result<(), NodeError> {
        if self.found.run_id.as_ref().is_some_and(|run_id| handshake::is_from_run(reply, run_id)) {
            return Ok(());
        }
        self.liveness.lose(SWITCHED);
        Err(NodeError::Down(SWITCHED.to_owned()))
    }

    /// Sends a heartbeat, which finds out whether the server accepts writes. It also reads the server's clock, unless
    /// `checks_server` is set. Then it asks whether the server has got a replica or, if the server hides that, whether it
    /// is still the same one.
    pub(super) async fn beat(&self, checks_server: bool) {
        let sent = self.clock.now();
        let checks_run =
            checks_server && self.found.replication.is_none() && self.found.run_id.is_some();
        let read = match checks_server {
            true => handshake::info(if checks_run { "server" } else { "replication" }),
            false => cmd("TIME"),
        };
        let mut replies = match timeout(
            self.node_timeout,
            self.connection.requests(vec![read, self.write.clone()]),
        )
        .await
        {
            Ok(Ok(replies)) => replies.into_iter(),
            // A user-supplied connection may time out sooner, and then no call can wait for longer.
            Ok(Err(error)) if self.failed(&error) == NodeError::TimedOut => {
                return self.liveness.unanswered(sent, self.node_timeout, self.node_timeout);
            }
            Ok(Err(_)) => return,
            Err(_) => return self.unanswered(sent),
        };
        let now = self.clock.now();
        self.liveness.heard(now);
        let read = replies.next().and_then(Result::ok).unwrap_or(Value::Nil);
        if let Some(millis) = codec::time(&read) {
            self.node_clock.learn(millis, sent, now);
        }
        if checks_run && read != Value::Nil {
            let _ = self.expect_same_run(&read);
        }
        if handshake::replication(&read).is_some_and(|it| self.is_replicated(&it)) {
            self.liveness.lose(REPLICATED);
        }
        let refusal = replies.next().and_then(handshake::refusal);
        refusal.iter().for_each(|refusal| self.judge(refusal));
        *self.refusal.lock().unwrap_or_else(PoisonError::into_inner) = refusal;
    }

    /// Why the server refused the last heartbeat's write, or why its answers do not count.
    pub(super) fn refusal(&self) -> Option<NodeError> {
        let refusal = self.refusal.lock().unwrap_or_else(PoisonError::into_inner).clone();
        refusal.or_else(|| Some(self.liveness.belief.get().filter(|it| it.is_stale())?.doubt()))
    }

    fn failed(&self, error: &RedisError) -> NodeError {
        if error.code().is_some() {
            self.liveness.heard(self.clock.now());
        }
        let failure = error::failure(error);
        self.judge(&failure);
        failure
    }

    /// Ends the session if `failure` shows that its connection is of no more use.
    fn judge(&self, failure: &NodeError) {
        match failure {
            NodeError::Broken => self.liveness.lose("the connection broke"),
            NodeError::Garbled => self.liveness.lose("an answer was not understood"),
            _ if failure.is_deposed() => self.liveness.lose(DEPOSED),
            // Name the cause now, because the next handshake may miss it by chance.
            _ if *failure == error::several_servers() => {
                self.liveness.lose("the address leads to several servers");
            }
            // The next handshake will report the details.
            NodeError::WrongServer(_) => self.liveness.lose("the server can no longer be used"),
            _ => {}
        }
    }

    fn unanswered(&self, started: Time) {
        // A timeout that fires late means that this process was busy, so the connection's task may not have run either.
        let waited = self.clock.now().since(started);
        if waited <= self.node_timeout + LATE {
            self.liveness.unanswered(started, waited, self.node_timeout);
        }
    }
}

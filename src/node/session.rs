//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, a reply was
//! malformed, or several calls in a row got no reply. The [supervisor](super::supervisor) then
//! opens another session. Calls in flight run until their deadlines.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::join};
use redis::{Cmd, PushInfo, PushKind, RedisError, Value, cmd};
use tokio::time::timeout;

use super::{
    codec::{self, Invocation, Script},
    context::Context,
    error,
    handshake::{self, ServerInfo},
    info::{self, Replication},
    liveness::{Liveness, SessionEnd},
    timing::{LONE_CHECK_AGE, TIMER_SLACK, timeout_at},
    transport::{Connection, Endpoint, OnPush},
};
use crate::{
    error::{NodeError, WrongServer},
    proto::{
        nodes::{NodeClock, SessionInfo, Takeover},
        time::Time,
    },
    runtime::{Clock, lock},
};

/// A connection that has completed its handshake.
pub(super) struct Session {
    pub(super) endpoint: Endpoint,
    pub(super) connection: Connection,
    pub(super) epoch: u64,
    pub(super) found: ServerInfo,
    pub(super) liveness: Arc<Liveness>,
    /// The best reading of the server's clock.
    node_clock: Mutex<NodeClock>,
    /// The write that a heartbeat sends, and why the server refused the last one.
    write: Cmd,
    refusal: Mutex<Option<NodeError>>,
    /// When the last heartbeat began that found a lone server unchanged.
    checked: Mutex<Time>,
    clock: Clock,
    node_timeout: Duration,
    drift: f64,
}

impl Session {
    /// Connects to a resolved `endpoint` and performs the handshake. The session has pushes, unless
    /// the server does not let the client subscribe.
    pub(super) async fn open(
        endpoint: &Endpoint,
        epoch: u64,
        context: &Context,
    ) -> Result<Self, NodeError> {
        for listens in [true, false].into_iter().filter(|listens| !listens || endpoint.can_push()) {
            let open = Self::try_open(endpoint, epoch, context, listens);
            let opened = timeout(endpoint.connect_timeout(context), open).await;
            if let Some(session) = opened.unwrap_or(Err(NodeError::TimedOut))? {
                return Ok(session);
            }
        }
        Err(NodeError::Broken)
    }

    /// Returns `None` if `listens` is set, but the client may not subscribe.
    async fn try_open(
        endpoint: &Endpoint,
        epoch: u64,
        context: &Context,
        listens: bool,
    ) -> Result<Option<Self>, NodeError> {
        let (liveness, began) = (Arc::<Liveness>::default(), context.clock.now());
        let on_push = listens.then(|| on_push(context.clone(), epoch, liveness.clone()));
        let Some(mut connection) = endpoint.connect(context, on_push).await? else {
            return Ok(None);
        };
        let found = handshake::handshake(&connection, context, listens).await?;
        connection.tie_to(found.run_id.as_deref())?;
        Ok((found.listens == listens).then(|| Self {
            write: handshake::empty_write(&connection, context),
            endpoint: endpoint.clone(),
            connection,
            epoch,
            node_clock: Mutex::new(found.clock),
            refusal: Mutex::new(found.refusal.clone()),
            checked: Mutex::new(began),
            found,
            liveness,
            clock: context.clock,
            node_timeout: context.settings.timing.node_timeout,
            drift: context.settings.timing.clock_drift_factor,
        }))
    }

    /// Whether the user supplied the connection.
    pub(super) fn is_supplied(&self) -> bool {
        self.connection.is_supplied()
    }

    /// Whether the server may have a successor, or be one. A replica leaves a replication backlog,
    /// and a term record outlasts a restart. A backup leaves both as well, so they are no reason to
    /// refuse a supplied connection.
    pub(super) fn is_replicated(&self, replication: &Replication) -> bool {
        replication.has_peers()
            || (replication.has_backlog || self.found.has_record) && !self.is_supplied()
    }

    /// The connection as the protocol sees it.
    pub(super) fn link(&self, takeover: Option<Takeover>) -> SessionInfo {
        let ServerInfo { incarnation, listens: pushes, .. } = self.found;
        SessionInfo {
            epoch: self.epoch,
            incarnation,
            clock: *lock(&self.node_clock),
            pushes,
            takeover,
        }
    }

    /// Runs a script, and returns its replies.
    pub(super) async fn call(
        &self,
        invocation: &Invocation,
        deadline: Time,
    ) -> Result<Vec<Value>, NodeError> {
        let (sent, lease) = (self.clock.now(), self.liveness.lease.get());
        lease.inspect(|lease| lease.need());
        let call = async {
            if self.needs_check(sent) {
                // Box this rare path, so that it does not enlarge the future of every call.
                return Box::pin(self.invoke_and_check(invocation, sent)).await;
            }
            self.invoke(invocation).await
        };
        let reply = timeout_at(self.clock, deadline, call).await.inspect_err(|error| {
            if *error == NodeError::TimedOut {
                self.unanswered(sent);
            }
        })?;
        let received = self.clock.now();
        self.liveness.heard(received);
        // A reply of the wrong shape may be another call's, so later replies may be shifted too.
        let answers = invocation.replies(reply, |millis| self.learn_clock(millis, sent, received));
        let answers = answers.inspect_err(|error| self.judge(error))?;
        answers.iter().filter_map(codec::failure).for_each(|error| self.judge(&error));
        if let Some(lease) = lease.filter(|lease| !lease.covers(received)) {
            // The commands have run, but on a server that may have been replaced.
            let covered = timeout_at(self.clock, deadline, lease.wait_for(received).map(Ok));
            Box::pin(covered).await.map_err(|_| lease.error())?;
        }
        Ok(answers)
    }

    /// Whether the last check of a lone server is too old. The server may have got a replica, so
    /// that the client must join a term. If it hides its replication, it may have been
    /// replaced (S9).
    fn needs_check(&self, now: Time) -> bool {
        self.is_checked() && now.since(*lock(&self.checked)) > LONE_CHECK_AGE
    }

    fn is_checked(&self) -> bool {
        self.found.run_id.is_some() && !self.liveness.lease.get().is_some_and(|it| it.has_term())
    }

    /// Runs a script, and checks the server in the same round trip.
    async fn invoke_and_check(
        &self,
        invocation: &Invocation,
        sent: Time,
    ) -> Result<Value, NodeError> {
        let (reply, ()) = join(self.invoke(invocation), self.heartbeat()).await;
        if self.needs_check(sent) {
            return reply.and(Err(self.liveness.cause().map_or(NodeError::TimedOut, Into::into)));
        }
        reply
    }

    /// Runs a script. Requests and the term record use a [copy](codec::Edition) of their script
    /// that only this server has, so `NOSCRIPT` means that either the scripts were flushed, or
    /// another server has replied (S9).
    pub(super) async fn invoke(&self, invocation: &Invocation) -> Result<Value, NodeError> {
        let failed = |error| self.failed(&error);
        let edition = match invocation.script {
            Script::Batch => &self.found.batch,
            Script::Term => &self.found.term,
            _ => return self.connection.invoke(invocation).await.map_err(failed),
        };
        let call = invocation.encode(edition.hash(), self.connection.tag());
        match self.connection.request(&call).await {
            // Box this rare path, so that it does not enlarge the future of every call.
            Err(error) if error.code() == Some("NOSCRIPT") => {
                Box::pin(async {
                    let server = self.connection.request(&info::command("server")).await;
                    self.expect_same_incarnation(&server.map_err(failed)?)?;
                    self.connection.load_and_run(edition.load(), call).await.map_err(failed)
                })
                .await
            }
            reply => reply.map_err(failed),
        }
    }

    /// Ends the session unless this reply to `INFO server` proves that the server is still the
    /// same.
    fn expect_same_incarnation(&self, reply: &Value) -> Result<(), NodeError> {
        if self.found.run_id.as_ref().is_some_and(|run_id| info::has_run_id(reply, run_id)) {
            return Ok(());
        }
        self.liveness.lose(SessionEnd::Switched);
        Err(SessionEnd::Switched.into())
    }

    /// Sends a heartbeat, which reads the server's clock and finds out whether the server accepts
    /// writes. It also checks a lone server; see [`needs_check`](Self::needs_check).
    pub(super) async fn heartbeat(&self) {
        let (sent, mut cmds) = (self.clock.now(), vec![cmd("TIME"), self.write.clone()]);
        let section = if self.found.replication.is_some() { "replication" } else { "server" };
        cmds.extend(self.is_checked().then(|| info::command(section)));
        let mut replies = match timeout(self.node_timeout, self.connection.requests(cmds)).await {
            Ok(Ok(replies)) => replies.into_iter(),
            // A user-supplied connection may time out sooner, and then no call can wait for longer.
            Ok(Err(error)) if self.failed(&error) == NodeError::TimedOut => {
                self.liveness.doubts.notify_one();
                return self.liveness.unanswered(sent, self.node_timeout, self.node_timeout);
            }
            Ok(Err(_)) => return,
            Err(_) => return self.unanswered(sent),
        };
        let now = self.clock.now();
        self.liveness.heard(now);
        if let Some(millis) = replies.next().and_then(|time| codec::time(&time.ok()?)) {
            self.learn_clock(millis, sent, now);
        }
        let refusal = replies.next().and_then(handshake::refusal);
        refusal.iter().for_each(|refusal| self.judge(refusal));
        *lock(&self.refusal) = refusal;
        let Some(Ok(info)) = replies.next() else { return };
        if info::replication(&info).is_some_and(|it| self.is_replicated(&it)) {
            self.liveness.lose(SessionEnd::Replicated);
        } else if self.found.replication.is_some() || self.expect_same_incarnation(&info).is_ok() {
            *lock(&self.checked) = sent;
        }
    }

    /// Why the server refused the last heartbeat's write, or why its replies do not count.
    pub(super) fn refusal(&self) -> Option<NodeError> {
        let refusal = lock(&self.refusal).clone();
        refusal.or_else(|| Some(self.liveness.lease.get().filter(|it| it.is_stale())?.error()))
    }

    fn failed(&self, error: &RedisError) -> NodeError {
        if error.code().is_some() {
            self.liveness.heard(self.clock.now());
        }
        let failure = error::failure(error);
        self.judge(&failure);
        match failure {
            // The login has worked before. The next handshake shows whether it has gone for good.
            NodeError::WrongServer(WrongServer::NeedsAuthentication) => {
                NodeError::Down(failure.to_string())
            }
            failure => failure,
        }
    }

    fn judge(&self, failure: &NodeError) {
        self.liveness.doubts.notify_one();
        SessionEnd::after(failure).inspect(|end| self.liveness.lose(*end));
    }

    /// See [`NodeClock::learn`].
    fn learn_clock(&self, millis: u64, sent: Time, received: Time) {
        lock(&self.node_clock).learn(millis, sent, received, self.drift);
    }

    fn unanswered(&self, started: Time) {
        // A timeout that fires late means that this process was busy, so the connection's task may
        // not have run either.
        let waited = self.clock.now().since(started);
        self.liveness.doubts.notify_one();
        if waited <= self.node_timeout + TIMER_SLACK {
            self.liveness.unanswered(started, waited, self.node_timeout);
        }
    }
}

/// Returns the handler that passes the pushes of the session `epoch` on to the driver.
fn on_push(context: Context, epoch: u64, liveness: Arc<Liveness>) -> OnPush {
    Box::new(move |push| {
        match push.kind {
            PushKind::Disconnection => liveness.lose(SessionEnd::Broken),
            // A push from a primary that may have been replaced is dropped. The next poll finds its
            // vote.
            PushKind::Message if liveness.lease.get().is_none_or(|it| it.covers_now()) => {
                if let Some(push) = message(&context.channel, &push).and_then(codec::push) {
                    context.inbox.push((context.index, epoch, push));
                }
            }
            _ => {}
        }
        Ok(())
    })
}

/// Returns the payload if `push` is a message on `channel`.
fn message<'a>(channel: &str, push: &'a PushInfo) -> Option<&'a str> {
    let [on, payload] = push.data.as_slice() else {
        return None;
    };
    if codec::text(on)? == channel { codec::text(payload) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn push(data: &[&str]) -> PushInfo {
        PushInfo { kind: PushKind::Message, data: data.iter().map(|text| bulk(text)).collect() }
    }

    #[test]
    fn only_messages_on_our_channel_count() {
        assert_eq!(message("c", &push(&["c", "5 6 an id"])), Some("5 6 an id"));
        assert_eq!(message("c", &push(&["d", "5 6 an id"])), None);
        assert_eq!(message("c", &push(&["c"])), None);
        assert_eq!(message("c", &push(&["c", "5 6 x", "more"])), None);
        let unreadable = Value::BulkString(vec![b'1', b' ', 0xff]);
        let data = vec![bulk("c"), unreadable];
        assert_eq!(message("c", &PushInfo { kind: PushKind::Message, data }), None);
    }
}

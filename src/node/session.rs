//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, a reply was
//! malformed, or several calls in a row got no reply. The [supervisor](super::supervisor) then
//! opens another session. Calls in flight run until their deadlines.
//!
//! A *push* is the Pub/Sub message by which a server tells a waiter that its turn has come. An
//! *incarnation* is one server process, from its start to its end.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use redis::{Cmd, PushInfo, PushKind, RedisError, RedisResult, Value, cmd};
use tokio::time::timeout;

use super::{
    codec::{self, Invocation, PinnedScript, Script},
    context::{Context, Pushed},
    error,
    handshake::{self, ServerInfo},
    info,
    liveness::Liveness,
    timing::TIMER_SLACK,
    transport::{Connection, Endpoint, OnPush},
};
use crate::{
    error::{Cause, Down, SessionEnd, WrongServer},
    proto::{nodes::NodeClock, time::Time},
    runtime::{Clock, lock},
};

/// A connection that has completed its handshake.
pub(super) struct Session {
    pub(super) endpoint: Endpoint,
    pub(super) connection: Connection,
    /// Rises with every new session of the node.
    pub(super) id: u64,
    pub(super) found: ServerInfo,
    pub(super) liveness: Arc<Liveness>,
    /// Whether the session does without pushes because the server tears them.
    pub(super) tears_pushes: bool,
    /// The best reading of the server's clock.
    node_clock: Mutex<NodeClock>,
    /// The write that a heartbeat sends.
    write: Cmd,
    /// Why the server refused the last such write.
    refusal: Mutex<Option<Cause>>,
    clock: Clock,
    node_timeout: Duration,
    drift: f64,
}

impl Session {
    /// Connects to a resolved `endpoint` and performs the handshake. The session has pushes, unless
    /// the server does not let the client subscribe, or tears them. A push is dropped if
    /// `counts_push` returns false when it arrives.
    pub(super) async fn open(
        endpoint: &Endpoint,
        id: u64,
        context: &Context,
        counts_push: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Self, Cause> {
        let mut tears_pushes = false;
        if endpoint.can_push() {
            let counts_push: Option<CountsPush> = Some(Box::new(counts_push));
            match Self::open_in_time(endpoint, id, context, counts_push).await {
                Ok(Some(session)) => return Ok(session),
                Ok(None) => {}
                Err(Cause::Down(Down::TornPush)) => tears_pushes = true,
                Err(cause) => return Err(cause),
            }
        }

        // Without pushes, the waiters poll this node.
        let session = Self::open_in_time(endpoint, id, context, None).await?;
        let session = session.ok_or(Cause::Broken)?;
        Ok(Self {
            tears_pushes,
            ..session
        })
    }

    /// Like [`try_open`](Self::try_open), within the time limit of a connection attempt.
    async fn open_in_time(
        endpoint: &Endpoint,
        id: u64,
        context: &Context,
        counts_push: Option<CountsPush>,
    ) -> Result<Option<Self>, Cause> {
        let attempt = Self::try_open(endpoint, id, context, counts_push);
        let outcome = timeout(endpoint.connect_timeout(context), attempt).await;
        outcome.unwrap_or(Err(Cause::TimedOut))
    }

    /// Connects and performs the handshake. With a `counts_push`, the session subscribes to pushes.
    /// Returns `None` if the server does not allow that, so that the caller can connect without
    /// them.
    async fn try_open(
        endpoint: &Endpoint,
        id: u64,
        context: &Context,
        counts_push: Option<CountsPush>,
    ) -> Result<Option<Self>, Cause> {
        let liveness = Arc::new(Liveness::default());
        let incarnation = Arc::new(OnceLock::new());
        let listens = counts_push.is_some();
        let on_push = counts_push.map(|counts| {
            on_push(
                context.clone(),
                id,
                incarnation.clone(),
                liveness.clone(),
                counts,
            )
        });

        let Some(mut connection) = endpoint.connect(context, on_push).await? else {
            return Ok(None);
        };
        let found = handshake::handshake(&connection, context, listens).await?;
        incarnation.get_or_init(|| found.incarnation.id);

        // A supplied connection may reconnect to a process that no handshake has examined.
        connection.tie_to(found.run_id.as_deref())?;

        // The client wanted pushes, but cannot subscribe, or scripts cannot publish to it.
        if found.listens != listens {
            return Ok(None);
        }

        let timing = &context.settings.timing;
        Ok(Some(Self {
            write: handshake::empty_write(&connection, context),
            endpoint: endpoint.clone(),
            connection,
            id,
            node_clock: Mutex::new(found.clock),
            refusal: Mutex::new(found.refusal.clone()),
            found,
            liveness,
            tears_pushes: false,
            clock: context.clock,
            node_timeout: timing.node_timeout,
            drift: timing.clock_drift_factor,
        }))
    }

    pub(super) fn node_clock(&self) -> NodeClock {
        *lock(&self.node_clock)
    }

    // ---- Scripts

    /// Runs a script. A proxy may switch to another server under an open connection, and that
    /// server would lack the locks. The scripts for locks and failovers are therefore called by the
    /// hash of a [copy](PinnedScript) that only this server has, and any other replies `NOSCRIPT`
    /// (S9).
    pub(super) async fn invoke(&self, invocation: &Invocation) -> Result<Value, Cause> {
        let Some(pinned) = self.pinned(invocation.script) else {
            let reply = self.connection.invoke(invocation).await;
            return reply.map_err(|error| self.on_error(&error));
        };

        match self.connection.run(invocation, pinned.hash()).await {
            Ok(reply) => Ok(reply),
            // Box this rare path, so that it does not enlarge the future of every call.
            Err(error) if error.code() == Some("NOSCRIPT") => {
                Box::pin(self.reload_and_run(pinned, invocation)).await
            }
            Err(error) => Err(self.on_error(&error)),
        }
    }

    /// Like [`invoke`](Self::invoke), but never sends the call again. A `NOSCRIPT` may be another
    /// call's, so a refusal of the second attempt would not show that the script has not run (R17).
    pub(super) async fn invoke_once(&self, invocation: &Invocation) -> Result<Value, Cause> {
        let script = invocation.script;
        let hash = self
            .pinned(script)
            .map_or(script.hash(), PinnedScript::hash);
        let reply = self.connection.run(invocation, hash).await;
        reply.map_err(|error| self.on_error(&error))
    }

    /// This server's own copy of `script`, if that script has one.
    fn pinned(&self, script: Script) -> Option<&PinnedScript> {
        match script {
            Script::Batch => Some(&self.found.batch),
            Script::Term => Some(&self.found.term),
            _ => None,
        }
    }

    /// Repeats a call that got `NOSCRIPT`. Either the server does not have the script loaded, or
    /// another server has replied, so this first checks that the server is still the same.
    async fn reload_and_run(
        &self,
        script: &PinnedScript,
        invocation: &Invocation,
    ) -> Result<Value, Cause> {
        // A call with a short deadline may always be dropped before it reloads the script. The
        // session must end then, so that the next handshake loads it.
        let guard = EndOnDrop(&self.liveness);
        let server = self.connection.request(&info::command("server")).await;
        let server = server.map_err(|error| self.on_error(&error))?;
        self.expect_same_incarnation(&server)?;
        guard.disarm();

        let reply = self
            .connection
            .load_and_run(script.load(), invocation, script.hash())
            .await;
        reply.map_err(|error| self.on_error(&error))
    }

    /// Ends the session unless this reply to `INFO server` proves that the server is still the
    /// same.
    pub(super) fn expect_same_incarnation(&self, reply: &Value) -> Result<(), Cause> {
        if let Some(run_id) = &self.found.run_id
            && self.expect_shape(info::has_run_id(reply, run_id))?
        {
            return Ok(());
        }

        self.liveness.lose(SessionEnd::Switched);
        Err(SessionEnd::Switched.into())
    }

    /// Takes the outcome of a script that was called at `sent`, and returns one answer for each
    /// command. Also records what the outcome shows of the server's clock and liveness.
    pub(super) fn answers(
        &self,
        invocation: &Invocation,
        outcome: Result<Value, Cause>,
        sent: Time,
        received: Time,
    ) -> Result<Vec<Value>, Cause> {
        if matches!(outcome, Err(Cause::TimedOut)) {
            self.on_timeout(sent);
        }
        let reply = outcome?;
        self.liveness.heard(received);

        let learn_clock = |millis| self.learn_clock(millis, sent, received);
        let answers = invocation.answers(reply, learn_clock);
        let answers = answers.inspect_err(|failure| self.on_failure(failure))?;

        // The failure of a single command can end the session too, as `READONLY` after a failover.
        for failure in answers.iter().filter_map(codec::failure) {
            self.on_failure(&failure);
        }
        Ok(answers)
    }

    // ---- Heartbeats

    /// Sends a heartbeat: `TIME`, because commands carry deadlines on the server's clock, and a
    /// write that changes nothing, which shows whether the server accepts writes. Returns a
    /// `section` of `INFO`, if one is asked for.
    pub(super) async fn heartbeat(&self, section: Option<&str>) -> Option<Value> {
        let mut commands = vec![cmd("TIME"), self.write.clone()];
        if let Some(section) = section {
            commands.push(info::command(section));
        }

        let sent = self.clock.now();
        let mut replies = self.send_heartbeat(commands, sent).await?.into_iter();
        let received = self.clock.now();
        self.liveness.heard(received);

        if let Ok(time) = self.expect_permitted(replies.next()?, "time") {
            let millis = self.expect_shape(codec::time(&time)).ok()?;
            self.learn_clock(millis, sent, received);
        }

        let refusal = replies.next().and_then(handshake::refusal);
        if let Some(refusal) = &refusal {
            self.on_failure(refusal);
        }
        *lock(&self.refusal) = refusal;

        self.expect_permitted(replies.next()?, "info").ok()
    }

    /// Sends the `commands` of a heartbeat. If no replies come, records that and returns `None`.
    async fn send_heartbeat(
        &self,
        commands: Vec<Cmd>,
        sent: Time,
    ) -> Option<Vec<RedisResult<Value>>> {
        let Ok(outcome) = timeout(self.node_timeout, self.connection.requests(commands)).await
        else {
            self.on_timeout(sent);
            return None;
        };
        let failure = match outcome {
            Ok(replies) => return Some(replies),
            Err(error) => self.on_error(&error),
        };

        // A connection that the user has supplied may have a timeout shorter than `node_timeout`.
        // That counts as a full wait, or a silent server would never end the session.
        if failure == Cause::TimedOut {
            let waited = self.node_timeout;
            self.liveness.wants_heartbeat.notify_one();
            self.liveness.unanswered(sent, waited, self.node_timeout);
        }
        None
    }

    /// Why the server refused the last heartbeat's write.
    pub(super) fn refusal(&self) -> Option<Cause> {
        lock(&self.refusal).clone()
    }

    // ---- What a call shows of the server

    /// Takes the reply to a plain `command` that locks need. If the user has lost the right to it,
    /// this ends the session, so that the next handshake reports that.
    pub(super) fn expect_permitted(
        &self,
        reply: RedisResult<Value>,
        command: &str,
    ) -> Result<Value, Cause> {
        match reply {
            Ok(value) => Ok(value),
            Err(error) if error::is_forbidden(&error) => {
                self.liveness.lose(SessionEnd::Unusable);
                Err(error::lacking(command))
            }
            Err(error) => Err(error::failure(&error)),
        }
    }

    /// Takes the `parsed` reply to a plain command, and ends the session if that had the wrong shape.
    /// It may be another command's reply, so the later ones may be shifted too.
    pub(super) fn expect_shape<T>(&self, parsed: Option<T>) -> Result<T, Cause> {
        if parsed.is_none() {
            self.liveness.lose(SessionEnd::Garbled);
        }
        parsed.ok_or(Cause::Garbled)
    }

    /// Classifies an error from redis-rs, and ends the session if the connection is unusable.
    fn on_error(&self, error: &RedisError) -> Cause {
        // An error with a code is a reply, and so a sign of life.
        if error.code().is_some() {
            self.liveness.heard(self.clock.now());
        }

        let failure = error::failure(error);
        self.on_failure(&failure);

        // The login has worked before, so report an outage, which requests wait through, and not a
        // wrong password, which would fail them. The next handshake shows which it is.
        if failure == Cause::WrongServer(WrongServer::NeedsAuthentication) {
            return failure.into_outage();
        }
        failure
    }

    /// Asks for a heartbeat, and ends the session if `failure` shows that it is unusable.
    fn on_failure(&self, failure: &Cause) {
        self.liveness.wants_heartbeat.notify_one();
        if let Some(end) = SessionEnd::after(failure) {
            self.liveness.lose(end);
        }
    }

    /// Asks for a heartbeat, and counts the timeout of a call sent at `sent` against the server.
    fn on_timeout(&self, sent: Time) {
        self.liveness.wants_heartbeat.notify_one();

        // A timeout that fires late means that this process was busy, so the connection's task may
        // not have run either.
        let waited = self.clock.now().since(sent);
        if waited <= self.node_timeout + TIMER_SLACK {
            self.liveness.unanswered(sent, waited, self.node_timeout);
        }
    }

    /// See [`NodeClock::learn`].
    fn learn_clock(&self, millis: u64, sent: Time, received: Time) {
        lock(&self.node_clock).learn(millis, sent, received, self.drift);
    }
}

/// Ends a session when it is dropped, unless it has been disarmed.
struct EndOnDrop<'a>(&'a Liveness);

impl EndOnDrop<'_> {
    fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lose(SessionEnd::Broken);
    }
}

/// Says whether a push that arrives now counts.
type CountsPush = Box<dyn Fn() -> bool + Send + Sync>;

/// Returns the handler that passes a session's pushes on to the driver. It also ends the session
/// when the connection closes. The server's `incarnation` is set after the handshake.
fn on_push(
    context: Context,
    session_id: u64,
    incarnation: Arc<OnceLock<Option<u64>>>,
    liveness: Arc<Liveness>,
    counts_push: CountsPush,
) -> OnPush {
    Box::new(move |push| {
        match push.kind {
            PushKind::Disconnection => liveness.lose(SessionEnd::Broken),
            PushKind::Message if counts_push() => {
                if let Some(&incarnation) = incarnation.get() {
                    deliver(&push, session_id, incarnation, &context);
                }
            }
            _ => {}
        }
        Ok(())
    })
}

/// Passes a message on to the driver, if it is a script's push to this client.
fn deliver(info: &PushInfo, session_id: u64, incarnation: Option<u64>, context: &Context) {
    let payload = message(&context.channel, info);
    if let Some(push) = payload.and_then(|payload| codec::push(payload, incarnation)) {
        context.inbox.push(Pushed {
            node: context.index,
            session_id,
            push,
        });
    }
}

/// Returns the payload if `push` is a message on `channel`.
fn message<'a>(channel: &str, push: &'a PushInfo) -> Option<&'a str> {
    let [push_channel, payload] = push.data.as_slice() else {
        return None;
    };
    if codec::text(push_channel)? != channel {
        return None;
    }
    codec::text(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn push(data: &[&str]) -> PushInfo {
        PushInfo {
            kind: PushKind::Message,
            data: data.iter().map(|text| bulk(text)).collect(),
        }
    }

    #[test]
    fn only_messages_on_our_channel_count() {
        assert_eq!(message("c", &push(&["c", "5 6 an id"])), Some("5 6 an id"));
        assert_eq!(message("c", &push(&["d", "5 6 an id"])), None);
        assert_eq!(message("c", &push(&["c"])), None);
        assert_eq!(message("c", &push(&["c", "5 6 x", "more"])), None);

        let mut unreadable = push(&["c"]);
        unreadable
            .data
            .push(Value::BulkString(vec![b'1', b' ', 0xff]));
        assert_eq!(message("c", &unreadable), None);
    }
}

//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, a reply was
//! malformed, or several calls in a row got no reply. The [supervisor](super::supervisor) then
//! opens another session. Calls in flight run until their deadlines.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redis::{Cmd, PushInfo, PushKind, RedisError, Value, cmd};
use tokio::time::timeout;

use super::{
    codec::{self, Invocation, Script},
    context::Context,
    error,
    handshake::{self, ServerInfo},
    info,
    liveness::Liveness,
    timing::TIMER_SLACK,
    transport::{Connection, Endpoint, OnPush},
};
use crate::{
    error::{Cause, SessionEnd, WrongServer},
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
    /// Rises with every new session of the node.
    pub(super) id: u64,
    pub(super) found: ServerInfo,
    pub(super) liveness: Arc<Liveness>,
    /// The best reading of the server's clock.
    node_clock: Mutex<NodeClock>,
    /// The write that a heartbeat sends, and why the server refused the last one.
    write: Cmd,
    refusal: Mutex<Option<Cause>>,
    clock: Clock,
    node_timeout: Duration,
    drift: f64,
}

impl Session {
    /// Connects to a resolved `endpoint` and performs the handshake. The session has pushes, unless
    /// the server does not let the client subscribe. A push is dropped unless `counts_push` then.
    pub(super) async fn open(
        endpoint: &Endpoint,
        id: u64,
        context: &Context,
        counts_push: impl Fn() -> bool + Clone + Send + Sync + 'static,
    ) -> Result<Self, Cause> {
        for listens in [true, false]
            .into_iter()
            .filter(|listens| !listens || endpoint.can_push())
        {
            let open = Self::try_open(endpoint, id, context, listens, counts_push.clone());
            let opened = timeout(endpoint.connect_timeout(context), open).await;
            if let Some(session) = opened.unwrap_or(Err(Cause::TimedOut))? {
                return Ok(session);
            }
        }
        Err(Cause::Broken)
    }

    /// Returns `None` if `listens` is set, but the client may not subscribe.
    async fn try_open(
        endpoint: &Endpoint,
        id: u64,
        context: &Context,
        listens: bool,
        counts_push: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Option<Self>, Cause> {
        let liveness = Arc::<Liveness>::default();
        let on_push = listens.then(|| on_push(context.clone(), id, liveness.clone(), counts_push));
        let Some(mut connection) = endpoint.connect(context, on_push).await? else {
            return Ok(None);
        };
        let found = handshake::handshake(&connection, context, listens).await?;
        connection.tie_to(found.run_id.as_deref())?;
        Ok((found.listens == listens).then(|| Self {
            write: handshake::empty_write(&connection, context),
            endpoint: endpoint.clone(),
            connection,
            id,
            node_clock: Mutex::new(found.clock),
            refusal: Mutex::new(found.refusal.clone()),
            found,
            liveness,
            clock: context.clock,
            node_timeout: context.settings.timing.node_timeout,
            drift: context.settings.timing.clock_drift_factor,
        }))
    }

    /// The connection as the protocol sees it.
    pub(super) fn info(&self, takeover: Option<Takeover>) -> SessionInfo {
        let ServerInfo {
            incarnation,
            listens: pushes,
            ..
        } = self.found;
        SessionInfo {
            id: self.id,
            incarnation,
            clock: *lock(&self.node_clock),
            pushes,
            takeover,
        }
    }

    /// Takes the outcome of a script that was called at `sent`, and returns its replies.
    pub(super) fn replies(
        &self,
        invocation: &Invocation,
        outcome: Result<Value, Cause>,
        sent: Time,
        received: Time,
    ) -> Result<Vec<Value>, Cause> {
        let reply = outcome.inspect_err(|error| {
            if *error == Cause::TimedOut {
                self.unanswered(sent);
            }
        })?;
        self.liveness.heard(received);
        // A reply of the wrong shape may be another call's, so later replies may be shifted too.
        let answers = invocation.replies(reply, |millis| self.learn_clock(millis, sent, received));
        let answers = answers.inspect_err(|error| self.judge(error))?;
        answers
            .iter()
            .filter_map(codec::failure)
            .for_each(|error| self.judge(&error));
        Ok(answers)
    }

    /// Runs a script. Requests and the term record use a [copy](codec::PinnedScript) of their
    /// script that only this server has, so `NOSCRIPT` means that either the scripts were flushed,
    /// or another server has replied (S9).
    pub(super) async fn invoke(&self, invocation: &Invocation) -> Result<Value, Cause> {
        let failed = |error| self.failed(&error);
        let pinned = match invocation.script {
            Script::Batch => &self.found.batch,
            Script::Term => &self.found.term,
            _ => return self.connection.invoke(invocation).await.map_err(failed),
        };
        let call = invocation.encode(pinned.hash(), self.connection.tag());
        match self.connection.request(&call).await {
            // Box this rare path, so that it does not enlarge the future of every call.
            Err(error) if error.code() == Some("NOSCRIPT") => {
                Box::pin(async {
                    let unfinished = EndsSession(&self.liveness);
                    let server = self.connection.request(&info::command("server")).await;
                    self.expect_same_incarnation(&server.map_err(failed)?)?;
                    std::mem::forget(unfinished);
                    self.connection
                        .load_and_run(pinned.load(), call)
                        .await
                        .map_err(failed)
                })
                .await
            }
            reply => reply.map_err(failed),
        }
    }

    /// Ends the session unless this reply to `INFO server` proves that the server is still the
    /// same.
    pub(super) fn expect_same_incarnation(&self, reply: &Value) -> Result<(), Cause> {
        if self
            .found
            .run_id
            .as_ref()
            .is_some_and(|run_id| info::has_run_id(reply, run_id))
        {
            return Ok(());
        }
        self.liveness.lose(SessionEnd::Switched);
        Err(SessionEnd::Switched.into())
    }

    /// Sends a heartbeat, which reads the server's clock and finds out whether the server accepts
    /// writes. Returns a `section` of `INFO`, if one is asked for.
    pub(super) async fn heartbeat(&self, section: Option<&str>) -> Option<Value> {
        let (sent, mut cmds) = (self.clock.now(), vec![cmd("TIME"), self.write.clone()]);
        cmds.extend(section.map(info::command));
        let mut replies = match timeout(self.node_timeout, self.connection.requests(cmds)).await {
            Ok(Ok(replies)) => replies.into_iter(),
            // A user-supplied connection may time out sooner, and then no call can wait for longer.
            Ok(Err(error)) if self.failed(&error) == Cause::TimedOut => {
                self.liveness.wants_heartbeat.notify_one();
                self.liveness
                    .unanswered(sent, self.node_timeout, self.node_timeout);
                return None;
            }
            Ok(Err(_)) => return None,
            Err(_) => {
                self.unanswered(sent);
                return None;
            }
        };
        let now = self.clock.now();
        self.liveness.heard(now);
        if let Some(millis) = replies.next().and_then(|time| codec::time(&time.ok()?)) {
            self.learn_clock(millis, sent, now);
        }
        let refusal = replies.next().and_then(handshake::refusal);
        refusal.iter().for_each(|refusal| self.judge(refusal));
        *lock(&self.refusal) = refusal;
        replies.next()?.ok()
    }

    /// Why the server refused the last heartbeat's write.
    pub(super) fn refusal(&self) -> Option<Cause> {
        lock(&self.refusal).clone()
    }

    fn failed(&self, error: &RedisError) -> Cause {
        if error.code().is_some() {
            self.liveness.heard(self.clock.now());
        }
        let failure = error::failure(error);
        self.judge(&failure);
        match failure {
            // The login has worked before. The next handshake shows whether it has gone for good.
            Cause::WrongServer(WrongServer::NeedsAuthentication) => failure.into_outage(),
            failure => failure,
        }
    }

    fn judge(&self, failure: &Cause) {
        self.liveness.wants_heartbeat.notify_one();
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
        self.liveness.wants_heartbeat.notify_one();
        if waited <= self.node_timeout + TIMER_SLACK {
            self.liveness.unanswered(started, waited, self.node_timeout);
        }
    }
}

/// Ends a session if it is dropped. A call with a short deadline may never get to reload a script,
/// but the next handshake loads it.
struct EndsSession<'a>(&'a Liveness);

impl Drop for EndsSession<'_> {
    fn drop(&mut self) {
        self.0.lose(SessionEnd::Broken);
    }
}

/// Returns the handler that passes the pushes of the session `id` on to the driver.
fn on_push(
    context: Context,
    id: u64,
    liveness: Arc<Liveness>,
    counts: impl Fn() -> bool + Send + Sync + 'static,
) -> OnPush {
    Box::new(move |push| {
        match push.kind {
            PushKind::Disconnection => liveness.lose(SessionEnd::Broken),
            PushKind::Message if counts() => {
                if let Some(push) = message(&context.channel, &push).and_then(codec::push) {
                    context.inbox.push(super::Pushed {
                        node: context.index,
                        session_id: id,
                        push,
                    });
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
    if codec::text(on)? == channel {
        codec::text(payload)
    } else {
        None
    }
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
        let unreadable = Value::BulkString(vec![b'1', b' ', 0xff]);
        let data = vec![bulk("c"), unreadable];
        assert_eq!(
            message(
                "c",
                &PushInfo {
                    kind: PushKind::Message,
                    data
                }
            ),
            None
        );
    }
}

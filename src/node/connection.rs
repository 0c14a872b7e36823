//! A connection, either opened by the crate or supplied by the user, and whether it is still alive.

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use redis::{
    Cmd, ErrorKind, Pipeline, RedisResult, Value,
    aio::{ConnectionManager, MultiplexedConnection},
};
use tokio::sync::Notify;

use super::{
    codec::Invocation,
    error,
    failover::Belief,
    handshake::{info, is_from_run},
};
use crate::{error::NodeError, proto::time::Time, runtime::Owned};

/// A connection that many calls share.
#[derive(Clone)]
pub(super) enum Connection {
    /// Made and watched by this crate. It closes with its last handle, even if answers are outstanding.
    Own {
        own: MultiplexedConnection,
        /// Set in a cluster: what each key begins with, so that all are in one hash slot.
        tag: Option<Arc<str>>,
        _task: Option<Arc<Owned>>,
    },
    /// Supplied by the user. The manager reconnects without a word, perhaps to a server that has restarted.
    Supplied {
        manager: ConnectionManager,
        /// The only run of the server whose answers are accepted; `None` during the handshake.
        run_id: Option<Arc<str>>,
    },
}

impl Connection {
    /// Whether the user supplied this connection.
    pub(super) fn is_supplied(&self) -> bool {
        matches!(self, Self::Supplied { .. })
    }

    /// What each key begins with; `None` unless the server is in a cluster.
    pub(super) fn tag(&self) -> Option<&str> {
        match self {
            Self::Own { tag, .. } => tag.as_deref(),
            Self::Supplied { .. } => None,
        }
    }

    /// The name that `key` has on this server.
    pub(super) fn key(&self, key: &str) -> String {
        format!("{}{key}", self.tag().unwrap_or_default())
    }

    /// Ties the connection to the run that the handshake found. The crate's own connection ends with that run anyway.
    pub(super) fn tie_to(&mut self, found: Option<&str>) -> Result<(), NodeError> {
        if let Self::Supplied { run_id, .. } = self {
            let missing = "the server reports no run id, which a supplied connection needs (pass its URL instead)";
            *run_id = Some(found.ok_or_else(|| error::unsupported(missing))?.into());
        }
        Ok(())
    }

    /// Sends one command.
    pub(super) async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        match self {
            Self::Own { own, .. } => own.clone().send_packed_command(cmd).await.and_then(refused),
            Self::Supplied { .. } => {
                // Box this path, so that it does not enlarge the future of every call.
                let mut replies = Box::pin(self.requests(vec![cmd.clone()])).await?;
                replies.pop().unwrap_or(Ok(Value::Nil))
            }
        }
    }

    /// Runs a script, and loads it if the server has forgotten it.
    pub(super) async fn invoke(&self, invocation: &Invocation) -> RedisResult<Value> {
        let call = invocation.encode(invocation.script.hash(), self.tag());
        match self.request(&call).await {
            Err(error) if error.code() == Some("NOSCRIPT") => {
                // Box this rare path, so that it does not enlarge the future of every call.
                Box::pin(self.load_and_run(invocation.script.load(), call)).await
            }
            reply => reply,
        }
    }

    /// Loads a script and calls it in one pipeline, so that no flush comes between the two.
    pub(super) async fn load_and_run(&self, load: Cmd, call: Cmd) -> RedisResult<Value> {
        let mut replies = self.requests(vec![load, call]).await?.into_iter();
        let (loaded, reply) = (replies.next(), replies.next().unwrap_or(Ok(Value::Nil)));
        // If the script failed to load, report that error instead of the resulting `NOSCRIPT`.
        reply.map_err(|error| loaded.and_then(Result::err).unwrap_or(error))
    }

    /// Sends commands in one round trip. A command that is refused does not hide the answers to the others.
    ///
    /// A pipeline travels over a single connection, so an `INFO` at its end tells which run has answered. If that is
    /// another run, the commands fail as on a broken connection: they may have run, their answers do not count, and the
    /// session ends (S2, S5).
    pub(super) async fn requests(&self, cmds: Vec<Cmd>) -> RedisResult<Vec<RedisResult<Value>>> {
        let mut pipeline = Pipeline::with_capacity(cmds.len() + 1);
        for cmd in cmds {
            pipeline.add_command(cmd);
        }
        let values = match self.clone() {
            Self::Own { mut own, .. } => {
                own.send_packed_commands(&pipeline, 0, pipeline.len()).await?
            }
            Self::Supplied { mut manager, run_id } => {
                if run_id.is_some() {
                    pipeline.add_command(info("server"));
                }
                let mut values = manager.send_packed_commands(&pipeline, 0, pipeline.len()).await?;
                if let Some(run_id) = run_id
                    && !values.pop().is_some_and(|server| is_from_run(&server, &run_id))
                {
                    return Err((ErrorKind::Io, "the server may have restarted").into());
                }
                values
            }
        };
        Ok(values.into_iter().map(refused).collect())
    }
}

/// Converts an error reply, which redis-rs returns as a value, into an `Err`.
fn refused(value: Value) -> RedisResult<Value> {
    match value {
        Value::ServerError(error) => Err(error.into()),
        value => Ok(value),
    }
}

/// After this many timeouts in a row, the connection counts as dead. One timeout may be a fluke, but waiting longer
/// piles up commands that a hung server would run later.
const MAX_TIMEOUTS: u32 = 3;

/// A call starts a little after its deadline was set, so even a full timeout may fall short by this much.
const SETUP: Duration = Duration::from_millis(2);

/// Tracks a session's liveness and why it ended. Shared with the push handler.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    lost: OnceLock<&'static str>,
    notify: Notify,
    timeouts: AtomicU32,
    last: Mutex<Time>,
    /// Set if the server is the primary of a group.
    pub(super) belief: OnceLock<Belief>,
}

impl Liveness {
    /// Ends the session. Only the first cause is kept.
    pub(crate) fn lose(&self, cause: &'static str) {
        if self.lost.set(cause).is_ok() {
            self.notify.notify_one();
        }
    }

    /// Why the session ended, if it did.
    pub(crate) fn cause(&self) -> Option<&'static str> {
        self.lost.get().copied()
    }

    /// Waits until the session ends. Only one task, the supervisor, may wait.
    pub(crate) async fn lost(&self) -> &'static str {
        loop {
            if let Some(cause) = self.cause() {
                return cause;
            }
            self.notify.notified().await;
        }
    }

    /// When the server last answered.
    pub(crate) fn last(&self) -> Time {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a sign of life.
    pub(crate) fn heard(&self, now: Time) {
        self.timeouts.store(0, Ordering::Relaxed);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        *last = now.max(*last);
    }

    /// Records a timeout of a call sent at `sent`. If the server has answered other calls since, it is merely slow.
    /// Reconnecting would then put all leases in doubt, and slow the server further.
    ///
    /// A command for a short lease may time out in less than a round trip, so only a call that has waited for the full
    /// `node_timeout` ends the session (L6). If no command waits that long, the next heartbeat does.
    pub(crate) fn unanswered(&self, sent: Time, waited: Duration, node_timeout: Duration) {
        if self.last() > sent || waited < node_timeout / 2 {
            return;
        }
        let earlier = self.timeouts.fetch_add(1, Ordering::Relaxed);
        if earlier >= MAX_TIMEOUTS - 1 && waited + SETUP >= node_timeout {
            self.lose("no answer in time");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL_WAIT: Duration = Duration::from_millis(500);

    #[test]
    fn only_timeouts_in_a_row_end_a_session() {
        let (liveness, sent) = (Liveness::default(), Time::default());
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.heard(sent);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.cause(), None);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.cause(), Some("no answer in time"));
    }

    #[test]
    fn l6_short_timeouts_end_a_session_only_together_with_a_full_one() {
        let (liveness, sent) = (Liveness::default(), Time::default());
        for _ in 0..10 {
            liveness.unanswered(sent, FULL_WAIT / 2, FULL_WAIT);
        }
        assert_eq!(liveness.cause(), None);
        liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        assert_eq!(liveness.cause(), Some("no answer in time"));
    }

    #[test]
    fn a_server_that_answers_other_calls_is_slow_and_not_gone() {
        let (liveness, sent) = (Liveness::default(), Time::default());
        let later = sent.plus(Duration::from_millis(1));
        liveness.heard(later);
        for _ in 0..10 {
            liveness.unanswered(sent, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(liveness.cause(), None);
        for _ in 0..3 {
            liveness.unanswered(later, FULL_WAIT, FULL_WAIT);
        }
        assert_eq!(liveness.cause(), Some("no answer in time"));
    }

    #[test]
    fn the_first_cause_stands_and_wakes_the_supervisor() {
        let liveness = Liveness::default();
        let mut lost = tokio_test::task::spawn(liveness.lost());
        tokio_test::assert_pending!(lost.poll());
        liveness.lose("first");
        liveness.lose("second");
        assert!(lost.is_woken());
        assert_eq!(tokio_test::assert_ready!(lost.poll()), "first");
    }

    #[test]
    fn signs_of_life_that_arrive_out_of_order_do_not_age_it() {
        let liveness = Liveness::default();
        let later = Time::default().plus(Duration::from_secs(1));
        liveness.heard(later);
        liveness.heard(Time::default());
        assert_eq!(liveness.last(), later);
    }
}

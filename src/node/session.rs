//! A session: one connection on which a handshake succeeded, and the calls over it.
//!
//! A session ends for good at its first sign of trouble: the connection broke, an answer made no sense, or several
//! calls in a row were not answered. From then on every call fails at once, and the supervisor
//! ([`link`](super::link)) opens another session. Calls in flight run until their deadlines.

use std::{
    net::SocketAddr,
    pin::pin,
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use redis::{Cmd, RedisError, RedisResult, Value, cmd};
use tokio::time::timeout;

use super::{
    Context,
    connection::Connection,
    damage,
    dial::Dialled,
    encode::{Encoded, Header, Script, Scripts},
    fault,
    handshake::{self, ServerInfo},
    health::Health,
    node_clock::READ_EVERY,
    node_list::{NodeList, server_id},
    reply::{self, envelope},
    unless_overdue,
};
use crate::{
    error::{NodeError, WrongServer},
    message::{Answer, CallParams, Incarnation, millis_up},
    resource::Resource,
    runtime::clock::Clock,
    time::Time,
};

/// How long a server may be silent before the client sends a heartbeat.
const SILENCE: Duration = Duration::from_secs(2);

/// How late a timeout may fire in a process that is not overloaded.
const LATE: Duration = Duration::from_millis(25);

/// A connection that has completed its handshake.
pub(super) struct Session {
    connection: Connection,
    peer: Option<SocketAddr>,
    epoch: u64,
    run: u64,
    pushes: bool,
    found: ServerInfo,
    /// Names the run of the server to other clients, if it is known.
    server: Option<String>,
    health: Arc<Health>,
    /// Whether the server has said that it does not know a script.
    forgotten: AtomicBool,
    clock: Clock,
    node_timeout: Duration,
}

impl Session {
    pub(super) fn new(dialled: Dialled, found: ServerInfo, epoch: u64, context: &Context) -> Self {
        Self {
            connection: dialled.connection,
            peer: dialled.peer,
            epoch,
            run: found.run_id.as_deref().map_or(0, number_of),
            pushes: dialled.listens,
            server: found.run_id.as_deref().and_then(|run_id| server_id(run_id, dialled.db?)),
            found,
            health: dialled.health,
            forgotten: AtomicBool::new(false),
            clock: context.clock,
            node_timeout: context.config.node_timeout,
        }
    }

    /// Whether the user supplied the connection.
    pub(super) fn is_handed(&self) -> bool {
        self.connection.is_handed()
    }

    /// The peer address, if the crate opened this connection over TCP.
    pub(super) fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    pub(super) fn health(&self) -> &Health {
        &self.health
    }

    /// What the handshake found.
    pub(super) fn found(&self) -> &ServerInfo {
        &self.found
    }

    /// What other clients call this run of the server.
    pub(super) fn server(&self) -> Option<&str> {
        self.server.as_deref()
    }

    /// Replaces the announced node list, if the server lets the client subscribe.
    pub(super) async fn replace_channel(&self, former: Option<&str>, next: Option<&str>) {
        let Connection::Own(own) = &self.connection else {
            return;
        };
        let Some(end) = former.or(next).filter(|_| self.pushes) else {
            return;
        };
        // Announce a list only if it can be withdrawn again. At worst, other clients miss a warning.
        if own.unsubscribe(end).await.is_ok()
            && let Some(next) = next
        {
            let _ = own.subscribe(next).await;
        }
    }

    /// The lists of nodes whose channels match `pattern`.
    pub(super) async fn node_lists(&self, pattern: &str) -> Vec<NodeList> {
        let mut channels = cmd("PUBSUB");
        channels.arg("CHANNELS").arg(pattern);
        match timeout(self.node_timeout, self.connection.request(&channels)).await {
            Ok(Ok(Value::Array(channels))) => {
                channels.iter().filter_map(reply::text).filter_map(NodeList::parse).collect()
            }
            _ => Vec::new(),
        }
    }

    /// How many clients listen on `channel`, zero if the server does not say.
    pub(super) async fn subscribers(&self, channel: &str) -> u32 {
        let mut count = cmd("PUBSUB");
        count.arg("NUMSUB").arg(channel);
        match timeout(self.node_timeout, self.connection.request(&count)).await {
            Ok(Ok(Value::Array(counts))) => match &counts[..] {
                [_, Value::Int(count)] => (*count).try_into().unwrap_or_default(),
                _ => 0,
            },
            _ => 0,
        }
    }

    pub(super) fn scripts(&self) -> &Scripts {
        &self.found.scripts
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

    /// Builds the header for a call with these parameters.
    pub(super) fn header(&self, params: &CallParams) -> Header {
        Header {
            deadline: self.deadline(params.deadline),
            start: params.start,
            floor: params.floor(&self.incarnation()),
            keep: millis_up(params.keep),
            unheard: millis_up(params.unheard),
            waiter_ttl: millis_up(params.waiter_ttl),
        }
    }

    /// Sends a call. If the server has forgotten the script or sees the deadline as passed, nothing runs and the call
    /// fails with `Late`; the caller may resend it. A dropped call sends nothing more. If a call `about` one resource
    /// fails, that resource's keys are checked for damage.
    pub(super) async fn call<T>(
        self: Arc<Self>,
        request: Encoded<T>,
        about: Option<Arc<Resource>>,
        deadline: Time,
    ) -> Result<Answer<T>, NodeError> {
        let started = self.clock.now();
        let outcome = unless_overdue(self.clock, deadline, pin!(self.attempt(&request))).await;
        self.scripts().recycle(request);
        let error = match outcome {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if error == NodeError::TimedOut {
            self.unanswered(started);
        }
        if let Some(resource) = about
            && damage::may_explain(&error)
            && self.health.cause().is_none()
        {
            let mut search =
                Box::pin(async { Ok(damage::find(&self.connection, &resource).await) });
            if let Ok(Some(key)) = unless_overdue(self.clock, deadline, search.as_mut()).await {
                return Err(NodeError::DamagedKey { key: key.to_owned() });
            }
        }
        Err(error)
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
        let probe = handshake::probe(&self.connection, context, &self.found.scripts);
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

    async fn attempt<T>(&self, request: &Encoded<T>) -> Result<Answer<T>, NodeError> {
        let (sent, reply) = self.send(request).await?;
        self.read(sent, request, &reply)
    }

    /// Sends the command. After `NOSCRIPT`, nothing has run, and the next call reloads all scripts.
    async fn send<T>(&self, request: &Encoded<T>) -> Result<(Time, Value), NodeError> {
        let sent = self.clock.now();
        let forgotten = self.forgotten.swap(false, Ordering::Relaxed);
        let reply = if forgotten {
            // Box this rare path, so that it does not enlarge the future of every call.
            Box::pin(self.reload(&request.cmd)).await?
        } else {
            self.connection.request(&request.cmd).await
        };
        if !forgotten && matches!(&reply, Err(error) if error.code() == Some("NOSCRIPT")) {
            self.forgotten.store(true, Ordering::Relaxed);
            self.health.heard(self.clock.now());
            return Err(NodeError::Late);
        }
        Ok((sent, self.heard(reply)?))
    }

    /// Loads all scripts and runs a command, in one round trip.
    async fn reload(&self, run: &Cmd) -> Result<RedisResult<Value>, NodeError> {
        let mut commands: Vec<Cmd> = Script::ALL.into_iter().map(Script::load).collect();
        commands.push(run.clone());
        let replies = self.connection.requests(commands).await;
        let mut replies = replies.map_err(|error| self.failed(&error))?;
        let reply = replies.pop().ok_or(NodeError::Garbled)?;
        // If a script failed to load, report that error instead of the resulting `NOSCRIPT`.
        let refused = replies.into_iter().find_map(Result::err);
        Ok(match (reply, refused) {
            (Err(_), Some(refused)) => Err(refused),
            (reply, _) => reply,
        })
    }

    fn read<T>(
        &self,
        sent: Time,
        request: &Encoded<T>,
        reply: &Value,
    ) -> Result<Answer<T>, NodeError> {
        if request.is_short
            && matches!(reply, Value::Int(2..))
            && let Some(value) = request.decode(0, slice::from_ref(reply))
        {
            let incarnation = self.incarnation();
            return Ok(Answer { sent, incarnation, value });
        }
        if reply::is_counter(reply) {
            // An unusable counter affects only this resource, so keep the session.
            return Err(NodeError::Garbled);
        }
        let Some((millis, answers)) = envelope(reply) else {
            // Even the envelope is wrong. This may be another call's answer, so later answers may be shifted too.
            self.health.lose("an answer was not understood");
            return Err(NodeError::Garbled);
        };
        let (clock, received) = (&self.found.node_clock, self.clock.now());
        clock.learn(millis, sent, received);
        if request.has_deadline && answers.is_empty() {
            clock.correct(millis, sent, received);
            return Err(NodeError::Late);
        }
        if request.answers.is_some_and(|expected| expected != answers.len()) {
            self.health.lose("an answer was not understood");
            return Err(NodeError::Garbled);
        }
        let value = request.decode(millis, answers).ok_or(NodeError::Garbled)?;
        let incarnation = self.incarnation();
        Ok(Answer { sent, incarnation, value })
    }

    fn heard(&self, reply: RedisResult<Value>) -> Result<Value, NodeError> {
        match reply {
            Ok(value) => {
                self.health.heard(self.clock.now());
                Ok(value)
            }
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn failed(&self, error: &RedisError) -> NodeError {
        if error.code().is_some() {
            self.health.heard(self.clock.now());
        }
        let failure = fault::failure(error, self.connection.is_handed());
        let failure = self.health.explain(failure);
        match &failure {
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
        failure
    }

    fn unanswered(&self, started: Time) {
        if self.is_handed() {
            // A user-supplied connection hides late answers, so assume that they come.
            self.health.received();
        }
        // A timeout that fires late means that this process was busy, so the connection's task may not have run either.
        let waited = self.clock.now().since(started);
        if waited <= self.node_timeout + LATE {
            self.health.unanswered(started, waited, self.node_timeout);
        }
    }

    fn deadline(&self, deadline: Time) -> u64 {
        self.found.node_clock.deadline(deadline, self.node_timeout, self.clock.now())
    }
}

/// Hashes a run id to a non-zero number, with FNV-1a. All clients must agree, since a hand-over lists these.
fn number_of(run_id: &str) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    run_id.bytes().fold(0xcbf2_9ce4_8422_2325, step) | 1
}

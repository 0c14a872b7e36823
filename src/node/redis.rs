//! A Redis server as a node, and its supervisor, which connects, monitors the session and reconnects.
//!
//! Each node has one such task. Its state is a session, or the reason why there is none. A call uses the current
//! session and never waits for a connection. We avoid redis-rs's reconnecting manager, which keeps a hung connection
//! forever and lets its commands run late.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    fmt,
    pin::pin,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Call, Context, HEARTBEAT, Node,
    dial::{CONNECT, Dialled, Resolved, Source},
    fault,
    handshake::{run_id, shake},
    session::Session,
    wire::Invocation,
};
use crate::{
    error::NodeError,
    proto::{nodes::Status, quorum::NodeIndex, time::Time},
    runtime::{Owned, Rng, spawn},
    telemetry::{self, Connected},
};

/// The interval between heartbeats while the server is silent.
const LEAST_BEAT: Duration = Duration::from_secs(1);

/// The uncertainty of a start time derived from an uptime.
const UPTIME_DOUBT: Duration = Duration::from_secs(3);

/// The initial pause between connection attempts.
const FIRST_RETRY: Duration = Duration::from_millis(10);

/// The maximum pause between connection attempts.
const LONGEST_RETRY: Duration = Duration::from_millis(250);

/// How many causes of one outage are reported at most.
const MOST_CAUSES: usize = 8;

/// How many earlier runs of a server are remembered.
const MOST_LEFT: usize = 8;

/// The pause after a failure that needs a configuration change.
const WRONG_SERVER_RETRY: Duration = Duration::from_secs(1);

/// A connection that ends sooner is short-lived. Several of those in a row cause a growing backoff.
const STEADY_AFTER: Duration = Duration::from_secs(5);
/// The maximum backoff after short-lived connections.
const LONGEST_BACKOFF: Duration = Duration::from_secs(2);

/// A connection that delivered answers for longer than this is reopened without backoff.
const USEFUL_AFTER: Duration = Duration::from_millis(100);

/// One Redis server. Dropping it ends its supervisor; the connection closes after its last call.
pub(crate) struct RedisNode {
    name: Arc<str>,
    state: watch::Receiver<State>,
    _supervisor: Owned,
}

#[derive(Clone)]
struct State {
    /// The session, or why there is none.
    session: Result<Arc<Session>, NodeError>,
    /// See [`Status::attempt`].
    attempt: Option<Time>,
}

impl RedisNode {
    /// Connects to `source` and stays connected. The first attempts of a client's nodes all count as begun at
    /// `started` (R5). Needs a runtime.
    pub(crate) fn open(
        source: Source,
        context: Context,
        roster: Arc<Roster>,
        started: Time,
    ) -> Self {
        let name: Arc<str> = source.name(context.index).into();
        let session = Err(NodeError::Down("connecting".to_owned()));
        let (sender, state) = watch::channel(State { session, attempt: None });
        let supervisor = Supervisor {
            source,
            name: name.clone(),
            context,
            roster,
            state: sender,
            attempt: started,
            epoch: 0,
            pause: FIRST_RETRY,
            short: 0,
            former: None,
            left: VecDeque::new(),
            reported: Vec::new(),
            is_polled: false,
            down_since: None,
        };
        Self { name, state, _supervisor: Owned(spawn(supervisor.run())) }
    }
}

impl State {
    /// The session, unless it has just ended.
    fn live(&self) -> Result<&Arc<Session>, NodeError> {
        let session = self.session.as_ref().map_err(Clone::clone)?;
        session.liveness.cause().map_or(Ok(session), |cause| Err(NodeError::Down(cause.to_owned())))
    }
}

impl Node for RedisNode {
    fn name(&self) -> &str {
        &self.name
    }

    fn status(&self) -> Status {
        let state = self.state.borrow();
        Status { link: state.live().map(|session| session.link()), attempt: state.attempt }
    }

    fn refusal(&self) -> Option<NodeError> {
        self.state.borrow().live().ok()?.refusal()
    }

    fn call(&self, epoch: u64, invocation: Invocation, deadline: Time) -> Call {
        let session = self.state.borrow().live().cloned();
        Box::pin(async move {
            match session? {
                session if session.epoch == epoch => session.call(&invocation, deadline).await,
                _ => Err(NodeError::Broken),
            }
        })
    }
}

impl fmt::Debug for RedisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RedisNode").field(&self.name).finish()
    }
}

/// The server process that the previous session was connected to.
struct Former {
    run_id: String,
    heard: Time,
    /// When the last connection ended. The server may have served other clients until then.
    ended: Time,
    /// Since when this server has received every command sent to the node.
    up_since: Time,
    /// Whether another server answered at its address while it was still connected.
    moved: bool,
}

impl Former {
    /// Whether a server whose earliest start is `earliest_start` certainly ran at the same time as this one.
    fn was_beside(&self, earliest_start: Time) -> bool {
        self.moved || earliest_start.plus(UPTIME_DOUBT) <= self.heard
    }
}

struct Supervisor {
    source: Source,
    name: Arc<str>,
    context: Context,
    roster: Arc<Roster>,
    state: watch::Sender<State>,
    /// When the present connection attempt began.
    attempt: Time,
    epoch: u64,
    pause: Duration,
    /// How many connections in a row ended before they were steady.
    short: u32,
    former: Option<Former>,
    /// The ids of earlier runs, latest first.
    left: VecDeque<String>,
    /// The causes that were reported in this outage.
    reported: Vec<NodeError>,
    /// Set once the warning that this node must be polled has been logged.
    is_polled: bool,
    /// When the current outage began.
    down_since: Option<Time>,
}

/// However the supervisor ends, its node is down from then on.
impl Drop for Supervisor {
    fn drop(&mut self) {
        let cause = NodeError::Down("its background task has ended".to_owned());
        self.publish(Err(cause));
    }
}

impl Supervisor {
    async fn run(mut self) {
        telemetry::node_known(&self.name);
        loop {
            match self.connect().await {
                Ok(session) => self.serve(session).await,
                Err(error) => self.fail(error).await,
            }
            self.attempt = self.context.clock.now();
        }
    }

    fn publish(&self, session: Result<Arc<Session>, NodeError>) {
        self.state.send_replace(State { session, attempt: Some(self.attempt) });
        self.context.inbox.changed();
    }

    /// Connects with pushes, or falls back to polling if the server does not let the client subscribe.
    async fn connect(&mut self) -> Result<Session, NodeError> {
        let resolved = self.resolve().await?;
        let (session, was_refused) = match self.try_to_greet(resolved.as_ref(), true).await? {
            Some(session) => (session, false),
            None => {
                (self.try_to_greet(resolved.as_ref(), false).await?.ok_or(NodeError::Broken)?, true)
            }
        };
        if (was_refused || session.is_supplied()) && !std::mem::replace(&mut self.is_polled, true) {
            telemetry::polled(&self.name, session.is_supplied());
        }
        Ok(session)
    }

    /// Looks the host name up. While that takes long, it is the reason why the node is down.
    async fn resolve(&self) -> Result<Option<Resolved>, NodeError> {
        let mut lookup = pin!(self.source.resolve());
        if let Ok(found) = timeout(self.context.settings.timing.node_timeout, &mut lookup).await {
            return found;
        }
        let cause = NodeError::Down("DNS: the lookup is slow".to_owned());
        self.state.send_modify(|state| state.session = Err(cause));
        lookup.await
    }

    async fn try_to_greet(
        &self,
        resolved: Option<&Resolved>,
        listen: bool,
    ) -> Result<Option<Session>, NodeError> {
        let outcome =
            timeout(self.source.patience(&self.context), self.greet(resolved, listen)).await;
        outcome.unwrap_or(Err(NodeError::TimedOut))
    }

    /// Opens a session. Returns `None` if the server does not let the client subscribe.
    async fn greet(
        &self,
        resolved: Option<&Resolved>,
        listen: bool,
    ) -> Result<Option<Session>, NodeError> {
        let Some(mut dialled) =
            self.source.dial(&self.context, resolved, self.epoch + 1, listen).await?
        else {
            return Ok(None);
        };
        let mut found = shake(&dialled.connection, &self.context, dialled.listens).await?;
        if dialled.listens && !found.listens {
            return Ok(None);
        }
        dialled.connection.tie_to(found.run_id.as_deref())?;
        let claim = self.roster.claim(self.context.index, &self.name, found.run_id.as_deref());
        claim.map_err(|other| {
            fault::unsupported(format!(
                "the server is the same as node {other}, at a different address"
            ))
        })?;
        if let Some(run_id) = &found.run_id {
            // A replacement server has missed its predecessor's commands, whatever its uptime (S5). If both ran at the
            // same time, the predecessor may have served other clients until now.
            found.run.latest_start = match &self.former {
                Some(former) if former.run_id == *run_id => {
                    found.run.latest_start.max(former.up_since)
                }
                Some(former) if former.was_beside(found.run.earliest_start) => {
                    self.context.clock.now()
                }
                Some(former) => found.run.latest_start.max(former.ended),
                None => found.run.latest_start,
            };
        }
        dialled.liveness.heard(self.context.clock.now());
        Ok(Some(Session::new(dialled, found, self.epoch + 1, &self.context)))
    }

    /// Publishes the session and returns when it has ended.
    async fn serve(&mut self, session: Session) {
        let since = self.context.clock.now();
        let session = Arc::new(session);
        self.epoch += 1;
        let away = self.down_since.take().map(|down| since.since(down));
        // Log a flapping connection less and less often.
        let is_news = |short: u32| short < 4 || short.is_power_of_two();
        let server = self.recognize(&session);
        let news = is_news(self.short);
        let _connected = Connected::new(self.name.clone(), self.epoch, server, away, news);
        self.look_over(&session);
        self.reported.clear();
        self.publish(Ok(session.clone()));

        let Self { name, source, context, .. } = &*self;
        let checks = Checks { name, source, context, session: &session };
        let cause = tokio::select! {
            biased;
            cause = self.watch(&session) => cause,
            cause = checks.run(), if !session.is_supplied() => cause,
        };
        session.liveness.lose(cause);
        self.publish(Err(NodeError::Down(cause.to_owned())));
        let now = self.context.clock.now();
        let (heard, found) = (session.liveness.last(), &session.found);
        let run_id = found.run_id.clone();
        let (up_since, moved) = (found.run.latest_start, cause == MOVED);
        self.former = run_id.map(|run_id| Former { run_id, heard, ended: now, up_since, moved });
        drop(session);
        self.down_since = Some(now);
        self.reported.push(NodeError::Down(cause.to_owned()));
        self.pause = FIRST_RETRY;
        self.short = if now.since(since) < STEADY_AFTER { self.short.saturating_add(1) } else { 0 };
        telemetry::node_lost(&self.name, cause, self.short, is_news(self.short));
        // A single disconnect is usually a restart, so reconnect at once. Do the same after a short but useful
        // connection, because leases may depend on the next one (L6).
        if self.short > 1 && heard <= since.plus(USEFUL_AFTER) {
            let half = FIRST_RETRY.saturating_mul(1 << self.short.min(10)).min(LONGEST_BACKOFF) / 2;
            sleep(half + Rng.up_to(half)).await;
        }
    }

    /// Classifies the server relative to the previous one. If an earlier run id reappears, that server never stopped,
    /// so the address leads to several servers.
    fn recognize(&mut self, session: &Session) -> &'static str {
        let (Some(run_id), Some(former)) = (&session.found.run_id, &self.former) else {
            return "unknown";
        };
        if *run_id == former.run_id {
            return "same";
        }
        if self.left.contains(run_id) {
            telemetry::several_servers(&self.name);
        }
        if !self.left.contains(&former.run_id) {
            self.left.truncate(MOST_LEFT - 1);
            self.left.push_front(former.run_id.clone());
        }
        if former.was_beside(session.found.run.earliest_start) { "another" } else { "restarted" }
    }

    /// Warns about risks that only matter after another fault: key eviction and clock skew.
    fn look_over(&self, session: &Arc<Session>) {
        let found = &session.found;
        if let Some(eviction) = &found.eviction {
            telemetry::may_evict(&self.name, &eviction.policy, eviction.maxmemory);
        }
        let timing = &self.context.settings.timing;
        let ahead = self.roster.compare(self.context.index, session, self.context.clock.now());
        if let (Some((other, ahead)), Some(limit)) = (ahead, timing.most_apart())
            && u128::from(ahead.unsigned_abs()) > limit.as_micros()
        {
            telemetry::clocks_apart(&self.name, &other, ahead, limit);
        }
    }

    /// Sends heartbeats until the session ends, and returns the cause.
    async fn watch(&self, session: &Session) -> &'static str {
        let clock = self.context.clock;
        let beats = async {
            let mut pause = HEARTBEAT;
            let mut asked = clock.now();
            loop {
                clock.sleep_until(asked.plus(pause)).await;
                asked = clock.now();
                session.beat().await;
                pause = if session.liveness.last() >= asked { HEARTBEAT } else { LEAST_BEAT };
            }
        };
        tokio::select! {
            biased;
            cause = session.liveness.lost() => cause,
            never = beats => never,
        }
    }

    async fn fail(&mut self, error: NodeError) {
        let error = match error {
            NodeError::WrongServer(_) | NodeError::Down(_) => error,
            other => NodeError::Down(other.to_string()),
        };
        self.report(&error);
        let wrong = matches!(error, NodeError::WrongServer(_));
        self.publish(Err(error));
        if wrong {
            sleep(WRONG_SERVER_RETRY + Rng.up_to(WRONG_SERVER_RETRY)).await;
        } else {
            self.rest().await;
        }
    }

    /// Warns once per cause in an outage. Further transient causes are logged only if they outlast a quick restart.
    fn report(&mut self, error: &NodeError) {
        let now = self.context.clock.now();
        let lasts = now.since(*self.down_since.get_or_insert(now)) >= CONNECT;
        let wrong = matches!(error, NodeError::WrongServer(_));
        let news = self.reported.is_empty() || wrong || lasts;
        let news = news && self.reported.len() < MOST_CAUSES && !self.reported.contains(error);
        match error {
            NodeError::WrongServer(problem) if news => telemetry::not_a_node(&self.name, problem),
            error => telemetry::not_reachable(&self.name, error, news),
        }
        if news {
            self.reported.push(error.clone());
        }
    }

    /// Sleeps for a random time, so that clients do not reconnect in lockstep.
    async fn rest(&mut self) {
        let pause = FIRST_RETRY + Rng.up_to(self.pause.saturating_sub(FIRST_RETRY));
        self.pause = (self.pause * 2).min(LONGEST_RETRY);
        sleep(pause).await;
    }
}

/// The unit of the pause between checks is `fifo_ephemeral_ttl`, but at most this.
const MOST_UNIT: Duration = Duration::from_secs(5);

/// A check is made after this many units, and at most twice as many.
const UNITS: u32 = 12;

/// After this many failed trials in a row, the failure counts as persistent.
const FAILURES: u32 = 3;

/// The cause given for ending a session although its server is still running.
const MOVED: &str = "its address leads to another server";

/// Checks for changes that an open connection does not show: the address leads to another server, new connections are
/// refused, or the user has lost a permission.
struct Checks<'a> {
    name: &'a str,
    source: &'a Source,
    context: &'a Context,
    session: &'a Session,
}

impl Checks<'_> {
    /// Returns why the session has to end, if the address leads to another server.
    async fn run(&self) -> &'static str {
        tokio::select! {
            biased;
            () = self.moved() => telemetry::moved(self.name),
            never = self.watch_rights() => match never {},
        }
        MOVED
    }

    /// Completes when a new connection reaches a different usable server. New clients use that server, so staying with
    /// the old one would give the node two votes (S1).
    async fn moved(&self) {
        let (mut failures, mut warned) = (0, false);
        loop {
            self.pause().await;
            match self.trial().await {
                Ok(true) => return,
                Ok(false) => (failures, warned) = (0, false),
                Err(cause) => {
                    failures = FAILURES.min(failures + 1);
                    // One slow answer proves nothing.
                    let lasts = cause != NodeError::TimedOut || failures == FAILURES;
                    if lasts && !std::mem::replace(&mut warned, true) {
                        telemetry::no_new_connections(self.name, &cause);
                    }
                }
            }
        }
    }

    fn is_another(&self, run_id: &str) -> bool {
        self.session.found.run_id.as_ref().is_some_and(|own| own != run_id)
    }

    /// Whether a new connection reaches another usable server.
    async fn trial(&self) -> Result<bool, NodeError> {
        let resolved = self.source.resolve().await?;
        let trial =
            timeout(self.source.patience(self.context), self.leads_elsewhere(resolved)).await;
        trial.unwrap_or(Err(NodeError::TimedOut))
    }

    async fn leads_elsewhere(&self, resolved: Option<Resolved>) -> Result<bool, NodeError> {
        // Use the session's protocol, because a server may accept one version and refuse the other.
        let dialled = self
            .source
            .dial(self.context, resolved.as_ref(), 0, self.session.found.listens)
            .await?;
        let Dialled { connection, .. } = dialled.ok_or(NodeError::Broken)?;
        let found = run_id(&connection).await?;
        let is_another = found.is_some_and(|found| self.is_another(&found));
        if is_another {
            shake(&connection, self.context, false).await?;
        }
        Ok(is_another)
    }

    /// Checks that the user may still run every command.
    async fn watch_rights(&self) -> Infallible {
        let mut withdrawn = false;
        loop {
            self.pause().await;
            if let Some(found) = self.session.probe(self.context).await
                && !std::mem::replace(&mut withdrawn, found.is_err())
                && let Err(problem) = found
            {
                telemetry::withdrawn(self.name, &problem);
            }
        }
    }

    async fn pause(&self) {
        let least = self.context.settings.timing.fifo_ephemeral_ttl.min(MOST_UNIT) * UNITS;
        sleep(least + Rng.up_to(least)).await;
    }
}

/// The servers that a client's nodes have reached. Two addresses can lead to one server, and then one failure would
/// take two votes. Each node therefore claims the run id of its server, and a second claim is refused.
#[derive(Default)]
pub(crate) struct Roster(Mutex<BTreeMap<NodeIndex, Claim>>);

struct Claim {
    name: String,
    run_id: Option<String>,
    session: Weak<Session>,
}

impl Roster {
    /// Claims `run_id` for node `index`. If another node has claimed it, fails with that node's name.
    fn claim(&self, index: NodeIndex, name: &str, run_id: Option<&str>) -> Result<(), String> {
        let mut claims = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The former claim ends even if the new one fails: otherwise two nodes that swapped their addresses would shut
        // each other out for ever.
        claims.remove(&index);
        let is_same = |claim: &&Claim| run_id.is_some() && claim.run_id.as_deref() == run_id;
        if let Some(other) = claims.values().find(is_same) {
            return Err(other.name.clone());
        }
        let (name, run_id) = (name.to_owned(), run_id.map(str::to_owned));
        claims.insert(index, Claim { name, run_id, session: Weak::new() });
        Ok(())
    }

    /// Records the session of node `index`, and finds the connected node whose clock differs most from its own. Returns
    /// that node's name, and by how many microseconds the clock of `index` is ahead.
    fn compare(
        &self,
        index: NodeIndex,
        session: &Arc<Session>,
        now: Time,
    ) -> Option<(String, i64)> {
        let mut claims = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        claims.get_mut(&index)?.session = Arc::downgrade(session);
        let clock = |session: &Session| session.node_clock.get().at(now, 0.0) as i64;
        let ahead = |other: &Claim| {
            Some((
                other.name.clone(),
                clock(session).saturating_sub(clock(&*other.session.upgrade()?)),
            ))
        };
        claims.values().filter_map(ahead).max_by_key(|(_, ahead)| ahead.unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_claimed_by_one_node_only() {
        let roster = Roster::default();
        assert_eq!(roster.claim(0, "a", Some("x")), Ok(()));
        assert_eq!(roster.claim(1, "b", Some("x")), Err("a".to_owned()));
        assert_eq!(roster.claim(0, "a", Some("x")), Ok(()));
        assert_eq!(roster.claim(0, "a", Some("y")), Ok(()));
        assert_eq!(roster.claim(1, "b", Some("x")), Ok(()));
    }

    #[test]
    fn nodes_that_swapped_their_addresses_find_each_other_again() {
        let roster = Roster::default();
        assert_eq!(roster.claim(0, "a", Some("x")), Ok(()));
        assert_eq!(roster.claim(1, "b", Some("y")), Ok(()));
        assert!(roster.claim(0, "a", Some("y")).is_err());
        assert_eq!(roster.claim(1, "b", Some("x")), Ok(()));
        assert_eq!(roster.claim(0, "a", Some("y")), Ok(()));
    }
}

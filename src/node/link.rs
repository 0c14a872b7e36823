//! The supervisor of one node, which connects, performs the handshake, monitors the session and reconnects.
//!
//! Each node has one such task. Its state is a session, or the reason why there is none. A call uses the current
//! session and never waits for a connection. We avoid the driver's reconnecting manager, which keeps a hung connection
//! forever and lets its commands run late. Dropping the link ends the task; the connection closes after its last call.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::{sync::watch, time::timeout};

use super::{
    Context, NodeEvent,
    checks::{Checks, MOVED},
    dial::{CONNECT, Source},
    handshake::shake,
    roster::Roster,
    session::Session,
};
use crate::{
    error::{NodeError, WrongServer},
    runtime::{rng::Rng, task::Owned},
    telemetry::{self, Connected},
    time::Time,
};

/// The minimum interval between heartbeats.
const BEAT: Duration = Duration::from_secs(1);

/// The uncertainty of a start time derived from an uptime.
const UPTIME_DOUBT: Duration = Duration::from_secs(3);

/// The initial pause between connection attempts.
const SHORTEST: Duration = Duration::from_millis(10);

/// The maximum pause between connection attempts.
const LONGEST: Duration = Duration::from_millis(250);

/// How many causes of one outage are reported at most.
const MOST_CAUSES: usize = 8;

/// How many earlier runs of a server are remembered.
const MOST_LEFT: usize = 8;

/// The pause after a failure that needs a configuration change.
const WRONG: Duration = Duration::from_secs(1);

/// A connection that ends sooner is short-lived. Several of those in a row cause a growing backoff.
const STEADY: Duration = Duration::from_secs(5);
/// The maximum backoff after short-lived connections.
const RARELY: Duration = Duration::from_secs(2);

/// A connection that delivered answers for longer than this is reopened without backoff.
const USEFUL: Duration = Duration::from_millis(100);

/// A handle on the supervisor.
pub(super) struct Link {
    state: watch::Receiver<State>,
    _task: Owned,
}

#[derive(Clone)]
enum State {
    /// The first connection attempt is in progress.
    Starting,
    Up(Arc<Session>),
    Down(NodeError),
}

impl Link {
    /// Starts a supervisor. Needs a runtime.
    pub(super) fn start(
        source: Source,
        name: Arc<str>,
        context: Context,
        roster: Arc<Roster>,
    ) -> Self {
        let (sender, state) = watch::channel(State::Starting);
        let supervisor = Supervisor {
            source,
            name,
            context,
            roster,
            state: sender,
            epoch: 0,
            pause: SHORTEST,
            short: 0,
            former: None,
            left: VecDeque::new(),
            reported: Vec::new(),
            is_polled: false,
            down_since: None,
        };
        let _task = Owned::start(supervisor.run());
        Self { state, _task }
    }

    /// Returns the current session, or the reason why there is none.
    pub(super) fn session(&self) -> Result<Arc<Session>, NodeError> {
        self.look(Arc::clone)
    }

    /// Runs `look` on the current session, or returns the reason why there is none.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Arc<Session>) -> T) -> Result<T, NodeError> {
        match &*self.state.borrow() {
            State::Starting => Err(NodeError::Down("connecting".to_owned())),
            State::Down(error) => Err(error.clone()),
            State::Up(session) => match session.health().cause() {
                None => Ok(look(session)),
                Some(cause) => Err(NodeError::Down(cause.to_owned())),
            },
        }
    }

    /// Waits until the first connection attempt has ended. Returns an error if the node is down.
    pub(super) async fn greeted(&self) -> Result<(), NodeError> {
        let mut state = self.state.clone();
        // Drop the read guard that `wait_for` returns, because `session` locks the state again.
        let greeted = state.wait_for(|state| !matches!(state, State::Starting)).await.map(drop);
        if greeted.is_err() {
            return Err(NodeError::Down("shut down".to_owned()));
        }
        self.session().map(drop)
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
        self.state.send_replace(State::Down(cause));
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
        }
    }

    /// Connects with pushes, or falls back to polling if the server does not let the client subscribe.
    async fn connect(&mut self) -> Result<Session, NodeError> {
        if let Some(session) = self.attempt(true).await? {
            return Ok(session);
        }
        let session = self.attempt(false).await?.ok_or(NodeError::Broken)?;
        if !std::mem::replace(&mut self.is_polled, true) {
            telemetry::polled(&self.name);
        }
        Ok(session)
    }

    async fn attempt(&self, listen: bool) -> Result<Option<Session>, NodeError> {
        let outcome = timeout(self.source.patience(&self.context), self.greet(listen)).await;
        outcome.unwrap_or(Err(NodeError::TimedOut))
    }

    /// Opens a session. Returns `None` if the server does not let the client subscribe.
    async fn greet(&self, listen: bool) -> Result<Option<Session>, NodeError> {
        let Some(mut dialled) = self.source.dial(&self.context, listen).await? else {
            return Ok(None);
        };
        let mut found = shake(&dialled.connection, &self.context, dialled.listens).await?;
        if dialled.listens && !found.listens {
            return Ok(None);
        }
        dialled.connection.tie_to(found.run_id.as_deref())?;
        if let Some(run_id) = &found.run_id {
            let claim = self.roster.claim(self.context.events.node, &self.name, run_id);
            claim.map_err(|other| WrongServer::SameServer { other })?;
            // A replacement server has missed its predecessor's commands, whatever its uptime (S5). If both ran at the
            // same time, the predecessor may have served other clients until now.
            found.up_since = match &self.former {
                Some(former) if former.run_id == *run_id => found.up_since.max(former.up_since),
                Some(former) if former.was_beside(found.earliest_start) => self.context.clock.now(),
                Some(former) => found.up_since.max(former.ended),
                None => found.up_since,
            };
        }
        dialled.health.heard(self.context.clock.now());
        Ok(Some(Session::new(self.name.clone(), dialled, found, self.epoch + 1, &self.context)))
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
        self.state.send_replace(State::Up(session.clone()));
        session.health().open();
        self.context.events.tell(NodeEvent::Up);

        let Self { name, source, context, .. } = &*self;
        let checks = Checks { name, source, context, session: &session };
        let cause = tokio::select! {
            biased;
            cause = self.watch(&session) => cause,
            cause = checks.run(), if !session.is_supplied() => cause,
        };
        session.health().close(cause);
        self.state.send_replace(State::Down(NodeError::Down(cause.to_owned())));
        let now = self.context.clock.now();
        let (heard, found) = (session.health().last(), session.found());
        let run_id = found.run_id.clone();
        let (up_since, moved) = (found.up_since, cause == MOVED);
        self.former = run_id.map(|run_id| Former { run_id, heard, ended: now, up_since, moved });
        drop(session);
        self.down_since = Some(now);
        self.reported.push(NodeError::Down(cause.to_owned()));
        self.pause = SHORTEST;
        self.short = if now.since(since) < STEADY { self.short.saturating_add(1) } else { 0 };
        telemetry::node_lost(&self.name, cause, self.short, is_news(self.short));
        // A single disconnect is usually a restart, so reconnect at once. Do the same after a short but useful
        // connection, because leases may depend on the next one (L6).
        if self.short > 1 && heard <= since.plus(USEFUL) {
            let half = SHORTEST.saturating_mul(1 << self.short.min(10)).min(RARELY) / 2;
            tokio::time::sleep(half + Rng.up_to(half)).await;
        }
    }

    /// Classifies the server relative to the previous one. If an earlier run id reappears, that server never stopped,
    /// so the address leads to several servers.
    fn recognize(&mut self, session: &Session) -> &'static str {
        let (Some(run_id), Some(former)) = (&session.found().run_id, &self.former) else {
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
        if former.was_beside(session.found().earliest_start) { "another" } else { "restarted" }
    }

    /// Warns about risks that only matter after another fault: key eviction and clock skew.
    fn look_over(&self, session: &Session) {
        let found = session.found();
        if let Some(eviction) = &found.eviction {
            telemetry::may_evict(&self.name, &eviction.policy, eviction.maxmemory);
        }
        let Some(limit) = self.context.config.most_apart() else {
            return;
        };
        let now = self.context.clock.now();
        let index = self.context.events.node;
        let apart = self.roster.compare(index, &self.name, &found.node_clock, limit, now);
        if let Some((other, ahead)) = apart {
            telemetry::clocks_apart(&self.name, &other, ahead, limit);
        }
    }

    /// Sends heartbeats until the session ends, and returns the cause.
    async fn watch(&self, session: &Session) -> &'static str {
        let clock = self.context.clock;
        let mut asked = Time::default();
        loop {
            let due = session.next_beat().max(asked.plus(BEAT));
            tokio::select! {
                biased;
                cause = session.health().lost() => return cause,
                () = clock.sleep_until(due) => {}
            }
            if session.next_beat() <= clock.now() {
                asked = clock.now();
                tokio::select! {
                    biased;
                    cause = session.health().lost() => return cause,
                    () = session.beat() => {}
                }
            }
        }
    }

    async fn fail(&mut self, error: NodeError) {
        let error = match error {
            NodeError::WrongServer(_) | NodeError::Down(_) => error,
            other => NodeError::Down(other.to_string()),
        };
        self.report(&error);
        let wrong = matches!(error, NodeError::WrongServer(_));
        self.state.send_replace(State::Down(error));
        if wrong {
            tokio::time::sleep(WRONG + Rng.up_to(WRONG)).await;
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
        let pause = SHORTEST + Rng.up_to(self.pause.saturating_sub(SHORTEST));
        self.pause = (self.pause * 2).min(LONGEST);
        tokio::time::sleep(pause).await;
    }
}

//! A Redis server as a node, and its supervisor, which connects, monitors the session and reconnects.
//!
//! Each node has one such task. Its state is a session, or the reason why there is none. A call uses the current
//! session and never waits for a connection. We avoid redis-rs's reconnecting manager, which keeps a hung connection
//! forever and lets its commands run late.

use std::{
    collections::BTreeMap,
    future::pending,
    pin::pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Call, Context, HEARTBEAT,
    codec::Invocation,
    discovery::{Finder, Source},
    error,
    failover::{Belief, DEPOSED, Primary, REPLICA_MEMORY, Term},
    handshake::shake,
    primary::Reached,
    session::{REPLICATED, SWITCHED, Session},
    transport::{CONNECT, Endpoint, Resolved},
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

/// The pause after a failure that needs a configuration change.
const WRONG_SERVER_RETRY: Duration = Duration::from_secs(1);

/// A connection that ends sooner is short-lived. Several of those in a row cause a growing backoff.
const STEADY_AFTER: Duration = Duration::from_secs(5);
/// The maximum backoff after short-lived connections.
const LONGEST_BACKOFF: Duration = Duration::from_secs(2);

/// A connection that delivered answers for longer than this is reopened without backoff.
const USEFUL_AFTER: Duration = Duration::from_millis(100);

/// How long a failover goes unreported while the client waits for testimony, which would end it.
const PLANNED: Duration = Duration::from_millis(1500);

/// The unit of the pause between trial connections is `fifo_ephemeral_ttl`, but at most this.
const MOST_UNIT: Duration = Duration::from_secs(5);

/// A trial is made after this many units, and at most twice as many.
const UNITS: u32 = 12;

/// The cause given for ending a session although its server is still running.
const MOVED: &str = "its address leads to another server";

/// One Redis server. Dropping it ends its supervisor; the connection closes after its last call.
pub(crate) struct Node {
    name: Arc<str>,
    state: watch::Receiver<State>,
    _supervisor: Owned,
}

#[derive(Clone)]
struct State {
    /// The session, or why there is none.
    session: Result<Arc<Session>, NodeError>,
    /// See [`Status`].
    attempt: Option<Time>,
    resumes: Option<Time>,
}

impl Node {
    /// Connects to `source` and stays connected. The first attempts of a client's nodes all count as begun at
    /// `started` (R5). Needs a runtime.
    pub(crate) fn open(
        source: Source,
        context: Context,
        roster: Arc<Roster>,
        started: Time,
    ) -> Self {
        let slot = if context.settings.slots > 1 {
            format!(" (slot {})", context.slot)
        } else {
            String::new()
        };
        let name: Arc<str> = (source.name(context.index) + &slot).into();
        let session = Err(NodeError::Down("connecting".to_owned()));
        let (sender, state) = watch::channel(State { session, attempt: None, resumes: None });
        let supervisor = Supervisor {
            finder: Finder::new(source, context.clone()),
            name: name.clone(),
            context,
            roster,
            state: sender,
            attempt: started,
            epoch: 0,
            pause: FIRST_RETRY,
            short: 0,
            reported: Vec::new(),
            is_polled: false,
            is_opaque: false,
            failover: AtomicU64::new(0),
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

impl Node {
    /// The node's address, without credentials.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The state of the connection. The node calls [`Inbox::changed`](super::Inbox::changed) when that changes.
    pub(crate) fn status(&self) -> Status {
        let state = self.state.borrow();
        Status {
            link: state.live().map(|session| session.link()),
            attempt: state.attempt,
            resumes: state.resumes,
        }
    }

    /// Why a connected node does not accept writes, as its last heartbeat found.
    pub(crate) fn refusal(&self) -> Option<NodeError> {
        self.state.borrow().live().ok()?.refusal()
    }

    /// Runs a script over the connection `epoch`, and over no other (R6). The call is sent when it is first polled, and
    /// fails with [`NodeError::TimedOut`] at `deadline`.
    pub(crate) fn call(&self, epoch: u64, invocation: Invocation, deadline: Time) -> Call {
        let session = self.state.borrow().live().cloned();
        Box::pin(async move {
            match session? {
                session if session.epoch == epoch => session.call(&invocation, deadline).await,
                _ => Err(NodeError::Broken),
            }
        })
    }
}

/// What a client has learned of the servers that a node has led to.
#[derive(Default)]
struct History {
    former: Option<Former>,
    /// Until when the node counts as replicated, whatever its server says. A primary that has restarted shows no trace of
    /// its replicas, although one of them may have been promoted.
    replicated_until: Time,
}

/// The server process that the latest session was connected to.
struct Former {
    run_id: Option<String>,
    heard: Time,
    /// When the connection ended; never, while it lasts. The server may have served other clients until then.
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
    finder: Finder,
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
    /// The causes that were reported in this outage.
    reported: Vec<NodeError>,
    /// Set once the warnings have been logged that this node must be polled, and that it hides its replication.
    is_polled: bool,
    is_opaque: bool,
    /// Identifies the last term whose failover was reported.
    failover: AtomicU64,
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
                Err(error) if error == error::cluster_node() && self.finder.enter_cluster() => {}
                Err(error) => self.fail(error).await,
            }
            self.attempt = self.context.clock.now();
        }
    }

    fn publish(&self, session: Result<Arc<Session>, NodeError>) {
        self.state.send_replace(State { session, attempt: Some(self.attempt), resumes: None });
        self.context.inbox.changed();
    }

    /// Opens a session, and waits until the server may vote. The session has pushes unless the server does not let the
    /// client subscribe.
    async fn connect(&mut self) -> Result<Session, NodeError> {
        let asked = self.context.clock.now();
        let endpoint = self.finder.find().await?;
        let resolved = self.resolve(&endpoint).await?;
        // The node's name does not tell which server of a group has failed.
        let named = |error: NodeError| match endpoint.address() {
            Some(address) if self.finder.is_group() && !error.is_lasting() => {
                error::at("primary", address.server(), error)
            }
            _ => error,
        };
        let (mut session, was_refused) =
            match self.greet(&endpoint, resolved.as_ref(), true).await.map_err(named)? {
                Some(session) => (session, false),
                None => (
                    self.greet(&endpoint, resolved.as_ref(), false)
                        .await?
                        .ok_or(NodeError::Broken)?,
                    true,
                ),
            };
        session.term = self.term(&session).await?;
        if let Some(term) = &session.term {
            session.found.run = term.run(session.found.run);
            session.liveness.belief.get_or_init(|| Belief::new(self.context.clock, asked));
        }
        session.found.run.latest_start = self.start_of(&session);
        session.liveness.heard(self.context.clock.now());
        if (was_refused || session.is_supplied()) && !std::mem::replace(&mut self.is_polled, true) {
            telemetry::polled(&self.name, session.is_supplied());
        }
        if session.found.replication.is_none() && !std::mem::replace(&mut self.is_opaque, true) {
            telemetry::replication_unknown(&self.name);
        }
        Ok(session)
    }

    /// Looks the host name up. While that takes long, it is the reason why the node is down.
    async fn resolve(&self, endpoint: &Endpoint) -> Result<Option<Resolved>, NodeError> {
        let mut lookup = pin!(endpoint.resolve(&self.context));
        if let Ok(found) = timeout(self.context.settings.timing.node_timeout, &mut lookup).await {
            return found;
        }
        let cause = NodeError::Down("DNS: the lookup is slow".to_owned());
        self.state.send_modify(|state| state.session = Err(cause));
        lookup.await
    }

    /// Connects and shakes hands. Returns `None` if the server does not let the client subscribe.
    async fn greet(
        &self,
        endpoint: &Endpoint,
        resolved: Option<&Resolved>,
        listen: bool,
    ) -> Result<Option<Session>, NodeError> {
        let (context, epoch) = (&self.context, self.epoch + 1);
        let greet = async {
            let Some(mut dialled) = endpoint.dial(context, resolved, epoch, listen).await? else {
                return Ok(None);
            };
            let found = shake(&dialled.connection, context, dialled.listens).await?;
            if dialled.listens && !found.listens {
                return Ok(None);
            }
            dialled.connection.tie_to(found.run_id.as_deref())?;
            let claim = self.roster.claim(context.index, &self.name, found.run_id.as_deref());
            claim.map_err(|other| {
                error::unsupported(format!(
                    "the server is the same as node {other}, at a different address"
                ))
            })?;
            Ok(Some(Session::new(endpoint.clone(), dialled, found, epoch, context)))
        };
        timeout(endpoint.patience(context), greet).await.unwrap_or(Err(NodeError::TimedOut))
    }

    /// If the server is the primary of a group, joins its term and waits until that has begun.
    async fn term(&self, session: &Session) -> Result<Option<Term>, NodeError> {
        let (found, clock) = (&session.found, self.context.clock);
        self.remember_replicas(session);
        let is_group = self.finder.is_group()
            || clock.now() < self.with_history(session, |history| history.replicated_until);
        let replication = found.replication.clone().filter(|_| is_group);
        let Some((run_id, replication)) = found.run_id.as_deref().zip(replication) else {
            return Ok(None);
        };
        if session.is_supplied() {
            return Err(error::unsupported(
                "the server has replicas, and a supplied connection cannot follow a failover safely (pass its URL instead)",
            ));
        }
        let primary = self.reached(session);
        let mut term = Term::join(
            &primary,
            &self.context,
            (run_id, found.run),
            replication,
            self.finder.lag(),
        )
        .await?;
        let (id, joined) = (term.run(found.run).id, clock.now());
        let wait = |resumes: Time| {
            let session = Err(NodeError::Failover { left: resumes.since(clock.now()) });
            self.state.send_replace(State {
                session,
                attempt: Some(self.attempt),
                resumes: Some(resumes),
            });
            self.context.inbox.changed();
            if clock.now().since(joined) >= PLANNED {
                self.report_failover(id, resumes);
            }
        };
        term.begin(&primary, wait).await?;
        if term.run(found.run).is_successor {
            self.report_failover(id, term.counts_from());
        }
        Ok(Some(term))
    }

    /// Reports the term `id` once, unless it had begun and served its grace before this client first connected.
    fn report_failover(&self, id: u64, resumes: Time) {
        let left = resumes.since(self.context.clock.now());
        if self.failover.swap(id, Ordering::Relaxed) != id && (self.epoch > 0 || !left.is_zero()) {
            telemetry::failover(&self.name, left);
        }
    }

    fn reached<'a>(&'a self, session: &'a Session) -> Reached<'a> {
        let Session { endpoint, connection, found, .. } = session;
        Reached {
            finder: &self.finder,
            context: &self.context,
            endpoint,
            connection,
            run_id: found.run_id.as_deref(),
        }
    }

    /// From when the server's grace runs. A replacement has missed its predecessor's commands, whatever its uptime (S5). If
    /// both ran at the same time, the predecessor may have served other clients until now.
    fn start_of(&self, session: &Session) -> Time {
        let (run, run_id, now) =
            (session.found.run, &session.found.run_id, self.context.clock.now());
        self.with_history(session, |history| {
            let Some(former) = &history.former else { return run.latest_start };
            let is_same = former.run_id == *run_id && (run_id.is_some() || !former.moved);
            match session.term.as_ref().zip(former.run_id.as_ref()) {
                Some((term, former)) if term.follows(former) => run.latest_start,
                _ if is_same => run.latest_start.max(former.up_since),
                _ if former.was_beside(run.earliest_start) => now,
                _ => run.latest_start.max(former.ended.min(now)),
            }
        })
    }

    /// Records the server of a session that ends at `ended`.
    fn remember_server(&self, session: &Session, ended: Time) {
        let former = Former {
            run_id: session.found.run_id.clone(),
            heard: session.liveness.last(),
            ended,
            up_since: session.found.run.latest_start,
            moved: matches!(session.liveness.cause(), Some(MOVED | SWITCHED)),
        };
        self.with_history(session, |history| history.former = Some(former));
    }

    fn remember_replicas(&self, session: &Session) {
        if session.found.replication.as_ref().is_some_and(|it| session.is_replicated(it)) {
            let until = self.context.clock.now().plus(REPLICA_MEMORY);
            self.with_history(session, |history| history.replicated_until = until);
        }
    }

    fn with_history<T>(&self, session: &Session, act: impl FnOnce(&mut History) -> T) -> T {
        let mut histories = self.roster.histories.lock().unwrap_or_else(PoisonError::into_inner);
        let tag = session.connection.tag().map(str::to_owned);
        act(histories.entry((self.context.index, tag)).or_default())
    }

    /// Publishes the session and returns when it has ended.
    async fn serve(&mut self, session: Session) {
        let since = self.context.clock.now();
        let session = Arc::new(session);
        self.epoch += 1;
        let away = self.down_since.take().map(|down| since.since(down));
        // Log a flapping connection less and less often.
        let is_news = |short: u32| short < 4 || short.is_power_of_two();
        let news = is_news(self.short);
        let _connected = Connected::new(self.name.clone(), self.epoch, away, news);
        if let Some(eviction) = &session.found.eviction {
            telemetry::may_evict(&self.name, &eviction.policy, eviction.maxmemory);
        }
        self.reported.clear();
        self.remember_server(&session, Time::NEVER);
        self.publish(Ok(session.clone()));

        let primary = self.reached(&session);
        let term = async {
            match session.term.clone().zip(session.liveness.belief.get()) {
                Some((term, belief)) => term.keep(&primary, belief).await,
                None => pending().await,
            }
        };
        let cause = tokio::select! {
            biased;
            cause = self.watch(&session) => cause,
            () = term => DEPOSED,
            () = self.moved(&primary), if !session.is_supplied() => MOVED,
        };
        session.liveness.lose(cause);
        self.publish(Err(NodeError::Down(cause.to_owned())));
        let now = self.context.clock.now();
        let heard = session.liveness.last();
        self.remember_server(&session, now);
        self.remember_replicas(&session);
        drop(session);
        self.down_since = Some(now);
        self.reported.push(NodeError::Down(cause.to_owned()));
        self.pause = FIRST_RETRY;
        self.short = if now.since(since) < STEADY_AFTER { self.short.saturating_add(1) } else { 0 };
        telemetry::node_lost(
            &self.name,
            cause,
            self.short,
            is_news(self.short) && cause != REPLICATED,
        );
        // A single disconnect is usually a restart, so reconnect at once. Do the same after a short but useful
        // connection, because leases may depend on the next one (L6).
        if self.short > 1 && heard <= since.plus(USEFUL_AFTER) {
            let half = FIRST_RETRY.saturating_mul(1 << self.short.min(10)).min(LONGEST_BACKOFF) / 2;
            sleep(half + Rng.up_to(half)).await;
        }
    }

    /// Sends heartbeats until the session ends, and returns the cause.
    async fn watch(&self, session: &Session) -> &'static str {
        let clock = self.context.clock;
        let beats = async {
            let (mut pause, mut checks_server) = (HEARTBEAT, false);
            let mut asked = clock.now();
            loop {
                clock.sleep_until(asked.plus(pause)).await;
                asked = clock.now();
                checks_server = session.term.is_none() && !checks_server;
                session.beat(checks_server).await;
                pause = if session.liveness.last() >= asked { HEARTBEAT } else { LEAST_BEAT };
            }
        };
        tokio::select! {
            biased;
            cause = session.liveness.lost() => cause,
            never = beats => never,
        }
    }

    /// Completes when a new connection reaches a different usable server. New clients use that server, so staying with
    /// the old one would give the node two votes (S1).
    async fn moved(&self, primary: &Reached<'_>) {
        let least = self.context.settings.timing.fifo_ephemeral_ttl.min(MOST_UNIT) * UNITS;
        loop {
            sleep(least + Rng.up_to(least)).await;
            if primary.is_current().await == Ok(false) {
                return telemetry::moved(&self.name);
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

/// The servers that the nodes of one slot have reached.
#[derive(Default)]
pub(crate) struct Roster {
    /// Two addresses can lead to one server, and then one failure would take two votes. Each node therefore claims the
    /// run id of its server, and a second claim is refused.
    claims: Mutex<BTreeMap<NodeIndex, Claim>>,
    /// Shared by all slots of the client.
    histories: Arc<Mutex<Histories>>,
}

/// By node and hash tag. In a cluster each slot has a tag and a server of its own; elsewhere all reach the same server.
type Histories = BTreeMap<(NodeIndex, Option<String>), History>;

struct Claim {
    name: String,
    run_id: Option<String>,
}

impl Roster {
    pub(crate) fn for_another_slot(&self) -> Self {
        Self { claims: Mutex::default(), histories: self.histories.clone() }
    }

    /// Claims `run_id` for node `index`. If another node has claimed it, fails with that node's name.
    fn claim(&self, index: NodeIndex, name: &str, run_id: Option<&str>) -> Result<(), String> {
        let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        // The former claim ends even if the new one fails: otherwise two nodes that swapped their addresses would shut
        // each other out for ever.
        claims.remove(&index);
        let is_same = |claim: &&Claim| run_id.is_some() && claim.run_id.as_deref() == run_id;
        if let Some(other) = claims.values().find(is_same) {
            return Err(other.name.clone());
        }
        let (name, run_id) = (name.to_owned(), run_id.map(str::to_owned));
        claims.insert(index, Claim { name, run_id });
        Ok(())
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

//! A node and its supervisor, the task that finds the server, opens a session, watches it, and
//! starts over when it ends.
//!
//! A call uses the current session and never waits for a connection. We avoid redis-rs's
//! reconnecting manager, which keeps a hung connection forever and lets its commands run late.

use std::{pin::pin, sync::Arc};

use futures::future::{BoxFuture, OptionFuture};
use redis::Value;
use tokio::{sync::watch, time::timeout};

use super::{
    codec::Invocation,
    context::Context,
    discovery::Discovery,
    error,
    failover::{Leaving, Member, Primary, Task, TermState},
    history::KnownServers,
    log::NodeLog,
    timing::{
        FAST_HEARTBEAT, HEARTBEAT, IDLE_HEARTBEAT, LATE_PASSWORD, LONGEST_BACKOFF, OUTAGE_BACKOFF,
        STEADY_AFTER, USEFUL_AFTER, backoff,
    },
    transport::Endpoint,
    url::Target,
};
use crate::{
    error::{Cause, Down, NodeError, SessionEnd, WrongServer},
    health::Recovery,
    proto::{
        nodes::{Status, TermInfo},
        time::Time,
    },
    runtime::{Owned, spawn},
    telemetry,
};

/// A call in flight, which yields one reply for each command. A dropped call sends nothing more,
/// but commands that were sent may still run.
pub(crate) type PendingCall = BoxFuture<'static, Result<Vec<Value>, Cause>>;

/// One server, or the primary of a replicated group. Dropping it ends its supervisor.
pub(crate) struct Node {
    name: Arc<str>,
    state: watch::Receiver<NodeState>,
    /// See [`Leaving`].
    leaves: watch::Sender<Option<u64>>,
    is_member: watch::Receiver<bool>,
    _supervisor: Owned,
}

struct NodeState {
    /// The session, or why there is none.
    primary: Result<Arc<Primary>, Cause>,
    /// See [`Status`].
    attempt: Option<Time>,
    term: TermState,
}

impl Node {
    /// Connects to the node and stays connected. The first attempts of a client's nodes all count
    /// as begun at `started` (R5). Needs a runtime.
    pub(crate) fn open(
        target: Target,
        context: Context,
        known: Arc<KnownServers>,
        started: Time,
    ) -> Self {
        let partition = if context.settings.partitions > 1 {
            format!(" (partition {})", context.partition)
        } else {
            String::new()
        };
        let name: Arc<str> = (target.name(context.index) + &partition).into();
        let (sender, state) = watch::channel(NodeState::connecting(Down::Connecting.into()));
        let ((leaves, leaving), (membership, is_member)) =
            (watch::channel(None), watch::channel(false));
        let discovery = Discovery::new(target, context.clone(), known.voters.clone());
        let supervisor = Supervisor {
            name: name.clone(),
            context,
            discovery,
            known,
            state: sender,
            leaving,
            is_member: membership,
            attempt: started,
            sessions: 0,
        };
        Self {
            name,
            state,
            leaves,
            is_member,
            _supervisor: Owned(spawn(supervisor.run())),
        }
    }

    /// The node's address, without credentials.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The public form of one of this node's failures.
    pub(crate) fn error(&self, cause: Cause) -> NodeError {
        NodeError::new(&self.name, cause)
    }

    /// The state of the connection. The supervisor also reports each change to the driver.
    pub(crate) fn status(&self) -> Status {
        self.state.borrow().status()
    }

    /// Why a connected node does not accept writes, as its last heartbeat found. Also asks for
    /// another heartbeat, so that the next answer is fresh.
    pub(crate) fn refusal(&self) -> Option<Cause> {
        let primary = self.state.borrow().live().ok()?.clone();
        primary.session.liveness.wants_heartbeat.notify_one();
        primary.refusal()
    }

    /// What has become of the last failover of a connected node.
    pub(crate) fn recovery(&self) -> Option<Recovery> {
        self.state.borrow().term.recovery.clone()
    }

    /// The run id of the server whose replies would count now, and the prefix of its keys.
    #[cfg(test)]
    pub(crate) fn trusted(&self) -> Option<(String, String)> {
        let primary = self
            .state
            .borrow()
            .live()
            .ok()
            .filter(|it| it.is_confirmed())?
            .clone();
        Some((
            primary.session.found.run_id.clone()?,
            primary.session.connection.key(""),
        ))
    }

    /// Closes the connection, as a network could.
    #[cfg(feature = "cli")]
    pub(crate) fn disconnect(&self) {
        self.state
            .borrow()
            .primary
            .iter()
            .for_each(|it| it.session.liveness.lose(SessionEnd::Broken));
    }

    /// Checks in with a new primary that awaits this client, if `reclaimed` returns the node's
    /// highest counter for the session.
    pub(crate) fn check_in(&self, reclaimed: impl FnOnce(u64) -> Option<u64>) {
        let state = self.state.borrow();
        if let (Ok(primary), true) = (state.live(), state.term.is_awaited) {
            reclaimed(primary.session.id).inspect(|counter| primary.set_reclaimed(*counter));
        }
    }

    /// The id of the present session and its term, if the client is an admitted member.
    pub(crate) fn term(&self) -> Option<(u64, TermInfo)> {
        let state = self.state.borrow();
        Some((state.live().ok()?.session.id, state.term.info?))
    }

    /// Lets the client leave over the session `session_id`, whose server has all its releases.
    pub(crate) fn set_released(&self, session_id: u64) {
        if let Ok(primary) = self.state.borrow().live()
            && primary.session.id == session_id
        {
            primary.set_released();
        }
    }

    /// Makes the replicas acknowledge the writes so far now, instead of within a second.
    pub(crate) fn hurry_replicas(&self) {
        if let Ok(primary) = self.state.borrow().live() {
            primary.wants_replication.notify_one();
        }
    }

    /// Leaves the primary's term for good, so that a failover does not wait for this client. If one
    /// is under way, this follows it first, and checks in with the node's `max_counter`. The client
    /// must never count this node's votes again. Does nothing on a lone server.
    pub(crate) async fn leave(&self, max_counter: u64) {
        self.leaves.send_replace(Some(max_counter));
        let _ = self
            .is_member
            .clone()
            .wait_for(|is_member| !is_member)
            .await;
    }

    /// Waits until the replicas have what was written over the session `session_id`. Returns false
    /// if that session has ended.
    pub(crate) async fn replicate(&self, session_id: u64) -> bool {
        let primary = self
            .state
            .borrow()
            .live()
            .ok()
            .filter(|it| it.session.id == session_id)
            .cloned();
        OptionFuture::from(primary.as_deref().map(Primary::replicate)).await == Some(true)
    }

    /// Runs a script over the session `session_id`, and over no other (R6). The call is sent when
    /// it is first polled, and fails with [`Cause::TimedOut`] at `deadline`.
    pub(crate) fn call(
        &self,
        session_id: u64,
        invocation: Invocation,
        deadline: Time,
    ) -> PendingCall {
        let primary = self.state.borrow().live().cloned();
        Box::pin(async move {
            match primary? {
                primary if primary.session.id == session_id => {
                    primary.call(&invocation, deadline).await
                }
                _ => Err(Cause::Broken),
            }
        })
    }
}

impl NodeState {
    fn connecting(cause: Cause) -> Self {
        Self {
            primary: Err(cause),
            attempt: None,
            term: TermState::default(),
        }
    }

    /// The session, unless it has just ended.
    fn live(&self) -> Result<&Arc<Primary>, Cause> {
        let primary = self.primary.as_ref().map_err(Clone::clone)?;
        primary
            .session
            .liveness
            .cause()
            .map_or(Ok(primary), |end| Err(end.into()))
    }

    fn status(&self) -> Status {
        Status {
            session: self
                .live()
                .map(|primary| primary.session.info(self.term.takeover)),
            attempt: self.attempt,
            resumes: self.term.admitted_by,
        }
    }
}

struct Supervisor {
    name: Arc<str>,
    context: Context,
    discovery: Discovery,
    known: Arc<KnownServers>,
    state: watch::Sender<NodeState>,
    leaving: Leaving,
    /// Whether a failover would wait for this client, and could end early if it checked in.
    is_member: watch::Sender<bool>,
    /// When the present connection attempt began.
    attempt: Time,
    /// How many sessions there have been.
    sessions: u64,
}

impl Supervisor {
    async fn run(mut self) {
        let (clock, mut log) = (self.context.clock, NodeLog::new(self.name.clone()));
        // How many attempts in a row have failed, and how many sessions in a row were short-lived.
        let (mut failures, mut short_lived) = (0_u32, 0_u32);
        let (mut member, mut down_since) = (None, clock.now());
        loop {
            match self.connect(&mut member).await {
                Ok(primary) => {
                    (failures, self.sessions) = (0, primary.session.id);
                    let since = clock.now();
                    let connected = log.connected(&primary.session, short_lived, since);
                    let (end, last_reply) = self.serve(primary, &mut member, &mut log).await;
                    if end == SessionEnd::Left && member.is_none() {
                        return;
                    }
                    let is_steady = clock.now().since(since) >= STEADY_AFTER;
                    short_lived = if is_steady {
                        0
                    } else {
                        short_lived.saturating_add(1)
                    };
                    log.lost(end, short_lived, clock.now());
                    drop(connected);
                    down_since = clock.now();
                    // A single disconnect is usually a restart, so reconnect at once. Do the same
                    // after a short but useful session, because leases may depend on the next one
                    // (L6).
                    if short_lived > 1 && last_reply <= since.plus(USEFUL_AFTER) {
                        backoff(short_lived, LONGEST_BACKOFF).await;
                    }
                }
                Err(Cause::WrongServer(WrongServer::InCluster))
                    if self.discovery.enter_cluster() => {}
                Err(error) => {
                    let error = match error {
                        Cause::WrongServer(WrongServer::NeedsAuthentication)
                            if self.may_get_password(down_since) =>
                        {
                            error.into_outage()
                        }
                        Cause::WrongServer(_)
                        | Cause::Down(_)
                        | Cause::ConnectionRefused
                        | Cause::Replica => error,
                        other => other.into_outage(),
                    };
                    log.failed(&error, clock.now());
                    if clock.now().since(down_since) > self.context.settings.timing.restart_grace {
                        self.is_member.send_replace(false);
                    }
                    failures = failures.saturating_add(1);
                    let (failures, longest) = if error.is_lasting() {
                        (u32::MAX, LONGEST_BACKOFF)
                    } else {
                        let [least, most] = OUTAGE_BACKOFF;
                        (
                            failures,
                            (clock.now().since(down_since) / 10).clamp(least, most),
                        )
                    };
                    self.publish(Err(error), TermState::default());
                    backoff(failures, longest).await;
                }
            }
            self.attempt = clock.now();
        }
    }

    /// Whether a refused password may be about to be replaced. A callback's token may be refreshed
    /// a little late, but one that has never worked is probably wrong.
    fn may_get_password(&self, down_since: Time) -> bool {
        let is_new = self.context.clock.now().since(down_since) < LATE_PASSWORD;
        self.context.settings.credentials.is_some() && (self.sessions > 0 || is_new)
    }

    /// Finds the server, opens a session, and joins the server's term if it has one.
    async fn connect(&self, member: &mut Option<Member>) -> Result<Primary, Cause> {
        let (
            Self {
                discovery,
                known,
                context,
                ..
            },
            asked,
        ) = (self, self.context.clock.now());
        let mut endpoint = discovery.find().await?;
        self.resolve(&mut endpoint).await?;
        let opened = Primary::open(
            &endpoint,
            asked,
            self.sessions + 1,
            discovery,
            known,
            context,
        )
        .await;
        let primary = opened.map_err(|error| discovery.locate(&endpoint, error))?;
        known
            .claim(
                context.index,
                &self.name,
                primary.session.found.run_id.as_deref(),
            )
            .map_err(|other| {
                error::unsupported(format!(
                    "the server is the same as node {other}, at a different address"
                ))
            })?;
        Task {
            primary: &primary,
            discovery,
            context,
        }
        .join(member)
        .await?;
        primary.session.liveness.heard(context.clock.now());
        Ok(primary)
    }

    /// Looks the host name up. If that is slow, reports DNS as the reason why the node is down.
    async fn resolve(&self, endpoint: &mut Endpoint) -> Result<(), Cause> {
        let mut lookup = pin!(endpoint.resolve(&self.context));
        if let Ok(found) = timeout(self.context.settings.timing.node_timeout, &mut lookup).await {
            return found;
        }
        let cause = Down::SlowDns.into();
        self.state.send_modify(|state| state.primary = Err(cause));
        self.report();
        lookup.await
    }

    /// Offers the session to callers until it ends. Returns the cause, and the time of the server's
    /// last reply.
    async fn serve(
        &self,
        primary: Primary,
        member: &mut Option<Member>,
        log: &mut NodeLog,
    ) -> (SessionEnd, Time) {
        let (primary, &Context { index, clock, .. }) = (Arc::new(primary), &self.context);
        let (session, task) = (
            &primary.session,
            Task {
                primary: &primary,
                discovery: &self.discovery,
                context: &self.context,
            },
        );
        self.known.remember_server(index, session, Time::NEVER);
        self.is_member.send_replace(member.is_some());
        if member.is_some() {
            self.state
                .send_modify(|state| state.primary = Err(primary.not_admitted()));
            self.report();
        }
        let report = |term: TermState| {
            log.term(&term, clock.now());
            let is_admitted = term.admitted_by.is_none();
            self.publish(
                if is_admitted {
                    Ok(primary.clone())
                } else {
                    Err(primary.not_admitted())
                },
                term,
            );
        };
        let end = tokio::select! {
            biased;
            end = session.liveness.lost() => end,
            never = self.send_heartbeats(&primary) => never,
            end = task.run(member.as_mut(), self.leaving.clone(), report) => end,
        };
        *member = match (member.take(), end) {
            (Some(member), SessionEnd::Left) => task.leave(member).await,
            (_, SessionEnd::Expelled) => None,
            (member, _) => member,
        };
        self.is_member.send_replace(member.is_some());
        session.liveness.lose(end);
        if matches!(end, SessionEnd::Broken | SessionEnd::Expelled) {
            // This says nothing about the next connection, so a try waits for it.
            self.state.send_replace(NodeState::connecting(end.into()));
            self.report();
        } else {
            self.publish(Err(end.into()), TermState::default());
        }
        self.known.remember_server(index, session, clock.now());
        (end, session.liveness.last())
    }

    /// Never returns. A heartbeat that finds trouble ends the session.
    async fn send_heartbeats(&self, primary: &Primary) -> SessionEnd {
        let (clock, liveness) = (self.context.clock, &primary.session.liveness);
        let mut sent = liveness.last();
        loop {
            let is_silent = liveness.last() < sent;
            clock
                .sleep_until(sent.plus(if is_silent { FAST_HEARTBEAT } else { HEARTBEAT }))
                .await;
            if primary.refusal().is_none() {
                tokio::select! {
                    biased;
                    () = liveness.wants_heartbeat.notified() => {}
                    () = clock.sleep_until(sent.plus(IDLE_HEARTBEAT)) => {}
                }
            }
            sent = clock.now();
            primary.heartbeat().await;
            // The heartbeat may have read the server's clock.
            self.report();
        }
    }

    fn publish(&self, primary: Result<Arc<Primary>, Cause>, term: TermState) {
        self.state.send_replace(NodeState {
            primary,
            attempt: Some(self.attempt),
            term,
        });
        self.report();
    }

    fn report(&self) {
        let status = self.state.borrow().status();
        self.context.inbox.report(self.context.index, status);
    }
}

/// However the supervisor ends, its node is down from then on.
impl Drop for Supervisor {
    fn drop(&mut self) {
        if *self.is_member.borrow() && self.context.partition == 0 {
            telemetry::still_a_member(&self.name);
        }
        self.publish(Err(Down::Stopped.into()), TermState::default());
    }
}

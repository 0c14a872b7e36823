//! A node and its supervisor, the task that finds the server, opens a session, watches it, and
//! starts over when it ends.
//!
//! A call uses the current session and never waits for a connection. We avoid redis-rs's
//! reconnecting manager, which keeps a hung connection forever and lets its commands run late.

use std::{future::pending, pin::pin, sync::Arc};

use futures::future::BoxFuture;
use redis::Value;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{
    codec::Invocation,
    context::Context,
    discovery::Discovery,
    error,
    failover::Primary,
    history::Roster,
    liveness::{PrimaryLease, SessionEnd},
    log::NodeLog,
    session::Session,
    term::Member,
    timing::{
        ADDRESS_CHECK_UNIT, FAST_HEARTBEAT, HEARTBEAT, IDLE_HEARTBEAT, LATE_PASSWORD,
        LONGEST_BACKOFF, OUTAGE_BACKOFF, PRIMARY_LEASE, REFRESH, SLOW_ADMISSION, STEADY_AFTER,
        USEFUL_AFTER, YOUNG, backoff,
    },
    transport::Endpoint,
    url::Target,
};
use crate::{
    error::{NodeError, WrongServer},
    health::Recovery,
    proto::{
        nodes::{Status, Takeover},
        time::Time,
    },
    runtime::{Owned, Rng, spawn},
};

/// A call in flight, which yields one reply for each command. A dropped call sends nothing more,
/// but commands that were sent may still run.
pub(crate) type PendingCall = BoxFuture<'static, Result<Vec<Value>, NodeError>>;

/// One server, or the primary of a replicated group. Dropping it ends its supervisor.
pub(crate) struct Node {
    name: Arc<str>,
    state: watch::Receiver<NodeState>,
    /// Tells the supervisor to leave the term.
    leaves: Arc<Notify>,
    is_member: watch::Receiver<bool>,
    _supervisor: Owned,
}

#[derive(Clone)]
struct NodeState {
    /// The session, or why there is none.
    session: Result<Arc<Session>, NodeError>,
    /// See [`Status`].
    attempt: Option<Time>,
    resumes: Option<Time>,
    takeover: Option<Takeover>,
    /// Set if the session's term began with a failover.
    recovery: Option<Recovery>,
}

impl Node {
    /// Connects to the node and stays connected. The first attempts of a client's nodes all count
    /// as begun at `started` (R5). Needs a runtime.
    pub(crate) fn open(
        target: Target,
        context: Context,
        roster: Arc<Roster>,
        started: Time,
    ) -> Self {
        let partition = if context.settings.partitions > 1 {
            format!(" (partition {})", context.partition)
        } else {
            String::new()
        };
        let name: Arc<str> = (target.name(context.index) + &partition).into();
        let (sender, state) =
            watch::channel(NodeState::connecting(NodeError::Down("connecting".to_owned())));
        let (leaves, (membership, is_member)) = (Arc::<Notify>::default(), watch::channel(false));
        let discovery = Discovery::new(target, context.clone());
        let supervisor = Supervisor {
            name: name.clone(),
            context,
            discovery,
            roster,
            state: sender,
            leaves: leaves.clone(),
            is_member: membership,
            attempt: started,
            epoch: 0,
        };
        Self { name, state, leaves, is_member, _supervisor: Owned(spawn(supervisor.run())) }
    }

    /// The node's address, without credentials.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The state of the connection. The supervisor also reports each change to the driver.
    pub(crate) fn status(&self) -> Status {
        self.state.borrow().status()
    }

    /// Why a connected node does not accept writes, as its last heartbeat found. Also asks for
    /// another heartbeat, so that the next answer is fresh.
    pub(crate) fn refusal(&self) -> Option<NodeError> {
        let session = self.state.borrow().live().ok()?.clone();
        session.liveness.doubts.notify_one();
        session.refusal()
    }

    /// What has become of the last failover of a connected node.
    pub(crate) fn recovery(&self) -> Option<Recovery> {
        self.state.borrow().recovery.clone()
    }

    /// The run id of the server whose replies would count now, and the prefix of its keys.
    #[cfg(test)]
    pub(crate) fn trusted(&self) -> Option<(String, String)> {
        let session = self.state.borrow().live().ok()?.clone();
        let is_covered = session.liveness.lease.get().is_none_or(|it| it.covers_now());
        Some((session.found.run_id.clone().filter(|_| is_covered)?, session.connection.key("")))
    }

    /// Closes the connection, as a network could.
    #[cfg(feature = "cli")]
    pub(crate) fn disconnect(&self) {
        self.state.borrow().session.iter().for_each(|it| it.liveness.lose(SessionEnd::Broken));
    }

    /// Leaves the primary's term for good, so that a failover does not wait for this client. The
    /// client must never count this node's votes again. Does nothing on a lone server.
    pub(crate) async fn leave(&self) {
        self.leaves.notify_one();
        let _ = self.is_member.clone().wait_for(|is_member| !is_member).await;
    }

    /// Runs a script over the connection `epoch`, and over no other (R6). The call is sent when it
    /// is first polled, and fails with [`NodeError::TimedOut`] at `deadline`.
    pub(crate) fn call(&self, epoch: u64, invocation: Invocation, deadline: Time) -> PendingCall {
        let session = self.state.borrow().live().cloned();
        Box::pin(async move {
            match session? {
                session if session.epoch == epoch => session.call(&invocation, deadline).await,
                _ => Err(NodeError::Broken),
            }
        })
    }
}

impl NodeState {
    fn connecting(cause: NodeError) -> Self {
        Self { session: Err(cause), attempt: None, resumes: None, takeover: None, recovery: None }
    }

    /// The session, unless it has just ended.
    fn live(&self) -> Result<&Arc<Session>, NodeError> {
        let session = self.session.as_ref().map_err(Clone::clone)?;
        session.liveness.cause().map_or(Ok(session), |end| Err(end.into()))
    }

    fn status(&self) -> Status {
        Status {
            link: self.live().map(|session| session.link(self.takeover)),
            attempt: self.attempt,
            resumes: self.resumes,
        }
    }
}

struct Supervisor {
    name: Arc<str>,
    context: Context,
    discovery: Discovery,
    roster: Arc<Roster>,
    state: watch::Sender<NodeState>,
    leaves: Arc<Notify>,
    /// Whether a session is open in which the client is a member of a term.
    is_member: watch::Sender<bool>,
    /// When the present connection attempt began.
    attempt: Time,
    /// How many sessions there have been.
    epoch: u64,
}

impl Supervisor {
    async fn run(mut self) {
        let (clock, mut log) = (self.context.clock, NodeLog::new(self.name.clone()));
        // How many attempts in a row have failed, and how many sessions in a row were short-lived.
        let (mut failures, mut short_lived) = (0_u32, 0_u32);
        let (mut member, mut down_since) = (None, clock.now());
        loop {
            match self.connect(&mut member).await {
                Ok(session) => {
                    (failures, self.epoch) = (0, session.epoch);
                    let since = clock.now();
                    let connected = log.connected(&session, short_lived, since);
                    let (end, last_reply) = self.serve(session, &mut member, &mut log).await;
                    if end == SessionEnd::Left {
                        return;
                    }
                    let is_steady = clock.now().since(since) >= STEADY_AFTER;
                    short_lived = if is_steady { 0 } else { short_lived.saturating_add(1) };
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
                Err(NodeError::WrongServer(WrongServer::InCluster))
                    if self.discovery.enter_cluster() => {}
                Err(error) => {
                    let error = match error {
                        NodeError::WrongServer(WrongServer::NeedsAuthentication)
                            if self.may_get_password(down_since) =>
                        {
                            NodeError::Down(error.to_string())
                        }
                        NodeError::WrongServer(_) | NodeError::Down(_) => error,
                        other => NodeError::Down(other.to_string()),
                    };
                    log.failed(&error, clock.now());
                    failures = failures.saturating_add(1);
                    let (failures, longest) = if error.is_lasting() {
                        (u32::MAX, LONGEST_BACKOFF)
                    } else {
                        let [least, most] = OUTAGE_BACKOFF;
                        (failures, (clock.now().since(down_since) / 10).clamp(least, most))
                    };
                    self.publish(Err(error));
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
        self.context.settings.credentials.is_some() && (self.epoch > 0 || is_new)
    }

    /// Finds the server, opens a session, and joins the server's term if it has one.
    async fn connect(&self, member: &mut Option<Member>) -> Result<Session, NodeError> {
        let (&Context { index, clock, ref settings, .. }, began) =
            (&self.context, self.context.clock.now());
        let mut endpoint = self.discovery.find().await?;
        self.resolve(&mut endpoint).await?;
        let opened = Session::open(&endpoint, self.epoch + 1, &self.context).await;
        let mut session = opened.map_err(|error| match endpoint.address() {
            // The node's name does not show which server of a group has failed.
            Some(address) if self.discovery.is_group() && !error.is_lasting() => {
                error::at("primary", address.server(), error)
            }
            _ => error,
        })?;
        self.roster.claim(index, &self.name, session.found.run_id.as_deref()).map_err(|other| {
            error::unsupported(format!(
                "the server is the same as node {other}, at a different address"
            ))
        })?;
        if endpoint.is_process(session.found.process.as_deref()) == Some(false) {
            let cause = "its address leads to another process than the sentinels or shards know";
            return Err(NodeError::Down(cause.to_owned()));
        }
        let start = self.roster.start_of(index, &session, clock.now());
        if self.has_terms(&session)? {
            // Another server of the group may be older, so this is never a new deployment (R5).
            session.found.incarnation.earliest_start = Time::ORIGIN;
            if !settings.is_observer {
                Member::join(member, &self.primary(&session), start).await?;
                session.liveness.lease.get_or_init(|| PrimaryLease::new(clock, began));
            }
        } else {
            *member = None;
        }
        session.found.incarnation.latest_start = start;
        if clock.now() < self.watches_until(&session) {
            session.liveness.lease.get_or_init(|| PrimaryLease::without_term(clock, began));
        }
        session.liveness.heard(clock.now());
        Ok(session)
    }

    /// Looks the host name up. If that is slow, reports DNS as the reason why the node is down.
    async fn resolve(&self, endpoint: &mut Endpoint) -> Result<(), NodeError> {
        let mut lookup = pin!(endpoint.resolve(&self.context));
        if let Ok(found) = timeout(self.context.settings.timing.node_timeout, &mut lookup).await {
            return found;
        }
        let cause = NodeError::Down("DNS: the lookup is slow".to_owned());
        self.state.send_modify(|state| state.session = Err(cause));
        self.report();
        lookup.await
    }

    /// Whether the server is the primary of a group.
    fn has_terms(&self, session: &Session) -> Result<bool, NodeError> {
        let is_group =
            self.roster.is_replicated(self.context.index, session) || self.discovery.is_group();
        if is_group && session.is_supplied() {
            return Err(error::unsupported(
                "the server has replicas, and a supplied connection cannot follow a failover safely (pass its URL instead)",
            ));
        }
        Ok(is_group && session.found.replication.is_some())
    }

    /// Until when a client that is no member needs look-ups. A primary that has restarted looks
    /// like a lone server until a replica is back, and may be replaced.
    fn watches_until(&self, session: &Session) -> Time {
        let (timing, incarnation) = (&self.context.settings.timing, session.found.incarnation);
        let is_cautious = incarnation.may_have_restarted(timing) && !timing.restart_grace.is_zero();
        match session.found.run_id.is_some() && !session.is_supplied() {
            true if self.context.settings.is_observer => Time::NEVER,
            true if is_cautious => incarnation.latest_start.plus(YOUNG),
            _ => Time::ORIGIN,
        }
    }

    /// Looks the server up until [`watches_until`](Self::watches_until). Returns if a look-up leads
    /// to another server.
    async fn watch(&self, primary: &Primary<'_>) {
        if let Some(lease) = primary.session.liveness.lease.get() {
            let (is_due, is_done, until) =
                (Notify::new(), Notify::new(), self.watches_until(primary.session));
            tokio::select! {
                biased;
                () = primary.confirm(lease, &is_due, &is_done) => return,
                // The address may have moved while look-ups failed, so only a look-up ends the watch.
                () = lease.wait_for(until.plus(PRIMARY_LEASE)) => lease.confirm(Time::NEVER),
            }
        }
        pending().await
    }

    /// Offers a session in which the client joins no term. An observer reports the term's pause.
    async fn offer(&self, session: &Arc<Session>) -> SessionEnd {
        if !self.context.settings.is_observer || self.has_terms(session) != Ok(true) {
            self.publish(Ok(session.clone()));
            return pending().await;
        }
        loop {
            match self.primary(session).inspect(session.found.incarnation.latest_start).await {
                Ok((true, takeover, recovery)) => {
                    self.publish_state(Ok(session.clone()), None, takeover, recovery)
                }
                // No pause runs until a client begins the term.
                Ok(_) => self.publish(Ok(session.clone())),
                Err(error) if error.is_deposed() => return SessionEnd::Deposed,
                Err(error) => self.publish(Err(error)),
            }
            sleep(REFRESH).await;
        }
    }

    /// Offers the session to callers until it ends. Returns the cause, and the time of the server's
    /// last reply.
    async fn serve(
        &self,
        session: Session,
        member: &mut Option<Member>,
        log: &mut NodeLog,
    ) -> (SessionEnd, Time) {
        let (session, &Context { index, clock, .. }) = (Arc::new(session), &self.context);
        self.roster.remember_server(index, &session, Time::NEVER);
        let (primary, is_member) = (self.primary(&session), member.is_some());
        self.is_member.send_replace(is_member);
        let membership_ends = async {
            let Some((member, lease)) = member.as_mut().zip(session.liveness.lease.get()) else {
                return tokio::select! {
                    biased;
                    end = self.offer(&session) => end,
                    () = self.watch(&primary) => SessionEnd::Moved,
                };
            };
            let report = |member: &Member| {
                log.term(member, clock.now());
                self.publish_membership(&session, member);
            };
            member.keep(&primary, lease, report).await
        };
        let end = tokio::select! {
            biased;
            end = session.liveness.lost() => end,
            never = self.send_heartbeats(&session) => never,
            () = self.leaves.notified(), if is_member => SessionEnd::Left,
            end = membership_ends => end,
            () = self.address_moves(&primary), if !session.is_supplied() => SessionEnd::Moved,
        };
        match member.take_if(|_| matches!(end, SessionEnd::Left | SessionEnd::Expelled)) {
            Some(member) if end == SessionEnd::Left => member.leave(&primary).await,
            _ => {}
        }
        self.is_member.send_replace(false);
        session.liveness.lose(end);
        if end == SessionEnd::Broken {
            // This says nothing about the next connection, so a try waits for it.
            self.state.send_replace(NodeState::connecting(end.into()));
            self.report();
        } else {
            self.publish(Err(end.into()));
        }
        self.roster.remember_server(index, &session, clock.now());
        (end, session.liveness.last())
    }

    /// Never returns. A heartbeat that finds trouble ends the session.
    async fn send_heartbeats(&self, session: &Session) -> SessionEnd {
        let clock = self.context.clock;
        let mut sent = session.liveness.last();
        loop {
            let is_silent = session.liveness.last() < sent;
            clock.sleep_until(sent.plus(if is_silent { FAST_HEARTBEAT } else { HEARTBEAT })).await;
            if session.refusal().is_none() {
                tokio::select! {
                    biased;
                    () = session.liveness.doubts.notified() => {}
                    () = clock.sleep_until(sent.plus(IDLE_HEARTBEAT)) => {}
                }
            }
            sent = clock.now();
            session.heartbeat().await;
            // The heartbeat may have read the server's clock.
            self.report();
        }
    }

    /// Completes when a new connection reaches a different usable server. New clients use that
    /// server, so staying with the old one would give the node two votes (S1).
    async fn address_moves(&self, primary: &Primary<'_>) {
        let least = self.context.settings.timing.fifo_ephemeral_ttl.min(ADDRESS_CHECK_UNIT) * 12;
        loop {
            sleep(least + Rng.up_to(least)).await;
            if primary.is_current().await == Ok(false) {
                return;
            }
        }
    }

    fn primary<'a>(&'a self, session: &'a Session) -> Primary<'a> {
        Primary { discovery: &self.discovery, context: &self.context, session }
    }

    /// Offers the session to callers once the client is admitted to the term.
    fn publish_membership(&self, session: &Arc<Session>, member: &Member) {
        if member.is_admitted() {
            self.publish_state(
                Ok(session.clone()),
                None,
                member.takeover,
                member.recovery().cloned(),
            );
        } else if self.context.clock.now().since(member.joined) >= SLOW_ADMISSION {
            let cause = "neither the replicas nor another client has acknowledged this client yet";
            let resumes = member.joined.plus(self.primary(session).life());
            self.publish_state(Err(NodeError::Down(cause.to_owned())), Some(resumes), None, None);
        }
    }

    fn publish(&self, session: Result<Arc<Session>, NodeError>) {
        self.publish_state(session, None, None, None);
    }

    fn publish_state(
        &self,
        session: Result<Arc<Session>, NodeError>,
        resumes: Option<Time>,
        takeover: Option<Takeover>,
        recovery: Option<Recovery>,
    ) {
        self.state.send_replace(NodeState {
            session,
            attempt: Some(self.attempt),
            resumes,
            takeover,
            recovery,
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
        self.publish(Err(NodeError::Down("its background task has ended".to_owned())));
    }
}

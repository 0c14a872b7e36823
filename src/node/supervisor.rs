//! A node and its supervisor, the task that finds the server, opens a session, watches it, and
//! starts over when it ends.
//!
//! A call uses the current session and never waits for a connection. We avoid redis-rs's
//! reconnecting manager, which keeps a hung connection forever and lets its commands run late.
//!
//! A *term* is the time for which one server is the primary of a replicated node. The client
//! registers there as a *member*, and may take locks once it is *admitted*, which means that no
//! failover could overlook it. After a failover, each member restores its locks on the new primary
//! and then *checks in*. Locks resume early once all members have done so.

use std::{
    convert::Infallible,
    panic::{AssertUnwindSafe, resume_unwind},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use redis::Value;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    backoff::Backoff,
    codec::Invocation,
    context::Context,
    discovery::Discovery,
    error,
    failover::{FinalCounter, Member, Primary, Task, TermState},
    history::KnownServers,
    log::NodeLog,
    timing::{FAST_HEARTBEAT, HEARTBEAT, IDLE_HEARTBEAT, LATE_PASSWORD},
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
    runtime::{Owned, Rng, spawn},
    telemetry::{self, Connected},
};

/// One server, or the primary of a replicated group. Dropping it ends its supervisor.
pub(crate) struct Node {
    name: Arc<str>,
    state: watch::Receiver<NodeState>,
    /// See [`FinalCounter`].
    final_counter: watch::Sender<Option<u64>>,
    is_member: watch::Receiver<bool>,
    node_timeout: Duration,
    _supervisor: Owned,
}

/// What the supervisor publishes to its node.
struct NodeState {
    /// The session, or why there is none.
    primary: Result<Arc<Primary>, Cause>,
    /// See [`Status`].
    attempt: Option<Time>,
    term: TermState,
}

impl Node {
    /// Spawns the supervisor, which connects to the node and stays connected. Needs a runtime.
    ///
    /// All nodes of a client get the same `started` as the time of their first attempt. Whether new
    /// servers may skip the restart grace depends on the order of the attempts, and that must not
    /// be decided by which task happens to run first (R5).
    pub(crate) fn open(
        target: Target,
        context: Context,
        known: Arc<KnownServers>,
        started: Time,
    ) -> Self {
        let mut name = target.name(context.index);
        if context.settings.partitions > 1 {
            name += &format!(" (partition {})", context.partition);
        }
        let name: Arc<str> = name.into();
        let node_timeout = context.settings.timing.node_timeout;

        let initial_state = NodeState::connecting(Down::Connecting.into());
        let (state_sender, state) = watch::channel(initial_state);
        let (final_counter, final_counter_receiver) = watch::channel(None);
        let (is_member_sender, is_member) = watch::channel(false);

        let supervisor = Supervisor {
            name: name.clone(),
            discovery: Discovery::new(target, context.clone(), known.voters.clone()),
            context,
            known,
            state: state_sender,
            final_counter: final_counter_receiver,
            is_member: is_member_sender,
            attempt: started,
            sessions: 0,
        };
        let task = spawn(supervisor.run_and_log_panic());

        Self {
            name,
            state,
            final_counter,
            is_member,
            node_timeout,
            _supervisor: Owned(task),
        }
    }

    /// The present session, or why there is none.
    fn primary(&self) -> Result<Arc<Primary>, Cause> {
        self.state.borrow().live().cloned()
    }

    /// The node's address, without credentials.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The public form of one of this node's failures.
    pub(crate) fn error(&self, cause: Cause) -> NodeError {
        NodeError::new(&self.name, cause, self.node_timeout)
    }

    /// The state of the connection. The supervisor also reports each change to the driver.
    pub(crate) fn status(&self) -> Status {
        self.state.borrow().status()
    }

    /// Why a connected node does not accept writes, as its last heartbeat found. Also asks for
    /// another heartbeat, so that the next answer is fresh.
    pub(crate) fn refusal(&self) -> Option<Cause> {
        let primary = self.primary().ok()?;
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
        let primary = self.primary().ok()?;
        if !primary.is_confirmed() {
            return None;
        }

        let run_id = primary.session.found.run_id.clone()?;
        let key_prefix = primary.session.connection.key("");
        Some((run_id, key_prefix))
    }

    /// Closes the connection, as a network could.
    #[cfg(feature = "cli")]
    pub(crate) fn disconnect(&self) {
        if let Ok(primary) = &self.state.borrow().primary {
            primary.session.liveness.lose(SessionEnd::Broken);
        }
    }

    /// Lets the client check in with a new primary that is waiting for it, so that locks can
    /// resume. The client must first have restored all its locks and places in queues there, or the
    /// primary could give a held lock away.
    ///
    /// `check_in_counter(session_id)` returns `None` until that is done. Then it returns the
    /// highest counter that the client has seen on this node, because new fencing tokens must lie
    /// above that.
    pub(crate) fn allow_check_in(&self, check_in_counter: impl FnOnce(u64) -> Option<u64>) {
        let state = self.state.borrow();
        let Ok(primary) = state.live() else {
            return;
        };
        if !state.term.is_awaited {
            return;
        }

        if let Some(max_counter) = check_in_counter(primary.session.id) {
            primary.allow_check_in(max_counter);
        }
    }

    /// The id of the present session and its term, if the client is an admitted member.
    pub(crate) fn term(&self) -> Option<(u64, TermInfo)> {
        let state = self.state.borrow();
        let primary = state.live().ok()?;
        Some((primary.session.id, state.term.info?))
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
    #[allow(clippy::disallowed_methods)] // Only the driver waits on `is_member`.
    pub(crate) async fn leave(&self, max_counter: u64) {
        self.final_counter.send_replace(Some(max_counter));

        // An error means that the supervisor has ended, so there is nothing more to wait for.
        let mut is_member = self.is_member.clone();
        let _ = is_member.wait_for(|is_member| !is_member).await;
    }

    /// Waits until the replicas have what was written over the session `session_id`. Returns false
    /// if that session has ended.
    pub(crate) async fn replicate(&self, session_id: u64) -> bool {
        match self.primary() {
            Ok(primary) if primary.session.id == session_id => primary.replicate().await,
            _ => false,
        }
    }

    /// Runs a script over the session `session_id`, and over no other. A later session may lead to
    /// a server that has restarted, whose reply the caller would wrongly trust (R6).
    ///
    /// The call is sent when it is first polled, and fails with [`Cause::TimedOut`] at `deadline`.
    /// It yields one reply for each command. A dropped call sends nothing more, but commands that
    /// were sent may still run.
    pub(crate) fn call(
        &self,
        session_id: u64,
        invocation: Invocation,
        deadline: Time,
    ) -> impl Future<Output = Result<Vec<Value>, Cause>> + Send + use<> {
        let primary = self.primary();

        async move {
            let primary = primary?;
            if primary.session.id != session_id {
                return Err(Cause::Broken);
            }
            primary.call(&invocation, deadline).await
        }
    }
}

impl NodeState {
    /// The state of a node whose next connection attempt has not ended yet.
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
        match primary.session.liveness.end() {
            Some(end) => Err(end.into()),
            None => Ok(primary),
        }
    }

    fn status(&self) -> Status {
        let takeover = self.term.takeover;
        Status {
            session: self.live().map(|primary| primary.info(takeover)),
            attempt: self.attempt,
            resumes: self.term.admitted_by,
        }
    }
}

/// The task that keeps a node connected.
struct Supervisor {
    name: Arc<str>,
    context: Context,
    discovery: Discovery,
    known: Arc<KnownServers>,
    state: watch::Sender<NodeState>,
    final_counter: FinalCounter,
    /// Whether a failover would wait for this client, and could end early if it checked in.
    is_member: watch::Sender<bool>,
    /// When the present connection attempt began.
    attempt: Time,
    /// How many sessions there have been.
    sessions: u64,
}

/// A session that has ended.
struct EndedSession {
    cause: SessionEnd,
    began: Time,
    last_reply: Time,
    /// The metrics count the node as up until this is dropped.
    connected: Connected,
}

impl Supervisor {
    /// Nobody joins this task, so only the log can say that a panic has ended it.
    async fn run_and_log_panic(self) {
        let name = self.name.clone();
        if let Err(panic) = AssertUnwindSafe(self.run()).catch_unwind().await {
            telemetry::node_stopped(&name);
            resume_unwind(panic);
        }
    }

    /// Opens one session after another, with a backoff in between. Returns only when the client has
    /// shut down and its entry as a member is removed.
    async fn run(mut self) {
        let clock = self.context.clock;
        let mut log = NodeLog::new(self.name.clone(), self.context.settings.timing.node_timeout);
        let mut backoff = Backoff::new(clock.now());
        // The membership outlives a session, so that the client can check in after a failover.
        let mut member = None;

        loop {
            let delay = match self.connect(&mut member).await {
                Ok(primary) => {
                    self.sessions = primary.session.id;
                    let ended = self.serve(primary, &mut member, &backoff, &mut log).await;

                    // A client whose leave was refused is still a member, and reconnects to retry.
                    if ended.cause == SessionEnd::Left && member.is_none() {
                        return;
                    }
                    self.on_session_end(ended, &mut backoff, &mut log)
                }
                Err(error) => self.on_connect_error(error, &mut backoff, &mut log),
            };

            if let Some(delay) = delay {
                sleep(jittered(delay)).await;
            }
            self.attempt = clock.now();
        }
    }

    // ---- Connecting

    /// Finds the server, opens a session, and joins the server's term if it has one.
    async fn connect(&self, member: &mut Option<Member>) -> Result<Primary, Cause> {
        let Self {
            discovery,
            known,
            context,
            ..
        } = self;

        // A primary's replies count only for a while after a look-up. The answer may be as old as
        // the look-up's start, so that time is measured from here.
        let look_up_began = context.clock.now();
        let mut endpoint = discovery.find().await?;
        self.resolve(&mut endpoint).await?;

        let id = self.sessions + 1;
        let opened = Primary::open(&endpoint, look_up_began, id, discovery, known, context).await;
        let primary = opened.map_err(|error| discovery.locate(&endpoint, error))?;
        self.claim(&primary)?;

        self.task(&primary).join(member).await?;

        // The server has just replied, and the first heartbeat is timed from that.
        primary.session.liveness.heard(context.clock.now());
        Ok(primary)
    }

    /// Looks the host name up. If that is slow, reports DNS as the reason why the node is down.
    async fn resolve(&self, endpoint: &mut Endpoint) -> Result<(), Cause> {
        let mut resolution = pin!(endpoint.resolve(&self.context));
        let node_timeout = self.context.settings.timing.node_timeout;
        if let Ok(outcome) = timeout(node_timeout, &mut resolution).await {
            return outcome;
        }

        self.publish_obstacle(Down::SlowDns.into());
        resolution.await
    }

    /// Fails if another node of the client leads to the same server, which must not have two votes.
    fn claim(&self, primary: &Primary) -> Result<(), Cause> {
        let run_id = primary.session.found.run_id.as_deref();
        let claimed = self.known.claim(self.context.index, &self.name, run_id);

        claimed.map_err(|other| {
            let reason = format!("the server is the same as node {other}, at a different address");
            error::unsupported(reason)
        })
    }

    /// Logs and publishes a failed connection attempt. Returns the delay before the next one, if
    /// there is one.
    fn on_connect_error(
        &self,
        error: Cause,
        backoff: &mut Backoff,
        log: &mut NodeLog,
    ) -> Option<Duration> {
        // An address that leads into a cluster is no failure: the next attempt uses it as a seed.
        if error == Cause::WrongServer(WrongServer::InCluster) {
            let has_entered = self.discovery.enter_cluster();
            if has_entered {
                return None;
            }
        }

        let now = self.context.clock.now();
        let outage = backoff.outage(now);
        let error = self.reason_for_being_down(error, outage);
        log.failed(&error, now);

        // A shutdown waits for a member's node, so that the client can check in and leave. After so
        // long an outage the client would refuse to check in (`Objection::LongOutage`), and that
        // wait would be in vain.
        if outage > self.context.settings.timing.restart_grace {
            self.is_member.send_replace(false);
        }

        let delay = backoff.after_failure(&error, now);
        self.publish(Err(error), TermState::default());
        Some(delay)
    }

    /// What callers are told of a connection attempt that failed with `error`, after an `outage` of
    /// this length.
    fn reason_for_being_down(&self, error: Cause, outage: Duration) -> Cause {
        // Requests wait through an outage, whereas a wrong password would fail them.
        let needs_password = error == Cause::WrongServer(WrongServer::NeedsAuthentication);
        if needs_password && self.may_get_password(outage) {
            return error.into_outage();
        }

        let is_plain_text = ["redis://", "redis+"]
            .iter()
            .any(|scheme| self.name.starts_with(scheme));
        if self.sessions == 0 && is_plain_text && *error.root() == Cause::TimedOut {
            return Down::NeverReplied(Box::new(error)).into();
        }

        match error {
            Cause::WrongServer(_) | Cause::Down(_) | Cause::ConnectionRefused | Cause::Replica => {
                error
            }
            // Any other cause would read as the failure of the caller's own command.
            _ => error.into_outage(),
        }
    }

    /// Whether a refused password may be about to be replaced. A callback's token may be refreshed
    /// a little late, but one that has never worked is probably wrong.
    fn may_get_password(&self, outage: Duration) -> bool {
        let has_callback = self.context.settings.credentials.is_some();
        let has_worked = self.sessions > 0;
        has_callback && (has_worked || outage < LATE_PASSWORD)
    }

    // ---- Serving

    /// Offers the session to callers until it ends, and then updates the client's membership.
    async fn serve(
        &self,
        primary: Primary,
        member: &mut Option<Member>,
        backoff: &Backoff,
        log: &mut NodeLog,
    ) -> EndedSession {
        let clock = self.context.clock;
        let primary = Arc::new(primary);
        let session = &primary.session;

        let began = clock.now();
        let connected = log.connected(session, backoff.short_lived(), began);
        // The server is recorded now and again at the end, because one that replaces it must wait
        // out the leases that it may have granted until then.
        let up_since = primary.incarnation.latest_start;
        self.known
            .remember_server(&self.context, session, up_since, Time::NEVER);

        // A shutdown watches this flag, and waits until the client is no member any more.
        self.is_member.send_replace(member.is_some());
        if member.is_some() {
            // The node counts as down until the member is admitted. A failover could otherwise
            // overlook the locks that it takes (R14).
            self.publish_obstacle(primary.not_admitted());
        }

        let cause = self.watch(&primary, member.as_mut(), log).await;

        *member = self.membership_after(cause, &primary, member.take()).await;
        self.is_member.send_replace(member.is_some());

        // If the failover's task has ended the session, callers do not know that yet.
        session.liveness.lose(cause);
        self.publish_end(cause);
        self.known
            .remember_server(&self.context, session, up_since, clock.now());

        EndedSession {
            cause,
            began,
            last_reply: session.liveness.last_reply(),
            connected,
        }
    }

    /// Runs the session's heartbeats and the failover's task, until the session must end.
    async fn watch(
        &self,
        primary: &Arc<Primary>,
        member: Option<&mut Member>,
        log: &mut NodeLog,
    ) -> SessionEnd {
        let task = self.task(primary);
        let on_term = |term: TermState| {
            log.term(&term, self.context.clock.now());
            self.publish_term(primary, term);
        };
        // Report a refusal as an outage, so that `connect` still succeeds with the other nodes.
        let on_refusal =
            |cause: Cause| self.publish(Err(cause.into_outage()), TermState::default());

        tokio::select! {
            biased;
            end = primary.session.liveness.lost() => end,
            never = self.send_heartbeats(primary) => match never {},
            end = task.run(member, self.final_counter.clone(), on_term, on_refusal) => end,
        }
    }

    /// Sends heartbeats for ever. A heartbeat that finds trouble ends the session.
    async fn send_heartbeats(&self, primary: &Primary) -> Infallible {
        let mut last_sent = primary.session.liveness.last_reply();
        loop {
            self.wait_for_heartbeat(primary, last_sent).await;
            last_sent = self.context.clock.now();
            primary.heartbeat().await;

            // The heartbeat may have read the server's clock.
            self.report();
        }
    }

    /// Waits until the next heartbeat is due, if the last one was sent at `last_sent`.
    async fn wait_for_heartbeat(&self, primary: &Primary, last_sent: Time) {
        let clock = self.context.clock;
        let liveness = &primary.session.liveness;

        // A server that has not answered the last heartbeat is probed faster, to notice a dead
        // connection sooner.
        let is_silent = liveness.last_reply() < last_sent;
        let least_interval = if is_silent { FAST_HEARTBEAT } else { HEARTBEAT };
        clock.sleep_until(last_sent.plus(least_interval)).await;

        // While the server refuses writes, only a heartbeat shows that it has recovered.
        if primary.refusal().is_some() {
            return;
        }

        // Otherwise heartbeats are rare, because some services bill each command. A failed call or
        // a health check asks for one sooner.
        tokio::select! {
            biased;
            () = liveness.wants_heartbeat.notified() => {}
            () = clock.sleep_until(last_sent.plus(IDLE_HEARTBEAT)) => {}
        }
    }

    /// The membership that remains after the session to `primary` has ended for this `cause`. The
    /// client usually stays a member, so that it can check in after a failover. The membership ends
    /// only if the client's entry has expired, or if the server does not refuse the client's leave.
    async fn membership_after(
        &self,
        cause: SessionEnd,
        primary: &Primary,
        member: Option<Member>,
    ) -> Option<Member> {
        match cause {
            SessionEnd::Left => self.task(primary).leave(member?).await,
            SessionEnd::Expelled => None,
            _ => member,
        }
    }

    /// Logs the end of a session. Returns the delay before the next connection attempt, if there is
    /// one.
    fn on_session_end(
        &self,
        ended: EndedSession,
        backoff: &mut Backoff,
        log: &mut NodeLog,
    ) -> Option<Duration> {
        let now = self.context.clock.now();
        let delay = backoff.after_session(ended.began, ended.last_reply, now);

        log.lost(ended.cause, backoff.short_lived(), now);
        drop(ended.connected);
        delay
    }

    /// The failover's work for the session to `primary`.
    fn task<'a>(&'a self, primary: &'a Primary) -> Task<'a> {
        Task {
            primary,
            discovery: &self.discovery,
            context: &self.context,
        }
    }

    // ---- Publishing

    /// Publishes the state of the term, and offers the session once the client is admitted.
    fn publish_term(&self, primary: &Arc<Primary>, term: TermState) {
        let is_admitted = term.admitted_by.is_none();
        if is_admitted {
            self.publish(Ok(primary.clone()), term);
        } else {
            self.publish(Err(primary.not_admitted()), term);
        }
    }

    /// Publishes that the session has ended.
    fn publish_end(&self, end: SessionEnd) {
        if matches!(end, SessionEnd::Broken | SessionEnd::Expelled) {
            // These ends say nothing about the next connection, so a try waits for that attempt.
            self.state.send_replace(NodeState::connecting(end.into()));
            self.report();
        } else {
            self.publish(Err(end.into()), TermState::default());
        }
    }

    /// Publishes what the present attempt is waiting for, without counting that attempt as ended.
    fn publish_obstacle(&self, cause: Cause) {
        self.state.send_modify(|state| state.primary = Err(cause));
        self.report();
    }

    /// Publishes the outcome of the present attempt.
    fn publish(&self, primary: Result<Arc<Primary>, Cause>, term: TermState) {
        let attempt = Some(self.attempt);
        self.state.send_replace(NodeState {
            primary,
            attempt,
            term,
        });
        self.report();
    }

    /// Reports the published state to the driver.
    fn report(&self) {
        let status = self.state.borrow().status();
        self.context.inbox.report(self.context.index, status);
    }
}

/// However the supervisor ends, its node is down from then on.
impl Drop for Supervisor {
    fn drop(&mut self) {
        // Each partition is a member of its own, but one warning is enough.
        if *self.is_member.borrow() && self.context.partition == 0 {
            telemetry::still_a_member(&self.name);
        }

        self.publish(Err(Down::Stopped.into()), TermState::default());
    }
}

/// A random time between half of `delay` and all of it, so that clients do not reconnect in
/// lockstep.
fn jittered(delay: Duration) -> Duration {
    let half = delay / 2;
    half + Rng.up_to(half)
}

//! A session whose replies count only while its server is known to be the node's primary.

use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use futures::{FutureExt, future::join};
use redis::Value;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{
    kind::{Evidence, Kind},
    lease::PrimaryLease,
    member::Server,
    timing::{LONE_CHECK_AGE, LOOK_UP_AGE, LOOK_UP_GAP, TermTiming},
};
use crate::{
    error::{Cause, Down, SessionEnd},
    node::{
        codec::Invocation,
        context::Context,
        discovery::Discovery,
        history::KnownServers,
        info,
        session::Session,
        timing::{SILENT_REPLICA, timeout_at},
        transport::Endpoint,
    },
    proto::{time::Time, timing::PAUSE},
    runtime::{Clock, lock},
};

pub(in crate::node) struct Primary {
    pub(in crate::node) session: Session,
    pub(super) kind: Kind,
    pub(super) server: Server,
    pub(super) primary_lease: Arc<PrimaryLease>,
    /// See [`set_reclaimed`](Self::set_reclaimed).
    pub(super) reclaimed: OnceLock<u64>,
    /// See [`set_released`](Self::set_released).
    has_released: AtomicBool,
    /// Asks for an acknowledgement from the replicas.
    pub(in crate::node) wants_replication: Notify,
    /// Prompts a member's next refresh.
    pub(super) wants_refresh: Notify,
    /// Sent after each refresh: a successor would have all writes that were confirmed before this
    /// time. It has receivers while a write waits for the replicas.
    pub(super) replicated: watch::Sender<Time>,
    /// When the last heartbeat began that found a server without terms unchanged.
    checked: Mutex<Time>,
    clock: Clock,
}

impl Primary {
    /// Opens the session `id` to an `endpoint` that a look-up begun at `asked` has found.
    pub(in crate::node) async fn open(
        endpoint: &Endpoint,
        asked: Time,
        id: u64,
        discovery: &Discovery,
        known: &KnownServers,
        context: &Context,
    ) -> Result<Self, Cause> {
        let Context {
            index,
            clock,
            settings,
            ..
        } = context;
        let (primary_lease, began) = (Arc::new(PrimaryLease::new(*clock)), clock.now());
        // A push from a primary that may have been replaced is dropped. The next poll finds its
        // vote.
        let (for_pushes, clock) = (primary_lease.clone(), *clock);
        let counts_push = move || for_pushes.get().covers(clock.now());
        let mut session = Session::open(endpoint, id, context, counts_push).await?;
        if endpoint.is_process(session.found.process.as_deref()) == Some(false) {
            // The process that they know may go on serving other clients.
            session.liveness.lose(SessionEnd::Moved);
            known.remember_server(*index, &session, clock.now());
            return Err(Down::AnotherProcess.into());
        }
        let server = Server {
            timing: TermTiming::new(settings, discovery.lag(), discovery.is_group()),
            drift: settings.timing.clock_drift_factor,
            started: session.found.incarnation.latest_start,
            serves_since: known.start_of(*index, &session, clock.now()),
        };
        session.found.incarnation.latest_start = server.serves_since;
        let evidence = Evidence {
            is_supplied: session.connection.is_supplied(),
            is_in_group: discovery.is_group() || known.had_terms(*index, &session),
            replication: session.found.replication.as_ref(),
            has_record: session.found.has_record,
            incarnation: session.found.incarnation,
        };
        let kind = Kind::of(evidence, settings, clock.now())?;
        if kind.has_terms() {
            known.remember_terms(*index, &session);
            // Another server of the group may be older, so this is never a new deployment (R5).
            session.found.incarnation.earliest_start = Time::ORIGIN;
        }
        primary_lease.start(kind, server.timing.primary_lease, asked);
        let (checked, (reclaimed, wants_refresh, replicated)) =
            (Mutex::new(began), Default::default());
        Ok(Self {
            session,
            kind,
            server,
            primary_lease,
            reclaimed,
            has_released: AtomicBool::new(false),
            wants_replication: Notify::new(),
            wants_refresh,
            replicated,
            checked,
            clock,
        })
    }

    /// Lets the client check in, because the server has all its valid votes and its places.
    /// `max_counter` is the highest counter that the node has ever shown.
    pub(in crate::node) fn set_reclaimed(&self, max_counter: u64) {
        if self.reclaimed.set(max_counter).is_ok() {
            self.wants_refresh.notify_one();
        }
    }

    /// Lets the client leave this server's term, because the server has all its releases (R16).
    pub(in crate::node) fn set_released(&self) {
        if !self.has_released.swap(true, Ordering::Relaxed) {
            self.wants_refresh.notify_one();
        }
    }

    pub(super) fn has_released(&self) -> bool {
        self.has_released.load(Ordering::Relaxed)
    }

    /// How long the primary lease lasts, if the server has terms.
    #[cfg(feature = "cli")]
    pub(in crate::node) fn term_lease(&self) -> Option<std::time::Duration> {
        self.kind
            .has_terms()
            .then_some(self.server.timing.primary_lease)
    }

    /// Whether a reply that arrived now would count.
    #[cfg(test)]
    pub(in crate::node) fn is_confirmed(&self) -> bool {
        self.primary_lease.get().covers(self.clock.now())
    }

    /// Runs a script, and returns its replies if they count.
    pub(in crate::node) async fn call(
        &self,
        invocation: &Invocation,
        deadline: Time,
    ) -> Result<Vec<Value>, Cause> {
        let sent = self.clock.now();
        // This spares the calls to a lone server two locks.
        let primary_lease = Some(&self.primary_lease).filter(|_| self.kind != Kind::Lone);
        primary_lease.inspect(|it| it.need());
        let invoke = async {
            if self.needs_check(sent) {
                // Box this rare path, so that it does not enlarge the future of every call.
                return Box::pin(self.invoke_and_check(invocation, sent)).await;
            }
            self.session.invoke(invocation).await
        };
        let reply = timeout_at(self.clock, deadline, invoke).await;
        let received = self.clock.now();
        let replies = self.session.replies(invocation, reply, sent, received)?;
        if let Some(primary_lease) = primary_lease.filter(|it| !it.get().covers(received)) {
            // The commands have run, but on a server that may have been replaced. A later look-up
            // would show that it had not.
            let covered = primary_lease.until(|it| it.covers(received)).map(Ok);
            Box::pin(timeout_at(self.clock, deadline, covered))
                .await
                .map_err(|_| primary_lease.error())?;
        }
        Ok(replies)
    }

    /// Waits until a successor would have all writes so far: the replicas have acknowledged them,
    /// and none that has left has been promoted (S10). Returns false if the session has failed.
    ///
    /// A replica that hangs, lags or keeps leaving must not stop the caller, so the wait has a
    /// limit.
    pub(in crate::node) async fn replicate(&self) -> bool {
        if self.kind != Kind::Member {
            return true;
        }

        let began = self.clock.now();
        let limit = began.plus(SILENT_REPLICA + self.server.timing.unsettled + LOOK_UP_AGE);
        let mut replicated = self.replicated.subscribe();
        while self.session.liveness.cause().is_none() {
            self.wants_refresh.notify_one();
            let has_refreshed = timeout(LOOK_UP_GAP, replicated.changed()).await.is_ok();
            if *replicated.borrow() >= began {
                return true;
            }

            // The limit excuses the replicas, but not a primary that is silent or unconfirmed.
            let now = self.clock.now();
            if limit <= now {
                return has_refreshed;
            }
            sleep((now.since(began) / 2).clamp(PAUSE, LOOK_UP_GAP)).await;
        }
        false
    }

    /// Sends a heartbeat, which also checks a server without terms. That server may have got a
    /// replica, so that the client must join a term. If it hides its replication, a proxy may have
    /// replaced it.
    pub(in crate::node) async fn heartbeat(&self) {
        let (sent, session) = (self.clock.now(), &self.session);
        let has_replication = session.found.replication.is_some();
        let section = if has_replication {
            "replication"
        } else {
            "server"
        };
        let Some(info) = session
            .heartbeat(self.is_checked().then_some(section))
            .await
        else {
            return;
        };
        if info::replication(&info).is_some_and(|it| self.kind.is_outdated_by(&it)) {
            session.liveness.lose(SessionEnd::Replicated);
        } else if has_replication || session.expect_same_incarnation(&info).is_ok() {
            *lock(&self.checked) = sent;
        }
    }

    /// Why a member is not admitted yet.
    pub(in crate::node) fn not_admitted(&self) -> Cause {
        let confirmation = self.primary_lease.get();
        confirmation
            .obstacle(self.clock.now())
            .unwrap_or(Down::NotAdmitted.into())
    }

    /// Why the server refused the last heartbeat's write, or why its replies do not count.
    pub(in crate::node) fn refusal(&self) -> Option<Cause> {
        self.session.refusal().or_else(|| {
            self.primary_lease
                .is_stale()
                .then(|| self.primary_lease.error())
        })
    }

    fn is_checked(&self) -> bool {
        self.session.found.run_id.is_some() && !self.kind.has_terms()
    }

    fn needs_check(&self, now: Time) -> bool {
        self.is_checked() && now.since(*lock(&self.checked)) > LONE_CHECK_AGE
    }

    /// Runs a script, and checks the server in the same round trip.
    async fn invoke_and_check(&self, invocation: &Invocation, sent: Time) -> Result<Value, Cause> {
        let (reply, ()) = join(self.session.invoke(invocation), self.heartbeat()).await;
        if self.needs_check(sent) {
            return reply.and(Err(self
                .session
                .liveness
                .cause()
                .map_or(Cause::TimedOut, Into::into)));
        }
        reply
    }
}

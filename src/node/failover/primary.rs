//! A session whose replies count only while its server is known to be the node's primary.
//!
//! A replaced primary may go on replying, and cannot tell that it was replaced. So the client makes
//! *look-ups*, which find the primary as a new client would, and counts a reply only within the
//! *primary lease*, a few seconds after one.
//!
//! A replicated server *has terms*: its clients register as *members*, and *refresh* that entry
//! regularly. A *lone* server has no replicas, and needs neither. Heartbeats only *check* that it
//! is still alone and the same process.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{FutureExt, future::join};
use redis::Value;
use tokio::{
    sync::{Notify, broadcast},
    time::{sleep, timeout},
};

use super::{
    kind::{Evidence, Kind},
    lease::PrimaryLease,
    replicas::{NextStep, ReplicationWait},
    takeover::Server,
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
    proto::{
        nodes::{Incarnation, SessionInfo, Takeover},
        time::Time,
    },
    runtime::{Clock, lock},
};

/// A session, and what decides whether its replies count.
pub(in crate::node) struct Primary {
    pub(in crate::node) session: Session,
    /// What the protocol is told of the server's age. It takes the node's earlier servers into
    /// account, whereas the session has what the server says of itself.
    pub(in crate::node) incarnation: Incarnation,
    pub(super) kind: Kind,
    /// See [`Kind::restores_until`].
    restores_until: Option<Time>,
    pub(super) server: Server,
    pub(super) primary_lease: Arc<PrimaryLease>,
    clock: Clock,

    /// See [`allow_check_in`](Self::allow_check_in).
    check_in_counter: OnceLock<u64>,
    /// See [`set_released`](Self::set_released).
    has_released: AtomicBool,
    /// Asks for an acknowledgement from the replicas.
    pub(in crate::node) wants_replication: Notify,
    /// Prompts a member's next refresh.
    pub(super) wants_refresh: Notify,
    /// A successor would have all writes that were confirmed before this time.
    replicated_until: Mutex<Time>,
    /// Sent after each refresh. It has receivers while a write waits for the replicas, and wakes
    /// them in order, unlike a `watch` channel.
    refreshed: broadcast::Sender<()>,

    /// When the last heartbeat began that found a server without terms unchanged.
    checked_at: Mutex<Time>,
}

impl Primary {
    /// Opens the session `id` to an `endpoint` that a look-up begun at `asked_at` has found. Then
    /// classifies the server, which decides what its replies need in order to count, and starts the
    /// primary lease from that look-up.
    pub(in crate::node) async fn open(
        endpoint: &Endpoint,
        asked_at: Time,
        id: u64,
        discovery: &Discovery,
        known: &KnownServers,
        context: &Context,
    ) -> Result<Self, Cause> {
        let clock = context.clock;
        let began_at = clock.now();

        // A push from a primary that may have been replaced is dropped. The next poll finds its vote.
        let primary_lease = Arc::new(PrimaryLease::new(clock));
        let lease_for_pushes = primary_lease.clone();
        let counts_push = move || lease_for_pushes.get().covers(clock.now());
        let session = Session::open(endpoint, id, context, counts_push).await?;

        // The sentinels or shards name another process than the one that has answered. A host name
        // can pass to a new server while the old one goes on serving other clients. Remember this
        // server, so that the next one counts as its replacement, and sits out a grace.
        if endpoint.is_process(session.found.process.as_deref()) == Some(false) {
            session.liveness.lose(SessionEnd::Moved);
            let started = session.found.incarnation.latest_start;
            known.remember_server(context, &session, started, clock.now());
            return Err(Down::AnotherProcess.into());
        }

        let server = Server {
            timing: TermTiming::new(&context.settings, discovery.lag(), discovery.is_group()),
            drift: context.settings.timing.clock_drift_factor,
            started: session.found.incarnation.latest_start,
            serves_since: known.start_of(context.index, &session, clock.now()),
        };

        // A server that has replaced another lacks that one's keys, whatever its uptime. So it must
        // sit out the restart grace as if it had started only then (R5).
        let mut incarnation = Incarnation {
            latest_start: server.serves_since,
            ..session.found.incarnation
        };
        let overlap_at = known.note_overlap(context, &session);
        let evidence = Evidence {
            is_supplied: session.connection.is_supplied(),
            is_in_group: discovery.is_group() || known.had_terms(context.index, &session),
            replication: session.found.replication.as_ref(),
            has_record: session.found.has_record,
            incarnation,
            overlap_at,
        };
        let kind = Kind::of(evidence, &context.settings, clock.now())?;
        let restores_until = kind.restores_until(evidence, &context.settings.timing);
        if kind.has_terms() {
            known.remember_terms(context.index, &session);
            // Another server of the group may be older and have granted locks. An unbounded start
            // keeps this one from passing for a new deployment, which would skip the grace (R5).
            incarnation.earliest_start = Time::ORIGIN;
        }

        primary_lease.start(kind, server.timing.primary_lease, asked_at);
        Ok(Self {
            session,
            incarnation,
            kind,
            restores_until,
            server,
            primary_lease,
            clock,
            check_in_counter: OnceLock::new(),
            has_released: AtomicBool::new(false),
            wants_replication: Notify::new(),
            wants_refresh: Notify::new(),
            replicated_until: Mutex::new(Time::ORIGIN),
            refreshed: broadcast::Sender::new(1),
            checked_at: Mutex::new(began_at),
        })
    }

    /// The connection as the protocol sees it.
    pub(in crate::node) fn info(&self, takeover: Option<Takeover>) -> SessionInfo {
        SessionInfo {
            id: self.session.id,
            incarnation: self.incarnation,
            clock: self.session.node_clock(),
            pushes: self.session.found.listens,
            takeover,
            restores_until: self.restores_until,
        }
    }

    /// Lets the client check in, because the server has all its valid votes and its places.
    /// `max_counter` is the highest counter that the node has ever shown.
    pub(in crate::node) fn allow_check_in(&self, max_counter: u64) {
        let is_news = self.check_in_counter.set(max_counter).is_ok();
        if is_news {
            self.wants_refresh.notify_one();
        }
    }

    /// The counter that was passed to [`allow_check_in`](Self::allow_check_in), if that was called.
    pub(super) fn check_in_counter(&self) -> Option<u64> {
        self.check_in_counter.get().copied()
    }

    /// Lets the client leave this server's term, because the server has all its releases (R16).
    pub(in crate::node) fn set_released(&self) {
        let had_released = self.has_released.swap(true, Ordering::Relaxed);
        if !had_released {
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

    /// Runs a script, and returns its replies only if a look-up shows that the server was still the
    /// primary. A replaced primary could grant a lock that its successor grants too.
    pub(in crate::node) async fn call(
        &self,
        invocation: &Invocation,
        deadline: Time,
    ) -> Result<Vec<Value>, Cause> {
        let sent_at = self.clock.now();

        // A lone server has no primary lease. Leaving that alone spares each call two locks.
        let has_lease = self.kind != Kind::Lone;
        if has_lease {
            self.primary_lease.note_use();
        }

        let call = pin!(self.invoke(invocation, sent_at));
        let reply = timeout_at(self.clock, deadline, call).await;
        let received_at = self.clock.now();
        let replies = self
            .session
            .answers(invocation, reply, sent_at, received_at)?;

        // Rare paths are boxed, so that they do not enlarge the future of every call.
        if has_lease && !self.primary_lease.get().covers(received_at) {
            Box::pin(self.await_confirmation(received_at, deadline)).await?;
        }
        Ok(replies)
    }

    /// Runs a script. If a check of the server is overdue, makes one in the same round trip.
    async fn invoke(&self, invocation: &Invocation, sent_at: Time) -> Result<Value, Cause> {
        if self.needs_check(sent_at) {
            return Box::pin(self.invoke_and_check(invocation, sent_at)).await;
        }
        self.session.invoke(invocation).await
    }

    /// Runs a script on a lone server along with a heartbeat, and fails unless the heartbeat finds
    /// the server unchanged. A server that has got a replica can fail over, and no successor would
    /// wait for the locks that this client takes without registering.
    async fn invoke_and_check(
        &self,
        invocation: &Invocation,
        sent_at: Time,
    ) -> Result<Value, Cause> {
        let (reply, ()) = join(self.session.invoke(invocation), self.heartbeat()).await;
        let reply = reply?;

        // The check has failed, so the server may have got a replica or been replaced.
        if self.needs_check(sent_at) {
            let end = self.session.liveness.end();
            return Err(end.map_or(Cause::TimedOut, Cause::from));
        }
        Ok(reply)
    }

    /// Waits until the primary lease covers a reply that arrived at `received_at`. Its commands have
    /// run on a server that may have been replaced, and a later look-up would show that it was not.
    async fn await_confirmation(&self, received_at: Time, deadline: Time) -> Result<(), Cause> {
        let covered = self.primary_lease.until(|lease| lease.covers(received_at));
        let outcome = timeout_at(self.clock, deadline, pin!(covered.map(Ok))).await;
        outcome.map_err(|_| self.primary_lease.error())
    }

    /// Waits until a successor would have all writes so far: the replicas have acknowledged them,
    /// and none that has left has been promoted (S10). Returns false if the session has failed.
    pub(in crate::node) async fn replicate(&self) -> bool {
        // Unless it is a member, the client knows of no replica to wait for.
        if self.kind != Kind::Member {
            return true;
        }

        // The limit covers the worst case of a replica that hangs: the time to notice that, the
        // time in which it might be promoted, and a look-up that shows that it was not.
        let began_at = self.clock.now();
        let limit = began_at.plus(SILENT_REPLICA + self.server.timing.unsettled + LOOK_UP_AGE);
        let wait = ReplicationWait { began_at, limit };

        let mut refreshes = self.refreshed.subscribe();
        while self.session.liveness.end().is_none() {
            self.wants_refresh.notify_one();
            let has_refreshed = timeout(LOOK_UP_GAP, refreshes.recv()).await.is_ok();
            // A receiver that has lagged still holds a message, which would pass for a new refresh.
            refreshes = refreshes.resubscribe();

            let replicated_until = *lock(&self.replicated_until);
            match wait.next_step(replicated_until, has_refreshed, self.clock.now()) {
                NextStep::Proceed => return true,
                NextStep::Fail => return false,
                NextStep::Retry(pause) => sleep(pause).await,
            }
        }
        false
    }

    /// Whether any caller is in [`replicate`](Self::replicate).
    pub(super) fn awaits_replicas(&self) -> bool {
        self.refreshed.receiver_count() > 0
    }

    /// Tells those callers what a refresh has found.
    pub(super) fn set_replicated_until(&self, time: Time) {
        *lock(&self.replicated_until) = time;
        // This fails only if nobody waits.
        let _ = self.refreshed.send(());
    }

    /// Sends a heartbeat. For a lone server, this also checks that it has got no replica and has
    /// not been replaced, and otherwise ends the session. Its replies count only soon after such a
    /// check.
    pub(in crate::node) async fn heartbeat(&self) {
        let sent_at = self.clock.now();

        // The check reads the server's replicas, or its run id if the server hides those.
        let shows_replication = self.session.found.replication.is_some();
        let section = if shows_replication {
            "replication"
        } else {
            "server"
        };

        let section = self.is_checked().then_some(section);
        let Some(info) = self.session.heartbeat(section).await else {
            return;
        };

        let outcome = if shows_replication {
            self.expect_same_replication(&info)
        } else {
            self.session.expect_same_incarnation(&info)
        };
        if outcome.is_ok() {
            *lock(&self.checked_at) = sent_at;
        }
    }

    /// Ends the session unless this reply to `INFO replication` proves that the server is still alone,
    /// and still the same.
    ///
    /// A server that has got a replica can fail over. The client needs a new session, in which it
    /// registers as a member, so that a successor will wait for it.
    fn expect_same_replication(&self, reply: &Value) -> Result<(), Cause> {
        let replication = self.session.expect_shape(info::replication(reply))?;
        if self.kind.is_outdated_by(&replication) {
            self.session.liveness.lose(SessionEnd::Replicated);
            return Err(SessionEnd::Replicated.into());
        }

        // A proxy may have switched to a server that has the same scripts. On a supplied connection,
        // each call checks the run id instead.
        let at_handshake = self.session.found.replication.as_ref();
        let is_same_stream = at_handshake.is_some_and(|first| first.id == replication.id);
        if !is_same_stream && self.kind != Kind::Supplied {
            self.session.liveness.lose(SessionEnd::Deposed);
            return Err(SessionEnd::Deposed.into());
        }
        Ok(())
    }

    /// Why a member is not admitted yet.
    pub(in crate::node) fn not_admitted(&self) -> Cause {
        let obstacle = self.primary_lease.get().obstacle(self.clock.now());
        obstacle.unwrap_or(Down::NotAdmitted.into())
    }

    /// Why the server refused the last heartbeat's write, or why its replies do not count.
    pub(in crate::node) fn refusal(&self) -> Option<Cause> {
        if let Some(refusal) = self.session.refusal() {
            return Some(refusal);
        }
        let lease = &self.primary_lease;
        lease.is_stale().then(|| lease.error())
    }

    /// Whether heartbeats check the server. One with terms is checked by the refreshes, and one
    /// without a run id cannot be checked.
    fn is_checked(&self) -> bool {
        self.session.found.run_id.is_some() && !self.kind.has_terms()
    }

    /// Whether the last check is too old for a reply to a call made at `now` to count.
    fn needs_check(&self, now: Time) -> bool {
        self.is_checked() && now.since(*lock(&self.checked_at)) > LONE_CHECK_AGE
    }
}

//! The failover's background work for one session: look-ups, and the calls of `term.lua`.
//!
//! This module sends what [`Member`] asks for, and passes the replies on to it and to the primary
//! lease.
//!
//! This file relies on these terms:
//!
//! - A *look-up* finds the primary as a new client would. A replaced primary may go on replying, so
//!   its replies count only within the *primary lease*, a few seconds after a look-up.
//! - A *term* is the time for which one server is the primary. Its *term record* lists the clients,
//!   or *members*, and holds the latest look-up, so that one serves them all.
//! - A *refresh* is a member's regular call of `term.lua`. It keeps the member's entry alive.
//! - After a failover, a member restores its locks and places on the new primary, and then *checks
//!   in*. Locks resume early once all members have done so.

use std::{convert::Infallible, future::pending, pin::pin, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use redis::cmd;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::{
    kind::Kind,
    lease::Confirmation,
    look_up,
    member::{Action, Member, TermState},
    primary::Primary,
    record::{self, Reading},
    takeover::takeover_on_joining,
    timing::{ACKNOWLEDGEMENT, IDLE_SHARED_AGE, LONE_LOOK_UP, LOOK_UP_GAP},
};
use crate::{
    error::{Cause, SessionEnd},
    node::{
        codec::{self, Invocation},
        context::Context,
        discovery::Discovery,
        error,
        info::{self, Replication},
        timing::{SILENT_REPLICA, timeout_at},
    },
    proto::{id::digest, nodes::NodeClock, time::Time, timing::as_millis},
    runtime::Rng,
};

/// How many look-ups may be under way: enough for a primary lease, even if each takes that long.
const MOST_LOOK_UPS: usize = 16;

/// The highest counter that the node has shown to a client that is leaving. It is `None` until the
/// client has no valid vote and wants to leave.
pub(in crate::node) type FinalCounter = watch::Receiver<Option<u64>>;

/// The background work for the session of `primary`.
pub(in crate::node) struct Task<'a> {
    pub(in crate::node) primary: &'a Primary,
    pub(in crate::node) discovery: &'a Discovery,
    pub(in crate::node) context: &'a Context,
}

impl Task<'_> {
    /// Joins the primary's term, or begins a term if the primary is new. Does nothing on a server
    /// without replicas, or for a client that takes no locks, except to end the last membership.
    ///
    /// `member` is that last membership. The script gets its id, to tell whether a new primary is
    /// waiting for this client to check in.
    pub(in crate::node) async fn join(&self, member: &mut Option<Member>) -> Result<(), Cause> {
        let Primary {
            kind,
            server,
            session,
            ..
        } = self.primary;
        if *kind != Kind::Member {
            *member = None;
            return Ok(());
        }

        let id_for_new_term = Rng.uuid().to_string();
        let previous_id = member.as_ref().map(Member::id);
        let call = self
            .invocation("join")
            .with("term", id_for_new_term)
            .with("member", previous_id);
        let reading = self.introduce(call).await?;

        // The client's name tells an operator who a later term is waiting for.
        let name = self.context.settings.client_name.as_deref().unwrap_or("");
        let new_id = || format!("{}:{name}", Rng.uuid());
        *member = Some(Member::join(
            member.take(),
            reading,
            server,
            session.id,
            new_id,
        ));
        Ok(())
    }

    /// Reads the term as a client would find it, and changes nothing.
    pub(in crate::node) async fn inspect(&self) -> Result<TermState, Cause> {
        let reading = self.introduce(self.invocation("inspect")).await?;

        Ok(TermState {
            takeover: takeover_on_joining(&reading, &self.primary.server),
            recovery: reading.recovery(),
            joined: reading.heard_at,
            id: reading.record.id,
            ..TermState::default()
        })
    }

    /// Runs the look-ups and the refreshes without which the session's replies would stop counting.
    /// Calls `report` whenever the term may have changed. Returns when the session must end, for
    /// example because another server has taken over.
    ///
    /// Only a client that takes no locks calls `report_refusal`; see [`observe`](Self::observe).
    pub(in crate::node) async fn run(
        &self,
        member: Option<&mut Member>,
        final_counter: FinalCounter,
        mut report: impl FnMut(TermState),
        report_refusal: impl Fn(Cause),
    ) -> SessionEnd {
        let wants_look_up = Notify::new();
        let follow_term = async {
            if let Some(member) = member {
                return self
                    .keep_membership(member, final_counter, &wants_look_up, report)
                    .await;
            }
            if self.primary.kind == Kind::Observer {
                return self.observe(report, report_refusal).await;
            }

            // A server without terms has nothing more to report.
            report(TermState::default());
            pending().await
        };

        tokio::select! {
            biased;
            end = follow_term => end,
            never = self.hurry_replicas() => match never {},
            end = self.look_up(&wants_look_up) => end,
        }
    }

    /// Removes the client's entry, so that no successor awaits it. Returns the membership if the
    /// script has refused. Otherwise the entry may be gone, and the client must never check in.
    pub(in crate::node) async fn leave(&self, member: Member) -> Option<Member> {
        let call = member.identify(self.invocation("leave"));
        let reply = self.in_time(self.primary.session.invoke_once(&call)).await;

        match reply.and_then(record::parse) {
            // The record belongs to another term, so the script has changed nothing.
            Ok(None) => Some(member),
            Err(cause) if cause.has_not_run() => Some(member),
            Ok(Some(_)) | Err(_) => None,
        }
    }

    /// Prompts the replicas whenever the driver has a backlog of releases (R16).
    async fn hurry_replicas(&self) -> Infallible {
        loop {
            self.primary.wants_replication.notified().await;
            self.primary.replicate().await;

            // The backlog may consist of releases that no acknowledgement clears.
            sleep(ACKNOWLEDGEMENT).await;
        }
    }

    // ---- Look-ups

    /// Looks the primary up whenever that is due or wanted. Returns when a look-up leads to another
    /// server.
    async fn look_up(&self, wants_look_up: &Notify) -> SessionEnd {
        let primary_lease = &self.primary.primary_lease;
        let mut last_began_at = primary_lease.get().confirmed_at;
        let jitter = Rng.up_to(LONE_LOOK_UP);

        // Look-ups overlap, so that a slow one does not let the primary lease run out.
        let mut look_ups = FuturesUnordered::new();
        loop {
            let has_room = look_ups.len() < MOST_LOOK_UPS;
            tokio::select! {
                biased;
                Some((began_at, outcome)) = look_ups.next() => {
                    if let Some(end) = self.on_look_up(began_at, outcome) {
                        return end;
                    }
                }
                () = self.next_look_up(last_began_at, jitter, wants_look_up), if has_room => {
                    last_began_at = self.context.clock.now();
                    look_ups.push(self.look_up_once(last_began_at));
                }
            }
        }
    }

    /// Waits until the next look-up is [due](look_up::due), or a refresh has asked for one.
    /// Look-ups keep a least distance, so that failing ones cannot become a busy loop.
    async fn next_look_up(&self, last_began_at: Time, jitter: Duration, wants_look_up: &Notify) {
        let earliest = last_began_at.plus(LOOK_UP_GAP);
        self.context.clock.sleep_until(earliest).await;

        let due = |confirmation: &Confirmation, now| {
            look_up::due(self.primary.kind, confirmation, last_began_at, jitter, now)
        };
        tokio::select! {
            biased;
            () = wants_look_up.notified() => {}
            () = self.primary.primary_lease.sleep(due) => {}
        }
    }

    /// Makes a look-up. Returns `began_at`, and whether the look-up has led to the session's server.
    async fn look_up_once(&self, began_at: Time) -> (Time, Result<bool, Cause>) {
        let outcome =
            look_up::finds_same_server(&self.primary.session, self.discovery, self.context).await;
        (began_at, outcome)
    }

    /// Records the outcome of a look-up. Finding the same server renews the primary lease, and
    /// finding another ends the session. A failure proves nothing, so the primary lease just runs
    /// on towards its end.
    fn on_look_up(&self, began_at: Time, outcome: Result<bool, Cause>) -> Option<SessionEnd> {
        match outcome {
            Ok(true) => {
                self.primary.primary_lease.confirm(began_at);
                // Share it with the other clients at once, so that they need none of their own.
                self.primary.wants_refresh.notify_one();
                None
            }
            Ok(false) if self.primary.kind.has_terms() => Some(SessionEnd::Deposed),
            Ok(false) => Some(SessionEnd::Moved),
            Err(cause) => {
                self.primary.primary_lease.fail(cause);
                None
            }
        }
    }

    // ---- Membership

    /// Refreshes the client's entry in a loop, so that a successor would wait for this client. The
    /// refreshes also carry its check-in and share its look-ups. Returns when the server is no
    /// longer the primary, the entry is gone, or the client may leave.
    async fn keep_membership(
        &self,
        member: &mut Member,
        mut final_counter: FinalCounter,
        wants_look_up: &Notify,
        mut report: impl FnMut(TermState),
    ) -> SessionEnd {
        let primary = self.primary;

        loop {
            let began_at = self.context.clock.now();

            // A check-in reports the node's highest counter, above which the fencing tokens go on.
            // That counter is set once the client may check in: when the driver has restored all
            // votes, or right away if the client is leaving and has none.
            let counter_if_leaving = *final_counter.borrow_and_update();
            let max_counter = counter_if_leaving.or(primary.check_in_counter());
            let departure =
                member.begin_refresh(counter_if_leaving.is_some(), primary.has_released());

            let outcome = self.refresh(member, max_counter).await;
            let outcome = outcome.as_ref().copied();
            primary
                .primary_lease
                .set_refresh_failure(outcome.err().cloned());

            match member.after_refresh(outcome, departure, self.context.clock.now()) {
                Action::End(end) => return end,
                Action::Report => report(member.state(&primary.server)),
                Action::KeepQuiet => {}
                Action::CheckServer => {
                    // The refresh has failed, so a failover may be under way. Even an idle client
                    // must now look for the new primary often, because that primary would wait for
                    // it.
                    primary.primary_lease.note_use();
                    primary.session.liveness.wants_heartbeat.notify_one();
                }
            }

            if member.must_look_up() {
                wants_look_up.notify_one();
            }
            // A new member waits for the replicas to have its entry, and a `min_hold` for them to
            // have its keys. By themselves, they acknowledge only once a second.
            if !member.is_admitted() || primary.awaits_replicas() {
                self.prompt_replicas(&member.reading().replication).await;
            }
            self.next_refresh(member, began_at, &mut final_counter)
                .await;
        }
    }

    /// Waits until the refresh after the one begun at `last_began_at` is due. The wait ends early
    /// if the client has news for the record: a look-up, a check-in, or its wish to leave.
    #[allow(clippy::disallowed_methods)] // Only the supervisor waits on `final_counter`.
    async fn next_refresh(
        &self,
        member: &Member,
        last_began_at: Time,
        final_counter: &mut FinalCounter,
    ) {
        let due = |confirmation: &Confirmation, now| {
            let interval = member.interval(last_began_at, confirmation.is_idle(now));
            last_began_at.plus(interval)
        };
        tokio::select! {
            biased;
            () = self.primary.wants_refresh.notified() => {}
            Ok(()) = final_counter.changed() => {}
            () = self.primary.primary_lease.sleep(due) => {}
        }
    }

    /// Makes one refresh: prolongs the client's entry, shares its latest look-up, and adopts the
    /// latest of any client.
    ///
    /// A `max_counter` means that no vote is left to restore, so the refresh also checks in. The
    /// new primary continues the fencing tokens above that counter.
    async fn refresh(&self, member: &mut Member, max_counter: Option<u64>) -> Result<(), Cause> {
        let Primary {
            primary_lease,
            server,
            ..
        } = self.primary;
        let clock = self.context.clock;

        // The last reading of the replicas is old, and one may have left since and been promoted.
        // The refresh must report that, or writes that it lacks would count as replicated (S10).
        if clock.now().since(member.reading().heard_at) > SILENT_REPLICA {
            let replication = self.replication().await?;
            member.read_replicas(replication, clock.now(), server);
        }

        let sent_at = clock.now();
        let call = self.refresh_call(member.reading(), sent_at);
        let reading = self
            .update(&member.refresh_call(call, sent_at, max_counter))
            .await?;

        // A replica that has left may have been promoted, so even an idle client needs look-ups.
        if reading.replication.attachments != member.reading().replication.attachments {
            primary_lease.note_use();
        }

        let has_entry = member.handle_refresh(reading, sent_at, max_counter.is_some(), server);
        if has_entry {
            self.renew_primary_lease(member, sent_at);
        }
        Ok(())
    }

    /// The arguments of a refresh that do not depend on the membership: the client's latest
    /// look-up, for the other clients to use, and the age at which the script should ask for a new
    /// one. `last` is the previous reading.
    fn refresh_call(&self, last: &Reading, now: Time) -> Invocation {
        let Primary {
            primary_lease,
            server,
            ..
        } = self.primary;

        // The record keeps look-ups on the server's clock, of which the last reply gives a bound.
        let server_clock = NodeClock {
            micros: last.record.now * 1000,
            at: last.heard_at,
        };
        let confirmed = server_clock.time_at(primary_lease.get().confirmed_at, server.drift);

        let is_idle = primary_lease.get().is_idle(now);
        let look_up_age = if is_idle {
            IDLE_SHARED_AGE
        } else {
            LOOK_UP_GAP
        };
        // Another name for the node may lead to another server, so only clients that use the same
        // name share their look-ups.
        let route = format!("{:x}", digest(&self.discovery.name()));

        self.invocation("refresh")
            .with("attachments", attachments(&last.replication))
            .with("route", route)
            .with("confirmed", confirmed.as_millis())
            .with("look_up_age", as_millis(look_up_age))
            .with("look_up_gap", as_millis(LOOK_UP_GAP))
            .with("primary_lease", as_millis(server.timing.primary_lease))
            .with("entry_ttl", as_millis(server.timing.entry_ttl))
    }

    /// Renews the primary lease after a refresh, sent at `sent_at`, has found the member's entry.
    /// The reply has the age of the latest look-up of any client, which spares this client its own.
    /// Also tells the callers that wait for the replicas how far those have got.
    fn renew_primary_lease(&self, member: &mut Member, sent_at: Time) {
        let Primary {
            primary_lease,
            server,
            ..
        } = self.primary;

        // Count the age back from when the refresh was sent. The server measured it later, so the
        // look-up can only seem older than it is, however long the reply took.
        let timing = &self.context.settings.timing;
        let look_up_age = timing.by_a_slow_clock(member.reading().look_up_age());
        primary_lease.confirm(sent_at.minus(look_up_age));
        primary_lease.refresh(sent_at);

        let confirmed_at = primary_lease.get().confirmed_at;
        let replicated_until = member.note_progress(sent_at, confirmed_at, server);
        self.primary.set_replicated_until(replicated_until);
    }

    /// For a client that takes no locks: polls the term record, and reports whether a failover has
    /// paused locks. The client does not join the term, so no failover has to wait for it.
    ///
    /// Calls `report_refusal` for errors that a retry cannot fix, such as a missing permission.
    async fn observe(
        &self,
        mut report: impl FnMut(TermState),
        report_refusal: impl Fn(Cause),
    ) -> SessionEnd {
        loop {
            match self.inspect().await {
                // No pause runs until a client begins the term.
                Ok(term) if term.id.is_none() => report(TermState::default()),
                Ok(term) => report(term),
                Err(cause) if cause.is_deposed() => return SessionEnd::Deposed,
                Err(cause) if cause.is_lasting() => report_refusal(cause),
                Err(_) => self.primary.session.liveness.wants_heartbeat.notify_one(),
            }
            sleep(LOOK_UP_GAP).await;
        }
    }

    // ---- Calls

    fn invocation(&self, action: &str) -> Invocation {
        Invocation::term(&self.context.settings.key_prefix, action)
    }

    /// Runs `join` or `inspect` with the server's ids and uptime. The script compares the ids with
    /// the record to detect a failover or a restart, and needs the durations to time a new term's
    /// pause.
    async fn introduce(&self, call: Invocation) -> Result<Reading, Cause> {
        let Primary {
            session, server, ..
        } = self.primary;
        let replication = self.replication().await?;
        let uptime = self.context.clock.now().since(server.serves_since);

        // Clients that saw no replica have not registered, and may hold locks for `lone_votes`
        // more. There are none if sentinels or shards name the server, because all clients register
        // then.
        let lone_votes = if self.discovery.is_group() {
            Duration::ZERO
        } else {
            server.timing.lone_votes
        };

        let mut call = call
            .with("attachments", attachments(&replication))
            .with("run", &session.found.run_id)
            .with("replid", &replication.id)
            .with("former", &replication.former_id)
            .with("epoch", session.endpoint.epoch())
            .with("delay", as_millis(server.timing.delay))
            .with("grace", as_millis(server.timing.grace))
            .with("uptime", as_millis(uptime))
            .with("lone_votes", as_millis(lone_votes));

        // In a cluster, a hash slot can bring the record along from another shard. The script may
        // then trust that copy although the replication ids differ.
        if session.connection.is_for_cluster() {
            call = call.with("is_cluster", 1);
        }
        self.update(&call).await
    }

    /// Runs the term record's script, and reads how far the replicas have got. Fails unless the
    /// server is still the primary of that term.
    async fn update(&self, call: &Invocation) -> Result<Reading, Cause> {
        let reply = self.in_time(self.primary.session.invoke(call)).await?;
        let heard_at = self.context.clock.now();

        // The replicas are read after the script, so that the offset covers the script's writes.
        let replication = self.replication().await?;
        let record = record::parse(reply)?.ok_or_else(Cause::deposed)?;
        Ok(Reading {
            heard_at,
            record,
            replication,
        })
    }

    /// Reads the server's replicas from `INFO`, and their *attachments*: counts that change
    /// whenever a replica comes or goes, even between two readings.
    ///
    /// Fails if the server is a replica now, or has another replication id than at the handshake.
    /// It may then have lost writes, and the session must end.
    async fn replication(&self) -> Result<Replication, Cause> {
        let session = &self.primary.session;
        let commands = vec![info::command("replication"), info::command("stats")];
        let request = async {
            let replies = session.connection.requests(commands).await;
            replies.map_err(|failure| error::failure(&failure))
        };
        let replies = self.in_time(request).await?;

        let [replication, stats] = replies.try_into().map_err(|_| Cause::Garbled)?;
        let replication = session.expect_permitted(replication, "info")?;
        let mut replication = session.expect_shape(info::replication(&replication))?;

        let at_handshake = session.found.replication.as_ref();
        let is_same_stream = at_handshake.is_some_and(|first| first.id == replication.id);
        if !replication.is_primary || !is_same_stream {
            return Err(Cause::deposed());
        }

        // A service may hide its statistics. A new client then cannot tell that all replicas have
        // its entry, and has to wait for another member to admit it.
        if let Ok(stats) = stats {
            let stats = session.expect_shape(info::text(&stats).ok())?;
            replication.attachments = info::attachments(&replication, &stats);
        }
        Ok(replication)
    }

    /// Makes the replicas acknowledge now, instead of within a second. The server may refuse.
    async fn prompt_replicas(&self, replication: &Replication) {
        // `WAIT` blocks the connection, so it must end well before other calls time out.
        let limit = ACKNOWLEDGEMENT.min(self.context.settings.timing.node_timeout / 2);
        let mut wait = cmd("WAIT");
        wait.arg(replication.heard_replicas()).arg(as_millis(limit));

        let session = &self.primary.session;
        let request = async { Ok(session.connection.request(&wait).await) };
        if let Ok(Ok(count)) = self.in_time(request).await {
            let _ = session.expect_shape(codec::number(&count));
        }
    }

    /// Awaits a call, and fails with [`Cause::TimedOut`] after two node timeouts.
    async fn in_time<T>(&self, call: impl Future<Output = Result<T, Cause>>) -> Result<T, Cause> {
        let clock = self.context.clock;
        let deadline = clock
            .now()
            .plus(self.context.settings.timing.node_timeout * 2);
        timeout_at(clock, deadline, pin!(call)).await
    }
}

/// The argument that tells `term.lua` about the server's replicas.
fn attachments(replication: &Replication) -> &str {
    replication.attachments.as_deref().unwrap_or("-")
}

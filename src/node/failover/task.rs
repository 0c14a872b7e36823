//! The failover's background work for one session: look-ups, and the calls of `term.lua`.
//!
//! This module sends what [`Member`] asks for, and passes the replies on to it and to the primary
//! lease.

use std::future::pending;

use futures::{StreamExt, stream::FuturesUnordered};
use redis::cmd;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::{
    kind::Kind,
    look_up,
    member::{Member, Objection},
    primary::Primary,
    record::{self, MemberEntry, Reading},
    timing::{ACKNOWLEDGEMENT, IDLE_SHARED_AGE, LONE_LOOK_UP, LOOK_UP_GAP, SLOW_ADMISSION},
};
use crate::{
    error::{Cause, SessionEnd},
    health::Recovery,
    node::{
        codec::Invocation,
        context::Context,
        discovery::Discovery,
        error,
        info::{self, Replication},
        timing::{SILENT_REPLICA, timeout_at},
    },
    proto::{
        id::digest,
        nodes::{NodeClock, Takeover, TermInfo},
        time::Time,
        timing::as_millis,
    },
    runtime::Rng,
};

/// How many look-ups may be under way: enough for a primary lease, even if each takes that long.
const MOST_LOOK_UPS: usize = 16;

/// Set once the client has no valid vote and wants to leave: the node's highest counter.
pub(in crate::node) type Leaving = watch::Receiver<Option<u64>>;

/// What a client reports of a term.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct TermState {
    /// Empty if the server has no terms, or no client has begun this one.
    pub(in crate::node) id: String,
    pub(in crate::node) joined: Time,
    pub(in crate::node) takeover: Option<Takeover>,
    /// Set if the term began with a failover.
    pub(in crate::node) recovery: Option<Recovery>,
    pub(in crate::node) objection: Option<Objection>,
    /// Whether the client has yet to check in.
    pub(in crate::node) is_awaited: bool,
    /// Set until the client is admitted: by when the entries of all older members will have ended.
    pub(in crate::node) admitted_by: Option<Time>,
    /// Set for a member.
    pub(in crate::node) info: Option<TermInfo>,
}

pub(in crate::node) struct Task<'a> {
    pub(in crate::node) primary: &'a Primary,
    pub(in crate::node) discovery: &'a Discovery,
    pub(in crate::node) context: &'a Context,
}

impl Task<'_> {
    /// Joins the primary's term, or begins a term if the primary is new. `member` is the client's
    /// last membership, which ends unless it belongs to this term.
    pub(in crate::node) async fn join(&self, member: &mut Option<Member>) -> Result<(), Cause> {
        if self.primary.kind != Kind::Member {
            *member = None;
            return Ok(());
        }
        let last = member.as_ref().map_or("", |it| &it.id);
        let join = self
            .invocation("join")
            .with("term", Rng.uuid().to_string())
            .with("member", last);
        let reading = self.introduce(join).await?;
        let name = self
            .context
            .settings
            .client_name
            .as_deref()
            .unwrap_or_default();
        let id = || format!("{}:{name}", Rng.uuid());
        let Primary {
            server, session, ..
        } = self.primary;
        *member = Some(Member::join(member.take(), reading, server, session.id, id));
        Ok(())
    }

    /// Reads the term as a client would find it, and changes nothing.
    pub(in crate::node) async fn inspect(&self) -> Result<TermState, Cause> {
        let reading = self
            .introduce(self.invocation("inspect").with("term", ""))
            .await?;
        let (takeover, recovery) = (reading.takeover(&self.primary.server), reading.recovery());
        Ok(TermState {
            id: reading.record.id,
            joined: reading.heard,
            takeover,
            recovery,
            ..TermState::default()
        })
    }

    /// Keeps the session's replies counting, and calls `report` whenever the term may have changed.
    /// Returns when the session must end.
    pub(in crate::node) async fn run(
        &self,
        member: Option<&mut Member>,
        leaving: Leaving,
        mut report: impl FnMut(TermState),
    ) -> SessionEnd {
        let is_due = Notify::new();
        let term = async {
            match (member, self.primary.kind) {
                (Some(member), _) => self.keep(member, leaving, &is_due, report).await,
                (None, Kind::Observer) => self.observe(report).await,
                (None, _) => {
                    report(TermState::default());
                    pending().await
                }
            }
        };
        tokio::select! {
            biased;
            end = term => end,
            never = self.hurry_replicas() => never,
            () = self.look_up(&is_due) => if self.primary.kind.has_terms() { SessionEnd::Deposed } else { SessionEnd::Moved },
        }
    }

    /// Removes the client's entry, so that no successor awaits it. Returns the membership if the
    /// server has refused. Otherwise the entry may be gone, and the client must never check in.
    pub(in crate::node) async fn leave(&self, member: Member) -> Option<Member> {
        let leave = self
            .invocation("leave")
            .with("term", &member.reading.record.id)
            .with("member", &member.id);
        let reply = self
            .in_time(self.primary.session.invoke(&leave))
            .await
            .and_then(record::parse);
        match reply {
            // The record belongs to another term, so the script has changed nothing.
            Ok(None) => Some(member),
            Err(error) if error.has_not_run() => Some(member),
            Ok(Some(_)) | Err(_) => None,
        }
    }

    /// Prompts the replicas whenever the driver has a backlog of releases (R16). Never returns.
    async fn hurry_replicas(&self) -> SessionEnd {
        loop {
            self.primary.wants_replication.notified().await;
            self.primary.replicate().await;
            // The backlog may consist of releases that no acknowledgement clears.
            sleep(ACKNOWLEDGEMENT).await;
        }
    }

    /// Looks the primary up when `is_due` is notified or a look-up is [due](look_up::due). Returns
    /// when a look-up leads to another server.
    async fn look_up(&self, is_due: &Notify) {
        let (
            Primary {
                session,
                kind,
                primary_lease,
                ..
            },
            clock,
        ) = (self.primary, self.context.clock);
        let (mut open, mut last, jitter) = (
            FuturesUnordered::new(),
            primary_lease.get().confirmed,
            Rng.up_to(LONE_LOOK_UP),
        );
        loop {
            let next = async {
                clock.sleep_until(last.plus(LOOK_UP_GAP)).await;
                tokio::select! {
                    biased;
                    () = is_due.notified() => {}
                    () = primary_lease.sleep(|it, now| look_up::due(*kind, it, last, jitter, now)) => {}
                }
            };
            tokio::select! {
                biased;
                Some((began, is_current)) = open.next() => match is_current {
                    Ok(true) => {
                        primary_lease.confirm(began);
                        // Share it with the other clients at once, so that they need none of their
                        // own.
                        self.primary.wants_refresh.notify_one();
                    }
                    Ok(false) => return,
                    Err(error) => primary_lease.fail(error),
                },
                () = next, if open.len() < MOST_LOOK_UPS => {
                    let began = clock.now();
                    open.push(async move { (began, look_up::finds(session, self.discovery, self.context).await) });
                    last = began;
                }
            }
        }
    }

    /// Keeps the client a member. Returns when the term or the membership is over.
    async fn keep(
        &self,
        member: &mut Member,
        mut leaving: Leaving,
        is_due: &Notify,
        mut report: impl FnMut(TermState),
    ) -> SessionEnd {
        let (
            Primary {
                session,
                primary_lease,
                server,
                reclaimed,
                ..
            },
            clock,
        ) = (self.primary, self.context.clock);
        loop {
            let (sent, vouched, leaves) =
                (clock.now(), member.vouched, *leaving.borrow_and_update());
            // A client that is not admitted cannot send its releases, and must not wait to do so.
            let has_released =
                self.primary.has_released() || !member.is_admitted() && member.check_in.is_none();
            let outcome = self
                .refresh(member, leaves.or(reclaimed.get().copied()))
                .await;
            primary_lease.set_refresh_failure(outcome.as_ref().err().cloned());
            match outcome {
                Ok(MemberEntry::Missing) => return SessionEnd::Expelled,
                Ok(MemberEntry::Registered | MemberEntry::Admitted)
                    if leaves.is_some() && member.may_leave() && has_released =>
                {
                    return SessionEnd::Left;
                }
                Ok(_)
                    if !member.is_admitted()
                        && clock.now().since(member.joined) < SLOW_ADMISSION => {}
                Ok(_) => report(TermState {
                    id: member.reading.record.id.clone(),
                    joined: member.joined,
                    takeover: member.takeover,
                    recovery: member.reading.recovery(),
                    objection: member.objection,
                    is_awaited: member.check_in.is_some(),
                    info: Some(member.info),
                    admitted_by: (!member.is_admitted())
                        .then(|| member.joined.plus(server.timing.entry_ttl)),
                }),
                Err(error) if error.is_deposed() => return SessionEnd::Deposed,
                // Later replies may belong to other calls, and no caller would notice.
                Err(Cause::Garbled) => return SessionEnd::Garbled,
                Err(Cause::TimedOut) if !member.is_admitted() => return SessionEnd::Silent,
                // A failover may be under way, and must not wait for an idle client.
                Err(_) => {
                    primary_lease.need();
                    session.liveness.wants_heartbeat.notify_one();
                }
            }
            if member.must_look_up() {
                is_due.notify_one();
            }
            if !member.is_admitted() || self.primary.replicated.receiver_count() > 0 {
                self.prompt_replicas(&member.reading.replication).await;
            }
            tokio::select! {
                biased;
                () = self.primary.wants_refresh.notified() => {}
                Ok(()) = leaving.changed() => {}
                () = primary_lease.sleep(|it, now| sent.plus(member.interval(sent, vouched, it.is_idle(now)))) => {}
            }
        }
    }

    /// Prolongs the client's entry, shares its latest look-up, and adopts the latest of any client.
    /// Checks in if there is a `max_counter`, which means that no vote is left to restore.
    async fn refresh(
        &self,
        member: &mut Member,
        max_counter: Option<u64>,
    ) -> Result<MemberEntry, Cause> {
        let Context {
            clock, settings, ..
        } = self.context;
        let Primary {
            primary_lease,
            server,
            ..
        } = self.primary;
        // A replica that left during a silence must be in the record before a write can count as
        // replicated (S10).
        if clock.now().since(member.reading.heard) > SILENT_REPLICA {
            let (replication, heard) = (self.replication().await?, clock.now());
            member.read_replicas(replication, heard, server);
        }
        let (sent, last) = (clock.now(), &member.reading);
        let server_clock = NodeClock {
            micros: last.record.now * 1000,
            at: last.heard,
        };
        let shared_age = if primary_lease.get().is_idle(sent) {
            IDLE_SHARED_AGE
        } else {
            LOOK_UP_GAP
        };
        let refresh = record::with_replicas(self.invocation("refresh"), &last.replication)
            .with("route", format!("{:x}", digest(&self.discovery.name())))
            .with(
                "confirmed",
                server_clock.at(primary_lease.get().confirmed, server.drift) / 1000,
            )
            .with("look_up_age", as_millis(shared_age))
            .with("look_up_gap", as_millis(LOOK_UP_GAP))
            .with("primary_lease", as_millis(server.timing.primary_lease))
            .with("entry_ttl", as_millis(server.timing.entry_ttl));
        let reading = self
            .update(&member.refresh(refresh, sent, max_counter))
            .await?;
        // A replica that has left may have been promoted.
        if reading.replication.attachments != last.replication.attachments {
            primary_lease.need();
        }
        if member.handle_refresh(reading, sent, max_counter.is_some(), server) {
            // The server measured the age after the refresh was sent, however long the reply took.
            primary_lease
                .confirm(sent.minus(settings.timing.by_a_slow_clock(member.reading.age())));
            primary_lease.refresh(sent);

            let progress = member.progress(sent, server);
            member.note_progress(progress, primary_lease.get().confirmed, server);
            self.primary.replicated.send_replace(member.info.replicated);
        }
        Ok(member.reading.record.entry)
    }

    /// Reports the term's pause, without joining the term.
    async fn observe(&self, mut report: impl FnMut(TermState)) -> SessionEnd {
        loop {
            match self.inspect().await {
                // No pause runs until a client begins the term.
                Ok(term) => report(if term.id.is_empty() {
                    TermState::default()
                } else {
                    term
                }),
                Err(error) if error.is_deposed() => return SessionEnd::Deposed,
                Err(_) => self.primary.session.liveness.wants_heartbeat.notify_one(),
            }
            sleep(LOOK_UP_GAP).await;
        }
    }

    fn invocation(&self, action: &str) -> Invocation {
        Invocation::term(&self.context.settings.key_prefix, action)
            .with("epoch", self.primary.session.endpoint.epoch())
    }

    /// Runs an action that decides whether a term must begin, and tells it about the server.
    async fn introduce(&self, call: Invocation) -> Result<Reading, Cause> {
        let (
            Primary {
                session, server, ..
            },
            replication,
        ) = (self.primary, self.replication().await?);
        let call = record::with_replicas(call, &replication)
            .with("run", &session.found.run_id)
            .with("replid", &replication.id)
            .with("former", &replication.former_id)
            .with("cluster", session.connection.tag())
            .with("delay", as_millis(server.timing.delay))
            .with("grace", as_millis(server.timing.grace))
            .with(
                "uptime",
                as_millis(self.context.clock.now().since(server.serves_since)),
            )
            .with(
                "lone_votes",
                if self.discovery.is_group() {
                    0
                } else {
                    as_millis(server.timing.lone_votes)
                },
            );
        self.update(&call).await
    }

    /// Runs the term record's script. Fails unless the server is still the primary of that term.
    async fn update(&self, call: &Invocation) -> Result<Reading, Cause> {
        let reply = self.in_time(self.primary.session.invoke(call)).await?;
        let (heard, replication) = (self.context.clock.now(), self.replication().await?);
        let record = record::parse(reply)?.ok_or_else(Cause::deposed)?;
        Ok(Reading {
            heard,
            record,
            replication,
        })
    }

    /// Reads the server's replicas, and then their attachments. Fails unless the server is still
    /// the primary of the stream of writes that the handshake found.
    async fn replication(&self) -> Result<Replication, Cause> {
        let session = &self.primary.session;
        let replies = session
            .connection
            .requests(["replication", "stats"].map(info::command).into());
        let replies = self
            .in_time(async { replies.await.map_err(|it| error::failure(&it)) })
            .await?;
        let [replication, stats] = replies.try_into().map_err(|_| Cause::Garbled)?;
        let replication = replication.map_err(|error| error::failure(&error))?;
        let replication = info::replication(&replication).ok_or(Cause::Garbled)?;
        if !replication.is_primary
            || session
                .found
                .replication
                .as_ref()
                .is_none_or(|it| it.id != replication.id)
        {
            return Err(Cause::deposed());
        }
        let attachments = stats
            .ok()
            .and_then(|stats| info::attachments(&replication, &stats));
        Ok(Replication {
            attachments,
            ..replication
        })
    }

    /// Makes the replicas acknowledge now, instead of within a second. The server may refuse.
    async fn prompt_replicas(&self, replication: &Replication) {
        let limit = ACKNOWLEDGEMENT.min(self.context.settings.timing.node_timeout / 2);
        let wait = cmd("WAIT")
            .arg(replication.heard_replicas())
            .arg(as_millis(limit))
            .clone();
        let _ = self
            .in_time(async { Ok(self.primary.session.connection.request(&wait).await) })
            .await;
    }

    async fn in_time<T>(&self, call: impl Future<Output = Result<T, Cause>>) -> Result<T, Cause> {
        let Context {
            clock, settings, ..
        } = self.context;
        timeout_at(
            *clock,
            clock.now().plus(settings.timing.node_timeout * 2),
            call,
        )
        .await
    }
}

//! A client's membership in a *term*, the time for which one server is a group's primary.
//!
//! A new primary may lack any number of writes. Its term therefore stays closed to new votes for a
//! takeover delay, which outlasts the old primary's lease, and a grace, which outlasts the old
//! votes. The clients end that pause early by *reclaiming*, as in NFSv4.1 (RFC 8881, section
//! 8.4.2):
//!
//! 1. Each client registers in the term record (`scripts/term.lua`), and refreshes its entry. It
//!    uses the node only once it is *admitted*: no successor can then open early without it.
//! 2. A successor awaits the members that its copy of the record lists.
//! 3. Each member restores its votes and places there, and then *checks in*, in one term only.
//! 4. The term opens when all have checked in.
//!
//! `docs/protocol.md` explains why that is safe. A client that dies leaves its entry to expire.

use std::time::Duration;

use redis::cmd;
use tokio::sync::Notify;

use super::{
    codec::{self, Invocation, MemberEntry, TermCause, TermRecord},
    context::Context,
    error,
    failover::Primary,
    info::{self, Replication},
    liveness::{PrimaryLease, SessionEnd},
    timing::{
        ACKNOWLEDGEMENT, IDLE_REFRESH, LEAST_LIFE, LONE_CHECK_AGE, PRIMARY_LEASE, RECHECK, REFRESH,
        SHARED_LOOK_UP_AGE, SILENT_REPLICA, timeout_at,
    },
};
use crate::{
    error::NodeError,
    health::Recovery,
    proto::{
        id::digest,
        nodes::{NodeClock, Takeover},
        time::Time,
        timing::{as_millis, scaled},
    },
    runtime::Rng,
};

/// A client's membership in one term. It outlasts reconnects to the same primary.
#[derive(Debug)]
pub(super) struct Member {
    id: String,
    /// When the client joined the term.
    pub(super) joined: Time,
    /// What the server last reported.
    reading: Reading,
    admission: Admission,
    /// The highest serial that a refresh has shown.
    seen: u64,
    /// The client's id in the previous term, until it has checked in with that id.
    check_in: Option<String>,
    /// Why the client does not check in, although the term awaits it.
    pub(super) objection: Option<Objection>,
    pub(super) takeover: Option<Takeover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Objection {
    UnknownMember,
    LongOutage,
    Restart,
}

impl Objection {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::UnknownMember => "the new primary does not know all clients",
            Self::LongOutage => "the outage was too long",
            Self::Restart => "the server has restarted",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Admission {
    New,
    /// A replica that has acknowledged this offset has the entry.
    Registered {
        offset: u64,
    },
    Admitted,
}

/// The term record, and the server's replication just after the script has run.
#[derive(Debug)]
struct Reading {
    heard: Time,
    record: TermRecord,
    replication: Replication,
    /// See [`info::links`].
    links: Option<String>,
}

impl Member {
    /// Joins the term of `primary`, or begins a term if the primary is new. `member` is the
    /// client's last membership, which ends if it belongs to another term.
    /// The server has received all commands for the node since `start`.
    pub(super) async fn join(
        member: &mut Option<Self>,
        primary: &Primary<'_>,
        start: Time,
    ) -> Result<(), NodeError> {
        let last = member.as_ref().map_or("", |it| &it.id);
        let join =
            primary.invocation("join").with("term", Rng.uuid().to_string()).with("member", last);
        let reading = primary.introduce(join, start).await?;
        *member = Some(match member.take() {
            Some(same) if same.reading.record.id == reading.record.id => Self { reading, ..same },
            previous => Self::new(previous, reading, primary, start),
        });
        Ok(())
    }

    /// Decides, once, whether the client may check in.
    fn new(previous: Option<Self>, reading: Reading, primary: &Primary<'_>, start: Time) -> Self {
        let (record, settings) = (&reading.record, &primary.context.settings);
        let begins = reading.time_of(record.begins, primary.context);
        let stamp = Time::ORIGIN.plus(Duration::from_millis(record.stamp));
        let previous = previous.filter(|_| record.stamp > 0);
        let objection = previous.as_ref().and_then(|previous| {
            if previous.seen > record.inherited {
                Some(Objection::UnknownMember)
            } else if stamp.plus(settings.timing.restart_grace) < begins {
                // By then, a primary that does not list this client may have granted locks: the old
                // one after a restart or the entry's end, or another successor.
                Some(Objection::LongOutage)
            } else if stamp <= primary.session.found.incarnation.latest_start {
                // The copy may be a snapshot, which lacks members that the replicas had.
                Some(Objection::Restart)
            } else {
                None
            }
        });
        Self {
            id: format!("{}:{}", Rng.uuid(), settings.client_name.as_deref().unwrap_or_default()),
            joined: reading.heard,
            admission: Admission::New,
            seen: 0,
            check_in: previous.filter(|_| objection.is_none()).map(|previous| previous.id),
            objection,
            takeover: reading.takeover(primary, start),
            reading,
        }
    }

    pub(super) fn term_id(&self) -> &str {
        &self.reading.record.id
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.admission == Admission::Admitted
    }

    /// What has become of the failover that began the term; `None` if there was none.
    pub(super) fn recovery(&self) -> Option<&Recovery> {
        self.reading.recovery()
    }

    /// Keeps the client a member, and `lease` up to date. Calls `report` after each refresh.
    /// Returns when the term or the membership is over.
    pub(super) async fn keep(
        &mut self,
        primary: &Primary<'_>,
        lease: &PrimaryLease,
        mut report: impl FnMut(&Self),
    ) -> SessionEnd {
        let (clock, is_due, is_done) = (primary.context.clock, Notify::new(), Notify::new());
        let refreshes = async {
            loop {
                let (sent, seen) = (clock.now(), self.seen);
                match self.refresh(primary, lease).await {
                    Ok(MemberEntry::Missing) => return SessionEnd::Expelled,
                    Ok(_) => report(self),
                    Err(error) if error.is_deposed() => return SessionEnd::Deposed,
                    // A failover may be under way, and must not wait for an idle client.
                    Err(_) => {
                        lease.need();
                        primary.session.liveness.doubts.notify_one();
                    }
                }
                if self.reading.age() > SHARED_LOOK_UP_AGE + Rng.up_to(REFRESH) && !lease.is_idle()
                {
                    is_due.notify_waiters();
                }
                if !self.is_admitted() {
                    primary.prompt_replicas(&self.reading.replication).await;
                }
                let (busy, idle) = self.intervals(sent, seen);
                tokio::select! {
                    biased;
                    // Share the look-up with the other clients at once, so that they need no
                    // look-up of their own.
                    () = is_done.notified() => {}
                    () = lease.sleep(|| sent, busy, idle) => {}
                }
            }
        };
        tokio::select! {
            biased;
            end = refreshes => end,
            () = primary.confirm(lease, &is_due, &is_done) => SessionEnd::Deposed,
        }
    }

    /// How long a busy and an idle client wait after the refresh sent at `sent`. `seen` is the
    /// highest serial that the client knew before that refresh.
    fn intervals(&self, sent: Time, seen: u64) -> (Duration, Duration) {
        let interval = if !self.is_admitted() {
            sent.since(self.joined).clamp(Duration::from_millis(1), REFRESH)
        } else if seen > 0 && self.seen > seen {
            // The next refresh admits the newcomer.
            Duration::ZERO
        } else if self.takeover.is_some_and(|it| sent < it.opens.min(it.renews_from)) {
            RECHECK
        } else {
            return (REFRESH, IDLE_REFRESH);
        };
        (interval, interval)
    }

    /// Prolongs the client's entry, shares its latest look-up, and adopts the latest of any client.
    /// Checks in if the driver has restored all votes.
    async fn refresh(
        &mut self,
        primary: &Primary<'_>,
        lease: &PrimaryLease,
    ) -> Result<MemberEntry, NodeError> {
        let Context { clock, settings, inbox, index, .. } = primary.context;
        // After a silence, the script must learn what has become of the replicas meanwhile.
        if clock.now().since(self.reading.heard) > SILENT_REPLICA {
            (self.reading.replication, self.reading.links) =
                primary.replication(&self.reading.replication.id).await?;
        }
        let (sent, timing, last) = (clock.now(), &settings.timing, &self.reading);
        let server_clock = NodeClock { micros: last.record.now * 1000, at: last.heard };
        let top =
            self.check_in.as_ref().and_then(|_| inbox.reclaimed(*index, primary.session.epoch));
        let objection = |it| if it == Objection::LongOutage { "late" } else { "unknown" };
        let refresh = primary
            .with_replicas(primary.invocation("refresh"), &last.replication, last.links.as_deref())
            .with("term", self.term_id())
            .with("member", &self.id)
            .with("route", format!("{:x}", digest(&primary.discovery.name())))
            .with("confirmed", server_clock.at(lease.confirmed(), timing.clock_drift_factor) / 1000)
            .with("lease", as_millis(PRIMARY_LEASE))
            .with("life", as_millis(timing.by_a_slow_clock(primary.life())))
            .with("stamp", as_millis(sent.since(Time::ORIGIN)))
            .with("objection", self.objection.map(objection))
            .with("register", (self.admission == Admission::New).then_some(1))
            .with("seen", self.is_admitted().then_some(self.seen))
            .with("check_in", top.and(self.check_in.as_ref()))
            .with("top", top);
        let reading = primary.update(&refresh, &last.replication.id).await?;
        // A replica that has left may have been promoted.
        if reading.links != last.links {
            lease.need();
        }
        self.reading = reading;
        let Reading { record, replication, links, heard } = &self.reading;
        if matches!(record.entry, MemberEntry::Unknown | MemberEntry::Missing) {
            return Ok(record.entry);
        }
        // The server measured the age after the refresh was sent, however long the reply took.
        lease.confirm(sent.minus(timing.by_a_slow_clock(self.reading.age())));
        lease.refresh(sent);
        self.seen = self.seen.max(record.serial);
        self.check_in.take_if(|_| top.is_some());
        if self.admission == Admission::New {
            self.admission = Admission::Registered { offset: replication.offset };
        }
        // If the replicas have been the same for a whole life, no other copy can open early.
        let is_replicated = links.as_ref() == Some(&record.steady_links)
            && matches!(self.admission, Admission::Registered { offset } if replication.has_spread(offset));
        if record.entry == MemberEntry::Admitted || is_replicated {
            self.admission = Admission::Admitted;
        }
        if let (Some(takeover), Recovery::Early) = (&mut self.takeover, &record.recovery) {
            takeover.opens = takeover.opens.min(*heard);
        }
        Ok(record.entry)
    }

    /// Removes the client's entry, so that no successor awaits it. The client must have no valid
    /// vote. If this fails, the entry expires.
    pub(super) async fn leave(self, primary: &Primary<'_>) {
        let leave =
            primary.invocation("leave").with("term", self.term_id()).with("member", &self.id);
        let _ = primary.in_time(primary.session.invoke(&leave)).await;
    }
}

impl Reading {
    /// When the term's votes count for a client that knows the server since `start`. `None` if
    /// there is nothing to wait for, because the grace is off and there was no failover.
    fn takeover(&self, primary: &Primary<'_>, start: Time) -> Option<Takeover> {
        let (timing, delay) = (&primary.context.settings.timing, primary.takeover_delay());
        let (begins, cause) =
            (self.time_of(self.record.begins, primary.context), self.record.cause);
        // This client may have renewed its votes in another term until now. That term's primary
        // must lose its lease before a renewal counts here.
        let renews_from = self.heard.plus(delay);
        let (begins, renews_from) = match cause {
            TermCause::Start if timing.restart_grace.is_zero() => return None,
            // The client that began the term may not have seen the server replace another.
            TermCause::Start => (begins.max(start.plus(delay)), renews_from),
            TermCause::Failover => (begins, renews_from),
            // The address may lead to both servers for longer than the takeover delay.
            TermCause::Doubt => (begins, Time::NEVER),
        };
        let is_early = self.record.recovery == Recovery::Early;
        let opens =
            begins.plus(timing.grace()).min(if is_early { self.heard } else { Time::NEVER });
        Some(Takeover { renews_from, opens, is_failover: cause != TermCause::Start })
    }

    /// What has become of the failover that began the term; `None` if there was none.
    fn recovery(&self) -> Option<&Recovery> {
        (self.record.cause != TermCause::Start).then_some(&self.record.recovery)
    }

    /// The time since the latest look-up that any client has shared.
    fn age(&self) -> Duration {
        Duration::from_millis(self.record.now.saturating_sub(self.record.confirmed))
    }

    /// The latest time at which the server's clock reads `millis`.
    fn time_of(&self, millis: u64, context: &Context) -> Time {
        let duration = Duration::from_millis(millis.abs_diff(self.record.now));
        if millis < self.record.now {
            self.heard.minus(scaled(duration, 1.0 - context.settings.timing.clock_drift_factor))
        } else {
            self.heard.plus(duration)
        }
    }
}

impl Primary<'_> {
    /// How long after a client has reached a new primary its predecessor's lease may last.
    fn takeover_delay(&self) -> Duration {
        self.context.settings.timing.by_a_slow_clock(PRIMARY_LEASE + self.discovery.lag())
    }

    /// How long an entry lasts after a refresh. It outlasts every vote that the refresh lets count.
    pub(super) fn life(&self) -> Duration {
        let votes = self.context.settings.timing.restart_grace + PRIMARY_LEASE;
        votes.max(LEAST_LIFE)
    }

    /// Reads the term as a client would find it, and changes nothing. Returns whether a client has
    /// begun it, when its votes count, and what has become of its failover.
    pub(super) async fn inspect(
        &self,
        start: Time,
    ) -> Result<(bool, Option<Takeover>, Option<Recovery>), NodeError> {
        let reading = self.introduce(self.invocation("inspect").with("term", ""), start).await?;
        Ok((
            !reading.record.id.is_empty(),
            reading.takeover(self, start),
            reading.recovery().cloned(),
        ))
    }

    fn invocation(&self, action: &str) -> Invocation {
        Invocation::term(&self.context.settings.key_prefix, action)
            .with("epoch", self.session.endpoint.epoch())
    }

    fn with_replicas(
        &self,
        script: Invocation,
        replication: &Replication,
        links: Option<&str>,
    ) -> Invocation {
        script
            .with("links", links.unwrap_or("-"))
            .with("replicas", replication.heard_replicas())
            .with("unattended", as_millis(self.takeover_delay().max(LEAST_LIFE)))
    }

    /// Runs a script that decides whether a term must begin, and tells it about the server.
    async fn introduce(&self, script: Invocation, start: Time) -> Result<Reading, NodeError> {
        let (found, timing) = (&self.session.found, &self.context.settings.timing);
        let replid = &found.replication.as_ref().ok_or(NodeError::Garbled)?.id;
        let (replication, links) = self.replication(replid).await?;
        let unlisted = timing.by_a_slow_clock(self.life() + LONE_CHECK_AGE);
        let script = self
            .with_replicas(script, &replication, links.as_deref())
            .with("run", &found.run_id)
            .with("replid", replid)
            .with("former", &replication.former_id)
            .with("cluster", self.session.connection.tag())
            .with("delay", as_millis(self.takeover_delay()))
            .with("grace", as_millis(timing.grace()))
            .with("uptime", as_millis(self.context.clock.now().since(start)))
            .with("unlisted", if self.discovery.is_group() { 0 } else { as_millis(unlisted) });
        self.update(&script, replid).await
    }

    /// Runs the term record's script. Fails unless the server is still the primary of that term
    /// and of the stream `replid`.
    async fn update(&self, script: &Invocation, replid: &str) -> Result<Reading, NodeError> {
        let reply = self.in_time(self.session.invoke(script)).await?;
        let (heard, (replication, links)) =
            (self.context.clock.now(), self.replication(replid).await?);
        let record = codec::record(reply)?.ok_or_else(NodeError::deposed)?;
        Ok(Reading { heard, record, replication, links })
    }

    /// Reads the server's replication, and then its links. Fails unless the server is still the
    /// primary of the stream `replid`.
    async fn replication(&self, replid: &str) -> Result<(Replication, Option<String>), NodeError> {
        let replies =
            self.session.connection.requests(["replication", "stats"].map(info::command).into());
        let replies =
            self.in_time(async { replies.await.map_err(|it| error::failure(&it)) }).await?;
        let [replication, stats] = replies.try_into().map_err(|_| NodeError::Garbled)?;
        let replication = replication.map_err(|error| error::failure(&error))?;
        let replication = info::replication(&replication).ok_or(NodeError::Garbled)?;
        if !replication.is_primary || replication.id != replid {
            return Err(NodeError::deposed());
        }
        let links = stats.ok().and_then(|stats| info::links(&replication, &stats));
        Ok((replication, links))
    }

    /// Makes the replicas acknowledge now, instead of within a second. The server may refuse.
    async fn prompt_replicas(&self, replication: &Replication) {
        let limit = ACKNOWLEDGEMENT.min(self.context.settings.timing.node_timeout / 2);
        let wait = cmd("WAIT").arg(replication.replicas.len()).arg(as_millis(limit)).clone();
        let _ = self.in_time(async { Ok(self.session.connection.request(&wait).await) }).await;
    }

    async fn in_time<T>(
        &self,
        call: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        let Context { clock, settings, .. } = self.context;
        timeout_at(*clock, clock.now().plus(settings.timing.node_timeout * 2), call).await
    }
}

//! Failovers: a replicated group is one node, whose primaries serve in *terms*.
//!
//! A new primary may lack any number of writes, and the old one may go on replying. Three rules
//! keep their votes apart:
//!
//! - **Primary lease.** A reply or a push counts only within [`PRIMARY_LEASE`] of a look-up that
//!   reached this server. The clients share their look-ups through the *term record*
//!   (`scripts/term.lua`). Replicas confirm nothing, because a primary cannot tell whether one of
//!   them has been promoted.
//! - **Takeover delay.** The first client to reach a new primary records that its term begins after
//!   a delay. By then the old primary's lease is over for every client. Until then the node is
//!   down.
//! - **Grace.** The protocol treats the beginning of a term as a restart, so the restart grace
//!   outlasts the old leases (R5).
//!
//! A planned failover loses nothing. If the old primary confirms that (its *testimony*), the term
//! begins at once, and continues the old primary's grace.

use std::{collections::BTreeMap, time::Duration};

use futures::{
    StreamExt,
    future::{join_all, ready},
    stream::FuturesUnordered,
};
use redis::{Value, cmd};
use tokio::{sync::Notify, time::timeout};

use super::{
    codec::{self, Invocation, TermRecord, TermUpdate},
    context::Context,
    discovery::Discovery,
    error, handshake,
    info::{self, Replica, Replication},
    liveness::PrimaryLease,
    session::Session,
    timing::{
        HEARTBEAT, IDLE_LOOK_UP_AGE, LOOK_UP_AGE, PRIMARY_LEASE, RECHECK, REFRESH, REPLICA_MEMORY,
        SETTLE, SHARED_LOOK_UP_AGE, timeout_at,
    },
    transport::Connection,
    url::Address,
};
use crate::{
    error::NodeError,
    proto::{
        id::digest,
        nodes::{Incarnation, NodeClock},
        resource::term_key,
        time::Time,
        timing::{Timing, scaled},
    },
    runtime::Rng,
};

/// How many look-ups may be under way, so that one that stalls does not block the next.
const MOST_LOOK_UPS: usize = 4;

/// How many times two clocks are compared. A slow round trip gives a poor bound, so the best
/// reading counts.
const READINGS: usize = 3;

/// One client's knowledge of one primary's term.
#[derive(Clone, Debug)]
pub(super) struct Term {
    context: Context,
    run_id: String,
    /// When the last reply arrived. `record` and `replication` hold its contents.
    heard: Time,
    record: TermRecord,
    replication: Replication,
    /// The replication offset just after this client joined the term.
    joined: u64,
    /// When each replica was last seen. A replica that has been replaced may have served a term,
    /// which rules out testimony.
    seen: BTreeMap<(String, u16), Time>,
}

impl Term {
    /// Joins the term of `primary`, or begins a term if the primary is new. A look-up may still
    /// lead to a predecessor for `lag`.
    pub(super) async fn join(
        primary: &Primary<'_>,
        context: &Context,
        (run_id, incarnation): (&str, Incarnation),
        replication: Replication,
        lag: Duration,
    ) -> Result<Self, NodeError> {
        let (now, delay) =
            (context.clock.now(), context.settings.timing.by_a_slow_clock(PRIMARY_LEASE + lag));
        let (context, run_id) = (context.clone(), run_id.to_owned());
        let mut term = Self {
            context,
            run_id,
            heard: now,
            record: TermRecord::default(),
            replication,
            joined: 0,
            seen: BTreeMap::new(),
        };
        term.update(
            primary,
            TermUpdate::Join { delay, uptime: now.since(incarnation.latest_start) },
        )
        .await?;
        term.joined = term.replication.offset;
        Ok(term)
    }

    /// Waits until the term has begun. Meanwhile, calls `report` periodically with the time by
    /// which votes will count.
    pub(super) async fn begin(
        &mut self,
        primary: &Primary<'_>,
        mut report: impl FnMut(Time),
    ) -> Result<(), NodeError> {
        let clock = self.context.clock;
        while self.record.now < self.record.begins {
            report(self.counts_from());
            let left = Duration::from_millis(self.record.begins - self.record.now);
            let testimony = tokio::select! {
                biased;
                pause = self.testimony(primary) => pause,
                // A witness that cannot be reached must not delay the term.
                () = clock.sleep_until(self.heard.plus(left.min(LOOK_UP_AGE))) => None,
            };
            if let Some(pause) = testimony {
                // `time_of` deducts the drift from a duration in the past, which would lengthen the
                // pause by a part of the grace.
                let (grace, rate) = (self.timing().grace(), 1.0 - self.timing().clock_drift_factor);
                let served = scaled(grace.saturating_sub(pause), 1.0 / rate);
                self.update(primary, TermUpdate::Vouch { served }).await?;
            }
            // Testimony does not shorten the predecessor's own takeover delay, so the wait may go
            // on after it.
            if self.record.now < self.record.begins {
                clock.sleep_until(self.heard.plus(left.min(RECHECK))).await;
                self.update(primary, TermUpdate::Refresh { confirmed: 0 }).await?;
            }
        }
        Ok(())
    }

    /// Returns the grace that the term still needs, if the predecessor has handed over every write.
    async fn testimony(&self, primary: &Primary<'_>) -> Option<Duration> {
        let (own, previous) = (&self.replication, self.record.previous.as_ref()?);
        let Witness { replication: its, has_moved_slot, behind } =
            primary.witness(&previous.run_id, &own.replicas).await?;
        // Any replica that is missing, or had to copy the data anew, may have served a term in
        // between.
        let has_followed = |its: &Replication| {
            !its.is_primary && its.id == own.id && its.former_id.as_ref() == Some(&previous.id)
        };
        let has_stepped_down = has_followed(&its) && {
            // A replica that is changing over may be listed by both.
            let listed = own.replicas.iter().chain(&its.replicas);
            let replicas: BTreeMap<_, _> = listed.map(|it| ((&it.host, it.port), it)).collect();
            let asks: Vec<_> = replicas.values().map(|it| primary.replication_of(it)).collect();
            let heard = join_all(asks).await;
            heard.into_iter().flatten().filter(has_followed).count() >= self.record.replicas
        };
        // A hash slot's old shard would testify for any server that holds the old term record, so
        // the new record must have reached the replicas. Also, this server must not have been
        // promoted after a term that began without testimony.
        let has_handed_over = its.is_primary
            && its.id == previous.id
            && has_moved_slot
            && (!own.has_backlog || own.acknowledged() >= Some(self.joined))
            && (own.former_id.is_none() || previous.gap <= IDLE_LOOK_UP_AGE);
        // If this server's clock is ahead, the inherited keys expire early. The grace must outlast
        // the leases that allow for less drift.
        (has_stepped_down || has_handed_over).then(|| SETTLE.max(self.timing().with_drift(behind)))
    }

    /// Turns the server's `incarnation` into one that stands for this term, as the protocol sees
    /// it.
    pub(super) fn incarnation(&self, incarnation: Incarnation) -> Incarnation {
        let TermRecord { begins, previous, .. } = &self.record;
        Incarnation {
            id: if *begins == 0 {
                incarnation.id
            } else {
                digest(&format!("{}{previous:?}", self.run_id)) | 1
            },
            // Another server of the group may be older, so this is never a new deployment (R5).
            earliest_start: Time::ORIGIN,
            latest_start: self.time_of(self.record.since),
            is_successor: *begins > 0,
        }
    }

    /// The time from which new votes in this term count.
    pub(super) fn counts_from(&self) -> Time {
        self.time_of(self.record.since).plus(self.timing().grace())
    }

    /// Whether the term record names the incarnation `run_id` as this term's predecessor.
    pub(super) fn follows(&self, run_id: &str) -> bool {
        self.record.previous.as_ref().is_some_and(|previous| previous.run_id == run_id)
    }

    /// Keeps `lease` up to date. Returns when the term is over.
    pub(super) async fn keep(mut self, primary: &Primary<'_>, lease: &PrimaryLease) {
        let (is_due, is_done) = (Notify::new(), Notify::new());
        let refreshes = async {
            loop {
                let sent = primary.context.clock.now();
                match self.refresh(primary, lease).await {
                    Ok(age)
                        if age > SHARED_LOOK_UP_AGE + Rng.up_to(REFRESH) && !lease.is_idle() =>
                    {
                        is_due.notify_waiters();
                    }
                    Err(error) if error.is_deposed() => return,
                    _ => {}
                }
                tokio::select! {
                    biased;
                    // Share the look-up with the other clients at once, so that they need no
                    // look-up of their own.
                    () = is_done.notified() => {}
                    () = lease.sleep(|| sent, REFRESH, HEARTBEAT) => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = refreshes => {}
            () = look_up(primary, lease, &is_due, &is_done) => {}
        }
    }

    /// Shares this client's confirmation through the term record, adopts the latest of any client,
    /// and returns its age.
    async fn refresh(
        &mut self,
        primary: &Primary<'_>,
        lease: &PrimaryLease,
    ) -> Result<Duration, NodeError> {
        let (sent, drift) = (primary.context.clock.now(), self.timing().clock_drift_factor);
        let server_clock = NodeClock { micros: self.record.now * 1000, at: self.heard };
        let confirmed = server_clock.at(lease.confirmed(), drift) / 1000;
        self.update(primary, TermUpdate::Refresh { confirmed }).await?;
        let age = Duration::from_millis(self.record.now.saturating_sub(self.record.confirmed));
        // The server measured the age after the refresh was sent, however long the reply took.
        lease.confirm(sent.minus(self.timing().by_a_slow_clock(age)));
        lease.refresh(sent);
        Ok(age)
    }

    /// Runs the term record's script. Fails if the server is no longer in this term.
    async fn update(&mut self, primary: &Primary<'_>, update: TermUpdate) -> Result<(), NodeError> {
        let (key, heard) = (term_key(&self.context.settings.key_prefix), self.heard);
        self.seen
            .extend(self.replication.replicas.iter().map(|it| ((it.host.clone(), it.port), heard)));
        self.seen.retain(|_, seen| heard.since(*seen) < REPLICA_MEMORY);
        // Behind a service mesh or NAT, several replicas have one address.
        let replicas = self.seen.len().max(self.replication.replicas.len());
        let script = Invocation::term(&key, update, &self.run_id, &self.replication, replicas);
        let (reply, replication) = primary.update(script).await?;
        let is_same = replication.is_primary && replication.id == self.replication.id;
        self.record = codec::record(reply)?.filter(|_| is_same).ok_or_else(NodeError::deposed)?;
        (self.heard, self.replication) = (self.context.clock.now(), replication);
        Ok(())
    }

    /// The latest time at which the server's clock reads `millis`.
    fn time_of(&self, millis: u64) -> Time {
        let duration = Duration::from_millis(millis.abs_diff(self.record.now));
        if millis < self.record.now {
            self.heard.minus(scaled(duration, 1.0 - self.timing().clock_drift_factor))
        } else {
            self.heard.plus(duration)
        }
    }

    fn timing(&self) -> &Timing {
        &self.context.settings.timing
    }
}

/// Looks the primary up when `is_due` is notified or the primary lease is getting old, and notifies
/// `is_done` after each success. Returns when a look-up leads to another server.
async fn look_up(primary: &Primary<'_>, lease: &PrimaryLease, is_due: &Notify, is_done: &Notify) {
    let (clock, mut open, mut last) =
        (primary.context.clock, FuturesUnordered::new(), Time::ORIGIN);
    loop {
        let next = async {
            clock.sleep_until(last.plus(REFRESH)).await;
            tokio::select! {
                biased;
                () = is_due.notified() => {}
                () = lease.sleep(|| lease.confirmed(), LOOK_UP_AGE, IDLE_LOOK_UP_AGE) => {}
            }
        };
        tokio::select! {
            biased;
            Some((began, is_current)) = open.next() => match is_current {
                Ok(true) => {
                    lease.confirm(began);
                    is_done.notify_one();
                }
                Ok(false) => return,
                Err(error) => lease.fail(error),
            },
            () = next, if open.len() < MOST_LOOK_UPS => {
                let began = clock.now();
                open.push(async move { (began, primary.is_current().await) });
                last = began;
            }
        }
    }
}

/// The server of a session, and the ways to check that it is the primary.
pub(super) struct Primary<'a> {
    pub(super) discovery: &'a Discovery,
    pub(super) context: &'a Context,
    pub(super) session: &'a Session,
}

/// The state that the previous term's server reports.
#[derive(Clone, Debug)]
struct Witness {
    replication: Replication,
    /// Whether that server reports that the term record's hash slot has moved.
    has_moved_slot: bool,
    /// An upper bound on how far the primary's clock is ahead of that server's.
    behind: Duration,
}

impl Primary<'_> {
    /// Runs the script, and then reads the server's replication state.
    async fn update(&self, script: Invocation) -> Result<(Value, Replication), NodeError> {
        let Context { clock, settings, .. } = self.context;
        timeout_at(*clock, clock.now().plus(settings.timing.node_timeout * 2), async {
            let reply = self
                .session
                .connection
                .invoke(&script)
                .await
                .map_err(|error| error::failure(&error))?;
            Ok((reply, self.replication(&self.session.connection).await?))
        })
        .await
    }

    /// Looks the primary up again, and returns whether it is still this server.
    pub(super) async fn is_current(&self) -> Result<bool, NodeError> {
        let endpoint = self.discovery.find().await?;
        if self.discovery.is_group() {
            return Ok(endpoint.address().map(Address::server)
                == self.session.endpoint.address().map(Address::server));
        }
        let limit = endpoint.connect_timeout(self.context);
        let connection = endpoint.open(self.context).await?;
        let is_same = async {
            let found = handshake::run_id(&connection).await?;
            let is_another = found
                .as_deref()
                .zip(self.session.found.run_id.as_deref())
                .is_some_and(|(found, own)| found != own);
            // Only a server that can be a node takes the place of this one.
            if is_another {
                handshake::handshake(&connection, self.context, false).await?;
            }
            Ok(!is_another)
        };
        timeout(limit, is_same).await.unwrap_or(Err(NodeError::TimedOut))
    }

    /// Queries a replica's replication state; `None` if the query fails.
    async fn replication_of(&self, replica: &Replica) -> Option<Replication> {
        let address = self.session.endpoint.address()?.at(&replica.host, replica.port)?;
        self.replication(&self.session.endpoint.moved_to(address).open(self.context).await.ok()?)
            .await
            .ok()
    }

    /// Looks for the incarnation `run_id` among these replicas, and among the other shards of a
    /// cluster.
    async fn witness(&self, run_id: &str, replicas: &[Replica]) -> Option<Witness> {
        let own = self.session.endpoint.address()?;
        let replicas = replicas.iter().filter_map(|replica| own.at(&replica.host, replica.port));
        let queries = replicas
            .chain(self.discovery.shards())
            .map(|address| self.query_witness(address, run_id));
        queries.collect::<FuturesUnordered<_>>().filter_map(ready).next().await
    }

    /// Queries the server at `address`; `None` unless it is the incarnation `run_id`.
    async fn query_witness(&self, address: Address, run_id: &str) -> Option<Witness> {
        let witness = self.session.endpoint.moved_to(address).open(self.context).await.ok()?;
        if !info::has_run_id(&witness.request(&info::command("server")).await.ok()?, run_id) {
            return None;
        }
        // Check the hash slot first. If the witness is still the same primary afterwards, it gave
        // the hash slot away and did not lose it in a failover.
        let record = witness
            .request(cmd("GET").arg(witness.key(&term_key(&self.context.settings.key_prefix))))
            .await;
        let has_moved_slot = record.is_err_and(|error| error.code() == Some("MOVED"));
        let replication = self.replication(&witness).await.ok()?;
        let mut behind = Duration::MAX;
        for _ in 0..READINGS {
            // The later reading is the primary's, and the earlier one is rounded down.
            let (earlier, later) = (clock(&witness).await?, clock(&self.session.connection).await?);
            behind = behind.min(Duration::from_millis((later + 1).saturating_sub(earlier)));
        }
        Some(Witness { replication, has_moved_slot, behind })
    }

    async fn replication(&self, server: &Connection) -> Result<Replication, NodeError> {
        let reply = server
            .request(&info::command("replication"))
            .await
            .map_err(|error| error::failure(&error))?;
        info::replication(&reply).ok_or(NodeError::Garbled)
    }
}

async fn clock(server: &Connection) -> Option<u64> {
    codec::time(&server.request(&cmd("TIME")).await.ok()?)
}

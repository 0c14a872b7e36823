//! A replicated group as one node, whose primaries serve in terms.
//!
//! A successor may lack any number of writes, and its predecessor may go on answering. Three rules keep their votes apart:
//!
//! - **Belief.** An answer or a push counts only if it arrives within [`BELIEF`] of a moment at which the server was
//!   confirmed to be the primary, because a look-up begun then reached it. The clients share their look-ups through the
//!   marker. Replicas confirm nothing: a primary cannot tell whether those that it lists are all that it has had.
//! - **Overlap.** The first client to reach a successor records in the marker (`scripts/term.lua`) that its term begins one
//!   overlap later. By then nobody believes the predecessor any more. Until then the node is down.
//! - **Grace.** To the protocol, a term's beginning is a server's start, so the restart grace outlasts the old leases (R5).
//!
//! A planned failover loses nothing. If the predecessor testifies to that, the term begins at once, and continues the
//! predecessor's grace.
//!
//! This module does no I/O of its own: it talks to a [`Primary`], which the simulation provides too.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use redis::Value;
use tokio::sync::{Notify, watch};

use super::{
    Context, HEARTBEAT,
    codec::{self, Invocation, Mark, Marker},
    error,
};
use crate::{
    error::NodeError,
    proto::{
        nodes::{NodeClock, Run},
        resource::marker_key,
        time::Time,
        timing::{Timing, scaled},
    },
    runtime::{Clock, Rng},
};

/// How often the marker is written, and the least interval between two look-ups.
const BEAT: Duration = Duration::from_millis(500);

/// A client looks the primary up if the marker's confirmation is older than this and a random part of a [`BEAT`]. Of
/// many clients, only the first few to notice then do so.
const SHARED_DOUBT: Duration = Duration::from_secs(1);

/// How old a confirmation may get before the client looks the primary up, whatever the marker says.
const DOUBT: Duration = Duration::from_secs(2);

/// How many look-ups may be under way, so that one that stalls does not block the next.
const MOST_LOOK_UPS: usize = 4;

/// How long a confirmation lasts.
pub(super) const BELIEF: Duration = Duration::from_secs(3);

/// After this long without a call, the client beats only with each heartbeat, and doubts later. Its next call then waits
/// for a look-up.
const IDLE: Duration = Duration::from_secs(30);
const IDLE_DOUBT: Duration = Duration::from_secs(5);

/// How often a client that waits for a term looks for testimony.
const RECHECK: Duration = Duration::from_millis(200);

/// The least grace after testimony. Waiters need it to subscribe and put their places back, or others would pass them (R4).
const SETTLE: Duration = Duration::from_secs(1);

/// How long a replica that is away may still be promoted. `scripts/term.lua` assumes the same.
pub(super) const REPLICA_MEMORY: Duration = Duration::from_secs(3600);

/// The cause given for ending a connection to a server that is no longer the primary.
pub(super) const DEPOSED: &str = "another server is the primary";

/// What a server reports of its replication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replication {
    pub(crate) is_primary: bool,
    /// Names the stream of writes that the server makes or follows.
    pub(crate) id: String,
    /// The stream that this one continues without a gap: since a promotion, or since a demotion that lost nothing.
    pub(crate) former_id: Option<String>,
    /// How far the stream has got.
    pub(crate) offset: u64,
    pub(crate) replicas: Vec<Replica>,
    /// Whether the server has had a replica lately, or a backup.
    pub(crate) has_backlog: bool,
}

/// A replica, as its primary sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replica {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// How much of the stream it has acknowledged.
    pub(crate) offset: u64,
}

impl Replication {
    /// Whether the server has a replica, or has been one.
    pub(crate) fn has_peers(&self) -> bool {
        self.former_id.is_some() || !self.replicas.is_empty()
    }

    /// How much of the stream all replicas have acknowledged; `None` if no replica is attached.
    fn acknowledged(&self) -> Option<u64> {
        self.replicas.iter().map(|replica| replica.offset).min()
    }
}

/// What the previous term's server says of itself.
#[derive(Clone, Debug)]
pub(crate) struct Witness {
    pub(crate) replication: Replication,
    /// Whether it says that the marker's cluster slot is elsewhere.
    pub(crate) has_moved_slot: bool,
    /// The most by which the primary's clock can be ahead of this server's.
    pub(crate) behind: Duration,
}

/// The server that a look-up has reached, and the ways to check on it.
pub(crate) trait Primary: Sync {
    /// Runs the script, and then reads the server's replication.
    fn mark(
        &self,
        script: Invocation,
    ) -> impl Future<Output = Result<(Value, Replication), NodeError>> + Send;

    /// Looks the primary up again, and returns whether it is still this server.
    fn is_current(&self) -> impl Future<Output = Result<bool, NodeError>> + Send;

    /// What a replica says of its replication; `None` if it cannot be asked.
    fn replication_of(&self, replica: &Replica)
    -> impl Future<Output = Option<Replication>> + Send;

    /// Looks for the run `run_id` among these replicas, and among the other shards of a cluster.
    fn witness(
        &self,
        run_id: &str,
        replicas: &[Replica],
    ) -> impl Future<Output = Option<Witness>> + Send;
}

/// One client's knowledge of one primary's term.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    context: Context,
    run_id: String,
    /// The last answer: when it came, and what it said.
    heard: Time,
    marker: Marker,
    replication: Replication,
    /// How far the stream of writes had got when the marker named this term.
    joined: u64,
    /// When each replica was last seen. One that another has replaced may have served a term, which rules out testimony.
    seen: BTreeMap<(String, u16), Time>,
}

impl Term {
    /// Joins the term of `primary`, and begins one if it is new. `run` is the server's process. A look-up may still lead to
    /// a predecessor for `lag`.
    pub(crate) async fn join(
        primary: &impl Primary,
        context: &Context,
        (run_id, run): (&str, Run),
        replication: Replication,
        lag: Duration,
    ) -> Result<Self, NodeError> {
        let (now, overlap) =
            (context.clock.now(), context.settings.timing.by_a_slow_clock(BELIEF + lag));
        let (context, run_id) = (context.clone(), run_id.to_owned());
        let mut term = Self {
            context,
            run_id,
            heard: now,
            marker: Marker::default(),
            replication,
            joined: 0,
            seen: BTreeMap::new(),
        };
        term.mark(primary, Mark::Join { overlap, uptime: now.since(run.latest_start) }).await?;
        term.joined = term.replication.offset;
        Ok(term)
    }

    /// Waits until the term has begun. Meanwhile, `report` is told at intervals when votes will count at the latest.
    pub(crate) async fn begin(
        &mut self,
        primary: &impl Primary,
        mut report: impl FnMut(Time),
    ) -> Result<(), NodeError> {
        let clock = self.context.clock;
        while self.marker.now < self.marker.begins {
            report(self.counts_from());
            let left = Duration::from_millis(self.marker.begins - self.marker.now);
            let testimony = tokio::select! {
                biased;
                pause = self.testimony(primary) => pause,
                // A witness that cannot be reached must not delay the term.
                () = clock.sleep_until(self.heard.plus(left.min(DOUBT))) => None,
            };
            if let Some(pause) = testimony {
                // `time_of` deducts the drift from a span in the past, which would lengthen the pause by a part of the grace.
                let (grace, rate) = (self.timing().grace(), 1.0 - self.timing().clock_drift_factor);
                let served = scaled(grace.saturating_sub(pause), 1.0 / rate);
                self.mark(primary, Mark::Vouch { served }).await?;
            }
            // Testimony does not shorten the predecessor's own overlap, so the wait may go on after it.
            if self.marker.now < self.marker.begins {
                clock.sleep_until(self.heard.plus(left.min(RECHECK))).await;
                self.mark(primary, Mark::Beat { confirmed: 0 }).await?;
            }
        }
        Ok(())
    }

    /// If the predecessor has handed over everything, how much grace the term still needs.
    async fn testimony(&self, primary: &impl Primary) -> Option<Duration> {
        let (own, previous) = (&self.replication, self.marker.previous.as_ref()?);
        let Witness { replication: its, has_moved_slot, behind } =
            primary.witness(&previous.run_id, &own.replicas).await?;
        // Any replica that is missing, or had to copy the data anew, may have served a term in between.
        let has_followed = |its: &Replication| {
            !its.is_primary && its.id == own.id && its.former_id.as_ref() == Some(&previous.id)
        };
        let has_stepped_down = has_followed(&its) && {
            // A replica that is changing over may be listed by both.
            let listed = own.replicas.iter().chain(&its.replicas);
            let replicas: BTreeMap<_, _> = listed.map(|it| ((&it.host, it.port), it)).collect();
            let asks: Vec<_> = replicas.values().map(|it| primary.replication_of(it)).collect();
            let heard = join_all(asks).await;
            heard.into_iter().flatten().filter(has_followed).count() >= self.marker.replicas
        };
        // A slot's old shard would testify to any server that has its marker. So this term's marker must have replaced it on
        // the replicas. And this server must not have been promoted after a term that began without testimony.
        let has_handed_over = its.is_primary
            && its.id == previous.id
            && has_moved_slot
            && (!own.has_backlog || own.acknowledged() >= Some(self.joined))
            && (own.former_id.is_none() || previous.gap <= IDLE_DOUBT);
        // Keys expire by the clock, so here they end early. The grace must outlast the leases that allow for less drift.
        (has_stepped_down || has_handed_over)
            .then(|| SETTLE.max(self.timing().span_with_drift(behind)))
    }

    /// The term as the protocol sees it, from the server's process `run`.
    pub(crate) fn run(&self, run: Run) -> Run {
        let Marker { begins, previous, .. } = &self.marker;
        Run {
            id: if *begins == 0 {
                run.id
            } else {
                codec::digest(&format!("{}{previous:?}", self.run_id)) | 1
            },
            // Another server of the group may be older, so this is never a new deployment (R5).
            earliest_start: Time::ORIGIN,
            latest_start: self.time_of(self.marker.since),
            is_successor: *begins > 0,
        }
    }

    /// When the term's fresh votes count.
    pub(crate) fn counts_from(&self) -> Time {
        self.time_of(self.marker.since).plus(self.timing().grace())
    }

    /// Whether the marker names the run `run_id` as this term's predecessor.
    pub(crate) fn follows(&self, run_id: &str) -> bool {
        self.marker.previous.as_ref().is_some_and(|previous| previous.run_id == run_id)
    }

    /// Keeps `belief` up to date. Returns when the term is over.
    pub(crate) async fn keep(mut self, primary: &impl Primary, belief: &Belief) {
        let (is_due, is_done) = (Notify::new(), Notify::new());
        let beats = async {
            loop {
                let sent = belief.clock.now();
                match self.beat(primary, belief).await {
                    Ok(age) if age > SHARED_DOUBT + Rng.up_to(BEAT) && !belief.is_idle() => {
                        is_due.notify_waiters();
                    }
                    Err(error) if error.is_deposed() => return,
                    _ => {}
                }
                tokio::select! {
                    biased;
                    // Tell the other clients at once, so that they need no look-up of their own.
                    () = is_done.notified() => {}
                    () = belief.rest(|_| sent, BEAT, HEARTBEAT) => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = beats => {}
            () = look_up(primary, belief, &is_due, &is_done) => {}
        }
    }

    /// Shares this client's confirmation through the marker, adopts the latest of any client, and returns its age.
    async fn beat(
        &mut self,
        primary: &impl Primary,
        belief: &Belief,
    ) -> Result<Duration, NodeError> {
        let (sent, drift) = (belief.clock.now(), self.timing().clock_drift_factor);
        let server_clock = NodeClock { micros: self.marker.now * 1000, at: self.heard };
        let confirmed = server_clock.at(belief.state.borrow().confirmed, drift) / 1000;
        self.mark(primary, Mark::Beat { confirmed }).await?;
        let age = Duration::from_millis(self.marker.now.saturating_sub(self.marker.confirmed));
        // The server measured the age after the beat was sent, however long the answer took.
        belief.confirm(sent.minus(self.timing().by_a_slow_clock(age)));
        belief.state.send_modify(|state| state.marked = sent);
        Ok(age)
    }

    /// Runs the marker's script. Fails if the server is no longer in this term.
    async fn mark(&mut self, primary: &impl Primary, mark: Mark) -> Result<(), NodeError> {
        let (key, heard) = (marker_key(&self.context.settings.key_prefix), self.heard);
        self.seen
            .extend(self.replication.replicas.iter().map(|it| ((it.host.clone(), it.port), heard)));
        self.seen.retain(|_, seen| heard.since(*seen) < REPLICA_MEMORY);
        // Behind a service mesh or NAT, several replicas have one address.
        let replicas = self.seen.len().max(self.replication.replicas.len());
        let script = Invocation::term(&key, mark, &self.run_id, &self.replication, replicas);
        let (reply, replication) = primary.mark(script).await?;
        let is_same = replication.is_primary && replication.id == self.replication.id;
        self.marker = codec::marker(reply)?.filter(|_| is_same).ok_or_else(NodeError::deposed)?;
        (self.heard, self.replication) = (self.context.clock.now(), replication);
        Ok(())
    }

    /// The latest time at which the server's clock reads `millis`.
    fn time_of(&self, millis: u64) -> Time {
        let span = Duration::from_millis(millis.abs_diff(self.marker.now));
        if millis < self.marker.now {
            self.heard.minus(scaled(span, 1.0 - self.timing().clock_drift_factor))
        } else {
            self.heard.plus(span)
        }
    }

    fn timing(&self) -> &Timing {
        &self.context.settings.timing
    }
}

/// Looks the primary up whenever that `is_due`, or the belief is getting old, and tells when a look-up `is_done`. Returns
/// when one has led to another server.
async fn look_up(primary: &impl Primary, belief: &Belief, is_due: &Notify, is_done: &Notify) {
    let (clock, mut open, mut last) = (belief.clock, FuturesUnordered::new(), Time::ORIGIN);
    loop {
        let next = async {
            clock.sleep_until(last.plus(BEAT)).await;
            tokio::select! {
                biased;
                () = is_due.notified() => {}
                () = belief.rest(|state| state.confirmed, DOUBT, IDLE_DOUBT) => {}
            }
        };
        tokio::select! {
            biased;
            Some((began, is_current)) = open.next() => match is_current {
                Ok(true) => {
                    belief.confirm(began);
                    is_done.notify_one();
                }
                Ok(false) => return,
                Err(error) => belief.state.send_modify(|state| state.failure = Some(error)),
            },
            () = next, if open.len() < MOST_LOOK_UPS => {
                let began = clock.now();
                open.push(async move { (began, primary.is_current().await) });
                last = began;
            }
        }
    }
}

/// Until when a client believes that the server on one connection is the primary.
#[derive(Debug)]
pub(crate) struct Belief {
    clock: Clock,
    state: watch::Sender<Grounds>,
}

#[derive(Clone, Debug)]
struct Grounds {
    /// The last moments at which the server had no successor, and at which it was in the same term.
    confirmed: Time,
    marked: Time,
    /// When the last call was made.
    used: Time,
    /// Why the last look-up failed.
    failure: Option<NodeError>,
}

impl Grounds {
    fn as_of(&self) -> Time {
        self.confirmed.min(self.marked)
    }
}

impl Belief {
    /// The belief in a server that was reached by a look-up begun at `asked`, and whose term was joined afterwards.
    pub(crate) fn new(clock: Clock, asked: Time) -> Self {
        Self {
            clock,
            state: watch::Sender::new(Grounds {
                confirmed: asked,
                marked: asked,
                used: clock.now(),
                failure: None,
            }),
        }
    }

    /// Notes that a call is being made, so that the belief is kept fresh.
    pub(crate) fn need(&self) {
        let now = self.clock.now();
        self.state
            .send_if_modified(|state| now.since(std::mem::replace(&mut state.used, now)) >= IDLE);
    }

    /// Whether a message that has arrived at `received` counts.
    pub(crate) fn covers(&self, received: Time) -> bool {
        received < self.state.borrow().as_of().plus(BELIEF)
    }

    /// Waits until a message that has arrived at `received` counts. A later confirmation covers it as well.
    pub(crate) async fn wait_for(&self, received: Time) {
        let mut changes = self.state.subscribe();
        while !self.covers(received) {
            // This cannot fail, since `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Whether the attempts to confirm the primary are failing.
    pub(crate) fn is_stale(&self) -> bool {
        self.clock.now().since(self.state.borrow().as_of()) > IDLE_DOUBT + BEAT * 2
    }

    /// The error for an answer that no confirmation covers.
    pub(crate) fn doubt(&self) -> NodeError {
        let doubt = "no look-up confirms that the server is still the primary";
        error::down(doubt, self.state.borrow().failure.as_ref())
    }

    fn confirm(&self, as_of: Time) {
        self.state.send_modify(|state| {
            if as_of > state.confirmed {
                (state.confirmed, state.failure) = (as_of, None);
            }
        });
    }

    fn is_idle(&self) -> bool {
        self.clock.now().since(self.state.borrow().used) >= IDLE
    }

    /// Sleeps until `busy` after the time `from`, or until `idle` after it while no calls are made.
    async fn rest(&self, from: impl Fn(&Grounds) -> Time, busy: Duration, idle: Duration) {
        let mut changes = self.state.subscribe();
        loop {
            let from = from(&changes.borrow_and_update());
            let until = from.plus(if self.is_idle() { idle } else { busy });
            tokio::select! {
                biased;
                () = self.clock.sleep_until(until) => return,
                _ = changes.changed() => {}
            }
        }
    }
}

//! The core: the state machine of one lock request, including its view of each node.
//!
//! A request does no I/O, takes no mutex and reads no clock. Each step receives the time and the state of the servers
//! ([`Cx`]). The request consumes the nodes' answers, and decides what to send to each node and when. The client's
//! ticker does the sending, so nothing on a node depends on whether a caller polls its future. Events for the log and
//! the metrics are buffered in the request's [`News`], because subscribers and recorders are user code and must run
//! with no mutex held.
//!
//! ```text
//! Asking   to Granted (a quorum voted), Waiting (ticket agreed), NoRoom (line full), Parked (too few answers)
//! NoRoom   to Waiting or Granted
//! Waiting  to Granted
//! Granted  to Held (taken), Fencing (the token or the full ttl must be written first)
//! Fencing  to Held
//! Parked   to Waiting, or to NoRoom without a ticket (polled again, or rested), or to Asking (next first round)
//! ```
//!
//! Granted and Fencing go back to Waiting if the votes expire, and to Parked if nobody takes them in time. So does Held
//! as long as it has no guard (`reserve`). NoRoom and Waiting go to Parked if too few nodes answer. Every phase can go
//! to Ended.
//!
//! A waiter gives its votes back as soon as one of the voting nodes reports an earlier waiter, which then collects them
//! all (L3). A vote does not count while a command in flight may still give it back. The ticket is the maximum over a
//! quorum, and is written to every node that has a different number (F1).
//!
//! An ended or parked request is released on every node it may have reached (`cleanup`).

use std::{mem::Discriminant, sync::Arc, time::Duration};

use crate::{
    config::Config,
    event::{Event, EventKind, Interest, Subject},
    holder::{HolderId, is_shared},
    quorum::{Majority, Quorum},
    resource::{Resource, Ttl},
    time::Time,
};

mod ask;
mod cleanup;
mod command;
mod due;
mod failures;
mod grant;
mod lease;
mod line;
mod node_state;
mod phase;
mod probation;
mod reply;
mod reserve;
pub(crate) mod servers;

pub(crate) use cleanup::Tally;
pub(crate) use grant::Taken;
pub(crate) use lease::{HoldOptions, Lease, Renewal, Verdict};
use node_state::NodeState;
pub(crate) use phase::{Cx, End, News, Outgoing, Phase, Urgency};

/// The `room` of an *attempt*: a request that gets the lock immediately or not at all.
pub(crate) const NEVER_WAITS: Option<u64> = Some(0);

/// One lock request, and its view of each node.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    config: Arc<Config>,
    quorum: Quorum,
    resource: Arc<Resource>,
    id: HolderId,
    ttl: Duration,
    /// The longest ttl ever requested. Nodes never shorten a vote.
    longest: Duration,
    /// The maximum queue length; `None` for no limit. See also [`NEVER_WAITS`].
    room: Option<u64>,
    /// The ticket, once a quorum has agreed on it.
    number: Option<u64>,
    nodes: Box<[NodeState]>,
    phase: Phase,
    /// The last known number of waiters ahead.
    position: u64,
    /// Whether a caller is watching `position`.
    followed: bool,
    made_at: Time,
    /// When the request last moved forward.
    progress: Time,
    /// How many back-to-back rounds remain after a split vote.
    eager: u8,
    /// When the last vote arrived, and the value of `last_serial` then.
    voted_at: Time,
    vote_serial: u32,
    /// How many turns in a row expired before the caller could take them.
    missed_turns: u8,
    rests_until: Option<Time>,
    /// The counter of the latest vote that the request has heard of.
    latest_vote: u64,
    /// How many turns the request has wasted, and `latest_vote` at the last of them.
    wasted: (u8, u64),
    /// The last command's serial, which matches answers to commands. It is small because thousands may be waiting.
    last_serial: u32,
    /// When the request stands aside unless its caller is polled again; see [`reserve`](Self::reserve).
    asks_by: Option<Time>,
    /// The number of alternatives if the caller wants any one of several locks; zero otherwise.
    one_of: u32,
    /// Whether the lock is the gate of a semaphore, whose holder is one more waiter for a permit.
    at_gate: bool,
    /// The time by which every vote and place ever requested has expired.
    expires: Time,
    /// Whether `InGrace` has been emitted.
    told_of_grace: bool,
    interest: Interest,
    news: News,
}

impl Request {
    /// Creates a request without sending anything.
    pub(crate) fn new(
        config: Arc<Config>,
        quorum: Quorum,
        resource: Arc<Resource>,
        id: HolderId,
        ttl: Ttl,
        room: Option<u64>,
        now: Time,
    ) -> Self {
        Self {
            id,
            nodes: (0..quorum.nodes()).map(|_| NodeState::new()).collect(),
            config,
            quorum,
            resource,
            ttl: ttl.get(),
            longest: ttl.get(),
            room,
            number: None,
            phase: Phase::Asking,
            position: 0,
            followed: false,
            made_at: now,
            progress: now,
            eager: 0,
            voted_at: now,
            vote_serial: 0,
            missed_turns: 0,
            rests_until: None,
            latest_vote: 0,
            wasted: (0, 0),
            last_serial: 0,
            asks_by: None,
            one_of: 0,
            at_gate: false,
            expires: Time::default(),
            told_of_grace: false,
            interest: Interest::default(),
            news: News::default(),
        }
    }

    /// Makes the request a reader. The nodes recognise readers by their ids.
    pub(crate) fn shared(self) -> Self {
        Self { id: self.id.shared(), ..self }
    }

    pub(crate) fn is_shared(&self) -> bool {
        is_shared(self.id.text())
    }

    /// Marks the lock as a semaphore's gate.
    pub(crate) fn at_gate(self) -> Self {
        Self { at_gate: true, ..self }
    }

    pub(crate) fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    pub(crate) fn id(&self) -> &HolderId {
        &self.id
    }

    pub(crate) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// The lease, whether it has a guard or is only reserved.
    pub(crate) fn lease(&self) -> Option<&Lease> {
        match &self.phase {
            Phase::Held(lease) => Some(lease),
            _ => None,
        }
    }

    fn lease_mut(&mut self) -> Option<&mut Lease> {
        match &mut self.phase {
            Phase::Held(lease) => Some(lease),
            _ => None,
        }
    }

    fn subject(&self) -> Subject {
        Subject {
            resource: self.resource.clone(),
            holder_id: self.id.text().clone(),
            ticket: self.number,
        }
    }

    fn emit(&mut self, kind: EventKind) {
        if self.interest.covers(&kind) {
            let subject = self.subject();
            self.news.events.push(Event { subject, kind });
        }
    }

    fn trace(&mut self, words: &'static str) {
        self.emit(EventKind::Step(words));
    }

    /// Takes the pending news, and sets which events to record from now on.
    pub(crate) fn take_news(&mut self, interest: Interest) -> News {
        self.interest = interest;
        std::mem::take(&mut self.news)
    }

    /// Whether the request never waits.
    fn is_try_lock(&self) -> bool {
        self.room == NEVER_WAITS
    }

    /// Whether the request counts as a waiter: it had to queue, and has no lease yet.
    pub(crate) fn is_in_line(&self) -> bool {
        match self.phase {
            _ if self.is_try_lock() => false,
            Phase::NoRoom | Phase::Waiting => true,
            Phase::Granted { .. } | Phase::Fencing { .. } | Phase::Parked => self.number.is_some(),
            Phase::Asking | Phase::Held(_) | Phase::Ended(_) => false,
        }
    }

    /// Whether the request may still get a guard.
    pub(crate) fn waits(&self) -> bool {
        self.is_reserved() || !matches!(self.phase, Phase::Held(_) | Phase::Ended(_))
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// The last known number of waiters ahead.
    pub(crate) fn position(&self) -> u64 {
        self.position + u64::from(self.at_gate && matches!(self.phase, Phase::Waiting))
    }

    /// When the request last moved forward, or now if it has a quorum. No waiter can move while restart graces prevent
    /// a quorum, so the end of that period also counts as progress.
    pub(crate) fn progress(&self, cx: Cx<'_>) -> Time {
        match self.phase {
            Phase::Granted { .. } | Phase::Fencing { .. } => cx.now,
            Phase::NoRoom | Phase::Waiting => self.progress.max(cx.servers.quorum_votes_from()),
            _ => self.progress,
        }
    }

    /// The time left on the holder's lease, according to the latest answers.
    pub(crate) fn holder_ttl(&self, now: Time) -> Option<Duration> {
        let until = |node: &NodeState| node.place()?.holder_until;
        let left = self.nodes.iter().filter_map(until);
        left.map(|until| until.since(now)).max()
    }

    /// The longest queue length among the nodes that reported a full line, if any did.
    pub(crate) fn reported_queue_length(&self) -> Option<u64> {
        let waiting = self.nodes.iter().filter_map(NodeState::no_room).max();
        waiting.map(u64::from)
    }

    /// The maximum queue length; `None` for no limit.
    pub(crate) fn room(&self) -> Option<u64> {
        self.room
    }

    /// Whether any node has a command that is urgent, queued or in flight.
    pub(crate) fn is_asking(&self) -> bool {
        let open = |node: &NodeState| node.is_asked() || node.queued.is_some() || node.urgent;
        self.nodes.iter().any(open)
    }

    pub(crate) fn waits_for_room(&self) -> bool {
        matches!(self.phase, Phase::NoRoom) && !self.is_try_lock()
    }

    /// Whether the first round has failed because fewer than a quorum answered.
    pub(crate) fn first_round_failed(&self) -> bool {
        match self.phase {
            Phase::Asking => !self.is_asking() || self.is_cut_off(),
            Phase::Parked => self.number.is_none(),
            _ => false,
        }
    }

    /// Whether the outcome of `enqueue` is known: a quorum has recorded the agreed ticket (F1), the request is not
    /// `Waiting`, or too many nodes have failed.
    pub(crate) fn is_enqueue_over(&self) -> bool {
        !matches!(self.phase, Phase::Waiting) || self.is_recorded() || self.is_cut_off()
    }

    pub(crate) fn is_recorded(&self) -> bool {
        let recorded = |node: &&NodeState| node.number.is_some() && node.number == self.number;
        self.nodes.iter().filter(recorded).count() >= self.quorum.size()
    }

    /// The state that waiting callers depend on. They are woken when it changes.
    pub(crate) fn wake_state(&self) -> (Discriminant<Phase>, bool, bool) {
        let phase = std::mem::discriminant(&self.phase);
        (phase, self.first_round_failed(), self.is_enqueue_over())
    }

    /// Whether the nodes whose last command failed rule out a quorum.
    pub(crate) fn is_cut_off(&self) -> bool {
        let failed = self.nodes.iter().filter(|node| node.failure.is_some());
        !self.quorum.possible_without(failed.count())
    }

    /// Whether a quorum of nodes whose votes count has answered.
    pub(crate) fn is_answered(&self, cx: Cx<'_>) -> bool {
        let answered = |node: &&NodeState| {
            let answered = node.ended_serial > 0 && node.failure.is_none();
            answered && self.grace_left(node, cx).is_zero()
        };
        self.nodes.iter().filter(answered).count() >= self.quorum.size()
    }

    /// Whether enough nodes voted, but too many of them restarted too recently.
    pub(crate) fn waits_for_grace(&self, cx: Cx<'_>) -> bool {
        self.majority(cx).is_none() && self.majority_of(cx.now, |_| true).is_some()
    }

    /// How long a node keeps a waiter's place, or a vote granted to that place. It never exceeds the ttl, which bounds
    /// what a restarted node may have forgotten (S5) and how long a dead waiter's vote lasts (L2).
    pub(crate) fn waiter_ttl(&self) -> Duration {
        self.config.fifo_ephemeral_ttl.min(self.ttl)
    }

    /// The majority of the nodes whose votes count now.
    fn majority(&self, cx: Cx<'_>) -> Option<Majority> {
        self.majority_of(cx.now, |node| self.may_vote(node, cx))
    }

    fn majority_of(
        &self,
        now: Time,
        counts: impl Fn(&NodeState) -> bool + Clone,
    ) -> Option<Majority> {
        let votes = self.nodes.iter().filter_map(move |node| {
            let vote = node.vote().filter(|vote| vote.until > now)?;
            counts(node).then_some(vote.counted())
        });
        Majority::of(self.quorum, votes, now)
    }
}

/// Whether `serial` comes after `than`, allowing for wraparound. They must be less than 2^31 apart.
fn is_later(serial: u32, than: u32) -> bool {
    let ahead = serial.wrapping_sub(than);
    ahead != 0 && ahead <= u32::MAX / 2
}

#[cfg(test)]
mod tests;

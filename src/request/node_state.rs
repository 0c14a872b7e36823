//! A request's view of one node: its vote or place there, and the commands in flight.
//!
//! The next due time is not stored here. `request::due` derives it from the timing of the last command, the age of the
//! vote or place, and what is missing.

use std::time::Duration;

use crate::{
    config::Config,
    error::{NodeError, WrongServer},
    holder::HolderId,
    message::{Answer, Enqueue, Enqueued, Extend, Extended, Incarnation},
    request::Urgency,
    time::Time,
};

mod belief;
mod give_backs;
mod pending;
mod release;

pub(crate) use belief::{Belief, NodePlace, NodeVote};
use give_backs::GiveBacks;
use pending::Pending;
pub(crate) use release::Outcome;
use release::Releasing;

/// The least pause between a request's commands to one node, which keeps any sequence of answers from causing a busy
/// loop.
const LEAST_PAUSE: Duration = Duration::from_millis(1);

/// How many commands may skip the pause in a row. An ordinary exchange needs only a few, so it is never delayed.
const BURST: u32 = 16;

/// One request on one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeState {
    /// What the request is believed to have on this node.
    pub(crate) has: Belief,
    /// The number that the request has in the node's queue.
    pub(crate) number: Option<u64>,
    /// When the server started.
    pub(crate) up_since: Time,
    /// Set if the server was too young for its vote to back a lease at its last answer: when to ask again.
    pub(crate) probation: Option<Time>,
    /// Whether the request uses its id without a channel, because the node could not push at first contact. The choice
    /// is permanent, since the node would not recognise the other id.
    polled: Option<bool>,
    /// Whether to contact the node as soon as no command is in flight.
    pub(crate) urgent: bool,
    /// Whether the next enqueue is a give-back. Stays set until an enqueue is answered.
    pub(crate) gives_back: bool,
    /// The urgency of the request's entry in this node's send queue, if it has one.
    pub(crate) queued: Option<Urgency>,
    /// A push that arrived before its matching answer. Boxed, like `failure`, because both are rare and ten thousand
    /// requests may be waiting.
    early: Option<Box<Push>>,
    /// Why the last command failed.
    pub(crate) failure: Option<Box<NodeError>>,
    /// When the pauses of the commands sent so far would end, if none had been skipped.
    paused_until: Time,
    /// How many keep-alives in a row were not answered, and when the first of them was sent.
    pub(crate) misses: u8,
    pub(crate) missed_since: Time,
    /// The send time, end time and serial of the last command that ended.
    pub(crate) sent: Time,
    pub(crate) ended: Time,
    pub(crate) ended_serial: u32,
    /// The serial of the last answered command that checked the vote, and of the last that extended it.
    pub(crate) checked_serial: u32,
    pub(crate) extended_serial: u32,
    /// When the last command that prolonged the lease was sent.
    pub(crate) extended_sent: Time,
    pending: Pending,
    give_backs: GiveBacks,
    /// The state of the release, once the request has ended or is parked.
    release: Option<Releasing>,
}

/// A vote announced by a push.
#[derive(Clone, Copy, Debug)]
struct Push {
    waiter_end: u64,
    seq: u64,
}

impl NodeState {
    pub(crate) fn new() -> Self {
        Self { urgent: true, pending: Pending::new(), ..Self::default() }
    }

    /// Records a command sent on `connection`. `takes_until` is the last time at which the command can take a vote or a
    /// place; `None` if it never can.
    pub(crate) fn send(
        &mut self,
        serial: u32,
        takes_until: Option<Time>,
        connection: Option<Incarnation>,
        now: Time,
    ) {
        self.urgent = false;
        self.paused_until =
            self.paused_until.clamp(now, now.plus(LEAST_PAUSE * BURST)).plus(LEAST_PAUSE);
        self.pending.send(serial, takes_until, connection, now);
    }

    /// The earliest time for the next command, which is at most [`LEAST_PAUSE`] after the last one.
    pub(crate) fn pause_ends(&self) -> Time {
        self.paused_until.minus(LEAST_PAUSE * BURST)
    }

    /// The request's id on this node. Until the first command is sent, it depends on whether the node `pushes`.
    pub(crate) fn id(&self, id: &HolderId, pushes: bool) -> HolderId {
        if self.polled.unwrap_or(!pushes) { id.without_channel() } else { id.clone() }
    }

    /// Whether the id names a channel that the client no longer listens on. The node would then presume the client dead
    /// at the next handoff.
    pub(crate) fn is_deaf(&self, pushes: bool) -> bool {
        self.polled == Some(false) && !pushes
    }

    /// Fixes the choice of id when the first command is sent.
    pub(crate) fn keep_id(&mut self, pushes: bool) {
        self.polled.get_or_insert(!pushes);
    }

    /// Stops awaiting the command in flight, because its connection has been replaced.
    pub(crate) fn abandon(&mut self) {
        self.pending.abandon();
    }

    /// Ends command `serial`, before its outcome is applied. Returns false if the command was not awaited.
    pub(crate) fn end(&mut self, serial: u32, now: Time, sent: bool) -> bool {
        let Some(awaited) = self.pending.end(serial, sent) else {
            return false;
        };
        if !self.may_know() {
            self.polled = None;
        }
        self.failure = None;
        if matches!(self.has, Belief::NoRoom { .. }) {
            self.has = Belief::Nothing;
        }
        self.sent = awaited.sent;
        self.ended = now;
        self.ended_serial = serial;
        true
    }

    /// Records that command `serial` removes the request's vote or place, and that this `run` of the server may execute
    /// it as late as `until`.
    pub(crate) fn give_back_sent(&mut self, serial: u32, until: Time, run: u64, now: Time) {
        self.give_backs.sent(serial, until, run, now);
    }

    /// Records the end of command `serial`, with its error if it failed.
    pub(crate) fn give_back_ended(&mut self, serial: u32, error: Option<&NodeError>) {
        self.give_backs.ended(serial, error.is_some_and(may_have_run));
    }

    /// The earliest time to contact this `run` of the server. A stray give-back could remove a vote granted sooner.
    pub(crate) fn may_be_asked_from(&self, run: u64) -> Time {
        self.give_backs.until(run)
    }

    /// Whether a command is in flight.
    pub(crate) fn is_asked(&self) -> bool {
        self.pending.is_awaited()
    }

    /// When the command in flight was sent.
    pub(crate) fn asked_since(&self) -> Option<Time> {
        self.pending.awaited_since()
    }

    /// Whether the command or release `serial` is in flight.
    pub(crate) fn awaits(&self, serial: u32) -> bool {
        self.pending.awaits(serial) || self.releases(serial)
    }

    /// Whether anything may have reached the node.
    pub(crate) fn may_know(&self) -> bool {
        self.pending.may_know()
    }

    fn on_answer<T>(&mut self, answer: &Answer<T>) {
        self.pending.answered();
        (self.misses, self.missed_since) = (0, Time::default());
        self.up_since = answer.incarnation.up_since;
    }

    /// Applies the answer to an enqueue. Returns whether a matching push arrived before the answer.
    pub(crate) fn on_enqueued(
        &mut self,
        now: Time,
        ttl: Duration,
        asked: &Enqueue,
        answer: &Answer<Enqueued>,
        waiter_ttl: Duration,
        config: &Config,
    ) -> bool {
        self.on_answer(answer);
        self.gives_back = false;
        let run = answer.incarnation.run;
        match answer.value {
            Enqueued::Voted { seq, left, outranked } => {
                let until = answer.sent.plus(config.validity(left));
                self.number = asked.number.or(self.number).or(Some(seq));
                self.has = Belief::Vote(NodeVote {
                    full_ttl: left >= ttl,
                    outranked,
                    ..NodeVote::new(until, seq, answer.sent, run, now)
                });
            }
            Enqueued::Waiting { number, ahead, waiter_end, holder_ttl, seq } => {
                self.number = Some(number);
                // This answer predates a vote that a push has already announced.
                if self.vote().is_some_and(|vote| vote.seq > seq) {
                    return false;
                }
                self.has = Belief::Waiting(NodePlace {
                    ahead,
                    holder_until: holder_ttl.map(|left| now.plus(left)),
                    waiter_end,
                    seq,
                    waiter_ttl,
                    sent: answer.sent,
                    run,
                });
                if let Some(early) = self.early.take() {
                    let matches = self.on_push(early.waiter_end, early.seq, config, now);
                    self.early = None;
                    return matches;
                }
            }
            Enqueued::Full { waiting, .. } => {
                let waiting = u32::try_from(waiting).unwrap_or(u32::MAX);
                self.has = Belief::NoRoom { waiting };
            }
        }
        false
    }

    /// Applies the answer to an extend. No client counts this server run's votes before `earliest_grace_end`.
    pub(crate) fn on_extended(
        &mut self,
        answer: &Answer<Extended>,
        asked: &Extend,
        earliest_grace_end: Time,
        config: &Config,
        now: Time,
    ) {
        let (ttl, run) = (asked.ttl, answer.incarnation.run);
        let counts_until = self.counts_until(run, earliest_grace_end);
        self.on_answer(answer);
        self.has = match answer.value {
            Extended::Stands { seq } => {
                // If we held the vote throughout, only arriving waiters can have raised the counter. The token need not
                // follow those increases.
                let ours = self.vote().filter(|vote| vote.until > now);
                let seq = ours.map_or(seq, |vote| vote.seq.max(asked.token));
                let until = answer.sent.plus(config.validity(ttl));
                let mut vote = NodeVote::new(until, seq, answer.sent, run, now);
                match self.vote() {
                    Some(known) if known.until > until => vote = *known,
                    Some(known) => vote.full_ttl = known.full_ttl,
                    None => {}
                }
                Belief::Vote(NodeVote {
                    seq,
                    since: ours.map_or(now, |vote| vote.since),
                    full_ttl: vote.full_ttl || !ttl.is_zero(),
                    is_fenced: true,
                    doubtful: false,
                    ..vote
                })
            }
            Extended::InLine { taken_for } => {
                let in_line_until = Some(now.plus(taken_for.unwrap_or(Duration::MAX)));
                Belief::Gone { in_line_until, counts_until }
            }
            Extended::Gone => Belief::Gone { in_line_until: None, counts_until },
        };
        self.checked_serial = self.ended_serial;
        if !ttl.is_zero() {
            self.extended_serial = self.ended_serial;
            self.extended_sent = answer.sent;
        }
    }

    /// When a vote that is missing from this `run` of the server stops counting. A vote from an earlier run may count
    /// up to `earliest_grace_end`, because no client counts the server's new votes before then (S5).
    fn counts_until(&self, run: u64, earliest_grace_end: Time) -> Time {
        let until = match &self.has {
            _ if self.probation.is_some() => Time::ORIGIN,
            Belief::Vote(vote) if vote.run != run && vote.run != 0 => vote.until,
            Belief::Gone { counts_until, .. } => *counts_until,
            _ => Time::ORIGIN,
        };
        until.min(earliest_grace_end)
    }

    /// Applies a pushed vote. Returns false if the push does not match the known place: either the matching answer is
    /// still in flight or the push is stale, and only the node knows which.
    pub(crate) fn on_push(
        &mut self,
        waiter_end: u64,
        seq: u64,
        config: &Config,
        now: Time,
    ) -> bool {
        match &self.has {
            Belief::Waiting(place) if place.waiter_end == waiter_end && place.seq < seq => {
                let until = place.sent.plus(config.validity(place.waiter_ttl));
                self.has = Belief::Vote(NodeVote::new(until, seq, place.sent, place.run, now));
                true
            }
            _ => {
                self.early = Some(Box::new(Push { waiter_end, seq }));
                false
            }
        }
    }

    /// Records that the command that just ended has failed.
    pub(crate) fn fail(&mut self, error: NodeError) {
        self.pending.unanswered(may_have_run(&error));
        if matches!(error, NodeError::WrongServer(WrongServer::SameServer { .. })) {
            // Another node may now point to the server that gave this vote, which would count it twice (S1).
            self.has = Belief::Nothing;
        }
        self.failure = Some(Box::new(error));
    }

    /// Forgets the vote or place on this node, and makes the node due.
    pub(crate) fn forget(&mut self) {
        self.pending.abandon();
        self.has = Belief::Nothing;
        self.early = None;
        self.urgent = true;
    }

    /// Makes the next command a give-back.
    pub(crate) fn give_back(&mut self) {
        self.gives_back = true;
        self.number = None;
        self.forget();
    }

    /// Marks a vote as needing confirmation, or forgets a place so that it is requested again. The vote keeps its
    /// validity: the lease was promised for that long, and a restarted server's new votes do not count before then
    /// (S5).
    pub(crate) fn doubt(&mut self) {
        self.early = None;
        match &mut self.has {
            Belief::Vote(vote) => vote.doubtful = true,
            Belief::Waiting(_) => self.has = Belief::Nothing,
            Belief::Nothing | Belief::NoRoom { .. } | Belief::Gone { .. } => {}
        }
        self.urgent = true;
    }
}

/// Whether a command that failed with `error` may have run, or may still run.
fn may_have_run(error: &NodeError) -> bool {
    use NodeError::{Broken, Garbled, TimedOut};
    matches!(error, TimedOut | Broken | Garbled)
}

#[cfg(test)]
mod tests;

//! What one request is believed to have on one node, and which commands to it are under way.
//!
//! When the node is to be asked again is not noted here. It follows from what is believed (`request::due`): when
//! the last command was sent and ended, which send the vote or the place counts from, and what is missing.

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
mod give_ups;
mod pending;
mod release;

pub(crate) use belief::{Belief, NodePlace, NodeVote};
use give_ups::GiveUps;
use pending::Pending;
pub(crate) use release::Outcome;
use release::Releasing;

/// How soon a node may have a request ask it again, and how many times more at once.
const ASK_EVERY: Duration = Duration::from_millis(10);
const ASKS_AT_ONCE: u32 = 3;

/// One request on one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeState {
    /// What the request is believed to have there.
    pub(crate) has: Belief,
    /// The number that the request has in the node's queue.
    pub(crate) number: Option<u64>,
    /// When the server started.
    pub(crate) up_since: Time,
    /// Whether the request stands there under the id that names no channel, as the node could not push to the client
    /// when it was asked first. That stays: the node would not know the request by its other id.
    polled: Option<bool>,
    /// Whether it is to be asked as soon as no command is under way.
    pub(crate) urgent: bool,
    /// Whether the next enqueue gives up what it may have there. That stays until one is answered.
    pub(crate) gives_back: bool,
    /// How urgently a command to it waits for its turn, if one does.
    pub(crate) queued: Option<Urgency>,
    /// A push that came before the answer it belongs to. Boxed, as the failure is: ten thousand requests may
    /// wait at once, and hardly any has either.
    early: Option<Box<Push>>,
    /// Why the last command was not answered.
    pub(crate) failure: Option<Box<NodeError>>,
    /// When it may next have the request ask at once, if it goes on telling it to.
    next_ask: Time,
    /// How many keep-alives in a row were not answered, and when the first of them was sent.
    pub(crate) misses: u8,
    pub(crate) missed_since: Time,
    /// When the last command that ended was sent, when it ended, and its number.
    pub(crate) sent: Time,
    pub(crate) ended: Time,
    pub(crate) ended_serial: u32,
    /// The number of the last answered command about a lease, and of the last that prolonged it.
    pub(crate) checked_serial: u32,
    pub(crate) extended_serial: u32,
    /// When the last command that prolonged the lease was sent.
    pub(crate) extended_sent: Time,
    pending: Pending,
    give_ups: GiveUps,
    /// How the release stands once the request has ended or is parked.
    release: Option<Box<Releasing>>,
}

/// What a push told of a vote.
#[derive(Clone, Copy, Debug)]
struct Push {
    waiter_end: u64,
    seq: u64,
}

impl NodeState {
    pub(crate) fn new() -> Self {
        Self { urgent: true, pending: Pending::new(), ..Self::default() }
    }

    /// A command is sent over the connection `over`. `takes_until` is the last moment at which it can still take the
    /// vote or a place; `None` if it cannot.
    pub(crate) fn send(
        &mut self,
        serial: u32,
        takes_until: Option<Time>,
        connection: Option<Incarnation>,
        now: Time,
    ) {
        self.urgent = false;
        self.pending.send(serial, takes_until, connection, now);
    }

    /// The id under which the request stands there, or is to stand if the node `pushes` to the client.
    pub(crate) fn id(&self, id: &HolderId, pushes: bool) -> HolderId {
        if self.polled.unwrap_or(!pushes) { id.without_channel() } else { id.clone() }
    }

    /// Whether the node takes the client for dead at the next handoff, as the id names a channel and the client does
    /// not listen any more.
    pub(crate) fn is_deaf(&self, pushes: bool) -> bool {
        self.polled == Some(false) && !pushes
    }

    /// A command goes out under that id.
    pub(crate) fn keep_id(&mut self, pushes: bool) {
        self.polled.get_or_insert(!pushes);
    }

    /// The answer to the command under way is no longer awaited, as its connection has been replaced.
    pub(crate) fn abandon(&mut self) {
        self.pending.abandon();
    }

    /// The command `serial` has ended; the caller passes its outcome on next. False if its answer is not awaited.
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

    /// The command `serial` takes away what the request has there. It is sent to this `run` of the server, which
    /// carries it out until `until` at the latest.
    pub(crate) fn give_up(&mut self, serial: u32, until: Time, run: u64, now: Time) {
        self.give_ups.sent(serial, until, run, now);
    }

    /// The command `serial` has ended, with this error if it was not answered.
    pub(crate) fn give_up_ended(&mut self, serial: u32, error: Option<&NodeError>) {
        self.give_ups.ended(serial, error.is_some_and(may_have_run));
    }

    /// From when on this `run` of the server may be asked: what it gives before that might be taken away again.
    pub(crate) fn may_be_asked_from(&self, run: u64) -> Time {
        self.give_ups.until(run)
    }

    /// Whether a command is under way.
    pub(crate) fn is_asked(&self) -> bool {
        self.pending.is_awaited()
    }

    /// When the command was sent that is under way.
    pub(crate) fn asked_since(&self) -> Option<Time> {
        self.pending.awaited_since()
    }

    /// Whether the command or the release `serial` is under way.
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

    /// An enqueue was answered. Tells whether a push came before the answer.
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
                // To one who takes a lease over, this is also the answer whether it stands.
                self.checked_serial = self.ended_serial;
                self.has = Belief::Vote(NodeVote {
                    full_ttl: left >= ttl,
                    outranked,
                    ..NodeVote::new(until, seq, answer.sent, run, now)
                });
            }
            Enqueued::Waiting { number, ahead, waiter_end, holder_left, seq } => {
                self.number = Some(number);
                // The node answered before it gave the vote that a push has told of since.
                if self.vote().is_some_and(|vote| vote.seq > seq) {
                    return false;
                }
                self.has = Belief::Waiting(NodePlace {
                    ahead,
                    holder_until: holder_left.map(|left| now.plus(left)),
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

    /// An extend was answered. `silent_until` is when anybody may count a vote of this run of the server.
    pub(crate) fn on_extended(
        &mut self,
        answer: &Answer<Extended>,
        asked: &Extend,
        silent_until: Time,
        config: &Config,
        now: Time,
    ) {
        let (ttl, run) = (asked.ttl, answer.incarnation.run);
        let counts_until = self.counts_until(run, silent_until);
        self.on_answer(answer);
        self.has = match answer.value {
            Extended::Stands { seq } => {
                // Nobody else can have had a vote that has been ours all the time. Its counter may have moved on: with
                // every waiter that arrives, and the token need not follow that.
                let ours = self.vote().filter(|vote| vote.until > answer.sent);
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
                    full_ttl: vote.full_ttl || !ttl.is_zero(),
                    fenced: Some(seq),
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

    /// Up to which moment a vote still counts that this `run` of the server does not have: an earlier run gave it, and
    /// nobody counts another vote of the server before `silent_until` (S5).
    fn counts_until(&self, run: u64, silent_until: Time) -> Time {
        let until = match &self.has {
            Belief::Vote(vote) if vote.run != run && vote.run != 0 => vote.until,
            Belief::Gone { counts_until, .. } => *counts_until,
            _ => Time::ORIGIN,
        };
        until.min(silent_until)
    }

    /// A push told of a vote. False if the vote has not grown from the waiter ttl that we know of: then the answer
    /// that it belongs to is still under way, or the push is stale, and only the node knows.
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

    /// The node tells the request to ask: that is done at once a few times in a row, and no more often than every
    /// [`ASK_EVERY`] after that. One that lies would otherwise be asked as fast as it tells. What it told of is
    /// found by the next poll as well.
    pub(crate) fn told_to_ask(&mut self, now: Time) -> bool {
        let next = self.next_ask.max(now).plus(ASK_EVERY);
        let may = next.since(now) <= ASK_EVERY * ASKS_AT_ONCE;
        if may {
            self.next_ask = next;
            self.urgent = true;
        }
        may
    }

    /// The command that ended last was not answered.
    pub(crate) fn fail(&mut self, error: NodeError) {
        self.pending.unanswered(may_have_run(&error));
        if matches!(error, NodeError::WrongServer(WrongServer::SameServer { .. })) {
            // From now on another node may lead to the server that gave this vote, and count it, too (S1).
            self.has = Belief::Nothing;
        }
        self.failure = Some(Box::new(error));
    }

    /// Nothing is believed of the node any more, so all has to be asked again.
    pub(crate) fn forget(&mut self) {
        self.pending.abandon();
        self.has = Belief::Nothing;
        self.early = None;
        self.urgent = true;
    }

    /// The next command takes back what the request has there.
    pub(crate) fn give_back(&mut self) {
        self.gives_back = true;
        self.number = None;
        self.forget();
    }

    /// A vote that was counted is to be confirmed before it counts for more. It keeps its validity: the lease was
    /// promised for that long, and a server that forgot the vote does not vote again before that (S5). A place is to
    /// be asked for again.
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

/// Whether a command that ended like this may have been carried out, or may still be.
fn may_have_run(error: &NodeError) -> bool {
    use NodeError::{Broken, DamagedKey, Garbled, TimedOut, TooLong};
    matches!(error, TimedOut | Broken | Garbled | TooLong | DamagedKey { .. })
}

#[cfg(test)]
mod tests;

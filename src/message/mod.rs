//! Commands to a node and its replies: plain data, the same for every kind of node.

mod report;

use std::{sync::Arc, time::Duration};

pub(crate) use report::{MAX_REPORTED, Report, Used, Waiting};

use crate::{error::NodeError, holder::HolderId, resource::Resource, time::Time};

/// The parameters shared by all commands in a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallParams {
    /// After this, the node rejects the call (S4) and the client stops waiting for the answer. A final release may
    /// still run later.
    pub(crate) deadline: Time,
    /// How long a waiter's place lasts without a keep-alive.
    pub(crate) waiter_ttl: Duration,
    /// How long a vote lasts if its waiter misses the push.
    pub(crate) unheard: Duration,
    /// The initial value of a counter, in microseconds: the reference clock (see `agreed_clock`), a small margin, and
    /// `extra`. 0 if no clock is known, in which case each node uses its own.
    pub(crate) start: u64,
    /// What a restart grace adds to the clock, in microseconds.
    pub(crate) extra: u64,
    /// When the clock was read.
    pub(crate) at: Time,
    /// The latest start of any connected server.
    pub(crate) last_start: Time,
    /// The most that a grace can add, in microseconds.
    pub(crate) lead: i64,
    /// A new counter's lifetime, long enough for every client's reference clock to pass its value.
    pub(crate) keep: Duration,
}

/// How far a counter may fall behind the clock before it restarts, in microseconds. Restarting avoids updating the
/// expiry on every use.
const OLD: u64 = 60_000_000;

/// A longer `keep` means that the clocks are far apart. Every use then restarts the counter, and so sets its expiry: a
/// client that saw only the latest clock may have set one that is too early (S2).
const LONG_KEEP: Duration = Duration::from_secs(180);

impl CallParams {
    /// The lowest counter value that is still trusted (S2). A server restored from a snapshot may have lost later
    /// increments, so a lower counter could repeat values.
    ///
    /// The floor is at least the value of a counter created at server start: the clock plus half the grace. All nodes
    /// get the floor of the server that started last, so that their counters start again together.
    pub(crate) fn floor(&self, incarnation: &Incarnation) -> u64 {
        if self.start == 0 {
            let start = incarnation.node_micros(incarnation.up_since);
            return start.saturating_add_signed(self.lead);
        }
        let up = self.at.since(incarnation.up_since.max(self.last_start)).as_micros();
        let clock = self.start.saturating_sub(self.extra);
        let start = clock.saturating_sub(u64::try_from(up).unwrap_or(u64::MAX));
        let first = start.saturating_add_signed(self.lead);
        let old = if self.keep > LONG_KEEP { 0 } else { OLD };
        first.max(self.start.saturating_sub(old))
    }
}

/// An answer, and the connection it arrived on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Answer<T> {
    /// When the command was sent.
    pub(crate) sent: Time,
    pub(crate) incarnation: Incarnation,
    pub(crate) value: T,
}

/// One unbroken connection to one run of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Incarnation {
    /// Increases with every reconnect, which invalidates what the client knew about the node.
    pub(crate) epoch: u64,
    /// Identifies the server process; 0 if unknown. Commands sent to an earlier run can no longer execute.
    pub(crate) run: u64,
    /// The latest time at which the server may have started, on the client's clock.
    pub(crate) up_since: Time,
    /// The earliest time at which the server may have started.
    pub(crate) earliest_start: Time,
    /// The server's clock, in microseconds, at the origin of the client's.
    pub(crate) clock_offset: i64,
    /// The maximum error of `clock_offset`.
    pub(crate) clock_uncertainty: Duration,
    /// Whether the node pushes votes to this client. If not, the client must poll.
    pub(crate) pushes: bool,
}

impl Incarnation {
    /// The server's clock at `now`, in microseconds.
    pub(crate) fn node_micros(&self, now: Time) -> u64 {
        let since = i64::try_from(now.since(Time::default()).as_micros()).unwrap_or(i64::MAX);
        u64::try_from(self.clock_offset.saturating_add(since)).unwrap_or_default()
    }

    /// Estimates the clock offset, assuming the server's clock read `millis` halfway through the round trip.
    pub(crate) fn offset(millis: u64, sent: Time, received: Time) -> i64 {
        let halfway = sent.plus(received.since(sent) / 2).since(Time::default());
        let micros = i64::try_from(millis.saturating_mul(1000)).unwrap_or(i64::MAX);
        micros.saturating_sub(i64::try_from(halfway.as_micros()).unwrap_or(i64::MAX))
    }

    /// What is left of the node's restart grace (S5).
    pub(crate) fn grace_left(&self, now: Time, grace: Duration) -> Duration {
        grace.saturating_sub(now.since(self.up_since))
    }

    /// The amount added to a new counter, in microseconds: half the remaining grace. This keeps a lagging node's
    /// counter high enough when its grace ends. Adding only half lets the initial value rise during the grace, so a
    /// second data loss does not repeat it (S2).
    pub(crate) fn extra(&self, now: Time, grace: Duration) -> u64 {
        u64::try_from(self.grace_left(now, grace).as_micros() / 2).unwrap_or_default()
    }
}

#[cfg(test)]
impl Incarnation {
    /// A connection for tests, to a server that started long ago and has the client's clock.
    pub(crate) fn test(run: u64, epoch: u64) -> Self {
        Self {
            epoch,
            run,
            up_since: Time::ORIGIN,
            earliest_start: Time::ORIGIN,
            clock_offset: 0,
            clock_uncertainty: Duration::from_millis(500),
            pushes: true,
        }
    }
}

/// A command that asks for a place in line, or for the vote if there is no holder or waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Enqueue {
    pub(crate) resource: Arc<Resource>,
    pub(crate) id: HolderId,
    /// The ticket number; `None` for a new request.
    pub(crate) number: Option<u64>,
    pub(crate) ttl: Duration,
    /// The queue length at which a new request is turned away; `None` for no limit.
    pub(crate) room: Option<u64>,
    /// Whether to give back the request's vote first. A request without a number also gives back its place.
    pub(crate) gives_back: bool,
}

/// A node's reply to an enqueue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Enqueued {
    /// The request has the vote.
    Voted {
        seq: u64,
        /// The time until the vote expires.
        left: Duration,
        /// Whether an earlier waiter is queued on this node.
        outranked: bool,
    },
    /// The request is in line.
    Waiting {
        number: u64,
        ahead: u64,
        /// When its waiter ttl ends, in milliseconds of the node's clock.
        waiter_end: u64,
        /// The time left on the holder's lease; `None` if the key has no expiry.
        holder_ttl: Option<Duration>,
        /// The node's counter. Any vote later granted to this place has a higher one.
        seq: u64,
    },
    /// There was no room.
    Full { waiting: u64, holder_ttl: Option<Duration> },
}

impl Enqueued {
    /// The highest ticket number or counter in the reply; 0 if there is none.
    pub(crate) fn counter(self) -> u64 {
        match self {
            Self::Voted { seq, .. } => seq,
            Self::Waiting { number, seq, .. } => number.max(seq),
            Self::Full { .. } => 0,
        }
    }

    /// Whether the lock key has no expiry, which means it is not a lock.
    pub(crate) fn is_endless(&self) -> bool {
        let (Self::Waiting { holder_ttl, .. } | Self::Full { holder_ttl, .. }) = self else {
            return false;
        };
        holder_ttl.is_none()
    }
}

/// A command that extends a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extend {
    pub(crate) resource: Arc<Resource>,
    pub(crate) id: HolderId,
    /// A zero ttl only checks that the request still has the vote.
    pub(crate) ttl: Duration,
    /// The counter is raised to this fencing token.
    pub(crate) token: u64,
    /// Takes the vote again if the node forgot it.
    pub(crate) repair: bool,
}

/// A node's reply to an extend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extended {
    /// The holder has the vote.
    Stands { seq: u64 },
    /// Another request has the vote for `taken_for`, or without an end. The holder is first in line for it.
    InLine { taken_for: Option<Duration> },
    /// The vote is not here.
    Gone,
}

/// A command that removes a request's vote or ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Release {
    pub(crate) resource: Arc<Resource>,
    pub(crate) id: HolderId,
    /// Whether the request has ended. If not, it may rejoin the line, and a late release must not remove its new vote
    /// or place.
    pub(crate) is_final: bool,
}

/// What a release removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Released {
    Vote,
    Ticket,
    Nothing,
}

/// What a node is asked to do for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Enqueue(Enqueue),
    Extend(Extend),
    Release(Release),
}

impl Command {
    /// Whether the command is the release of an ended request, which is harmless however late it runs.
    pub(crate) fn is_final_release(&self) -> bool {
        matches!(self, Self::Release(release) if release.is_final)
    }

    /// Whether the command removes an active request's vote or place. A late one could remove a newer vote (S1).
    pub(crate) fn takes_back(&self) -> bool {
        match self {
            Self::Enqueue(enqueue) => enqueue.gives_back,
            Self::Extend(_) => false,
            Self::Release(release) => !release.is_final,
        }
    }

    /// Whether the command can give the request a vote or a place.
    pub(crate) fn can_grant(&self) -> bool {
        match self {
            Self::Enqueue(_) => true,
            Self::Extend(extend) => extend.repair,
            Self::Release(_) => false,
        }
    }

    pub(crate) fn resource(&self) -> &Resource {
        match self {
            Self::Enqueue(command) => &command.resource,
            Self::Extend(command) => &command.resource,
            Self::Release(command) => &command.resource,
        }
    }
}

/// A node's reply. The variant matches that of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Enqueued(Enqueued),
    Extended(Extended),
    Released(Released),
}

/// The replies to the commands of one call. A command can fail without failing the others.
pub(crate) type Replies = Vec<Result<Reply, NodeError>>;

impl Reply {
    pub(crate) fn enqueued(self) -> Option<Enqueued> {
        match self {
            Self::Enqueued(enqueued) => Some(enqueued),
            _ => None,
        }
    }

    pub(crate) fn extended(self) -> Option<Extended> {
        match self {
            Self::Extended(extended) => Some(extended),
            _ => None,
        }
    }

    pub(crate) fn released(self) -> Option<Released> {
        match self {
            Self::Released(released) => Some(released),
            _ => None,
        }
    }
}

impl<T> Answer<T> {
    pub(crate) fn map<U>(self, map: impl FnOnce(T) -> U) -> Answer<U> {
        let Self { sent, incarnation, value } = self;
        Answer { sent, incarnation, value: map(value) }
    }

    /// Maps the value, or fails with `Garbled` if `read` returns `None`.
    pub(crate) fn read<U>(self, read: impl FnOnce(T) -> Option<U>) -> Result<Answer<U>, NodeError> {
        let Self { sent, incarnation, value } = self;
        let value = read(value).ok_or(NodeError::Garbled)?;
        Ok(Answer { sent, incarnation, value })
    }
}

impl Answer<Replies> {
    /// The answer to the command at this position in the call.
    pub(crate) fn at(&self, position: usize) -> Result<Answer<Reply>, NodeError> {
        let value = self.value.get(position).ok_or(NodeError::Garbled)?.clone()?;
        Ok(Answer { sent: self.sent, incarnation: self.incarnation, value })
    }
}

/// `span` in whole milliseconds, rounded up.
pub(crate) fn millis_up(span: Duration) -> u64 {
    span.as_secs()
        .saturating_mul(1000)
        .saturating_add(span.subsec_nanos().div_ceil(1_000_000).into())
}

//! The state machine of one request, from its first round to its last release.
//!
//! ```text
//!            ┌─────── Aside ◀──┐ cut off (R2), or granted and not polled (C4)
//!            ▼                 │
//!   new ─▶ Waiting ────────────┘
//!            │  take: a quorum of votes is valid (R6) and has the token (R9)
//!            ▼
//!          Held ─▶ Ended       any phase can end; an ended request only releases
//! ```
//!
//! A request does no I/O. As in quinn-proto, events go in through `handle_*` methods, and results
//! come out of `poll_*` methods:
//!
//! | module | used by | methods |
//! |---|---|---|
//! | [`handle`] | the driver | `handle_reply`, `handle_push`, `handle_reconnect`, `handle_return`, `handle_timeout` |
//! | [`transmit`] | the driver | `poll_transmit`, `poll_timeout` |
//! | [`acquire`] | a waiting caller | `poll_acquire`, `poll_enqueue`; this is where a waiter gives up |
//! | [`hold`] | a guard | `extend`, `poll_confirm` |
//! | [`release`] | both | `end`, `poll_release` |
//!
//! [`Request::due`] computes the time of each node's next command from the state, so there is no
//! schedule that could go stale.
//!
//! Invariants:
//!
//! - At most one call is open to each node, and nothing is sent while an unanswered command may
//!   still run (R1).
//! - A vote stops counting before the command that removes it is sent (R1).
//! - Time is applied before each reply or push, so a lease or a scan that had a gap is over (R7).
//! - A request in the phase `Held` never gives a vote back, and never returns to `Waiting`.
//! - Whatever a request had on a node is released there, or has expired, before the request is
//!   finished (C1).

mod acquire;
mod handle;
mod hold;
mod release;
mod transmit;

use std::{sync::Arc, time::Duration};

pub(crate) use self::{
    acquire::{Limit, Wait},
    release::Release,
    transmit::Purpose,
};
use crate::{
    error::{Cause, ErrorKind, LeaseLost},
    proto::{
        event::{EventKind, Subject},
        id::{HolderId, Kind},
        message::Listed,
        nodes::Nodes,
        quorum::{NodeIndex, Quorum},
        resource::Resource,
        scan::Scan,
        time::Time,
        timing::Timing,
        vote::{Standing, Validity, Vote},
    },
};

pub(crate) const AT_ONCE: Time = Time::ORIGIN;

/// The ticket with which a holder queues for a vote that it lacks.
const REPAIR_TICKET: u64 = 0;

/// The context that the driver passes to a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cx<'a> {
    pub(crate) now: Time,
    pub(crate) nodes: &'a Nodes,
    pub(crate) timing: &'a Timing,
    /// When the driver was last seen to run.
    pub(crate) driver_ran: Time,
}

/// One request for a lock or for permits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Request {
    resource: Arc<Resource>,
    id: HolderId,
    ttl: Duration,
    /// Whether this is a try, which ends as soon as it is certainly blocked (R11).
    is_try: bool,
    phase: Phase,
    votes: Box<[Vote]>,
    /// The ticket: the highest number that a quorum proposed (Skeen's total order).
    ticket: Option<u64>,
    /// Rises whenever all nodes are queried again, to distinguish their new replies from older
    /// ones.
    round: u32,
    /// The hint that the present commands carry, and when it was taken (R8).
    hint: Option<(u64, Time)>,
    /// When the request was made, and when it last moved up in the queue or ended.
    made: Time,
    moved: Time,
    /// When the request last reached its time limit and queried all nodes again. See `stalls_at`.
    checked: Option<Time>,
    /// When the request last lost its quorum, and when it was last seen to be without one.
    outage: Option<(Time, Time)>,
    /// After an outage, the request takes the lock only by commands that were sent from then on.
    resumes: Time,
    /// How many waiters are ahead; `None` if the request has never had to wait.
    position: Option<u64>,
    /// Until when the votes stay on the nodes even after a release; see `min_hold`.
    taken_until: Time,
    /// Whether the key in the way has a value that this crate did not write.
    is_foreign: bool,
    /// Whether a caller watches the position.
    is_followed: bool,
    /// Whether no earlier request of this client is in the same queue.
    is_foremost: bool,
    events: Vec<EventKind>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// The request collects votes, and queues on each node whose vote it lacks. `granted` is when
    /// its turn came.
    Waiting {
        granted: Option<Time>,
        scan: Option<Box<Scan>>,
    },
    /// The request keeps its ticket but releases everything, so that it blocks nobody.
    Aside(Aside),
    /// The caller has the guard.
    Held(Box<LeaseState>),
    Ended(End),
}

const WAITING: Phase = Phase::Waiting {
    granted: None,
    scan: None,
};

/// Why a request stands aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Aside {
    /// The request rejoins the queue when a quorum replies again.
    CutOff,
    /// The request rejoins the queue when its caller polls it.
    Unpolled,
}

/// Why a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// Its owner has released it, left, or dropped it.
    Done,
    /// The request was a try, and another request blocked it.
    NotFree,
    ShutDown,
    Lost(LeaseLost),
}

/// The options for holding a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) auto_extend: bool,
    pub(crate) min_hold: Duration,
    pub(crate) max_hold: Option<Duration>,
}

/// The state of a request that holds its lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LeaseState {
    token: u64,
    since: Time,
    /// The ttl that renewals request. The lease period derives from it.
    ttl: Duration,
    renews: bool,
    /// Whether a guard has the lease. If not, its call is still waiting for other names (R12).
    has_guard: bool,
    /// Until when the nodes must keep the lease if it is not renewed again.
    keep_until: Time,
    /// When `max_hold` ends the lease.
    max_hold_end: Option<Time>,
    /// Set when a vote was deleted: the round that a quorum must confirm before any repair (R7).
    doubt: Option<u32>,
    /// The end of the validity after the last renewal.
    renewed_until: Time,
}

/// What a caller finds when it polls.
pub(crate) enum Step<T> {
    Ready(T),
    /// Poll again after a change of the [`Outlook`], or at this time.
    Until(Time),
}

pub(crate) type Polled<T> = Step<Result<T, CallFailure>>;

/// Why a call has failed. Only the driver knows the names of the nodes, which an error needs.
pub(crate) enum CallFailure {
    NoQuorum(Tally),
    Other(ErrorKind),
}

impl From<ErrorKind> for CallFailure {
    fn from(kind: ErrorKind) -> Self {
        Self::Other(kind)
    }
}

/// The nodes' replies to an operation that needs a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) agreed: usize,
    pub(crate) failures: Vec<(NodeIndex, Cause)>,
    /// The nodes that may still reply.
    pub(crate) open: Vec<NodeIndex>,
}

/// One node's part in a [`Tally`].
enum Verdict {
    Agrees,
    Fails(Cause),
    Open,
}

/// What a waiting caller can observe of a request. Callers are woken when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outlook {
    stage: Stage,
    /// How many nodes are failing, how many refuse for good, and how many a try expects back.
    failing: usize,
    refusing: usize,
    reconnecting: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// `heard` counts the nodes that have replied to a try. `position` is known only to a caller
    /// that follows it.
    Waiting {
        can_take: bool,
        is_recorded: bool,
        is_stuck: bool,
        heard: Option<usize>,
        position: Option<u64>,
    },
    Aside,
    /// With fewer `valid` votes, the lease may end sooner.
    Held {
        has_verdict: bool,
        confirmed: Option<u32>,
        valid: usize,
    },
    Ended {
        has_outcome: bool,
    },
}

impl Request {
    pub(crate) fn new(
        resource: Arc<Resource>,
        id: HolderId,
        ttl: Duration,
        is_try: bool,
        cx: Cx<'_>,
    ) -> Self {
        Self {
            resource,
            id,
            ttl,
            is_try,
            phase: WAITING,
            votes: cx.nodes.indices().map(|_| Vote::default()).collect(),
            ticket: None,
            round: 0,
            hint: None,
            made: cx.now,
            moved: cx.now,
            checked: None,
            outage: None,
            resumes: Time::ORIGIN,
            position: None,
            taken_until: Time::ORIGIN,
            is_foreign: false,
            is_followed: false,
            is_foremost: false,
            events: Vec::new(),
        }
    }

    // ---- What can be seen from outside

    pub(crate) fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    pub(crate) fn id(&self) -> &HolderId {
        &self.id
    }

    pub(crate) fn is_try(&self) -> bool {
        self.is_try
    }

    pub(crate) fn position(&self) -> u64 {
        self.position.unwrap_or(0)
    }

    pub(crate) fn ended(&self) -> Option<End> {
        match self.phase {
            Phase::Ended(end) => Some(end),
            _ => None,
        }
    }

    /// Why the lease was lost, if it was.
    pub(crate) fn loss(&self) -> Option<LeaseLost> {
        if let End::Lost(why) = self.ended()? {
            Some(why)
        } else {
            None
        }
    }

    /// Whether the request is still waiting: it is not the holder and has not ended.
    pub(crate) fn waits(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. } | Phase::Aside(_))
    }

    pub(crate) fn has_guard(&self) -> bool {
        matches!(&self.phase, Phase::Held(lease) if lease.has_guard)
    }

    pub(crate) fn is_granted(&self) -> bool {
        matches!(
            self.phase,
            Phase::Waiting {
                granted: Some(_),
                ..
            }
        )
    }

    pub(crate) fn is_in_queue(&self) -> bool {
        self.waits() && !self.is_granted() && self.position.is_some()
    }

    /// Whether the request counts a node's vote.
    pub(crate) fn counts(&self, node: NodeIndex, now: Time) -> bool {
        self.votes[node].validity(now).is_some()
    }

    /// Until when the request counts any vote.
    pub(crate) fn counts_until(&self, now: Time) -> Option<Time> {
        self.valid(now).map(|validity| validity.until).max()
    }

    /// Whether the request has nothing left to restore on a node's session `session_id` (R14). A
    /// waiter that was cut off must first return to the queue, or later waiters would pass it.
    pub(crate) fn is_reclaimed(&self, node: NodeIndex, session_id: u64, now: Time) -> bool {
        let vote = &self.votes[node];
        let (limit, needs_place) = match &self.phase {
            Phase::Held(lease) => (lease.max_hold_end, false),
            phase => (
                None,
                matches!(phase, Phase::Waiting { .. } | Phase::Aside(Aside::CutOff)),
            ),
        };
        vote.is_restored(session_id, limit.unwrap_or(Time::NEVER), now)
            || !needs_place && vote.is_void(now)
            || self.is_newcomer(node, now) && !vote.is_open()
    }

    /// Whether at most a bare quorum is known to have the lease, so that one more fault could end
    /// it.
    pub(crate) fn is_on_bare_quorum(&self, cx: Cx<'_>) -> bool {
        let stands =
            |node: &NodeIndex| self.counts(*node, cx.now) && !self.votes[*node].is_denied();
        let size = self.quorum().size();
        matches!(self.phase, Phase::Held(_))
            && self.votes.len() > size
            && cx.nodes.indices().filter(stands).count() <= size
    }

    pub(crate) fn outlook(&self, cx: Cx<'_>) -> Outlook {
        let stage = match self.phase {
            Phase::Waiting { .. } => Stage::Waiting {
                can_take: self.fresh_grant(cx).is_some(),
                is_recorded: self.recorded().is_some(),
                is_stuck: self.is_stuck(),
                heard: self
                    .is_try
                    .then(|| self.count(|vote| vote.standing != Standing::Unknown)),
                position: self.position.filter(|_| self.is_followed),
            },
            Phase::Aside(_) => Stage::Aside,
            Phase::Held(_) => Stage::Held {
                has_verdict: self.round > 0 && self.verdict(self.round, cx).is_some(),
                confirmed: self.confirmed(cx),
                valid: self.valid(cx.now).count(),
            },
            Phase::Ended(_) => Stage::Ended {
                has_outcome: self.release_outcome(cx).is_some(),
            },
        };
        let failures = cx.nodes.indices().filter_map(|node| self.failure(node, cx));
        let refusing = failures.filter(|error| error.is_lasting()).count();
        let reconnecting = cx
            .nodes
            .indices()
            .filter(|it| self.is_try && self.may_reconnect(*it, cx))
            .count();
        Outlook {
            stage,
            failing: self.failing(cx),
            refusing,
            reconnecting,
        }
    }

    /// Takes the events that have happened since the last call.
    pub(crate) fn poll_events(&mut self) -> Option<(Subject, Vec<EventKind>)> {
        if self.events.is_empty() {
            return None;
        }
        let (resource, holder_id) = (self.resource.clone(), self.id.text().clone());
        let (kind, ticket) = (self.id.kind(), self.position.and(self.ticket));
        Some((
            Subject {
                resource,
                kind,
                holder_id,
                ticket,
            },
            std::mem::take(&mut self.events),
        ))
    }

    // ---- Counting

    fn quorum(&self) -> Quorum {
        Quorum::of(self.votes.len())
    }

    fn count(&self, is: impl Fn(&Vote) -> bool) -> usize {
        self.votes.iter().filter(|vote| is(vote)).count()
    }

    fn valid(&self, now: Time) -> impl Iterator<Item = Validity> {
        self.votes.iter().filter_map(move |vote| vote.validity(now))
    }

    /// Until when a quorum of the votes is valid; `None` if there is no such quorum at `now`.
    fn valid_until(&self, now: Time) -> Option<Time> {
        self.quorum()
            .reached(self.valid(now).map(|validity| validity.until))
    }

    /// When the request got the oldest of its present votes.
    fn first_vote(&self) -> Option<Time> {
        let since = |vote: &Vote| match vote.standing {
            Standing::Voted { since, .. } => Some(since),
            _ => None,
        };
        self.votes.iter().filter_map(since).min()
    }

    /// Why a node is currently unusable: it has no connection, a waiter avoids its clock, or the
    /// last call failed.
    fn failure<'a>(&'a self, node: NodeIndex, cx: Cx<'a>) -> Option<&'a Cause> {
        let clock = cx.nodes.clock_error(node).filter(|_| self.waits());
        cx.nodes
            .session(node)
            .err()
            .or(clock)
            .or(self.votes[node].failure.as_ref())
    }

    fn failing(&self, cx: Cx<'_>) -> usize {
        cx.nodes
            .indices()
            .filter(|node| self.failure(*node, cx).is_some())
            .count()
    }

    fn tally(&self, cx: Cx<'_>, verdict: impl Fn(NodeIndex, &Vote) -> Verdict) -> Tally {
        let mut tally = Tally::default();
        for node in cx.nodes.indices() {
            match verdict(node, &self.votes[node]) {
                Verdict::Agrees => tally.agreed += 1,
                Verdict::Fails(error) => tally.failures.push((node, error)),
                Verdict::Open => tally.open.push(node),
            }
        }
        tally
    }

    fn needs_scan(&self) -> bool {
        matches!(self.id.kind(), Kind::Permit { .. }) && self.votes.len() > 1
    }

    fn listed(&self) -> Listed {
        Listed::new(self.id.uuid().as_u128(), self.id.kind())
    }
}

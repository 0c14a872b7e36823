//! What happened in a run, in order. The validators read this and nothing else.

use std::{collections::BTreeMap, fmt::Write as _, ops::Range};

use super::rng::call_of;

/// Milliseconds of virtual time.
pub(super) type Ms = u64;

/// The number of a call that stands in for commands and keys that belong to no call of the
/// workload.
pub(super) const NOBODY: u16 = 0;

/// Ends the description of a fault that lasts for a whole run. Every account lists such a fault.
pub(super) const WHOLE_RUN: &str = "in this run";

/// Everything that happened.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The maximum of each setting over all clients.
    pub(super) settings: Settings,
    /// The settings of each client.
    pub(super) own: Vec<Settings>,
    /// The calls by number, beginning with [`NOBODY`].
    pub(super) calls: Vec<Call>,
    pub(super) notes: Vec<Note>,
    /// By client and independent server: the times during which both ran, and all messages between
    /// them arrived in time.
    pub(super) health: BTreeMap<(usize, usize), Vec<Range<Ms>>>,
    /// By call and ticket: when each node first replied with that place. The notes lack a place that
    /// has begun and ended within one batch.
    pub(super) tickets: BTreeMap<(u16, u64), BTreeMap<usize, Ms>>,
    /// The indices of each call's notes, filled in when the run is over.
    pub(super) index: Vec<Vec<usize>>,
}

/// A client's settings and environment, from which the validators derive their bounds.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) nodes: usize,
    /// The node that is not in the client's list.
    pub(super) unlisted_node: Option<usize>,
    pub(super) quorum: usize,
    /// `fifo_ephemeral_ttl`.
    pub(super) ephemeral_ttl: Ms,
    pub(super) node_timeout: Ms,
    /// `fifo_retry_delay`.
    pub(super) poll_interval: Ms,
    pub(super) retry_delay: Ms,
    pub(super) retry_count: u32,
    /// `restart_grace`, which is the same for all clients.
    pub(super) grace: Ms,
    /// How far the servers' clocks are apart at most.
    pub(super) skew: Ms,
    /// `clock_drift_factor`, in thousandths.
    pub(super) drift: u64,
    /// The longest delay of a message on a healthy link.
    pub(super) delay: Ms,
    /// `fifo_queue_length`.
    pub(super) queue_length: u64,
    /// The percentage of nodes that cannot push to the client.
    pub(super) percent_without_pushes: u64,
}

impl Settings {
    /// The nodes in the client's list, in its order.
    pub(super) fn listed_nodes(&self) -> impl Iterator<Item = usize> + use<> {
        let unlisted = self.unlisted_node;
        (0..self.nodes).filter(move |node| Some(*node) != unlisted)
    }

    /// How many nodes are in the client's list.
    pub(super) fn listed(&self) -> usize {
        self.nodes - usize::from(self.unlisted_node.is_some())
    }

    /// How many nodes can fail and still leave a quorum.
    pub(super) fn minority(&self) -> usize {
        self.nodes - self.quorum
    }

    /// The largest clock skew at which tokens still rise when nodes lose data (S2).
    pub(super) fn max_skew(&self) -> Ms {
        (self.grace / 2).saturating_sub(1000)
    }

    /// How far a node may lag behind a healthy client: a keep-alive, a poll, and one lost request.
    pub(super) fn max_lag(&self) -> Ms {
        self.ephemeral_ttl / 3 + 2 * self.poll_interval + 2 * self.node_timeout + 4 * self.delay
    }

    /// How long after it was sent a command may still run (R1). Its deadline is one timeout away,
    /// but on the node's clock, which the client knows only roughly.
    pub(super) fn max_in_flight(&self) -> Ms {
        2 * self.node_timeout
    }

    /// The longest round trip on a healthy link, plus the timer granularity.
    pub(super) fn round_trip(&self) -> Ms {
        2 * self.delay + 1
    }

    /// How soon a lease must be on all nodes: a split vote takes eight round trips (L3), and a
    /// repair takes two.
    pub(super) fn spread_time(&self) -> Ms {
        10 * self.round_trip() + 2
    }

    /// The lease period for `ttl`.
    pub(super) fn period(&self, ttl: Ms) -> Ms {
        ttl.min(self.grace)
    }

    /// How long a node keeps the place of a silent waiter whose request has this `ttl`.
    pub(super) fn waiter_ttl(&self, ttl: Ms) -> Ms {
        self.ephemeral_ttl.min(self.period(ttl))
    }

    /// The validity of a lease of `ttl`: its period, less the allowance for drift (R6).
    pub(super) fn validity(&self, ttl: Ms) -> Ms {
        let period = self.period(ttl);
        let allowance = period * self.drift / 1000 + 2;
        period.saturating_sub(allowance)
    }

    /// When the client is certain to count a node that started at `started` (R5).
    pub(super) fn counts_from(&self, started: Ms) -> Ms {
        /// Servers report their uptime in whole seconds.
        const UPTIME_MARGIN: Ms = 2000;

        // The node has been up since the run began, long before the first client.
        if started == 0 {
            return 0;
        }

        let grace_with_drift = self.grace * (1000 + self.drift) / 1000;
        started + grace_with_drift + UPTIME_MARGIN
    }

    /// Whether a round trip to a healthy node fits within `node_timeout`, and three times within
    /// the validity of a lease of `ttl`. Progress is promised only if it does (L1).
    pub(super) fn answers_in_time(&self, ttl: Ms) -> bool {
        /// Covers the timer granularity and rounding to milliseconds.
        const MARGIN: Ms = 8;

        let timeout = self.node_timeout.min(self.validity(ttl) / 3);
        self.round_trip() + MARGIN < timeout
    }

    /// Whether three round trips fit within the waiter ttl for `ttl`, after allowing for drift.
    pub(super) fn waits_in_time(&self, ttl: Ms) -> bool {
        self.answers_in_time(self.waiter_ttl(ttl))
    }

    /// Whether replies come in time for `call` both as a waiter and as a holder.
    pub(super) fn suit(&self, call: &Call) -> bool {
        self.answers_in_time(call.ttl) && self.waits_in_time(call.first_ttl)
    }

    /// The maximum of each setting that may differ between clients.
    pub(super) fn max(&self, other: &Self) -> Self {
        Self {
            nodes: self.nodes,
            unlisted_node: None,
            quorum: self.quorum,
            grace: self.grace,
            skew: self.skew,
            ephemeral_ttl: self.ephemeral_ttl.max(other.ephemeral_ttl),
            node_timeout: self.node_timeout.max(other.node_timeout),
            poll_interval: self.poll_interval.max(other.poll_interval),
            retry_delay: self.retry_delay.max(other.retry_delay),
            retry_count: self.retry_count.max(other.retry_count),
            drift: self.drift.max(other.drift),
            delay: self.delay.max(other.delay),
            queue_length: self.queue_length.max(other.queue_length),
            percent_without_pushes: self
                .percent_without_pushes
                .max(other.percent_without_pushes),
        }
    }
}

/// One call of the workload, from its first poll to the end of its guard.
#[allow(dead_code)] // Some fields are only printed, in failure reports.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) client: usize,
    pub(super) resource: usize,
    pub(super) kind: Kind,
    /// Whether it is a reader or requests permits.
    pub(super) shared: bool,
    /// The number of permits requested, and the limit.
    pub(super) permits: Option<(u32, u32)>,
    pub(super) is_in_lock_all: bool,

    /// The initial ttl, which also bounds the waiter ttl.
    pub(super) first_ttl: Ms,
    /// The ttl of its renewals.
    pub(super) ttl: Ms,
    /// The longest ttl that it ever requested.
    pub(super) longest_ttl: Ms,
    /// `None` if the guard does not renew its lease.
    pub(super) renewal_interval: Option<Ms>,
    /// How far one node may lag behind the others because renewal was stopped.
    pub(super) lag: Ms,
    /// Whether the guard may end without a fault: by `max_hold`, or because renewal was stopped for
    /// too long.
    pub(super) may_end_by_itself: bool,
    /// Whether its future is currently not being polled.
    pub(super) is_idle: bool,

    /// When the call began.
    pub(super) asked: Ms,
    /// When its client was first seen to know that a quorum had recorded its ticket.
    pub(super) recorded: Option<Ms>,
    /// When it got its guard.
    pub(super) granted: Option<Ms>,
    /// When its ttl or its renewal last changed.
    pub(super) changed: Ms,
    /// The last moment at which its guard was seen to be valid.
    pub(super) valid: Ms,
}

impl Call {
    /// A call for an exclusive lock that renews its lease.
    pub(super) fn new(client: usize, resource: usize, kind: Kind, ttl: Ms) -> Self {
        Self {
            client,
            resource,
            kind,
            shared: false,
            permits: None,
            is_in_lock_all: false,
            first_ttl: ttl,
            ttl,
            longest_ttl: ttl,
            renewal_interval: Some(ttl / 3),
            lag: 0,
            may_end_by_itself: false,
            is_idle: false,
            asked: 0,
            recorded: None,
            granted: None,
            changed: 0,
            valid: 0,
        }
    }

    /// Turns the call into one for `weight` of `limit` permits.
    pub(super) fn for_permits(self, weight: u32, limit: u32) -> Self {
        Self {
            shared: true,
            permits: Some((weight, limit)),
            ..self
        }
    }

    /// The number of permits requested; zero for a lock.
    pub(super) fn weight(&self) -> u32 {
        self.permits.map_or(0, |(weight, _)| weight)
    }

    /// The limit of the semaphore according to this call; zero for a lock.
    pub(super) fn limit(&self) -> u32 {
        self.permits.map_or(0, |(_, limit)| limit)
    }

    /// How soon a renewing call contacts a node that has lost its key. At the latest, it renews
    /// after a third of its longest ttl.
    pub(super) fn notices_loss_within(&self) -> Option<Ms> {
        let interval = self.renewal_interval?;
        Some(interval.max(self.longest_ttl / 3))
    }

    /// Records that renewal has stopped.
    pub(super) fn stop_renewal(&mut self) {
        let behind = self.notices_loss_within().unwrap_or(0);
        self.lag = self.lag.max(behind);
        self.renewal_interval = None;
    }

    /// Records a successful extend by `ttl`. The renewal interval follows the new ttl.
    pub(super) fn on_extended(&mut self, ttl: Ms) {
        self.ttl = ttl;
        if let Some(interval) = self.renewal_interval {
            self.renewal_interval = Some(interval.max(ttl / 3));
        }
    }
}

/// The kinds of two calls. Most promises have a variant for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pair {
    Writers,
    ReaderAndWriter,
    /// Two readers, or two requests for permits.
    Shared,
}

/// The method by which a call asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Lock,
    TryLock,
    Enqueue,
}

/// An event and its time.
#[derive(Clone, Debug)]
pub(super) struct Note {
    pub(super) at: Ms,
    pub(super) what: What,
}

/// An event. In the events of a call, the first field is the call's number.
#[allow(dead_code)] // Some fields are only printed, in failure reports.
#[derive(Clone, Debug)]
pub(super) enum What {
    // ---- The workload's side
    /// The call is polled for the first time.
    Asks(u16),
    /// The client knows that a quorum has recorded the ticket. This is noted once.
    Recorded(u16),
    /// A future that waits for its turn is polled.
    Polled(u16),
    /// That future is no longer polled, or was dropped while the ticket is kept.
    Unpolled(u16),
    /// A guard was handed out with this fencing token.
    Granted(u16, u64),
    /// A try found its lock taken.
    FoundTaken(u16),
    /// `run` has begun its work.
    Works(u16),
    /// The call returned this error.
    Failed(u16, String),
    /// The call was dropped, or left the queue, before it had a guard.
    GaveUp(u16),
    /// The call is never polled again, although it may have been granted.
    Forgotten(u16),
    /// The guard's release or drop begins.
    Releases(u16),
    /// `release` or `leave` returned success.
    Confirmed(u16),
    /// The guard was seen to be no longer valid.
    Over(u16),

    // ---- The nodes' side
    /// `node`, which has been up since `up_since`, gives its vote.
    Votes {
        call: u16,
        node: usize,
        up_since: Ms,
    },
    /// The call is in the queue on `node` with `ticket`.
    Queues {
        call: u16,
        node: usize,
        ticket: u64,
        /// The place comes from the old data of a restart, not from a command.
        is_restored: bool,
    },
    /// A node has answered the call's scan, and has listed other requests that may leave it no room.
    FindsRivals(u16),
    /// Neither vote nor ticket is left on `node`.
    Out { call: u16, node: usize, why: Out },

    // ---- The clients' side, which the sweep of failovers samples
    /// The waiting call is disconnected, or has only just returned (F2).
    Away(u16),
    /// It is connected again.
    Back(u16),
    /// The call has a vote, and had none at the previous sample.
    HasVotes(u16),

    // ---- The world's side
    /// A fault, and what it strikes.
    Fault(&'static str, String),
    /// `step_clock` has stepped a node's clock forward. The fault `FORWARD` is not noted here.
    ClockMoved(usize),
    /// The scenario of this name begins.
    Plays(String),
    /// A scenario drops everything between a client and a node, or stops doing so.
    Cut {
        client: usize,
        node: usize,
        is_cut: bool,
    },
    /// This client stops running.
    Paused(usize),
    /// This client runs again.
    Resumed(usize),
    /// This client's waiting calls end, even those that nobody polls: it shuts down, or drops them.
    Stops(usize),
    /// This client is killed.
    Crashed(usize),
    /// These calls broke a promise, in the way described.
    Broken(&'static str, Vec<u16>, String),
}

/// Why a vote or a place is gone from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Out {
    /// The call's own request removed it.
    Own,
    /// The vote or the place expired `ago` ms before the node's next command revealed it. At the
    /// expiry, the client had been alive, with a healthy link to the node, for `healthy` ms.
    Expired { vote: bool, ago: Ms, healthy: Ms },
    /// Its turn came while its client had no subscription (R4).
    Unheard,
    /// The node lost its data.
    Forgot,
}

impl What {
    /// The calls that the event concerns.
    pub(super) fn calls(&self) -> Vec<u16> {
        match self {
            Self::Asks(call)
            | Self::Recorded(call)
            | Self::Polled(call)
            | Self::Unpolled(call)
            | Self::Granted(call, _)
            | Self::FoundTaken(call)
            | Self::Works(call)
            | Self::Failed(call, _)
            | Self::GaveUp(call)
            | Self::Forgotten(call)
            | Self::Releases(call)
            | Self::Confirmed(call)
            | Self::Over(call)
            | Self::Away(call)
            | Self::Back(call)
            | Self::HasVotes(call)
            | Self::FindsRivals(call)
            | Self::Votes { call, .. }
            | Self::Queues { call, .. }
            | Self::Out { call, .. } => vec![*call],
            Self::Broken(_, calls, _) => calls.clone(),
            _ => Vec::new(),
        }
    }
}

/// A promise that was broken.
#[derive(Clone, Debug)]
pub(super) struct Violation {
    pub(super) promise: &'static str,
    pub(super) at: Ms,
    pub(super) what: String,
    /// The calls that the account is about.
    pub(super) calls: Vec<u16>,
}

impl Violation {
    pub(super) fn new(promise: &'static str, at: Ms, calls: &[u16], what: String) -> Self {
        Self {
            promise,
            at,
            what,
            calls: calls.to_vec(),
        }
    }
}

impl History {
    pub(super) fn call(&self, call: u16) -> &Call {
        &self.calls[usize::from(call)]
    }

    /// The call that the request `id` for `resource` belongs to.
    pub(super) fn owner(&self, id: &str, resource: usize) -> Option<u16> {
        // The id names the first call of a `lock_all`, and the calls for the other names follow it.
        let first = call_of(id)?;
        let mut calls = self.calls.iter().skip(first.into());
        let offset = calls.position(|call| call.resource == resource)?;
        Some(first + offset as u16)
    }

    pub(super) fn pair(&self, one: u16, other: u16) -> Pair {
        match (self.call(one).shared, self.call(other).shared) {
            (false, false) => Pair::Writers,
            (true, true) => Pair::Shared,
            _ => Pair::ReaderAndWriter,
        }
    }

    pub(super) fn are_for_same_resource(&self, one: u16, other: u16) -> bool {
        self.call(one).resource == self.call(other).resource
    }

    /// The settings of the client that made the call.
    pub(super) fn settings_of(&self, call: u16) -> &Settings {
        &self.own[self.call(call).client]
    }

    /// The notes on one call. The history must be [closed](Self::close).
    pub(super) fn of(&self, call: u16) -> impl Iterator<Item = &Note> {
        let indices = &self.index[usize::from(call)];
        indices.iter().map(|index| &self.notes[*index])
    }

    /// All calls of the workload, with their numbers.
    pub(super) fn numbered(&self) -> impl Iterator<Item = (u16, &Call)> {
        (1..).zip(self.calls.iter().skip(1))
    }

    /// Since when the route from the client of `call` to `node` had been healthy at the time `at`.
    pub(super) fn healthy_since(&self, call: u16, node: usize, at: Ms) -> Option<Ms> {
        let spells = self.health.get(&(self.call(call).client, node))?;
        let spell = spells.iter().find(|spell| spell.contains(&at))?;
        Some(spell.start)
    }

    /// From when the client of `call` counts the grace of a `node` that has `started` then. If it knew
    /// the previous server, that may be as late as its return to the node (R5).
    pub(super) fn grace_start(&self, call: u16, node: usize, started: Ms) -> Ms {
        let spells = self.health.get(&(self.call(call).client, node));
        let mut neighbours = spells.into_iter().flat_map(|spells| spells.windows(2));
        let around = neighbours.find(|pair| (pair[0].start..pair[1].start).contains(&started));
        around.map_or(started, |pair| pair[1].start)
    }

    /// Whether `step_clock` has moved the clock of any node at `since` or later.
    pub(super) fn has_clock_moved(&self, since: Ms) -> bool {
        self.notes
            .iter()
            .any(|note| matches!(note.what, What::ClockMoved(_)) && note.at >= since)
    }

    /// Builds the index. Call this when the run is over.
    pub(super) fn close(&mut self) {
        self.index = vec![Vec::new(); self.calls.len()];
        for (index, note) in self.notes.iter().enumerate() {
            for call in note.what.calls() {
                self.index[usize::from(call)].push(index);
            }
        }
    }

    /// Describes how a violation came about: the events of its calls, and the faults in that time.
    /// With `FULL` set, it lists all calls and all events up to the violation.
    pub(super) fn account(&self, violation: &Violation) -> String {
        let is_full = std::env::var("FULL").is_ok();
        let mut account = String::new();

        let listed_calls = if is_full {
            self.numbered().map(|(number, _)| number).collect()
        } else {
            violation.calls.clone()
        };
        for number in listed_calls {
            let call = self.call(number);
            let settings = self.own.get(call.client);
            let _ = writeln!(account, "  call {number}: {call:?}, {settings:?}");
        }

        let first_notes = violation
            .calls
            .iter()
            .filter_map(|call| self.of(*call).next());
        let start = first_notes.map(|note| note.at).min().unwrap_or(0);
        for note in &self.notes {
            let is_listed = is_full || note.concerns(&violation.calls, start);
            if is_listed && note.at <= violation.at {
                let _ = writeln!(account, "  {:>6} ms {:?}", note.at, note.what);
            }
        }

        account
    }
}

impl Note {
    /// When the event happened. An expiry is noted later, when the node's next command reveals it.
    pub(super) fn took_effect_at(&self) -> Ms {
        match self.what {
            What::Out {
                why: Out::Expired { ago, .. },
                ..
            } => self.at.saturating_sub(ago),
            _ => self.at,
        }
    }

    /// Whether the note helps to explain what happened to `calls`, which began at `start`.
    fn concerns(&self, calls: &[u16], start: Ms) -> bool {
        let sets_the_scene = match &self.what {
            What::Plays(_) => true,
            What::Fault(_, target) => target.ends_with(WHOLE_RUN),
            _ => false,
        };
        if sets_the_scene {
            return true;
        }

        // An event of the world may have affected any call that was under way.
        let subjects = self.what.calls();
        if subjects.is_empty() {
            return self.at >= start;
        }
        subjects.iter().any(|subject| calls.contains(subject))
    }
}

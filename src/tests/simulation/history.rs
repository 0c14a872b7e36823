//! What happened in a run, in order. The validators read this and nothing else.

use std::fmt::Write as _;

use super::rng::call_of;

/// Milliseconds of virtual time.
pub(super) type Ms = u64;

/// Everything that happened.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The maximum of each setting over all clients.
    pub(super) settings: Settings,
    /// The settings of each client.
    pub(super) own: Vec<Settings>,
    pub(super) calls: Vec<Call>,
    pub(super) notes: Vec<Note>,
    /// The indices of each call's notes, filled in when the run is over.
    pub(super) index: Vec<Vec<usize>>,
}

/// A client's settings and environment, from which the validators derive their bounds.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) nodes: usize,
    /// The node that is not in the client's list.
    pub(super) lacks: Option<usize>,
    pub(super) quorum: usize,
    pub(super) ephemeral: Ms,
    pub(super) node_timeout: Ms,
    pub(super) poll: Ms,
    /// `retry_delay` and `retry_count`.
    pub(super) retry: Ms,
    pub(super) attempts: u32,
    /// The same for all clients.
    pub(super) grace: Ms,
    /// `clock_drift_factor`, in thousandths.
    pub(super) drift: u64,
    /// The longest delay of a message on a healthy link.
    pub(super) delay: Ms,
    /// `fifo_queue_length`.
    pub(super) room: u64,
    /// The percentage of nodes that cannot push to the client.
    pub(super) polled: u64,
}

impl Settings {
    /// How many nodes are in the client's list.
    pub(super) fn listed(&self) -> usize {
        self.nodes - usize::from(self.lacks.is_some())
    }

    /// The largest clock skew at which tokens still rise when nodes lose data (S2).
    pub(super) fn clocks_apart(&self) -> Ms {
        (self.grace / 2).saturating_sub(1000)
    }

    /// How far a node may lag behind a healthy client: a keep-alive, a poll, and one lost request.
    pub(super) fn slack(&self) -> Ms {
        self.ephemeral / 3 + 2 * self.poll + 2 * self.node_timeout + 4 * self.delay
    }

    /// The longest round trip on a healthy link, plus the timer granularity.
    pub(super) fn round_trip(&self) -> Ms {
        2 * self.delay + 1
    }

    /// How soon a lease must be on all nodes: a split vote takes eight round trips (L3), and a
    /// repair takes two.
    pub(super) fn few(&self) -> Ms {
        10 * self.round_trip() + 2
    }

    /// The lease period for `ttl`.
    pub(super) fn period(&self, ttl: Ms) -> Ms {
        ttl.min(self.grace)
    }

    pub(super) fn waiter_ttl(&self, ttl: Ms) -> Ms {
        self.ephemeral.min(self.period(ttl))
    }

    /// The validity of a lease of `ttl`.
    pub(super) fn valid(&self, ttl: Ms) -> Ms {
        self.period(ttl)
            .saturating_sub(self.period(ttl) * self.drift / 1000 + 2)
    }

    /// When the client is certain to count a node that started at `started`. Servers report their
    /// uptime in whole seconds.
    pub(super) fn counts_from(&self, started: Ms) -> Ms {
        if started == 0 {
            0
        } else {
            started + self.grace * (1000 + self.drift) / 1000 + 2000
        }
    }

    /// Whether a round trip to a healthy node fits within `node_timeout`, and three times within
    /// the validity of a lease of `ttl`.
    pub(super) fn answers_in_time(&self, ttl: Ms) -> bool {
        // The margin covers timer granularity and rounding to milliseconds.
        self.round_trip() + 8 < self.node_timeout.min(self.valid(ttl) / 3)
    }

    /// Whether three round trips fit within the waiter ttl for `ttl`, after allowing for drift.
    pub(super) fn waits_in_time(&self, ttl: Ms) -> bool {
        self.answers_in_time(self.waiter_ttl(ttl))
    }

    /// The maximum of each setting.
    pub(super) fn max(&self, other: &Self) -> Self {
        Self {
            nodes: self.nodes,
            lacks: None,
            quorum: self.quorum,
            grace: self.grace,
            ephemeral: self.ephemeral.max(other.ephemeral),
            node_timeout: self.node_timeout.max(other.node_timeout),
            poll: self.poll.max(other.poll),
            retry: self.retry.max(other.retry),
            attempts: self.attempts.max(other.attempts),
            drift: self.drift.max(other.drift),
            delay: self.delay.max(other.delay),
            room: self.room.max(other.room),
            polled: self.polled.max(other.polled),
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
    /// The initial ttl, which also bounds the waiter ttl.
    pub(super) first: Ms,
    /// The ttl of its renewals.
    pub(super) ttl: Ms,
    /// The longest ttl that it ever requested.
    pub(super) longest: Ms,
    /// The renewal interval, if the guard renews its lease.
    pub(super) renews: Option<Ms>,
    /// How far one node may lag behind the others because renewal was stopped.
    pub(super) lag: Ms,
    /// Whether the guard may end without a fault: by `max_hold`, or because renewal was stopped for
    /// too long.
    pub(super) limited: bool,
    /// When the call began, when it got its guard, and when its ttl or renewal last changed.
    pub(super) asked: Ms,
    pub(super) had: Option<Ms>,
    pub(super) changed: Ms,
    /// The last moment at which its guard was seen to be valid.
    pub(super) valid: Ms,
    /// Whether its future is currently not being polled.
    pub(super) idle: bool,
    /// Whether it is a reader or requests permits.
    pub(super) shared: bool,
    /// The number of permits requested, and the limit.
    pub(super) permits: Option<(u32, u32)>,
    /// Whether it is part of a `lock_all`.
    pub(super) several: bool,
}

impl Call {
    /// How soon a renewing call contacts a node that has lost its key. At the latest, it renews
    /// after a third of its longest ttl.
    pub(super) fn knows_after(&self) -> Option<Ms> {
        self.renews.map(|every| every.max(self.longest / 3))
    }

    pub(super) fn new(client: usize, resource: usize, kind: Kind, ttl: Ms) -> Self {
        Self {
            client,
            resource,
            kind,
            first: ttl,
            ttl,
            longest: ttl,
            renews: Some(ttl / 3),
            lag: 0,
            limited: false,
            asked: 0,
            had: None,
            changed: 0,
            valid: 0,
            idle: false,
            shared: false,
            permits: None,
            several: false,
        }
    }

    /// Records that renewal has stopped.
    pub(super) fn stopped(&mut self) {
        let behind = self.knows_after().unwrap_or(0);
        self.lag = self.lag.max(behind);
        self.renews = None;
    }

    /// Records a successful extend by `ttl`. The renewal interval follows the new ttl.
    pub(super) fn extended(&mut self, ttl: Ms) {
        self.ttl = ttl;
        self.renews = self.renews.map(|every| every.max(ttl / 3));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Lock,
    TryLock,
    Enqueue,
}

#[derive(Clone, Debug)]
pub(super) struct Note {
    pub(super) at: Ms,
    pub(super) what: What,
}

/// An event. In the events of a call, the first field is the call's number.
#[allow(dead_code)] // Some fields are only printed, in failure reports.
#[derive(Clone, Debug)]
pub(super) enum What {
    // The workload's side.
    Asks(u16),
    /// `enqueue` returned a ticket.
    Recorded(u16),
    /// A future that waits for its turn is polled, or was dropped while the ticket is kept.
    Polled(u16),
    Unpolled(u16),
    /// A guard was handed out with this fencing token.
    Had(u16, u64),
    NotHad(u16),
    /// `run` has begun its work.
    Works(u16),
    Failed(u16, String),
    /// The call was dropped, or left the queue, before it had a guard.
    Given(u16),
    /// The call is never polled again, although it may have been granted.
    Forgotten(u16),
    /// The guard's release or drop begins.
    Releases(u16),
    /// `release` or `leave` returned success.
    Confirmed(u16),
    /// The guard was seen to be no longer valid.
    Over(u16),
    // The nodes' side.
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
    },
    /// Neither vote nor ticket is left on `node`.
    Out {
        call: u16,
        node: usize,
        why: Out,
    },
    // The world's side.
    Fault(&'static str, String),
    /// A node's clock was stepped forward.
    ClockMoved(usize),
    /// The scenario of this name begins.
    Plays(String),
    /// A scenario drops everything between a client and a node, or stops doing so.
    Cut {
        client: usize,
        node: usize,
        is_cut: bool,
    },
    Paused(usize),
    Resumed(usize),
    Crashed(usize),
    /// These calls broke a promise, in the way described.
    Broken(&'static str, Vec<u16>, String),
}

/// Why a vote or a place is gone from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Out {
    /// The call's own request removed it.
    Own,
    /// The vote or the place expired `ago` ms before the node's next command revealed it. The
    /// client had been alive, with a healthy link to the node, for `healthy` ms.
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
            | Self::Had(call, _)
            | Self::NotHad(call)
            | Self::Works(call)
            | Self::Failed(call, _)
            | Self::Given(call)
            | Self::Forgotten(call)
            | Self::Releases(call)
            | Self::Confirmed(call)
            | Self::Over(call)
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

impl History {
    pub(super) fn call(&self, call: u16) -> &Call {
        &self.calls[usize::from(call)]
    }

    /// The call that the request `id` for `resource` belongs to.
    pub(super) fn owner(&self, id: &str, resource: usize) -> Option<u16> {
        let first = call_of(id)?;
        let mut calls = self.calls.iter().skip(first.into());
        Some(first + calls.position(|call| call.resource == resource)? as u16)
    }

    /// How many of the two calls are shared.
    pub(super) fn readers(&self, calls: [u16; 2]) -> usize {
        calls
            .into_iter()
            .filter(|call| self.call(*call).shared)
            .count()
    }

    /// The settings of the client that made the call.
    pub(super) fn settings_of(&self, call: u16) -> &Settings {
        &self.own[self.call(call).client]
    }

    /// The notes on one call.
    pub(super) fn of(&self, call: u16) -> impl Iterator<Item = &Note> {
        let places = self.index[usize::from(call)].iter();
        places.map(|place| &self.notes[*place])
    }

    /// All calls, by number.
    pub(super) fn numbered(&self) -> impl Iterator<Item = (u16, &Call)> {
        self.calls
            .iter()
            .enumerate()
            .skip(1)
            .map(|(number, call)| (number as u16, call))
    }

    /// Builds the index. Call this when the run is over.
    pub(super) fn close(&mut self) {
        self.index = vec![Vec::new(); self.calls.len()];
        for (place, note) in self.notes.iter().enumerate() {
            for call in note.what.calls() {
                self.index[usize::from(call)].push(place);
            }
        }
    }

    /// Describes how a violation came about: the events of its calls, and the faults in that time.
    pub(super) fn account(&self, violation: &Violation) -> String {
        let Violation { calls, at, .. } = violation;
        let first = |call: &u16| self.of(*call).next().map(|note| note.at);
        let from = calls.iter().filter_map(first).min().unwrap_or(0);
        let mut told = String::new();
        // `FULL` prints all events, not only those of these calls.
        let full = std::env::var("FULL").is_ok();
        let from = if full { 0 } else { from };
        let told_of: Vec<u16> = if full {
            self.numbered().map(|(call, _)| call).collect()
        } else {
            calls.clone()
        };
        for call in &told_of {
            let own = self.own.get(self.call(*call).client);
            let _ = writeln!(told, "  call {call}: {:?}, {own:?}", self.call(*call));
        }
        for Note { at: when, what } in &self.notes {
            let about = what.calls();
            let concerns = about.iter().any(|call| calls.contains(call))
                || full
                || matches!(what, What::Plays(_))
                || matches!(what, What::Fault(_, on) if on.ends_with("in this run"))
                || about.is_empty() && *when >= from;
            if concerns && *when <= *at {
                let _ = writeln!(told, "  {when:>6} ms {what:?}");
            }
        }
        told
    }
}

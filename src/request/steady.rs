//! Steady requests, which only repeat one renewal or keep-alive on every node.
//!
//! A [`Steady`] holds what the client needs to send that command and check the answers without touching the request.
//! The request catches up later, when its cohort dissolves. See `client::cohort`.

use std::time::Duration;

use crate::{
    event::{Event, EventKind, Subject},
    message::{Answer, Command, Enqueued, Extended, Incarnation, Reply},
    quorum::NodeIndex,
    request::{Cx, Outgoing, Phase, Renewal, Request, due::next, node_state::NodeState},
    time::Time,
};

/// The timing of a steady request's command. Requests with the same cadence can share their calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cadence {
    pub(crate) timeout: Duration,
    pub(crate) waiter_ttl: Duration,
    /// How long a confirmed vote or place can be trusted, from when the command was sent.
    pub(crate) validity: Duration,
    is_lease: bool,
}

/// The times by which a round must end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// When the first vote or place expires.
    pub(crate) kept_until: Time,
    /// When `max_hold` or `long_hold` is reached.
    pub(crate) timer: Option<Time>,
}

/// What a steady request sends, and which answer it expects.
#[derive(Debug)]
pub(crate) struct Steady {
    pub(crate) command: Command,
    pub(crate) cadence: Cadence,
    pub(crate) limits: Limits,
    ticket: Option<u64>,
    position: u64,
}

/// When a call was sent, and on which connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) at: Time,
    pub(crate) connection: Incarnation,
}

impl Cadence {
    /// If a round starts `now`, returns when the next one is due; `None` if a limit comes first.
    pub(crate) fn next_round(self, limits: Limits, now: Time) -> Option<Time> {
        let round = next(now, self.validity / 3);
        let is_in_time = round < limits.kept_until && limits.timer.is_none_or(|it| round <= it);
        is_in_time.then_some(round)
    }
}

impl Steady {
    /// Whether a reply changes nothing but the expiry of the vote or place, so that the request stays steady.
    pub(crate) fn is_confirmed_by(&self, reply: Reply, next_round: Time, cx: Cx<'_>) -> bool {
        match (&self.command, reply) {
            (Command::Extend(asked), Reply::Extended(Extended::Stands { seq })) => {
                seq >= asked.token && cx.servers.is_plausible(seq, cx.now)
            }
            (
                Command::Enqueue(asked),
                Reply::Enqueued(reply @ Enqueued::Waiting { number, ahead, holder_ttl, .. }),
            ) => {
                // A waiter must poll when the holder's lease ends (L2).
                let is_held = holder_ttl.is_some_and(|left| cx.now.plus(left) >= next_round);
                (Some(number), ahead) == (asked.number, self.position)
                    && is_held
                    && cx.servers.is_plausible(reply.counter(), cx.now)
            }
            _ => false,
        }
    }

    /// The event for a renewal that reached a quorum with `margin` left; `None` for a waiter.
    pub(crate) fn renewed(&self, margin: Duration) -> Option<Event> {
        let Command::Extend(asked) = &self.command else {
            return None;
        };
        let (resource, holder_id) = (asked.resource.clone(), asked.id.text().clone());
        let usual = self.cadence.validity - self.cadence.validity / 3;
        Some(Event {
            subject: Subject { resource, holder_id, ticket: self.ticket },
            kind: EventKind::Renewed { token: asked.token, margin, usual, ttl: asked.ttl },
        })
    }
}

impl Request {
    /// Describes the request if it is steady and its command is due.
    pub(crate) fn steady(&self, cx: Cx<'_>) -> Option<Steady> {
        let is_steady = |(index, node)| self.is_steady_on(index, node, cx);
        if self.asks_by.is_some() || !self.nodes.iter().enumerate().all(is_steady) {
            return None;
        }
        let due = (0..self.nodes.len()).find(|index| self.is_due(*index, cx))?;
        let (command, timeout) = self.command(due, cx)?;
        let (lease, waiter_ttl) = (self.lease(), self.waiter_ttl());
        let validity = self.config.validity(if lease.is_some() { self.ttl } else { waiter_ttl });
        // A cohort calls every node. Do not join one if a node was refreshed recently, or a slow node would cause extra
        // calls to the others (L4).
        if self.nodes.iter().any(|node| cx.now.since(node.sent) < validity / 4) {
            return None;
        }
        let cadence = Cadence { timeout, waiter_ttl, validity, is_lease: lease.is_some() };
        let limits = Limits {
            kept_until: self.nodes.iter().filter_map(NodeState::kept_until).min()?,
            timer: lease.and_then(|lease| lease.next_timer()),
        };
        cadence.next_round(limits, cx.now)?;
        Some(Steady { command, cadence, limits, ticket: self.number, position: self.position })
    }

    fn is_steady_on(&self, index: NodeIndex, node: &NodeState, cx: Cx<'_>) -> bool {
        let has = match &self.phase {
            Phase::Held(lease) => {
                lease.renewal == Renewal::EveryThird
                    && !lease.is_awaited_on(node)
                    && node.stands(cx.now)
                    && node.has_full_ttl()
            }
            // The first waiter polls more often, and so does a waiter whose caller is watching its position.
            Phase::Waiting if self.position > 0 && !self.followed && !self.is_try_lock() => {
                node.number == self.number
                    && node.place().is_some_and(|place| place.ahead == self.position)
            }
            _ => false,
        };
        let connection = cx.servers.incarnation(index).filter(|connection| connection.pushes);
        has && connection.is_some_and(|connection| node.is_idle(connection.run, cx.now))
    }

    /// Records that the steady command is in flight to a node, and returns it.
    pub(crate) fn catch_up_on_call(
        &mut self,
        node: NodeIndex,
        steady: &Steady,
        sent: Sent,
    ) -> Outgoing {
        self.trace("took over a cohort's call in flight");
        self.note_steady_sent(node, steady, sent)
    }

    /// Records a call whose answer confirmed the steady command at `cx.now`. Earlier rounds need not be recorded,
    /// provided that each was confirmed before the vote or place expired.
    pub(crate) fn catch_up_on_answer(
        &mut self,
        node: NodeIndex,
        steady: &Steady,
        sent: Sent,
        answer: Answer<Reply>,
        cx: Cx<'_>,
    ) {
        self.trace("caught up on a cohort's answer");
        let outgoing = self.note_steady_sent(node, steady, sent);
        let probation = self.probation(outgoing.node, Some(&answer), cx);
        let Some(node) = self.nodes.get_mut(outgoing.node) else {
            return;
        };
        node.end(outgoing.serial, cx.now, true);
        match (&outgoing.command, answer.read(Reply::extended), answer.read(Reply::enqueued)) {
            (Command::Extend(asked), Ok(answer), _) => {
                // The cohort renewed this vote without a gap. Pass `Time::ORIGIN`, so that its old expiry and the
                // restart grace are ignored. Probation does not apply either.
                node.on_extended(&answer, asked, Time::ORIGIN, &self.config, Time::ORIGIN);
            }
            (Command::Enqueue(asked), _, Ok(answer)) => {
                let waiter_ttl = outgoing.waiter_ttl;
                node.on_enqueued(cx.now, self.longest, asked, &answer, waiter_ttl, &self.config);
                node.probation = probation;
            }
            _ => {}
        }
        self.skip_renewal_event();
    }

    fn note_steady_sent(&mut self, node: NodeIndex, steady: &Steady, sent: Sent) -> Outgoing {
        let outgoing = self.outgoing(node, steady.command.clone(), steady.cadence.timeout);
        self.note_sent(&outgoing, Some(sent.connection), sent.at);
        outgoing
    }
}

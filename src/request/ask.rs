//! Schedules a request's commands, records them as sent, and handles its timers.

use std::time::Duration;

use crate::{
    error::NodeError,
    event::EventKind,
    message::{Command, Enqueue, Extend, Incarnation},
    quorum::{Majority, NodeIndex},
    request::{Cx, Outgoing, Phase, Request, Urgency, node_state::NodeState},
    time::Time,
};

impl Request {
    /// Calls `queue` for each node that is due. The node stays queued until its command is [sent](Self::next_command).
    pub(crate) fn take_due(&mut self, cx: Cx<'_>, mut queue: impl FnMut(NodeIndex, Urgency)) {
        self.tick(cx);
        for index in 0..self.nodes.len() {
            if self.is_due(index, cx) {
                let urgency = self.urgency(index, cx.now);
                self.nodes[index].queued = Some(urgency);
                queue(index, urgency);
            }
        }
    }

    fn is_due(&self, index: NodeIndex, cx: Cx<'_>) -> bool {
        self.node_due(index, cx).is_some_and(|due| due <= cx.now)
    }

    pub(super) fn urgency(&self, index: NodeIndex, now: Time) -> Urgency {
        let kept = self.nodes.get(index).and_then(NodeState::kept_until);
        match self.phase {
            Phase::Granted { .. } | Phase::Fencing { .. } | Phase::Held(_) => {
                let until = kept.unwrap_or_else(|| self.valid_until(now));
                let by = until.minus(self.config.timeout(self.ttl));
                Urgency::Keep { by }
            }
            Phase::Waiting => {
                // The request may still have an earlier place on this node.
                let until = kept.unwrap_or_else(|| now.plus(self.waiter_ttl() / 2));
                let by = until.minus(self.keep_alive_timeout());
                Urgency::Keep { by }
            }
            Phase::Asking | Phase::NoRoom | Phase::Ended(_) | Phase::Parked => Urgency::Ask,
        }
    }

    /// Whether the waiter ttl is so short that keep-alives get less than `node_timeout`.
    pub(super) fn has_short_timeout(&self) -> bool {
        self.keep_alive_timeout() < self.config.node_timeout
    }

    /// The timeout is up to two thirds of the waiter ttl, so that a waiter whose ttl is close to the round trip still
    /// learns of its turn.
    pub(super) fn keep_alive_timeout(&self) -> Duration {
        self.config.node_timeout.min(self.waiter_ttl() * 2 / 3)
    }

    /// Builds the command for a dequeued node, and records it as sent. Returns `None` if the node is no longer due.
    pub(crate) fn next_command(&mut self, index: NodeIndex, cx: Cx<'_>) -> Option<Outgoing> {
        self.nodes.get_mut(index)?.queued = None;
        if !self.is_due(index, cx) {
            return None;
        }
        let (command, timeout) = self.command(index, cx)?;
        self.last_serial = self.last_serial.wrapping_add(1);
        let (serial, waiter_ttl) = (self.last_serial, self.waiter_ttl());
        let outgoing = Outgoing { node: index, serial, timeout, waiter_ttl, command };
        self.note_sent(&outgoing, cx.servers.incarnation(index), cx.now);
        Some(outgoing)
    }

    /// Records that a command is resent because `error` kept it from running. Returns false if it is no longer wanted
    /// and must not be sent.
    pub(crate) fn resend(&mut self, outgoing: &Outgoing, error: &NodeError, cx: Cx<'_>) -> bool {
        if let Some(node) = self.nodes.get_mut(outgoing.node) {
            node.give_back_ended(outgoing.serial, Some(error));
        }
        if !self.wants(outgoing) {
            if let Some(node) = self.nodes.get_mut(outgoing.node)
                && node.end(outgoing.serial, cx.now, true)
            {
                node.fail(error.clone());
            }
            return false;
        }
        self.note_sent(outgoing, cx.servers.incarnation(outgoing.node), cx.now);
        true
    }

    /// Whether the answer to a command is still awaited.
    pub(crate) fn wants(&self, outgoing: &Outgoing) -> bool {
        let node = self.nodes.get(outgoing.node);
        let awaited = node.is_some_and(|node| node.awaits(outgoing.serial));
        let releases = matches!(self.phase, Phase::Ended(_) | Phase::Parked);
        awaited && (!releases || matches!(outgoing.command, Command::Release(_)))
    }

    fn note_sent(&mut self, outgoing: &Outgoing, connection: Option<Incarnation>, now: Time) {
        // The node checks the deadline against its own clock. The client's estimate of that clock may be off by
        // `clock_uncertainty`. The deadline that is sent makes up for any error beyond one `node_timeout`.
        let node_timeout = self.config.node_timeout;
        let doubt = connection
            .map_or(node_timeout, |connection| connection.clock_uncertainty.min(node_timeout));
        let until = now.plus(outgoing.timeout).plus(doubt);
        if let Command::Enqueue(Enqueue { ttl, .. }) | Command::Extend(Extend { ttl, .. }) =
            &outgoing.command
        {
            let expires = until.plus(self.config.by_a_slow_clock(*ttl));
            self.expires = self.expires.max(expires);
        }
        let Some(node) = self.nodes.get_mut(outgoing.node) else {
            return;
        };
        node.keep_id(connection.is_none_or(|connection| connection.pushes));
        // A node that cannot push may be a supplied connection, which can take a command to a later run of the server.
        let connection = connection.filter(|connection| connection.pushes);
        if outgoing.command.takes_back() {
            let run = connection.map_or(0, |connection| connection.run);
            node.give_back_sent(outgoing.serial, until, run, now);
        }
        if let Command::Release(_) = outgoing.command {
            node.send_release(outgoing.serial);
            return;
        }
        let grants_until = outgoing.command.can_grant().then_some(until);
        node.send(outgoing.serial, grants_until, connection, now);
    }

    /// When the ticker must next process this request; `None` if nothing is scheduled.
    pub(crate) fn due(&self, cx: Cx<'_>) -> Option<Time> {
        let now = cx.now;
        let nodes = (0..self.nodes.len()).filter_map(|index| self.node_due(index, cx));
        let nodes = nodes.min();
        let own = match &self.phase {
            Phase::Asking => self.parks_at(),
            Phase::Parked => self.rests_until,
            Phase::NoRoom | Phase::Waiting => None,
            Phase::Granted { since } | Phase::Fencing { since, done: true, .. } => {
                Some(since.plus(self.waiter_ttl()))
            }
            Phase::Fencing { done: false, .. } if self.is_fencing_over(cx) => Some(now),
            // A command in flight may still be answered.
            Phase::Fencing { done: false, .. } => self.majority(cx).map(Majority::until),
            Phase::Held(_) => Some(self.valid_until(now)),
            Phase::Ended(_) => (!self.is_clean() && now < self.expires).then_some(self.expires),
        };
        let asks_by = self.asks_by.filter(|_| self.needs_polling());
        nodes.into_iter().chain(own).chain(asks_by).min()
    }

    /// Applies the transitions that depend only on time.
    fn tick(&mut self, cx: Cx<'_>) {
        let now = cx.now;
        self.check_caller(cx);
        match self.phase {
            Phase::Asking if self.parks_at().is_some_and(|at| at <= now) => {
                self.trace("the first round has failed, and nobody asks again");
                self.park();
            }
            Phase::Granted { since } | Phase::Fencing { since, done: true, .. }
                if now.since(since) >= self.waiter_ttl() =>
            {
                let granted = now.since(since);
                self.emit(EventKind::Unpolled { granted });
                self.keep_number();
                self.waste_turn(cx);
                self.park();
            }
            Phase::Fencing { done: false, .. } if self.is_fencing_over(cx) => {
                self.rejoin_line(now);
            }
            Phase::Parked if self.rests_until.is_some_and(|until| until <= now) => {
                self.end_rest(cx);
            }
            Phase::Held(_) => self.check_lease(now),
            Phase::Waiting if self.waits_for_grace(cx) => {
                self.progress = now;
                if !std::mem::replace(&mut self.told_of_grace, true) {
                    let nodes = cx.servers.in_grace(now);
                    self.emit(EventKind::InGrace { nodes });
                }
                self.evaluate(cx);
            }
            _ => {}
        }
    }

    /// When a failed first round is withdrawn unless the caller retries. Its votes and places on a minority would block
    /// other requests (C4).
    fn parks_at(&self) -> Option<Time> {
        let open = self.is_asking() || !self.nodes.iter().any(NodeState::may_know);
        let last = self.nodes.iter().map(|node| node.ended).max()?;
        (!open).then(|| last.plus(self.waiter_ttl()))
    }
}

//! Handles a request's answers, pushes and reconnects.

use crate::{
    error::NodeError,
    event::EventKind,
    message::{Answer, Command, Enqueue, Enqueued, Extend, Extended, Released, Reply},
    quorum::NodeIndex,
    request::{Cx, Outgoing, Phase, Request, node_state::NodeState},
    time::Time,
};

impl Request {
    /// Handles a command's answer or failure.
    pub(crate) fn on_reply(
        &mut self,
        outgoing: &Outgoing,
        cx: Cx<'_>,
        outcome: Result<Answer<Reply>, NodeError>,
    ) {
        if let Some(node) = self.nodes.get_mut(outgoing.node) {
            node.give_back_ended(outgoing.serial, outcome.as_ref().err());
        }
        let outcome = self.unless_overtaken(outgoing, outcome, cx);
        match &outgoing.command {
            Command::Enqueue(enqueue) => {
                let outcome = outcome.and_then(|answer| answer.read(Reply::enqueued));
                self.on_enqueued(outgoing, enqueue, cx, outcome);
            }
            Command::Extend(extend) => {
                let outcome = outcome.and_then(|answer| answer.read(Reply::extended));
                self.on_extended(outgoing, extend, cx, outcome);
            }
            Command::Release(_) => {
                let outcome = outcome.and_then(|answer| answer.read(Reply::released));
                self.on_released(outgoing, cx, outcome);
            }
        }
    }

    fn on_enqueued(
        &mut self,
        outgoing: &Outgoing,
        enqueue: &Enqueue,
        cx: Cx<'_>,
        outcome: Result<Answer<Enqueued>, NodeError>,
    ) {
        let now = cx.now;
        self.detect_loss(now);
        let probation = self.probation(outgoing.node, outcome.as_ref().ok(), cx);
        let Some(node) = finish_command(&mut self.nodes, outgoing, cx, &outcome) else {
            return;
        };
        match outcome {
            Ok(answer) if answer.value.is_endless() => node.fail(NodeError::NotALock),
            Ok(answer) => {
                let had_vote = node.vote().is_some();
                let (ttl, waiter_ttl) = (self.longest, outgoing.waiter_ttl);
                let overtaken =
                    node.on_enqueued(now, ttl, enqueue, &answer, waiter_ttl, &self.config);
                node.probation = probation;
                let has_vote = node.vote().is_some();
                if matches!(answer.value, Enqueued::Voted { .. }) {
                    self.trace_late_vote();
                }
                if overtaken {
                    self.trace("a push came before its answer");
                }
                if has_vote && !had_vote {
                    self.on_first_vote(answer.value.counter(), now);
                }
            }
            Err(error) => {
                // `Late` is not a miss: the node did answer, and the command will be retried.
                let missed = error != NodeError::Late;
                node.fail(error);
                if missed {
                    self.note_miss(outgoing, now);
                }
            }
        }
        self.warn_if_not_a_lock(outgoing.node);
        self.wake_if_ended(now);
        self.move_up(now);
        self.evaluate(cx);
        self.news.wake |= self.first_round_failed() || self.lease().is_some();
    }

    fn warn_if_not_a_lock(&mut self, index: NodeIndex) {
        let failure = self.nodes.get(index).and_then(|node| node.failure.as_deref());
        if failure == Some(&NodeError::NotALock) {
            self.emit(EventKind::NotALock { node: index });
        }
    }

    fn trace_late_vote(&mut self) {
        match self.phase {
            Phase::Ended(_) => self.trace("a vote came after the end"),
            Phase::Granted { .. } | Phase::Fencing { .. } | Phase::Held(_) => {
                self.trace("a vote came after the verdict");
            }
            Phase::Asking | Phase::NoRoom | Phase::Waiting | Phase::Parked => {}
        }
    }

    fn on_extended(
        &mut self,
        outgoing: &Outgoing,
        extend: &Extend,
        cx: Cx<'_>,
        outcome: Result<Answer<Extended>, NodeError>,
    ) {
        let now = cx.now;
        // A late answer must not revive an expired lease.
        self.detect_loss(now);
        let probation = self.probation(outgoing.node, outcome.as_ref().ok(), cx);
        let before = self.lease().zip(self.nodes.get(outgoing.node));
        let is_routine =
            before.is_some_and(|(lease, node)| node.stands(now) && !lease.is_awaited_on(node));
        let Some(node) = finish_command(&mut self.nodes, outgoing, cx, &outcome) else {
            return;
        };
        let had_vote = node.vote().is_some();
        match outcome {
            Ok(answer) => {
                let grace = self.config.validity(self.config.restart_grace);
                let earliest_grace_end = cx.servers.earliest_grace_end(&answer.incarnation, grace);
                node.on_extended(&answer, extend, earliest_grace_end, &self.config, now);
                node.probation = probation;
            }
            Err(error) => node.fail(error),
        }
        let found_gone = node.is_gone() && had_vote;
        let is_renewed = is_routine && node.stands(now) && node.failure.is_none();
        self.wake_if_ended(now);
        self.on_fenced(cx);
        if self.lease().is_some() {
            if found_gone {
                self.spread_doubt(outgoing.node);
            }
            self.note_renewal(now);
            self.check_lease(now);
            // A caller may await an extension or a check. `lost` must reset its timer if the validity has become
            // shorter (S3), which a routine renewal cannot cause.
            self.news.wake |= !is_renewed;
        }
    }

    fn on_released(
        &mut self,
        outgoing: &Outgoing,
        cx: Cx<'_>,
        outcome: Result<Answer<Released>, NodeError>,
    ) {
        let grace = self.config.validity(self.config.restart_grace);
        let earliest_grace_end =
            |answer: &Answer<Released>| cx.servers.earliest_grace_end(&answer.incarnation, grace);
        let earliest_grace_end = outcome.as_ref().map_or(Time::ORIGIN, earliest_grace_end);
        let Some(node) = self.nodes.get_mut(outgoing.node) else {
            return;
        };
        if node.on_released(outgoing.serial, cx.now, earliest_grace_end, outcome) {
            self.news.wake |= self.tally(cx.now).is_some();
        }
    }

    /// Turns an answer into an error if the node has since reconnected, because the answer may describe an earlier run
    /// of the server (S5, L5). Releases are exempt, since they track their own connection.
    fn unless_overtaken<T>(
        &self,
        outgoing: &Outgoing,
        outcome: Result<Answer<T>, NodeError>,
        cx: Cx<'_>,
    ) -> Result<Answer<T>, NodeError> {
        let answer = outcome?;
        let newest = cx.servers.incarnation(outgoing.node).map(|now| now.epoch);
        let overtaken = newest.is_some_and(|epoch| epoch > answer.incarnation.epoch);
        match outgoing.command {
            Command::Enqueue(_) | Command::Extend(_) if overtaken => Err(NodeError::Broken),
            _ => Ok(answer),
        }
    }

    /// Puts the other votes in doubt when one is gone, since the same fault may have removed them too. Otherwise,
    /// unconfirmed votes could justify one repair after another, and revive a lease that had lost its quorum.
    fn spread_doubt(&mut self, gone: NodeIndex) {
        let others = self.nodes.iter_mut().enumerate();
        for (_, node) in others.filter(|(index, _)| *index != gone) {
            node.doubt();
        }
    }

    /// Handles a pushed vote, or a prompt to poll if `waiter_end` is 0.
    pub(crate) fn on_push(
        &mut self,
        node: NodeIndex,
        id: &str,
        waiter_end: u64,
        seq: u64,
        cx: Cx<'_>,
    ) {
        let now = cx.now;
        // `try_lock` never queues, so it ignores pushes until it holds the lock.
        let attempts = self.is_try_lock() && self.lease().is_none();
        if **self.id.text() != *id || attempts {
            return;
        }
        self.detect_loss(now);
        if waiter_end == 0 {
            self.ask_again(node);
            return;
        }
        let Some(node) = self.nodes.get_mut(node) else {
            return;
        };
        self.latest_vote = self.latest_vote.max(seq);
        if !node.on_push(waiter_end, seq, &self.config, now) {
            // The push names a place that this client does not know. Only the node can tell whether the vote still
            // stands.
            node.urgent = true;
            self.trace("a push matches no known waiter ttl");
            return;
        }
        (self.voted_at, self.vote_serial) = (now, self.last_serial);
        if !matches!(self.phase, Phase::Asking | Phase::NoRoom | Phase::Waiting) {
            // The vote counts from now on, and a holder soon extends it to the full ttl.
            self.trace("a push came after the verdict");
            return;
        }
        self.evaluate(cx);
    }

    /// Handles a reconnect, after which the request's state on that node must be confirmed.
    pub(crate) fn on_reconnect(&mut self, node: NodeIndex) {
        self.reopen_first_round(node);
        let counted =
            matches!(self.phase, Phase::Granted { .. } | Phase::Fencing { .. } | Phase::Held(_));
        let (asking, ended) = (matches!(self.phase, Phase::Asking), self.has_ended());
        let no_room = self.waits_for_room();
        // End any rest, since a quorum may be reachable again.
        self.rests_until = self.rests_until.map(|_| Time::ORIGIN);
        let Some(node) = self.nodes.get_mut(node) else {
            return;
        };
        node.end_release_pause();
        if asking {
            // A first-round command in flight fails by itself, but an answer already received needs confirming (L5).
            if node.ahead().is_some() {
                node.doubt();
            }
            return;
        }
        if ended {
            // Keep the belief, which is needed to interpret the answer to the release.
            node.abandon();
            return;
        }
        let had_vote = node.vote().is_some();
        if counted {
            node.abandon();
            node.doubt();
            if matches!(self.phase, Phase::Held(_)) {
                // A failure on the old connection must not delay the next command.
                node.failure = None;
            }
        } else {
            node.forget();
        }
        // Without a vote there, the request only needs room, which the first request in the overflow asks for.
        node.urgent &= had_vote || !no_room;
        if counted {
            self.trace("a new connection puts a counted vote in doubt");
        }
    }

    /// Asks a node again that is connected once more, if the first round is still open. In a long burst, another
    /// node may fail before the request has been sent to it (L1).
    fn reopen_first_round(&mut self, index: NodeIndex) {
        if matches!(self.phase, Phase::Asking)
            && !self.first_round_failed()
            && let Some(node) = self.nodes.get_mut(index)
            && matches!(node.failure.as_deref(), Some(NodeError::Down(_) | NodeError::TimedOut))
        {
            (node.failure, node.ended_serial, node.urgent) = (None, 0, true);
        }
    }

    /// A caller awaiting the release may have been waiting only for this answer.
    fn wake_if_ended(&mut self, now: Time) {
        self.news.wake |= self.has_ended() && self.tally(now).is_some();
    }
}

/// Marks a command as ended and returns its node's state, or `None` if the command was not awaited.
fn finish_command<'a, T>(
    nodes: &'a mut [NodeState],
    outgoing: &Outgoing,
    cx: Cx<'_>,
    outcome: &Result<T, NodeError>,
) -> Option<&'a mut NodeState> {
    let node = nodes.get_mut(outgoing.node)?;
    // These commands never left the client.
    let unsent = matches!(outcome, Err(NodeError::Down(_) | NodeError::WrongServer(_)));
    node.end(outgoing.serial, cx.now, !unsent).then_some(node)
}

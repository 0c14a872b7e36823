//! How a request handles replies, pushes, reconnects and the passing of time.

use super::{Aside, Cx, End, Phase, Request, WAITING};
use crate::{
    error::{Cause, LeaseLost},
    proto::{
        event::EventKind,
        message::{Push, Reply},
        quorum::NodeIndex,
        scan::{self, Scan},
        time::Time,
        timing::RETURN_TIME,
        vote::{Standing, Vote},
    },
};

impl Request {
    /// Ends the open call to a node.
    pub(crate) fn handle_reply(
        &mut self,
        node: NodeIndex,
        reply: Result<Reply, Cause>,
        cx: Cx<'_>,
    ) {
        self.handle_timeout(cx);
        match reply {
            Ok(reply) => self.on_reply(node, reply, cx),
            Err(error) => self.votes[node].on_error(error),
        }
        // A flapping connection may be up again each time the caller polls.
        if self.checked.is_some() {
            self.note_outage(cx);
        }
        self.handle_timeout(cx);
    }

    /// Handles a push that came over the session `session_id`.
    pub(crate) fn handle_push(&mut self, node: NodeIndex, session_id: u64, push: Push, cx: Cx<'_>) {
        self.handle_timeout(cx);
        self.votes[node].on_push(push, session_id, self.id.period(), cx.now, cx.timing);
        self.handle_timeout(cx);
    }

    /// The node has a new connection. It may have restarted, or dropped the request's place (R4,
    /// R7).
    pub(crate) fn handle_reconnect(&mut self, node: NodeIndex) {
        self.votes[node].ask_again();
    }

    /// The client has a quorum of connections again, after an attempt to connect had failed.
    ///
    /// The nodes may have dropped earlier waiters whose clients are not back yet. A request that
    /// stood in a queue therefore gives them time to return, and then finds out whether it is
    /// outranked (F2).
    pub(crate) fn handle_return(&mut self, cx: Cx<'_>) {
        let stood_in_queue = self.waits() && self.position.is_some();
        // Connections that keep breaking must not put the turn off for ever (L1).
        if stood_in_queue && self.resumes <= cx.now {
            self.resumes = cx.now.plus(RETURN_TIME + cx.timing.timeout(self.ttl));
        }
    }

    /// Makes the transitions that follow from the present state and time.
    pub(crate) fn handle_timeout(&mut self, cx: Cx<'_>) {
        match &self.phase {
            Phase::Waiting { .. } => self.advance_waiter(cx),
            Phase::Aside(Aside::CutOff) => {
                let answers = |node: NodeIndex| {
                    self.votes[node].is_released() && self.failure(node, cx).is_none()
                };
                if cx.nodes.indices().filter(|node| answers(*node)).count() >= self.quorum().size()
                {
                    self.phase = WAITING;
                }
            }
            Phase::Held(lease) if lease.max_hold_end.is_some_and(|limit| limit <= cx.now) => {
                self.lose(LeaseLost::MaxHold, cx);
            }
            Phase::Held(lease) if self.lease_end(lease, cx.now) <= cx.now => {
                // A deleted vote is the cause if no quorum has confirmed the lease since.
                self.lose(
                    lease
                        .doubt
                        .map_or(LeaseLost::Expired, |_| LeaseLost::QuorumLost),
                    cx,
                );
            }
            Phase::Held(lease) => {
                let is_settled = lease
                    .doubt
                    .is_some_and(|doubt| self.confirmed(cx) >= Some(doubt));
                if let (Phase::Held(lease), true) = (&mut self.phase, is_settled) {
                    lease.doubt = None;
                }
            }
            Phase::Aside(Aside::Unpolled) | Phase::Ended(_) => {}
        }
    }

    fn on_reply(&mut self, node: NodeIndex, reply: Reply, cx: Cx<'_>) {
        let was_foreign =
            std::mem::replace(&mut self.is_foreign, matches!(reply, Reply::Foreign(_)));
        self.events
            .extend((self.is_foreign && !was_foreign).then_some(EventKind::Foreign));
        let reply = if let Reply::Foreign(actual) = reply {
            *actual
        } else {
            reply
        };
        let (valid_before, vote) = (self.valid_until(cx.now), &mut self.votes[node]);
        let was_valid = vote.validity(cx.now).is_some();
        vote.on_reply(&reply, cx.now, cx.timing);
        let was_deleted = was_valid && vote.validity(cx.now).is_none();
        let is_current = vote.replied_round == self.round;
        match (&mut self.phase, reply) {
            (
                Phase::Waiting { .. },
                Reply::Voted {
                    outranked: true, ..
                },
            ) => self.give_back(),
            (
                Phase::Waiting {
                    scan: Some(scan), ..
                },
                Reply::Voted {
                    owners: Some(list), ..
                },
            ) if is_current => {
                scan.add(node, list, cx.nodes.quorum());
            }
            (Phase::Held(_), Reply::Revoked) => self.let_expire(LeaseLost::Revoked, cx),
            (Phase::Held(_), Reply::Voted { .. }) => self.note_renewal(valid_before, cx),
            (Phase::Held(_), _) => self.on_denial(was_deleted, cx),
            _ => {}
        }
    }

    /// Gives back all votes, so that the earliest waiter can collect them (R2).
    fn give_back(&mut self) {
        self.votes.iter_mut().for_each(Vote::give_back);
        self.hint = None;
        self.events.push(EventKind::Split);
    }

    /// Handles a node's reply that the holder has no vote there (R7).
    fn on_denial(&mut self, was_deleted: bool, cx: Cx<'_>) {
        let forgotten = self.count(|vote| vote.is_forgotten(cx.now));
        if self.valid_until(cx.now).is_none() || forgotten >= self.quorum().size() {
            self.lose(LeaseLost::QuorumLost, cx);
        } else if was_deleted {
            // Whatever deleted this vote may have deleted others, and a repair would hide that.
            let round = self.ask_all();
            if let Phase::Held(lease) = &mut self.phase {
                lease.doubt = Some(round);
            }
        }
    }

    /// Reports a renewal once a quorum has replied. Each reply may advance the validity slightly,
    /// so only an advance of half an interval counts.
    fn note_renewal(&mut self, before: Option<Time>, cx: Cx<'_>) {
        let after = self.valid_until(cx.now);
        let (Phase::Held(lease), Some(before), Some(after)) = (&mut self.phase, before, after)
        else {
            return;
        };
        if lease.renews && after >= lease.renewed_until.plus(cx.timing.refresh(lease.ttl) / 2) {
            let (token, ttl) = (lease.token, cx.timing.period(lease.ttl));
            self.events.push(EventKind::Renewed {
                token,
                margin: before.since(cx.now),
                ttl,
            });
            lease.renewed_until = after;
        }
    }

    fn advance_waiter(&mut self, cx: Cx<'_>) {
        if self.is_try && self.is_blocked() && !self.may_see_a_pause(cx) {
            return self.end(End::NotFree, cx);
        }
        self.agree(cx);
        self.move_up(cx.now);
        self.advance_scan(cx);
        let (is_granted, waiter_ttl) =
            (self.grant(cx.now).is_some(), cx.timing.waiter_ttl(self.ttl));
        let Phase::Waiting { granted, .. } = &mut self.phase else {
            return;
        };
        *granted = is_granted.then(|| granted.unwrap_or(cx.now));
        if let Some(since) = granted.filter(|since| since.plus(waiter_ttl) <= cx.now) {
            self.stand_aside(
                Aside::Unpolled,
                EventKind::Unpolled {
                    granted: cx.now.since(since),
                },
            );
        } else if self.cut_off_at(cx).is_some_and(|at| at <= cx.now) {
            let timeout = cx.timing.timeout(self.ttl);
            self.stand_aside(
                Aside::CutOff,
                EventKind::CutOff {
                    timeout,
                    waiter_ttl,
                },
            );
        }
    }

    /// Takes the highest proposal as the ticket, once a quorum has made one. Any later request gets
    /// a higher ticket, because its quorum includes a node whose counter has reached ours (F1).
    fn agree(&mut self, cx: Cx<'_>) {
        let proposals = self.votes.iter().filter_map(|vote| match vote.standing {
            Standing::Voted {
                counter: ticket, ..
            }
            | Standing::Waiting { ticket, .. } => Some(ticket),
            _ => None,
        });
        if self.ticket.is_some() || proposals.clone().count() < self.quorum().size() {
            return;
        }
        self.ticket = proposals.max();
        // Time spent in the driver's send queues does not count as waiting (L1).
        let sent = self.votes.iter().filter_map(|vote| Some(vote.last()?.at));
        self.moved = self.quorum().earliest(sent).unwrap_or(cx.now);
        if cx.nodes.quorum_grace_end() > Some(cx.now) && !cx.nodes.is_starting(cx.now, cx.timing) {
            let left = |node| match cx.nodes.grace(node, cx.now)? {
                Cause::RestartGrace { left } => Some((node, left)),
                _ => None,
            };
            let nodes = Vec::from_iter(cx.nodes.indices().filter_map(left));
            self.events
                .extend((!nodes.is_empty()).then_some(EventKind::InGrace { nodes }));
        }
    }

    /// Notes how many waiters are ahead: the smallest number that a quorum of the nodes does not
    /// exceed.
    fn move_up(&mut self, now: Time) {
        let has_to_wait = || !self.is_try && self.votes.iter().any(Vote::is_denied);
        if self.ticket.is_none() || self.position.is_none() && !has_to_wait() {
            return;
        }
        let Some(position) = self
            .quorum()
            .earliest(self.votes.iter().filter_map(Vote::ahead))
        else {
            return;
        };
        match self.position.replace(position) {
            None => self.events.push(EventKind::InQueue { position }),
            // After an outage, earlier waiters return, and the position may rise first.
            Some(before) if position != before => self.moved = now,
            Some(_) => {}
        }
    }

    /// Begins, continues or abandons the scan of a request for permits. On a single node, a vote is
    /// the permit.
    fn advance_scan(&mut self, cx: Cx<'_>) {
        let Phase::Waiting { scan, .. } = &self.phase else {
            return;
        };
        let has_quorum = self.needs_scan() && self.valid_until(cx.now).is_some();
        let is_due = |scan: &Scan| self.next_scan(scan, cx).is_some_and(|at| at <= cx.now);
        let asks = has_quorum && scan.as_deref().is_none_or(is_due);
        let Phase::Waiting { scan, .. } = &mut self.phase else {
            return;
        };
        match scan {
            _ if !has_quorum => *scan = None,
            None => *scan = Some(Box::new(Scan::new(cx.now))),
            Some(scan) if asks => scan.next_round(cx.now),
            Some(_) => {}
        }
        if asks {
            self.round += 1;
            self.votes
                .iter_mut()
                .for_each(|vote| vote.is_prompted |= vote.failure.is_none());
        }
    }

    /// When the next round of a scan is due; `None` if the scan has passed, or a quorum has yet to
    /// reply.
    pub(super) fn next_scan(&self, scan: &Scan, cx: Cx<'_>) -> Option<Time> {
        let answered = self.count(|vote| vote.replied_round == self.round);
        if answered < self.quorum().size() || scan.has_room(self.listed()) {
            return None;
        }
        // Nearby nodes may reply without lists. A new round would discard the lists of distant
        // nodes, which are still needed.
        let is_complete = answered + self.failing(cx) >= self.votes.len();
        if !is_complete && scan.lists() < self.quorum().size() {
            return None;
        }
        Some(
            scan.next_round_at(is_complete)
                .min(scan.began.plus(cx.timing.poll(self.ttl))),
        )
    }

    /// Whether the nodes agree on the requests ahead of a try, and those leave no room for
    /// it (R11).
    fn is_blocked(&self) -> bool {
        let lists = self.votes.iter().filter_map(|vote| match &vote.standing {
            Standing::Waiting { in_front, .. } => in_front.as_ref(),
            _ => None,
        });
        let (own, size) = (self.listed(), self.quorum().size());
        lists.clone().count() >= size && {
            let in_front = scan::on_at_least(size, lists.flatten().map(|list| &**list));
            scan::weight_with(own, &in_front) > own.limit.into()
        }
    }

    /// If too many nodes are failing, when the waiter will have had no reply from a quorum for a
    /// whole waiter ttl (R2).
    pub(super) fn cut_off_at(&self, cx: Cx<'_>) -> Option<Time> {
        if !self.is_cut_off(cx) {
            return None;
        }
        let heard = self
            .quorum()
            .reached(self.votes.iter().map(|vote| vote.replied_at))?;
        let ahead = self.votes.iter().filter_map(Vote::ahead).min().unwrap_or(0);
        Some(
            heard
                .max(self.moved)
                .plus(cx.timing.waiter_ttl_behind(self.ttl, ahead)),
        )
    }

    fn stand_aside(&mut self, why: Aside, event: EventKind) {
        (self.phase, self.hint) = (Phase::Aside(why), None);
        self.events.push(event);
    }
}

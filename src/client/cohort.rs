//! Cohorts: steady requests that are renewed or kept alive as one.
//!
//! An idle client sends the same commands again and again. Passing each command and each answer through its request
//! would cost more than the calls themselves. So when many [steady](Request::steady) requests fall due together, they
//! form a cohort, which takes their place in the schedule and in the send queues. In each *round*, the cohort sends one
//! call to every node, and only checks that every answer confirms every member.
//!
//! A cohort makes no other decision. It *dissolves* as soon as an answer differs, a call fails, a connection changes, a
//! round is late, or a member is accessed through `Rows::row` or `Rows::change`. Each member then
//! [catches up](Cohort::catch_up): it records each node's last answer, and takes over the calls in flight.
//!
//! A round starts only if it is due to end before any vote or place expires. An answer that arrives after that end
//! dissolves the cohort. A cohort thus accepts an answer only while the previous votes are valid, and cannot revive a
//! lease (S3).

use std::sync::Arc;

use crate::{
    message::{Answer, Replies},
    quorum::{NodeIndex, Quorum},
    request::{Cadence, Cx, Limits, Outgoing, Request, Sent, Steady},
    time::Time,
};

/// The requests of a cohort, with their keys. Calls in flight share this.
#[derive(Debug)]
pub(super) struct Members {
    /// The cohort's own key in the schedule and in the send queues.
    pub(super) key: u64,
    pub(super) cadence: Cadence,
    pub(super) list: Vec<(u64, Steady)>,
}

#[derive(Debug)]
pub(super) struct Cohort {
    pub(super) members: Arc<Members>,
    /// When the next round is due. The current one must be over by then.
    pub(super) next_round: Time,
    /// When the first vote or place expires if the current round fails.
    pub(super) kept_until: Time,
    /// The limits that will apply once the current round is confirmed.
    limits: Limits,
    nodes: Vec<Track>,
}

/// A cohort's calls to one node.
#[derive(Debug)]
struct Track {
    /// The connection on which the members were steady.
    epoch: u64,
    step: Step,
    /// The last confirmed call, its answer, and when that arrived.
    last: Option<(Sent, Answer<Replies>, Time)>,
}

/// The progress of the current round on one node.
#[derive(Clone, Copy, Debug)]
enum Step {
    Queued,
    InFlight(Sent),
    Confirmed,
}

impl Cohort {
    /// Creates a cohort that has no round yet. Returns `None` if there are no members or a node is not connected.
    pub(super) fn new(members: Arc<Members>, quorum: Quorum, cx: Cx<'_>) -> Option<Self> {
        let limits = members.list.iter().map(|(_, member)| member.limits);
        let kept_until = limits.clone().map(|it| it.kept_until).min()?;
        let limits = Limits { kept_until, timer: limits.filter_map(|it| it.timer).min() };
        let track = |node| {
            let epoch = cx.servers.incarnation(node)?.epoch;
            Some(Track { epoch, step: Step::Confirmed, last: None })
        };
        let nodes = (0..quorum.nodes()).map(track).collect::<Option<_>>()?;
        Some(Self { members, next_round: cx.now, kept_until, limits, nodes })
    }

    /// Starts a round, whose calls the caller must queue. Returns false if the cohort must dissolve instead.
    pub(super) fn start_round(&mut self, now: Time) -> bool {
        let cadence = self.members.cadence;
        let next_round = cadence.next_round(self.limits, now);
        let Some(next_round) = next_round.filter(|_| self.confirmed() == self.nodes.len()) else {
            return false;
        };
        (self.next_round, self.kept_until) = (next_round, self.limits.kept_until);
        self.limits.kept_until = now.plus(cadence.validity);
        self.nodes.iter_mut().for_each(|track| track.step = Step::Queued);
        true
    }

    /// Records that the queued call to a node is sent now. Returns false if the cohort must dissolve instead.
    pub(super) fn send(&mut self, node: NodeIndex, cx: Cx<'_>) -> bool {
        let (Some(track), Some(connection)) =
            (self.nodes.get_mut(node), cx.servers.incarnation(node))
        else {
            return false;
        };
        let is_same = connection.epoch == track.epoch;
        if is_same {
            track.step = Step::InFlight(Sent { at: cx.now, connection });
        }
        is_same
    }

    /// Keeps a node's answer if it confirms every member. Otherwise, it returns the answer, and the cohort must
    /// dissolve.
    pub(super) fn confirm(
        &mut self,
        node: NodeIndex,
        answer: Answer<Replies>,
        cx: Cx<'_>,
    ) -> Option<Answer<Replies>> {
        let Some(track @ &mut Track { step: Step::InFlight(sent), .. }) = self.nodes.get_mut(node)
        else {
            return Some(answer);
        };
        let newest = cx.servers.incarnation(node).map(|connection| connection.epoch);
        let is_current = answer.incarnation.epoch == track.epoch && newest == Some(track.epoch);
        let is_in_time = cx.now < self.next_round;
        let confirms = |(position, (_, member)): (usize, &(u64, Steady))| {
            let reply = answer.value.get(position);
            reply.is_some_and(|reply| member.is_confirmed_by(*reply, self.next_round, cx))
        };
        if !(is_current && is_in_time && self.members.list.iter().enumerate().all(confirms)) {
            return Some(answer);
        }
        (track.step, track.last) = (Step::Confirmed, Some((sent, answer, cx.now)));
        None
    }

    /// How many nodes have confirmed the current round.
    pub(super) fn confirmed(&self) -> usize {
        self.nodes.iter().filter(|track| matches!(track.step, Step::Confirmed)).count()
    }

    /// Whether the current round's call to some node has yet to be sent.
    pub(super) fn is_queued(&self) -> bool {
        self.nodes.iter().any(|track| matches!(track.step, Step::Queued))
    }

    /// Brings the member at `position` up to date, and calls `in_flight` with each of its unanswered commands.
    pub(super) fn catch_up(
        &self,
        position: usize,
        request: &mut Request,
        cx: Cx<'_>,
        mut in_flight: impl FnMut(Outgoing),
    ) {
        let Some((_, member)) = self.members.list.get(position) else {
            return;
        };
        for (node, track) in self.nodes.iter().enumerate() {
            if let Some((call, answer, arrived)) = &track.last
                && let Some(answer) = answer.at(position)
            {
                request.catch_up_on_answer(node, member, *call, answer, Cx { now: *arrived, ..cx });
            }
            if let Step::InFlight(call) = track.step {
                in_flight(request.catch_up_on_call(node, member, call));
            }
        }
    }
}

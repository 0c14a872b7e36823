//! A request that waits: its ticket, its position, and when it gives votes back, stands aside, or gives up.

use std::cmp::Reverse;

use crate::{
    event::EventKind,
    quorum::NodeIndex,
    request::{
        Cx, End, Outgoing, Phase, Request,
        due::MISSES,
        is_later,
        node_state::{Belief, NodeState},
    },
    time::Time,
};

/// How many back-to-back rounds a request may run after getting a vote but no quorum.
const EAGER_ROUNDS: u8 = 3;

/// After this many missed turns in a row, a request rests so that other waiters can go first.
const MISSED_TURNS: u8 = 3;

impl Request {
    /// Handles a vote from a node where the request had none.
    pub(super) fn on_first_vote(&mut self, seq: u64, now: Time) {
        self.latest_vote = self.latest_vote.max(seq);
        self.eager = EAGER_ROUNDS;
        (self.voted_at, self.vote_serial) = (now, self.last_serial);
    }

    /// Ends a failed attempt as soon as the outcome is certain, even if the caller is not polled. Its votes on a
    /// minority would block other requests.
    pub(super) fn end_attempt(&mut self, cx: Cx<'_>) {
        let now = cx.now;
        let refused = matches!(self.phase, Phase::NoRoom | Phase::Waiting);
        if !self.is_try_lock() || !refused {
            return;
        }
        let over = !self.is_asking();
        if self.is_answered(cx) && (over || matches!(self.phase, Phase::NoRoom)) {
            self.end(End::NotFree, now);
        } else if over || self.is_cut_off() {
            self.end(End::Unanswered, now);
        }
    }

    /// Takes the highest proposed number as the ticket, once a quorum has proposed one.
    pub(super) fn agree(&mut self, now: Time) {
        let numbers = self.nodes.iter().filter_map(|node| node.number);
        let numbered = numbers.clone().count();
        let quorum = self.quorum;
        if numbered < quorum.size() {
            let full = self.nodes.iter().filter_map(NodeState::no_room).count();
            let all_told = full > 0 && !self.is_asking() && numbered + full >= quorum.size();
            if matches!(self.phase, Phase::Asking) && (all_told || !quorum.possible_without(full)) {
                self.stand_outside();
            }
            return;
        }
        self.number = numbers.clone().max();
        if numbers.min() != self.number {
            self.trace("numbers differ, the highest is written back");
        }
        self.phase = Phase::Waiting;
        self.progress = now;
        let position = self.position;
        self.emit(EventKind::InLine { position });
    }

    /// Makes the request wait for room behind this client's earlier requests. An attempt ends instead.
    pub(crate) fn enter_no_room(&mut self, now: Time) {
        if self.is_try_lock() {
            self.end(End::NotFree, now);
        } else {
            self.stand_outside();
        }
    }

    /// Discards earlier reports of a full line, because the line has emptied.
    pub(crate) fn expect_room(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.no_room().is_some()) {
            node.has = Belief::Nothing;
        }
        self.mark_all_due();
    }

    fn stand_outside(&mut self) {
        self.trace("no room in the line");
        self.phase = Phase::NoRoom;
    }

    /// Marks the position as watched, so that the request polls as often as the first waiter.
    pub(crate) fn follow(&mut self) {
        self.followed = true;
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.followed
    }

    /// Notes how many waiters are ahead: the smallest number that a quorum of the nodes does not exceed.
    pub(super) fn move_up(&mut self, now: Time) {
        let ahead = self.nodes.iter().filter_map(NodeState::ahead);
        let agreed = self.quorum.weakest(ahead.clone().map(Reverse));
        let Some(position) = agreed.map(|Reverse(ahead)| ahead).or(ahead.max()) else {
            return;
        };
        // Outside the line, places on individual nodes come and go, so they do not count as progress.
        if position < self.position && !self.waits_for_room() {
            self.progress = now;
        }
        self.news.moved |= position != self.position;
        self.position = position;
    }

    /// After a split vote, polls again immediately, a few times in a row, to find out which waiter is first.
    pub(super) fn hurry(&mut self) {
        let waiting = matches!(self.phase, Phase::Waiting);
        if self.has_votes() && self.eager > 0 && waiting && !self.is_asking() {
            self.trace("some votes and no quorum, asking again");
            self.eager -= 1;
            self.mark_all_due();
        }
    }

    /// Trades first-round votes, which last for the full ttl, for votes of one waiter ttl once it is clear that the
    /// request has to wait. Otherwise, its death would block those nodes for the full ttl (F3).
    pub(super) fn shorten_votes(&mut self, now: Time) {
        let has_to_wait = self.eager == 0 || now.since(self.made_at) >= self.config.head_poll();
        if has_to_wait && matches!(self.phase, Phase::Waiting) && !self.is_try_lock() {
            let waiter_ttl = self.waiter_ttl();
            let is_long =
                |node: &&mut NodeState| node.vote().is_some_and(|it| it.span() > waiter_ttl);
            self.nodes.iter_mut().filter(is_long).for_each(NodeState::give_back);
        }
    }

    /// Gives back the votes and places of a request that has no ticket, since they block others. A request with a vote
    /// first polls the nodes again, in case one now has room. It waits only for a quorum of those answers (L4).
    pub(super) fn give_back_without_room(&mut self) {
        if !self.waits_for_room() {
            return;
        }
        let vote_serial = self.vote_serial;
        let polled = |node: &NodeState| is_later(node.ended_serial, vote_serial);
        let answered = self.nodes.iter().filter(|node| polled(node) && node.failure.is_none());
        if !self.has_votes() {
            if !self.is_asking() {
                let places = self.nodes.iter_mut().filter(|node| node.place().is_some());
                places.for_each(NodeState::give_back);
            }
        } else if answered.count() >= self.quorum.size() || self.nodes.iter().all(polled) {
            self.trace("no place in the line, giving a vote back");
            // Other commands in flight stay awaited: a slow node may be the one with room.
            let bound = self.nodes.iter_mut().filter(|node| node.ahead().is_some());
            bound.for_each(NodeState::give_back);
            self.nodes.iter_mut().for_each(|node| node.number = None);
        } else {
            let idle = self.nodes.iter_mut().filter(|node| !polled(node) && !node.is_asked());
            idle.for_each(|node| node.urgent = true);
        }
    }

    /// Whether the request may have a vote or place that it must refresh or give back.
    pub(crate) fn binds_a_node(&self) -> bool {
        let binds = |node: &NodeState| {
            node.vote().is_some() || (node.urgent || node.gives_back) && node.may_know()
        };
        self.nodes.iter().any(binds)
    }

    /// Handles a node's prompt to poll: a waiter ahead may be dead, or a holder may want its vote back.
    pub(super) fn ask_again(&mut self, index: NodeIndex) {
        let over = !self.is_asking();
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        node.urgent = true;
        match self.phase {
            // The vote is given back once a quorum has answered.
            Phase::NoRoom => self.mark_all_due(),
            // The first round has failed, and the caller may not retry for a long time.
            Phase::Asking if over => self.park(),
            _ => {}
        }
    }

    pub(super) fn has_votes(&self) -> bool {
        self.nodes.iter().any(|node| node.vote().is_some())
    }

    /// Whether the request has the vote of a node where an earlier waiter is queued.
    pub(super) fn is_outranked(&self) -> bool {
        let mut votes = self.nodes.iter().filter_map(NodeState::vote);
        votes.any(|vote| vote.outranked)
    }

    /// Gives back all votes, and rejoins the line with the same ticket.
    pub(super) fn give_back(&mut self) {
        self.emit(EventKind::Split);
        self.forget_all(true);
    }

    /// Rejoins the line after the votes expired unused. If this keeps happening, the round trip is too long for the
    /// ttl, and the request rests to let others go first (L1).
    pub(super) fn rejoin_line(&mut self, now: Time) {
        self.trace("the votes ended before they were taken");
        self.missed_turns = self.missed_turns.saturating_add(1);
        if self.is_try_lock() {
            // An attempt has no place to keep.
            if self.missed_turns < MISSED_TURNS {
                self.start_over();
            } else {
                self.end(End::Unanswered, now);
            }
            return;
        }
        self.keep_number();
        if self.missed_turns < MISSED_TURNS {
            self.give_back();
            self.phase = Phase::Waiting;
            self.progress = now;
            return;
        }
        let (waited, waiter_ttl) = (self.config.timeout(self.ttl), self.waiter_ttl());
        self.emit(EventKind::TooSlow { waited, waiter_ttl });
        self.rest(now);
    }

    /// Parks the request for a while so that others can go first. More missed turns make the rest longer.
    fn rest(&mut self, now: Time) {
        self.park();
        // Rest for at least one poll interval, so that requests outside a full line can get in.
        let rest = self.waiter_ttl().max(self.config.head_poll());
        let doublings = self.missed_turns.saturating_sub(MISSED_TURNS - 1).clamp(1, 4);
        self.rests_until = Some(now.plus(rest * (1 << doublings)));
    }

    /// Records an unanswered keep-alive. The request rests if too few nodes have answered for a whole waiter ttl (L1).
    /// It would only block others: the reachable nodes are not a quorum, and the rest may grant votes that it never
    /// sees. A request whose waiter ttl is close to the round trip rests sooner.
    pub(super) fn note_miss(&mut self, outgoing: &Outgoing, now: Time) {
        let has_short_timeout = self.has_short_timeout();
        let Some(node) = self.nodes.get_mut(outgoing.node) else {
            return;
        };
        if node.misses == 0 {
            node.missed_since = node.sent;
        }
        node.misses = node.misses.saturating_add(1);
        if node.misses <= MISSES {
            return;
        }
        if node.misses == MISSES + 1 && has_short_timeout {
            let (waited, waiter_ttl) = (outgoing.timeout, outgoing.waiter_ttl);
            self.emit(EventKind::TooSlow { waited, waiter_ttl });
        }
        let waiter_ttl = self.waiter_ttl();
        let missing = |node: &&NodeState| {
            node.misses > MISSES
                && (has_short_timeout || now.since(node.missed_since) >= waiter_ttl)
        };
        let missing = self.nodes.iter().filter(missing);
        let waits = matches!(self.phase, Phase::NoRoom | Phase::Waiting);
        if waits && !self.is_try_lock() && !self.quorum.possible_without(missing.count()) {
            self.rest(now);
        }
    }

    /// Releases the request's votes and places, but keeps its number for when it is polled again (C4).
    pub(super) fn park(&mut self) {
        self.phase = Phase::Parked;
    }

    /// Resumes a parked request when it is polled, unless it is resting. Its number restores its place in line.
    pub(super) fn come_back(&mut self, now: Time) {
        if self.rests_until.is_some() {
            return;
        }
        if self.is_try_lock() {
            self.start_over();
            return;
        }
        self.trace("was parked, and is polled again");
        self.progress = now;
        self.stand_in_line();
    }

    /// Rejoins the line after a rest, even if the caller is not polled (F2). This does not count as progress, so the
    /// wait timeout keeps running.
    pub(super) fn end_rest(&mut self, cx: Cx<'_>) {
        // A rest during an outage must not cost the request its place (F2).
        if self.has_short_timeout() || self.missed_turns >= MISSED_TURNS {
            self.waste_turn(cx);
        }
        self.rests_until = None;
        self.stand_in_line();
    }

    /// Sends a request that keeps wasting its turns to the back of the line. If several such requests kept their
    /// numbers, one of them could always be first (L1).
    pub(super) fn waste_turn(&mut self, cx: Cx<'_>) {
        let (turns, last_wasted) = self.wasted;
        if self.latest_vote == last_wasted {
            // Without a vote, the request was in no one's way (C2).
            return;
        }
        self.wasted = (turns.saturating_add(1), self.latest_vote);
        if turns >= MISSED_TURNS - 1 {
            // Tickets come from counters that start from the clock, and then usually fall behind it.
            let last = cx.servers.counter_start(&self.config, cx.now).max(self.latest_vote);
            self.number = self.number.map(|number| number.max(last));
        }
    }

    fn stand_in_line(&mut self) {
        self.phase = match self.number {
            Some(_) => Phase::Waiting,
            None => Phase::NoRoom,
        };
        self.ask_anew();
        if self.number.is_none() {
            // Only this client's first request in the overflow asks for room.
            self.nodes.iter_mut().for_each(|node| node.urgent = false);
        }
    }

    /// Assigns a number to a request that was granted without a ticket. It is the highest counter that a quorum has
    /// reached, so later requests get a higher one (F1).
    pub(super) fn keep_number(&mut self) {
        let numbers = self.nodes.iter().filter_map(|node| node.number);
        let reached = self.quorum.weakest(numbers.clone());
        self.number = self.number.or(reached).or(numbers.max());
    }

    /// Makes every node due now, or as soon as its command in flight ends.
    pub(crate) fn mark_all_due(&mut self) {
        for node in &mut self.nodes {
            node.urgent = true;
        }
    }

    /// Restarts from the first round.
    fn start_over(&mut self) {
        self.phase = Phase::Asking;
        self.number = None;
        self.ask_anew();
    }

    fn ask_anew(&mut self) {
        self.forget_all(false);
        // An earlier failure says nothing about a node's next answer.
        self.nodes.iter_mut().for_each(|node| node.failure = None);
    }

    /// Withdraws a failed first round, so that its votes and places do not block others until the retry (L1).
    pub(crate) fn end_round(&mut self) {
        if self.first_round_failed() {
            self.park();
        }
    }

    /// Retries the nodes that did not answer the first round.
    pub(crate) fn retry_first_round(&mut self) {
        if matches!(self.phase, Phase::Parked) && self.number.is_none() {
            self.start_over();
        }
        for node in &mut self.nodes {
            if node.number.is_none() && node.no_room().is_none() {
                node.urgent = true;
                // Earlier failures do not count against this round.
                node.failure = None;
            }
        }
    }

    /// Forgets the request's votes and places, so that every node is asked again. With `gives_back`, the next commands
    /// also give back its votes, and its places if it is outside the line.
    pub(super) fn forget_all(&mut self, gives_back: bool) {
        let outside = matches!(self.phase, Phase::NoRoom);
        for node in &mut self.nodes {
            if gives_back && (node.vote().is_some() || outside && node.place().is_some()) {
                node.give_back();
            } else {
                node.forget();
            }
            node.misses = node.misses.min(MISSES);
            node.number = None;
            node.resume();
        }
    }
}

//! What must hold after every step, and what a scenario must reach to be worth exploring.
//!
//! One action can be many steps, so the world records a broken promise at once, and the checker
//! reads the record.

use super::{
    client::{Client, Open},
    scenario::{TIMING, TTL},
    server::Has,
    world::World,
};
use crate::proto::{
    id::Kind,
    message::Op,
    request::{End, Request},
    time::Time,
};

/// More give-backs than a few rounds on five nodes need.
const MANY: u8 = 25;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    /// S1, S6, S8: a writer is alone, and permits fit into the largest limit.
    Exclusion,
    /// No two conflicting requests for a lock count one node.
    OneCount,
    /// A vote that counts is on its node, unless the node has restarted within a lease period.
    CountedVoteStands,
    /// S2, S7: a token is above those of earlier conflicting leases. A permit's token is above
    /// those granted before it was requested.
    RisingTokens,
    /// F1, F4, F5: no request is served before a conflicting one whose ticket was recorded before
    /// it began.
    Order,
    /// L1: once the faults end, every request is served and finishes.
    NobodyStuck,
    /// L3: split votes resolve in a few rounds.
    SplitsResolve,
    /// L3: without faults, one of several tries for a lock wins.
    OneTryWins,
    /// S3: a guard that has been invalid stays so.
    NoRevival,
    /// L6: one failed call costs no lease.
    LeaseSurvives,
    /// C1: a request that is finished has nothing on any node.
    NothingLeft,
    /// A client has nothing due right after it has done its due work.
    NoSpin,
}

/// What has happened on the way to a state.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(super) struct Record {
    /// One bit for each [`Promise`].
    broken: u16,
    pub(super) is_finished: bool,
    /// One bit for each client that has had a guard, and for each whose guard has expired.
    pub(super) served: u8,
    expired: u8,
    /// For each client: what its token must exceed, and one bit for each client that it must not
    /// pass.
    least: [u64; 4],
    behind: [u8; 4],
}

impl Record {
    pub(super) fn has_broken(&self, promise: Promise) -> bool {
        self.broken >> promise as u16 & 1 == 1
    }

    pub(super) fn has_broken_any(&self) -> bool {
        self.broken != 0
    }

    fn expect(&mut self, promise: Promise, holds: bool) {
        self.broken |= u16::from(!holds) << promise as u16;
    }
}

impl World {
    pub(super) fn check(&mut self) {
        let (now, all) = (self.now, 0..self.clients.len());
        let has_restarted = self.servers.iter().any(|server| server.restarts > 0);
        let fit = self.fit(all.clone().filter(|me| self.clients[*me].holds(now)));
        self.record.expect(Promise::Exclusion, fit);
        for (node, server) in self.servers.iter().enumerate() {
            // A holder's repair may overfill a semaphore's node.
            let counts = |me: &usize| !self.is_permit(*me) && self.counts(*me, node);
            let fit = self.fit(all.clone().filter(counts));
            self.record.expect(Promise::OneCount, fit);
            let may_lack = server.restarts > 0 && now < server.started.plus(TTL);
            let may_keep = server.restarts > 0 && self.scenario.has_backups;
            for request in self.clients.iter().flat_map(|client| &client.request) {
                if request.counts(node, now) && !may_lack {
                    let stands = server.has(request, now) == Has::Vote;
                    self.record.expect(Promise::CountedVoteStands, stands);
                }
                if request.is_finished(now) && !may_keep {
                    let is_gone = server.has(request, now) == Has::Nothing;
                    self.record.expect(Promise::NothingLeft, is_gone);
                }
            }
        }
        for (me, client) in self.clients.iter().enumerate() {
            if client.holds(now) {
                self.record
                    .expect(Promise::NoRevival, self.record.expired >> me & 1 == 0);
            } else {
                self.record.expired |= self.record.served & 1 << me;
            }
            self.record
                .expect(Promise::SplitsResolve, client.give_backs < MANY);
            // A new lease may rest on a bare quorum, which one restart breaks.
            let is_lost = client.is(|request| matches!(request.ended(), Some(End::Lost(_))));
            self.record.expect(
                Promise::LeaseSurvives,
                !is_lost || client.mishaps > 1 || has_restarted,
            );
        }
    }

    /// Call this after all clients have done their due work.
    pub(super) fn check_for_spin(&mut self) {
        let rests = self.next_moment().is_none_or(|next| next > self.now);
        self.record.expect(Promise::NoSpin, rests);
    }

    pub(super) fn note_start(&mut self, me: usize) {
        for (other, client) in self.clients.iter().enumerate() {
            let is_recorded = client.is(|request| request.waits() && request.recorded().is_some());
            if is_recorded && !self.fit([me, other].into_iter()) {
                self.record.behind[me] |= 1 << other;
            }
        }
    }

    pub(super) fn note_grant(&mut self, me: usize, token: u64) {
        self.record.served |= 1 << me;
        self.record
            .expect(Promise::RisingTokens, token > self.record.least[me]);
        for (other, client) in self.clients.iter().enumerate() {
            let must_exceed = match self.is_permit(me) {
                true => client.request.is_none(),
                false => !self.fit([me, other].into_iter()) && !client.is(|it| !it.waits()),
            };
            if must_exceed {
                self.record.least[other] = self.record.least[other].max(token);
            }
            // A waiter loses its turn if it is cut off or not polled.
            let is_there = client.mishaps <= 1 && self.scenario.lazy != Some(other);
            let is_passed = self.record.behind[me] >> other & 1 == 1 && client.is(Request::waits);
            self.record.expect(Promise::Order, !(is_passed && is_there));
        }
        (self.record.least[me], self.record.behind[me]) = (0, 0);
    }

    pub(super) fn note_finish(&mut self) {
        let is_stuck = !self.is_over() && !self.record.has_broken_any();
        self.record.expect(Promise::NobodyStuck, !is_stuck);
        let has_winner = self.record.served > 0 || !self.scenario.needs_winner;
        self.record.expect(Promise::OneTryWins, has_winner);
        self.record.is_finished = true;
    }

    /// Whether these clients may all hold at once.
    fn fit(&self, clients: impl Iterator<Item = usize>) -> bool {
        let (mut used, mut most, mut has_readers) = (0, 1, false);
        for client in clients {
            match self.scenario.asks[client].kind {
                Kind::Exclusive => used += 1,
                Kind::Shared => has_readers = true,
                Kind::Permit { weight, limit } => (used, most) = (used + weight, most.max(limit)),
            }
        }
        used + u32::from(has_readers) <= most
    }

    fn is_permit(&self, me: usize) -> bool {
        matches!(self.scenario.asks[me].kind, Kind::Permit { .. })
    }

    pub(super) fn counts(&self, me: usize, node: usize) -> bool {
        self.clients[me].is(|request| request.counts(node, self.now))
    }

    pub(super) fn has(&self, me: usize, node: usize) -> Has {
        let request = self.clients[me].request.as_ref();
        request.map_or(Has::Nothing, |request| {
            self.servers[node].has(request, self.now)
        })
    }

    pub(super) fn shows(&self, sight: Sight) -> bool {
        let is_stray = |op| self.strays.iter().any(|(_, call)| call.command.op == op);
        let any_channel = |test: &dyn Fn(usize, &Client, usize) -> bool| {
            let mut clients = self.clients.iter().enumerate();
            clients.any(|(me, client)| (0..self.servers.len()).any(|node| test(me, client, node)))
        };
        let in_grace = |client: &Client, node| client.nodes.grace_end(node) > self.now;
        match sight {
            Sight::AllServed => self.record.served.count_ones() as usize == self.clients.len(),
            Sight::TwoHolders => self.holders().len() > 1,
            Sight::GiveBack => self.clients.iter().any(|client| client.give_backs > 0),
            Sight::StrayGiveBack => is_stray(Op::GiveBack),
            Sight::StrayRelease => is_stray(Op::Release),
            Sight::Refusal => self
                .clients
                .iter()
                .any(|c| c.is(|r| r.ended() == Some(End::NotFree))),
            Sight::LostLease => self
                .clients
                .iter()
                .any(|c| c.is(|r| matches!(r.ended(), Some(End::Lost(_))))),
            Sight::StalePush => any_channel(&|_, client, node| {
                let channel = &client.channels[node];
                channel
                    .pushes
                    .iter()
                    .any(|push| push.expiry.is_some() && push.expiry != channel.expiry)
            }),
            Sight::OvertakingPush => any_channel(&|_, client, node| {
                let channel = &client.channels[node];
                matches!(channel.open, Some((Open::Answered(_), _)))
                    && channel
                        .pushes
                        .iter()
                        .any(|push| push.expiry == channel.expiry)
            }),
            Sight::ForgottenVote => {
                any_channel(&|me, _, node| self.counts(me, node) && self.has(me, node) != Has::Vote)
            }
            Sight::InheritedVote => any_channel(&|me, client, node| {
                in_grace(client, node) && self.counts(me, node) && self.has(me, node) == Has::Vote
            }),
            Sight::UncountedVote => any_channel(&|me, client, node| {
                in_grace(client, node) && !self.counts(me, node) && self.has(me, node) == Has::Vote
            }),
            Sight::ExemptIncarnation => any_channel(&|me, client, node| {
                let is_young = self.now < self.servers[node].started.plus(TIMING.restart_grace);
                is_young && client.nodes.grace_end(node) == Time::ORIGIN && self.counts(me, node)
            }),
        }
    }
}

/// A situation that some state of a scenario must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sight {
    AllServed,
    TwoHolders,
    GiveBack,
    /// A try has found something in its way (R11).
    Refusal,
    LostLease,
    /// Such a command may still run, although its call has failed (R1).
    StrayGiveBack,
    StrayRelease,
    /// A push for an earlier command is on its way (R3).
    StalePush,
    /// A push can arrive before the reply to its command (R3).
    OvertakingPush,
    /// A vote counts although its node has lost it (R6).
    ForgottenVote,
    /// A vote on a node in its grace counts, or does not (R6).
    InheritedVote,
    UncountedVote,
    /// A server counts although it has just started (R5).
    ExemptIncarnation,
}

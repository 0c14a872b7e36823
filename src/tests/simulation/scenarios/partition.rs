//! Scenarios in which two clients reach different nodes, so that each has its own view of who has which vote.

use std::{ops::Range, time::Duration};

use tokio::time::sleep;

use super::Scenario;
use crate::tests::simulation::{
    chaos::{self, Memory},
    history::{Settings, What},
};

impl Scenario<'_> {
    /// S1: a waiter gets some votes, and does not learn that those servers restart. The holder takes their votes again,
    /// and then loses one more to the waiter. Both now count the same nodes, in different runs.
    pub(super) async fn vote_given_twice(&mut self) {
        let settings = self.stage.settings().clone();
        let minority = settings.nodes - settings.quorum;
        let long = settings.grace.clamp(600, 8000);
        let (holder, waiter) =
            (self.enter(), self.enter_with(Settings { ephemeral: long, ..settings }));
        self.one_may_read(&[holder, waiter]);
        let short = self.chance.between(300, 600);
        let (first, guard) = self.lock(holder, short).await;
        let (second, waits) = self.waits(waiter, long);
        sleep(Duration::from_millis(self.round_trips(4))).await;
        self.cut(holder, 0..minority, true);
        sleep(Duration::from_millis(short + self.poll() + self.round_trips(4))).await;
        self.cut(waiter, 0..minority, true);
        self.cut(holder, 0..minority, false);
        for node in 0..minority {
            let on = format!("node {node}, unseen by the waiter");
            self.stage.sim.with(|world| chaos::crash(world, node, 0, Memory::Empty, on));
        }
        sleep(self.chance.millis(3500)).await;
        self.cut(holder, minority..2 * minority, true);
        sleep(Duration::from_millis(long)).await;
        self.stage.sim.with(chaos::heal);
        self.let_go(first, guard);
        if let Ok(guard) = waits.await {
            self.let_go(second, guard);
        }
    }

    /// S1: a holder and a waiter gain and lose sight of single nodes, while servers restart and the waiter stalls.
    pub(super) async fn shifting_views(&mut self) {
        let settings = self.stage.settings().clone();
        let (nodes, long) = (settings.nodes, settings.grace);
        let parties = [self.enter(), self.enter_with(Settings { ephemeral: long, ..settings })];
        self.one_may_read(&parties);
        let ttl = self.chance.between(300, long);
        let (first, guard) = self.lock(parties[0], ttl).await;
        let (second, waits) = self.waits(parties[1], long);
        for _ in 0..self.chance.between(3, 10) {
            let (node, sees) =
                (self.chance.below(nodes as u64) as usize, self.chance.pick(&parties));
            for party in parties {
                self.cut(party, node..node + 1, party != sees);
            }
            // One server keeps running, so that the others are never taken for a new deployment.
            if node > 0 && self.chance.is(50) {
                let on = format!("node {node}, seen by client {sees} only");
                self.stage.sim.with(|world| chaos::crash(world, node, 0, Memory::Empty, on));
            }
            if self.chance.is(15) {
                let lasts = self.chance.below(long);
                self.stage
                    .sim
                    .with(|world| chaos::pause(world, parties[1], lasts, "the waiter".to_owned()));
            }
            sleep(self.chance.millis(2 * ttl)).await;
        }
        self.stage.sim.with(chaos::heal);
        self.let_go(first, guard);
        if let Ok(guard) = waits.await {
            self.let_go(second, guard);
        }
    }

    /// F3: a waiter wins a vote in its first round, waits with it, and dies. The next one needs that vote.
    pub(super) async fn dies_with_a_first_vote(&mut self) {
        let Settings { nodes, quorum, ephemeral, node_timeout, .. } = *self.stage.settings();
        let minority = nodes - quorum;
        let (holder, dead, next) = (self.enter(), self.enter(), self.enter());
        self.cut(holder, 0..minority, true);
        let (first, guard) = self.lock(holder, 3000).await;
        let (second, _ticket) = self.ticket(dead, 30_000).await;
        let (third, waits) = self.waits(next, 3000);
        sleep(Duration::from_millis(self.round_trips(10))).await;
        self.dies(dead);
        let died = self.now();
        self.cut(next, quorum..nodes, true);
        self.releases(first, guard).await;
        let served = self.served(waits).await;
        let bound = ephemeral * 101 / 100 + 2 * node_timeout + self.poll() + self.round_trips(6);
        let what = "a waiter died with a vote of its first round";
        self.tell("F3", vec![second, third], died, served, bound, what);
    }

    /// Drops everything between a client and these nodes, or stops doing so.
    pub(super) fn cut(&self, party: usize, nodes: Range<usize>, is_cut: bool) {
        for node in nodes {
            self.stage.sim.with(|world| {
                world.set_weather(party, node, |it| (it.cut_there, it.cut_back) = (is_cut, is_cut));
                world.note(What::Cut { client: party, node, is_cut });
            });
        }
    }
}

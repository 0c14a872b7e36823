//! Scenarios with a waiter in front that cannot take its turn, as the nodes are too far away for it, or out of reach.

use std::{sync::Arc, time::Duration};

use tokio::{sync::oneshot, time::sleep};

use super::Scenario;
use crate::{
    LockGuard, Ticket,
    tests::simulation::{
        chaos::{self, Memory},
        history::{Ms, Settings, What},
        work::Cut,
    },
};

impl Scenario<'_> {
    /// L1: a waiter that reaches only a minority of the nodes has some of the votes. The others are served all the
    /// same.
    pub(super) async fn reaches_a_minority(&mut self) {
        let (holder, party, next) = (self.enter(), self.enter(), self.enter());
        let (first, guard) = self.lock(holder, 4000).await;
        let (call, ticket) = self.ticket(party, 4000).await;
        let (second, waits) = self.waits(next, 4000);
        sleep(Duration::from_millis(100 + self.round_trips(4))).await;
        let reached = self.cut_off(party);
        let what = format!("a waiter in front reached {reached} nodes");
        self.next_is_served(party, (call, ticket), (first, guard), (second, waits), (0, &what))
            .await;
    }

    /// L1: a client that reaches only a minority asks again and again for a free lock. Others get it all the same.
    pub(super) async fn asks_a_minority(&mut self) {
        let settings = Settings { attempts: 100, retry: 200, ..self.stage.settings().clone() };
        let (party, next) = (self.enter_with(settings), self.enter());
        let reached = self.cut_off(party);
        sleep(Duration::from_millis(self.round_trips(4))).await;
        let (first, _first) = self.waits(party, 8000);
        let pause = self.chance.millis(500);
        sleep(pause).await;
        let (second, waits) = self.waits(next, 4000);
        let asked = self.now();
        let served = self.served(waits).await;
        // What the other asks for may be granted to it once more, and is then given back.
        let timeout = self.stage.settings().node_timeout;
        let bound = 3 * (timeout + 100) + self.poll() + self.round_trips(10);
        let what = format!("another asked again and again, and reached {reached} nodes");
        self.tell("L1", vec![first, second], asked, served, bound, &what);
    }

    /// From now on `party` reaches only a minority of the nodes, and nobody reaches some of the others. Returns how
    /// many it reaches.
    fn cut_off(&mut self, party: usize) -> usize {
        let (nodes, quorum) = {
            let settings = self.stage.settings();
            (settings.nodes, settings.quorum)
        };
        let reached = self.chance.below(quorum as u64) as usize;
        let down = self.chance.below((nodes - quorum) as u64 + 1) as usize;
        let hangs = self.chance.is(50);
        self.stage.sim.with(|world| {
            for node in reached..nodes {
                world.set_weather(party, node, |weather| {
                    (weather.cut_there, weather.cut_back) = (true, true);
                });
                if !hangs {
                    world.reset(party, node);
                }
            }
            for node in nodes - down..nodes {
                let on = format!("node {node}, for a scenario");
                chaos::crash(world, node, 20_000, Memory::Empty, on);
            }
        });
        reached
    }

    /// L1: the way of a waiter has become too long for its `node_timeout`, so it never hears of its votes.
    pub(super) async fn answers_come_too_late(&mut self) {
        let (holder, next) = (self.enter(), self.enter());
        let timeout = self.chance.between(50, 250);
        let way = timeout / 2 + self.chance.between(1, 40);
        let settings =
            Settings { delay: way, node_timeout: timeout, ..self.stage.settings().clone() };
        let party = self.enter_with(settings);
        let (first, guard) = self.lock(holder, 4000).await;
        let (call, ticket) = self.ticket(party, 4000).await;
        let (second, waits) = self.waits(next, 4000);
        sleep(Duration::from_millis(100 + self.round_trips(4))).await;
        self.slow(party, |_| (way, way));
        let what =
            format!("a waiter in front gave answers {timeout} ms, and they took {}", 2 * way);
        self.next_is_served(party, (call, ticket), (first, guard), (second, waits), (way, &what))
            .await;
    }

    /// The lock is released, and the second in line has it as soon as if the first were dead, whose way is so long.
    async fn next_is_served(
        &mut self,
        party: usize,
        (call, mut ticket): (u16, Ticket),
        (first, guard): (u16, Arc<LockGuard>),
        (second, waits): (u16, oneshot::Receiver<Arc<LockGuard>>),
        (way, what): (Ms, &str),
    ) {
        let wait = self.chance.millis(3000);
        sleep(wait).await;
        let is_polled = self.chance.is(50);
        if !is_polled {
            self.note(What::Unpolled(call));
        }
        let sim = self.stage.sim.clone();
        let (over, ends) = oneshot::channel::<()>();
        self.spawn(party, async move {
            if !is_polled {
                let _ = ends.await;
                return sim.gives_up(call, None);
            }
            let taken = Cut::new(ticket.acquire(), u64::MAX, call).await;
            sim.gives_up(call, taken.and_then(Result::ok));
        });
        self.releases(first, guard).await;
        let free = self.now();
        let served = self.served(waits).await;
        let settings = self.stage.settings();
        let waiter_ttl = settings.ephemeral.min(4000) + settings.node_timeout;
        // Answers that come too late cost the connections as well. A new one stands after four round trips, and what
        // was given over the old one is released over that.
        let bound = waiter_ttl + self.poll() + self.round_trips(10) + 10 * way;
        self.tell("L1", vec![call, second], free, served, bound, what);
        drop(over);
    }
}

//! Scenarios in which a stranded command wins a vote back after another request has held the lock. Also commands that
//! are stranded around a long pause.

use std::{pin::pin, time::Duration};

use futures::future::join;
use tokio::time::{sleep, timeout};

use super::{NEVER, Scenario};
use crate::tests::simulation::{
    chaos,
    history::{Call, Kind, Ms, Settings, What},
    work::{Cut, Several},
};

const TTL: Ms = 4000;
const WAITER_TTL: Ms = 1500;

/// The one node that the two quorums of each scenario have in common.
const SHARED: usize = 0;

impl Scenario<'_> {
    /// S2: a client stalls for minutes between reading its clock and writing a command. The answers then say little
    /// about the clocks of the nodes.
    pub(super) async fn stalls_before_writing(&mut self) {
        let (party, next, nodes) =
            (self.enter_patiently(), self.enter(), self.stage.settings().nodes);
        self.weather(party, |weather, _| weather.detains = true);
        let (call, waits) = self.waits(party, TTL);
        sleep(Duration::from_millis(1)).await;
        self.stalls(party, 400_000).await;
        self.stage
            .sim
            .with(|world| (0..nodes).for_each(|node| world.deliver_detained(party, node)));
        if let Ok(Ok(guard)) = timeout(NEVER, waits).await {
            self.releases(call, guard).await;
        }
        sleep(Duration::from_secs(130)).await;
        self.tries(next).await;
    }

    /// S4: the clocks drift apart during a long pause. The first command after it arrives too late.
    pub(super) async fn asks_after_a_long_pause(&mut self) {
        let Settings { nodes, node_timeout, .. } = *self.stage.settings();
        let party = self.enter();
        self.stalls(party, 200_100).await;
        self.weather(party, |weather, _| weather.detains = true);
        self.tries(party).await;
        sleep(Duration::from_millis(node_timeout + 20)).await;
        self.stage
            .sim
            .with(|world| (0..nodes).for_each(|node| world.deliver_detained(party, node)));
    }

    async fn stalls(&self, party: usize, lasts: Ms) {
        self.stage.sim.with(|world| chaos::pause(world, party, lasts, format!("client {party}")));
        sleep(Duration::from_millis(lasts)).await;
    }

    /// S2: a vote expires while the token is on its way, and a stranded keep-alive wins the vote again.
    pub(super) async fn vote_won_again_while_fencing(&mut self) {
        let (holder, [late, other]) = (self.enter(), self.enter_on_two_quorums());
        let (first, guard) = self.lock(holder, TTL).await;
        let (call, mut ticket) = self.ticket(late, TTL).await;
        self.note(What::Unpolled(call));
        self.releases(first, guard).await;
        let between = self.waits(other, TTL);
        self.in_line().await;
        self.detain(late, true).await;
        sleep(Duration::from_millis(self.chance.between(500, WAITER_TTL))).await;
        self.detain(late, true).await;
        self.note(What::Polled(call));
        let takes = async {
            let guard = timeout(NEVER, Cut::new(ticket.acquire(), u64::MAX, call)).await;
            self.stage.sim.gives_up(call, guard.ok().flatten().and_then(Result::ok));
        };
        let meanwhile = async {
            self.detain(late, true).await;
            if let Ok(Ok(guard)) = timeout(NEVER, between.1).await {
                self.releases(between.0, guard).await;
            }
            self.stage.sim.with(|world| world.deliver_detained(late, SHARED));
        };
        join(takes, meanwhile).await;
    }

    /// S2: a `lock_all` stands aside, and its stranded repair wins the vote on which its next lease begins.
    pub(super) async fn lease_begins_on_a_repair(&mut self) {
        let (holder, [late, other]) = (self.enter(), self.enter_on_two_quorums());
        let resources = [100, 200].map(|of| of + self.resource);
        self.resource = resources[1];
        let (held, guard) = self.lock(holder, TTL).await;
        self.resource = resources[0];
        // The repair needs a quorum without the node that it repairs.
        let Settings { nodes, quorum, .. } = *self.stage.settings();
        self.cut(late, quorum..nodes, false);
        let calls = resources.map(|resource| {
            let call = Call { several: true, ..Call::new(late, resource, Kind::Lock, TTL) };
            self.stage.sim.with(|world| world.call(call))
        });
        let names = resources.map(|resource| format!("r{resource}"));
        let all = self.parties[late].redlock.lock_all(names, Duration::from_millis(TTL));
        let mut all = pin!(Cut::new(Several(all.wait_forever()), u64::MAX, calls[0]));
        let _ = timeout(Duration::from_millis(self.round_trips(10)), &mut all).await;
        let (between, waits) = self.waits(other, TTL);
        sleep(Duration::from_millis(WAITER_TTL - self.chance.below(500))).await;
        self.detain(late, true).await;
        self.detain(late, false).await;
        let had = timeout(NEVER, waits).await.expect("in time").expect("a guard");
        let earlier = had.fencing_token();
        join(self.releases(between, had), self.releases(held, guard)).await;
        self.stage.sim.with(|world| world.deliver_detained(late, SHARED));
        self.cut(late, quorum..nodes, true);
        let all = timeout(NEVER, all).await.ok().flatten().and_then(Result::ok);
        let rises = all.is_some_and(|all| all.guards()[0].fencing_token() > earlier);
        calls.into_iter().for_each(|call| self.note(What::Given(call)));
        let what = "the token had to rise after a late repair";
        self.tell("S2", vec![calls[0], between], 0, rises.then_some(0), 0, what);
    }

    /// A client whose commands may still run a second after they were sent.
    fn enter_patiently(&mut self) -> usize {
        let settings = self.stage.settings().clone();
        self.enter_with(Settings { node_timeout: 1000, ephemeral: WAITER_TTL, ..settings })
    }

    /// Two clients that each reach a quorum, with only [`SHARED`] in common.
    fn enter_on_two_quorums(&mut self) -> [usize; 2] {
        let Settings { nodes, quorum, .. } = *self.stage.settings();
        [quorum..nodes, 1..quorum].map(|away| {
            let party = self.enter_patiently();
            self.cut(party, away, true);
            party
        })
    }

    /// Replaces the client's connection to [`SHARED`] with one that `detains` its commands, or with a sound one.
    async fn detain(&self, party: usize, detains: bool) {
        self.stage.sim.with(|world| {
            world.set_weather(party, SHARED, |weather| weather.detains = detains);
            world.reset(party, SHARED);
            world.connect(party, SHARED);
        });
        sleep(Duration::from_millis(self.round_trips(1))).await;
    }
}

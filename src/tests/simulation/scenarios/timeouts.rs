//! Scenarios in which a client must not wait for a timeout or a poll, or must not conclude too much from one.

use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};

use super::{NEVER, Scenario};
use crate::tests::simulation::{
    chaos,
    history::{Ms, Settings, What},
    work::Cut,
};

const TTL: Ms = 4000;

impl Scenario<'_> {
    /// L6: the round trip grows too long for some short requests. That must not cost the connections.
    pub(super) async fn short_requests_time_out(&mut self) {
        let party = self.enter_with(self.patient(200));
        let (call, guard) = self.lock(party, 1600).await;
        self.resource += 100;
        sleep(self.chance.millis(1000)).await;
        self.slow(party, |_| (200, 200));
        let short = (0..3).map(async |turn| {
            sleep(Duration::from_millis(5 * turn)).await;
            self.tries(party).await
        });
        join_all(short).await;
        sleep(Duration::from_millis(TTL)).await;
        let what = "other requests timed out on healthy nodes";
        self.tell("L6", vec![call], 0, guard.is_held().then_some(0), 0, what);
        self.releases(call, guard).await;
    }

    /// L4: many short requests fail together on hung nodes, even if the client has used a longer timeout before.
    pub(super) async fn short_requests_fail_together(&mut self) {
        let party = self.enter_with(Settings { node_timeout: 1200, ..self.patient(1) });
        let (call, guard) = self.lock(party, TTL).await;
        self.releases(call, guard).await;
        self.hang_first(self.stage.settings().nodes);
        let start = self.now();
        join_all((0..100).map(|_| self.tries(party))).await;
        self.tell("L4", vec![call], start, Some(self.now()), 1200, "100 attempts met hung nodes");
    }

    /// L3: a ticket comes back while a release is on its way, so that the nodes push their votes to different waiters.
    pub(super) async fn split_by_pushes(&mut self) {
        let seldom = Settings { poll: 5000, ephemeral: 3000, ..self.patient(1) };
        let Settings { nodes, quorum, .. } = seldom;
        let way = self.round_trips(1);
        let holder = self.enter_with(self.patient(way));
        let [earlier, later] = [seldom.clone(), seldom].map(|it| self.enter_with(it));
        for party in [holder, earlier, later] {
            self.cut(party, quorum..nodes, true);
        }
        let (call, mut ticket) = self.ticket(earlier, TTL).await;
        self.note(What::Unpolled(call));
        let (first, guard) = self.lock(holder, TTL).await;
        let (second, _waits) = self.waits(later, TTL);
        self.in_line().await;
        self.slow(holder, |node| if node == 0 { (0, 0) } else { (way, way) });
        let start = self.now();
        let comes_back = async {
            sleep(Duration::from_millis(1)).await;
            self.note(What::Polled(call));
            let guard = timeout(NEVER, Cut::new(ticket.acquire(), u64::MAX, call)).await;
            self.stage.sim.gives_up(call, guard.ok().flatten().and_then(Result::ok));
            self.now()
        };
        let ((), served) = join(self.releases(first, guard), comes_back).await;
        let bound = 10 + self.round_trips(8);
        self.tell("L3", vec![call, second], start, Some(served), bound, "pushes split the vote");
    }

    /// L4: requests compete for room in a short line while a minority hangs.
    pub(super) async fn full_line_beside_a_hung_minority(&mut self) {
        let settings =
            Settings { room: 1, node_timeout: 1200, ephemeral: TTL, poll: 20, ..self.patient(1) };
        let parties: Vec<_> = (0..6).map(|_| self.enter_as(settings.clone())).collect();
        self.hang_first(settings.nodes - settings.quorum);
        let start = self.now();
        let turns = parties.iter().map(async |party| {
            let (call, guard) = self.lock(*party, TTL).await;
            self.let_go(call, guard);
            (self.now(), call)
        });
        let (mut served, calls): (Vec<_>, Vec<_>) = join_all(turns).await.into_iter().unzip();
        served.push(start);
        served.sort_unstable();
        let longest = served.windows(2).map(|pair| pair[1] - pair[0]).max();
        let bound = settings.node_timeout + 5 * (settings.poll + self.round_trips(6));
        self.tell("L4", calls, 0, longest, bound, "the lock stood free beside a full line");
    }

    fn hang_first(&self, nodes: usize) {
        for node in 0..nodes {
            self.stage.sim.with(|world| chaos::hang(world, node, 60_000, format!("node {node}")));
        }
    }
}

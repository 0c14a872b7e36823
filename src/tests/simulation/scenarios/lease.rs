//! A lease survives and stays exclusive while nodes hang, restart and lose keys.

use super::*;

impl Scenario<'_> {
    /// S8: each client reaches a different quorum, so all get their votes although there are too
    /// few permits.
    pub(super) async fn permits_on_different_quorums(&mut self) {
        let Settings { nodes, quorum, .. } = *self.stage.settings();
        let mut waiting = Vec::new();
        for first in 0..nodes {
            let process = self.enter();
            for node in (first + quorum..first + nodes).map(|node| node % nodes) {
                self.cut(process, node..node + 1, true);
            }
            waiting.push(self.waits_for_permits(process, 1, quorum as u32));
            sleep(self.rng.millis(self.round_trips(3))).await;
        }
        self.in_queue().await;
    }

    /// L6: a grant that is taken late lasts for as long as it is held, even if it is extended at
    /// once.
    pub(super) async fn late_taker(&mut self) {
        let delay = self.rng.pick(&[1, 1, 5, 25]);
        let settings = Settings {
            ephemeral: self.rng.pick(&[500, 1500, 5000]),
            drift: self.rng.pick(&[10, 10, 10, 500]),
            ..self.patient(delay)
        };
        let (ephemeral, trip) = (settings.ephemeral, settings.round_trip());
        let late = settings.node_timeout;
        let holder = self.enter();
        let process = self.enter_with(settings);
        self.slow(process, |_| (delay, delay));
        let ttl = self.rng.between(12 * trip + 100, 5000);
        let before = if self.rng.is(60) {
            Some(self.lock(holder, 3000).await)
        } else {
            None
        };
        let (call, mut ticket) = self.ticket(process, ttl).await;
        self.note(What::Unpolled(call));
        if let Some((first, guard)) = before {
            self.releases(first, guard).await;
        }
        let turn = ephemeral.min(ttl);
        let wait = match self.rng.below(4) {
            0 => 0,
            1 => self.rng.below(turn),
            // The next renewal would be due by then, and there is still time for it.
            2 => turn - self.rng.between(late.min(turn / 3), turn / 3),
            _ => turn.saturating_sub(self.rng.below(4 * trip + 20)),
        };
        sleep(Duration::from_millis(wait)).await;
        self.note(What::Polled(call));
        let acquired = Cut::new(ticket.acquire(), u64::MAX, call);
        let Ok(Some(Ok(guard))) = timeout(NEVER, acquired).await else {
            return self.tell(
                "L6",
                vec![call],
                0,
                Some(1),
                0,
                "a grant was not had in a minute",
            );
        };
        let guard = std::sync::Arc::new(guard);
        self.stage.sim.follow(call, &guard);
        let mut longest = ttl;
        let mut what = "its grant was taken late";
        if self.rng.is(40) {
            let other = self.rng.between(12 * trip + 100, 6000);
            self.stage
                .sim
                .changes(call, |it| it.longest = it.longest.max(other));
            let extends = guard.extend(Duration::from_millis(other));
            if let Some(Ok(())) = Cut::new(extends, u64::MAX, call).await {
                self.stage.sim.changes(call, |it| it.extended(other));
            }
            longest = longest.max(other);
            what = "its grant was taken late, and extended at once";
        }
        sleep(Duration::from_millis(2 * longest)).await;
        self.is_kept(call, &guard, what);
        self.releases(call, guard).await;
    }

    /// S1, whole lease: several clients request the lock, together or in turn, over links of
    /// different latency. A few round trips after each grant, one node loses the key.
    pub(super) async fn one_node_meddles(&mut self) {
        const FAR: Ms = 20;
        let at_once = self.rng.is(60);
        let mut waiting = Vec::new();
        for _ in 0..3 {
            let process = self.enter_with(self.patient(FAR));
            let mut rng = self.rng.fork();
            self.slow(process, |_| {
                let delay = rng.pick(&[1, 1, 3, FAR]);
                (delay, delay)
            });
            let ttl = self.rng.pick(&[2000, 4000, 8000]);
            waiting.push((ttl, self.waits(process, ttl)));
            if !at_once {
                sleep(Duration::from_millis(10 * FAR)).await;
            }
        }
        // The lease rests on a bare quorum for no longer than this.
        let few = Settings {
            delay: FAR,
            ..Settings::default()
        };
        while !waiting.is_empty() {
            let each = waiting.iter_mut().map(|(_, (_, served))| served);
            let next = timeout(NEVER, futures::future::select_all(each)).await;
            let Ok((Ok(guard), place, _)) = next else {
                return;
            };
            let (ttl, (call, _)) = waiting.remove(place);
            sleep(Duration::from_millis(2 * few.few())).await;
            let node = self.rng.below(self.stage.settings().nodes as u64) as usize;
            let resource = self.resource;
            self.stage
                .sim
                .with(|world| chaos::delete(world, node, resource));
            // Wait for the next renewal.
            sleep(Duration::from_millis(ttl / 3 + few.few())).await;
            self.is_kept(call, &guard, "one node lost its key");
            self.releases(call, guard).await;
        }
    }

    /// L5: a held lease survives a restart of every node, one at a time, also with waiters in the
    /// queue.
    pub(super) async fn rolling_restart(&mut self) {
        let ttl = self.rng.pick(&[1500, 3000, 5000]);
        let (holder, waiter) = (self.enter(), self.enter());
        self.one_may_read(&[holder, waiter]);
        let (call, guard) = self.lock(holder, ttl).await;
        let (waiting, waits) = self.waits(waiter, ttl);
        // Wait as long before the first restart as between restarts: a node that the waiter reached
        // first must be repaired, too.
        sleep(Duration::from_millis(
            ttl / 3 + self.stage.settings().slack(),
        ))
        .await;
        for node in 0..self.stage.settings().nodes {
            let down = self.rng.below(ttl / 4);
            let on = format!("node {node}, one after the other");
            self.stage
                .sim
                .with(|world| chaos::crash(world, node, down, Memory::Empty, on));
            let repaired = down + 1000.max(ttl / 3) + self.stage.settings().slack();
            sleep(Duration::from_millis(repaired)).await;
        }
        let start = self.now();
        let lost = if guard.is_held() { 0 } else { 1 };
        let calls = vec![call, waiting];
        self.tell(
            "L5",
            calls,
            start,
            Some(start + lost),
            0,
            "every node restarted",
        );
        drop(waits);
        self.releases(call, guard).await;
    }

    /// L5: while a minority is away, one more node restarts. No rival counts its vote before the
    /// lease is over, so the lease keeps its quorum and is repaired on that node.
    pub(super) async fn restart_beside_a_minority_that_is_away(&mut self) {
        let settings = self.stage.settings();
        let (nodes, quorum, grace) = (settings.nodes, settings.quorum, settings.grace);
        let ttl = self.rng.pick(&[3000, 5000, 10_000, grace]);
        // A server reports its uptime in whole seconds, which may use up all of a shorter grace.
        if nodes == quorum || grace < ttl.max(4000) {
            return;
        }
        let process = self.enter();
        (quorum..nodes).for_each(|node| self.hangs(node, 8 * ttl));
        let (call, guard) = self.lock(process, ttl).await;
        let held = self.rng.below(2 * ttl);
        sleep(Duration::from_millis(held)).await;
        let node = self.rng.below(quorum as u64) as usize;
        self.restarts(node);
        sleep(Duration::from_millis(2 * ttl)).await;
        let now = self.now();
        let lost = u64::from(!guard.is_held());
        let what = "one node restarted while a minority was away";
        self.tell("L5", vec![call], now, Some(now + lost), 0, what);
        self.releases(call, guard).await;
    }

    /// S1: a waiter gets some votes, and does not learn that those servers restart. The holder
    /// takes their votes again, and then loses one more to the waiter. Both now count the same
    /// nodes, in different incarnations.
    pub(super) async fn vote_given_twice(&mut self) {
        let settings = self.stage.settings().clone();
        let minority = settings.nodes - settings.quorum;
        let long = settings.grace.clamp(600, 8000);
        let (holder, waiter) = (
            self.enter(),
            self.enter_with(Settings {
                ephemeral: long,
                ..settings
            }),
        );
        self.one_may_read(&[holder, waiter]);
        let short = self.rng.between(300, 600);
        let (first, guard) = self.lock(holder, short).await;
        let (second, waits) = self.waits(waiter, long);
        sleep(Duration::from_millis(self.round_trips(4))).await;
        self.cut(holder, 0..minority, true);
        sleep(Duration::from_millis(
            short + self.poll() + self.round_trips(4),
        ))
        .await;
        self.cut(waiter, 0..minority, true);
        self.cut(holder, 0..minority, false);
        for node in 0..minority {
            let on = format!("node {node}, unseen by the waiter");
            self.stage
                .sim
                .with(|world| chaos::crash(world, node, 0, Memory::Empty, on));
        }
        sleep(self.rng.millis(3500)).await;
        self.cut(holder, minority..2 * minority, true);
        sleep(Duration::from_millis(long)).await;
        self.stage.sim.with(chaos::heal);
        self.let_go(first, guard);
        if let Ok(guard) = waits.await {
            self.let_go(second, guard);
        }
    }

    /// S1: a holder and a waiter gain and lose sight of single nodes, while servers restart and the
    /// waiter stalls.
    pub(super) async fn shifting_views(&mut self) {
        let settings = self.stage.settings().clone();
        let (nodes, long) = (settings.nodes, settings.grace);
        let processes = [
            self.enter(),
            self.enter_with(Settings {
                ephemeral: long,
                ..settings
            }),
        ];
        self.one_may_read(&processes);
        let ttl = self.rng.between(300, long);
        let (first, guard) = self.lock(processes[0], ttl).await;
        let (second, waits) = self.waits(processes[1], long);
        for _ in 0..self.rng.between(3, 10) {
            let (node, sees) = (
                self.rng.below(nodes as u64) as usize,
                self.rng.pick(&processes),
            );
            for process in processes {
                self.cut(process, node..node + 1, process != sees);
            }
            // One server keeps running, so that the others are never taken for a new deployment.
            if node > 0 && self.rng.is(50) {
                let on = format!("node {node}, seen by client {sees} only");
                self.stage
                    .sim
                    .with(|world| chaos::crash(world, node, 0, Memory::Empty, on));
            }
            if self.rng.is(15) {
                let lasts = self.rng.below(long);
                self.stage.sim.with(|world| {
                    chaos::pause(world, processes[1], lasts, "the waiter".to_owned())
                });
            }
            sleep(self.rng.millis(2 * ttl)).await;
        }
        self.stage.sim.with(chaos::heal);
        self.let_go(first, guard);
        if let Ok(guard) = waits.await {
            self.let_go(second, guard);
        }
    }

    fn is_kept(&self, call: u16, guard: &LockGuard, what: &str) {
        let now = self.now();
        let lost = u64::from(!guard.is_held());
        self.tell("L6", vec![call], now, Some(now + lost), 0, what);
    }
}

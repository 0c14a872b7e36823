//! A lease survives and stays exclusive while nodes hang, restart and lose keys.

use super::*;

impl Scenario<'_> {
    /// S8: each client reaches a different quorum, so all get their votes although there are too
    /// few permits.
    pub(super) async fn permits_on_different_quorums(&mut self) {
        let Settings { nodes, quorum, .. } = *self.base;
        let mut waiting = Vec::new();

        for first_reached in 0..nodes {
            let client = self.add_client();
            for offset in quorum..nodes {
                let node = (first_reached + offset) % nodes;
                self.set_cut(client, node, true);
            }

            waiting.push(self.start_waiting_for_permits(client, 1, quorum as u32));
            sleep(self.rng.millis(self.round_trips(3))).await;
        }

        self.let_queue_settle().await;
    }

    /// L6: a grant that is taken late lasts for as long as it is held, even if it is extended at
    /// once.
    pub(super) async fn late_taker(&mut self) {
        let delay = self.rng.pick(&[1, 1, 5, 25]);
        let settings = Settings {
            ephemeral_ttl: self.rng.pick(&[500, 1500, 5000]),
            drift: self.rng.pick(&[10, 10, 10, 500]),
            ..self.patient(delay)
        };
        let holder = self.add_client();
        let taker = self.add_client_with(settings.clone());
        self.set_delays(taker, |_| delay);
        let least_ttl = 12 * settings.round_trip() + 100;
        let ttl = self.rng.between(least_ttl, 5000);

        // The grant comes by a handoff, or in the first round.
        let mut predecessor = None;
        if self.rng.is(60) {
            predecessor = Some(self.lock(holder, 3000).await);
        }
        let (call, mut ticket) = self.enqueue(taker, ttl).await;
        self.note(What::Unpolled(call));
        if let Some((first, guard)) = predecessor {
            self.release(first, guard).await;
        }

        sleep_ms(self.draw_lateness(&settings, ttl)).await;
        self.note(What::Polled(call));
        let acquire = on_behalf_of(call, ticket.acquire());
        let Ok(Ok(guard)) = timeout(NEVER, acquire).await else {
            self.check_at_most("L6", &[call], 1, 0, "a grant was not had in a minute");
            return;
        };
        let guard = Arc::new(guard);
        self.stage.sim.follow(call, &guard);

        let mut longest_ttl = ttl;
        let mut what = "its grant was taken late";
        if self.rng.is(40) {
            let new_ttl = self.rng.between(least_ttl, 6000);
            self.extend(call, &guard, new_ttl).await;
            longest_ttl = ttl.max(new_ttl);
            what = "its grant was taken late, and extended at once";
        }

        sleep_ms(2 * longest_ttl).await;
        self.check_held("L6", &[call], &guard, what);
        self.release(call, guard).await;
    }

    /// How long a caller leaves its grant unused, which the grant allows for one waiter ttl (C4).
    fn draw_lateness(&mut self, settings: &Settings, ttl: Ms) -> Ms {
        let turn = settings.ephemeral_ttl.min(ttl);

        match self.rng.below(4) {
            0 => 0,
            1 => self.rng.below(turn),
            // The next renewal would be due by then, and there is still time for it.
            2 => {
                let least_left = settings.node_timeout.min(turn / 3);
                turn - self.rng.between(least_left, turn / 3)
            }
            // The turn is within a few round trips of its end.
            _ => {
                let left = self.rng.below(4 * settings.round_trip() + 20);
                turn.saturating_sub(left)
            }
        }
    }

    /// Extends a lease, and records its new ttl.
    async fn extend(&self, call: u16, guard: &LockGuard, ttl: Ms) {
        let sim = &self.stage.sim;
        sim.change_call(call, |call| call.longest_ttl = call.longest_ttl.max(ttl));

        let outcome = on_behalf_of(call, guard.extend(Duration::from_millis(ttl))).await;
        if outcome.is_ok() {
            sim.change_call(call, |call| call.on_extended(ttl));
        }
    }

    /// S1, whole lease: several clients request the lock, together or in turn, over links of
    /// different latency. A few round trips after each grant, one node loses the key.
    pub(super) async fn one_node_meddles(&mut self) {
        const FAR: Ms = 20;

        let is_simultaneous = self.rng.is(60);
        let mut calls = Vec::new();
        let mut pending = Vec::new();
        for _ in 0..3 {
            let client = self.add_client_with(self.patient(FAR));
            let mut rng = self.rng.fork();
            self.set_delays(client, |_| rng.pick(&[1, 1, 3, FAR]));

            let ttl = self.rng.pick(&[2000, 4000, 8000]);
            let (call, guard) = self.start_waiting(client, ttl);
            calls.push((call, ttl));
            pending.push(guard);
            if !is_simultaneous {
                sleep_ms(10 * FAR).await;
            }
        }

        // A lease rests on a bare quorum for no longer than this.
        let far_settings = Settings {
            delay: FAR,
            ..Settings::default()
        };
        let spread_time = far_settings.spread_time();

        while !pending.is_empty() {
            let next = timeout(NEVER, select_all(&mut pending)).await;
            let Ok((outcome, index, _)) = next else {
                let what = "the queue has stopped moving".to_owned();
                self.with_world(|world| world.broken("L1", &[], what));
                return;
            };
            // A request may run into its own time limit, which the validators judge.
            let Ok(guard) = outcome else { return };
            pending.remove(index);
            let (call, ttl) = calls.remove(index);

            sleep_ms(2 * spread_time).await;
            let node = self.rng.index(self.base.nodes);
            self.with_world(|world| chaos::delete_key(world, node, self.resource));

            // The holder finds out at its next renewal.
            sleep_ms(ttl / 3 + spread_time).await;
            self.check_held("L6", &[call], &guard, "one node lost its key");
            self.release(call, guard).await;
        }
    }

    /// L5: a held lease survives a restart of every node, one at a time, also with waiters in the
    /// queue.
    pub(super) async fn rolling_restart(&mut self) {
        let ttl = self.rng.pick(&[1500, 3000, 5000]);
        let holder = self.add_client();
        let waiter = self.add_client();
        self.let_one_read(&[holder, waiter]);

        let (first, guard) = self.lock(holder, ttl).await;
        let (second, pending) = self.start_waiting(waiter, ttl);
        // Wait as long before the first restart as between restarts: a node that the waiter reached
        // first must be repaired, too.
        sleep_ms(ttl / 3 + self.base.max_lag()).await;

        let repair_time = (ttl / 3).max(1000) + self.base.max_lag();
        for node in 0..self.base.nodes {
            let downtime = self.rng.below(ttl / 4);
            self.crash(node, downtime, "one after the other");
            sleep_ms(downtime + repair_time).await;
        }

        self.check_held("L5", &[first, second], &guard, "every node restarted");
        drop(pending);
        self.release(first, guard).await;
    }

    /// L5: while a minority is away, one more node restarts. No rival counts its vote before the
    /// lease is over, so the lease keeps its quorum and is repaired on that node.
    pub(super) async fn restart_beside_a_minority_that_is_away(&mut self) {
        let Settings {
            nodes,
            quorum,
            grace,
            ..
        } = *self.base;
        let ttl = self.rng.pick(&[3000, 5000, 10_000, grace]);
        // A server reports its uptime in whole seconds, which may use up all of a shorter grace.
        if nodes == quorum || grace < ttl.max(4000) {
            return;
        }

        let holder = self.add_client();
        for node in quorum..nodes {
            self.hang(node, 8 * ttl);
        }
        let (call, guard) = self.lock(holder, ttl).await;
        sleep_ms(self.rng.below(2 * ttl)).await;

        let voter = self.rng.index(quorum);
        self.restart(voter);
        sleep_ms(2 * ttl).await;

        let what = "one node restarted while a minority was away";
        self.check_held("L5", &[call], &guard, what);
        self.release(call, guard).await;
    }

    /// S1: a waiter gets some votes, and does not learn that those servers restart. The holder
    /// takes their votes again, and then loses one more to the waiter. Both now count the same
    /// nodes, in different incarnations.
    pub(super) async fn vote_given_twice(&mut self) {
        let minority = self.base.minority();
        let long_ttl = self.base.grace.clamp(600, 8000);
        let holder = self.add_client();
        let waiter = self.add_client_with(self.with_ephemeral_ttl(long_ttl));
        self.let_one_read(&[holder, waiter]);

        let short_ttl = self.rng.between(300, 600);
        let (first, guard) = self.lock(holder, short_ttl).await;
        let (second, pending) = self.start_waiting(waiter, long_ttl);
        sleep_ms(self.round_trips(4)).await;

        // The holder's votes on a minority expire, and go to the waiter.
        self.cut(holder, 0..minority);
        sleep_ms(short_ttl + self.base.poll_interval + self.round_trips(4)).await;

        // Those nodes restart, and only the holder sees it.
        self.cut(waiter, 0..minority);
        for node in 0..minority {
            self.set_cut(holder, node, false);
        }
        for node in 0..minority {
            self.crash(node, 0, "unseen by the waiter");
        }
        sleep(self.rng.millis(3500)).await;

        // The holder loses another minority to the waiter.
        self.cut(holder, minority..2 * minority);
        sleep_ms(long_ttl).await;

        self.with_world(chaos::heal);
        self.drop_guard(first, guard);
        if let Ok(guard) = pending.await {
            self.drop_guard(second, guard);
        }
    }

    /// S1: a holder and a waiter gain and lose sight of single nodes, while servers restart and the
    /// waiter stalls.
    pub(super) async fn shifting_views(&mut self) {
        let grace = self.base.grace;
        let holder = self.add_client();
        let waiter = self.add_client_with(self.with_ephemeral_ttl(grace));
        let clients = [holder, waiter];
        self.let_one_read(&clients);

        let ttl = self.rng.between(300, grace);
        let (first, guard) = self.lock(holder, ttl).await;
        let (second, pending) = self.start_waiting(waiter, grace);

        for _ in 0..self.rng.between(3, 10) {
            let node = self.rng.index(self.base.nodes);
            let viewer = self.rng.pick(&clients);
            for client in clients {
                self.set_cut(client, node, client != viewer);
            }

            // One server keeps running, so that the others are never taken for a new deployment.
            if node > 0 && self.rng.is(50) {
                self.crash(node, 0, &format!("seen by client {viewer} only"));
            }
            if self.rng.is(15) {
                let duration = self.rng.below(grace);
                self.pause(waiter, duration, "the waiter".to_owned());
            }
            sleep(self.rng.millis(2 * ttl)).await;
        }

        self.with_world(chaos::heal);
        self.drop_guard(first, guard);
        if let Ok(guard) = pending.await {
            self.drop_guard(second, guard);
        }
    }
}

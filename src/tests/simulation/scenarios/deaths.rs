//! What dead and paused clients cost the others.

use super::*;

impl Scenario<'_> {
    /// L2: a dead holder costs the rest of its lease, plus one poll. A renewal that was in flight
    /// when it died may still run until its deadline.
    pub(super) async fn dead_holder(&mut self) {
        self.minority_falls_sick();
        // The waiter's keep-alives are far apart, so that they do not stand in for its polls.
        let lasting = Settings {
            ephemeral: 4000,
            ..self.stage.settings().clone()
        };
        let (ttl, dead, next) = (
            self.rng.between(200, 4000),
            self.enter(),
            self.enter_with(lasting),
        );
        self.one_may_read(&[dead, next]);
        let handed = self.rng.is(60);
        let before = self.enter();
        // A lease that came by handoff must behave like any other.
        let (first, guard) = if handed {
            let (call, guard) = self.lock(before, 3000).await;
            let (first, comes) = self.waits(dead, ttl);
            sleep(Duration::from_millis(self.round_trips(4))).await;
            self.releases(call, guard).await;
            let handed = timeout(NEVER, comes).await.expect("in time");
            (first, handed.expect("a guard"))
        } else {
            self.lock(dead, ttl).await
        };
        let (second, waits) = self.waits(next, 4000);
        let lives = self.rng.below(2 * ttl);
        sleep(Duration::from_millis(lives)).await;
        self.dies(dead);
        // The client is dead, so this release is never sent.
        drop(guard);
        let died = self.now();
        let served = self.served(waits).await;
        let renewal = self.stage.settings().node_timeout;
        let bound = ttl + renewal + ttl / 100 + self.poll() + self.round_trips(3) + self.sick;
        self.tell(
            "L2",
            vec![first, second],
            died,
            served,
            bound,
            "the holder died",
        );
    }

    /// F3: all dead waiters together delay the next live one by one lease period, even if no node
    /// has noticed.
    pub(super) async fn dead_waiters(&mut self) {
        let (holder, live) = (self.enter(), self.enter());
        let (first, guard) = self.lock(holder, 3000).await;
        let mut calls = vec![first];
        let mut dying = Vec::new();
        for _ in 0..self.rng.between(1, 5) {
            let dead = self.enter();
            self.one_may_read(&[dead]);
            let (call, ticket) = self.ticket(dead, 3000).await;
            calls.push(call);
            dying.push((dead, ticket));
        }
        let (last, waits) = self.waits(live, 3000);
        calls.push(last);
        let lives = self.rng.millis(self.stage.settings().ephemeral * 2);
        sleep(lives).await;
        let at_once = self.rng.is(50);
        if at_once {
            self.releases(first, guard).await;
        } else {
            for (dead, _) in &dying {
                self.dies(*dead);
                let pause = self.rng.millis(100);
                sleep(pause).await;
            }
            self.releases(first, guard).await;
        }
        for (dead, ticket) in dying {
            self.dies(dead);
            drop(ticket);
        }
        let free = self.now();
        let served = self.served(waits).await;
        let settings = self.stage.settings();
        // A keep-alive that was in flight when they died may still run until its deadline.
        let lease = self.period(3000) * 101 / 100 + settings.node_timeout;
        // A dead reader may still join another one when the places between them expire.
        let readers = self.stage.sim.with(|world| {
            calls
                .iter()
                .filter(|call| world.history.call(**call).shared)
                .count()
        });
        let joining = if readers > 1 { settings.ephemeral } else { 0 };
        let bound = lease + joining + self.poll() + self.round_trips(4);
        self.tell(
            "F3",
            calls,
            free,
            served,
            bound,
            "all waiters ahead were dead",
        );
    }

    /// F3: the waiters of dead processes, which listened for their turn, cost nothing (R4).
    pub(super) async fn dead_process(&mut self) {
        // The dead waiters' places outlast both the bound and the time that the nodes need to
        // notice.
        let long = Settings {
            ephemeral: 8000,
            ..self.stage.settings().clone()
        };
        let (holder, live) = (self.enter(), self.enter());
        let processes = if self.rng.is(60) {
            1
        } else {
            self.rng.between(2, 30)
        };
        let dead: Vec<usize> = (0..processes)
            .map(|_| self.enter_with(long.clone()))
            .collect();
        let (first, guard) = self.lock(holder, 3000).await;
        let mut calls = vec![first];
        let mut dying = Vec::new();
        for place in 0..processes.max(self.rng.between(1, 6)) {
            let (call, ticket) = self.ticket(dead[(place % processes) as usize], 8000).await;
            calls.push(call);
            dying.push(ticket);
        }
        let (last, waits) = self.waits(live, 3000);
        calls.push(last);
        sleep(Duration::from_millis(self.round_trips(6))).await;
        dead.iter().for_each(|dead| self.dies(*dead));
        drop(dying);
        sleep(Duration::from_millis(NOTICED)).await;
        let free = self.now();
        self.releases(first, guard).await;
        let served = self.served(waits).await;
        let bound = self.round_trips(5);
        self.tell(
            "F3",
            calls,
            free,
            served,
            bound,
            "the processes of all waiters ahead were dead",
        );
    }

    /// F3: a waiter wins a vote in its first round, waits with it, and dies. The next one needs
    /// that vote.
    pub(super) async fn dies_with_a_first_vote(&mut self) {
        let Settings {
            nodes,
            quorum,
            node_timeout,
            ..
        } = *self.stage.settings();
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
        let bound =
            self.period(30_000) * 101 / 100 + 2 * node_timeout + self.poll() + self.round_trips(6);
        let what = "a waiter died with a vote of its first round";
        self.tell("F3", vec![second, third], died, served, bound, what);
    }

    /// F3, S3: a paused waiter costs one lease period, and a late push for an expired vote gives it
    /// no lease.
    pub(super) async fn push_after_expiry(&mut self) {
        let (holder, sleeper, next) = (self.enter(), self.enter(), self.enter());
        let ephemeral = self.stage.settings().ephemeral;
        let (first, guard) = self.lock(holder, TTL).await;
        let (second, waits) = self.waits(sleeper, TTL);
        sleep(Duration::from_millis(self.round_trips(4))).await;
        let (third, comes) = self.waits(next, TTL);
        sleep(Duration::from_millis(self.round_trips(4))).await;
        self.change_links(sleeper, |link, _| {
            link.most_push_delay = Duration::from_millis(2 * ephemeral);
            link.push_repeats = 50;
        });
        let bound = self.period(TTL) * 101 / 100 + self.poll() + self.round_trips(4);
        // After a shorter pause, the waiter could wake just in time to be first again.
        let sleeps = bound + self.rng.below(ephemeral / 2);
        let on = format!("client {sleeper}, for a scenario");
        self.stage
            .sim
            .with(|world| chaos::pause(world, sleeper, sleeps, on));
        self.releases(first, guard).await;
        let free = self.now();
        let served = timeout(NEVER, comes).await.ok().and_then(Result::ok);
        let at = served.as_ref().map(|_| self.now());
        self.tell(
            "F3",
            vec![first, second, third],
            free,
            at,
            bound,
            "the waiter ahead slept",
        );
        // Wait until all delayed pushes have arrived.
        sleep(Duration::from_millis(2 * ephemeral)).await;
        if let Some(guard) = served {
            self.releases(third, guard).await;
        }
        if let Ok(Ok(guard)) = timeout(NEVER, waits).await {
            self.releases(second, guard).await;
        }
    }

    /// F3: a dead writer keeps a reader from joining the others for one waiter ttl.
    pub(super) async fn dead_writer_between_readers(&mut self) {
        let (reader, dead) = (self.reader(), self.enter());
        let (first, guard) = self.lock(reader, TTL).await;
        let (second, ticket) = self.ticket(dead, TTL).await;
        self.in_queue().await;
        self.dies(dead);
        drop(ticket);
        let (died, ephemeral) = (self.now(), self.stage.settings().ephemeral);
        let pause = self.rng.millis(ephemeral / 2);
        sleep(pause).await;
        let (third, waits) = self.waits(reader, TTL);
        let served = self.served(waits).await;
        let keep_alive = self.stage.settings().node_timeout;
        let bound = ephemeral + ephemeral / 100 + keep_alive + self.round_trips(4);
        self.tell(
            "F3",
            vec![first, second, third],
            died,
            served,
            bound,
            "a writer died in the queue",
        );
        self.releases(first, guard).await;
    }

    /// L1: an operator deletes the key of a dead reader. Its vote does not come back with the next
    /// reader.
    pub(super) async fn deleted_under_a_dead_reader(&mut self) {
        let (dead, reader, writer) = (self.reader(), self.reader(), self.enter());
        let (first, guard) = self.lock(dead, TTL).await;
        self.in_queue().await;
        self.dies(dead);
        drop(guard);
        for node in 0..self.stage.settings().nodes {
            self.stage
                .sim
                .with(|world| chaos::delete(world, node, self.resource));
        }
        let (second, guard) = self.lock(reader, TTL).await;
        self.releases(second, guard).await;
        let (free, (last, waits)) = (self.now(), self.waits(writer, TTL));
        let served = self.served(waits).await;
        let bound = self.poll() + self.round_trips(6);
        self.tell(
            "L1",
            vec![first, second, last],
            free,
            served,
            bound,
            "the last reader had left",
        );
    }

    /// L8: the first in the queue for permits dies, and the next one waits for a lease period at
    /// most.
    pub(super) async fn dead_waiter_for_permits(&mut self) {
        let (holder, dead, next) = (self.enter(), self.enter(), self.enter());
        let (first, held) = self.waits_for_permits(holder, 2, 2);
        let held = held.await.expect("the permits");
        let (second, _dying) = self.waits_for_permits(dead, 2, 2);
        self.in_queue().await;
        let (third, waits) = self.waits_for_permits(next, 1, 2);
        self.dies(dead);
        let died = self.now();
        self.let_go(first, held);
        let served = self.served(waits).await;
        let bound = self.period(TTL) * 101 / 100 + self.poll() + self.round_trips(8);
        self.tell(
            "L8",
            vec![second, third],
            died,
            served,
            bound,
            "the first in the queue died",
        );
    }
}

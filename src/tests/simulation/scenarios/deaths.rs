//! What dead and paused clients cost the others.

use super::*;

impl Scenario<'_> {
    /// L2: a holder dies at any point of its lease. That costs the next waiter the rest of the
    /// lease, plus one poll.
    pub(super) async fn dead_holder(&mut self) {
        self.maybe_fail_minority();
        let ttl = self.rng.between(200, 4000);
        let dead = self.add_client();
        // The waiter's keep-alives are far apart, so that they do not stand in for its polls.
        let next = self.add_client_with(self.with_ephemeral_ttl(4000));
        self.let_one_read(&[dead, next]);
        let predecessor = self.add_client();

        // A lease that came by handoff must behave like any other.
        let (first, guard) = if self.rng.is(60) {
            self.lock_by_handoff(predecessor, dead, ttl).await
        } else {
            self.lock(dead, ttl).await
        };
        let (second, pending) = self.start_waiting(next, 4000);
        sleep_ms(self.rng.below(2 * ttl)).await;

        self.kill(dead);
        // The client is dead, so this release is never sent.
        drop(guard);
        let died = self.now();
        let served = self.served_at(pending).await;

        // A renewal that was in flight may still run until its deadline.
        let lease = self.base.node_timeout + with_drift(ttl);
        let bound = lease + self.base.poll_interval + self.round_trips(3) + self.minority_delay;
        self.check_time(
            "L2",
            &[first, second],
            died,
            served,
            bound,
            "the holder died",
        );
    }

    /// Lets `client` take the lock from the queue, when `predecessor` releases it.
    async fn lock_by_handoff(
        &self,
        predecessor: usize,
        client: usize,
        ttl: Ms,
    ) -> (u16, Arc<LockGuard>) {
        let (earlier, earlier_guard) = self.lock(predecessor, 3000).await;
        let (call, pending) = self.start_waiting(client, ttl);
        sleep_ms(self.round_trips(4)).await;

        self.release(earlier, earlier_guard).await;
        let guard = guard_from(pending).await.expect("a guard in time");
        (call, guard)
    }

    /// F3: several waiters die, just before or after the release. Together they delay the next live
    /// one by one lease period, even if no node has noticed.
    pub(super) async fn dead_waiters(&mut self) {
        let holder = self.add_client();
        let live = self.add_client();
        let (first, guard) = self.lock(holder, 3000).await;

        let mut calls = vec![first];
        let mut doomed = Vec::new();
        for _ in 0..self.rng.between(1, 5) {
            let client = self.add_client();
            self.let_one_read(&[client]);
            let (call, ticket) = self.enqueue(client, 3000).await;
            calls.push(call);
            doomed.push((client, ticket));
        }
        let (last, pending) = self.start_waiting(live, 3000);
        calls.push(last);
        sleep(self.rng.millis(2 * self.base.ephemeral_ttl)).await;

        let outlive_release = self.rng.is(50);
        if !outlive_release {
            for (client, _) in &doomed {
                self.kill(*client);
                sleep(self.rng.millis(100)).await;
            }
        }
        self.release(first, guard).await;
        for (client, ticket) in doomed {
            self.kill(client);
            drop(ticket);
        }
        let freed = self.now();
        let served = self.served_at(pending).await;

        // A keep-alive that was in flight when they died may still run until its deadline.
        let lease = self.longest_period(3000) + self.base.node_timeout;
        let mut bound = lease + self.base.poll_interval + self.round_trips(4);
        // A dead reader may still join another one when the places between them expire.
        if self.readers.len() > 1 {
            bound += self.base.ephemeral_ttl;
        }
        self.check_time(
            "F3",
            &calls,
            freed,
            served,
            bound,
            "all waiters ahead were dead",
        );
    }

    /// F3: whole processes die, and the nodes notice. Their waiters, which listened for their turn,
    /// cost nothing (R4).
    pub(super) async fn dead_process(&mut self) {
        // The dead waiters' places outlast both the bound and the time that the nodes need to
        // notice.
        const LONG: Ms = 8000;

        let holder = self.add_client();
        let live = self.add_client();
        let processes = if self.rng.is(60) {
            1
        } else {
            self.rng.between(2, 30)
        };
        let mut doomed = Vec::new();
        for _ in 0..processes {
            doomed.push(self.add_client_with(self.with_ephemeral_ttl(LONG)));
        }

        let (first, guard) = self.lock(holder, 3000).await;
        let mut calls = vec![first];
        let mut tickets = Vec::new();
        let waiters = processes.max(self.rng.between(1, 6)) as usize;
        for waiter in 0..waiters {
            let client = doomed[waiter % doomed.len()];
            let (call, ticket) = self.enqueue(client, LONG).await;
            calls.push(call);
            tickets.push(ticket);
        }
        let (last, pending) = self.start_waiting(live, 3000);
        calls.push(last);
        sleep_ms(self.round_trips(6)).await;

        for client in doomed {
            self.kill(client);
        }
        drop(tickets);
        sleep_ms(NOTICED).await;

        let freed = self.now();
        self.release(first, guard).await;
        let served = self.served_at(pending).await;

        let what = "the processes of all waiters ahead were dead";
        self.check_time("F3", &calls, freed, served, self.round_trips(5), what);
    }

    /// F3: a waiter wins a vote in its first round, waits with it, and dies. The next one needs
    /// that vote.
    pub(super) async fn dies_with_a_first_vote(&mut self) {
        const LONG: Ms = 30_000;

        let holder = self.add_client();
        let dead = self.add_client();
        let next = self.add_client();

        // The holder leaves a minority of the votes free.
        self.cut(holder, 0..self.base.minority());
        let (first, guard) = self.lock(holder, 3000).await;
        let (second, _ticket) = self.enqueue(dead, LONG).await;
        let (third, pending) = self.start_waiting(next, 3000);
        sleep_ms(self.round_trips(10)).await;

        self.kill(dead);
        let died = self.now();
        self.cut(next, self.base.quorum..self.base.nodes);
        self.release(first, guard).await;
        let served = self.served_at(pending).await;

        let lease = self.longest_period(LONG) + 2 * self.base.node_timeout;
        let bound = lease + self.base.poll_interval + self.round_trips(6);
        let what = "a waiter died with a vote of its first round";
        self.check_time("F3", &[second, third], died, served, bound, what);
    }

    /// F3, S3: a paused waiter costs one lease period, and a late push for an expired vote gives it
    /// no lease.
    pub(super) async fn push_after_expiry(&mut self) {
        let holder = self.add_client();
        let sleeper = self.add_client();
        let next = self.add_client();

        let (first, guard) = self.lock(holder, TTL).await;
        let (second, sleeper_pending) = self.start_waiting(sleeper, TTL);
        sleep_ms(self.round_trips(4)).await;
        let (third, next_pending) = self.start_waiting(next, TTL);
        sleep_ms(self.round_trips(4)).await;

        let push_delay = Duration::from_millis(2 * self.base.ephemeral_ttl);
        self.change_links(sleeper, |link| {
            link.most_push_delay = push_delay;
            link.push_repeats = 50;
        });

        let bound = self.longest_period(TTL) + self.base.poll_interval + self.round_trips(4);
        // After a shorter pause, the waiter could wake just in time to be first again.
        let pause = bound + self.rng.below(self.base.ephemeral_ttl / 2);
        self.pause(sleeper, pause, format!("client {sleeper}, for a scenario"));

        self.release(first, guard).await;
        let freed = self.now();
        let next_guard = guard_from(next_pending).await;
        let served = next_guard.is_some().then(|| self.now());
        let calls = [first, second, third];
        self.check_time("F3", &calls, freed, served, bound, "the waiter ahead slept");

        // The lock stays held until all delayed pushes have arrived.
        sleep(push_delay).await;
        if let Some(guard) = next_guard {
            self.release(third, guard).await;
        }
        self.release_when_served(second, sleeper_pending).await;
    }

    /// F3: a dead writer keeps a reader from joining the others for one waiter ttl.
    pub(super) async fn dead_writer_between_readers(&mut self) {
        let ephemeral_ttl = self.base.ephemeral_ttl;
        let reader = self.add_reader();
        let dead = self.add_client();

        let (first, guard) = self.lock(reader, TTL).await;
        let (second, ticket) = self.enqueue(dead, TTL).await;
        self.let_queue_settle().await;

        self.kill(dead);
        drop(ticket);
        let died = self.now();
        sleep(self.rng.millis(ephemeral_ttl / 2)).await;

        let (third, pending) = self.start_waiting(reader, TTL);
        let served = self.served_at(pending).await;

        // A keep-alive that was in flight may still run until its deadline.
        let bound = self.base.node_timeout + with_drift(ephemeral_ttl) + self.round_trips(4);
        let calls = [first, second, third];
        self.check_time(
            "F3",
            &calls,
            died,
            served,
            bound,
            "a writer died in the queue",
        );
        self.release(first, guard).await;
    }

    /// L1: an operator deletes the key of a dead reader. Its vote does not come back with the next
    /// reader.
    pub(super) async fn deleted_under_a_dead_reader(&mut self) {
        let dead = self.add_reader();
        let reader = self.add_reader();
        let writer = self.add_client();

        let (first, guard) = self.lock(dead, TTL).await;
        self.let_queue_settle().await;
        self.kill(dead);
        drop(guard);
        for node in 0..self.base.nodes {
            self.with_world(|world| chaos::delete_key(world, node, self.resource));
        }

        let (second, guard) = self.lock(reader, TTL).await;
        self.release(second, guard).await;
        let freed = self.now();
        let (third, pending) = self.start_waiting(writer, TTL);
        let served = self.served_at(pending).await;

        let bound = self.base.poll_interval + self.round_trips(6);
        let calls = [first, second, third];
        self.check_time(
            "L1",
            &calls,
            freed,
            served,
            bound,
            "the last reader had left",
        );
    }

    /// L8: the first in the queue for permits dies, and the next one waits for a lease period at
    /// most.
    pub(super) async fn dead_waiter_for_permits(&mut self) {
        const LIMIT: u32 = 2;

        let holder = self.add_client();
        let dead = self.add_client();
        let next = self.add_client();

        let (first, pending) = self.start_waiting_for_permits(holder, LIMIT, LIMIT);
        let permits = pending.await.expect("the permits");
        let (second, _never_served) = self.start_waiting_for_permits(dead, LIMIT, LIMIT);
        self.let_queue_settle().await;
        let (third, pending) = self.start_waiting_for_permits(next, 1, LIMIT);

        self.kill(dead);
        let died = self.now();
        self.drop_guard(first, permits);
        let served = self.served_at(pending).await;

        let bound = self.longest_period(TTL) + self.base.poll_interval + self.round_trips(8);
        let what = "the first in the queue died";
        self.check_time("L8", &[second, third], died, served, bound, what);
    }
}

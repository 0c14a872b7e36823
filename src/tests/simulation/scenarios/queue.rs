//! The queue moves, and in order: after split votes, and past waiters that cannot take their turn.

use std::cell::RefCell;

use super::*;
use crate::tests::simulation::outage::Outage;

/// One worker's turn with the lock.
struct Turn {
    worker: usize,
    call: u16,
}

/// A holder and two waiters, of which the first is about to be impaired.
struct Lineup {
    holder_call: u16,
    guard: Arc<LockGuard>,
    front_client: usize,
    front_call: u16,
    front_ticket: Ticket,
    next_call: u16,
    next_pending: PendingGuard,
}

impl Scenario<'_> {
    /// F2, F4: a majority of the nodes refuses writes or hangs, and a queue keeps its order.
    pub(super) async fn shared_outage(&mut self) {
        let clients = [(); 3].map(|()| self.add_client());
        let lasts = self.rng.pick(&[200, 1200, 3000, 6000]);
        let nodes = self.rng.pick(&[self.base.quorum, self.base.nodes]);
        // A client does not take a few timeouts for an outage.
        let hangs = lasts >= 3000 && self.rng.is(50);

        let outage = Outage {
            sim: &self.stage.sim,
            processes: self.processes,
            clients,
            resource: self.resource + self.rng.pick(&[0, 0, SEMAPHORES]),
            rng: self.rng,
            onset: 0,
            lasts,
        };
        let strike = |world: &mut World| {
            for node in 0..nodes {
                if hangs {
                    chaos::hang(world, node, lasts, format!("node {node}, {lasts} ms"));
                } else {
                    chaos::refuse_writes(world, node, lasts);
                }
            }
        };
        outage.play(strike).await;
    }

    /// Equal turns: workers take the lock, or permits, in a loop. Their counts of turns stay within
    /// one of each other. Workers that hold permits together may requeue in any order, so for them
    /// it is enough that none waits for two whole rounds.
    pub(super) async fn looping(&mut self) {
        let most_workers = self.rng.pick(&[4, 4, 12, 12, 12, 100]);
        let workers = self.rng.between(most_workers * 2 / 3, most_workers) as usize;
        let wide_limit = if workers < 8 { 1 } else { 3 };
        let limit = self.rng.pick(&[None, None, Some(1), Some(wide_limit)]);

        // The order must hold beyond `fifo_queue_length`, too (R10).
        let settings = Settings {
            queue_length: self.rng.pick(&[2, 64]),
            ..self.base.clone()
        };
        let mut clients = Vec::new();
        for _ in 0..self.rng.between(1, 3) {
            clients.push(self.add_client_with_exactly(settings.clone()));
        }

        let work_time = self.rng.millis(self.round_trips(3));
        let wanted = 4 * workers;
        let turns = self
            .take_turns(&clients, workers, limit, work_time, wanted)
            .await;

        let is_exclusive = matches!(limit, None | Some(1));
        let judged = &turns[..wanted.min(turns.len())];
        let (counts, gap) = widest_gap(judged, workers, is_exclusive);
        // F1 does not order a request that is made before another is recorded. If two such swap,
        // one gains a turn.
        let allowed_gap = if is_exclusive && self.have_two_swapped(&turns) {
            2
        } else {
            1
        };

        let calls: Vec<u16> = turns.iter().take(12).map(|turn| turn.call).collect();
        let what =
            format!("{workers} workers, {limit:?} permits, turns {counts:?}; the widest gap");
        if turns.len() < wanted {
            self.check_time("equal turns", &calls, 0, None, allowed_gap, &what);
        } else {
            self.check_at_most("equal turns", &calls, gap, allowed_gap, &what);
        }
    }

    /// Lets each worker loop until there have been `wanted` turns, and returns those in order. The
    /// workers take one of `limit` permits, or the lock if there is no limit.
    async fn take_turns(
        &self,
        clients: &[usize],
        workers: usize,
        limit: Option<u32>,
        work_time: Duration,
        wanted: usize,
    ) -> Vec<Turn> {
        let turns = RefCell::new(Vec::new());

        let work = async |worker: usize| {
            let client = clients[worker % clients.len()];
            while turns.borrow().len() < wanted {
                let (call, pending) = match limit {
                    Some(limit) => self.start_waiting_for_permits(client, 1, limit),
                    None => self.start_waiting(client, TTL),
                };
                let guard = pending.await.expect("a guard");

                turns.borrow_mut().push(Turn { worker, call });
                sleep(work_time).await;
                self.drop_guard(call, guard);
            }
        };
        let _ = timeout(2 * NEVER, join_all((0..workers).map(work))).await;

        turns.take()
    }

    /// Whether some call was served right before one that had asked only a moment earlier.
    fn have_two_swapped(&self, turns: &[Turn]) -> bool {
        let asked_at = |turn: &Turn| self.with_world(|world| world.history.call(turn.call).asked);
        let moment = 1..=self.round_trips(2);

        turns.iter().zip(turns.iter().skip(1)).any(|(turn, next)| {
            let head_start = asked_at(turn).saturating_sub(asked_at(next));
            moment.contains(&head_start)
        })
    }

    /// L3: several clients ask at once, and split the vote. One of them wins in a few round trips.
    pub(super) async fn split_vote(&mut self) {
        self.maybe_fail_minority();
        let start = self.now();

        let mut calls = Vec::new();
        let mut pending = Vec::new();
        for _ in 0..self.rng.between(2, 5) {
            let client = self.add_client();
            self.let_one_read(&[client]);
            let (call, guard) = self.start_waiting(client, TTL);
            calls.push(call);
            pending.push(guard);
        }

        let winner = timeout(NEVER, select_all(pending)).await;
        let served = matches!(winner, Ok((Ok(_), ..))).then(|| self.now());
        drop(winner);

        let bound = self.round_trips(8) + self.minority_delay;
        self.check_time("L3", &calls, start, served, bound, "several asked at once");
    }

    /// C2: connections break during give-backs, so a node may run one after the request has
    /// regained its vote. Every waiter is still served.
    pub(super) async fn split_beside_resets(&mut self) {
        let contenders = self.rng.between(4, 8);
        let clients: Vec<usize> = (0..contenders).map(|_| self.add_client()).collect();
        let waiting = clients
            .iter()
            .map(|client| self.start_waiting(*client, TTL));
        let (mut calls, mut pending): (Vec<u16>, Vec<PendingGuard>) = waiting.unzip();

        for _ in 0..12 {
            sleep(self.rng.millis(self.round_trips(1))).await;
            for &client in &clients {
                for node in 0..self.base.nodes {
                    if self.rng.is(50) {
                        self.with_world(|world| world.reset(client, node));
                    }
                }
            }
        }

        while !pending.is_empty() {
            let next = timeout(NEVER, select_all(pending)).await;
            let Ok((outcome, index, rest)) = next else {
                let what = "the queue has stopped moving".to_owned();
                self.with_world(|world| world.broken("L1", &[], what));
                return;
            };
            // A request may run into its own time limit, which the validators judge.
            let Ok(guard) = outcome else { return };
            pending = rest;

            // The call is removed in the same way as `select_all` has removed its future.
            let call = calls.swap_remove(index);
            self.release(call, guard).await;
        }
    }

    /// L3: a ticket comes back while a release is on its way, so that the nodes push their votes to
    /// different waiters.
    pub(super) async fn split_by_pushes(&mut self) {
        // The waiters poll so seldom that only the pushes can resolve the split in time.
        let seldom = Settings {
            poll_interval: 5000,
            ephemeral_ttl: 3000,
            ..self.patient(1)
        };
        let delay = self.round_trips(1);
        let holder = self.add_client_with(self.patient(delay));
        let earlier = self.add_client_with(seldom.clone());
        let later = self.add_client_with(seldom);
        for client in [holder, earlier, later] {
            self.cut(client, self.base.quorum..self.base.nodes);
        }

        // The earliest ticket stands aside, because nobody polls it (C4).
        let (earlier_call, mut ticket) = self.enqueue(earlier, TTL).await;
        self.note(What::Unpolled(earlier_call));
        let (holder_call, guard) = self.lock(holder, TTL).await;
        let (later_call, _pending) = self.start_waiting(later, TTL);
        self.let_queue_settle().await;

        // The release reaches one node before the ticket is back, and the others after it.
        self.set_delays(holder, |node| if node == 0 { 0 } else { delay });
        let start = self.now();
        let come_back = async {
            sleep_ms(1).await;
            self.note(What::Polled(earlier_call));
            self.take_turn(earlier_call, &mut ticket).await;
            self.now()
        };
        let ((), served) = join(self.release(holder_call, guard), come_back).await;

        let bound = 10 + self.round_trips(8);
        let calls = [earlier_call, later_call];
        self.check_time(
            "L3",
            &calls,
            start,
            Some(served),
            bound,
            "pushes split the vote",
        );
    }

    /// L1: all nodes hang, and the holder leaves meanwhile. The waiter is served as soon as a
    /// quorum can be reached.
    pub(super) async fn quorum_comes_back(&mut self) {
        const RECONNECT: Ms = 1000;
        const RELEASE_RETRY: Ms = 1200;

        let holder = self.add_client();
        let waiter = self.add_client();
        let (first, guard) = self.lock(holder, 500).await;
        let (second, pending) = self.start_waiting(waiter, 500);
        sleep_ms(50 + self.round_trips(2)).await;

        let outage = self.rng.between(200, 3000);
        for node in 0..self.base.nodes {
            self.hang(node, outage);
        }
        sleep(self.rng.millis(outage)).await;
        self.drop_guard(first, guard);
        sleep_ms(outage).await;

        let back = self.now();
        let served = self.served_at(pending).await;

        // The client reconnects, and the previous lease expires or is released.
        let bound = RECONNECT + self.base.max_lag() + self.base.ephemeral_ttl + RELEASE_RETRY;
        self.check_time(
            "L1",
            &[first, second],
            back,
            served,
            bound,
            "a quorum was back",
        );
    }

    /// L1: a waiter that reaches only a minority of the nodes has some of the votes. The others are
    /// still served.
    pub(super) async fn reaches_a_minority(&mut self) {
        let holder = self.add_client();
        let front = self.add_client();
        let next = self.add_client();
        let lineup = self.line_up(holder, front, next).await;

        let reached = self.cut_off_from_quorum(front);
        let what = format!("a waiter in front reached {reached} nodes");
        self.check_next_is_served(lineup, 0, &what).await;
    }

    /// L1: a waiter's round trip has grown beyond its `node_timeout`, so it never learns of its
    /// votes. The waiter behind it is still served.
    pub(super) async fn answers_come_too_late(&mut self) {
        let holder = self.add_client();
        let next = self.add_client();
        let node_timeout = self.rng.between(50, 250);
        let delay = node_timeout / 2 + self.rng.between(1, 40);
        let front = self.add_client_with(Settings {
            delay,
            node_timeout,
            ..self.base.clone()
        });
        let lineup = self.line_up(holder, front, next).await;

        self.set_delays(front, |_| delay);
        let round_trip = 2 * delay;
        let what =
            format!("a waiter in front gave answers {node_timeout} ms, and they took {round_trip}");
        self.check_next_is_served(lineup, delay, &what).await;
    }

    /// Lets `holder` take the lock, and queues `front` and `next` behind it.
    async fn line_up(&self, holder: usize, front: usize, next: usize) -> Lineup {
        let (holder_call, guard) = self.lock(holder, TTL).await;
        let (front_call, front_ticket) = self.enqueue(front, TTL).await;
        let (next_call, next_pending) = self.start_waiting(next, TTL);
        sleep_ms(100 + self.round_trips(4)).await;

        Lineup {
            holder_call,
            guard,
            front_client: front,
            front_call,
            front_ticket,
            next_call,
            next_pending,
        }
    }

    /// Releases the lock, and checks that the second waiter gets it as soon as if the first were
    /// dead. `front_delay` is the first waiter's one-way delay, if it has been slowed down.
    async fn check_next_is_served(&mut self, lineup: Lineup, front_delay: Ms, what: &str) {
        let Lineup {
            front_client,
            front_call,
            mut front_ticket,
            ..
        } = lineup;
        sleep(self.rng.millis(3000)).await;

        // The first waiter either waits for its turn, or keeps its ticket unpolled to the end.
        let is_polled = self.rng.is(50);
        if !is_polled {
            self.note(What::Unpolled(front_call));
        }
        let sim = self.stage.sim.clone();
        let (end, has_ended) = oneshot::channel::<()>();
        self.spawn(front_client, async move {
            if is_polled {
                let outcome = on_behalf_of(front_call, front_ticket.acquire()).await;
                sim.give_up(front_call, outcome.ok());
            } else {
                let _ = has_ended.await;
                sim.give_up(front_call, None);
            }
        });

        self.release(lineup.holder_call, lineup.guard).await;
        let freed = self.now();
        let served = self.served_at(lineup.next_pending).await;

        let bound = self.longest_obstruction(front_client, front_delay);
        self.check_time(
            "L1",
            &[front_call, lineup.next_call],
            freed,
            served,
            bound,
            what,
        );
        drop(end);
    }

    /// For how long an impaired waiter of `client`, whose messages take `delay`, may hold up the
    /// next one (F3).
    fn longest_obstruction(&self, client: usize, delay: Ms) -> Ms {
        let lease = self.longest_period(TTL) + self.base.node_timeout;
        // Late replies also end the connections. A new connection takes four round trips, and then
        // releases the votes given over the old one.
        let reconnect = 10 * delay;
        let mut bound = lease + self.base.poll_interval + self.round_trips(10) + reconnect;

        // A waiter whose commands arrive, but whose replies come too late, prolongs its vote until
        // it stands aside.
        let settings = self.with_world(|world| world.history.own[client].clone());
        if settings.node_timeout < 2 * delay {
            bound += settings.waiter_ttl(TTL);
        }
        bound
    }

    /// L1: a client that reaches only a minority keeps requesting a free lock. Others still get it.
    pub(super) async fn asks_a_minority(&mut self) {
        const LONG: Ms = 8000;

        let stubborn = self.add_client_with(Settings {
            retry_count: 100,
            retry_delay: 200,
            ..self.base.clone()
        });
        let next = self.add_client();
        let reached = self.cut_off_from_quorum(stubborn);
        sleep_ms(self.round_trips(4)).await;

        let (first, _never_served) = self.start_waiting(stubborn, LONG);
        sleep(self.rng.millis(500)).await;
        let (second, pending) = self.start_waiting(next, TTL);
        let asked = self.now();
        let served = self.served_at(pending).await;

        // The cut-off client stands aside after one waiter ttl (R2).
        let stands_aside = self.base.waiter_ttl(LONG) + 3 * (self.base.node_timeout + 100);
        let bound = stands_aside + self.base.poll_interval + self.round_trips(10);
        let what = format!("another asked again and again, and reached {reached} nodes");
        self.check_time("L1", &[first, second], asked, served, bound, &what);
    }

    /// Cuts `client` off from all but a minority of the nodes, and crashes some of the others.
    /// Returns how many nodes it still reaches.
    fn cut_off_from_quorum(&mut self, client: usize) -> usize {
        let nodes = self.base.nodes;
        let reached = self.rng.index(self.base.quorum);
        let crashed = self.rng.index(self.base.minority() + 1);
        let is_silent = self.rng.is(50);

        self.cut(client, reached..nodes);
        if !is_silent {
            for node in reached..nodes {
                self.with_world(|world| world.reset(client, node));
            }
        }
        for node in nodes - crashed..nodes {
            self.crash(node, OUTAGE, "for a scenario");
        }

        reached
    }

    /// Nobody stuck: the first waiter's ttl or waiter ttl is only a few round trips, so that it can
    /// barely take its turn. The waiter behind it is still served.
    pub(super) async fn hasty_in_front(&mut self) {
        const STUCK: Ms = 20_000;

        let delay = self.rng.pick(&[10, 25]);
        let patient = self.patient(delay);
        let round_trip = patient.round_trip();
        let mut hasty = patient.clone();
        let mut ttl = 3000;
        if self.rng.is(70) {
            hasty.ephemeral_ttl = self.rng.between(100, 5 * round_trip);
        } else {
            ttl = self.rng.between(100, 5 * round_trip);
        }
        let what = format!(
            "in front was a waiter ttl of {} ms and a ttl of {ttl} ms, the round trip being {round_trip} ms",
            hasty.ephemeral_ttl
        );

        let holder = self.add_client();
        let front = self.add_client_with(hasty);
        let behind = self.add_client_with(patient);
        for client in [front, behind] {
            self.set_delays(client, |_| delay);
        }

        let (first, guard) = self.lock(holder, 3000).await;
        let (second, front_pending) = self.start_waiting(front, ttl);
        sleep_ms(4 * round_trip).await;
        let (third, behind_pending) = self.start_waiting(behind, 3000);
        sleep_ms(4 * round_trip).await;
        self.release(first, guard).await;
        let freed = self.now();

        // If the first waiter is served, it releases at once.
        let sim = self.stage.sim.clone();
        self.spawn(front, async move {
            if let Ok(guard) = front_pending.await {
                sim.note_release(second);
                drop(guard);
            }
        });
        let served = self.served_at(behind_pending).await;
        self.check_time(
            "nobody stuck",
            &[first, second, third],
            freed,
            served,
            STUCK,
            &what,
        );

        // The first waiter may never be served.
        self.kill(front);
    }

    /// Verdicts: a client pauses for longer than `node_timeout` after sending its request. When it
    /// resumes, the replies are waiting to be read, so it must not take the nodes for silent.
    pub(super) async fn stands_still(&mut self) {
        let client = self.add_client();
        let (call, pending) = self.start_waiting(client, TTL);
        sleep_ms(self.rng.below(self.base.round_trip())).await;

        // A client that resumes right at the deadline cannot detect its pause.
        let pause = self.base.node_timeout + self.rng.between(5, 500);
        self.pause(
            client,
            pause,
            format!("client {client}, after it has asked"),
        );
        sleep_ms(pause).await;

        let resumed = self.now();
        let served = self.served_at(pending).await;
        let bound = self.round_trips(4) + 20;
        self.check_time(
            "verdicts",
            &[call],
            resumed,
            served,
            bound,
            "its client stood still",
        );
    }

    /// Verdicts: an attempt ends, however long the round trip is relative to its ttl.
    pub(super) async fn hasty_attempt(&mut self) {
        const ENDLESS: Duration = Duration::from_secs(30);

        let delay = self.rng.between(17, 40);
        let round_trip = 2 * delay;
        let hasty = Settings {
            drift: 500,
            retry_delay: self.rng.pick(&[0, 0, 50]),
            ..self.patient(delay)
        };
        let client = self.add_client_with(hasty);

        // The nodes beyond the quorum are further away, so that the requests to the nodes fall out
        // of step.
        let quorum = self.base.quorum;
        let far_delay = delay + self.rng.between(1, delay);
        self.set_delays(client, |node| if node < quorum { delay } else { far_delay });

        let mut endless_calls = Vec::new();
        for _ in 0..6 {
            // A reply comes within a third of the ttl, but not within a third of the validity.
            let ttl = 3 * round_trip + self.rng.between(1, 6);
            let call = self.new_call(client, Kind::TryLock, ttl);

            let outcome = timeout(ENDLESS, self.try_lock(client, call, ttl)).await;
            if outcome.is_err() {
                endless_calls.push(call);
            }
            self.end_try(call, outcome.ok().flatten()).await;
        }

        let what = format!("the round trip is {round_trip} ms; attempts that had no end");
        self.check_at_most(
            "verdicts",
            &endless_calls,
            endless_calls.len() as u64,
            0,
            &what,
        );
    }

    /// L4: a free permit takes one round for the votes and one for the scan, although the nearest
    /// node is in its grace and sends no list.
    pub(super) async fn scan_beside_a_grace(&mut self) {
        let far_delay = self.rng.between(20, 100);
        let client = self.add_client_with(Settings {
            poll_interval: 10,
            ..self.patient(far_delay)
        });
        self.restart(0);
        sleep_ms(400).await;

        let quorum = self.base.quorum;
        self.set_delays(client, |node| if node < quorum { 1 } else { far_delay });
        let start = self.now();
        let (call, pending) = self.start_waiting_for_permits(client, 1, 2);
        let served = self.served_at(pending).await;

        let far_round_trip = 2 * far_delay + 1;
        let what = "a near node was in its grace";
        self.check_time("L4", &[call], start, served, 3 * far_round_trip, what);
    }
}

/// Each worker's count of turns, and the widest gap that opened between two workers. The gap is in
/// turns if `is_exclusive`, and otherwise in whole rounds that some worker has waited.
fn widest_gap(turns: &[Turn], workers: usize, is_exclusive: bool) -> (Vec<usize>, u64) {
    let mut counts = vec![0; workers];
    let mut last_turns = vec![0; workers];
    let mut widest = 0;

    for (index, turn) in turns.iter().enumerate() {
        counts[turn.worker] += 1;
        last_turns[turn.worker] = index;

        let gap = if is_exclusive {
            counts[turn.worker] - counts.iter().min().unwrap()
        } else {
            let longest_wait = index - last_turns.iter().min().unwrap();
            longest_wait / workers
        };
        widest = gap.max(widest);
    }

    (counts, widest as u64)
}

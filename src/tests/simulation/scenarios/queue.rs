//! The queue moves, and in order: after split votes, and past waiters that cannot take their turn.

use std::cell::RefCell;

use super::*;

impl Scenario<'_> {
    /// Equal turns: workers take the lock, or permits, in a loop. Their counts of turns stay within
    /// one of each other. Workers that hold permits together may requeue in any order, so for them
    /// it is enough that none waits for two whole rounds.
    pub(super) async fn looping(&mut self) {
        let most = self.rng.pick(&[4, 4, 12, 12, 12, 100]);
        let workers = self.rng.between(most * 2 / 3, most) as usize;
        let limit = self
            .rng
            .pick(&[None, None, Some(1), Some(if workers < 8 { 1 } else { 3 })]);
        let settings = Settings {
            room: self.rng.pick(&[2, 64]),
            ..self.stage.settings().clone()
        };
        let processes =
            self.processes.len()..self.processes.len() + self.rng.between(1, 3) as usize;
        self.processes.extend(
            processes
                .clone()
                .map(|_| self.stage.enter(settings.clone(), None)),
        );
        let (turns, works) = (
            RefCell::new(Vec::new()),
            self.rng.millis(self.round_trips(3)),
        );
        let (this, all) = (&*self, 4 * workers);
        let work = async |worker: usize| {
            while turns.borrow().len() < all {
                let process = processes.start + worker % processes.len();
                let (call, waits) = match limit {
                    Some(limit) => this.waits_for_permits(process, 1, limit),
                    None => this.waits(process, TTL),
                };
                let guard = waits.await.expect("a guard");
                turns.borrow_mut().push((worker, call));
                sleep(works).await;
                this.let_go(call, guard);
            }
        };
        let _ = timeout(2 * NEVER, join_all((0..workers).map(work))).await;
        let (turns, mut counts, mut gap) = (turns.take(), vec![0; workers], 0);
        let mut last = vec![0; workers];
        for (turn, (worker, _)) in turns.iter().take(all).enumerate() {
            (counts[*worker], last[*worker]) = (counts[*worker] + 1, turn);
            gap = gap.max(match limit {
                None | Some(1) => counts[*worker] - counts.iter().min().unwrap(),
                Some(_) => ((turn - last.iter().min().unwrap()) / workers) as Ms,
            });
        }
        let what =
            format!("{workers} workers, {limit:?} permits, turns {counts:?}; the widest gap");
        let calls = turns.iter().take(12).map(|(_, call)| *call).collect();
        // F1 does not order a request that is made before another is recorded. If two such swap,
        // one gains a turn.
        let asked = |call: u16| self.stage.sim.with(|world| world.history.call(call).asked);
        let has_swapped = |pair: &[(usize, u16)]| {
            (1..=self.round_trips(2)).contains(&asked(pair[0].1).saturating_sub(asked(pair[1].1)))
        };
        let most =
            1 + Ms::from(matches!(limit, None | Some(1)) && turns.windows(2).any(has_swapped));
        self.tell(
            "equal turns",
            calls,
            0,
            (turns.len() >= all).then_some(gap),
            most,
            &what,
        );
    }

    /// L3: a split vote resolves in a few round trips.
    pub(super) async fn split_vote(&mut self) {
        self.minority_falls_sick();
        let mut calls = Vec::new();
        let mut waiting = Vec::new();
        let start = self.now();
        for _ in 0..self.rng.between(2, 5) {
            let process = self.enter();
            self.one_may_read(&[process]);
            let (call, waits) = self.waits(process, 4000);
            calls.push(call);
            waiting.push(waits);
        }
        let mut served = None;
        let mut one = Box::pin(futures::future::select_all(waiting));
        if let Ok((first, ..)) = timeout(NEVER, &mut one).await {
            served = first.ok().map(|_| self.now());
        }
        let bound = self.round_trips(8) + self.sick;
        self.tell("L3", calls, start, served, bound, "several asked at once");
    }

    /// C2: connections break during give-backs, so a node may run one after the request has
    /// regained its vote. Every waiter is still served.
    pub(super) async fn split_beside_resets(&mut self) {
        let asking = self.rng.between(4, 8);
        let processes: Vec<usize> = (0..asking).map(|_| self.enter()).collect();
        let mut waiting: Vec<_> = processes
            .iter()
            .map(|process| self.waits(*process, 4000))
            .collect();
        let nodes = self.stage.settings().nodes;
        for _ in 0..12 {
            let pause = self.rng.millis(self.round_trips(1));
            sleep(pause).await;
            let mut breaks = Vec::new();
            for process in &processes {
                for node in 0..nodes {
                    if self.rng.is(50) {
                        breaks.push((*process, node));
                    }
                }
            }
            self.stage.sim.with(|world| {
                for (process, node) in breaks {
                    world.reset(process, node);
                }
            });
        }
        while !waiting.is_empty() {
            let (calls, waits): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
            let next = timeout(NEVER, futures::future::select_all(waits)).await;
            let Ok((Ok(guard), first, rest)) = next else {
                return;
            };
            let mut calls = calls;
            // Remove the call in the same way as `select_all` removes its future.
            self.releases(calls.swap_remove(first), guard).await;
            waiting = calls.into_iter().zip(rest).collect();
        }
    }

    /// L3: a ticket comes back while a release is on its way, so that the nodes push their votes to
    /// different waiters.
    pub(super) async fn split_by_pushes(&mut self) {
        let seldom = Settings {
            poll: 5000,
            ephemeral: 3000,
            ..self.patient(1)
        };
        let Settings { nodes, quorum, .. } = seldom;
        let way = self.round_trips(1);
        let holder = self.enter_with(self.patient(way));
        let [earlier, later] = [seldom.clone(), seldom].map(|it| self.enter_with(it));
        for process in [holder, earlier, later] {
            self.cut(process, quorum..nodes, true);
        }
        let (call, mut ticket) = self.ticket(earlier, TTL).await;
        self.note(What::Unpolled(call));
        let (first, guard) = self.lock(holder, TTL).await;
        let (second, _waits) = self.waits(later, TTL);
        self.in_queue().await;
        self.slow(holder, |node| if node == 0 { (0, 0) } else { (way, way) });
        let start = self.now();
        let comes_back = async {
            sleep(Duration::from_millis(1)).await;
            self.note(What::Polled(call));
            let guard = timeout(NEVER, Cut::new(ticket.acquire(), u64::MAX, call)).await;
            self.stage
                .sim
                .gives_up(call, guard.ok().flatten().and_then(Result::ok));
            self.now()
        };
        let ((), served) = join(self.releases(first, guard), comes_back).await;
        let bound = 10 + self.round_trips(8);
        self.tell(
            "L3",
            vec![call, second],
            start,
            Some(served),
            bound,
            "pushes split the vote",
        );
    }

    /// L1: there is progress as soon as a quorum can be reached.
    pub(super) async fn quorum_comes_back(&mut self) {
        let (holder, waiter) = (self.enter(), self.enter());
        let (first, guard) = self.lock(holder, 500).await;
        let (second, waits) = self.waits(waiter, 500);
        sleep(Duration::from_millis(50 + self.round_trips(2))).await;
        let lasts = self.rng.between(200, 3000);
        self.stage.sim.with(|world| {
            for node in 0..world.servers.len() {
                chaos::hang(world, node, lasts, format!("node {node}"));
            }
        });
        let gone = self.rng.millis(lasts);
        sleep(gone).await;
        self.let_go(first, guard);
        sleep(Duration::from_millis(lasts)).await;
        let back = self.now();
        let served = self.served(waits).await;
        let settings = self.stage.settings();
        // The client reconnects, and the previous lease expires or is released.
        let bound = 1000 + settings.slack() + settings.ephemeral + 1200;
        self.tell(
            "L1",
            vec![first, second],
            back,
            served,
            bound,
            "a quorum was back",
        );
    }

    /// L1: a waiter that reaches only a minority of the nodes has some of the votes. The others are
    /// still served.
    pub(super) async fn reaches_a_minority(&mut self) {
        let (holder, process, next) = (self.enter(), self.enter(), self.enter());
        let (first, guard) = self.lock(holder, 4000).await;
        let (call, ticket) = self.ticket(process, 4000).await;
        let (second, waits) = self.waits(next, 4000);
        sleep(Duration::from_millis(100 + self.round_trips(4))).await;
        let reached = self.cut_off(process);
        let what = format!("a waiter in front reached {reached} nodes");
        self.next_is_served(
            process,
            (call, ticket),
            (first, guard),
            (second, waits),
            (0, &what),
        )
        .await;
    }

    /// L1: a waiter's round trip has grown beyond its `node_timeout`, so it never learns of its
    /// votes.
    pub(super) async fn answers_come_too_late(&mut self) {
        let (holder, next) = (self.enter(), self.enter());
        let timeout = self.rng.between(50, 250);
        let way = timeout / 2 + self.rng.between(1, 40);
        let settings = Settings {
            delay: way,
            node_timeout: timeout,
            ..self.stage.settings().clone()
        };
        let process = self.enter_with(settings);
        let (first, guard) = self.lock(holder, 4000).await;
        let (call, ticket) = self.ticket(process, 4000).await;
        let (second, waits) = self.waits(next, 4000);
        sleep(Duration::from_millis(100 + self.round_trips(4))).await;
        self.slow(process, |_| (way, way));
        let what = format!(
            "a waiter in front gave answers {timeout} ms, and they took {}",
            2 * way
        );
        self.next_is_served(
            process,
            (call, ticket),
            (first, guard),
            (second, waits),
            (way, &what),
        )
        .await;
    }

    /// L1: a client that reaches only a minority keeps requesting a free lock. Others still get it.
    pub(super) async fn asks_a_minority(&mut self) {
        let settings = Settings {
            attempts: 100,
            retry: 200,
            ..self.stage.settings().clone()
        };
        let (process, next) = (self.enter_with(settings), self.enter());
        let reached = self.cut_off(process);
        sleep(Duration::from_millis(self.round_trips(4))).await;
        let (first, _first) = self.waits(process, 8000);
        let pause = self.rng.millis(500);
        sleep(pause).await;
        let (second, waits) = self.waits(next, 4000);
        let asked = self.now();
        let served = self.served(waits).await;
        // The cut-off client stands aside after one waiter ttl (R2).
        let timeout = self.stage.settings().node_timeout;
        let bound = self.stage.settings().waiter_ttl(8000)
            + 3 * (timeout + 100)
            + self.poll()
            + self.round_trips(10);
        let what = format!("another asked again and again, and reached {reached} nodes");
        self.tell("L1", vec![first, second], asked, served, bound, &what);
    }

    /// Nobody stuck: the first waiter's settings barely let it take its turn.
    pub(super) async fn hasty_in_front(&mut self) {
        let delay = self.rng.pick(&[10, 25]);
        let base = self.patient(delay);
        let trip = base.round_trip();
        let (mut ephemeral, mut ttl) = (base.ephemeral, 3000);
        if self.rng.is(70) {
            ephemeral = self.rng.between(100, 5 * trip);
        } else {
            ttl = self.rng.between(100, 5 * trip);
        }
        let hasty = Settings {
            ephemeral,
            ..base.clone()
        };
        let holder = self.enter();
        let (front, behind) = (self.enter_with(hasty), self.enter_with(base));
        for process in [front, behind] {
            self.slow(process, |_| (delay, delay));
        }
        let (first, guard) = self.lock(holder, 3000).await;
        let (second, comes) = self.waits(front, ttl);
        sleep(Duration::from_millis(4 * trip)).await;
        let (third, waits) = self.waits(behind, 3000);
        sleep(Duration::from_millis(4 * trip)).await;
        self.releases(first, guard).await;
        let free = self.now();
        let life = self.processes[front].life.clone();
        // If the first waiter is served, it releases at once.
        let sim = self.stage.sim.clone();
        let task = async move {
            if let Ok(guard) = comes.await {
                sim.look_at_guards();
                sim.note(What::Releases(second));
                drop(guard);
            }
        };
        tokio::spawn(life.gate(Part::Callers, Box::pin(task)));
        let served = self.served(waits).await;
        let what = format!(
            "in front was a waiter ttl of {ephemeral} ms and a ttl of {ttl} ms, the round trip being {trip} ms"
        );
        let calls = vec![first, second, third];
        self.tell("nobody stuck", calls, free, served, 20_000, &what);
        // The first waiter may never be served.
        self.dies(front);
    }

    /// Verdicts: a client pauses for longer than `node_timeout` after sending its request. When it
    /// resumes, the replies are waiting to be read.
    pub(super) async fn stands_still(&mut self) {
        let process = self.enter();
        let (call, waits) = self.waits(process, TTL);
        let asks = self.rng.below(self.stage.settings().round_trip());
        sleep(Duration::from_millis(asks)).await;
        let limit = self.stage.settings().node_timeout;
        // A client that resumes right at the deadline cannot detect its pause.
        let lasts = self.rng.between(limit + 5, limit + 500);
        let on = format!("client {process}, after it has asked");
        self.stage
            .sim
            .with(|world| chaos::pause(world, process, lasts, on));
        sleep(Duration::from_millis(lasts)).await;
        let start = self.now();
        let served = self.served(waits).await;
        let bound = self.round_trips(4) + 20;
        self.tell(
            "verdicts",
            vec![call],
            start,
            served,
            bound,
            "its client stood still",
        );
    }

    /// Verdicts: an attempt ends, however long the round trip is relative to its ttl.
    pub(super) async fn hasty_attempt(&mut self) {
        // A reply comes within a third of the ttl, but not within a third of the validity.
        let delay = self.rng.between(17, 40);
        let hasty = Settings {
            drift: 500,
            retry: self.rng.pick(&[0, 0, 50]),
            ..self.patient(delay)
        };
        let trip = 2 * delay;
        let process = self.enter_with(hasty);
        // The nodes beyond the quorum are further away, so that the requests to the nodes fall out
        // of step.
        let quorum = self.stage.settings().quorum;
        let further = self.rng.between(1, delay);
        self.slow(process, |node| {
            let delay = if node < quorum {
                delay
            } else {
                delay + further
            };
            (delay, delay)
        });
        let start = self.now();
        let mut calls = Vec::new();
        for _ in 0..6 {
            let ttl = 3 * trip + self.rng.between(1, 6);
            let call = self.call(process, Kind::TryLock, ttl);
            let (redlock, name) = (self.processes[process].redlock.clone(), self.name());
            self.note(What::Asks(call));
            let tries = redlock.try_lock(&name, Duration::from_millis(ttl));
            let tries = timeout(Duration::from_secs(30), Cut::new(tries, u64::MAX, call));
            match within_life(&self.processes[process].life, tries).await {
                Ok(Some(Ok(Some(guard)))) => {
                    let guard = Arc::new(guard);
                    self.stage.sim.follow(call, &guard);
                    self.releases(call, guard).await;
                }
                Ok(_) => {}
                Err(_) => calls.push(call),
            }
            self.note(What::Given(call));
        }
        let endless = calls.len() as Ms;
        let what = format!("the round trip is {trip} ms; attempts that had no end");
        self.tell("verdicts", calls, start, Some(start + endless), 0, &what);
    }

    /// Cuts `process` off from all but a minority of the nodes, and crashes some of the others.
    /// Returns how many nodes it still reaches.
    fn cut_off(&mut self, process: usize) -> usize {
        let (nodes, quorum) = {
            let settings = self.stage.settings();
            (settings.nodes, settings.quorum)
        };
        let reached = self.rng.below(quorum as u64) as usize;
        let down = self.rng.below((nodes - quorum) as u64 + 1) as usize;
        let hangs = self.rng.is(50);
        self.cut(process, reached..nodes, true);
        self.stage.sim.with(|world| {
            for node in reached..nodes {
                if !hangs {
                    world.reset(process, node);
                }
            }
            for node in nodes - down..nodes {
                let on = format!("node {node}, for a scenario");
                chaos::crash(world, node, 20_000, Memory::Empty, on);
            }
        });
        reached
    }

    /// Releases the lock, and checks that the second waiter gets it as soon as if the first were
    /// dead. `way` is the first waiter's one-way delay.
    async fn next_is_served(
        &mut self,
        process: usize,
        (call, mut ticket): (u16, Ticket),
        (first, guard): (u16, Arc<LockGuard>),
        (second, waits): Waiting,
        (way, what): (Ms, &str),
    ) {
        let wait = self.rng.millis(3000);
        sleep(wait).await;
        let is_polled = self.rng.is(50);
        if !is_polled {
            self.note(What::Unpolled(call));
        }
        let sim = self.stage.sim.clone();
        let (over, ends) = oneshot::channel::<()>();
        self.spawn(process, async move {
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
        let period = self.period(4000) * 101 / 100 + settings.node_timeout;
        // Late replies also end the connections. A new connection takes four round trips, and then
        // releases the votes given over the old one.
        let mut bound = period + self.poll() + self.round_trips(10) + 10 * way;
        // A waiter whose commands arrive, but whose replies come too late, prolongs its vote until
        // it stands aside (F3).
        let own = self
            .stage
            .sim
            .with(|world| world.history.own[process].clone());
        if own.node_timeout < 2 * way {
            bound += own.waiter_ttl(4000);
        }
        self.tell("L1", vec![call, second], free, served, bound, what);
        drop(over);
    }

    /// L4: a free permit takes one round for the votes and one for the scan, although the nearest
    /// node is in its grace and sends no list.
    pub(super) async fn scan_beside_a_grace(&mut self) {
        let far = self.rng.between(20, 100);
        let process = self.enter_with(Settings {
            poll: 10,
            ..self.patient(far)
        });
        self.restarts(0);
        sleep(Duration::from_millis(400)).await;
        let quorum = self.stage.settings().quorum;
        self.slow(
            process,
            |node| if node < quorum { (1, 1) } else { (far, far) },
        );
        let (start, (call, waits)) = (self.now(), self.waits_for_permits(process, 1, 2));
        let served = self.served(waits).await;
        self.tell(
            "L4",
            vec![call],
            start,
            served,
            3 * (2 * far + 1),
            "a near node was in its grace",
        );
    }
}

//! Tokens rise, although nodes forget, clocks differ and commands are stranded.

use super::*;

const WAITER_TTL: Ms = 1500;

/// The one node that two quorums have in common.
const SHARED: usize = 0;

impl Scenario<'_> {
    /// S2: the only reachable node that knows a token loses it, and its clock is behind.
    pub(super) async fn forgotten_token(&mut self) {
        let settings = self.stage.settings().clone();
        let mut nodes: Vec<usize> = (0..settings.nodes).collect();
        // The skew includes both steps and drift.
        let apart = self.stage.sim.with(|world| {
            let now = world.now();
            let clock = |node: &usize| world.servers[*node].micros(now);
            nodes.sort_by_key(clock);
            clock(&nodes[settings.nodes - 1]) - clock(&nodes[0])
        });
        if apart > 1000 * settings.clocks_apart() {
            return;
        }
        let process = self.enter();
        // `others` lie between the slowest clock and those that are ahead.
        let (behind, others) = (
            nodes[0],
            nodes[1..=settings.nodes - settings.quorum].to_vec(),
        );
        let ahead = nodes[1 + others.len()..].to_vec();
        let pauses = [self.rng.below(600), self.rng.below(200)];
        // Wait, so that this restart does not look simultaneous with earlier ones.
        sleep(Duration::from_secs(6)).await;
        self.restarts(others[0]);
        sleep(Duration::from_millis(600 + pauses[0])).await;
        for node in &others {
            self.hangs(*node, 5000);
        }
        let (call, guard) = self.lock(process, 1000).await;
        self.releases(call, guard).await;
        // Let the deadlines of the hung nodes' pending commands pass.
        sleep(Duration::from_millis(2 * settings.node_timeout)).await;
        for node in &others {
            self.stage.sim.with(|world| chaos::wake(world, *node));
        }
        sleep(Duration::from_millis(pauses[1])).await;
        self.restarts(behind);
        // The client loses the nodes that are ahead, including its readings of their clocks.
        let cut = |scenario: &Self, cut: bool| {
            scenario.stage.sim.with(|world| {
                for node in &ahead {
                    world.change_link(process, *node, |link| link.blocks_commands = cut);
                    world.reset(process, *node);
                }
            });
        };
        cut(self, true);
        // Wait for the client to reconnect.
        sleep(Duration::from_millis(400)).await;
        let (call, guard) = self.lock(process, 1000).await;
        self.releases(call, guard).await;
        cut(self, false);
    }

    /// S2: a node restarts with a snapshot of any age, while changing nodes are unreachable.
    pub(super) async fn old_snapshot(&mut self) {
        // A clock that was far ahead leaves counters ahead, and losing data may then repeat them.
        let moved = |note: &Note| matches!(note.what, What::ClockMoved(_));
        if self
            .stage
            .sim
            .with(|world| world.history.notes.iter().any(moved))
        {
            return;
        }
        let process = self.enter();
        let nodes = self.stage.settings().nodes as u64;
        let (forgets, steps) = (self.rng.below(nodes) as usize, self.rng.between(4, 8));
        let (saved_at, back_at) = (self.rng.below(steps / 2), steps / 2);
        let mut saved = None;
        for step in 0..steps {
            if step == saved_at {
                let store = self
                    .stage
                    .sim
                    .with(|world| world.servers[forgets].read(|it| it.store.clone()));
                saved = Some(store);
            }
            if let Some(store) = saved.take_if(|_| step == back_at) {
                let on = format!("node {forgets}, as it was {} steps ago", step - saved_at);
                self.stage
                    .sim
                    .with(|world| chaos::restart_with(world, forgets, store, on));
                sleep(self.stage.past_grace()).await;
            }
            // A different minority is away in each step.
            let first = self.rng.below(nodes);
            let minority = nodes - self.stage.settings().quorum as u64;
            let away = (first..first + minority).map(|node| (node % nodes) as usize);
            for node in away.clone().filter(|_| self.rng.is(90)) {
                let on = format!("node {node}, for a step");
                self.stage
                    .sim
                    .with(|world| chaos::hang(world, node, 60_000, on));
            }
            for _ in 0..self.rng.between(1, 5) {
                let (call, guard) = self.lock(process, 500).await;
                self.releases(call, guard).await;
            }
            self.stage
                .sim
                .with(|world| away.for_each(|node| chaos::wake(world, node)));
            // Wait for the client to reconnect.
            let pause = 600 + self.rng.below(300);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    /// S2: one clock is ahead. The reachable nodes change, and the lock is idle for minutes in
    /// between.
    pub(super) async fn seldom_used_beside_a_far_clock(&mut self) {
        let nodes = self.stage.settings().nodes;
        let minority = nodes - self.stage.settings().quorum;
        let far = self.rng.below(nodes as u64) as usize;
        let ahead = self.rng.between(100, 2000) * 1000;
        self.stage.sim.with(|world| chaos::step(world, far, ahead));
        let process = self.enter();
        let others: Vec<usize> = (0..nodes).filter(|node| *node != far).collect();
        for _ in 0..self.rng.between(5, 9) {
            // A client that is cut off from all other nodes starts counters from the clock that is
            // ahead. If the other nodes merely hang, the client still knows their clocks.
            let alone = self.rng.is(30);
            let away = if alone { others.len() } else { minority };
            let first = self.rng.below(others.len() as u64) as usize;
            let away: Vec<usize> = (first..first + away)
                .map(|place| others[place % others.len()])
                .collect();
            self.stage.sim.with(|world| {
                for node in away {
                    if alone {
                        world.change_link(process, node, |link| link.blocks_commands = true);
                        world.reset(process, node);
                    } else {
                        chaos::hang(world, node, 60_000, format!("node {node}, for a step"));
                    }
                }
            });
            self.tries(process).await;
            self.stage.sim.with(chaos::heal);
            let idle = self.rng.pick(&[1_000, 65_000, 130_000]);
            sleep(Duration::from_millis(idle)).await;
        }
        self.set_right(far, ahead);
    }

    /// S2: a client stalls for minutes between reading its clock and writing a command. The replies
    /// then say little about the clocks of the nodes.
    pub(super) async fn stalls_before_writing(&mut self) {
        let (process, next, nodes) = (
            self.enter_patiently(),
            self.enter(),
            self.stage.settings().nodes,
        );
        self.change_links(process, |link, _| link.blocks_commands = true);
        let (call, waits) = self.waits(process, TTL);
        sleep(Duration::from_millis(1)).await;
        self.stalls(process, 400_000).await;
        self.stage
            .sim
            .with(|world| (0..nodes).for_each(|node| world.deliver(process, node)));
        if let Ok(Ok(guard)) = timeout(NEVER, waits).await {
            self.releases(call, guard).await;
        }
        sleep(Duration::from_secs(130)).await;
        self.tries(next).await;
    }

    /// S4: the clocks drift apart during a long pause. The first command after it arrives too late.
    pub(super) async fn asks_after_a_long_pause(&mut self) {
        let Settings {
            nodes,
            node_timeout,
            ..
        } = *self.stage.settings();
        let process = self.enter();
        self.stalls(process, 200_100).await;
        self.change_links(process, |link, _| link.blocks_commands = true);
        self.tries(process).await;
        sleep(Duration::from_millis(node_timeout + 20)).await;
        self.stage
            .sim
            .with(|world| (0..nodes).for_each(|node| world.deliver(process, node)));
    }

    /// S2, R9: one counter of a quorum is ahead, and its token never reaches the one node that the
    /// next quorum shares. The hint keeps counters so close that random faults never produce this.
    pub(super) async fn token_that_is_not_written(&mut self) {
        let [late, other] = self.enter_on_two_quorums();
        self.counters_run_ahead(1..2);
        self.slow(late, |_| (5, 5));
        self.cut(
            late,
            self.stage.settings().quorum..self.stage.settings().nodes,
            true,
        );
        let _waits = self.waits(late, 500);
        sleep(Duration::from_millis(7)).await;
        self.stage
            .sim
            .with(|world| world.change_link(late, SHARED, |it| it.blocks_commands = true));
        let (call, guard) = self.lock(other, TTL).await;
        self.dies(late);
        self.releases(call, guard).await;
    }

    /// S2, R12: the counters of one name are ahead, so a guard of two names has a token that the
    /// other has not reached.
    pub(super) async fn one_token_for_two_names(&mut self) {
        let (both, next) = (self.enter(), self.enter());
        let resources = [self.resource, self.resource + 10];
        let ahead = self.rng.below(2) as usize;
        self.resource = resources[ahead];
        self.counters_run_ahead(0..self.stage.settings().nodes);
        self.resource = resources[1 - ahead];
        let sim = &self.stage.sim;
        let calls = resources.map(|resource| {
            let call = Call {
                several: true,
                ..Call::new(both, resource, Kind::Lock, 1000)
            };
            sim.with(|world| world.call(call))
        });
        let Process { redlock, life } = &self.processes[both];
        let lock = redlock.lock_all(resources.map(|it| format!("r{it}")), Duration::from_secs(1));
        calls.iter().for_each(|call| sim.note(What::Asks(*call)));
        let lock = within_life(life, Cut::new(lock, u64::MAX, calls[0]));
        let guard = timeout(NEVER, lock)
            .await
            .expect("in time")
            .unwrap()
            .unwrap();
        let guards = sim.follow_all(&calls, guard);
        // A release would carry the token, too.
        if self.rng.is(50) {
            self.dies(both);
        }
        calls
            .into_iter()
            .zip(guards)
            .for_each(|(call, guard)| self.let_go(call, guard));
        let (call, guard) = self.lock(next, TTL).await;
        self.releases(call, guard).await;
    }

    /// F1: the counters of one quorum are ahead, so a later request gets a low proposal from the
    /// other nodes.
    pub(super) async fn ticket_from_counters_ahead(&mut self) {
        let (holder, [early, other]) = (self.enter(), self.enter_on_two_quorums());
        let (first, guard) = self.lock(holder, TTL).await;
        self.counters_run_ahead(0..self.stage.settings().quorum);
        let (second, _ticket) = self.ticket(early, TTL).await;
        self.note(What::Unpolled(second));
        self.in_queue().await;
        let (_, waits) = self.waits(other, TTL);
        self.in_queue().await;
        self.releases(first, guard).await;
        self.served(waits).await;
        self.in_queue().await;
        self.note(What::Given(second));
    }

    /// Sets these nodes' counters above every hint, as a client would after seeing a fast clock.
    fn counters_run_ahead(&self, nodes: Range<usize>) {
        let counter = format!("{{{}}}:redlock-fifo:seq", self.name());
        self.stage.sim.with(|world| {
            let now = world.now();
            let latest = world.servers.iter().map(|it| it.micros(now)).max().unwrap();
            let ahead = (latest + 5_000_000).to_string();
            for server in &mut world.servers[nodes] {
                server.command(now, &["SET", &counter, &ahead, "PX", "60000"]);
            }
        });
    }

    /// S2: a vote expires while the token is on its way, and a stranded keep-alive wins the vote
    /// again.
    pub(super) async fn vote_won_again_while_fencing(&mut self) {
        let (holder, [late, other]) = (self.enter(), self.enter_on_two_quorums());
        let (first, guard) = self.lock(holder, TTL).await;
        let (call, mut ticket) = self.ticket(late, TTL).await;
        self.note(What::Unpolled(call));
        self.releases(first, guard).await;
        let between = self.waits(other, TTL);
        self.in_queue().await;
        self.detain(late, true).await;
        sleep(Duration::from_millis(self.rng.between(500, WAITER_TTL))).await;
        self.detain(late, true).await;
        self.note(What::Polled(call));
        let takes = async {
            let guard = timeout(NEVER, Cut::new(ticket.acquire(), u64::MAX, call)).await;
            self.stage
                .sim
                .gives_up(call, guard.ok().flatten().and_then(Result::ok));
        };
        let meanwhile = async {
            self.detain(late, true).await;
            if let Ok(Ok(guard)) = timeout(NEVER, between.1).await {
                self.releases(between.0, guard).await;
            }
            self.stage.sim.with(|world| world.deliver(late, SHARED));
        };
        join(takes, meanwhile).await;
    }

    /// Corrects the clock of a node that was far ahead. The node also restarts empty, because its
    /// keys would otherwise last longer by `ahead`.
    fn set_right(&self, node: usize, ahead: Ms) {
        self.stage.sim.with(|world| {
            world.servers[node].change(|server| server.step -= ahead as i64 * 1000);
            let on = format!("node {node}, its clock is right again");
            chaos::crash(world, node, 0, Memory::Empty, on);
        });
    }

    async fn stalls(&self, process: usize, lasts: Ms) {
        self.stage
            .sim
            .with(|world| chaos::pause(world, process, lasts, format!("client {process}")));
        sleep(Duration::from_millis(lasts)).await;
    }

    /// A client whose commands may still run a second after they were sent.
    fn enter_patiently(&mut self) -> usize {
        let settings = self.stage.settings().clone();
        self.enter_with(Settings {
            node_timeout: 1000,
            ephemeral: WAITER_TTL,
            ..settings
        })
    }

    /// Two clients that each reach a quorum, with only [`SHARED`] in common.
    fn enter_on_two_quorums(&mut self) -> [usize; 2] {
        let Settings { nodes, quorum, .. } = *self.stage.settings();
        [quorum..nodes, 1..quorum].map(|away| {
            let process = self.enter_patiently();
            self.cut(process, away, true);
            process
        })
    }

    /// Replaces the client's connection to [`SHARED`] with one that `detains` its commands, or with
    /// a healthy one.
    async fn detain(&self, process: usize, detains: bool) {
        self.stage.sim.with(|world| {
            world.change_link(process, SHARED, |link| link.blocks_commands = detains);
            world.strand(process, SHARED);
        });
        sleep(Duration::from_millis(self.round_trips(1))).await;
    }
}

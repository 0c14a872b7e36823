//! Tokens rise, although nodes forget, clocks differ and commands are stranded.

use super::*;

/// The waiter ttl of a client from `add_patient_client`.
const WAITER_TTL: Ms = 1500;

/// The one node that two quorums have in common.
const COMMON_NODE: usize = 0;

impl Scenario<'_> {
    /// S2: the only reachable node that knows a token loses it, and its clock is behind.
    pub(super) async fn forgotten_token(&mut self) {
        let Some(nodes) = self.nodes_by_clock() else {
            return;
        };
        let client = self.add_client();
        let slowest = nodes[0];
        let (unaware, ahead) = nodes[1..].split_at(self.base.minority());
        let first_pause = 600 + self.rng.below(600);
        let second_pause = self.rng.below(200);

        // Wait, so that this restart does not look simultaneous with earlier ones.
        sleep(Duration::from_secs(6)).await;
        self.restart(unaware[0]);
        sleep_ms(first_pause).await;

        // The first token comes from the clocks that are ahead, and a minority misses it.
        for &node in unaware {
            self.hang(node, 5000);
        }
        self.lock_and_release(client, 1000).await;
        // Let the deadlines of the hung nodes' pending commands pass.
        sleep_ms(2 * self.base.node_timeout).await;
        for &node in unaware {
            self.with_world(|world| chaos::wake(world, node));
        }
        sleep_ms(second_pause).await;

        // The slowest node forgets the token. The client loses the nodes that are ahead, including
        // its readings of their clocks.
        self.restart(slowest);
        self.reconnect(client, ahead, true);
        sleep_ms(400).await;

        self.lock_and_release(client, 1000).await;
        self.reconnect(client, ahead, false);
    }

    /// The nodes, from the clock that is furthest behind to the one that is furthest ahead. `None`
    /// if steps and drift have taken the clocks further apart than S2 assumes.
    fn nodes_by_clock(&self) -> Option<Vec<usize>> {
        self.with_world(|world| {
            let now = world.now();
            let clock = |node: &usize| world.servers[*node].micros(now);
            let mut nodes: Vec<usize> = world.nodes().collect();
            nodes.sort_by_key(clock);

            let skew_in_micros = clock(nodes.last()?) - clock(nodes.first()?);
            (skew_in_micros <= 1000 * self.base.max_skew()).then_some(nodes)
        })
    }

    /// Ends a client's connections to `nodes`. If `is_blocked`, its new ones get no command
    /// through.
    fn reconnect(&self, client: usize, nodes: &[usize], is_blocked: bool) {
        self.with_world(|world| {
            for &node in nodes {
                world.change_link(client, node, |link| link.blocks_commands = is_blocked);
                world.reset(client, node);
            }
        });
    }

    /// S2: a node restarts with a snapshot of any age, while changing nodes are unreachable.
    pub(super) async fn old_snapshot(&mut self) {
        // A clock that was far ahead leaves counters ahead, and losing data may then repeat them.
        if self.with_world(|world| world.history.has_clock_moved(0)) {
            return;
        }

        let client = self.add_client();
        let node = self.rng.index(self.base.nodes);
        let steps = self.rng.between(4, 8);
        let restart_step = steps / 2;
        let snapshot_step = self.rng.below(restart_step);

        for _ in 0..snapshot_step {
            self.lock_without_a_minority(client).await;
        }
        let snapshot =
            self.with_world(|world| world.servers[node].read(|server| server.store.clone()));
        for _ in snapshot_step..restart_step {
            self.lock_without_a_minority(client).await;
        }

        let age = restart_step - snapshot_step;
        let description = format!("node {node}, as it was {age} steps ago");
        self.with_world(|world| chaos::restart_with(world, node, snapshot, description));
        sleep(self.stage.past_grace()).await;

        for _ in restart_step..steps {
            self.lock_without_a_minority(client).await;
        }
    }

    /// Takes the lock a few times, while most nodes of a random minority hang.
    async fn lock_without_a_minority(&mut self, client: usize) {
        let nodes = self.base.nodes;
        let first = self.rng.index(nodes);
        let minority = (first..first + self.base.minority()).map(|node| node % nodes);

        for node in minority.clone() {
            if self.rng.is(90) {
                self.hang_for_a_step(node);
            }
        }
        for _ in 0..self.rng.between(1, 5) {
            self.lock_and_release(client, 500).await;
        }
        for node in minority {
            self.with_world(|world| chaos::wake(world, node));
        }

        // Wait for the client to reconnect.
        sleep_ms(600 + self.rng.below(300)).await;
    }

    /// Hangs a node for longer than a step takes, so that the step decides when it resumes.
    fn hang_for_a_step(&self, node: usize) {
        let description = format!("node {node}, for a step");
        self.with_world(|world| chaos::hang(world, node, 60_000, description));
    }

    /// S2: one clock is ahead. The reachable nodes change, and the lock is idle for minutes in
    /// between, so that its counters expire (R8).
    pub(super) async fn seldom_used_beside_a_far_clock(&mut self) {
        let far_node = self.rng.index(self.base.nodes);
        let step = self.rng.between(100, 2000) * 1000;
        self.with_world(|world| chaos::step_clock(world, far_node, step));
        let client = self.add_client();

        for _ in 0..self.rng.between(5, 9) {
            let is_alone = self.rng.is(30);
            let mut others: Vec<usize> = (0..self.base.nodes)
                .filter(|node| *node != far_node)
                .collect();
            let first = self.rng.index(others.len());
            others.rotate_left(first);

            // A client that is cut off from all other nodes starts counters from the clock that is
            // ahead. If the other nodes merely hang, the client still knows their clocks.
            if is_alone {
                self.reconnect(client, &others, true);
            } else {
                for &node in &others[..self.base.minority()] {
                    self.hang_for_a_step(node);
                }
            }

            self.try_and_release(client).await;
            self.with_world(chaos::heal);
            sleep_ms(self.rng.pick(&[1_000, 65_000, 130_000])).await;
        }

        self.correct_clock(far_node, step);
    }

    /// Takes back a `step` of a node's clock. The node also restarts empty, because its keys would
    /// otherwise last longer by that much.
    fn correct_clock(&self, node: usize, step: Ms) {
        let micros = step as i64 * 1000;
        self.with_world(|world| world.servers[node].change(|server| server.step -= micros));
        self.crash(node, 0, "its clock is right again");
    }

    /// S2: a client stalls for minutes between reading its clock and writing a command. The replies
    /// then say little about the clocks of the nodes.
    pub(super) async fn stalls_before_writing(&mut self) {
        let staller = self.add_patient_client();
        let next = self.add_client();

        self.change_links(staller, |link| link.blocks_commands = true);
        let (call, pending) = self.start_waiting(staller, TTL);
        sleep_ms(1).await;
        self.stall(staller, 400_000).await;
        self.deliver_all(staller);
        self.release_when_served(call, pending).await;

        sleep(Duration::from_secs(130)).await;
        self.try_and_release(next).await;
    }

    /// S4: the clocks drift apart during a long pause. The first command after it arrives too late.
    pub(super) async fn asks_after_a_long_pause(&mut self) {
        let client = self.add_client();
        self.stall(client, 200_100).await;

        self.change_links(client, |link| link.blocks_commands = true);
        self.try_and_release(client).await;
        sleep_ms(self.base.node_timeout + 20).await;
        self.deliver_all(client);
    }

    /// Pauses a client, and waits until it resumes.
    async fn stall(&self, client: usize, duration: Ms) {
        self.pause(client, duration, format!("client {client}"));
        sleep_ms(duration).await;
    }

    /// Delivers the blocked commands of a client to all nodes.
    fn deliver_all(&self, client: usize) {
        self.with_world(|world| {
            for node in world.nodes() {
                world.deliver(client, node);
            }
        });
    }

    /// S2, R9: one counter of a quorum is ahead, and its token never reaches the one node that the
    /// next quorum shares. The hint keeps counters so close that random faults never produce this.
    pub(super) async fn token_that_is_not_written(&mut self) {
        const DELAY: Ms = 5;

        let [late, other] = self.add_clients_on_two_quorums();
        self.raise_counters(self.resource, 1..2);
        // Setting the delays mends all links, so the cut must be made again.
        self.set_delays(late, |_| DELAY);
        self.cut(late, self.base.quorum..self.base.nodes);

        // The first round has reached the nodes by then, but its replies are not back yet.
        let _waiting = self.start_waiting(late, 500);
        sleep_ms(DELAY + 2).await;
        self.with_world(|world| {
            world.change_link(late, COMMON_NODE, |link| link.blocks_commands = true);
        });

        let (call, guard) = self.lock(other, TTL).await;
        self.kill(late);
        self.release(call, guard).await;
    }

    /// S2, R12: the counters of one name are ahead, so a guard of two names has a token that the
    /// other has not reached.
    pub(super) async fn one_token_for_two_names(&mut self) {
        let holder = self.add_client();
        let next = self.add_client();
        let resources = [self.resource, self.resource + 10];
        let ahead = self.rng.index(2);
        self.raise_counters(resources[ahead], 0..self.base.nodes);

        let (calls, guards) = self.lock_both(holder, resources).await;
        // A release would carry the token, too.
        if self.rng.is(50) {
            self.kill(holder);
        }
        for (call, guard) in calls.into_iter().zip(guards) {
            self.drop_guard(call, guard);
        }

        self.resource = resources[1 - ahead];
        self.lock_and_release(next, TTL).await;
    }

    /// Takes two locks by one `lock_all`. Returns a call and a guard for each.
    async fn lock_both(
        &self,
        client: usize,
        resources: [usize; 2],
    ) -> ([u16; 2], Vec<Arc<LockGuard>>) {
        const BOTH_TTL: Ms = 1000;

        let calls = resources.map(|resource| {
            let call = Call {
                is_in_lock_all: true,
                ..Call::new(client, resource, Kind::Lock, BOTH_TTL)
            };
            self.with_world(|world| world.call(call))
        });
        for call in calls {
            self.note(What::Asks(call));
        }

        let Process { redlock, life } = &self.processes[client];
        let names = resources.map(resource_name);
        let request = redlock.lock_all(names, Duration::from_millis(BOTH_TTL));
        let request = within_life(life, on_behalf_of(calls[0], request));
        let outcome = timeout(NEVER, request).await.expect("in time");

        let guards = self.stage.sim.follow_all(&calls, outcome.expect("a guard"));
        (calls, guards)
    }

    /// F1: the counters of one quorum are ahead, so a later request gets a low proposal from the
    /// other nodes.
    pub(super) async fn ticket_from_counters_ahead(&mut self) {
        let holder = self.add_client();
        let [early, late] = self.add_clients_on_two_quorums();
        let (first, guard) = self.lock(holder, TTL).await;
        self.raise_counters(self.resource, 0..self.base.quorum);

        let (second, _ticket) = self.enqueue(early, TTL).await;
        self.note(What::Unpolled(second));
        self.let_queue_settle().await;
        let (_, pending) = self.start_waiting(late, TTL);
        self.let_queue_settle().await;

        self.release(first, guard).await;
        self.served_at(pending).await;
        self.let_queue_settle().await;
        self.note(What::GaveUp(second));
    }

    /// Sets the counter of `resource` on these nodes above every hint, as a client would after
    /// seeing a fast clock.
    fn raise_counters(&self, resource: usize, nodes: Range<usize>) {
        const LEAD_IN_MICROS: u64 = 5_000_000;

        let key = format!("{{{}}}:redlock-fifo:seq", resource_name(resource));
        self.with_world(|world| {
            let now = world.now();
            let clocks = world.servers.iter().map(|server| server.micros(now));
            let value = (clocks.max().unwrap() + LEAD_IN_MICROS).to_string();

            for server in &world.servers[nodes] {
                server.command(now, &["SET", &key, &value, "PX", "60000"]);
            }
        });
    }

    /// S2: a vote expires while the token is on its way, and a stranded keep-alive wins the vote
    /// again.
    pub(super) async fn vote_won_again_while_fencing(&mut self) {
        let holder = self.add_client();
        let [late, other] = self.add_clients_on_two_quorums();

        let (first, guard) = self.lock(holder, TTL).await;
        let (late_call, mut ticket) = self.enqueue(late, TTL).await;
        self.note(What::Unpolled(late_call));
        self.release(first, guard).await;
        let (other_call, other_pending) = self.start_waiting(other, TTL);
        self.let_queue_settle().await;

        self.strand_commands(late).await;
        sleep_ms(self.rng.between(500, WAITER_TTL)).await;
        self.strand_commands(late).await;

        // The stranded commands arrive once the other client has had its turn.
        let meanwhile = async {
            self.strand_commands(late).await;
            self.release_when_served(other_call, other_pending).await;
            self.with_world(|world| world.deliver(late, COMMON_NODE));
        };
        self.note(What::Polled(late_call));
        join(self.take_turn(late_call, &mut ticket), meanwhile).await;
    }

    /// Replaces the client's connection to [`COMMON_NODE`] with one that holds its commands back,
    /// and gives the client time to send some.
    async fn strand_commands(&self, client: usize) {
        self.with_world(|world| {
            world.change_link(client, COMMON_NODE, |link| link.blocks_commands = true);
            world.strand(client, COMMON_NODE);
        });
        sleep_ms(self.round_trips(1)).await;
    }

    /// Adds a client whose commands may still run a second after they were sent.
    fn add_patient_client(&mut self) -> usize {
        self.add_client_with(Settings {
            node_timeout: 1000,
            ..self.with_ephemeral_ttl(WAITER_TTL)
        })
    }

    /// Adds two clients that each reach a quorum, with only [`COMMON_NODE`] in common.
    fn add_clients_on_two_quorums(&mut self) -> [usize; 2] {
        let Settings { nodes, quorum, .. } = *self.base;

        [quorum..nodes, 1..quorum].map(|unreachable| {
            let client = self.add_patient_client();
            self.cut(client, unreachable);
            client
        })
    }
}

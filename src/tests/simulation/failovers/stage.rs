//! The servers and the clients of a run.

use super::*;

pub(super) struct Stage {
    pub(super) sim: Sim,
    pub(super) rng: SeededRng,
    pub(super) setup: Setup,
    /// The first node, and the others.
    pub(super) group: Group,
    pub(super) others: Vec<Group>,
    pub(super) processes: Vec<Process>,
    pub(super) clients: Clients,
    pub(super) agenda: JoinHandle<()>,
}

impl Stage {
    /// Starts the servers and the clients, and waits until the replicas may be promoted.
    pub(super) async fn new(setup: Setup, mut rng: SeededRng) -> Self {
        let Setup {
            topology,
            grace,
            delay,
            ..
        } = setup;
        let (network, settings) = (
            Network::new(),
            Settings {
                grace,
                delay,
                ..Settings::default()
            },
        );
        let sim = Sim::new(&network, rng.fork(), settings.clone(), Vec::new());
        let replicas = topology.map_or(0, |_| setup.replicas);
        let keeps_connections = setup.proxy == Some(Proxy::Switch);
        let mut groups = (0..setup.nodes).rev().map(|node| {
            let state = &mut *network.state();
            let mut deployment =
                Deployment::start(state, topology.unwrap_or(Topology::Address), replicas);
            let endpoint = if node == 0 {
                ENDPOINT.to_owned()
            } else {
                format!("node-{node}")
            };
            deployment.url = deployment.url.replace(ENDPOINT, &endpoint);
            state.hosts[0]
                .names
                .insert(endpoint.clone(), [deployment.shards[0].primary].into());
            if topology == Some(Topology::Sentinel) {
                deployment.url = setup.sentinel_url(state, &deployment);
            }
            let truth = Truth::of(deployment);
            Group {
                topology,
                endpoint,
                keeps_connections,
                demotion: setup.demotion(),
                truth,
            }
        });
        let others = groups.by_ref().take(setup.nodes - 1).collect();
        let group = groups.next().unwrap();
        if setup.proxy == Some(Proxy::Mesh) {
            *network.tap.lock().unwrap() = Some(Box::new(events::mesh));
        }
        sim.with(|world| {
            world.lives.resize_with(CLIENTS, Life::default);
            world.history.own = vec![settings; CLIENTS];
            let drifts = rng.is(50);
            network.change(|state| {
                for server in 0..state.fleet.servers.len() {
                    // At this rate, the clocks take longer than any run to drift that far apart,
                    // and their speeds differ by less than 1 %.
                    let (it, apart) = (
                        &mut state.fleet.servers[server],
                        rng.below(setup.apart + 1) as i64,
                    );
                    (it.step, it.drift) = if drifts {
                        (0, (apart * 3 / 2).min(9000))
                    } else {
                        (1000 * apart, 0)
                    };
                    state.fleet.servers[server].replication.lag = rng.millis(100);
                    *state.link(0, server) = routes::link((1, delay));
                }
                state.hosts = vec![state.hosts[0].clone(); CLIENTS];
            });
            // A lone replica may even lack the term record.
            if replicas == 1 && topology != Some(Topology::Cluster) && rng.is(20) {
                stall(world, 1, 10_000);
            }
        });
        let (clients, agenda) = (Clients::default(), tokio::spawn(sim.clone().run()));
        tokio::spawn(clients.clone().watch(sim.clone()));
        let mut stage = Self {
            sim,
            rng,
            setup,
            group,
            others,
            processes: Vec::new(),
            clients,
            agenda,
        };
        stage.processes = (0..CLIENTS).map(|client| stage.start(client)).collect();
        sleep(Duration::from_millis(SYNC)).await;
        if setup.is_mature {
            stage.mature().await;
        }
        stage
    }

    /// Waits until the term has lasted for longer than a member's entry, and no lone client can be
    /// left.
    pub(super) async fn mature(&self) {
        sleep(self.setup.timing().lone_votes + Duration::from_secs(4)).await;
    }

    /// An upper bound on the takeover delay.
    pub(super) fn takeover_delay(&self) -> Ms {
        as_millis(self.setup.timing().delay) + 1000
    }

    pub(super) fn network(&self) -> Network {
        self.sim.with(|world| world.network.clone())
    }

    /// Starts a process on the host of `client`.
    pub(super) fn start(&self, client: usize) -> Process {
        let process = run::start_client(&self.sim, client, self.builder(&self.urls()));
        self.clients.add(&process);
        process
    }

    /// Kills the process on the host of `client`, or shuts it down, and starts another one.
    pub(super) fn replace(&mut self, client: usize) {
        let (Process { redlock, life }, limit) =
            (self.processes[client].clone(), self.rng.millis(8000));
        let is_killed = self.rng.is(40);
        self.sim.with(|world| {
            world.fault(CHURN, format!("client {client}, killed: {is_killed}"));
            chaos::resume(world, client);
            if is_killed {
                chaos::die(world, client, String::new());
                world.lives[client] = Life::default();
            }
        });
        let shutdown = async move { drop(redlock.shutdown(limit).await) };
        tokio::spawn(life.gate(Part::Callers, Box::pin(shutdown)));
        self.processes[client] = self.start(client);
    }

    pub(super) fn urls(&self) -> Vec<String> {
        let groups = [&self.group].into_iter().chain(&self.others);
        groups
            .map(|group| group.truth.lock().unwrap().deployment.url.clone())
            .collect()
    }

    pub(super) fn builder(&self, urls: &[String]) -> Builder {
        (self
            .setup
            .cold
            .into_iter()
            .fold(FifoRedlock::builder(), Builder::wait_after_cold_start))
        .nodes(urls)
        .partitions(self.setup.partitions)
        .restart_grace(Duration::from_millis(self.setup.grace))
        .address_lag(Duration::from_millis(self.setup.lag))
    }

    /// One of the kinds of failover that the topology has.
    pub(super) fn kind(&mut self) -> &'static str {
        match self.setup.topology {
            None => RESTART,
            Some(Topology::Cluster) if self.rng.is(20) => SLOT_MOVE,
            Some(_) => self.rng.pick(&[CRASH, SPLIT, SPLIT, PLANNED, PLANNED]),
        }
    }

    pub(super) fn fail_over(&mut self, kind: &'static str, lags: &[Ms]) {
        self.sim.with(|world| {
            let shard = self.group.busy_shard(world);
            self.group.fail_over(world, kind, shard, lags);
        });
    }

    /// Keeps the writes of the next `lasts` milliseconds from the replicas.
    pub(super) fn stall_replicas(&self, lasts: Ms) {
        let members = self.group.truth.lock().unwrap().deployment.members.concat();
        self.sim
            .with(|world| members.iter().for_each(|it| stall(world, *it, lasts)));
    }

    /// Fails over, while a client learns of that as late as it may, or cannot follow at all.
    pub(super) fn leave_behind(&mut self, client: usize) {
        let kind = self.kind();
        let mut lags = self.lags();
        lags[client] = self.setup.lag;
        self.fail_over(kind, &lags);

        self.sim.with(|world| match self.rng.below(3) {
            0 => blind(world, client, 60_000),
            1 => events::isolate(world, client, 20_000),
            _ => {}
        });
    }

    /// How late each client's address moves. The extremes are the hardest cases.
    pub(super) fn lags(&mut self) -> Vec<Ms> {
        let lag = |_| {
            let any = self.rng.below(self.setup.lag);
            self.rng.pick(&[0, 0, any, self.setup.lag, self.setup.lag])
        };
        (0..CLIENTS).map(lag).collect()
    }

    /// Expects all requests to end, and every client to work afterwards.
    pub(super) async fn settle(self, tasks: Vec<JoinHandle<()>>) -> History {
        match timeout(SETTLED, join_all(tasks)).await {
            Ok(ends) => ends.into_iter().for_each(Result::unwrap),
            Err(_) => self
                .sim
                .with(|world| world.broken("L1", &[], "a request still waits".into())),
        }
        for client in 0..self.processes.len() {
            self.expect_lock("L1", client, SETTLED).await;
        }
        let recovery = self.processes[0].redlock.health().nodes()[0]
            .recovery()
            .cloned();
        if recovery == Some(Recovery::Early) {
            count("a term has opened early");
        }
        self.agenda.abort();
        assert!(
            self.agenda.await.is_err_and(|end| end.is_cancelled()),
            "the agenda has panicked"
        );
        self.sim.with(|world| std::mem::take(&mut world.history))
    }

    /// Notes `promise` as broken unless the client gets a free lock `within` that time.
    pub(super) async fn expect_lock(&self, promise: &'static str, client: usize, within: Duration) {
        let lock = self.processes[client]
            .redlock
            .lock("free", Duration::from_secs(3));
        if let Err(error) = lock.wait_forever().wait_timeout(within).await {
            self.sim
                .with(|world| world.broken(promise, &[], format!("client {client}: {error}")));
        }
    }
}

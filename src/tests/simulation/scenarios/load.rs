//! Many requests at once, on nodes that run them one after the other.
//!
//! Each scenario needs a long grace. A short one limits the lease period, and the nodes could not
//! keep up with the renewals.

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};

use super::*;

const LONG: Ms = 12_000;

impl Scenario<'_> {
    /// L1, C3: a burst is slow but never refused, and guards that are dropped together are cleared
    /// as fast.
    pub(super) async fn burst(&mut self) {
        if self.period(LONG) < LONG {
            return;
        }
        let many = self.rng.between(300, 1500) as usize;
        // In microseconds for each request.
        let cost = self.rng.pick(&[100, 300, 1000]);
        let settings = self.stage.settings().clone();
        // L1 assumes that a node runs the commands in flight in time, including the fencing rounds
        // and renewals of earlier guards. This timeout would still be too short if a large burst
        // were sent all at once.
        let node_timeout = settings.round_trip() + 2048 * cost / 1000;
        let process = self.enter_with(Settings {
            node_timeout,
            ..settings
        });
        let base = self.resource + 1000;
        let calls: Vec<u16> = (0..many)
            .map(|place| {
                self.resource = base + place;
                self.call(process, Kind::Lock, LONG)
            })
            .collect();
        self.cost(cost);
        let start = self.now();
        // On each node, every lock is requested once, extended at most twice, and released.
        let once = many as Ms * cost / 1000;
        let redlock = self.processes[process].redlock.clone();
        let ask = |(place, call): (usize, &u16)| {
            let lock = redlock.lock(format!("r{}", base + place), Duration::from_millis(LONG));
            let lock = Cut::new(lock.wait_forever(), u64::MAX, *call);
            let call = *call;
            lock.map(move |outcome| (call, outcome))
        };
        let mut locks: FuturesUnordered<_> = calls.iter().enumerate().map(ask).collect();
        let (mut guards, mut refused) = (Vec::new(), 0);
        let patience = Duration::from_millis(5 * once + 5000);
        let all = async {
            while let Some((call, outcome)) = locks.next().await {
                match outcome {
                    Some(Ok(guard)) => {
                        self.note(What::Had(call, guard.fencing_token()));
                        guards.push(guard);
                    }
                    _ => refused += 1,
                }
            }
        };
        let served = timeout(patience, within_life(&self.processes[process].life, all)).await;
        drop(locks);
        let what = format!("{many} locks of free names at once, {cost} us each; refused");
        self.tell("L1", Vec::new(), start, Some(start + refused), 0, &what);
        let took = served.is_ok().then(|| self.now());
        let bound = 3 * once + self.round_trips(20) + 500;
        let what = format!("{many} locks of free names at once, {cost} us each");
        self.tell("L1", Vec::new(), start, took, bound, &what);
        if self.rng.is(50) {
            // Some renewals go out in between.
            sleep(Duration::from_secs(8)).await;
        }
        calls.iter().for_each(|call| self.note(What::Over(*call)));
        drop(guards);
        let dropped = self.now();
        let bound = 4 * once + self.round_trips(20) + 1000;
        let cleared = self.cleared(&calls, dropped + bound + 5000).await;
        let what = format!("{many} guards were dropped at once, {cost} us each");
        self.tell("C3", Vec::new(), dropped, cleared, bound, &what);
        self.cost(0);
    }

    /// C1, F2: many waiters return to a node that has forgotten them, and are then dropped at once.
    pub(super) async fn crowd(&mut self) {
        if self.period(LONG) < LONG {
            return;
        }
        let many = self.rng.between(100, 400) as usize;
        let settings = self.stage.settings().clone();
        let settings = Settings {
            ephemeral: 4000,
            ..settings
        };
        // A node must keep up with the keep-alives: three for each place in each waiter ttl.
        let lease = settings.valid(settings.ephemeral);
        let most = lease * 1000 / (8 * many as Ms);
        let cost = self.rng.pick(&[100, 300, 1000]).min(most);
        // L1 assumes that a node runs the commands in flight in time.
        let node_timeout = settings
            .node_timeout
            .max(settings.round_trip() + 2 * many as Ms * cost / 1000);
        let (holder, process) = (
            self.enter(),
            self.enter_with(Settings {
                node_timeout,
                ..settings
            }),
        );
        let (first, guard) = self.lock(holder, 20_000).await;
        let calls: Vec<u16> = (0..many)
            .map(|_| self.call(process, Kind::Enqueue, 4000))
            .collect();
        self.cost(cost);
        let start = self.now();
        let once = many as Ms * cost / 1000;
        let (redlock, name) = (self.processes[process].redlock.clone(), self.name());
        let ask = |call: &u16| {
            let asked = redlock.lock(name.clone(), Duration::from_secs(4)).enqueue();
            Cut::new(asked, u64::MAX, *call)
        };
        let asked = join_all(calls.iter().map(ask));
        let asked = within_life(&self.processes[process].life, asked).await;
        let refused = asked.iter().filter(|it| !matches!(it, Some(Ok(_)))).count() as Ms;
        let what = format!("{many} asked for a place at once, {cost} us each; refused");
        self.tell("L1", Vec::new(), start, Some(start + refused), 0, &what);
        let nodes = self.stage.settings().nodes;
        if nodes > 1 && self.rng.is(70) {
            let node = self.rng.below(nodes as Ms) as usize;
            let crash = |world: &mut World| {
                chaos::crash(world, node, 0, Memory::Empty, format!("node {node}"));
            };
            self.stage.sim.with(crash);
            let restarted = self.now();
            let bound = 6 * once + self.round_trips(20) + 1000;
            let back = self.when(restarted + bound + 5000, |world, now| {
                let standing = world.servers[node].standing(now);
                calls.iter().all(|call| standing.contains(call))
            });
            let what = format!("{many} places on a node that forgot them, {cost} us each");
            self.tell("F2", Vec::new(), restarted, back.await, bound, &what);
        }
        calls.iter().for_each(|call| self.note(What::Given(*call)));
        drop(asked);
        let dropped = self.now();
        let bound = 6 * once + self.round_trips(20) + 1000;
        let cleared = self.cleared(&calls, dropped + bound + 5000).await;
        let what = format!("{many} waiters were dropped at once, {cost} us each");
        self.tell("C1", Vec::new(), dropped, cleared, bound, &what);
        self.cost(0);
        self.releases(first, guard).await;
    }

    /// Waits until no node has anything of these calls, and returns the time. Gives up at `end`.
    async fn cleared(&self, calls: &[u16], end: Ms) -> Option<Ms> {
        let (first, last) = (*calls.first()?, *calls.last()?);
        let ours = first..=last;
        let left =
            |server: &mut Server, now| server.standing(now).iter().any(|call| ours.contains(call));
        self.when(end, |world, now| {
            !world.servers.iter_mut().any(|server| left(server, now))
        })
        .await
    }

    /// Waits until `is_so` holds, and returns the time. Gives up at `end`.
    async fn when(&self, end: Ms, is_so: impl Fn(&mut World, Ms) -> bool) -> Option<Ms> {
        while !self.stage.sim.with(|world| is_so(world, world.now())) {
            if self.now() >= end {
                return None;
            }
            sleep(Duration::from_millis(20)).await;
        }
        Some(self.now())
    }

    /// Sets the time that a node takes for each request, in microseconds.
    fn cost(&self, micros: Ms) {
        self.stage.sim.with(|world| {
            for server in &mut world.servers {
                server.cost = micros;
            }
        });
    }
}

//! Many requests at once, on nodes that run them one after the other.
//!
//! Each scenario needs a long grace. A short one limits the lease period, and the nodes could not
//! keep up with the renewals.

use futures::{StreamExt, stream::FuturesUnordered};

use super::*;

/// The ttl of the locks in a burst, and the least grace for these scenarios.
const LONG: Ms = 12_000;

/// For how long beyond its bound a scenario still waits, so that a report can give the actual time.
const OVERTIME: Ms = 5000;

/// A number of requests, and the time that a node takes for each command.
#[derive(Clone, Copy)]
struct Load {
    requests: usize,
    micros_each: u64,
}

impl Load {
    /// How long a node takes to run one command of each request.
    fn round(self) -> Ms {
        self.requests as Ms * self.micros_each / 1000
    }

    /// The load in words, where `event` says what the requests do.
    fn describe(self, event: &str) -> String {
        format!("{} {event}, {} us each", self.requests, self.micros_each)
    }
}

impl Scenario<'_> {
    /// L1, C3: a burst of free locks is slow but never refused, and guards that are dropped
    /// together are cleared as fast.
    pub(super) async fn burst(&mut self) {
        if self.base.grace < LONG {
            return;
        }
        let load = Load {
            requests: self.rng.between(300, 1500) as usize,
            micros_each: self.rng.pick(&[100, 300, 1000]),
        };

        // L1 assumes that a node runs the commands in flight in time, including the fencing rounds
        // and renewals of earlier guards. This timeout would still be too short if a large burst
        // were sent all at once.
        let node_timeout = self.base.round_trip() + 2048 * load.micros_each / 1000;
        let client = self.add_client_with(Settings {
            node_timeout,
            ..self.base.clone()
        });

        let first_resource = self.resource + 1000;
        let mut calls = Vec::new();
        for resource in first_resource..first_resource + load.requests {
            let call = Call::new(client, resource, Kind::Lock, LONG);
            calls.push(self.with_world(|world| world.call(call)));
        }

        self.set_command_time(load.micros_each);
        let guards = self.lock_at_once(client, &calls, load).await;
        if self.rng.is(50) {
            // Some renewals go out in between.
            sleep(Duration::from_secs(8)).await;
        }

        for call in &calls {
            self.note(What::Over(*call));
        }
        drop(guards);
        let bound = 4 * load.round() + self.round_trips(20) + 1000;
        let what = load.describe("guards were dropped at once");
        self.check_cleared("C3", &calls, bound, &what).await;
        self.set_command_time(0);
    }

    /// Makes all `calls` at once, each for a free lock, and checks that all are served in time
    /// (L1).
    async fn lock_at_once(&self, client: usize, calls: &[u16], load: Load) -> Vec<LockGuard> {
        let Process { redlock, life } = &self.processes[client];
        let start = self.now();

        let mut requests = FuturesUnordered::new();
        for &call in calls {
            let resource = self.with_world(|world| world.history.call(call).resource);
            let request = redlock.lock(resource_name(resource), Duration::from_millis(LONG));
            let request = on_behalf_of(call, request.wait_forever());
            requests.push(async move { (call, request.await) });
        }

        let mut guards = Vec::new();
        let mut refused = 0;
        let collect = async {
            while let Some((call, outcome)) = requests.next().await {
                match outcome {
                    Ok(guard) => {
                        self.note(What::Granted(call, guard.fencing_token()));
                        guards.push(guard);
                    }
                    Err(_) => refused += 1,
                }
            }
        };
        let patience = Duration::from_millis(5 * load.round() + OVERTIME);
        let outcome = timeout(patience, within_life(life, collect)).await;
        drop(requests);

        let what = load.describe("locks of free names at once");
        self.check_at_most("L1", &[], refused, 0, &format!("{what}; refused"));

        // On each node, every lock is requested once, and extended at most twice.
        let bound = 3 * load.round() + self.round_trips(20) + 500;
        let served = outcome.is_ok().then(|| self.now());
        self.check_time("L1", &[], start, served, bound, &what);

        guards
    }

    /// C1, F2: many waiters return to a node that has forgotten them, and are then dropped at once.
    pub(super) async fn crowd(&mut self) {
        if self.base.grace < LONG {
            return;
        }
        let mut settings = self.with_ephemeral_ttl(TTL);

        // A node must keep up with the keep-alives: three for each place in each waiter ttl.
        let requests = self.rng.between(100, 400);
        let most_micros = settings.validity(TTL) * 1000 / (8 * requests);
        let load = Load {
            requests: requests as usize,
            micros_each: self.rng.pick(&[100, 300, 1000]).min(most_micros),
        };

        // L1 assumes that a node runs the commands in flight in time.
        let two_rounds = 2 * requests * load.micros_each / 1000;
        settings.node_timeout = settings
            .node_timeout
            .max(settings.round_trip() + two_rounds);
        let holder = self.add_client();
        let client = self.add_client_with(settings);

        let (first, guard) = self.lock(holder, 20_000).await;
        let calls: Vec<u16> = (0..requests)
            .map(|_| self.new_call(client, Kind::Enqueue, TTL))
            .collect();
        self.set_command_time(load.micros_each);
        let tickets = self.enqueue_at_once(client, &calls, load).await;

        let bound = 6 * load.round() + self.round_trips(20) + 1000;
        if self.base.nodes > 1 && self.rng.is(70) {
            let node = self.rng.index(self.base.nodes);
            let what = load.describe("places on a node that forgot them");
            self.check_places_return(node, &calls, bound, &what).await;
        }

        for call in &calls {
            self.note(What::GaveUp(*call));
        }
        drop(tickets);
        let what = load.describe("waiters were dropped at once");
        self.check_cleared("C1", &calls, bound, &what).await;

        self.set_command_time(0);
        self.release(first, guard).await;
    }

    /// Asks for a ticket for all `calls` at once, and checks that none is refused (L1).
    async fn enqueue_at_once(&self, client: usize, calls: &[u16], load: Load) -> Vec<Ticket> {
        let requests = calls
            .iter()
            .map(|call| on_behalf_of(*call, self.request(client, TTL).enqueue()));
        let outcomes = within_life(&self.processes[client].life, join_all(requests)).await;
        let tickets: Vec<Ticket> = outcomes.into_iter().flatten().collect();

        let refused = (calls.len() - tickets.len()) as u64;
        let what = load.describe("asked for a place at once");
        self.check_at_most("L1", &[], refused, 0, &format!("{what}; refused"));

        tickets
    }

    /// Restarts a node, and checks that all `calls` have their places there again within `bound`
    /// (F2).
    async fn check_places_return(&self, node: usize, calls: &[u16], bound: Ms, what: &str) {
        self.restart(node);
        let restarted = self.now();

        let are_back = |world: &World| {
            let present = world.servers[node].calls(world.now());
            calls.iter().all(|call| present.contains(call))
        };
        let returned = self
            .wait_until(restarted + bound + OVERTIME, are_back)
            .await;
        self.check_time("F2", &[], restarted, returned, bound, what);
    }

    /// Checks that within `bound` no node has anything of `calls`, which are in ascending order.
    async fn check_cleared(&self, promise: &'static str, calls: &[u16], bound: Ms, what: &str) {
        let start = self.now();

        let are_gone = |world: &World| {
            let mut present = world
                .servers
                .iter()
                .flat_map(|server| server.calls(world.now()));
            present.all(|call| calls.binary_search(&call).is_err())
        };
        let cleared = self.wait_until(start + bound + OVERTIME, are_gone).await;
        self.check_time(promise, &[], start, cleared, bound, what);
    }

    /// Waits until `condition` holds, and returns the time. Gives up at `deadline`.
    async fn wait_until(&self, deadline: Ms, condition: impl Fn(&World) -> bool) -> Option<Ms> {
        while !self.with_world(|world| condition(world)) {
            if self.now() >= deadline {
                return None;
            }
            sleep_ms(20).await;
        }
        Some(self.now())
    }

    /// Sets the time that a node takes for each command.
    fn set_command_time(&self, micros: u64) {
        self.with_world(|world| {
            for server in &mut world.servers {
                server.micros_per_command = micros;
            }
        });
    }
}

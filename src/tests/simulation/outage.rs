//! A queue goes through an outage that all its clients share, and must keep its order (F2, F4).
//!
//! Both sweeps play this scenario, each with outages of its own. The holder lets go during the
//! outage, and each client makes one more request during it or just after it. Some of these
//! latecomers have the longest time limit that lets them pass the queue, or one that is just too long.

use std::time::Duration;

use futures::future::join_all;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    count::{count, excused},
    failovers::{draw_call, request_for},
    history::{Call, Kind, Ms, What},
    life::Part,
    promises::order::{ORDER, check_behind, check_order},
    rng::SeededRng,
    server::resource_name,
    stage::Process,
    work::on_behalf_of,
    world::{Sim, World},
};
use crate::proto::timing::{RETURN_TIME, as_millis};

const TTL: Ms = 12_000;

/// The time in which a request gets its place, even if it begins with tries.
const GAP: Ms = 300;

/// A `lock_all` also asks for the lock with this number, whose name sorts last.
const LAST_LOCK: usize = 9;

const ENDS_WITHIN: Duration = Duration::from_secs(120);

pub(super) struct Outage<'a> {
    pub(super) sim: &'a Sim,
    pub(super) rng: &'a mut SeededRng,
    /// All processes of the run, and the indices of the three that take part.
    pub(super) processes: &'a [Process],
    pub(super) clients: [usize; 3],
    pub(super) resource: usize,
    /// How long the clients may go on working after the fault has struck.
    pub(super) onset: Ms,
    /// How long the outage lasts after that, at least.
    pub(super) lasts: Ms,
}

impl Outage<'_> {
    /// Fills the queue, lets the fault `strike`, and judges the order.
    pub(super) async fn play(mut self, strike: impl FnOnce(&mut World)) {
        let [a, b, c] = self.clients;
        let waiters = [c, b, a, c, b];
        let mut queue = Vec::new();
        let mut tasks = Vec::new();

        let holds = (waiters.len() as Ms + 1) * GAP + self.onset + self.rng.below(self.lasts);
        for (client, holds) in [(a, holds)]
            .into_iter()
            .chain(waiters.map(|client| (client, 100)))
        {
            queue.push(self.request(client, holds, None, &mut tasks));
            sleep(Duration::from_millis(GAP)).await;
        }

        self.sim.with(strike);
        let began = self.sim.now() + self.onset;

        let mut arrivals = self.clients.map(|client| {
            let during = self.rng.below(self.lasts);
            let after = self.lasts + self.rng.below(GAP);
            (began + self.rng.pick(&[during, during, after]), client)
        });
        arrivals.sort_unstable();

        let mut latecomers = Vec::new();
        for (at, client) in arrivals {
            sleep(Duration::from_millis(at.saturating_sub(self.sim.now()))).await;
            let short = self.longest_short_limit(client);
            let limit = self.rng.pick(&[None, None, Some(short), Some(short + 1)]);
            let latecomer = self.request(client, 100, limit, &mut tasks);
            if limit == Some(short) {
                excused(ORDER, "a new request with a short time limit");
            } else {
                latecomers.push(latecomer);
            }
        }

        let Ok(ends) = timeout(ENDS_WITHIN, join_all(tasks)).await else {
            return self
                .sim
                .with(|world| world.broken("L1", &queue, "the queue stands still".into()));
        };
        ends.into_iter().for_each(Result::unwrap);
        self.sim
            .with(|world| self.judge(world, &queue, &latecomers));
    }

    /// The longest `wait_timeout` with which a new request may pass returning waiters (F4).
    fn longest_short_limit(&self, client: usize) -> Ms {
        let settings = &self.processes[client].redlock.client.table.settings;
        2 * as_millis(RETURN_TIME + settings.timing.node_timeout)
    }

    fn judge(&self, world: &mut World, queue: &[u16], latecomers: &[u16]) {
        check_order(world, queue);
        for &latecomer in latecomers {
            let has_timed_out = world.history.call(latecomer).granted.is_none();
            if has_timed_out {
                continue;
            }
            if self.lasts > as_millis(RETURN_TIME) {
                check_behind(world, queue, latecomer);
            } else {
                count("not judged: a request made in a very short outage");
            }
        }
    }

    /// Adds a task that waits for the resource in a random way, for at most `limit`, and keeps it for
    /// `holds`.
    fn request(
        &mut self,
        client: usize,
        holds: Ms,
        limit: Option<Ms>,
        tasks: &mut Vec<JoinHandle<()>>,
    ) -> u16 {
        let Process { redlock, life } = &self.processes[client];
        let sim = self.sim.clone();

        let mut call = draw_call(self.rng, client, self.resource, Kind::Lock, TTL);
        call.is_in_lock_all = !call.shared && self.rng.is(25);
        let number = sim.with(|world| world.call(call.clone()));

        let mut calls = vec![number];
        let mut request = request_for(redlock, &call);
        if call.is_in_lock_all {
            let names = [self.resource, LAST_LOCK].map(resource_name);
            request = redlock
                .lock_all(names, Duration::from_millis(TTL))
                .wait_forever();
            calls.push(sim.with(|world| {
                world.call(Call {
                    resource: LAST_LOCK,
                    ..call
                })
            }));
        }
        if let Some(limit) = limit {
            request = request.wait_timeout(Duration::from_millis(limit));
        }

        tasks.push(life.spawn(Part::Callers, async move {
            for &call in &calls {
                sim.note(What::Asks(call));
            }
            let guard = match on_behalf_of(number, request).await {
                Ok(guard) => guard,
                Err(error) => {
                    assert!(limit.is_some() && error.is_retryable(), "{error}");
                    for call in calls {
                        sim.note(What::Failed(call, error.to_string()));
                    }
                    return;
                }
            };
            let _guards = sim.follow_all(&calls, guard);

            sleep(Duration::from_millis(holds)).await;
            for call in calls {
                sim.note_release(call);
            }
        }));
        number
    }
}

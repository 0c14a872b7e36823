//! What the clients do: make a request, hold its lease, and record both in the history.

use std::{sync::Arc, time::Duration};

use tokio::{task::JoinHandle, time::timeout};

use super::stage::Stage;
use crate::{
    FifoRedlock, LockGuard, LockRequest,
    tests::simulation::{
        history::{Call, Kind, Ms, What},
        life::{Life, Part},
        rng::SeededRng,
        run::Process,
        server::SEMAPHORES,
        work::on_behalf_of,
        world::Sim,
    },
};

/// The weight of each request for permits, and the semaphore's limit. No two requests fit together.
pub(super) const WEIGHT: u32 = 2;
pub(super) const LIMIT: u32 = 3;

/// Calls that have their tickets, in the order in which they got them.
#[derive(Default)]
pub(super) struct Waiters {
    pub(super) calls: Vec<u16>,
    /// Each task waits for its call's lease, and holds it.
    pub(super) tasks: Vec<JoinHandle<()>>,
}

impl Waiters {
    /// Gets a ticket for a client, and starts a task that will hold the lease for `holds`.
    pub(super) async fn enqueue(
        &mut self,
        stage: &mut Stage,
        client: usize,
        resource: usize,
        ttl: Ms,
        holds: Ms,
    ) {
        let Process { redlock, life } = &stage.processes[client];
        let sim = stage.sim.clone();

        let call = draw_call(&mut stage.rng, client, resource, Kind::Enqueue, ttl);
        let request = request_for(redlock, &call);
        let call = sim.with(|world| world.call(call));

        sim.note(What::Asks(call));
        let ticket = on_behalf_of(call, request.enqueue()).await;
        let mut ticket = ticket.expect("a request that waits through the failover");
        sim.note(What::Recorded(call));

        let task = spawn_caller(life, async move {
            let guard = ticket.acquire().await;
            let guard = guard.expect("a ticket that outlasts the failover");
            hold(&sim, call, guard, holds).await;
        });
        self.calls.push(call);
        self.tasks.push(task);
    }
}

impl Stage {
    /// Starts a task that waits for an exclusive lock, and holds it for `holds` or until it is
    /// lost.
    pub(super) fn contend(
        &self,
        client: usize,
        resource: usize,
        ttl: Ms,
        holds: Ms,
    ) -> JoinHandle<()> {
        let call = Call::new(client, resource, Kind::Lock, ttl);
        let (_number, task) = self.start_call(call, holds);
        task
    }

    /// Like [`contend`](Self::contend), for a call of any kind. Also returns the call's number.
    pub(super) fn start_call(&self, call: Call, holds: Ms) -> (u16, JoinHandle<()>) {
        let Process { redlock, life } = &self.processes[call.client];
        let sim = self.sim.clone();

        let request = request_for(redlock, &call);
        let call = sim.with(|world| world.call(call));

        let task = spawn_caller(life, async move {
            sim.note(What::Asks(call));
            match on_behalf_of(call, request).await {
                Ok(guard) => hold(&sim, call, guard, holds).await,
                Err(error) => sim.note(What::Failed(call, error.to_string())),
            }
        });
        (call, task)
    }

    /// Whether the latest call has got its lock. Without a holder, a scenario would prove nothing.
    pub(super) fn latest_call_was_granted(&self) -> bool {
        self.sim.with(|world| {
            let latest = world.history.calls.last().unwrap();
            latest.granted.is_some()
        })
    }
}

/// Draws a call: for permits if the resource is a semaphore, and otherwise mostly a writer's.
pub(in crate::tests::simulation) fn draw_call(
    rng: &mut SeededRng,
    client: usize,
    resource: usize,
    kind: Kind,
    ttl: Ms,
) -> Call {
    let is_semaphore = resource >= SEMAPHORES;
    Call {
        shared: is_semaphore || rng.is(15),
        permits: is_semaphore.then_some((WEIGHT, LIMIT)),
        ..Call::new(client, resource, kind, ttl)
    }
}

/// The request that a call describes. It has no time limit.
pub(in crate::tests::simulation) fn request_for(redlock: &FifoRedlock, call: &Call) -> LockRequest {
    let name = format!("r{}", call.resource);
    let ttl = Duration::from_millis(call.ttl);

    let request = match call.permits {
        Some((weight, limit)) => redlock.semaphore(name, limit).acquire_many(weight, ttl),
        None if call.shared => redlock.lock(name, ttl).shared(),
        None => redlock.lock(name, ttl),
    };
    request.wait_forever()
}

/// Keeps a guard for `holds`, or until it is lost.
pub(in crate::tests::simulation) async fn hold(sim: &Sim, call: u16, guard: LockGuard, holds: Ms) {
    let guard = Arc::new(guard);
    sim.follow(call, &guard);

    let _ = timeout(Duration::from_millis(holds), guard.lost()).await;

    // If the lease is lost, the history must show that before the release.
    sim.look_at_guards();
    sim.note(What::Releases(call));
}

/// Spawns a task of a process's own code, which pauses and dies with that process.
pub(super) fn spawn_caller(
    life: &Life,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(life.gate(Part::Callers, Box::pin(task)))
}

/// Whether a client has begun to shut down.
pub(super) fn is_shut_down(redlock: &FifoRedlock) -> bool {
    redlock.client.table.is_shut_down()
}

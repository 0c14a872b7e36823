//! The clients' work.

use super::*;

impl Stage {
    /// Starts a task that waits for a lock, and holds it for `holds` or until it is lost.
    pub(super) fn contend(
        &self,
        client: usize,
        resource: usize,
        ttl: Ms,
        holds: Ms,
    ) -> JoinHandle<()> {
        let (Process { redlock, life }, sim) = (&self.processes[client], self.sim.clone());
        let call = sim.with(|world| world.call(Call::new(client, resource, Kind::Lock, ttl)));
        let lock = redlock
            .lock(format!("r{resource}"), Duration::from_millis(ttl))
            .wait_forever();
        let task = async move {
            sim.note(What::Asks(call));
            match lock.await {
                Ok(guard) => hold(&sim, call, guard, holds).await,
                Err(error) => sim.note(What::Failed(call, error.to_string())),
            }
        };
        tokio::spawn(life.gate(Part::Callers, Box::pin(task)))
    }

    /// Whether the latest call has got its lock. Without a holder, a scenario would prove nothing.
    pub(super) fn is_held(&self) -> bool {
        self.sim
            .with(|world| world.history.calls.last().unwrap().had.is_some())
    }

    /// Gets a ticket. Returns its call, and the task that waits for the lease and holds it for
    /// `holds`.
    pub(super) async fn enqueue(
        &mut self,
        client: usize,
        resource: usize,
        ttl: Ms,
        holds: Ms,
    ) -> (u16, JoinHandle<()>) {
        let (Process { redlock, life }, sim) = (&self.processes[client], self.sim.clone());
        let (name, duration) = (format!("r{resource}"), Duration::from_millis(ttl));
        let permits = (resource == SEMAPHORES).then_some((2, 3));
        let shared = permits.is_some() || self.rng.is(15);
        let call = Call {
            shared,
            permits,
            ..Call::new(client, resource, Kind::Enqueue, ttl)
        };
        let call = sim.with(|world| world.call(call));
        sim.note(What::Asks(call));
        let ticket = match permits {
            Some((weight, limit)) => {
                redlock
                    .semaphore(name, limit)
                    .acquire_many(weight, duration)
                    .wait_forever()
                    .enqueue()
                    .await
            }
            None if shared => {
                redlock
                    .lock(name, duration)
                    .shared()
                    .wait_forever()
                    .enqueue()
                    .await
            }
            None => redlock.lock(name, duration).wait_forever().enqueue().await,
        };
        let mut ticket = ticket.expect("a request that waits through the failover");
        sim.note(What::Recorded(call));
        let task = async move {
            let guard = ticket
                .acquire()
                .await
                .expect("a ticket that outlasts the failover");
            hold(&sim, call, guard, holds).await;
        };
        (call, tokio::spawn(life.gate(Part::Callers, Box::pin(task))))
    }
}

/// Keeps a guard for `holds`, or until it is lost.
pub(in crate::tests::simulation) async fn hold(sim: &Sim, call: u16, guard: LockGuard, holds: Ms) {
    let guard = Arc::new(guard);
    sim.follow(call, &guard);
    let _ = timeout(Duration::from_millis(holds), guard.lost()).await;
    sim.look_at_guards();
    sim.note(What::Releases(call));
}

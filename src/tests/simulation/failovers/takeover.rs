//! The scenario `takeover`.

use super::*;

impl Stage {
    /// Has a holder stay with the old primary, or be cut off from all servers, while the other
    /// clients want its lock.
    pub(super) async fn takeover(&mut self) -> Vec<JoinHandle<()>> {
        let (resource, ttl) = (self.rng.below(8) as usize, self.rng.pick(&[3000, 12_000]));
        if self.rng.is(50) {
            self.stall_replicas(5000);
        }
        let holder = self.contend(0, resource, ttl, 90_000);
        sleep(Duration::from_millis(self.rng.between(1500, 4000))).await;
        assert!(self.is_held());
        let mut tasks = vec![holder];
        if self.setup.topology == Some(Topology::Sentinel) && self.rng.is(50) {
            self.sim.with(|world| self.group.strand(world, 0, 60_000));
        } else {
            self.leave_behind(0);
        }
        for client in 1..CLIENTS {
            sleep(self.rng.millis(2500)).await;
            if self.rng.is(50) {
                self.processes[client] = self.start(client);
            }
            tasks.push(self.contend(client, resource, ttl, 300));
        }
        tasks
    }
}

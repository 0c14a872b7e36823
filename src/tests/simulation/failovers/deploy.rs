//! The scenario `deploy`.

use super::*;

impl Stage {
    /// Has clients start and shut down at any moment of a failover. All of them are given time, so
    /// locks must resume as soon as the clients can reach the new primary.
    pub(super) async fn deploy(&mut self) -> Vec<JoinHandle<()>> {
        let (kind, lag) = (
            self.rng.pick(&[CRASH, SPLIT, PLANNED]),
            self.rng.below(2000),
        );
        let is_address = self.setup.topology == Some(Topology::Address);
        let lag = if is_address { lag * 5 / 2 } else { lag };
        self.expect_lock("pause", 0, Duration::from_secs(1)).await;
        self.sim.with(|world| {
            let shard = self.group.busy_shard(world);
            self.group
                .promote(world, kind, shard, &[lag; CLIENTS], false);
        });
        let mut tasks = Vec::new();
        for _ in 0..4 {
            sleep(self.rng.millis(lag / 4 + 1)).await;
            let client = 1 + self.rng.below(2) as usize;
            let next = self.start(client);
            let Process { redlock, life } = std::mem::replace(&mut self.processes[client], next);
            self.sim
                .with(|world| world.fault(DEPLOY, format!("client {client}")));
            let shutdown = async move { redlock.shutdown(Duration::from_secs(25)).await.unwrap() };
            tasks.push(tokio::spawn(life.gate(Part::Callers, Box::pin(shutdown))));
        }
        sleep(Duration::from_millis(lag)).await;
        count("pause checked");
        self.expect_lock("pause", 0, Duration::from_secs(3)).await;
        tasks
    }
}

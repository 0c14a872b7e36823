//! The scenario `storm`.

use super::*;

impl Stage {
    /// Has failovers, restarts and other faults befall clients that come and go, and use every kind
    /// of lock.
    pub(super) async fn storm(&mut self) -> Vec<JoinHandle<()>> {
        let end = self.sim.now() + 60_000;
        let mut tasks = Vec::from_iter((0..CLIENTS).map(|client| self.work(client, end)));
        let [failovers, restarts, churn] =
            [[10, 20, 50], [0, 5, 20], [0, 10, 30]].map(|it| self.rng.pick(&it));
        while self.sim.now() < end {
            sleep(self.rng.millis(3000)).await;
            let (kind, lags, node) = (
                self.kind(),
                self.lags(),
                self.rng.below(self.setup.nodes as u64),
            );
            let group = self
                .others
                .get(node as usize)
                .unwrap_or(&self.group)
                .clone();
            if self.rng.is(churn) {
                let client = self.rng.below(CLIENTS as u64) as usize;
                self.replace(client);
                tasks.push(self.work(client, end));
            }
            self.sim.with(|world| match () {
                () if world.rng.is(failovers) => {
                    let shard = group.busy_shard(world);
                    group.fail_over(world, kind, shard, &lags);
                }
                () if kind != RESTART && world.rng.is(restarts) => group.restart_any(world, &lags),
                () => disturb(world),
            });
        }
        tasks
    }

    /// Lets a client contend for every kind of lock until `end`. It also keeps a lock of its own,
    /// so that there is always a valid vote to lose.
    pub(super) fn work(&mut self, client: usize, end: Ms) -> JoinHandle<()> {
        let (Process { redlock, life }, ttls) =
            (self.processes[client].clone(), [400, 2500, 5000, 10_000]);
        let worker =
            Worker::of_every_kind(&self.sim, client, &redlock, self.rng.fork(), &ttls, end);
        let own = keep_own_lock(redlock, client, self.rng.fork());
        let task = async move {
            tokio::select! {
                biased;
                () = worker.run() => {}
                () = own => {}
            }
        };
        tokio::spawn(life.gate(Part::Callers, Box::pin(task)))
    }
}

/// Holds a lock that no other host wants, and takes it again whenever it is lost. Returns when the
/// client is shut down.
pub(super) async fn keep_own_lock(redlock: FifoRedlock, client: usize, mut rng: SeededRng) {
    while !redlock.client.table.is_shut_down() {
        let request = redlock.lock(
            format!("own{client}"),
            Duration::from_secs(rng.pick(&[10, 30])),
        );
        let request = request.min_hold(Duration::from_secs(rng.pick(&[0, 0, 0, 20])));
        let Ok(mut ticket) = request.wait_forever().enqueue().await else {
            return;
        };
        // A ticket that has been granted renews its vote in another way than a guard does.
        sleep(rng.millis(4000)).await;
        let Ok(guard) = ticket.acquire().await else {
            return;
        };
        guard.lost().await;
    }
}

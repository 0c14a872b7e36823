//! The scenarios `queue` and `outage`.

use super::*;

impl Stage {
    /// Takes a holder and its waiters through one failover, during which a new process joins the
    /// queue.
    pub(super) async fn queue(&mut self) -> Vec<JoinHandle<()>> {
        // The holder moves on with a short lease, whose key then expires among the waiters on the
        // old primary.
        let is_parted = self.rng.is(15);
        let (kind, lags, ttl) = if is_parted {
            (SPLIT, vec![0, self.setup.lag, self.setup.lag], 3000)
        } else {
            let lags = if self.rng.is(60) {
                vec![0; CLIENTS]
            } else {
                self.lags()
            };
            (self.kind(), lags, self.rng.pick(&[3000, 4000, 12_000]))
        };
        let is_prompt = lags == [0; CLIENTS];
        let resource = self.rng.pick(&[0, 0, 0, SEMAPHORES]);
        let holds = self.rng.pick(&[1200, 8000, 30_000, 30_000]);
        if !is_parted && self.rng.is(50) {
            // The successor will know nothing of the queue.
            self.stall_replicas(1000);
        }
        let mut waiters = vec![self.enqueue(0, resource, ttl, holds).await];
        for client in [1, 2, 1] {
            let holds = self.rng.pick(&[300, 15_000]);
            waiters.push(self.enqueue(client, resource, ttl, holds).await);
        }
        sleep(Duration::from_millis(self.rng.between(200, 800))).await;
        self.fail_over(kind, &lags);
        let is_left_behind = !is_parted && self.rng.is(50);
        if is_left_behind {
            self.sim.with(|world| blind(world, 0, 30_000));
        }
        let is_smooth = self.setup.is_mature
            && self.setup.grace
                >= self.setup.lag + as_millis(self.setup.timing().primary_lease) + 9700
            && kind != RESTART
            && is_prompt
            && !is_left_behind
            && self.setup.apart <= 500;
        if is_smooth {
            count("pause checked");
            // A client notices a silent primary only at its next look-up.
            let within = if kind == PLANNED { 2 } else { 4 };
            self.expect_lock("pause", 0, Duration::from_secs(within))
                .await;
        }
        self.processes[2] = self.start(2);
        waiters.push(self.enqueue(2, resource, ttl, 300).await);
        let (calls, tasks): (Vec<u16>, Vec<_>) = waiters.into_iter().unzip();
        // A waiter lets others pass if it has left a primary that still grants, or has not reached
        // one that does (F2).
        let is_orderly = kind == CRASH || is_prompt && (kind == PLANNED || holds >= 8000);
        let sim = self.sim.clone();
        vec![tokio::spawn(async move {
            join_all(tasks).await.into_iter().for_each(Result::unwrap);
            sim.with(|world| {
                if is_orderly {
                    check_order(world, &calls);
                }
                if is_smooth && kind == PLANNED {
                    check_kept(world, calls[0]);
                }
            });
        })]
    }

    /// Takes a holder and its waiters through an outage that all clients share. The holder releases
    /// meanwhile, and the outage may outlast the places.
    pub(super) async fn outage(&mut self) -> Vec<JoinHandle<()>> {
        let (resource, lasts) = (
            self.rng.pick(&[0, 0, SEMAPHORES]),
            self.rng.pick(&[0, 1000, 7000]),
        );
        let mut waiters = vec![self.enqueue(0, resource, 12_000, 500).await];
        for client in [2, 1, 0, 2, 1] {
            waiters.push(self.enqueue(client, resource, 12_000, 100).await);
        }
        self.sim.with(|world| {
            world.fault(OUTAGE, format!("{lasts} ms"));
            for client in 0..CLIENTS {
                // A client that is back at its first attempt may pass the others (F2).
                let back = lasts + world.rng.between(50, 800);
                events::disconnect(world, client, back);
            }
        });
        let ((calls, tasks), sim): ((Vec<u16>, Vec<_>), _) =
            (waiters.into_iter().unzip(), self.sim.clone());
        vec![tokio::spawn(async move {
            join_all(tasks).await.into_iter().for_each(Result::unwrap);
            sim.with(|world| check_order(world, &calls));
        })]
    }
}

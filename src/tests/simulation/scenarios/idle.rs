//! Leases that nobody looks at for a long time.

use std::time::Duration;

use tokio::time::sleep;

use super::Scenario;
use crate::{
    LockGuard,
    tests::simulation::{
        chaos,
        history::{Kind, Ms, Settings, What},
        server::Server,
        work::Cut,
        world::World,
    },
};

const TTL: Ms = 3000;

impl Scenario<'_> {
    /// L5, L6, S3: idle leases are kept, repaired and lost as any others are.
    pub(super) async fn left_alone(&mut self) {
        let settings = Settings { ephemeral: TTL, ..self.stage.settings().clone() };
        let (party, base) = (self.enter_with(settings), self.resource + 1000);
        let mut leases = Vec::new();
        for resource in base..base + self.chance.between(4, 12) as usize {
            leases.extend(self.unwatched(party, resource).await);
        }
        sleep(Duration::from_millis(2 * TTL + self.chance.below(TTL))).await;
        let (nodes, quorum) = (self.stage.settings().nodes, self.stage.settings().quorum);
        let is_lost = match self.chance.below(4) {
            0 if nodes > quorum => {
                self.one_is_repaired(&leases).await;
                false
            }
            1 => {
                let on = format!("client {party}, for a scenario");
                self.stage.sim.with(|world| chaos::pause(world, party, 2 * TTL, on));
                true
            }
            2 => {
                self.stage.sim.with(|world| {
                    (0..nodes).for_each(|it| chaos::hang(world, it, 2 * TTL, format!("node {it}")));
                });
                true
            }
            _ => false,
        };
        sleep(Duration::from_millis(self.chance.below(2 * TTL))).await;
        for (call, resource, guard) in leases {
            let (now, validity) = (self.now(), guard.validity().as_millis() as Ms);
            let backs = |server: &&Server| server.has_key(resource, call, now + validity - 1);
            let backing = self.stage.sim.with(|world| world.servers.iter().filter(backs).count());
            let wrong = Some(now + Ms::from(validity > 0 && backing < quorum));
            self.tell("S3", vec![call], now, wrong, 0, "an idle lease outlasts its keys");
            let wrong = Some(now + Ms::from(validity == 0 && !is_lost));
            self.tell("L6", vec![call], now, wrong, 0, "an idle lease was lost");
            self.note(What::Over(call));
        }
    }

    /// Takes a lock whose guard the simulation does not watch.
    async fn unwatched(
        &mut self,
        party: usize,
        resource: usize,
    ) -> Option<(u16, usize, LockGuard)> {
        self.resource = resource;
        let call = self.call(party, Kind::Lock, TTL);
        let lock = self.parties[party].redlock.lock(self.name(), Duration::from_millis(TTL));
        let lock = Cut::new(lock.wait_forever(), u64::MAX, call);
        let guard = super::within_life(&self.parties[party].life, lock).await?.ok()?;
        self.note(What::Had(call, guard.fencing_token()));
        Some((call, resource, guard))
    }

    /// One node loses the key of one lease, which the next renewal must restore.
    async fn one_is_repaired(&mut self, leases: &[(u16, usize, LockGuard)]) {
        let Some(&(call, resource, _)) = leases.last() else { return };
        let node = self.chance.below(self.stage.settings().nodes as Ms) as usize;
        self.stage.sim.with(|world| chaos::delete(world, node, resource));
        let (deleted, bound) = (self.now(), TTL / 3 + self.round_trips(6) + 50);
        sleep(Duration::from_millis(bound)).await;
        let is_back = |world: &mut World| {
            let (now, lock) = (world.now(), format!("r{resource}"));
            world.servers[node].used(now).contains(&lock)
        };
        let back = self.stage.sim.with(is_back).then(|| self.now());
        self.tell(
            "L5",
            vec![call],
            deleted,
            back,
            bound + 1,
            "a node lost the key of an idle lease",
        );
    }
}

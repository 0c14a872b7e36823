//! The validator of L9 and L10: busy queues keep moving, and no term begins without a failover.

use std::collections::{BTreeMap, BTreeSet};

use super::queues::Queue;
use crate::{
    FifoRedlock,
    proto::resource::TERM,
    testing::server::{Fleet, ServerId},
    tests::simulation::{
        failovers::{invariant::server_with_run_id, work::is_shut_down},
        history::Ms,
        world::World,
    },
};

/// For how long a queue may stand still while all members are at the primary (L9).
pub(super) const LONGEST_STANDSTILL: Ms = 3000;

/// How long the members may take to reach the primary, once the network leads there.
const LONGEST_RETURN: Ms = 5000;

/// What the scenario has told the validator, and what the validator has seen so far.
#[derive(Default)]
pub(super) struct Monitor {
    /// The clients that have been granted a lock and have not left, by host.
    members: BTreeMap<usize, FifoRedlock>,
    /// From when the members can be expected to head for the primary.
    excused_until: Ms,
    /// The last time at which the queues had a reason to stand still.
    last_hindrance: Ms,
    /// When each queue last served a request.
    last_grants: BTreeMap<Queue, Ms>,
    /// The true primaries at the last check, and how often they have changed.
    primaries: Vec<ServerId>,
    failovers: usize,
    /// The ids of the terms so far, by the key of their record.
    terms: BTreeMap<String, BTreeSet<String>>,
}

impl Monitor {
    /// Notes that a queue has moved. The grant also shows that the client has been admitted.
    pub(super) fn note_grant(
        &mut self,
        queue: Queue,
        client: usize,
        redlock: &FifoRedlock,
        at: Ms,
    ) {
        self.last_grants.insert(queue, at);
        self.members.insert(client, redlock.clone());
    }

    pub(super) fn note_departure(&mut self, client: usize) {
        self.members.remove(&client);
    }

    /// Notes that the network will not lead to the primary before `end`.
    pub(super) fn excuse_until(&mut self, end: Ms) {
        self.excused_until = end;
    }

    /// L9: reports a member that is slow to reach the primary, and a queue that stands still
    /// although all members are there.
    pub(super) fn check_queues(&mut self, world: &mut World, primaries: &[ServerId]) {
        let now = world.now();

        if self.members.is_empty() {
            self.excused_until = now;
        }
        if now <= self.excused_until {
            self.last_hindrance = now;
            return;
        }

        // A client that is shutting down leaves its partitions one after the other. It then seems
        // to be astray, which must not count against it.
        if self.members.values().any(is_shut_down) {
            self.excused_until = now;
        }

        if let Some(client) = self.member_astray(world, primaries) {
            self.last_hindrance = now;
            if now > self.excused_until + LONGEST_RETURN {
                world.broken("L9", &[], format!("client {client} is not at the primary"));
            }
            return;
        }

        for queue in Queue::ALL {
            let last_grant = self.last_grants.get(&queue).copied().unwrap_or(0);
            if now > last_grant.max(self.last_hindrance) + LONGEST_STANDSTILL {
                let what = format!("{queue:?} has stood still since {last_grant} ms");
                world.broken("L9", &[], what);
            }
        }
    }

    /// The first member that has not reached the primaries.
    fn member_astray(&self, world: &World, primaries: &[ServerId]) -> Option<usize> {
        let fleet = &world.network.state().fleet;
        let mut members = self.members.iter();
        let (client, _) = members.find(|(_, member)| !is_at(primaries, member, fleet))?;
        Some(*client)
    }

    /// L10: reports a term record that has had more terms than the failovers explain.
    pub(super) fn check_terms(&mut self, world: &mut World, primaries: &[ServerId]) {
        if !self.primaries.is_empty() && self.primaries != primaries {
            self.failovers += 1;
        }
        self.primaries = primaries.to_vec();

        for &primary in primaries {
            self.collect_terms(&world.network.state().fleet, primary);
        }

        // The first term needs no failover.
        let terms = self.terms.values().map(BTreeSet::len).max().unwrap_or(0);
        if terms > self.failovers + 1 {
            let what = format!("{terms} terms after {} failovers", self.failovers);
            world.broken("L10", &[], what);
        }
    }

    /// Notes the id in each term record of a server. In a cluster, each partition has a record.
    fn collect_terms(&mut self, fleet: &Fleet, server: ServerId) {
        let store = &fleet.servers[server].store;

        for key in store.keys(0).filter(|key| key.ends_with(TERM)) {
            // A record begins with its version and the term's id; see `term.lua`.
            let record = store.get(0, key).unwrap().unwrap();
            let id = record.split(' ').nth(1).unwrap();

            let ids = self.terms.entry(key.to_owned()).or_default();
            ids.insert(id.to_owned());
        }
    }
}

/// Whether each partition of a client counts the replies of one of the `primaries`.
fn is_at(primaries: &[ServerId], redlock: &FifoRedlock, fleet: &Fleet) -> bool {
    redlock.client.tables().all(|table| {
        let Some((run_id, _key_tag)) = table.nodes[0].trusted() else {
            return false;
        };
        server_with_run_id(fleet, &run_id).is_some_and(|server| primaries.contains(&server))
    })
}

//! Replication: a stream of writes with an id and an offset, as `INFO replication` shows them.
//!
//! No task copies anything. A write waits in each replica's queue until its lag has passed, and
//! [`Fleet::replicate`] applies what is due before any command runs.

use std::time::Duration;

use super::server::{Condition, Fleet, ServerId, Write};
#[cfg(test)]
use super::{server::ReplicationState, store::Store};
use crate::runtime::Rng;

/// How often a replica reports its offset to its primary.
const ACKNOWLEDGE: Duration = Duration::from_secs(1);

impl Fleet {
    /// `REPLICAOF`: the replica copies the primary's data, and follows it from now on.
    pub(crate) fn follow(&mut self, replica: ServerId, primary: ServerId) {
        self.detach(replica);
        let Ok([replica_server, source]) = self.servers.get_disjoint_mut([replica, primary]) else {
            return;
        };
        replica_server.store.clone_from(&source.store);
        let (own, its) = (&mut replica_server.replication, &mut source.replication);
        if !std::mem::replace(&mut its.has_backlog, true) {
            its.id = Rng.uuid().as_u128();
        }
        if own.id != its.id {
            // A replica that has a write which the primary lacks cannot continue its stream.
            own.former = its
                .former
                .filter(|(id, end)| *id == own.id && own.offset <= *end);
        }
        (own.primary, own.id, own.offset) = (Some(primary), its.id, its.offset);
        own.has_backlog = true;
        own.replicas.clear();
        its.replicas
            .insert(replica, (its.offset, self.clock.elapsed()));
        its.syncs += 1;
    }

    /// `REPLICAOF NO ONE`. The writes that are still on their way are lost.
    pub(crate) fn promote(&mut self, replica: ServerId) {
        self.replicate();
        self.detach(replica);
        let own = &mut self.servers[replica].replication;
        (own.former, own.id) = (Some((own.id, own.offset)), Rng.uuid().as_u128());
    }

    /// Starts a new process for a stopped primary, from an old copy of its keys. As in Redis, its
    /// replication ids then look like those of a promoted replica.
    #[cfg(test)]
    pub(crate) fn start_from(&mut self, index: ServerId, snapshot: Store) {
        let replication = std::mem::replace(
            &mut self.servers[index].replication,
            ReplicationState::new(),
        );
        self.start(index);
        (self.servers[index].store, self.servers[index].replication) = (snapshot, replication);
        self.promote(index);
    }

    /// Delivers all writes to a replica now, as `FAILOVER` does before it promotes that replica.
    #[cfg(test)]
    pub(crate) fn catch_up(&mut self, replica: ServerId) {
        let incoming = self.servers[replica].replication.incoming.iter_mut();
        incoming.for_each(|write| write.arrives = Duration::ZERO);
        self.replicate();
    }

    /// `WAIT`, except that it does not wait: the replicas acknowledge what they have. Returns how
    /// many have everything.
    pub(super) fn prompt_replicas(&mut self, primary: ServerId) -> usize {
        let replicas = self
            .servers
            .iter_mut()
            .map(|server| &mut server.replication);
        replicas
            .filter(|it| it.primary == Some(primary))
            .for_each(|it| it.next_acknowledgement = Duration::ZERO);
        self.replicate();
        let own = &self.servers[primary].replication;
        own.replicas
            .values()
            .filter(|(offset, _)| *offset >= own.offset)
            .count()
    }

    pub(super) fn detach(&mut self, replica: ServerId) {
        let own = &mut self.servers[replica].replication;
        own.incoming.clear();
        if let Some(primary) = own.primary.take() {
            self.servers[primary].replication.replicas.remove(&replica);
        }
    }

    /// Sends a write that `primary` has made at `millis` to its replicas.
    pub(super) fn propagate(&mut self, primary: ServerId, millis: i64, words: &[&str]) {
        let own = &mut self.servers[primary].replication;
        if !own.has_backlog {
            return;
        }
        own.offset += 1;
        let (now, id) = (self.now(), self.servers[primary].replication.id);
        let replicas = self
            .servers
            .iter_mut()
            .map(|server| &mut server.replication);
        for replica in replicas.filter(|it| it.primary == Some(primary) && it.id == id) {
            let words = words.iter().map(|word| (*word).to_owned()).collect();
            let arrives = now.saturating_add(replica.lag);
            replica.incoming.push_back(Write {
                arrives,
                millis,
                words,
            });
        }
    }

    /// Lets the replicas apply the writes that have reached them, and acknowledge those.
    pub(crate) fn replicate(&mut self) {
        let now = self.now();
        for index in 0..self.servers.len() {
            let server = &mut self.servers[index];
            let own = &mut server.replication;
            let Some(primary) = own
                .primary
                .filter(|_| server.condition == Condition::Running)
            else {
                continue;
            };
            while let Some(write) = own.incoming.front().filter(|write| write.arrives <= now) {
                let words: Vec<&str> = write.words.iter().map(String::as_str).collect();
                let _ = server.store.command(write.millis, &words);
                own.offset += 1;
                own.incoming.pop_front();
            }
            if own.next_acknowledgement <= now {
                own.next_acknowledgement = now + ACKNOWLEDGE;
                let offset = own.offset;
                let listed = &mut self.servers[primary].replication.replicas;
                listed
                    .entry(index)
                    .and_modify(|acknowledged| *acknowledged = (offset, now));
            }
        }
    }
}

//! Replication: a stream of writes with an id and an offset, as `INFO replication` shows them.
//!
//! No task copies anything. A write waits in each replica's queue until its lag has passed, and
//! [`Fleet::replicate`] applies what is due before any command runs.

use std::time::Duration;

use super::server::{Acknowledgement, Fleet, FormerStream, Server, ServerId, Write};
#[cfg(test)]
use super::{server::ReplicationState, store::Store};
use crate::runtime::Rng;

/// How often a replica reports its offset to its primary.
const ACKNOWLEDGE_EVERY: Duration = Duration::from_secs(1);

impl Fleet {
    /// `REPLICAOF`: the replica copies the primary's data, and follows it from now on.
    pub(crate) fn follow(&mut self, replica: ServerId, primary: ServerId) {
        self.detach(replica);

        let now = self.now();
        let Ok([replica_server, primary_server]) =
            self.servers.get_disjoint_mut([replica, primary])
        else {
            return;
        };
        replica_server.store.clone_from(&primary_server.store);

        // As in Redis, a primary begins a new stream when it gets its first replica.
        let leader = &mut primary_server.replication;
        if !leader.has_backlog {
            leader.has_backlog = true;
            leader.id = Rng.uuid().as_u128();
        }

        let follower = &mut replica_server.replication;
        if follower.id != leader.id {
            // The replica changes streams. It keeps a former id only if it can continue where it
            // was: it followed the stream that the primary has taken over, and has no write that
            // the primary lacks.
            follower.former = leader
                .former
                .filter(|former| former.id == follower.id && follower.offset <= former.end_offset);
        }
        follower.primary = Some(primary);
        follower.id = leader.id;
        follower.offset = leader.offset;
        follower.has_backlog = true;
        follower.replicas.clear();

        let acknowledgement = Acknowledgement {
            offset: leader.offset,
            heard_at: now,
        };
        leader.replicas.insert(replica, acknowledgement);
        leader.syncs += 1;
    }

    /// `REPLICAOF NO ONE`. The writes that are still on their way are lost.
    pub(crate) fn promote(&mut self, replica: ServerId) {
        self.replicate();
        self.detach(replica);

        let replication = &mut self.servers[replica].replication;
        replication.former = Some(FormerStream {
            id: replication.id,
            end_offset: replication.offset,
        });
        replication.id = Rng.uuid().as_u128();
    }

    /// Starts a new process for a stopped primary, from an old copy of its keys. As in Redis, its
    /// replication ids then look like those of a promoted replica.
    #[cfg(test)]
    pub(crate) fn start_from(&mut self, index: ServerId, snapshot: Store) {
        let server = &mut self.servers[index];
        let replication = std::mem::replace(&mut server.replication, ReplicationState::new());
        self.start(index);

        let server = &mut self.servers[index];
        server.store = snapshot;
        server.replication = replication;
        self.promote(index);
    }

    /// Delivers all writes to a replica now, as `FAILOVER` does before it promotes that replica.
    #[cfg(test)]
    pub(crate) fn catch_up(&mut self, replica: ServerId) {
        for write in &mut self.servers[replica].replication.incoming {
            write.arrives_at = Duration::ZERO;
        }
        self.replicate();
    }

    /// `WAIT`, except that it does not wait: the replicas acknowledge what they have. Returns how
    /// many have everything.
    pub(super) fn prompt_replicas(&mut self, primary: ServerId) -> usize {
        for server in &mut self.servers {
            if server.replication.primary == Some(primary) {
                server.replication.next_acknowledgement = Duration::ZERO;
            }
        }
        self.replicate();

        let leader = &self.servers[primary].replication;
        let acknowledgements = leader.replicas.values();
        acknowledgements
            .filter(|last| last.offset >= leader.offset)
            .count()
    }

    /// Ends a replica's link to its primary, if it has one. The writes on their way are lost.
    pub(super) fn detach(&mut self, replica: ServerId) {
        let follower = &mut self.servers[replica].replication;
        follower.incoming.clear();
        if let Some(primary) = follower.primary.take() {
            self.servers[primary].replication.replicas.remove(&replica);
        }
    }

    /// Sends a write that `primary` has made at `millis` to its replicas.
    pub(super) fn propagate(&mut self, primary: ServerId, millis: i64, words: &[&str]) {
        let leader = &mut self.servers[primary].replication;

        // As in Redis, a server that has never had a replica does not count its writes.
        if !leader.has_backlog {
            return;
        }
        leader.offset += 1;
        let stream = leader.id;

        let now = self.now();
        for server in &mut self.servers {
            // A replica that follows an earlier stream of this server gets nothing until it syncs.
            let follower = &mut server.replication;
            if follower.primary != Some(primary) || follower.id != stream {
                continue;
            }

            follower.incoming.push_back(Write {
                arrives_at: now.saturating_add(follower.lag),
                millis,
                words: words.iter().map(|&word| word.to_owned()).collect(),
            });
        }
    }

    /// Lets the replicas apply the writes that have reached them, and acknowledge those.
    pub(crate) fn replicate(&mut self) {
        let now = self.now();
        for replica in 0..self.servers.len() {
            if let Some(primary) = self.servers[replica].replication.primary
                && self.is_running(replica)
            {
                self.servers[replica].apply_arrived_writes(now);
                self.acknowledge_if_due(replica, primary, now);
            }
        }
    }

    /// Reports a replica's offset to its primary, once every [`ACKNOWLEDGE_EVERY`].
    fn acknowledge_if_due(&mut self, replica: ServerId, primary: ServerId, now: Duration) {
        let follower = &mut self.servers[replica].replication;
        if now < follower.next_acknowledgement {
            return;
        }
        follower.next_acknowledgement = now + ACKNOWLEDGE_EVERY;
        let offset = follower.offset;

        // A primary that has restarted or dropped this replica does not list it again.
        let listed = &mut self.servers[primary].replication.replicas;
        if let Some(last) = listed.get_mut(&replica) {
            *last = Acknowledgement {
                offset,
                heard_at: now,
            };
        }
    }
}

impl Server {
    /// Applies the writes that have reached this replica by `now`, in order.
    fn apply_arrived_writes(&mut self, now: Duration) {
        while let Some(write) = self.replication.incoming.front()
            && write.arrives_at <= now
        {
            let words: Vec<&str> = write.words.iter().map(String::as_str).collect();
            let start = if self.is_redis_6 {
                self.millis(now)
            } else {
                write.millis
            };
            self.store.replay(start, &words);

            self.replication.offset += 1;
            self.replication.incoming.pop_front();
        }
    }
}

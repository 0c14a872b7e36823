//! Replication: a stream of writes with an id and an offset, as `INFO replication` shows them.
//!
//! No task copies anything. A write waits in each replica's queue until its lag has passed, and
//! [`Fleet::replicate`] applies what is due before any command runs.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::server::{Condition, Fleet, PORT, ServerId, host_name};
use crate::runtime::Rng;

/// How often a replica reports its offset to its primary.
const ACKNOWLEDGE: Duration = Duration::from_secs(1);

/// One server's part in a replicated group.
pub(crate) struct ReplicationState {
    /// The server that this one replicates; `None` if this server acts as a primary.
    pub(crate) primary: Option<ServerId>,
    /// How long a write takes to reach this replica.
    pub(crate) lag: Duration,
    /// The replicas that this server lists, each with the offset and the time of its last
    /// acknowledgement.
    pub(crate) replicas: BTreeMap<ServerId, (u64, Duration)>,
    /// How often a replica has attached.
    pub(super) syncs: u64,
    pub(super) id: u128,
    offset: u64,
    /// The id of the previous stream, and the offset at which it ended.
    former: Option<(u128, u64)>,
    has_backlog: bool,
    incoming: VecDeque<Write>,
    next_acknowledgement: Duration,
}

/// A write on its way to a replica.
struct Write {
    arrives: Duration,
    /// The primary's clock. Expiries are replicated as absolute times.
    millis: i64,
    words: Vec<String>,
}

impl ReplicationState {
    /// The state of a server that has just started.
    pub(super) fn new() -> Self {
        Self {
            primary: None,
            lag: Duration::ZERO,
            replicas: BTreeMap::new(),
            syncs: 0,
            id: Rng.uuid().as_u128(),
            offset: 0,
            former: None,
            has_backlog: false,
            incoming: VecDeque::new(),
            next_acknowledgement: Duration::ZERO,
        }
    }

    /// The reply to `INFO replication`.
    pub(super) fn info(&self, now: Duration) -> String {
        let Self { id, offset, .. } = self;
        let role = if self.primary.is_some() {
            "slave"
        } else {
            "master"
        };
        let mut info = format!(
            "role:{role}\r\nconnected_slaves:{}\r\n",
            self.replicas.len()
        );
        for (index, (replica, (offset, heard))) in self.replicas.iter().enumerate() {
            let (ip, lag) = (host_name(*replica), now.saturating_sub(*heard).as_secs());
            info += &format!(
                "slave{index}:ip={ip},port={PORT},state=online,offset={offset},lag={lag}\r\n"
            );
        }
        let (former, backlog) = (
            self.former.unwrap_or_default().0,
            u8::from(self.has_backlog),
        );
        info + &format!(
            "master_replid:{id:040x}\r\nmaster_replid2:{former:040x}\r\n\
             master_repl_offset:{offset}\r\nrepl_backlog_active:{backlog}\r\n"
        )
    }
}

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

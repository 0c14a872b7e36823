//! A primary and its replicas, the address in front of them, and the routes from the clients.
//!
//! A replica copies its primary's store at intervals. Ids and offsets change as they do in Redis: a replica continues
//! its stream if it has nothing that the primary lacks, and otherwise starts afresh.

use std::{collections::BTreeMap, sync::Weak};

use redis::Value;

use super::node::Session;
use crate::{
    error::NodeError,
    node::{
        term::{Replica, Replication},
        wire::{self, Invocation},
    },
    testing::{lua, store::Store},
    tests::simulation::{
        count::count,
        history::Ms,
        server::{Condition, Server},
        world::World,
    },
};

/// How often replicas copy their primary, and how often they acknowledge.
const COPY: Ms = 100;
const ACKNOWLEDGE: Ms = 1000;

/// For how long a replica is attached before it may be promoted.
pub(super) const ATTACHED: Ms = 3000;

/// The directions of a route.
pub(super) const THERE: usize = 0;
pub(super) const BACK: usize = 1;

#[derive(Default)]
pub(in crate::tests::simulation) struct Group {
    pub(super) members: Vec<Member>,
    pub(super) routes: Vec<Routes>,
    /// The member that was promoted last.
    pub(super) primary: usize,
    /// How many promotions there have been.
    promotions: u64,
}

pub(super) struct Member {
    pub(super) server: Server,
    pub(super) sessions: Vec<Weak<Session>>,
    /// The member that it replicates; `None` if it takes itself for the primary.
    follows: Option<usize>,
    id: u64,
    offset: u64,
    /// The stream that it continues, and the offset at which it left that stream.
    former: Option<(u64, u64)>,
    replicas: BTreeMap<usize, Attached>,
    /// Until then it neither copies nor acknowledges anything.
    pub(super) stalls_until: Ms,
}

/// A replica, as its primary sees it.
struct Attached {
    since: Ms,
    acknowledged: u64,
}

/// How one client reaches the group.
#[derive(Default)]
pub(super) struct Routes {
    /// The promotion that its address reflects, and the member to which it leads.
    pub(super) address: (u64, usize),
    /// Until then it can open no new connection.
    pub(super) is_blind_until: Ms,
    /// By member and direction, the earliest time at which a message arrives.
    clear_from: BTreeMap<(usize, usize), Ms>,
}

impl Routes {
    /// Holds messages back until `until`, without a word to either end. Returns when the next one arrives.
    pub(super) fn hold(&mut self, member: usize, direction: usize, until: Ms) -> Ms {
        let clear_from = self.clear_from.entry((member, direction)).or_default();
        *clear_from = until.max(*clear_from);
        *clear_from
    }
}

impl Member {
    /// A member of a group whose first primary is member 0.
    pub(super) fn new(index: usize, ahead: Ms) -> Self {
        Self {
            server: Server::new(index, 0, ahead as i64 * 1000),
            sessions: Vec::new(),
            follows: (index > 0).then_some(0),
            id: 0,
            offset: 0,
            former: None,
            replicas: BTreeMap::new(),
            stalls_until: 0,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.server.condition == Condition::Running
    }

    /// What `INFO replication` says. A replica's port is its index.
    pub(super) fn replication(&self) -> Replication {
        let replica = |(index, attached): (&usize, &Attached)| Replica {
            host: String::new(),
            port: *index as u16,
            offset: attached.acknowledged,
        };
        Replication {
            is_primary: self.follows.is_none(),
            id: self.id.to_string(),
            former_id: self.former.map(|(id, _)| id.to_string()),
            offset: self.offset,
            replicas: self.replicas.iter().map(replica).collect(),
            has_backlog: true,
        }
    }
}

impl World {
    /// Does `act` at the other end of a route. Messages on one route keep their order.
    pub(super) fn travel(
        &mut self,
        (client, member): (usize, usize),
        direction: usize,
        act: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        let earliest = self.now() + self.chance.between(1, self.history.settings.delay);
        let arrives = self.group.routes[client].hold(member, direction, earliest);
        self.at(arrives, act);
    }

    /// Runs a script on a member, and sends its pushes.
    pub(super) fn evaluate(
        &mut self,
        index: usize,
        script: &Invocation,
    ) -> Result<Value, NodeError> {
        let now = self.now();
        let Member { server, sessions, follows: None, offset, .. } = &mut self.group.members[index]
        else {
            return Err(NodeError::deposed());
        };
        sessions.retain(|session| session.strong_count() > 0);
        let sessions: Vec<_> = sessions.iter().filter_map(Weak::upgrade).collect();
        let subscribers = |channel: &str| sessions.iter().filter(|it| it.hears(channel)).count();
        let micros = server.micros(now);
        let (reply, messages) = lua::run(script, &mut server.store, micros, subscribers);
        *offset += 1;
        for message in messages {
            let push = wire::push(&message.payload).expect("a message of the right shape");
            for session in sessions.iter().filter(|it| it.hears(&message.channel)) {
                session.push(self, push);
            }
        }
        Ok(reply)
    }

    /// Has the replicas copy their primaries, from now on.
    pub(super) fn replicate(&mut self) {
        for index in 0..self.group.members.len() {
            if self.group.members[index].stalls_until <= self.now() {
                self.copy(index);
            }
        }
        self.after(COPY, Self::replicate);
    }

    /// Brings a replica up to date, and attaches it if necessary.
    pub(super) fn copy(&mut self, index: usize) {
        let now = self.now();
        let Some(upstream) = self.group.members[index].follows else { return };
        let [replica, primary] = self.group.members.get_disjoint_mut([index, upstream]).unwrap();
        if !replica.is_up() || !primary.is_up() || primary.follows.is_some() {
            return;
        }
        if (replica.id, replica.offset) != (primary.id, primary.offset) {
            replica.server.store.clone_from(&primary.server.store);
        }
        if replica.id != primary.id {
            let continues =
                primary.former.is_some_and(|(id, end)| id == replica.id && replica.offset <= end);
            replica.former = continues.then_some((replica.id, replica.offset));
            count(if continues { "stream continued" } else { "full resynchronization" });
        }
        (replica.id, replica.offset) = (primary.id, primary.offset);
        let attached =
            primary.replicas.entry(index).or_insert(Attached { since: now, acknowledged: 0 });
        if (now - attached.since) % ACKNOWLEDGE < COPY {
            attached.acknowledged = replica.offset;
        }
    }

    /// The replicas that may be promoted.
    pub(super) fn candidates(&self) -> Vec<usize> {
        let Group { members, primary, .. } = &self.group;
        let is_fit = |(index, attached): &(&usize, &Attached)| {
            members[**index].follows == Some(*primary) && attached.since + ATTACHED <= self.now()
        };
        members[*primary].replicas.iter().filter(is_fit).map(|(index, _)| *index).collect()
    }

    /// Makes a replica a primary. If that `is_silent`, the old primary goes on listing it. The address of each client
    /// moves after that client's entry in `lags`.
    pub(super) fn promote(&mut self, index: usize, is_silent: bool, lags: &[Ms]) {
        let group = &mut self.group;
        if !is_silent {
            group.members[group.primary].replicas.remove(&index);
        }
        (group.primary, group.promotions) = (index, group.promotions + 1);
        let (member, address) = (&mut group.members[index], (group.promotions, index));
        if index == 0 {
            count("failback");
        }
        (member.former, member.id) = (Some((member.id, member.offset)), address.0);
        member.follows = None;
        for (client, lag) in lags.iter().enumerate() {
            self.after(*lag, move |world| {
                let routes = &mut world.group.routes[client];
                routes.address = address.max(routes.address);
            });
        }
    }

    /// Makes a member a replica of the last primary. A member that is down starts again, empty.
    pub(super) fn follow_primary(&mut self, index: usize) {
        let (now, primary) = (self.now(), self.group.primary);
        if index == primary || self.group.members[index].follows == Some(primary) {
            return;
        }
        for member in &mut self.group.members {
            member.replicas.remove(&index);
        }
        let member = &mut self.group.members[index];
        if !member.is_up() {
            member.server.start(Store::default(), now);
            member.sessions.clear();
            (member.id, member.former) = (u64::MAX, None);
        }
        member.follows = Some(primary);
        member.replicas.clear();
    }
}

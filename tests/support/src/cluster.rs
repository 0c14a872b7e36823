//! A cluster of real servers, and what its operator may do to it.
//!
//! No member suspects another until a test crashes one, so a busy machine causes no failover.

use std::time::Duration;

use tokio::time::sleep;

use crate::{Server, until};

const HASH_SLOTS: usize = 16_384;

/// Values of `cluster-node-timeout`. Members gossip after half of that time.
const ALERT: &str = "1000";
const CALM: &str = "600000";

const ARGS: [[&str; 2]; 6] = [
    ["--cluster-enabled", "yes"],
    ["--cluster-node-timeout", ALERT],
    ["--cluster-replica-no-failover", "yes"],
    ["--cluster-replica-validity-factor", "0"],
    // Otherwise all shards refuse commands while one has no primary.
    ["--cluster-require-full-coverage", "no"],
    ["--repl-diskless-sync-delay", "0"],
];

pub struct Cluster {
    pub shards: Vec<Shard>,
}

/// Two members, named by the roles that they have at first.
pub struct Shard {
    pub primary: Server,
    pub replica: Server,
}

impl Cluster {
    /// A cluster of `count` shards of equal size.
    pub async fn start(count: usize) -> Self {
        // A server ends at once if its bus port is taken, and `start_tcp` then picks another port.
        let members =
            Vec::from_iter((0..count * 2).map(|_| Server::start_tcp(ARGS.as_flattened())));

        for (index, server) in members.iter().enumerate() {
            server.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
            if index % 2 == 0 {
                let slots = index / 2 * HASH_SLOTS / count..(index / 2 + 1) * HASH_SLOTS / count;
                let slots: Vec<_> = slots.map(|slot| slot.to_string()).collect();
                let slots = slots.iter().map(String::as_str);
                server.command(&Vec::from_iter(
                    ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots),
                ));
            }
            for earlier in &members[..index] {
                earlier.run(&format!("CLUSTER MEET 127.0.0.1 {}", server.port()));
            }
        }

        let mut members = members.into_iter();
        let shard = || {
            Some(Shard {
                primary: members.next()?,
                replica: members.next()?,
            })
        };

        let cluster = Self {
            shards: std::iter::from_fn(shard).collect(),
        };

        for Shard { primary, replica } in &cluster.shards {
            let primary = id(primary);
            until("a replica knows its primary", || {
                nodes(replica).contains(&primary)
            })
            .await;
            replica.command(&["CLUSTER", "REPLICATE", &primary]);
        }

        for shard in &cluster.shards {
            shard.replica.until_attached(&shard.primary).await;
        }
        let is_formed = |member: &Server| {
            let nodes = nodes(member);
            [
                nodes.matches("master").count(),
                nodes.matches("slave").count(),
            ] == [count; 2]
                && !nodes.contains("fail")
                && member
                    .text(&["CLUSTER", "INFO"])
                    .contains("cluster_state:ok")
        };

        until("the cluster is formed", || cluster.members().all(is_formed)).await;
        for member in cluster.members() {
            set(member, "cluster-node-timeout", CALM);
        }
        cluster
    }

    pub fn members(&self) -> impl Iterator<Item = &Server> {
        self.shards
            .iter()
            .flat_map(|shard| [&shard.primary, &shard.replica])
    }

    /// The shard that had `key` at first, and the one after it.
    pub fn shard_of(&self, key: &str) -> (&Shard, &Shard) {
        let slot = hash_slot(&self.shards[0].primary, key);
        let count = self.shards.len();
        let index = (0..count)
            .rfind(|index| index * HASH_SLOTS / count <= slot)
            .unwrap();
        (&self.shards[index], &self.shards[(index + 1) % count])
    }

    /// The key of the term record, once a client with one partition has connected.
    pub fn record(&self) -> String {
        let mut keys = self.shards.iter().flat_map(|shard| shard.primary.keys());
        keys.find(|key| key.ends_with(":redlock-fifo:term"))
            .unwrap()
    }

    /// Kills the primary of `shard`, and waits until the cluster has elected its replica.
    pub async fn crash(&self, shard: &Shard) {
        let survivors = || {
            self.members()
                .filter(|member| member.port() != shard.primary.port())
        };

        // Redis 6.0 spreads the news of a moved hash slot only by gossip. A replica that is elected
        // without that news leaves the hash slot with the dead primary for good.
        until("the replica knows its primary's hash slots", || {
            slots_of(&shard.primary, &shard.replica) == slots_of(&shard.primary, &shard.primary)
        })
        .await;

        set(&shard.replica, "cluster-replica-no-failover", "no");
        shard.primary.kill();
        for member in survivors() {
            set(member, "cluster-node-timeout", ALERT);
        }
        until("the replica is elected", || {
            shard.replica.info("role") == "master"
        })
        .await;
        for member in survivors() {
            set(member, "cluster-node-timeout", CALM);
        }
    }
}

impl Shard {
    /// Lets the two members swap their roles, as planned.
    pub async fn fail_over(&self) {
        // A replica of Redis 6.0 ignores the request while nothing has been replicated.
        self.primary.command(&["SCRIPT", "LOAD", "return 0"]);
        self.replica.command(&["CLUSTER", "FAILOVER"]);
        self.primary.until_attached(&self.replica).await;
    }
}

/// Declares that the hash slot of `key` is moving, and moves nothing yet.
pub fn begin_move(key: &str, from: &Server, to: &Server) {
    let slot = hash_slot(from, key).to_string();
    to.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(from)]);
    from.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(to)]);
}

/// Moves the hash slot of `key` from one primary to another, with `pause` after each key.
pub async fn move_slot(key: &str, from: &Server, to: &Server, pause: Duration) {
    let slot = hash_slot(from, key).to_string();
    let target = to.port().to_string();
    let is_primary = |line: &str| line.starts_with(&id(from)) && line.contains("master");
    until("the news of a failover has spread", || {
        nodes(to).lines().any(is_primary)
    })
    .await;

    begin_move(key, from, to);
    let batch = if pause.is_zero() { "1000" } else { "1" };

    loop {
        let keys = from.command(&["CLUSTER", "GETKEYSINSLOT", &slot, batch]);
        let keys: Vec<String> = redis::from_redis_value(keys).unwrap();
        if keys.is_empty() {
            break;
        }
        let migrate = ["MIGRATE", "127.0.0.1", &target, "", "0", "60000", "KEYS"];
        from.command(&Vec::from_iter(
            migrate.into_iter().chain(keys.iter().map(String::as_str)),
        ));
        sleep(pause).await;
    }

    for member in [to, from] {
        member.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id(to)]);
    }
}

fn hash_slot(member: &Server, key: &str) -> usize {
    member
        .number(&["CLUSTER", "KEYSLOT", key])
        .try_into()
        .unwrap()
}

/// The ranges of hash slots that `owner` has, as far as `observer` knows.
fn slots_of(owner: &Server, observer: &Server) -> Vec<String> {
    const FIELDS_BEFORE_SLOTS: usize = 8;

    let owner = id(owner);
    let nodes = nodes(observer);
    let line = nodes.lines().find(|line| line.starts_with(&owner)).unwrap();
    let ranges = line.split(' ').skip(FIELDS_BEFORE_SLOTS);
    ranges.map(str::to_owned).collect()
}

fn id(member: &Server) -> String {
    member.text(&["CLUSTER", "MYID"])
}

fn nodes(member: &Server) -> String {
    member.text(&["CLUSTER", "NODES"]).replace("nofailover", "")
}

fn set(member: &Server, option: &str, value: &str) {
    member.command(&["CONFIG", "SET", option, value]);
}

//! A cluster of real servers, and what its operator or its network may do to it.
//!
//! No member suspects another until a test crashes one, so a busy machine causes no failover.

use std::time::Duration;

use test_support::Server;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::sleep,
};

use crate::rig::{info, port, until};

const HASH_SLOTS: usize = 16_384;

/// Values of `cluster-node-timeout`. Members exchange their news after half of it.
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

pub(crate) struct Cluster {
    pub(crate) shards: Vec<Shard>,
    /// The id of the member that no other hears.
    isolated: watch::Sender<Option<String>>,
    _relays: JoinSet<()>,
}

/// Two members, named by the roles that they have at first.
pub(crate) struct Shard {
    pub(crate) primary: Server,
    pub(crate) replica: Server,
}

impl Cluster {
    /// A cluster of `shards` shards of equal size.
    pub(crate) async fn start(shards: usize) -> Self {
        Self::form(shards, false).await
    }

    /// The same with a relay before each member's bus port, so that a member can be isolated.
    pub(crate) async fn start_divisible(shards: usize) -> Self {
        Self::form(shards, true).await
    }

    async fn form(count: usize, is_relayed: bool) -> Self {
        let (isolated, mut relays) = (watch::Sender::new(None), JoinSet::new());
        let mut members = Vec::new();
        for _ in 0..count * 2 {
            // A server ends at once if its bus port is taken or too high, and `start_tcp` then picks another port.
            let server = Server::start_tcp(ARGS.as_flattened());
            let mut bus = port(&server) + 10_000;
            if is_relayed {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let target = std::mem::replace(&mut bus, listener.local_addr().unwrap().port());
                relays.spawn(relay(listener, target, id(&server), isolated.subscribe()));
                set(&server, "cluster-announce-bus-port", &bus.to_string());
            }
            members.push((server, bus));
        }
        for (index, (server, bus)) in members.iter().enumerate() {
            server.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
            if index % 2 == 0 {
                let slots = index / 2 * HASH_SLOTS / count..(index / 2 + 1) * HASH_SLOTS / count;
                let slots: Vec<_> = slots.map(|slot| slot.to_string()).collect();
                let slots = slots.iter().map(String::as_str);
                server.command(&Vec::from_iter(["CLUSTER", "ADDSLOTS"].into_iter().chain(slots)));
            }
            let (port, bus) = (port(server).to_string(), bus.to_string());
            for (earlier, _) in &members[..index] {
                earlier.command(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
            }
        }
        let mut members = members.into_iter().map(|(server, _)| server);
        let shard = || Some(Shard { primary: members.next()?, replica: members.next()? });
        let cluster =
            Self { shards: std::iter::from_fn(shard).collect(), isolated, _relays: relays };
        for Shard { primary, replica } in &cluster.shards {
            let primary = id(primary);
            until("a replica knows its primary", || nodes(replica).contains(&primary)).await;
            replica.command(&["CLUSTER", "REPLICATE", &primary]);
        }
        for shard in &cluster.shards {
            attached(&shard.replica).await;
        }
        let is_formed = |member: &Server| {
            let nodes = nodes(member);
            [nodes.matches("master").count(), nodes.matches("slave").count()] == [count; 2]
                && !nodes.contains("fail")
                && member.text(&["CLUSTER", "INFO"]).contains("cluster_state:ok")
        };
        until("the cluster is formed", || cluster.members().all(is_formed)).await;
        cluster.members().for_each(|member| set(member, "cluster-node-timeout", CALM));
        cluster
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Server> {
        self.shards.iter().flat_map(|shard| [&shard.primary, &shard.replica])
    }

    /// The shard that had `key` at first, and the one after it.
    pub(crate) fn shard_of(&self, key: &str) -> (&Shard, &Shard) {
        let (slot, count) = (hash_slot(&self.shards[0].primary, key), self.shards.len());
        let index = (0..count).rfind(|index| index * HASH_SLOTS / count <= slot).unwrap();
        (&self.shards[index], &self.shards[(index + 1) % count])
    }

    /// The key of the term's marker, once a client with one slot has connected.
    pub(crate) fn marker(&self) -> String {
        let mut keys = self.shards.iter().flat_map(|shard| shard.primary.keys());
        keys.find(|key| key.ends_with(":redlock-fifo:term")).unwrap()
    }

    /// Kills the primary of `shard`, and waits until the cluster has elected its replica.
    pub(crate) async fn crash(&self, shard: &Shard) {
        let survivors = || self.members().filter(|member| port(member) != port(&shard.primary));
        set(&shard.replica, "cluster-replica-no-failover", "no");
        shard.primary.kill();
        survivors().for_each(|member| set(member, "cluster-node-timeout", ALERT));
        until("the replica is elected", || info(&shard.replica, "role") == "master").await;
        survivors().for_each(|member| set(member, "cluster-node-timeout", CALM));
    }

    /// Cuts `member` off from the other members, but not from clients.
    pub(crate) fn isolate(&self, member: &Server) {
        self.isolated.send_replace(Some(id(member)));
    }
}

impl Shard {
    /// Lets the replica catch up, and then miss all further writes.
    pub(crate) async fn stop_replicating(&self) {
        let offset = |server| info(server, "master_repl_offset").parse::<u64>().unwrap();
        let written = offset(&self.primary);
        until("the replica has caught up", || offset(&self.replica) >= written).await;
        set(&self.replica, "masteruser", "nobody");
        set(&self.replica, "masterauth", "wrong");
        self.replica.command(&["CLIENT", "KILL", "TYPE", "master"]);
    }

    /// Lets the two members swap their roles, as planned.
    pub(crate) async fn fail_over(&self) {
        self.replica.command(&["CLUSTER", "FAILOVER"]);
        attached(&self.primary).await;
    }
}

/// Declares that the hash slot of `key` is moving, and moves nothing yet.
pub(crate) fn begin_move(key: &str, from: &Server, to: &Server) {
    let slot = hash_slot(from, key).to_string();
    to.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(from)]);
    from.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(to)]);
}

/// Moves the hash slot of `key` from one primary to another, with `pause` after each key.
pub(crate) async fn move_slot(key: &str, from: &Server, to: &Server, pause: Duration) {
    let (slot, target) = (hash_slot(from, key).to_string(), port(to).to_string());
    begin_move(key, from, to);
    let batch = if pause.is_zero() { "1000" } else { "1" };
    loop {
        let keys = from.command(&["CLUSTER", "GETKEYSINSLOT", &slot, batch]);
        let keys: Vec<String> = redis::from_redis_value(keys).unwrap();
        if keys.is_empty() {
            break;
        }
        let migrate = ["MIGRATE", "127.0.0.1", &target, "", "0", "60000", "KEYS"];
        from.command(&Vec::from_iter(migrate.into_iter().chain(keys.iter().map(String::as_str))));
        sleep(pause).await;
    }
    for member in [to, from] {
        member.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id(to)]);
    }
}

async fn attached(replica: &Server) {
    until("the replica is attached", || info(replica, "master_link_status") == "up").await;
}

fn hash_slot(member: &Server, key: &str) -> usize {
    member.number(&["CLUSTER", "KEYSLOT", key]).try_into().unwrap()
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

/// Forwards the links to the bus port of the member `own`, while neither of their ends is isolated.
async fn relay(
    listener: TcpListener,
    bus: u16,
    own: String,
    isolated: watch::Receiver<Option<String>>,
) {
    let mut links = JoinSet::new();
    while let Ok((mut peer, _)) = listener.accept().await {
        let (own, mut isolated) = (own.clone(), isolated.clone());
        links.spawn(async move {
            // A message has its sender's id in the second 40 bytes.
            let mut head = [0; 80];
            peer.read_exact(&mut head).await?;
            let ends = [own.as_bytes(), &head[40..]];
            let forward = async {
                let mut member = TcpStream::connect(("127.0.0.1", bus)).await?;
                member.write_all(&head).await?;
                copy_bidirectional(&mut peer, &mut member).await
            };
            tokio::select! {
                biased;
                _ = isolated.wait_for(|id| id.as_ref().is_some_and(|id| ends.contains(&id.as_bytes()))) => {}
                done = forward => return done,
            }
            std::future::pending().await
        });
        while links.try_join_next().is_some() {}
    }
}

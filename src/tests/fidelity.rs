//! Compares the fake server with real ones: the same steps must give the same replication ids and
//! offsets, replicated expiries, sentinel replies, and redirections. `scripts::differential` does
//! this for the keys.

use std::collections::BTreeMap;

use redis::{Value, from_redis_value};
use test_support::{
    Server,
    cluster::{Cluster, move_slot},
    sentinel::Group,
    until,
};

use crate::{
    node::hash_slot,
    testing::{
        Topology,
        deployment::Deployment,
        network::Network,
        resp::Response,
        server::{SERVICE, ServerMode},
    },
};

fn ask(network: &Network, server: usize, command: &str) -> Response {
    network
        .state()
        .fleet
        .execute(server, &Vec::from_iter(command.split(' ')), |_| 0)
        .0
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Follow(usize, usize),
    Write(usize),
    /// The replica stops receiving writes.
    Stall(usize),
    Promote(usize),
    /// `FAILOVER` from the first to the second.
    HandOver(usize, usize),
}

/// What `INFO replication` says on each server. Ids are numbered in order of appearance, and
/// offsets are compared only with those of the first server.
fn summarize(infos: &[String], ids: &mut Vec<String>) -> Vec<String> {
    let fields = |info: &String| -> BTreeMap<String, String> {
        let fields = info.lines().filter_map(|line| line.split_once(':'));
        fields
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    };

    let infos: Vec<_> = infos.iter().map(fields).collect();
    let offset =
        |info: &BTreeMap<String, String>| info["master_repl_offset"].parse::<u64>().unwrap();
    let summary = |info: &BTreeMap<String, String>| {
        let [id, former] = ["master_replid", "master_replid2"].map(|field| {
            ids.extend(Some(info[field].clone()).filter(|id| !ids.contains(id)));
            ids.iter().position(|id| *id == info[field]).unwrap()
        });
        let role = &info["role"];
        let backlog = &info["repl_backlog_active"];
        format!(
            "{role}, id {id} after {former}, backlog {backlog}, offset {:?}",
            offset(info).cmp(&offset(&infos[0]))
        )
    };
    infos.iter().map(summary).collect()
}

#[tokio::test]
async fn replication_ids_and_offsets_change_as_on_real_servers() {
    use Step::*;
    let options = [
        "--repl-diskless-sync",
        "yes",
        "--repl-diskless-sync-delay",
        "0",
        "--repl-ping-replica-period",
        "3600",
    ];
    let real = [(); 2].map(|()| Server::start_tcp(&options));
    let network = Network::new();
    for _ in &real {
        network.state().fleet.add(ServerMode::Standalone);
    }
    let mut real_ids = Vec::new();
    let mut fake_ids = Vec::new();
    let planned = [Write(0), Follow(1, 0), Write(0), HandOver(0, 1)];
    let lossless = [Write(1), Promote(0), Follow(1, 0)];
    let lossy = [Stall(1), Write(0), Promote(1), Follow(0, 1)];

    for step in [&planned[..], &lossless, &lossy].concat() {
        match step {
            Follow(replica, primary) => {
                real[replica].follow(&real[primary]).await;
                network.state().fleet.follow(replica, primary);
            }
            Write(server) => {
                real[server].run("SET key value");
                ask(&network, server, "SET key value").unwrap();
            }
            Stall(replica) => {
                real[replica].run("CONFIG SET masterauth wrong");
                real[replica].run("CLIENT KILL TYPE master");
                network.state().fleet.servers[replica].replication.lag = test_support::TIMEOUT;
            }
            Promote(replica) => {
                real[replica].run("REPLICAOF NO ONE");
                network.state().fleet.promote(replica);
            }
            HandOver(from, to) => {
                real[from].run("FAILOVER");
                real[from].until_attached(&real[to]).await;
                let fleet = &mut network.state().fleet;
                fleet.catch_up(to);
                fleet.promote(to);
                fleet.follow(from, to);
            }
        }
        let info =
            |server| from_redis_value(ask(&network, server, "INFO replication").unwrap()).unwrap();
        let expected = summarize(&[0, 1].map(info), &mut fake_ids);
        until(&format!("{step:?} gives {expected:?}"), || {
            let infos = real
                .each_ref()
                .map(|server| server.text(&["INFO", "replication"]));
            let mut ids = real_ids.clone();
            let is_same = summarize(&infos, &mut ids) == expected;
            real_ids = if is_same { ids } else { real_ids.clone() };
            is_same
        })
        .await;
    }
}

#[tokio::test]
async fn a_replica_counts_an_expiry_on_its_own_clock_only_if_a_real_one_does() {
    let options = [
        "--repl-diskless-sync-delay",
        "0",
        "--slowlog-log-slower-than",
        "0",
    ];
    let [primary, replica] = [(); 2].map(|()| Server::start_tcp(&options));
    replica.follow(&primary).await;

    let network = Network::new();
    Deployment::start(&mut network.state(), Topology::Address, 1);
    network.state().fleet.servers[1].is_redis_6 = replica.is_redis_6();
    network.state().fleet.servers[1].step = 9_000_000;

    for command in [
        "SET key value PX 600000",
        "PEXPIRE key 700000",
        "PEXPIREAT key 9000000000000",
    ] {
        // The slow log shows each write as it has arrived.
        replica.run("SLOWLOG RESET");
        primary.run(command);
        let log = || format!("{:?}", replica.command(&["SLOWLOG", "GET", "128"]));
        until("the write has arrived", || log().contains("key")).await;
        let is_absolute = log().contains("PXAT") || log().contains("PEXPIREAT");

        ask(&network, 0, command).unwrap();
        let fleet = &mut network.state().fleet;
        fleet.catch_up(1);
        let [original, copy] = [0, 1].map(|server| fleet.servers[server].store.ttl(0, "key"));
        assert_eq!(copy == original, is_absolute, "{command}");
    }
}

#[tokio::test]
async fn sentinels_reply_as_real_ones_do() {
    let real = Group::start(1).await;
    let network = Network::new();
    let mut fake = Deployment::start(&mut network.state(), Topology::Sentinel, 1);

    real.discover().await;
    let answers = |command: &str| {
        let words = Vec::from_iter(command.split(' '));
        [
            real.sentinels[0].try_command(&words).ok(),
            ask(&network, 2, command).ok(),
        ]
    };

    let field = |name: &str| {
        let fields = |reply: Option<Value>| {
            from_redis_value::<BTreeMap<String, String>>(reply.unwrap()).unwrap()
        };
        answers(&format!("SENTINEL master {SERVICE}")).map(|reply| fields(reply)[name].clone())
    };
    assert_eq!(
        (field("num-other-sentinels"), field("config-epoch")),
        (["2"; 2].map(String::from), ["0"; 2].map(String::from))
    );
    assert_eq!(
        answers("SENTINEL get-master-addr-by-name other"),
        [Some(Value::Nil), Some(Value::Nil)]
    );
    assert_eq!(
        [answers("SENTINEL master other"), answers("GET key")],
        [[None, None], [None, None]]
    );
    assert_eq!(
        answers("SENTINEL myid").map(|id| from_redis_value::<String>(id.unwrap()).unwrap().len()),
        [40; 2]
    );

    real.fail_over().await;
    fake.promote(&mut network.state(), 0, 1);
    fake.announce(&mut network.state());
    until("the leader has ended the failover", || {
        field("port")[0] == real.replicas[0].port().to_string()
    })
    .await;
    assert_eq!(field("config-epoch"), ["1"; 2]);

    let named = answers(&format!("SENTINEL get-master-addr-by-name {SERVICE}"));
    let named = named.map(|reply| {
        from_redis_value::<[String; 2]>(reply.unwrap())
            .unwrap()
            .join(":")
    });
    assert_eq!(
        named,
        [real.replicas[0].address(), "memory-1:6379".to_owned()]
    );
}

#[tokio::test]
async fn members_of_a_cluster_redirect_as_real_ones_do() {
    let real = Cluster::start(3).await;
    let network = Network::new();
    let mut fake = Deployment::start(&mut network.state(), Topology::Cluster, 1);

    // Use the fake's order: the primaries, then their replicas.
    let members = real
        .shards
        .iter()
        .map(|shard| &shard.primary)
        .chain(real.shards.iter().map(|shard| &shard.replica));
    let members: Vec<&Server> = members.collect();

    let agree = async |what| {
        let is_same = |(index, member): (usize, &&Server)| {
            let real = member
                .try_command(&["GET", "b"])
                .map_err(|error| error.code().map(str::to_owned));
            let fake = ask(&network, index, "GET b")
                .map_err(|error| error.split(' ').next().map(str::to_owned));
            real == fake
        };
        until(what, || members.iter().enumerate().all(is_same)).await;
    };

    assert_eq!(
        members[0].number(&["CLUSTER", "KEYSLOT", "b"]),
        hash_slot("b") as i64
    );

    let ranges = |reply: Value| {
        let bounds = |range: &Value| format!("{:?}", &range.as_sequence().unwrap()[..2]);
        std::collections::BTreeSet::from_iter(reply.as_sequence().unwrap().iter().map(bounds))
    };
    assert_eq!(
        ranges(members[0].command(&["CLUSTER", "SLOTS"])),
        ranges(ask(&network, 0, "CLUSTER SLOTS").unwrap())
    );
    agree("only the primary of the first shard serves the key").await;

    real.shards[0].fail_over().await;
    fake.promote(&mut network.state(), 0, 3);
    network.state().fleet.follow(0, 3);
    fake.announce(&mut network.state());
    agree("its replica serves the key").await;

    move_slot("b", members[3], members[1], std::time::Duration::ZERO).await;
    fake.shards[0].primary = 1;
    fake.announce(&mut network.state());
    agree("the second shard serves the key").await;
}

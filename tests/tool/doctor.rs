//! `doctor`, on deployments that are sound and on those that are not.

use std::{collections::BTreeMap, time::Duration};

use redlock_fifo::Builder;
use serde_json::{Value, json};
use test_support::{Server, builder, connect, proxy::Proxy, servers, unhurried, until, urls};

use super::{
    command,
    groups::{cluster, host, sentinels, until_met},
    outcome, start,
};

const TTL: Duration = Duration::from_secs(600);

/// Every password in these tests contains this.
const SECRET: &str = "s3cret";

/// What `doctor` prints, and its exit code. Only the test of slow nodes lets the round trip matter.
fn doctor(nodes: &str, options: &str) -> (String, Option<i32>) {
    let args = ["doctor", "--nodes", nodes]
        .into_iter()
        .chain(options.split_whitespace());
    let mut tool = command(&[], &Vec::from_iter(args));
    if options.contains("--user") {
        tool.env("REDISCLI_AUTH", SECRET);
    }
    let (told, complaints, code) = outcome(tool.spawn().expect("it runs"));
    assert_eq!(complaints, "");
    assert!(!told.contains(SECRET), "{told}");
    (told, code)
}

/// Checks that the errors and warnings are exactly the `expected` ones, and that the expected notes
/// are there. Each is written as `level check: part of the problem`. Returns the report.
#[track_caller]
fn finds(nodes: &str, options: &str, expected: &[&str]) -> Value {
    let (told, code) = doctor(nodes, &format!("--json {options}"));
    let report: Value = serde_json::from_str(&told).expect("JSON");
    let mut findings = report["findings"].as_array().expect("a list").clone();

    for line in expected {
        let (kind, part) = line.split_once(": ").expect("a kind");
        let (level, check) = kind.split_once(' ').expect("a check");
        let place = findings.iter().position(|finding| {
            finding["level"] == level
                && finding["check"] == check
                && text(&finding["problem"]).contains(part)
        });
        findings.remove(place.unwrap_or_else(|| panic!("no {line:?} in {told}")));
    }

    assert!(
        findings.iter().all(|finding| finding["level"] == "note"),
        "more than {expected:?} in {told}"
    );

    let ok = expected.iter().all(|line| line.starts_with("note"));
    assert_eq!(
        (&report["ok"], code),
        (&json!(ok), Some(i32::from(!ok))),
        "{told}"
    );
    report
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

fn run(server: &Server, line: &str) {
    server.command(&line.split_whitespace().collect::<Vec<_>>());
}

/// The line of `INFO` that counts all changes to keys.
fn changes(server: &Server) -> String {
    let info = server.text(&["INFO", "persistence"]);
    info.lines()
        .find(|line| line.starts_with("rdb_changes_since"))
        .expect("a count")
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sound_servers_have_no_problem_whether_idle_or_in_use() {
    let servers = servers(3);
    let nodes = urls(&servers).join(",");
    let notes = [
        "note clients: no client is connected",
        "note nodes: wait_after_cold_start is off",
    ];
    let report = finds(&servers[0].url(), "unused", &notes);
    assert_eq!(report["servers"][0]["failover_pause_ms"], json!(null));
    assert!(changes(&servers[0]).ends_with(":0"));

    let redlock = connect(unhurried().nodes(urls(&servers))).await;
    let _held = redlock
        .lock("nightly", TTL)
        .label("job 7")
        .await
        .expect("free");
    let _waits = redlock.lock("nightly", TTL).enqueue().await.expect("room");
    let _reads = redlock
        .lock("{tenant}:config", TTL)
        .shared()
        .await
        .expect("free");
    let _permit = redlock
        .semaphore("vendor", 3)
        .acquire(TTL)
        .await
        .expect("free");
    let report = finds(&nodes, "nightly vendor", &[]);

    // The servers have only just started, which is worth a note.
    let findings = report["findings"].as_array().expect("a list");
    assert!(
        findings.iter().all(|finding| finding["check"] == "pause"),
        "{report}"
    );
    assert_eq!(report["servers"].as_array().map(Vec::len), Some(3));
    let (told, code) = doctor(&nodes, "");
    assert!(
        told.ends_with("\nno problems found in what was checked\n") && code == Some(0),
        "{told}"
    );
}

#[test]
fn a_wrong_list_of_nodes_is_found() {
    let server = Server::start_tcp(&[]);
    let port = server.url();
    let socket = server.socket_url();
    let expected = [
        "error nodes: lead to the same server",
        "warning nodes: 2 nodes survive no more",
    ];
    finds(&format!("{port},{socket}"), "", &expected);

    let nodes = format!("{port},redis://:{SECRET}@127.0.0.1:1");
    // The tool waits six of these timeouts for the missing node.
    let options = "--node-timeout 2s";
    let report = finds(&nodes, options, &["error reach: refused", expected[1]]);
    let [node, problem, advice] =
        ["node", "problem", "advice"].map(|field| text(&report["findings"][0][field]));
    assert_eq!(node, "redis://127.0.0.1:1/0");

    let (told, code) = doctor(&nodes, options);
    assert!(
        told.contains(&format!("\nerror: {node}: {problem}\n  {advice}\n")),
        "{told}"
    );
    assert!(
        told.contains(&format!(" at {}, round trip ", host(&server))),
        "{told}"
    );
    assert!(
        told.ends_with("\n1 error, 1 warning\n") && code == Some(1),
        "{told}"
    );
}

#[test]
fn a_slow_round_trip_is_found() {
    let server = Server::start();
    let proxy = Proxy::delaying(&server, "TIME", Duration::from_millis(410));
    finds(
        &proxy.url(),
        "--node-timeout 2s",
        &["warning round_trip: a round trip takes"],
    );
}

#[test]
fn the_documented_user_passes_and_each_missing_right_is_found() {
    let manual = include_str!("../../src/docs/deploying.md");
    let user = manual
        .lines()
        .find(|line| line.starts_with("ACL SETUSER lock on"))
        .expect("a user");
    let user = user.replace("on >password", &format!("reset on >{SECRET}"));
    let server = Server::start_tcp(&[]);
    let with = |rule: &str, instead: &str, options: &str, expected: &[&str]| {
        assert!(user.contains(rule), "{rule}");
        run(&server, &user.replace(rule, instead));
        finds(&server.url(), &format!("--user lock {options}"), expected);
    };

    with(
        "",
        "",
        "",
        &["note clients: were not compared", "note keys: not all keys"],
    );
    with("+zadd", "", "", &["error rights: zadd"]);
    with(
        "&redlock-fifo:*",
        "",
        "",
        &["warning rights: cannot be notified"],
    );
    with(
        "+subscribe",
        "",
        "",
        &["warning rights: cannot be notified"],
    );
    with(
        "+pubsub|numsub",
        "",
        "",
        &["warning rights: a waiter has died"],
    );
    with("~*", "~app:* ~{app:*", "--key-prefix app: a", &[]);
    with(
        "~*",
        "~app:*",
        "--key-prefix app:",
        &["error rights: lacks permission for `~{app:*`"],
    );
    with(
        "~*",
        "~app:a",
        "--key-prefix app:",
        &["warning rights: may not access the key app:"],
    );
    with(
        "~*",
        "~app:a",
        "--key-prefix app: a",
        &["error rights: may not access the key {app:a}"],
    );

    let refused = ["error rights: password is missing or wrong"];
    with(SECRET, "another", "", &refused);
    run(&server, &format!("CONFIG SET requirepass {SECRET}"));
    finds(&server.url(), "", &refused);
    finds(
        &format!("redis://:wrong-{SECRET}@{}", host(&server)),
        "",
        &refused,
    );
    finds(&format!("redis://:{SECRET}@{}", host(&server)), "", &[]);
}

#[test]
fn a_server_that_refuses_writes_or_evicts_keys_is_found() {
    let server = Server::start();
    let with = |setting: &str, expected: &[&str]| {
        run(&server, &format!("CONFIG SET {setting}"));
        finds(&server.url(), "", expected);
    };

    with("min-replicas-to-write 1", &["error writes: NOREPLICAS"]);
    run(&server, "CONFIG SET min-replicas-to-write 0");

    // Without a limit, the policy has no effect.
    with("maxmemory-policy volatile-ttl", &[]);
    with(
        "maxmemory 1gb",
        &["error eviction: the server evicts keys (volatile-ttl)"],
    );
    with("maxmemory-policy noeviction", &[]);
    with("maxmemory 1", &["error writes: OOM"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_version_hidden_replication_ids_and_a_wrong_clock_are_found() {
    let servers = servers(3);
    let old = Proxy::replacing(
        &servers[0],
        &["INFO", "server"],
        &["ECHO", "redis_version:5.0.14"],
    );

    finds(&old.url(), "", &["error server: 5.0.14"]);
    let hiding = Proxy::replacing(
        &servers[0],
        &["INFO", "replication"],
        &["ECHO", "role:master"],
    );
    let hidden = "warning replication: the replication ids";
    finds(&hiding.url(), "", &[hidden]);
    let nameless = Proxy::replacing(
        &servers[0],
        &["INFO", "server"],
        &["ECHO", "redis_version:7.0.0\nuptime_in_seconds:99"],
    );
    finds(&nameless.url(), "", &[hidden]);

    let time = "return { tostring(redis.call('TIME')[1] + 100), '0' }";
    let ahead = Proxy::replacing(&servers[1], &["TIME"], &["EVAL", time, "0"]);
    let nodes = [servers[2].url(), ahead.url(), hiding.url()].join(",");
    let clock = format!(
        "clocks: the clock of {} is",
        ahead.url().replace("redis://", "")
    );
    finds(
        &nodes,
        "--restart-grace 150",
        &[&format!("error {clock}"), hidden],
    );
    finds(
        &nodes,
        "--restart-grace 250",
        &[&format!("warning {clock}"), hidden],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_balancer_in_front_of_several_servers_is_found() {
    let servers = servers(2);
    let balancer = Proxy::to(&servers[0]);
    balancer.point_to(&[&servers[0], &servers[1]]);
    finds(
        &balancer.url(),
        "",
        &["error server: leads to several servers"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replicated_group_is_checked_directly_and_through_its_sentinels() {
    let primary = Server::start_tcp(&["--repl-diskless-sync-delay", "0"]);
    let sentinels = sentinels(&primary);
    let hosts = sentinels.each_ref().map(host).join(",");
    until_met(&sentinels).await;
    let direct = primary.url();
    let group = format!("redis+sentinel://{hosts}/locks?sentinel_count=2");

    // The long grace keeps the young server paused, however slow this machine is.
    let long = "--restart-grace 600";
    let paused = "error pause: started recently, so it grants no locks for";
    let bare = "warning sentinel: 2 of 2 known";
    let slow = "warning replication: down-after-milliseconds is 30s";
    finds(
        &group,
        long,
        &[paused, bare, slow, "warning replication: has no replica"],
    );
    for sentinel in &sentinels {
        run(sentinel, "SENTINEL SET locks down-after-milliseconds 10000");
    }

    let replica = Server::start_tcp(&[]);
    replica.follow(&primary).await;
    until("the replica is online", || {
        primary.text(&["INFO", "replication"]).contains("online")
    })
    .await;

    until("sentinels watch", || {
        primary.text(&["CLIENT", "LIST"]).contains(" sub=1 ")
    })
    .await;

    let pause = |nodes: &str, options: &str, expected: &[&str]| {
        let server = &finds(nodes, options, expected)["servers"][0];
        assert_eq!(
            (text(&server["address"]), &server["replicas"]),
            (&*host(&primary), &json!(1))
        );
        server["failover_pause_ms"].as_u64().expect("a pause")
    };
    assert_eq!(pause(&group, long, &[paused, bare]), 603_000);

    // A client without sentinels must wait for the address to follow, and for a slow resolver.
    let options = "--wait-after-cold-start --restart-grace 600 --address-lag 20";
    let watched = "warning replication: sentinels watch";
    assert_eq!(pause(&direct, options, &[paused, watched]), 628_000);

    for look in ["list", "show r", "top", "revoke r"] {
        let words = Vec::from_iter(look.split(' ').chain(["--nodes", &direct]));
        outcome(command(&[], &words).spawn().expect("it runs"));
    }
    assert_eq!(primary.keys(), [""; 0], "looking joins no term");

    finds(
        &direct,
        long,
        &[
            paused,
            "warning nodes: wait_after_cold_start is off",
            watched,
        ],
    );
    finds(
        &group,
        "--restart-grace 0",
        &[bare, "warning replication: restart_grace is zero"],
    );
    finds(&replica.url(), "", &["error replication: is a replica"]);
    run(&primary, "ZADD :redlock-fifo:term:ends 9000000000000 dead");
    finds(
        &group,
        long,
        &[paused, bare, "warning clients: ended without leaving"],
    );
    run(&primary, "DEL :redlock-fifo:term:ends");
    let with_dead = format!("redis+sentinel://{hosts},127.0.0.1:1/locks");
    finds(
        &with_dead,
        long,
        &[
            paused,
            "warning sentinel: 127.0.0.1:1",
            "warning sentinel: 2 of 3 known",
        ],
    );
    run(&replica, "CONFIG SET replica-read-only no");
    finds(
        &group,
        long,
        &[
            paused,
            bare,
            "error replication: accepts writes as a replica",
        ],
    );
    run(&replica, "CONFIG SET replica-read-only yes");
    run(&replica, "CONFIG SET maxmemory 1gb");
    run(&replica, "CONFIG SET maxmemory-policy allkeys-lru");
    finds(
        &group,
        long,
        &[
            paused,
            bare,
            &format!("error eviction: the replica {} evicts", host(&replica)),
        ],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_disagree_are_found() {
    let servers = servers(3);
    let nodes = urls(&servers).join(",");
    let odd = |builder: Builder| {
        let lagging = builder.address_lag(Duration::from_secs(9)).partitions(2);
        lagging.restart_grace(Duration::from_secs(7))
    };

    let _usual = connect(builder(&servers)).await;
    let _unrelated = connect(odd(builder(&servers[..1])).key_prefix("app:")).await;
    let other_database = format!("{}?db=1", servers[0].url());
    let elsewhere = connect(odd(unhurried().nodes([other_database]))).await;
    let expected = [
        "note clients: but 8s here",
        "note clients: another key_prefix is used by 2 connections",
        "warning clients: another database is used",
    ];

    finds(&nodes, "--restart-grace 8", &expected);
    drop(elsewhere);
    let has_left = || !servers[0].text(&["CLIENT", "LIST"]).contains(" db=1 ");
    until("the other database is unused", has_left).await;

    let _lone = connect(builder(&servers[..1])).await;
    let list = "warning clients: list of nodes is different";
    finds(&nodes, "", &[list]);
    let _odd = connect(odd(builder(&servers)).wait_after_cold_start(true)).await;
    let settings = [
        "restart_grace",
        "wait_after_cold_start",
        "address_lag",
        "partitions",
    ];
    let [a, b, c, d] = settings.map(|setting| format!("error clients: {setting} is "));
    finds(&nodes, "", &[list, &a, &b, &c, &d]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tool_reads_the_services_variables_and_says_if_the_clients_disagree() {
    let servers = servers(1);
    let service = connect(builder(&servers).key_prefix("app:")).await;
    let _guard = service.lock("r", TTL).await.expect("free");

    finds(
        &servers[0].url(),
        "",
        &["warning clients: another key_prefix"],
    );
    let show = |variables: &[(&str, &str)]| {
        let mut tool = command(&[], &["show", "r"]);
        tool.env("LOCK_NODES", servers[0].url())
            .envs(variables.iter().copied());
        let (_, complaints, code) = outcome(tool.spawn().expect("it runs"));
        (complaints, code)
    };
    assert!(show(&[]).0.contains("another key_prefix"));
    assert_eq!(
        show(&[("LOCK_KEY_PREFIX", "app:")]),
        (String::new(), Some(0))
    );

    let (complaints, _) = show(&[("LOCK_KEY_PREFIX", "app:"), ("LOCK_ADDRESS_LAG", "9s")]);
    assert!(
        complaints.contains("address_lag is 5s for a connected client"),
        "{complaints}"
    );
    assert!(complaints.contains("LOCK_ADDRESS_LAG"), "{complaints}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tool_does_not_advise_copying_a_clients_unsafe_setting() {
    let servers = servers(1);
    let _oldest = connect(builder(&servers).restart_grace(Duration::ZERO)).await;

    let (_, complaints, _) = outcome(start(&servers, &["show", "r"]));
    assert_eq!(
        complaints,
        "redlock-fifo: warning: restart_grace is 0ns for a connected client, but 30s here \
         (LOCK_RESTART_GRACE); they must agree, so check which one is right\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_that_pauses_only_the_connected_clients_is_found() {
    let servers = servers(1);
    let service = connect(builder(&servers).restart_grace(Duration::from_secs(600))).await;
    servers[0].restart();
    until("the client is back", || {
        service.health().to_string().contains("recently")
    })
    .await;
    finds(
        &servers[0].url(),
        "--restart-grace 600",
        &["note pause: clients that knew an earlier one"],
    );
}

#[test]
fn wrong_keys_under_the_prefix_are_found_and_left_alone() {
    let server = Server::start();
    for line in [
        "SET {app:a}:redlock-fifo:queue text",
        "SET {app:b}:redlock-fifo:seq 9007199254740992 EX 600",
        "SET app:b forever",
        "HSET app:{c}:redlock-fifo:permits:redlock-fifo:waiters field value",
        "LPUSH app:named item",
        "SET {other:a}:redlock-fifo:queue text",
    ] {
        run(&server, line);
    }

    let before = changes(&server);
    let expected = [
        "error keys: {app:a}:redlock-fifo:queue is a string, not a zset",
        "error keys: {app:b}:redlock-fifo:seq is not a number below 2^53",
        "error keys: app:b never expires",
        "error keys: permits:redlock-fifo:waiters is a hash, not a zset",
        "error keys: app:named is a list, not a string",
    ];
    finds(&server.url(), "--key-prefix app:", &expected[..4]);
    finds(&server.url(), "--key-prefix app: named", &expected);
    assert_eq!(changes(&server), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_checked_in_all_partitions() {
    let server = cluster().await;
    run(&server, "CONFIG SET cluster-node-timeout 10000");
    let url = format!("redis+cluster://{}", host(&server));
    let options = "--key-prefix app: --partitions 3 --restart-grace 0";
    let builder = unhurried().nodes([&url]).key_prefix("app:").partitions(3);
    let redlock = connect(builder.restart_grace(Duration::ZERO)).await;
    let names = ["invoice:0", "invoice:1", "invoice:2"];
    let held = redlock.lock_all(names, TTL).await.expect("free");
    finds(&url, options, &["note replication: too few shards"]);

    let keys = server.keys();
    let locks = keys.iter().filter_map(|key| {
        key.split_once('}')
            .filter(|(_, name)| name.contains("invoice"))
    });
    let wrong = locks.map(|(tag, name)| {
        let stem = format!("{tag}}}{{{name}}}:redlock-fifo");
        run(&server, &format!("SET {stem}:queue text"));
        format!("error keys: {stem}:queue is a string")
    });
    let [a, b, c] = wrong.collect::<Vec<_>>().try_into().expect("three locks");
    finds(&url, options, &[&a, &b, &c]);

    // The URL of a single member leads into the cluster too.
    finds(
        &server.url(),
        options,
        &[&a, &b, &c, "warning clients: list of nodes is different"],
    );
    drop(held);
}

#[test]
fn an_exercise_takes_real_locks_and_reports_the_step_that_fails() {
    let server = Server::start_tcp(&[]);
    let report = finds(&server.url(), "--exercise", &[]);
    assert_eq!(
        report["exercised"].as_array().expect("a list").last(),
        Some(&json!("a reconnect"))
    );
    assert_eq!(test_support::left(std::slice::from_ref(&server)), [""; 0]);

    run(&server, "DEL :redlock-fifo:seq");
    run(&server, "SADD :redlock-fifo:seq wrong");
    finds(
        &server.url(),
        "--exercise",
        &[
            "error keys: :redlock-fifo:seq is a set",
            "error exercise: a free lock failed",
        ],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_that_monitor_a_host_name_or_outnumber_the_url_are_found() {
    let primary = Server::start_tcp(&[]);
    let sentinels = [(); 2].map(|()| Server::start_tcp(&["--sentinel"]));

    for sentinel in &sentinels {
        run(sentinel, "SENTINEL CONFIG SET resolve-hostnames yes");
        run(sentinel, "SENTINEL CONFIG SET announce-hostnames yes");
        run(
            sentinel,
            &format!("SENTINEL MONITOR locks localhost {} 2", primary.port()),
        );
    }

    until_met(&sentinels).await;
    let service = Proxy::to(&sentinels[0]);
    service.point_to(&sentinels.each_ref());
    let address = service.url().replace("redis://", "");

    let (told, _) = doctor(
        &format!("redis+sentinel://{address}/locks?sentinel_count=1"),
        "",
    );

    assert!(told.contains("the sentinels monitor a host name"), "{told}");
    assert!(
        told.contains("2 sentinels reply, but the URL stands for 1"),
        "{told}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clients_the_longest_waits_and_the_limits_of_the_checks_are_shown() {
    let servers = servers(1);
    let holder = connect(builder(&servers).client_name("web-1")).await;
    let waiter = connect(builder(&servers)).await;
    let _quiet = holder.lock("quiet", TTL).await.unwrap();
    let _stuck = holder.lock("stuck", TTL).await.unwrap();
    let _ticket = waiter.lock("stuck", TTL).enqueue().await.unwrap();

    let (told, code) = doctor(&servers[0].url(), "");

    let expected = [
        ", 2 clients",
        "2 locks in use",
        "stuck: held by web-1",
        "1 waiting",
        "not checked:",
    ];
    assert!(
        expected.iter().all(|part| told.contains(part)) && code == Some(0),
        "{told}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_that_a_replica_lacks_is_found() {
    let primary = Server::start_tcp(&["--repl-diskless-sync-delay", "0"]);
    let replica = Server::start_tcp(&[]);
    replica.follow(&primary).await;
    run(
        &primary,
        &format!("ACL SETUSER ann on >{SECRET} ~* &* +@all"),
    );
    let report = || doctor(&primary.url(), "--user ann").0;

    assert!(report().contains("the password is missing or wrong, so locks would stop"));
    run(
        &replica,
        &format!("ACL SETUSER ann on >{SECRET} ~* &* +@all -evalsha"),
    );
    assert!(report().contains("lacks permission for `evalsha`, so locks would stop"));

    run(&replica, "ACL SETUSER ann +evalsha");
    assert!(!report().contains("locks would stop"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_that_could_not_agree_on_a_failover_are_found() {
    let primary = Server::start_tcp(&[]);
    let sentinels = sentinels(&primary);
    for sentinel in &sentinels {
        run(sentinel, "SENTINEL SET locks quorum 3");
    }
    let hosts = sentinels.each_ref().map(host).join(",");

    let (told, _) = doctor(
        &format!("redis+sentinel://{hosts}/locks?sentinel_count=2"),
        "",
    );

    assert!(
        told.contains("2 of 2 sentinels reach too few others for a failover"),
        "{told}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_sentinel_with_a_wrong_setup_is_named_although_the_others_suffice() {
    let primary = Server::start_tcp(&[]);
    let sentinels = sentinels(&primary);
    until_met(&sentinels).await;
    let closed = Server::start_tcp(&["--sentinel"]);
    run(&closed, "ACL SETUSER default >secret");
    let hosts = [&sentinels[0], &sentinels[1], &closed].map(host).join(",");

    let (told, _) = doctor(&format!("redis+sentinel://{hosts}/locks"), "");

    let named = format!("sentinel {}: ", host(&closed));
    assert!(told.contains(&named), "{told}");
    assert!(told.contains("only the sentinel_username and"), "{told}");
}

#[test]
fn the_advice_follows_from_the_cause_and_not_from_its_words() {
    let (told, _) = doctor("redis+sentinel://127.0.0.1:1/shards", "");
    assert!(
        told.contains("leads to all sentinels") && !told.contains("CLUSTER"),
        "{told}"
    );
    assert!(!told.contains("no client"), "{told}");

    let server = Server::start_tcp(&[]);
    let (told, _) = doctor(
        &format!("rediss://{}", host(&server)),
        "--node-timeout 500ms",
    );
    assert!(told.contains("no TLS, use redis://"), "{told}");
}

#[tokio::test]
async fn a_later_versions_client_with_another_drift_factor_is_found() {
    let servers = servers(1);
    let _usual = connect(builder(&servers)).await;
    let list = servers[0].text(&["CLIENT", "LIST"]);
    let name = list
        .split(' ')
        .find_map(|field| field.strip_prefix("name=redlock-fifo:"));
    let name = name.expect("a named client").replace(":0.01", ":0.2:more");

    let later = redis::Client::open(servers[0].url()).expect("a URL");
    let mut later = later.get_connection().expect("a connection");
    let mut set_name = redis::cmd("CLIENT");
    set_name.arg("SETNAME").arg(format!("redlock-fifo:{name}"));
    set_name.exec(&mut later).expect("a valid name");

    finds(
        &servers[0].url(),
        "",
        &["error clients: clock_drift_factor is 0.01"],
    );
}

#[test]
fn a_missing_socket_file_is_named() {
    let expected = ["error reach: the socket file does not exist"];
    finds("redis+unix:///no/such/redis.sock", "", &expected);
}

#[test]
fn a_database_that_a_cluster_lacks_is_named() {
    let member = Server::start_tcp(&["--cluster-enabled", "yes"]);
    finds(
        &format!("{}/1", member.url()),
        "",
        &["error server: database"],
    );
}

#[test]
fn a_database_that_the_user_may_not_use_is_named() {
    let server = Server::start();
    let database = |number: u8| format!("{}?db={number}", server.url());

    run(&server, "ACL SETUSER default -select");
    finds(&database(1), "", &["error rights: `select`"]);

    // Only Valkey has permissions for single databases, from version 9.1 on.
    let rule = server.try_command(&["ACL", "SETUSER", "default", "+select", "db=1"]);
    if rule.is_ok() {
        let expected = ["error rights: may not use this database"];
        finds(&database(0), "", &expected);
        finds(&database(2), "", &expected);
        finds(&database(1), "", &[]);
    }
}

#[test]
fn a_server_that_replicates_whole_scripts_is_told_the_setting() {
    let server = Server::start_with(&["--lua-replicate-commands", "no"]);

    // Later versions ignore the setting.
    if server.is_redis_6() {
        finds(
            &server.url(),
            "",
            &["error server: set lua-replicate-commands yes"],
        );
    } else {
        finds(&server.url(), "", &[]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_that_lack_the_primarys_password_are_found() {
    let primary = Server::start_tcp(&[]);
    let sentinels = sentinels(&primary);
    let hosts = sentinels.each_ref().map(host).join(",");
    let url = format!("redis+sentinel://:{SECRET}@{hosts}/locks?sentinel_count=2");

    for sentinel in &sentinels {
        let knows_run_id = || !view_of_primary(sentinel)["runid"].is_empty();
        until("the sentinel knows the primary", knows_run_id).await;
    }
    assert!(!doctor(&url, "").0.contains("flag it as down"));

    // Open connections need no password, so close those of the sentinels.
    let mut commands = redis::pipe();
    commands.cmd("CONFIG").arg(&["SET", "requirepass", SECRET]);
    commands.cmd("AUTH").arg(SECRET);
    commands.cmd("CONFIG").arg("REWRITE");
    commands.cmd("CLIENT").arg(&["KILL", "TYPE", "normal"]);
    let mut operator = redis::Client::open(primary.url()).expect("a URL");
    commands.exec(&mut operator).expect("a password");

    for sentinel in &sentinels {
        run(sentinel, "SENTINEL SET locks down-after-milliseconds 100");
        until("the primary is flagged", || has_flagged_for_good(sentinel)).await;
    }
    let (told, _) = doctor(&url, "");
    assert!(told.contains("2 of 2 sentinels flag it as down"), "{told}");
    assert!(told.contains("SENTINEL SET NAME auth-pass"), "{told}");

    primary.restart();
    let (told, _) = doctor(&url, "");
    assert!(told.contains("password as auth-pass"), "{told}");
    assert!(told.contains("SENTINEL SET NAME auth-pass"), "{told}");
}

/// What a sentinel knows about the primary.
fn view_of_primary(sentinel: &Server) -> BTreeMap<String, String> {
    let fields = sentinel.command(&["SENTINEL", "MASTER", "locks"]);
    redis::from_redis_value(fields).unwrap()
}

/// Whether a sentinel flags the primary because a `PING` has gone without a `PONG` for over 100 ms.
/// A closed connection sets the flag too, but only until the sentinel reconnects.
fn has_flagged_for_good(sentinel: &Server) -> bool {
    let view = view_of_primary(sentinel);
    let unanswered_ms: u64 = view["last-ping-sent"].parse().unwrap();
    view["flags"].contains("s_down") && unanswered_ms > 100
}

/// `tests/versions/run` has a Valkey that tears pushes.
#[test]
fn a_server_with_many_io_threads_gets_the_same_verdict_every_time() {
    let server = Server::start_tcp(&["--io-threads", "8"]);
    let must_warn = server.info("valkey_version") == "9.1.0";

    for _ in 0..20 {
        let (told, _) = doctor(&server.url(), "");
        assert!(!told.contains("error:"), "{told}");
        assert!(!must_warn || told.contains("corrupts long"), "{told}");
    }
}

#[test]
fn a_longer_node_timeout_allows_more_time_for_a_check() {
    let server = Server::start();
    let proxy = Proxy::delaying(&server, "SCAN", Duration::from_secs(4));

    let (told, code) = doctor(&proxy.url(), "--node-timeout 20s");
    assert!(!told.contains("no reply in time"), "{told}");
    assert_eq!(code, Some(0), "{told}");
}

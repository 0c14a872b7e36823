//! The program behind Sentinel and on a cluster.

use std::time::Duration;

use redlock_fifo::FifoRedlock;
use serde_json::Value;
use test_support::{Server, until};

use super::{command, outcome, start};

const NAMES: [&str; 3] = ["invoice:0", "invoice:1", "invoice:2"];

/// Adds the user `ann`, and forbids the default user to run scripts.
fn restrict(server: &Server) {
    server.command(&[
        "ACL", "SETUSER", "ann", "on", ">sec,ret", "~*", "&*", "+@all",
    ]);
    server.command(&["ACL", "SETUSER", "default", "-evalsha"]);
}

pub(super) fn host(server: &Server) -> String {
    server.url().replace("redis://", "")
}

/// A cluster of one server.
pub(super) async fn cluster() -> Server {
    let server = Server::start_tcp(&["--cluster-enabled", "yes"]);
    let slots: Vec<_> = (0..16_384).map(|slot| slot.to_string()).collect();
    let add = ["CLUSTER", "ADDSLOTS"]
        .into_iter()
        .chain(slots.iter().map(String::as_str));

    server.command(&add.collect::<Vec<_>>());
    until("it is up", || {
        server
            .text(&["CLUSTER", "INFO"])
            .contains("cluster_state:ok")
    })
    .await;
    server
}

/// Two sentinels that watch `primary` under the name `locks`.
pub(super) fn sentinels(primary: &Server) -> [Server; 2] {
    let address = host(primary);
    let (ip, port) = address.split_once(':').expect("a port");
    [(); 2].map(|()| {
        let sentinel = Server::start_tcp(&["--sentinel"]);
        sentinel.command(&["SENTINEL", "MONITOR", "locks", ip, port, "2"]);
        sentinel
    })
}

/// Waits until two sentinels know each other.
pub(super) async fn until_met(sentinels: &[Server; 2]) {
    let have_met = || {
        sentinels
            .iter()
            .all(|one| one.info("master0").contains("sentinels=2"))
    };
    until("the sentinels meet", have_met).await;
}

/// Holds a lock in each of three partitions, and has the program find them at `url`.
async fn finds_the_locks(url: &str) {
    let builder = FifoRedlock::builder()
        .nodes([url])
        .partitions(3)
        .restart_grace(Duration::ZERO);
    let builder = builder.credentials(|_| redlock_fifo::Credentials::new("ann", "sec,ret"));
    let redlock = builder.connect().await.expect("connected");
    let _held = redlock
        .lock_all(NAMES, Duration::from_secs(60))
        .await
        .expect("free");

    let ask = |url: &str, password: &str, args: &[&str]| {
        let mut tool = command(
            &[],
            &[
                args,
                &["--partitions", "3", "--restart-grace", "0", "--user", "ann"],
            ]
            .concat(),
        );

        outcome(
            tool.env("REDIS_URLS", url)
                .env("REDISCLI_AUTH", password)
                .spawn()
                .expect("runs"),
        )
    };

    let (told, complaints, code) = ask(url, "sec,ret", &["list", "--json"]);
    assert_eq!(code, Some(0), "{complaints}");
    let listed: Vec<Value> = serde_json::from_str(&told).expect("JSON");
    assert_eq!(
        listed.iter().map(|lock| &lock["name"]).collect::<Vec<_>>(),
        NAMES
    );

    // A password in the URL takes precedence.
    let with_login = url.replacen("://", "://ann:sec,ret@", 1);
    for name in NAMES {
        let (_, complaints, code) = ask(&with_login, "wrong", &["show", name]);
        assert_eq!(code, Some(0), "{name}: {complaints}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_locks_of_all_partitions_are_found_on_a_lone_server() {
    let server = Server::start_tcp(&[]);
    restrict(&server);
    finds_the_locks(&server.url()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_locks_of_all_partitions_are_found_in_a_cluster() {
    let server = cluster().await;
    restrict(&server);
    finds_the_locks(&format!("redis+cluster://127.0.0.1:1,{}", host(&server))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_password_from_the_environment_is_for_the_primary_and_not_for_its_sentinels() {
    let server = Server::start_tcp(&[]);
    restrict(&server);
    let sentinels = sentinels(&server);
    for sentinel in &sentinels {
        sentinel.command(&["ACL", "SETUSER", "default", "resetpass", ">other"]);
    }
    let hosts = sentinels.each_ref().map(host).join(",");
    finds_the_locks(&format!(
        "redis+sentinel://{hosts}/locks?sentinel_password=other"
    ))
    .await;
}

/// Limits the user of `primary` to a prefix, and runs the program at `url` without that prefix.
fn names_the_refusal(primary: &Server, url: &str) {
    primary.run("ACL SETUSER default resetkeys ~billing:* ~{billing:*");

    // The program keeps trying for six node timeouts.
    let args = ["show", "r", "--nodes", url, "--node-timeout", "3s"];
    let (_, complaints, code) = outcome(start(&[], &args));
    assert!(complaints.contains("NOPERM"), "{complaints}");
    assert_eq!(code, Some(69));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_permission_is_named_on_a_primary_with_a_replica() {
    let primary = Server::start_tcp(&[]);
    let replica = Server::start_tcp(&[]);
    replica.follow(&primary).await;
    names_the_refusal(&primary, &primary.url());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_permission_is_named_in_a_cluster() {
    let server = cluster().await;
    names_the_refusal(&server, &server.url());
}

#[test]
fn a_missing_permission_is_named_behind_sentinels() {
    let primary = Server::start_tcp(&[]);
    let sentinels = sentinels(&primary);
    let hosts = sentinels.each_ref().map(host).join(",");
    names_the_refusal(&primary, &format!("redis+sentinel://{hosts}/locks"));
}

//! What a handshake detects, tested against a real server where possible.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    runtime::Handle,
};

use test_support::{Server, proxy::Proxy};

use super::rig::{Rig, address, impatient, until};
use crate::{
    error::{Cause, Down, WrongServer},
    node::codec::Script,
    runtime::Clock,
    settings::Settings,
};

/// Everything that the scripts and the connection need, and nothing else.
const RIGHTS: &str = "-@all +evalsha +script|load +info +time +get +set +del +pttl +pexpire +pexpireat +zadd +zrem \
    +zcard +zrange +zrank +zrangebyscore +zremrangebyscore +zscore +publish +subscribe";

/// A server with a user `ann`, and the URL to log in as her.
fn with_user(rules: &str) -> (Server, String) {
    let server = Server::start();
    // Redis 6 starts users with all channels.
    let mut command = vec![
        "ACL",
        "SETUSER",
        "ann",
        "reset",
        "resetchannels",
        "on",
        ">hunter2",
    ];

    command.extend(rules.split_whitespace());
    server.command(&command);
    let url = format!("{}?user=ann&pass=hunter2", server.url());
    (server, url)
}

async fn missing_right(rules: &str) -> String {
    let (_server, url) = with_user(rules);
    match Rig::problem(&url).await {
        WrongServer::MissingRights(right) => right,
        other => panic!("{rules}: {other:?}"),
    }
}

/// Asserts that the server behind `url` is unsupported, for a reason that contains `words`.
async fn assert_unsupported(url: &str, words: &str) {
    let problem = Rig::problem(url).await;
    assert!(
        matches!(&problem, WrongServer::Unsupported(why) if why.contains(words)),
        "{problem:?}"
    );
}

#[tokio::test]
async fn a_connection_reports_its_incarnation_its_start_and_its_clock() {
    let server = Server::start();
    let before = Clock::Boot.now();
    let rig = Rig::open(&server.url()).up().await;
    let session = rig.session().expect("up");
    assert!(session.pushes && session.incarnation.id.is_some());

    // The server has just started, and may seem older only by a small margin.
    assert!(session.incarnation.latest_start.since(before) < Duration::from_secs(20));
    assert!(before.since(session.incarnation.latest_start) < Duration::from_secs(3));
    assert!(session.incarnation.earliest_start <= before);
    let theirs = session.clock.at(Clock::Boot.now(), 0.01) / 1000;
    assert!(
        (0..5000).contains(&(Clock::Boot.unix_millis() - theirs)),
        "a lower bound"
    );
    let channels = server.command(&["PUBSUB", "CHANNELS", "*"]);
    let channels: Vec<String> = redis::from_redis_value(channels).expect("channels");
    assert_eq!(channels, [&*rig.context.channel]);
}

#[tokio::test]
async fn a_connection_that_speaks_resp2_is_polled() {
    let server = Server::start();
    let rig = Rig::open(&format!("{}?protocol=resp2", server.url()))
        .up()
        .await;
    assert!(!rig.session().expect("up").pushes);
    assert!(rig.lock("r").await.is_ok());
}

#[tokio::test]
async fn rights_to_some_keys_only_suffice_for_those() {
    let (_server, url) = with_user(&format!("~app:* ~{{app:*}}* &redlock-fifo:* {RIGHTS}"));
    let rig = Rig::open(&url).up().await;
    rig.lock("app:r").await.expect("answered");
    let refused = rig.lock("other").await.expect_err("out of reach");
    assert_eq!(
        refused,
        Cause::Refused {
            code: "NOPERM".to_owned(),
            is_echoed: false
        }
    );
    assert!(rig.session().is_ok(), "the other names are not affected");
}

#[tokio::test]
async fn a_missing_right_is_named() {
    let all = |less: &str| format!("~* &* +@all {less}");
    assert_eq!(missing_right(&all("-evalsha")).await, "evalsha");
    assert_eq!(missing_right(&all("-script")).await, "script|load");
    assert_eq!(missing_right(&all("-info")).await, "info");
    assert_eq!(missing_right(&all("-time")).await, "time");
    assert_eq!(missing_right(&all("-get")).await, "get");
    assert_eq!(missing_right(&all("-pexpireat")).await, "pexpireat");
    assert_eq!(missing_right(&all("-zrangebyscore")).await, "zrangebyscore");
}

/// From Redis 7.2 on, a denial names the user.
#[tokio::test]
async fn no_user_name_hides_a_missing_right() {
    let server = Server::start();
    server.run("ACL SETUSER keycloak on >hunter2 ~* +@all -pexpireat");

    let url = format!("{}?user=keycloak&pass=hunter2", server.url());
    let expected = WrongServer::MissingRights("pexpireat".to_owned());
    assert_eq!(Rig::problem(&url).await, expected);
}

#[tokio::test]
async fn a_client_polls_if_it_may_not_listen_or_scripts_do_not_see_it_listen() {
    let server = Server::start();
    let proxies = [
        Proxy::replacing(&server, &["HELLO"], &["NOSUCH"]),
        Proxy::replacing(&server, &["SUBSCRIBE"], &["NOSUCH"]),
        Proxy::replacing(&server, &["SUBSCRIBE"], &["SUBSCRIBE", "elsewhere"]),
    ];
    let (_one, no_channel) = with_user("~* resetchannels &x +@all");
    let (_two, no_subscribe) = with_user("~* &* +@all -subscribe");
    let (_three, no_publish) = with_user("~* &* +@all -publish");

    for url in proxies
        .iter()
        .map(Proxy::url)
        .chain([no_channel, no_subscribe, no_publish])
    {
        let rig = Rig::open(&url).up().await;
        assert!(!rig.session().expect("up").pushes, "{url}");
        rig.lock("r").await.expect("answered");
    }
}

#[tokio::test]
async fn an_unsupported_command_is_named() {
    let server = Server::start();
    for (command, words) in [
        (&["SCRIPT"], "Lua scripts"),
        (&["EVALSHA"], "Lua scripts"),
        (&["INFO"], "`info`"),
        (&["TIME"], "`time`"),
    ] {
        assert_unsupported(
            &Proxy::replacing(&server, command, &["NOSUCH"]).url(),
            words,
        )
        .await;
    }
}

#[tokio::test]
async fn a_password_is_asked_for_and_checked() {
    let server = Server::start_with(&["--requirepass", "hunter2"]);
    let login = |rest: &str| format!("{}{rest}", server.url());

    for rest in [
        "",
        "?pass=hunter3",
        "?protocol=2",
        "?pass=hunter3&protocol=2",
        "?user=ann&pass=x",
    ] {
        assert_eq!(
            Rig::problem(&login(rest)).await,
            WrongServer::NeedsAuthentication,
            "{rest}"
        );
    }

    for rest in ["?pass=hunter2", "?pass=hunter2&protocol=2"] {
        Rig::open(&login(rest)).up().await;
    }
}

#[tokio::test]
async fn a_replica_is_down_and_waits_for_its_term_once_promoted() {
    let server = Server::start_with(&["--replicaof", "127.0.0.1", "1"]);
    let rig = Rig::open(&server.url());
    let replica = Cause::Replica;
    assert_eq!(rig.greeted().await, Err(replica.clone()));
    assert_eq!(rig.lock("r").await, Err(replica));
    server.command(&["REPLICAOF", "NO", "ONE"]);
    until(|| {
        rig.session()
            .is_ok_and(|session| session.takeover.is_some())
    })
    .await;
}

#[tokio::test]
async fn a_server_that_becomes_a_replica_is_down() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    rig.lock("r").await.expect_err("a replica");
    let replica = Cause::Replica;
    until(|| rig.session() == Err(replica.clone())).await;
}

#[tokio::test]
async fn a_cluster_without_hash_slots_is_down() {
    let server = Server::start_tcp(&["--cluster-enabled", "yes"]);
    let unserved = Cause::Down(Down::SlotNotServed);
    assert_eq!(Rig::open(&server.url()).greeted().await, Err(unserved));
}

#[tokio::test]
async fn a_lone_server_gets_no_term_record_and_no_script_for_one() {
    let server = Server::start();
    let _rig = Rig::open(&server.url()).up().await;
    let known = server.command(&["SCRIPT", "EXISTS", Script::List.hash(), Script::Term.hash()]);
    assert_eq!(
        redis::from_redis_value::<[bool; 2]>(known).expect("flags"),
        [true, false]
    );
    assert_eq!(server.keys(), [""; 0]);
}

#[tokio::test]
async fn one_server_behind_two_addresses_is_one_node() {
    let server = Server::start_tcp(&[]);
    let known = Arc::default();
    let open = |place, url: String| {
        Rig::new(
            place,
            address(&url),
            Settings::default(),
            Arc::clone(&known),
        )
    };

    let first = open(0, server.url()).up().await;
    let second = open(1, server.socket_url());
    let same = format!(
        "the server is the same as node {}, at a different address",
        first.node.name()
    );
    assert_eq!(
        second.greeted().await,
        Err(WrongServer::Unsupported(same).into())
    );

    // A restarted server does not count as a second server.
    server.restart();
    first.back_after(1).await;
}

/// A reset discards the commands that are still in the socket, which would otherwise run late.
#[tokio::test]
async fn an_abandoned_connection_is_reset_and_leaves_no_task() {
    // The server hangs during the login, or after it with commands outstanding.
    for login in ["", "%0\r\n+OK\r\n+OK\r\n"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("redis://{}", listener.local_addr().expect("an address"));
        let rig = Rig::open_with(&url, impatient());
        let (mut stream, _) = listener.accept().await.expect("a connection");

        stream.write_all(login.as_bytes()).await.expect("written");
        let mut sent = Vec::new();
        let end = stream.read_to_end(&mut sent).await.expect_err("reset");
        assert_eq!(end.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(
            String::from_utf8_lossy(&sent).contains("SCRIPT"),
            !login.is_empty()
        );

        drop(rig);
        until(|| Handle::current().metrics().num_alive_tasks() == 0).await;
    }
}

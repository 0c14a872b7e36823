//! What a handshake finds, each against a real server where there is one.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, UnixStream},
    runtime::Handle,
};

use test_support::Server;

use super::rig::{Rig, address, impatient, until};
use crate::{
    error::{NodeError, WrongServer},
    node::wire::Script,
    proto::message::{Op, Reply},
    runtime::Clock,
    settings::Settings,
};

/// Everything that the scripts and the connection need, and nothing else.
const RIGHTS: &str = "-@all +evalsha +script|load +info +time +get +set +del +pttl +pexpire +zadd +zrem \
    +zcard +zrange +zrank +zrangebyscore +zremrangebyscore +zscore +publish +subscribe";

/// A server with a user `ann`, and the URL to log in as her.
fn with_user(rules: &str) -> (Server, String) {
    let server = Server::start();
    // Redis 6 starts users with all channels.
    let mut command = vec!["ACL", "SETUSER", "ann", "reset", "resetchannels", "on", ">hunter2"];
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

/// Answers every command of every connection by `answer`, given the command's words.
async fn fake(answer: fn(&[String]) -> String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("redis://:hunter2@{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                while let Some(words) = read_command(&mut stream).await {
                    let reply = answer(&words);
                    if stream.write_all(reply.as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    url
}

async fn read_command(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<Vec<String>> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    let count: usize = line.trim().strip_prefix('*')?.parse().ok()?;
    let mut words = Vec::new();
    for _ in 0..count {
        line.clear();
        stream.read_line(&mut line).await.ok()?;
        let length: usize = line.trim().strip_prefix('$')?.parse().ok()?;
        let mut word = vec![0; length + 2];
        stream.read_exact(&mut word).await.ok()?;
        words.push(String::from_utf8_lossy(&word[..length]).into_owned());
    }
    Some(words)
}

#[tokio::test]
async fn a_connection_names_its_run_its_start_and_its_clock() {
    let server = Server::start();
    let before = Clock::Boot.now();
    let rig = Rig::open(&server.url()).up().await;
    let link = rig.link().expect("up");
    assert!(link.pushes && link.run.id != 0);
    // It started a moment ago, and never seems older than it is by more than that.
    assert!(link.run.latest_start.since(before) < Duration::from_secs(20));
    assert!(before.since(link.run.latest_start) < Duration::from_secs(3));
    assert!(link.run.earliest_start <= before);
    let theirs = link.clock.at(Clock::Boot.now(), 0.01) / 1000;
    assert!((0..5000).contains(&(Clock::Boot.unix_millis() - theirs)), "a lower bound");
    let channels = server.command(&["PUBSUB", "CHANNELS", "*"]);
    let channels: Vec<String> = redis::from_redis_value(channels).expect("channels");
    assert_eq!(channels, [&*rig.context.channel]);
}

#[tokio::test]
async fn a_connection_that_speaks_resp2_is_polled() {
    let server = Server::start();
    let rig = Rig::open(&format!("{}?protocol=resp2", server.url())).up().await;
    assert!(!rig.link().expect("up").pushes);
    assert!(rig.lock("r").await.is_ok());
}

#[tokio::test]
async fn the_documented_rights_suffice() {
    let (_server, url) = with_user(&format!("~* &redlock-fifo:* {RIGHTS}"));
    let rig = Rig::open(&url).up().await;
    for [first, second] in [["a", "b:shared"], ["a:shared", "b"], ["a:1/1", "b:1/1"]] {
        for (op, request) in [(Op::Enqueue, first), (Op::Try, second), (Op::Enqueue, second)] {
            rig.run(op, request, "r").await.expect("allowed");
        }
        for (op, request) in [(Op::Release, first), (Op::Confirm, second), (Op::Release, second)] {
            assert_ne!(rig.run(op, request, "r").await.expect("allowed"), Reply::Gone);
        }
    }
}

#[tokio::test]
async fn an_idle_connection_is_asked_for_a_sign_of_life() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    let signs = || server.commandstats()["time"];
    let before = signs();
    until(|| signs() > before).await;
    assert_eq!(rig.link().expect("up").epoch, 1);
}

#[tokio::test]
async fn rights_to_some_keys_only_suffice_for_those() {
    let (_server, url) = with_user(&format!("~app:* ~{{app:*}}* &redlock-fifo:* {RIGHTS}"));
    let rig = Rig::open(&url).up().await;
    rig.lock("app:r").await.expect("answered");
    let refused = rig.lock("other").await.expect_err("out of reach");
    assert_eq!(refused, NodeError::Refused("NOPERM".to_owned()));
    assert!(rig.link().is_ok(), "the other names are not affected");
}

#[tokio::test]
async fn a_missing_right_is_named() {
    let all = |less: &str| format!("~* &* +@all {less}");
    assert_eq!(missing_right(&all("-evalsha")).await, "evalsha");
    assert_eq!(missing_right(&all("-script")).await, "script|load");
    assert_eq!(missing_right(&all("-info")).await, "info");
    assert_eq!(missing_right(&all("-time")).await, "time");
    assert_eq!(missing_right(&all("-get")).await, "get");
    assert_eq!(missing_right(&all("-zrangebyscore")).await, "zrangebyscore");
    assert_eq!(missing_right(&all("-publish")).await, "publish");
}

/// What becomes of a command on its way to a server.
#[derive(Clone, Copy)]
enum Fate {
    Passes,
    /// The server is asked for what it does not have.
    IsUnknown,
    IsSwallowed,
    /// It goes to another channel, so scripts do not see the subscription.
    IsDiverted,
    Closes,
}

/// A proxy before `server` that does this to the commands of these names.
async fn proxy(server: &Server, command: &'static str, fate: Fate) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("redis://{}", listener.local_addr().expect("an address"));
    let socket = server.url().replace("redis+unix://", "");
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = UnixStream::connect(&socket).await.expect("a server");
            tokio::spawn(async move {
                let (requests, mut answers) = client.into_split();
                let (mut from, mut to) = server.into_split();
                let back = tokio::spawn(async move {
                    let _ = tokio::io::copy(&mut from, &mut answers).await;
                });
                let mut requests = BufReader::new(requests);
                while let Some(mut words) = read_command(&mut requests).await {
                    let hit = words[0].eq_ignore_ascii_case(command);
                    match if hit { fate } else { Fate::Passes } {
                        Fate::Passes => {}
                        Fate::IsUnknown => words = vec!["NOSUCH".to_owned()],
                        Fate::IsDiverted => words[1] = "elsewhere".to_owned(),
                        Fate::IsSwallowed => continue,
                        Fate::Closes => break,
                    }
                    let words = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
                    let words: Vec<String> = words.collect();
                    let command = format!("*{}\r\n{}", words.len(), words.concat());
                    if to.write_all(command.as_bytes()).await.is_err() {
                        break;
                    }
                }
                back.abort();
            });
        }
    });
    url
}

#[tokio::test]
async fn a_client_polls_if_it_may_not_listen_or_scripts_do_not_see_it_listen() {
    let server = Server::start();
    let mut urls = Vec::new();
    for command in ["HELLO", "SUBSCRIBE"] {
        urls.push(proxy(&server, command, Fate::IsUnknown).await);
    }
    urls.push(proxy(&server, "SUBSCRIBE", Fate::IsDiverted).await);
    let (_one, no_channel) = with_user("~* resetchannels &x +@all");
    let (_two, no_subscribe) = with_user("~* &* +@all -subscribe");
    for url in urls.into_iter().chain([no_channel, no_subscribe]) {
        let rig = Rig::open(&url).up().await;
        assert!(!rig.link().expect("up").pushes, "{url}");
        rig.lock("r").await.expect("answered");
    }
}

#[tokio::test]
async fn a_subscription_that_gets_no_answer_is_a_failed_attempt() {
    let server = Server::start();
    for command in ["HELLO", "SUBSCRIBE"] {
        for fate in [Fate::IsSwallowed, Fate::Closes] {
            let url = proxy(&server, command, fate).await;
            let greeted = Rig::open(&url).greeted().await;
            assert!(matches!(greeted, Err(NodeError::Down(_))), "{command}: {greeted:?}");
            Rig::open(&format!("{url}?protocol=resp2")).up().await;
        }
    }
}

#[tokio::test]
async fn what_a_proxy_or_a_server_does_not_know_is_named() {
    let server = Server::start();
    for (command, words) in [
        ("SCRIPT", "Lua scripts"),
        ("EVALSHA", "Lua scripts"),
        ("INFO", "`info`"),
        ("TIME", "`time`"),
    ] {
        assert_unsupported(&proxy(&server, command, Fate::IsUnknown).await, words).await;
    }
}

#[tokio::test]
async fn a_password_is_asked_for_and_checked() {
    let server = Server::start_with(&["--requirepass", "hunter2"]);
    let login = |rest: &str| format!("{}{rest}", server.url());
    for rest in ["", "?pass=hunter3", "?protocol=2", "?pass=hunter3&protocol=2", "?user=ann&pass=x"]
    {
        assert_eq!(Rig::problem(&login(rest)).await, WrongServer::NeedsAuthentication, "{rest}");
    }
    for rest in ["?pass=hunter2", "?pass=hunter2&protocol=2"] {
        Rig::open(&login(rest)).up().await;
    }
}

#[tokio::test]
async fn a_replica_is_down_and_waits_for_its_term_once_promoted() {
    let server = Server::start_with(&["--replicaof", "127.0.0.1", "1"]);
    let rig = Rig::open(&server.url());
    let replica = NodeError::Down("the server is a replica, not the primary".to_owned());
    assert_eq!(rig.greeted().await, Err(replica.clone()));
    assert_eq!(rig.lock("r").await, Err(replica));
    server.command(&["REPLICAOF", "NO", "ONE"]);
    until(|| matches!(rig.link(), Err(NodeError::Failover { .. }))).await;
}

#[tokio::test]
async fn a_server_that_becomes_a_replica_is_down() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    rig.lock("r").await.expect_err("a replica");
    let replica = NodeError::Down("the server is a replica, not the primary".to_owned());
    until(|| rig.link() == Err(replica.clone())).await;
}

#[tokio::test]
async fn a_cluster_without_slots_is_down() {
    let server = Server::start_tcp(&["--cluster-enabled", "yes"]);
    let unserved = NodeError::Down("no shard serves the locks' hash slot".to_owned());
    assert_eq!(Rig::open(&server.url()).greeted().await, Err(unserved));
}

#[tokio::test]
async fn a_lone_server_gets_no_marker_and_no_script_for_one() {
    let server = Server::start();
    let _rig = Rig::open(&server.url()).up().await;
    let known = server.command(&["SCRIPT", "EXISTS", Script::List.hash(), Script::Term.hash()]);
    assert_eq!(redis::from_redis_value::<[bool; 2]>(known).expect("flags"), [true, false]);
    assert_eq!(server.keys(), [""; 0]);
}

#[tokio::test]
async fn one_server_behind_two_addresses_is_one_node() {
    let server = Server::start_tcp(&[]);
    let roster = Arc::default();
    let open = |place, url: String| {
        Rig::new(place, address(&url), Settings::default(), Arc::clone(&roster))
    };
    let first = open(0, server.url()).up().await;
    let second = open(1, server.socket_url());
    let same =
        format!("the server is the same as node {}, at a different address", first.node.name());
    assert_eq!(second.greeted().await, Err(WrongServer::Unsupported(same).into()));
    // A restart is no second server.
    server.restart();
    first.back_after(1).await;
}

#[tokio::test]
async fn what_is_not_redis_is_refused() {
    let web = fake(|_| "HTTP/1.1 400 Bad Request\r\n\r\n".to_owned()).await;
    assert_unsupported(&web, "not a Redis server").await;
    let echo = fake(|words| format!("+{}\r\n", words.join(" "))).await;
    assert_unsupported(&echo, "not a Redis server").await;
    let number = fake(|_| ":1\r\n".to_owned()).await;
    assert_unsupported(&number, "not a Redis server").await;
}

#[tokio::test]
async fn a_server_before_resp3_is_too_old() {
    let old = fake(|words| match words[0].as_str() {
        "AUTH" => "+OK\r\n".to_owned(),
        "INFO" => "$21\r\nredis_version:5.0.0\r\n\r\n".to_owned(),
        _ => "-ERR unknown command\r\n".to_owned(),
    });
    assert_unsupported(&old.await, "too old: 5.0.0").await;
    let older = fake(|words| match words[0].as_str() {
        "AUTH" => "+OK\r\n".to_owned(),
        _ => "-ERR wrong\r\n".to_owned(),
    });
    assert_unsupported(&older.await, "`info`").await;
}

#[tokio::test]
async fn no_credentials_show_anywhere() {
    let echo = fake(|words| format!("-{} {}\r\n", words.concat(), words.concat())).await;
    let rig = Rig::open(&echo);
    let error = rig.greeted().await.expect_err("refused");
    let shown = format!("{error} {error:?} {}", rig.node.name());
    assert!(!shown.contains("hunter2"), "{shown}");
}

#[tokio::test]
async fn a_server_that_accepts_and_is_silent_is_down() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("redis://{}", listener.local_addr().expect("an address"));
    let rig = Rig::open(&url);
    let connecting = rig.lock("r").await;
    assert_eq!(connecting, Err(NodeError::Down("connecting".to_owned())));
    let silent = Err(NodeError::Down("no answer in time".to_owned()));
    assert_eq!(rig.greeted().await, silent);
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
        assert_eq!(String::from_utf8_lossy(&sent).contains("SCRIPT"), !login.is_empty());
        drop(rig);
        until(|| Handle::current().metrics().num_alive_tasks() == 0).await;
    }
}

#[tokio::test]
async fn a_server_that_is_not_there_is_down_until_it_is() {
    let server = Server::start();
    server.kill();
    let rig = Rig::open(&server.url());
    assert!(matches!(rig.greeted().await, Err(NodeError::Down(_))));
    server.restart();
    rig.back_after(0).await;
}

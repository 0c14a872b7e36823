//! Servers as people set them up: passwords, users with few rights, databases, addresses, sockets.

use std::{
    io::{self, Write},
    net::TcpListener,
    sync::{Arc, Mutex},
    time::Duration,
};

use redlock_fifo::{BuildError, Builder, Credentials, FifoRedlock};
use test_support::{
    Attempt, Server, TIMEOUT, builder, listening, now, patient, residue, servers, until,
    until_in_queue,
};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(30);

/// The page that says which rights a user needs.
const SETTINGS: &str = include_str!("../../src/docs/deploying.md");

async fn client_at(url: &str) -> FifoRedlock {
    let connected = patient().nodes([url]).connect().await;
    connected.unwrap_or_else(|error| panic!("{error}"))
}

async fn refusal(url: &str) -> String {
    match patient().nodes([url]).connect().await {
        Err(BuildError::WrongServer(problem)) => problem.to_string(),
        other => panic!("{other:?}"),
    }
}

/// Exercises every request that a client sends to a node, including a handoff by push.
async fn all_works(url: &str) {
    let client = || {
        let nodes = patient().nodes([url]);
        nodes.fifo_retry_delay(Duration::from_secs(20)).connect()
    };

    let one = client().await.expect("a node");
    let other = client().await.expect("a node");
    let guard = one.lock("r", TTL).await.expect("free");

    guard.extend(2 * TTL).await.expect("held");
    guard.verify().await.expect("held");
    let mut ticket = other.lock("r", TTL).enqueue().await.expect("enqueued");
    let inspection = one.admin().inspect("r").await.expect("answered");
    assert!(!inspection.holders().is_empty(), "{inspection:?}");

    guard.release().await.expect("held");
    let next = timeout(TIMEOUT / 6, ticket.acquire()).await;
    let next = next.expect("told at once").expect("served");
    let last = other.lock("r", TTL).enqueue().await.expect("enqueued");
    last.leave().await.expect("answered");
    next.release().await.expect("held");
    one.shutdown(TIMEOUT).await.expect("nothing is held");
    other.shutdown(TIMEOUT).await.expect("nothing is held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_a_password() {
    let server = Server::start_tcp(&["--requirepass", "hunter2 &/@"]);
    let at = server.url().replace("redis://", "");
    all_works(&format!("redis://:hunter2%20%26%2F%40@{at}")).await;
    all_works(&format!("redis://default:hunter2%20%26%2F%40@{at}")).await;
    for wrong in ["", ":hunter3@"] {
        let refused = refusal(&format!("redis://{wrong}{at}")).await;
        assert_eq!(refused, "the password is missing or wrong");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_scripts_are_flushed_all_the_time() {
    let server = Server::start();
    let mut flusher = redis::Client::open(server.url())
        .expect("a url")
        .get_connection()
        .expect("up");
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let flushing = std::thread::spawn(move || {
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            let flushed = redis::cmd("SCRIPT").arg("FLUSH").query::<()>(&mut flusher);
            flushed.expect("flushed");
        }
    });

    for _ in 0..30 {
        client_at(&server.url()).await;
    }
    drop(stop);
    flushing.join().expect("no panic");
}

/// Follows the steps in the manual.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_f2_a_password_is_changed_under_a_lease_and_a_queue() {
    let servers = servers(3);
    let user = |rule: &str| {
        for server in &servers {
            server.command(&["ACL", "SETUSER", "lock", rule]);
        }
    };

    for rule in ["on", "~*", "&*", "+@all", ">old"] {
        user(rule);
    }
    let password = Arc::new(Mutex::new("old"));
    let client = || {
        let password = password.clone();
        let now = move |_: &str| Credentials::new("lock", *password.lock().expect("no panic"));
        builder(&servers).credentials(now).connect()
    };

    let one = client().await.expect("let in");
    let other = client().await.expect("let in");
    let ttl = Duration::from_secs(2);
    let guard = one.lock("r", ttl).await.expect("free");
    let mut ticket = other.lock("r", ttl).enqueue().await.expect("enqueued");
    user(">new");
    *password.lock().expect("no panic") = "new";
    user("<old");
    for server in &servers {
        server.command(&["CLIENT", "KILL", "USER", "lock"]);
        until("both are back", || listening(server) == 2).await;
    }

    assert!(timeout(2 * ttl, guard.lost()).await.is_err(), "L6");
    assert_eq!(
        other
            .admin()
            .inspect("r")
            .await
            .expect("answered")
            .waiters()
            .len(),
        1,
        "F2"
    );

    guard.release().await.expect("held");
    let next = timeout(TIMEOUT, ticket.acquire()).await;
    next.expect("in time")
        .expect("served")
        .release()
        .await
        .expect("held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_unix_socket_with_a_password_and_a_database() {
    let server = Server::start_with(&["--requirepass", "hunter2"]);
    let url = server.socket_url();
    all_works(&format!("{url}?pass=hunter2")).await;
    all_works(&format!("{url}?pass=hunter2&db=5")).await;
    assert_eq!(refusal(&url).await, "the password is missing or wrong");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_on_ipv6() {
    let is_required = std::env::var_os("REQUIRE_IPV6").is_some();
    if !is_required && TcpListener::bind("[::1]:0").is_err() {
        // `tests/run` repeats this line. The test harness would hide an `eprintln!`.
        let notice = b"\nNOT TESTED: IPv6, because this machine cannot listen on ::1\n";
        io::stderr().write_all(notice).expect("written");
        return;
    }

    let server = Server::start_tcp(&["--bind", "127.0.0.1", "::1"]);
    all_works(&format!("redis://[::1]:{}", server.port())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_of_a_server_have_locks_of_their_own() {
    let server = Server::start_tcp(&[]);
    let third = client_at(&format!("{}/3", server.url())).await;
    let zeroth = client_at(&server.url()).await;
    let guard = third.lock("r", TTL).await.expect("free");

    let other = zeroth.try_lock("r", TTL).await.decided().expect("answered");
    assert!(other.is_some());
    assert!(third.try_lock("r", TTL).await.is_taken());

    let missing = refusal(&format!("{}/99", server.url())).await;
    assert_eq!(missing, "the server has no such database");
    let spaces = server.text(&["INFO", "keyspace"]);
    assert!(spaces.contains("db3:keys=2"), "{spaces}");

    drop((guard, other));
    third.shutdown(TIMEOUT).await.expect("nothing is held");
    zeroth.shutdown(TIMEOUT).await.expect("nothing is held");
}

/// The ACL rules of the documented user.
fn documented() -> Vec<&'static str> {
    let (_, rules) = SETTINGS.split_once("ACL SETUSER lock ").expect("the user");
    let (rules, _) = rules.split_once("```").expect("the end of it");
    rules.split_whitespace().collect()
}

/// The URL for the user `lock` of `server` with the rules `rules`.
fn login(server: &Server, rules: &[&str]) -> String {
    server.command(&[&["ACL", "SETUSER", "lock", "reset"], rules].concat());
    server.url().replace("redis://", "redis://lock:password@")
}

/// The entries of the server's ACL log.
fn denied(server: &Server) -> Vec<String> {
    let log: Vec<Vec<redis::Value>> =
        redis::from_redis_value(server.command(&["ACL", "LOG"])).expect("a log");
    let object = |entry: Vec<redis::Value>| {
        let mut fields = entry.into_iter();
        fields
            .find(|field| matches!(field, redis::Value::BulkString(name) if name == b"object"))?;
        redis::from_redis_value(fields.next()?).ok()
    };
    log.into_iter().filter_map(object).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_exactly_the_documented_rights() {
    let server = Server::start_tcp(&[]);
    let rules = documented();
    assert!(rules.len() > 20, "{rules:?}");
    all_works(&login(&server, &rules)).await;
    let denied = denied(&server);
    assert_eq!(denied, [""; 0]);
    // Selecting a database needs one more right.
    let with_select = [rules, vec!["+select"]].concat();
    all_works(&format!("{}/3", login(&server, &with_select))).await;
}

/// Removing a right causes an error that names it, unless a client can do without that right.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_documented_right_is_needed() {
    let server = Server::start_tcp(&[]);
    let rules = documented();
    let rights = rules.iter().filter_map(|rule| rule.strip_prefix('+'));
    let spared = [
        "pubsub|numsub",
        "subscribe",
        "publish",
        "client|setname",
        "wait",
    ];

    for right in rights.filter(|right| !spared.contains(right)) {
        let rule = format!("+{right}");
        let others: Vec<&str> = rules
            .iter()
            .copied()
            .filter(|other| *other != rule)
            .collect();
        let missing = format!("the user lacks permission for `{right}`");
        assert_eq!(refusal(&login(&server, &others)).await, missing);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_was_renamed_away_is_named() {
    for command in ["GET", "DEL", "PTTL", "ZRANGE", "ZSCORE"] {
        let server = Server::start_with(&["--rename-command", command, ""]);
        let servers = [server];
        let outcome = builder(&servers).connect().await;
        let Err(BuildError::WrongServer(problem)) = outcome else {
            panic!("{command}: {outcome:?}");
        };
        let named = format!("does not let scripts call `{}`", command.to_lowercase());
        assert!(problem.to_string().contains(&named), "{problem}");
    }
}

/// How long each waiter of one client takes to get the lock after another client releases it.
async fn handoffs(servers: &[Server], waiting: Builder) -> Vec<Duration> {
    let holding = builder(servers).connect().await.expect("connected");
    let waiting: FifoRedlock = waiting.connect().await.expect("connected");
    let mut guard = holding.lock("r", TTL).await.expect("free");

    let mut handoffs = Vec::new();
    for in_queue_everywhere in [true, false, true, false] {
        let mut ticket = waiting.lock("r", TTL).enqueue().await.expect("enqueued");
        let waiter =
            tokio::spawn(async move { ticket.acquire().await.map(|guard| (guard, now())) });
        if in_queue_everywhere {
            until_in_queue(servers, 1).await;
        }
        let released = now();
        guard.release().await.expect("held");
        let served = timeout(TIMEOUT, waiter).await.expect("served");
        let (next, at) = served.expect("no panic").expect("served");
        handoffs.push(at - released);
        guard = next;
    }

    guard.release().await.expect("held");
    holding.shutdown(TIMEOUT).await.expect("nothing is held");
    waiting.shutdown(TIMEOUT).await.expect("nothing is held");
    assert_eq!(residue(servers, "r"), [""; 0]);

    println!("handoffs: {handoffs:?}");
    handoffs
}

/// The poll interval of a client that receives no pushes.
const POLL: Duration = Duration::from_millis(500);

async fn comes_with_a_poll(servers: &[Server], waiting: Builder) {
    for handoff in handoffs(servers, waiting.fifo_retry_delay(POLL)).await {
        assert!(handoff <= 3 * POLL, "{handoff:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_over_resp2_polls_for_its_turn() {
    let servers = servers(3);
    let urls = servers
        .iter()
        .map(|server| format!("{}?protocol=resp2", server.url()));
    comes_with_a_poll(&servers, patient().nodes(urls)).await;
}

fn driver(server: &Server) -> redis::Client {
    redis::Client::open(server.url()).expect("a url")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_over_connection_managers_polls_for_its_turn() {
    let servers = servers(3);
    let mut waiting = patient().wait_after_cold_start(false);
    for server in &servers {
        let manager = driver(server).get_connection_manager().await;
        waiting = waiting.connection(manager.expect("connected"));
    }
    comes_with_a_poll(&servers, waiting).await;
}

/// The distinct names of the clients on a server, which `doctor` compares.
fn names(server: &Server) -> std::collections::BTreeSet<String> {
    let clients = server.text(&["CLIENT", "LIST"]);
    let names = clients
        .split(' ')
        .filter(|field| field.starts_with("name=redlock-fifo:"));
    names.map(str::to_owned).collect()
}

#[tokio::test]
async fn clients_have_the_same_name_only_if_their_nodes_and_settings_agree() {
    let servers = servers(3);
    let on = |nodes: &[usize]| patient().nodes(nodes.iter().map(|node| servers[*node].url()));
    let builders = [
        (on(&[0, 1]), 1),
        (on(&[1, 0]), 1),
        (on(&[0, 2]), 2),
        (on(&[0, 1]).key_prefix("with spaces é"), 3),
        (on(&[0, 1]).restart_grace(Duration::from_secs(77)), 4),
        (on(&[0, 1]).wait_after_cold_start(true), 5),
    ];

    let mut clients = Vec::new();
    for (builder, distinct) in builders {
        clients.push(builder.connect().await.expect("connected"));
        assert_eq!(
            names(&servers[0]).len(),
            distinct,
            "{:?}",
            names(&servers[0])
        );
    }
}

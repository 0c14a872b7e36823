//! The program and shared leases, on real servers.

use std::{
    process::{Child, Stdio},
    time::Duration,
};

use futures::FutureExt;
use redlock_fifo::{ErrorKind, LeaseLost, LockGuard};
use serde_json::{Value, json};
use test_support::{Attempt, Server, client, eventually, residue, servers, until_in_queue_for};

use super::{
    command, first_line,
    ids::uuid_of,
    lines,
    locks::{ask, named, outline, read},
    next_notice, outcome, start,
};

const NAME: &str = "config";

/// Long enough that no lease is renewed or runs out during a test.
const TTL: Duration = Duration::from_secs(600);

/// A shared lease that is held on all nodes, and its holder id.
async fn reader(servers: &[Server], name: &str) -> (LockGuard, String) {
    let redlock = named(servers, name).await;
    let guard = redlock
        .lock(NAME, TTL)
        .shared()
        .label("load")
        .await
        .expect("no writer");
    let ids = async || -> Vec<String> {
        let seen = redlock.admin().inspect(NAME).await.expect("a quorum");
        let votes = seen
            .nodes()
            .flat_map(|(_, view)| view.map_or(&[][..], |view| view.holders()));
        let own = votes.filter(|vote| vote.client_name() == Some(name));
        own.map(|vote| vote.id().to_owned()).collect()
    };

    eventually("all nodes have voted", async || {
        ids().await.len() == servers.len()
    })
    .await;
    (guard, ids().await.remove(0))
}

/// Runs a command that prints its token, and ends when its input is closed.
fn run(servers: &[Server], options: &[&str]) -> Child {
    let args = [
        &["run", NAME],
        options,
        &["--", "sh", "-c", "echo $FENCING_TOKEN; cat"],
    ]
    .concat();
    command(servers, &args)
        .stdin(Stdio::piped())
        .spawn()
        .expect("it runs")
}

fn token(child: &mut Child) -> u64 {
    first_line(&mut child.stdout)
        .trim()
        .parse()
        .expect("a token")
}

fn column(rows: &Value, field: &str) -> Value {
    rows.as_array()
        .expect("a list")
        .iter()
        .map(|row| row[field].clone())
        .collect()
}

#[test]
fn s6_s7_f5_shared_commands_run_together_and_never_beside_an_exclusive_one() {
    let servers = servers(3);
    let refused = (String::new(), String::new(), Some(1));
    let mut readers = [(); 2].map(|()| run(&servers, &["--shared"]));
    let read = readers.each_mut().map(token);
    assert_eq!(outcome(run(&servers, &["--no-wait", "--quiet"])), refused);

    let mut writer = run(&servers, &[]);
    let told = next_notice(&lines(writer.stderr.take()));
    assert!(
        told.starts_with("redlock-fifo: waiting for config, which is held by 2 readers"),
        "{told}"
    );
    assert_eq!(
        outcome(run(&servers, &["--shared", "--no-wait", "--quiet"])),
        refused,
        "a writer waits"
    );
    for reader in readers {
        assert_eq!(outcome(reader).2, Some(0));
    }
    let written = token(&mut writer);
    assert!(read.iter().all(|read| *read < written));

    let mut later = run(&servers, &["--shared"]);
    let told = next_notice(&lines(later.stderr.take()));
    assert!(
        told.starts_with("redlock-fifo: waiting for config"),
        "{told}"
    );
    assert_eq!(outcome(writer).2, Some(0));
    assert!(token(&mut later) > written);
    assert_eq!(outcome(later).2, Some(0));
    assert_eq!(residue(&servers, NAME), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_and_shared_waiters_are_listed_and_shown() {
    let servers = servers(3);
    let (_first, first) = reader(&servers, "web-1").await;
    assert!(
        ask(&servers, &["list"])
            .0
            .starts_with("config\t1 reader: web-1 [load]\t")
    );

    let (_second, second) = reader(&servers, "web-2").await;
    let admin = named(&servers, "admin").await;
    let _writer = admin.lock(NAME, TTL).enqueue().await.expect("room");
    let _later = admin
        .lock(NAME, TTL)
        .shared()
        .enqueue()
        .await
        .expect("room");
    until_in_queue_for(&servers, NAME, 2).await;

    let (told, code) = ask(&servers, &["list"]);
    assert_eq!(code, Some(0));
    let row = "config\t2 readers: web-1 [load], web-2 [load]\t";
    assert!(told.starts_with(row) && told.ends_with("s\t2\n"), "{told}");

    let top = outline(&servers, &["top"]);
    let held = [
        "held by 2 readers",
        "- web-1 [load] (shared)",
        "- web-2 [load] (shared)",
    ];
    assert_eq!(
        top,
        [
            &["config, 2 waiting"],
            &held[..],
            &["1. admin", "2. admin (shared)"]
        ]
        .concat()
    );

    let lines = outline(&servers, &["show", NAME]);
    assert_eq!(
        lines[1..6],
        [held[0], held[1], uuid_of(&first), held[2], uuid_of(&second)]
    );
    assert_eq!([&lines[6], &lines[8]], [&top[4], &top[5]]);

    let listed = read(&servers, &["list"]).0;
    let shown = read(&servers, &["show", NAME]).0;

    for lock in [&listed[0], &shown] {
        assert_eq!(lock["waiting"], json!(2));
        assert_eq!(
            column(&lock["holders"], "mode"),
            json!(["shared", "shared"])
        );
        assert_eq!(column(&lock["holders"], "id"), json!([first, second]));
        assert_eq!(
            column(&lock["holders"], "client"),
            json!(["web-1", "web-2"])
        );
        assert_eq!(column(&lock["holders"], "label"), json!(["load", "load"]));
    }

    assert_eq!(
        column(&shown["waiters"], "mode"),
        json!(["exclusive", "shared"])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_revoked_only_from_the_reader_that_is_named() {
    let servers = servers(3);
    let readers = [
        reader(&servers, "web-1").await,
        reader(&servers, "web-2").await,
    ];
    let mut writer = client(&servers)
        .await
        .lock(NAME, TTL)
        .enqueue()
        .await
        .expect("room");

    let (told, complaint, code) = outcome(start(&servers, &["revoke", NAME, "--now"]));
    assert_eq!((told.as_str(), code), ("", Some(1)));
    assert!(
        complaint.contains("pass one of these ids to --holder"),
        "{complaint}"
    );

    for (guard, id) in readers {
        assert!(complaint.contains(uuid_of(&id)), "{complaint}");
        guard.verify().await.expect("held");
        assert!(writer.acquire().now_or_never().is_none(), "S6");
        let (told, code) = ask(&servers, &["revoke", NAME, "--now", "--holder", &id]);
        assert_eq!(code, Some(0));
        assert!(told.contains(uuid_of(&id)), "{told}");
        assert_eq!(
            guard.verify().await.unwrap_err().kind(),
            &ErrorKind::Lost(LeaseLost::Revoked)
        );
    }

    let _served = writer.acquire().await.expect("served");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s6_a_lease_that_is_revoked_from_a_reader_keeps_writers_out_for_its_ttl() {
    let servers = servers(3);
    let (first, id) = reader(&servers, "web-1").await;
    let (second, _) = reader(&servers, "web-2").await;

    let (told, code) = read(&servers, &["revoke", NAME, "--holder", &id]);
    assert_eq!((&told["revoked"], code), (&json!(true), Some(0)));
    assert_eq!(
        first.verify().await.unwrap_err().kind(),
        &ErrorKind::Lost(LeaseLost::Revoked)
    );
    let (told, _) = ask(&servers, &["list"]);
    assert!(
        told.starts_with("config\t2 readers: nobody (revoked), web-2 [load]\t"),
        "{told}"
    );

    drop(first);
    second.release().await.expect("held");
    assert!(client(&servers).await.try_lock(NAME, TTL).await.is_taken());

    let (told, _) = ask(&servers, &["list"]);
    assert!(
        told.starts_with("config\t1 reader: nobody (revoked)\t"),
        "{told}"
    );
}

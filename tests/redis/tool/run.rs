//! `run`, on real servers.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command},
    time::Duration,
};

use test_support::Server;

use super::{first_line, outcome, start};
use crate::clients::{PATIENCE, client, now, residue, servers, until};

const NAME: &str = "nightly";

fn run(servers: &[Server], args: &[&str]) -> Child {
    start(servers, &[&["run"], args].concat())
}

fn send(child: &Child, signal: &str) {
    let args = ["-s", signal, &child.id().to_string()];
    let sent = Command::new("kill").args(args).status();
    assert!(sent.expect("kill").success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_passes_the_exit_code_and_the_token_on() {
    let servers = servers(3);
    let script = "test \"$FENCING_TOKEN\" -gt 0 && echo ran; exit 7";
    let (output, told, code) = outcome(run(&servers, &[NAME, "--", "sh", "-c", script]));
    assert_eq!((output.as_str(), told.as_str(), code), ("ran\n", "", Some(7)));
    let killed = run(&servers, &[NAME, "--", "sh", "-c", "kill -9 $$"]);
    assert_eq!(outcome(killed).2, Some(128 + 9));
    assert_eq!(residue(&servers, NAME), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_waits_in_line_unless_told_not_to() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let lock = redlock.lock(NAME, Duration::from_secs(10));
    let guard = lock.await.expect("free");

    let (output, told, code) = outcome(run(&servers, &["--no-wait", NAME, "--", "echo", "ran"]));
    assert_eq!((output.as_str(), code), ("", Some(1)));
    assert_eq!(told, "redlock-fifo: nightly is locked\n");
    let (output, _, code) =
        outcome(run(&servers, &[NAME, "--timeout", "0.3", "--", "echo", "ran"]));
    assert_eq!((output.as_str(), code), ("", Some(1)));

    let mut waiting = run(&servers, &[NAME, "--", "echo", "ran"]);
    let told = first_line(&mut waiting.stderr);
    assert_eq!(told, "redlock-fifo: waiting for nightly, 0 ahead\n");
    guard.release().await.expect("released");
    let (output, _, code) = outcome(waiting);
    assert_eq!((output.as_str(), code), ("ran\n", Some(0)));
    redlock.shutdown(PATIENCE).await.expect("nothing is held");
    assert_eq!(residue(&servers, NAME), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_passes_signals_on() {
    let servers = servers(3);
    let script = "trap 'echo first' USR1; trap 'echo told; exit 3' TERM; echo ready; \
                  while :; do sleep 0.05; done";
    let mut child = run(&servers, &[NAME, "--", "sh", "-c", script]);
    assert_eq!(first_line(&mut child.stdout), "ready\n");
    send(&child, "USR1");
    send(&child, "TSTP");
    send(&child, "TERM");
    let (output, _, code) = outcome(child);
    assert_eq!((output.as_str(), code), ("first\ntold\n", Some(3)));
    assert_eq!(residue(&servers, NAME), [""; 0]);
}

/// As a read from the terminal stops it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_ends_a_command_that_is_stopped() {
    let servers = servers(3);
    let script = "echo $$; kill -STOP $$; sleep 60";
    let mut child = run(&servers, &[NAME, "--", "sh", "-c", script]);
    let pid = first_line(&mut child.stdout);
    let status = format!("/proc/{}/status", pid.trim());
    let stopped = || fs::read_to_string(&status).is_ok_and(|status| status.contains("State:\tT"));
    until("the command is stopped", stopped).await;
    send(&child, "TERM");
    assert_eq!(outcome(child).2, Some(128 + 15));
    assert_eq!(residue(&servers, NAME), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_leaves_the_line_on_a_signal() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let guard = redlock.lock(NAME, Duration::from_secs(10)).await;
    let mut waiting = run(&servers, &[NAME, "--", "echo", "ran"]);
    let told = first_line(&mut waiting.stderr);
    assert_eq!(told, "redlock-fifo: waiting for nightly, 0 ahead\n");
    send(&waiting, "TERM");
    let (output, _, code) = outcome(waiting);
    assert_eq!((output.as_str(), code), ("", Some(128 + 15)));
    let inspection = redlock.admin().inspect(NAME).await.expect("a quorum");
    assert_eq!(inspection.waiters().len(), 0);
    drop(guard);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_run_leaves_nothing() {
    let servers = servers(3);
    let (_, told, code) = outcome(run(&servers, &[NAME, "--", "/no/such/command"]));
    assert_eq!(code, Some(127), "{told}");
    assert!(told.starts_with("redlock-fifo: \"/no/such/command\": "), "{told}");
    assert_eq!(residue(&servers, NAME), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_runs_nothing_that_it_was_not_told_to() {
    let servers = servers(3);
    // Without `--` the command would be taken for the name.
    let wrong: [&[&str]; 5] = [
        &[NAME, "ls"],
        &["ls"],
        &["--", "ls"],
        &[NAME, "--"],
        &[NAME, "--timeout", "-1", "--", "ls"],
    ];
    for args in wrong {
        let (output, told, code) = outcome(run(&servers, args));
        assert_eq!((output.as_str(), code), ("", Some(2)), "{args:?}: {told}");
    }
    let (output, told, code) = outcome(run(&[], &[NAME, "--", "echo", "ran"]));
    assert_eq!((output.as_str(), code), ("", Some(2)));
    assert!(told.starts_with("redlock-fifo: no nodes: set REDIS_URLS"), "{told}");
    let (_, told, code) = outcome(run(&servers, &[NAME, "--ttl", "0.001", "--", "echo", "ran"]));
    assert_eq!(code, Some(2), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s3_it_kills_its_command_and_what_that_started_when_the_lease_is_lost() {
    let servers = servers(3);
    // What the command has started dies with it.
    let script = "sh -c 'echo $$; while :; do sleep 0.05; done'; exit 0";
    let mut child = run(&servers, &[NAME, "--", "sh", "-c", script]);
    let pid = first_line(&mut child.stdout);
    let lost = now();
    // What is only deleted may be put back between the two.
    for server in &servers[..2] {
        server.command(&["SET", NAME, "somebody else"]);
    }
    // At the next renewal, a third of the ttl later at most.
    let gone = || !PathBuf::from(format!("/proc/{}", pid.trim())).exists();
    until("the command is killed", gone).await;
    assert!(now() - lost < Duration::from_secs(10), "not before the ttl was over");
    let (_, told, code) = outcome(child);
    assert_eq!(code, Some(70), "{told}");
}

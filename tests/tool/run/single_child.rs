//! `--single-child` lets the command stop its own workers, and ends those of a command that fails.

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use test_support::{Server, servers};

use super::{
    job::{Job, exists, send, successor, until},
    ready,
};

const OPTIONS: &str = "r --single-child";

/// A parent that answers a signal by letting its worker finish, which takes a line of input. The
/// signal would kill the worker.
const PARENT: &str = r#"exec 3<&0
    for signal in HUP INT QUIT TERM; do trap "echo $signal" $signal; done
    env --default-signal sh -c 'echo $$; read _ <&3; echo finished' &
    until wait; do :; done"#;

#[test]
fn only_the_command_gets_a_signal_and_its_worker_finishes_under_the_lock() {
    let servers = servers(1);
    let job = Job::run(&servers, OPTIONS, PARENT);
    let worker = job.process();
    let next = successor(&servers, &[worker]);

    for (signal, name) in [
        (Signal::HUP, "HUP"),
        (Signal::INT, "INT"),
        (Signal::QUIT, "QUIT"),
        (Signal::TERM, "TERM"),
    ] {
        send(job.pid(), signal);
        assert_eq!(job.line(), name);
    }

    job.write("\n");
    job.ends(0, &["finished"]);
    next.ends(0, &[]);
}

#[test]
fn a_signal_to_the_whole_job_also_reaches_a_worker_in_another_group() {
    let servers = servers(1);
    let script = "trap 'echo TERM' TERM; echo $PPID
        setsid sh -c 'echo ready; exec sleep 100' & until wait; do :; done";
    let job = Job::run(&servers, OPTIONS, script);
    job.holder();
    let job = ready(job);

    kill_process_group(job.pid(), Signal::TERM).unwrap();
    job.ends(0, &["TERM"]);
}

#[test]
fn a_signal_goes_to_the_processes_that_the_command_has_left() {
    let servers = servers(1);
    let job = Job::run(&servers, OPTIONS, "sleep 100 & sleep 100 & echo $$");
    let command = job.process();
    until("the command has ended", || !exists(command));

    send(job.pid(), Signal::TERM);
    job.ends(0, &[]);
}

#[test]
fn a_script_without_a_shebang_gets_the_signal_itself() {
    let servers = servers(1);
    let line = r#"file=$(mktemp); echo "$SCRIPT" >"$file"; chmod +x "$file"
        exec redlock-fifo run r --single-child -- "$file""#;
    let script = r#"rm "$0"; echo ready; exec sleep 100"#;
    let job = ready(Job::shell(&servers, line, script));

    send(job.pid(), Signal::TERM);
    job.ends(128 + 15, &[]);
}

/// A daemon that survives a reload. Its helper survives TERM too, and reports it.
const DAEMON: &str = r#"echo $PPID; echo $$
    trap 'echo reloaded' HUP USR1 USR2
    sh -c 'trap "" HUP; trap "echo TERM" TERM; echo $$; while :; do sleep 1 & wait; done' &
    until wait; do :; done"#;

/// Starts [`DAEMON`], and returns its job, the command and the helper.
fn start_daemon(servers: &[Server], options: &str) -> (Job, Pid, Pid) {
    let job = Job::run(servers, options, DAEMON);
    job.holder();
    let command = job.process();
    let helper = job.process();
    (job, command, helper)
}

#[test]
fn s3_the_helper_of_a_crashed_command_is_gone_before_the_standby_takes_over() {
    let servers = servers(1);
    let (job, command, helper) = start_daemon(&servers, OPTIONS);
    let standby = successor(&servers, &[helper]);

    send(command, Signal::KILL);
    let told = job.ends(128 + 9, &["TERM"]);
    assert!(told.contains("the command has failed"), "{told}");
    standby.ends(0, &[]);
}

#[test]
fn a_command_that_fails_keeps_its_exit_code_and_frees_the_lock() {
    let servers = servers(1);
    Job::run(&servers, OPTIONS, "setsid sleep 100 & exit 3").ends(3, &[]);
    Job::run(&servers, "r --no-wait", "true").ends(0, &[]);
}

#[test]
fn a_crash_after_a_reload_still_ends_the_helper() {
    let servers = servers(1);
    let (job, command, _helper) = start_daemon(&servers, OPTIONS);

    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        send(job.pid(), signal);
        assert_eq!(job.line(), "reloaded");
    }
    kill_process_group(job.pid(), Signal::HUP).unwrap();
    assert_eq!(job.line(), "reloaded");

    send(command, Signal::KILL);
    job.ends(128 + 9, &["TERM"]);
}

#[test]
fn a_lease_that_is_lost_after_a_crash_has_its_own_exit_code() {
    let servers = servers(1);
    let (job, command, _helper) =
        start_daemon(&servers, "r --single-child --ttl 5m --restart-grace 0");
    send(command, Signal::KILL);
    assert_eq!(job.line(), "TERM");

    let revoke = "redlock-fifo revoke r --now --node-timeout 10s >&2";
    Job::shell(&servers, revoke, "").ends(0, &[]);
    job.fails(70, "the lease was lost");
}

#[test]
fn a_command_that_is_ended_is_not_said_to_have_failed() {
    let servers = servers(1);
    let (job, ..) = start_daemon(&servers, OPTIONS);

    Job::shell(&servers, "redlock-fifo revoke r --node-timeout 10s >&2", "").ends(0, &[]);
    let told = job.ends(70, &["TERM"]);
    assert!(!told.contains("has failed"), "{told}");
}

/// Starts a worker that ignores TERM, and finishes after a line of input.
const WORKER: &str = r#"ulimit -c 0; exec 3<&0
    sh -c 'trap "" TERM; echo ready; read _ <&3; echo finished' &"#;

/// Checks that `job` lets its [`WORKER`] finish, and then ends with `code`.
#[track_caller]
fn expect_worker_to_finish(job: Job, code: i32) {
    let notice = job.notice();
    assert!(notice.contains("waiting for the processes"), "{notice}");
    job.write("\n");
    job.ends(code, &["finished"]);
}

#[test]
fn workers_may_finish_if_the_command_dies_of_a_request_to_stop() {
    let servers = servers(1);
    let script = format!("echo $PPID; {WORKER} exec sleep 100");

    for (signal, code) in [
        (Signal::TERM, 128 + 15),
        (Signal::INT, -2),
        (Signal::QUIT, 128 + 3),
    ] {
        for kill in [kill_process, kill_process_group] {
            let job = Job::run(&servers, OPTIONS, &script);
            job.holder();
            let job = ready(job);

            kill(job.pid(), signal).unwrap();
            expect_worker_to_finish(job, code);
        }
    }
}

#[test]
fn workers_may_finish_after_a_success_and_without_the_option() {
    let servers = servers(1);
    for (options, code) in [(OPTIONS, 0), ("r", 3)] {
        let job = Job::run(&servers, options, &format!("{WORKER} exit {code}"));
        expect_worker_to_finish(ready(job), code);
    }
}

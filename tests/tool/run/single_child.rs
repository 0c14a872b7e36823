//! `--single-child` lets the command stop its own workers.

use rustix::process::{Signal, kill_process_group};
use test_support::servers;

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

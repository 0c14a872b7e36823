//! `run` in the foreground of a terminal.

use rustix::process::Signal;

use super::job::{Job, assert_busy, is_stopped, send, until};
use test_support::{left, servers};

const RUN: &str = r#"exec redlock-fifo run r -c "$SCRIPT""#;
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

#[test]
fn the_command_reads_and_sets_up_the_terminal() {
    let servers = servers(1);
    let script = "stty -echo && echo ready; read word </dev/tty; echo $word";
    let job = super::ready(Job::on_terminal(&servers, RUN, script));
    job.write("typed\n");
    job.ends(0, &["typed"]);
}

#[test]
fn ctrl_c_reaches_the_command_exactly_once() {
    let servers = servers(1);
    let script = "trap '' INT; sleep 100 & trap 'echo INT' INT; trap 'kill $!; exit 3' USR1
        echo $PPID; until wait; do :; done";
    let job = Job::on_terminal(&servers, RUN, script);
    job.holder();

    // Two signals that arrive together would count as one.
    send(job.pid(), Signal::STOP);
    until("the program is stopped", || is_stopped(job.pid()));
    job.write(CTRL_C);
    assert_eq!(job.line(), "INT");
    send(job.pid(), Signal::CONT);

    // An INT that was passed on would arrive first.
    send(job.pid(), Signal::USR1);
    job.ends(3, &[]);
}

#[test]
fn ctrl_c_ends_background_processes_and_then_the_program_itself() {
    let servers = servers(1);
    let script = "echo $PPID; WORKER='echo $$; exec sleep 100'
        sh -c \"$WORKER\" & setsid --fork sh -c \"$WORKER\"; read _";
    let job = Job::on_terminal(&servers, RUN, script);
    let _started = (job.holder(), job.process(), job.process());
    job.write(CTRL_C);
    job.ends(-2, &[]);
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn ctrl_c_reaches_a_command_that_has_a_process_group_of_its_own() {
    let servers = servers(1);
    let job = Job::on_terminal(
        &servers,
        RUN,
        "echo $PPID; exec timeout 100 sh -c 'echo $$; exec sleep 100'",
    );
    let _started = (job.holder(), job.process());
    job.write(CTRL_C);
    job.ends(-2, &[]);
}

#[test]
fn ctrl_z_stops_the_command_and_the_lease_is_still_renewed() {
    let servers = servers(1);
    let line = r#"set -m; redlock-fifo run r --ttl 4 -c "$SCRIPT"; echo prompt; read _; fg >&2"#;
    let job = Job::on_terminal(&servers, line, "echo $PPID; echo $$; read word; echo $word");
    let _holder = job.holder();
    let command = job.process();

    job.write(CTRL_Z);
    assert_eq!(job.line(), "prompt");

    until("the command is stopped", || is_stopped(command));
    let mut last = i64::MAX;
    until("the lease is renewed", || {
        let ttl = servers[0].number(&["PTTL", "r"]);
        std::mem::replace(&mut last, ttl) < ttl
    });
    assert_busy(&servers, "r");

    job.write("\ntyped\n");
    job.ends(0, &["typed"]);
}

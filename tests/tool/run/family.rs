//! No process that the command has started exists when the next holder begins.

use std::fs;

use rustix::process::{Pid, Signal, kill_process_group};
use test_support::{Server, left, proxy::Proxy, servers};

use super::job::{Job, assert_busy, exists, send, successor, until};

/// Ways for a script to start `$WORKER` and go on.
const ESCAPES: [&str; 5] = [
    r#"sh -c "$WORKER" &"#,
    r#"setsid --fork sh -c "$WORKER""#,
    r#"( (sh -c "$WORKER" &) & )"#,
    r#"timeout 100 sh -c "$WORKER" &"#,
    r#"redlock-fifo run inner --quiet -c "$WORKER" &"#,
];

/// A worker that survives TERM and reports it once, even if `timeout` or a nested `run` repeats it.
const STUBBORN: &str =
    r#"sleep 100 & trap got=TERM TERM; echo $$; wait; trap "" TERM; echo $got; exec sleep 100"#;

/// A job whose command has started a stubborn worker in each way.
struct Tree {
    job: Job,
    holder: Pid,
    workers: [Pid; ESCAPES.len()],
}

impl Tree {
    fn start(servers: &[Server], options: &str) -> Self {
        let escapes = ESCAPES.join("\n");
        let script = format!("echo $PPID; export WORKER='{STUBBORN}'\n{escapes}\nwait");
        let job = Job::run(servers, options, &script);
        Self {
            holder: job.holder(),
            workers: ESCAPES.map(|_| job.process()),
            job,
        }
    }
}

#[test]
fn the_lock_is_held_until_the_last_process_has_ended() {
    let servers = servers(1);
    for escape in ESCAPES {
        let script = format!("exec 3<&0; WORKER='echo $$; read _ <&3'; echo $$\n{escape}\nexit 3");
        let mut job = Job::run(&servers, "r", &script);
        let command = job.process();
        let worker = job.process();
        until("the command has ended", || !exists(command));
        let next = successor(&servers, &[worker]);
        job.close_input();
        job.ends(3, &[]);
        next.ends(0, &[]);
    }
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn a_quiet_job_names_the_processes_that_keep_its_lock() {
    let servers = servers(1);
    let job = Job::run(&servers, "r --quiet", "sleep 100 & echo $!");
    let agent = job.process();

    let notice = job.notice();
    assert!(notice.ends_with(&format!("it left: {agent}")), "{notice}");

    send(agent, Signal::TERM);
    job.ends(0, &[]);
}

#[test]
fn after_term_the_lock_is_held_while_a_worker_cleans_up() {
    let servers = servers(1);
    let script = r#"sh -c 'sleep 100 & trap "echo cleaning; read _" TERM; echo $$; wait'; exit"#;
    let job = Job::run(&servers, "r", script);
    let worker = job.process();
    let next = successor(&servers, &[worker]);

    send(job.pid(), Signal::TERM);
    assert_eq!(job.line(), "cleaning");

    // The worker's own child may follow, as a zombie.
    let notice = job.notice();
    assert!(
        notice.contains(&format!("the processes that it left: {worker}")),
        "{notice}"
    );

    job.write("\n");
    job.ends(128 + 15, &[]);
    next.ends(0, &[]);
}

/// The kernel sends HUP to a group that becomes an orphan while one of its processes is stopped.
#[test]
fn a_worker_cleans_up_even_if_the_leader_of_its_group_ends_first() {
    let servers = servers(1);
    // The bystanders give the leader time to end before the worker's turn comes.
    let script = r#"export WORKER='sleep 100 & trap "echo cleaned" TERM; echo ready; wait'
        export LEADER='(sh -c "$WORKER" &); for _ in $(seq 100); do (sleep 100 &); done
            echo ready; exec sleep 100'
        exec bash -c 'set -m; sh -c "$LEADER" & wait'"#;
    let job = super::ready(super::ready(Job::run(&servers, "r", script)));
    send(job.pid(), Signal::TERM);
    job.ends(128 + 15, &["cleaned"]);
}

#[test]
fn term_reaches_workers_that_start_while_it_is_sent() {
    let servers = servers(1);
    let script =
        "for _ in 1 2 3 4; do while :; do sleep 100 & sleep 0.002; done & done; echo ready; wait";
    let job = super::ready(Job::run(&servers, "r", script));
    send(job.pid(), Signal::TERM);
    job.ends(128 + 15, &[]);
}

#[test]
fn a_killed_pipeline_does_not_take_its_input_for_complete() {
    let servers = servers(1);
    // The writer's bystanders give the reader time to see the end of its input.
    let script = "echo $PPID; (for _ in $(seq 100); do sleep 100 >&- & done; echo; wait) |
        { read _; sh -c 'echo ready; read _; echo complete'; exit; }";
    let job = Job::run(&servers, "r", script);
    let holder = job.holder();
    let job = super::ready(job);
    send(holder, Signal::KILL);
    job.fails(70, "died of signal 9");
}

#[test]
fn orphans_are_adopted_and_reaped_while_the_command_runs() {
    let servers = servers(1);
    let job = Job::run(&servers, "r", "(sleep 100 & echo $!); echo $PPID; read _");
    let orphan = job.process();
    let holder = job.holder();
    let status = fs::read_to_string(format!("/proc/{orphan}/status")).unwrap();
    assert!(status.contains(&format!("PPid:\t{holder}\n")), "{status}");
    send(orphan, Signal::KILL);
    until("the orphan is reaped", || !exists(orphan));
    super::finish(job);
}

#[test]
fn all_processes_get_term_and_then_kill_when_the_program_is_killed() {
    for options in ["r --ttl 4", "r --ttl 4 --single-child"] {
        let servers = servers(1);
        let Tree { job, workers, .. } = Tree::start(&servers, options);
        let next = successor(&servers, &workers);
        send(job.pid(), Signal::KILL);
        next.ends(0, &[]);
        job.ends(-9, &workers.map(|_| "TERM"));
    }
}

#[test]
fn processes_in_other_groups_end_when_the_whole_group_is_killed() {
    let servers = servers(1);
    let Tree { job, workers, .. } = Tree::start(&servers, "r --ttl 4");
    let next = successor(&servers, &workers);
    kill_process_group(job.pid(), Signal::KILL).unwrap();
    next.ends(0, &[]);
}

#[test]
fn all_processes_are_killed_at_once_when_the_holder_is_killed() {
    let servers = servers(1);
    let Tree {
        job,
        holder,
        workers,
    } = Tree::start(&servers, "r --ttl 30");
    send(holder, Signal::KILL);
    job.fails(70, "died of signal 9");
    assert_eq!(workers.map(exists), workers.map(|_| false));
    assert_busy(&servers, "r");
}

#[test]
fn a_signal_to_the_whole_job_reaches_the_command_exactly_once() {
    let servers = servers(1);
    let script = "trap '' HUP; sleep 100 & trap 'echo HUP' HUP; trap 'kill -9 $!; exit 3' USR1
        echo $PPID; until wait; do :; done";
    let job = Job::run(&servers, "r", script);
    job.holder();

    // Two signals that arrive together would count as one.
    send(job.pid(), Signal::STOP);
    kill_process_group(job.pid(), Signal::HUP).unwrap();
    assert_eq!(job.line(), "HUP");
    send(job.pid(), Signal::CONT);

    // A HUP that was passed on would arrive first.
    send(job.pid(), Signal::USR1);
    job.ends(3, &[]);
}

#[test]
fn a_killed_holder_is_noticed_without_chld_and_no_unrelated_process_is_killed() {
    let servers = servers(1);
    let line = r#"sleep 100 >&- 2>&- & echo $!; exec env --block-signal=CHLD redlock-fifo run r -c "$SCRIPT""#;
    let job = Job::shell(&servers, line, "echo $PPID; echo $$; exec sleep 100");
    let stranger = job.process();
    let holder = job.holder();
    let command = job.process();
    send(holder, Signal::KILL);
    job.fails(70, "died of signal 9");
    assert_eq!((exists(command), exists(stranger)), (false, true));
    send(stranger, Signal::KILL);
}

#[test]
fn a_stopped_holder_is_continued() {
    let servers = servers(1);
    let job = Job::run(&servers, "r", "echo $PPID; read _");
    send(job.holder(), Signal::STOP);
    super::finish(job);
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn s3_all_processes_get_term_and_then_kill_before_a_lease_runs_out() {
    let servers = servers(3);
    let proxies: Vec<_> = servers.iter().map(Proxy::to).collect();
    let nodes: Vec<_> = proxies.iter().map(Proxy::url).collect();
    let options = format!("r --ttl 15 --nodes {}", nodes.join(","));
    let Tree { job, workers, .. } = Tree::start(&servers, &options);
    let next = successor(&servers, &workers);

    for proxy in &proxies {
        proxy.block(true);
    }
    next.ends(0, &[]);

    // Otherwise the release would wait for the servers.
    for proxy in &proxies {
        proxy.block(false);
    }
    let told = job.ends(70, &workers.map(|_| "TERM"));
    assert!(told.contains("the lease could not be renewed"), "{told}");
    assert!(told.contains("--node-timeout"), "{told}");
}

#[test]
fn a_revoked_command_gets_term_and_time_to_clean_up() {
    let servers = servers(1);
    let script = "sleep 100 & trap 'sleep 0.1; echo cleaned' TERM; echo ready; wait";
    let job = super::ready(Job::run(&servers, "r", script));
    Job::shell(&servers, "redlock-fifo revoke r --node-timeout 10s >&2", "").ends(0, &[]);
    let told = job.ends(70, &["cleaned"]);
    assert!(told.contains("revoked"), "{told}");
}

#[test]
fn s3_there_is_no_time_to_clean_up_when_the_lock_is_already_open() {
    let servers = servers(3);
    // This clean-up would fit in the quarter of the ttl that TERM gets otherwise.
    let script = r#"timeout 100 sh -c 'sleep 100 & trap "trap \"\" TERM; sleep 1.5; echo late" TERM
        echo ready; wait'; exit"#;
    let start = |options| super::ready(Job::run(&servers, options, script));
    let lost = start("r --ttl 8");
    let revoked = start("s --ttl 8");

    // A key that is only deleted may be put back between the two.
    for server in &servers[..2] {
        server.command(&["SET", "r", "somebody else"]);
    }
    Job::shell(
        &servers,
        "redlock-fifo revoke s --now --node-timeout 10s >&2",
        "",
    )
    .ends(0, &[]);
    lost.fails(70, "the lease was lost");
    revoked.fails(70, "the lease was lost");
}

//! `run`, on real servers: its options, its exit codes, and what the command inherits.

mod family;
mod job;
mod single_child;
mod terminal;

use std::{path::Path, time::Duration};

use rustix::process::Signal;

use self::job::{Job, assert_busy, is_stopped, send, successor, until, until_waiting, witness_of};
use test_support::{builder, connect, left, now, proxy::Proxy, servers, waiting};

/// A command that runs until it reads a line.
const HOLD: &str = "echo ready; read _";

fn ready(job: Job) -> Job {
    assert_eq!(job.line(), "ready");
    job
}

fn finish(job: Job) {
    job.write("\n");
    job.ends(0, &[]);
}

#[test]
fn the_command_gets_the_token_and_open_files_and_its_exit_code_is_passed_on() {
    let servers = servers(3);
    let line = r#"echo piped | redlock-fifo run r -- sh -c "$SCRIPT" 7>&1"#;
    let script = r#"cat; test "$FENCING_TOKEN" -gt 0 && echo seventh >&7; exit 7"#;
    assert_eq!(
        Job::shell(&servers, line, script).ends(7, &["piped", "seventh"]),
        ""
    );
    Job::run(&servers, "r", "kill -9 $$").ends(128 + 9, &[]);
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn programs_are_found_and_run_as_by_a_shell() {
    let servers = servers(1);
    let line = r#"cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT; echo "$SCRIPT" >plain
        redlock-fifo run r -- ./absent; echo $?
        redlock-fifo run r -- ./plain; echo $?
        chmod +x plain; redlock-fifo run r -- ./plain 'a  b'; echo $?
        PATH=$PWD:$PATH redlock-fifo run r -- plain found; echo $?
        SHELL=echo redlock-fifo run r -c text"#;
    let printed = ["127", "126", "a  b", "3", "found", "3", "-c text"];
    let told = Job::shell(&servers, line, r#"echo "$1"; exit 3"#).ends(0, &printed);
    assert!(told.starts_with("redlock-fifo: ./absent: "), "{told}");
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn a_usage_error_runs_nothing() {
    let servers = servers(1);
    // Without `--` the command would be taken for a name.
    for args in ["r ls", "-- ls", "r --", "r -c ls -- ls"] {
        Job::shell(&servers, &format!("redlock-fifo run {args}"), "").ends(2, &[]);
    }

    for options in [
        "r --timeout=-1",
        "r --timeout soon",
        "r --timeout 1 --no-wait",
        "r --ttl 1ms",
        "r --take 2",
        "r --permits 2 --take 3",
        "r --permits 2 --shared",
        "r s --permits 2",
        "r --max-hold 0",
        "r --server-timeout 1s",
        "r --min-hold 2m --max-hold 1m",
    ] {
        Job::run(&servers, options, "echo ran").ends(2, &[]);
    }

    Job::run(&[], "r", "echo ran").fails(2, "no nodes: set LOCK_NODES");
}

#[test]
fn an_input_that_would_get_another_meaning_is_refused_with_advice() {
    let servers = servers(1);

    for (args, advice) in [
        ("r --min-hold 5M -- echo ran", "minutes as in 5m"),
        ("r --timeout 1year -- echo ran", "or years"),
        ("-n -q -E 0 r sh -c 'echo ran'", "`run NAME -- bash -c"),
        ("r tar -c ls", "`run NAME -- bash -c"),
        ("r -w 5 --server-timeout 1 -- echo ran", "needs --no-wait"),
        ("r --shared --take 2 -- echo ran", "cannot be used with"),
        ("r --wait-after-cold-start false -- echo ran", "start=false"),
        ("r --min-hold 1h 30m -- echo ran", "as in 1h30m"),
        ("--max-hold=2 hours r -- echo ran", "as in 2hours"),
        (
            "r -w 1 --user ann --nodes redis://:secret@a -- echo ran",
            "put the user there",
        ),
    ] {
        Job::shell(&servers, &format!("redlock-fifo run {args}"), "").fails(2, advice);
    }
    assert_eq!(servers[0].keys(), [""; 0]);

    Job::run(&servers, "--timeout 1day r s", "echo ran").ends(0, &["ran"]);
}

#[test]
fn an_error_advises_the_tools_own_options_and_variables() {
    let servers = servers(1);
    let run = |options| Job::run(&servers, options, "echo ran");

    run("r --restart-grace 1ms").fails(2, "`--restart-grace` must be");
    run("r --cacert /dev/null").fails(2, "`--cacert` has no effect");

    servers[0].run("LPUSH min_hold item");
    let told = run("min_hold").ends(69, &[]);
    assert!(
        told.contains("lock `min_hold`") && told.contains("set --key-prefix"),
        "{told}"
    );

    servers[0].run("CONFIG SET requirepass secret");
    run("r").fails(69, "set LOCK_PASSWORD");
}

#[test]
fn a_busy_lock_has_an_exit_code_of_choice_and_can_be_silent() {
    let servers = servers(1);
    let first = ready(Job::run(&servers, "r", HOLD));
    let refused = |options, code| Job::run(&servers, options, "echo ran").ends(code, &[]);
    assert!(refused("r --no-wait", 1).starts_with("redlock-fifo: r is locked by "));
    assert_eq!(refused("r -n -E 75 --quiet", 75), "");
    // This is long enough for a notice.
    let since = now();
    assert_eq!(refused("r --timeout '1s 200ms' -E 0 -q", 0), "");
    assert!(now() - since >= Duration::from_millis(1200));
    finish(first);
    assert_eq!(left(&servers), [""; 0]);
}

/// After a turn that came too late, the job's own lease can still be on the server. A client with
/// the job's name stands in for that lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_gives_up_does_not_name_itself_as_the_holder() {
    let servers = servers(1);
    let line = "echo $(uname -n):$$; read _; exec redlock-fifo run r -n --node-timeout 10s -- true";
    let job = Job::shell(&servers, line, "");
    let namesake = connect(builder(&servers).client_name(job.line())).await;
    let _guard = namesake.lock("r", Duration::from_secs(60)).await.unwrap();

    job.write("\n");
    let told = job.ends(1, &[]);
    assert!(told.ends_with("r is locked"), "{told}");
}

#[test]
fn a_waiting_job_says_who_holds_the_lock_with_its_label() {
    let servers = servers(1);
    let first = ready(Job::run(&servers, "r --label 'release 7'", HOLD));
    let second = Job::run(&servers, "r --timeout 5m", "echo ran");
    let notice = second.notice();
    assert!(
        notice.starts_with("redlock-fifo: waiting for r, which is held by "),
        "{notice}"
    );
    assert!(notice.ends_with(" [release 7]"), "{notice}");
    finish(first);
    second.ends(0, &["ran"]);
}

#[test]
fn a_job_that_was_slow_to_connect_still_says_who_holds_the_lock() {
    let servers = servers(1);
    let first = ready(Job::run(&servers, "r", HOLD));
    let proxy = Proxy::to(&servers[0]);
    proxy.block(true);
    let second = Job::run(&servers, &format!("r --nodes {}", proxy.url()), "echo ran");
    second.waits_for_servers();

    proxy.block(false);

    let notice = second.notice();
    assert!(notice.contains("r, which is held by "), "{notice}");
    finish(first);
    second.ends(0, &["ran"]);
}

#[test]
fn an_empty_label_counts_as_none() {
    let servers = servers(1);
    Job::run(&servers, "r --label ''", "echo ran").ends(0, &["ran"]);
}

#[test]
fn a_waiting_job_leaves_the_queue_when_it_is_killed() {
    let servers = servers(1);
    let _first = ready(Job::run(&servers, "r", HOLD));

    for (signal, code) in [
        (Signal::TERM, 128 + 15),
        (Signal::INT, -2),
        (Signal::KILL, -9),
    ] {
        let second = Job::run(&servers, "r", "echo ran");
        until_waiting(&servers);
        send(second.pid(), signal);
        second.ends(code, &[]);
        assert_eq!(waiting(&servers[0]), 0);
    }
}

#[test]
fn ctrl_c_does_not_wait_out_the_shutdown_limit_while_the_server_hangs() {
    let servers = servers(1);
    let _first = ready(Job::run(&servers, "r", HOLD));
    let proxy = Proxy::to(&servers[0]);
    let options = format!("r --ttl 30 --nodes {}", proxy.url());
    let second = Job::run(&servers, &options, "echo ran");
    until_waiting(&servers);
    let witness = witness_of(second.pid());
    proxy.block(true);

    // The holder is left out, as if its INT had merged with the one that the wrapper sends it.
    let since = now();
    send(second.pid(), Signal::STOP);
    send(witness, Signal::INT);
    send(second.pid(), Signal::INT);
    send(second.pid(), Signal::CONT);

    second.ends(-2, &[]);
    assert!(now() - since < Duration::from_secs(25));
}

#[test]
fn the_timeout_covers_the_wait_for_the_servers() {
    let servers = servers(1);
    servers[0].kill();
    let job = Job::run(&servers, "r --timeout 1m", "echo ran");
    // Servers that are away are an error, and not a busy lock.
    let told = Job::run(&servers, "r --timeout 0.2 -E 0 --quiet", "echo ran").ends(69, &[]);
    assert_ne!(told, "");
    job.waits_for_servers();
    servers[0].restart();
    job.ends(0, &["ran"]);
}

#[test]
fn several_names_are_all_held() {
    let servers = servers(1);
    let both = ready(Job::run(&servers, "r s", HOLD));
    assert_busy(&servers, "r");
    assert_busy(&servers, "s t");
    finish(both);
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn commands_run_together_while_there_are_permits() {
    let servers = servers(1);
    let two = ready(Job::run(&servers, "r --permits 3 --take 2", HOLD));
    assert_busy(&servers, "r --permits 3 --take 2");
    let one = ready(Job::run(&servers, "r --permits 3", HOLD));
    assert_busy(&servers, "r --permits 3");
    finish(two);
    Job::run(&servers, "r --permits 3 --take 2 --no-wait", "echo ran").ends(0, &["ran"]);
    finish(one);
}

#[test]
fn min_hold_keeps_the_lock_taken_after_the_tool_has_exited() {
    let servers = servers(1);
    Job::run(&servers, "r --min-hold 1h", "exit 3").ends(3, &[]);
    assert_busy(&servers, "r");
    assert!(servers[0].number(&["PTTL", "r"]) > 3_000_000);
}

#[test]
fn no_wait_waits_for_a_server_that_is_in_its_grace() {
    let options = "r --no-wait --quiet --wait-after-cold-start --restart-grace 2s";
    Job::run(&servers(1), options, "echo ran").ends(0, &["ran"]);
}

#[test]
fn the_process_that_the_lock_names_stops_the_job() {
    let servers = servers(1);
    let job = Job::run(&servers, "r", "echo $$; exec sleep 600");
    job.process();
    assert_eq!(
        servers[0].text(&["GET", "r"]).rsplit(':').nth(1),
        Some(&*job.pid().to_string())
    );
    send(job.pid(), Signal::TERM);
    job.ends(143, &[]);
}

#[test]
fn max_hold_ends_the_command_and_frees_the_lock() {
    let servers = servers(1);
    Job::run(&servers, "r --max-hold 1h", "exit 3").ends(3, &[]);
    let since = now();
    Job::run(&servers, "r --max-hold 300ms", "sleep 100 & sleep 100").fails(124, "--max-hold");
    assert!(now() - since >= Duration::from_millis(300));
    assert_eq!(left(&servers), [""; 0]);
}

#[test]
fn the_documented_cron_lines_end_an_agent_that_the_job_leaves() {
    let (help, ..) = crate::outcome(crate::start(&[], &["run", "--help"]));
    let manual = include_str!("../../../src/docs/operating.md");

    for page in [&help, manual] {
        let servers = servers(1);
        let line = page.lines().find(|line| line.contains("run nightly"));
        let line = line.unwrap().replace("23h", "1s").replace("5m", "1s");
        let line = line.replace("-- ./backup.sh", "--node-timeout 10s -c 'sleep 100 &'");
        Job::shell(&servers, &line, "").fails(124, "--max-hold");
    }
}

#[test]
fn a_job_that_cannot_renew_its_lease_says_what_was_wrong_with_the_nodes() {
    let servers = servers(1);
    let proxy = Proxy::to(&servers[0]);
    let options = format!("--nodes {} --node-timeout 200ms", proxy.url());
    let line = format!(r#"exec redlock-fifo run r {options} -c "$SCRIPT""#);
    let script = "sleep 100 & trap 'echo TERM' TERM; echo ready; wait";
    let job = ready(Job::shell(&servers, &line, script));

    // The fault ends with the command, as if that had filled the link.
    proxy.block(true);
    assert_eq!(job.line(), "TERM");
    proxy.block(false);

    job.fails(70, "no reply in time (--node-timeout is 200ms");
}

#[test]
fn a_job_that_an_outage_ends_names_restart_grace_only_if_that_caps_its_ttl() {
    let servers = servers(1);
    let proxy = Proxy::to(&servers[0]);
    let script = "sleep 100 & trap 'echo TERM' TERM; echo ready; wait";
    let start = |options| {
        let options = format!("{options} --quiet --nodes {}", proxy.url());
        ready(Job::run(&servers, &options, script))
    };
    let jobs = [
        (start("below --ttl 10 --restart-grace 30"), false),
        (start("without --ttl 10 --restart-grace 0"), false),
        (start("at --ttl 10 --restart-grace 10"), true),
        (start("above --ttl 30 --restart-grace 10"), true),
    ];

    proxy.block(true);
    for (job, _) in &jobs {
        assert_eq!(job.line(), "TERM");
    }
    proxy.block(false);

    for (job, is_capped) in jobs {
        let told = job.ends(70, &[]);
        assert!(told.contains("--ttl"), "{told}");
        assert_eq!(told.contains("--restart-grace"), is_capped, "{told}");
    }
}

#[test]
fn usr1_goes_to_the_command_alone_and_hup_to_all_its_processes() {
    let servers = servers(1);
    let script = "sleep 100 & trap 'echo USR1' USR1; trap 'exit 3' HUP; echo $!
        until wait $!; do test $? = 138 && kill -0 $! || exit 4; done";
    let job = Job::run(&servers, "r", script);
    let child = job.process();
    send(job.pid(), Signal::USR1);
    assert_eq!(job.line(), "USR1");
    let next = successor(&servers, &[child]);
    send(job.pid(), Signal::HUP);
    job.ends(3, &[]);
    next.ends(0, &[]);
}

#[test]
fn a_stopped_command_still_gets_term() {
    let servers = servers(1);
    let script = "trap 'exit 3' TERM; echo $$; kill -STOP $$; read _";

    for options in ["r", "r --single-child"] {
        let job = Job::run(&servers, options, script);
        let command = job.process();
        until("the command is stopped", || is_stopped(command));
        send(job.pid(), Signal::TERM);
        job.ends(3, &[]);
    }
}

/// The `cat` of uutils echoes only whole lines if a sandbox refuses splice(2).
#[test]
fn term_reaches_the_command_if_cat_buffers_lines() {
    let servers = servers(1);
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tool/run/line_buffered");
    let line = format!(
        r#"PATH="{}:$PATH" exec redlock-fifo run r --node-timeout 10s -c "$SCRIPT""#,
        folder.display()
    );
    let job = Job::shell(&servers, &line, "echo $PPID; exec sleep 100");
    job.holder();

    send(job.pid(), Signal::TERM);
    job.ends(128 + 15, &[]);
}

#[test]
fn hup_stays_ignored_under_nohup() {
    let servers = servers(1);
    let line = r#"exec nohup redlock-fifo run r -c "$SCRIPT""#;
    let job = ready(Job::shell(
        &servers,
        line,
        "kill -HUP 0 $PPID; echo ready; read _",
    ));
    // A HUP that was passed on would arrive first.
    send(job.pid(), Signal::TERM);
    job.ends(128 + 15, &[]);
}

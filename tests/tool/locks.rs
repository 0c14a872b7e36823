//! `list`, `show`, `revoke` and `top`, on real servers.

use std::{
    fs::File,
    io::Write,
    os::fd::OwnedFd,
    process::{Child, Command, Stdio},
    sync::mpsc,
    time::Duration,
};

use redlock_fifo::{ErrorKind, FifoRedlock, LeaseLost};
use rustix::{
    fs::{Mode, OFlags, open},
    process::{Pid, Signal, kill_process},
    pty::{self, OpenptFlags},
    termios::{LocalModes, tcgetattr},
};
use serde_json::{Value, json};
use test_support::{
    Server, TIMEOUT, builder, client, now, proxy::Proxy, servers, unhurried, until,
    until_in_queue_for, urls,
};

use super::{command, ids::uuid_of, lines, outcome, start};

const TTL: Duration = Duration::from_secs(10);

/// Runs the program, asserts that stderr is empty, and returns stdout and the exit code.
pub(super) fn ask(servers: &[Server], args: &[&str]) -> (String, Option<i32>) {
    let (told, complaints, code) = outcome(start(servers, args));
    assert_eq!(complaints, "", "{args:?}");
    (told, code)
}

/// Like `ask`, with the output as JSON.
pub(super) fn read(servers: &[Server], args: &[&str]) -> (Value, Option<i32>) {
    let (told, code) = ask(servers, &[args, &["--json"]].concat());
    (serde_json::from_str(&told).expect("JSON"), code)
}

/// The lines that the program prints, without indentation and times.
pub(super) fn outline(servers: &[Server], args: &[&str]) -> Vec<String> {
    let (told, code) = ask(servers, args);
    assert_eq!(code, Some(0), "{told}");
    told.lines()
        .map(|line| {
            line.split(", asked")
                .next()
                .expect("a part")
                .trim()
                .trim_start_matches("id ")
                .into()
        })
        .collect()
}

/// A client with a name that is easy to read.
pub(super) async fn named(servers: &[Server], name: &str) -> FifoRedlock {
    unhurried()
        .nodes(urls(servers))
        .client_name(name)
        .connect()
        .await
        .expect("connected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_locks_are_listed_by_name() {
    let servers = servers(3);
    assert_eq!(ask(&servers, &["list"]), (String::new(), Some(1)));
    assert_eq!(read(&servers, &["list"]), (json!([]), Some(1)));

    let web = named(&servers, "web-1").await;
    let names = ["a b", "{tenant:7}:überweisung", "line\nbreak\x1b[2J"];
    let mut guards = Vec::new();
    for name in names {
        guards.push(web.lock(name, TTL).await.expect("free"));
    }
    let _waits = web.lock("a b", TTL).enqueue().await.expect("room");
    let apart = builder(&servers)
        .key_prefix("app:")
        .connect()
        .await
        .expect("connected");
    let _held = apart.lock("a*", TTL).await.expect("free");

    let (told, code) = ask(&servers, &["list"]);
    assert_eq!(code, Some(0));
    let rows: Vec<Vec<&str>> = told
        .lines()
        .map(|line| line.split('\t').collect())
        .collect();
    let name_holder_waiting: Vec<_> = rows.iter().map(|row| (row[0], row[1], row[3])).collect();

    let other = rows[1][1];
    let expected = [
        ("a b", "web-1", "1"),
        ("app:a*", other, "0"),
        ("line\\nbreak\\u{1b}[2J", "web-1", "0"),
        ("{tenant:7}:überweisung", "web-1", "0"),
    ];
    assert_eq!(name_holder_waiting, expected);
    assert!(rows.iter().all(|row| row[2].ends_with('s')), "{told}");

    let (told, _) = ask(&servers, &["--key-prefix", "app:", "list"]);
    assert!(
        told.starts_with("a*\t") && told.lines().count() == 1,
        "{told}"
    );
    let (told, _) = read(&servers, &["list"]);
    let first = &told[0];
    assert_eq!(
        (&first["name"], &first["waiting"]),
        (&json!("a b"), &json!(1))
    );
    assert_eq!(first["holders"][0]["client"], json!("web-1"));

    // The reader closes the pipe early, as `head` does.
    let mut cut = start(&servers, &["list"]);
    drop(cut.stdout.take());
    assert_eq!(outcome(cut), (String::new(), String::new(), Some(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_lock_is_shown_with_its_queue() {
    let servers = servers(3);
    let web = named(&servers, "web-1").await;
    let _guard = web.lock("nightly", TTL).label("job 7").await.expect("free");
    let _waits = web.lock("nightly", TTL).enqueue().await.expect("room");
    until_in_queue_for(&servers, "nightly", 1).await;

    let seen = web.admin().inspect("nightly").await.expect("a quorum");
    let holder = seen.holders().first().expect("held").id();
    let waiter = seen.waiters()[0].id();

    let (told, code) = ask(&servers, &["show", "nightly"]);
    assert_eq!(code, Some(0));
    let lines: Vec<&str> = told.lines().collect();
    assert_eq!((lines.len(), lines[0]), (5, "nightly, 1 waiting"));
    assert!(
        lines[1].starts_with("  held by web-1 [job 7], asked "),
        "{told}"
    );
    assert_eq!(lines[2].trim(), format!("id {}", uuid_of(holder)));
    assert!(lines[3].starts_with("  1. web-1, asked "), "{told}");
    assert_eq!(lines[4].trim(), format!("id {}", uuid_of(waiter)));

    servers[2].kill();
    let (told, code) = read(&servers, &["show", "nightly"]);
    assert_eq!(code, Some(0));
    assert_eq!(
        (&told["holders"][0]["id"], &told["waiters"][0]["id"]),
        (&json!(holder), &json!(waiter))
    );
    assert!(
        told["holders"][0]["ttl_ms"]
            .as_u64()
            .is_some_and(|left| left <= 10_000)
    );
    assert!(told["holders"][0]["asked_unix_ms"].as_u64() > Some(1_700_000_000_000));
    assert_eq!(told["holders"][0]["label"], json!("job 7"));
    assert_eq!(told["nodes"][0]["error"], json!(null));
    assert!(
        told["nodes"][2]["error"]
            .as_str()
            .is_some_and(|error| error == "connection refused")
    );

    assert_eq!(ask(&servers[..2], &["show", "idle"]).1, Some(1));
    servers[1].kill();
    let args = ["show", "nightly", "--node-timeout", "500ms"];
    let (told, complaint, code) = outcome(start(&servers, &args));
    assert_eq!((told.as_str(), code), ("", Some(69)));
    assert!(
        complaint.starts_with("redlock-fifo: cannot reach Redis; unix:"),
        "{complaint}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_a_revoked_lock_is_handed_on_after_its_ttl() {
    let servers = servers(3);
    let web = named(&servers, "web-1").await;
    let guard = web.lock("nightly", TTL).await.expect("free");
    let mut next = web.lock("nightly", TTL).enqueue().await.expect("room");

    let (told, code) = ask(&servers, &["revoke", "nightly"]);
    assert_eq!(code, Some(0));
    assert!(told.starts_with("nightly: revoked the lease of "), "{told}");
    assert_eq!(guard.lost().await, LeaseLost::Revoked);

    let lost = now();
    let _served = next.acquire().await.expect("served");
    assert!(
        now() - lost > Duration::from_secs(2),
        "not before the ttl was over"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_revoked_only_once_but_can_then_be_freed() {
    let servers = servers(1);
    let web = named(&servers, "web-1").await;
    let _guard = web
        .lock("nightly", Duration::from_secs(60))
        .await
        .expect("free");
    assert_eq!(ask(&servers, &["revoke", "nightly"]).1, Some(0));

    let (told, complaint, code) = outcome(start(&servers, &["revoke", "nightly"]));
    assert_eq!((told.as_str(), code), ("", Some(1)));
    assert!(complaint.contains("already revoked"), "{complaint}");
    assert_eq!(
        read(&servers, &["show", "nightly"]).0["holders"][0]["revoked"],
        json!(true)
    );
    let (told, code) = ask(&servers, &["revoke", "nightly", "--now"]);
    assert_eq!(code, Some(0));
    assert!(told.contains("had already been revoked"), "{told}");
    assert!(
        web.admin()
            .inspect("nightly")
            .await
            .expect("a quorum")
            .holders()
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_can_be_revoked_at_once_and_only_from_its_holder() {
    let servers = servers(3);
    let web = named(&servers, "web-1").await;
    let (told, complaint, code) = outcome(start(&servers, &["revoke", "nightly"]));
    assert_eq!((told.as_str(), code), ("", Some(1)), "{complaint}");

    let guard = web
        .lock("nightly", Duration::from_secs(60))
        .await
        .expect("free");
    let mut next = web.lock("nightly", TTL).enqueue().await.expect("room");
    let wrong = ["revoke", "nightly", "--now", "--holder", "somebody else"];
    let (_, complaint, code) = outcome(start(&servers, &wrong));
    assert_eq!(code, Some(1));

    let first = "redlock-fifo: nightly: somebody else does not hold the lock\n";
    assert!(
        complaint.starts_with(first) && complaint.contains("held by web-1"),
        "{complaint}"
    );
    guard.verify().await.expect("held");

    let seen = web.admin().inspect("nightly").await.expect("a quorum");
    let id = seen.holders().first().expect("held").id();
    servers[0].kill();
    let args = ["revoke", "nightly", "--now", "--holder", id, "--json"];
    let (told, _, code) = outcome(start(&servers, &args));
    assert_eq!(code, Some(0));
    let told: Value = serde_json::from_str(&told).expect("JSON");
    assert_eq!(
        told,
        json!({"name": "nightly", "holder_id": id, "revoked": true})
    );

    let taken = now();
    let _served = next.acquire().await.expect("served");
    assert!(
        now() - taken < Duration::from_secs(10),
        "long before the ttl was over"
    );
}

/// The id of a request with a label contains a tab, which JSON escapes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_whole_id_can_be_copied_from_json_to_revoke() {
    let servers = servers(1);
    let guard = client(&servers)
        .await
        .lock("nightly", TTL)
        .label("job 7")
        .await
        .expect("free");

    let (shown, _) = read(&servers, &["show", "nightly"]);
    let quoted_id = shown["holders"][0]["id"].to_string();
    let id = quoted_id.trim_matches('"');

    // An unset shell variable gives an empty prefix, which would match every id.
    assert_eq!(
        outcome(start(&servers, &["revoke", "nightly", "--holder", ""])).2,
        Some(2)
    );
    assert_eq!(
        ask(&servers, &["revoke", "nightly", "--holder", id]).1,
        Some(0)
    );
    assert_eq!(guard.lost().await, LeaseLost::Revoked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_can_be_revoked_by_its_client_name_if_that_is_unique() {
    let servers = servers(1);
    let named = |name| {
        FifoRedlock::builder()
            .nodes([servers[0].url()])
            .client_name(name)
            .connect()
    };

    let one = named("web-1").await.unwrap();
    let two = named("web-2").await.unwrap();
    let read = |redlock: &FifoRedlock| redlock.lock("config", Duration::from_secs(3)).shared();

    let guards = [
        read(&one).await.unwrap(),
        read(&two).await.unwrap(),
        read(&two).await.unwrap(),
    ];

    assert_eq!(
        outcome(start(&servers, &["revoke", "config", "--holder", "web-2"])).2,
        Some(1)
    );
    assert_eq!(
        outcome(start(&servers, &["revoke", "config", "--holder", "web-1"])).2,
        Some(0)
    );
    assert_eq!(guards[0].lost().await, LeaseLost::Revoked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_comes_from_the_environment() {
    let server = Server::start_with(&["--requirepass", "sec:ret/"]);
    let with = |password: &str, url: String| {
        let mut show = command(&[], &["show", "idle"]);
        outcome(
            show.env("REDIS_URLS", url)
                .env("REDISCLI_AUTH", password)
                .spawn()
                .expect("it runs"),
        )
    };
    assert_eq!(with("sec:ret/", server.url()).2, Some(1));

    let (_, complaint, code) = with("wrong-one", server.url());
    assert_eq!(code, Some(69));
    assert!(
        complaint.contains("password is missing or wrong") && !complaint.contains("wrong-one"),
        "{complaint}"
    );

    // The password in the URL takes precedence.
    assert_eq!(
        with("wrong-one", server.url() + "?pass=sec%3Aret%2F").2,
        Some(1)
    );

    let mut help = command(&[], &["--help"]);
    let (told, _, code) = outcome(
        help.env("REDIS_URLS", "redis://:secret@a")
            .spawn()
            .expect("it runs"),
    );
    assert_eq!(code, Some(0));
    assert!(
        !told.contains("secret") && told.contains("Examples:"),
        "{told}"
    );
}

/// Runs each command line in `operating.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_in_the_manual_work() {
    let page = include_str!("../../src/docs/operating.md");
    let quoted = page
        .split('`')
        .filter_map(|code| code.strip_prefix("redlock-fifo "));
    let mut commands: Vec<&str> = quoted
        .filter_map(|code| code.strip_suffix(" NAME"))
        .collect();
    // `doctor` reports on the servers, and has tests of its own.
    commands.retain(|command| *command != "doctor");
    assert!(commands.len() >= 4, "{commands:?}");

    let servers = servers(3);
    let web = named(&servers, "web-1").await;

    for (index, command) in commands.into_iter().enumerate() {
        let name = format!("lock {index}");
        let _guard = web
            .lock(&name, Duration::from_secs(60))
            .await
            .expect("free");

        let inspection = web.admin().inspect(&name).await.expect("a quorum");
        let command = command.replace("'ID'", uuid_of(inspection.holders()[0].id()));

        let mut args: Vec<&str> = command.split(' ').collect();
        args.push(&name);
        let (told, code) = ask(&servers, &args);
        assert!(
            code == Some(0) && told.starts_with(&name),
            "{command}: {told}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_shows_holders_waiters_and_nodes_that_differ() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let guard = redlock.lock("nightly", TTL).await.expect("free");
    let waits = redlock.lock("nightly", TTL).enqueue().await.expect("room");
    until_in_queue_for(&servers, "nightly", 1).await;

    let lines = |args: &[&str]| -> Vec<String> {
        let (told, _) = ask(&servers, &[&["top"], args].concat());
        told.lines().map(str::to_owned).collect()
    };
    assert_eq!(lines(&[])[0], "nightly, 1 waiting", "all that there are");

    let told = lines(&["nightly", "idle", "--once"]);
    let seen = redlock.admin().inspect("nightly").await.expect("a quorum");
    let name = seen
        .holders()
        .first()
        .and_then(|holder| holder.client_name())
        .expect("ours")
        .to_owned();

    let [head, holder, waiter, idle, nobody] = &*told else {
        panic!("{told:#?}");
    };
    assert_eq!(
        (head.as_str(), idle.as_str()),
        ("nightly, 1 waiting", "idle, 0 waiting")
    );

    // The ages depend on how fast the program started.
    let age = |line: &str, start: &str| -> u64 {
        let rest = line.strip_prefix(start).unwrap_or_else(|| panic!("{line}"));
        let (age, _) = rest.split_once(" s ago").expect("an age");
        age.parse().expect("a number")
    };
    assert!(age(holder, &format!("  held by {name}, asked ")) < 60);
    assert!(age(waiter, &format!("  1. {name}, asked ")) < 60);
    assert!(holder.contains(", ttl "), "{holder}");
    assert_eq!(nobody, "  held by nobody");

    let differing = || -> Vec<String> {
        let told = lines(&["nightly"]);
        let differ = told.into_iter().filter(|line| line.starts_with("  ! "));
        differ.collect()
    };

    let node = |place: usize| format!("  ! {}: ", seen.nodes().nth(place).expect("a node").0);
    servers[1].command(&["SET", "nightly", "somebody else", "PX", "600000"]);
    let other = node(1) + "held by another program that has set the key, 1 waiting";
    assert_eq!(differing(), [other.as_str()]);

    servers[2].kill();
    let told = differing();
    assert_eq!(
        told[..2],
        [node(0) + "held by " + &name + ", 1 waiting", other]
    );
    assert!(
        told[2].starts_with(&(node(2) + "connection refused")),
        "{told:?}"
    );
    drop((guard, waits));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_semaphore_is_shown_with_its_permits_and_labels() {
    let servers = servers(1);
    let vendor = named(&servers, "web-1").await.semaphore("vendor", 3);
    let permit = vendor
        .acquire_many(2, TTL)
        .label("import")
        .await
        .expect("free");
    let _waits = vendor
        .acquire_many(3, TTL)
        .label("export")
        .enqueue()
        .await
        .expect("room");
    let (told, _) = ask(&servers, &["list"]);

    let row = "vendor\t2 of 3 permits: web-1 [import]\t";
    assert!(told.starts_with(row) && told.ends_with("s\t1\n"), "{told}");

    let holder = "- web-1 [import] (2 permits)";
    let waiter = "1. web-1 [export] (3 permits)";
    let expected = [
        "vendor, 1 waiting",
        "held by 2 of 3 permits",
        holder,
        waiter,
    ];
    assert_eq!(outline(&servers, &["top"]), expected);
    let shown = outline(&servers, &["show", "vendor"]);
    assert_eq!([0, 1, 2, 4].map(|line| &shown[line]), expected);

    let fields = |request: &Value| {
        json!(["mode", "permits", "total_permits", "label", "revoked"].map(|field| &request[field]))
    };
    let listed = read(&servers, &["list"]).0;

    let told = read(&servers, &["show", "vendor"]).0;
    for lock in [&listed[0], &told] {
        assert_eq!(
            fields(&lock["holders"][0]),
            json!(["permits", 2, 3, "import", false])
        );
    }
    assert_eq!(
        fields(&told["waiters"][0]),
        json!(["permits", 3, 3, "export", false])
    );

    assert_eq!(
        ask(&servers, &["revoke", "vendor", "--holder", &shown[3]]).1,
        Some(0)
    );
    assert_eq!(
        permit.verify().await.unwrap_err().kind(),
        &ErrorKind::Lost(LeaseLost::Revoked)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoke_reports_no_success_from_a_minority() {
    let servers = servers(3);
    let _guard = client(&servers)
        .await
        .lock("nightly", TTL)
        .await
        .expect("free");
    let held = |server: &Server| server.number(&["EXISTS", "nightly"]) == 1;
    until("all nodes have voted", || servers.iter().all(held)).await;

    let fails = |args: &[&str]| {
        let (told, complaint, code) =
            outcome(start(&servers, &[&["revoke", "nightly"], args].concat()));
        assert_eq!((told.as_str(), code), ("", Some(69)), "{complaint}");
    };

    // These nodes still show the holder, so the tool gets as far as revoking.
    for server in &servers[1..] {
        server.break_disk().await;
    }
    fails(&["--json"]);
    assert!(
        servers[0]
            .text(&["GET", "nightly"])
            .starts_with("taken away")
    );

    for server in &servers[1..] {
        server.kill();
    }
    fails(&["--now", "--node-timeout", "500ms"]);
}

/// A pseudo-terminal on which `top` runs.
struct Terminal {
    keyboard: File,
    device: OwnedFd,
    lines: mpsc::Receiver<String>,
}

impl Terminal {
    fn open() -> Self {
        let keyboard = File::from(pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
        pty::grantpt(&keyboard)
            .and_then(|()| pty::unlockpt(&keyboard))
            .expect("a terminal");
        let path = pty::ptsname(&keyboard, []).expect("a name");
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let device = open(path, flags, Mode::empty()).expect("a terminal");

        let lines = lines(Some(keyboard.try_clone().expect("a copy")));
        Self {
            keyboard,
            device,
            lines,
        }
    }

    fn start(&self, servers: &[Server], args: &[&str]) -> Child {
        let device = || self.device.try_clone().expect("a copy");
        let mut top = command(servers, args);
        top.stdin(device()).stdout(device());
        top.spawn().expect("it runs")
    }

    fn line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("a line")
    }

    fn press_q(&self) {
        (&self.keyboard).write_all(b"q").expect("a key");
    }

    fn modes(&self) -> LocalModes {
        // macOS itself sets `PENDIN` when a terminal returns to reading whole lines.
        tcgetattr(&self.device).expect("settings").local_modes - LocalModes::PENDIN
    }
}

#[test]
fn top_ends_on_q_or_a_signal_and_restores_the_terminal() {
    let servers = servers(1);
    for signal in [None, Some(Signal::TERM)] {
        let terminal = Terminal::open();
        let before = terminal.modes();
        let top = terminal.start(&servers, &["top"]);

        assert!(terminal.line().contains("no locks"));
        assert!(terminal.line().ends_with("q quits)"));
        assert_eq!(
            before - terminal.modes(),
            LocalModes::ICANON | LocalModes::ECHO
        );

        match signal {
            Some(signal) => kill_process(Pid::from_child(&top), signal).expect("it lives"),
            None => terminal.press_q(),
        }
        assert_eq!(
            outcome(top).2,
            Some(signal.map_or(0, |signal| 128 + signal.as_raw()))
        );
        assert_eq!(terminal.modes(), before);
    }
}

#[tokio::test]
async fn top_pauses_after_a_slow_scan_and_says_for_how_long() {
    const SLOW_SCAN: Duration = Duration::from_millis(300);

    let server = Server::start();
    let proxy = Proxy::delaying(&server, "EVALSHA", SLOW_SCAN);
    let scans = || server.commandstats().get("scan").copied().unwrap_or(0);
    let terminal = Terminal::open();
    let mut before_first_scan = now();
    let top = terminal.start(&[], &["top", "--nodes", &proxy.url()]);

    // Time the pause from the last moment before the first scan, so that a slow start is no pause.
    until("the first scan", || {
        let asked_at = now();
        let has_scanned = scans() > 0;
        if !has_scanned {
            before_first_scan = asked_at;
        }
        has_scanned
    })
    .await;

    assert!(terminal.line().contains("no locks"));
    let footer = terminal.line();
    let seconds = footer.split(' ').find_map(|word| word.parse().ok());
    let pause = Duration::from_secs(seconds.expect(&footer));
    assert!(pause >= 10 * SLOW_SCAN, "{footer}");

    until("the second scan", || scans() > 1).await;
    assert!(now() - before_first_scan >= pause);

    terminal.press_q();
    assert_eq!(outcome(top).2, Some(0));
}

#[test]
fn bash_completes_the_options_of_a_command() {
    let (script, _) = ask(&[], &["completions", "bash"]);
    let complete = "COMP_WORDS=(redlock-fifo doctor --js) COMP_CWORD=2
        _redlock__fifo redlock-fifo --js doctor; echo $COMPREPLY";
    let mut bash = Command::new("bash")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("bash");

    bash.stdin
        .take()
        .expect("piped")
        .write_all((script + complete).as_bytes())
        .expect("bash reads");
    assert_eq!(outcome(bash).0, "--json\n");
}

#[test]
fn a_longer_node_timeout_allows_more_time_to_connect() {
    let server = Server::start();
    let proxy = Proxy::delaying(&server, "HELLO", Duration::from_secs(4));

    let args = ["list", "--nodes", &proxy.url(), "--node-timeout", "10s"];
    assert_eq!(read(&[], &args), (json!([]), Some(1)));
}

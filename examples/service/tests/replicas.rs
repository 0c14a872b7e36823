//! The service, run as processes on real servers.

use std::{
    collections::BTreeSet,
    io::{self, BufRead},
    path::{Path, PathBuf},
    process::Stdio,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use redlock_fifo::FifoRedlock;
use rusqlite::Connection;
use test_support::{Server, eventually, example, send_signal, sentinel::Group, soon, until};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    process::{Child, ChildStdout, Command},
    task::JoinSet,
    time::sleep,
};

const ACCEPTED: &str = "POST /accounts/1/top-up/1";
const DECLINED: &str = "POST /accounts/1/top-up/1000000";
const UNANSWERED: &str = "POST /accounts/1/top-up/9999";
const OTHER_ACCOUNT: &str = "POST /accounts/2/top-up/1";

const TTL: Duration = Duration::from_secs(30);

/// One process of the service, which is killed on drop.
struct Replica {
    process: Child,
    address: String,
    log: Log,
    _output: BufReader<ChildStdout>,
}

impl Replica {
    async fn start(variables: &[(&str, &str)]) -> Self {
        let log = Log::default();
        Self::start_with(variables, log.pipe(), log).await
    }

    /// Starts a replica that fails to write each line of its log, because nobody reads the pipe.
    async fn with_broken_log(server: &Server) -> Self {
        let (_, stderr) = io::pipe().unwrap();
        Self::start_with(&[("LOCK_NODES", &server.url())], stderr, Log::default()).await
    }

    async fn start_with(variables: &[(&str, &str)], stderr: io::PipeWriter, log: Log) -> Self {
        let mut command = Command::from(example("service"));
        command
            .env("LISTEN", "127.0.0.1:0")
            .env("SHUTDOWN_TIMEOUT", "60s");
        command
            .envs(variables.iter().copied())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .kill_on_drop(true);
        let mut process = command.spawn().unwrap();

        let mut output = BufReader::new(process.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).await.unwrap();
        let (address, _) = line
            .strip_prefix("Listening on ")
            .unwrap()
            .split_once(". ")
            .unwrap();
        Self {
            process,
            address: address.to_owned(),
            log,
            _output: output,
        }
    }

    /// Starts a replica that writes a report into `database` at each `tick`.
    async fn reporting(server: &Server, database: &Path, tick: &str) -> Self {
        Self::start(&[
            ("LOCK_NODES", &server.url()),
            ("DATABASE", database.to_str().unwrap()),
            ("TICK", tick),
        ])
        .await
    }

    fn signal(&self, name: &str) {
        send_signal(self.process.id().unwrap(), name);
    }

    async fn exits_cleanly(&mut self) {
        assert!(
            soon("an exit", self.process.wait())
                .await
                .unwrap()
                .success()
        );
    }
}

/// The lines that a replica has logged so far.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    /// A pipe into this log and into the test's own output, which is shown only if the test fails.
    fn pipe(&self) -> io::PipeWriter {
        let (reader, writer) = io::pipe().unwrap();
        let log = self.clone();
        thread::spawn(move || {
            for line in io::BufReader::new(reader).lines().map_while(Result::ok) {
                eprintln!("{line}");
                log.0.lock().unwrap().push(line);
            }
        });
        writer
    }

    fn lines_with(&self, text: &str) -> Vec<String> {
        let mut lines = self.0.lock().unwrap().clone();
        lines.retain(|line| line.contains(text));
        lines
    }

    /// Waits for the first line that contains `text`.
    async fn wait_for(&self, text: &str) -> String {
        until(text, || !self.lines_with(text).is_empty()).await;
        self.lines_with(text).remove(0)
    }
}

/// Sends a request such as `GET /`. Dropping the stream hangs up.
async fn send(address: &str, request: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream
        .write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes())
        .await
        .ok()?;
    Some(stream)
}

/// Sends a request, and returns the status; `None` if the replica did not take it.
async fn call(address: &str, request: &str) -> Option<u16> {
    status(send(address, request).await?).await
}

async fn status(mut stream: TcpStream) -> Option<u16> {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    response.split(' ').nth(1)?.parse().ok()
}

/// An empty database for one test.
fn database(name: &str) -> PathBuf {
    let file = format!("{name}-{}.sqlite", std::process::id());
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(file);
    std::fs::write(&path, "").unwrap();
    path
}

fn numbers(database: &Path, query: &str) -> Vec<i64> {
    let connection = Connection::open(database).unwrap();
    let mut statement = connection.prepare(query).unwrap();
    statement
        .query_map([], |row| row.get(0))
        .unwrap()
        .map(Result::unwrap)
        .collect()
}

async fn until_waiting(redlock: &FifoRedlock, name: &str, waiters: usize) {
    let has_them = async || {
        let seen = redlock.admin().inspect(name).await;
        seen.is_ok_and(|lock| !lock.holders().is_empty() && lock.waiters().len() == waiters)
    };
    eventually(
        &format!("`{name}` has a holder and {waiters} waiters"),
        has_them,
    )
    .await;
}

/// Callers that pay all the time, and what they were told.
#[derive(Default)]
struct Callers {
    addresses: Vec<String>,
    is_stopping: bool,
    paid: i64,
    /// The payments that ended with status 500, and so may have been credited.
    unknown: i64,
    declined: i64,
}

async fn keep_paying(callers: Arc<Mutex<Callers>>, replica: usize, request: &str) {
    while !callers.lock().unwrap().is_stopping {
        let address = callers.lock().unwrap().addresses[replica].clone();
        match (request, call(&address, request).await) {
            (ACCEPTED, Some(200)) => callers.lock().unwrap().paid += 1,
            (ACCEPTED, Some(500)) => callers.lock().unwrap().unknown += 1,
            (DECLINED, Some(402)) => callers.lock().unwrap().declined += 1,
            (_, None | Some(409 | 500 | 503)) => sleep(Duration::from_millis(20)).await,
            (_, Some(status)) => panic!("`{request}` got the status {status}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_get_through_a_failover_and_a_rolling_restart() {
    let group = Group::start(1).await;
    let url = group.url();
    let database = database("rollout");
    let variables = [
        ("LOCK_NODES", url.as_str()),
        ("LOCK_RESTART_GRACE", "8s"),
        ("TTL", "5s"),
        ("TICK", "300ms"),
        ("DATABASE", database.to_str().unwrap()),
    ];
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(Replica::start(&variables).await);
    }

    let addresses = replicas
        .iter()
        .map(|replica| replica.address.clone())
        .collect();
    let callers = Arc::new(Mutex::new(Callers {
        addresses,
        ..Callers::default()
    }));
    let mut tasks = JoinSet::new();
    for replica in 0..3 {
        tasks.spawn(keep_paying(callers.clone(), replica, ACCEPTED));
        tasks.spawn(keep_paying(callers.clone(), replica, DECLINED));
    }
    let ticks = || numbers(&database, "SELECT tick FROM reports");
    let work_goes_on = async || {
        let paid = callers.lock().unwrap().paid;
        let last_tick = ticks().into_iter().max();
        until("more payments", || {
            callers.lock().unwrap().paid >= paid + 20
        })
        .await;
        until("a later report", || ticks().into_iter().max() > last_tick).await;
    };

    group.discover().await;
    work_goes_on().await;
    group.fail_over().await;
    group.primary.kill();
    work_goes_on().await;

    for (index, replica) in replicas.iter_mut().enumerate() {
        replica.signal("TERM");
        replica.exits_cleanly().await;
        *replica = Replica::start(&variables).await;
        callers.lock().unwrap().addresses[index] = replica.address.clone();
        work_goes_on().await;
    }

    callers.lock().unwrap().is_stopping = true;
    tasks.join_all().await;
    let Callers {
        paid,
        unknown,
        declined,
        ..
    } = *callers.lock().unwrap();
    let balance = numbers(&database, "SELECT balance FROM accounts")[0];
    assert!(
        (paid..=paid + unknown).contains(&balance),
        "{balance} after {paid} payments"
    );
    assert!(declined > 0);
    let ticks = ticks();
    assert_eq!(
        BTreeSet::from_iter(&ticks).len(),
        ticks.len(),
        "a tick was repeated: {ticks:?}"
    );
}

#[tokio::test]
async fn it_runs_without_any_setting() {
    let mut replica = Replica::start(&[]).await;

    assert_eq!(call(&replica.address, ACCEPTED).await, Some(200));
    assert_eq!(call(&replica.address, DECLINED).await, Some(402));
    assert_eq!(call(&replica.address, "GET /healthz").await, Some(200));

    replica.signal("INT");
    replica.exits_cleanly().await;
}

#[tokio::test]
async fn payments_go_on_while_the_log_cannot_be_written() {
    let server = Server::start();
    let mut replica = Replica::with_broken_log(&server).await;
    assert_eq!(call(&replica.address, ACCEPTED).await, Some(200));

    // The library warns of the lost connection.
    server.run("CLIENT KILL TYPE normal");
    server.run("CLIENT KILL TYPE pubsub");
    let is_served = async || call(&replica.address, ACCEPTED).await == Some(200);
    eventually("a payment is served", is_served).await;

    replica.signal("TERM");
    replica.exits_cleanly().await;
}

#[tokio::test]
async fn a_stopping_replica_serves_its_waiting_requests_and_resigns() {
    let server = Server::start();
    let redlock = FifoRedlock::connect(server.url()).await.unwrap();
    let mut replica = Replica::start(&[("LOCK_NODES", &server.url())]).await;
    let address = replica.address.clone();
    until_waiting(&redlock, "leader", 0).await;
    let account = redlock
        .lock("account:1", Duration::from_secs(10))
        .await
        .unwrap();

    let stop_meanwhile = async {
        until_waiting(&redlock, "account:1", 1).await;
        replica.signal("TERM");
        eventually("it stops listening", async || {
            TcpStream::connect(&address).await.is_err()
        })
        .await;
        account.release().await.unwrap();
    };
    let (status, ()) = tokio::join!(call(&address, ACCEPTED), stop_meanwhile);

    assert_eq!(status, Some(200));
    replica.exits_cleanly().await;
    assert!(
        redlock
            .admin()
            .inspect("leader")
            .await
            .unwrap()
            .holders()
            .is_empty()
    );
}

#[tokio::test]
async fn payments_are_refused_while_too_many_wait_until_a_caller_hangs_up() {
    let server = Server::start();
    let redlock = FifoRedlock::connect(server.url()).await.unwrap();
    let accounts = redlock
        .lock_all(["account:1", "account:3"], TTL)
        .await
        .unwrap();
    let replica = Replica::start(&[("LOCK_NODES", &server.url()), ("MAX_WAITING", "2")]).await;

    let first = send(&replica.address, ACCEPTED).await.unwrap();
    until_waiting(&redlock, "account:1", 1).await;
    let second = send(&replica.address, "POST /accounts/3/top-up/1").await;
    until_waiting(&redlock, "account:3", 1).await;
    assert_eq!(call(&replica.address, OTHER_ACCOUNT).await, Some(503));

    drop(second);
    let is_served = async || call(&replica.address, OTHER_ACCOUNT).await == Some(200);
    eventually("another account is served", is_served).await;

    // The first caller still waits, so no time limit has made that room.
    accounts.release().await.unwrap();
    assert_eq!(status(first).await, Some(200));
}

#[tokio::test]
async fn the_health_check_and_the_jobs_go_on_while_payments_are_refused() {
    let server = Server::start();
    let redlock = FifoRedlock::connect(server.url()).await.unwrap();
    let _account = redlock.lock("account:1", TTL).await.unwrap();
    let leader = redlock.lock("leader", TTL).await.unwrap();
    let database = database("exemptions");
    let replica = Replica::start(&[
        ("LOCK_NODES", &server.url()),
        ("MAX_WAITING", "1"),
        ("TICK", "100ms"),
        ("DATABASE", database.to_str().unwrap()),
    ])
    .await;
    until_waiting(&redlock, "leader", 1).await;
    let _caller = send(&replica.address, ACCEPTED).await;
    until_waiting(&redlock, "account:1", 1).await;

    assert_eq!(call(&replica.address, "GET /healthz").await, Some(200));

    leader.release().await.unwrap();
    until_waiting(&redlock, "leader", 0).await;

    let reports = || numbers(&database, "SELECT tick FROM reports").len();
    let earlier_reports = reports();
    until("two more reports", || reports() >= earlier_reports + 2).await;

    assert_eq!(call(&replica.address, OTHER_ACCOUNT).await, Some(503));
}

#[tokio::test]
async fn a_flooded_account_is_refused_once_its_queue_is_full() {
    expect_room_beside_a_flood(("LOCK_FIFO_QUEUE_LENGTH", "1")).await;
}

#[tokio::test]
async fn a_flooded_account_gets_only_half_of_the_room() {
    expect_room_beside_a_flood(("MAX_WAITING", "2")).await;
}

/// Checks that a `setting` allows an account just one waiter, and that others are still served.
async fn expect_room_beside_a_flood(setting: (&str, &str)) {
    let server = Server::start();
    let redlock = FifoRedlock::connect(server.url()).await.unwrap();
    let _account = redlock.lock("account:1", TTL).await.unwrap();
    let replica = Replica::start(&[("LOCK_NODES", &server.url()), setting]).await;
    let _caller = send(&replica.address, ACCEPTED).await;
    until_waiting(&redlock, "account:1", 1).await;

    // Refused requests must use up no room.
    for _ in 0..5 {
        assert_eq!(call(&replica.address, ACCEPTED).await, Some(503));
    }
    assert_eq!(call(&replica.address, OTHER_ACCOUNT).await, Some(200));
}

#[tokio::test]
async fn the_store_refuses_a_holder_with_an_older_token() {
    let server = Server::start();
    let database = database("fencing");
    let replica = Replica::start(&[
        ("LOCK_NODES", &server.url()),
        ("DATABASE", database.to_str().unwrap()),
    ])
    .await;
    let later_holder = "INSERT INTO accounts VALUES (1, 7, 9000000000000000) RETURNING balance";
    numbers(&database, later_holder);

    assert_eq!(call(&replica.address, ACCEPTED).await, Some(503));
    assert_eq!(numbers(&database, "SELECT balance FROM accounts"), [7]);
}

#[tokio::test]
async fn a_replica_leads_and_is_ready_once_its_password_is_accepted() {
    let server = Server::start();
    let redlock = FifoRedlock::connect(server.url()).await.unwrap();
    let url = format!("{}?user=locks&pass=secret", server.url());
    let replica = Replica::start(&[("LOCK_NODES", &url)]).await;
    assert_eq!(call(&replica.address, ACCEPTED).await, Some(503));
    assert_eq!(call(&replica.address, "GET /healthz").await, Some(503));

    server.run("ACL SETUSER locks on >secret ~* &* +@all");

    until_waiting(&redlock, "leader", 0).await;
    assert_eq!(call(&replica.address, "GET /healthz").await, Some(200));
}

#[tokio::test]
async fn a_tick_is_skipped_while_an_earlier_report_is_under_way() {
    let server = Server::start();
    let database = database("overlap");
    let replica = Replica::reporting(&server, &database, "100ms").await;

    // This transaction holds up the next report.
    let connection = Connection::open(&database).unwrap();
    connection.execute_batch("BEGIN EXCLUSIVE").unwrap();
    let warning = replica.log.wait_for("skipped").await;
    drop(connection);

    let (_, skipped_tick) = warning.split_once("tick=").unwrap();
    let skipped_tick: i64 = skipped_tick.parse().unwrap();
    let ticks = || numbers(&database, "SELECT tick FROM reports");
    until("a later report", || {
        ticks().into_iter().max() > Some(skipped_tick)
    })
    .await;
    assert!(!ticks().contains(&skipped_tick));
}

#[tokio::test]
async fn a_replica_that_stops_before_it_has_won_a_tick_logs_no_error() {
    let server = Server::start();
    server.kill();
    let mut replica = Replica::reporting(&server, &database("stop"), "100ms").await;

    // Ticks pile up while this payment waits for Redis in vain.
    assert_eq!(call(&replica.address, ACCEPTED).await, Some(503));
    replica.signal("TERM");
    replica.exits_cleanly().await;

    replica.log.wait_for("service: stopped").await;
    assert_eq!(replica.log.lines_with("ERROR"), [""; 0]);
}

#[tokio::test]
async fn new_reports_count_as_the_latest_after_the_interval_is_raised() {
    let server = Server::start();
    let database = database("interval");
    let mut latest_ticks = Vec::new();

    for interval in ["100ms", "500ms"] {
        let mut replica = Replica::reporting(&server, &database, interval).await;
        replica.log.wait_for("wrote the report").await;
        replica.signal("TERM");
        replica.exits_cleanly().await;
        latest_ticks.extend(numbers(&database, "SELECT MAX(tick) FROM reports"));
    }

    assert!(latest_ticks[0] < latest_ticks[1], "{latest_ticks:?}");
}

#[tokio::test]
async fn only_a_charge_without_a_reply_is_left_to_reconcile() {
    let replica = Replica::start(&[]).await;

    assert_eq!(call(&replica.address, ACCEPTED).await, Some(200));
    assert_eq!(call(&replica.address, DECLINED).await, Some(402));
    assert_eq!(call(&replica.address, UNANSWERED).await, Some(500));

    let error = replica.log.wait_for("may have been charged").await;
    assert!(error.contains("cents=9999"), "{error}");
    assert_eq!(replica.log.lines_with("payment opened").len(), 3);
    assert_eq!(replica.log.lines_with("payment closed").len(), 2);
}

#[tokio::test]
async fn a_database_file_is_refused_with_nodes_in_memory() {
    let mut service = Command::from(example("service"));
    service.env("LISTEN", "127.0.0.1:0");
    service
        .env("DATABASE", database("refused"))
        .kill_on_drop(true);

    let output = soon("an exit", service.output()).await.unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("DATABASE needs LOCK_NODES"));
}

#[tokio::test]
async fn a_duration_in_months_is_refused() {
    let mut service = Command::from(example("service"));
    service.env("TICK", "5M").kill_on_drop(true);

    let output = soon("an exit", service.output()).await.unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("5m"));
}

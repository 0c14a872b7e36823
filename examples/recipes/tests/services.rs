//! The recipes that are services, run as programs on real servers.

use std::{
    io::{BufRead, BufReader, Lines, Write},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use redlock_fifo::{FifoRedlock, admin::Inspection};
use test_support::{Server, client, eventually, left, servers, urls};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const TTL: Duration = Duration::from_secs(10);

/// A running program, killed on drop.
struct Program {
    child: Child,
    said: Lines<BufReader<ChildStdout>>,
}

impl Program {
    fn start(name: &str, servers: &[Server], args: &[&str]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_recipes"))
            .arg(name)
            .args(args)
            .env("REDIS_URLS", urls(servers).join(","))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it runs");
        let said = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self { child, said }
    }

    /// The next line of its output.
    fn says(&mut self) -> String {
        tokio::task::block_in_place(|| self.said.next().expect("a line").expect("a text"))
    }

    /// Returns the text after `prefix` in the next line that has it. Only lines that name the
    /// leader may come first.
    fn reports(&mut self, prefix: &str) -> String {
        loop {
            let line = self.says();
            match line.strip_prefix(prefix) {
                Some(rest) => return rest.to_owned(),
                None => assert!(line.starts_with("the leader is at "), "`{line}`, not `{prefix}`"),
            }
        }
    }

    /// The term of the step that a leader begins next.
    fn begins_step(&mut self) -> u64 {
        self.reports("step begins, term ").parse().expect("a number")
    }

    fn end_step(&mut self) {
        writeln!(self.child.stdin.as_ref().expect("piped")).expect("it reads");
        self.reports("step ends");
    }

    fn terminate_candidate(&mut self) {
        self.signal("TERM");
        self.reports("stopping");
    }

    fn signal(&self, name: &str) {
        let id = self.child.id().to_string();
        let sent = Command::new("kill").args(["-s", name, &id]).status();
        assert!(sent.expect("kill").success());
    }

    /// Waits for a successful exit, and returns the remaining output.
    fn ends(mut self) -> Vec<String> {
        drop(self.child.stdin.take());
        tokio::task::block_in_place(|| {
            let rest = self.said.by_ref().map(|line| line.expect("a text")).collect();
            assert!(self.child.wait().expect("it ends").success());
            rest
        })
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a request such as `GET /`, without reading the response.
async fn send(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("it listens");
    stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).await.expect("sent");
    stream
}

async fn status(mut stream: TcpStream) -> u16 {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("an answer");
    text.split(' ').nth(1).expect("a status").parse().expect("a number")
}

/// Waits until `name` has a holder and that many waiters on every node.
async fn until_waiting(redlock: &FifoRedlock, name: &str, waiters: usize) {
    let holds = async || {
        let seen = redlock.admin().inspect(name).await.expect("a quorum");
        let has_them =
            |view: &Inspection| (view.holders().len(), view.waiters().len()) == (1, waiters);
        seen.nodes().all(|(_, view)| view.is_ok_and(has_them))
    };
    eventually(&format!("{waiters} wait for {name}"), holds).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_starts_without_its_servers_and_healthz_follows_them() {
    // The program's own client needs servers too. The service uses the other servers.
    let (servers, nodes) = (servers(1), servers(3));
    nodes.iter().for_each(Server::kill);
    let settings = format!("nodes = {:?}\nrestart_grace = '2s'", urls(&nodes));
    let mut service = Program::start("health", &servers, &[&settings]);
    let address = service.reports("listening on ");
    let healthz = async || status(send(&address, "GET /healthz").await).await;
    assert_eq!(healthz().await, 503);
    nodes.iter().for_each(Server::restart);
    eventually("ready", async || healthz().await == 200).await;
    nodes[..2].iter().for_each(Server::kill);
    eventually("not ready", async || healthz().await == 503).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_sigterm_the_requests_in_flight_are_served() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let mut service = Program::start("sigterm", &servers, &["127.0.0.1:0"]);
    let address = service.reports("listening on ");
    let stock = redlock.lock("stock", TTL).await.expect("free");
    let working = send(&address, "POST /order/7").await;
    until_waiting(&redlock, "stock", 1).await;
    let waiting = send(&address, "POST /order/7").await;
    until_waiting(&redlock, "order:7", 1).await;

    service.signal("TERM");
    eventually("it stops listening", async || TcpStream::connect(&address).await.is_err()).await;
    stock.release().await.expect("held");
    assert_eq!((status(working).await, status(waiting).await), (200, 200));
    assert_eq!(service.ends(), ["reserved order 7", "shipped order 7"].repeat(2));
    assert_eq!(redlock.admin().list().await.expect("a quorum"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_sigterm_a_leader_finishes_its_step_before_the_next_begins() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let mut ann = Program::start("leader", &servers, &["ann:80"]);
    let first = ann.begins_step();
    let mut ben = Program::start("leader", &servers, &["ben:80"]);
    until_waiting(&redlock, "leader", 1).await;
    let mut cleo = Program::start("leader", &servers, &["cleo:80"]);
    assert_eq!(cleo.says(), "the leader is at ann:80");
    until_waiting(&redlock, "leader", 2).await;

    ann.terminate_candidate();
    let mut before = Duration::MAX;
    let is_renewed = async || {
        let seen = redlock.admin().inspect("leader").await.expect("a quorum");
        let leader = seen.holders().first().expect("a leader");
        assert_eq!(leader.label(), Some("ann:80"));
        std::mem::replace(&mut before, leader.remaining()) < leader.remaining()
    };
    eventually("the lease is renewed during the last step", is_renewed).await;
    ann.end_step();
    assert_eq!(ann.ends(), [""; 0]);
    let seen = redlock.admin().inspect("leader").await.expect("a quorum");
    assert!(seen.holders().iter().all(|it| it.label() != Some("ann:80")), "released, not expired");
    assert!(first < ben.begins_step());
    assert_eq!(cleo.says(), "the leader is at ben:80");

    // A follower does not wait for the leader.
    cleo.signal("TERM");
    cleo.ends();
    ben.terminate_candidate();
    ben.end_step();
    ben.ends();
    assert_eq!(left(&servers), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_is_succeeded_and_begins_no_further_step() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let mut ann = Program::start("leader", &servers, &["ann:80"]);
    let first = ann.begins_step();
    let mut ben = Program::start("leader", &servers, &["ben:80"]);
    until_waiting(&redlock, "leader", 1).await;

    ann.signal("STOP");
    assert!(first < ben.begins_step());
    ann.signal("CONT");
    ann.end_step();
    until_waiting(&redlock, "leader", 1).await;
    ann.signal("TERM");
    assert!(!ann.ends().iter().any(|line| line.starts_with("step")));
}

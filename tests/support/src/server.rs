//! Real servers for tests.
//!
//! Each server is a process with a fresh directory and a Unix socket. It keeps nothing on disk and
//! is killed on drop. A wrapper shell kills the server when its input closes, so no server outlives
//! the test process, however that process ends.

use std::{
    collections::BTreeMap,
    env,
    fmt::Display,
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread::sleep,
    time::Duration,
};

use redis::Value;
use rustix::process::{Pid, test_kill_process};

use crate::until;

/// The interval and number of probes while a server starts: 20 s in total.
const LOOK: Duration = Duration::from_millis(2);
const LOOKS: usize = 10_000;

const WRAPPER: &str =
    r#""$@" </dev/null >/dev/null 2>&1 & echo $!; cat >/dev/null; kill -9 $!; wait"#;

/// One server.
#[derive(Debug)]
pub struct Server {
    dir: PathBuf,
    args: Vec<String>,
    /// The option that names its port, and that port.
    listen: Option<(String, u16)>,
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    wrapper: Child,
    pid: Pid,
}

impl Server {
    /// Starts a server and waits until it replies.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with more arguments for `redis-server`.
    pub fn start_with(args: &[&str]) -> Self {
        let server = Self::new(args, None);
        assert!(
            server.launch(),
            "the server did not start: {}",
            server.log()
        );
        server
    }

    /// A server that listens on a free port as well.
    pub fn start_tcp(args: &[&str]) -> Self {
        Self::start_at("--port", args)
    }

    /// Like [`Self::start_tcp`], with another `option` for the port, such as `--tls-port`.
    pub fn start_at(option: &str, args: &[&str]) -> Self {
        for _ in 0..10 {
            // Another process may take the port first. The loop then tries a new one.
            let port = candidate_port();
            let server = Self::new(args, Some((option.to_owned(), port)));
            if server.launch() {
                return server;
            }
        }
        panic!("no server could be started on a port");
    }

    /// The server's TCP URL if it has a port, or else its socket URL.
    pub fn url(&self) -> String {
        match self.listen {
            Some(_) => format!("redis://{}", self.address()),
            None => self.socket_url(),
        }
    }

    pub fn port(&self) -> u16 {
        self.listen.as_ref().expect("a server with a port").1
    }

    /// Its host and port.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    /// The URL of its socket.
    pub fn socket_url(&self) -> String {
        format!("redis+unix://{}", self.socket().display())
    }

    /// Kills the server, as a crash would.
    pub fn kill(&self) {
        let running = self.running.lock().expect("not poisoned").take();
        if let Some(mut running) = running {
            drop(running.wrapper.stdin.take());
            running.wrapper.wait().expect("the wrapper ends");
        }
    }

    /// Kills the server if it is running, and starts it empty at the same address.
    pub fn restart(&self) {
        self.kill();
        assert!(self.launch(), "the server did not restart: {}", self.log());
    }

    /// Suspends the server. It keeps its connections but sends no replies.
    pub fn pause(&self) {
        self.signal("STOP");
    }

    /// Resumes a paused server.
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Runs a command on a new connection. Panics if the server refuses it.
    pub fn command(&self, words: &[&str]) -> Value {
        self.try_command(words)
            .unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    pub fn try_command(&self, words: &[&str]) -> redis::RedisResult<Value> {
        // `CLIENT SETINFO` would show up in the server's counts of commands.
        let info = redis::IntoConnectionInfo::into_connection_info(self.socket_url())?;
        let quiet = info.redis_settings().clone().set_skip_set_lib_name();
        let mut connection =
            redis::Client::open(info.set_redis_settings(quiet))?.get_connection()?;
        redis::Cmd::new().arg(words).query(&mut connection)
    }

    /// Runs a command whose words are separated by spaces.
    pub fn run(&self, line: &str) {
        self.command(&Vec::from_iter(line.split_whitespace()));
    }

    /// A field of `INFO`; empty if the server has none of that name.
    pub fn info(&self, field: &str) -> String {
        let text = self.text(&["INFO"]);
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value.unwrap_or_default().trim().to_owned()
    }

    /// Makes this server a replica of `primary`, and waits until it is attached.
    pub async fn follow(&self, primary: &Self) {
        self.run(&format!("REPLICAOF 127.0.0.1 {}", primary.port()));
        self.until_attached(primary).await;
    }

    pub async fn until_attached(&self, primary: &Self) {
        let online = format!("port={},state=online", self.port());
        let is_listed = || primary.text(&["INFO", "replication"]).contains(&online);
        until("the replica is attached", || {
            self.info("master_link_status") == "up" && is_listed()
        })
        .await;
    }

    /// Runs a command that replies with a number.
    pub fn number(&self, words: &[&str]) -> i64 {
        redis::from_redis_value(self.command(words)).expect("a number")
    }

    /// Runs a command that replies with text.
    pub fn text(&self, words: &[&str]) -> String {
        redis::from_redis_value(self.command(words)).expect("a text")
    }

    /// Makes the server refuse writes, because it cannot save its snapshot.
    pub async fn break_disk(&self) {
        // The snapshot cannot replace a directory.
        fs::create_dir(self.dir.join("dump.rdb")).expect("a directory");
        self.command(&["CONFIG", "SET", "save", "86400 1000000"]);
        self.save("err").await;
    }

    pub async fn mend_disk(&self) {
        fs::remove_dir(self.dir.join("dump.rdb")).expect("the directory");
        self.save("ok").await;
    }

    async fn save(&self, outcome: &str) {
        self.run("BGSAVE");
        let is_done = || self.info("rdb_bgsave_in_progress") == "0";
        until("the snapshot is done", || {
            is_done() && self.info("rdb_last_bgsave_status") == outcome
        })
        .await;
    }

    pub fn is_redis_6(&self) -> bool {
        self.text(&["INFO", "server"]).contains("redis_version:6.")
    }

    /// All keys, in order.
    pub fn keys(&self) -> Vec<String> {
        let mut keys: Vec<String> =
            redis::from_redis_value(self.command(&["KEYS", "*"])).expect("keys");
        keys.sort();
        keys
    }

    /// How often each command was called.
    pub fn commandstats(&self) -> BTreeMap<String, u64> {
        let stats = self.text(&["INFO", "commandstats"]);
        let calls = |line: &str| {
            let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            let (calls, _) = rest.split_once(',')?;
            Some((name.to_owned(), calls.parse().ok()?))
        };
        stats.lines().filter_map(calls).collect()
    }

    fn new(args: &[&str], listen: Option<(String, u16)>) -> Self {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let place = STARTED.fetch_add(1, Ordering::Relaxed);
        let dir = env::temp_dir().join(format!("redlock-fifo-{}-{place}", std::process::id()));

        // An earlier process with the same id may have left this directory.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).expect("a directory");

        // A sentinel does not start without a configuration file.
        fs::write(dir.join("conf"), "").expect("a file");
        Self {
            dir,
            args: args.iter().map(|&arg| arg.to_owned()).collect(),
            listen,
            running: Mutex::default(),
        }
    }

    /// Starts the process, and returns whether the server replies.
    fn launch(&self) -> bool {
        let _ = fs::remove_file(self.dir.join("pid"));
        let program = env::var("REDIS_SERVER_BIN").unwrap_or_else(|_| "redis-server".to_owned());
        let found = Command::new(&program)
            .arg("--version")
            .stdout(Stdio::null())
            .status();
        assert!(
            found.is_ok(),
            "these tests need a real server and `{program}` cannot be run: install it with \
             `apt-get install redis-server` or `brew install redis` (`tests/run` does the former), or set \
             REDIS_SERVER_BIN to the path of a Redis or Valkey server"
        );

        let mut wrapper = Command::new("sh")
            .args(["-c", WRAPPER, "sh", &program])
            .arg(self.dir.join("conf"))
            .args(["--port", "0"])
            .args(
                self.listen
                    .iter()
                    .flat_map(|(option, port)| [option.clone(), port.to_string()]),
            )
            .args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
            .arg("--unixsocket")
            .arg(self.socket())
            .arg("--dir")
            .arg(&self.dir)
            .arg("--pidfile")
            .arg(self.dir.join("pid"))
            .arg("--logfile")
            .arg(self.dir.join("log"))
            .args(&self.args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // A shell may report that it has killed the server, or that there was none to kill.
            .stderr(Stdio::null())
            .spawn()
            .expect("a shell");
        let mut pid = String::new();
        let output = wrapper.stdout.take().expect("piped");
        BufReader::new(output)
            .read_line(&mut pid)
            .expect("a process id");
        let pid = pid.trim().parse().ok().and_then(Pid::from_raw);
        let pid = pid.expect("a process id");
        let is_gone = || test_kill_process(pid).is_err();

        let mut came_up = false;
        for _ in 0..LOOKS {
            came_up = self.replies();
            if came_up || is_gone() {
                break;
            }
            sleep(LOOK);
        }

        let mut running = self.running.lock().expect("not poisoned");
        *running = Some(Running { wrapper, pid });
        drop(running);
        if !came_up {
            self.kill();
        }
        came_up
    }

    /// Whether the server replies. Its pid file distinguishes it from another process on the same
    /// port.
    fn replies(&self) -> bool {
        fn ping(mut stream: impl Read + Write) -> io::Result<bool> {
            stream.write_all(b"PING\r\n")?;
            let mut sign = [0];
            stream.read_exact(&mut sign)?;
            Ok(sign == *b"+" || sign == *b"-")
        }
        let socket = || ping(UnixStream::connect(self.socket())?);
        let port = |port| ping(TcpStream::connect(("127.0.0.1", port))?);
        let plain = self
            .listen
            .as_ref()
            .filter(|(option, _)| option == "--port");
        self.dir.join("pid").exists()
            && socket().unwrap_or(false)
            && plain.is_none_or(|(_, number)| port(*number).unwrap_or(false))
    }

    fn signal(&self, signal: &str) {
        let running = self.running.lock().expect("not poisoned");
        let pid = &running.as_ref().expect("it runs").pid;
        send_signal(pid, signal);
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("redis.sock")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Not `kill`: a second panic would hide the first.
        let running = self.running.get_mut().map(Option::take);
        if let Ok(Some(mut running)) = running {
            drop(running.wrapper.stdin.take());
            let _ = running.wrapper.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// A port that is probably free, and low enough for a cluster's bus to lie 10,000 above it.
fn candidate_port() -> u16 {
    const BUS_OFFSET: u16 = 10_000;

    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("an address").port();

    // macOS hands ports out in sequence, so the next one would be too high as well.
    if port > u16::MAX - BUS_OFFSET {
        port - 4 * BUS_OFFSET
    } else {
        port
    }
}

/// Sends a `signal` such as `TERM` to a process. Slim images have `kill` only as part of the shell.
pub fn send_signal(pid: impl Display, signal: &str) {
    let sent = Command::new("sh")
        .args(["-c", &format!("kill -{signal} {pid}")])
        .status();
    assert!(
        sent.expect("a shell").success(),
        "{signal} was not delivered"
    );
}

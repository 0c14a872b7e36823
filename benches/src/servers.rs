//! Starts Redis, PostgreSQL and etcd in temporary directories, and stops them on drop.

use std::{
    env,
    ffi::OsStr,
    fs,
    io::{BufRead, BufReader},
    net::TcpListener,
    os::unix::{
        fs::{MetadataExt, chown},
        process::CommandExt,
    },
    path::PathBuf,
    process::{self, Child, Command, Stdio},
    time::{Duration, Instant},
};

use test_support::Server;
use tokio::time::sleep;

use crate::{
    Result,
    client::{Client, Kind},
    etcd::Etcd,
    relay::Relay,
};

#[derive(Clone, Copy, PartialEq)]
pub enum Network {
    Relay,
    Loopback,
}

/// One kind of lock with servers of its own. For etcd, the leader is the first node.
pub struct Subject {
    pub kind: Kind,
    pub nodes: Vec<Node>,
}

impl Subject {
    pub async fn start(kind: Kind, nodes: usize, network: Network) -> Result<Self> {
        let nodes = match kind {
            Kind::Postgres => vec![postgres(network).await?],
            Kind::Etcd => etcd(nodes, network).await?,
            _ => (0..nodes).map(|_| redis(network)).collect(),
        };
        Ok(Self { kind, nodes })
    }

    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.address.port).collect()
    }
}

pub struct Node {
    process: Process,
    address: Address,
}

enum Process {
    Redis(Server),
    /// The second field is the address at which etcd's other members reach this one.
    Other(
        Daemon,
        #[expect(dead_code, reason = "keeps the relay running")] Option<Address>,
    ),
}

impl Node {
    pub fn hang(&self) {
        match &self.process {
            Process::Redis(server) => server.pause(),
            Process::Other(daemon, _) => daemon.signal("STOP"),
        }
    }

    pub fn kill(&self) {
        match &self.process {
            Process::Redis(server) => server.kill(),
            Process::Other(daemon, _) => daemon.signal("KILL"),
        }
    }
}

/// The port at which a server is reached over a network.
struct Address {
    port: u16,
    _relay: Option<Relay>,
}

impl Address {
    fn of(port: u16, network: Network) -> Self {
        let relay = (network == Network::Relay).then(|| Relay::to(port));
        Self {
            port: relay.as_ref().map_or(port, |relay| relay.port),
            _relay: relay,
        }
    }
}

/// A Redis primary and its replica, behind an address that follows the primary.
pub struct Pair {
    pub address: Relay,
    pub primary: Server,
    pub replica: Server,
}

impl Pair {
    pub fn start() -> Self {
        let primary = Server::start_tcp(&["--repl-diskless-sync-delay", "0"]);
        let replica = Server::start_tcp(&[]);
        let port = primary.port();
        replica.command(&["REPLICAOF", "127.0.0.1", &port.to_string()]);
        Self {
            address: Relay::to(port),
            primary,
            replica,
        }
    }

    pub async fn attached(&self) -> Result<()> {
        until("the replica did not attach", async || {
            self.replica_says("link_status:up")
        })
        .await
    }

    /// Kills the primary, and promotes the replica after `outage`.
    pub async fn crash(&self, outage: Duration) -> Result<()> {
        self.primary.kill();
        sleep(outage).await;
        self.replica.command(&["REPLICAOF", "NO", "ONE"]);
        self.address.point_to(self.replica.port());
        Ok(())
    }

    /// Lets a new replica take over, and stops the old primary, as a managed service does during
    /// maintenance.
    pub async fn replace(&self) -> Result<()> {
        self.replica.restart();
        self.replica.follow(&self.primary).await;
        sleep(Duration::from_secs(3)).await;
        self.primary.command(&["FAILOVER"]);
        until("the replica was not promoted", async || {
            self.replica_says("role:master")
        })
        .await?;
        self.primary.kill();
        self.address.point_to(self.replica.port());
        Ok(())
    }

    pub async fn hand_over(&self) -> Result<()> {
        self.primary.command(&["FAILOVER"]);
        until("the replica was not promoted", async || {
            self.replica_says("role:master")
        })
        .await?;
        self.address.point_to(self.replica.port());
        Ok(())
    }

    fn replica_says(&self, text: &str) -> bool {
        self.replica.text(&["INFO", "replication"]).contains(text)
    }
}

fn redis(network: Network) -> Node {
    let server = Server::start_tcp(&[]);
    let port = server.port();
    Node {
        process: Process::Redis(server),
        address: Address::of(port, network),
    }
}

async fn postgres(network: Network) -> Result<Node> {
    let [initdb, postgres] = ["initdb", "postgres"].map(postgres_program);
    let (initdb, postgres, port) = (initdb.display(), postgres.display(), free_port()?);
    let script = format!(
        "{initdb} -D data -U bench -A trust --no-locale --no-sync && \
         exec {postgres} -D data -h 127.0.0.1 -p {port} -k ''"
    );
    // After SIGKILL, PostgreSQL would leave its shared memory behind.
    let daemon = Daemon::start(&script, "QUIT", port)?;
    let is_up = async || Client::connect(Kind::Postgres, vec![port]).await.is_ok();
    until("PostgreSQL did not start", is_up)
        .await
        .map_err(|error| daemon.explain(&error))?;
    Ok(Node {
        process: Process::Other(daemon, None),
        address: Address::of(port, network),
    })
}

async fn etcd(members: usize, network: Network) -> Result<Vec<Node>> {
    let url = |port| format!("http://127.0.0.1:{port}");
    let (mut plans, mut cluster) = (Vec::new(), Vec::new());
    for _ in 0..members {
        let (port, peer_port) = (free_port()?, free_port()?);
        let peer = Address::of(peer_port, network);
        cluster.push(format!("{port}={}", url(peer.port)));
        plans.push((port, peer_port, peer));
    }
    let (mut started, cluster) = (Vec::new(), cluster.join(","));
    for (port, peer_port, peer) in plans {
        let [clients, peers, advertised] = [port, peer_port, peer.port].map(url);
        let script = format!(
            "exec etcd --name {port} --data-dir data --initial-cluster {cluster} \
             --listen-client-urls {clients} --advertise-client-urls {clients} \
             --listen-peer-urls {peers} --initial-advertise-peer-urls {advertised}"
        );
        started.push((port, Daemon::start(&script, "KILL", port)?, peer));
    }
    let mut nodes = Vec::new();
    for (port, daemon, peer) in started {
        let is_up = async || Etcd::connect(port).await.is_ok();
        until("etcd did not start", is_up)
            .await
            .map_err(|error| daemon.explain(&error))?;
        let place = if Etcd::connect(port).await?.is_leader().await? {
            0
        } else {
            nodes.len()
        };
        let process = Process::Other(daemon, Some(peer));
        nodes.insert(
            place,
            Node {
                process,
                address: Address::of(port, network),
            },
        );
    }
    Ok(nodes)
}

/// A server under a shell. The shell stops it and removes its directory when this program ends,
/// however it ends.
struct Daemon {
    shell: Child,
    pid: String,
    directory: PathBuf,
}

impl Daemon {
    fn start(script: &str, stop_signal: &str, port: u16) -> Result<Self> {
        const NOBODY: u32 = 65534;
        let directory = env::temp_dir().join(format!("redlock-bench-{}-{port}", process::id()));
        fs::create_dir(&directory)?;
        let script = format!(
            "({script}) </dev/null >log 2>&1 & echo $!; cat; kill -{stop_signal} $!; wait; rm -r \"$0\""
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script])
            .arg(&directory)
            .current_dir(&directory)
            .process_group(0);
        // PostgreSQL refuses to run as root.
        if fs::metadata(&directory)?.uid() == 0 {
            chown(&directory, Some(NOBODY), Some(NOBODY))?;
            shell.uid(NOBODY).gid(NOBODY);
        }
        let mut shell = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut pid = String::new();
        BufReader::new(shell.stdout.take().expect("piped")).read_line(&mut pid)?;
        Ok(Self {
            shell,
            pid,
            directory,
        })
    }

    fn signal(&self, signal: &str) {
        let kill = Command::new("sh")
            .args(["-c", &format!("kill -{signal} {}", self.pid)])
            .status();
        assert!(
            kill.is_ok_and(|status| status.success()),
            "{signal} was not delivered"
        );
    }

    fn explain(&self, error: &impl std::fmt::Display) -> String {
        let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
        format!("{error}; its log:\n{log}")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // `wait` closes the shell's input first.
        let _ = self.shell.wait();
    }
}

/// Finds one of PostgreSQL's programs, which Debian keeps out of `PATH`.
fn postgres_program(name: &str) -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let programs = versions.map(|version| version.path().join("bin").join(name));
    programs
        .filter(|program| program.exists())
        .max()
        .unwrap_or_else(|| name.into())
}

/// The version of the server that a kind of lock runs on, or how to install that server.
pub fn server_version(kind: Kind) -> Result<String> {
    match kind {
        Kind::Postgres => version(postgres_program("postgres"), "postgresql"),
        Kind::Etcd => version("etcd", "etcd-server"),
        _ => {
            let program = env::var_os("REDIS_SERVER_BIN").unwrap_or("redis-server".into());
            version(program, "redis-server")
        }
    }
}

/// Those of `kinds` whose servers are installed.
pub fn installed(kinds: &[Kind]) -> Vec<Kind> {
    kinds
        .iter()
        .copied()
        .filter(|kind| server_version(*kind).is_ok())
        .collect()
}

/// The version number of `program`, or an error that names its Debian `package`.
pub fn version(program: impl AsRef<OsStr>, package: &str) -> Result<String> {
    let Ok(output) = Command::new(&program).arg("--version").output() else {
        let program = program.as_ref().display();
        return Err(format!("cannot run {program}; try `apt-get install {package}`").into());
    };
    let text = String::from_utf8(output.stdout)?;
    let number = text
        .split([' ', '=', '\n'])
        .find(|word| word.starts_with(char::is_numeric));
    Ok(number.unwrap_or("?").to_owned())
}

/// Waits until `condition` holds, or fails with `complaint` after a minute.
pub async fn until(complaint: &str, condition: impl AsyncFn() -> bool) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(60);
    while !tokio::time::timeout_at(end.into(), condition())
        .await
        .unwrap_or(false)
    {
        if Instant::now() >= end {
            return Err(complaint.into());
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

pub fn free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

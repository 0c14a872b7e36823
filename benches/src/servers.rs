//! Starts the servers of each kind of lock: Redis, PostgreSQL or etcd. They stop on drop.

use std::{env, ffi::OsStr, fs, net::TcpListener, path::PathBuf, process::Command};

use test_support::Server;

use crate::{
    Result,
    client::{Client, Kind},
    daemon::Daemon,
    etcd::Etcd,
    relay::Relay,
};

#[derive(Clone, Copy)]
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
    pub async fn start(kind: Kind, node_count: usize, network: Network) -> Result<Self> {
        let nodes = match kind {
            Kind::Postgres => vec![start_postgres(network).await?],
            Kind::Etcd => start_etcd(node_count, network).await?,
            _ => start_redis(node_count, network)?,
        };
        Ok(Self { kind, nodes })
    }

    /// Starts those of `kinds` that are installed, and can run on so many nodes.
    pub async fn start_all(
        kinds: &[Kind],
        node_count: usize,
        network: Network,
    ) -> Result<Vec<Self>> {
        let mut subjects = Vec::new();
        for kind in installed(kinds) {
            if kind.runs_on(node_count) {
                subjects.push(Self::start(kind, node_count, network).await?);
            }
        }
        Ok(subjects)
    }

    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.address.port).collect()
    }
}

pub struct Node {
    process: Process,
    address: Address,
    /// The address at which etcd's other members reach this one. Its relay must keep running.
    _peer_address: Option<Address>,
}

enum Process {
    Redis(Server),
    Other(Daemon),
}

impl Node {
    pub fn hang(&self) {
        match &self.process {
            Process::Redis(server) => server.pause(),
            Process::Other(daemon) => daemon.signal("STOP"),
        }
    }

    pub fn kill(&self) {
        match &self.process {
            Process::Redis(server) => server.kill(),
            Process::Other(daemon) => daemon.signal("KILL"),
        }
    }
}

/// The port at which a server is reached over a network.
struct Address {
    port: u16,
    _relay: Option<Relay>,
}

impl Address {
    fn of(port: u16, network: Network) -> Result<Self> {
        if let Network::Loopback = network {
            return Ok(Self { port, _relay: None });
        }

        let relay = Relay::to(port)?;
        Ok(Self {
            port: relay.port,
            _relay: Some(relay),
        })
    }
}

fn start_redis(node_count: usize, network: Network) -> Result<Vec<Node>> {
    let mut nodes = Vec::new();
    for _ in 0..node_count {
        let server = Server::start_tcp(&[]);
        nodes.push(Node {
            address: Address::of(server.port(), network)?,
            process: Process::Redis(server),
            _peer_address: None,
        });
    }
    Ok(nodes)
}

async fn start_postgres(network: Network) -> Result<Node> {
    let port = free_port()?;
    let script = format!(
        "{} -D data -U bench -A trust --no-locale --no-sync && \
         exec {} -D data -h 127.0.0.1 -p {port} -k ''",
        postgres_program("initdb").display(),
        postgres_program("postgres").display(),
    );

    // After SIGKILL, PostgreSQL would leave its shared memory behind.
    let daemon = Daemon::start(&script, "QUIT", port)?;
    let is_up = async || Client::connect(Kind::Postgres, vec![port]).await.is_ok();
    daemon.wait_until_up("PostgreSQL", is_up).await?;

    Ok(Node {
        process: Process::Other(daemon),
        address: Address::of(port, network)?,
        _peer_address: None,
    })
}

/// Starts a cluster of etcd, and returns its leader first.
async fn start_etcd(node_count: usize, network: Network) -> Result<Vec<Node>> {
    let mut members = Vec::new();
    for _ in 0..node_count {
        members.push(EtcdMember::plan(network)?);
    }

    // No member replies before a majority runs, so all are started before the first is awaited.
    let mut daemons = Vec::new();
    for member in &members {
        daemons.push(member.start(&members)?);
    }

    let mut nodes = Vec::new();
    for (member, daemon) in members.into_iter().zip(daemons) {
        let is_up = async || Etcd::connect(member.client_port).await.is_ok();
        daemon.wait_until_up("etcd", is_up).await?;

        let node = Node {
            process: Process::Other(daemon),
            address: Address::of(member.client_port, network)?,
            _peer_address: Some(member.peer_address),
        };
        let client = Etcd::connect(member.client_port).await?;
        if client.is_leader().await? {
            nodes.insert(0, node);
        } else {
            nodes.push(node);
        }
    }
    Ok(nodes)
}

/// The ports of a member of etcd. Its name is its `client_port`.
struct EtcdMember {
    client_port: u16,
    peer_port: u16,
    /// Leads to `peer_port`.
    peer_address: Address,
}

impl EtcdMember {
    fn plan(network: Network) -> Result<Self> {
        let peer_port = free_port()?;
        Ok(Self {
            client_port: free_port()?,
            peer_port,
            peer_address: Address::of(peer_port, network)?,
        })
    }

    fn start(&self, members: &[Self]) -> Result<Daemon> {
        let entries: Vec<_> = members.iter().map(Self::cluster_entry).collect();
        let cluster = entries.join(",");

        let name = self.client_port;
        let client_url = http_url(self.client_port);
        let peer_url = http_url(self.peer_port);
        let advertised_url = http_url(self.peer_address.port);
        let script = format!(
            "exec etcd --name {name} --data-dir data --initial-cluster {cluster} \
             --listen-client-urls {client_url} --advertise-client-urls {client_url} \
             --listen-peer-urls {peer_url} --initial-advertise-peer-urls {advertised_url}"
        );
        Daemon::start(&script, "KILL", self.client_port)
    }

    fn cluster_entry(&self) -> String {
        format!("{}={}", self.client_port, http_url(self.peer_address.port))
    }
}

fn http_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Finds one of PostgreSQL's programs, which Debian keeps out of `PATH`.
fn postgres_program(name: &str) -> PathBuf {
    let Ok(versions) = fs::read_dir("/usr/lib/postgresql") else {
        return name.into();
    };

    let programs = versions
        .flatten()
        .map(|version| version.path().join("bin").join(name));
    let newest = programs.filter(|program| program.exists()).max();
    newest.unwrap_or_else(|| name.into())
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
    let mut kinds = kinds.to_vec();
    kinds.retain(|&kind| server_version(kind).is_ok());
    kinds
}

/// The version number of `program`, or an error that names its Debian `package`.
pub fn version(program: impl AsRef<OsStr>, package: &str) -> Result<String> {
    let Ok(output) = Command::new(&program).arg("--version").output() else {
        let program = program.as_ref().display();
        return Err(format!("cannot run {program}; try `apt-get install {package}`").into());
    };

    let text = String::from_utf8(output.stdout)?;
    let mut words = text.split([' ', '=', '\n']);
    let number = words.find(|word| word.starts_with(char::is_numeric));
    Ok(number.unwrap_or("?").to_owned())
}

pub fn free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

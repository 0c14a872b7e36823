//! The floor: what the servers and the driver cost by themselves, written out by hand.
//!
//! Two kinds: the scripts of this protocol, and the bare `SET NX PX` and compare-and-delete of any Redlock.
//! Both go to all nodes at once, and the verdict falls at the majority. No validity, no queue of the
//! client's, no clean-up: nobody could use it as a lock.

use std::{ops::Range, sync::Arc, time::UNIX_EPOCH};

use futures::{StreamExt, stream::FuturesUnordered};
use redis::{
    AsyncConnectionConfig, Client, Cmd, IntoConnectionInfo, PushInfo, PushKind,
    aio::MultiplexedConnection, cmd, io::tcp::TcpSettings,
};
use tokio::sync::{Mutex, mpsc};

use test_support::Server;

macro_rules! script {
    ($($name:literal),+) => {
        concat!($(include_str!(concat!("../../src/scripts/", $name, ".lua"))),+)
    };
}

const REQUESTS: &str =
    script!("common", "locks", "permits", "enqueue", "confirm", "release", "batch");
const UNLOCK: &str =
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) end return 0";
const TTL: u64 = 10_000;
/// A deadline that is never missed: the year 2100.
const DEADLINE: u64 = 4_102_444_800_000;

/// A client by hand.
pub(crate) struct Floor {
    nodes: Vec<MultiplexedConnection>,
    requests: String,
    unlock: String,
    channel: String,
    told: Mutex<mpsc::UnboundedReceiver<()>>,
}

/// One resource's commands.
pub(crate) struct Commands {
    pub(crate) lock: Arc<Cmd>,
    pub(crate) unlock: Arc<Cmd>,
}

impl Floor {
    pub(crate) async fn connect(servers: &[Server], number: u32) -> Self {
        Self::connect_to(&servers.iter().map(Server::url).collect::<Vec<_>>(), number).await
    }

    pub(crate) async fn connect_to(urls: &[String], number: u32) -> Self {
        let channel = format!("redlock-fifo:{number:012x}");
        let (sender, told) = mpsc::unbounded_channel();
        let mut nodes = Vec::new();
        let mut shas = <[String; 2]>::default();
        for url in urls {
            let sender = sender.clone();
            let listen = move |push: PushInfo| {
                if push.kind == PushKind::Message {
                    let _ = sender.send(());
                }
                Ok::<(), redis::aio::SendError>(())
            };
            let info = format!("{url}?protocol=resp3").into_connection_info().expect("a url");
            let info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
            let client = Client::open(info).expect("a client");
            let config = AsyncConnectionConfig::new()
                .set_connection_timeout(None)
                .set_response_timeout(None)
                .set_push_sender(listen);
            let opened = client.get_multiplexed_async_connection_with_config(&config);
            let mut node = opened.await.expect("a node");
            node.subscribe(&channel).await.expect("a channel");
            for (sha, script) in shas.iter_mut().zip([REQUESTS, UNLOCK]) {
                let mut load = cmd("SCRIPT");
                load.arg("LOAD").arg(script);
                *sha = load.query_async(&mut node).await.expect("loaded");
            }
            nodes.push(node);
        }
        let [requests, unlock] = shas;
        let told = Mutex::new(told);
        Self { nodes, requests, unlock, channel, told }
    }

    /// The scripts of this protocol for `resource`.
    pub(crate) fn scripts(&self, resource: &str) -> Commands {
        self.scripts_of(resource, 0)
    }

    /// The same for one of several requests.
    pub(crate) fn scripts_of(&self, resource: &str, request: u64) -> Commands {
        let call = |name| self.call(name, &[(resource.to_owned(), request)], false, TTL);
        Commands { lock: call("enqueue"), unlock: call("release") }
    }

    /// One call that renews these leases, each of a name of its own.
    pub(crate) fn renewals(&self, leases: Range<u64>, ttl: u64) -> Arc<Cmd> {
        let leases: Vec<_> = leases.map(|lease| (format!("floor:{lease}"), lease)).collect();
        // A repair is a confirmation that also takes the vote the first time.
        self.call("repair", &leases, true, ttl)
    }

    /// One call that keeps these places in one line.
    pub(crate) fn keep_alives(&self, places: Range<u64>) -> Arc<Cmd> {
        let places: Vec<_> = places.map(|place| ("floor".to_owned(), place)).collect();
        self.call("enqueue", &places, true, TTL)
    }

    /// One call with the command `name` for each resource and request; `batch.lua` lists the arguments.
    fn call(&self, name: &str, requests: &[(String, u64)], has_number: bool, ttl: u64) -> Arc<Cmd> {
        let mut run = cmd("EVALSHA");
        run.arg(&self.requests).arg(4 * requests.len());
        for (resource, _) in requests {
            run.arg(resource);
            for suffix in ["queue", "waiters", "seq"] {
                run.arg(format!("{{{resource}}}:redlock-fifo:{suffix}"));
            }
        }
        run.arg(DEADLINE);
        // Calls are reused, so a place lasts for an hour. An odd stamp says that the client listens.
        let now = UNIX_EPOCH.elapsed().expect("after 1970").as_millis() as u64;
        let (hint, stamp) = ((now + 500) * 1000, (now + 3_600_000) | 1);
        for (_, request) in requests {
            let number = if has_number { ((1 << 50) + request).to_string() } else { String::new() };
            run.arg(name).arg(self.id(*request)).arg(number).arg(0);
            run.arg(hint).arg(ttl).arg(stamp).arg("");
        }
        run.into()
    }

    fn id(&self, request: u64) -> String {
        let client = self.channel.rsplit(':').next().expect("twelve digits");
        format!("{request:08x}-89ab-4cde-8f01-0123456789ab:{client}:{TTL}:floor:1700000000000")
    }

    /// The bare commands of any Redlock.
    pub(crate) fn bare(&self, resource: &str) -> Commands {
        let id = "0123456789abcdef0123";
        let mut lock = cmd("SET");
        lock.arg(resource).arg(id).arg("NX").arg("PX").arg(TTL);
        let mut unlock = cmd("EVALSHA");
        unlock.arg(&self.unlock).arg(1).arg(resource).arg(id);
        Commands { lock: lock.into(), unlock: unlock.into() }
    }

    /// Locks and releases.
    pub(crate) async fn cycle(&self, commands: &Commands) {
        self.round(&commands.lock).await;
        self.round(&commands.unlock).await;
    }

    /// Sends a command to all nodes and waits for a majority. The rest comes in in the background.
    pub(crate) async fn round(&self, cmd: &Arc<Cmd>) {
        let quorum = self.nodes.len() / 2 + 1;
        let call = |node: &MultiplexedConnection| {
            let (mut node, cmd) = (node.clone(), cmd.clone());
            // What a server refuses would cost too little.
            async move { node.send_packed_command(&cmd).await?.extract_error() }
        };
        let mut calls: FuturesUnordered<_> = self.nodes.iter().map(call).collect();
        for _ in 0..quorum {
            calls.next().await.expect("a call").expect("answered");
        }
        if !calls.is_empty() {
            tokio::spawn(async move { while calls.next().await.is_some() {} });
        }
    }

    /// The same, and waits for all.
    pub(crate) async fn full_round(&self, cmd: &Arc<Cmd>) {
        let call = |node: &MultiplexedConnection| {
            let (mut node, cmd) = (node.clone(), cmd.clone());
            async move { node.send_packed_command(&cmd).await.expect("answered") }
        };
        futures::future::join_all(self.nodes.iter().map(call)).await;
    }

    /// The same, but waits for none.
    pub(crate) fn post(&self, cmd: &Arc<Cmd>) {
        let call = |node: &MultiplexedConnection| {
            let (mut node, cmd) = (node.clone(), cmd.clone());
            async move { node.send_packed_command(&cmd).await.map(drop) }
        };
        tokio::spawn(futures::future::join_all(self.nodes.iter().map(call)));
    }

    /// Waits until a majority of the nodes has told of a vote.
    pub(crate) async fn told(&self) {
        let mut told = self.told.lock().await;
        for _ in 0..self.nodes.len() / 2 + 1 {
            told.recv().await.expect("connected");
        }
    }

    /// Takes what has been told meanwhile, `rest` messages.
    pub(crate) async fn drain(&self, rest: usize) {
        let mut told = self.told.lock().await;
        for _ in 0..rest {
            told.recv().await.expect("connected");
        }
    }
}

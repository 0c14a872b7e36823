//! The fake server: a lone server, a primary or a replica, a sentinel, or a member of a cluster.
//!
//! It knows the commands that this crate sends. Sentinels and clusters hold no elections: the test
//! promotes a replica, and then decides when each server learns of it.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use redis::Value;

use super::{
    lua::{self, Message},
    replication::ReplicationState,
    resp::{Response, bulk, count},
    store::{Outcome, Store},
};
use crate::{
    node::{
        codec::{Script, sha1},
        hash_slot,
    },
    runtime::{Clock, MEMORY_EPOCH_MILLIS, Rng},
};

/// A server's index in its [`Fleet`].
pub(crate) type ServerId = usize;

/// The port of every server.
pub(crate) const PORT: u16 = 6379;

/// The name under which sentinels know their primary.
pub(crate) const SERVICE: &str = "locks";

/// The name that always resolves to this server.
pub(crate) fn host_name(server: ServerId) -> String {
    format!("memory-{server}")
}

/// All servers of one network.
pub(crate) struct Fleet {
    pub(crate) clock: Clock,
    pub(crate) servers: Vec<Server>,
}

pub(crate) struct Server {
    pub(crate) mode: ServerMode,
    pub(crate) condition: Condition,
    pub(crate) store: Store,
    pub(crate) replication: ReplicationState,
    /// The primaries according to this sentinel or cluster member. A sentinel knows only one.
    pub(crate) view: Vec<Shard>,
    /// Whether this sentinel knows the others. After a reset, it has to meet them again.
    pub(crate) knows_peers: bool,
    /// How far the clock has been stepped, in microseconds, and how fast it runs, in millionths.
    pub(crate) step: i64,
    pub(crate) drift: i64,
    /// The clock's reading when the server started, in seconds.
    pub(crate) started: u64,
    /// Until then the server is busy with the last command.
    pub(crate) busy_until: Duration,
    pub(crate) refuses_writes: bool,
    /// How many scripts the server has run for locks and for operators.
    pub(crate) calls: u64,
    /// A command that scripts may not call, as on some managed services.
    pub(crate) denied_to_scripts: Option<&'static str>,
    /// The server whose host name the sentinels and the cluster announce for this one.
    pub(crate) announced_as: ServerId,
    pub(crate) run_id: u128,
    pub(crate) scripts: BTreeMap<String, Script>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerMode {
    Standalone,
    Sentinel,
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Running,
    Paused,
    /// The server refuses connections, but keeps its data.
    Unreachable,
    Stopped,
}

/// The primary of some hash slots.
#[derive(Clone, Debug)]
pub(crate) struct Shard {
    pub(crate) slots: Range<usize>,
    pub(crate) primary: ServerId,
    /// Rises with each failover.
    pub(crate) epoch: u64,
}

impl Server {
    /// The server's clock at the network's time `now`.
    pub(crate) fn micros(&self, now: Duration) -> u64 {
        let elapsed = now.as_micros() as i128 * (1_000_000 + i128::from(self.drift)) / 1_000_000;
        (i128::from(MEMORY_EPOCH_MILLIS) * 1000 + elapsed + i128::from(self.step)).max(0) as u64
    }

    pub(crate) fn millis(&self, now: Duration) -> i64 {
        (self.micros(now) / 1000) as i64
    }
}

impl Fleet {
    /// The time since the network was made.
    pub(crate) fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    pub(crate) fn is_running(&self, index: ServerId) -> bool {
        self.servers[index].condition == Condition::Running
    }

    /// Starts another server.
    pub(crate) fn add(&mut self, mode: ServerMode) -> ServerId {
        self.servers.push(Server {
            mode,
            condition: Condition::Stopped,
            store: Store::default(),
            replication: ReplicationState::new(),
            view: Vec::new(),
            knows_peers: true,
            step: 0,
            drift: 0,
            started: 0,
            busy_until: Duration::ZERO,
            refuses_writes: false,
            calls: 0,
            denied_to_scripts: None,
            announced_as: self.servers.len(),
            run_id: 0,
            scripts: BTreeMap::new(),
        });
        self.start(self.servers.len() - 1);
        self.servers.len() - 1
    }

    /// Starts a new process for a stopped server. It is empty, and is not a replica.
    pub(crate) fn start(&mut self, index: ServerId) {
        let now = self.now();
        let server = &mut self.servers[index];
        (server.store, server.replication) = (Store::default(), ReplicationState::new());
        (server.run_id, server.started) = (Rng.uuid().as_u128(), server.micros(now) / 1_000_000);
        (server.condition, server.busy_until) = (Condition::Running, Duration::ZERO);
        server.scripts.clear();
    }

    /// Starts a new process for a stopped primary, from an old copy of its keys. As in Redis, its
    /// replication ids then look like those of a promoted replica.
    #[cfg(test)]
    pub(crate) fn start_from(&mut self, index: ServerId, snapshot: Store) {
        let replication = std::mem::replace(
            &mut self.servers[index].replication,
            ReplicationState::new(),
        );
        self.start(index);
        (self.servers[index].store, self.servers[index].replication) = (snapshot, replication);
        self.promote(index);
    }

    /// Runs a client's command. Returns the reply, and the messages that a script has published.
    pub(crate) fn execute(
        &mut self,
        index: ServerId,
        words: &[&str],
        subscribers: impl Fn(&str) -> usize,
    ) -> (Response, Vec<Message>) {
        self.replicate();
        let now = self.now();
        let server = &mut self.servers[index];
        let reply = match (server.mode, words) {
            (_, ["HELLO" | "AUTH" | "CLIENT", ..]) => Ok(Value::Okay),
            (_, ["INFO", section]) => Ok(bulk(server.info(section, now))),
            (ServerMode::Sentinel, ["SENTINEL", words @ ..]) => self.sentinel(index, words),
            (ServerMode::Sentinel, _) => Err("ERR unknown command".to_owned()),
            (ServerMode::Cluster, ["CLUSTER", "SLOTS"]) => Ok(self.cluster_slots(index)),
            (ServerMode::Cluster, ["CLUSTER", "MYID"]) => Ok(member_id(index)),
            (_, ["TIME"]) => Ok(lua::time(server.micros(now))),
            (_, ["WAIT", _, _]) => Ok(count(self.prompt_replicas(index))),
            (_, ["SCRIPT", "LOAD", code]) => server.load(code),
            (_, ["SCRIPT", "FLUSH"]) => {
                server.scripts.clear();
                Ok(Value::Okay)
            }
            (_, ["EVALSHA", hash, call @ ..]) => match self.script(index, hash, call) {
                Ok(script) => {
                    let (micros, denied) = (
                        self.servers[index].micros(now),
                        self.servers[index].denied_to_scripts,
                    );
                    let command = |words: &[&str]| self.access(index, now, words);
                    return lua::run(script, call, micros, denied, subscribers, command);
                }
                Err(error) => Err(error),
            },
            (_, [_, key, ..]) => self
                .route(index, key)
                .and_then(|()| self.access(index, now, words).map_err(str::to_owned)),
            _ => self.access(index, now, words).map_err(str::to_owned),
        };
        (reply, Vec::new())
    }

    /// The script that `EVALSHA hash call…` runs, if this server may run it.
    fn script(&mut self, index: ServerId, hash: &str, call: &[&str]) -> Result<Script, String> {
        if let [keys, key, ..] = call
            && *keys != "0"
        {
            self.route(index, key)?;
        }
        let server = &mut self.servers[index];
        let script = *server
            .scripts
            .get(hash)
            .ok_or("NOSCRIPT No matching script")?;
        server.calls += u64::from(!matches!(script, Script::Handshake | Script::Term));
        Ok(script)
    }

    /// Runs a command on a server's keys, and replicates it if it has changed them.
    pub(super) fn access(&mut self, index: ServerId, now: Duration, words: &[&str]) -> Outcome {
        let server = &mut self.servers[index];
        let (is_write, millis) = (Store::is_write(words), server.millis(now));
        if is_write && server.replication.primary.is_some() {
            return Err("READONLY You can't write against a read only replica.");
        }
        if is_write && server.refuses_writes {
            return Err("MISCONF Errors writing to the AOF file");
        }
        let reply = server.store.command(millis, words)?;
        if is_write && (words[0] == "ZADD" || !matches!(reply, Value::Nil | Value::Int(0))) {
            self.propagate(index, millis, words);
        }
        Ok(reply)
    }

    /// Redirects a command if the server is in a cluster, and does not serve the hash slot of
    /// `key`.
    fn route(&self, index: ServerId, key: &str) -> Result<(), String> {
        let server = &self.servers[index];
        let mut view = server
            .view
            .iter()
            .filter(|_| server.mode == ServerMode::Cluster);
        match view.find(|shard| shard.primary != index && shard.slots.contains(&hash_slot(key))) {
            Some(shard) => Err(format!(
                "MOVED {} {}:{PORT}",
                hash_slot(key),
                host_name(shard.primary)
            )),
            None => Ok(()),
        }
    }

    fn sentinel(&self, index: ServerId, words: &[&str]) -> Response {
        let server = &self.servers[index];
        let sentinels = self
            .servers
            .iter()
            .filter(|other| other.mode == ServerMode::Sentinel);
        let others = if server.knows_peers {
            sentinels.count() - 1
        } else {
            0
        };
        match (words, server.view.first()) {
            (["myid"], _) => Ok(member_id(index)),
            (["get-master-addr-by-name", SERVICE], Some(shard)) => Ok(Value::Array(vec![
                self.announced(shard.primary),
                bulk(PORT),
            ])),
            (["get-master-addr-by-name", _], _) => Ok(Value::Nil),
            (["master", SERVICE], Some(shard)) => {
                let fields = [
                    [bulk("ip"), self.announced(shard.primary)],
                    [bulk("port"), bulk(PORT)],
                    [
                        bulk("runid"),
                        bulk(format!("{:040x}", self.servers[shard.primary].run_id)),
                    ],
                    [bulk("config-epoch"), bulk(shard.epoch)],
                    [bulk("num-other-sentinels"), bulk(others)],
                ];
                Ok(Value::Array(fields.concat()))
            }
            _ => Err("ERR No such master with that name".to_owned()),
        }
    }

    fn cluster_slots(&self, index: ServerId) -> Value {
        let member = |it| Value::Array(vec![self.announced(it), count(PORT.into()), member_id(it)]);
        let range = |Shard { slots, primary, .. }: &Shard| {
            let replicas = self.servers[*primary].replication.replicas.keys().copied();
            let head = [count(slots.start), count(slots.end - 1), member(*primary)];
            Value::Array(head.into_iter().chain(replicas.map(member)).collect())
        };
        Value::Array(self.servers[index].view.iter().map(range).collect())
    }

    fn announced(&self, server: ServerId) -> Value {
        bulk(host_name(self.servers[server].announced_as))
    }
}

/// The id of a sentinel or of a cluster's member, which outlasts a restart.
fn member_id(server: ServerId) -> Value {
    bulk(format!("{server:040x}"))
}

impl Server {
    fn info(&self, section: &str, now: Duration) -> String {
        match section {
            "server" => {
                let (mode, run_id) = (format!("{:?}", self.mode).to_lowercase(), self.run_id);
                let uptime = self.millis(now) / 1000 - self.started as i64;
                format!(
                    "redis_version:7.0.0\r\nredis_mode:{mode}\r\nrun_id:{run_id:040x}\r\n\
                     uptime_in_seconds:{uptime}\r\n"
                )
            }
            "replication" => self.replication.info(now),
            "stats" => format!(
                "sync_full:{}\r\nsync_partial_ok:0\r\n",
                self.replication.syncs
            ),
            _ => String::new(),
        }
    }

    fn load(&mut self, code: &str) -> Response {
        let script = Script::ALL
            .into_iter()
            .find(|script| code.starts_with(script.code()));
        let script = script.ok_or("ERR memory nodes run only the scripts of redlock-fifo")?;
        let hash = if code == script.code() {
            script.hash().to_owned()
        } else {
            sha1(code)
        };
        self.scripts.insert(hash.clone(), script);
        Ok(bulk(hash))
    }
}

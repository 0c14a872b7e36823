//! The commands that the fake servers know, which are those that this crate sends.
//!
//! Sentinels and clusters hold no elections: the test promotes a replica, and then decides when
//! each server learns of it.

use std::time::Duration;

use redis::Value;

use super::{
    lua::{self, Message},
    resp::{Response, bulk, count},
    server::{
        Fleet, PORT, ReplicationState, SERVICE, Server, ServerId, ServerMode, Shard, host_name,
    },
    store::{Outcome, Store},
};
use crate::node::{
    codec::{Script, sha1},
    hash_slot,
};

impl Fleet {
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

impl ReplicationState {
    /// The reply to `INFO replication`.
    fn info(&self, now: Duration) -> String {
        let Self { id, offset, .. } = self;
        let role = if self.primary.is_some() {
            "slave"
        } else {
            "master"
        };
        let mut info = format!(
            "role:{role}\r\nconnected_slaves:{}\r\n",
            self.replicas.len()
        );
        for (index, (replica, (offset, heard))) in self.replicas.iter().enumerate() {
            let (ip, lag) = (host_name(*replica), now.saturating_sub(*heard).as_secs());
            info += &format!(
                "slave{index}:ip={ip},port={PORT},state=online,offset={offset},lag={lag}\r\n"
            );
        }
        let (former, backlog) = (
            self.former.unwrap_or_default().0,
            u8::from(self.has_backlog),
        );
        info + &format!(
            "master_replid:{id:040x}\r\nmaster_replid2:{former:040x}\r\n\
             master_repl_offset:{offset}\r\nrepl_backlog_active:{backlog}\r\n"
        )
    }
}

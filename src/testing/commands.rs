//! The commands that the fake servers know, which are those that this crate sends.
//!
//! Sentinels and clusters hold no elections: the test promotes a replica, and then decides when
//! each server learns of it.

use std::time::Duration;

use redis::Value;

use super::{
    lua::{self, Loaded, Message},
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
    /// `subscribers` returns how many clients listen on a channel of this server.
    pub(crate) fn execute(
        &mut self,
        index: ServerId,
        words: &[&str],
        subscribers: impl Fn(&str) -> usize,
    ) -> (Response, Vec<Message>) {
        self.replicate();
        let now = self.now();

        if let ["EVALSHA", hash, call @ ..] = words
            && self.servers[index].mode != ServerMode::Sentinel
        {
            return self.evalsha(index, now, hash, call, subscribers);
        }
        (self.plain_command(index, now, words), Vec::new())
    }

    /// Runs `EVALSHA hash call…`, where `call` has the number of keys, the keys and the arguments.
    fn evalsha(
        &mut self,
        index: ServerId,
        now: Duration,
        hash: &str,
        call: &[&str],
        subscribers: impl Fn(&str) -> usize,
    ) -> (Response, Vec<Message>) {
        let loaded = match self.find_script(index, hash, call) {
            Ok(loaded) => loaded,
            Err(refusal) => return (Err(refusal), Vec::new()),
        };

        let server = &mut self.servers[index];

        // Tests count the calls that locks cost, so connecting and background refreshes are left
        // out.
        if !matches!(loaded.script, Script::Handshake | Script::Term) {
            server.calls += 1;
        }

        let micros = server.micros(now);
        let denied = server.denied_to_scripts;
        let access = |words: &[&str]| self.access(index, now, words);
        lua::run(loaded, call, micros, denied, subscribers, access)
    }

    /// The script that `EVALSHA hash call…` runs, if this server may run it.
    fn find_script(&self, index: ServerId, hash: &str, call: &[&str]) -> Result<Loaded, String> {
        if let [key_count, first_key, ..] = call
            && *key_count != "0"
        {
            self.check_slot(index, first_key)?;
        }

        let script = self.servers[index].scripts.get(hash);
        Ok(*script.ok_or("NOSCRIPT No matching script")?)
    }

    /// Replies to a command that runs no script.
    fn plain_command(&mut self, index: ServerId, now: Duration, words: &[&str]) -> Response {
        let server = &mut self.servers[index];
        match (server.mode, words) {
            (_, ["HELLO" | "AUTH" | "CLIENT", ..]) => Ok(Value::Okay),
            (_, ["INFO", section]) => Ok(bulk(server.info(section, now))),

            // A sentinel has no keys, and knows none of the commands below.
            (ServerMode::Sentinel, ["SENTINEL", words @ ..]) => self.sentinel(index, words),
            (ServerMode::Sentinel, _) => Err("ERR unknown command".to_owned()),

            (ServerMode::Cluster, ["CLUSTER", "SLOTS"]) => Ok(self.cluster_slots(index)),
            (ServerMode::Cluster, ["CLUSTER", "MYID"]) => Ok(member_id(index)),

            (_, ["TIME"]) => Ok(lua::time(server.micros(now))),
            (_, ["WAIT", _, _]) => Ok(count(self.prompt_replicas(index))),
            (_, ["SCRIPT", "LOAD", code]) => server.load_script(code),
            (_, ["SCRIPT", "FLUSH"]) => {
                server.scripts.clear();
                Ok(Value::Okay)
            }

            _ => {
                if let [_name, key, ..] = words {
                    self.check_slot(index, key)?;
                }
                self.access(index, now, words).map_err(str::to_owned)
            }
        }
    }

    /// Runs a command on a server's keys, and replicates it if it has changed them.
    pub(super) fn access(&mut self, index: ServerId, now: Duration, words: &[&str]) -> Outcome {
        let server = &mut self.servers[index];
        let millis = server.millis(now);
        if !Store::is_write(words) {
            return server.store.command(millis, words);
        }

        if server.replication.primary.is_some() {
            return Err("READONLY You can't write against a read only replica.");
        }
        if server.refuses_writes {
            return Err("MISCONF Errors writing to the AOF file");
        }

        // The replicas keep an expired key until they are told to delete it.
        if let [_name, key, ..] = *words
            && server.store.has_expired(millis, key)
        {
            server.store.delete(key);
            self.propagate(index, millis, &["DEL", key]);
        }
        let reply = self.servers[index].store.command(millis, words)?;

        // `ZADD` counts only new members, so it replies 0 even if it has changed a score.
        let reports_change = !matches!(reply, Value::Nil | Value::Int(0));
        if reports_change || matches!(words, ["ZADD", ..]) {
            self.propagate(index, millis, words);
        }
        Ok(reply)
    }

    /// Fails with a redirection if the server is in a cluster, and believes that another member
    /// serves the hash slot of `key`.
    fn check_slot(&self, index: ServerId, key: &str) -> Result<(), String> {
        let server = &self.servers[index];
        if server.mode != ServerMode::Cluster {
            return Ok(());
        }

        let slot = hash_slot(key);
        for shard in &server.view {
            if shard.primary != index && shard.slots.contains(&slot) {
                let owner = host_name(shard.primary);
                return Err(format!("MOVED {slot} {owner}:{PORT}"));
            }
        }
        Ok(())
    }

    /// Replies to `SENTINEL words…` from this sentinel's view, which may be out of date.
    fn sentinel(&self, index: ServerId, words: &[&str]) -> Response {
        let monitored = self.servers[index].view.first();
        match (words, monitored) {
            (["myid"], _) => Ok(member_id(index)),
            (["get-master-addr-by-name", SERVICE], Some(shard)) => {
                let host = self.announced_host(shard.primary);
                Ok(Value::Array(vec![host, bulk(PORT)]))
            }
            (["get-master-addr-by-name", _], _) => Ok(Value::Nil),
            (["master", SERVICE], Some(shard)) => Ok(self.sentinel_master(index, shard)),
            _ => Err("ERR No such master with that name".to_owned()),
        }
    }

    /// The reply to `SENTINEL master`: a flat list of fields and their values.
    fn sentinel_master(&self, index: ServerId, shard: &Shard) -> Value {
        let is_sentinel = |server: &&Server| server.mode == ServerMode::Sentinel;
        let other_sentinels = if self.servers[index].knows_peers {
            self.servers.iter().filter(is_sentinel).count() - 1
        } else {
            0
        };
        let run_id = format!("{:040x}", self.servers[shard.primary].run_id);

        let fields = [
            [bulk("ip"), self.announced_host(shard.primary)],
            [bulk("port"), bulk(PORT)],
            [bulk("runid"), bulk(run_id)],
            [bulk("config-epoch"), bulk(shard.epoch)],
            [bulk("num-other-sentinels"), bulk(other_sentinels)],
        ];
        Value::Array(fields.concat())
    }

    /// The reply to `CLUSTER SLOTS`. Each shard has its first and last slot, its primary, and then
    /// its replicas.
    fn cluster_slots(&self, index: ServerId) -> Value {
        let mut ranges = Vec::new();
        for shard in &self.servers[index].view {
            let mut range = vec![count(shard.slots.start), count(shard.slots.end - 1)];
            range.push(self.cluster_member(shard.primary));
            for &replica in self.servers[shard.primary].replication.replicas.keys() {
                range.push(self.cluster_member(replica));
            }
            ranges.push(Value::Array(range));
        }
        Value::Array(ranges)
    }

    /// A server's host, port and id, as `CLUSTER SLOTS` lists them.
    fn cluster_member(&self, server: ServerId) -> Value {
        let host = self.announced_host(server);
        Value::Array(vec![host, count(PORT.into()), member_id(server)])
    }

    fn announced_host(&self, server: ServerId) -> Value {
        bulk(host_name(self.servers[server].announced_as))
    }
}

impl Server {
    /// The reply to `INFO section`, with only the fields that clients read.
    fn info(&self, section: &str, now: Duration) -> String {
        match section {
            "server" => {
                let mode = format!("{:?}", self.mode).to_lowercase();
                let run_id = self.run_id;
                let uptime = self.millis(now) / 1000 - self.started as i64;
                format!(
                    "redis_version:7.0.0\r\nredis_mode:{mode}\r\nrun_id:{run_id:040x}\r\n\
                     uptime_in_seconds:{uptime}\r\n"
                )
            }
            "replication" => self.replication.info(now),
            "stats" => {
                let syncs = self.replication.syncs;
                format!("sync_full:{syncs}\r\nsync_partial_ok:0\r\n")
            }
            _ => String::new(),
        }
    }

    /// `SCRIPT LOAD`, for the crate's own scripts. Returns the hash of `code`.
    fn load_script(&mut self, code: &str) -> Response {
        let loaded =
            Loaded::parse(code).ok_or("ERR memory nodes run only the scripts of redlock-fifo")?;

        // The hash of a script that is not pinned is known, and costly to compute without optimization.
        let hash = match loaded.incarnation {
            0 => loaded.script.hash().to_owned(),
            _ => sha1(code),
        };

        self.scripts.insert(hash.clone(), loaded);
        Ok(bulk(hash))
    }
}

impl ReplicationState {
    /// The reply to `INFO replication`.
    fn info(&self, now: Duration) -> String {
        let role = match self.primary {
            Some(_) => "slave",
            None => "master",
        };
        let replica_count = self.replicas.len();
        let mut info = format!("role:{role}\r\nconnected_slaves:{replica_count}\r\n");

        for (index, (&replica, last)) in self.replicas.iter().enumerate() {
            let ip = host_name(replica);
            let offset = last.offset;
            let lag = now.saturating_sub(last.heard_at).as_secs();
            info += &format!(
                "slave{index}:ip={ip},port={PORT},state=online,offset={offset},lag={lag}\r\n"
            );
        }

        let Self { id, offset, .. } = self;
        let former_id = self.former.map_or(0, |former| former.id);
        let backlog = u8::from(self.has_backlog);
        info += &format!(
            "master_replid:{id:040x}\r\nmaster_replid2:{former_id:040x}\r\n\
             master_repl_offset:{offset}\r\nrepl_backlog_active:{backlog}\r\n"
        );
        info
    }
}

/// The id of a sentinel or of a cluster's member, which outlasts a restart.
fn member_id(server: ServerId) -> Value {
    bulk(format!("{server:040x}"))
}

//! A server's identity, as reported by `INFO`.

use std::time::Duration;

use redis::{RedisResult, Value};

use crate::{
    error::{NodeError, WrongServer},
    node::fault,
    time::Time,
};

/// The oldest supported version.
const OLDEST: (u32, u32) = (6, 2);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// Identifies this run of the server; `None` if the server reports no run id.
    pub(super) run_id: Option<String>,
    uptime: Uptime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Uptime {
    /// The wall clock was set back to before the server started.
    Negative,
    Seconds(u64),
    /// The server reports no uptime, and is treated as just started.
    Unsaid,
}

impl Identity {
    /// Parses the *server* and *replication* sections, and rejects a server that cannot be a node.
    pub(super) fn of(
        server: RedisResult<Value>,
        replication: RedisResult<Value>,
    ) -> Result<Self, NodeError> {
        let server = info_text(&readable(server)?)?;
        let replication = info_text(&readable(replication)?)?;
        let server = |key| field(&server, key);
        let version = server("redis_version").ok_or(WrongServer::NotRedis)?;
        let valkey = server("valkey_version").is_some() || server("server_name") == Some("valkey");
        if !valkey && parse_version(version) < Some(OLDEST) {
            let version = Some(version).filter(|version| is_version(version)).unwrap_or("unknown");
            return Err(WrongServer::TooOld { version: version.to_owned() }.into());
        }
        // Valkey 8 renamed this field.
        match server("redis_mode").or_else(|| server("server_mode")) {
            Some("cluster") => return Err(WrongServer::ClusterNode.into()),
            // A sentinel speaks the protocol but stores no keys.
            Some("sentinel") => return Err(WrongServer::NotRedis.into()),
            _ => {}
        }
        if matches!(field(&replication, "role"), Some("slave" | "replica")) {
            return Err(WrongServer::Replica.into());
        }
        let uptime = server("uptime_in_seconds").and_then(|uptime| uptime.parse::<i64>().ok());
        let uptime =
            uptime.map(|uptime| u64::try_from(uptime).map_or(Uptime::Negative, Uptime::Seconds));
        Ok(Self {
            run_id: server("run_id").map(str::to_owned),
            uptime: uptime.unwrap_or(Uptime::Unsaid),
        })
    }

    /// The latest time at which the server can have started. The uptime counts whole wall-clock seconds, and `into` is
    /// how far into the current second the server answered.
    pub(super) fn up_since(&self, received: Time, into: Duration) -> Time {
        match self.uptime {
            Uptime::Seconds(seconds) => {
                let up = Duration::from_secs(seconds) + into;
                received.minus(up.saturating_sub(SECOND))
            }
            Uptime::Unsaid | Uptime::Negative => received,
        }
    }

    /// The earliest time at which the server can have started. The server answered after `sent`, and a new second may
    /// have begun between its reports of the uptime and the time.
    pub(super) fn earliest_start(&self, sent: Time, received: Time, into: Duration) -> Time {
        match self.uptime {
            Uptime::Seconds(seconds) => sent.minus(Duration::from_secs(seconds) + into + SECOND),
            Uptime::Unsaid => self.up_since(received, into),
            Uptime::Negative => Time::default(),
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

/// Whether this reply to `INFO server` comes from the run `run_id`.
pub(in crate::node) fn is_from_run(reply: &Value, run_id: &str) -> bool {
    info_text(reply).is_ok_and(|server| field(&server, "run_id") == Some(run_id))
}

fn readable(reply: RedisResult<Value>) -> Result<Value, NodeError> {
    reply.map_err(|error| fault::missing(&error, "info"))
}

pub(super) fn info_text(reply: &Value) -> Result<String, NodeError> {
    match reply {
        // The reply includes the path of the server's binary, which need not be UTF-8.
        Value::BulkString(bytes) => Ok(String::from_utf8_lossy(bytes).into_owned()),
        Value::VerbatimString { text, .. } => Ok(text.clone()),
        _ => Err(WrongServer::NotRedis.into()),
    }
}

pub(super) fn field<'a>(info: &'a str, key: &str) -> Option<&'a str> {
    let mut fields = info.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(name, _)| *name == key).map(|(_, value)| value.trim())
}

fn parse_version(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

fn is_version(text: &str) -> bool {
    let sound = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
    text.len() <= 32 && text.bytes().all(sound)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn too_old(version: &str) -> NodeError {
        WrongServer::TooOld { version: version.to_owned() }.into()
    }

    const SERVER: &str = "# Server\r\nredis_version:7.0.15\r\nredis_mode:standalone\r\n\
        run_id:0123abcd\r\nexecutable:/usr/bin/a:b\r\nuptime_in_seconds:31\r\n";
    const MASTER: &str = "# Replication\r\nrole:master\r\n";

    fn bulk(text: &str) -> RedisResult<Value> {
        Ok(Value::BulkString(text.as_bytes().to_vec()))
    }

    fn identity(server: &str, replication: &str) -> Result<Identity, NodeError> {
        Identity::of(bulk(server), bulk(replication))
    }

    #[test]
    fn a_master_is_known_by_its_run_and_uptime() {
        let found = identity(SERVER, MASTER).expect("a node");
        assert_eq!(found.run_id.as_deref(), Some("0123abcd"));
        let now = Time::default().plus(Duration::from_secs(100));
        assert_eq!(now.since(found.up_since(now, Duration::ZERO)), Duration::from_secs(30));
    }

    #[test]
    fn a_server_never_seems_to_have_started_before_it_did() {
        let now = Time::default().plus(Duration::from_secs(100));
        for server in [
            SERVER.replace(":31", ":0"),
            SERVER.replace(":31", ":-4"),
            SERVER.replace("uptime", "up"),
        ] {
            assert_eq!(
                identity(&server, MASTER).expect("a node").up_since(now, Duration::ZERO),
                now
            );
        }
    }

    #[test]
    fn a_server_that_cannot_be_a_node_is_told_apart() {
        let cases = [
            (SERVER.replace("7.0.15", "6.0.16"), MASTER, too_old("6.0.16")),
            (SERVER.replace("7.0.15", "hunter 2"), MASTER, too_old("unknown")),
            (SERVER.replace("redis_version", "x"), MASTER, WrongServer::NotRedis.into()),
            (SERVER.replace("standalone", "cluster"), MASTER, WrongServer::ClusterNode.into()),
            (SERVER.replace("standalone", "sentinel"), MASTER, WrongServer::NotRedis.into()),
            (SERVER.to_owned(), "role:slave\r\n", WrongServer::Replica.into()),
        ];
        for (server, replication, expected) in cases {
            assert_eq!(identity(&server, replication), Err(expected), "{server}");
        }
        for version in ["6.2.0", "6.2", "8.0.0-rc1", "10.1"] {
            assert!(identity(&SERVER.replace("7.0.15", version), MASTER).is_ok(), "{version}");
        }
        let valkey = SERVER.replace("7.0.15", "x") + "valkey_version:9.0.0\r\n";
        let valkey = valkey.replace("redis_mode", "server_mode");
        assert!(identity(&valkey, MASTER).is_ok());
        let cluster = valkey.replace("standalone", "cluster");
        assert_eq!(identity(&cluster, MASTER), Err(WrongServer::ClusterNode.into()));
    }
}

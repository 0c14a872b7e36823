//! What a server reports about itself in `INFO`: its identity, its replication, and whether it
//! evicts keys.

use std::{str::FromStr, time::Duration};

use redis::{Cmd, RedisResult, Value, cmd};

use super::{error, timing::SILENT_REPLICA};
use crate::{error::Cause, proto::time::Time};

/// The command that requests one section of `INFO`.
pub(super) fn command(section: &str) -> Cmd {
    let mut info = cmd("INFO");
    info.arg(section);
    info
}

/// What a server reports of its replication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replication {
    pub(crate) is_primary: bool,
    /// Names the stream of writes that the server makes or follows.
    pub(crate) id: String,
    /// The stream that the server followed before it was promoted.
    pub(crate) former_id: Option<String>,
    /// The current offset in the stream.
    pub(crate) offset: u64,
    pub(crate) replicas: Vec<Replica>,
    /// Whether the server has had a replica lately, or a backup.
    pub(crate) has_backlog: bool,
    /// See [`attachments`]; `None` if they were not read, or are hidden.
    pub(crate) attachments: Option<String>,
}

/// A replica, as its primary sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replica {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// How much of the stream it has acknowledged.
    pub(crate) offset: u64,
    /// Whether it is online, and has acknowledged anything lately.
    pub(crate) is_heard: bool,
}

impl Replication {
    /// Whether the server has a replica, or has been one.
    pub(crate) fn has_peers(&self) -> bool {
        self.former_id.is_some() || !self.replicas.is_empty()
    }

    pub(super) fn heard_replicas(&self) -> usize {
        let heard = self.replicas.iter().filter(|replica| replica.is_heard);
        heard.count()
    }

    /// Whether every attached replica has acknowledged the stream up to `offset`.
    pub(super) fn has_spread(&self, offset: u64) -> bool {
        self.replicas.iter().all(|replica| replica.offset >= offset)
    }
}

/// The oldest supported version.
const OLDEST: (u32, u32) = (6, 0);

/// A server's identity, as reported by `INFO`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// Identifies this incarnation of the server; `None` if the server reports no run id.
    pub(super) run_id: Option<String>,
    uptime: Uptime,
    pub(super) is_in_cluster: bool,
    pub(super) is_replica: bool,
    pub(super) replication: Option<Replication>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Uptime {
    /// The wall clock was set back to before the server started.
    Negative,
    Seconds(u64),
    /// The server reports no uptime, and is treated as just started.
    Unreported,
}

impl Uptime {
    /// Reads the uptime from the section *server*.
    fn of(server: &str) -> Self {
        let Some(seconds) = number_field::<i64>(server, "uptime_in_seconds") else {
            return Self::Unreported;
        };
        u64::try_from(seconds).map_or(Self::Negative, Self::Seconds)
    }
}

impl Identity {
    /// Parses the *server* and *replication* sections, and rejects a server that cannot be a node.
    pub(super) fn of(
        server: RedisResult<Value>,
        replication: RedisResult<Value>,
    ) -> Result<Self, Cause> {
        let server = text(&error::required(server, "info")?)?;
        let replication = error::required(replication, "info")?;
        check_version(&server)?;

        // Valkey 8 renamed this field.
        let mode = field(&server, "redis_mode").or_else(|| field(&server, "server_mode"));
        if mode == Some("sentinel") {
            return Err(error::unsupported(
                "the server is a sentinel (use a redis+sentinel:// URL)",
            ));
        }

        // A service may hide this section. Another command's reply must not pass for that, or a primary
        // with replicas would count as a lone server. Without a run id, the client follows none anyway.
        let replication = text(&replication)?;
        let run_id = field(&server, "run_id");
        let is_section =
            replication.contains("# Replication") || field(&replication, "role").is_some();
        if run_id.is_some() && !is_section && !replication.trim().is_empty() {
            return Err(Cause::Garbled);
        }
        Ok(Self {
            run_id: run_id.map(str::to_owned),
            uptime: Uptime::of(&server),
            is_in_cluster: mode == Some("cluster"),
            is_replica: matches!(field(&replication, "role"), Some("slave" | "replica")),
            // Without a run id, no failover can be noticed, so the replication is of no use.
            replication: run_id.and(parse_replication(&replication)),
        })
    }

    pub(super) fn has_uptime(&self) -> bool {
        self.uptime != Uptime::Unreported
    }

    /// The latest time at which the server can have started. `into_second` is how far into the
    /// current wall-clock second the server replied.
    pub(super) fn latest_start(&self, received: Time, into_second: Duration) -> Time {
        let Uptime::Seconds(seconds) = self.uptime else {
            return received;
        };

        // The uptime counts whole wall-clock seconds, and the server may have started at the very
        // end of the first one.
        let since_first_second = Duration::from_secs(seconds) + into_second;
        received.minus(since_first_second.saturating_sub(SECOND))
    }

    /// The earliest time at which the server can have started, if it replied between `sent` and
    /// `received`. `into_second` is how far into the current wall-clock second it replied.
    pub(super) fn earliest_start(&self, sent: Time, received: Time, into_second: Duration) -> Time {
        match self.uptime {
            Uptime::Seconds(seconds) => {
                // A new second may have begun between the reports of the uptime and the time.
                let longest_uptime = Duration::from_secs(seconds) + into_second + SECOND;
                sent.minus(longest_uptime)
            }
            // A server that hides its uptime counts as just started.
            Uptime::Unreported => received,
            // The server's clock was set back, so the server may be of any age.
            Uptime::Negative => Time::default(),
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

/// Parses a reply to `INFO replication`. Returns `None` if fields are missing, as on some managed
/// services.
pub(super) fn replication(reply: &Value) -> Option<Replication> {
    parse_replication(&text(reply).ok()?)
}

/// Parses the text of the section *replication*.
fn parse_replication(info: &str) -> Option<Replication> {
    // This id is all zeros unless the server has followed another stream.
    let former_id = field(info, "master_replid2")?;
    let has_former_id = former_id.bytes().any(|digit| digit != b'0');

    Some(Replication {
        is_primary: field(info, "role")? == "master",
        id: field(info, "master_replid")?.to_owned(),
        former_id: has_former_id.then(|| former_id.to_owned()),
        offset: number_field(info, "master_repl_offset")?,
        replicas: info.lines().filter_map(parse_replica).collect(),
        has_backlog: field(info, "repl_backlog_active") == Some("1"),
        attachments: None,
    })
}

/// Parses a line such as `slave0:ip=10.0.0.1,port=6380,state=online,offset=56,lag=0`. Returns
/// `None` for any other line.
fn parse_replica(line: &str) -> Option<Replica> {
    let numbered = line.strip_prefix("slave")?;
    let unnumbered = numbered.trim_start_matches(|digit: char| digit.is_ascii_digit());
    let properties = unnumbered.strip_prefix(':')?.trim();
    let property = |key| {
        properties
            .split(',')
            .find_map(|pair| pair.strip_prefix(key))
    };

    let host = property("ip=")?.to_owned();
    let port = property("port=")?.parse().ok()?;
    // A backup tool, such as `redis-cli --rdb`, is listed without a port, and cannot be promoted.
    if port == 0 {
        return None;
    }

    // A replica that is still loading has acknowledged nothing.
    let is_online = property("state=") == Some("online");
    let acknowledged = if is_online { property("offset=") } else { None };
    let offset = acknowledged.and_then(|offset| offset.parse().ok());

    let lag_seconds = property("lag=").and_then(|lag| lag.parse().ok());
    let lag = Duration::from_secs(lag_seconds.unwrap_or(0));

    Some(Replica {
        host,
        port,
        offset: offset.unwrap_or(0),
        is_heard: acknowledged.is_some() && lag < SILENT_REPLICA,
    })
}

/// A word that changes whenever a replica attaches or leaves: how many replicas there are, and how
/// often one has attached. `None` if this reply to `INFO stats` lacks the counts.
pub(super) fn attachments(replication: &Replication, stats: &str) -> Option<String> {
    let replicas = replication.replicas.len();
    let full_syncs: u64 = number_field(stats, "sync_full")?;
    let partial_syncs: u64 = number_field(stats, "sync_partial_ok")?;
    Some(format!("{replicas}/{full_syncs}/{partial_syncs}"))
}

/// Whether this reply to `INFO server` comes from the incarnation `run_id`; `None` if it is another
/// command's reply.
pub(super) fn has_run_id(reply: &Value, run_id: &str) -> Option<bool> {
    let server = text(reply).ok()?;
    field(&server, "redis_version")?;
    Some(field(&server, "run_id") == Some(run_id))
}

/// The text of a reply to `INFO`.
pub(super) fn text(reply: &Value) -> Result<String, Cause> {
    match reply {
        // The reply includes the path of the server's binary, which need not be UTF-8.
        Value::BulkString(bytes) => Ok(String::from_utf8_lossy(bytes).into_owned()),
        Value::VerbatimString { text, .. } => Ok(text.clone()),
        _ => Err(error::not_redis()),
    }
}

/// The value of the line `key:value` in a section.
fn field<'a>(info: &'a str, key: &str) -> Option<&'a str> {
    let mut fields = info.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(name, _)| *name == key)?;
    Some(value.trim())
}

fn number_field<T: FromStr>(info: &str, key: &str) -> Option<T> {
    field(info, key)?.parse().ok()
}

/// Fails unless the section *server* is that of Valkey, or of a supported version of Redis.
fn check_version(server: &str) -> Result<(), Cause> {
    let version = field(server, "redis_version").ok_or_else(error::not_redis)?;

    // Valkey began as a fork of Redis 7.2, so each of its versions is recent enough.
    let is_valkey =
        field(server, "valkey_version").is_some() || field(server, "server_name") == Some("valkey");
    let is_recent = parse_version(version).is_some_and(|version| version >= OLDEST);
    if is_valkey || is_recent {
        return Ok(());
    }

    // The version appears in an error, so arbitrary server output must not pass.
    let shown = if is_version(version) {
        version
    } else {
        "unknown"
    };
    Err(too_old(shown))
}

fn too_old(version: &str) -> Cause {
    error::unsupported(format!(
        "the server is too old: {version} (6.0 or later is required)"
    ))
}

/// The major and the minor number of a version.
fn parse_version(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.');
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    Some((major, minor))
}

fn is_version(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
    text.len() <= 32 && text.bytes().all(is_allowed)
}

/// How a server drops keys when its memory is full. All keys of a lock have a ttl, so every
/// policy that drops keys may drop them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Eviction {
    pub(super) policy: String,
    /// The memory limit in bytes at which eviction starts.
    pub(super) maxmemory: u64,
}

impl Eviction {
    /// Reads the section *memory*. A missing value is no reason to refuse a node or to warn: a
    /// proxy may not know the section.
    pub(super) fn of(memory: RedisResult<Value>) -> Option<Self> {
        let memory = text(&memory.ok()?).ok()?;
        let policy = field(&memory, "maxmemory_policy").filter(|policy| is_policy(policy))?;
        let maxmemory = number_field(&memory, "maxmemory")?;

        // Without a limit, which is a server's default, the memory is never full, whatever the
        // policy.
        if policy == "noeviction" || maxmemory == 0 {
            return None;
        }
        Some(Self {
            policy: policy.to_owned(),
            maxmemory,
        })
    }
}

/// Whether `text` looks like a policy name. The name is logged, so arbitrary server output must not
/// pass.
fn is_policy(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte == b'-';
    (1..=32).contains(&text.len()) && text.bytes().all(is_allowed)
}

#[cfg(feature = "test-util")]
#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "# Server\r\nredis_version:7.0.15\r\nredis_mode:standalone\r\n\
        run_id:0123abcd\r\nexecutable:/usr/bin/a:b\r\nuptime_in_seconds:31\r\n";
    const MASTER: &str = "# Replication\r\nrole:master\r\n";

    fn bulk(text: &str) -> RedisResult<Value> {
        Ok(Value::BulkString(text.as_bytes().to_vec()))
    }

    fn identity(server: &str, replication: &str) -> Result<Identity, Cause> {
        Identity::of(bulk(server), bulk(replication))
    }

    #[test]
    fn a_primary_is_identified_by_its_run_id_and_uptime() {
        let found = identity(SERVER, MASTER).expect("a node");
        assert_eq!(found.run_id.as_deref(), Some("0123abcd"));
        let now = Time::default().plus(Duration::from_secs(100));
        assert_eq!(
            now.since(found.latest_start(now, Duration::ZERO)),
            Duration::from_secs(30)
        );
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
                identity(&server, MASTER)
                    .expect("a node")
                    .latest_start(now, Duration::ZERO),
                now
            );
        }
    }

    #[test]
    fn a_server_that_cannot_be_a_node_is_rejected() {
        let sentinel = "the server is a sentinel (use a redis+sentinel:// URL)";
        let cases = [
            (
                SERVER.replace("7.0.15", "5.0.14"),
                MASTER,
                too_old("5.0.14"),
            ),
            (
                SERVER.replace("7.0.15", "hunter 2"),
                MASTER,
                too_old("unknown"),
            ),
            (
                SERVER.replace("redis_version", "x"),
                MASTER,
                error::not_redis(),
            ),
            (
                SERVER.replace("standalone", "sentinel"),
                MASTER,
                error::unsupported(sentinel),
            ),
        ];
        for (server, replication, expected) in cases {
            assert_eq!(identity(&server, replication), Err(expected), "{server}");
        }
        for version in ["6.0.0", "6.2", "8.0.0-rc1", "10.1"] {
            assert!(
                identity(&SERVER.replace("7.0.15", version), MASTER).is_ok(),
                "{version}"
            );
        }
        let valkey = SERVER.replace("7.0.15", "x") + "valkey_version:9.0.0\r\n";
        let valkey = valkey.replace("redis_mode", "server_mode");
        assert!(identity(&valkey, MASTER).is_ok());
    }

    #[test]
    fn replicas_and_members_of_a_cluster_are_recognized() {
        let kind = |server: &str, replication| {
            let found = identity(server, replication).expect("a server");
            (found.is_in_cluster, found.is_replica)
        };
        assert_eq!(kind(SERVER, MASTER), (false, false));
        for role in ["role:slave\r\n", "role:replica\r\n"] {
            assert_eq!(kind(SERVER, role), (false, true));
        }
        let cluster = SERVER.replace("standalone", "cluster");
        for server in [cluster.replace("redis_mode", "server_mode"), cluster] {
            assert_eq!(kind(&server, MASTER), (true, false));
        }
    }

    const LONE: &str = "# Replication\r\nrole:master\r\nconnected_slaves:0\r\nmaster_replid:ab12\r\n\
        master_replid2:0000\r\nmaster_repl_offset:70\r\nsecond_repl_offset:-1\r\nrepl_backlog_active:0\r\n";

    fn replication_of(info: &str) -> Option<Replication> {
        replication(&Value::BulkString(info.as_bytes().to_vec()))
    }

    #[test]
    fn replication_is_in_use_after_a_promotion_or_a_replica() {
        let of = |info: &str| replication_of(info).expect("all fields");
        let lone = Replication {
            is_primary: true,
            id: "ab12".to_owned(),
            offset: 70,
            ..Replication::default()
        };
        assert_eq!(of(LONE), lone);
        assert!(!lone.has_peers());

        let promoted = of(&LONE.replace(":0000", ":00c0"));
        let left = of(&LONE.replace("active:0", "active:1"));
        assert_eq!(promoted.former_id.as_deref(), Some("00c0"));
        assert!(promoted.has_peers() && left.has_backlog);

        let replica = of(&(LONE.replace("role:master", "role:slave") + "slave_repl_offset:70\r\n"));
        assert_eq!(
            replica,
            Replication {
                is_primary: false,
                ..lone
            }
        );
    }

    #[test]
    fn only_a_replica_that_is_online_has_acknowledged_anything() {
        let info = format!(
            "{LONE}slave0:ip=10.0.0.1,port=6380,state=online,offset=56,lag=0\r\n\
             slave1:ip=::1,port=6381,state=wait_bgsave,offset=56,lag=0\r\n\
             slave2:ip=10.0.0.9,port=0,state=wait_bgsave,offset=0,lag=0\r\n\
             slave12:ip=db.example,port=6382,state=online,offset=70,lag=3,type=replica\r\n"
        );
        let expected = [
            ("10.0.0.1", 6380, 56, true),
            ("::1", 6381, 0, false),
            ("db.example", 6382, 70, false),
        ]
        .map(|(host, port, offset, is_heard)| Replica {
            host: host.to_owned(),
            port,
            offset,
            is_heard,
        });
        assert_eq!(
            replication_of(&info).expect("all fields").replicas,
            expected
        );
    }

    #[test]
    fn replication_is_unknown_if_a_field_is_missing() {
        for field in [
            "role:",
            "master_replid:",
            "master_replid2:",
            "master_repl_offset:",
        ] {
            assert_eq!(
                replication_of(&LONE.replace(field, "other:")),
                None,
                "{field}"
            );
        }
        assert_eq!(replication(&Value::Nil), None);
    }

    fn found(maxmemory: &str, policy: &str) -> Option<Eviction> {
        let memory = format!(
            "# Memory\r\nused_memory:1\r\nmaxmemory:{maxmemory}\r\nmaxmemory_human:0B\r\n\
             maxmemory_policy:{policy}\r\n"
        );
        Eviction::of(Ok(Value::BulkString(memory.into_bytes())))
    }

    #[test]
    fn every_policy_but_one_drops_keys_with_a_ttl() {
        for policy in [
            "allkeys-lru",
            "allkeys-random",
            "volatile-lfu",
            "volatile-ttl",
        ] {
            let eviction = found("1000", policy).expect(policy);
            assert_eq!((&*eviction.policy, eviction.maxmemory), (policy, 1000));
        }
        assert_eq!(found("1000", "noeviction"), None);
    }

    #[test]
    fn without_a_limit_nothing_is_dropped() {
        assert_eq!(found("0", "allkeys-lru"), None);
    }

    #[test]
    fn malformed_eviction_settings_are_ignored() {
        for (maxmemory, policy) in [("", "allkeys-lru"), ("1000", ""), ("1000", "a\u{1b}[2J")] {
            assert_eq!(found(maxmemory, policy), None, "{maxmemory} {policy}");
        }
        assert_eq!(found("1000", &"a".repeat(33)), None);
        assert_eq!(Eviction::of(Ok(Value::Map(vec![]))), None);
        assert_eq!(Eviction::of(Ok(Value::BulkString(vec![]))), None);
    }
}

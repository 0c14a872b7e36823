//! The checks of one primary and its replicas.
//!
//! A server's error text may echo a password, so only its code is reported.

use std::time::{Duration, Instant, SystemTime};

use redis::{InfoDict, RedisError, RedisResult, aio::MultiplexedConnection, cmd};
use redlock_fifo::unstable::{Cause, ProbedReplica, ProbedServer, WrongServer};

use super::{
    advice::unusable,
    clients::{self, ClientSettings, ListedClient},
    keys,
    report::{Facts, Report},
};
use crate::args::{CONNECT_TIMEOUT, NodeArgs};

/// How many times a clock is read. The quickest round trip counts, because this machine may be
/// busy.
const READINGS: usize = 5;

/// A resolver that works answers far sooner, and one that retries takes longer.
const SLOW_LOOK_UP: Duration = Duration::from_secs(1);

/// The longest that sentinels take to demote an old primary that they can reach.
const DEMOTION: Duration = Duration::from_secs(20);

/// After a longer detection time, a crash ends most leases, and often causes the full pause.
const SLOW_FAILOVER: Duration = Duration::from_secs(10);

/// The results for one server that must be compared with other servers or with the clients'
/// settings.
pub(super) struct Examined {
    pub(super) node: String,
    pub(super) run_id: Option<String>,
    /// The primary's clock, and those of the replicas that can be reached.
    pub(super) clocks: Vec<ClockOffset>,
    /// `None` if the user may not list them.
    pub(super) clients: Option<Vec<ListedClient>>,
    server: ProbedServer,
    version: String,
    uptime: Option<u64>,
    round_trip: Duration,
}

/// By how many milliseconds a server's clock is ahead of this machine's.
pub(super) struct ClockOffset {
    pub(super) server: String,
    pub(super) least_lead: i128,
    pub(super) most_lead: i128,
}

pub(super) async fn examine(
    node: &str,
    server: ProbedServer,
    nodes: &NodeArgs,
    names: &[String],
    shares_counter: bool,
    report: &mut Report,
) -> Result<Examined, Cause> {
    let mut connection = with_timeout(server.connection.clone());
    let (clock, round_trip) = read_clock(&mut connection, &server.address)
        .await
        .map_err(cause)?;
    let about = info(&mut connection, "server").await.map_err(cause)?;
    let version = match about.get::<String>("valkey_version") {
        Some(version) => format!("Valkey {version}"),
        None => format!(
            "Redis {}",
            about.get::<String>("redis_version").unwrap_or_default()
        ),
    };
    if round_trip > nodes.node_timeout / 5 {
        let advice = "Move the clients closer, or raise node_timeout to five round trips or more.";
        report.warning(
            "round_trip",
            format!("a round trip takes {round_trip:.0?}"),
            advice,
        );
    }
    if server.look_up_time > SLOW_LOOK_UP {
        let problem = format!(
            "finding the server takes {:.0?}, which delays new connections and failovers",
            server.look_up_time
        );
        let advice = "Check the name servers. With replicas, locks stop if a look-up takes 8s, or 3s with sentinels or a cluster.";
        report.warning("dns", problem, advice);
    }
    let uptime = about.get::<u64>("uptime_in_seconds");
    if about.get::<i64>("uptime_in_seconds").is_none() {
        let problem =
            "INFO has no uptime, so each new connection pauses new locks for restart_grace";
        let advice =
            "Keep clients connected. If the service never loses writes, set restart_grace to zero.";
        report.warning("server", problem, advice);
    }
    server
        .refusal
        .iter()
        .for_each(|refusal| unusable(refusal, report));
    let setting = cmd("CONFIG").arg(&["GET", "cluster-node-timeout"]).clone();
    if server.shards > 0
        && let Ok((name, millis)) = setting.query_async::<(String, u64)>(&mut connection).await
    {
        failover_timeout(&name, Duration::from_millis(millis), report);
    }
    pushes(&server, &mut connection, report).await;
    eviction("the server", &mut connection, report).await;
    if !server.replicas.is_empty() {
        read_only("the server", &mut connection, report).await;
    }
    if version.starts_with("Redis 6.") && !server.replicas.is_empty() {
        let problem = "on Redis 6, a failover behind a proxy that keeps connections open can cause a second holder";
        report.note(
            "replication",
            problem,
            "If there is such a proxy, upgrade to Redis 7 or Valkey.",
        );
    }
    let mut clocks = replication(&server, report).await;
    clocks.push(clock);
    let clients = match cmd("CLIENT")
        .arg("LIST")
        .query_async::<String>(&mut connection)
        .await
    {
        Ok(list) => Some(clients::parse(&list, server.db)),
        Err(error) => {
            let problem = format!("the clients were not compared: {}", cause(error));
            report.note(
                "clients",
                problem,
                "Run doctor as a user who may run CLIENT LIST.",
            );
            None
        }
    };
    if let Some(clients) = &clients {
        let _ = dead_members(&server, clients.len(), &mut connection, report).await;
    }
    let mut keys = keys::Checker {
        connection,
        server: &server,
        nodes,
        report,
        shares_counter,
    };
    if let Err(error) = keys.check(names).await {
        let problem = format!("not all keys were checked: {}", cause(error));
        report.note(
            "keys",
            problem,
            "Run doctor as a user who may run SCAN and TYPE.",
        );
    }
    let (node, run_id) = (node.to_owned(), about.get("run_id"));
    Ok(Examined {
        node,
        run_id,
        clocks,
        clients,
        server,
        version,
        uptime,
        round_trip,
    })
}

/// Warns if the term record lists more members than are `connected`.
async fn dead_members(
    server: &ProbedServer,
    connected: usize,
    connection: &mut MultiplexedConnection,
    report: &mut Report,
) -> RedisResult<()> {
    let Some(([_, ends, ..], _)) = &server.terms else {
        return Ok(());
    };
    let (now, _): (u64, u64) = cmd("TIME").query_async(connection).await?;
    let mut range = cmd("ZRANGEBYSCORE");
    range
        .arg(format!("{}{ends}", server.tag))
        .arg(now * 1000)
        .arg(&["+inf", "WITHSCORES"]);
    let members: Vec<(Vec<u8>, u64)> = range.query_async(connection).await?;
    // The living members' entries end last.
    if let Some((_, end)) = members.iter().rev().nth(connected) {
        let left = (end / 1000).saturating_sub(now);
        let problem = format!(
            "a client has ended without leaving, so for {left}s a failover takes the full pause, and new clients may have to wait"
        );
        report.warning(
            "clients",
            problem,
            "Wait, and have clients call shutdown before they exit.",
        );
    }
    Ok(())
}

/// Checks the `setting` that says how long a primary may be silent before it is replaced.
pub(super) fn failover_timeout(setting: &str, timeout: Duration, report: &mut Report) {
    if timeout > SLOW_FAILOVER {
        let problem = format!("{setting} is {timeout:?}, so a crash can stop locks for a minute");
        report.warning("replication", problem, "Set it to 5000.");
    }
}

/// Checks the optional permissions, which make handoffs quick.
async fn pushes(
    server: &ProbedServer,
    connection: &mut MultiplexedConnection,
    report: &mut Report,
) {
    let publish = cmd("PUBLISH")
        .arg(&["redlock-fifo:doctor", ""])
        .exec_async(connection)
        .await;
    if server.is_polled || publish.is_err() {
        let advice = "Allow HELLO 3, SUBSCRIBE, PUBLISH, and the channels &redlock-fifo:*.";
        report.warning(
            "rights",
            "waiters cannot be notified, so handoffs are slow",
            advice,
        );
    } else if cmd("PUBSUB")
        .arg("NUMSUB")
        .exec_async(connection)
        .await
        .is_err()
    {
        let problem = "the server cannot tell that a waiter has died, which delays the queue";
        report.warning("rights", problem, "Allow PUBSUB NUMSUB.");
    }
}

/// Every key of a lock has a ttl, so any policy but `noeviction` may evict it.
async fn eviction(server: &str, connection: &mut MultiplexedConnection, report: &mut Report) {
    if let Ok(memory) = info(connection, "memory").await
        && memory.get::<u64>("maxmemory") > Some(0)
        && let Some(policy) = memory
            .get::<String>("maxmemory_policy")
            .filter(|it| it != "noeviction")
    {
        let problem = format!("{server} evicts keys ({policy}), which can cause a second holder");
        report.error("eviction", problem, "Set maxmemory-policy noeviction.");
    }
}

/// A demoted primary must refuse the clients that have not yet noticed the failover.
async fn read_only(server: &str, connection: &mut MultiplexedConnection, report: &mut Report) {
    let setting = cmd("CONFIG").arg(&["GET", "replica-read-only"]).clone();
    let reply = setting.query_async::<(String, String)>(connection).await;
    if reply.is_ok_and(|(_, value)| value == "no") {
        let problem =
            format!("{server} accepts writes as a replica, which can cause a second holder");
        report.error("replication", problem, "Set replica-read-only yes.");
    }
}

/// Checks the server's replication and its replicas, and returns their clocks.
async fn replication(server: &ProbedServer, report: &mut Report) -> Vec<ClockOffset> {
    if server.hides_replication {
        let problem =
            "INFO lacks the run id or the replication ids, so a failover can cause a second holder";
        let advice =
            "If the server has replicas, check fencing tokens, or use independent servers.";
        report.warning("replication", problem, advice);
    } else if server.terms.is_some() && server.replicas.is_empty() && !server.is_group {
        let problem = "the server has had a replica or a backup by --rdb, so its clients allow for a failover and depend on DNS";
        let advice = "Attach a replica if one is missing. To make it a lone server again, see \"After a backup\" in the manual's \"Which Redis?\".";
        report.warning("replication", problem, advice);
    } else if server.terms.is_some() && server.replicas.is_empty() && server.tag.is_empty() {
        let problem = "the server is in a replicated group, but has no replica";
        let advice =
            "Attach a replica. Until then, locks work, but nothing can take over from this server.";
        report.warning("replication", problem, advice);
    }
    if server.silent_replicas > 0 {
        let problem =
            "a replica is still syncing or has hung, which can delay new clients and min_hold";
        report.warning(
            "replication",
            problem,
            "Check the replica, unless it has just started.",
        );
    }
    if server.terms.is_some() && server.hides_attachments {
        let problem =
            "INFO stats lacks sync_full, so a new client waits until another one admits it";
        report.note(
            "replication",
            problem,
            "Shut clients down cleanly, so that none is awaited in vain.",
        );
    }
    if matches!(server.shards, 1 | 2) {
        let problem = "the cluster has too few shards for a majority, so a forced takeover can cause a second holder";
        let advice = "Stop a primary before you force a takeover, or use three shards.";
        report.note("replication", problem, advice);
    }
    let mut clocks = Vec::new();
    for replica in &server.replicas {
        clocks.extend(examine_replica(replica, report).await);
    }
    clocks
}

/// Checks that a replica could serve the clients after a failover. Returns its clock.
async fn examine_replica(replica: &ProbedReplica, report: &mut Report) -> Option<ClockOffset> {
    let name = format!("the replica {}", replica.address);
    let mut connection = match &replica.connection {
        Ok(connection) => with_timeout(connection.clone()),
        Err(Cause::WrongServer(
            problem @ (WrongServer::NeedsAuthentication | WrongServer::MissingRights(_)),
        )) => {
            let problem = format!("{name}: {problem}, so locks would stop after a failover");
            let advice = "Create the user with the same rights on each replica. Redis does not \
                          replicate users.";
            report.error("rights", problem, advice);
            return None;
        }
        Err(cause) => {
            let problem = format!("{name} cannot be reached from here: {cause}");
            let advice = "This is usual for managed services. Its users, its clock and its \
                          eviction policy were not checked.";
            report.note("replication", problem, advice);
            return None;
        }
    };

    eviction(&name, &mut connection, report).await;
    read_only(&name, &mut connection, report).await;
    let (clock, _round_trip) = read_clock(&mut connection, &replica.address).await.ok()?;
    Some(clock)
}

impl Examined {
    /// Whether the server belongs to no replicated group.
    pub(super) fn stands_alone(&self) -> bool {
        self.server.terms.is_none()
    }

    /// Whether the server is behind a plain address, and has replicas or clients on other machines.
    pub(super) fn is_shared(&self) -> bool {
        let is_remote = |client: &ListedClient| client.is_remote;
        !self.server.is_group
            && (!self.server.replicas.is_empty() || self.clients.iter().flatten().any(is_remote))
    }

    /// Whether safety in a failover depends on how soon all clients learn of it.
    pub(super) fn depends_on_address_lag(&self) -> bool {
        self.server.has_lag && !self.server.replicas.is_empty()
    }

    /// Whether both are the same server of the same node, in two partitions.
    pub(super) fn is_same_server(&self, other: &Self) -> bool {
        self.node == other.node && self.server.address == other.server.address
    }

    pub(super) fn is_paused(&self) -> bool {
        self.server.pause.is_some()
    }

    /// Reports if the server's votes do not count now for clients with this `setup`.
    pub(super) fn report_pause(&self, setup: &ClientSettings, report: &mut Report) {
        let ProbedServer {
            pause,
            recovery,
            terms,
            is_term_begun,
            ..
        } = &self.server;
        let (node, wait) = (
            &self.node,
            "Wait: the pause keeps a second holder out, and ends by itself.",
        );
        let grace_left = self
            .uptime
            .and_then(|it| setup.restart_grace.checked_sub(Duration::from_secs(it)));
        let has_clients = self
            .clients
            .iter()
            .flatten()
            .any(|client| client.shares_locks(setup));
        match (pause, recovery, grace_left) {
            _ if setup.restart_grace.is_zero() && terms.is_none() => {}
            (Some(pause), Some(_), _) if !is_term_begun => {
                let advice = "Start a client, or run doctor --exercise: the pause begins when the first one connects.";
                report.error(
                    "pause",
                    format!("{node}: {pause}, but no client has reached the new primary"),
                    advice,
                );
            }
            (Some(pause), Some(recovery), _) => {
                report.error("pause", format!("{node}: {pause}; {recovery}"), wait)
            }
            (Some(pause), ..) => report.error("pause", format!("{node}: {pause}"), wait),
            (None, _, Some(left)) if terms.is_none() => {
                let problem = format!(
                    "{node}: the server started recently, so clients that knew an earlier one pause for {left:?}"
                );
                if setup.wait_after_cold_start {
                    report.error("pause", problem, wait);
                } else if has_clients {
                    // Nothing shows whether these clients knew an earlier server.
                    report.note("pause", problem, wait);
                }
            }
            _ => {}
        }
    }

    /// Lists the server, with the pause that a failover causes for clients with this `setup`.
    pub(super) fn describe(&self, setup: &ClientSettings, partitions: usize, report: &mut Report) {
        let ProbedServer {
            address,
            replicas,
            terms,
            has_lag,
            recovery,
            ..
        } = &self.server;
        let lag = if *has_lag {
            setup.address_lag
        } else {
            Duration::ZERO
        };
        let primary_lease = terms
            .as_ref()
            .filter(|_| !replicas.is_empty())
            .map(|(_, primary_lease)| *primary_lease);
        if primary_lease.is_some() && setup.restart_grace.is_zero() {
            let problem = format!(
                "restart_grace is zero, so a failover of {} can cause a second holder",
                self.node
            );
            let advice =
                "Set restart_grace in all clients, unless a duplicate is cheaper than a pause.";
            report.warning("replication", problem, advice);
        }
        if self.server.is_watched && *has_lag {
            let problem = format!(
                "sentinels watch {}, and after a failover the old primary calls itself a primary for up to {DEMOTION:?}",
                self.node
            );
            let advice = "Use a redis+sentinel:// URL. A load balancer that checks role:master leads to both servers for that long, \
                          and again if the old primary thaws, which can cause a second holder.";
            report.warning("replication", problem, advice);
        }
        if !report
            .servers
            .iter()
            .any(|it| it.node == self.node && it.address == *address)
        {
            report.servers.push(Facts {
                node: self.node.clone(),
                address: address.clone(),
                version: self.version.clone(),
                round_trip_ms: self.round_trip.as_micros() as f64 / 1000.0,
                replicas: replicas.len() as u64,
                clients: self.clients.as_ref().map(|clients| {
                    let connections = clients.iter().filter(|client| client.shares_locks(setup));
                    connections.count().div_ceil(partitions) as u64
                }),
                failover_pause_ms: primary_lease
                    .map(|it| (it + lag + setup.restart_grace).as_millis()),
                last_failover: recovery
                    .as_ref()
                    .filter(|_| self.server.is_term_begun)
                    .map(ToString::to_string),
            });
        }
    }
}

async fn info(connection: &mut MultiplexedConnection, section: &str) -> RedisResult<InfoDict> {
    cmd("INFO").arg(section).query_async(connection).await
}

fn with_timeout(mut connection: MultiplexedConnection) -> MultiplexedConnection {
    connection.set_response_timeout(CONNECT_TIMEOUT);
    connection
}

/// Returns the clock of `server`, and the quickest round trip.
async fn read_clock(
    connection: &mut MultiplexedConnection,
    server: &str,
) -> RedisResult<(ClockOffset, Duration)> {
    let (mut round_trip, mut least_lead) = (Duration::MAX, 0);
    for _ in 0..READINGS {
        let sent = Instant::now();
        let (seconds, micros): (u64, u64) = cmd("TIME").query_async(connection).await?;
        let own = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis() as i128;
        if sent.elapsed() < round_trip {
            least_lead = i128::from(seconds) * 1000 + i128::from(micros / 1000) - own;
            round_trip = sent.elapsed();
        }
    }
    let most_lead = least_lead + round_trip.as_millis() as i128 + 1;
    Ok((
        ClockOffset {
            server: server.to_owned(),
            least_lead,
            most_lead,
        },
        round_trip,
    ))
}

fn cause(error: RedisError) -> Cause {
    match error.code() {
        Some(code) => Cause::Refused(code.chars().take_while(char::is_ascii_uppercase).collect()),
        None if error.is_timeout() => Cause::TimedOut,
        None if error.is_io_error() => Cause::Broken,
        None => Cause::Garbled,
    }
}

//! The checks of one primary and its replicas.
//!
//! A server's error text may echo a password, so errors are reported only through
//! [`command_failure`].

use std::time::{Duration, Instant, SystemTime};

use redis::{FromRedisValue, InfoDict, RedisResult, aio::MultiplexedConnection, cmd};
use redlock_fifo::unstable::{Cause, ProbedReplica, ProbedServer, WrongServer, command_failure};

use super::{
    advice::unusable,
    clients::{self, ClientSettings, ListedClient},
    keys,
    report::{Facts, Report},
};
use crate::args::NodeArgs;

/// How many times a clock is read. The quickest round trip counts, because this machine may be
/// busy.
const READINGS: usize = 5;

/// A resolver that works answers far sooner, and one that retries takes longer.
const SLOW_LOOK_UP: Duration = Duration::from_secs(1);

/// The longest that sentinels take to demote an old primary that they can reach.
const DEMOTION: Duration = Duration::from_secs(20);

/// After a longer detection time, a crash ends most leases, and often causes the full pause.
const SLOW_FAILOVER: Duration = Duration::from_secs(10);

const WAIT_FOR_PAUSE: &str =
    "Wait: this node's pause keeps a second holder out, and ends by itself.";

/// What the checks of every server need to know about this run of `doctor`.
pub(super) struct Scope<'a> {
    pub(super) nodes: &'a NodeArgs,
    /// The names whose keys are checked even if they are not in use.
    pub(super) names: &'a [String],
    /// Whether the clients use one counter for all names, as they do with fewer than three nodes.
    pub(super) shares_counter: bool,
}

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
    uptime: Option<Duration>,
    round_trip: Duration,
}

/// By how many milliseconds a server's clock is ahead of this machine's. The server reads its clock
/// at some point of a round trip, so only a range is known.
pub(super) struct ClockOffset {
    pub(super) server: String,
    pub(super) least_lead: i128,
    pub(super) most_lead: i128,
    /// The round trip of that reading, which was the quickest one.
    round_trip: Duration,
}

/// Runs the checks that need no other server. Fails if the server does not reply to `TIME` or
/// `INFO`.
pub(super) async fn examine(
    node: &str,
    server: ProbedServer,
    scope: &Scope<'_>,
    report: &mut Report,
) -> Result<Examined, Cause> {
    let mut connection = with_timeout(server.connection.clone(), scope.nodes);
    let clock = read_clock(&mut connection, &server.address)
        .await
        .map_err(|error| command_failure(&error, "time"))?;
    let server_info = info(&mut connection, "server")
        .await
        .map_err(|error| command_failure(&error, "info"))?;
    let version = version(&server_info);
    let round_trip = clock.round_trip;

    check_latency(&server, round_trip, scope.nodes.node_timeout, report);
    check_uptime(&server_info, report);
    if let Some(refusal) = &server.refusal {
        unusable(refusal, report);
    }

    if server.shards > 0 {
        check_cluster_timeout(&mut connection, report).await;
    }
    check_pushes(&server, &mut connection, report).await;
    check_eviction("the server", &mut connection, report).await;

    if !server.replicas.is_empty() {
        check_read_only("the server", &mut connection, report).await;
        check_version_for_failovers(&version, report);
    }
    check_replicated_group(&server, report);
    check_failover_conditions(&server, report);

    let mut clocks = Vec::new();
    for replica in &server.replicas {
        clocks.extend(examine_replica(replica, scope.nodes, report).await);
    }
    clocks.push(clock);

    let clients = list_clients(&server, &mut connection, report).await;
    if let Some(clients) = &clients {
        // This check only adds a warning, so it is skipped if its commands fail.
        let _ = check_dead_members(&server, clients.len(), &mut connection, report).await;
    }
    check_keys(&server, connection, scope, report).await;

    Ok(Examined {
        node: node.to_owned(),
        run_id: server_info.get("run_id"),
        clocks,
        clients,
        server,
        version,
        uptime: server_info
            .get("uptime_in_seconds")
            .map(Duration::from_secs),
        round_trip,
    })
}

/// The product and its version, from `INFO server`.
fn version(server_info: &InfoDict) -> String {
    // Valkey also reports the version of Redis that it is compatible with.
    if let Some(version) = server_info.get::<String>("valkey_version") {
        return format!("Valkey {version}");
    }

    let version: String = server_info.get("redis_version").unwrap_or_default();
    format!("Redis {version}")
}

/// Warns if a round trip to the server is slow, or finding its address is.
fn check_latency(
    server: &ProbedServer,
    round_trip: Duration,
    node_timeout: Duration,
    report: &mut Report,
) {
    if round_trip > node_timeout / 5 {
        let problem = format!("a round trip takes {round_trip:.0?}");
        let advice = "Move the clients closer, or raise node_timeout to five round trips or more.";
        report.warning("round_trip", problem, advice);
    }

    if server.look_up_time > SLOW_LOOK_UP {
        let problem = format!(
            "finding the server takes {:.0?}, which delays new connections and failovers",
            server.look_up_time
        );
        let advice = "Check the name servers. With replicas, locks stop if a look-up takes 8s, or \
                      3s with sentinels or a cluster.";
        report.warning("dns", problem, advice);
    }
}

/// Warns if the server hides its uptime, because clients must then assume that it has just started.
fn check_uptime(server_info: &InfoDict, report: &mut Report) {
    // The uptime is negative if the server's clock has been set back.
    if server_info.get::<i64>("uptime_in_seconds").is_none() {
        let problem =
            "INFO has no uptime, so each new connection pauses new locks for restart_grace";
        let advice =
            "Keep clients connected. If the service never loses writes, set restart_grace to zero.";
        report.warning("server", problem, advice);
    }
}

/// Checks how long a cluster takes to notice a failed primary, if the user may read that setting.
async fn check_cluster_timeout(connection: &mut MultiplexedConnection, report: &mut Report) {
    let setting = "cluster-node-timeout";
    if let Some(millis) = config(connection, setting).await {
        check_failover_timeout(setting, Duration::from_millis(millis), report);
    }
}

/// Checks the `setting` that says how long a primary may be silent before it is replaced.
pub(super) fn check_failover_timeout(setting: &str, timeout: Duration, report: &mut Report) {
    if timeout > SLOW_FAILOVER {
        let problem = format!("{setting} is {timeout:?}, so a crash can stop locks for a minute");
        report.warning("replication", problem, "Set it to 5000.");
    }
}

/// Checks the optional permissions for Pub/Sub, which make handoffs quick.
async fn check_pushes(
    server: &ProbedServer,
    connection: &mut MultiplexedConnection,
    report: &mut Report,
) {
    if server.tears_pushes {
        let problem =
            "the server corrupts long notifications, so waiters poll and handoffs are slow";
        report.warning("version", problem, "Upgrade to Valkey 9.0.6 or 9.1.2.");
        return;
    }

    let mut publish = cmd("PUBLISH");
    publish.arg(&["redlock-fifo:doctor", ""]);
    let may_publish = publish.exec_async(connection).await.is_ok();
    if server.is_polled || !may_publish {
        let problem = "waiters cannot be notified, so handoffs are slow";
        let advice = "Allow HELLO 3, SUBSCRIBE, PUBLISH, and the channels &redlock-fifo:*.";
        report.warning("rights", problem, advice);
        return;
    }

    // The scripts skip a waiter whose channel has no subscriber left. If they may not ask, a dead
    // waiter blocks the queue until its place or its turn has expired (R4).
    let subscribers = cmd("PUBSUB").arg("NUMSUB").exec_async(connection).await;
    if subscribers.is_err() {
        let problem = "the server cannot tell that a waiter has died, which delays the queue";
        report.warning("rights", problem, "Allow PUBSUB NUMSUB.");
    }
}

/// Reports a `server` that evicts keys when its memory is full.
async fn check_eviction(server: &str, connection: &mut MultiplexedConnection, report: &mut Report) {
    let Ok(memory) = info(connection, "memory").await else {
        return;
    };
    let Some(policy) = memory.get::<String>("maxmemory_policy") else {
        return;
    };

    // Every key of a lock has a ttl, so any policy but `noeviction` may evict it.
    let has_limit = memory
        .get::<u64>("maxmemory")
        .is_some_and(|bytes| bytes > 0);
    if has_limit && policy != "noeviction" {
        let problem = format!("{server} evicts keys ({policy}), which can cause a second holder");
        report.error("eviction", problem, "Set maxmemory-policy noeviction.");
    }
}

/// Reports a `server` that would accept writes as a replica. A demoted primary must refuse the
/// clients that have not yet noticed the failover.
async fn check_read_only(
    server: &str,
    connection: &mut MultiplexedConnection,
    report: &mut Report,
) {
    let read_only: Option<String> = config(connection, "replica-read-only").await;
    if read_only.as_deref() == Some("no") {
        let problem =
            format!("{server} accepts writes as a replica, which can cause a second holder");
        report.error("replication", problem, "Set replica-read-only yes.");
    }
}

/// Notes the risk that a primary with replicas has on Redis 6.
fn check_version_for_failovers(version: &str, report: &mut Report) {
    if version.starts_with("Redis 6.") {
        let problem = "on Redis 6, a failover behind a proxy that keeps connections open can cause \
                       a second holder";
        let advice = "If there is such a proxy, upgrade to Redis 7 or Valkey.";
        report.note("replication", problem, advice);
    }
}

/// Warns if the server hides its replication, or if clients allow for a failover although it has no
/// replica.
fn check_replicated_group(server: &ProbedServer, report: &mut Report) {
    if server.hides_replication {
        let problem =
            "INFO lacks the run id or the replication ids, so a failover can cause a second holder";
        let advice =
            "If the server has replicas, check fencing tokens, or use independent servers.";
        report.warning("replication", problem, advice);
        return;
    }

    let allows_for_failover = server.terms.is_some();
    if !allows_for_failover || !server.replicas.is_empty() {
        return;
    }

    // Without sentinels or a cluster, clients allow for a failover only because the server has once
    // had a replica. A cluster may well run without replicas on purpose, so it gets no warning.
    let is_in_cluster = !server.tag.is_empty();
    if !server.is_group {
        let problem = "the server has had a replica or a backup by --rdb, so its clients allow for \
                       a failover and depend on DNS";
        let advice = "Attach a replica if one is missing. To make it a lone server again, see \
                      \"After a backup\" in the manual's \"Deploying\".";
        report.warning("replication", problem, advice);
    } else if !is_in_cluster {
        let problem = "the server is in a replicated group, but has no replica";
        let advice =
            "Attach a replica. Until then, locks work, but nothing can take over from this server.";
        report.warning("replication", problem, advice);
    }
}

/// Reports what delays the admission of new clients, or makes a forced takeover unsafe.
fn check_failover_conditions(server: &ProbedServer, report: &mut Report) {
    if server.silent_replicas > 0 {
        let problem =
            "a replica is still syncing or has hung, which can delay new clients and min_hold";
        let advice = "Check the replica, unless it has just started.";
        report.warning("replication", problem, advice);
    }

    if server.terms.is_some() && server.hides_attachments {
        let problem =
            "INFO stats lacks sync_full, so a new client waits until another one admits it";
        let advice = "Shut clients down cleanly, so that none is awaited in vain.";
        report.note("replication", problem, advice);
    }

    if matches!(server.shards, 1 | 2) {
        let problem = "the cluster has too few shards for a majority, so a forced takeover can \
                       cause a second holder";
        let advice = "Stop a primary before you force a takeover, or use three shards.";
        report.note("replication", problem, advice);
    }
}

/// Checks that a replica could serve the clients after a failover. Returns its clock.
async fn examine_replica(
    replica: &ProbedReplica,
    nodes: &NodeArgs,
    report: &mut Report,
) -> Option<ClockOffset> {
    let name = format!("the replica {}", replica.address);
    let mut connection = match &replica.connection {
        Ok(connection) => with_timeout(connection.clone(), nodes),
        Err(Cause::WrongServer(
            problem @ (WrongServer::NeedsAuthentication
            | WrongServer::MissingRights(_)
            | WrongServer::ForbiddenDatabase),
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

    check_eviction(&name, &mut connection, report).await;
    check_read_only(&name, &mut connection, report).await;

    let clock = read_clock(&mut connection, &replica.address).await;
    if clock.is_err() {
        report.not_checked("a replica's clock");
    }
    clock.ok()
}

/// This crate's clients on the server. If the server does not list them, the report says so.
async fn list_clients(
    server: &ProbedServer,
    connection: &mut MultiplexedConnection,
    report: &mut Report,
) -> Option<Vec<ListedClient>> {
    let reply: RedisResult<String> = cmd("CLIENT").arg("LIST").query_async(connection).await;
    match reply {
        Ok(list) => Some(clients::parse(&list, server.db)),
        Err(error) => {
            let cause = command_failure(&error, "client|list");
            let problem = format!("the clients were not compared: {cause}");
            let advice = "Run doctor as a user who may run CLIENT LIST.";
            report.note("clients", problem, advice);
            None
        }
    }
}

/// Warns of a client that has died without unregistering. A replicated server lists its clients,
/// the *members*, and a failover would wait in vain for a dead one. A list with more entries than
/// there are `connected` clients shows such a death.
async fn check_dead_members(
    server: &ProbedServer,
    connected: usize,
    connection: &mut MultiplexedConnection,
    report: &mut Report,
) -> RedisResult<()> {
    let Some(terms) = &server.terms else {
        return Ok(());
    };

    // The record's second key has the time at which each member's entry ends, in milliseconds.
    let [_, ends_key, ..] = &terms.record_keys;
    let (now_seconds, _micros): (u64, u64) = cmd("TIME").query_async(connection).await?;
    let mut unexpired = cmd("ZRANGEBYSCORE");
    unexpired.arg(format!("{}{ends_key}", server.tag));
    unexpired
        .arg(now_seconds * 1000)
        .arg(&["+inf", "WITHSCORES"]);
    let members: Vec<(Vec<u8>, u64)> = unexpired.query_async(connection).await?;

    // Living members keep prolonging their entries, so the `connected` entries that end last are
    // theirs. The next one belongs to a dead client, and shows how long the problem lasts.
    let Some((_id, end_millis)) = members.iter().rev().nth(connected) else {
        return Ok(());
    };

    let left = (end_millis / 1000).saturating_sub(now_seconds);
    let problem = format!(
        "a client has ended without leaving, so for {left}s a failover takes the full pause, and \
         new clients may have to wait"
    );
    let advice = "Wait, and have clients call shutdown before they exit.";
    report.warning("clients", problem, advice);
    Ok(())
}

/// Checks the keys of the locks. If that fails partway, the report says so.
async fn check_keys(
    server: &ProbedServer,
    connection: MultiplexedConnection,
    scope: &Scope<'_>,
    report: &mut Report,
) {
    let mut checker = keys::Checker {
        connection,
        server,
        nodes: scope.nodes,
        report,
        shares_counter: scope.shares_counter,
    };

    if let Err(cause) = checker.check(scope.names).await {
        let problem = format!("not all keys were checked: {cause}");
        let advice = "Run doctor as a user who may run SCAN and TYPE.";
        report.note("keys", problem, advice);
    }
}

impl Examined {
    /// Whether the server belongs to no replicated group.
    pub(super) fn stands_alone(&self) -> bool {
        self.server.terms.is_none()
    }

    /// Whether the server is behind a plain address, and has replicas or clients on other machines.
    pub(super) fn is_shared(&self) -> bool {
        if self.server.is_group {
            return false;
        }

        let has_remote_client = self.listed_clients().any(|client| client.is_remote);
        has_remote_client || !self.server.replicas.is_empty()
    }

    /// Whether safety in a failover depends on how soon all clients learn of it.
    pub(super) fn depends_on_address_lag(&self) -> bool {
        self.server.has_lag && !self.server.replicas.is_empty()
    }

    /// Whether both are the same server of the same node, in two partitions.
    pub(super) fn is_same_server(&self, other: &Self) -> bool {
        self.node == other.node && self.server.address == other.server.address
    }

    /// Whether a new client would not count the server's votes yet.
    pub(super) fn is_paused(&self) -> bool {
        self.server.pause.is_some()
    }

    /// Reports if the server's votes do not count now for clients with these `settings`.
    pub(super) fn report_pause(&self, settings: &ClientSettings, report: &mut Report) {
        // A lone server pauses only for `restart_grace`, which these clients have turned off.
        if self.stands_alone() && settings.restart_grace.is_zero() {
            return;
        }

        if let Some(pause) = &self.server.pause {
            self.report_pause_of_new_clients(pause, report);
        } else if self.stands_alone() {
            self.report_recent_start(settings, report);
        }
    }

    /// Reports the `pause` that the probe has met, and how far the recovery from a failover is.
    fn report_pause_of_new_clients(&self, pause: &Cause, report: &mut Report) {
        let node = &self.node;

        // Without a failover, the pause follows the server's start.
        let Some(recovery) = &self.server.recovery else {
            report.error("pause", format!("{node}: {pause}"), WAIT_FOR_PAUSE);
            return;
        };

        if self.server.is_term_begun {
            let problem = format!("{node}: {pause}; {recovery}");
            report.error("pause", problem, WAIT_FOR_PAUSE);
        } else {
            let problem = format!("{node}: {pause}, but no client has reached the new primary");
            let advice = "Start a client, or run doctor --exercise: the pause begins when the \
                          first one connects.";
            report.error("pause", problem, advice);
        }
    }

    /// Reports a lone server that started less than `restart_grace` ago, although the tool's own
    /// settings let it use the server at once. Clients still pause if they have
    /// `wait_after_cold_start`, or if they have witnessed the restart (R5).
    fn report_recent_start(&self, settings: &ClientSettings, report: &mut Report) {
        let Some(uptime) = self.uptime else {
            return;
        };
        let Some(left) = settings.restart_grace.checked_sub(uptime) else {
            return;
        };

        let problem = format!(
            "{}: the server started recently, so clients that knew an earlier one avoid it for \
             {left:?}",
            self.node
        );
        if settings.wait_after_cold_start {
            report.error("pause", problem, WAIT_FOR_PAUSE);
        } else if self.client_connections(settings) > 0 {
            // Nothing shows whether these clients knew an earlier server, so this is only a note.
            report.note("pause", problem, WAIT_FOR_PAUSE);
        }
    }

    /// Warns if a failover of this server can cause a second holder among clients with these
    /// `settings`.
    pub(super) fn check_failover_safety(&self, settings: &ClientSettings, report: &mut Report) {
        let node = &self.node;

        let can_fail_over = self.failover_pause(settings).is_some();
        if can_fail_over && settings.restart_grace.is_zero() {
            let problem =
                format!("restart_grace is zero, so a failover of {node} can cause a second holder");
            let advice =
                "Set restart_grace in all clients, unless a duplicate is cheaper than a pause.";
            report.warning("replication", problem, advice);
        }

        // Only a URL that names the sentinels needs no `address_lag`.
        let url_names_sentinels = !self.server.has_lag;
        let bypasses_sentinels = self.server.has_sentinels && !url_names_sentinels;
        if bypasses_sentinels {
            let problem = format!(
                "sentinels watch {node}, and after a failover the old primary calls itself a \
                 primary for up to {DEMOTION:?}"
            );
            let advice = "Use a redis+sentinel:// URL. A load balancer that checks role:master \
                          leads to both servers for that long, and again if the old primary thaws, \
                          which can cause a second holder.";
            report.warning("replication", problem, advice);
        }
    }

    /// Lists the server in the report, unless it is there already.
    ///
    /// Clients may spread their locks over several partitions. Each partition is examined on its
    /// own, and `partition_count` of them have led to this server.
    pub(super) fn add_facts(
        &self,
        settings: &ClientSettings,
        partition_count: usize,
        report: &mut Report,
    ) {
        let server = &self.server;
        let is_listed = report
            .servers
            .iter()
            .any(|facts| facts.node == self.node && facts.address == server.address);
        if is_listed {
            return;
        }

        // Each client has a connection for each of those partitions.
        let client_count = self.client_connections(settings).div_ceil(partition_count);

        // `recovery` says how the pause after the last failover went. That pause begins when the
        // first client reaches the new primary; until then, `recovery` is only a forecast.
        let last_failover = match &server.recovery {
            Some(recovery) if server.is_term_begun => Some(recovery.to_string()),
            _ => None,
        };

        report.servers.push(Facts {
            node: self.node.clone(),
            address: server.address.clone(),
            version: self.version.clone(),
            round_trip_ms: self.round_trip.as_micros() as f64 / 1000.0,
            replicas: server.replicas.len() as u64,
            clients: self.clients.is_some().then_some(client_count as u64),
            failover_pause_ms: self.failover_pause(settings).map(|pause| pause.as_millis()),
            last_failover,
        });
    }

    /// The longest pause after a failover: first until no client trusts the old primary any more,
    /// and then until the locks that it has granted have expired. `None` if no replica can take
    /// over.
    fn failover_pause(&self, settings: &ClientSettings) -> Option<Duration> {
        let terms = self.server.terms.as_ref()?;
        if self.server.replicas.is_empty() {
            return None;
        }

        let mut takeover_delay = terms.primary_lease;
        if self.server.has_lag {
            takeover_delay += settings.address_lag;
        }
        Some(takeover_delay + settings.restart_grace)
    }

    /// How many of the listed connections use the same locks as a client with these `settings`.
    fn client_connections(&self, settings: &ClientSettings) -> usize {
        let clients = self.listed_clients();
        clients
            .filter(|client| client.shares_locks(settings))
            .count()
    }

    fn listed_clients(&self) -> impl Iterator<Item = &ListedClient> {
        self.clients.iter().flatten()
    }
}

async fn info(connection: &mut MultiplexedConnection, section: &str) -> RedisResult<InfoDict> {
    cmd("INFO").arg(section).query_async(connection).await
}

/// The value of a `setting`; `None` if the server does not tell.
async fn config<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    setting: &str,
) -> Option<T> {
    let mut get = cmd("CONFIG");
    get.arg(&["GET", setting]);
    let (_name, value): (String, T) = get.query_async(connection).await.ok()?;
    Some(value)
}

fn with_timeout(mut connection: MultiplexedConnection, nodes: &NodeArgs) -> MultiplexedConnection {
    connection.set_response_timeout(nodes.connect_timeout());
    connection
}

/// Reads the clock of `server` several times, and returns the most precise reading.
async fn read_clock(
    connection: &mut MultiplexedConnection,
    server: &str,
) -> RedisResult<ClockOffset> {
    let mut best = read_clock_once(connection, server).await?;
    for _ in 1..READINGS {
        let reading = read_clock_once(connection, server).await?;
        if reading.round_trip < best.round_trip {
            best = reading;
        }
    }
    Ok(best)
}

/// Compares one reply to `TIME` with this machine's clock.
async fn read_clock_once(
    connection: &mut MultiplexedConnection,
    server: &str,
) -> RedisResult<ClockOffset> {
    let sent_at = Instant::now();
    let (seconds, micros): (u64, u64) = cmd("TIME").query_async(connection).await?;
    let own_clock = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let round_trip = sent_at.elapsed();

    // The server read its clock up to a round trip before this machine did. One more millisecond
    // allows for rounding.
    let server_millis = i128::from(seconds) * 1000 + i128::from(micros / 1000);
    let least_lead = server_millis - own_clock.as_millis() as i128;
    let most_lead = least_lead + round_trip.as_millis() as i128 + 1;

    Ok(ClockOffset {
        server: server.to_owned(),
        least_lead,
        most_lead,
        round_trip,
    })
}

//! `doctor`: checks a deployment, and says what to do about each problem.
//!
//! The library finds and connects to each server as a client would. [`server`] then examines one
//! server, [`keys`] its keys, and [`clients`] compares the clients of all servers. [`locks`]
//! finds the longest waits, and [`exercise`] takes real locks.

mod advice;
mod clients;
mod exercise;
mod keys;
mod locks;
mod report;
mod server;

use std::time::Duration;

use futures::future::join_all;
use redlock_fifo::{
    Builder,
    unstable::{self, Cause, Down, Probe, Sentinels},
};
use tokio::time::timeout;

use self::{
    advice::unusable,
    clients::{ClientSettings, ListedClient},
    report::Report,
    server::{Examined, Scope},
};
use crate::{
    args::{Doctor, NodeArgs, refuse_detached_values},
    failure::{Failure, NOTHING},
    json,
    text::{complain, print},
};

/// Time synchronization keeps clocks far closer than this, so a larger difference means that it is
/// not working.
const CLOCKS_APART: Duration = Duration::from_secs(1);

/// Prints a warning if the connected clients use other settings than the tool. The other commands
/// call this, so it gives up quickly and silently.
pub(crate) async fn warn_of_disagreement(nodes: &NodeArgs) {
    let Ok(builder) = nodes.builder() else { return };
    let own = own_settings(&builder);

    let limit = nodes.node_timeout * 2;
    let Ok(Some(list)) = timeout(limit, unstable::client_list(&builder)).await else {
        return;
    };

    let clients = clients::parse(&list.text, list.db);
    if let Some(problem) = clients::disagreement(&clients, &own) {
        complain(format!("warning: {problem}"));
    }
}

/// The tool's settings, in the form in which a client would show them.
fn own_settings(builder: &Builder) -> ClientSettings {
    let name = unstable::connection_name(builder);
    ClientSettings::parse(&name).unwrap_or_default()
}

/// Checks the deployment, prints the report, and returns the exit code.
pub(crate) async fn doctor(nodes: &NodeArgs, args: Doctor) -> Result<u8, Failure> {
    refuse_detached_values(&args.names)?;
    for name in &args.names {
        if unstable::keys_of_name(&nodes.key_prefix, name).is_empty() {
            return Err(Failure::usage(format!("{name:?} is not a valid name")));
        }
    }

    let report = check_deployment(nodes, &args).await?;

    let output = if args.json {
        json::text(&report)
    } else {
        report.to_string()
    };
    // A closed pipe must not turn a problem into the exit code 0, so ignore that error.
    let _ = print(&output);

    Ok(if report.is_ok() { 0 } else { NOTHING })
}

/// Runs all checks: first those of each server alone, then the comparisons, then those of locks.
async fn check_deployment(nodes: &NodeArgs, args: &Doctor) -> Result<Report, Failure> {
    let builder = nodes.builder()?;
    let probes = unstable::probe(&builder).await?;
    let own = own_settings(&builder);
    let mut report = Report::default();

    // Each node has one probe per partition.
    let node_count = probes.len() / own.partitions.max(1);
    check_node_count(node_count, &mut report);

    let scope = Scope {
        nodes,
        names: &args.names,
        // With fewer than three nodes, all names share one counter, whose key needs checking too.
        shares_counter: node_count < 3,
    };
    let servers = examine_all(probes, &scope, &mut report).await;

    // The clients' settings decide what is safe. The tool's own stand in if no client is known.
    let peer_settings = compare_clients(&servers, &own, &mut report);
    let settings = peer_settings.as_ref().unwrap_or(&own);
    if !own.wait_after_cold_start || !settings.wait_after_cold_start {
        report_cold_starts(&servers, node_count, &mut report);
    }
    check_twins(&servers, &mut report);
    check_clocks(&servers, settings, &mut report);
    describe_servers(&servers, settings, args, &mut report);

    if servers.is_empty() {
        report.not_checked("everything else, because no server could be used");
        return Ok(report);
    }
    note_limits(&servers, args, &mut report);

    locks::examine(builder.clone(), &mut report).await;
    if args.exercise {
        if servers.iter().any(Examined::is_paused) {
            complain("waiting for the pause to end");
        }
        exercise::exercise(builder, &mut report).await;
    }
    Ok(report)
}

/// Warns of an even number of nodes, which needs a larger quorum than one node fewer.
fn check_node_count(count: usize, report: &mut Report) {
    if count > 0 && count.is_multiple_of(2) {
        let fewer = count - 1;
        let problem = format!("{count} nodes survive no more failures than {fewer} would");
        let advice = "Use an odd number of independent servers.";
        report.warning("nodes", problem, advice);
    }
}

/// What the checks of one node have found, in one partition.
struct NodeOutcome {
    node: String,
    findings: Report,
    /// `None` if clients cannot use the node.
    server: Option<Examined>,
}

/// Examines all nodes at once, and returns the servers that clients can use.
async fn examine_all(probes: Vec<Probe>, scope: &Scope<'_>, report: &mut Report) -> Vec<Examined> {
    let examinations = probes.into_iter().map(|probe| examine_node(probe, scope));
    let outcomes = join_all(examinations).await;

    let mut servers = Vec::new();
    for outcome in outcomes {
        report.merge(&outcome.node, outcome.findings);
        servers.extend(outcome.server);
    }
    servers
}

/// Checks a node's sentinels and its server. The findings go into a report of their own, because
/// other nodes are examined at the same time.
async fn examine_node(probe: Probe, scope: &Scope<'_>) -> NodeOutcome {
    let mut findings = Report::default();
    if let Some(sentinels) = &probe.sentinels {
        check_sentinels(sentinels, &mut findings);
        if probe.server.is_ok() {
            check_primary_is_seen(sentinels, &mut findings);
        }
    }

    let examined = match probe.server {
        Ok(server) => server::examine(&probe.node, server, scope, &mut findings).await,
        Err(cause) => Err(cause),
    };
    if let Err(cause) = &examined {
        unusable(cause, &mut findings);
    }

    NodeOutcome {
        node: probe.node,
        findings,
        server: examined.ok(),
    }
}

/// Checks that a node's sentinels can fail over quickly, and that clients can rely on them.
fn check_sentinels(sentinels: &Sentinels, report: &mut Report) {
    check_sentinel_quorum(sentinels, report);

    // Two majorities of the assumed number need not overlap if more sentinels exist.
    let Sentinels {
        reached, assumed, ..
    } = sentinels;
    if reached > assumed {
        let problem = format!(
            "{reached} sentinels reply, but the URL stands for {assumed}, so a partition can cause \
             a second holder"
        );
        let advice = "List all sentinels in the URL, or give their number as ?sentinel_count=…";
        report.error("sentinel", problem, advice);
    }

    if sentinels.monitor_a_name {
        let problem = "the sentinels monitor a host name, so each lost DNS query blocks one of \
                       them for seconds, which can stop locks";
        let advice = "Let the sentinels monitor IP addresses.";
        report.warning("sentinel", problem, advice);
    }

    server::check_failover_timeout("down-after-milliseconds", sentinels.down_after, report);
    check_missing_sentinels(sentinels, report);
}

/// Reports sentinels that take a working primary to be down. They would not learn its new run id
/// after a restart, and clients would then refuse it.
fn check_primary_is_seen(sentinels: &Sentinels, report: &mut Report) {
    let Sentinels {
        see_down, reached, ..
    } = *sentinels;
    if see_down > 0 {
        let problem = format!(
            "the primary replies, but {see_down} of {reached} sentinels flag it as down, so locks \
             can stop when it restarts or fails"
        );
        let advice = "Give each sentinel the servers' password with SENTINEL SET NAME auth-pass \
                      (and auth-user); on Redis 6, restart it afterwards. Also check that it can \
                      reach the primary.";
        report.error("sentinel", problem, advice);
    }
}

/// Reports sentinels that could not agree on a failover, or that this could not be checked.
fn check_sentinel_quorum(sentinels: &Sentinels, report: &mut Report) {
    // Sentinels with the same id ignore each other, and that cause is reported on its own.
    let is_shared_id = |cause: &Cause| matches!(cause, Cause::Down(Down::SharedId(_)));
    if sentinels.failures.iter().any(is_shared_id) {
        return;
    }

    if sentinels.without_quorum > 0 {
        let problem = format!(
            "{} of {} sentinels reach too few others for a failover (SENTINEL CKQUORUM)",
            sentinels.without_quorum, sentinels.reached
        );
        let advice = "Let the sentinels reach each other; see sentinel announce-ip and \
                      sentinel-pass. They meet through the primary, so they also need its password \
                      as auth-pass. If they have only just started, try again.";
        report.error("sentinel", problem, advice);
    } else if !sentinels.is_quorum_checked {
        let problem = "it was not checked whether the sentinels can agree on a failover";
        let advice = "Run doctor as a user who may run SENTINEL CKQUORUM.";
        report.note("sentinel", problem, advice);
    }
}

/// Warns of each sentinel that cannot be used, and if the others are only a bare majority.
fn check_missing_sentinels(sentinels: &Sentinels, report: &mut Report) {
    for cause in &sentinels.failures {
        report.warning("sentinel", cause, advice::for_sentinel(cause));
    }

    let Sentinels { reached, known, .. } = *sentinels;
    let majority = known / 2 + 1;
    if reached == majority {
        let problem =
            format!("{reached} of {known} known sentinels reply, so locks stop if one more fails");
        let advice = "Run at least three sentinels, and list them all. If some have stopped for \
                      good, run SENTINEL RESET on each of the others in turn. Never do that while \
                      a missing sentinel may still be running.";
        report.warning("sentinel", problem, advice);
    }
}

/// Compares the clients of all servers. Returns the settings of the first that uses these locks.
fn compare_clients(
    servers: &[Examined],
    own: &ClientSettings,
    report: &mut Report,
) -> Option<ClientSettings> {
    // If no server lists its clients, it would be wrong to report that none is connected.
    if servers.iter().all(|server| server.clients.is_none()) {
        return None;
    }

    let lists = servers.iter().filter_map(|server| server.clients.as_ref());
    let clients: Vec<&ListedClient> = lists.flatten().collect();
    clients::compare(&clients, own, report)
}

/// Reports what a restart can do without `wait_after_cold_start`, which is off for local servers.
fn report_cold_starts(servers: &[Examined], node_count: usize, report: &mut Report) {
    let problem = "wait_after_cold_start is off, so a restart can end held locks, and a new client \
                   can then become a second holder";
    let advice = "Set wait_after_cold_start(true) in all clients, and pass --wait-after-cold-start \
                  to this tool.";

    // Replicas or clients on other machines suggest production, which gets a warning. A lone server
    // without them may be a developer's own, so a note is enough.
    if servers.iter().any(Examined::is_shared) {
        report.warning("nodes", problem, advice);
    } else if node_count == 1 && servers.iter().any(Examined::stands_alone) {
        report.note("nodes", problem, advice);
    }
}

/// Reports each node that leads to the same server process as an earlier node.
fn check_twins(servers: &[Examined], report: &mut Report) {
    for (index, server) in servers.iter().enumerate() {
        // Servers that hide their run ids cannot be told apart.
        if server.run_id.is_none() {
            continue;
        }

        // One node may appear several times, once for each partition.
        let twin = servers[..index]
            .iter()
            .find(|earlier| earlier.node != server.node && earlier.run_id == server.run_id);
        if let Some(twin) = twin {
            let problem = format!("{} and {} lead to the same server", twin.node, server.node);
            let advice = "List each server once; one failure must not take two votes.";
            report.error("nodes", problem, advice);
        }
    }
}

/// Reports the two clocks, among all primaries and replicas, that are certainly furthest apart.
/// Fencing tokens follow the clocks, so they can fall when a server that is behind takes over.
fn check_clocks(servers: &[Examined], settings: &ClientSettings, report: &mut Report) {
    let clocks = servers.iter().flat_map(|server| &server.clocks);
    let Some(ahead) = clocks.clone().max_by_key(|clock| clock.least_lead) else {
        return;
    };
    let Some(behind) = clocks.min_by_key(|clock| clock.most_lead) else {
        return;
    };

    // Only a difference that no round trip explains counts. It is negative if the ranges overlap.
    let millis = u64::try_from(ahead.least_lead - behind.most_lead).unwrap_or(0);
    let difference = Duration::from_millis(millis);
    let problem = format!(
        "the clock of {} is {difference:.1?} ahead of that of {}",
        ahead.server, behind.server
    );

    let grace = settings.restart_grace;
    if !grace.is_zero() && difference > grace / 2 {
        let advice = "Synchronize the clocks gradually; a jump can cause a second holder. While \
                      they differ by more than half of restart_grace, fencing tokens may go \
                      backwards.";
        report.error("clocks", problem, advice);
    } else if difference > CLOCKS_APART {
        let advice =
            "Synchronize the clocks gradually; a clock that jumps ahead ends leases early.";
        report.warning("clocks", problem, advice);
    }
}

/// Lists each server, and reports what its failovers and pauses mean for clients with `settings`.
fn describe_servers(
    servers: &[Examined],
    settings: &ClientSettings,
    args: &Doctor,
    report: &mut Report,
) {
    for server in servers {
        server.check_failover_safety(settings, report);

        let partitions = servers.iter().filter(|other| other.is_same_server(server));
        server.add_facts(settings, partitions.count(), report);

        // The exercise waits for the pause, and then shows whether locks work.
        if !args.exercise {
            server.report_pause(settings, report);
        }
    }
}

/// Lists what no run with these arguments can check.
fn note_limits(servers: &[Examined], args: &Doctor, report: &mut Report) {
    report.not_checked("whether your clients' machines can reach Redis, and their passwords");
    if servers.iter().any(Examined::depends_on_address_lag) {
        report.not_checked("whether the address follows a failover within address_lag");
    }
    if !args.exercise {
        report.not_checked("whether real locks work; see --exercise");
    }
}

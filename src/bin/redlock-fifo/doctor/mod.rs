//! `doctor`: checks a deployment, and says what to do about each problem.
//!
//! The library finds and connects to each server as a client would. [`server`] then examines one
//! server, [`keys`] its keys, and [`clients`] compares the clients of all servers. [`exercise`]
//! takes real locks.

mod clients;
mod exercise;
mod keys;
mod report;
mod server;

use std::time::Duration;

use futures::future::join_all;
use redlock_fifo::{
    NodeError, WrongServer,
    probe::{Probe, Sentinels},
};
use tokio::time::timeout;

use self::{clients::ClientSettings, report::Report, server::Examined};
use crate::{
    args::{Doctor, NodeArgs},
    failure::{Failure, NOTHING},
    json,
    text::{complain, print},
};

/// Time synchronization keeps clocks far closer than this, so a larger difference means that it is
/// not working.
const CLOCKS_APART: Duration = Duration::from_secs(1);

const CLUSTER: &str = "Check CLUSTER NODES for failed shards, unassigned slots and addresses that clients cannot \
 reach. With cluster-require-full-coverage no, locks survive the loss of another shard.";

/// For the other commands: says if the connected clients use other settings than the tool.
pub(crate) async fn warn_of_disagreement(nodes: &NodeArgs) {
    let Ok(builder) = nodes.builder() else { return };
    if let Ok(Some((label, list))) = timeout(nodes.node_timeout * 2, builder.client_list()).await
        && let Some(problem) = clients::disagreement(&label, &list)
    {
        complain(format!(
            "warning: {problem}; set LOCK_KEY_PREFIX and the like as the service does"
        ));
    }
}

pub(crate) async fn doctor(nodes: &NodeArgs, args: Doctor) -> Result<u8, Failure> {
    if let Some(name) = args.names.iter().find(|it| keys::of(nodes, it).is_empty()) {
        return Err(Failure::usage(format!("{name:?} is not a valid name")));
    }
    let (label, probes) = nodes.builder()?.probe().await?;
    let (mut report, own) = (Report::default(), ClientSettings::parse(&label).unwrap_or_default());
    let count = probes.len() / own.partitions.max(1);
    if matches!(count, 2 | 4 | 6) {
        let problem = format!("{count} nodes survive no more failures than {} would", count - 1);
        report.warning("nodes", problem, "Use an odd number of independent servers.");
    }
    let mut servers = Vec::new();
    let examined =
        join_all(probes.into_iter().map(|probe| examine(probe, nodes, &args, count))).await;
    for (node, found, server) in examined {
        report.merge(&node, found);
        servers.extend(server);
    }
    let is_cold = own.cold_start_grace;
    let setup = clients::compare(&servers, own, &mut report);
    if !is_cold || !setup.cold_start_grace {
        cold_starts(&servers, count, &mut report);
    }
    twins(&servers, &mut report);
    clocks(&servers, &setup, &mut report);
    for server in &servers {
        server.describe(&setup, &mut report);
        // The exercise waits for the pause, and then shows whether locks work.
        if !args.exercise {
            server.report_pause(&setup, &mut report);
        }
    }
    if args.exercise && !servers.is_empty() {
        if servers.iter().any(Examined::is_paused) {
            complain("waiting for the pause to end");
        }
        exercise::exercise(nodes.builder()?, &mut report).await;
    }
    // A closed pipe must not turn a problem into the exit code 0.
    let _ = print(&if args.json { json::text(&report) } else { report.to_string() });
    Ok(if report.is_ok() { 0 } else { NOTHING })
}

async fn examine(
    probe: Probe,
    nodes: &NodeArgs,
    args: &Doctor,
    count: usize,
) -> (String, Report, Option<Examined>) {
    let (Probe { node, server, sentinels }, mut report) = (probe, Report::default());
    if let Some(sentinels) = sentinels {
        check_sentinels(sentinels, &mut report);
    }
    let examined = match server {
        Ok(server) => {
            server::examine(&node, server, nodes, &args.names, count < 3, &mut report).await
        }
        Err(error) => Err(error),
    };
    let examined = examined.inspect_err(|error| unusable(error, &mut report)).ok();
    (node, report, examined)
}

fn check_sentinels(sentinels: Sentinels, report: &mut Report) {
    let Sentinels { reached, known, assumed, monitor_a_name, down_after, failures } = sentinels;
    if reached > assumed {
        let problem = format!(
            "{reached} sentinels reply, but the URL stands for {assumed}, so a partition can cause a second holder"
        );
        let advice = "List all sentinels in the URL, or give their number as ?sentinel_count=…";
        report.error("sentinel", problem, advice);
    }
    if monitor_a_name {
        let problem = "the sentinels monitor a host name, so each lost DNS query blocks one of them for seconds, which can stop locks";
        report.warning("sentinel", problem, "Let the sentinels monitor IP addresses.");
    }
    server::failover_timeout("down-after-milliseconds", down_after, report);
    for error in failures.iter().filter(|it| !matches!(it, NodeError::WrongServer(_))) {
        let advice = "Bring the sentinel back; clients need a majority of the sentinels.";
        report.warning("sentinel", error, advice);
    }
    if reached == known / 2 + 1 {
        let finding =
            format!("{reached} of {known} known sentinels reply, so locks stop if one more fails");
        let advice = "Run at least three sentinels, and list them all. If some have stopped for good, run SENTINEL RESET on each of the others in turn. Never do that while a missing sentinel may still be running.";
        report.warning("sentinel", finding, advice);
    }
}

/// Reports why clients cannot use a node.
fn unusable(error: &NodeError, report: &mut Report) {
    let (check, advice) = match error {
        NodeError::WrongServer(WrongServer::NeedsAuthentication) => (
            "rights",
            "Put the password in LOCK_PASSWORD or REDISCLI_AUTH, and the username in --user.",
        ),
        NodeError::WrongServer(WrongServer::MissingRights(_)) => {
            ("rights", "Allow it with ACL SETUSER. The manual's settings page lists all commands.")
        }
        NodeError::WrongServer(WrongServer::Tls(_)) => {
            ("tls", "Check the host name and the certificates; see --cacert, --cert and --key.")
        }
        NodeError::WrongServer(_) => (
            "server",
            "Change that. The manual's page \"Which Redis?\" lists the servers and URLs that work.",
        ),
        NodeError::Refused(code) if code == "CLUSTERDOWN" => ("reach", CLUSTER),
        NodeError::Refused(code) if code == "BUSY" => {
            ("reach", "Another client's script blocks the server; run SCRIPT KILL.")
        }
        NodeError::TimedOut => (
            "reach",
            "Check the network, and whether the server hangs or was paused by CLIENT PAUSE.",
        ),
        NodeError::Down(cause) if cause.contains("shard") || cause.contains("CLUSTERDOWN") => {
            ("reach", CLUSTER)
        }
        NodeError::Down(cause) if cause.contains("DNS") => {
            ("dns", "Check the host name, and this machine's name servers.")
        }
        NodeError::Down(cause) if cause.contains("maxclients") => {
            ("reach", "Check maxclients, and whether the URL needs rediss://.")
        }
        NodeError::Down(cause) if cause.starts_with("the announced") => (
            "reach",
            "Wait for the failover, or have the servers announce addresses that clients can reach (cluster-announce-ip, replica-announce-ip).",
        ),
        NodeError::Down(cause) if cause.contains("sentinels") => (
            "sentinel",
            "Bring a majority of the sentinels back, and check that the URL leads to different ones.",
        ),
        NodeError::Refused(code) if code == "OOM" => ("writes", "Free memory, or raise maxmemory."),
        NodeError::Refused(code) if code == "MISCONF" => {
            ("writes", "Repair the server's disk, or set stop-writes-on-bgsave-error no.")
        }
        NodeError::Refused(code) if code == "NOREPLICAS" => {
            ("writes", "Bring the replicas back, or set min-replicas-to-write 0.")
        }
        NodeError::Replica => {
            ("replication", "List only the primary. A primary and its replicas are one node.")
        }
        _ => ("reach", "Check that the server is running, and that this URL leads to the primary."),
    };
    report.error(check, error, advice);
}

/// Reports what a restart can do without `cold_start_grace`, which is off for local servers.
fn cold_starts(servers: &[Examined], nodes: usize, report: &mut Report) {
    let problem =
        "cold_start_grace is off, so after a restart a new client can become a second holder";
    let advice =
        "Set cold_start_grace(true) in all clients, and pass --cold-start-grace to this tool.";
    if servers.iter().any(Examined::is_shared) {
        report.warning("nodes", problem, advice);
    } else if nodes == 1 && servers.iter().any(Examined::stands_alone) {
        report.note("nodes", problem, advice);
    }
}

/// Finds two nodes that lead to one server.
fn twins(servers: &[Examined], report: &mut Report) {
    for (index, server) in servers.iter().enumerate() {
        let is_twin = |it: &&Examined| it.node != server.node && it.run_id == server.run_id;
        if let Some(first) = servers[..index].iter().find(is_twin).filter(|it| it.run_id.is_some())
        {
            let problem = format!("{} and {} lead to the same server", first.node, server.node);
            let advice = "List each server once; one failure must not take two votes.";
            report.error("nodes", problem, advice);
        }
    }
}

/// Compares the clocks of all primaries and replicas. Only a difference that no round trip explains
/// counts.
fn clocks(servers: &[Examined], setup: &ClientSettings, report: &mut Report) {
    let clocks = || servers.iter().flat_map(|server| &server.clocks);
    let (Some(ahead), Some(behind)) =
        (clocks().max_by_key(|it| it.least_lead), clocks().min_by_key(|it| it.most_lead))
    else {
        return;
    };
    let apart =
        Duration::from_millis((ahead.least_lead - behind.most_lead).try_into().unwrap_or(0));
    let problem =
        format!("the clock of {} is {apart:.1?} ahead of that of {}", ahead.server, behind.server);
    if !setup.restart_grace.is_zero() && apart > setup.restart_grace / 2 {
        let advice = "Synchronize the clocks. Beyond half of restart_grace, fencing tokens may go backwards.";
        report.error("clocks", problem, advice);
    } else if apart > CLOCKS_APART {
        let advice =
            "Synchronize the clocks gradually; a clock that jumps ahead ends leases early.";
        report.warning("clocks", problem, advice);
    }
}

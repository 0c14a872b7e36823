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
use redlock_fifo::unstable::{self, Cause, Probe, Sentinels};
use tokio::time::timeout;

use self::{advice::unusable, clients::ClientSettings, report::Report, server::Examined};
use crate::{
    args::{Doctor, NodeArgs},
    failure::{Failure, NOTHING},
    json,
    text::{complain, print},
};

/// Time synchronization keeps clocks far closer than this, so a larger difference means that it is
/// not working.
const CLOCKS_APART: Duration = Duration::from_secs(1);

/// For the other commands: says if the connected clients use other settings than the tool.
pub(crate) async fn warn_of_disagreement(nodes: &NodeArgs) {
    let Ok(builder) = nodes.builder() else { return };
    let own = own_settings(&builder);
    if let Ok(Some(list)) = timeout(nodes.node_timeout * 2, unstable::client_list(&builder)).await
        && let Some(problem) = clients::disagreement(&clients::parse(&list.text, list.db), &own)
    {
        complain(format!(
            "warning: {problem}; set LOCK_KEY_PREFIX and the like as the service does"
        ));
    }
}

/// The tool's settings, in the form in which a client would show them.
fn own_settings(builder: &redlock_fifo::Builder) -> ClientSettings {
    ClientSettings::parse(&unstable::connection_name(builder)).unwrap_or_default()
}

pub(crate) async fn doctor(nodes: &NodeArgs, args: Doctor) -> Result<u8, Failure> {
    if let Some(name) = args.names.iter().find(|it| keys::of(nodes, it).is_empty()) {
        return Err(Failure::usage(format!("{name:?} is not a valid name")));
    }
    let builder = nodes.builder()?;
    let probes = unstable::probe(&builder).await?;
    let own = own_settings(&builder);
    let mut report = Report::default();
    let count = probes.len() / own.partitions.max(1);
    if matches!(count, 2 | 4 | 6) {
        let problem = format!(
            "{count} nodes survive no more failures than {} would",
            count - 1
        );
        report.warning(
            "nodes",
            problem,
            "Use an odd number of independent servers.",
        );
    }
    let mut servers = Vec::new();
    let examined = join_all(
        probes
            .into_iter()
            .map(|probe| examine(probe, nodes, &args, count)),
    )
    .await;
    for (node, found, server) in examined {
        report.merge(&node, found);
        servers.extend(server);
    }
    let is_cold = own.wait_after_cold_start;
    let lists = Vec::from_iter(servers.iter().filter_map(|server| server.clients.as_ref()));
    let setup = if lists.is_empty() {
        own
    } else {
        clients::compare(
            &Vec::from_iter(lists.into_iter().flatten()),
            own,
            &mut report,
        )
    };
    if !is_cold || !setup.wait_after_cold_start {
        cold_starts(&servers, count, &mut report);
    }
    twins(&servers, &mut report);
    clocks(&servers, &setup, &mut report);
    for server in &servers {
        // Each client has a connection for each of the partitions that share this server.
        let partitions = servers
            .iter()
            .filter(|other| other.is_same_server(server))
            .count();
        server.describe(&setup, partitions, &mut report);
        // The exercise waits for the pause, and then shows whether locks work.
        if !args.exercise {
            server.report_pause(&setup, &mut report);
        }
    }
    note_limits(&servers, &args, &mut report);
    if !servers.is_empty() {
        locks::examine(builder.clone(), &mut report).await;
    }
    if args.exercise && !servers.is_empty() {
        if servers.iter().any(Examined::is_paused) {
            complain("waiting for the pause to end");
        }
        exercise::exercise(builder, &mut report).await;
    }
    // A closed pipe must not turn a problem into the exit code 0.
    let _ = print(&if args.json {
        json::text(&report)
    } else {
        report.to_string()
    });
    Ok(if report.is_ok() { 0 } else { NOTHING })
}

/// Lists what no run with these arguments can check.
fn note_limits(servers: &[Examined], args: &Doctor, report: &mut Report) {
    if servers.is_empty() {
        report
            .unchecked
            .push("everything else, because no server could be used");
        return;
    }

    report
        .unchecked
        .push("whether your clients' machines can reach Redis, and their passwords");
    if servers.iter().any(Examined::depends_on_address_lag) {
        report
            .unchecked
            .push("whether the address follows a failover within address_lag");
    }
    if !args.exercise {
        report
            .unchecked
            .push("whether real locks work; see --exercise");
    }
}

async fn examine(
    probe: Probe,
    nodes: &NodeArgs,
    args: &Doctor,
    count: usize,
) -> (String, Report, Option<Examined>) {
    let (
        Probe {
            node,
            server,
            sentinels,
        },
        mut report,
    ) = (probe, Report::default());
    if let Some(sentinels) = sentinels {
        check_sentinels(sentinels, &mut report);
    }
    let examined = match server {
        Ok(server) => {
            server::examine(&node, server, nodes, &args.names, count < 3, &mut report).await
        }
        Err(error) => Err(error),
    };
    let examined = examined
        .inspect_err(|error| unusable(error, &mut report))
        .ok();
    (node, report, examined)
}

fn check_sentinels(sentinels: Sentinels, report: &mut Report) {
    let Sentinels {
        reached,
        known,
        assumed,
        monitor_a_name,
        down_after,
        failures,
        ..
    } = sentinels;
    if sentinels.without_quorum > 0 {
        let problem = format!(
            "{} of {reached} sentinels reach too few others for a failover (SENTINEL CKQUORUM)",
            sentinels.without_quorum
        );
        let advice = "Let the sentinels reach each other; see sentinel announce-ip and \
                      sentinel-pass. If they have only just started, try again.";
        report.error("sentinel", problem, advice);
    } else if !sentinels.is_quorum_checked {
        let problem = "it was not checked whether the sentinels can agree on a failover";
        report.note(
            "sentinel",
            problem,
            "Run doctor as a user who may run SENTINEL CKQUORUM.",
        );
    }
    if reached > assumed {
        let problem = format!(
            "{reached} sentinels reply, but the URL stands for {assumed}, so a partition can cause a second holder"
        );
        let advice = "List all sentinels in the URL, or give their number as ?sentinel_count=…";
        report.error("sentinel", problem, advice);
    }
    if monitor_a_name {
        let problem = "the sentinels monitor a host name, so each lost DNS query blocks one of them for seconds, which can stop locks";
        report.warning(
            "sentinel",
            problem,
            "Let the sentinels monitor IP addresses.",
        );
    }
    server::failover_timeout("down-after-milliseconds", down_after, report);
    for error in failures
        .iter()
        .filter(|it| !matches!(it, Cause::WrongServer(_)))
    {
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

/// Reports what a restart can do without `wait_after_cold_start`, which is off for local servers.
fn cold_starts(servers: &[Examined], nodes: usize, report: &mut Report) {
    let problem =
        "wait_after_cold_start is off, so after a restart a new client can become a second holder";
    let advice = "Set wait_after_cold_start(true) in all clients, and pass --wait-after-cold-start to this tool.";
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
        if let Some(first) = servers[..index]
            .iter()
            .find(is_twin)
            .filter(|it| it.run_id.is_some())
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
    let (Some(ahead), Some(behind)) = (
        clocks().max_by_key(|it| it.least_lead),
        clocks().min_by_key(|it| it.most_lead),
    ) else {
        return;
    };
    let apart = Duration::from_millis(
        (ahead.least_lead - behind.most_lead)
            .try_into()
            .unwrap_or(0),
    );
    let problem = format!(
        "the clock of {} is {apart:.1?} ahead of that of {}",
        ahead.server, behind.server
    );
    if !setup.restart_grace.is_zero() && apart > setup.restart_grace / 2 {
        let advice = "Synchronize the clocks. Beyond half of restart_grace, fencing tokens may go backwards.";
        report.error("clocks", problem, advice);
    } else if apart > CLOCKS_APART {
        let advice =
            "Synchronize the clocks gradually; a clock that jumps ahead ends leases early.";
        report.warning("clocks", problem, advice);
    }
}

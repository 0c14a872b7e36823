//! Checks the invariant of R14 throughout a run: a server that can grant has every valid vote.
//!
//! Two holders need a rival at the right moment. The invariant is broken as soon as such a rival
//! could succeed, so it shows a hole in far fewer runs.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use redis::Value;
use tokio::time::sleep;

use crate::{
    driver::partitions::Client,
    node::codec,
    proto::{
        id::{HolderId, Kind},
        quorum::NodeIndex,
        request::Request,
        resource::Resource,
    },
    testing::server::{Fleet, ServerId},
    tests::{
        SHARED,
        simulation::{life::Life, run::Process, world::Sim},
    },
};

/// The name under which a violation is reported.
pub(super) const BACKED: &str = "backed";

const INTERVAL: Duration = Duration::from_millis(100);

/// The processes that take locks. The list keeps none of them alive.
#[derive(Clone, Default)]
pub(super) struct Clients(Arc<Mutex<Vec<WeakProcess>>>);

struct WeakProcess {
    client: Weak<Client>,
    life: Life,
}

/// One node's vote for a request.
pub(super) struct Vote {
    resource: Arc<Resource>,
    id: HolderId,
    node: NodeIndex,
}

impl Vote {
    pub(super) fn new(request: &Request, node: NodeIndex) -> Self {
        Self {
            resource: request.resource().clone(),
            id: request.id().clone(),
            node,
        }
    }
}

impl Clients {
    pub(super) fn add(&self, process: &Process) {
        self.0.lock().unwrap().push(WeakProcess {
            client: Arc::downgrade(&process.redlock.client),
            life: process.life.clone(),
        });
    }

    /// Checks the invariant until it is broken, and reports that once.
    pub(super) async fn watch(self, sim: Sim) {
        let network = sim.with(|world| world.network.clone());

        loop {
            sleep(INTERVAL).await;

            let clients = self.living();
            let violation = find_violation(&clients, &mut network.state().fleet);
            if let Some(what) = violation {
                sim.with(|world| world.broken(BACKED, &[], what));
                return;
            }
        }
    }

    /// The clients that have neither died nor been dropped.
    pub(super) fn living(&self) -> Vec<Arc<Client>> {
        let mut processes = self.0.lock().unwrap();
        processes.retain(|process| !process.life.is_dead() && process.client.strong_count() > 0);

        processes
            .iter()
            .filter_map(|process| process.client.upgrade())
            .collect()
    }
}

/// Describes a valid vote that a server lacks, although some client would count a new vote from it.
fn find_violation(clients: &[Arc<Client>], fleet: &mut Fleet) -> Option<String> {
    for vote in clients.iter().flat_map(|holder| valid_votes(holder)) {
        for rival in clients {
            if let Some(violation) = check_vote(&vote, rival, fleet) {
                return Some(violation);
            }
        }
    }
    None
}

/// The votes that a client's requests count now, in all its partitions.
fn valid_votes(client: &Client) -> Vec<Vote> {
    let mut votes = Vec::new();

    for table in client.tables() {
        table.visit(|request, cx| {
            for node in cx.nodes.indices() {
                if request.counts(node, cx.now) {
                    votes.push(Vote::new(request, node));
                }
            }
        });
    }

    votes
}

/// Describes the violation if the server that `rival` uses lacks `vote`, and could grant to it.
fn check_vote(vote: &Vote, rival: &Client, fleet: &mut Fleet) -> Option<String> {
    let name = vote.resource.name();
    let table = &rival.partition_of(name).table;

    // Only a running primary whose replies count for the rival can grant it anything.
    let (run_id, key_tag) = table.nodes[vote.node].trusted()?;
    let server = server_with_run_id(fleet, &run_id)?;
    let is_replica = fleet.servers[server].replication.primary.is_some();
    if !fleet.is_running(server) || is_replica {
        return None;
    }

    if has_vote(fleet, server, &key_tag, vote)? {
        return None;
    }

    // The server may lack votes for as long as the rival takes its term to be closed.
    let known = table.known();
    let is_connected = known.session(vote.node).is_ok();
    if !is_connected || table.clock.now() < known.grace_end(vote.node) {
        return None;
    }

    let rival = table.settings.client_name.as_ref().unwrap();
    let id = &vote.id;
    Some(format!(
        "server {server} can grant {name} to {rival}, and lacks {id:?}"
    ))
}

/// Whether a server has a vote, in keys that begin with `key_tag`. Returns `None` if the server
/// refuses to tell, as a member of a cluster does when it no longer has the hash slot.
pub(super) fn has_vote(
    fleet: &mut Fleet,
    server: ServerId,
    key_tag: &str,
    vote: &Vote,
) -> Option<bool> {
    let [lock, _queue, waiters, _counter] = vote.resource.keys();
    let id: &str = vote.id.text();

    let owner = query(fleet, server, &["GET", &format!("{key_tag}{lock}")])?;
    let score = query(
        fleet,
        server,
        &["ZSCORE", &format!("{key_tag}{waiters}"), id],
    )?;

    // A shared vote is listed among the waiters, with a negative score. But it keeps rivals out only
    // together with the first key.
    let owner = codec::text(&owner);
    let is_listed = codec::text(&score).is_some_and(|score| score.starts_with('-'));
    Some(match vote.id.kind() {
        Kind::Exclusive => owner == Some(id),
        Kind::Shared => is_listed && owner == Some(SHARED),
        Kind::Permit { .. } => is_listed && owner.is_some(),
    })
}

/// Runs a command on a server, without the network. Returns `None` for an error.
fn query(fleet: &mut Fleet, server: ServerId, words: &[&str]) -> Option<Value> {
    let (reply, _messages) = fleet.execute(server, words, |_| 0);
    reply.ok()
}

/// The server whose current process has this run id, as `INFO` shows it.
pub(super) fn server_with_run_id(fleet: &Fleet, run_id: &str) -> Option<ServerId> {
    fleet
        .servers
        .iter()
        .position(|server| format!("{:040x}", server.run_id) == run_id)
}

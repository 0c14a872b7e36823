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
    proto::{id::HolderId, quorum::NodeIndex, resource::Resource},
    testing::server::{Fleet, ServerId},
    tests::simulation::{life::Life, run::Process, world::Sim},
};

/// The name under which a violation is reported.
pub(super) const BACKED: &str = "backed";

const INTERVAL: Duration = Duration::from_millis(100);

/// The processes that take locks. The list keeps none of them alive.
#[derive(Clone, Default)]
pub(super) struct Clients(Arc<Mutex<Vec<WeakProcess>>>);

type WeakProcess = (Weak<Client>, Life);

/// A vote that a request counts.
struct Vote {
    resource: Arc<Resource>,
    id: HolderId,
    node: NodeIndex,
}

impl Clients {
    pub(super) fn add(&self, process: &Process) {
        let client = Arc::downgrade(&process.redlock.client);
        self.0.lock().unwrap().push((client, process.life.clone()));
    }

    /// Checks the invariant until it is broken.
    pub(super) async fn watch(self, sim: Sim) {
        let network = sim.with(|world| world.network.clone());
        loop {
            sleep(INTERVAL).await;
            let clients = self.living();
            for vote in clients.iter().flat_map(|client| valid_votes(client)) {
                let fleet = &mut network.state().fleet;
                let Some((client, server)) = lacks(&vote, &clients, fleet) else {
                    continue;
                };
                let (name, id) = (vote.resource.name(), vote.id);
                let what =
                    format!("server {server} can grant {name} to {client}, and lacks {id:?}");
                return sim.with(|world| world.broken(BACKED, &[], what));
            }
        }
    }

    fn living(&self) -> Vec<Arc<Client>> {
        let mut clients = self.0.lock().unwrap();
        clients.retain(|(client, life)| !life.is_dead() && client.strong_count() > 0);
        clients
            .iter()
            .filter_map(|(client, _)| client.upgrade())
            .collect()
    }
}

fn valid_votes(client: &Client) -> Vec<Vote> {
    let mut votes = Vec::new();
    for table in client.tables() {
        table.visit(|request, cx| {
            for node in cx
                .nodes
                .indices()
                .filter(|node| request.counts(*node, cx.now))
            {
                votes.push(Vote {
                    resource: request.resource().clone(),
                    id: request.id().clone(),
                    node,
                });
            }
        });
    }
    votes
}

/// A client that would count a new vote from a server that lacks `vote`, and that server.
fn lacks(vote: &Vote, clients: &[Arc<Client>], fleet: &mut Fleet) -> Option<(String, ServerId)> {
    clients.iter().find_map(|client| {
        let (table, [key, _, waiters, _]) = (
            &client.partition_of(vote.resource.name()).table,
            vote.resource.keys(),
        );
        let (run_id, tag) = table.nodes[vote.node].trusted()?;
        let server = fleet
            .servers
            .iter()
            .position(|it| format!("{:040x}", it.run_id) == run_id)?;
        if !fleet.is_running(server) || fleet.servers[server].replication.primary.is_some() {
            return None;
        }
        // A member of a cluster redirects these if it no longer has the hash slot.
        let mut read = |words: &[&str]| fleet.execute(server, words, |_| 0).0.ok();
        let (id, owner) = (&**vote.id.text(), read(&["GET", &format!("{tag}{key}")])?);
        let score = read(&["ZSCORE", &format!("{tag}{waiters}"), id])?;
        let is_shared = |score: &Value| codec::text(score).is_some_and(|it| it.starts_with('-'));
        if codec::text(&owner) == Some(id) || is_shared(&score) {
            return None;
        }
        let known = table.known();
        let is_open =
            known.session(vote.node).is_ok() && known.grace_end(vote.node) <= table.clock.now();
        is_open.then(|| (table.settings.client_name.clone().unwrap(), server))
    })
}

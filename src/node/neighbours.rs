//! Finds clients whose node lists conflict with this client's.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};

use super::{node_list::NodeList, session::Session};
use crate::{quorum::Quorum, runtime::rng::Rng, telemetry};

/// Clients announce connection changes promptly, so a conflict that lasts this long is real.
pub(crate) const SETTLED: Duration = Duration::from_secs(2);

/// Spreads out the checks that all clients make after a server restarts.
const SPREAD: Duration = Duration::from_secs(8);

/// Roughly how many clients with the same list check a server. Each check scans all of the server's channels.
const LOOKING: u32 = 50;

/// The maximum number of lists that one client warns about.
const MOST: usize = 8;

/// This client's list of nodes, and the conflicting lists of other clients that it has warned about.
#[derive(Debug)]
pub(super) struct Neighbours {
    list: watch::Sender<NodeList>,
    warned_of: Mutex<BTreeSet<String>>,
}

impl Neighbours {
    pub(super) fn new(quorum: Quorum, key_prefix: &str) -> Self {
        let list = NodeList::new(quorum.size(), quorum.nodes(), key_prefix);
        Self { list: watch::Sender::new(list), warned_of: Mutex::default() }
    }

    pub(super) fn connected(&self, server: &str, name: &str) {
        self.list.send_modify(|list| list.insert(server.to_owned(), name));
    }

    pub(super) fn disconnected(&self, server: &str) {
        self.list.send_modify(|list| list.remove(server));
    }

    /// Announces this client's list on the server, and warns about conflicting lists. Never returns.
    pub(super) async fn watch(&self, session: &Session) -> Infallible {
        let mut lists = self.list.subscribe();
        let mut told: Option<String> = None;
        // Losing a server cannot create a conflict, so it needs no new check.
        let (mut connected, mut unchecked) = (0, false);
        loop {
            let (channel, now) = {
                let list = lists.borrow_and_update();
                (list.channel(), list.len())
            };
            unchecked |= now >= std::mem::replace(&mut connected, now);
            if told != channel {
                session.replace_channel(told.as_deref(), channel.as_deref()).await;
                told = channel;
            }
            if !unchecked {
                let _ = lists.changed().await;
                continue;
            }
            tokio::select! {
                biased;
                _ = lists.changed() => continue,
                () = sleep(SETTLED + Rng.up_to(SPREAD)) => {}
            }
            // If many clients share a list, only a sample of them checks. A client with a rare list always does.
            let alike = match &told {
                Some(own) => session.subscribers(own).await,
                None => 1,
            };
            let found = if Rng.below(alike.max(1)) < LOOKING {
                self.collisions(session).await
            } else {
                Vec::new()
            };
            if !found.is_empty() {
                tokio::select! {
                    biased;
                    _ = lists.changed() => continue,
                    () = sleep(SETTLED) => {}
                }
                let still = self.collisions(session).await;
                found
                    .iter()
                    .filter(|other| still.contains(other))
                    .for_each(|other| self.warn(other));
            }
            // Clients that connect later run their own check.
            unchecked = false;
            let _ = lists.changed().await;
        }
    }

    /// This client's list, formatted for display.
    pub(super) fn own(&self) -> String {
        self.list.borrow().to_string()
    }

    /// Returns the lists of other clients on this server that could hold a lock at the same time as this client.
    pub(super) async fn collisions(&self, session: &Session) -> Vec<NodeList> {
        let Some(server) = session.server() else {
            return Vec::new();
        };
        let pattern = self.list.borrow().pattern();
        let mut lists = session.node_lists(&pattern).await;
        let own = self.list.borrow();
        lists.retain(|list| own.collides(list, server));
        lists
    }

    fn warn(&self, other: &NodeList) {
        let mut warned_of = self.warned_of.lock().unwrap_or_else(PoisonError::into_inner);
        let other = other.to_string();
        if warned_of.len() < MOST && warned_of.insert(other.clone()) {
            drop(warned_of);
            telemetry::other_nodes(&self.own(), &other);
        }
    }
}

//! What a client remembers of the servers that its nodes have led to. One server must not have two
//! votes, and a server that replaces another must not vote at once (S5).

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::{discovery::VoterConnections, session::Session, timing::UPTIME_ERROR};
use crate::{
    error::SessionEnd,
    proto::{quorum::NodeIndex, time::Time},
    runtime::lock,
};

/// The servers that the nodes of one partition have reached.
#[derive(Default)]
pub(crate) struct KnownServers {
    /// Two addresses can lead to one server, and then one failure would take two votes. Each node
    /// therefore claims the run id of its server, and a second claim is refused.
    claims: Mutex<BTreeMap<NodeIndex, Claim>>,
    /// Shared by all partitions of the client.
    histories: Arc<Mutex<Histories>>,
    pub(super) voters: VoterConnections,
}

/// The histories, by node and hash tag. In a cluster, each partition has a tag and a server of its
/// own; elsewhere all reach the same server.
type Histories = BTreeMap<(NodeIndex, Option<String>), History>;

struct Claim {
    name: String,
    run_id: Option<String>,
}

/// What a client has learned of the servers that a node has led to.
#[derive(Default)]
struct History {
    former: Option<Former>,
    /// Whether the node has had terms. A primary that has restarted shows no trace of its replicas,
    /// although one of them may have been promoted.
    had_terms: bool,
}

/// The incarnation that the latest session was connected to.
struct Former {
    run_id: Option<String>,
    heard: Time,
    /// When the connection ended, or `Time::NEVER` while it is open. The server may have served
    /// other clients until then.
    ended: Time,
    /// Since when this server has received every command sent to the node.
    up_since: Time,
    /// Whether another server replied at its address while it was still connected.
    moved: bool,
}

impl Former {
    /// Whether a server whose earliest start is `earliest_start` certainly ran at the same time as
    /// this one.
    fn was_beside(&self, earliest_start: Time) -> bool {
        self.moved || earliest_start.plus(UPTIME_ERROR) <= self.heard
    }
}

impl KnownServers {
    pub(crate) fn for_another_partition(&self) -> Self {
        Self {
            claims: Mutex::default(),
            histories: self.histories.clone(),
            voters: self.voters.clone(),
        }
    }

    /// Claims `run_id` for node `index`. If another node has claimed it, fails with that node's
    /// name.
    pub(super) fn claim(
        &self,
        index: NodeIndex,
        name: &str,
        run_id: Option<&str>,
    ) -> Result<(), String> {
        let mut claims = lock(&self.claims);
        // The former claim ends even if the new one fails: otherwise two nodes that swapped their
        // addresses would shut each other out for ever.
        claims.remove(&index);
        let is_same = |claim: &&Claim| run_id.is_some() && claim.run_id.as_deref() == run_id;
        if let Some(other) = claims.values().find(is_same) {
            return Err(other.name.clone());
        }
        let (name, run_id) = (name.to_owned(), run_id.map(str::to_owned));
        claims.insert(index, Claim { name, run_id });
        Ok(())
    }

    /// Returns the time at which the server's grace starts. A replacement has missed its
    /// predecessor's commands, whatever its uptime (S5). If both ran at the same time, the
    /// predecessor may have served other clients until now.
    pub(super) fn start_of(&self, index: NodeIndex, session: &Session, now: Time) -> Time {
        let (incarnation, run_id) = (session.found.incarnation, &session.found.run_id);
        self.with_history(index, session, |history| {
            let Some(former) = &history.former else {
                return incarnation.latest_start;
            };
            if former.run_id == *run_id && !former.moved {
                incarnation.latest_start.max(former.up_since)
            } else if former.was_beside(incarnation.earliest_start) {
                now
            } else {
                incarnation.latest_start.max(former.ended.min(now))
            }
        })
    }

    /// Records the server of a session that ends at `ended`.
    pub(super) fn remember_server(&self, index: NodeIndex, session: &Session, ended: Time) {
        let former = Former {
            run_id: session.found.run_id.clone(),
            heard: session.liveness.last(),
            ended,
            up_since: session.found.incarnation.latest_start,
            moved: matches!(
                session.liveness.cause(),
                Some(SessionEnd::Moved | SessionEnd::Switched)
            ),
        };
        self.with_history(index, session, |history| history.former = Some(former));
    }

    /// Whether this or an earlier server of the node has had terms.
    pub(super) fn had_terms(&self, index: NodeIndex, session: &Session) -> bool {
        self.with_history(index, session, |history| history.had_terms)
    }

    pub(super) fn remember_terms(&self, index: NodeIndex, session: &Session) {
        self.with_history(index, session, |history| history.had_terms = true);
    }

    fn with_history<T>(
        &self,
        index: NodeIndex,
        session: &Session,
        act: impl FnOnce(&mut History) -> T,
    ) -> T {
        let mut histories = lock(&self.histories);
        let tag = session.connection.tag().map(str::to_owned);
        act(histories.entry((index, tag)).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_claimed_by_one_node_only() {
        let known = KnownServers::default();
        assert_eq!(known.claim(0, "a", Some("x")), Ok(()));
        assert_eq!(known.claim(1, "b", Some("x")), Err("a".to_owned()));
        assert_eq!(known.claim(0, "a", Some("x")), Ok(()));
        assert_eq!(known.claim(0, "a", Some("y")), Ok(()));
        assert_eq!(known.claim(1, "b", Some("x")), Ok(()));
    }

    #[test]
    fn nodes_that_swapped_their_addresses_find_each_other_again() {
        let known = KnownServers::default();
        assert_eq!(known.claim(0, "a", Some("x")), Ok(()));
        assert_eq!(known.claim(1, "b", Some("y")), Ok(()));
        assert!(known.claim(0, "a", Some("y")).is_err());
        assert_eq!(known.claim(1, "b", Some("x")), Ok(()));
        assert_eq!(known.claim(0, "a", Some("y")), Ok(()));
    }
}

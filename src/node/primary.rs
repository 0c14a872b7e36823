//! A real server as the [`Primary`] of a term.

use std::time::Duration;

use futures::{StreamExt, future::ready, stream::FuturesUnordered};
use redis::{Value, cmd};
use tokio::time::timeout;

use super::{
    Context,
    codec::{self, Invocation},
    connection::Connection,
    discovery::Finder,
    error,
    failover::{Primary, Replica, Replication, Witness},
    handshake::{self, info},
    timeout_at,
    transport::Endpoint,
    url::Address,
};
use crate::{error::NodeError, proto::resource::marker_key};

/// How often two clocks are compared. A slow round trip gives a poor bound, so the best of them counts.
const READINGS: usize = 3;

/// The server at `endpoint`, to which `connection` leads.
pub(super) struct Reached<'a> {
    pub(super) finder: &'a Finder,
    pub(super) context: &'a Context,
    pub(super) endpoint: &'a Endpoint,
    pub(super) connection: &'a Connection,
    pub(super) run_id: Option<&'a str>,
}

impl Primary for Reached<'_> {
    async fn mark(&self, script: Invocation) -> Result<(Value, Replication), NodeError> {
        let Context { clock, settings, .. } = self.context;
        timeout_at(*clock, clock.now().plus(settings.timing.node_timeout * 2), async {
            let reply =
                self.connection.invoke(&script).await.map_err(|error| error::failure(&error))?;
            Ok((reply, self.replication(self.connection).await?))
        })
        .await
    }

    async fn is_current(&self) -> Result<bool, NodeError> {
        let endpoint = self.finder.find().await?;
        if self.finder.is_group() {
            return Ok(endpoint.address().map(Address::server)
                == self.endpoint.address().map(Address::server));
        }
        let connection = endpoint.open(self.context).await?;
        let is_same = async {
            let found = handshake::run_id(&connection).await?;
            let is_another =
                found.as_deref().zip(self.run_id).is_some_and(|(found, own)| found != own);
            // Only a server that can be a node takes the place of this one.
            if is_another {
                handshake::shake(&connection, self.context, false).await?;
            }
            Ok(!is_another)
        };
        timeout(endpoint.patience(self.context), is_same).await.unwrap_or(Err(NodeError::TimedOut))
    }

    async fn replication_of(&self, replica: &Replica) -> Option<Replication> {
        let address = self.endpoint.address()?.at(&replica.host, replica.port)?;
        self.replication(&self.endpoint.moved_to(address).open(self.context).await.ok()?).await.ok()
    }

    async fn witness(&self, run_id: &str, replicas: &[Replica]) -> Option<Witness> {
        let own = self.endpoint.address()?;
        let replicas = replicas.iter().filter_map(|replica| own.at(&replica.host, replica.port));
        let hearings =
            replicas.chain(self.finder.shards()).map(|address| self.hear(address, run_id));
        hearings.collect::<FuturesUnordered<_>>().filter_map(ready).next().await
    }
}

impl Reached<'_> {
    /// What the server at `address` says, if it is the run `run_id`.
    async fn hear(&self, address: Address, run_id: &str) -> Option<Witness> {
        let witness = self.endpoint.moved_to(address).open(self.context).await.ok()?;
        if !handshake::is_from_run(&witness.request(&info("server")).await.ok()?, run_id) {
            return None;
        }
        // The slot first: a primary that is still the same afterwards has given it away, and not lost it.
        let marker = witness
            .request(cmd("GET").arg(witness.key(&marker_key(&self.context.settings.key_prefix))))
            .await;
        let has_moved_slot = marker.is_err_and(|error| error.code() == Some("MOVED"));
        let replication = self.replication(&witness).await.ok()?;
        let mut behind = Duration::MAX;
        for _ in 0..READINGS {
            // The later reading is the primary's, and the earlier one is rounded down.
            let (earlier, later) = (clock(&witness).await?, clock(self.connection).await?);
            behind = behind.min(Duration::from_millis((later + 1).saturating_sub(earlier)));
        }
        Some(Witness { replication, has_moved_slot, behind })
    }

    async fn replication(&self, server: &Connection) -> Result<Replication, NodeError> {
        let reply =
            server.request(&info("replication")).await.map_err(|error| error::failure(&error))?;
        handshake::replication(&reply).ok_or(NodeError::Garbled)
    }
}

async fn clock(server: &Connection) -> Option<u64> {
    codec::time(&server.request(&cmd("TIME")).await.ok()?)
}

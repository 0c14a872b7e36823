//! A Redis primary and its replica, and the failovers that a managed service plays on them.

use std::time::Duration;

use test_support::Server;
use tokio::time::sleep;

use crate::{Result, relay::Relay, wait::until};

pub struct Pair {
    /// Follows the primary.
    pub address: Relay,
    pub primary: Server,
    pub replica: Server,
}

impl Pair {
    pub async fn start() -> Result<Self> {
        let primary = Server::start_tcp(&["--repl-diskless-sync-delay", "0"]);
        let replica = Server::start_tcp(&[]);
        replica.follow(&primary).await;

        let address = Relay::to(primary.port())?;
        Ok(Self {
            address,
            primary,
            replica,
        })
    }

    /// Kills the primary, and promotes the replica after `outage`.
    pub async fn crash(&self, outage: Duration) -> Result<()> {
        self.primary.kill();
        sleep(outage).await;

        self.replica.command(&["REPLICAOF", "NO", "ONE"]);
        self.address.point_to(self.replica.port());
        Ok(())
    }

    /// Lets a new replica take over, and stops the old primary, as a managed service does during
    /// maintenance.
    pub async fn replace(&self) -> Result<()> {
        self.replica.restart();
        self.replica.follow(&self.primary).await;
        sleep(Duration::from_secs(3)).await;

        self.promote_replica().await?;
        self.primary.kill();
        self.address.point_to(self.replica.port());
        Ok(())
    }

    /// Lets the replica take over. The old primary stays, as its replica.
    pub async fn hand_over(&self) -> Result<()> {
        self.promote_replica().await?;
        self.address.point_to(self.replica.port());
        Ok(())
    }

    async fn promote_replica(&self) -> Result<()> {
        self.primary.command(&["FAILOVER"]);

        let is_promoted = async || self.replica.info("role") == "master";
        until("the replica was not promoted", is_promoted).await
    }
}

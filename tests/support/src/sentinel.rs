//! A real primary with replicas and three sentinels.

use crate::{Server, until};

/// The name under which the sentinels know the primary.
pub const SERVICE: &str = "locks";

pub struct Group {
    pub sentinels: [Server; 3],
    pub primary: Server,
    /// The sentinels promote the first.
    pub replicas: Vec<Server>,
}

impl Group {
    pub async fn start(replicas: usize) -> Self {
        Self::start_with(replicas, "--port", &[]).await
    }

    /// `listen` is the option that names the servers' ports.
    pub async fn start_with(replicas: usize, listen: &str, args: &[&str]) -> Self {
        let start = |more: &[&str]| Server::start_at(listen, &[args, more].concat());
        let data = || start(&["--repl-diskless-sync-delay", "0"]);
        let primary = data();
        let replicas = Vec::from_iter((0..replicas).map(|_| data()));

        for (index, replica) in replicas.iter().enumerate() {
            replica.run(&format!(
                "CONFIG SET replica-priority {}",
                u8::from(index == 0)
            ));
            replica.follow(&primary).await;
        }

        let sentinels = [(); 3].map(|()| start(&["--sentinel"]));

        // Only the first sentinel can reach its quorum, so no election is tied and has to be
        // repeated.
        for (sentinel, quorum) in sentinels.iter().zip([2, 4, 4]) {
            sentinel.run(&format!(
                "SENTINEL MONITOR {SERVICE} 127.0.0.1 {} {quorum}",
                primary.port()
            ));
        }
        let group = Self {
            sentinels,
            primary,
            replicas,
        };
        group.set("failover-timeout 5000");
        group
    }

    /// The sentinels' addresses, separated by commas.
    pub fn hosts(&self) -> String {
        self.sentinels.each_ref().map(Server::address).join(",")
    }

    pub fn url(&self) -> String {
        format!("redis+sentinel://{}/{SERVICE}", self.hosts())
    }

    /// Waits until the sentinels know each other and the replicas, so that they can fail over.
    pub async fn discover(&self) {
        let all = format!("slaves={},sentinels=3", self.replicas.len());
        let knows_all = |sentinel: &Server| sentinel.info("master0").contains(&all);
        until("the sentinels meet", || {
            self.sentinels.iter().all(knows_all)
        })
        .await;
    }

    /// Kills the primary, and waits for its successor. The sentinels use a short timeout only
    /// during this call, so that a busy machine causes no other failover.
    pub async fn crash(&self) {
        self.primary.kill();
        self.set("down-after-milliseconds 1000");
        self.promotion().await;
        self.set("down-after-milliseconds 30000");
    }

    /// `SENTINEL FAILOVER`, which promotes the replica while the primary still accepts writes.
    pub async fn fail_over(&self) {
        // A sentinel refuses while its information on the replica is more than five seconds old.
        let order = ["SENTINEL", "FAILOVER", SERVICE];
        until("the sentinel agrees", || {
            self.sentinels[0].try_command(&order).is_ok()
        })
        .await;
        self.promotion().await;
    }

    async fn promotion(&self) {
        let successor = format!("address={},", self.replicas[0].address());
        let named = || {
            self.sentinels
                .iter()
                .filter(|sentinel| sentinel.info("master0").contains(&successor))
                .count()
        };
        until("a majority of the sentinels names the successor", || {
            named() >= 2
        })
        .await;
    }

    fn set(&self, option: &str) {
        for sentinel in &self.sentinels {
            sentinel.run(&format!("SENTINEL SET {SERVICE} {option}"));
        }
    }
}

//! S5: the address of a node leads to another server from some moment on, one that is empty and has been up for longer
//! than any lease lasts. A client that knew the former server does not count the other's votes at first, whatever
//! became of its connection.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use redlock_fifo::FifoRedlock;
use tokio::{runtime::Builder, time::sleep};

use test_support::Server;

use crate::{
    clients::{patient, servers},
    links::socket,
};

/// The ttl as well.
const GRACE: Duration = Duration::from_secs(2);

/// Four servers; the address of the first node leads to the first, and in the end to the last.
struct Site {
    servers: Vec<Server>,
    way: PathBuf,
}

impl Site {
    fn new() -> Self {
        let servers = servers(4);
        let way = socket(&servers[0]).with_file_name("way");
        let site = Self { servers, way };
        site.lead_to(0);
        // Until all have been up for longer than the grace, and did not start together by that.
        std::thread::sleep(GRACE + Duration::from_secs(6));
        site
    }

    fn lead_to(&self, server: usize) {
        let _ = std::fs::remove_file(&self.way);
        std::os::unix::fs::symlink(socket(&self.servers[server]), &self.way).expect("a link");
    }

    /// The first server ends, and its address leads to the last.
    fn move_on(&self) {
        self.lead_to(3);
        self.servers[0].kill();
    }

    async fn on(&self, first: &str, third: &str) -> FifoRedlock {
        let nodes = [first, &self.servers[1].url(), third];
        let builder = nodes.iter().fold(patient(), |builder, url| builder.node(url));
        builder.restart_grace(GRACE).connect().await.expect("connected")
    }

    /// A client that will see the address move.
    async fn waiting(&self) -> FifoRedlock {
        let way = format!("redis+unix://{}", Path::new(&self.way).display());
        self.on(&way, &self.servers[2].url()).await
    }

    /// A client that does not reach the third node, and goes on asking the server that ends.
    async fn holding(&self) -> FifoRedlock {
        self.on(&self.servers[0].url(), "redis+unix:///nowhere/redis.sock").await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s5_a_server_that_takes_the_place_of_another_has_no_vote_at_first() {
    for resets in [false, true] {
        let site = Site::new();
        let (holding, waiting) = (site.holding().await, site.waiting().await);
        let guard = holding.lock("r", GRACE).await.expect("free");
        let mut ticket = waiting.enqueue("r", GRACE).await.expect("in line");
        site.move_on();
        if resets {
            // Once the client is connected there: by the next connection it must not take the server for the former
            // one.
            sleep(Duration::from_millis(150)).await;
            site.servers[3].command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        }
        let next = ticket.acquire().await.expect("served in the end");
        assert!(!guard.is_held(), "S1: both are valid, {guard:?} and {next:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s5_a_client_that_was_cut_off_from_the_former_server_knows_it_as_well() {
    let site = Site::new();
    let waiting = site.waiting().await;
    // This client alone no longer reaches it.
    std::fs::remove_file(&site.way).expect("there");
    site.servers[0].command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    sleep(GRACE + Duration::from_millis(500)).await;
    let guard = site.holding().await.lock("r", GRACE).await.expect("free");
    let mut ticket = waiting.enqueue("r", GRACE).await.expect("in line");
    site.move_on();
    let next = ticket.acquire().await.expect("served in the end");
    assert!(!guard.is_held(), "S1: both are valid, {guard:?} and {next:?}");
}

#[test]
fn s5_a_client_whose_process_stood_still_knows_it_as_well() {
    let site = Site::new();
    let paused = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let waiting = paused.block_on(site.waiting());
    let others = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let others = others.expect("a runtime");
    let holding = others.block_on(site.holding());
    // `paused` has stood still since then.
    std::thread::sleep(Duration::from_secs(9));
    let guard = others.block_on(async { holding.lock("r", GRACE).await }).expect("free");
    site.move_on();
    let next =
        paused.block_on(async { waiting.lock("r", GRACE).await }).expect("served in the end");
    assert!(!guard.is_held(), "S1: both are valid, {guard:?} and {next:?}");
}

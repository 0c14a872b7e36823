//! Addresses that do not always lead to the same server.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use redlock_fifo::{BuildError, FifoRedlock};
use tokio::{runtime::Builder, time::sleep};

use test_support::Server;

use crate::{
    clients::{PATIENCE, patient, servers, until},
    events::Listener,
    harness::{
        awaited,
        fake::{Act, Call, Fake},
        links::socket,
        listening, told, unhurried, watchful,
    },
};

/// An address that leads new connections to the server of the test's choice, as a balancer does.
struct Alias(PathBuf);

impl Alias {
    fn of(server: &Server) -> Self {
        let alias = Self(socket(server).with_file_name("alias"));
        alias.lead_to(server);
        alias
    }

    fn lead_to(&self, server: &Server) {
        let next = self.0.with_extension("next");
        std::os::unix::fs::symlink(socket(server), &next).unwrap();
        std::fs::rename(next, &self.0).unwrap();
    }

    fn url(&self) -> String {
        format!("redis+unix://{}", self.0.display())
    }
}

#[tokio::test]
async fn s1_a_client_follows_an_address_that_moves_while_the_old_server_lives() {
    let (listener, _guard) = Listener::listen();
    let servers = servers(2);
    let alias = Alias::of(&servers[0]);
    let early = watchful().nodes([alias.url()]).connect().await.unwrap();
    alias.lead_to(&servers[1]);
    let late = unhurried().nodes([alias.url()]).connect().await.unwrap();
    let _held = late.lock("r", PATIENCE).await.unwrap();
    awaited(&listener, "address leads to another server").await;
    awaited(&listener, "node is back").await;
    until("it has left the old server", || listening(&servers[0]) == 0).await;
    assert!(!matches!(early.try_lock("r", PATIENCE).await, Ok(Some(_))), "S1");
}

#[tokio::test]
async fn l6_a_client_keeps_its_connection_if_new_ones_are_refused() {
    let (listener, _guard) = Listener::listen();
    let server = Server::start();
    server.command(&["ACL", "SETUSER", "ann", "on", ">old", "~*", "&*", "+@all"]);
    let url = format!("{}?user=ann&pass=old", server.url());
    let redlock = watchful().nodes([url]).connect().await.unwrap();
    let held = redlock.lock("r", PATIENCE).await.unwrap();
    server.command(&["ACL", "SETUSER", "ann", ">new", "<old"]);
    let refusals = || format!("{:?}", server.command(&["ACL", "LOG"]));
    until("a trial connection was refused", || refusals().contains("ann")).await;
    held.release().await.unwrap();
    assert!(told(&listener, "node lost").is_empty());
}

/// A proxy that sends these calls to another server than the one that loaded the scripts.
async fn scattering(scatters: fn(&Call) -> bool) -> Fake {
    let unknown = || vec![Act::Send(b"-NOSCRIPT No matching script.\r\n".to_vec())];
    Fake::start(Arc::new(move |call: &Call| scatters(call).then(unknown))).await
}

#[tokio::test]
async fn a_script_that_is_unknown_right_after_it_was_loaded_proves_several_servers() {
    let connect = async |proxy: &Fake| -> Result<FifoRedlock, BuildError> {
        unhurried().nodes([proxy.url()]).connect().await
    };
    let always = scattering(|call| call.script.is_some()).await;
    let Err(BuildError::WrongServer { problem, .. }) = connect(&always).await else {
        panic!("it is no node");
    };
    assert!(problem.to_string().contains("several servers"), "{problem}");

    // The handshake may be lucky.
    let (listener, _guard) = Listener::listen();
    let later = scattering(Call::is_request).await;
    let redlock = unhurried().retry_count(1).nodes([later.url()]).connect().await.unwrap();
    let failed = redlock.try_lock("r", PATIENCE).await.expect_err("it gives no vote");
    assert!(failed.to_string().contains("several servers"), "{failed}");
    let lost = awaited(&listener, "node lost").await;
    assert!(lost.get("cause").contains("several servers"), "{lost:?}");
}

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
        // Until all have been up for longer than the grace, however their uptimes are rounded.
        std::thread::sleep(GRACE + Duration::from_millis(2100));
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
        let builder = patient().nodes(nodes);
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
        let mut ticket = waiting.lock("r", GRACE).enqueue().await.expect("in line");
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
    let mut ticket = waiting.lock("r", GRACE).enqueue().await.expect("in line");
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
    std::thread::sleep(Duration::from_secs(6));
    let guard = others.block_on(async { holding.lock("r", GRACE).await }).expect("free");
    site.move_on();
    let next =
        paused.block_on(async { waiting.lock("r", GRACE).await }).expect("served in the end");
    assert!(!guard.is_held(), "S1: both are valid, {guard:?} and {next:?}");
}

//! Addresses that do not always lead to the same server.

use std::{path::PathBuf, sync::Arc, time::Duration};

use redlock_fifo::{BuildError, FifoRedlock, LockError, NodeError, WrongServer};

use test_support::Server;

use crate::{
    clients::{PATIENCE, servers, until},
    events::Listener,
    fake::{Act, Call, Fake},
    links::socket,
    rollouts::listening,
    telemetry::{awaited, told, unhurried, watchful},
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
    let early = watchful().node(alias.url()).connect().await.unwrap();
    alias.lead_to(&servers[1]);
    let late = unhurried().node(alias.url()).connect().await.unwrap();
    let _held = late.lock("r", PATIENCE).await.unwrap();
    awaited(&listener, "address leads to another server").await;
    assert_eq!(awaited(&listener, "node is back").await.get("server"), "another");
    until("it has left the old server", || listening(&servers[0]) == 0).await;
    assert!(!matches!(early.try_lock("r", PATIENCE).await, Ok(Some(_))), "S1");
}

#[tokio::test]
async fn l6_a_client_keeps_its_connection_and_warns_if_new_ones_are_refused() {
    let (listener, _guard) = Listener::listen();
    let server = Server::start();
    server.command(&["ACL", "SETUSER", "ann", "on", ">old", "~*", "&*", "+@all"]);
    let url = format!("{}?user=ann&pass=old", server.url());
    let redlock = watchful().node(url).connect().await.unwrap();
    let held = redlock.lock("r", PATIENCE).await.unwrap();
    server.command(&["ACL", "SETUSER", "ann", ">new", "<old"]);
    let warned = awaited(&listener, "new connections fail").await;
    assert!(warned.get("cause").contains("authentication"), "{warned:?}");
    held.release().await.unwrap();
    assert!(told(&listener, "node lost").is_empty());
}

#[tokio::test]
async fn a_server_that_comes_back_after_another_gives_a_balancer_away() {
    let (listener, _guard) = Listener::listen();
    let servers = servers(2);
    let alias = Alias::of(&servers[0]);
    let _redlock = unhurried().node(alias.url()).connect().await.unwrap();
    let warning = "several servers behind one address";
    for (times, from, to) in [(1, 0, 1), (2, 1, 0)] {
        assert!(told(&listener, warning).is_empty());
        alias.lead_to(&servers[to]);
        servers[from].command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        until("it is back", || told(&listener, "node is back").len() == times).await;
    }
    listener.only(warning);
}

/// A proxy that sends these calls to another server than the one that loaded the scripts.
async fn scattering(scatters: fn(&Call) -> bool) -> Fake {
    let unknown = || vec![Act::Send(b"-NOSCRIPT No matching script.\r\n".to_vec())];
    Fake::start(Arc::new(move |call: &Call| scatters(call).then(unknown))).await
}

#[tokio::test]
async fn a_script_that_is_unknown_right_after_it_was_loaded_proves_several_servers() {
    let connect = async |proxy: &Fake| -> Result<FifoRedlock, BuildError> {
        unhurried().node(proxy.url()).connect().await
    };
    let always = scattering(|call| call.script.is_some()).await;
    let Err(BuildError::WrongServer { problem, .. }) = connect(&always).await else {
        panic!("it is no node");
    };
    assert_eq!(problem, WrongServer::SeveralServers);

    // The handshake may be lucky.
    let (listener, _guard) = Listener::listen();
    let later = scattering(Call::is_request).await;
    let redlock = connect(&later).await.unwrap();
    let Err(LockError::NoQuorum(failed)) = redlock.lock("r", Duration::from_secs(30)).await else {
        panic!("it gives no vote");
    };
    assert_eq!(*failed.failures()[0].error(), NodeError::WrongServer(problem));
    let lost = awaited(&listener, "node lost").await;
    assert!(lost.get("cause").contains("several servers"), "{lost:?}");
}

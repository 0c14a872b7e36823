//! A replicated primary behind an address.
use crate::{ledger::*, relay::Relay, rig::*};
use test_support::Server;
#[tokio::test(flavor = "multi_thread")]
async fn smoke() {
    let args = ["--repl-diskless-sync-delay", "0"];
    let (p, r) = (Server::start_tcp(&args), Server::start_tcp(&args));
    r.command(&["REPLICAOF", "127.0.0.1", &port(&p).to_string()]);
    until("sync", || info(&r, "master_link_status") == "up").await;
    let relay = Relay::to(port(&p)).await;
    let (a, b) = (
        builder(&relay.url()).connect().await.unwrap(),
        builder(&relay.url()).connect().await.unwrap(),
    );
    let ledger = Ledger::default();
    let _work = ledger.contend(&[a.clone(), b], std::time::Duration::from_millis(20));
    for t in 0..44 {
        if t == 10 {
            p.command(&["FAILOVER"]);
            until("x", || info(&r, "role") == "master").await;
            relay.point_to(port(&r));
            println!("planned");
        }
        if t == 18 {
            p.command(&["REPLICAOF", "NO", "ONE"]);
            relay.point_to(port(&p));
            println!("split");
        }
        println!("{} {:?} {}", t as f32 / 2.0, ledger.counts(), a.health());
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    ledger.assert_clean();
}

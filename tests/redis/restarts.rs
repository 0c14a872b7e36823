//! A server that crashes under a holder, and comes back without its keys (R7).

use std::time::Duration;

use redlock_fifo::LeaseLost;
use test_support::{Attempt, Server, connect, soon, unhurried, until};

/// The restart grace, which the test also uses as the ttl.
const GRACE: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l5_a_lease_survives_a_restart_unless_its_connection_is_supplied() {
    let server = Server::start();
    let builder = || unhurried().restart_grace(GRACE).wait_after_cold_start(true);
    let redis = redis::Client::open(server.url()).unwrap();
    let manager = redis.get_connection_manager().await.unwrap();
    let by_url = connect(builder().nodes(server.url())).await;
    let by_manager = connect(builder().connection(manager)).await;
    let kept = by_url.lock("kept", GRACE).await.unwrap();
    let lost = by_manager.lock("lost", GRACE).await.unwrap();

    // A client that noticed the crash only after the restart would end its lease for that reason.
    server.kill();
    let verified = tokio::spawn(async move {
        let _ = lost.verify().await;
        lost.lost().await
    });
    for client in [&by_url, &by_manager] {
        until("the crash is noticed", || !client.health().is_ready()).await;
    }
    server.restart();

    let loss = soon("the lease is lost", verified).await.unwrap();
    assert_eq!(loss, LeaseLost::QuorumLost);

    let newcomer = connect(builder().nodes(server.url())).await;
    until("the grace is over", || newcomer.health().is_ready()).await;
    assert!(newcomer.try_lock("kept", GRACE).await.is_taken());
    kept.release().await.unwrap();
}

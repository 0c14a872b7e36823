//! Servers that restart empty, hang or die.

use std::time::Duration;

use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::sync::mpsc;

use test_support::Server;

use crate::clients::{builder, client, now, residue, servers, until};

const TTL: Duration = Duration::from_secs(3);

/// Who holds `r` on this server, by the name of its client.
fn holder(server: &Server) -> Option<String> {
    let id: Option<String> =
        redis::from_redis_value(server.command(&["GET", "r"])).expect("a text or nil");
    Some(id?.split(':').nth(2).expect("a name").to_owned())
}

async fn named(servers: &[Server], name: &str) -> FifoRedlock {
    // As long as the leases, so that the waiters are served soon after the restarts.
    let builder = builder(servers).client_name(name).restart_grace(TTL);
    builder.connect().await.expect("connected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l5_a_held_lease_survives_a_restart_of_every_node() {
    let servers = servers(5);
    let holding = named(&servers, "holder").await;
    let guard = holding.lock("r", TTL).await.expect("free");

    let (sender, mut served) = mpsc::unbounded_channel::<(usize, LockGuard)>();
    let mut waiting = Vec::new();
    for place in 0..3 {
        let redlock = named(&servers, &format!("waiter {place}")).await;
        let mut ticket = redlock.enqueue("r", TTL).await.expect("enqueued");
        let sender = sender.clone();
        waiting.push((
            redlock,
            tokio::spawn(async move {
                let guard = ticket.acquire().await.expect("acquired");
                sender.send((place, guard)).expect("the test listens");
            }),
        ));
    }

    for server in &servers {
        server.restart();
        until("the lease stands again on the restarted node", || {
            assert!(guard.is_held());
            holder(server).as_deref() == Some("holder")
        })
        .await;
    }
    assert!(guard.is_valid().await.expect("all answer"));
    assert!(served.try_recv().is_err(), "nobody was served meanwhile");

    let mut token = guard.fencing_token();
    guard.release().await.expect("held until now");
    for place in 0..3 {
        let (who, guard) = served.recv().await.expect("served");
        assert_eq!(who, place, "in order of their tickets");
        assert!(guard.fencing_token() > token, "S2");
        token = guard.fencing_token();
        guard.release().await.expect("held");
    }
    for (redlock, task) in waiting {
        task.await.expect("no panic");
        redlock.shutdown().await;
    }
    holding.shutdown().await;
    assert_eq!(residue(&servers, "r"), [""; 0]);
}

/// Each connection ends half a second after it was made, and is of use until then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_a_lease_outlives_connections_that_are_reset_again_and_again() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let guard = redlock.lock("r", Duration::from_secs(1)).await.expect("free");
    for reset in 0..20 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(guard.is_held(), "lost after {reset} resets");
        for server in &servers {
            server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        }
    }
}

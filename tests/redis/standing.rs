//! On healthy servers a lease stands on all of them, for its full ttl, soon after the guard is out.

use std::time::Duration;

use redlock_fifo::LockGuard;
use tokio::{
    runtime::Runtime,
    time::{sleep, timeout},
};

use test_support::Server;

use crate::{
    chaos::proxy::{Link, Way},
    clients::{PATIENCE, client, now, servers, until},
    links::{carrier, link, over},
};

/// Links to the servers, each of which takes so many milliseconds there and as many back.
fn links(carrier: &Runtime, servers: &[Server], delays: [u64; 3]) -> Vec<Link> {
    let links = servers.iter().zip(delays).map(|(server, delay)| {
        let link = link(carrier, server);
        if delay > 0 {
            link.set(Way::Slow(Duration::from_millis(delay)));
        }
        link
    });
    links.collect()
}

#[test]
fn s1_a_deletion_on_one_server_makes_no_second_holder_of_a_lease_that_began_on_a_bare_quorum() {
    let ttl = Duration::from_secs(10);
    let carrier = carrier();
    let servers = servers(3);
    let links = links(&carrier, &servers, [0, 0, 10]);
    carrier.block_on(async {
        let (far, near) = (over(&links).await.expect("connected"), client(&servers).await);
        far.inspect("r").await.expect("all are connected");
        sleep(Duration::from_millis(200)).await;
        let first = tokio::spawn(far.lock("r", ttl));
        until("it has two of three votes", || {
            servers[..2].iter().all(|server| server.number(&["EXISTS", "r"]) == 1)
        })
        .await;
        let second = tokio::spawn(near.lock("r", ttl).wait_forever());
        let first = first.await.expect("no panic").expect("free");
        until("the second stands in line", || {
            servers[..2]
                .iter()
                .all(|server| server.number(&["ZCARD", "{r}:redlock-fifo:queue"]) == 1)
        })
        .await;
        // Many round trips, but only a small part of a third of the ttl.
        sleep(Duration::from_millis(600)).await;
        servers[0].command(&["DEL", "r"]);
        let two = async {
            while !(second.is_finished() && first.is_held()) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let two = timeout(ttl, two).await;
        assert!(two.is_err(), "S1: two holders at once");
        first.release().await.expect("held");
        let second = timeout(PATIENCE, second).await.expect("served");
        let guard: LockGuard = second.expect("no panic").expect("served");
        guard.release().await.expect("held");
    });
}

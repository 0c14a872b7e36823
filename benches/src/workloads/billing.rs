//! How many commands a client sends in a minute, for services that bill each one.

use std::time::Duration;

use futures::future::{try_join, try_join_all};
use redlock_fifo::FifoRedlock;
use test_support::Server;
use tokio::time::sleep;

use crate::{Result, client::TTL, fleet::MATURE, report::section};

const MINUTES: u32 = 2;

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Idle,
    Holder,
    Waiter,
}

pub async fn billing() -> Result<String> {
    let rows = try_join_all([
        row("idle", Role::Idle),
        row("holding one lock", Role::Holder),
        row("first in a queue", Role::Waiter),
    ]);
    let rows = rows.await?;

    let about = "Commands per minute of one client, as the server counts them: with `INFO`, and \
                 with those inside scripts.";
    let columns = "client | one server | with a replica";
    Ok(section("Billed commands", about, columns, &rows))
}

async fn row(name: &str, role: Role) -> Result<String> {
    let [lone, primary, replica] =
        [(); 3].map(|()| Server::start_tcp(&["--repl-diskless-sync-delay", "0"]));
    replica.follow(&primary).await;

    let counts = try_join(per_minute(&lone, role), per_minute(&primary, role));
    let (on_lone, on_primary) = counts.await?;
    Ok(format!("{name} | {on_lone:.0} | {on_primary:.0}"))
}

/// The commands that `server` gets in a minute from one client in `role`.
async fn per_minute(server: &Server, role: Role) -> Result<f64> {
    let client = FifoRedlock::connect(server.url()).await?;
    if role == Role::Waiter {
        server.run("SET name holder EX 3600");
    }
    // The task's handle keeps the guard, once there is one.
    let _request = match role {
        Role::Idle => None,
        Role::Holder | Role::Waiter => Some(tokio::spawn(client.lock("name", TTL).wait_forever())),
    };
    sleep(MATURE).await;

    server.run("CONFIG RESETSTAT");
    sleep(MINUTES * Duration::from_secs(60)).await;

    // Those commands come from this function, and from the replica.
    let mut calls = server.commandstats();
    calls.retain(|name, _| !name.starts_with("config") && name != "replconf");
    Ok(calls.values().sum::<u64>() as f64 / f64::from(MINUTES))
}

//! How many commands a client sends in a minute, for services that bill each one.

use std::time::Duration;

use futures::future::try_join_all;
use redlock_fifo::FifoRedlock;
use test_support::Server;
use tokio::time::sleep;

use crate::{Result, client::TTL, recovery::MATURE, workloads::section};

const MINUTES: u32 = 2;

#[derive(Clone, Copy)]
enum Role {
    Idle,
    Holder,
    Waiter,
}

pub async fn billing() -> Result<String> {
    let row = async |(name, role)| {
        let counts =
            try_join_all([false, true].map(|has_replica| per_minute(role, has_replica))).await?;
        Result::Ok(format!("{name} | {:.0} | {:.0}", counts[0], counts[1]))
    };
    let roles = [
        ("idle", Role::Idle),
        ("holding one lock", Role::Holder),
        ("first in a queue", Role::Waiter),
    ];
    let about = "Commands per minute of one client, as the server counts them: with `INFO`, and with those inside scripts.";
    Ok(section(
        "Billed commands",
        about,
        "client | one server | with a replica",
        &try_join_all(roles.map(row)).await?,
    ))
}

async fn per_minute(role: Role, has_replica: bool) -> Result<f64> {
    let [server, replica] =
        [(); 2].map(|()| Server::start_tcp(&["--repl-diskless-sync-delay", "0"]));
    if has_replica {
        replica.follow(&server).await;
    }
    let client = FifoRedlock::connect([server.url()]).await?;
    if let Role::Waiter = role {
        server.run("SET name holder EX 3600");
    }
    let _request = match role {
        Role::Idle => None,
        _ => Some(tokio::spawn(client.lock("name", TTL).wait_forever())),
    };
    sleep(MATURE).await;
    server.run("CONFIG RESETSTAT");
    sleep(MINUTES * Duration::from_secs(60)).await;
    let mut calls = server.commandstats();
    calls.retain(|name, _| !name.starts_with("config") && name != "replconf");
    Ok(calls.values().sum::<u64>() as f64 / f64::from(MINUTES))
}

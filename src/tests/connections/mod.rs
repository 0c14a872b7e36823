//! A client's connections, in virtual time: addresses that move, links that fail, and servers that
//! talk nonsense.

// These tests read the clock directly, which the code under test must not do.
#![allow(clippy::disallowed_methods)]

mod addresses;
mod hostile;
mod idle;
mod links;
mod misplaced;
mod names;
mod outages;
mod reconnects;
mod restarts;
mod services;

use std::time::Duration;

use redis::Value;
use tokio::time::sleep;

use crate::{
    Builder, FifoRedlock,
    testing::{
        MemoryDeployment,
        network::{Exchange, NetworkState},
        resp::{Response, bulk},
    },
};

const TTL: Duration = secs(10);

/// The default of `restart_grace`.
const GRACE: Duration = secs(30);

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Independent servers that are past their grace, and two hosts for clients.
async fn servers(count: usize) -> MemoryDeployment {
    super::simulation::seed_uuids(0);
    let cluster = MemoryDeployment::new(count);
    cluster.network.state().hosts.push(Default::default());
    sleep(2 * GRACE).await;
    cluster
}

/// A builder on `host` for the servers with these host names. Its requests never give up.
fn builder(cluster: &MemoryDeployment, host: usize, names: &[&str]) -> Builder {
    let urls = names.iter().map(|name| format!("redis://{name}"));
    let mut builder = FifoRedlock::builder().nodes(urls).fifo_retry_count(None);
    builder.transport = Some(cluster.network.transport(host));
    builder
}

async fn connect(cluster: &MemoryDeployment) -> FifoRedlock {
    FifoRedlock::builder()
        .memory(cluster)
        .connect()
        .await
        .unwrap()
}

/// Makes `name` lead to `server` on all hosts.
fn point(cluster: &MemoryDeployment, name: &str, server: usize) {
    for host in &mut cluster.network.state().hosts {
        host.names.insert(name.to_owned(), [server].into());
    }
}

/// Lets `change` alter each reply, as a proxy could.
fn tap(
    cluster: &MemoryDeployment,
    mut change: impl FnMut(&mut NetworkState, &Exchange, &mut Response) + Send + 'static,
) {
    let network = cluster.network.clone();
    let tap = move |exchange: &Exchange, reply: &mut Response| {
        change(&mut network.state(), exchange, reply)
    };
    *cluster.network.tap.lock().unwrap() = Some(Box::new(tap));
}

/// Takes `field` out of a reply to `INFO`.
fn hide(field: &str, reply: &mut Response) {
    if let Ok(Value::BulkString(info)) = reply {
        *reply = Ok(bulk(String::from_utf8_lossy(info).replace(field, "hidden")));
    }
}

/// Sends these bytes instead of a reply. Nothing follows them, except the end of the stream if it
/// `closes`.
fn send_instead(state: &mut NetworkState, exchange: &Exchange, bytes: &[u8], closes: bool) {
    let connection = state.connections.get_mut(&exchange.connection).unwrap();
    let at = std::mem::replace(&mut connection.last_reply, Duration::MAX);
    connection.replies.push_back((at, Some(bytes.to_vec())));
    if closes {
        connection.replies.push_back((at, None));
    }
}

/// Whether this is a call for the lock `r`.
fn is_request(exchange: &Exchange) -> bool {
    exchange.words.iter().any(|word| word == "r")
}

/// How many connections a server has.
fn connections(cluster: &MemoryDeployment, server: usize) -> usize {
    cluster
        .network
        .state()
        .connections
        .values()
        .filter(|connection| connection.server == server)
        .count()
}

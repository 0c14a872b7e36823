//! Compares the connected clients. Each client's connection name encodes its key prefix, its nodes
//! and the settings that must agree.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use redis::{RedisResult, aio::MultiplexedConnection, cmd};

use super::{report::Report, server::Examined};
use crate::text::counted;

const OTHER_LOCKS: &str =
    "all connected clients use another key_prefix or database, so these are not their locks";

/// A client's settings, as encoded in its connection name.
#[derive(Clone, Default)]
pub(super) struct ClientSettings {
    /// The digests of the key prefix and of the list of nodes.
    prefix: String,
    nodes: String,
    pub(super) restart_grace: Duration,
    pub(super) cold_start_grace: bool,
    pub(super) address_lag: Duration,
    pub(super) partitions: usize,
    /// Whether the client was connected before, perhaps to an earlier process.
    pub(super) has_reconnected: bool,
}

pub(super) struct ListedClient {
    address: String,
    /// Whether the client connects from another machine than the tool and the server.
    pub(super) is_remote: bool,
    /// Whether the client uses the database that the tool's URL names.
    has_same_db: bool,
    pub(super) setup: ClientSettings,
}

impl ClientSettings {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let fields: Vec<_> = name.split(':').collect();
        let ["redlock-fifo", prefix, nodes, grace, cold, lag, partitions, ..] = fields[..] else {
            return None;
        };
        Some(Self {
            prefix: prefix.to_owned(),
            nodes: nodes.to_owned(),
            restart_grace: Duration::from_millis(grace.parse().ok()?),
            cold_start_grace: cold == "1",
            address_lag: Duration::from_millis(lag.parse().ok()?),
            partitions: partitions.parse().ok()?,
            has_reconnected: name.ends_with(":again"),
        })
    }

    fn settings(&self) -> [(&'static str, String); 4] {
        [
            ("restart_grace", format!("{:?}", self.restart_grace)),
            ("cold_start_grace", self.cold_start_grace.to_string()),
            ("address_lag", format!("{:?}", self.address_lag)),
            ("partitions", self.partitions.to_string()),
        ]
    }
}

/// Lists this crate's clients on a server. `db` is the database in the tool's URL.
pub(super) async fn connected(
    connection: &mut MultiplexedConnection,
    db: i64,
) -> RedisResult<Vec<ListedClient>> {
    let list: String = cmd("CLIENT").arg("LIST").query_async(connection).await?;
    let ip = |line| Some(field(line, "addr=")?.parse::<SocketAddr>().ok()?.ip());
    let own = list.lines().find(|line| field(line, "name=") == Some("doctor")).and_then(ip);
    let client = |line| {
        Some(ListedClient {
            address: field(line, "addr=")?.to_owned(),
            is_remote: ip(line).is_some_and(|ip| !ip.is_loopback() && Some(ip) != own),
            has_same_db: field(line, "db=")? == db.to_string(),
            setup: ClientSettings::parse(field(line, "name=")?)?,
        })
    };
    Ok(list.lines().filter_map(client).collect())
}

/// How the clients in a reply to `CLIENT LIST` differ from one with the connection name `label`.
pub(super) fn disagreement(label: &str, list: &str) -> Option<String> {
    let own = ClientSettings::parse(label)?;
    let db = list
        .lines()
        .find(|it| field(it, "name=") == Some("") && it.contains(" cmd=client"))
        .and_then(|it| field(it, "db="));
    let client = |line| Some((ClientSettings::parse(field(line, "name=")?)?, field(line, "db=")));
    let all = Vec::from_iter(list.lines().filter_map(client));
    let Some((peer, _)) = all.iter().find(|it| it.0.prefix == own.prefix && it.1 == db) else {
        return all.first().map(|_| OTHER_LOCKS.to_owned());
    };
    let (its, own) =
        peer.settings().into_iter().zip(own.settings()).find(|(its, own)| its != own)?;
    Some(format!("{} is {} for a connected client, but {} here", own.0, its.1, own.1))
}

fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(key))
}

/// Compares the clients that have the same key prefix as the tool's `own` setup. Returns the setup
/// that they use.
pub(super) fn compare(
    servers: &[Examined],
    own: ClientSettings,
    report: &mut Report,
) -> ClientSettings {
    let all = servers.iter().flat_map(|server| &server.clients);
    let (clients, elsewhere): (Vec<_>, Vec<_>) = all
        .filter(|client| client.setup.prefix == own.prefix)
        .partition(|client| client.has_same_db);
    if !elsewhere.is_empty() {
        let problem = format!("another database is used by {}", named(&elsewhere));
        report.note("clients", problem, "Locks in different databases do not exclude each other.");
    }
    let Some(first) = clients.first() else {
        let advice =
            "Run doctor while the clients are running, with their URL and LOCK_KEY_PREFIX.";
        match servers.iter().any(|it| !it.clients.is_empty()) {
            true => report.warning("clients", OTHER_LOCKS, advice),
            false => report.note("clients", "no client was found to compare", advice),
        }
        return own;
    };
    let others: Vec<_> = clients.iter().copied().filter(|it| it.setup.nodes != own.nodes).collect();
    if !others.is_empty() {
        let problem = format!("the list of nodes is different for {}", named(&others));
        let advice = "Give all clients the same URLs, spelled alike. Clients whose majorities do not overlap can hold a lock together.";
        report.warning("clients", problem, advice);
    }
    for (index, (setting, own)) in own.settings().into_iter().enumerate() {
        let mut users = BTreeMap::<_, Vec<_>>::new();
        for client in &clients {
            users.entry(client.setup.settings()[index].1.clone()).or_default().push(*client);
        }
        let values = users.iter().map(|(value, users)| format!("{value} for {}", named(users)));
        let problem = format!("{setting} is {}", values.collect::<Vec<_>>().join(", but "));
        if users.len() > 1 {
            let advice =
                "Give all clients the same value; otherwise two of them may hold a lock together.";
            report.error("clients", problem, advice);
        } else if !users.contains_key(&own) {
            let advice = "Pass the same value to this tool, above all to `run`.";
            report.note("clients", format!("{problem}, but {own} here"), advice);
        }
    }
    first.setup.clone()
}

fn named(clients: &[&ListedClient]) -> String {
    let example = clients.first().map_or("", |client| &client.address);
    format!("{} (from {example})", counted(clients.len() as u64, "connection"))
}

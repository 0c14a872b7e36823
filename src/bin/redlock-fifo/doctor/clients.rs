//! Compares the connected clients. Each client's connection name encodes its key prefix, its nodes
//! and the settings that must agree.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::report::Report;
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
    pub(super) wait_after_cold_start: bool,
    pub(super) address_lag: Duration,
    pub(super) partitions: usize,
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
        let ["redlock-fifo", prefix, nodes, grace, cold, lag, partitions] = fields[..] else {
            return None;
        };
        Some(Self {
            prefix: prefix.to_owned(),
            nodes: nodes.to_owned(),
            restart_grace: Duration::from_millis(grace.parse().ok()?),
            wait_after_cold_start: cold == "1",
            address_lag: Duration::from_millis(lag.parse().ok()?),
            partitions: partitions.parse().ok()?,
        })
    }

    fn settings(&self) -> [(&'static str, String); 4] {
        [
            ("restart_grace", format!("{:?}", self.restart_grace)),
            (
                "wait_after_cold_start",
                self.wait_after_cold_start.to_string(),
            ),
            ("address_lag", format!("{:?}", self.address_lag)),
            ("partitions", self.partitions.to_string()),
        ]
    }
}

impl ListedClient {
    /// Whether the client shares its locks with a client that has the settings `own`.
    pub(super) fn shares_locks(&self, own: &ClientSettings) -> bool {
        self.has_same_db && self.setup.prefix == own.prefix
    }
}

/// Finds this crate's clients in a reply to `CLIENT LIST`. `db` is the database in the tool's URL.
pub(super) fn parse(list: &str, db: i64) -> Vec<ListedClient> {
    let ip = |line| Some(field(line, "addr=")?.parse::<SocketAddr>().ok()?.ip());
    let own = list
        .lines()
        .find(|line| field(line, "name=") == Some("doctor"))
        .and_then(ip);
    let client = |line| {
        Some(ListedClient {
            address: field(line, "addr=")?.to_owned(),
            is_remote: ip(line).is_some_and(|ip| !ip.is_loopback() && Some(ip) != own),
            has_same_db: field(line, "db=")? == db.to_string(),
            setup: ClientSettings::parse(field(line, "name=")?)?,
        })
    };
    list.lines().filter_map(client).collect()
}

/// How the connected `clients` differ from the tool's `own` settings, if they do.
pub(super) fn disagreement(clients: &[ListedClient], own: &ClientSettings) -> Option<String> {
    if clients.is_empty() {
        return None;
    }
    let Some(peer) = clients.iter().find(|client| client.shares_locks(own)) else {
        return Some(OTHER_LOCKS.to_owned());
    };

    let mut pairs = peer.setup.settings().into_iter().zip(own.settings());
    let ((setting, theirs), (_, ours)) = pairs.find(|(theirs, ours)| theirs != ours)?;
    Some(format!(
        "{setting} is {theirs} for a connected client, but {ours} here"
    ))
}

fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(key))
}

/// Compares the clients that have the same key prefix as the tool's `own` setup. Returns the setup
/// that they use.
pub(super) fn compare(
    all: &[&ListedClient],
    own: ClientSettings,
    report: &mut Report,
) -> ClientSettings {
    let (clients, elsewhere): (Vec<_>, Vec<_>) = all
        .iter()
        .copied()
        .filter(|client| client.setup.prefix == own.prefix)
        .partition(|client| client.has_same_db);
    if !elsewhere.is_empty() {
        let problem = format!("another database is used by {}", named(&elsewhere));
        let advice = "Locks in different databases do not exclude each other. If those clients are \
                      unrelated, give them another key_prefix.";
        report.warning("clients", problem, advice);
    }
    let Some(first) = clients.first() else {
        if all.is_empty() {
            let advice = "If clients are running, they cannot reach this Redis: check their logs. \
                          Otherwise run doctor again while they are, to compare their settings.";
            report.note("clients", "no client is connected", advice);
        } else {
            let advice = "Run doctor with the clients' URL and LOCK_KEY_PREFIX.";
            report.warning("clients", OTHER_LOCKS, advice);
        }
        return own;
    };
    let others: Vec<_> = clients
        .iter()
        .copied()
        .filter(|it| it.setup.nodes != own.nodes)
        .collect();
    if !others.is_empty() {
        let problem = format!("the list of nodes is different for {}", named(&others));
        let advice = "Give all clients the same URLs, spelled alike. Clients whose majorities do not overlap can hold a lock together.";
        report.warning("clients", problem, advice);
    }
    for (index, (setting, own)) in own.settings().into_iter().enumerate() {
        let mut users = BTreeMap::<_, Vec<_>>::new();
        for client in &clients {
            users
                .entry(client.setup.settings()[index].1.clone())
                .or_default()
                .push(*client);
        }
        let values = users
            .iter()
            .map(|(value, users)| format!("{value} for {}", named(users)));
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
    format!(
        "{} (from {example})",
        counted(clients.len() as u64, "connection")
    )
}

//! Compares the connected clients. Each client's connection name encodes its key prefix, its nodes
//! and the settings that must agree.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use super::report::Report;
use crate::text::counted;

const OTHER_LOCKS: &str =
    "all connected clients use another key_prefix or database, so these are not their locks";

/// A client's settings, as encoded in its connection name.
#[derive(Clone, Default)]
pub(super) struct ClientSettings {
    prefix_digest: String,
    nodes_digest: String,
    pub(super) restart_grace: Duration,
    pub(super) wait_after_cold_start: bool,
    pub(super) address_lag: Duration,
    pub(super) partitions: usize,
    clock_drift_factor: f64,
}

/// A setting that all clients of a lock must agree on.
struct SharedSetting {
    name: &'static str,
    /// Formats a client's value.
    value_in: fn(&ClientSettings) -> String,
}

const SHARED_SETTINGS: [SharedSetting; 5] = [
    SharedSetting {
        name: "restart_grace",
        value_in: |settings| format!("{:?}", settings.restart_grace),
    },
    SharedSetting {
        name: "wait_after_cold_start",
        value_in: |settings| settings.wait_after_cold_start.to_string(),
    },
    SharedSetting {
        name: "address_lag",
        value_in: |settings| format!("{:?}", settings.address_lag),
    },
    SharedSetting {
        name: "partitions",
        value_in: |settings| settings.partitions.to_string(),
    },
    SharedSetting {
        name: "clock_drift_factor",
        value_in: |settings| settings.clock_drift_factor.to_string(),
    },
];

/// A connection of one of this crate's clients, as `CLIENT LIST` shows it.
pub(super) struct ListedClient {
    /// The server's number for the connection, which rises with each new one.
    id: Option<u64>,
    address: String,
    /// Whether the client connects from another machine than the tool and the server.
    pub(super) is_remote: bool,
    /// Whether the client uses the database that the tool's URL names.
    has_same_db: bool,
    settings: ClientSettings,
}

impl ClientSettings {
    /// Parses a connection name; `None` if the connection is not from this crate's client.
    pub(super) fn parse(name: &str) -> Option<Self> {
        // A later version may add fields.
        let fields: Vec<_> = name.split(':').collect();
        let [
            "redlock-fifo",
            prefix,
            nodes,
            grace,
            cold,
            lag,
            partitions,
            drift,
            ..,
        ] = fields[..]
        else {
            return None;
        };

        Some(Self {
            prefix_digest: prefix.to_owned(),
            nodes_digest: nodes.to_owned(),
            restart_grace: Duration::from_millis(grace.parse().ok()?),
            wait_after_cold_start: cold == "1",
            address_lag: Duration::from_millis(lag.parse().ok()?),
            partitions: partitions.parse().ok()?,
            clock_drift_factor: drift.parse().ok()?,
        })
    }
}

impl ListedClient {
    /// Parses a line of `CLIENT LIST`; `None` if the connection is not from this crate's client.
    fn parse(line: &str, own_db: i64, own_ip: Option<IpAddr>) -> Option<Self> {
        let settings = ClientSettings::parse(field(line, "name=")?)?;
        let is_remote = ip_of(line).is_some_and(|ip| !ip.is_loopback() && Some(ip) != own_ip);

        Some(Self {
            id: field(line, "id=").and_then(|id| id.parse().ok()),
            address: field(line, "addr=")?.to_owned(),
            is_remote,
            has_same_db: field(line, "db=")? == own_db.to_string(),
            settings,
        })
    }

    /// Whether the client shares its locks with a client that has the settings `own`.
    pub(super) fn shares_locks(&self, own: &ClientSettings) -> bool {
        self.has_same_db && self.settings.prefix_digest == own.prefix_digest
    }
}

/// Finds this crate's clients in a reply to `CLIENT LIST`, oldest connection first. `db` is the
/// database in the tool's URL.
pub(super) fn parse(list: &str, db: i64) -> Vec<ListedClient> {
    // The tool's own connection shows this machine's address as the server sees it.
    let own_line = list
        .lines()
        .find(|line| field(line, "name=") == Some("doctor"));
    let own_ip = own_line.and_then(ip_of);

    let mut clients: Vec<_> = list
        .lines()
        .filter_map(|line| ListedClient::parse(line, db, own_ip))
        .collect();

    // Redis keeps rotating its list, and the report must not change with it.
    clients.sort_by_key(|client| client.id);
    clients
}

/// The value after `key` in a line of `CLIENT LIST`.
fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(key))
}

/// The client's IP address in a line of `CLIENT LIST`; `None` for a Unix socket.
fn ip_of(line: &str) -> Option<IpAddr> {
    let address: SocketAddr = field(line, "addr=")?.parse().ok()?;
    Some(address.ip())
}

/// The first difference between the tool's `own` settings and those of a client of the same locks.
/// If there are clients, but none of these locks, that is the difference.
pub(super) fn disagreement(clients: &[ListedClient], own: &ClientSettings) -> Option<String> {
    if clients.is_empty() {
        return None;
    }
    let Some(peer) = clients.iter().find(|client| client.shares_locks(own)) else {
        return Some(format!(
            "{OTHER_LOCKS}; if you want their locks, use their LOCK_KEY_PREFIX and LOCK_NODES"
        ));
    };

    for SharedSetting { name, value_in } in SHARED_SETTINGS {
        let theirs = value_in(&peer.settings);
        let ours = value_in(own);
        if theirs != ours {
            let variable = format!("LOCK_{}", name.to_uppercase());
            return Some(format!(
                "{name} is {theirs} for a connected client, but {ours} here ({variable}); they \
                 must agree, so check which one is right"
            ));
        }
    }
    None
}

/// Compares the clients of the tool's locks with each other, and with the tool's `own` settings.
/// Returns the settings of the first of them, if there is one.
pub(super) fn compare(
    all: &[&ListedClient],
    own: &ClientSettings,
    report: &mut Report,
) -> Option<ClientSettings> {
    check_databases(all, own, report);

    let peers = select(all, |client| client.shares_locks(own));
    let Some(first) = peers.first() else {
        report_no_peers(all, report);
        return None;
    };

    check_prefixes(all, own, report);
    check_node_lists(&peers, own, report);
    for setting in &SHARED_SETTINGS {
        check_setting(setting, &peers, own, report);
    }
    Some(first.settings.clone())
}

/// Warns of clients that have the tool's key prefix, but use another database.
fn check_databases(all: &[&ListedClient], own: &ClientSettings, report: &mut Report) {
    let elsewhere = select(all, |client| {
        client.settings.prefix_digest == own.prefix_digest && !client.has_same_db
    });
    if elsewhere.is_empty() {
        return;
    }

    let problem = format!("another database is used by {}", summarize(&elsewhere));
    let advice = "Locks in different databases do not exclude each other. If those clients are \
                  unrelated, give them another key_prefix.";
    report.warning("clients", problem, advice);
}

/// Notes the clients that have another key prefix. They may be another service's, so that is no
/// warning.
fn check_prefixes(all: &[&ListedClient], own: &ClientSettings, report: &mut Report) {
    let others = select(all, |client| {
        client.settings.prefix_digest != own.prefix_digest
    });
    if others.is_empty() {
        return;
    }

    let problem = format!("another key_prefix is used by {}", summarize(&others));
    let advice = "Locks with different prefixes do not exclude each other. If those clients belong \
                  to the same service, give them the same key_prefix.";
    report.note("clients", problem, advice);
}

/// Reports that no connected client uses the tool's locks. If there are `others`, the tool was
/// probably given the wrong URL or prefix.
fn report_no_peers(others: &[&ListedClient], report: &mut Report) {
    if others.is_empty() {
        let advice = "If clients are running, they cannot reach this Redis: check their logs. \
                      Otherwise run doctor again while they are, to compare their settings.";
        report.note("clients", "no client is connected", advice);
    } else {
        let advice = "Run doctor with the clients' URL and LOCK_KEY_PREFIX.";
        report.warning("clients", OTHER_LOCKS, advice);
    }
}

/// Warns of the `peers` that were given other URLs than the tool.
fn check_node_lists(peers: &[&ListedClient], own: &ClientSettings, report: &mut Report) {
    let deviating = select(peers, |peer| peer.settings.nodes_digest != own.nodes_digest);
    if deviating.is_empty() {
        return;
    }

    let problem = format!(
        "the list of nodes is different for {}",
        summarize(&deviating)
    );
    let advice = "Give all clients the same URLs, spelled alike. Clients whose majorities do not \
                  overlap can hold a lock together.";
    report.warning("clients", problem, advice);
}

/// Reports an error if the `peers` disagree on `setting`, and a note if only the tool differs.
fn check_setting(
    setting: &SharedSetting,
    peers: &[&ListedClient],
    own: &ClientSettings,
    report: &mut Report,
) {
    let SharedSetting { name, value_in } = setting;

    let mut peers_by_value = BTreeMap::<String, Vec<&ListedClient>>::new();
    for peer in peers {
        let value = value_in(&peer.settings);
        peers_by_value.entry(value).or_default().push(peer);
    }

    let groups: Vec<String> = peers_by_value
        .iter()
        .map(|(value, peers)| format!("{value} for {}", summarize(peers)))
        .collect();
    let problem = format!("{name} is {}", groups.join(", but "));

    let own_value = value_in(own);
    if peers_by_value.len() > 1 {
        let advice =
            "Give all clients the same value; otherwise two of them may hold a lock together.";
        report.error("clients", problem, advice);
    } else if !peers_by_value.contains_key(&own_value) {
        let problem = format!("{problem}, but {own_value} here");
        let advice = "The values must agree before you use `run`, so check which one is right.";
        report.note("clients", problem, advice);
    }
}

fn select<'a>(
    clients: &[&'a ListedClient],
    is_selected: impl Fn(&ListedClient) -> bool,
) -> Vec<&'a ListedClient> {
    let clients = clients.iter().copied();
    clients.filter(|client| is_selected(client)).collect()
}

/// Counts the connections, and gives the address of one as an example.
fn summarize(clients: &[&ListedClient]) -> String {
    let connections = counted(clients.len() as u64, "connection");
    let example = clients.first().map_or("", |client| &client.address);
    format!("{connections} (from {example})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_connection_comes_first_wherever_the_server_lists_it() {
        let list = "id=10 addr=newer name=redlock-fifo:a:b:7000:1:5000:1:0.01 db=0\n\
                    id=9 addr=older name=redlock-fifo:a:b:30000:1:5000:1:0.01 db=0\n";

        let clients = parse(list, 0);
        assert_eq!(clients[0].address, "older");
    }
}

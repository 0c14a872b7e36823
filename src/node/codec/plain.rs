//! The replies of plain Redis commands: `TIME`, `SENTINEL` and `CLUSTER SLOTS`.

use std::collections::BTreeSet;

use redis::Value;

use super::value::{EXACT, array, digits, number, text};

/// Parses the reply of `TIME` into milliseconds.
pub(in crate::node) fn time(reply: &Value) -> Option<u64> {
    let [seconds, micros] = array(reply)? else {
        return None;
    };
    let seconds = digits(text(seconds)?)?;
    let micros = digits(text(micros)?)?;

    let millis = seconds.checked_mul(1000)?.checked_add(micros / 1000)?;
    (millis < EXACT).then_some(millis)
}

/// Parses a sentinel's reply that names a primary.
pub(in crate::node) fn host_and_port(reply: &Value) -> Option<(&str, u16)> {
    let [host, port] = array(reply)? else {
        return None;
    };
    let host = text(host)?;
    let port = text(port)?.parse().ok()?;
    Some((host, port))
}

/// A number in a sentinel's reply to `SENTINEL MASTER`.
pub(in crate::node) fn sentinel_field(reply: &Value, name: &str) -> Option<u64> {
    digits(field(reply, name)?)
}

/// Whether a reply to `SENTINEL MASTER` says that this sentinel takes the primary to be down.
pub(in crate::node) fn sentinel_sees_down(reply: &Value) -> bool {
    field(reply, "flags").is_some_and(|flags| flags.contains("s_down"))
}

/// The run id in a reply to `SENTINEL MASTER`, if that reply is about the server at `address`.
pub(in crate::node) fn sentinel_run_id<'a>(
    reply: &'a Value,
    address: (&str, u16),
) -> Option<&'a str> {
    // The sentinel that leads a failover names the new primary before it updates these details. The
    // run id is then still the old primary's.
    let host = field(reply, "ip")?;
    let port = field(reply, "port")?.parse().ok()?;
    if (host, port) != address {
        return None;
    }

    field(reply, "runid").filter(|run_id| !run_id.is_empty())
}

/// The text that follows `name` in a list of alternating names and values.
fn field<'a>(list: &'a Value, name: &str) -> Option<&'a str> {
    let (pairs, _rest) = array(list)?.as_chunks();
    for [key, value] in pairs {
        if text(key) == Some(name) {
            return text(value);
        }
    }
    None
}

/// A server in a reply to `CLUSTER SLOTS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct ClusterMember<'a> {
    /// Empty if it is the host of the server that replied.
    pub(in crate::node) host: &'a str,
    pub(in crate::node) port: u16,
    pub(in crate::node) id: Option<&'a str>,
    /// The host name that the member announces besides `host`.
    pub(in crate::node) name: Option<&'a str>,
}

/// The members of a cluster, and the primary that serves a certain hash slot.
#[derive(Default)]
pub(in crate::node) struct Shards<'a> {
    pub(in crate::node) primaries: BTreeSet<ClusterMember<'a>>,
    pub(in crate::node) replicas: BTreeSet<ClusterMember<'a>>,
    pub(in crate::node) owner: Option<ClusterMember<'a>>,
}

/// Parses the reply of `CLUSTER SLOTS`, and finds the owner of `slot` in it.
pub(in crate::node) fn shards(reply: &Value, slot: usize) -> Option<Shards<'_>> {
    let mut shards = Shards::default();

    // The reply lists a shard once for each of its ranges of hash slots. The sets keep it once.
    for range in array(reply)? {
        let [first, last, primary, replicas @ ..] = array(range)? else {
            return None;
        };
        let slots = number(first)?..=number(last)?;
        let primary = cluster_member(primary)?;
        let replicas = replicas.iter().filter_map(cluster_member);

        shards.primaries.insert(primary);
        shards.replicas.extend(replicas);
        if slots.contains(&(slot as u64)) {
            shards.owner = Some(primary);
        }
    }
    Some(shards)
}

/// Parses one server of `CLUSTER SLOTS`: its host and port, and optionally its id and metadata.
fn cluster_member(value: &Value) -> Option<ClusterMember<'_>> {
    let mut values = array(value)?.iter();
    let host = values.next()?;
    let port = values.next()?;
    let id = values.next();
    let metadata = values.next();

    Some(ClusterMember {
        host: text(host).unwrap_or_default(),
        port: number(port)?.try_into().ok()?,
        id: id.and_then(text),
        name: metadata.and_then(|metadata| field(metadata, "hostname")),
    })
}

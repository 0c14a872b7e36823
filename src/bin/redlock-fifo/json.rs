//! JSON output. The field names are stable, and documented on the `operating` page.

use std::time::{Duration, SystemTime};

use redlock_fifo::admin::{self, Inspection, Mode};
use serde::Serialize;

/// Serializes `value`, with a trailing newline.
pub(crate) fn text(value: &impl Serialize) -> String {
    // Only maps with non-string keys fail to serialize, and these types have none.
    serde_json::to_string_pretty(value).unwrap_or_default() + "\n"
}

/// One lock in the output of `redlock-fifo list`.
#[derive(Serialize)]
pub(crate) struct LockJson {
    name: String,
    holders: Vec<RequestJson>,
    waiting: u64,
}

/// The output of `show`.
#[derive(Serialize)]
pub(crate) struct Shown {
    #[serde(flatten)]
    lock: LockJson,
    waiters: Vec<RequestJson>,
    nodes: Vec<NodeJson>,
}

#[derive(Serialize)]
struct RequestJson {
    id: String,
    client: Option<String>,
    label: Option<String>,
    mode: &'static str,
    permits: Option<u32>,
    total_permits: Option<u32>,
    revoked: bool,
    asked_unix_ms: Option<u64>,
    ttl_ms: u64,
    min_hold_ms: u64,
}

#[derive(Serialize)]
struct NodeJson {
    node: String,
    error: Option<String>,
    holders: Vec<RequestJson>,
    waiting: u64,
}

/// The output of `revoke`.
#[derive(Serialize)]
pub(crate) struct Revoked<'a> {
    pub(crate) name: &'a str,
    pub(crate) holder_id: Option<&'a str>,
    pub(crate) revoked: bool,
}

impl LockJson {
    pub(crate) fn new(name: &str, seen: &Inspection) -> Self {
        Self {
            name: name.into(),
            holders: requests(seen.holders()),
            waiting: seen.queue_length(),
        }
    }
}

impl Shown {
    pub(crate) fn new(name: &str, seen: &Inspection) -> Self {
        let nodes = seen.nodes().map(|(node, view)| NodeJson {
            node: node.into(),
            error: view.err().map(ToString::to_string),
            holders: requests(view.map_or(&[], Inspection::holders)),
            waiting: view.map_or(0, Inspection::queue_length),
        });
        Self {
            lock: LockJson::new(name, seen),
            waiters: requests(seen.waiters()),
            nodes: nodes.collect(),
        }
    }
}

fn requests(requests: &[admin::RequestInfo]) -> Vec<RequestJson> {
    let request = |request: &admin::RequestInfo| {
        let (mode, permits) = match request.mode() {
            Mode::Shared => ("shared", None),
            Mode::Permits { count, total, .. } => ("permits", Some((count, total))),
            _ => ("exclusive", None),
        };
        RequestJson {
            id: request.id().into(),
            client: request.client_name().map(Into::into),
            label: request.label().map(Into::into),
            mode,
            permits: permits.map(|(count, _)| count),
            total_permits: permits.map(|(_, total)| total),
            revoked: request.is_revoked(),
            asked_unix_ms: unix_ms(request.requested_at()),
            ttl_ms: millis(request.remaining()),
            min_hold_ms: millis(request.min_hold()),
        }
    };
    requests.iter().map(request).collect()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn unix_ms(time: Option<SystemTime>) -> Option<u64> {
    Some(millis(time?.duration_since(SystemTime::UNIX_EPOCH).ok()?))
}

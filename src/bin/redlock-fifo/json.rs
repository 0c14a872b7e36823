//! JSON output. The field names are stable, and documented on the `operating` page.

use std::time::{Duration, SystemTime};

use redlock_fifo::{
    NodeError,
    admin::{Inspection, Mode, RequestInfo},
};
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
    pub(crate) fn new(name: &str, inspection: &Inspection) -> Self {
        Self {
            name: name.into(),
            holders: requests(inspection.holders()),
            waiting: inspection.queue_length(),
        }
    }
}

impl Shown {
    pub(crate) fn new(name: &str, inspection: &Inspection) -> Self {
        let nodes = inspection
            .nodes()
            .map(|(node, view)| NodeJson::new(node, view));
        Self {
            lock: LockJson::new(name, inspection),
            waiters: requests(inspection.waiters()),
            nodes: nodes.collect(),
        }
    }
}

impl NodeJson {
    /// One node's own view. A node that has failed has the same fields, with no holder or waiter.
    fn new(node: &str, view: Result<&Inspection, &NodeError>) -> Self {
        match view {
            Ok(view) => Self {
                node: node.into(),
                error: None,
                holders: requests(view.holders()),
                waiting: view.queue_length(),
            },
            Err(error) => Self {
                node: node.into(),
                error: Some(error.to_string()),
                holders: Vec::new(),
                waiting: 0,
            },
        }
    }
}

impl RequestJson {
    /// A holder or a waiter. The numbers of permits are null unless it uses a semaphore.
    fn new(request: &RequestInfo) -> Self {
        let mut json = Self {
            id: request.id().into(),
            client: request.client_name().map(Into::into),
            label: request.label().map(Into::into),
            mode: "exclusive",
            permits: None,
            total_permits: None,
            revoked: request.is_revoked(),
            asked_unix_ms: request.requested_at().and_then(unix_millis),
            ttl_ms: millis(request.remaining()),
            min_hold_ms: millis(request.min_hold()),
        };

        match request.mode() {
            Mode::Shared => json.mode = "shared",
            Mode::Permits { count, total, .. } => {
                json.mode = "permits";
                json.permits = Some(count);
                json.total_permits = Some(total);
            }
            _ => {}
        }
        json
    }
}

fn requests(requests: &[RequestInfo]) -> Vec<RequestJson> {
    requests.iter().map(RequestJson::new).collect()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn unix_millis(time: SystemTime) -> Option<u64> {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    Some(millis(since_epoch))
}

//! JSON output. The field names are stable, and documented on the `operating` page.

use std::time::{Duration, SystemTime};

use redlock_fifo::{Inspection, NodeFailure, NodeInspection, TakenAway};
use serde::Serialize;

use crate::text;

/// Serializes `value`, with a trailing newline.
pub(crate) fn text(value: &impl Serialize) -> String {
    // Only maps with non-string keys fail to serialize, and these types have none.
    serde_json::to_string_pretty(value).unwrap_or_default() + "\n"
}

/// One lock in the output of `redlock-fifo list`.
#[derive(Serialize)]
pub(crate) struct Listed {
    name: String,
    holder: Option<Holder>,
    readers: Vec<Holder>,
    waiting: u64,
}

/// The output of `show`.
#[derive(Serialize)]
pub(crate) struct Shown {
    name: String,
    holder: Option<Holder>,
    readers: Vec<Holder>,
    waiting: u64,
    waiters: Vec<Waiter>,
    nodes: Vec<Node>,
}

#[derive(Serialize)]
struct Holder {
    id: String,
    client: Option<String>,
    asked_unix_ms: Option<u64>,
    ttl_ms: u64,
    counter: Option<u64>,
}

#[derive(Serialize)]
struct Waiter {
    id: String,
    client: Option<String>,
    asked_unix_ms: Option<u64>,
    shared: bool,
    ticket: u64,
    ttl_ms: u64,
}

#[derive(Serialize)]
struct Node {
    node: String,
    error: Option<String>,
    holder: Option<Holder>,
    readers: Vec<Holder>,
    waiting: u64,
}

/// The output of `take-away`.
#[derive(Serialize)]
pub(crate) struct Taken {
    name: String,
    holder_id: String,
    nodes: usize,
    quorum: bool,
    failures: Vec<Failed>,
}

#[derive(Serialize)]
struct Failed {
    node: String,
    error: String,
}

impl Listed {
    pub(crate) fn new(seen: &Inspection) -> Self {
        let holder = seen.holder().map(Holder::new);
        let readers = seen.readers().iter().map(Holder::new).collect();
        Self { name: seen.resource().into(), holder, readers, waiting: text::waiting(seen) }
    }
}

impl Shown {
    pub(crate) fn new(seen: &Inspection) -> Self {
        let Listed { name, holder, readers, waiting } = Listed::new(seen);
        let waiters = seen.waiters().iter().map(Waiter::new).collect();
        let nodes = seen.nodes().iter().map(Node::new).collect();
        Self { name, holder, readers, waiting, waiters, nodes }
    }
}

impl Holder {
    fn new(holder: &redlock_fifo::Holder) -> Self {
        Self {
            id: holder.id().into(),
            client: holder.client_name().map(Into::into),
            asked_unix_ms: unix_ms(holder.since()),
            ttl_ms: millis(holder.ttl()),
            counter: holder.counter(),
        }
    }
}

impl Waiter {
    fn new(waiter: &redlock_fifo::Waiter) -> Self {
        Self {
            id: waiter.id().into(),
            client: waiter.client_name().map(Into::into),
            asked_unix_ms: unix_ms(waiter.since()),
            shared: waiter.is_shared(),
            ticket: waiter.number(),
            ttl_ms: millis(waiter.ttl()),
        }
    }
}

impl Node {
    fn new(node: &NodeInspection) -> Self {
        Self {
            node: node.node().into(),
            error: node.error().map(ToString::to_string),
            holder: node.holder().map(Holder::new),
            readers: node.readers().iter().map(Holder::new).collect(),
            waiting: node.waiting(),
        }
    }
}

impl Taken {
    pub(crate) fn new(name: &str, holder_id: &str, taken: &TakenAway) -> Self {
        let failed = |failure: &NodeFailure| Failed {
            node: failure.node().into(),
            error: failure.error().to_string(),
        };
        Self {
            name: name.into(),
            holder_id: holder_id.into(),
            nodes: taken.nodes(),
            quorum: taken.is_quorum(),
            failures: taken.failures().iter().map(failed).collect(),
        }
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn unix_ms(time: Option<SystemTime>) -> Option<u64> {
    Some(millis(time?.duration_since(SystemTime::UNIX_EPOCH).ok()?))
}

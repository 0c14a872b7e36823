//! The results of [`FifoRedlock::inspect`](crate::FifoRedlock::inspect) and
//! [`resources`](crate::FifoRedlock::resources).

mod take_away;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

pub use take_away::{TakeAway, TakenAway};

use crate::{
    error::NodeError,
    holder::{ParsedId, is_shared},
    message::{Report, Waiting},
    quorum::Quorum,
};

/// The names that are locked or waited for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resources {
    names: Vec<String>,
    complete: bool,
}

impl Resources {
    pub(crate) fn new(names: Vec<String>, complete: bool) -> Self {
        Self { names, complete }
    }

    /// The names, sorted.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether every node was scanned completely. If not, a node has too many keys, and some names may be missing.
    pub fn is_complete(&self) -> bool {
        self.complete
    }
}

/// The state of a resource, both per node and merged.
#[derive(Debug, Clone, PartialEq)]
pub struct Inspection {
    resource: String,
    holder: Option<Holder>,
    readers: Vec<Holder>,
    waiters: Vec<Waiter>,
    nodes: Vec<NodeInspection>,
}

impl Inspection {
    pub(crate) fn merge(resource: &str, quorum: Quorum, nodes: Vec<NodeInspection>) -> Self {
        let known: Vec<&NodeView> =
            nodes.iter().filter_map(|node| node.view.as_ref().ok()).collect();
        let counter = known.iter().filter_map(|view| view.seq).max();
        let holder = leases(known.iter().flat_map(|view| &view.holder), quorum, counter).next();
        let shared = known.iter().flat_map(|view| &view.readers);
        let mut readers: Vec<_> = leases(shared, quorum, counter).collect();
        readers.sort_by_key(Holder::since);
        let held_by: BTreeSet<_> =
            holder.iter().chain(&readers).map(|holder| ParsedId::request(&holder.id)).collect();
        let mut places: BTreeMap<_, Vec<&Waiter>> = BTreeMap::new();
        for waiter in known.iter().flat_map(|view| &view.waiters) {
            places.entry(ParsedId::request(&waiter.id)).or_default().push(waiter);
        }
        let mut waiters: Vec<Waiter> = places
            .into_values()
            .filter_map(|places| places.into_iter().max_by_key(|waiter| waiter.number).cloned())
            .filter(|waiter| !held_by.contains(&ParsedId::request(&waiter.id)))
            .collect();
        waiters.sort_by(|a, b| (a.number, &a.id).cmp(&(b.number, &b.id)));
        Self { resource: resource.to_owned(), holder, readers, waiters, nodes }
    }

    /// The name that was asked for.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// The exclusive holder: the request that has the votes of a quorum. `None` if the lock is free, or if
    /// [`readers`](Self::readers) hold it.
    pub fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// The holders of [shared](crate::LockRequest::shared) leases, the oldest request first. Each node lists at most
    /// 1000.
    pub fn readers(&self) -> &[Holder] {
        &self.readers
    }

    /// The waiters in order. Each node lists at most its first 1000.
    pub fn waiters(&self) -> &[Waiter] {
        &self.waiters
    }

    /// Each node's own view, in the order in which the nodes were given.
    pub fn nodes(&self) -> &[NodeInspection] {
        &self.nodes
    }
}

/// The holder of a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    id: String,
    ttl: Duration,
    counter: Option<u64>,
}

impl Holder {
    /// The holder id. For an exclusive holder, this is the value of the lock key.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The name of the holder's client; `None` if another Redlock client wrote the key.
    pub fn client_name(&self) -> Option<&str> {
        ParsedId::of(&self.id).map(|parts| parts.name)
    }

    /// When the holder requested the lock, by its own clock.
    pub fn since(&self) -> Option<SystemTime> {
        since(&self.id)
    }

    /// The time left on the lease.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The resource's counter, an upper bound on the holder's fencing token; nodes do not store the token itself. The
    /// counter rises with later requests. It jumps when a node loses its data, or when it expires a minute or two after
    /// the last request. `None` if no client of this crate has requested the lock recently.
    pub fn counter(&self) -> Option<u64> {
        self.counter
    }
}

/// A request that is waiting for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiter {
    id: String,
    number: u64,
    ttl: Duration,
}

impl Waiter {
    /// The waiter's holder id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The name of the waiter's client.
    pub fn client_name(&self) -> Option<&str> {
        ParsedId::of(&self.id).map(|parts| parts.name)
    }

    /// When the waiter requested the lock, by its own clock.
    pub fn since(&self) -> Option<SystemTime> {
        since(&self.id)
    }

    /// Whether the waiter wants a [shared](crate::LockRequest::shared) lease.
    pub fn is_shared(&self) -> bool {
        is_shared(&self.id)
    }

    /// The waiter's ticket number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// How long the waiter keeps its place without another keep-alive.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }
}

/// One node's view.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeInspection {
    node: String,
    view: Result<NodeView, NodeError>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeView {
    holder: Option<Holder>,
    readers: Vec<Holder>,
    seq: Option<u64>,
    waiting: u64,
    waiters: Vec<Waiter>,
}

impl NodeInspection {
    pub(crate) fn new(node: &str, report: Result<Report, NodeError>) -> Self {
        Self { node: node.to_owned(), view: report.and_then(NodeView::new) }
    }

    /// The node's address, without credentials.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// The error, if the node gave no usable answer.
    pub fn error(&self) -> Option<&NodeError> {
        self.view.as_ref().err()
    }

    /// The request that has this node's exclusive vote.
    pub fn holder(&self) -> Option<&Holder> {
        self.view.as_ref().ok()?.holder.as_ref()
    }

    /// The requests that have shared votes on this node, up to 1000.
    pub fn readers(&self) -> &[Holder] {
        self.view.as_ref().map_or(&[], |view| &view.readers)
    }

    /// The number of waiters on this node.
    pub fn waiting(&self) -> u64 {
        self.view.as_ref().map_or(0, |view| view.waiting)
    }

    /// The waiters on this node in order, up to the first 1000.
    pub fn waiters(&self) -> &[Waiter] {
        self.view.as_ref().map_or(&[], |view| &view.waiters)
    }
}

impl NodeView {
    fn new(report: Report) -> Result<Self, NodeError> {
        let vote = |(id, ttl)| Holder { id, ttl, counter: report.seq };
        let holder = match report.holder {
            Some((_, None)) => return Err(NodeError::NotALock),
            Some((id, Some(ttl))) if report.readers.is_empty() => Some(vote((id, ttl))),
            _ => None,
        };
        let waiter = |Waiting { id, number, waiter_end }: Waiting| Waiter {
            id,
            number,
            ttl: Duration::from_millis(waiter_end.saturating_sub(report.clock)),
        };
        Ok(Self {
            holder,
            readers: report.readers.into_iter().map(vote).collect(),
            seq: report.seq,
            waiting: report.waiting,
            // Number 0 is not a waiter: it is the holder, in line for a vote that the node forgot.
            waiters: report
                .line
                .into_iter()
                .filter(|waiting| waiting.number > 0)
                .map(waiter)
                .collect(),
        })
    }
}

/// The requests that have a quorum of these votes.
fn leases<'a>(
    votes: impl Iterator<Item = &'a Holder>,
    quorum: Quorum,
    counter: Option<u64>,
) -> impl Iterator<Item = Holder> {
    let mut by_request: BTreeMap<_, Vec<&Holder>> = BTreeMap::new();
    for vote in votes {
        by_request.entry(ParsedId::request(&vote.id)).or_default().push(vote);
    }
    by_request.into_values().filter_map(move |votes| {
        let ttl = quorum.weakest(votes.iter().map(|vote| vote.ttl))?;
        Some(Holder { id: votes.first()?.id.clone(), ttl, counter })
    })
}

fn since(id: &str) -> Option<SystemTime> {
    let millis = ParsedId::of(id)?.unix_millis;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis))
}

//! What the nodes report about a name, and how their reports are merged.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt,
    time::{Duration, SystemTime},
};

use crate::{
    error::NodeError,
    node::codec::{NodeReport, ReportedPlace, ReportedVote},
    proto::{
        id::{Kind, Origin, TAKEN_AWAY, uuid_of},
        quorum::Quorum,
    },
};

/// The holders and the waiters of a name; see [`Admin::inspect`](super::Admin::inspect).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspection {
    holders: Vec<RequestInfo>,
    waiters: Vec<RequestInfo>,
    queue_length: u64,
    nodes: Vec<(String, Result<Self, NodeError>)>,
}

impl Inspection {
    /// The exclusive holder, the readers, or the holders of permits; the oldest request first.
    /// Empty if the lock is free.
    ///
    /// Each node lists at most 1,000. For a semaphore, the list may include a request that has most
    /// of its votes and is about to get its permits.
    pub fn holders(&self) -> &[RequestInfo] {
        &self.holders
    }

    /// The waiters in order. Each node lists at most its first 1,000.
    pub fn waiters(&self) -> &[RequestInfo] {
        &self.waiters
    }

    /// How many requests are waiting, including those beyond the first 1,000.
    pub fn queue_length(&self) -> u64 {
        self.queue_length
    }

    /// Each node's name and its own view, in which the holders are the requests that have its vote.
    /// A node's view has no nodes.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, Result<&Self, &NodeError>)> {
        let nodes = self.nodes.iter();
        nodes.map(|(node, view)| (node.as_str(), view.as_ref()))
    }

    pub(super) fn into_holders(self) -> Vec<RequestInfo> {
        self.holders
    }

    /// One node's view, from its reports on a lock and a semaphore.
    pub(super) fn of_node(reports: Vec<NodeReport>) -> Self {
        let mut view = Self::default();
        for report in reports {
            for ReportedVote { id, remaining } in report.owner.into_iter().chain(report.shared) {
                view.holders.push(RequestInfo {
                    id,
                    ticket: None,
                    remaining,
                });
            }

            // A node lists only the front of a long queue. The rest is counted here, and the listed
            // waiters below.
            view.queue_length += report.waiting.saturating_sub(report.queue.len() as u64);

            // Ticket 0 is not a waiter but the holder, queued to regain a vote that the node lost.
            for ReportedPlace {
                id,
                ticket,
                remaining,
            } in report.queue
            {
                if ticket > 0 {
                    view.waiters.push(RequestInfo {
                        id,
                        ticket: Some(ticket),
                        remaining,
                    });
                    view.queue_length += 1;
                }
            }
        }
        view
    }

    /// The view of the nodes together, from the name and the view of each.
    pub(super) fn merge(quorum: Quorum, nodes: Vec<(String, Result<Self, NodeError>)>) -> Self {
        let views: Vec<&Self> = nodes.iter().flat_map(|(_, view)| view).collect();
        let holders = merge_holders(&views, quorum);
        let waiters = merge_waiters(&views, &holders);

        // Waiters beyond the lists cannot be matched by id, so take the largest count of any node.
        let unlisted = views.iter().map(|view| view.unlisted_waiters()).max();
        let queue_length = waiters.len() as u64 + unlisted.unwrap_or(0);
        Self {
            holders,
            waiters,
            queue_length,
            nodes,
        }
    }

    fn unlisted_waiters(&self) -> u64 {
        self.queue_length - self.waiters.len() as u64
    }
}

/// The requests that have enough votes to be holders, the oldest first.
fn merge_holders(views: &[&Inspection], quorum: Quorum) -> Vec<RequestInfo> {
    let mut votes: Vec<&RequestInfo> = views.iter().flat_map(|view| &view.holders).collect();
    votes.sort_by_key(|vote| (vote.id(), Reverse(vote.remaining)));

    let mut holders = Vec::new();
    for votes in votes.chunk_by(|one, other| one.id == other.id) {
        let needed = match votes[0].mode() {
            Mode::Exclusive | Mode::Shared => quorum.size(),
            // A semaphore counts a request as a holder unless a quorum of the replies lacks that
            // request, so the same rule applies here.
            Mode::Permits { .. } => views.len().saturating_sub(quorum.size()) + 1,
        };

        // A request with enough votes is a holder. Its votes are sorted longest first, so the last
        // one that it needs shows how long its lease lasts.
        if let Some(&vote) = votes.get(needed - 1) {
            holders.push(vote.clone());
        }
    }

    holders.sort_by_key(RequestInfo::requested_at);
    holders
}

/// The requests that wait on any node and are not `holders`, in order.
fn merge_waiters(views: &[&Inspection], holders: &[RequestInfo]) -> Vec<RequestInfo> {
    // The agreed ticket is the highest that any node has proposed.
    let mut places: BTreeMap<&str, &RequestInfo> = BTreeMap::new();
    for waiter in views.iter().flat_map(|view| &view.waiters) {
        let place = places.entry(waiter.id()).or_insert(waiter);
        if waiter.ticket >= place.ticket {
            *place = waiter;
        }
    }

    // A holder may still have a place on a minority of the nodes.
    for holder in holders {
        places.remove(holder.id());
    }

    let mut waiters: Vec<_> = places.into_values().cloned().collect();
    waiters.sort_by_key(|waiter| waiter.ticket);
    waiters
}

/// A holder or a waiter, as the nodes know it.
#[derive(Clone, PartialEq, Eq)]
pub struct RequestInfo {
    id: String,
    /// A waiter's ticket.
    ticket: Option<u64>,
    remaining: Duration,
}

impl RequestInfo {
    /// The id of the request, which [`revoke`](super::Admin::revoke) takes. For an exclusive
    /// holder, this is the value of the lock's key.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The [`client_name`](crate::Builder::client_name) of the requesting client; `None` for
    /// another program's key or a [placeholder](Self::is_revoked).
    pub fn client_name(&self) -> Option<&str> {
        Some(Origin::of(&self.id)?.client_name)
    }

    /// The request's [`label`](crate::LockRequest::label), if it has one.
    pub fn label(&self) -> Option<&str> {
        Origin::of(&self.id)?.label
    }

    /// What the request is for.
    pub fn mode(&self) -> Mode {
        Mode::of(&self.id)
    }

    /// When the request was made, by its client's clock. A holder may have got the lock much later.
    pub fn requested_at(&self) -> Option<SystemTime> {
        let unix_millis = Origin::of(&self.id)?.made.unix_millis;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unix_millis))
    }

    /// The request's [`min_hold`](crate::LockRequest::min_hold), or zero. While that runs,
    /// [`remaining`](Self::remaining) falls whether or not the holder is still working.
    pub fn min_hold(&self) -> Duration {
        Origin::of(&self.id).map_or(Duration::ZERO, |origin| origin.made.min_hold)
    }

    /// The time left on a holder's lease, or on a waiter's place, unless its client renews it.
    pub fn remaining(&self) -> Duration {
        self.remaining
    }

    /// Whether this is the placeholder that keeps the lock closed after
    /// [`Handoff::AfterTtl`](super::Handoff::AfterTtl), rather than a real holder.
    pub fn is_revoked(&self) -> bool {
        self.id.starts_with(TAKEN_AWAY)
    }
}

impl fmt::Debug for RequestInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestInfo")
            .field("client_name", &self.client_name())
            .field("label", &self.label())
            .field("mode", &self.mode())
            .field("remaining", &self.remaining)
            .field("id", &self.id)
            .finish()
    }
}

/// What a [`RequestInfo`] is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// The lock, for this request alone.
    Exclusive,
    /// The lock, together with other [readers](crate::LockRequest::shared).
    Shared,
    /// Permits of the semaphore.
    #[non_exhaustive]
    Permits {
        /// How many permits the request is for.
        count: u32,
        /// How many permits the semaphore has, according to the request's client.
        total: u32,
    },
}

impl Mode {
    /// The mode of the request with this id. Another Redlock client's value is exclusive, whatever
    /// it ends in.
    pub(super) fn of(id: &str) -> Self {
        if uuid_of(id).is_none() {
            return Self::Exclusive;
        }

        let (kind, _) = Kind::split(id);
        match kind {
            Kind::Exclusive => Self::Exclusive,
            Kind::Shared => Self::Shared,
            Kind::Permit { weight, limit } => Self::Permits {
                count: weight,
                total: limit,
            },
        }
    }
}

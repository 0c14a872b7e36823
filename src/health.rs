//! Reports whether locks can be acquired now. A report is built from what the client already knows,
//! without I/O.

use std::fmt;

use crate::{
    error::{ErrorKind, NodeError},
    proto::quorum::Quorum,
};

/// Whether a client can get locks now, and if not, why. Returned by
/// [`FifoRedlock::health`](crate::FifoRedlock::health).
///
/// `Display` prints one line with the verdict and the state of each node. It holds no credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// Why the client itself takes no requests.
    pub(crate) closed: Option<ErrorKind>,
    /// The nodes, grouped by partition.
    pub(crate) nodes: Vec<NodeHealth>,
    pub(crate) nodes_per_partition: usize,
}

impl Health {
    /// Whether a free lock would be granted now: a quorum of the nodes can vote, and the client is
    /// not shut down. With several [`partitions`](crate::Builder::partitions), this must hold for
    /// each partition.
    ///
    /// This does not check that the user may access the locks' keys; `redlock-fifo doctor` does.
    pub fn is_ready(&self) -> bool {
        let has_quorum = |partition: &[NodeHealth]| {
            let voters = partition.iter().filter(|node| node.problem.is_none());
            voters.count() >= Quorum::of(partition.len()).size()
        };
        self.closed.is_none() && self.nodes.chunks(self.nodes_per_partition).all(has_quorum)
    }

    /// The state of each node, in the order in which the nodes were given. With several partitions,
    /// the nodes are listed once for each partition.
    pub fn nodes(&self) -> &[NodeHealth] {
        &self.nodes
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.closed {
            Some(why) => write!(f, "not ready: {why}")?,
            None if self.is_ready() => f.write_str("ready")?,
            None if self.nodes_per_partition == 1 => f.write_str("not ready")?,
            None => f.write_str("not ready: too few nodes can vote")?,
        }

        for node in &self.nodes {
            write!(f, "; {node}")?;
        }
        Ok(())
    }
}

/// The state of one node; see [`Health::nodes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeHealth {
    pub(crate) name: String,
    pub(crate) problem: Option<NodeError>,
    pub(crate) is_polled: bool,
    pub(crate) recovery: Option<Recovery>,
}

impl NodeHealth {
    /// The node's address, without credentials.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Why the node cannot vote; `None` if it can.
    pub fn problem(&self) -> Option<&NodeError> {
        self.problem.as_ref()
    }

    /// Whether the node is connected but cannot notify waiters. They poll it instead, so handoffs
    /// are slower.
    pub fn is_polled(&self) -> bool {
        self.is_polled
    }

    /// What has become of the failover that made the present server the primary; `None` if there
    /// was none, or the node is not connected. While locks are still paused,
    /// [`problem`](Self::problem) is [`Paused`](crate::NodeErrorKind::Paused).
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recovery.as_ref()
    }
}

impl fmt::Display for NodeHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.problem {
            Some(problem) => write!(f, "{}: {problem}", self.name)?,
            None if self.is_polled => write!(f, "{}: connected, polled", self.name)?,
            None => write!(f, "{}: connected", self.name)?,
        }

        if let Some(recovery) = &self.recovery {
            write!(f, " (last failover: {recovery})")?;
        }
        Ok(())
    }
}

/// Whether the pause after a failover ended early, and if not, why; see [`NodeHealth::recovery`].
///
/// The pause ends as soon as every client of the old primary has restored its leases on the new one
/// and *checked in*. Otherwise it lasts until all those leases must have expired.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recovery {
    /// All clients have checked in, and the pause has ended early.
    Early,
    /// The clients with these [names](crate::Builder::client_name) have not checked in. At most
    /// five are listed.
    Awaiting(Vec<String>),
    /// All clients have checked in, but the new primary's clock is still behind the old one's, so
    /// fencing tokens would fall.
    ClockBehind,
    /// No client was connected to the old primary, as far as the new one knows.
    NoClients,
    /// The new primary has no complete list of the clients. It may have restarted, or the old
    /// primary served for less than `restart_grace`.
    UnknownClients,
    /// The clients reached the new primary too late to check in: by then, another server could have
    /// granted locks.
    LongOutage,
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Early => f.write_str("all clients checked in"),
            Self::ClockBehind => {
                f.write_str("all clients checked in, but the new primary's clock is behind")
            }
            Self::Awaiting(names) => write!(f, "no check-in from {}", names.join(", ")),
            Self::NoClients => f.write_str("no client was connected, so the full pause applies"),
            Self::LongOutage => f.write_str("the outage was too long, so the full pause applies"),
            Self::UnknownClients => f.write_str(
                "the new primary has no complete list of the clients, so the full pause applies",
            ),
        }
    }
}

//! What a node knows of its client, and how it reports to the client's driver.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tokio::sync::{Notify, mpsc};

use crate::{
    proto::{message::Push, nodes::Status, quorum::NodeIndex},
    runtime::{Clock, lock},
    settings::Settings,
};
#[cfg(feature = "test-util")]
use {
    futures::future::BoxFuture,
    std::{io, net::SocketAddr},
    tokio::io::DuplexStream,
};

/// What a node needs to know of its client.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// The node's index in the client's list.
    pub(crate) index: NodeIndex,
    /// The node's address, without credentials.
    pub(crate) node: Arc<str>,
    /// The client's partition that the node serves.
    pub(crate) partition: usize,
    pub(crate) clock: Clock,
    pub(crate) settings: Arc<Settings>,
    /// The channel on which the client is notified of votes.
    pub(crate) channel: Arc<str>,
    /// See [`connection_name`](super::connection_name).
    pub(crate) connection_name: Arc<str>,
    pub(crate) inbox: Inbox,
    /// The last TLS configuration that was built.
    #[cfg(feature = "tls")]
    pub(crate) tls: Arc<Mutex<Option<CachedTls>>>,
    /// Replaces DNS and TCP in tests.
    #[cfg(feature = "test-util")]
    pub(crate) transport: Option<Arc<dyn Transport>>,
}

/// A TLS configuration, and the client's identity that it was built with.
#[cfg(feature = "tls")]
#[derive(Debug)]
pub(crate) struct CachedTls {
    pub(super) identity: Option<crate::settings::TlsIdentity>,
    pub(super) config: Arc<rustls::ClientConfig>,
}

/// Name resolution and byte streams, which are all that tests replace.
#[cfg(feature = "test-util")]
pub(crate) trait Transport: std::fmt::Debug + Send + Sync {
    fn clock(&self) -> Clock;

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<DuplexStream>>;
}

/// A push, with the node and the id of the session that it came from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pushed {
    pub(crate) node: NodeIndex,
    pub(crate) session_id: u64,
    pub(crate) push: Push,
}

/// How the nodes reach the client's driver.
#[derive(Clone, Debug)]
pub(crate) struct Inbox {
    pushes: mpsc::Sender<Pushed>,
    /// The latest status of each node that has reported since the driver last looked.
    reports: Arc<Mutex<BTreeMap<NodeIndex, Status>>>,
    /// Wakes the driver.
    pub(crate) notify: Arc<Notify>,
}

impl Inbox {
    /// How many pushes can wait. A full inbox means that thousands of handoffs are pending.
    const CAPACITY: usize = 16 * 1024;

    /// Returns an empty inbox, and the receiver of its pushes.
    pub(crate) fn new() -> (Self, mpsc::Receiver<Pushed>) {
        let (pushes, receiver) = mpsc::channel(Self::CAPACITY);
        let inbox = Self {
            pushes,
            reports: Arc::default(),
            notify: Arc::default(),
        };
        (inbox, receiver)
    }

    /// Delivers a push, or drops it if the inbox is full. The next poll then finds the vote,
    /// whereas waiting would block the connection that the poll needs.
    pub(crate) fn push(&self, pushed: Pushed) {
        let _ = self.pushes.try_send(pushed);
    }

    /// Reports a node's new status to the driver.
    pub(super) fn report(&self, node: NodeIndex, status: Status) {
        lock(&self.reports).insert(node, status);
        self.notify.notify_one();
    }

    /// Takes the reports, if there are any.
    pub(crate) fn take_reports(&self) -> Option<BTreeMap<NodeIndex, Status>> {
        let mut reports = lock(&self.reports);
        if reports.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut reports))
    }
}

//! The builder: nodes, settings, connect.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use tokio::sync::mpsc;

#[cfg(feature = "test-util")]
use crate::memory::MemoryCluster;
#[cfg(feature = "tls")]
use crate::node::tls;
use crate::{
    client::FifoRedlock,
    driver::Client,
    error::{BuildError, NoQuorum, NodeError, NodeFailure},
    node::{Context, Inbox, Node, Pushed, Source, address::Address, label, redis::RedisNode},
    proto::{
        id::ClientId,
        nodes::{Nodes, Status},
    },
    runtime::{Clock, Rng},
    settings::{Secret, Settings},
};

/// Builds a [`FifoRedlock`] from nodes and settings.
///
/// The settings have the names, defaults and meaning of the Python project `redlock-fifo` where that has
/// them.
///
/// # Examples
///
/// ```no_run
/// # use std::time::Duration;
/// # #[tokio::main]
/// # async fn main() -> Result<(), redlock_fifo::BuildError> {
/// let redlock = redlock_fifo::FifoRedlock::builder()
///     .node("redis://a")
///     .node("redis://b")
///     .node("redis://c")
///     .key_prefix("billing:")
///     .fifo_queue_length(1000)
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Default)]
#[must_use = "a builder does nothing until it connects"]
pub struct FifoRedlockBuilder {
    /// The real nodes. `connect` reports the first invalid URL.
    servers: Vec<Result<Source, BuildError>>,
    #[cfg(feature = "test-util")]
    memory: Vec<MemoryCluster>,
    settings: Settings,
}

impl FifoRedlockBuilder {
    /// Adds the server at `url` as a node: `redis://[user:password@]host[:port][/db]`, or
    /// `redis+unix:///path`. The connection speaks RESP3, unless the URL says `?protocol=resp2`; then the node
    /// is polled, as it cannot push. `rediss://` in place of `redis://` means TLS, with the feature `tls`. The
    /// server's certificate is always verified, so `rediss://…#insecure` is refused.
    pub fn node(mut self, url: impl AsRef<str>) -> Self {
        let address = Address::parse(self.servers.len(), url.as_ref());
        self.servers.push(address.map(|address| Source::Address(Box::new(address))));
        self
    }

    /// Adds a node that is reached through a `ConnectionManager` of yours. Prefer [`node`](Self::node) if you have a URL.
    ///
    /// Every safety promise holds for such a node. A manager reconnects silently, so the client sends `INFO server`
    /// with each call to detect a restart. The node cannot push, so it is polled every `fifo_retry_delay`. The client
    /// cannot replace a manager's hung connection, or follow an address that moves while the old server is running.
    ///
    /// [`connect`](Self::connect) fails with [`WrongServer::NoRunId`](crate::WrongServer::NoRunId) if the server
    /// reports no run id.
    pub fn connection(mut self, manager: redis::aio::ConnectionManager) -> Self {
        self.servers.push(Ok(Source::Supplied(manager)));
        self
    }

    /// Adds all nodes of `cluster`, which other clients can share. Cannot be mixed with real nodes.
    #[cfg(feature = "test-util")]
    pub fn memory(mut self, cluster: &MemoryCluster) -> Self {
        self.memory.push(cluster.clone());
        self
    }

    /// The name of this client in [`FifoRedlock::inspect`], 1 to 128 bytes.
    ///
    /// Defaults to host name and process id, because that is what an operator looks for.
    pub fn client_name(mut self, name: impl Into<String>) -> Self {
        self.settings.client_name = Some(name.into());
        self
    }

    /// How many attempts [`try_lock`](FifoRedlock::try_lock) and [`enqueue`](FifoRedlock::enqueue) make when too few
    /// nodes answer. [`lock`](FifoRedlock::lock) asks again until its limit ends.
    ///
    /// Defaults to 1, as in Python, because a caller that retries anyway wants the error at once.
    pub fn retry_count(mut self, attempts: u32) -> Self {
        self.settings.retry_count = attempts;
        self
    }

    /// The pause between the attempts of `retry_count`, and before a node that failed is asked again.
    ///
    /// Defaults to 200 ms, as in Python.
    pub fn retry_delay(mut self, delay: Duration) -> Self {
        self.settings.timing.retry_delay = delay;
        self
    }

    /// How many consecutive polls without progress make a waiter give up; `None` means never. A poll counts as
    /// `retry_delay` plus `fifo_retry_delay`, as in Python.
    ///
    /// Defaults to 30, as in Python, which makes 12 s. If a holder may work for longer, set `None` here, or
    /// [`LockRequest::wait_forever`](crate::LockRequest::wait_forever) on the request.
    pub fn fifo_retry_count(mut self, polls: impl Into<Option<u32>>) -> Self {
        self.settings.fifo_retry_count = polls.into();
        self
    }

    /// How long a request waits in total, even if the line is moving. Round trips to the nodes count, and so does a
    /// restart grace. Zero means one attempt, as in [`try_lock`](crate::FifoRedlock::try_lock).
    ///
    /// Defaults to none, so `fifo_retry_count` decides when a waiter gives up, as in Python. A request can override
    /// this with [`LockRequest::wait_timeout`](crate::LockRequest::wait_timeout).
    pub fn wait_timeout(mut self, patience: impl Into<Option<Duration>>) -> Self {
        self.settings.wait_timeout = patience.into();
        self
    }

    /// How often the first waiter polls the nodes, in case its notification is lost. Zero means as often as possible.
    ///
    /// Defaults to 200 ms, as in Python. Servers that push pass the turn on at once, whatever this setting is.
    pub fn fifo_retry_delay(mut self, delay: Duration) -> Self {
        self.settings.timing.fifo_retry_delay = delay;
        self
    }

    /// How many waiters [`enqueue`](FifoRedlock::enqueue) accepts ahead of it; `None` means any number.
    ///
    /// Defaults to 64, as in Python. Beyond that, `enqueue` fails with `QueueFull`, as `try_send` does on a full channel.
    /// [`lock`](FifoRedlock::lock) takes a place and waits, however long the line is.
    pub fn fifo_queue_length(mut self, waiters: impl Into<Option<u64>>) -> Self {
        self.settings.fifo_queue_length = waiters.into();
        self
    }

    /// How long a node keeps a silent waiter's place, from 100 ms to an hour. If a request's ttl is shorter, that ttl
    /// applies instead.
    ///
    /// Defaults to 5 s, as in Python. A client that is cut off for longer lets others pass until it is back. A dead
    /// waiter's place is gone after this time, so it can cause no delay later.
    pub fn fifo_ephemeral_ttl(mut self, ttl: Duration) -> Self {
        self.settings.timing.fifo_ephemeral_ttl = ttl;
        self
    }

    /// How long one node may take to answer, at least 10 ms. A request waits for a third of its ttl at most. The
    /// time counts from when the command is sent.
    ///
    /// Defaults to 500 ms, because that is far above any healthy answer. A slow node is not waited for when the
    /// others make a quorum.
    pub fn node_timeout(mut self, timeout: Duration) -> Self {
        self.settings.timing.node_timeout = timeout;
        self
    }

    /// How far clocks may drift apart during a ttl, as a fraction of that ttl, from 0 to 0.5.
    ///
    /// Defaults to 0.01, as in every Redlock, because only broken clocks drift by more.
    pub fn clock_drift_factor(mut self, factor: f64) -> Self {
        self.settings.timing.clock_drift_factor = factor;
        self
    }

    /// The prefix of all keys. A brace in it must belong to a whole `{hash tag}`.
    ///
    /// Defaults to none, so that this crate and other Redlock clients exclude each other under the same names.
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.settings.key_prefix = prefix.into();
        self
    }

    /// How long a server's vote is ignored after a restart: zero, or above one second. Use the same value in all
    /// clients. A lease with a longer ttl is trusted for this long at a time, so it survives no longer outage.
    ///
    /// Defaults to 30 s, which covers the usual ttls. Zero turns the protection off, for servers that lose nothing
    /// (`appendfsync always`).
    pub fn restart_grace(mut self, grace: Duration) -> Self {
        self.settings.timing.restart_grace = grace;
        self
    }

    /// Whether servers that all started together also wait for `restart_grace` before their votes count.
    ///
    /// Defaults to false, because a new deployment looks like that and should be usable at once. A power failure
    /// that loses all leases looks the same: if that is the greater risk for you, set this to true.
    pub fn cold_start_grace(mut self, cold: bool) -> Self {
        self.settings.timing.cold_start_grace = cold;
        self
    }

    /// Whether guards are extended in the background.
    ///
    /// Defaults to true, because work often takes longer than planned.
    pub fn auto_extend(mut self, auto_extend: bool) -> Self {
        self.settings.auto_extend = auto_extend;
        self
    }

    /// The longest that one guard may hold the lock; `None` means as long as the guard lives.
    ///
    /// Defaults to none, because only you know how long the work may take. The setting bounds the harm of a
    /// forgotten guard, or of work that hangs.
    pub fn max_hold(mut self, max_hold: impl Into<Option<Duration>>) -> Self {
        self.settings.max_hold = max_hold.into();
        self
    }

    /// Sets a callback that returns the current user name and password, for passwords that rotate. An empty name
    /// selects the user in the URL. The callback runs for each new connection and must not block or panic: keep the
    /// password in memory, and refresh it elsewhere.
    ///
    /// Defaults to the credentials in each node's URL. See [`tuning`](crate::docs::tuning) for how to change a password
    /// without losing a lease.
    pub fn credentials(
        mut self,
        credentials: impl Fn() -> (String, String) + Send + Sync + 'static,
    ) -> Self {
        self.settings.credentials = Some(Secret::new(credentials));
        self
    }

    /// The certificate authorities, one or more in PEM form, that the certificate of a `rediss://` server
    /// must come from. No others are trusted then. Needs the feature `tls`.
    ///
    /// Defaults to those that the platform trusts (on Linux, the files that OpenSSL would read; they can
    /// be named in `SSL_CERT_FILE`), because certificates of a public authority need no setup.
    ///
    /// [`connect`](Self::connect) fails with [`BuildError::InvalidSetting`] if the value is not a certificate, or if no
    /// node has a `rediss://` URL.
    #[cfg(feature = "tls")]
    pub fn tls_ca_pem(mut self, authorities: impl Into<Vec<u8>>) -> Self {
        self.settings.tls.ca = Some(authorities.into());
        self
    }

    /// The certificate that this client shows to `rediss://` servers, with the certificates that link it to its
    /// authority, and its private key (PKCS #8, PKCS #1 or SEC 1), both in PEM form. A password still goes into
    /// the URL. Needs the feature `tls`.
    ///
    /// Defaults to none, because only servers with `tls-auth-clients yes` ask for a certificate. That is the
    /// default of Redis.
    ///
    /// [`connect`](Self::connect) fails with [`BuildError::InvalidSetting`] if the certificate or key is invalid, if
    /// they do not match, or if no node has a `rediss://` URL. The key never appears in errors, `Debug` output or logs.
    #[cfg(feature = "tls")]
    pub fn tls_client_pem(self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        let identity = (certificate.into(), key.into());
        self.tls_client_pem_from(move || identity.clone())
    }

    /// Like [`tls_client_pem`](Self::tls_client_pem), for certificates that rotate. `identity` returns the current
    /// certificate and key. It is called for each new connection, and must not block or panic. Needs the feature `tls`.
    ///
    /// [`connect`](Self::connect) fails if the first certificate or key that `identity` gives is not valid. If a later
    /// one is not valid, the node counts as down until `identity` gives a valid one, and the log has the reason.
    #[cfg(feature = "tls")]
    pub fn tls_client_pem_from(
        mut self,
        identity: impl Fn() -> (Vec<u8>, Vec<u8>) + Send + Sync + 'static,
    ) -> Self {
        self.settings.tls.client = Some(Secret::new(identity));
        self
    }

    /// Connects, and returns once a quorum of the nodes has completed the handshake.
    ///
    /// A node that is down is not an error. Once it has a quorum, this call waits up to `node_timeout` for the other
    /// nodes, to detect unsuitable servers. If the servers have only just started, it waits until the other nodes have
    /// answered or failed, to tell a new deployment from a restart. Call this within a tokio runtime, which will run
    /// the client's background task. After that runtime ends, every call fails with
    /// [`ClientStopped`](crate::ClientStopped).
    ///
    /// # Cancel safety
    ///
    /// Dropping this future closes the connections.
    ///
    /// # Errors
    ///
    /// Returns [`BuildError`]. Errors in the settings are reported before any I/O.
    ///
    /// # Panics
    ///
    /// If polled outside a Tokio runtime. The runtime needs time enabled, and I/O for real servers.
    pub async fn connect(self) -> Result<FifoRedlock, BuildError> {
        self.settings.validate()?;
        #[cfg(feature = "test-util")]
        if !self.memory.is_empty() {
            if !self.servers.is_empty() {
                return Err(BuildError::MixedNodes);
            }
            refuse_twin_clusters(&self.memory)?;
            return Opened::in_memory(&self.memory, self.settings).greet().await;
        }
        let sources: Vec<Source> = self.servers.into_iter().collect::<Result<_, _>>()?;
        refuse_twins(&sources)?;
        #[cfg(feature = "tls")]
        tls::validate(&self.settings.tls, sources.iter().any(Source::is_encrypted))?;
        let names = sources.iter().enumerate().map(|(index, source)| source.name(index));
        let label = label(&self.settings, names.collect());
        let mut opened = Opened::new(self.settings, Clock::Boot, &label);
        let (roster, now) = (Arc::default(), Clock::Boot.now());
        for source in sources {
            opened.add(|context| {
                Arc::new(RedisNode::open(source, context, Arc::clone(&roster), now))
            });
        }
        opened.greet().await
    }

    /// Builds a client on arbitrary nodes, for the simulation.
    #[cfg(test)]
    pub(crate) fn on_nodes(
        self,
        clock: Clock,
        nodes: usize,
        open: impl Fn(usize, Context) -> Arc<dyn Node>,
    ) -> FifoRedlock {
        self.settings.validate().expect("valid settings");
        let mut opened = Opened::new(self.settings, clock, "");
        (0..nodes).for_each(|index| opened.add(|context| open(index, context)));
        opened.start(None)
    }
}

impl fmt::Debug for FifoRedlockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URLs may hold passwords.
        f.debug_struct("FifoRedlockBuilder")
            .field("servers", &self.servers.len())
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// A client whose nodes are opened, but whose driver does not run yet.
pub(crate) struct Opened {
    nodes: Vec<Arc<dyn Node>>,
    context: Context,
    id: ClientId,
    pushes: mpsc::Receiver<Pushed>,
}

impl Opened {
    fn new(settings: Settings, clock: Clock, label: &str) -> Self {
        let name = settings.client_name.clone().unwrap_or_else(default_name);
        let (id, (inbox, pushes)) = (ClientId::new(Rng.uuid(), &name), Inbox::new());
        let (settings, channel, label) = (Arc::new(settings), id.channel().into(), label.into());
        let context = Context { index: 0, clock, settings, channel, label, inbox };
        Self { nodes: Vec::new(), context, id, pushes }
    }

    #[cfg(feature = "test-util")]
    pub(crate) fn in_memory(clusters: &[MemoryCluster], settings: Settings) -> Self {
        // Use the earliest clock, so that no node started before the clock's origin.
        let clock = clusters.iter().map(MemoryCluster::clock).reduce(Clock::earlier);
        let mut opened = Self::new(settings, clock.unwrap_or_else(Clock::tokio), "");
        for node in clusters.iter().flat_map(MemoryCluster::nodes) {
            opened.add(|context| node.link(context));
        }
        opened
    }

    fn add(&mut self, open: impl FnOnce(Context) -> Arc<dyn Node>) {
        self.nodes.push(open(Context { index: self.nodes.len(), ..self.context.clone() }));
    }

    fn status(&self) -> Vec<Status> {
        self.nodes.iter().map(|node| node.status()).collect()
    }

    /// Waits until a quorum has completed the handshake, then up to `node_timeout` for the other nodes. It waits longer
    /// if they decide whether the quorum is in its grace (R5).
    async fn greet(self) -> Result<FifoRedlock, BuildError> {
        if self.nodes.is_empty() {
            return Err(BuildError::NoNodes);
        }
        let Context { clock, settings, inbox, .. } = &self.context;
        let (mut known, mut patience) = (Nodes::new(self.status(), &settings.timing), None);
        loop {
            let (status, now, needed) = (self.status(), clock.now(), known.quorum().size());
            let mut failures = Vec::new();
            for (node, status) in
                self.nodes.iter().zip(&status).filter(|(_, it)| it.attempt.is_some())
            {
                match status.link.clone() {
                    Ok(_) => {}
                    Err(NodeError::WrongServer(problem)) => {
                        return Err(BuildError::WrongServer {
                            node: node.name().to_owned(),
                            problem,
                        });
                    }
                    Err(error) => failures.push(NodeFailure::new(node.name(), error)),
                }
            }
            let up = status.iter().filter(|status| status.link.is_ok()).count();
            let is_complete = up + failures.len() == status.len();
            known.update(status, &settings.timing);
            if up < needed && is_complete {
                return Err(BuildError::NoQuorum(NoQuorum::new(needed, up, failures)));
            }
            if up >= needed {
                let is_late =
                    *patience.get_or_insert(now.plus(settings.timing.node_timeout)) <= now;
                if is_complete || is_late && !known.may_leave_grace(now, &settings.timing) {
                    return Ok(self.start(Some(known)));
                }
            }
            tokio::select! {
                biased;
                () = inbox.bell.notified() => {}
                () = clock.sleep_until(patience.unwrap_or(now)), if patience > Some(now) => {}
            }
        }
    }

    /// Starts the driver. `known` is what the client has seen of the nodes so far.
    pub(crate) fn start(self, known: Option<Nodes>) -> FifoRedlock {
        let known =
            known.unwrap_or_else(|| Nodes::new(self.status(), &self.context.settings.timing));
        let client = Client::start(self.nodes, known, self.context, self.id, self.pushes);
        FifoRedlock { client: Arc::new(client) }
    }
}

/// Rejects an address that appears twice, because that server would have two votes.
fn refuse_twins(sources: &[Source]) -> Result<(), BuildError> {
    let mut known = BTreeMap::new();
    for (second, source) in sources.iter().enumerate() {
        if let Source::Address(address) = source
            && let Some(first) = known.insert(address.server(), second)
        {
            let address = address.server().to_owned();
            return Err(BuildError::SameAddress { first, second, address });
        }
    }
    Ok(())
}

/// The same for a memory cluster.
#[cfg(feature = "test-util")]
fn refuse_twin_clusters(clusters: &[MemoryCluster]) -> Result<(), BuildError> {
    for (second, cluster) in clusters.iter().enumerate() {
        let twin =
            clusters[..second].iter().position(|other| other.is_same(cluster) && !other.is_empty());
        if let Some(first) = twin {
            let places = |end: usize| clusters[..end].iter().map(MemoryCluster::len).sum();
            return Err(BuildError::SameAddress {
                first: places(first),
                second: places(second),
                address: cluster.node(0).name().to_owned(),
            });
        }
    }
    Ok(())
}

/// Host name and process id.
fn default_name() -> String {
    #[cfg(unix)]
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();
    let host: String = host.chars().filter(|c| !c.is_control()).take(100).collect();
    format!("{host}:{}", std::process::id())
}

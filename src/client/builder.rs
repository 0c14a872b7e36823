//! The builder, which collects nodes and settings, and connects.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

#[cfg(feature = "tls")]
use crate::node::tls;
#[cfg(feature = "test-util")]
use crate::testing::MemoryDeployment;
use crate::{
    client::{FifoRedlock, opening::Opening},
    driver::{Driver, partitions::Client},
    error::BuildError,
    node::{
        KnownServers, connection_name,
        url::{self, Target},
    },
    settings::{Credentials, Secret, Settings},
};

/// Builds a [`FifoRedlock`] from nodes and settings.
///
/// The defaults suit locks that are held for milliseconds to minutes, on servers a few milliseconds
/// away. Most services change only [`key_prefix`](Self::key_prefix),
/// [`wait_timeout`](Self::wait_timeout) and [`max_hold`](Self::max_hold).
///
/// Settings that also exist in the Python project `redlock-fifo` keep their names and defaults, but
/// [four behave differently](crate::docs::migrating#from-the-python-project). To read the settings
/// from a file, see `Config` (feature `serde`). Each `connect` creates a separate client.
///
/// # Examples
///
/// ```no_run
/// # use std::time::Duration;
/// # #[tokio::main]
/// # async fn main() -> Result<(), redlock_fifo::BuildError> {
/// let redlock = redlock_fifo::FifoRedlock::builder()
///     .nodes("redis://my-redis")
///     .key_prefix("billing:")
///     .wait_timeout(Duration::from_secs(5))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use = "a builder does nothing until it connects"]
pub struct Builder {
    targets: Vec<Target>,
    /// The first setting that was refused, which `connect` reports.
    refused: Option<BuildError>,
    #[cfg(feature = "test-util")]
    memory: Option<MemoryDeployment>,
    /// A host of the simulation's network.
    #[cfg(all(test, feature = "test-util"))]
    pub(crate) transport: Option<Arc<dyn crate::node::Transport>>,
    settings: Settings,
}

impl Builder {
    /// Adds a node for each URL. Pass one string or a list; a string may hold several URLs,
    /// separated by commas.
    ///
    /// | node | URL |
    /// |---|---|
    /// | a server, a managed service, or any member of a cluster | `redis://[user:password@]host[:port][/db]` |
    /// | a Sentinel service | `redis+sentinel://[user:password@]s1[:26379],s2,s3/service[/db][?sentinel_username=…&sentinel_password=…]` |
    /// | a cluster, by several members | `redis+cluster://[user:password@]seed1[:6379],seed2` |
    /// | a local server | `redis+unix:///path` |
    ///
    /// Percent-encode special characters in passwords, and a `+` in `sentinel_password`.
    /// Replication and cluster mode are detected; see [*Deploying*](crate::docs::deploying).
    /// `rediss` in place of `redis` means TLS, which needs [a feature](crate::docs::deploying#tls).
    /// The server's certificate is always verified. The connection speaks RESP3, unless the URL says
    /// `?protocol=resp2`; then the node is polled, as it cannot push.
    ///
    /// A client assumes at least three sentinels, and needs a majority. If you run fewer, or more
    /// than the URL lists, give their number as in `?sentinel_count=5`. A socket's URL takes the
    /// parameters `db`, `user` and `pass`. `family=0` is ignored, and any other parameter is
    /// refused.
    ///
    /// Use one, three or five nodes. Two are less available than one, because a quorum needs both.
    pub fn nodes<Shape>(mut self, urls: impl IntoUrls<Shape>) -> Self {
        let texts = urls.into_urls();
        for url in texts.iter().flat_map(|text| url::split(text)) {
            match url::parse(url) {
                Ok(target) => self.targets.push(target),
                Err(reason) => {
                    // The URL may hold a password, so the error gives only its number.
                    let index = self.targets.len();
                    let reason = format!("has an invalid URL for node {index}: {reason}");
                    self = self.refuse("nodes", &reason);
                }
            }
        }
        self
    }

    /// Adds a node that is reached through your own `ConnectionManager`, of the version of
    /// [`redis`] that this crate re-exports. Prefer
    /// [`nodes`](Self::nodes) if you have a URL. For TLS, turn on a feature of redis-rs yourself, such
    /// as `tokio-rustls-comp`; this crate's TLS features and settings do not apply to a manager.
    ///
    /// Every safety promise holds for such a node, if its server never has a replica. A manager
    /// reconnects silently, so the client sends `INFO server` with each call to detect a restart.
    /// The node cannot push, so waiters poll it. The client cannot replace a manager's hung
    /// connection, or follow an address that moves while the old server is running.
    ///
    /// **Put the database in the manager's URL, and never send `SELECT` on the manager or its
    /// clones.** A reconnect returns to the URL's database, so a lock could get two holders. Send no
    /// blocking command such as `BLPOP` either: it holds up the renewals, and leases can be lost.
    ///
    /// A server is refused if it has replicas, is in a cluster, or reports no run id.
    pub fn connection(mut self, manager: redis::aio::ConnectionManager) -> Self {
        self.targets.push(Target::Supplied(manager));
        self
    }

    /// Uses the nodes of `memory`, which other clients can share. Cannot be mixed with real nodes.
    #[cfg(feature = "test-util")]
    pub fn memory(mut self, memory: &MemoryDeployment) -> Self {
        self.memory = Some(memory.clone());
        self.nodes(memory.urls())
    }

    /// The name of this client in [`inspect`](crate::admin::Admin::inspect), 1 to 128 bytes.
    ///
    /// Defaults to host name and process id, because that is what an operator looks for.
    pub fn client_name(mut self, name: impl Into<String>) -> Self {
        self.settings.client_name = Some(name.into());
        self
    }

    /// How many attempts [`try_lock`](FifoRedlock::try_lock) makes when too few nodes reply. A
    /// waiting request keeps retrying until its time limit.
    ///
    /// Defaults to 1, as in Python, because a caller that retries anyway wants the error at once.
    pub fn retry_count(mut self, attempts: u32) -> Self {
        self.settings.retry_count = attempts;
        self
    }

    /// The pause between the attempts of `retry_count`, and before a failed node is retried.
    ///
    /// Defaults to 200 ms, as in Python.
    pub fn retry_delay(mut self, delay: Duration) -> Self {
        self.settings.timing.retry_delay = delay;
        self
    }

    /// How many consecutive polls without progress make a waiter give up; `None` means never. A
    /// poll counts as `retry_delay` plus `fifo_retry_delay`, as in Python.
    ///
    /// Defaults to 30, as in Python, which makes 12 s. If a holder may work for longer, set `None`
    /// here, or [`LockRequest::wait_forever`](crate::LockRequest::wait_forever) on the request.
    pub fn fifo_retry_count(mut self, polls: impl Into<Option<u32>>) -> Self {
        self.settings.fifo_retry_count = polls.into();
        self
    }

    /// How long a request waits in total, even if the queue is moving. Round trips to the nodes
    /// count, and so does a restart grace. Zero means one attempt, as in
    /// [`try_lock`](crate::FifoRedlock::try_lock), except that a busy lock gives `TimedOut`.
    ///
    /// Defaults to none, so `fifo_retry_count` decides when a waiter gives up, as in Python. A
    /// request can override this with
    /// [`LockRequest::wait_timeout`](crate::LockRequest::wait_timeout).
    pub fn wait_timeout(mut self, limit: Duration) -> Self {
        self.settings.wait_timeout = Some(limit);
        self
    }

    /// How often the first waiter polls the nodes, in case its notification is lost. Zero means as
    /// often as possible.
    ///
    /// Defaults to 200 ms, as in Python. With servers that push, the handoff is immediate, whatever
    /// this setting is. A shorter delay also makes waiters give up sooner; see
    /// [`fifo_retry_count`](Self::fifo_retry_count).
    pub fn fifo_retry_delay(mut self, delay: Duration) -> Self {
        self.settings.timing.fifo_retry_delay = delay;
        self
    }

    /// How many waiters [`enqueue`](crate::LockRequest::enqueue) accepts ahead of it; `None` means
    /// any number.
    ///
    /// Defaults to 64, as in Python. Beyond that, `enqueue` fails with `QueueFull`, as `try_send`
    /// does on a full channel. [`lock`](FifoRedlock::lock) takes a place and waits, however long
    /// the queue is.
    pub fn fifo_queue_length(mut self, waiters: impl Into<Option<u32>>) -> Self {
        self.settings.fifo_queue_length = waiters.into();
        self
    }

    /// The waiter ttl: how long a node keeps a silent waiter's place, from 100 ms to an hour. If a
    /// request's ttl is shorter, that ttl applies instead.
    ///
    /// Defaults to 5 s, as in Python. A client that is cut off for longer lets others pass until it
    /// is back. A dead waiter's place is gone after this time. Far back in a long queue, a place
    /// lasts longer, up to a minute.
    #[doc(alias = "fifo_ephemeral_ttl_ms")]
    pub fn fifo_ephemeral_ttl(mut self, ttl: Duration) -> Self {
        self.settings.timing.fifo_ephemeral_ttl = ttl;
        self
    }

    /// How long one node may take to reply, at least 10 ms. Raise it for distant or overloaded
    /// servers. The timeout is capped at about a third of a request's ttl.
    ///
    /// Defaults to 500 ms, because that is far above any healthy round trip. Locks stop while replies
    /// take longer. A higher value tolerates a slow server, but notices a dead one later: at 2 s, the
    /// pause after the loss of a machine grows from about 9 s to 11 s. The client does not wait for a
    /// slow node when the others make a quorum.
    pub fn node_timeout(mut self, timeout: Duration) -> Self {
        self.settings.timing.node_timeout = timeout;
        self
    }

    /// How long [`connect`](Self::connect) keeps trying to reach a quorum of the nodes.
    ///
    /// Defaults to 10 s, which outlasts a server's restart and a resolver's retry after a lost
    /// packet.
    pub fn connect_timeout(mut self, limit: Duration) -> Self {
        self.settings.connect_timeout = limit;
        self
    }

    /// How far clocks may drift apart during a ttl, as a fraction of that ttl, from 0 to 0.5.
    ///
    /// Defaults to 0.01, as in every Redlock, because only broken clocks drift by more.
    pub fn clock_drift_factor(mut self, factor: f64) -> Self {
        self.settings.timing.clock_drift_factor = factor;
        self
    }

    /// The prefix of all keys. Set it if the server also holds other data, because a lock's name is
    /// its key. Use the same value in all clients. A brace in it must belong to a whole `{hash tag}`.
    ///
    /// Defaults to none, so that this crate and other Redlock clients exclude each other under the
    /// same names. If you are replacing another Redis lock, read
    /// [*Migrating*](crate::docs::migrating) before you set a prefix.
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.settings.key_prefix = prefix.into();
        self
    }

    /// How long new locks wait after a server has restarted, so that the locks it has forgotten can
    /// expire. The same wait follows a failover in which a client is missing. Use the same value in
    /// all clients. It must be zero, or above one second.
    ///
    /// This also limits how long an outage a lease can survive. Whatever its ttl, a lease is valid for
    /// at most this long after each renewal. A lower value therefore
    /// [shortens the pause](crate::docs::deploying#when-the-full-pause-applies), but lets shorter
    /// outages end leases.
    ///
    /// Defaults to 30 s, which covers the usual ttls. Zero turns the wait off, which suits development
    /// and CI. In production, zero is safe only for a server that has no replicas and loses nothing in
    /// a crash (`appendfsync always`).
    pub fn restart_grace(mut self, grace: Duration) -> Self {
        self.settings.timing.restart_grace = grace;
        self
    }

    /// How long a service's address may still lead to the old primary after it has first led to the
    /// new one: the time to live of its DNS record, and any caching on top. In a cluster, this is
    /// the time for all members to learn of the failover. Use the same value in all clients. It
    /// adds to the full pause after a failover, except under Sentinel.
    ///
    /// Defaults to 5 s, because managed services publish records that last about that long.
    pub fn address_lag(mut self, lag: Duration) -> Self {
        self.settings.address_lag = lag;
        self
    }

    /// The number of partitions, from 1 to 256. Each is one hash slot of a cluster, and the names
    /// are spread over them. Use a multiple of the number of shards. Each partition has a
    /// connection of its own. With `cluster-require-full-coverage no`, a shard's failover then
    /// stops only the locks on that shard.
    ///
    /// **All clients must use the same number**, or they do not exclude each other. To change it,
    /// stop them all.
    ///
    /// Defaults to 1, because one shard is enough for most services.
    pub fn partitions(mut self, partitions: usize) -> Self {
        self.settings.partitions = partitions;
        self
    }

    /// Whether a new client waits until its servers have run for `restart_grace`. Nothing tells a
    /// new server from one that has restarted and forgotten its locks. After a restart that it has
    /// witnessed, a client always waits. With this setting on, holders can often
    /// [restore their locks](crate::docs::deploying#which-crashes-a-held-lock-survives)
    /// during that wait. Use the same value in all clients.
    ///
    /// A server without replicas may also be a primary that has restarted and been replaced. For
    /// the first ten minutes of its uptime, the client therefore opens a connection every few
    /// seconds, to confirm that the address still leads there.
    ///
    /// Defaults to true, because a restart could otherwise give a lock two holders. It defaults to
    /// false if every node is `localhost`, a loopback address, a socket or in memory, so that a
    /// developer's server grants locks at once. It also defaults to false for a service that hides
    /// its uptime, where every new client would have to wait.
    ///
    /// One client that does not wait is enough to give a lock two holders. So if any client in
    /// production uses a local address, turn this on in all clients.
    pub fn wait_after_cold_start(mut self, wait: bool) -> Self {
        self.settings.timing.wait_after_cold_start = Some(wait);
        self
    }

    /// The longest that one guard may hold the lock; `None` means as long as the guard lives.
    ///
    /// Defaults to none, because only you know how long the work may take. The setting bounds the
    /// harm of a forgotten guard, or of work that hangs.
    pub fn max_hold(mut self, max_hold: impl Into<Option<Duration>>) -> Self {
        self.settings.max_hold = max_hold.into();
        self
    }

    /// Sets a callback that returns the current login, for passwords that rotate. Its argument is
    /// the node's address, as [`NodeHealth::name`](crate::NodeHealth::name) shows it but without a
    /// partition. Sentinels keep the login in their URL.
    ///
    /// The callback runs for each new connection, and must not block or panic: keep the password in
    /// memory, and refresh it elsewhere. If a password that has worked is refused, requests wait for
    /// a new one as they do in an outage.
    ///
    /// Defaults to the credentials in each node's URL. The
    /// [manual](crate::docs::deploying#passwords-and-permissions) shows how to change a password
    /// without losing a lease.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlock_fifo::{Credentials, FifoRedlock};
    ///
    /// # fn current_token(_node: &str) -> String { String::new() }
    /// let builder = FifoRedlock::builder()
    ///     .nodes("redis://my-redis")
    ///     .credentials(|node| Credentials::new("locks", current_token(node)));
    /// ```
    pub fn credentials(
        mut self,
        credentials: impl Fn(&str) -> Credentials + Send + Sync + 'static,
    ) -> Self {
        self.settings.credentials = Some(Secret::new(credentials));
        self
    }

    /// The certificate authorities, one or more in PEM form, that the certificate of a `rediss://`
    /// server must come from. No others are trusted then. Needs the feature `tls`.
    ///
    /// Defaults to those that the platform trusts (on Linux, the files that OpenSSL would read),
    /// because certificates of a public authority need no setup.
    ///
    /// [`connect`](Self::connect) fails with [`BuildError::InvalidSetting`] if the value is not a
    /// certificate, or if no node has a `rediss://` URL.
    #[cfg(feature = "tls")]
    pub fn tls_ca_pem(mut self, authorities: impl Into<Vec<u8>>) -> Self {
        self.settings.tls.ca = Some(authorities.into());
        self
    }

    /// Sets a callback that returns this client's certificate for `rediss://` servers, with the
    /// certificates that link it to its authority, and its private key (PKCS #8, PKCS #1 or SEC 1),
    /// both in PEM form. The callback runs for each new connection, so certificates can rotate; it
    /// must not block or panic. Needs the feature `tls`.
    ///
    /// Defaults to none, because only servers with `tls-auth-clients yes` ask for a certificate.
    /// That is the default of Redis.
    ///
    /// [`connect`](Self::connect) fails with [`BuildError::InvalidSetting`] if the first
    /// certificate or key is invalid, if they do not match, or if no node has a `rediss://` URL. If
    /// a later one is invalid, the node counts as down until `identity` gives a valid one. The key
    /// never appears in errors, `Debug` output or logs.
    #[cfg(feature = "tls")]
    pub fn tls_client_pem(
        mut self,
        identity: impl Fn() -> (Vec<u8>, Vec<u8>) + Send + Sync + 'static,
    ) -> Self {
        self.settings.tls.client = Some(Secret::new(move |()| identity()));
        self
    }

    /// Connects, and returns once a quorum of the nodes has completed the handshake.
    ///
    /// This keeps trying for `connect_timeout`. Once it has a quorum, it waits up to `node_timeout`
    /// for the other nodes, to detect unsuitable servers. If the servers have only just started, it
    /// waits until the other nodes have replied or failed, to distinguish a new deployment from a
    /// restart. It does not wait for a failover's pause. The current Tokio runtime will run the
    /// client's background task. After that runtime ends, calls fail with
    /// [`ErrorKind::Stopped`](crate::ErrorKind::Stopped).
    ///
    /// # Cancel safety
    ///
    /// Dropping this future closes the connections.
    ///
    /// # Errors
    ///
    /// [`BuildError::InvalidSetting`] before any I/O. [`BuildError::WrongServer`] as soon as a
    /// server turns out to be unsuitable or refuses the password. [`BuildError::Unreachable`] after
    /// `connect_timeout`.
    ///
    /// # Panics
    ///
    /// If polled outside a Tokio runtime. The runtime needs time enabled, and I/O for real servers.
    pub async fn connect(self) -> Result<FifoRedlock, BuildError> {
        self.validate()?;
        let known_servers = Arc::default();
        let first = self.open(0, &known_servers).start_when_connected().await?;
        Ok(self.client(first, &known_servers))
    }

    /// Returns a client at once, which connects in the background and keeps trying. A service can
    /// thus start while Redis is down.
    ///
    /// Requests wait for the nodes up to their time limit. A wrong server or password shows later:
    /// in [`health`](FifoRedlock::health), in the errors of requests, and once in the log.
    ///
    /// # Errors
    ///
    /// [`BuildError::InvalidSetting`].
    ///
    /// # Panics
    ///
    /// If called outside a Tokio runtime. The runtime needs time enabled, and I/O for real servers.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), redlock_fifo::BuildError> {
    /// let redlock = redlock_fifo::FifoRedlock::builder().nodes(["redis://127.0.0.1:1"]).connect_lazy()?;
    /// assert!(!redlock.health().is_ready());
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect_lazy(self) -> Result<FifoRedlock, BuildError> {
        self.validate()?;
        Ok(self.start())
    }

    /// Makes a client that takes no locks. It joins no term, so it confirms no primary for others,
    /// and no failover awaits it.
    #[cfg(feature = "cli")]
    pub(crate) fn observer(mut self) -> Self {
        self.settings.is_observer = true;
        self
    }

    /// Each node of each partition, for a probe that connects to it by itself.
    #[cfg(feature = "cli")]
    pub(crate) fn targets(&self) -> Result<Vec<(Target, crate::node::Context)>, BuildError> {
        self.validate()?;

        let mut targets = Vec::new();
        for partition in 0..self.settings.partitions {
            let opening = Opening::new(self.settings(), partition, "doctor");
            for (index, target) in self.targets.iter().enumerate() {
                targets.push((target.clone(), opening.context_of(index, target)));
            }
        }
        Ok(targets)
    }

    /// The name of the client's connections.
    pub(crate) fn connection_name(&self) -> String {
        let targets = self.targets.iter().enumerate();
        let names = targets.map(|(index, target)| target.name(index)).collect();
        connection_name(&self.settings(), names)
    }

    /// The settings, with the defaults that depend on the nodes.
    fn settings(&self) -> Settings {
        let is_local = self.targets.iter().all(Target::is_local);
        #[cfg(feature = "test-util")]
        let is_local = is_local || self.memory.is_some();

        // A developer's server grants locks as soon as it has started.
        let mut settings = self.settings.clone();
        if is_local {
            settings.timing.wait_after_cold_start.get_or_insert(false);
        }
        settings
    }

    /// Makes `connect` fail, unless an earlier setting already does.
    pub(crate) fn refuse(mut self, setting: &'static str, reason: &str) -> Self {
        if self.refused.is_none() {
            self.refused = Some(BuildError::invalid(setting, reason));
        }
        self
    }

    /// Checks everything that can be checked without I/O.
    fn validate(&self) -> Result<(), BuildError> {
        if let Some(error) = &self.refused {
            return Err(error.clone());
        }
        self.settings.validate()?;
        refuse_twins(&self.targets)?;

        // Without a password, the connection would silently log in as the default user.
        if self.settings.credentials.is_none() && self.targets.iter().any(Target::lacks_password) {
            let reason = "has a URL with a user but no password; write user:password@ or \
                          :password@ (for a nopass user, any password will do)";
            return Err(BuildError::invalid("nodes", reason));
        }

        #[cfg(feature = "tls")]
        {
            let uses_tls = self.targets.iter().any(Target::is_encrypted);
            tls::validate(&self.settings.tls, uses_tls)?;
        }

        #[cfg(feature = "test-util")]
        if let Some(memory) = &self.memory
            && memory.urls().len() != self.targets.len()
        {
            let reason = "cannot be mixed with other nodes";
            return Err(BuildError::invalid("memory", reason));
        }

        if self.targets.is_empty() {
            return Err(BuildError::invalid("nodes", "is empty"));
        }
        Ok(())
    }

    /// Creates the client, whatever the state of the nodes.
    pub(crate) fn start(self) -> FifoRedlock {
        let known_servers = Arc::default();
        let first = self.open(0, &known_servers).start_now();
        self.client(first, &known_servers)
    }

    /// Creates the client from its first partition, and opens the others.
    fn client(self, first: Driver, known_servers: &KnownServers) -> FifoRedlock {
        let mut others = Vec::new();
        for partition in 1..self.settings.partitions {
            let known_servers = Arc::new(known_servers.for_another_partition());
            others.push(self.open(partition, &known_servers).start_after(&first));
        }

        FifoRedlock {
            client: Arc::new(Client::new(first, others)),
        }
    }

    /// Begins to connect to the nodes of a partition.
    fn open(&self, partition: usize, known_servers: &Arc<KnownServers>) -> Opening {
        let mut opening = Opening::new(self.settings(), partition, &self.connection_name());
        #[cfg(feature = "test-util")]
        if let Some(transport) = self.transport() {
            opening.set_transport(transport);
        }

        opening.open_nodes(&self.targets, known_servers);
        opening
    }

    /// The network in memory, if the nodes are there.
    #[cfg(feature = "test-util")]
    fn transport(&self) -> Option<Arc<dyn crate::node::Transport>> {
        #[cfg(test)]
        if self.transport.is_some() {
            return self.transport.clone();
        }
        Some(self.memory.as_ref()?.transport(&self.settings.key_prefix))
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URLs may hold passwords.
        f.debug_struct("Builder")
            .field("nodes", &self.targets.len())
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// One URL or a list of them: a `&str`, a `String`, or anything that iterates over strings.
///
/// The compiler infers `Shape`, which only keeps the two cases apart. The trait is sealed.
#[diagnostic::on_unimplemented(message = "expected a URL or a list of URLs, found `{Self}`")]
pub trait IntoUrls<Shape>: sealed::Urls<Shape> {}

impl<Shape, T: sealed::Urls<Shape>> IntoUrls<Shape> for T {}

mod sealed {
    pub trait Urls<Shape> {
        /// The strings, each of which may hold several URLs.
        fn into_urls(self) -> Vec<String>;
    }
}

impl<T: AsRef<str>> sealed::Urls<String> for T {
    fn into_urls(self) -> Vec<String> {
        vec![self.as_ref().to_owned()]
    }
}

impl<T: IntoIterator<Item: AsRef<str>>> sealed::Urls<Vec<String>> for T {
    fn into_urls(self) -> Vec<String> {
        self.into_iter()
            .map(|url| url.as_ref().to_owned())
            .collect()
    }
}

/// Rejects an address that appears twice, because that server would have two votes.
fn refuse_twins(targets: &[Target]) -> Result<(), BuildError> {
    let mut first_mentions = BTreeMap::new();
    for (index, target) in targets.iter().enumerate() {
        let server = match target {
            // Two databases of one server are still one server.
            Target::Address(address) => address.server().to_owned(),
            // A group is compared by its URL. A supplied connection has none, and is named after
            // its index. Twins that pass here are found by their run ids after connecting.
            target => target.name(index),
        };

        if let Some(first) = first_mentions.get(&server) {
            let reason = format!("lists {server} twice, as nodes {first} and {index}");
            return Err(BuildError::invalid("nodes", reason));
        }
        first_mentions.insert(server, index);
    }
    Ok(())
}

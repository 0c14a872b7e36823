//! The locks that are compared, behind one call: acquire, work, release.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use redis::{
    IntoConnectionInfo,
    aio::{ConnectionManager, MultiplexedConnection},
    io::tcp::TcpSettings,
};
use redis_lock::{LockAcrossError, LockAcrossOptions, lock_across};
use redlock_fifo::FifoRedlock;
use rlock::{AcquireOptions, async_lock::RLock};
use tokio::sync::Mutex;
use tokio_postgres::{NoTls, Statement};

use crate::{Result, etcd::Etcd};

pub const TTL: Duration = Duration::from_secs(10);

/// The delay between the attempts of a lock that polls.
pub const RETRY: Duration = Duration::from_millis(5);

/// The default of the `redis` crate, which rslock and rlock use.
pub const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a contended lock is held.
pub const WORK: Duration = Duration::from_millis(1);

const COMPARE_AND_DELETE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Fifo,
    Rslock,
    RedisLock,
    Rlock,
    Postgres,
    Etcd,
    /// The two commands of the simplest Redis lock, sent to all nodes. It cannot wait for a held
    /// lock.
    Floor,
}

impl Kind {
    pub const LOCKS: [Self; 6] = [
        Self::Fifo,
        Self::Rslock,
        Self::RedisLock,
        Self::Rlock,
        Self::Postgres,
        Self::Etcd,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Fifo => "redlock-fifo",
            Self::Rslock => "rslock",
            Self::RedisLock => "redis-lock",
            Self::Rlock => "rlock",
            Self::Postgres => "PostgreSQL",
            Self::Etcd => "etcd",
            Self::Floor => "bare `SET NX` and compare-and-delete",
        }
    }

    pub fn runs_on(self, nodes: usize) -> bool {
        nodes == 1 || !matches!(self, Self::Rlock | Self::Postgres)
    }
}

pub enum Client {
    Fifo(FifoRedlock),
    Rslock(rslock::LockManager),
    RedisLock(Vec<Arc<Mutex<redis_027::aio::MultiplexedConnection>>>),
    Rlock(RLock, AcquireOptions),
    Postgres {
        session: tokio_postgres::Client,
        lock: Statement,
        unlock: Statement,
    },
    Etcd(Etcd),
    Floor {
        nodes: Vec<MultiplexedConnection>,
        /// The SHA-1 of [`COMPARE_AND_DELETE`].
        digest: String,
    },
}

/// One acquisition.
pub struct Cycle {
    pub granted_at: Instant,
    /// Some locks report an error from a release that a quorum has confirmed.
    pub release: Result<()>,
}

impl Client {
    pub async fn connect(kind: Kind, ports: Vec<u16>) -> Result<Self> {
        match kind {
            Kind::Fifo => {
                let urls = ports.into_iter().map(url);
                Ok(Self::Fifo(FifoRedlock::connect(urls).await?))
            }
            Kind::Rslock => Self::connect_rslock(&ports),
            Kind::RedisLock => Self::connect_redis_lock(&ports).await,
            Kind::Rlock => Self::connect_rlock(ports[0]).await,
            Kind::Postgres => Self::connect_postgres(ports[0]).await,
            Kind::Etcd => Ok(Self::Etcd(Etcd::connect(ports[0]).await?)),
            Kind::Floor => Self::connect_floor(&ports).await,
        }
    }

    /// A client that has held lock 0 once. Some clients connect or load their scripts only at first
    /// use.
    pub async fn connect_warm(kind: Kind, ports: Vec<u16>) -> Result<Arc<Self>> {
        let client = Self::connect(kind, ports).await?;
        client.touch(0).await?;
        Ok(Arc::new(client))
    }

    fn connect_rslock(ports: &[u16]) -> Result<Self> {
        let clients = ports
            .iter()
            .copied()
            .map(redis_client)
            .collect::<Result<_>>()?;

        let mut manager = rslock::LockManager::from_clients(clients);
        manager.set_retry(u32::MAX, RETRY);
        Ok(Self::Rslock(manager))
    }

    async fn connect_redis_lock(ports: &[u16]) -> Result<Self> {
        let config = redis_027::AsyncConnectionConfig::new().set_response_timeout(NODE_TIMEOUT);

        let mut nodes = Vec::new();
        for &port in ports {
            let client = redis_027::Client::open(url(port))?;
            let node = client
                .get_multiplexed_async_connection_with_config(&config)
                .await?;
            nodes.push(Arc::new(Mutex::new(node)));
        }
        Ok(Self::RedisLock(nodes))
    }

    async fn connect_rlock(port: u16) -> Result<Self> {
        let manager = ConnectionManager::new(redis_client(port)?).await?;
        let client = RLock::with_connection_manager(manager).await?;

        let options = AcquireOptions::builder().retry_interval(RETRY).ttl(TTL);
        Ok(Self::Rlock(client, options.build()?))
    }

    async fn connect_postgres(port: u16) -> Result<Self> {
        let url = format!("postgres://bench@127.0.0.1:{port}/postgres");
        let (session, driver) = tokio_postgres::connect(&url, NoTls).await?;
        tokio::spawn(driver);

        let lock = session.prepare("SELECT pg_advisory_lock($1)").await?;
        let unlock = session.prepare("SELECT pg_advisory_unlock($1)").await?;
        Ok(Self::Postgres {
            session,
            lock,
            unlock,
        })
    }

    async fn connect_floor(ports: &[u16]) -> Result<Self> {
        let mut load = redis::cmd("SCRIPT");
        load.arg("LOAD").arg(COMPARE_AND_DELETE);

        let mut nodes = Vec::new();
        let mut digest = String::new();
        for &port in ports {
            let client = redis_client(port)?;
            let mut node = client.get_multiplexed_async_connection().await?;
            digest = load.query_async(&mut node).await?;
            nodes.push(node);
        }
        Ok(Self::Floor { nodes, digest })
    }

    /// Acquires the lock with the number `id`, and releases it at once.
    pub async fn touch(&self, id: i64) -> Result<()> {
        self.cycle(id, Duration::ZERO).await?.release
    }

    /// Acquires the lock with the number `id`, holds it for `duration` and releases it.
    pub async fn cycle(&self, id: i64, duration: Duration) -> Result<Cycle> {
        let name = format!("lock-{id}");

        match self {
            Self::Fifo(client) => {
                let guard = client.lock(name, TTL).await?;
                let granted_at = work(duration).await;
                Ok(Cycle::new(granted_at, guard.release().await))
            }
            Self::Rslock(manager) => {
                let lock = manager.lock(name.as_str(), TTL).await?;
                let granted_at = work(duration).await;
                manager.unlock(&lock).await;
                Ok(Cycle {
                    granted_at,
                    release: Ok(()),
                })
            }
            Self::RedisLock(nodes) => {
                // `lock_across` drops the work's result if the release fails, so a channel carries it.
                let (sender, granted_at) = tokio::sync::oneshot::channel();
                let work = async move { sender.send(work(duration).await) };

                let options = LockAcrossOptions {
                    ttl: TTL,
                    retry: RETRY,
                    duration: Duration::MAX,
                };
                let release = lock_across(nodes, &name, work, options).await;
                let release = release.map_err(|error: LockAcrossError| error.to_string());
                Ok(Cycle::new(granted_at.await?, release))
            }
            Self::Rlock(client, options) => {
                let options = options.clone();
                let mut guard = client.acquire_mutex_with_options(name, options).await?;
                let granted_at = work(duration).await;
                Ok(Cycle::new(granted_at, guard.release().await))
            }
            Self::Postgres {
                session,
                lock,
                unlock,
            } => {
                session.execute(lock, &[&id]).await?;
                let granted_at = work(duration).await;
                let release = session.execute(unlock, &[&id]).await;
                Ok(Cycle::new(granted_at, release))
            }
            Self::Etcd(etcd) => {
                let key = etcd.lock(&name).await?;
                let granted_at = work(duration).await;
                Ok(Cycle::new(granted_at, etcd.unlock(&key).await))
            }
            Self::Floor { nodes, digest } => {
                let mut set = redis::cmd("SET");
                set.arg(&name).arg("owner");
                set.arg("NX").arg("EX").arg(TTL.as_secs());
                send_to_all(nodes, &set).await?;

                let granted_at = work(duration).await;

                let mut delete = redis::cmd("EVALSHA");
                delete.arg(digest).arg(1).arg(&name).arg("owner");
                Ok(Cycle::new(granted_at, send_to_all(nodes, &delete).await))
            }
        }
    }
}

impl Cycle {
    fn new<T, E>(granted_at: Instant, release: std::result::Result<T, E>) -> Self
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let release = release.map(drop).map_err(Into::into);
        Self {
            granted_at,
            release,
        }
    }
}

pub fn url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}")
}

pub fn redis_client(port: u16) -> Result<redis::Client> {
    let settings = TcpSettings::default().set_nodelay(true);
    let info = url(port).into_connection_info()?.set_tcp_settings(settings);
    Ok(redis::Client::open(info)?)
}

/// Lets `duration` pass, and returns when it began. A thread sleeps, because Tokio's timer would
/// add up to 1 ms.
async fn work(duration: Duration) -> Instant {
    let began = Instant::now();
    if !duration.is_zero() {
        let _ = tokio::task::spawn_blocking(move || thread::sleep(duration)).await;
    }
    began
}

async fn send_to_all(nodes: &[MultiplexedConnection], command: &redis::Cmd) -> Result<()> {
    let send = |mut node: MultiplexedConnection| async move { command.exec_async(&mut node).await };
    try_join_all(nodes.iter().cloned().map(send)).await?;
    Ok(())
}

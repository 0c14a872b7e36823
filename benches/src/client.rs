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
        script: String,
    },
}

/// One acquisition.
pub struct Cycle {
    pub granted: Instant,
    pub released: Result<()>,
}

impl Client {
    pub async fn connect(kind: Kind, ports: Vec<u16>) -> Result<Self> {
        let urls = ports.iter().map(|&port| url(port));
        Ok(match kind {
            Kind::Fifo => Self::Fifo(FifoRedlock::builder().nodes(urls).connect().await?),
            Kind::Rslock => {
                let clients = ports.into_iter().map(redis_client).collect::<Result<_>>()?;
                let mut manager = rslock::LockManager::from_clients(clients);
                manager.set_retry(u32::MAX, RETRY);
                Self::Rslock(manager)
            }
            Kind::RedisLock => {
                let config = redis_027::AsyncConnectionConfig::new();
                let (config, mut nodes) = (config.set_response_timeout(NODE_TIMEOUT), Vec::new());
                for url in urls {
                    let client = redis_027::Client::open(url)?;
                    let node = client
                        .get_multiplexed_async_connection_with_config(&config)
                        .await?;
                    nodes.push(Arc::new(Mutex::new(node)));
                }
                Self::RedisLock(nodes)
            }
            Kind::Rlock => {
                let manager = ConnectionManager::new(redis_client(ports[0])?).await?;
                let options = AcquireOptions::builder()
                    .retry_interval(RETRY)
                    .ttl(TTL)
                    .build()?;
                Self::Rlock(RLock::with_connection_manager(manager).await?, options)
            }
            Kind::Postgres => {
                let url = format!("postgres://bench@127.0.0.1:{}/postgres", ports[0]);
                let (session, driver) = tokio_postgres::connect(&url, NoTls).await?;
                tokio::spawn(driver);
                let lock = session.prepare("SELECT pg_advisory_lock($1)").await?;
                let unlock = session.prepare("SELECT pg_advisory_unlock($1)").await?;
                Self::Postgres {
                    session,
                    lock,
                    unlock,
                }
            }
            Kind::Etcd => Self::Etcd(Etcd::connect(ports[0]).await?),
            Kind::Floor => {
                let (mut nodes, mut script) = (Vec::new(), String::new());
                for port in ports {
                    let mut node = redis_client(port)?
                        .get_multiplexed_async_connection()
                        .await?;
                    let mut load = redis::cmd("SCRIPT");
                    script = load
                        .arg("LOAD")
                        .arg(COMPARE_AND_DELETE)
                        .query_async(&mut node)
                        .await?;
                    nodes.push(node);
                }
                Self::Floor { nodes, script }
            }
        })
    }

    /// Acquires the lock with the number `id`, holds it for `duration` and releases it.
    pub async fn cycle(&self, id: i64, duration: Duration) -> Result<Cycle> {
        let name = format!("lock-{id}");
        Ok(match self {
            Self::Fifo(client) => {
                let guard = client.lock(name, TTL).await?;
                Cycle::new(work(duration).await, guard.release().await)
            }
            Self::Rslock(manager) => {
                let lock = manager.lock(name.as_str(), TTL).await?;
                let granted = work(duration).await;
                manager.unlock(&lock).await;
                Cycle {
                    granted,
                    released: Ok(()),
                }
            }
            Self::RedisLock(nodes) => {
                let options = LockAcrossOptions {
                    ttl: TTL,
                    retry: RETRY,
                    duration: Duration::MAX,
                };
                // `lock_across` drops the work's result if the release fails.
                let (send, granted) = tokio::sync::oneshot::channel();
                let work = async move { send.send(work(duration).await) };
                let outcome = lock_across(nodes, &name, work, options).await;
                let outcome = outcome.map_err(|error: LockAcrossError| error.to_string());
                Cycle::new(granted.await?, outcome)
            }
            Self::Rlock(client, options) => {
                let mut guard = client
                    .acquire_mutex_with_options(name, options.clone())
                    .await?;
                Cycle::new(work(duration).await, guard.release().await)
            }
            Self::Postgres {
                session,
                lock,
                unlock,
            } => {
                session.execute(lock, &[&id]).await?;
                Cycle::new(work(duration).await, session.execute(unlock, &[&id]).await)
            }
            Self::Etcd(etcd) => {
                let key = etcd.lock(&name).await?;
                Cycle::new(work(duration).await, etcd.unlock(&key).await)
            }
            Self::Floor { nodes, script } => {
                let (mut set, mut delete) = (redis::cmd("SET"), redis::cmd("EVALSHA"));
                set.arg(&name)
                    .arg("owner")
                    .arg("NX")
                    .arg("EX")
                    .arg(TTL.as_secs());
                delete.arg(script).arg(1).arg(&name).arg("owner");
                send_to_all(nodes, &set).await?;
                Cycle::new(work(duration).await, send_to_all(nodes, &delete).await)
            }
        })
    }
}

impl Cycle {
    fn new<T, E>(granted: Instant, released: std::result::Result<T, E>) -> Self
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        Self {
            granted,
            released: released.map(drop).map_err(Into::into),
        }
    }
}

pub fn url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}")
}

pub fn redis_client(port: u16) -> Result<redis::Client> {
    let settings = TcpSettings::default().set_nodelay(true);
    Ok(redis::Client::open(
        url(port).into_connection_info()?.set_tcp_settings(settings),
    )?)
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

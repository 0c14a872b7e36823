//! The crates that have read/write locks, several names at once, or semaphores.

use std::{error::Error, sync::Arc, time::Duration};

use redis::aio::ConnectionManager;
use redisson::{AsyncRReadWriteLock, AsyncRSemaphore, AsyncRedisConnectionManager, RedissonConfig};
use redlock_fifo::FifoRedlock;
use rlock::{AcquireOptions, async_lock::RLock};

use crate::subject::{TTL, hold};

/// How often those ask again that poll, where the user can say so.
const POLL: Duration = Duration::from_millis(5);

pub(crate) type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// What is locked.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Read,
    Write,
    /// So many names, with one call or with one for each.
    AtOnce(usize),
    OneByOne(usize),
    /// One of so many permits.
    Permit(u32),
}

#[derive(Clone)]
pub(crate) enum Rival {
    Fifo(FifoRedlock),
    Rlock(RLock, AcquireOptions),
    Redisson(Arc<AsyncRedisConnectionManager>),
}

impl Rival {
    pub(crate) async fn connect(name: &str, urls: &[String]) -> Outcome<Self> {
        Ok(match name {
            "rlock" => {
                let manager = ConnectionManager::new(super::nodelay(&urls[0])?).await?;
                let options = AcquireOptions::builder().retry_interval(POLL).ttl(TTL).build()?;
                Self::Rlock(RLock::with_connection_manager(manager).await?, options)
            }
            "redisson" => {
                let config = RedissonConfig::single_server(&urls[0]).with_pool_size(256);
                Self::Redisson(Arc::new(AsyncRedisConnectionManager::new(&config).await?))
            }
            _ => {
                let builder = FifoRedlock::builder().fifo_retry_count(None).fifo_queue_length(None);
                Self::Fifo(builder.nodes(urls).connect().await?)
            }
        })
    }

    /// Locks, holds for `span` and releases. Returns when the hold began; `None` if this kind is not compared.
    pub(crate) async fn cycle(&self, kind: Kind, span: Duration) -> Outcome<Option<u64>> {
        macro_rules! held {
            ($acquire:expr) => {{
                #[allow(unused_mut)]
                let mut guard = $acquire.await?;
                let served = hold(span).await;
                guard.release().await?;
                served
            }};
        }
        macro_rules! locked {
            ($lock:expr) => {{
                let lock = $lock;
                while lock.lock().await.is_err() {
                    tokio::time::sleep(POLL).await;
                }
                let served = hold(span).await;
                lock.unlock().await?;
                served
            }};
        }
        let names = |count| (0..count).map(|name| format!("r:{name:02}")).collect::<Vec<_>>();
        let both = |node: &Arc<_>| AsyncRReadWriteLock::new(Arc::clone(node), "r".into(), TTL);
        Ok(Some(match (self, kind) {
            (Self::Fifo(client), Kind::Read) => held!(client.lock("r", TTL).shared()),
            (Self::Fifo(client), Kind::Write) => held!(client.lock("r", TTL)),
            (Self::Fifo(client), Kind::AtOnce(count)) => held!(client.lock_all(names(count), TTL)),
            (Self::Fifo(client), Kind::Permit(of)) => held!(client.semaphore("r", of).acquire(TTL)),
            (Self::Fifo(client), Kind::OneByOne(count)) => {
                let mut guards = Vec::new();
                for name in names(count) {
                    guards.push(client.lock(name, TTL).await?);
                }
                let served = hold(span).await;
                futures::future::try_join_all(guards.into_iter().map(|it| it.release())).await?;
                served
            }
            (Self::Rlock(client, options), Kind::Read) => {
                held!(client.acquire_read_with_options("r", options.clone()))
            }
            (Self::Rlock(client, options), Kind::Write) => {
                held!(client.acquire_write_with_options("r", options.clone()))
            }
            (Self::Rlock(client, options), Kind::AtOnce(count)) => {
                held!(client.acquire_multi_key_mutex_with_options(names(count), options.clone()))
            }
            (Self::Redisson(node), Kind::Read) => locked!(both(node).read_lock()),
            (Self::Redisson(node), Kind::Write) => locked!(both(node).write_lock()),
            (Self::Redisson(node), Kind::Permit(of)) => {
                let semaphore = AsyncRSemaphore::new(node.clone(), "r".into(), of as usize).await;
                while !semaphore.try_acquire(1, TTL).await? {}
                let served = hold(span).await;
                semaphore.release(1).await?;
                served
            }
            _ => return Ok(None),
        }))
    }
}

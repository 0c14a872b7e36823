//! Traffic that runs through a failover, and records for how long it stands still.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use redlock_fifo::FifoRedlock;
use test_support::sentinel::SERVICE;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    Result,
    client::{NODE_TIMEOUT, TTL, redis_client},
};

/// How long a busy name is held at a time.
pub const BUSY_HOLD: Duration = Duration::from_millis(50);

/// The pause between two writes of the plain client, and between two fresh names.
const INTERVAL: Duration = Duration::from_millis(10);

/// How a plain client finds the primary.
#[derive(Clone)]
pub enum Route {
    Address {
        port: u16,
    },
    Sentinel {
        port: u16,
    },
    /// The client tries all members until one accepts `key`.
    Cluster {
        ports: Vec<u16>,
        key: String,
    },
}

/// Busy names, fresh names and a plain client. Dropping this stops them.
pub struct Traffic {
    _tasks: JoinSet<()>,
    plain: Progress,
    fresh: Progress,
    busy: Vec<Progress>,
}

/// The longest time without progress, for each kind of traffic.
pub struct Gaps {
    pub plain: Duration,
    pub fresh: Duration,
    /// That of the worst name.
    pub busy: Duration,
}

impl Traffic {
    /// All `clients` take two locks and a semaphore in turn. The first also takes fresh names.
    pub fn start(clients: &[FifoRedlock], route: Route) -> Self {
        let mut tasks = JoinSet::new();

        let plain = Progress::new();
        tasks.spawn(write_plainly(route, plain.clone()));

        let fresh = Progress::new();
        tasks.spawn(take_fresh_names(clients[0].clone(), fresh.clone()));

        let mut busy = Vec::new();
        for name in ["first", "second", "permits"] {
            let progress = Progress::new();
            for client in clients {
                tasks.spawn(take_in_turn(client.clone(), name, progress.clone()));
            }
            busy.push(progress);
        }

        Self {
            _tasks: tasks,
            plain,
            fresh,
            busy,
        }
    }

    pub fn longest_gaps(&self) -> Gaps {
        let busy = self.busy.iter().map(Progress::longest_gap).max();
        Gaps {
            plain: self.plain.longest_gap(),
            fresh: self.fresh.longest_gap(),
            busy: busy.unwrap_or_default(),
        }
    }
}

/// Measures the gaps between the successes of one kind of traffic.
#[derive(Clone)]
struct Progress(Arc<Mutex<Successes>>);

struct Successes {
    last: Instant,
    longest_gap: Duration,
}

impl Progress {
    fn new() -> Self {
        let successes = Successes {
            last: Instant::now(),
            longest_gap: Duration::ZERO,
        };
        Self(Arc::new(Mutex::new(successes)))
    }

    fn note_success(&self) {
        let mut successes = self.0.lock().expect("not poisoned");
        successes.longest_gap = successes.longest_gap.max(successes.last.elapsed());
        successes.last = Instant::now();
    }

    /// A gap that is still open counts with its length so far.
    fn longest_gap(&self) -> Duration {
        let successes = self.0.lock().expect("not poisoned");
        successes.longest_gap.max(successes.last.elapsed())
    }
}

async fn take_in_turn(client: FifoRedlock, name: &'static str, progress: Progress) {
    loop {
        let request = match name {
            "permits" => client.semaphore(name, 3).acquire_many(2, TTL),
            _ => client.lock(name, TTL),
        };
        if let Ok(_guard) = request.wait_forever().await {
            progress.note_success();
            sleep(BUSY_HOLD).await;
        }
    }
}

async fn take_fresh_names(client: FifoRedlock, progress: Progress) {
    for number in 0_u64.. {
        let request = client.lock(format!("fresh:{number}"), TTL);
        if request.wait_forever().await.is_ok() {
            progress.note_success();
        }
        sleep(INTERVAL).await;
    }
}

/// Writes a key again and again, and looks for the primary after each error.
async fn write_plainly(route: Route, progress: Progress) {
    loop {
        let candidates = timeout(NODE_TIMEOUT, route.candidates()).await;
        for port in candidates.ok().and_then(Result::ok).unwrap_or_default() {
            let _ = write_until_error(port, route.key(), &progress).await;
        }
        sleep(INTERVAL).await;
    }
}

async fn write_until_error(port: u16, key: &str, progress: &Progress) -> Result<()> {
    let client = redis_client(port)?;
    let mut connection = client.get_multiplexed_async_connection().await?;

    let mut set = redis::cmd("SET");
    set.arg(key).arg("value");
    loop {
        set.exec_async(&mut connection).await?;
        progress.note_success();
        sleep(INTERVAL).await;
    }
}

impl Route {
    /// The ports at which the primary may be.
    async fn candidates(&self) -> Result<Vec<u16>> {
        let sentinel = match self {
            Self::Address { port } => return Ok(vec![*port]),
            Self::Cluster { ports, .. } => return Ok(ports.clone()),
            Self::Sentinel { port } => redis_client(*port)?,
        };

        let mut connection = sentinel.get_multiplexed_async_connection().await?;
        let mut query = redis::cmd("SENTINEL");
        query.arg("get-master-addr-by-name").arg(SERVICE);
        let (_host, port): (String, u16) = query.query_async(&mut connection).await?;
        Ok(vec![port])
    }

    fn key(&self) -> &str {
        match self {
            Self::Cluster { key, .. } => key,
            Self::Address { .. } | Self::Sentinel { .. } => "plain",
        }
    }
}

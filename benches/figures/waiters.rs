//! Long lines: what a handoff costs beside many waiters, and what a waiter and a guard cost.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use redlock_fifo::{FifoRedlock, LockGuard, Ticket};

use test_support::Server;

use crate::{
    TTL, builder,
    floor::Floor,
    runtime, servers,
    stats::{Sample, micros, ratio, table},
    usage::{Usage, cpu, server_cpu, threads_cpu},
};

const ROUNDS: usize = 100;
const HANDOFFS: usize = 20;

fn used_memory(server: &Server) -> i64 {
    let info = server.text(&["INFO", "memory"]);
    let line = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
    line.and_then(|bytes| bytes.trim().parse().ok()).unwrap_or(0)
}

fn scripts(server: &Server) -> u64 {
    server.commandstats().get("evalsha").copied().unwrap_or(0)
}

/// A line of constant length, on servers of its own.
struct Line {
    redlock: FifoRedlock,
    guard: Option<LockGuard>,
    tickets: VecDeque<Ticket>,
    /// What a waiter takes in the client and on a node.
    bytes: [i64; 2],
    handoffs: Sample,
    _servers: Vec<Server>,
}

impl Line {
    async fn of(waiters: i64) -> Self {
        let servers = servers(5);
        let redlock = builder(&servers).connect().await.expect("nodes");
        let guard = Some(redlock.lock("r", TTL).await.expect("free"));
        let (before, served) = (Usage::now(), used_memory(&servers[0]));
        let mut tickets = VecDeque::new();
        for _ in 0..waiters {
            tickets.push_back(redlock.lock("r", TTL).enqueue().await.expect("room"));
        }
        let bytes = [before.kept(), used_memory(&servers[0]) - served].map(|all| all / waiters);
        Self { redlock, guard, tickets, bytes, handoffs: Sample::default(), _servers: servers }
    }

    /// Times one handoff, from the call of `release` to the next guard, and fills the line up again.
    async fn hand_off(&mut self) {
        let (guard, mut ticket) = self.guard.take().zip(self.tickets.pop_front()).expect("a line");
        let start = Instant::now();
        let (released, next) = tokio::join!(guard.release(), ticket.acquire());
        self.handoffs.add(start.elapsed());
        released.expect("held");
        self.guard = Some(next.expect("its turn"));
        self.tickets.push_back(self.redlock.lock("r", TTL).enqueue().await.expect("room"));
    }
}

pub(crate) fn lines() {
    let rows = runtime().block_on(async {
        let mut lines = [Line::of(10).await, Line::of(1_000).await, Line::of(10_000).await];
        // The lines take turns, because the speed of a shared machine varies by more than they differ.
        for _ in 0..ROUNDS {
            for line in &mut lines {
                for _ in 0..HANDOFFS {
                    line.hand_off().await;
                }
            }
        }
        let short = lines[0].handoffs.median();
        lines.map(|Line { tickets, handoffs, bytes, .. }| {
            vec![
                tickets.len().to_string(),
                micros(handoffs.median()),
                micros(handoffs.quantile(0.99)),
                format!("{:.2}", ratio(handoffs.median(), short)),
                bytes[0].to_string(),
                bytes[1].to_string(),
            ]
        })
    });
    let head = [
        "waiters",
        "handoff p50 µs",
        "p99 µs",
        "× p50 with 10 waiters",
        "client bytes per waiter",
        "node bytes per waiter",
    ];
    table("Handoff at the front of a long line, five nodes", &head, &rows);
}

/// The name of the threads that send calls by hand.
const BY_HAND: &str = "by-hand";

/// Keeps `count` places or leases for `span`, by hand through the driver. Each round starts when the lock's would.
async fn idle_by_hand(floor: Arc<Floor>, count: u64, waits: bool, ttl: Duration, span: Duration) {
    let every = if waits { Duration::from_secs(5) } else { ttl } / 3;
    let mut rounds = tokio::time::interval(every);
    for _ in 0..ratio(span, every).round() as u32 {
        rounds.tick().await;
        for first in (0..count).step_by(128) {
            let batch = first..count.min(first + 128);
            let call = match waits {
                true => floor.keep_alives(batch),
                false => floor.renewals(batch, ttl.as_millis() as u64),
            };
            floor.full_round(&call).await;
        }
    }
}

/// What the requests of an idle client are doing.
#[derive(Clone, Copy, PartialEq)]
enum Idle {
    Waiting,
    Held,
    /// Held, with a task that awaits the loss of the lease, as `run` does.
    Watched,
}

pub(crate) fn idle() {
    let mut rows = Vec::new();
    // A hundred thousand at a ttl of 10 s are 150,000 renewals a second on five nodes: more than two cores can do.
    let minute = Duration::from_secs(60);
    for (name, count, work, ttl) in [
        ("10,000 waiting", 10_000, Idle::Waiting, TTL),
        ("10,000 held, ttl 10 s", 10_000, Idle::Held, TTL),
        ("10,000 held, each watched with `lost`", 10_000, Idle::Watched, TTL),
        ("100,000 held, ttl 60 s", 100_000, Idle::Held, minute),
    ] {
        let waits = work == Idle::Waiting;
        // The floor runs at the same time as the lock, because the speed of a shared machine varies by the second.
        let (servers, its_servers) = (servers(5), servers(5));
        let mut by_hand = tokio::runtime::Builder::new_multi_thread();
        let by_hand = by_hand.thread_name(BY_HAND).enable_all().build().expect("a runtime");
        let floor = Arc::new(by_hand.block_on(Floor::connect(&its_servers, 1)));
        let row = runtime().block_on(async {
            let builder = builder(&servers).restart_grace(ttl.max(3 * TTL));
            let redlock = builder.connect().await.expect("nodes");
            let before = Usage::now();
            let (mut line, mut guards) = (Vec::new(), Vec::new());
            if waits {
                guards.push(redlock.lock("r", ttl).await.expect("free"));
            }
            for place in 0..count {
                if waits {
                    line.push(redlock.lock("r", ttl).enqueue().await.expect("room"));
                } else {
                    let name = format!("r:{place}");
                    let guard = redlock.lock(name, ttl).await.expect("free");
                    if work == Idle::Watched {
                        tokio::spawn(guard.lost());
                    }
                    guards.push(guard);
                }
            }
            let bytes = before.kept() / count;
            // The first timers of `lost` fire after one ttl.
            tokio::time::sleep(if work == Idle::Watched { ttl } else { ttl / 3 }).await;
            // A whole number of ticks, as most is done at once.
            let span = if ttl == TTL { TTL } else { ttl / 3 };
            let (calls, node) = (scripts(&servers[0]), server_cpu(&servers[..1]));
            let (all, floors) = (cpu(), threads_cpu(BY_HAND));
            let sent = by_hand.spawn(idle_by_hand(floor, count as u64, waits, ttl, span));
            tokio::join!(sent, tokio::time::sleep(span)).0.expect("answered");
            let by_hand = threads_cpu(BY_HAND) - floors;
            let busy = cpu() - all - by_hand;
            let calls = scripts(&servers[0]) - calls;
            let node = server_cpu(&servers[..1]) - node;
            let lost = guards.iter().filter(|guard| !guard.is_held()).count();
            assert_eq!(lost, 0, "{name}");
            drop((line, guards));
            redlock.shutdown(Duration::MAX).await.expect("no limit");
            vec![
                name.to_owned(),
                bytes.to_string(),
                format!("{:.1}", calls as f64 / span.as_secs_f64()),
                format!("{:.1}", 100.0 * ratio(busy, span)),
                format!("{:.2}", ratio(busy, by_hand)),
                format!("{:.1}", 100.0 * ratio(node, span)),
            ]
        });
        rows.push(row);
    }
    let head = [
        "five nodes",
        "client bytes each",
        "script calls per node per second",
        "client CPU, % of a core",
        "× the same calls by hand",
        "CPU of each node, % of a core",
    ];
    table("What waiting and holding cost while nothing happens", &head, &rows);
}

//! What limits the rate of handoffs: the lock beside simpler loops that each leave out part of its work.

use std::{
    net::TcpListener,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use redis::cmd;
use redlock_fifo::FifoRedlock;
use tokio::task::JoinSet;

use test_support::Server;

use crate::{
    TTL,
    contention::hold_for,
    floor::Floor,
    link::Link,
    runtime, servers,
    stats::{Sample, ratio, table},
};

const ROUNDS: usize = 8;
const BLOCK: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
struct Setup {
    nodes: usize,
    tasks: usize,
    hold: Duration,
    /// What a relay adds in each direction.
    delay: Option<Duration>,
}

impl Setup {
    /// The number of turns in a block.
    fn turns(self) -> usize {
        (ratio(BLOCK, self.hold) as usize).max(3 * self.tasks)
    }

    /// Runs `handoff` and holds, again and again. Returns when each turn began.
    async fn repeat<F: Future>(self, handoff: impl Fn() -> F) -> Vec<Instant> {
        let mut began = Vec::new();
        for _ in 0..self.turns() {
            handoff().await;
            began.push(Instant::now());
            hold_for(self.hold).await;
        }
        began
    }

    /// The tasks take turns with the lock.
    async fn by_crate(self, redlock: &FifoRedlock) -> Vec<Instant> {
        let take_turns = |redlock: FifoRedlock| async move {
            let mut began = Vec::new();
            for _ in 0..self.turns() / self.tasks {
                let guard = redlock.lock("r", TTL).await.expect("its turn");
                began.push(Instant::now());
                hold_for(self.hold).await;
                guard.release().await.expect("held");
            }
            began
        };
        let tasks: JoinSet<_> = (0..self.tasks).map(|_| take_turns(redlock.clone())).collect();
        let mut began = tasks.join_all().await.concat();
        began.sort();
        began
    }

    /// The same calls and pushes as `by_crate`, but without renewals or any of the client's logic.
    async fn by_scripts(self, floor: &Floor) -> Vec<Instant> {
        let line: Vec<_> = (0..self.tasks as u64).map(|id| floor.scripts_of("floor", id)).collect();
        for waiter in &line {
            floor.full_round(&waiter.lock).await;
        }
        let (mut began, mut holders) = (Vec::new(), line.iter().cycle());
        for holder in holders.by_ref().take(self.turns()) {
            tokio::join!(floor.round(&holder.unlock), floor.told());
            began.push(Instant::now());
            floor.post(&holder.lock);
            hold_for(self.hold).await;
            floor.drain((self.nodes - 1) / 2).await;
        }
        for holder in holders.take(self.tasks) {
            floor.full_round(&holder.unlock).await;
        }
        floor.drain((self.tasks - 1) * self.nodes).await;
        began
    }

    /// The length of a turn for each column of the table.
    async fn compare(self, urls: Vec<String>) -> [Sample; 5] {
        let floor = Floor::connect_to(&urls, 1).await;
        let redlock = FifoRedlock::connect(urls.iter()).await.expect("nodes");
        let (bare, ping) = (floor.bare("bare"), Arc::new(cmd("PING")));
        let mut samples = <[Sample; 5]>::default();
        for _ in 0..ROUNDS {
            let blocks = [
                self.by_crate(&redlock).await,
                self.by_scripts(&floor).await,
                self.repeat(|| floor.cycle(&bare)).await,
                self.repeat(|| floor.round(&ping)).await,
                self.repeat(|| async {}).await,
            ];
            for (sample, began) in samples.iter_mut().zip(blocks) {
                began.windows(2).for_each(|pair| sample.add(pair[1] - pair[0]));
            }
        }
        samples
    }
}

/// Starts a relay to `server`, which runs until this process ends, and returns its URL.
fn relay(server: &Server, delay: Duration) -> String {
    let server = server.url().trim_start_matches("redis://").parse().expect("an address");
    let door = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("redis://{}", door.local_addr().expect("an address"));
    thread::spawn(move || Link::new(door, server, delay).run());
    url
}

pub(crate) fn run() {
    let milli = Duration::from_millis(1);
    let busy = Setup { nodes: 3, tasks: 8, hold: milli, delay: None };
    let mut rows = Vec::new();
    for (name, setup) in [
        ("5 nodes, 8 tasks, 1 ms hold", Setup { nodes: 5, ..busy }),
        ("3 nodes, 0.25 ms each way", Setup { delay: Some(milli / 4), ..busy }),
        ("3 nodes, 1 ms each way", Setup { delay: Some(milli), ..busy }),
        ("3 nodes, 5 tasks, 50 ms hold", Setup { tasks: 5, hold: 50 * milli, ..busy }),
    ] {
        let servers = match setup.delay {
            Some(_) => (0..setup.nodes).map(|_| Server::start_tcp(&[])).collect(),
            None => servers(setup.nodes),
        };
        let url = |server: &Server| setup.delay.map_or(server.url(), |delay| relay(server, delay));
        let runtime = runtime();
        let compared = runtime.spawn(setup.compare(servers.iter().map(url).collect()));
        let turns = runtime.block_on(compared).expect("no panic").map(|sample| sample.median());
        let mut row = vec![name.to_owned()];
        row.extend([turns[2], turns[3]].map(|floor| format!("{:.3}", ratio(floor, turns[0]))));
        row.extend(turns.map(|turn| format!("{:.2}", 1.0 / turn.as_secs_f64())));
        rows.push(row);
    }
    let head = [
        "work",
        "× bare",
        "× one `PING`",
        "the lock",
        "scripts",
        "bare",
        "one `PING`",
        "the hold alone",
    ];
    table("Turns per second, from the median turn", &head, &rows);
}

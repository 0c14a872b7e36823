//! Several clients that all want the same lock, all the time.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use tokio::time::timeout_at;

use super::chart::{self, Bar};
use crate::{
    Result,
    client::{Client, Kind, NODE_TIMEOUT, WORK},
    report::{median, section, time},
    servers::{Network, Subject},
    turn::{self, OVERRUN, Outcome},
};

const TASKS: usize = 8;
const ROUNDS: u32 = 3;
const TURN: Duration = Duration::from_secs(2);

/// One request.
struct Wait {
    task: usize,
    /// When the wait ended, on a clock that runs only during this subject's turns.
    ended: Duration,
    length: Duration,
    /// Otherwise the turn ended first.
    is_granted: bool,
}

/// Also fills `chart`, unless one of its two subjects failed.
pub async fn contention(chart: &mut Option<String>) -> Result<String> {
    let mut subjects = Subject::start_all(&Kind::LOCKS, 1, Network::Relay).await?;
    subjects.extend(Subject::start_all(&Kind::LOCKS, 3, Network::Relay).await?);
    let runs = take_turns(&subjects).await;

    // The first two subjects are redlock-fifo and rslock on one node.
    if let [Ok(fifo), Ok(rslock), ..] = &runs[..] {
        *chart = Some(chart::draw(
            &bars(fifo),
            &bars(rslock),
            TASKS,
            TURN * ROUNDS,
        ));
    }

    let mut rows = Vec::new();
    for (subject, run) in subjects.iter().zip(&runs) {
        let cells = match run {
            Ok(waits) => figures(waits),
            Err(failure) => format!("{failure} | | |"),
        };
        let name = subject.kind.name();
        rows.push(format!("{name} | {} | {cells}", subject.nodes.len()));
    }

    let about = format!(
        "{TASKS} tasks, each with its own client, hold one lock for {WORK:?} and ask again at \
         once. A handoff is an acquisition by another task than the last holder. Each subject has \
         {ROUNDS} turns of {TURN:?}. A wait that is still open at the end of a turn counts with \
         its length so far. redis-lock keeps the nodes that a failed attempt has won, so a split \
         vote on three nodes blocks it until the ttl ends."
    );
    let columns = "lock | nodes | acquisitions/s | handoffs/s | median wait | longest wait";
    Ok(section("Contention", &about, columns, &rows))
}

/// Returns the waits of each subject, in the order in which they ended.
async fn take_turns(subjects: &[Subject]) -> Vec<Outcome<Vec<Wait>>> {
    let mut runs: Vec<_> = subjects.iter().map(|_| Ok(Vec::new())).collect();

    for round in 0..ROUNDS {
        for (subject, run) in subjects.iter().zip(&mut runs) {
            let Ok(waits) = run else { continue };

            let contending = contend(subject.kind, subject.ports(), round);
            match turn::run(subject.kind, TURN + OVERRUN, contending).await {
                Ok(new_waits) => waits.extend(new_waits),
                Err(failure) => *run = Err(failure),
            }
        }
    }
    runs
}

/// One subject's turn. Returns the waits in the order in which they ended.
async fn contend(kind: Kind, ports: Vec<u16>, round: u32) -> Result<Vec<Wait>> {
    let mut clients = Vec::new();
    for _ in 0..TASKS {
        clients.push(Client::connect_warm(kind, ports.clone()).await?);
    }

    let start = Instant::now();
    let mut tasks = Vec::new();
    for (task, client) in clients.into_iter().enumerate() {
        tasks.push(tokio::spawn(keep_asking(task, client, round, start)));
    }

    let mut waits = Vec::new();
    for waits_of_task in try_join_all(tasks).await? {
        waits.extend(waits_of_task?);
    }
    waits.sort_by_key(|wait| wait.ended);
    Ok(waits)
}

/// One task in the turn that began at `start`. Each round has a lock of its own.
async fn keep_asking(
    task: usize,
    client: Arc<Client>,
    round: u32,
    start: Instant,
) -> Result<Vec<Wait>> {
    let end = start + TURN;
    // The extra time lets the last holder report its grant.
    let deadline = end + NODE_TIMEOUT;

    let mut waits = Vec::new();
    loop {
        let asked_at = Instant::now();
        if asked_at >= end {
            return Ok(waits);
        }

        let cycle = client.cycle(1 + i64::from(round), WORK);
        let ended_at = match timeout_at(deadline.into(), cycle).await {
            Ok(cycle) => {
                let cycle = cycle?;
                cycle.release?;
                cycle.granted_at.min(end)
            }
            Err(_elapsed) => end,
        };

        waits.push(Wait {
            task,
            ended: TURN * round + (ended_at - start),
            length: ended_at - asked_at,
            is_granted: ended_at < end,
        });
    }
}

/// The last four cells of a subject's row.
fn figures(waits: &[Wait]) -> String {
    let grants: Vec<_> = waits.iter().filter(|wait| wait.is_granted).collect();
    let handoffs = grants
        .windows(2)
        .filter(|pair| pair[0].task != pair[1].task);

    let seconds = (TURN * ROUNDS).as_secs_f64();
    let grant_rate = grants.len() as f64 / seconds;
    let handoff_rate = handoffs.count() as f64 / seconds;

    let lengths: Vec<_> = waits.iter().map(|wait| wait.length).collect();
    let longest = time(lengths.iter().copied().max().unwrap_or_default());
    let median = time(median(lengths));

    format!("{grant_rate:.0} | {handoff_rate:.0} | {median} | {longest}")
}

fn bars(waits: &[Wait]) -> Vec<Bar> {
    let mut bars = Vec::new();
    for wait in waits {
        bars.push(Bar {
            at: wait.ended,
            length: wait.length,
        });
    }
    bars
}

//! The workloads. Each starts its own servers and returns a section of Markdown.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::{FutureExt, future::try_join_all};
use redlock_fifo::{FifoRedlock, Semaphore};
use tokio::time::{sleep, timeout, timeout_at};

use crate::{
    Result, chart,
    client::{Client, Kind, NODE_TIMEOUT, RETRY, TTL, redis_client, url},
    recovery::MATURE,
    servers::{Network, Pair, Subject, installed, until},
    time,
};

pub const TASKS: usize = 8;
pub const WORK: Duration = Duration::from_millis(1);

/// How long a subject may overrun its turn before it counts as hanging.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A measurement, or the word that stands in the table instead.
type Outcome<T> = std::result::Result<T, &'static str>;

/// The median round trip through the relay.
pub async fn ping() -> Result<Duration> {
    let subject = Subject::start(Kind::Floor, 1, Network::Relay).await?;
    let mut connection = redis_client(subject.ports()[0])?.get_connection()?;
    let mut times = Vec::new();
    for _ in 0..1000 {
        let sent = Instant::now();
        redis::cmd("PING").exec(&mut connection)?;
        times.push(sent.elapsed());
    }
    Ok(median(times))
}

pub async fn free() -> Result<String> {
    let kinds = installed(&[&Kind::LOCKS[..], &[Kind::Floor]].concat());
    let mut rows: Vec<_> = kinds.iter().map(|kind| kind.name().to_owned()).collect();
    for network in [Network::Relay, Network::Loopback] {
        for nodes in [1, 3] {
            let subjects = start(&kinds, nodes, network).await?;
            let turn = Duration::from_millis(100);
            let mut medians = free_medians(&subjects, 20, turn, || ()).await.into_iter();
            for (row, kind) in rows.iter_mut().zip(&kinds) {
                let median = kind.runs_on(nodes).then(|| medians.next()).flatten();
                *row += &format!(" | {}", median.as_deref().unwrap_or("–"));
            }
        }
    }
    let about = "One task acquires a free lock and releases it. The table shows the median time for both together.";
    let columns = "lock | relay, 1 node | relay, 3 nodes | loopback, 1 node | loopback, 3 nodes";
    Ok(section("A free lock", about, columns, &rows))
}

pub async fn sick() -> Result<String> {
    let subjects = start(&Kind::LOCKS, 3, Network::Relay).await?;
    let hang = || subjects.iter().for_each(|subject| subject.nodes[2].hang());
    let medians = free_medians(&subjects, 5, Duration::from_secs(1), hang).await;
    let row = |(subject, median): (&Subject, _)| format!("{} | {median}", subject.kind.name());
    let rows: Vec<_> = subjects.iter().zip(medians).map(row).collect();
    let about = "The free lock again, while one of three nodes is stopped by `SIGSTOP`. For etcd, that is a follower.";
    Ok(section("A sick node", about, "lock | median", &rows))
}

/// Connects to all subjects, calls `prepare`, and then times their free locks in turns.
async fn free_medians(
    subjects: &[Subject],
    rounds: i64,
    turn: Duration,
    prepare: impl FnOnce(),
) -> Vec<String> {
    let mut runs = Vec::new();
    for subject in subjects {
        let (kind, ports) = (subject.kind, subject.ports());
        let run = async move { Ok((warm_client(kind, ports).await?, Vec::new(), "")) };
        runs.push(guarded(kind, TIMEOUT, run).await);
    }
    prepare();
    for round in 1..=rounds {
        for (subject, run) in subjects.iter().zip(&mut runs) {
            let Ok((client, times, remark)) = run else {
                continue;
            };
            let (client, mut times, mut remark) = (client.clone(), std::mem::take(times), *remark);
            let cycles = async move {
                let began = Instant::now();
                while began.elapsed() < turn {
                    let asked = Instant::now();
                    if client.cycle(round, Duration::ZERO).await?.released.is_err() {
                        remark = ", and the release returns an error";
                    }
                    times.push(asked.elapsed());
                }
                Ok((client, times, remark))
            };
            *run = guarded(subject.kind, turn + TIMEOUT, cycles).await;
        }
    }
    let cells = runs
        .into_iter()
        .map(|run| run.map(|(_, times, remark)| time(median(times)) + remark));
    cells
        .map(|cell| cell.unwrap_or_else(String::from))
        .collect()
}

/// One request in the contended run.
pub struct Wait {
    task: usize,
    /// When the wait ended, on a clock that runs only during this subject's turns.
    pub ended: Duration,
    pub length: Duration,
    is_granted: bool,
}

/// Also returns the chart, unless one of its subjects failed.
pub async fn contention() -> Result<(String, Option<String>)> {
    const ROUNDS: u32 = 3;
    const TURN: Duration = Duration::from_secs(2);
    let mut subjects = start(&Kind::LOCKS, 1, Network::Relay).await?;
    subjects.extend(start(&Kind::LOCKS, 3, Network::Relay).await?);
    let mut runs: Vec<Outcome<Vec<Wait>>> = subjects.iter().map(|_| Ok(Vec::new())).collect();
    for round in 0..ROUNDS {
        for (subject, run) in subjects.iter().zip(&mut runs) {
            let Ok(waits) = run else { continue };
            let turn = contend(subject.kind, subject.ports(), round, TURN);
            match guarded(subject.kind, TURN + TIMEOUT, turn).await {
                Ok(more) => waits.extend(more),
                Err(word) => *run = Err(word),
            }
        }
    }

    let figures = |waits: &Vec<Wait>| {
        let holders: Vec<_> = waits
            .iter()
            .filter(|it| it.is_granted)
            .map(|it| it.task)
            .collect();
        let handoffs = holders.windows(2).filter(|pair| pair[0] != pair[1]).count();
        let [acquisitions, handoffs] =
            [holders.len(), handoffs].map(|count| count as f64 / (TURN * ROUNDS).as_secs_f64());
        let lengths = waits.iter().map(|wait| wait.length);
        let longest = time(lengths.clone().max().unwrap_or_default());
        format!(
            "{acquisitions:.0} | {handoffs:.0} | {} | {longest}",
            time(median(lengths.collect()))
        )
    };
    let row = |(subject, run): (&Subject, &Outcome<_>)| {
        let figures = run
            .as_ref()
            .map_or_else(|word| format!("{word} | | |"), figures);
        format!(
            "{} | {} | {figures}",
            subject.kind.name(),
            subject.nodes.len()
        )
    };
    let rows: Vec<_> = subjects.iter().zip(&runs).map(row).collect();
    let about = format!(
        "{TASKS} tasks, each with its own client, hold one lock for {WORK:?} and ask again at once. A handoff is an \
         acquisition by another task than the last holder. Each subject has {ROUNDS} turns of {TURN:?}. A wait that is \
         still open at the end of a turn counts with its length so far. redis-lock keeps the nodes that a failed \
         attempt has won, so a split vote on three nodes blocks it until the ttl ends."
    );
    let columns = "lock | nodes | acquisitions/s | handoffs/s | median wait | longest wait";
    let chart = match &runs[..] {
        [Ok(fifo), Ok(rslock), ..] => Some(chart::draw(fifo, rslock, TURN * ROUNDS)),
        _ => None,
    };
    Ok((section("Contention", &about, columns, &rows), chart))
}

/// One subject's turn. Returns the waits in the order in which they ended.
async fn contend(kind: Kind, ports: Vec<u16>, round: u32, turn: Duration) -> Result<Vec<Wait>> {
    let mut clients = Vec::new();
    for _ in 0..TASKS {
        clients.push(warm_client(kind, ports.clone()).await?);
    }
    let began = Instant::now();
    let end = began + turn;
    let task = |(task, client): (usize, Arc<Client>)| async move {
        let mut waits = Vec::new();
        while let Some(asked) = Some(Instant::now()).filter(|now| *now < end) {
            // The extra time lets the last holder report its grant.
            let cycle = timeout_at(
                (end + NODE_TIMEOUT).into(),
                client.cycle(1 + i64::from(round), WORK),
            );
            let granted = match cycle.await.ok().transpose()? {
                Some(cycle) => cycle.released.map(|()| cycle.granted.min(end))?,
                None => end,
            };
            let (ended, length) = (turn * round + (granted - began), granted - asked);
            waits.push(Wait {
                task,
                ended,
                length,
                is_granted: granted < end,
            });
        }
        Result::Ok(waits)
    };
    let mut waits = Vec::new();
    for task in try_join_all(clients.into_iter().enumerate().map(task).map(tokio::spawn)).await? {
        waits.extend(task?);
    }
    waits.sort_by_key(|wait| wait.ended);
    Ok(waits)
}

pub async fn queue() -> Result<String> {
    let mut rows = Vec::new();
    for (waiters, ttl) in [(100_000, 10_000), (10_000, 1000), (3000, 200)] {
        let ttl = Duration::from_millis(ttl);
        rows.push(format!(
            "{waiters} | {ttl:?} | {}",
            long_queue(waiters, ttl).await?
        ));
    }
    let about = "One client with the default settings puts all waiters in the queue at once, on one server without the relay. \
                 The queue stands for 3 s, and then each waiter releases at once. Meanwhile the same client holds \
                 another name with a ttl of 1 s, and tries a free one every 10 ms.";
    let columns =
        "waiters | ttl | served in order | handoffs/s | the other lease | slowest free try";
    Ok(section("A long queue", about, columns, &rows))
}

async fn long_queue(waiters: usize, ttl: Duration) -> Result<String> {
    let subject = Subject::start(Kind::Fifo, 1, Network::Loopback).await?;
    let client = FifoRedlock::connect(subject.ports().into_iter().map(url)).await?;
    let other = client.lock("other", Duration::from_secs(1)).await?;
    let holder = client.lock("line", ttl).await?;
    let tries = tokio::spawn({
        let (client, other, mut slowest) = (client.clone(), other.lease(), Duration::ZERO);
        async move {
            while timeout(Duration::from_millis(10), other.lost())
                .await
                .is_err()
            {
                let asked = Instant::now();
                drop(
                    client
                        .try_lock("free", TTL)
                        .await?
                        .ok_or("a free lock was refused")?,
                );
                slowest = slowest.max(asked.elapsed());
            }
            Result::Ok(slowest)
        }
    });
    let mut turns = Vec::new();
    for _ in 0..waiters {
        let mut request = client.lock("line", ttl);
        // The first poll fixes the order.
        assert!((&mut request).now_or_never().is_none());
        turns.push(tokio::spawn(
            request.map(|guard| guard.ok().map(|it| it.fencing_token())),
        ));
    }
    sleep(Duration::from_secs(3)).await;
    let released = Instant::now();
    holder.release().await?;
    let tokens = try_join_all(turns).await?;
    let rate = waiters as f64 / released.elapsed().as_secs_f64();
    let in_order = tokens.iter().scan(None, |last, token| {
        Some(*token > std::mem::replace(last, *token))
    });
    let in_order = in_order.filter(|is_in_order| *is_in_order).count();
    let lease = if other.release().await.is_ok() {
        "kept"
    } else {
        "lost"
    };
    Ok(format!(
        "{in_order} | {rate:.0} | {lease} | {}",
        time(tries.await??)
    ))
}

pub async fn permits() -> Result<String> {
    const PERMITS: u32 = 100;
    const HOLD: Duration = Duration::from_millis(30);
    const DURATION: Duration = Duration::from_secs(5);

    /// How long this task held a permit between `began` and the end of the run.
    async fn task(semaphore: Semaphore, began: Instant) -> Result<Duration> {
        let mut held = Duration::ZERO;
        while began.elapsed() < DURATION {
            let permit = semaphore.acquire(TTL).await?;
            let from = began.elapsed().min(DURATION);
            sleep(HOLD).await;
            held += began.elapsed().min(DURATION) - from;
            permit.release().await?;
        }
        Ok(held)
    }

    let mut rows = Vec::new();
    for nodes in [1, 3] {
        let subject = Subject::start(Kind::Fifo, nodes, Network::Relay).await?;
        let client = FifoRedlock::builder().nodes(subject.ports().into_iter().map(url));
        let semaphore = client.connect().await?.semaphore("permits", PERMITS);
        // The first second is not counted, because all tasks ask at the same moment.
        let began = Instant::now() + Duration::from_secs(1);
        let tasks = (0..PERMITS).map(|_| tokio::spawn(task(semaphore.clone(), began)));
        let held: Duration = try_join_all(tasks).await?.into_iter().sum::<Result<_>>()?;
        rows.push(format!(
            "redlock-fifo | {nodes} | {:.0}",
            held.div_duration_f64(DURATION)
        ));
    }
    let about = format!(
        "{PERMITS} tasks share one client and a semaphore of {PERMITS} permits. Each holds a permit for {HOLD:?} and \
         asks again at once. The other subjects have no semaphore."
    );
    Ok(section(
        "Permits",
        &about,
        "semaphore | nodes | mean permits in use",
        &rows,
    ))
}

pub async fn failover() -> Result<String> {
    let [planned, crashing] = [Pair::start(), Pair::start()];
    try_join_all([planned.attached(), crashing.attached()]).await?;
    let connect = |pair: &Pair| FifoRedlock::connect([url(pair.address.port)]);
    let _members = try_join_all([connect(&planned), connect(&crashing)]).await?;
    sleep(MATURE).await;
    let mut rows = Vec::new();
    for kind in installed(&Kind::LOCKS)
        .into_iter()
        .filter(|kind| kind.runs_on(3))
    {
        let mut subject = Subject::start(kind, 3, Network::Relay).await?;
        // etcd's leader becomes the last node, so the client connects to a member that survives.
        subject.nodes.rotate_left(1);
        let kill = async {
            subject.nodes[2].kill();
            Ok(())
        };
        let victim = if kind == Kind::Etcd {
            "the leader of three"
        } else {
            "one of three nodes"
        };
        let gap = gap(kind, subject.ports(), kill).await?;
        rows.push(format!("{} | {victim} is killed | {gap}", kind.name()));
    }
    let pause = gap(Kind::Fifo, vec![planned.address.port], planned.hand_over()).await?;
    rows.push(format!(
        "redlock-fifo | a primary hands over to its replica by `FAILOVER` | {pause}"
    ));
    let crash = crashing.crash(Duration::ZERO);
    let pause = gap(Kind::Fifo, vec![crashing.address.port], crash).await?;
    rows.push(format!(
        "redlock-fifo | a primary is killed, and its replica promoted | {pause}"
    ));
    let about = format!(
        "One task holds a lock for {WORK:?} at a time, and asks again after any error. The table shows the longest time \
         between two acquisitions, which is a few milliseconds without a fault. etcd's client uses a follower here, and \
         abandons an attempt after {NODE_TIMEOUT:?}. The replica is promoted at once, and the relay's address follows it."
    );
    Ok(section(
        "A failover",
        &about,
        "lock | event | longest gap",
        &rows,
    ))
}

/// The longest time without an acquisition, from `fault` until the lock has worked again for a
/// while.
async fn gap(
    kind: Kind,
    ports: Vec<u16>,
    fault: impl Future<Output = Result<()>>,
) -> Result<String> {
    let client = match guarded(kind, 4 * TIMEOUT, warm_client(kind, ports)).await {
        Ok(client) => client,
        Err(word) => return Ok(word.to_owned()),
    };
    // etcd would take 7 s to fail a request that its dead leader had received.
    let limit = if kind == Kind::Etcd {
        NODE_TIMEOUT
    } else {
        Duration::MAX
    };
    let grants = Arc::new(Mutex::new(vec![Instant::now()]));
    let log = grants.clone();
    let task = tokio::spawn(async move {
        loop {
            match timeout(limit, client.cycle(1, WORK)).await {
                Ok(Ok(cycle)) => log.lock().expect("not poisoned").push(cycle.granted),
                _ => sleep(RETRY).await,
            }
        }
    });
    let grants = || grants.lock().expect("not poisoned");
    sleep(Duration::from_secs(1)).await;
    let first = grants().len() - 1;
    fault.await?;
    let settled = Instant::now() + Duration::from_secs(3);
    let recovery = until("hangs", async || grants().last() > Some(&settled)).await;
    task.abort();
    let longest = grants()[first..]
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .max();
    Ok(recovery.map_or_else(
        |word| word.to_string(),
        |()| time(longest.unwrap_or_default()),
    ))
}

/// Starts those of `kinds` that are installed, and can run on so many nodes.
async fn start(kinds: &[Kind], nodes: usize, network: Network) -> Result<Vec<Subject>> {
    let mut subjects = Vec::new();
    for kind in installed(kinds)
        .into_iter()
        .filter(|kind| kind.runs_on(nodes))
    {
        subjects.push(Subject::start(kind, nodes, network).await?);
    }
    Ok(subjects)
}

/// A client that has held lock 0 once. Some clients connect or load their scripts only at first
/// use.
async fn warm_client(kind: Kind, ports: Vec<u16>) -> Result<Arc<Client>> {
    let client = Client::connect(kind, ports).await?;
    client.cycle(0, Duration::ZERO).await?.released?;
    Ok(Arc::new(client))
}

/// Runs a subject's turn as a task, so that an error, a panic or a hang costs only that subject's
/// figure.
async fn guarded<T: Send + 'static>(
    kind: Kind,
    limit: Duration,
    turn: impl Future<Output = Result<T>> + Send + 'static,
) -> Outcome<T> {
    match tokio::spawn(timeout(limit, turn)).await {
        Ok(Ok(Ok(value))) => return Ok(value),
        Ok(Err(_elapsed)) => return Err("hangs"),
        Ok(Ok(Err(error))) => eprintln!("{} fails: {error}", kind.name()),
        Err(panic) => eprintln!("{} fails: {panic}", kind.name()),
    }
    Err("fails")
}

pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

pub fn section(title: &str, about: &str, columns: &str, rows: &[String]) -> String {
    let rule = "---|".repeat(columns.split('|').count());
    let rows = rows.join(" |\n| ");
    format!("\n## {title}\n\n{about}\n\n| {columns} |\n|{rule}\n| {rows} |\n")
}

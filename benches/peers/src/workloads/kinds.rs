//! Readers, several names at once, and permits, beside the crates that have them. Those take one server only.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::{
    runtime::Runtime,
    task::JoinSet,
    time::{sleep, timeout},
};

use test_support::Server;

use super::{Found, Plan, servers};
use crate::{
    stats::{Sample, millis},
    subject::{TTL, clock},
    subjects::kinds::{Kind, Outcome, Rival},
    table::table,
};

const SUBJECTS: [(&str, usize); 4] =
    [("redlock-fifo", 3), ("redlock-fifo", 1), ("rlock", 1), ("redisson", 1)];

/// So many tasks lock again and again, each time for `hold` milliseconds. They take the kinds in turn.
struct Load {
    tasks: usize,
    hold: u64,
    kinds: Vec<Kind>,
}

pub(crate) fn run(plan: &Plan) -> Found {
    let span = Duration::from_millis(if plan.quick { 500 } else { 2_000 });
    let mut rows = vec![row("from a writer to the last of 64 readers", to_readers)];
    let mut add = |what: &str, tasks, hold, kinds: &[Kind]| {
        let load = Load { tasks, hold, kinds: kinds.to_vec() };
        rows.push(row(what, async |rival| rate(rival, &load, span).await));
    };
    add("64 readers, no hold", 64, 0, &[Kind::Read]);
    add(
        "16 tasks, 90 % readers, 1 ms hold",
        16,
        1,
        &[&[Kind::Read; 9][..], &[Kind::Write]].concat(),
    );
    for (tasks, hold, how) in [(1, 0, "free"), (8, 1, "8 tasks, 1 ms hold")] {
        for names in [2, 8, 32] {
            add(&format!("{names} names at once, {how}"), tasks, hold, &[Kind::AtOnce(names)]);
            add(&format!("{names} names one by one, {how}"), tasks, hold, &[Kind::OneByOne(names)]);
        }
    }
    add("3 permits, 6 tasks, 10 ms hold: at most 300/s", 6, 10, &[Kind::Permit(3)]);
    add("100 permits, 200 tasks, 100 ms hold: at most 1000/s", 200, 100, &[Kind::Permit(100)]);
    let names =
        SUBJECTS.map(|(name, nodes)| format!("{name}, {nodes} nodes").replace("1 nodes", "1 node"));
    let head: Vec<_> = ["work"].into_iter().chain(names.iter().map(String::as_str)).collect();
    let title = "Other kinds of lock: acquisitions a second, and the longest wait";
    Found { tables: table(title, &head, &rows), ..Found::default() }
}

/// Measures each subject on servers and a runtime of its own.
fn row(what: &str, measure: impl AsyncFn(&Rival) -> Outcome<String>) -> Vec<String> {
    let cell = |(name, nodes)| {
        let servers = servers(nodes);
        let urls: Vec<_> = servers.iter().map(Server::url).collect();
        let measured = Runtime::new()
            .expect("a runtime")
            .block_on(async { timeout(TTL, measure(&Rival::connect(name, &urls).await?)).await? });
        measured.unwrap_or_else(|error| format!("failed: {error}"))
    };
    [what.to_owned()].into_iter().chain(SUBJECTS.map(cell)).collect()
}

async fn rate(rival: &Rival, load: &Load, span: Duration) -> Outcome<String> {
    if rival.cycle(load.kinds[0], Duration::ZERO).await?.is_none() {
        return Ok("–".to_owned());
    }
    let (end, hold) = (clock() + span.as_nanos() as u64, Duration::from_millis(load.hold));
    let mut tasks = JoinSet::new();
    for task in 0..load.tasks {
        let (rival, kinds) = (rival.clone(), load.kinds.clone());
        tasks.spawn(async move {
            let (mut count, mut longest) = (0, 0);
            for kind in kinds.into_iter().cycle().skip(task).take_while(|_| clock() < end) {
                let asked = clock();
                let served = rival.cycle(kind, hold).await?.ok_or("no such kind")?;
                count += u32::from(served < end);
                longest = longest.max(served - asked);
            }
            Outcome::Ok((count, longest))
        });
    }
    let done = tasks.join_all().await.into_iter().collect::<Outcome<Vec<_>>>()?;
    let count: u32 = done.iter().map(|(count, _)| count).sum();
    let longest = done.iter().map(|(_, longest)| *longest).max().unwrap_or(0);
    Ok(format!(
        "{:.0}/s, {} ms",
        f64::from(count) / span.as_secs_f64(),
        longest.div_ceil(1_000_000)
    ))
}

/// The time from the end of a writer's hold until all readers behind it have had the lock.
async fn to_readers(rival: &Rival) -> Outcome<String> {
    let (mut sample, hold) = (Sample::default(), Duration::from_millis(60));
    for _ in 0..15 {
        let readers = async {
            sleep(hold / 4).await;
            try_join_all((0..64).map(|_| rival.cycle(Kind::Read, Duration::ZERO))).await
        };
        let (written, read) = tokio::try_join!(rival.cycle(Kind::Write, hold), readers)?;
        let (written, last) =
            written.zip(read.into_iter().flatten().max()).ok_or("no such kind")?;
        let after = Duration::from_nanos(last.saturating_sub(written)).checked_sub(hold);
        sample.add(after.ok_or("readers got in beside the writer")?);
    }
    Ok(format!("{} ms", millis(sample.median())))
}

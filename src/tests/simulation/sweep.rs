//! Runs many seeds on all cores, and tallies the results.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    panic::catch_unwind,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    time::Duration,
};

use super::{
    count::Counts,
    history::{Note, Violation, What},
    run::Outcome,
};
use crate::proto::id::digest;

/// The costliest runs take half a minute. One that takes this long has a task that spins.
const STUCK: Duration = Duration::from_secs(240);

/// How many seeds the test suite runs. `tests/sweeps` runs thousands.
const SEEDS: u64 = 50;

/// How many failed seeds are reported in full, unless `TOLD` is set.
const TOLD: usize = 3;

/// What is expected of the runs.
enum Outlook {
    /// Every promise is kept, and every expected case occurs.
    Keeps,
    /// This promise is found broken.
    Breaks(String),
}

/// Runs the seeds that the environment selects, or else the first [`SEEDS`]. Every `expected` case
/// must occur in a sweep of at least `enough` seeds. Panics if the outcome is not as expected.
pub(super) fn sweep(run: fn(u64) -> Outcome, enough: u64, expected: &[&str]) {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|number| number.parse().unwrap())
    };
    let first = number("SEED");
    let many = number("SEEDS").unwrap_or(if first.is_some() { 1 } else { SEEDS });
    let first = first.unwrap_or(0);
    let seeds = first..first + many;
    // Names the promise that a deliberate bug must be found to break; see tests/mutants.
    let outlook = std::env::var("BROKEN").map_or(Outlook::Keeps, Outlook::Breaks);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let (sender, outcomes) = mpsc::sync_channel(threads);
    let (next, stop) = (
        Arc::new(AtomicU64::new(seeds.start)),
        Arc::new(AtomicBool::new(false)),
    );
    let in_flight: Arc<Mutex<BTreeSet<u64>>> = Arc::default();
    for _ in 0..threads {
        let (sender, next, stop) = (sender.clone(), next.clone(), stop.clone());
        let (in_flight, end) = (in_flight.clone(), seeds.end);
        // The threads are not scoped, so that a spinning one cannot keep the test from failing.
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= end {
                    return;
                }
                in_flight
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .insert(seed);
                let outcome = catch_unwind(|| run(seed)).ok();
                in_flight
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .remove(&seed);
                if sender.send((seed, outcome)).is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    let mut tally = Tally::default();
    loop {
        match outcomes.recv_timeout(STUCK) {
            Ok((seed, outcome)) => tally.add(seed, outcome),
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                let seeds = in_flight.lock().unwrap_or_else(PoisonError::into_inner);
                tally.tell_violations();
                panic!("no end to seed {seeds:?}: a task spins, or waits for ever");
            }
        }
        if matches!(&outlook, Outlook::Breaks(promise) if tally.broken.contains_key(&**promise)) {
            stop.store(true, Ordering::Relaxed);
            break;
        }
    }
    match outlook {
        Outlook::Keeps => tally.expect_kept(&seeds, enough, expected),
        Outlook::Breaks(promise) => tally.expect_broken(&promise),
    }
}

/// The results of many runs.
#[derive(Default)]
struct Tally {
    runs: u64,
    counts: Counts,
    acquisitions: u64,
    calls: u64,
    /// Combines all histories. A change that keeps the behaviour keeps this number.
    digest: u64,
    /// What is wrong, by seed.
    bad: BTreeMap<u64, Vec<String>>,
    /// In which runs each promise was broken.
    broken: BTreeMap<&'static str, BTreeSet<u64>>,
}

impl Tally {
    fn add(&mut self, seed: u64, outcome: Option<Outcome>) {
        self.runs += 1;
        let Some(outcome) = outcome else {
            let told = format!("seed {seed} panicked\n");
            self.bad.entry(seed).or_default().push(told);
            return;
        };
        for (what, times) in &outcome.counts {
            *self.counts.entry(what).or_default() += times;
        }
        let had = |note: &&Note| matches!(note.what, What::Had(..));
        self.acquisitions += outcome.history.notes.iter().filter(had).count() as u64;
        self.calls += outcome.history.calls.len() as u64 - 1;
        self.digest ^= digest(&format!("{:?}", outcome.history.notes));
        // Restricts the check to one promise.
        let only = std::env::var("ONLY").ok();
        let mut found: Vec<_> = outcome.violations.iter().collect();
        found.retain(|it| only.as_ref().is_none_or(|only| only == it.promise));
        found.sort_by_key(|it| (it.promise, it.at));
        for same in found.chunk_by(|one, other| one.promise == other.promise) {
            self.broken.entry(same[0].promise).or_default().insert(seed);
            self.bad
                .entry(seed)
                .or_default()
                .push(tell(seed, &outcome, same[0], same.len()));
        }
    }

    fn expect_kept(&self, seeds: &Range<u64>, enough: u64, expected: &[&str]) {
        println!(
            "{} calls, {} acquisitions over seeds {seeds:?}",
            self.calls, self.acquisitions
        );
        println!("digest of the histories: {:016x}", self.digest);
        for (what, times) in &self.counts {
            println!("{times:>9}  {what}");
        }
        self.tell_violations();
        let never: Vec<_> = expected
            .iter()
            .filter(|what| !self.counts.contains_key(**what))
            .collect();
        println!("never occurred: {never:?}");
        assert!(
            self.bad.is_empty(),
            "broken in {} seeds\n{}",
            self.bad.len(),
            self.which()
        );
        if self.runs >= enough {
            assert!(
                never.is_empty(),
                "never occurred, so nothing of it was tested: {never:#?}"
            );
        }
    }

    fn expect_broken(&self, promise: &str) {
        assert!(
            self.broken.contains_key(promise),
            "{promise} was not found broken in {} runs, but\n{}",
            self.runs,
            self.which()
        );
        println!(
            "CAUGHT by {promise} after {} runs; in all\n{}",
            self.runs,
            self.which()
        );
    }

    /// Which promises were broken, in how many runs, and the first of them.
    fn which(&self) -> String {
        let tell = |(promise, seeds): (&&str, &BTreeSet<u64>)| {
            let first: Vec<_> = seeds.iter().take(8).collect();
            format!("{promise}: {} runs, as {first:?}\n", seeds.len())
        };
        self.broken.iter().map(tell).collect()
    }

    fn tell_violations(&self) {
        let most = std::env::var("TOLD")
            .ok()
            .and_then(|most| most.parse().ok());
        for (_, told) in self.bad.iter().take(most.unwrap_or(TOLD)) {
            println!("{}", told.concat());
        }
    }
}

fn tell(seed: u64, outcome: &Outcome, violation: &Violation, times: usize) -> String {
    let Violation {
        promise, at, what, ..
    } = violation;
    let beside = outcome
        .beyond
        .map(|fault| format!(", beside: {fault}"))
        .unwrap_or_default();
    let account = outcome.history.account(violation);
    format!(
        "\n{promise} broken in seed {seed} at {at} ms ({times} times{beside}): {what}\n{account}"
    )
}

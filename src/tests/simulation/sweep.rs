//! Runs many seeds on all cores, and tallies the results.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    ops::Range,
    panic::catch_unwind,
    sync::{
        Arc, Mutex,
        mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    },
    thread,
    time::Duration,
};

use super::{
    count::Counts,
    history::{History, Violation, What},
    run::{Outcome, PANIC},
};
use crate::proto::id::digest;

/// The costliest runs take half a minute when optimized. One that takes this long has a task that
/// spins.
const STUCK: Duration = Duration::from_secs(240);

/// How many seeds CI runs. Every expected case must occur in a sweep of this size or more.
const ENOUGH_SEEDS: u64 = 400;

/// How many failed seeds are reported in full, unless `TOLD` is set.
const TOLD: usize = 3;

/// How many of the seeds that break a promise are listed in the summary.
const LISTED: usize = 8;

/// How many seeds of a nightly sweep may pass with a warning. False alarms are rarer than that.
const MOST_WARNINGS: usize = 5;

/// Runs the seeds that the environment selects, or else the first `few_seeds`.
///
/// # Panics
///
/// If a run breaks a promise or panics. Also if an `expected` case never occurs, provided that the
/// sweep has [`ENOUGH_SEEDS`].
///
/// `BROKEN=promise` turns this around for a deliberate bug; see `tests/mutants`. The sweep then
/// ends as soon as that promise is broken, and panics if it never is.
///
/// The `noisy` checks have given a false alarm before. With `NIGHTLY_SWEEP=1`, a few seeds that fail
/// only those checks pass with a warning.
pub(super) fn sweep(run: fn(u64) -> Outcome, few_seeds: u64, expected: &[&str], noisy: &[&str]) {
    let seeds = selected_seeds(few_seeds);
    let must_break = env::var("BROKEN").ok();
    let is_nightly = env::var("NIGHTLY_SWEEP").is_ok_and(|value| value == "1");
    let tolerated = if is_nightly { noisy } else { &[] };

    let pool = Pool::start(run, seeds.clone());
    let mut tally = Tally::default();
    loop {
        match pool.finished.recv_timeout(STUCK) {
            Ok(finished) => tally.add(finished),
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                tally.print_reports();
                let running = pool.running();
                panic!("no end to seed {running:?}: a task spins, or waits for ever");
            }
        }

        if must_break
            .as_ref()
            .is_some_and(|promise| tally.is_broken(promise))
        {
            pool.stop();
            break;
        }
    }

    match must_break {
        Some(promise) => tally.expect_broken(&promise),
        None => tally.expect_kept(&seeds, expected, tolerated),
    }
}

/// `SEEDS` seeds, beginning at `SEED`. `SEED` alone selects one seed.
fn selected_seeds(few_seeds: u64) -> Range<u64> {
    let first = number_from_env("SEED");
    let default_count = if first.is_some() {
        1
    } else {
        test_support::size(few_seeds, ENOUGH_SEEDS)
    };
    let count = number_from_env("SEEDS").unwrap_or(default_count);

    let first = first.unwrap_or(0);
    first..first + count
}

fn number_from_env(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap())
}

/// A run that has ended.
struct Finished {
    seed: u64,
    /// `None` if the run has panicked.
    outcome: Option<Outcome>,
}

/// One thread for each core, which run the seeds.
struct Pool {
    seeds: Arc<Mutex<Seeds>>,
    /// Disconnects when the last thread has ended.
    finished: Receiver<Finished>,
}

/// The seeds that have not finished.
struct Seeds {
    waiting: Range<u64>,
    running: BTreeSet<u64>,
}

impl Pool {
    fn start(run: fn(u64) -> Outcome, seeds: Range<u64>) -> Self {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let (sender, finished) = mpsc::sync_channel(threads);
        let seeds = Arc::new(Mutex::new(Seeds {
            waiting: seeds,
            running: BTreeSet::new(),
        }));

        for _ in 0..threads {
            let seeds = seeds.clone();
            let sender = sender.clone();
            // The threads are not scoped, so that a spinning one cannot keep the test from failing.
            thread::spawn(move || run_seeds(run, &seeds, &sender));
        }

        Self { seeds, finished }
    }

    fn running(&self) -> BTreeSet<u64> {
        self.seeds.lock().unwrap().running.clone()
    }

    /// Lets the threads begin no further run.
    fn stop(&self) {
        self.seeds.lock().unwrap().waiting = 0..0;
    }
}

/// Runs one waiting seed after the other, until none is left or the sweep has ended.
fn run_seeds(run: fn(u64) -> Outcome, seeds: &Mutex<Seeds>, sender: &SyncSender<Finished>) {
    loop {
        let Some(seed) = seeds.lock().unwrap().begin_next() else {
            return;
        };
        let outcome = catch_unwind(|| run(seed)).ok();
        seeds.lock().unwrap().running.remove(&seed);

        if sender.send(Finished { seed, outcome }).is_err() {
            return;
        }
    }
}

impl Seeds {
    fn begin_next(&mut self) -> Option<u64> {
        let seed = self.waiting.next()?;
        self.running.insert(seed);
        Some(seed)
    }
}

/// The results of many runs.
#[derive(Default)]
struct Tally {
    runs: u64,
    counts: Counts,
    calls: usize,
    acquisitions: usize,
    /// Combines all histories. A change that keeps the behaviour keeps this number.
    digest: u64,
    /// What went wrong in each run that failed, by seed.
    reports: BTreeMap<u64, String>,
    /// The seeds that broke each promise, and those that panicked.
    broken: BTreeMap<&'static str, BTreeSet<u64>>,
}

impl Tally {
    fn add(&mut self, Finished { seed, outcome }: Finished) {
        self.runs += 1;
        let Some(outcome) = outcome else {
            self.broken.entry(PANIC).or_default().insert(seed);
            self.reports.insert(seed, format!("seed {seed} panicked\n"));
            return;
        };

        for (case, times) in &outcome.counts {
            *self.counts.entry(case.clone()).or_default() += times;
        }
        self.add_history(&outcome.history);
        self.add_violations(seed, &outcome);
    }

    fn add_history(&mut self, history: &History) {
        let notes = &history.notes;
        self.calls += history.numbered().count();
        self.acquisitions += notes
            .iter()
            .filter(|note| matches!(note.what, What::Granted(..)))
            .count();

        // The runs end in any order, on which an exclusive or does not depend.
        self.digest ^= digest(&format!("{notes:?}"));
    }

    /// Reports the first violation of each promise in a run, or of the one that `ONLY` names.
    fn add_violations(&mut self, seed: u64, outcome: &Outcome) {
        let mut violations: Vec<&Violation> = outcome.violations.iter().collect();
        if let Ok(only) = env::var("ONLY") {
            violations.retain(|violation| violation.promise == only);
        }
        violations.sort_by_key(|violation| (violation.promise, violation.at));

        for of_one_promise in violations.chunk_by(|one, other| one.promise == other.promise) {
            let first = of_one_promise[0];
            self.broken.entry(first.promise).or_default().insert(seed);

            let report = describe(seed, outcome, first, of_one_promise.len());
            self.reports.entry(seed).or_default().push_str(&report);
        }
    }

    fn is_broken(&self, promise: &str) -> bool {
        self.broken.contains_key(promise)
    }

    /// Whether only the `tolerated` checks have failed, and only in a few runs.
    fn may_be_false_alarms(&self, tolerated: &[&str]) -> bool {
        let are_tolerated = self.broken.keys().all(|check| tolerated.contains(check));
        are_tolerated && self.reports.len() <= MOST_WARNINGS
    }

    /// Prints the results. Panics if the failed runs cannot all be false alarms, or if enough runs
    /// lack an `expected` case.
    fn expect_kept(&self, seeds: &Range<u64>, expected: &[&str], tolerated: &[&str]) {
        let mut missing = expected.to_vec();
        missing.retain(|case| !self.counts.contains_key(*case));

        self.print_counts(seeds);
        self.print_reports();
        println!("never occurred: {missing:?}");

        let failed = self.reports.len();
        let may_pass = self.may_be_false_alarms(tolerated);
        assert!(may_pass, "broken in {failed} seeds\n{}", self.summary());

        // GitHub shows lines of this form on the run's page.
        for line in self.summary().lines() {
            println!("::warning title=Replay these seeds::{line}");
        }

        // A short sweep may miss a rare case by chance.
        if self.runs >= ENOUGH_SEEDS {
            assert!(
                missing.is_empty(),
                "never occurred, so nothing of it was tested: {missing:#?}"
            );
        }
    }

    /// Panics unless a run has broken `promise`. `tests/mutants/run` reads both messages.
    fn expect_broken(&self, promise: &str) {
        let runs = self.runs;
        let summary = self.summary();

        assert!(
            self.is_broken(promise),
            "{promise} was not found broken in {runs} runs, but\n{summary}"
        );
        println!("CAUGHT by {promise} after {runs} runs; in all\n{summary}");
    }

    /// Which promises were broken, in how many runs, and the first seeds of those runs.
    fn summary(&self) -> String {
        let mut summary = String::new();
        for (promise, seeds) in &self.broken {
            let first: Vec<_> = seeds.iter().take(LISTED).collect();
            summary += &format!("{promise}: {} runs, as {first:?}\n", seeds.len());
        }
        summary
    }

    fn print_counts(&self, seeds: &Range<u64>) {
        println!(
            "{} calls, {} acquisitions over seeds {seeds:?}",
            self.calls, self.acquisitions
        );
        println!("digest of the histories: {:016x}", self.digest);

        for (case, times) in &self.counts {
            println!("{times:>9}  {case}");
        }
    }

    /// Prints the reports of the first few failed runs.
    fn print_reports(&self) {
        let requested = env::var("TOLD").ok().and_then(|text| text.parse().ok());

        for report in self.reports.values().take(requested.unwrap_or(TOLD)) {
            println!("{report}");
        }
    }
}

/// Describes a violation, and the events that led to it. The run broke its promise `times` times.
fn describe(seed: u64, outcome: &Outcome, violation: &Violation, times: usize) -> String {
    let Violation {
        promise, at, what, ..
    } = violation;
    let beside = match outcome.beyond {
        Some(fault) => format!(", beside: {fault}"),
        None => String::new(),
    };
    let account = outcome.history.account(violation);

    format!(
        "\n{promise} broken in seed {seed} at {at} ms ({times} times{beside}): {what}\n{account}"
    )
}

#[test]
fn only_a_few_failures_of_tolerated_checks_may_be_false_alarms() {
    let failing = |checks: &[&'static str]| {
        let violation = |check| Violation::new(check, 0, &[], String::new());
        Some(Outcome {
            history: History::default(),
            counts: Counts::default(),
            violations: checks.iter().copied().map(violation).collect(),
            beyond: None,
        })
    };
    let passes = |outcomes: Vec<Option<Outcome>>, tolerated: &[&str]| {
        let mut tally = Tally::default();
        for (seed, outcome) in (0..).zip(outcomes) {
            tally.add(Finished { seed, outcome });
        }
        tally.may_be_false_alarms(tolerated)
    };
    let alarms = |count| (0..count).map(|_| failing(&["C4", "F2"])).collect();
    let noisy = &["C4", "F2"];

    assert!(passes(alarms(5), noisy));
    assert!(!passes(alarms(6), noisy));
    assert!(!passes(alarms(1), &[]), "a strict sweep");
    assert!(!passes(vec![failing(&["F2", "S1"])], noisy));
    assert!(!passes(vec![None], noisy), "a panic");
}

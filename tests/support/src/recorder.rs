//! Records metrics, and checks each against the page that lists them.
//!
//! The `DebuggingRecorder` of metrics-util would not do. Its snapshots reset all values, leave out
//! metrics that are described but not yet used, and do not show whether a gauge was set.
//!
//! The crate ignores a recorder's panic. So the callbacks only note each mistake, and the test fails
//! when the recorder is dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    thread,
};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};

use crate::events::{PAGE, code};

/// What a recorder has received.
#[derive(Default)]
pub struct Ledger {
    /// The values by name and labels. Counters and gauges keep a sum, and histograms keep every
    /// value.
    series: Mutex<BTreeMap<String, Vec<f64>>>,
    /// The names of the described metrics.
    described: Mutex<BTreeSet<String>>,
    /// What the crate should not have reported.
    mistakes: Mutex<BTreeSet<String>>,
}

/// The handle of one series in a ledger.
struct Entry {
    ledger: Arc<Ledger>,
    name: String,
}

impl Entry {
    fn values(&self, change: impl FnOnce(&mut Vec<f64>)) {
        let mut series = self.ledger.series.lock().unwrap();
        change(series.entry(self.name.clone()).or_default());
    }

    fn add(&self, value: f64) {
        self.values(|values| match values.first_mut() {
            Some(sum) => *sum += value,
            None => values.push(value),
        });
    }
}

impl CounterFn for Entry {
    fn increment(&self, value: u64) {
        self.add(value as f64);
    }

    fn absolute(&self, _: u64) {
        self.ledger
            .note_mistake(&self.name, "was set, but counters only rise");
    }
}

impl GaugeFn for Entry {
    fn increment(&self, value: f64) {
        self.add(value);
    }

    fn decrement(&self, value: f64) {
        self.add(-value);
    }

    fn set(&self, _: f64) {
        self.ledger
            .note_mistake(&self.name, "was set, but several clients share a gauge");
    }
}

impl HistogramFn for Entry {
    fn record(&self, value: f64) {
        self.values(|values| values.push(value));
    }
}

/// A recorder that writes to a ledger.
pub struct Recorded(pub Arc<Ledger>);

impl Recorded {
    fn described(&self, key: &KeyName, kind: &str) {
        let name = key.as_str();
        if listed().get(name) != Some(&kind) {
            self.0
                .note_mistake(name, &format!("is not listed as a {kind}"));
        }

        let mut all = self.0.described.lock().unwrap();
        all.insert(name.to_owned());
    }

    /// Returns the handle of `key`, under a name such as `waiters{mode=shared}`.
    fn entry(&self, key: &Key) -> Arc<Entry> {
        let name = key.name();
        if !listed().contains_key(name) {
            self.0.note_mistake(name, "is not listed");
        }

        let name = name.trim_start_matches("redlock_fifo_");
        let labels: Vec<_> = key
            .labels()
            .map(|label| format!("{}={}", label.key(), label.value()))
            .collect();
        Arc::new(Entry {
            ledger: self.0.clone(),
            name: format!("{name}{{{}}}", labels.join(",")),
        })
    }
}

impl Recorder for Recorded {
    fn describe_counter(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
        self.described(&key, "counter");
    }

    fn describe_gauge(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
        self.described(&key, "gauge");
    }

    fn describe_histogram(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
        self.described(&key, "histogram");
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.entry(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.entry(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.entry(key))
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        // A second panic would hide the first.
        if !thread::panicking() {
            let mistakes = self.0.mistakes.lock().unwrap().clone();
            assert!(mistakes.is_empty(), "{mistakes:#?}");
        }
    }
}

/// The rows of the metrics: name and kind.
pub fn listed() -> BTreeMap<&'static str, &'static str> {
    let rows = PAGE
        .lines()
        .filter(|line| line.starts_with("| `redlock_fifo_"));
    rows.map(|line| (code(line)[0], line.split(" | ").nth(1).unwrap()))
        .collect()
}

impl Ledger {
    pub fn values(&self, name: &str) -> Vec<f64> {
        let all = self.series.lock().unwrap();
        let known: BTreeSet<_> = all.keys().collect();
        all.get(name)
            .unwrap_or_else(|| panic!("no {name} in {known:?}"))
            .clone()
    }

    pub fn described(&self) -> BTreeSet<String> {
        self.described.lock().unwrap().clone()
    }

    pub fn sum(&self, name: &str) -> f64 {
        self.values(name).iter().sum()
    }

    fn note_mistake(&self, name: &str, problem: &str) {
        let mut mistakes = self.mistakes.lock().unwrap();
        mistakes.insert(format!("{name} {problem}"));
    }
}

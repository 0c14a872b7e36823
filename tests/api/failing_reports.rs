//! A subscriber or a recorder that panics loses only its report. `log.rs` tests a logger.

use std::{
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    set_default_local_recorder,
};
use redlock_fifo::FifoRedlock;
use test_support::{
    events::{Listener, set_default},
    recorder::{Ledger, Recorded},
    told,
};
use tracing::{Event, span};
use tracing_subscriber::{Layer, Registry, layer::Context};

use crate::{
    outage::assert_locks_survive_outages,
    rig::{TIMEOUT, TTL},
};

/// A subscriber and a recorder that panics at every event and measurement.
#[derive(Clone, Default)]
struct Failing {
    has_panicked: Arc<AtomicBool>,
}

impl Failing {
    fn fail(&self) -> ! {
        self.has_panicked.store(true, Ordering::Relaxed);
        resume_unwind(Box::new("the disk is full"));
    }

    fn has_panicked(&self) -> bool {
        self.has_panicked.load(Ordering::Relaxed)
    }
}

impl Layer<Registry> for Failing {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, Registry>) {
        self.fail();
    }
}

impl Recorder for Failing {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        self.fail();
    }

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        self.fail();
    }

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        self.fail();
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        self.fail();
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        self.fail();
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        self.fail();
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_that_panics_stops_neither_locks_nor_metrics() {
    let subscriber = Failing::default();
    let _subscribed = set_default(subscriber.clone());
    let ledger = Arc::new(Ledger::default());
    let recorded = Recorded(ledger.clone());
    let _recording = set_default_local_recorder(&recorded);

    assert_locks_survive_outages().await;

    assert!(subscriber.has_panicked());
    assert_eq!(ledger.sum("handoffs_total{mode=exclusive}"), 5.0);
    assert_eq!(ledger.sum("holders{mode=exclusive}"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn a_recorder_that_panics_stops_neither_locks_nor_events() {
    let recorder = Failing::default();
    let _recording = set_default_local_recorder(&recorder);
    let (listener, _listening) = Listener::listen();

    assert_locks_survive_outages().await;

    assert!(recorder.has_panicked());
    assert_eq!(told(&listener, "lock released").len(), 10);
}

/// A second panic that escaped from the guard's `drop` would abort the process.
#[tokio::test(start_paused = true)]
async fn a_holder_that_panics_beside_a_failing_subscriber_releases_its_lock() {
    let _subscribed = set_default(Failing::default());
    let redlock = FifoRedlock::in_memory(1);
    let guard = redlock.lock("r", TTL).await.unwrap();

    let holder = tokio::spawn(async move {
        let _guard = guard;
        resume_unwind(Box::new("the user's own"));
    });
    assert!(holder.await.is_err());

    drop(redlock.try_lock("r", TTL).await.unwrap());
    redlock.shutdown(TIMEOUT).await.unwrap();
}

/// A subscriber that panics when a span closes, as `FmtSpan::CLOSE` does on a full disk.
struct FailsAtClose;

impl Layer<Registry> for FailsAtClose {
    fn on_close(&self, _: span::Id, _: Context<'_, Registry>) {
        resume_unwind(Box::new("the disk is full"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_at_the_end_of_a_calls_span_leaves_no_lease_behind() {
    let _subscribed = set_default(FailsAtClose);
    let redlock = FifoRedlock::in_memory(1);

    let caller = tokio::spawn(redlock.lock("r", TTL));
    assert!(caller.await.is_err());

    redlock.shutdown(TIMEOUT).await.unwrap();
}

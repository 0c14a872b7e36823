//! A service that uses `log`, and has no `tracing` subscriber.

mod outage;

use std::{
    cell::{Cell, RefCell},
    panic::resume_unwind,
    time::Duration,
};

use log::{LevelFilter, Log, Metadata, Record};
use redlock_fifo::FifoRedlock;

// A process has only one logger, so each test keeps its state on its own thread.
thread_local! {
    static LINES: RefCell<String> = const { RefCell::new(String::new()) };
    static IS_DISK_FULL: Cell<bool> = const { Cell::new(false) };
}

struct Logger;

impl Logger {
    fn install() {
        // This fails if another test has come first.
        let _ = log::set_logger(&Self);
        log::set_max_level(LevelFilter::Info);
    }
}

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let line = format!("{}: {}\n", record.target(), record.args());
        LINES.with_borrow_mut(|lines| *lines += &line);

        if IS_DISK_FULL.get() {
            resume_unwind(Box::new("the disk is full"));
        }
    }

    fn flush(&self) {}
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_reaches_the_logger() {
    Logger::install();

    let redlock = FifoRedlock::in_memory(1);
    let _guard = redlock.lock("r", Duration::from_secs(10)).await.unwrap();
    redlock.lose_lease("r");

    let lines = LINES.take();
    assert!(lines.contains("redlock_fifo: lease lost"), "{lines}");
}

#[tokio::test(start_paused = true)]
async fn a_logger_that_panics_stops_no_locks() {
    Logger::install();
    IS_DISK_FULL.set(true);

    outage::assert_locks_survive_outages().await;

    let lines = LINES.take();
    assert!(lines.contains("redlock_fifo: node is back"), "{lines}");
}

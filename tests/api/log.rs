//! A service that uses `log`, and has no `tracing` subscriber.

use std::{sync::Mutex, time::Duration};

use log::{LevelFilter, Log, Metadata, Record};
use redlock_fifo::FifoRedlock;

struct Lines(Mutex<String>);

impl Log for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        *self.0.lock().unwrap() += &format!("{}: {}\n", record.target(), record.args());
    }

    fn flush(&self) {}
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_reaches_the_logger() {
    static LINES: Lines = Lines(Mutex::new(String::new()));
    log::set_logger(&LINES).unwrap();
    log::set_max_level(LevelFilter::Warn);

    let redlock = FifoRedlock::in_memory(1);
    let _guard = redlock.lock("r", Duration::from_secs(10)).await.unwrap();
    redlock.lose_lease("r");

    let lines = LINES.0.lock().unwrap().clone();
    assert!(lines.contains("redlock_fifo: lease lost"), "{lines}");
}

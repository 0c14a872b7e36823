//! A clock that is far off, or badly read, does not set the counters.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use redlock_fifo::FifoRedlockBuilder;

use crate::{
    clients::{builder, servers},
    fake::{Act, Call, Fake, Manner, Script, now_millis},
};

/// The answer to `TIME`.
fn time(now: u64) -> String {
    let (seconds, micros) = (now / 1000, format!("{:06}", now % 1000 * 1000));
    format!("*2\r\n$10\r\n{seconds}\r\n$6\r\n{micros}\r\n")
}

#[tokio::test]
async fn s2_a_stall_during_the_handshake_starts_no_counter_in_the_future() {
    const STALL: u64 = 2000;
    let (stalled, ahead) = (OnceLock::new(), Arc::new(OnceLock::new()));
    let seen = ahead.clone();
    let fake = Fake::start(Arc::new(move |call: &Call| {
        if call.script == Some(Script::Enqueue) {
            let start = call.counter_start();
            seen.get_or_init(|| (start / 1000).saturating_sub(now_millis()));
        }
        (call.words[0] == "TIME" && stalled.set(()).is_ok()).then(|| {
            let then = time(now_millis() + STALL);
            vec![Act::Pause(Duration::from_millis(STALL)), Act::Send(then.into_bytes())]
        })
    }))
    .await;
    let builder = builder(&[]).node(fake.url()).node_timeout(Duration::from_secs(3));
    let redlock = builder.restart_grace(Duration::ZERO).connect().await.expect("connected");
    let _ = redlock.try_lock("r", Duration::from_secs(9)).await;
    assert!(ahead.get().is_some_and(|ahead| *ahead < STALL / 3), "{ahead:?} ms ahead");
}

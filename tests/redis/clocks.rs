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

/// Forty days, in milliseconds.
const AHEAD: u64 = 40 * 24 * 3600 * 1000;

/// The answer to `TIME`.
fn time(now: u64) -> String {
    let (seconds, micros) = (now / 1000, format!("{:06}", now % 1000 * 1000));
    format!("*2\r\n$10\r\n{seconds}\r\n$6\r\n{micros}\r\n")
}

/// A node that votes as a good server with such a clock would: every counter starts from what the client says.
fn votes_from_the_future() -> Manner {
    Arc::new(|call: &Call| {
        let now = now_millis() + AHEAD;
        let groups = |value: &str| {
            let all = value.repeat(call.ids().len());
            format!("*{}\r\n:{now}\r\n{all}", call.ids().len() + 1)
        };
        let answer = match (call.words[0].as_str(), call.script) {
            ("TIME", _) => time(now),
            (_, Some(Script::Enqueue)) => {
                let start = call.counter_start();
                groups(&format!("*4\r\n+voted\r\n:{start}\r\n:9000\r\n:0\r\n"))
            }
            _ => return None,
        };
        Some(vec![Act::Send(answer.into_bytes())])
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_a_clock_far_ahead_on_one_node_makes_no_other_keep_its_counters() {
    let servers = servers(2);
    let fake = Fake::start(votes_from_the_future()).await;
    let redlock = FifoRedlockBuilder::node(builder(&servers), fake.url());
    let redlock = redlock.connect().await.expect("connected");
    let mut locked = 0;
    for name in 0..200 {
        let lock = redlock.lock(format!("r{name}"), Duration::from_secs(9));
        if let Ok(guard) = lock.await {
            locked += 1;
            let _ = guard.release().await;
        }
    }
    redlock.shutdown().await;
    assert!(locked > 150, "two healthy servers are a quorum: {locked}");
    for server in &servers {
        let keys = server.keys();
        let counters = keys.iter().filter(|key| key.ends_with(":seq"));
        let kept = counters.map(|key| (server.number(&["PTTL", key]), key));
        // Two minutes, and what a restart grace adds.
        let long: Vec<_> = kept.filter(|(left, _)| !(0..=150_000).contains(left)).collect();
        assert!(long.is_empty(), "{} of 200 are kept for long, as {:?}", long.len(), long[0]);
    }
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

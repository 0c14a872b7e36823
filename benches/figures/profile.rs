//! A fixed amount of work on five nodes, for a profiler or an instruction counter. It runs only when it is named.

use futures::future::join_all;
use tokio::runtime::Builder;

use crate::{TTL, builder, floor::Floor, servers};

/// How many cycles, handoffs or extensions a run has.
const TIMES: usize = 5120;

pub(crate) fn run(work: &str) {
    let servers = servers(5);
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let redlock = builder(&servers).node_timeout(TTL / 3).connect().await.expect("nodes");
        let cycles = |name: String, times| {
            let redlock = redlock.clone();
            tokio::spawn(async move {
                for _ in 0..times {
                    redlock.lock(&*name, TTL).await.expect("served").release().await.expect("held");
                }
            })
        };
        let tasks = match work {
            "free" => vec![cycles("r".to_owned(), TIMES)],
            "line" => (0..8).map(|_| cycles("r".to_owned(), TIMES / 8)).collect(),
            "many" => (0..256).map(|task| cycles(format!("r{task}"), TIMES / 256)).collect(),
            "held" => {
                let guards =
                    join_all((0..128).map(|name| redlock.lock(format!("r{name}"), TTL))).await;
                for _ in 0..TIMES / 128 {
                    let all = guards.iter().map(|guard| guard.as_ref().expect("free").extend(TTL));
                    assert!(join_all(all).await.iter().all(Result::is_ok));
                }
                return;
            }
            "renewed" | "kept" => {
                // Each lease or place is refreshed about 16 times during the sleep.
                let (mut held, ttl) = (Vec::new(), TTL / 2);
                for number in 0..TIMES / 16 {
                    let name = if work == "kept" { "r".to_owned() } else { format!("r{number}") };
                    let mut ticket = redlock.lock(name, ttl).enqueue().await.expect("room");
                    let is_free = work == "renewed" || number == 0;
                    let guard = if is_free { ticket.acquire().await.ok() } else { None };
                    held.push((ticket, guard));
                }
                tokio::time::sleep(ttl * 5).await;
                return std::mem::forget(held);
            }
            "bare" => {
                let floor = Floor::connect(&servers, 1).await;
                let commands = floor.bare("r");
                for _ in 0..TIMES {
                    floor.cycle(&commands).await;
                }
                return;
            }
            other => panic!("there is no work called {other}"),
        };
        assert!(join_all(tasks).await.iter().all(Result::is_ok));
    });
}

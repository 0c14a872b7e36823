//! Host names in a process that is short of threads. Only Linux lets a test cause that shortage.

use std::{env, fs, sync::mpsc, time::Duration};

use rustix::process::Resource;
use test_support::{Server, connect, sentinel::Group, soon, unhurried, until};
use tokio::{runtime::Builder, task::spawn_blocking};

use crate::isolation::{Shortage, rerun_alone};

const TTL: Duration = Duration::from_secs(30);

/// The size of a thread's stack in bytes, which is far more than a client allocates.
const STACK: u64 = 512 << 20;

fn url_with_name(server: &Server) -> String {
    format!("redis://localhost:{}", server.port())
}

/// Leaves no room for another thread's stack. Unlike the limit on threads, this also binds root.
fn refuse_new_threads() -> Shortage {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let (_, rest) = status.split_once("VmSize:").unwrap();
    let used_kib: u64 = rest.split_whitespace().next().unwrap().parse().unwrap();
    Shortage::begin(Resource::As, used_kib * 1024 + STACK / 2)
}

#[test]
fn l6_look_ups_go_on_while_the_blocking_pool_is_full() {
    let mut runtime = Builder::new_current_thread();
    runtime.enable_all().max_blocking_threads(1);

    runtime.build().unwrap().block_on(async {
        let group = Group::start(1).await;
        let builder = unhurried()
            .nodes([url_with_name(&group.primary)])
            .restart_grace(Duration::ZERO);
        let redlock = connect(builder.address_lag(Duration::ZERO)).await;
        let guard = soon("a lock", redlock.lock("held", TTL)).await.unwrap();

        let (_keep_blocked, unblocked) = mpsc::channel::<()>();
        spawn_blocking(move || unblocked.recv());

        // The client needs a look-up to reconnect.
        group.primary.run("CLIENT KILL TYPE pubsub");
        drop(soon("a lock", redlock.lock("free", TTL)).await.unwrap());
        guard.verify().await.unwrap();
    });
}

#[tokio::test]
async fn l1_a_client_recovers_once_it_can_start_a_thread() {
    const NODE: &str = "REDLOCK_FIFO_NODE";
    let Ok(url) = env::var(NODE) else {
        let server = Server::start_tcp(&[]);
        let url = url_with_name(&server);
        return rerun_alone(&[(NODE, &url), ("RUST_MIN_STACK", &STACK.to_string())]);
    };

    let shortage = refuse_new_threads();
    let redlock = unhurried().nodes([url]).connect_lazy().unwrap();
    let health = || redlock.health().to_string();
    until("an attempt has failed", || !health().contains("connecting")).await;
    assert!(health().contains("cannot start a thread"), "{}", health());

    drop(shortage);
    until("the client has connected", || {
        health().contains(": connected")
    })
    .await;
    drop(soon("a lock", redlock.lock("r", TTL)).await.unwrap());
}

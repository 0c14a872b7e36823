//! What is dropped on the way to a lock, on real servers.

use std::{future::Future, pin::pin, task::Poll, time::Duration};

use futures::future::poll_fn;
use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::time::{sleep, timeout};

use test_support::Server;

use crate::clients::{builder, client, residue, servers, until};

/// Long enough to be told from a lease that was left behind, as is the waiter ttl of 5 s.
const TTL: Duration = Duration::from_secs(30);
const QUICKLY: Duration = Duration::from_secs(2);

/// Polls `future` that many times, then drops it. Its output, if it has come by then.
pub(crate) async fn polled<F: Future>(future: F, times: usize) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut polls = 0;
    poll_fn(|context| {
        polls += 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if polls >= times => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

async fn first(servers: &[Server]) -> FifoRedlock {
    builder(servers).client_name("first").connect().await.expect("connected")
}

/// The next caller has the lock soon.
async fn is_free(redlock: &FifoRedlock, what: &str) -> LockGuard {
    let next = timeout(QUICKLY, redlock.lock("r", TTL)).await;
    next.unwrap_or_else(|_| panic!("{what}: the next one waits")).expect(what)
}

/// A server that hangs takes what was sent to it when it goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_a_hung_node_is_cleaned_up_once_it_goes_on() {
    let servers = servers(5);
    let second = client(&servers).await;
    let first = first(&servers).await;
    servers[2].pause();
    for polls in 1..=6 {
        drop(polled(first.lock("r", TTL), polls).await);
        let next = is_free(&second, &format!("dropped at poll {polls}")).await;
        next.release().await.expect("held");
    }
    servers[2].resume();
    first.shutdown().await;
    second.shutdown().await;
    assert_eq!(residue(&servers, "r"), [""; 0]);
}

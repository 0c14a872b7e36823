//! Servers, clients of them, and conditions that are awaited.

use std::{thread, time::Duration};

use redlock_fifo::{Builder, FifoRedlock};
use rustix::time::{ClockId, clock_gettime};

use test_support::Server;

/// How long a test waits for what must come, on however busy a machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// The present moment. All processes of a machine share this clock.
pub(crate) fn now() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    let (secs, nanos) = (u64::try_from(now.tv_sec), u32::try_from(now.tv_nsec));
    Duration::new(secs.expect("positive"), nanos.expect("below a second"))
}

/// Waits until `what` holds.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = now() + PATIENCE;
    while !holds() {
        assert!(now() < deadline, "still not: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// That many servers. They start at once, so that clients take them for a new deployment even on a busy machine.
pub(crate) fn servers(count: usize) -> Vec<Server> {
    let starting: Vec<_> = (0..count).map(|_| thread::spawn(Server::start)).collect();
    starting.into_iter().map(|server| server.join().expect("it starts")).collect()
}

/// A builder without nodes that sets no bounds on waiting.
pub(crate) fn patient() -> Builder {
    FifoRedlock::builder().fifo_retry_count(None).fifo_queue_length(None)
}

/// The same with `servers` for nodes.
pub(crate) fn builder(servers: &[Server]) -> Builder {
    patient().nodes(urls(servers))
}

/// A client of all of `servers`, that waits without bounds.
pub(crate) async fn client(servers: &[Server]) -> FifoRedlock {
    builder(servers).connect().await.expect("connected")
}

pub(crate) fn urls(servers: &[Server]) -> Vec<String> {
    servers.iter().map(Server::url).collect()
}

/// All keys on all servers but the counter of `resource`.
pub(crate) fn residue(servers: &[Server], resource: &str) -> Vec<String> {
    let counter = format!("{{{resource}}}:redlock-fifo:seq");
    let keys = servers.iter().flat_map(Server::keys);
    keys.filter(|key| *key != counter).collect()
}

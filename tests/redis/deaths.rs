//! Processes that are killed or stopped while they hold or wait.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use futures::future::join_all;
use redlock_fifo::FifoRedlock;
use tokio::time::timeout;

use test_support::Server;

use crate::{
    clients::{PATIENCE, builder, client, now, servers, until},
    harness::{links::socket, process::Worker, until_in_line, waiting},
};

/// What a busy machine may add to a promised time.
const SLACK: Duration = Duration::from_millis(700);

/// One poll of the head, with the default settings.
const POLL: Duration = Duration::from_millis(200);

/// What is left of the lease of `r` on each of the servers, the shortest first.
fn lease_left(servers: &[Server]) -> Vec<Duration> {
    let left = |server: &Server| {
        let millis = server.number(&["PTTL", "r"]);
        Duration::from_millis(u64::try_from(millis).unwrap_or_default())
    };
    let mut left: Vec<_> = servers.iter().map(left).collect();
    left.sort();
    left
}

/// Has a worker ask for `r`, and waits until all servers know of its ticket.
async fn stand_in_line(worker: &mut Worker, servers: &[Server], place: i64) {
    worker.order("lock r 2000");
    until_in_line(servers, place).await;
}

/// A holder of `r`, `waiters` in line for it, and one more behind them, who are each a process.
async fn line(
    servers: &[Server],
    lease: Duration,
    waiters: usize,
) -> (Worker, Vec<Worker>, Worker) {
    let mut holder = Worker::start_with_lease(servers, lease);
    holder.order("lock r 10000");
    locked_at(&holder);
    let mut line: Vec<Worker> =
        (0..=waiters).map(|_| Worker::start_with_lease(servers, lease)).collect();
    for (place, worker) in (1..).zip(&mut line) {
        stand_in_line(worker, servers, place).await;
    }
    let last = line.pop().expect("one more");
    (holder, line, last)
}

/// It stands still for longer than a `node_timeout`, again and again, beside healthy servers. Whatever it fails at
/// then ends the worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l1_c3_a_process_that_was_stopped_reads_the_answers_that_have_come() {
    let servers = servers(3);
    let mut worker = Worker::start(&servers);
    worker.order("load r 4 200");
    for served in 1..=800 {
        worker.expect("served");
        if served % 200 == 100 {
            worker.pause();
            thread::sleep(Duration::from_millis(600));
            worker.resume();
        }
    }
    worker.expect("done");
}

/// When a worker got its lock.
fn locked_at(worker: &Worker) -> Duration {
    let report = worker.expect("locked");
    Duration::from_nanos(report[0].parse().expect("a time"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l2_a_dead_holder_costs_what_is_left_of_its_lease() {
    let servers = servers(5);
    let (mut holder, mut next) = (Worker::start(&servers), Worker::start(&servers));
    holder.order("lock r 2000");
    locked_at(&holder);
    stand_in_line(&mut next, &servers, 1).await;

    let killed = now();
    holder.kill();
    let (asked, left) = (now(), lease_left(&servers));
    let waited = locked_at(&next) - killed;
    println!("served {waited:?} after the kill, with {left:?} left on the nodes");
    assert!(waited >= left[2], "S1: a quorum still had the lease for {left:?}: {waited:?}");
    let most = (asked - killed) + left[4] + POLL + SLACK;
    assert!(waited <= most, "{waited:?}");
}

/// How many clients the servers can tell of their turn; the most of any server.
fn listeners(servers: &[Server]) -> i64 {
    let channels = "return #redis.call('PUBSUB', 'CHANNELS', 'redlock-fifo:????????????')";
    let listeners = |server: &Server| server.number(&["EVAL", channels, "0"]);
    servers.iter().map(listeners).max().expect("servers")
}

/// Their connections stand, so they seem to listen. The first gets a vote, and the places of the others end meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c4_stopped_waiters_cost_one_span_together_and_keep_their_order() {
    let (lease, span) = (Duration::from_secs(1), Duration::from_secs(2));
    let servers = servers(5);
    let (mut holder, mut stopped, mut next) = line(&servers, lease, 3).await;

    let since = now();
    stopped.iter().for_each(Worker::pause);
    holder.order("release r");
    holder.expect("released");
    let waited = locked_at(&next) - since;
    println!("served {waited:?} after three waiters were stopped, {lease:?} each");
    assert!(waited <= span + POLL + SLACK, "{waited:?}");

    stopped.iter().for_each(Worker::resume);
    next.order("held r");
    assert_eq!(next.expect("held"), ["true"], "S1");
    // Their tickets have the lowest numbers, so they are in line again before anyone new.
    until("they stand in line again", || servers.iter().all(|server| waiting(server) == 3)).await;
    next.order("release r");
    next.expect("released");
    for worker in &mut stopped {
        locked_at(worker);
        worker.order("release r");
        worker.expect("released");
    }
}

/// The uuid of the request that holds each of these resources.
fn holders(server: &Server, resources: &[String]) -> Vec<String> {
    let holder = |resource: &String| server.text(&["GET", resource]);
    let uuid_and_client = |id: String| id.split(':').take(2).collect::<Vec<_>>().join(":");
    resources.iter().map(holder).map(uuid_and_client).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s4_holder_ids_of_all_processes_differ() {
    let servers = servers(1);
    let mut workers = [Worker::start(&servers), Worker::start(&servers)];
    let mut resources = Vec::new();
    for (place, worker) in workers.iter_mut().enumerate() {
        for number in 0..50 {
            let resource = format!("r{place}-{number}");
            worker.order(&format!("lock {resource} 10000"));
            locked_at(worker);
            resources.push(resource);
        }
    }
    let parent: FifoRedlock = client(&servers).await;
    let _guard = parent.lock("own", Duration::from_secs(10)).await.expect("free");
    resources.push("own".to_owned());
    let mut holders = holders(&servers[0], &resources);
    // The channel of each client, on which it hears of its votes.
    let mut channels: Vec<_> =
        holders.iter().map(|id| id.split(':').nth(1).unwrap().to_owned()).collect();
    let requests = holders.len();
    holders.sort();
    holders.dedup();
    assert_eq!(holders.len(), requests);
    channels.sort();
    channels.dedup();
    assert_eq!(channels.len(), 3);
}

/// What stands in one line must not use up what a call may do for the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f3_each_of_many_locks_that_are_released_at_once_has_a_next_holder() {
    let server = Server::start();
    // Nobody looks by himself.
    let builder =
        builder(std::slice::from_ref(&server)).fifo_retry_delay(PATIENCE).node_timeout(PATIENCE);
    let redlock = builder.connect().await.expect("a node");
    let names: Vec<String> = (0..128).map(|place| format!("r{place}")).collect();
    let guards = join_all(names.iter().map(|name| redlock.lock(name, PATIENCE))).await;
    // Forty waiters that said they listen, by their odd stamps, and one that polls.
    let dead: Vec<String> = (0..=40)
        .map(|place| format!("{place:08x}-0000-8000-8000-00000000dead:00000000dead:60000:x:1"))
        .collect();
    let end = 1000 * server.number(&["EVAL", "return redis.call('TIME')[1]", "0"]) + 60_000;
    let (listens, polls) = ((end + 1).to_string(), end.to_string());
    for name in &names {
        for (key, score) in [("queue", "1"), ("waiters", &*listens)] {
            let key = format!("{{{name}}}:redlock-fifo:{key}");
            let members = dead.iter().flat_map(|id| [score, id]);
            server.command(&["ZADD", &key].into_iter().chain(members).collect::<Vec<_>>());
        }
        server.command(&["ZADD", &format!("{{{name}}}:redlock-fifo:waiters"), &polls, &dead[40]]);
    }
    let released = guards.into_iter().map(|guard| guard.expect("free").release());
    join_all(released).await.into_iter().for_each(|released| released.expect("held"));
    let free: Vec<_> = names.iter().filter(|name| server.number(&["EXISTS", name]) == 0).collect();
    assert_eq!(free, [""; 0]);
}

const DEAD: i64 = 16;

/// A connection that is told of all that is published, for as long as it lives.
fn listen_to_everything(server: &Server) -> UnixStream {
    let mut stream = UnixStream::connect(socket(server)).expect("connected");
    stream.write_all(b"PSUBSCRIBE *\r\n").expect("sent");
    let mut sign = [0];
    stream.read_exact(&mut sign).expect("subscribed");
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f3_the_waiters_of_a_dead_process_cost_nothing_also_beside_a_stranger_that_hears_everything()
 {
    let ttl = Duration::from_secs(10);
    let servers = servers(3);
    let _strangers: Vec<_> = servers.iter().map(listen_to_everything).collect();
    let redlock = client(&servers).await;
    let held = redlock.lock("r", ttl).await.expect("free");
    let mut dies = Worker::start(&servers);
    for place in 1..=DEAD {
        dies.order("lock r 10000");
        until_in_line(&servers, place).await;
    }
    let mut next = redlock.lock("r", ttl).enqueue().await.expect("enqueued");
    until_in_line(&servers, DEAD + 1).await;
    dies.kill();
    until("the servers notice", || listeners(&servers) == 1).await;
    let released = now();
    held.release().await.expect("held");
    let guard = next.acquire().await.expect("served");
    let waited = now() - released;
    println!("served {waited:?} after the release, behind {DEAD} waiters of a dead process");
    assert!(waited <= SLACK, "F3: {waited:?}");
    guard.release().await.expect("held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l2_a_holder_that_was_handed_the_lock_and_dies_costs_its_ttl() {
    let ttl = Duration::from_secs(1);
    let servers = servers(3);
    let redlock = client(&servers).await;
    let held = redlock.lock("r", ttl).await.expect("free");
    let mut dies = Worker::start(&servers);
    dies.order("lock r 1000");
    until_in_line(&servers, 1).await;
    held.release().await.expect("held");
    dies.expect("locked");
    dies.kill();
    let killed = now();
    let asked = timeout(PATIENCE, redlock.lock("r", ttl).wait_forever()).await;
    let _next = asked.expect("served").expect("served");
    let waited = now() - killed;
    println!("served {waited:?} after the kill");
    assert!(waited <= ttl + SLACK, "{waited:?}");
}

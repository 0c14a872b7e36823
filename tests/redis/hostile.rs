//! Servers that hang, refuse, or give answers that cannot be parsed, beside real ones: they get nobody the lock, cause
//! no panic, and cost nobody anything.

use std::{
    panic,
    sync::{
        Arc, Once,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, future::join_all, stream};
use redlock_fifo::{Builder, Error, ErrorKind, FifoRedlock};
use tokio::time::timeout;

use test_support::Server;

use crate::{
    clients::{PATIENCE, builder, now, servers, until},
    harness::{
        fake::{Act, Call, Fake, Manner},
        left,
    },
};

/// Of leases and of waiter ttls: what a hostile node does not confirm is given up after that.
const TTL: Duration = Duration::from_secs(1);

/// For tests that need every answer of the honest nodes, also on a busy machine.
const LONG_TTL: Duration = Duration::from_secs(10);
const LONG_TIMEOUT: Duration = Duration::from_secs(3);

/// Counts the panics of tasks, which nobody else would hear of. Those of tests have their own way out.
fn panics() -> usize {
    static WATCH: Once = Once::new();
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    WATCH.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let of_a_test = |place: &panic::Location| place.file().starts_with("tests/");
            if !info.location().is_some_and(of_a_test) {
                PANICS.fetch_add(1, Ordering::Relaxed);
            }
            report(info);
        }));
    });
    PANICS.load(Ordering::Relaxed)
}

/// A client of `honest` and `fakes`. Fakes say that they started just now, whenever that is.
fn beside(honest: &[Server], fakes: &[Fake]) -> Builder {
    let builder = builder(honest).nodes(fakes.iter().map(Fake::url));
    builder.restart_grace(Duration::ZERO).fifo_ephemeral_ttl(TTL)
}

async fn fakes<const N: usize>(manner: &Manner) -> [Fake; N] {
    join_all((0..N).map(|_| Fake::start(manner.clone()))).await.try_into().unwrap()
}

/// The median and the worst of so many locks and releases.
async fn cycles(redlock: &FifoRedlock, times: usize, what: &str) -> (Duration, Duration) {
    let mut took = Vec::new();
    let mut last = 0;
    for _ in 0..times {
        let asked = now();
        let lock = redlock.lock(what, LONG_TTL).wait_timeout(PATIENCE).await;
        let guard = lock.unwrap_or_else(|error| panic!("{what:?}: {error}"));
        assert!(guard.is_held(), "{what:?}");
        assert!(guard.fencing_token() > last, "{what:?}: S2");
        last = guard.fencing_token();
        guard.release().await.unwrap_or_else(|error| panic!("{what:?}: {error}"));
        took.push(now() - asked);
    }
    took.sort();
    (took[times / 2], took[times - 1])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l4_one_hostile_node_of_three_costs_nothing() {
    let before = panics();
    let honest = servers(2);
    let third = servers(1);
    let healthy = builder(&honest).nodes([third[0].url()]).connect().await.unwrap();
    let (usual, _) = cycles(&healthy, 50, "healthy").await;
    healthy.shutdown(PATIENCE).await.expect("nothing is held");
    // Half of what a node is waited for, and far more than what a busy machine adds.
    let most = LONG_TIMEOUT / 2;

    let mut ends = Vec::new();
    let mut slowest = (Duration::ZERO, String::new());
    for (name, manner) in all() {
        let hostile: [Fake; 1] = fakes(&manner).await;
        let redlock = beside(&honest, &hostile).node_timeout(LONG_TIMEOUT).connect().await.unwrap();
        let (median, worst) = cycles(&redlock, 7, &plain(&name)).await;
        assert!(median < most, "{name:?}: {median:?}, without it {usual:?}");
        if worst > slowest.0 {
            slowest = (worst, name.clone());
        }
        // A waiter is served as soon as the holder is gone.
        let guard = redlock.lock(plain(&name), LONG_TTL).await.unwrap();
        let mut ticket = redlock.lock(plain(&name), LONG_TTL).enqueue().await.unwrap();
        guard.release().await.unwrap();
        let asked = now();
        let next = timeout(PATIENCE, ticket.acquire()).await;
        let next = next.unwrap_or_else(|_| panic!("{name:?}: the next one waits"));
        let waited = now() - asked;
        assert!(waited < most, "{name:?}: {waited:?}");
        drop(next.unwrap());
        // On a busy machine its first handshake may last longer than all of this.
        let asked = async {
            while hostile[0].requests() == 0 {
                cycles(&redlock, 1, &plain(&name)).await;
            }
        };
        timeout(PATIENCE, asked).await.unwrap_or_else(|_| panic!("{name:?}: it was never asked"));
        ends.push(async move {
            redlock.shutdown(PATIENCE).await.expect("nothing is held");
            drop(hostile);
        });
    }
    println!("lock and release: {usual:?} without, at worst {:?} with {:?}", slowest.0, slowest.1);
    timeout(PATIENCE, join_all(ends)).await.expect("all shut down");
    assert_eq!(left(&honest), [""; 0]);
    assert_eq!(panics(), before, "a task panicked");
}

/// A name that a resource may have.
fn plain(name: &str) -> String {
    let sound = |letter: char| {
        if letter.is_ascii_alphanumeric() { letter } else { '-' }
    };
    name.chars().map(sound).take(60).chain("x".chars()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_two_hostile_nodes_of_three_get_nobody_the_lock() {
    let before = panics();
    let honest = servers(1);
    let attempt = async |(name, manner): (String, Manner)| {
        let hostile: [Fake; 2] = fakes(&manner).await;
        let redlock = beside(&honest, &hostile).connect().await.unwrap();
        let resource = plain(&name);
        let tried = redlock.try_lock(&resource, TTL).await;
        assert!(matches!(tried, Ok(None) | Err(_)), "{name:?}: {tried:?}");
        let locked = redlock.lock(&resource, TTL).wait_timeout(TTL).await;
        let refused = matches!(
            locked.as_ref().map_err(Error::kind),
            Err(ErrorKind::NoQuorum { .. } | ErrorKind::TimedOut { .. })
        );
        assert!(refused, "{name:?}: {locked:?}");
        if let Ok(mut ticket) = redlock.lock(&resource, TTL).wait_timeout(TTL).enqueue().await {
            let acquired = timeout(TTL, ticket.acquire()).await;
            assert!(!matches!(acquired, Ok(Ok(_))), "{name:?}: {acquired:?}");
            // Not left: it is dropped, in the middle of things.
        }
        assert!(hostile.iter().all(|fake| fake.requests() > 0), "{name:?}: never asked");
        redlock.shutdown(PATIENCE).await.expect("nothing is held");
    };
    // Not all at once: what a machine cannot do in a second looks like a hung node.
    let mut attempts = stream::iter(all()).map(attempt).buffer_unordered(24);
    while timeout(PATIENCE, attempts.next()).await.expect("in time").is_some() {}
    assert_eq!(left(&honest), [""; 0]);
    assert_eq!(panics(), before, "a task panicked");
}

/// The tasks of this runtime but for those of a fake.
fn tasks(fake: &Fake) -> usize {
    let all = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    all.saturating_sub(fake.counts.open.load(Ordering::Relaxed))
}

/// However hard it is used meanwhile, and whether or not it still takes what it is sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_node_does_not_pile_up_requests() {
    /// A bound for the calls on one connection, however many cycles there are meanwhile.
    const IN_FLIGHT: usize = 1000;
    const LOCKERS: usize = 50;
    const TIMEOUT: Duration = Duration::from_secs(1);
    let honest = servers(2);
    for how in [Act::Hang, Act::Stop] {
        let manner = requests(move |_| vec![how.clone()]);
        let [hung] = fakes(&manner).await;
        let redlock = beside(&honest, std::slice::from_ref(&hung))
            .node_timeout(TIMEOUT)
            .connect()
            .await
            .unwrap();
        let idle = tasks(&hung);
        let (start, span) = (now(), 4 * TIMEOUT);
        let most = AtomicUsize::new(0);
        let work = async |place: usize| {
            let mut cycles = 0;
            while now() - start < span {
                let guard = redlock.lock(format!("r{place}"), LONG_TTL).await.unwrap();
                guard.release().await.unwrap();
                most.fetch_max(tasks(&hung), Ordering::Relaxed);
                cycles += 1;
            }
            cycles
        };
        let cycles: usize = join_all((0..LOCKERS).map(work)).await.iter().sum();
        redlock.shutdown(PATIENCE).await.expect("nothing is held");
        let took = (now() - start).as_secs_f64();

        let counts = &hung.counts;
        let [connections, deepest] =
            [&counts.connections, &counts.deepest].map(|count| count.load(Ordering::Relaxed));
        let tasks_at_most = most.load(Ordering::Relaxed);
        println!(
            "{cycles} cycles beside it: {connections} connections, at most {deepest} requests on one, \
             {tasks_at_most} tasks"
        );
        assert!(deepest > 0, "it was never asked");
        assert!(deepest <= IN_FLIGHT, "{deepest} unanswered");
        // Each costs it a `node_timeout`.
        assert!(
            (connections as f64) < took / TIMEOUT.as_secs_f64() + 2.0,
            "{connections} in {took} s"
        );
        // One for each call that is not waited for any more.
        assert!(tasks_at_most <= IN_FLIGHT, "{tasks_at_most} tasks");
        // The client's own task was there from the start.
        until("the tasks are gone", || tasks(&hung) <= idle + 2).await;
    }
    assert_eq!(left(&honest), [""; 0]);
}

/// Errors that a server has reason to give, and one that none has.
const ERRORS: &[&str] = &[
    "OOM command not allowed when used memory > 'maxmemory'.",
    "READONLY You can't write against a read only replica.",
    "LOADING Redis is loading the dataset in memory",
    "NOAUTH Authentication required.",
    "NOPERM this user has no permissions to run the 'evalsha' command",
    "NOSCRIPT No matching script. Please use EVAL.",
    "MOVED 3999 127.0.0.1:6381",
    "BUSY Redis is busy running a script.",
    "WRONGTYPE Operation against a key holding the wrong kind of value",
    "ERR unknown command",
    "",
];

/// Replies that no command of ours has.
const REPLIES: &[&[u8]] = &[
    b"\x00\xff\x13\x37 garbage \xfe\r\n",
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
    b"+OK\r\n",
    b"$-1\r\n",
    b"$3\r\n\xff\xfe\xfd\r\n",
    b"$9223372036854775807\r\nx",
    b"$10\r\nhalf",
    b"*0\r\n",
    b"*2\r\n:1\r\n",
    b"*9223372036854775807\r\n:1\r\n",
    b":1\r\n",
    b":-9223372036854775808\r\n",
    b":99999999999999999999999\r\n",
    b"_\r\n",
    b",nan\r\n",
    b"!21\r\nSYNTAX invalid syntax\r\n",
    b"%1\r\n+a\r\n:1\r\n",
    b"%9223372036854775807\r\n",
    b"|1\r\n+ttl\r\n:3600\r\n",
    b">0\r\n",
    b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nr\r\n",
    b">3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n",
    b">3\r\n$11\r\nunsubscribe\r\n$-1\r\n:0\r\n",
    b"+OK\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n",
];

/// All of them, each with a name.
fn all() -> Vec<(String, Manner)> {
    let mut all: Vec<(String, Manner)> = Vec::new();
    for error in ERRORS {
        all.push((format!("-{error}"), says(format!("-{error}\r\n").into_bytes())));
    }
    for reply in REPLIES {
        all.push((String::from_utf8_lossy(reply).into_owned(), says(reply.to_vec())));
    }
    all.extend(slow_or_broken());
    all
}

/// Half a vote, or none, and then nothing; and an end in the middle of everything.
fn slow_or_broken() -> Vec<(String, Manner)> {
    let half = || Act::Send(VOTE[..VOTE.len() / 2].to_vec());
    let named = |name: &str, manner: Manner| (name.to_owned(), manner);
    vec![
        named("hangs", requests(|_| vec![Act::Hang])),
        named("closes", requests(|_| vec![Act::Close])),
        named("half a vote, then nothing", requests(move |_| vec![half(), Act::Hang])),
        named("half a vote, then the end", requests(move |_| vec![half(), Act::Close])),
        named("one byte a second", requests(|_| vec![Act::Drip(VOTE.to_vec())])),
        named(
            "hangs at every second connection, half-way through the handshake",
            Arc::new(|call| {
                let relapsed = call.connection > 0 && call.words[0] == "TIME";
                (relapsed || call.is_request()).then(|| vec![Act::Hang])
            }),
        ),
        named(
            "an error without an end in sight",
            says(format!("-ERR {}\r\n", "x".repeat(1 << 16)).into_bytes()),
        ),
        named("brackets without end", says(b"*1\r\n".repeat(1000))),
        named(
            "knows no script ever",
            Arc::new(|call| {
                call.is_request()
                    .then(|| vec![Act::Send(b"-NOSCRIPT No matching script.\r\n".to_vec())])
            }),
        ),
    ]
}

/// Answers each request with the same bytes.
fn says(bytes: Vec<u8>) -> Manner {
    requests(move |_| vec![Act::Send(bytes.clone())])
}

/// Spoils the requests and shakes hands as it should.
fn requests(answer: impl Fn(&Call) -> Vec<Act> + Send + Sync + 'static) -> Manner {
    Arc::new(move |call| call.is_request().then(|| answer(call)))
}

/// What would be a vote.
const VOTE: &[u8] = b"*2\r\n:1800000000000\r\n*4\r\n+voted\r\n:1800000000000000\r\n:0\r\n:0\r\n";

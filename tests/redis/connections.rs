//! Connections that break, hang, are forgotten or never come about.

use std::{
    env, fs,
    future::pending,
    path::PathBuf,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
    thread,
    time::Duration,
};

use futures::future::poll_fn;
use redlock_fifo::{Error, ErrorKind, FifoRedlock, LeaseLost, LockGuard};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UnixListener, UnixStream},
    runtime::{Builder, Handle},
    time::{sleep, timeout},
};

use crate::{
    clients::{PATIENCE, builder, client, residue, servers, until},
    events::Listener,
    harness::{
        awaited, connections,
        fake::{Act, Call, Fake, Manner},
        links::{Link, Way, carrier, cut, links, over, socket},
        listening, told,
    },
};

const TTL: Duration = Duration::from_secs(10);

/// Two servers carry the release out, and their connections break before they answer; the third hangs.
#[test]
fn a_release_that_was_carried_out_unheard_is_no_lost_lease() {
    let carrier = carrier();
    let servers = servers(3);
    let links = links(&carrier, &servers);
    carrier.block_on(async {
        let redlock = over(&links).await.expect("connected");
        let guard = redlock.lock("r", TTL).await.expect("free");
        until("the lease stands on all", || {
            servers.iter().all(|it| it.number(&["EXISTS", "r"]) == 1)
        })
        .await;
        guard.verify().await.expect("held");
        links[0].set(Way::AnswersHeld);
        links[1].set(Way::AnswersHeld);
        links[2].set(Way::Held);
        let released = tokio::spawn(guard.release());
        until("two have carried it out", || {
            servers[..2].iter().all(|it| it.number(&["EXISTS", "r"]) == 0)
        })
        .await;
        cut(&links[..2], &servers, Way::Open).await;
        let outcome = timeout(PATIENCE, released).await.expect("in time");
        let outcome = outcome.expect("no panic");
        assert!(
            !matches!(outcome.as_ref().map_err(Error::kind), Err(ErrorKind::Lost(_))),
            "{outcome:?}"
        );
    });
}

/// Each answer comes within a `node_timeout`.
#[test]
fn l1_l6_a_client_connects_again_over_a_way_near_the_timeout() {
    let carrier = carrier();
    let servers = servers(3);
    let links = links(&carrier, &servers);
    carrier.block_on(async {
        let redlock = over(&links).await.expect("connected");
        let ttl = TTL * 3 / 4;
        let guard = redlock.lock("r", ttl).await.expect("free");
        cut(&links, &servers, Way::Slow(Duration::from_millis(190))).await;
        // Longer than the lease, if it were not renewed.
        sleep(ttl + ttl / 10).await;
        assert!(guard.is_held(), "L6");
        over(&links).await.expect("L1");
    });
}

/// A runtime that nobody drives stands for the frozen process.
#[test]
fn l1_a_client_that_was_frozen_while_its_connections_were_forgotten_gets_the_lock() {
    let carrier = carrier();
    let servers = servers(3);
    let links = links(&carrier, &servers);
    let frozen = Builder::new_current_thread().enable_all().build().expect("built");
    let redlock = frozen.block_on(async {
        let urls = links.iter().map(Link::url);
        let redlock = FifoRedlock::connect(urls).await.expect("connected");
        redlock.lock("r", TTL).await.expect("free").release().await.expect("held");
        until("released on all", || residue(&servers, "r").is_empty()).await;
        redlock
    });
    links.iter().for_each(Link::forget);
    thread::sleep(Duration::from_secs(3));
    frozen.block_on(async {
        let guard =
            redlock.lock("r", TTL).wait_timeout(TTL).await.expect("the servers are healthy");
        guard.release().await.expect("held");
    });
}

/// Each connection ends half a second after it was made, and is of use until then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_a_lease_outlives_connections_that_are_reset_again_and_again() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let guard = redlock.lock("r", Duration::from_secs(1)).await.expect("free");
    for reset in 0..10 {
        sleep(Duration::from_millis(500)).await;
        assert!(guard.is_held(), "lost after {reset} resets");
        for server in &servers {
            server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        }
    }
}

/// Carries to a server, and closes each connection after so many bytes of its answers.
async fn cut_after(bytes: usize, socket: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let socket = socket.clone();
            tokio::spawn(async move {
                let Ok(mut server) = UnixStream::connect(socket).await else {
                    return;
                };
                let mut left = bytes;
                let (mut there, mut back) = ([0; 4096], [0; 4096]);
                while left > 0 {
                    tokio::select! {
                        Ok(length @ 1..) = client.read(&mut there) => {
                            let _ = server.write_all(&there[..length]).await;
                        }
                        Ok(length @ 1..) = server.read(&mut back) => {
                            let length = length.min(left);
                            let _ = client.write_all(&back[..length]).await;
                            left -= length;
                        }
                        else => return,
                    }
                }
            });
        }
    });
    format!("redis://127.0.0.1:{port}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_ends_within_an_answer_is_no_wrong_server() {
    let servers = servers(3);
    for bytes in (1..300).step_by(7).chain([1000, 2000, 2930, 2940]) {
        let cut = cut_after(bytes, socket(&servers[2])).await;
        let connected = builder(&servers[..2]).nodes([&cut]).connect().await;
        assert!(connected.is_ok(), "after {bytes} bytes: {connected:?}");
    }
}

/// The subscription waits behind the handshake's script, which a pause of writes holds up.
#[tokio::test]
async fn a_subscription_that_is_answered_late_does_not_make_a_node_polled() {
    const NODE_TIMEOUT: Duration = Duration::from_millis(500);
    let (listener, _guard) = Listener::listen();
    let servers = servers(1);
    let server = &servers[0];
    let _redlock = builder(&servers).node_timeout(NODE_TIMEOUT).connect().await.unwrap();
    server.command(&["CLIENT", "PAUSE", "60000", "WRITE"]);
    server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    let is_held_up = || server.text(&["INFO", "clients"]).contains("blocked_clients:1");
    until("the next handshake is held up", is_held_up).await;
    // The fault outlasts one `node_timeout`, but not the connection attempt.
    tokio::time::sleep(NODE_TIMEOUT * 3 / 2).await;
    server.command(&["CLIENT", "UNPAUSE"]);
    awaited(&listener, "node is back").await;
    assert_eq!(listening(server), 1);
    assert!(told(&listener, "node is polled").is_empty());
}

/// What a busy machine may add to a promised time.
const SLACK: Duration = Duration::from_millis(700);

#[tokio::test]
async fn l1_a_waiter_learns_of_its_turn_although_the_release_of_its_own_client_timed_out() {
    let (servers, hour) = (servers(1), Duration::from_secs(3600));
    // No poll or keep-alive comes within this test.
    let builder = builder(&servers).fifo_ephemeral_ttl(hour).fifo_retry_delay(hour);
    let redlock =
        builder.fifo_retry_count(None).node_timeout(SLACK).connect().await.expect("connected");
    let guard = redlock.lock("r", hour).await.expect("free");
    let mut next = redlock.lock("r", hour).enqueue().await.expect("enqueued");
    let _later = redlock.lock("r", hour).enqueue().await.expect("enqueued");
    servers[0].pause();
    guard.release().await.expect_err("not confirmed");
    servers[0].resume();
    drop(timeout(PATIENCE, next.acquire()).await.expect("told").expect("served"));
}

#[tokio::test]
async fn a_server_that_closes_each_connection_is_dialled_rarely_and_told_of_seldom() {
    let (listener, _guard) = Listener::listen();
    // The only script that an idle client runs is the last step of its handshake.
    let manner: Manner = Arc::new(|call: &Call| {
        call.script.map(|_| vec![Act::Send(b"$0\r\n\r\n".to_vec()), Act::Close])
    });
    let hasty = Fake::start(manner).await;
    let others = servers(2);
    let redlock = builder(&others).nodes([hasty.url()]).connect().await.unwrap();
    let dialled = || hasty.counts.connections.load(Ordering::Relaxed);
    let often = async {
        while dialled() < 14 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(timeout(Duration::from_secs(3), often).await.is_err(), "{} in 3 s", dialled());
    assert!(dialled() > 4, "it is tried again");
    let lost = told(&listener, "node lost");
    assert!(lost.len() <= 5, "{lost:?}");
    redlock.shutdown(PATIENCE).await.expect("nothing is held");
}

/// Less than a waiter ttl, which is the least that a request left behind would cost.
const QUICKLY: Duration = Duration::from_secs(4);

/// Polls `future` that many times, then drops it. Its output, if it has come by then.
async fn polled<F: Future>(future: F, times: usize) -> Option<F::Output> {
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

/// The next caller has the lock soon.
async fn is_free(redlock: &FifoRedlock, what: &str) -> LockGuard {
    let next = timeout(QUICKLY, redlock.lock("r", TTL)).await;
    next.unwrap_or_else(|_| panic!("{what}: the next one waits")).expect(what)
}

/// A server that hangs takes what was sent to it when it goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_a_hung_node_is_cleaned_up_once_it_goes_on() {
    let servers = servers(5);
    let (first, second) = (client(&servers).await, client(&servers).await);
    servers[2].pause();
    for polls in 1..=6 {
        drop(polled(first.lock("r", TTL), polls).await);
        let next = is_free(&second, &format!("dropped at poll {polls}")).await;
        next.release().await.expect("held");
    }
    servers[2].resume();
    first.shutdown(PATIENCE).await.expect("nothing is held");
    second.shutdown(PATIENCE).await.expect("nothing is held");
    assert_eq!(residue(&servers, "r"), [""; 0]);
}

/// A socket that takes connections and says nothing, and how many are open.
async fn mute() -> (String, Arc<AtomicUsize>) {
    static STARTED: AtomicUsize = AtomicUsize::new(0);
    let place = STARTED.fetch_add(1, Ordering::Relaxed);
    let path = env::temp_dir().join(format!("redlock-fifo-mute-{}-{place}", std::process::id()));
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path).unwrap();
    let url = format!("redis+unix://{}", path.display());
    let open = Arc::<AtomicUsize>::default();
    let count = open.clone();
    tokio::spawn(async move {
        let remove = Remove(path);
        while let Ok((mut stream, _)) = listener.accept().await {
            let count = count.clone();
            count.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut words = [0; 1024];
                while stream.read(&mut words).await.is_ok_and(|read| read > 0) {}
                count.fetch_sub(1, Ordering::Relaxed);
            });
        }
        pending::<()>().await;
        drop(remove);
    });
    (url, open)
}

struct Remove(std::path::PathBuf);

impl Drop for Remove {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_a_node_that_never_connects_keeps_no_task_and_no_connection() {
    let servers = servers(2);
    let (url, open) = mute().await;
    let alive = |open: &AtomicUsize| {
        let all = Handle::current().metrics().num_alive_tasks();
        all.saturating_sub(open.load(Ordering::Relaxed))
    };
    let idle = alive(&open);
    let next = client(&servers).await;
    for polls in 1..=3 {
        let redlock = builder(&servers).nodes([&url]).connect().await.unwrap();
        drop(polled(redlock.lock("r", TTL), polls).await);
        let guard = timeout(QUICKLY, next.lock("r", TTL)).await;
        guard.expect("the next one is served").unwrap().release().await.unwrap();
        // What was never sent need not be taken back.
        let shut_down = timeout(QUICKLY, redlock.shutdown(PATIENCE)).await;
        shut_down.expect("nothing is owed to it").expect("nothing is held");
        assert!(open.load(Ordering::Relaxed) <= 2, "one, and one that just closes");
    }
    next.shutdown(PATIENCE).await.expect("nothing is held");
    drop(next);
    until("all connections are closed", || open.load(Ordering::Relaxed) == 0).await;
    until("all tasks are gone", || alive(&open) <= idle).await;
    until("no server keeps a connection", || servers.iter().all(|server| connections(server) == 0))
        .await;
    assert_eq!(residue(&servers, "r"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kept_lost_keeps_no_connection() {
    let servers = servers(3);
    let connections = || {
        let told = servers[0].text(&["CLIENT", "LIST"]);
        told.lines().filter(|line| !line.contains(" sub=0 ")).count()
    };
    let redlock = client(&servers).await;
    let guard = redlock.lock("r", TTL).await.expect("free");
    let lost = guard.lost();
    assert_eq!(connections(), 1);
    guard.release().await.expect("held");
    redlock.shutdown(PATIENCE).await.expect("nothing is held");
    drop(redlock);
    until("the connection is gone", || connections() == 0).await;
    assert_eq!(lost.await, LeaseLost::Released);
}

//! Servers that hang, refuse, or send replies that cannot be parsed. They must not grant a lock,
//! cause a panic, or delay a client.

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{TTL, connect, is_request, millis, secs, send_instead, servers, tap};
use crate::{ErrorKind, FifoRedlock, testing::MemoryDeployment};

/// Errors that a real server may return, and an empty one.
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

/// Replies that are invalid for all of our commands.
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

/// What a hostile server sends for each request, and whether it then closes the connection.
fn misbehaviours() -> Vec<(Vec<u8>, bool)> {
    let half_a_vote = b"*2\r\n:1800000000000\r\n*4\r\n+vot".to_vec();
    let errors = ERRORS
        .iter()
        .map(|error| format!("-{error}\r\n").into_bytes());
    let endless = [
        format!("-ERR {}\r\n", "x".repeat(1 << 16)).into_bytes(),
        b"*1\r\n".repeat(1000),
    ];
    let replies = errors
        .chain(REPLIES.iter().map(|reply| reply.to_vec()))
        .chain(endless);
    let cut_short = [Vec::new(), half_a_vote]
        .into_iter()
        .flat_map(|reply| [(reply.clone(), false), (reply, true)]);

    replies
        .map(|bytes| (bytes, false))
        .chain(cut_short)
        .collect()
}

/// Three servers, of which the first `hostile` misbehave, and a client.
async fn beside(hostile: usize, bytes: Vec<u8>, closes: bool) -> (MemoryDeployment, FifoRedlock) {
    let cluster = servers(3).await;
    tap(&cluster, move |state, exchange, _| {
        if exchange.server < hostile && is_request(exchange) {
            send_instead(state, exchange, &bytes, closes);
        }
    });
    let client = connect(&cluster).await;
    (cluster, client)
}

/// Asserts that no task of the client has panicked, by using all its nodes again.
async fn assert_recovers(cluster: &MemoryDeployment, client: &FifoRedlock) {
    cluster.network.tap.lock().unwrap().take();
    sleep(3 * TTL).await;
    let health = client.health();
    assert!(
        health.is_ready() && health.nodes().iter().all(|node| node.problem().is_none()),
        "{health}"
    );
    assert!(cluster.servers().all(|node| node.keys_in_use().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn l4_one_hostile_node_of_three_costs_nothing() {
    for (bytes, closes) in misbehaviours() {
        let name = String::from_utf8_lossy(&bytes[..bytes.len().min(60)]).into_owned();
        let (cluster, client) = beside(1, bytes, closes).await;
        let began = Instant::now();
        let guard = client.lock("r", TTL).await.expect(&name);
        let token = guard.fencing_token();
        let mut ticket = client.lock("r", TTL).enqueue().await.expect(&name);

        guard.release().await.expect(&name);
        assert!(
            ticket.acquire().await.expect(&name).fencing_token() > token,
            "{name:?}"
        );
        assert!(
            began.elapsed() < millis(10),
            "{name:?}: {:?}",
            began.elapsed()
        );
        assert_recovers(&cluster, &client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn s1_two_hostile_nodes_of_three_never_grant_the_lock() {
    for (bytes, closes) in misbehaviours() {
        let name = String::from_utf8_lossy(&bytes[..bytes.len().min(60)]).into_owned();
        let (cluster, client) = beside(2, bytes, closes).await;
        assert!(
            client
                .try_lock("r", TTL)
                .await
                .is_err_and(|error| !error.is_busy()),
            "{name:?}"
        );

        let refused = client
            .lock("r", TTL)
            .wait_timeout(secs(2))
            .await
            .expect_err(&name);
        let is_expected = matches!(
            refused.kind(),
            ErrorKind::NoQuorum { .. } | ErrorKind::TimedOut { .. }
        );
        assert!(is_expected, "{name:?}: {refused}");
        assert_recovers(&cluster, &client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_node_does_not_pile_up_requests() {
    let cluster = servers(3).await;
    let client = connect(&cluster).await;
    for node in cluster.servers() {
        node.set_latency(millis(20));
    }
    cluster.server(0).pause();
    let cycles = (0..50).map(async |name| {
        for _ in 0..50 {
            client
                .lock(name.to_string(), TTL)
                .await
                .unwrap()
                .release()
                .await
                .unwrap();
        }
    });
    timeout(secs(4), join_all(cycles)).await.unwrap();

    let state = cluster.network.state();
    let queued = state
        .connections
        .values()
        .filter(|connection| connection.server == 0)
        .map(|connection| connection.commands.len());
    let queued: Vec<_> = queued.collect();
    assert!(
        queued.len() <= 4 && queued.iter().sum::<usize>() < 100,
        "{queued:?}"
    );
}

/// The error that a client reports for a server whose replies come from `reply`.
async fn refusal(reply: fn(&[String]) -> crate::testing::resp::Response) -> String {
    let cluster = servers(1).await;
    tap(&cluster, move |_, exchange, sent| {
        *sent = reply(&exchange.words)
    });
    let builder = FifoRedlock::builder()
        .memory(&cluster)
        .credentials(|_| crate::Credentials::from_password("hunter2"));
    let refused = builder.connect().await.unwrap_err();
    format!("{refused} {refused:?}")
}

#[tokio::test(start_paused = true)]
async fn a_non_redis_or_old_server_is_refused_without_showing_the_password() {
    use redis::Value::{Int, Okay, SimpleString};
    assert!(refusal(|_| Ok(Int(1))).await.contains("not a Redis server"));
    assert!(
        refusal(|words| Ok(SimpleString(words[0].clone())))
            .await
            .contains("not a Redis server")
    );

    let old = refusal(|words| match &*words[0] {
        "AUTH" => Ok(Okay),
        "INFO" => Ok(crate::testing::resp::bulk("redis_version:5.0.0")),
        _ => Err("ERR unknown command".to_owned()),
    });
    assert!(old.await.contains("too old: 5.0.0"));

    let echoed = refusal(|words| Err(format!("{0} {0}", words.concat()))).await;
    assert!(!echoed.contains("hunter2"), "{echoed}");

    let web = servers(1).await;
    tap(&web, |state, exchange, _| {
        send_instead(state, exchange, b"HTTP/1.1 400 Bad Request\r\n\r\n", false)
    });
    let refused = FifoRedlock::builder()
        .memory(&web)
        .connect()
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("not a Redis server"),
        "{refused}"
    );
}

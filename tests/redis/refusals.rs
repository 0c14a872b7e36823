//! Servers that refuse every write, or every write that needs memory.

use std::{fmt::Debug, time::Duration};

use futures::future::join_all;
use redlock_fifo::{Error, ErrorKind, FifoRedlock, LeaseLost, Ticket};
use test_support::{
    Server, TIMEOUT, builder, calls, causes, events::Listener, left, now, servers, until, waiting,
};
use tokio::time::{sleep, timeout};

const TTL: Duration = Duration::from_secs(4);
const LEASE: Duration = Duration::from_secs(1);

/// Why a server refuses.
#[derive(Clone, Copy, Debug)]
enum Cause {
    /// It cannot save its snapshot, with `stop-writes-on-bgsave-error`.
    Misconf,
    /// It has too few replicas, with `min-replicas-to-write`.
    NoReplicas,
}

impl Cause {
    /// The causes that stop scripts on the server under test. Redis 6 lets scripts write however
    /// few replicas it has.
    fn all() -> Vec<Self> {
        let is_old = Server::start().is_redis_6();
        if is_old {
            vec![Self::Misconf]
        } else {
            vec![Self::Misconf, Self::NoReplicas]
        }
    }

    fn code(self) -> &'static str {
        match self {
            Self::Misconf => "MISCONF",
            Self::NoReplicas => "NOREPLICAS",
        }
    }

    /// Makes a server refuse.
    async fn befall(self, server: &Server) {
        match self {
            Self::Misconf => server.break_disk().await,
            Self::NoReplicas => set(server, "min-replicas-to-write", "1"),
        }
        assert_eq!(refusal(server).as_deref(), Some(self.code()));
    }

    /// Makes a server accept writes again.
    async fn pass(self, server: &Server) {
        match self {
            Self::Misconf => server.mend_disk().await,
            Self::NoReplicas => set(server, "min-replicas-to-write", "0"),
        }
        assert_eq!(refusal(server), None);
    }

    async fn befall_all(self, servers: &[Server]) {
        join_all(servers.iter().map(|server| self.befall(server))).await;
    }

    async fn pass_all(self, servers: &[Server]) {
        join_all(servers.iter().map(|server| self.pass(server))).await;
    }

    /// Whether this cause alone explains why the three nodes gave no quorum.
    fn is_why<T: Debug>(self, outcome: &Result<T, Error>) -> bool {
        let failures = causes(outcome);
        failures.len() >= 2
            && failures
                .iter()
                .all(|failure| failure.code() == Some(self.code()))
    }
}

fn set(server: &Server, name: &str, value: &str) {
    server.command(&["CONFIG", "SET", name, value]);
}

/// The code with which the server refuses to write now.
fn refusal(server: &Server) -> Option<String> {
    const TRY: &str = "local told = redis.pcall('DEL', KEYS[1])
        return type(told) == 'table' and told.err or ''";
    let told = server.text(&["EVAL", TRY, "1", "nobody's"]);
    // Redis 6 puts the script's line number before the code.
    let code = told
        .rsplit(": -")
        .next()?
        .trim_start_matches('-')
        .split(' ')
        .next();
    code.filter(|code| !code.is_empty()).map(str::to_owned)
}

async fn client(servers: &[Server]) -> FifoRedlock {
    let builder = builder(servers).fifo_ephemeral_ttl(LEASE);
    builder.connect().await.expect("connected")
}

/// Who has the vote of each server for `r`.
fn votes(servers: &[Server]) -> Vec<Option<String>> {
    let vote = |server: &Server| redis::from_redis_value(server.command(&["GET", "r"]));
    servers
        .iter()
        .map(|server| vote(server).expect("a text"))
        .collect()
}

/// Builds a queue for `r` that all servers have recorded, and returns its tickets in order.
async fn line(clients: &[FifoRedlock], servers: &[Server], length: usize) -> Vec<Ticket> {
    let mut line = Vec::new();
    for turn in 0..length {
        let client = &clients[turn % clients.len()];
        line.push(client.lock("r", TTL).enqueue().await.expect("enqueued"));
    }
    until("all stand in the queue everywhere", || {
        servers
            .iter()
            .all(|server| waiting(server) == length as i64)
    })
    .await;
    line
}

/// Serves a queue in its order, with tokens above `last`.
async fn serve(line: &mut [Ticket], mut last: u64) -> u64 {
    for place in 0..line.len() {
        let (ticket, behind) = line[place..].split_first_mut().expect("one");
        let guard = timeout(TIMEOUT, ticket.acquire()).await;
        let guard = guard.expect("served").expect("served");
        assert!(guard.fencing_token() > last, "S2: waiter {place}");
        last = guard.fencing_token();
        for next in behind {
            let early = timeout(Duration::ZERO, next.acquire()).await;
            assert!(early.is_err(), "S1, F1: {early:?} beside waiter {place}");
        }
        assert!(guard.is_held(), "L6: waiter {place}");
        guard.release().await.expect("a quorum confirms");
    }

    last
}

/// Shuts all clients down, and asserts that nothing is left on the servers.
async fn end(clients: Vec<FifoRedlock>, servers: &[Server]) {
    for client in clients {
        client.shutdown(TIMEOUT).await.expect("nothing is held");
    }
    assert_eq!(left(servers), [""; 0], "C1, C3");
}

#[tokio::test]
async fn a_node_that_refuses_every_write_is_warned_of_once() {
    let servers = servers(3);
    let (listener, _guard) = Listener::listen();
    let client = client(&servers).await;

    Cause::Misconf.befall(&servers[1]).await;
    let warned = || {
        listener
            .names()
            .iter()
            .any(|name| name == "node refuses commands")
    };

    let asked = async {
        while !warned() {
            let guard = client.lock("r", TTL).await.expect("the others vote");
            guard.release().await.expect("confirmed");
        }
    };
    timeout(TIMEOUT, asked).await.expect("warned of");
    client.shutdown(TIMEOUT).await.expect("nothing is held");

    let told = listener.only("node refuses commands");
    assert_eq!((told.level.as_str(), told.get("code")), ("WARN", "MISCONF"));
    assert_eq!(
        told.get("node"),
        servers[1].url().replace("redis+unix://", "unix:")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_f2_a_minority_that_refuses_to_write_takes_no_lease_and_no_place() {
    for cause in Cause::all() {
        let servers = servers(3);
        let clients = vec![
            client(&servers).await,
            client(&servers).await,
            client(&servers).await,
        ];
        let guard = clients[0].lock("r", TTL).await.expect("free");
        let mut line = line(&clients[1..], &servers, 4).await;
        cause.befall(&servers[2]).await;

        // The refusal outlasts every earlier lease.
        until("what stood there has run out", || {
            votes(&servers)[2].is_none() && waiting(&servers[2]) == 0
        })
        .await;
        assert!(guard.is_held(), "L6: {cause:?}");
        assert_eq!(
            servers[..2].iter().map(waiting).collect::<Vec<_>>(),
            [4; 2],
            "F2: {cause:?}"
        );

        let mut last = guard.fencing_token();
        guard.release().await.expect("a quorum confirms");
        let (first, behind) = line.split_at_mut(2);
        last = serve(first, last).await;

        let guard = timeout(TIMEOUT, behind[0].acquire())
            .await
            .expect("served")
            .expect("served");
        assert!(guard.fencing_token() > last, "S2: {cause:?}");

        last = guard.fencing_token();
        cause.pass(&servers[2]).await;
        until("the lease stands everywhere, and the queue, too", || {
            let votes = votes(&servers);
            votes[0].is_some()
                && votes.iter().all(|vote| *vote == votes[0])
                && waiting(&servers[2]) == 1
        })
        .await;
        assert!(guard.is_held(), "L6: {cause:?}");

        guard.release().await.expect("a quorum confirms");
        serve(&mut behind[1..], last).await;
        end(clients, &servers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_s3_servers_that_all_refuse_to_write_end_a_lease_in_time_and_serve_again_afterwards() {
    for cause in Cause::all() {
        let servers = servers(3);
        let clients = vec![client(&servers).await, client(&servers).await];
        let guard = clients[0].lock("r", TTL).await.expect("free");
        let mut line = line(&clients, &servers, 3).await;
        let token = guard.fencing_token();

        cause.befall_all(&servers).await;
        let since = now();

        let tried = clients[1].try_lock("other", TTL).await;
        assert!(cause.is_why(&tried), "L1: {tried:?}");
        let extended = guard.extend(TTL).await;
        assert!(cause.is_why(&extended), "L6: {extended:?}");
        assert!(guard.is_held(), "L6: it has what it had");

        let lost = timeout(TIMEOUT, guard.lost()).await;
        assert_eq!(lost, Ok(LeaseLost::Expired), "S3");
        assert!(now() - since < 2 * TTL, "S3: {:?}", now() - since);
        assert!(!guard.is_held(), "S3");

        let released = guard.release().await;
        assert_eq!(
            released.unwrap_err().kind(),
            &ErrorKind::Lost(LeaseLost::Expired),
            "C3: {cause:?}"
        );

        until("all has run out", || left(&servers).is_empty()).await;
        for ticket in &mut line {
            let early = timeout(Duration::ZERO, ticket.acquire()).await;
            assert!(early.is_err(), "S1: {early:?} without a quorum");
        }

        cause.pass_all(&servers).await;
        // The waiters lose their places (F2) but keep their tickets, and are served one at a time.
        let turns = line.iter_mut().map(async |ticket| {
            let guard = timeout(TIMEOUT, ticket.acquire()).await;
            let guard = guard.expect("served").expect("served");
            let token = guard.fencing_token();
            let since = now();
            until("the lease stands everywhere", || {
                let votes = votes(&servers);
                votes[0].is_some() && votes.iter().all(|vote| *vote == votes[0])
            })
            .await;
            assert!(guard.is_held(), "L6: {cause:?}");

            let until = now();
            guard.release().await.expect("a quorum confirms");
            (since, until, token)
        });
        let mut turns = join_all(turns).await;
        turns.sort();

        let tokens: Vec<u64> = turns.iter().map(|(.., token)| *token).collect();
        assert!(
            token < tokens[0] && tokens.is_sorted_by(|a, b| a < b),
            "S2: {token} {tokens:?}"
        );
        for turns in turns.windows(2) {
            assert!(turns[0].1 <= turns[1].0, "S1: {turns:?}");
        }
        end(clients, &servers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_c3_l6_refused_writes_are_retried_as_soon_as_servers_accept_writes_again() {
    /// The ttl of leases and of waiters, long enough to outlast the refusals.
    const LONG: Duration = Duration::from_secs(60);

    for cause in Cause::all() {
        let servers = servers(3);
        let holding = client(&servers).await;
        let waits = builder(&servers).fifo_ephemeral_ttl(LONG);
        let waits = waits.connect().await.expect("connected");
        let kept = holding.lock("kept", LONG).await.expect("free");
        let released = holding.lock("r", LONG).await.expect("free");
        let dropped = holding.lock("dropped", LONG).await.expect("free");
        let leaves = waits.lock("r", LONG).enqueue().await.expect("enqueued");
        let mut next = waits.lock("r", LONG).enqueue().await.expect("enqueued");
        let mut other = waits
            .lock("dropped", LONG)
            .enqueue()
            .await
            .expect("enqueued");
        until("all stand in the queue everywhere", || {
            servers.iter().all(|server| waiting(server) == 2)
        })
        .await;

        let tokens = [released.fencing_token(), dropped.fencing_token()];
        cause.befall_all(&servers).await;

        let extended = kept.extend(LONG).await;
        assert!(cause.is_why(&extended), "L6: {extended:?}");
        assert!(kept.is_held(), "L6: it has what it had");
        for refused in [released.release().await, leaves.leave().await] {
            assert!(cause.is_why(&refused), "C1, C3: {refused:?}");
        }

        drop(dropped);
        let count = || servers.iter().map(calls);
        let before: Vec<_> = count().collect();
        until("all have refused again and again", || {
            count().zip(&before).all(|(now, before)| now > before + 6)
        })
        .await;
        for ticket in [&mut next, &mut other] {
            let early = timeout(Duration::ZERO, ticket.acquire()).await;
            assert!(early.is_err(), "S1: {early:?} where nobody has released");
        }
        cause.pass_all(&servers).await;

        let since = now();
        for (ticket, last) in [&mut next, &mut other].into_iter().zip(tokens) {
            let guard = timeout(TIMEOUT, ticket.acquire()).await;
            let guard = guard.expect("served").expect("served");
            assert!(guard.fencing_token() > last, "S2: {guard:?} after {last}");
            assert!(guard.is_held(), "S3: {guard:?}");
            guard.release().await.expect("a quorum confirms");
        }

        // A refused command is sent again within a second, long before the lease would expire.
        assert!(now() - since < LONG / 2, "C3: {:?}", now() - since);
        kept.extend(LONG).await.expect("L6: it stands");
        kept.release().await.expect("a quorum confirms");
        end(vec![holding, waits], &servers).await;
    }
}

/// A queue of five keeps its places and order while two servers refuse writes for several ttls.
async fn keeps_its_order(servers: &[Server], refuse: impl FnOnce(), recover: impl FnOnce()) {
    let holding = client(servers).await;
    let one = client(servers).await;
    let two = client(servers).await;
    let held = holding.lock("r", 6 * TTL).await.expect("free");

    let mut line: Vec<Ticket> = Vec::new();
    for turn in 0..5 {
        let client = [&one, &two][turn % 2];
        line.push(client.lock("r", TTL).enqueue().await.expect("enqueued"));
    }
    until("all stand in the queue everywhere", || {
        servers.iter().all(|server| waiting(server) == 5)
    })
    .await;

    refuse();
    sleep(4 * LEASE).await;
    recover();
    let kept: Vec<_> = servers.iter().map(waiting).collect();
    let mut newcomer = holding.lock("r", TTL).enqueue().await.expect("enqueued");
    assert!(held.is_held(), "L6: keeping a lease needs no memory");
    held.release().await.expect("held");

    let mut last = 0;
    for (place, ticket) in line.iter_mut().enumerate() {
        let guard = tokio::select! {
            biased;
            guard = newcomer.acquire() => {
                panic!("F2: the newcomer passed waiter {place}, {kept:?} were left in the queue: {guard:?}")
            }
            guard = timeout(TIMEOUT, ticket.acquire()) => guard.expect("served").expect("served"),
        };
        assert!(guard.fencing_token() > last, "F1: waiter {place}");
        last = guard.fencing_token();
        guard.release().await.expect("held");
    }

    let guard = newcomer.acquire().await.expect("served");
    guard.release().await.expect("held");
    assert_eq!(kept, [5; 3], "F2: nobody was thrown out of the queue");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f2_servers_without_memory_throw_no_waiter_out() {
    let servers = servers(3);
    let refuse = || {
        for server in &servers[..2] {
            set(server, "maxmemory", "1");
        }
    };
    let recover = || {
        for server in &servers[..2] {
            set(server, "maxmemory", "0");
        }
    };
    keeps_its_order(&servers, refuse, recover).await;
}

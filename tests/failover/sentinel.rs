//! A primary, its replicas and three sentinels.

use std::{
    fs,
    path::Path,
    process,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use redis::{FromRedisValue, RedisResult, Value};
use redlock_fifo::{BuildError, Builder, FifoRedlock, LockGuard, NodeError};
use test_support::Server;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::sleep,
};

use crate::{
    ledger::{Kind, Ledger},
    relay::Relay,
    rig::{TTL, builder, info, soon, until},
};

const SERVICE: &str = "locks";
const HOLD: Duration = Duration::from_millis(50);

/// Longer than a client believes a primary that nothing confirms.
const BEYOND_BELIEF: Duration = Duration::from_secs(4);

/// What the lock's user and the sentinels' user need.
const DATA_RIGHTS: &str = "~* &redlock-fifo:* +select +info +time +script|load +evalsha +subscribe +publish \
    +pubsub|numsub +client|setname +get +set +del +pttl +pexpire +zadd +zrem +zcard +zrange +zrank +zrangebyscore \
    +zremrangebyscore +zscore";
const SENTINEL_RIGHTS: &str = "+sentinel|get-master-addr-by-name +sentinel|master +sentinel|myid";

/// The two passwords, as they are and as a URL has them.
const DATA_PASSWORD: (&str, &str) = ("hunter2/@,:+", "hunter2%2F%40%2C%3A%2B");
const SENTINEL_PASSWORD: (&str, &str) = ("hunter3&#=+%", "hunter3%26%23%3D%2B%25");

struct Member {
    server: Server,
    port: u16,
}

impl Member {
    /// `listen` is the option that names its port.
    fn start(listen: &str, args: &[&str], more: &[&str]) -> Self {
        let (server, port) = Server::start_at(listen, &[args, more].concat());
        Self { server, port }
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn try_run<T: FromRedisValue>(&self, line: &str) -> RedisResult<T> {
        let mut connection = redis::Client::open(self.server.socket_url())?.get_connection()?;
        redis::Cmd::new().arg(line.split_whitespace().collect::<Vec<_>>()).query(&mut connection)
    }

    fn run(&self, line: &str) {
        self.try_run::<Value>(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }

    /// Makes this sentinel watch `primary`. Only a `quorum` of at most three lets it begin a failover.
    fn monitor(&self, primary: &Self, quorum: u32) {
        self.run(&format!("SENTINEL MONITOR {SERVICE} 127.0.0.1 {} {quorum}", primary.port));
        self.set("failover-timeout 5000");
    }

    fn set(&self, options: &str) {
        self.run(&format!("SENTINEL SET {SERVICE} {options}"));
    }

    fn names(&self, primary: &Self) -> bool {
        info(&self.server, "master0").contains(&format!("address={},", primary.address()))
    }

    /// The lines of `CLIENT LIST` that have `text`.
    fn connections(&self, text: &str) -> Vec<String> {
        let list = self.server.text(&["CLIENT", "LIST"]);
        list.lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
    }

    /// Whether a client has used one connection for look-ups that were seconds apart.
    fn has_kept_connection(&self) -> bool {
        self.connections(" name= ").iter().any(|line| {
            let seconds = |key| line.split(' ').find_map(|it| it.strip_prefix(key)?.parse().ok());
            let used_for: i64 = seconds("age=").unwrap_or(0) - seconds("idle=").unwrap_or(0);
            line.contains(" cmd=sentinel") && used_for >= 3
        })
    }
}

struct Group {
    sentinels: [Member; 3],
    primary: Member,
    /// The sentinels promote the first.
    replicas: Vec<Member>,
}

impl Group {
    async fn start(replicas: usize) -> Self {
        Self::start_with(replicas, "--port", &[]).await
    }

    async fn start_with(replicas: usize, listen: &str, args: &[&str]) -> Self {
        let data = || Member::start(listen, args, &["--repl-diskless-sync-delay", "0"]);
        let (primary, replicas) = (data(), Vec::from_iter((0..replicas).map(|_| data())));
        for (index, replica) in replicas.iter().enumerate() {
            replica.run(&format!("CONFIG SET replica-priority {}", u8::from(index == 0)));
            replica.run(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
        }
        let sentinels = [(); 3].map(|()| Member::start(listen, args, &["--sentinel"]));
        let is_attached = |replica: &Member| info(&replica.server, "master_link_status") == "up";
        until("the replicas attach", || replicas.iter().all(is_attached)).await;
        // With one candidate, no election is tied and has to be repeated.
        for (sentinel, quorum) in sentinels.iter().zip([2, 4, 4]) {
            sentinel.monitor(&primary, quorum);
        }
        Self { sentinels, primary, replicas }
    }

    /// Waits until the sentinels know each other and the replicas, so that they can fail over.
    async fn discover(&self) {
        let all = format!("slaves={},sentinels=3", self.replicas.len());
        let knows_all = |sentinel: &Member| info(&sentinel.server, "master0").contains(&all);
        until("the sentinels meet", || self.sentinels.iter().all(knows_all)).await;
    }

    fn hosts(&self) -> String {
        self.sentinels.each_ref().map(Member::address).join(",")
    }

    fn builder(&self) -> Builder {
        builder(&format!("redis+sentinel://{}/{SERVICE}", self.hosts()))
    }

    fn successor(&self) -> &Member {
        &self.replicas[0]
    }

    /// Waits until the replicas have everything that was written so far.
    async fn replicate(&self) {
        let offset = |it: &Member| info(&it.server, "master_repl_offset").parse::<u64>().unwrap();
        let written = offset(&self.primary);
        until("replication", || self.replicas.iter().all(|it| offset(it) >= written)).await;
    }

    /// Kills the primary, and waits for its successor. The sentinels are impatient only meanwhile, so that a busy machine
    /// causes no other failover.
    async fn crash(&self) {
        self.primary.server.kill();
        self.sentinels.iter().for_each(|it| it.set("down-after-milliseconds 1000"));
        self.promotion().await;
        self.sentinels.iter().for_each(|it| it.set("down-after-milliseconds 30000"));
    }

    /// Has the first sentinel promote the successor, whatever the primary does.
    async fn force_failover(&self) {
        // A sentinel refuses while its news of the replica is more than five seconds old.
        let order = format!("SENTINEL FAILOVER {SERVICE}");
        until("the sentinel agrees", || self.sentinels[0].try_run::<()>(&order).is_ok()).await;
        self.promotion().await;
    }

    /// Has the primary hand over without a loss. Only Valkey's sentinels can arrange that; others are told afterwards.
    async fn hand_over(&self) {
        let coordinated = format!("SENTINEL FAILOVER {SERVICE} COORDINATED");
        if self.sentinels[0].try_run::<()>(&coordinated).is_ok() {
            println!("the sentinels coordinate the failover");
            return self.promotion().await;
        }
        self.primary.run(&format!("FAILOVER TO 127.0.0.1 {}", self.successor().port));
        until("the handover", || info(&self.successor().server, "role") == "master").await;
        self.force_failover().await;
    }

    async fn promotion(&self) {
        let named = || self.sentinels.iter().filter(|it| it.names(self.successor())).count();
        until("a majority of the sentinels names the successor", || named() >= 2).await;
    }

    /// Cuts the last sentinel off from all news, so that it goes on naming the present primary.
    fn deafen_a_sentinel(&self) {
        let members = || self.replicas.iter().chain([&self.primary]);
        members().for_each(|it| it.run("ACL SETUSER deaf on >deaf +ping"));
        self.sentinels[2].set("auth-user deaf auth-pass deaf");
        // A sentinel of Redis 6 keeps its subscriptions when its login changes.
        members().for_each(|it| it.run("CLIENT KILL TYPE pubsub"));
        self.sentinels[2].run("ACL SETUSER default -publish");
    }

    /// Adds the users `lock` and `watch`. The default user remains, for the servers' own connections.
    fn add_users(&self) {
        for member in self.replicas.iter().chain([&self.primary]) {
            member.run(&format!(
                "ACL SETUSER lock on >{} resetchannels {DATA_RIGHTS}",
                DATA_PASSWORD.0
            ));
        }
        for member in &self.sentinels {
            member.run(&format!("ACL SETUSER watch on >{} {SENTINEL_RIGHTS}", SENTINEL_PASSWORD.0));
        }
    }
}

async fn connect(builder: &Builder) -> FifoRedlock {
    builder.clone().connect().await.unwrap()
}

/// Has each client take and release a lock of each kind.
async fn take_every_kind(ledger: &Ledger, clients: &[FifoRedlock]) {
    for client in clients {
        for kind in Kind::ALL {
            drop(soon("a lock", ledger.acquire(kind, client, TTL)).await);
        }
    }
    ledger.assert_clean();
}

/// Takes a lock and permits that keep out every kind of request.
async fn hold_everything(ledger: &Ledger, client: &FifoRedlock, ttl: Duration) -> [LockGuard; 2] {
    let hold = |kind| soon("a free lock", ledger.acquire(kind, client, ttl));
    [hold(Kind::Writer).await, hold(Kind::Permits).await]
}

/// Waits until the client's health has `text`.
async fn reports(client: &FifoRedlock, text: &str) {
    until(text, || client.health().to_string().contains(text)).await;
}

fn assert_no_password(text: &str) {
    assert!(!text.contains("hunter"), "{text}");
}

/// Checks that the leases and the lines of all kinds outlast `failover`, and that a newcomer is served last.
async fn lines_survive(group: &Group, grace: Duration, failover: impl AsyncFnOnce()) {
    const LINES: [&[Kind]; 2] =
        [&[Kind::Writer, Kind::Reader, Kind::Both, Kind::Writer], &[Kind::Permits; 4]];
    let (ledger, builder) = (Ledger::default(), group.builder().restart_grace(grace));
    let mut clients = vec![connect(&builder).await];
    let guards = hold_everything(&ledger, &clients[0], grace).await;
    let (served, mut waiters) = (Arc::new(Mutex::new([vec![], vec![]])), JoinSet::new());
    let mut join = async |place: usize| {
        let client = connect(&builder).await;
        for (line, kinds) in LINES.iter().enumerate() {
            let (kind, ledger, served) = (kinds[place], ledger.clone(), served.clone());
            let mut ticket = soon("a place", kind.request(&client, grace).enqueue()).await.unwrap();
            waiters.spawn(async move {
                let guard = ticket.acquire().await.unwrap();
                ledger.enter(kind, &guard);
                served.lock().unwrap()[line].push(place);
            });
        }
        client
    };
    for place in 0..3 {
        clients.push(join(place).await);
    }
    group.discover().await;
    for guard in &guards {
        guard.extend(grace).await.unwrap();
    }
    group.replicate().await;

    let (began, left) = (Instant::now(), guards[0].remaining());
    failover().await;
    let promoted = began.elapsed();
    clients.push(join(3).await);
    let resumed = began.elapsed();
    for guard in guards {
        let answer = async {
            while guard.is_held() && guard.verify().await.is_err() {
                sleep(HOLD).await;
            }
        };
        soon("the successor's answer", answer).await;
        // Only a failover that took nearly the whole lease may end it.
        assert!(guard.is_held() || resumed + Duration::from_secs(2) > left, "{guard:?}");
        println!("the lease survived: {}", guard.is_held());
    }
    soon("the lines are served", waiters.join_all()).await;
    let ended = began.elapsed();
    println!("promoted at {promoted:.1?}, answers at {resumed:.1?}, all served at {ended:.1?}");
    assert_eq!(*served.lock().unwrap(), [[0, 1, 2, 3]; 2]);
    take_every_kind(&ledger, &clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_a_crash_that_loses_the_leases_gives_no_second_holder() {
    let (group, ledger, grace) = (Group::start(1).await, Ledger::default(), Duration::from_secs(6));
    let builder = group.builder().restart_grace(grace);
    let first = connect(&builder).await;
    take_every_kind(&ledger, std::slice::from_ref(&first)).await;
    group.discover().await;
    group.replicate().await;

    // The replica cannot log in again, so it misses all further writes.
    group.successor().run("CONFIG SET masterauth wrong");
    group.primary.run("CLIENT KILL TYPE replica");
    let guards = hold_everything(&ledger, &first, grace).await;
    assert_eq!(group.successor().server.number(&["EXISTS", "a"]), 0);
    group.crash().await;

    let (promoted, second) = (Instant::now(), connect(&builder).await);
    let health = second.health();
    assert!(matches!(health.nodes()[0].problem(), Some(NodeError::Failover { .. })), "{health}");
    drop(hold_everything(&ledger, &second, grace).await);
    println!("locks resumed {:.1?} after the promotion", promoted.elapsed());
    ledger.assert_clean();
    assert!(guards.iter().all(|guard| !guard.is_held()));
    take_every_kind(&ledger, &[first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_leases_and_lines_survive_a_crash() {
    let group = Group::start(2).await;
    lines_survive(&group, Duration::from_secs(10), async || group.crash().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f1_leases_and_lines_survive_a_planned_failover_without_a_grace() {
    let group = Group::start(1).await;
    lines_survive(&group, Duration::from_secs(7), async || group.hand_over().await).await;

    // The marker tells, where a stopwatch would depend on the machine.
    let marker = group.successor().server.text(&["GET", ":redlock-fifo:term"]);
    let time = |index| marker.split(' ').nth(index).unwrap().parse::<u64>().unwrap();
    let (term_begins, grace_runs_from) = (time(4), time(5));
    assert!(grace_runs_from < term_begins, "{marker}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_a_replaced_primary_grants_nothing_although_it_lives_and_a_sentinel_names_it() {
    let (group, ledger) = (Group::start(2).await, Ledger::default());
    group.discover().await;
    group.deafen_a_sentinel();
    let mut clients = vec![connect(&group.builder()).await, connect(&group.builder()).await];
    // Otherwise the sentinels would demote the old primary after some seconds.
    group.primary.run("ACL SETUSER default -slaveof -replicaof");
    let _early = ledger.contend(&clients, HOLD);
    until("locks of every kind", || !ledger.counts().contains(&0)).await;

    group.force_failover().await;
    let promoted = Instant::now();
    clients.push(connect(&group.builder()).await);
    let _late = ledger.contend(&clients[2..], HOLD);
    take_every_kind(&ledger, &clients[2..]).await;
    println!("locks resumed {:.1?} after the promotion", promoted.elapsed());
    take_every_kind(&ledger, &clients).await;

    assert_eq!(group.successor().connections("name=redlock-fifo:").len(), clients.len());
    assert_eq!(info(&group.primary.server, "role"), "master");
    assert!(group.sentinels[2].names(&group.primary));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_one_sentinel_that_is_wrong_hung_or_dead_changes_nothing() {
    let (group, ledger) = (Group::start(0).await, Ledger::default());
    let ([odd, others @ ..], stranger) = (&group.sentinels, Member::start("--port", &[], &[]));
    odd.run(&format!("SENTINEL REMOVE {SERVICE}"));
    odd.monitor(&stranger, 4);

    // The wrong sentinel answers first.
    others.iter().for_each(|it| it.server.pause());
    let first = group.builder().connect_lazy().unwrap();
    reports(&first, "no majority of the sentinels").await;
    others.iter().for_each(|it| it.server.resume());
    let _work = ledger.contend(std::slice::from_ref(&first), HOLD);
    take_every_kind(&ledger, &[first.clone(), connect(&group.builder()).await]).await;

    // Without replicas, only look-ups keep the first client going.
    for fault in [Server::pause, Server::kill] {
        fault(&odd.server);
        let (since, second) = (Instant::now(), connect(&group.builder()).await);
        until("the belief would have ended", || since.elapsed() > BEYOND_BELIEF).await;
        take_every_kind(&ledger, &[first.clone(), second]).await;
    }
    assert_eq!(stranger.server.keys(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s1_without_a_majority_of_the_sentinels_nothing_confirms_the_primary() {
    let (group, ledger) = (Group::start(1).await, Ledger::default());
    let connected = [connect(&group.builder()).await];
    group.sentinels[0].server.kill();
    group.sentinels[1].server.pause();
    let late = group.builder().connect_lazy().unwrap();

    let cause = "no majority of the sentinels names the same primary; sentinel 127.0.0.1:";
    reports(&late, cause).await;
    let error = late.try_lock("a", TTL).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains(cause), "{error}");
    assert_eq!(group.primary.connections("name=redlock-fifo:").len(), 1);
    reports(&connected[0], &format!("still the primary; {cause}")).await;
    connected[0].try_lock("free", TTL).await.unwrap_err();

    group.sentinels[1].server.resume();
    take_every_kind(&ledger, &connected).await;
    take_every_kind(&ledger, &[late]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_to_sentinels_are_kept_even_to_one_that_answers_last() {
    let (group, ledger) = (Group::start(0).await, Ledger::default());
    let (near, far) =
        (group.sentinels[0].address(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let hosts = group.hosts().replace(&near, &far.local_addr().unwrap().to_string());
    let mut link = JoinSet::new();
    link.spawn(async move {
        while let Ok((mut client, _)) = far.accept().await {
            // The other sentinels have answered by then.
            sleep(Duration::from_millis(200)).await;
            let mut sentinel = TcpStream::connect(&near).await.unwrap();
            let _ = copy_bidirectional(&mut client, &mut sentinel).await;
        }
    });
    let client = connect(&builder(&format!("redis+sentinel://{hosts}/{SERVICE}"))).await;
    let _work = ledger.contend(&[client], HOLD);
    for sentinel in &group.sentinels {
        until("a connection serves several look-ups", || sentinel.has_kept_connection()).await;
    }
    ledger.assert_clean();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_logins_and_the_database_follow_a_failover() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{}.pem", process::id()));
    fs::write(&file, identity.cert.pem() + &identity.signing_key.serialize_pem()).unwrap();
    let options = ["--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"];
    let mut args = options.map(|option| [option, file.to_str().unwrap()]).concat();
    args.extend(["--tls-replication", "yes", "--tls-auth-clients", "no"]);
    let (group, ledger) = (Group::start_with(1, "--tls-port", &args).await, Ledger::default());
    group.add_users();
    let url = format!(
        "rediss+sentinel://lock:{}@{}/{SERVICE}/3?sentinel_username=watch&sentinel_password={}",
        DATA_PASSWORD.1,
        group.hosts(),
        SENTINEL_PASSWORD.1
    );
    let untrusting = builder(&url).connect().await.unwrap_err().to_string();
    assert!(
        untrusting.contains("sentinel 127.0.0.1:") && untrusting.contains("TLS"),
        "{untrusting}"
    );

    let clients = [connect(&builder(&url).tls_ca_pem(identity.cert.pem())).await];
    take_every_kind(&ledger, &clients).await;
    group.discover().await;
    group.crash().await;
    take_every_kind(&ledger, &clients).await;

    let successor = group.successor();
    assert!(successor.connections("name=redlock-fifo:")[0].contains(" user=lock "));
    assert_eq!(info(&successor.server, "db0"), "");
    assert_ne!(info(&successor.server, "db3"), "");
    let health = clients[0].health();
    let name = health.nodes()[0].name();
    assert!(
        name.starts_with("rediss+sentinel://127.0.0.1:") && name.ends_with("/locks/3"),
        "{name}"
    );
    fs::remove_file(file).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_and_data_have_logins_of_their_own() {
    let (group, ledger) = (Group::start(0).await, Ledger::default());
    group.add_users();
    let url = |login: &str, query: &str| {
        builder(&format!("redis+sentinel://{login}{}/{SERVICE}?{query}", group.hosts()))
    };
    let works = async |builder: Builder| {
        let client = connect(&builder).await;
        take_every_kind(&ledger, std::slice::from_ref(&client)).await;
        let health = client.health();
        assert_no_password(&format!("{builder:?} {client:?} {health} {health:?}"));
        client
    };
    let login = format!("lock:{}@", DATA_PASSWORD.1);
    let password = format!("sentinel_password={}", SENTINEL_PASSWORD.1);
    let watch = format!("sentinel_username=watch&{password}");

    // From now on, the primary refuses a connection without a login.
    group.primary.run("CONFIG SET requirepass hunter4");
    works(url(&login, "")).await;
    works(url(":hunter4@", "")).await;
    let callback = || ("lock".to_owned(), DATA_PASSWORD.0.to_owned());
    works(url("", "").credentials(callback)).await;
    for sentinel in &group.sentinels {
        sentinel.run(&format!("ACL SETUSER default >{}", SENTINEL_PASSWORD.0));
    }
    works(url(&login, &password)).await;
    works(url(&login, &watch)).await;
    works(url("lock:hunter5@", &watch).credentials(callback)).await;

    for query in ["", "sentinel_password=hunter5", &format!("sentinel_username=lock&{password}")] {
        let problem = lasting_problem(url(&login, query)).await;
        assert_names_a_sentinel(&group, &problem, "the password is missing or wrong");
    }
    for login in ["", "lock:hunter5@"] {
        assert_eq!(lasting_problem(url(login, &watch)).await, "the password is missing or wrong");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_url_that_does_not_fit_the_servers_is_explained() {
    let group = Group::start(0).await;
    let problem = async |url: String| lasting_problem(builder(&url)).await;
    let (hosts, sentinel) = (group.hosts(), group.sentinels[0].address());

    let unknown = problem(format!("redis+sentinel://{hosts}/other")).await;
    assert_names_a_sentinel(&group, &unknown, "it does not know the service `other`");
    assert_eq!(
        problem(format!("redis+sentinel://{hosts}/{SERVICE}/99")).await,
        "the server has no such database"
    );
    assert_eq!(
        problem(format!("redis://{sentinel}")).await,
        "the server is a sentinel (use a redis+sentinel:// URL)"
    );
    let primary = group.primary.address();
    assert_eq!(
        problem(format!("redis+sentinel://{primary}/{SERVICE}")).await,
        format!("sentinel {primary}: the server is not a sentinel (use a redis:// URL)")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s9_a_url_that_leads_to_a_minority_of_the_sentinels_is_refused() {
    let group = Group::start(1).await;
    group.discover().await;
    let (one, alias) = (group.sentinels[0].address(), Relay::to(group.sentinels[0].port).await);
    for hosts in [one.clone(), format!("{one},127.0.0.1:{}", alias.port)] {
        let problem =
            lasting_problem(builder(&format!("redis+sentinel://{hosts}/{SERVICE}"))).await;
        assert!(problem.starts_with("the URL leads to only 1 of the 3 sentinels"), "{problem}");
    }
    let two = format!("{one},{}", group.sentinels[1].address());
    connect(&builder(&format!("redis+sentinel://{two}/{SERVICE}"))).await;
}

/// Why `connect` fails. A lazy client must report the same as an error that is not worth a retry.
async fn lasting_problem(builder: Builder) -> String {
    let refusal = builder.clone().connect().await.unwrap_err();
    let BuildError::WrongServer { problem, .. } = &refusal else { panic!("{refusal}") };
    let client = builder.connect_lazy().unwrap();
    let is_wrong =
        || matches!(client.health().nodes()[0].problem(), Some(NodeError::WrongServer(_)));
    until("the health shows the problem", is_wrong).await;
    let (error, health) = (client.try_lock("a", TTL).await.unwrap_err(), client.health());
    assert!(!error.is_retryable(), "{error}");
    assert_no_password(&format!("{refusal} {refusal:?} {error} {error:?} {health} {health:?}"));
    problem.to_string()
}

fn assert_names_a_sentinel(group: &Group, problem: &str, cause: &str) {
    let is_about = |it: &Member| problem == format!("sentinel {}: {cause}", it.address());
    assert!(group.sentinels.iter().any(is_about), "{problem}");
}

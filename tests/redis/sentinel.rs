//! Real sentinels: logins, TLS, and URLs that do not fit.

use std::{fs, path::Path, process, time::Duration};

use redlock_fifo::{BuildError, Builder, Credentials, FifoRedlock, NodeError};
use test_support::{
    Server, TIMEOUT, connect,
    events::Listener,
    patient,
    sentinel::{Group, SERVICE},
    soon, told, until,
};

const TTL: Duration = Duration::from_secs(3);

/// The rights that the lock's user and the sentinels' user need.
const DATA_RIGHTS: &str = "~* &redlock-fifo:* +select +info +time +script|load +evalsha +subscribe +publish \
    +pubsub|numsub +client|setname +get +set +del +exists +pttl +pexpire +pexpireat +zadd +zrem +zcard +zrange +zrank +zrangebyscore \
    +zremrangebyscore +zscore";
const SENTINEL_RIGHTS: &str = "+sentinel|get-master-addr-by-name +sentinel|master +sentinel|myid";

/// The two passwords, plain and percent-encoded.
const DATA_PASSWORD: (&str, &str) = ("hunter2/@,:+", "hunter2%2F%40%2C%3A%2B");
const SENTINEL_PASSWORD: (&str, &str) = ("hunter3&#=+%", "hunter3%26%23%3D%2B%25");

/// Adds the users `lock` and `watch`. The default user remains, for the servers' own connections.
fn add_users(group: &Group) {
    for server in group.replicas.iter().chain([&group.primary]) {
        server.run(&format!(
            "ACL SETUSER lock on >{} resetchannels {DATA_RIGHTS}",
            DATA_PASSWORD.0
        ));
    }
    for sentinel in &group.sentinels {
        sentinel.run(&format!(
            "ACL SETUSER watch on >{} {SENTINEL_RIGHTS}",
            SENTINEL_PASSWORD.0
        ));
    }
}

fn builder(url: &str) -> Builder {
    patient()
        .nodes([url])
        .restart_grace(TTL)
        .connect_timeout(TIMEOUT)
}

async fn assert_locks(client: &FifoRedlock) {
    drop(soon("a lock", client.lock("r", TTL)).await.unwrap());
}

fn assert_no_password(text: &str) {
    assert!(!text.contains("hunter"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_logins_and_the_database_follow_a_failover() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{}.pem", process::id()));
    fs::write(
        &file,
        identity.cert.pem() + &identity.signing_key.serialize_pem(),
    )
    .unwrap();
    let options = ["--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"];
    let mut args = options
        .map(|option| [option, file.to_str().unwrap()])
        .concat();
    args.extend(["--tls-replication", "yes", "--tls-auth-clients", "no"]);
    let group = Group::start_with(1, "--tls-port", &args).await;
    add_users(&group);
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

    let client = connect(builder(&url).tls_ca_pem(identity.cert.pem())).await;
    assert_locks(&client).await;
    group.discover().await;
    group.crash().await;
    assert_locks(&client).await;

    let successor = &group.replicas[0];
    assert!(successor.text(&["CLIENT", "LIST"]).contains(" user=lock "));
    assert_eq!(successor.info("db0"), "");
    assert_ne!(successor.info("db3"), "");
    let health = client.health();
    let name = health.nodes()[0].name();
    assert!(
        name.starts_with("rediss+sentinel://127.0.0.1:") && name.ends_with("/locks/3"),
        "{name}"
    );
    fs::remove_file(file).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_and_data_have_logins_of_their_own() {
    let group = Group::start(0).await;
    add_users(&group);
    let url = |login: &str, query: &str| {
        builder(&format!(
            "redis+sentinel://{login}{}/{SERVICE}?{query}",
            group.hosts()
        ))
    };

    let works = async |builder: Builder| {
        let client = connect(builder.clone()).await;
        assert_locks(&client).await;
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
    let callback = |_: &str| Credentials::new("lock", DATA_PASSWORD.0);
    works(url("", "").credentials(callback)).await;
    for sentinel in &group.sentinels {
        sentinel.run(&format!("ACL SETUSER default >{}", SENTINEL_PASSWORD.0));
    }
    works(url(&login, &password)).await;
    works(url(&login, &watch)).await;
    works(url("lock:hunter5@", &watch).credentials(callback)).await;

    for query in [
        "",
        "sentinel_password=hunter5",
        &format!("sentinel_username=lock&{password}"),
    ] {
        let problem = lasting_problem(url(&login, query)).await;
        assert_names_a_sentinel(&group, &problem, "the password is missing or wrong");
    }

    for login in ["", "lock:hunter5@"] {
        assert_eq!(
            lasting_problem(url(login, &watch)).await,
            "the password is missing or wrong"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_url_that_does_not_fit_the_servers_is_explained() {
    let group = Group::start(0).await;
    let problem = async |url: String| lasting_problem(builder(&url)).await;
    let hosts = group.hosts();
    let sentinel = group.sentinels[0].address();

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
        format!(
            "sentinel {primary}: the server is not a sentinel (check the port, usually 26379; if \
             you have no sentinels, use a redis:// URL)"
        )
    );
}

/// Why `connect` fails. A lazy client must report the same as an error that is not worth a retry.
async fn lasting_problem(builder: Builder) -> String {
    let refusal = builder.clone().connect().await.unwrap_err();
    let BuildError::WrongServer(problem) = &refusal else {
        panic!("{refusal}")
    };
    let client = builder.connect_lazy().unwrap();
    let is_wrong =
        || client.health().nodes()[0].problem().map(NodeError::kind) == Some(problem.kind());
    until("the health shows the problem", is_wrong).await;

    let error = client.try_lock("a", TTL).await.unwrap_err();
    let health = client.health();
    assert!(!error.is_retryable(), "{error}");
    assert_no_password(&format!(
        "{refusal} {refusal:?} {error} {error:?} {health} {health:?}"
    ));
    problem.to_string()
}

#[tokio::test]
async fn s9_a_client_warns_if_its_url_bypasses_the_sentinels() {
    let group = Group::start(1).await;
    let watchers = || {
        group
            .primary
            .command(&["PUBSUB", "CHANNELS", "__sentinel__:hello"])
    };

    until("a sentinel subscribes", || {
        watchers() != redis::Value::Array(Vec::new())
    })
    .await;
    let (listener, _listening) = Listener::listen();

    let _through_sentinels = connect(builder(&group.url())).await;
    assert!(told(&listener, "sentinels watch this server").is_empty());

    let _directly = connect(builder(&group.primary.url())).await;
    listener.only("sentinels watch this server");
}

fn assert_names_a_sentinel(group: &Group, problem: &str, cause: &str) {
    let is_about = |sentinel: &Server| {
        problem.starts_with(&format!("sentinel {}: {cause}", sentinel.address()))
    };
    assert!(group.sentinels.iter().any(is_about), "{problem}");
}

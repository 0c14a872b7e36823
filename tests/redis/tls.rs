//! Connections over TLS, and the certificates that are refused.

use std::{
    env, fs,
    os::fd::AsRawFd,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use redlock_fifo::{BuildError, Builder};
use rustix::process::Resource;
use rustls::crypto::{CryptoProvider, ring};
use test_support::{Server, TIMEOUT, connect, listening, patient, servers, soon, unhurried, until};
use tokio::{runtime::Runtime, time::timeout};

use crate::isolation::{Shortage, rerun_alone};

const TTL: Duration = Duration::from_secs(30);

/// A certificate authority.
struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key, both in PEM form.
struct Identity {
    certificate: String,
    key: String,
}

impl Authority {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("signed").pem();
        Self {
            pem,
            issuer: Issuer::new(params, key),
        }
    }

    /// An identity with the names or addresses `names`.
    fn sign(&self, names: &[&str]) -> Identity {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(names).expect("names");
        params.distinguished_name.push(DnType::CommonName, "leaf");
        let certificate = params.signed_by(&key, &self.issuer).expect("signed");
        Identity {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        }
    }
}

/// A server with TLS, and its files.
struct Encrypted {
    server: Server,
    port: u16,
    files: PathBuf,
}

impl Encrypted {
    /// Starts a server that presents `identity`. If `asks` is set, it requires a client certificate
    /// from `authority`.
    fn start(identity: &Identity, authority: &Authority, asks: bool) -> Self {
        let files = std::env::temp_dir().join(format!("redlock-fifo-tls-{}", fresh_name()));
        fs::create_dir_all(&files).expect("a directory");
        let file = |name: &str, text: &str| {
            let path = files.join(name);
            fs::write(&path, text).expect("written");
            path.to_str().expect("a path").to_owned()
        };

        let server = Server::start_at(
            "--tls-port",
            &[
                "--tls-cert-file",
                &file("certificate", &identity.certificate),
                "--tls-key-file",
                &file("key", &identity.key),
                "--tls-ca-cert-file",
                &file("authority", &authority.pem),
                "--tls-auth-clients",
                if asks { "yes" } else { "no" },
            ],
        );
        let port = server.port();
        Self {
            server,
            port,
            files,
        }
    }

    fn url(&self, host: &str) -> String {
        format!("rediss://{host}:{}", self.port)
    }
}

impl Drop for Encrypted {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.files);
    }
}

/// A name that no other test has.
fn fresh_name() -> String {
    use std::sync::atomic::{AtomicUsize, Ordering};
    static NAMES: AtomicUsize = AtomicUsize::new(0);
    let place = NAMES.fetch_add(1, Ordering::Relaxed);
    format!("{}-{place}", std::process::id())
}

/// A client certificate that never changes.
fn fixed(
    certificate: impl Into<Vec<u8>>,
    key: impl Into<Vec<u8>>,
) -> impl Fn() -> (Vec<u8>, Vec<u8>) {
    let identity = (certificate.into(), key.into());
    move || identity.clone()
}

/// Returns the TLS problem of the only node of `builder`.
async fn problem(builder: Builder) -> String {
    match builder.connect().await {
        Err(BuildError::WrongServer(problem)) => {
            assert!(problem.node().starts_with("rediss://"), "{problem:?}");
            problem
                .to_string()
                .strip_prefix("the TLS handshake failed: ")
                .unwrap()
                .to_owned()
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_handed_on_by_push_over_tls() {
    /// So long that no poll and no expiry can hand the lock on before the test gives up.
    const LONG: Duration = Duration::from_secs(1800);

    let authority = Authority::new("ours");
    let identity = authority.sign(&["localhost", "127.0.0.1"]);
    let nodes = [0; 3].map(|_| Encrypted::start(&identity, &authority, false));

    // By name and by address.
    for host in ["localhost", "127.0.0.1"] {
        // The restart grace is off, because on a busy machine the servers start too far apart to pass
        // for a new deployment.
        let client = || {
            let urls = nodes.iter().map(|node| node.url(host));
            unhurried()
                .nodes(urls)
                .tls_ca_pem(authority.pem.clone())
                .restart_grace(Duration::ZERO)
                .fifo_ephemeral_ttl(LONG)
                .fifo_retry_delay(LONG / 10)
        };

        let holding = connect(client()).await;
        let waiting = connect(client()).await;
        let both_listen = || nodes.iter().all(|node| listening(&node.server) == 2);
        until("both clients listen on all servers", both_listen).await;

        let guard = holding.lock("r", LONG).await.expect("free");
        let mut ticket = waiting.lock("r", LONG).enqueue().await.expect("enqueued");
        guard.release().await.expect("held");
        let next = soon("the handoff", ticket.acquire()).await;

        next.expect("served").release().await.expect("held");
        holding.shutdown(TIMEOUT).await.expect("nothing is held");
        waiting.shutdown(TIMEOUT).await.expect("nothing is held");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_of_another_authority_is_refused() {
    let ours = Authority::new("ours");
    let other = Authority::new("other");
    let node = Encrypted::start(&other.sign(&["localhost"]), &other, false);
    let client = || patient().nodes([node.url("localhost")]);
    let reason = problem(client().tls_ca_pem(ours.pem.clone())).await;
    assert!(reason.contains("ca-certificates"), "{reason}");
    // The platform does not trust that authority either.
    problem(client()).await;
    let both = [ours.pem, other.pem].concat();
    connect(client().tls_ca_pem(both)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_for_another_host_is_refused() {
    let authority = Authority::new("ours");
    let node = Encrypted::start(&authority.sign(&["localhost"]), &authority, false);
    let client = |host| {
        let builder = patient().nodes([node.url(host)]);
        builder.tls_ca_pem(authority.pem.clone())
    };
    let reason = problem(client("127.0.0.1")).await;
    assert!(reason.contains("not valid for name"), "{reason}");
    connect(client("localhost")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_presents_its_certificate_when_the_server_requires_one() {
    let ours = Authority::new("ours");
    let other = Authority::new("other");
    let node = Encrypted::start(&ours.sign(&["localhost"]), &ours, true);
    let client = || {
        let builder = patient().nodes([node.url("localhost")]);
        builder.tls_ca_pem(ours.pem.clone())
    };

    let mine = ours.sign(&["client"]);
    let foreign = other.sign(&["client"]);
    let redlock = connect(client().tls_client_pem(fixed(mine.certificate, mine.key))).await;
    drop(redlock.lock("r", TTL).await.expect("free"));
    redlock.shutdown(TIMEOUT).await.expect("nothing is held");

    let none = client().connect().await.expect_err("refused");
    assert!(none.to_string().contains("set tls_client_pem"), "{none}");
    let foreign = client().tls_client_pem(fixed(foreign.certificate, foreign.key));
    let foreign = foreign.connect().await.expect_err("refused");
    assert!(foreign.to_string().contains("UnknownCA"), "{foreign}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l6_f2_certificates_are_replaced_under_a_lease_and_a_queue() {
    let former = Authority::new("former");
    let latter = Authority::new("latter");
    let server = former.sign(&["localhost"]);
    let nodes = [0; 3].map(|_| Encrypted::start(&server, &former, true));
    let pem = |Identity { certificate, key }| (certificate.into_bytes(), key.into_bytes());
    let identity = Arc::new(Mutex::new(pem(former.sign(&["client"]))));
    let now = identity.clone();
    let urls = nodes.iter().map(|node| node.url("localhost"));
    let client = patient().nodes(urls).tls_ca_pem(former.pem.clone());
    let client = client.tls_client_pem(move || now.lock().expect("no panic").clone());
    let redlock = connect(client).await;
    let ttl = Duration::from_secs(2);
    let guard = redlock.lock("r", ttl).await.expect("free");
    let first = redlock
        .lock("r", ttl)
        .enqueue()
        .await
        .expect("in the queue");
    let second = redlock
        .lock("r", ttl)
        .enqueue()
        .await
        .expect("in the queue");
    *identity.lock().expect("no panic") = pem(latter.sign(&["client"]));

    for node in &nodes {
        // From now on the server refuses the former certificate.
        let file = node.files.join("latter");
        fs::write(&file, &latter.pem).expect("written");
        let file = file.to_str().expect("a path");
        node.server
            .command(&["CONFIG", "SET", "tls-ca-cert-file", file]);
        node.server.command(&["CLIENT", "KILL", "SKIPME", "yes"]);
        until("it is back", || listening(&node.server) == 1).await;
    }

    assert!(timeout(2 * ttl, guard.lost()).await.is_err(), "L6");
    assert_eq!((first.position(), second.position()), (0, 1), "F2");
    guard.release().await.expect("held");

    for mut ticket in [first, second] {
        ticket
            .acquire()
            .await
            .expect("served")
            .release()
            .await
            .expect("held");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_tls_is_refused() {
    let authority = Authority::new("ours");
    let plain = Server::start_tcp(&[]);
    let url = plain.url().replace("redis://", "rediss://");
    let client = |url| {
        patient()
            .nodes([url])
            .connect_timeout(Duration::from_millis(1500))
    };
    let plain = client(url).tls_ca_pem(authority.pem.clone());

    // The server waits for the end of a line that never comes.
    let refused = plain.connect().await.expect_err("no node");
    assert!(
        matches!(refused, BuildError::Unreachable { .. }),
        "{refused:?}"
    );

    let node = Encrypted::start(&authority.sign(&["localhost"]), &authority, false);
    let url = node.url("localhost").replace("rediss://", "redis://");
    assert!(client(url).connect().await.is_err());
}

/// A certificate of version 1, as `openssl x509 -req` makes it without extensions, and its key.
const OLD: (&str, &str) = (
    "\
-----BEGIN CERTIFICATE-----
MIIBHjCBxQIUKBQAJzynTkCxuThBhDk3SiS9ODswCgYIKoZIzj0EAwIwETEPMA0G
A1UEAwwGY2xpZW50MCAXDTI2MTIyMDA0NTM0OFoYDzIxMjYxMTI2MDQ1MzQ4WjAR
MQ8wDQYDVQQDDAZjbGllbnQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQSqaYJ
8bB5947RoU9zaO2pJ6CRcTa04sK1gxB66tDrgKLhKfOmTProgYRNDEuJSXEeg9R4
8Rjw23nAe6p079NBMAoGCCqGSM49BAMCA0gAMEUCIBLis38ZCXA7hgOS6Ystt0bQ
Vf+p88JlJYy1Uh8VmkcpAiEAk4Vjt4GlcKldG61kbNS34+t0XsNCqqwG1utll4z6
IdA=
-----END CERTIFICATE-----
",
    "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgG9BwwlWVKxktqNJw
QadWXRv31vvVAI+swGyPzVgIbGGhRANCAAQSqaYJ8bB5947RoU9zaO2pJ6CRcTa0
4sK1gxB66tDrgKLhKfOmTProgYRNDEuJSXEeg9R48Rjw23nAe6p079NB
-----END PRIVATE KEY-----
",
);

#[tokio::test]
async fn a_certificate_of_an_old_version_is_refused_as_such() {
    let authority = Authority::new("ours");
    let builder = patient()
        .nodes(["rediss://localhost"])
        .tls_ca_pem(authority.pem.clone());
    let refused = builder.tls_client_pem(fixed(OLD.0, OLD.1)).connect().await;
    let Err(BuildError::InvalidSetting { reason, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert!(reason.contains("version 3"), "{reason}");
}

#[tokio::test]
async fn an_unfit_certificate_of_a_server_is_refused_with_the_cure() {
    let authority = Authority::new("ours");
    let authoritys_key = authority.issuer.key().serialize_pem();

    for (certificate, key, cure) in [
        (OLD.0.to_owned(), OLD.1.to_owned(), "version 3"),
        (authority.pem.clone(), authoritys_key, "CA:FALSE"),
    ] {
        let node = Encrypted::start(&Identity { certificate, key }, &authority, false);
        let builder = patient().nodes([node.url("localhost")]);
        let reason = problem(builder.tls_ca_pem(authority.pem.clone())).await;
        assert!(reason.contains(cure), "{reason}");
    }
}

#[tokio::test]
async fn an_invalid_certificate_or_key_is_refused_without_showing_it() {
    let authority = Authority::new("ours");
    let mine = authority.sign(&["a"]);
    let yours = authority.sign(&["b"]);
    let secrets = [&mine.key, &yours.key].map(|key| key.lines().nth(1).expect("its text"));
    let broken = format!("{}{}", "-----BEGIN PRIVATE KEY-----\n", secrets[0]);
    let client = || patient().nodes(["rediss://localhost"]);
    let cases = [
        (client().tls_ca_pem("no"), "tls_ca_pem"),
        (client().tls_ca_pem(mine.key.clone()), "tls_ca_pem"),
        (
            client().tls_client_pem(fixed("no", mine.key.clone())),
            "tls_client_pem",
        ),
        (
            client().tls_client_pem(fixed(mine.certificate.clone(), broken)),
            "tls_client_pem",
        ),
        (
            client().tls_client_pem(fixed(mine.certificate.clone(), yours.key.clone())),
            "tls_client_pem",
        ),
        // A user who sets TLS options expects encrypted connections.
        (
            patient()
                .nodes(["redis://a"])
                .tls_ca_pem(authority.pem.clone()),
            "tls_ca_pem",
        ),
    ];

    for (place, (builder, expected)) in cases.into_iter().enumerate() {
        let builder = match expected {
            "tls_client_pem" => builder.tls_ca_pem(authority.pem.clone()),
            _ => builder,
        };
        let shown = format!("{builder:?}");
        let refused = builder.connect().await.expect_err("refused");
        let shown = format!("{shown} {refused} {refused:?}");

        let BuildError::InvalidSetting { setting, .. } = refused else {
            panic!("{place}: {refused:?}");
        };
        assert_eq!(setting, expected, "{place}: {shown}");
        for secret in secrets {
            assert!(!shown.contains(secret), "{place}: {shown}");
        }
    }

    // A Unix socket needs no TLS.
    let socket = servers(1);
    connect(patient().nodes([socket[0].url()])).await;
}

/// The provider is process-wide, so each case needs a process of its own.
#[test]
fn the_installed_crypto_provider_is_used_and_none_is_installed() {
    const CASE: &str = "REDLOCK_FIFO_PROVIDER";
    let Ok(case) = env::var(CASE) else {
        rerun_alone(&[(CASE, "none")]);
        rerun_alone(&[(CASE, "own")]);
        return;
    };
    if case == "own" {
        // No server can agree with a client that has only this suite, since its key is not RSA.
        let mut provider = ring::default_provider();
        let suite = ring::cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256;
        provider.cipher_suites = vec![suite];
        provider.install_default().expect("the first");
    }

    let authority = Authority::new("ours");
    let node = Encrypted::start(&authority.sign(&["localhost"]), &authority, false);
    let client = patient()
        .nodes([node.url("localhost")])
        .tls_ca_pem(authority.pem);
    let client = if case == "own" {
        client.connect_timeout(Duration::from_secs(1))
    } else {
        client
    };
    let connected = Runtime::new()
        .expect("a runtime")
        .block_on(client.connect());
    assert_eq!(
        (connected.is_ok(), CryptoProvider::get_default().is_none()),
        (case == "none", case == "none")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_announces_ip_addresses_is_verified_by_the_name_in_the_url() {
    let authority = Authority::new("ours");
    let encrypted = Encrypted::start(&authority.sign(&["localhost"]), &authority, false);
    let file = |name| encrypted.server.command(&["CONFIG", "GET", name]);
    let mut args = vec![
        "--cluster-enabled",
        "yes",
        "--tls-cluster",
        "yes",
        "--tls-auth-clients",
        "no",
    ];

    args.extend(["--cluster-announce-ip", "127.0.0.1"]);
    let files = ["tls-cert-file", "tls-key-file", "tls-ca-cert-file"].map(|name| {
        let (_, path): (String, String) = redis::from_redis_value(file(name)).expect("a setting");
        [format!("--{name}"), path]
    });
    args.extend(files.as_flattened().iter().map(String::as_str));
    let member = Server::start_at("--tls-port", &args);
    let slots = Vec::from_iter((0..16_384).map(|slot| slot.to_string()));
    member.run(&format!("CLUSTER ADDSLOTS {}", slots.join(" ")));
    until("the cluster is up", || {
        member.text(&["CLUSTER", "INFO"]).contains("state:ok")
    })
    .await;

    let builder = patient().nodes(format!("rediss://localhost:{}", member.port()));
    let client = connect(
        builder
            .tls_ca_pem(authority.pem)
            .restart_grace(Duration::ZERO),
    )
    .await;
    drop(client.lock("r", TTL).await.expect("free"));
}

#[tokio::test]
async fn a_port_without_tls_is_named_as_the_likely_cause() {
    let server = Server::start_tcp(&[]);
    let builder =
        redlock_fifo::FifoRedlock::builder().nodes(format!("rediss://{}", server.address()));
    let redlock = builder.connect_lazy().unwrap();

    let names_the_cause = || {
        redlock
            .health()
            .to_string()
            .contains("if this port has no TLS")
    };
    test_support::until("the health names the cause", names_the_cause).await;
}

#[tokio::test]
async fn the_system_roots_are_loaded_again_after_a_shortage_of_descriptors() {
    const NODE: &str = "REDLOCK_FIFO_NODE";
    const FREE: &str = "REDLOCK_FIFO_FREE_DESCRIPTORS";
    let Ok(url) = env::var(NODE) else {
        let authority = Authority::new("ours");
        let node = Encrypted::start(&authority.sign(&["127.0.0.1"]), &authority, false);
        let other_root = node.files.join("other");
        fs::write(&other_root, Authority::new("other").pem).unwrap();

        // One descriptor is enough to load the file, but not the directory that has our root.
        for free in ["0", "1"] {
            rerun_alone(&[
                (NODE, &node.url("127.0.0.1")),
                (FREE, free),
                ("SSL_CERT_FILE", other_root.to_str().unwrap()),
                ("SSL_CERT_DIR", node.files.to_str().unwrap()),
            ]);
        }
        return;
    };

    let free: u64 = env::var(FREE).unwrap().parse().unwrap();
    let first_unused = fs::File::open("/dev/null").unwrap().as_raw_fd();
    let shortage = Shortage::begin(Resource::Nofile, first_unused as u64 + free);

    let redlock = patient().nodes([&url]).connect_lazy().unwrap();
    let health = || redlock.health().to_string();
    until("an attempt has failed", || !health().contains("connecting")).await;
    assert!(!redlock.health().is_ready());
    drop(shortage);

    // Neither the process nor the first client remembers the failed load.
    connect(patient().nodes([&url])).await;
    until("the first client is ready", || redlock.health().is_ready()).await;
}

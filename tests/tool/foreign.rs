//! How the tool treats another program's keys, on real servers.

use std::time::Duration;

use redlock_fifo::LeaseLost;
use serde_json::{Value, json};
use test_support::{Server, client, servers};

use super::{
    locks::{named, read},
    outcome, start,
};

const NAME: &str = "cart:7";
const CART: &str = r#"{"items":[1]}"#;
const TTL: Duration = Duration::from_secs(600);

fn set(server: &Server, value: &str) {
    server.command(&["SET", NAME, value, "EX", "3600"]);
}

fn revoke(servers: &[Server], options: &[&str]) -> (String, String, Option<i32>) {
    outcome(start(servers, &[&["revoke", NAME], options].concat()))
}

/// Checks that each form of `revoke` is refused, and leaves the key on the first server as it is.
fn assert_refused(servers: &[Server], holder: &str) {
    let stored = || (servers[0].keys(), servers[0].command(&["DUMP", NAME]));
    let before = stored();

    for options in [
        &["--holder", holder][..],
        &["--holder", holder, "--now"],
        &["--now"],
        &[],
    ] {
        let (_, complaint, code) = revoke(servers, options);
        assert_eq!(stored(), before, "{options:?}");
        assert_eq!(code, Some(1), "{options:?}: {complaint}");
        assert!(complaint.contains("--key-prefix"), "{complaint}");
    }
}

#[test]
fn a_foreign_value_is_not_revoked_even_if_it_resembles_ours() {
    let servers = servers(1);
    for value in [
        CART,
        "2001:db8:0:1::1",
        "67e55044-10b1-426f-9247-bb680e5fe0c8",
        "67e55044-10b1-426f-9247-bb680e5fe0c8:shared",
        "67e55044-10b1-426f-9247-bb680e5fe0c8:alice:2027-01-01T05:34:27",
        "67e55044-10b1-426f-9247-bb680e5fe0c8:2001:4860:4860::8888",
        "67e55044-10b1-426f-9247-bb680e5fe0c8:0242ac110002:2027-01-01T05:34:27",
        "taken away by the courier",
        "taken away:67e55044-10b1-426f-9247-bb680e5fe0c8:7",
        "redlock-fifo:shared:7",
    ] {
        set(&servers[0], value);
        assert_refused(&servers, value);
    }
}

#[test]
fn a_foreign_value_is_not_revoked_on_any_number_of_nodes() {
    let servers = servers(3);
    for server in &servers {
        set(server, CART);
        assert_refused(&servers, CART);
    }
}

#[test]
fn a_key_without_an_expiry_is_not_revoked_on_any_number_of_nodes() {
    let servers = servers(3);
    for server in &servers {
        server.command(&["SET", NAME, CART]);
        assert_refused(&servers, CART);
    }
}

#[test]
fn a_hash_is_not_revoked() {
    let servers = servers(1);
    servers[0].command(&["HSET", NAME, "items", "1"]);

    // Redis 6 reports a script's WRONGTYPE as a general error.
    let code = if servers[0].is_redis_6() { 69 } else { 1 };
    assert_eq!(revoke(&servers, &["--now"]).2, Some(code));
    assert_eq!(servers[0].text(&["HGET", NAME, "items"]), "1");
}

#[test]
fn a_script_gets_json_for_a_refusal() {
    for write in ["SET cart:7 item", "SET cart:7 item EX 3600"] {
        let servers = servers(1);
        servers[0].run(write);

        let (told, _, _) = revoke(&servers, &["--json"]);
        let told: Value = serde_json::from_str(&told).expect("JSON");
        let refusal = json!({"name": NAME, "holder_id": null, "revoked": false});
        assert_eq!(told, refusal);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn our_holder_is_revoked_beside_a_foreign_value_on_a_minority() {
    let servers = servers(3);
    set(&servers[0], CART);
    let redlock = client(&servers).await;
    let guard = redlock.lock(NAME, TTL).await.expect("a majority");

    assert_eq!(revoke(&servers, &["--holder", CART]).2, Some(1));
    assert_eq!(revoke(&servers, &[]).2, Some(0));
    assert_eq!(guard.lost().await, LeaseLost::Revoked);
    assert_eq!(servers[0].text(&["GET", NAME]), CART);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_is_not_advised_if_a_node_has_our_holder() {
    let servers = servers(3);
    set(&servers[0], CART);
    let redlock = client(&servers).await;
    let _guard = redlock.lock(NAME, TTL).await.expect("a majority");

    servers[1].kill();
    let (_, complaint, code) = revoke(&servers, &[]);
    assert_eq!(code, Some(1));
    assert!(!complaint.contains("--key-prefix"), "{complaint}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permit_beside_a_foreign_value_is_revoked_only_if_it_is_named() {
    let servers = servers(1);
    set(&servers[0], CART);
    let semaphore = named(&servers, "web-1").await.semaphore(NAME, 2);
    let permit = semaphore.acquire(TTL).await.expect("free");

    assert_eq!(revoke(&servers, &["--holder", CART]).2, Some(1));
    let (_, offer, code) = revoke(&servers, &["--now"]);
    assert_eq!(code, Some(1));
    assert!(!offer.contains("items"), "{offer}");

    assert_eq!(revoke(&servers, &["--holder", "web-1"]).2, Some(0));
    assert_eq!(permit.lost().await, LeaseLost::Revoked);
    assert_eq!(servers[0].text(&["GET", NAME]), CART);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_readers_are_revoked_by_the_value_of_their_key() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let _reader = redlock.lock(NAME, TTL).shared().await.expect("free");

    let (_, complaint, code) = revoke(&servers, &["--holder", "redlock-fifo:shared"]);
    assert_eq!(code, Some(0), "{complaint}");
    assert_eq!(servers[0].text(&["GET", NAME]), "taken away");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_value_is_printed_only_as_json() {
    let servers = servers(1);
    let value = "taken away by the courier";
    set(&servers[0], value);
    let redlock = client(&servers).await;
    let request = redlock.lock(NAME, TTL).wait_forever();
    let _waiter = request.enqueue().await.expect("room");

    for args in [
        &["list"][..],
        &["top"],
        &["doctor"],
        &["show", NAME],
        &["revoke", NAME],
        &["run", NAME, "--no-wait", "--", "true"],
    ] {
        let (told, complaint, _) = outcome(start(&servers, args));
        let printed = told + &complaint;
        assert!(printed.contains("another program"), "{args:?}: {printed}");
        assert!(!printed.contains("taken away"), "{args:?}: {printed}");
    }

    let (shown, _) = read(&servers, &["show", NAME]);
    assert_eq!(shown["holders"][0]["id"], value);
}

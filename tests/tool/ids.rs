//! The ids that an operator copies from `show` to `revoke`, on real servers.

use std::time::Duration;

use redlock_fifo::LeaseLost;
use test_support::{Server, builder, client, connect, servers};

use super::{locks::ask, outcome, start};

const NAME: &str = "nightly";
const TTL: Duration = Duration::from_secs(600);

/// The start of a whole id, which is all that the program prints for people.
pub(super) fn uuid_of(id: &str) -> &str {
    &id[..36]
}

fn shown_ids(servers: &[Server]) -> Vec<String> {
    let (shown, _) = ask(servers, &["show", NAME]);
    let lines = shown.lines().map(str::trim);
    let ids = lines.filter_map(|line| line.strip_prefix("id "));
    ids.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_printed_id_has_no_label_that_a_shell_could_run() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let request = redlock.lock(NAME, TTL).label("x'$(touch ran)'");
    let guard = request.await.expect("free");
    let whole_id = servers[0].text(&["GET", NAME]);
    let uuid = uuid_of(&whole_id);
    assert_eq!(shown_ids(&servers), [uuid]);

    let (told, _) = ask(&servers, &["revoke", NAME, "--holder", uuid]);
    assert!(told.contains(&format!("the lease of {uuid}\n")), "{told}");
    assert_eq!(guard.lost().await, LeaseLost::Revoked);

    let (_, complaint, _) = outcome(start(&servers, &["revoke", NAME, "--holder", &whole_id]));
    let refusal = format!("{uuid} does not hold the lock");
    assert!(complaint.contains(&refusal), "{complaint}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_start_of_an_id_needs_eight_characters() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let guard = redlock.lock(NAME, TTL).await.expect("free");
    let id = servers[0].text(&["GET", NAME]);
    let revoke = |holder| outcome(start(&servers, &["revoke", NAME, "--holder", holder])).2;

    assert_eq!(revoke(&id[..7]), Some(1));
    guard.verify().await.expect("not revoked");

    assert_eq!(revoke(&id[..8]), Some(0));
    assert_eq!(guard.lost().await, LeaseLost::Revoked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_client_name_is_not_mistaken_for_the_start_of_an_id() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let bystander = redlock.lock(NAME, TTL).shared().await.expect("free");
    let client_name = &shown_ids(&servers)[0][..2];
    let named_client = connect(builder(&servers).client_name(client_name)).await;
    let target = named_client
        .lock(NAME, TTL)
        .shared()
        .await
        .expect("no writer");

    let (_, code) = ask(&servers, &["revoke", NAME, "--holder", client_name]);

    assert_eq!(code, Some(0));
    assert_eq!(target.lost().await, LeaseLost::Revoked);
    bystander.verify().await.expect("not revoked");
}

/// Revokes the lock's two holders, and then frees each placeholder by the id that is offered for it.
fn assert_both_can_be_freed(servers: &[Server]) {
    for id in shown_ids(servers) {
        assert_eq!(ask(servers, &["revoke", NAME, "--holder", &id]).1, Some(0));
    }

    let placeholders = shown_ids(servers);
    assert_eq!(placeholders.len(), 2);
    let (_, offer, _) = outcome(start(servers, &["revoke", NAME, "--now"]));
    for id in placeholders {
        assert!(offer.contains(&format!("\n  {id}  ")), "{offer}");
        let (_, code) = ask(servers, &["revoke", NAME, "--now", "--holder", &id]);
        assert_eq!(code, Some(0));
    }
    assert_eq!(shown_ids(servers), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_revoked_readers_are_told_apart() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let _first = redlock.lock(NAME, TTL).shared().await.expect("free");
    let _second = redlock.lock(NAME, TTL).shared().await.expect("no writer");
    assert_both_can_be_freed(&servers);
}

/// The writer's placeholder, `taken away`, is also the start of the permit's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_writer_and_a_revoked_permit_are_told_apart() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    let _writer = redlock.lock(NAME, TTL).await.expect("free");
    let _permit = redlock.semaphore(NAME, 2).acquire(TTL).await.expect("free");
    assert_both_can_be_freed(&servers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_printed_id_still_names_a_holder_whose_majority_includes_a_failed_node() {
    let servers = servers(3);
    servers[0].run("SET nightly data EX 3600");
    let redlock = client(&servers).await;
    let _guard = redlock.lock(NAME, TTL).await.expect("a majority");
    let id = &shown_ids(&servers)[0];

    servers[1].kill();
    let (_, complaint, code) = outcome(start(&servers, &["revoke", NAME, "--holder", id]));
    assert_eq!(code, Some(69), "{complaint}");
    assert_eq!(servers[2].text(&["GET", NAME]), "taken away");
}

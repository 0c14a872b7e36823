//! What only a Redis node can do wrong.

use test_support::Server;

use super::subject::Scripts;
use std::time::Duration;

use super::rig::{Rig, TTL, resource, until};
use crate::{
    error::NodeError,
    holder::{ClientId, HolderId},
    message::{CallParams, Command, Enqueue, Enqueued, Extended, Release, Released, Reply},
    node::{Node, NodeEvent},
    runtime::rng::Rng,
};

#[tokio::test]
async fn an_extension_prolongs_and_never_shortens() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    let (holder, other) = (rig.id(), rig.id());
    rig.enqueue("r", &holder).await.expect("carried out");

    let minute = Duration::from_secs(60);
    assert!(matches!(rig.extend("r", &holder, minute).await, Ok(Extended::Stands { .. })));
    assert!(server.number(&["PTTL", "r"]) > 50_000);
    assert!(matches!(rig.extend("r", &holder, Duration::ZERO).await, Ok(Extended::Stands { .. })));
    assert!(server.number(&["PTTL", "r"]) > 50_000);

    assert_eq!(rig.extend("r", &other, minute).await, Ok(Extended::Gone));
    // Asking about a lease that somebody made endless must not end it.
    server.command(&["PERSIST", "r"]);
    assert!(matches!(rig.extend("r", &holder, Duration::ZERO).await, Ok(Extended::Stands { .. })));
    assert_eq!(server.text(&["GET", "r"]), **holder.text());
}

/// Such an answer would end the connection, and with it what others ask.
#[tokio::test]
async fn a_foreign_value_of_any_length_is_no_reason_to_disconnect() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    server.command(&["SET", "r", &"x".repeat(2 << 20)]);
    let deadline = rig.params().deadline;
    let report = rig.node.inspect(&resource("r"), deadline).await;
    let (holder, _) = report.expect("answered").value.holder.expect("held");
    assert_eq!(holder, "x".repeat(1024));
    assert_eq!(rig.node.incarnation().expect("up").epoch, 1);
}

#[tokio::test]
async fn a_batch_is_one_command_and_answers_in_order() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    rig.enqueue("b", &rig.id()).await.expect("carried out");
    let before = server.commandstats()["evalsha"];
    let batch: Vec<_> = ["a", "b", "c"].map(|name| rig.ask(name, &rig.id())).into();
    let answer = rig.node.enqueue(&batch, rig.params()).await.expect("carried out");
    assert!(matches!(
        answer.value[..],
        [Enqueued::Voted { .. }, Enqueued::Waiting { .. }, Enqueued::Voted { .. }]
    ));
    let releases: Vec<_> = batch
        .iter()
        .map(|ask| Release { resource: ask.resource.clone(), id: ask.id.clone(), is_final: true })
        .collect();
    let answer = rig.node.release(&releases, rig.params()).await.expect("carried out");
    assert_eq!(answer.value, [Released::Vote, Released::Ticket, Released::Vote]);
    assert_eq!(server.commandstats()["evalsha"], before + 2);
}

#[tokio::test]
async fn a_node_that_is_dropped_leaves_no_connection() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    let clients = || server.text(&["CLIENT", "LIST"]).lines().count();
    assert_eq!(clients(), 2);
    drop(rig);
    until(|| async { clients() == 1 }).await;
}

#[tokio::test]
async fn a_call_that_is_never_polled_sends_nothing() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    drop(rig.node.enqueue(&[rig.ask("r", &rig.id())], rig.params()));
    let inspection = rig.node.inspect(&resource("r"), rig.params().deadline);
    inspection.await.expect("carried out");
    assert_eq!(server.keys(), [""; 0]);
}

/// Else it would stay for ever, if nobody asked for the name again.
#[tokio::test]
async fn c1_a_queue_that_somebody_deleted_has_an_end_when_it_comes_back() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    let (holder, waiter, next) = (rig.id(), rig.id(), rig.id());
    for id in [&holder, &waiter] {
        rig.enqueue("r", id).await.expect("carried out");
    }
    let keys = ["{r}:redlock-fifo:queue", "{r}:redlock-fifo:waiters"];
    server.command(&["PEXPIRE", keys[1], "60000"]);
    server.command(&["DEL", keys[0]]);
    rig.enqueue("r", &next).await.expect("carried out");
    for key in keys {
        assert!(server.number(&["PTTL", key]) > 0, "{key}");
    }
}

/// How many commands the scripts run on the server. They are most of what a lock costs it.
#[tokio::test]
async fn a_free_lock_and_a_handoff_run_few_commands_on_the_server() {
    let server = Server::start();
    let mut rig = Rig::open(&server.url()).up().await;
    let commands = || -> u64 {
        let calls = server.commandstats().into_iter();
        // The connection that asks is counted as well: it names its driver, which servers know since Redis 7.2.
        // Redis 6 counts the attempt.
        let asked = ["evalsha", "info", "client|setinfo", "client|setname", "client"];
        let inner = calls.filter(|(name, _)| !asked.contains(&name.as_str()));
        inner.map(|(_, calls)| calls).sum()
    };
    let mut other = Rig::open(&server.url()).up().await;
    let (first, holder, waiter, stranger) = (rig.id(), rig.id(), rig.id(), other.id());
    // The counter starts with it.
    rig.enqueue("r", &first).await.expect("carried out");
    rig.release("r", &first).await.expect("carried out");
    let mut before = commands();
    let mut spent = || {
        let now = commands();
        now - std::mem::replace(&mut before, now)
    };
    rig.enqueue("r", &holder).await.expect("carried out");
    assert_eq!(spent(), 5, "a free lock");
    let waiting = rig.enqueue("r", &waiter).await;
    assert!(matches!(waiting, Ok(Enqueued::Waiting { .. })), "{waiting:?}");
    assert!(spent() <= 11, "the first request for a held lock");
    other.enqueue("r", &stranger).await.expect("carried out");
    assert!(spent() <= 12, "the first request behind a waiter");
    for (from, to) in [(&holder, &waiter), (&waiter, &stranger)] {
        assert_eq!(rig.release("r", from).await, Ok(Released::Vote));
        assert_eq!(spent(), 11, "a handoff within one client, then one to another");
        let told = if to == &waiter { &mut rig } else { &mut other };
        assert_eq!(told.event().await, NodeEvent::Up);
        assert!(matches!(told.event().await, NodeEvent::Voted { id, .. } if id == **to.text()));
        told.extend("r", to, TTL).await.expect("carried out");
        assert_eq!(spent(), 5, "the extension that follows, unless it is released before");
    }
    assert_eq!(other.release("r", &stranger).await, Ok(Released::Vote));
    assert_eq!(spent(), 4, "a release that nobody waits for");
}

/// Otherwise, nodes that disagree about a subscription would give different counters, and the lease would need fencing.
#[tokio::test]
async fn a_handoff_that_nobody_hears_counts_once() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    let gone = HolderId::new(Rng.uuid(), &ClientId::new(Rng.uuid(), "gone"), 0);
    let holder = rig.id();
    rig.enqueue("r", &holder).await.expect("carried out");
    let before = rig.enqueue("r", &gone).await.expect("carried out").counter();
    rig.release("r", &holder).await.expect("carried out");
    assert_eq!(server.text(&["GET", "{r}:redlock-fifo:seq"]), (before + 1).to_string());
    assert!(server.number(&["PTTL", "r"]) <= 400);
}

#[tokio::test]
async fn s2_a_counter_is_kept_until_the_clock_has_passed_it() {
    let (server, key) = (Server::start(), "{r}:redlock-fifo:seq");
    let (rig, start) = (Rig::open(&server.url()).up().await, 1 << 50);
    let hour_ahead = (start + 3_600_000_000_u64).to_string();
    for id in [rig.id(), rig.id().shared()] {
        server.command(&["FLUSHALL"]);
        server.command(&["SET", key, &hour_ahead, "EX", "100"]);
        let ask = Enqueue {
            resource: resource("r"),
            id,
            number: None,
            ttl: TTL,
            room: None,
            gives_back: false,
        };
        rig.node.enqueue(&[ask], CallParams { start, ..rig.params() }).await.expect("answered");
        assert!(server.number(&["TTL", key]) > 3600);
    }
}

/// A client that has just lost all its connections knows no clock.
#[tokio::test]
async fn s2_a_handoff_starts_a_missing_counter_from_the_clock_of_the_node_if_the_client_names_none()
{
    let (server, key) = (Server::start(), "{r}:redlock-fifo:seq");
    let rig = Rig::open(&server.url()).up().await;
    let (holder, waiter) = (rig.id(), rig.id());
    let token = rig.enqueue("r", &holder).await.expect("carried out").counter();
    rig.enqueue("r", &waiter).await.expect("carried out");
    server.command(&["DEL", key]);
    let release = Release { resource: resource("r"), id: holder, is_final: true };
    rig.node.release(&[release], CallParams { start: 0, ..rig.params() }).await.expect("answered");
    assert!(server.text(&["GET", key]).parse::<u64>().expect("a counter") > token - 1_000_000);
}

#[tokio::test]
async fn a_command_that_fails_leaves_no_vote_and_spares_the_rest_of_its_batch() {
    let server = Server::start();
    let rig = Rig::open(&server.url()).up().await;
    server.command(&["SET", "{r}:redlock-fifo:seq", "junk"]);
    server.command(&["RPUSH", "s", "x"]);
    let batch = ["r", "s", "t"].map(|name| Command::Enqueue(rig.ask(name, &rig.id())));
    let replies = rig.node.call(&batch, rig.params()).await.expect("answered").value;
    assert_eq!(replies[..2], [Err(NodeError::Refused("ERR".into())), Err(NodeError::NotALock)]);
    assert!(matches!(replies[2], Ok(Reply::Enqueued(Enqueued::Voted { .. }))));
    assert_eq!(server.number(&["EXISTS", "r"]), 0);
}

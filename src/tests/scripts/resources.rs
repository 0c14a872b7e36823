//! What `resources` must do on every node, and what can stand between the names on a server.

use test_support::Server;

use super::{
    rig::Rig,
    subject::{Subject, TTL, on_both, resource},
};
use crate::{
    error::{NodeError, WrongServer},
    message::Enqueue,
    node::Node,
};

on_both!(
    what_is_held_or_waited_for_is_named,
    a_name_keeps_its_tag_and_its_prefix,
    what_other_clients_lock_is_not_found,
);

async fn ask(s: &Subject, name: &str) {
    let ask = Enqueue { resource: resource(name), ..s.ask(&s.id()) };
    s.enqueue(&ask).await;
}

async fn what_is_held_or_waited_for_is_named(s: Subject) {
    assert_eq!(s.resources("").await, [""; 0]);
    let (holder, waiter) = (s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    assert_eq!(s.resources("").await, ["r"]);
    // The waiter alone: as long as nobody asks, it does not get what is deleted.
    s.delete("r");
    assert_eq!(s.resources("").await, ["r"]);
    s.release(&waiter).await;
    // Only the counter is left.
    assert_eq!(s.resources("").await, [""; 0]);
    assert!(s.inspect().await.seq.is_some());
}

async fn a_name_keeps_its_tag_and_its_prefix(s: Subject) {
    for name in ["app:a b", "app:{tag}ä*", "app:[x]?", "other", "{app:}x"] {
        ask(&s, name).await;
    }
    let all = ["app:[x]?", "app:a b", "app:{tag}ä*", "other", "{app:}x"];
    assert_eq!(s.resources("").await, all);
    assert_eq!(s.resources("app:").await, all[..3]);
    assert_eq!(s.resources("app:[").await, all[..1]);
    assert_eq!(s.resources("*").await, [""; 0]);
}

async fn what_other_clients_lock_is_not_found(s: Subject) {
    assert!(s.set_nx("theirs", "somebody else", TTL));
    assert_eq!(s.resources("").await, [""; 0]);
}

#[tokio::test]
async fn names_are_found_in_steps_among_many_other_keys() {
    let s = Subject::redis().await;
    let names: Vec<String> =
        (0..300).map(|place| format!("{place:03}{}", "n".repeat(4000))).collect();
    for name in &names {
        ask(&s, name).await;
    }
    s.fill(20_000);
    let first = s.node.resources("", 0, s.params().deadline).await.expect("carried out").value;
    assert!(first.next.is_some() && first.locks.len() < names.len(), "{}", first.locks.len());
    assert_eq!(s.resources("").await, names);
}

#[tokio::test]
async fn a_user_without_the_right_to_scan_is_told_so_and_stays_connected() {
    let server = Server::start();
    let user = ["ACL", "SETUSER", "lock", "on", ">secret", "~*", "&*", "+@all", "-scan"];
    server.command(&user);
    let url = server.url() + "?user=lock&pass=secret";
    let rig = Rig::open(&url).up().await;
    let refused = rig.node.resources("", 0, rig.params().deadline).await.map(|answer| answer.value);
    let right = "scan".to_owned();
    assert_eq!(refused, Err(NodeError::WrongServer(WrongServer::MissingRights { right })));
    rig.enqueue("r", &rig.id()).await.expect("still connected");
}

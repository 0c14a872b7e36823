//! What `take_away` must do on every node, and what values may stand on a server.

use std::time::Duration;

use super::subject::{Subject, TTL, on_both};

on_both!(
    another_value_takes_the_place_of_the_holder_until_its_ttl_is_over,
    a_lock_that_is_deleted_goes_to_the_first_that_asks,
    a_lease_that_began_meanwhile_is_left_alone,
);

async fn another_value_takes_the_place_of_the_holder_until_its_ttl_is_over(s: Subject) {
    let (holder, waiter) = (s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    assert!(s.take_away("r", holder.text(), false).await);
    let report = s.inspect().await;
    let (value, left) = report.holder.expect("still there");
    assert_eq!(value, "taken away");
    assert!(left.is_some_and(|left| left > TTL - Duration::from_secs(5) && left <= TTL));
    assert_eq!(s.line().await, [&**waiter.text()]);
    assert!(!s.take_away("r", holder.text(), false).await, "it was done");
}

async fn a_lock_that_is_deleted_goes_to_the_first_that_asks(s: Subject) {
    let (holder, waiter) = (s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    assert!(s.take_away("r", holder.text(), true).await);
    assert_eq!(s.holder().await, None);
    s.join(&waiter).await;
    assert_eq!(s.holder().await.as_deref(), Some(&**waiter.text()));
}

async fn a_lease_that_began_meanwhile_is_left_alone(s: Subject) {
    let (before, holder) = (s.id(), s.id());
    assert!(!s.take_away("r", before.text(), true).await, "nobody has it");
    s.join(&holder).await;
    for at_once in [false, true] {
        assert!(!s.take_away("r", before.text(), at_once).await);
        assert_eq!(s.holder().await.as_deref(), Some(&**holder.text()));
    }
}

#[tokio::test]
async fn a_lock_is_taken_away_from_its_holder_on_a_server_without_memory() {
    let s = Subject::redis().await;
    let holder = s.id();
    s.join(&holder).await;
    s.server().command(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(s.take_away("r", holder.text(), false).await);
    assert_eq!(s.holder().await.as_deref(), Some("taken away"));
}

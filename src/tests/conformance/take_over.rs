//! What taking over a handed lease must do on every node.

use std::time::Duration;

use super::subject::{Subject, TTL, on_both};
use crate::{
    holder::HolderId,
    message::{Enqueue, Enqueued, Released},
};

on_both!(
    s9_the_next_holder_has_the_vote_of_the_one_before_for_its_own_ttl,
    s9_one_of_several_has_it,
    s9_nobody_takes_what_is_not_there,
    c3_who_takes_over_has_no_place_in_line_any_more,
);

fn taking(s: &Subject, id: &HolderId, before: &HolderId) -> Enqueue {
    // As on a node where the holder before stood under its other id.
    let before = before.without_channel().text().clone();
    Enqueue { before: Some(before), ttl: TTL / 2, ..s.ask(id) }
}

async fn s9_the_next_holder_has_the_vote_of_the_one_before_for_its_own_ttl(s: Subject) {
    let (holder, next, waiter) = (s.id(), s.id(), s.id());
    let seq = s.join(&holder).await;
    s.join(&waiter).await;
    for again in [false, true] {
        let taken = s.enqueue(&taking(&s, &next, &holder)).await;
        let Enqueued::Voted { seq: counter, left, outranked: false } = taken else {
            panic!("{taken:?}");
        };
        assert!(counter > seq, "again: {again}");
        assert!(left <= TTL / 2 && left > TTL / 2 - Duration::from_secs(3), "{left:?}");
        assert_eq!(s.holder().await.as_deref(), Some(&**next.text()));
        assert_eq!(s.line().await, [&**waiter.text()]);
    }
}

async fn s9_one_of_several_has_it(s: Subject) {
    let (holder, next, late) = (s.id(), s.id(), s.id());
    s.join(&holder).await;
    assert!(matches!(s.enqueue(&taking(&s, &next, &holder)).await, Enqueued::Voted { .. }));
    let refused = s.enqueue(&taking(&s, &late, &holder)).await;
    assert!(matches!(refused, Enqueued::Full { waiting: 0, .. }), "{refused:?}");
    assert_eq!(s.holder().await.as_deref(), Some(&**next.text()));
    assert_eq!(s.line().await, [""; 0]);
}

async fn c3_who_takes_over_has_no_place_in_line_any_more(s: Subject) {
    let (holder, next) = (s.id(), s.id());
    s.join(&holder).await;
    s.join(&next).await;
    assert!(matches!(s.enqueue(&taking(&s, &next, &holder)).await, Enqueued::Voted { .. }));
    assert_eq!(s.line().await, [""; 0]);
    assert_eq!(s.release(&next).await, Released::Vote);
    assert_eq!(s.holder().await, None);
}

async fn s9_nobody_takes_what_is_not_there(s: Subject) {
    let (holder, next) = (s.id(), s.id());
    let refused = s.enqueue(&taking(&s, &next, &holder)).await;
    assert!(matches!(refused, Enqueued::Full { waiting: 0, .. }), "{refused:?}");
    assert_eq!(s.holder().await, None);
}

//! What shared votes must do on every node.

use std::time::Duration;

use super::subject::{LEASE, Scripts, Subject, TTL, on_both};
use crate::{
    holder::HolderId,
    message::{Enqueue, Enqueued, Extended, Released},
    tests::SHARED,
};

on_both!(
    s6_the_key_lasts_as_long_as_the_longest_vote,
    s6_a_short_place_in_line_does_not_end_the_list_of_readers,
    s7_a_late_repair_does_not_bring_back_the_token_of_a_writer,
    f5_readers_up_to_the_next_writer_are_admitted_together,
    f3_a_reader_is_told_when_the_place_of_the_writer_ahead_ends,
    l5_a_repair_joins_past_a_waiting_writer,
    a_vote_that_was_taken_away_is_not_repaired,
    f5_the_reader_that_one_call_cannot_admit_is_told_to_ask,
    votes_from_before_a_deletion_do_not_come_back,
);

async fn has_vote(s: &Subject, id: &HolderId) -> bool {
    s.extend(id, Duration::ZERO, 0, false).await != Extended::Gone
}

async fn s6_the_key_lasts_as_long_as_the_longest_vote(s: Subject) {
    let (long, short) = (s.id().shared(), s.id().shared());
    s.enqueue(&Enqueue { ttl: TTL * 10, ..s.ask(&long) }).await;
    s.join(&short).await;
    let left = async || s.inspect().await.holder.and_then(|(_, left)| left).expect("held");
    assert!(left().await > TTL * 5);
    assert_eq!(s.release(&long).await, Released::Vote);
    assert!(left().await <= TTL);
    assert!(!s.set_nx("r", "foreign", TTL));
    assert_eq!(s.release(&short).await, Released::Vote);
    assert_eq!(s.holder().await, None);
}

async fn s6_a_short_place_in_line_does_not_end_the_list_of_readers(s: Subject) {
    let reader = s.id().shared();
    s.enqueue(&Enqueue { ttl: TTL * 10, ..s.ask(&reader) }).await;
    s.join(&s.id()).await;
    s.later(50_000);
    assert!(has_vote(&s, &reader).await);
}

async fn s7_a_late_repair_does_not_bring_back_the_token_of_a_writer(s: Subject) {
    let (late, writer) = (s.id().shared(), s.id());
    let token = s.join(&late).await;
    s.release(&late).await;
    let written = s.join(&writer).await;
    s.release(&writer).await;
    s.extend(&late, TTL, token, true).await;
    assert!(s.join(&s.id().shared()).await > written);
}

async fn f5_readers_up_to_the_next_writer_are_admitted_together(mut s: Subject) {
    let ids = [s.id(), s.id().shared(), s.id().shared(), s.id(), s.id().shared()];
    for id in &ids {
        s.join(id).await;
    }
    s.release(&ids[0]).await;
    assert_eq!([s.told().await.0, s.told().await.0], [&**ids[1].text(), &**ids[2].text()]);
    assert_eq!(s.line().await, [&**ids[3].text(), &**ids[4].text()]);
    assert_eq!(s.release(&ids[3]).await, Released::Ticket);
    assert_eq!(s.inspect().await.readers.len(), 3);
}

async fn f3_a_reader_is_told_when_the_place_of_the_writer_ahead_ends(s: Subject) {
    s.join(&s.id().shared()).await;
    s.join(&s.id()).await;
    let answer = s.enqueue(&s.ask(&s.id().shared())).await;
    let Enqueued::Waiting { ahead: 1, holder_ttl: Some(left), .. } = answer else {
        panic!("{answer:?}");
    };
    assert!(left <= LEASE, "{left:?}");
}

async fn l5_a_repair_joins_past_a_waiting_writer(s: Subject) {
    let (holder, writer) = (s.id().shared(), s.id());
    s.join(&s.id().shared()).await;
    s.join(&writer).await;
    assert!(matches!(s.extend(&holder, TTL, 0, true).await, Extended::Stands { .. }));
    assert_eq!(s.line().await, [&**writer.text()]);
}

async fn a_vote_that_was_taken_away_is_not_repaired(s: Subject) {
    let reader = s.id().shared();
    let token = s.join(&reader).await;
    assert!(s.take_away("r", reader.text(), false).await);
    assert!(s.take_away("r", &s.inspect().await.readers[0].0, false).await, "once more");
    assert!(matches!(s.extend(&reader, TTL, token, true).await, Extended::InLine { .. }));
    assert!(!s.set_nx("r", "foreign", TTL));
}

async fn f5_the_reader_that_one_call_cannot_admit_is_told_to_ask(mut s: Subject) {
    let (writer, last) = (s.id(), s.id().shared());
    s.join(&writer).await;
    let readers: Vec<_> = (0..1000).map(|_| s.ask(&s.id().shared().without_channel())).collect();
    s.node.enqueue(&readers, s.params()).await.expect("carried out");
    s.join(&last).await;
    s.release(&writer).await;
    assert_eq!(s.told().await, (last.text().to_string(), 0, 0));
    assert!(matches!(s.enqueue(&s.ask(&last)).await, Enqueued::Voted { .. }));
}

async fn votes_from_before_a_deletion_do_not_come_back(s: Subject) {
    let (before, after) = (s.id().shared(), s.id().shared());
    s.join(&before).await;
    s.delete("r");
    s.join(&after).await;
    assert!(!has_vote(&s, &before).await);
    s.release(&after).await;
    assert_eq!(s.holder().await, None);
}

#[tokio::test]
async fn s6_the_key_stays_when_the_list_of_readers_is_deleted() {
    let s = Subject::redis().await;
    s.join(&s.id().shared()).await;
    s.delete("{r}:redlock-fifo:waiters");
    let next = s.id().shared();
    s.join(&next).await;
    s.release(&next).await;
    assert_eq!(s.holder().await.as_deref(), Some(SHARED));
}

#[tokio::test]
async fn l6_readers_are_renewed_and_released_on_a_full_server() {
    let s = Subject::redis().await;
    let (first, second) = (s.id().shared(), s.id().shared());
    let token = s.join(&first).await;
    s.join(&second).await;
    s.server().command(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(matches!(s.extend(&first, TTL * 2, token, false).await, Extended::Stands { .. }));
    assert_eq!(s.release(&first).await, Released::Vote);
    assert!(has_vote(&s, &second).await);
    let joined = s.node.enqueue(&[s.ask(&s.id().shared())], s.params()).await;
    assert!(joined.is_err(), "new readers would starve the writers, who cannot get in line");
}

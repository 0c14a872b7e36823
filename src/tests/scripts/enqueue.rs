//! What `enqueue` must do on every node.

use std::time::Duration;

use super::subject::{LEASE, Scripts, Subject, TTL, on_both, only};
use crate::message::{CallParams, Enqueue, Enqueued, Released};

on_both!(
    a_free_resource_is_granted_for_the_full_ttl,
    a_newcomer_never_passes_a_waiter,
    a_repeated_first_request_keeps_its_number,
    tickets_are_served_by_number_not_by_arrival,
    a_full_line_takes_nobody_in,
    without_room_there_is_a_vote_or_nothing,
    a_keep_alive_keeps_a_waiter_and_silence_drops_it,
    all_dead_waiters_are_dropped_together,
    a_vote_that_expired_comes_back_with_its_number,
    a_vote_that_is_given_back_passes_on_and_the_place_is_kept,
    a_vote_that_is_given_back_where_nobody_waits_is_given_again,
    who_gives_back_without_a_number_takes_nothing,
    a_waiter_with_a_vote_is_told_who_comes_before,
    a_key_of_another_client_holds,
    a_counter_starts_from_the_clock_that_the_client_names_and_again_when_it_is_old,
);

fn numbered(ask: Enqueue, number: u64) -> Enqueue {
    Enqueue { number: Some(number), ..ask }
}

async fn a_free_resource_is_granted_for_the_full_ttl(s: Subject) {
    let id = s.id();
    let standing = s.enqueue(&s.ask(&id)).await;
    assert!(matches!(standing, Enqueued::Voted { left: TTL, outranked: false, .. }));
    assert_eq!(s.holder().await, Some(id.text().to_string()));
}

async fn a_newcomer_never_passes_a_waiter(s: Subject) {
    let (holder, waiter, newcomer) = (s.id(), s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    s.later(TTL.as_millis() as u64 / 3);
    s.join(&waiter).await;
    s.later(TTL.as_millis() as u64 / 3);
    s.join(&waiter).await;
    s.later(TTL.as_millis() as u64 / 3 + 100);
    // The holder's key has expired; nobody has passed the vote on yet.
    let standing = s.enqueue(&s.ask(&newcomer)).await;
    assert!(matches!(standing, Enqueued::Waiting { ahead: 0, .. }), "{standing:?}");
    assert_eq!(s.holder().await, Some(waiter.text().to_string()));
}

async fn a_repeated_first_request_keeps_its_number(s: Subject) {
    let (holder, waiter, other) = (s.id(), s.id(), s.id());
    s.join(&holder).await;
    let number = s.join(&waiter).await;
    s.join(&other).await;
    assert_eq!(s.join(&waiter).await, number);
}

async fn tickets_are_served_by_number_not_by_arrival(s: Subject) {
    let (holder, first, second) = (s.id(), s.id(), s.id());
    let base = s.join(&holder).await;
    s.enqueue(&numbered(s.ask(&second), base + 20)).await;
    s.enqueue(&numbered(s.ask(&first), base + 10)).await;
    assert_eq!(s.line().await, [first.text().to_string(), second.text().to_string()]);
    // Whoever asks from now on gets a higher number than those that were agreed.
    assert!(s.join(&s.id()).await > base + 20);
}

async fn a_full_line_takes_nobody_in(s: Subject) {
    let (holder, waiter, late) = (s.id(), s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    let ask = Enqueue { room: Some(1), ..s.ask(&late) };
    let standing = s.enqueue(&ask).await;
    assert!(matches!(standing, Enqueued::Full { waiting: 1, holder_ttl: Some(_) }));
    s.release(&waiter).await;
    assert!(matches!(s.enqueue(&ask).await, Enqueued::Waiting { ahead: 0, .. }));
}

async fn without_room_there_is_a_vote_or_nothing(s: Subject) {
    let (holder, other) = (s.id(), s.id());
    let ask = |id| Enqueue { room: Some(0), ..s.ask(id) };
    assert!(matches!(s.enqueue(&ask(&holder)).await, Enqueued::Voted { .. }));
    assert!(matches!(s.enqueue(&ask(&other)).await, Enqueued::Full { waiting: 0, .. }));
    assert!(s.line().await.is_empty());
}

async fn a_keep_alive_keeps_a_waiter_and_silence_drops_it(s: Subject) {
    let (holder, waiter) = (s.id(), s.id());
    s.join(&holder).await;
    let number = s.join(&waiter).await;
    for _ in 0..2 {
        s.later(LEASE.as_millis() as u64 - 500);
        let standing = s.enqueue(&numbered(s.ask(&waiter), number)).await;
        assert!(matches!(standing, Enqueued::Waiting { .. }), "{standing:?}");
    }
    s.later(LEASE.as_millis() as u64 + 500);
    s.join(&s.id()).await;
    assert!(!s.line().await.contains(&waiter.text().to_string()));
}

async fn all_dead_waiters_are_dropped_together(s: Subject) {
    s.join(&s.id()).await;
    for _ in 0..5 {
        s.join(&s.id()).await;
    }
    s.later(LEASE.as_millis() as u64 + 100);
    let living = s.id();
    let standing = s.enqueue(&s.ask(&living)).await;
    assert!(matches!(standing, Enqueued::Waiting { ahead: 0, .. }), "{standing:?}");
}

async fn a_vote_that_expired_comes_back_with_its_number(s: Subject) {
    let (holder, waiter, other) = (s.id(), s.id(), s.id());
    s.join(&holder).await;
    let number = s.join(&waiter).await;
    s.release(&holder).await;
    assert_eq!(s.holder().await, Some(waiter.text().to_string()));
    let later = s.join(&other).await;
    s.later(LEASE.as_millis() as u64 + 100);
    s.enqueue(&numbered(s.ask(&other), later)).await;
    assert_eq!(s.holder().await, Some(other.text().to_string()));
    s.enqueue(&numbered(s.ask(&waiter), number)).await;
    assert_eq!(s.line().await, [waiter.text().to_string()]);
}

async fn a_vote_that_is_given_back_passes_on_and_the_place_is_kept(s: Subject) {
    let (early, late) = (s.id(), s.id());
    let seq = s.join(&late).await;
    s.enqueue(&numbered(s.ask(&early), seq - 1)).await;
    let back = Enqueue { gives_back: true, ..numbered(s.ask(&late), seq) };
    // However often.
    for _ in 0..2 {
        let standing = s.enqueue(&back).await;
        assert!(matches!(standing, Enqueued::Waiting { ahead: 0, .. }), "{standing:?}");
        assert_eq!(s.holder().await, Some(early.text().to_string()));
        assert_eq!(s.line().await, [late.text().to_string()]);
    }
}

async fn a_vote_that_is_given_back_where_nobody_waits_is_given_again(s: Subject) {
    let id = s.id();
    let seq = s.join(&id).await;
    let back = Enqueue { gives_back: true, ..numbered(s.ask(&id), seq) };
    let again = s.enqueue(&back).await;
    assert!(matches!(again, Enqueued::Voted { seq: next, .. } if next > seq), "{again:?}");
}

/// Who waits outside of the line leaves what it gives back to others, a free place in line as well (L1).
async fn who_gives_back_without_a_number_takes_nothing(s: Subject) {
    let (id, other) = (s.id(), s.id());
    for waits in [false, true] {
        s.join(&id).await;
        if waits {
            s.join(&other).await;
        }
        let back = Enqueue { gives_back: true, ..s.ask(&id) };
        let told = s.enqueue(&back).await;
        assert!(matches!(told, Enqueued::Full { waiting: 0, .. }), "{told:?}");
        assert_eq!(s.holder().await, waits.then(|| other.text().to_string()));
        assert!(s.line().await.is_empty());
    }
}

async fn a_waiter_with_a_vote_is_told_who_comes_before(s: Subject) {
    let (early, late) = (s.id(), s.id());
    let seq = s.join(&late).await;
    let mine = |standing| matches!(standing, Enqueued::Voted { outranked: false, .. });
    assert!(mine(s.enqueue(&numbered(s.ask(&late), seq)).await));
    s.enqueue(&numbered(s.ask(&early), seq - 1)).await;
    assert!(!mine(s.enqueue(&numbered(s.ask(&late), seq)).await));
}

async fn a_key_of_another_client_holds(s: Subject) {
    assert!(s.set_nx("r", "abcde", Duration::from_secs(3)));
    let waiter = s.id();
    let number = s.join(&waiter).await;
    assert_eq!(s.holder().await, Some("abcde".to_owned()));
    s.later(3100);
    let standing = s.enqueue(&numbered(s.ask(&waiter), number)).await;
    assert!(matches!(standing, Enqueued::Voted { .. }), "{standing:?}");
    assert!(!s.set_nx("r", "fghij", Duration::from_secs(3)));
}

/// So it is with real clients. On a server, these calls are answered before anything but the free lock is looked at.
async fn a_counter_starts_from_the_clock_that_the_client_names_and_again_when_it_is_old(
    s: Subject,
) {
    let start = 1 << 51;
    let minute = 60_000_000;
    let lock = async |start| {
        let params = CallParams { start, ..s.params() };
        let ask = s.ask(&s.id());
        let Enqueued::Voted { seq, left: TTL, outranked: false } =
            only(s.node.enqueue(std::slice::from_ref(&ask), params).await)
        else {
            panic!("not free");
        };
        assert_eq!(s.holder().await, Some(ask.id.text().to_string()));
        assert_eq!(s.release(&ask.id).await, Released::Vote);
        assert_eq!(s.holder().await, None);
        seq
    };
    assert_eq!(lock(start).await, start);
    assert_eq!(lock(start + 5).await, start + 1);
    assert_eq!(lock(start + minute).await, start + 2);
    assert_eq!(lock(start + minute + 10).await, start + minute + 10);
    // It is kept for as long from then on.
    s.later(30_000);
    assert_eq!(s.holder().await, None);
    assert_eq!(lock(start + minute + 11).await, start + minute + 11);
}

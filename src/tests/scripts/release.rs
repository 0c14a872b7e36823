//! What `release` must do on every node.

use std::time::Duration;

use super::{
    rig::until,
    subject::{LEASE, Scripts, Subject, on_both, resource},
};
use crate::{
    holder::{ClientId, HolderId},
    message::{CallParams, Enqueue, Enqueued, Release, Released},
    runtime::rng::Rng,
};

on_both!(
    a_release_hands_over_and_tells,
    a_release_twice_or_of_another_is_harmless,
    a_waiter_leaves,
    a_dead_head_is_passed_over,
    s1_a_late_release_passes_no_vote_to_a_place_that_has_ended,
    a_late_release_that_nobody_hears_counts_once,
    a_vote_that_nobody_heard_of_is_short,
    the_waiters_of_a_process_that_does_not_hear_end_together,
    a_waiter_behind_many_of_other_dead_processes_is_told_to_look,
    nothing_but_the_counter_is_left,
);

async fn a_release_hands_over_and_tells(mut s: Subject) {
    let (holder, waiter) = (s.id(), s.id());
    let seq = s.join(&holder).await;
    let Enqueued::Waiting { waiter_end, number, .. } = s.enqueue(&s.ask(&waiter)).await else {
        panic!("not waiting");
    };
    assert_eq!(s.release(&holder).await, Released::Vote);
    let (id, told_end, told_seq) = s.told().await;
    assert_eq!((id.as_str(), told_end), (&**waiter.text(), waiter_end));
    assert!(told_seq > number && number > seq);
    let (held, left) = s.inspect().await.holder.expect("handed over");
    assert_eq!(held, **waiter.text());
    assert!(left.is_some_and(|left| left <= LEASE));
}

async fn a_release_twice_or_of_another_is_harmless(s: Subject) {
    let (holder, other) = (s.id(), s.id());
    s.join(&holder).await;
    assert_eq!(s.release(&other).await, Released::Nothing);
    assert_eq!(s.holder().await, Some(holder.text().to_string()));
    assert_eq!(s.release(&holder).await, Released::Vote);
    s.join(&other).await;
    assert_eq!(s.release(&holder).await, Released::Nothing);
    assert_eq!(s.holder().await, Some(other.text().to_string()));
}

async fn a_waiter_leaves(s: Subject) {
    let (holder, waiter) = (s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    assert_eq!(s.release(&waiter).await, Released::Ticket);
    assert!(s.line().await.is_empty());
    assert_eq!(s.holder().await, Some(holder.text().to_string()));
}

async fn a_dead_head_is_passed_over(s: Subject) {
    let (holder, dead, living) = (s.id(), s.id(), s.id());
    s.join(&holder).await;
    s.join(&dead).await;
    s.later(LEASE.as_millis() as u64 - 500);
    s.join(&living).await;
    s.later(1000);
    s.release(&holder).await;
    assert_eq!(s.holder().await, Some(living.text().to_string()));
}

/// Queues `head` and `living`, and runs a release after its deadline, when the place of `head` has expired. Returns the
/// number of `living`.
async fn release_late(s: &Subject, head: &HolderId, living: &HolderId) -> u64 {
    let holder = s.id();
    let late = CallParams { deadline: s.after(0), start: 1 << 50, ..s.params() };
    s.join(&holder).await;
    let (first, number) = (Some(s.join(head).await), s.join(living).await);
    let brief = CallParams { waiter_ttl: Duration::from_millis(100), ..s.params() };
    s.node.enqueue(&[Enqueue { number: first, ..s.ask(head) }], brief).await.expect("kept");
    let waiter_end = s.inspect().await.line[0].waiter_end;
    until(|| async { s.inspect().await.clock > waiter_end }).await;
    let release = Release { resource: resource("r"), id: holder, is_final: true };
    // The client has stopped waiting for the answer, but the node runs the command before the next one.
    let _ = s.node.release(&[release], late).await;
    number
}

async fn a_late_release_that_nobody_hears_counts_once(s: Subject) {
    let living = s.id();
    let number = release_late(&s, &HolderId::new(Rng.uuid(), &gone(), 0), &living).await;
    assert_eq!(s.holder().await, Some(living.text().to_string()));
    assert_eq!(s.inspect().await.seq, Some(number + 1));
}

/// A release that did not read the clock would announce a vote that has already expired.
async fn s1_a_late_release_passes_no_vote_to_a_place_that_has_ended(s: Subject) {
    let living = s.id();
    release_late(&s, &s.id(), &living).await;
    assert_eq!((s.holder().await, s.line().await), (Some(living.text().to_string()), vec![]));
}

/// A client of the same kind that is gone: its channel has no listener.
fn gone() -> ClientId {
    ClientId::new(Rng.uuid(), "gone")
}

async fn a_vote_that_nobody_heard_of_is_short(s: Subject) {
    let holder = s.id();
    let gone = HolderId::new(Rng.uuid(), &gone(), 0);
    s.join(&holder).await;
    s.join(&gone).await;
    s.release(&holder).await;
    let (held, left) = s.inspect().await.holder.expect("handed over");
    assert_eq!(held, **gone.text());
    assert!(left.is_some_and(|left| left <= s.params().unheard), "{left:?}");
}

async fn the_waiters_of_a_process_that_does_not_hear_end_together(mut s: Subject) {
    let (holder, living) = (s.id(), s.id());
    let process = gone();
    let dead: [_; 3] = std::array::from_fn(|_| HolderId::new(Rng.uuid(), &process, 0));
    s.join(&holder).await;
    s.join(&dead[0]).await;
    s.join(&dead[1]).await;
    s.join(&living).await;
    let number = Some(s.join(&dead[2]).await);
    let before = s.inspect().await.line;
    s.release(&holder).await;
    let (told, ..) = s.told().await;
    assert_eq!(*told, **living.text(), "it is to look when the vote ends");
    let report = s.inspect().await;
    let unheard = s.params().unheard.as_millis() as u64;
    let ends: Vec<u64> = report.line.iter().map(|waiting| waiting.waiter_end).collect();
    let soon = report.clock + unheard;
    assert!(ends[0] <= soon && ends[2] <= soon, "{ends:?}, at {}", report.clock);
    assert_eq!(ends[1], before[2].waiter_end, "of another process");
    // One of them is alive after all, and asks in time.
    let number = Enqueue { number, ..s.ask(&dead[2]) };
    s.enqueue(&number).await;
    s.later(unheard + 1);
    s.release(&holder).await;
    assert_eq!(s.holder().await, Some(living.text().to_string()));
    assert_eq!(s.line().await, [dead[2].text().to_string()]);
}

async fn a_waiter_behind_many_of_other_dead_processes_is_told_to_look(mut s: Subject) {
    let (holder, living) = (s.id(), s.id());
    s.join(&holder).await;
    for process in [gone(), gone(), gone()] {
        for _ in 0..20 {
            s.join(&HolderId::new(Rng.uuid(), &process, 0)).await;
        }
    }
    s.join(&living).await;
    s.release(&holder).await;
    let (told, ..) = s.told().await;
    assert_eq!(*told, **living.text());
}

async fn nothing_but_the_counter_is_left(s: Subject) {
    let (holder, waiter) = (s.id(), s.id());
    s.join(&holder).await;
    s.join(&waiter).await;
    s.release(&waiter).await;
    s.release(&holder).await;
    let report = s.inspect().await;
    assert_eq!((report.holder, report.waiting), (None, 0));
    assert!(report.seq.is_some());
    s.later(121_000);
    assert_eq!(s.inspect().await.seq, None);
}

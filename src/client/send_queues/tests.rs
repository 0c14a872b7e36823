//! How the send queues pace and order commands.

use super::*;
use crate::client::window::{AT_FIRST, LEAST, MOST};

const OF: Duration = Duration::from_millis(100);

fn at(millis: u64) -> Time {
    Time::ORIGIN.plus(Duration::from_millis(millis))
}

fn keep(by: u64) -> Urgency {
    Urgency::Keep { by: at(by) }
}

fn next(send_queues: &mut SendQueues) -> Option<(usize, Vec<u64>)> {
    let selected = send_queues.next(at(0), |_| 2);
    selected.first().map(|first| (first.node, first.keys.to_vec()))
}

/// Simulates a call of `size` commands to node 0 that ends at `now`.
fn took(
    send_queues: &mut SendQueues,
    lane: Lane,
    size: usize,
    answer: Option<Duration>,
    now: Time,
) {
    send_queues.sent(0, lane, size);
    let (of, at) = (OF, now);
    let took = LatencySample { answer, timeout: of, at };
    send_queues.on_call_ended(0, lane, size, Some(took));
}

#[test]
fn a_burst_is_sent_as_it_is_answered_and_no_node_waits_for_another() {
    let mut send_queues = SendQueues::new(Quorum::of(2));
    (0..4).for_each(|key| send_queues.push(0, Urgency::Ask, key));
    send_queues.push(1, Urgency::Ask, 9);
    let all: Vec<_> = send_queues.next(at(0), |_| 2).iter().map(|it| it.keys.to_vec()).collect();
    assert_eq!(all, [vec![0, 1], vec![9]]);
    send_queues.sent(0, Lane::Asking, AT_FIRST);
    send_queues.push(1, Urgency::Ask, 9);
    assert_eq!(next(&mut send_queues), Some((1, vec![9])));
    assert_eq!(next(&mut send_queues), None);
    send_queues.on_call_ended(0, Lane::Asking, AT_FIRST, None);
    assert_eq!(next(&mut send_queues), Some((0, vec![2, 3])));
}

#[test]
fn as_much_is_under_way_as_a_node_answers_in_time() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    send_queues.push(0, Urgency::Ask, 1);
    let mut asked = |times, answer| {
        (0..times).for_each(|turn| took(&mut send_queues, Lane::Asking, 64, answer, at(10 * turn)));
        send_queues.queues[0].asking.size
    };
    assert_eq!(asked(1, Some(OF / 2)), AT_FIRST + 32);
    assert_eq!(asked(1, Some(OF * 7 / 10)), AT_FIRST + 32);
    assert_eq!(asked(1, None), (AT_FIRST + 32) / 2);
    assert_eq!(asked(10, None), LEAST);
    assert_eq!(asked(300, Some(OF / 10)), MOST);
}

#[test]
fn l1_a_node_that_does_a_few_soon_is_not_sent_many_at_once() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    for turn in 0..1000 {
        took(&mut send_queues, Lane::Keeping, 2, Some(OF / 50), at(turn));
    }
    (0..1000).for_each(|key| send_queues.push(0, keep(100_000), key));
    let keys = send_queues.next(at(1000), |_| usize::MAX)[0].keys;
    assert_eq!(keys.len(), AT_FIRST);
}

#[test]
fn a_longer_way_is_no_crowd() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    send_queues.push(0, Urgency::Ask, 1);
    took(&mut send_queues, Lane::Asking, 64, Some(OF / 50), at(0));
    for turn in 0..10 {
        took(&mut send_queues, Lane::Asking, 64, Some(OF * 4 / 5), at(turn));
    }
    assert_eq!(send_queues.queues[0].asking.size, LEAST);
    for turn in 0..30 {
        took(&mut send_queues, Lane::Asking, 64, Some(OF * 4 / 5), at(1000 * turn));
    }
    assert!(send_queues.queues[0].asking.size > LEAST);
}

#[test]
fn l6_a_call_that_no_node_could_have_answered_tells_nothing() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    took(&mut send_queues, Lane::Asking, 1, Some(OF * 4 / 5), at(0));
    let before = (send_queues.queues[0].asking.size, send_queues.queues[0].rtt.get());
    let (of, answer) = (OF / 2, None);
    let short = LatencySample { answer, timeout: of, at: at(1) };
    send_queues.on_call_ended(0, Lane::Asking, 0, Some(short));
    assert_eq!((send_queues.queues[0].asking.size, send_queues.queues[0].rtt.get()), before);
}

#[test]
fn answers_of_one_round_shrink_it_once() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    send_queues.queues[0].asking.size = 64;
    send_queues.sent(0, Lane::Asking, 64);
    for _ in 0..8 {
        let took = LatencySample { answer: None, timeout: OF, at: at(1) };
        send_queues.on_call_ended(0, Lane::Asking, 8, Some(took));
    }
    assert_eq!(send_queues.queues[0].asking.size, 32);
}

#[test]
fn l6_all_that_would_run_out_is_sent_before_it_does_however_late_the_answers() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    took(&mut send_queues, Lane::Keeping, 1, Some(OF / 50), at(0));
    for turn in 0..100 {
        took(&mut send_queues, Lane::Keeping, 64, Some(OF * 19 / 20), at(turn));
    }
    // One second allows eleven rounds.
    (0..1000).for_each(|key| send_queues.push(0, keep(1000), key));
    let keys = send_queues.next(at(0), |_| usize::MAX)[0].keys;
    assert_eq!(keys.len(), 91);
    send_queues.sent(0, Lane::Keeping, 91);
    // An answer comes, and only one more round would be in time.
    send_queues.on_call_ended(0, Lane::Keeping, 1, None);
    let keys = send_queues.next(at(950), |_| usize::MAX)[0].keys;
    assert_eq!(keys.len(), 909);
}

#[test]
fn l6_f2_what_would_run_out_comes_first_and_nothing_is_shut_out() {
    let mut send_queues = SendQueues::new(Quorum::of(1));
    for key in 0..4 {
        send_queues.push(0, Urgency::Ask, key);
        send_queues.push(0, Urgency::Release, 10 + key);
    }
    for (key, by) in [(22, 9000), (20, 700), (21, 800), (19, 300)] {
        send_queues.push(0, keep(by), key);
    }
    let order: Vec<_> = std::iter::from_fn(|| next(&mut send_queues)).collect();
    let keys: Vec<_> = order.into_iter().flat_map(|(_, keys)| keys).collect();
    assert_eq!(keys, [19, 20, 21, 22, 0, 1, 10, 11, 2, 3, 12, 13]);
    // A full window does not block the other one.
    send_queues.sent(0, Lane::Asking, MOST);
    send_queues.push(0, keep(1), 21);
    assert_eq!(next(&mut send_queues), Some((0, vec![21])));
    send_queues.on_call_ended(0, Lane::Asking, MOST, None);
    send_queues.sent(0, Lane::Keeping, MOST);
    send_queues.push(0, keep(1), 22);
    send_queues.push(0, Urgency::Release, 23);
    assert_eq!(next(&mut send_queues), Some((0, vec![23])));
}

#[test]
fn after_a_pause_releases_go_first_whatever_was_sent_last() {
    for last in [Urgency::Ask, Urgency::Release] {
        let mut send_queues = SendQueues::new(Quorum::of(1));
        send_queues.push(0, last, 0);
        next(&mut send_queues);
        send_queues.push(0, Urgency::Ask, 1);
        send_queues.push(0, Urgency::Release, 2);
        assert_eq!(next(&mut send_queues), Some((0, vec![2])));
    }
}

#[test]
fn l4_commands_stuck_on_a_minority_make_no_crowd() {
    let mut send_queues = SendQueues::new(Quorum::of(3));
    send_queues.sent(0, Lane::Asking, MOST);
    assert!(!send_queues.is_crowded());
    send_queues.sent(1, Lane::Asking, CROWD);
    assert!(send_queues.is_crowded());
}

//! The counter (R8).

use super::subject::{MINUTE, Subject};
use crate::{
    error::Cause,
    node::codec::{self, Invocation},
    proto::message::{Command, Reply},
};

const KEY: &str = "{r}:redlock-fifo:seq";

/// An hour in microseconds.
const HOUR: u64 = 3_600_000_000;

/// Runs a step with a floor and a hint. Returns the counter, which a vote must also have reported.
fn counter_after(subject: &mut Subject, step: &str, floor: u64, hint: u64) -> u64 {
    let command = Command {
        floor,
        hint,
        ..subject.command(step)
    };
    let key = command.resource.keys()[3].to_owned();
    let reply = subject.run(command);

    let stored = subject
        .server
        .text(&["GET", &key])
        .parse()
        .expect("all digits");
    assert!(
        !matches!(reply, Reply::Voted { counter, .. } if counter != stored),
        "{step}"
    );
    stored
}

#[test]
fn s2_every_ticket_and_every_vote_counts_once() {
    let mut subject = Subject::new();
    let hint = subject.micros() + HOUR;

    for (step, count) in [
        ("enqueue a", 0),
        ("enqueue a", 0),
        ("confirm a", 0),
        ("try b", 1),
        ("enqueue B", 2),
        ("enqueue c:shared", 3),
        ("enqueue d:shared", 4),
        // The counter rises once for both readers, and not for the waiter that has gone.
        ("release a", 5),
        ("enqueue e:shared", 6),
        // A late repair must not bring back a token that a writer has had (S7).
        ("repair f:shared", 7),
        ("enqueue a:1/2", 0),
        ("repair b:1/2", 1),
        ("give back a:1/2 #1", 2),
    ] {
        assert_eq!(
            counter_after(&mut subject, step, 0, hint),
            hint + count,
            "{step}"
        );
    }
}

#[test]
fn s2_f1_a_command_raises_the_counter_to_its_floor() {
    let mut subject = Subject::new();
    let mut floor = subject.micros();

    for step in [
        "enqueue a #1",
        "enqueue a #1",
        "enqueue b #2",
        "try c #3",
        "confirm a",
        "repair d",
    ] {
        floor += HOUR;
        assert!(
            (floor..=floor + 1).contains(&counter_after(&mut subject, step, floor, 0)),
            "{step}"
        );
    }
    assert_eq!(counter_after(&mut subject, "confirm a", 7, 0), floor);
}

/// This happens after a restart with no data, or with old data.
#[test]
fn s2_a_counter_that_is_missing_or_old_goes_on_from_the_clock() {
    for loss in [&["DEL", KEY][..], &["SET", KEY, "7", "PX", "60000"]] {
        let mut subject = Subject::new();
        for step in [
            "enqueue a",
            "enqueue a #1",
            "confirm a",
            "enqueue b",
            "release a",
        ] {
            subject.server.command(loss);
            let before = subject.micros();
            let counter = counter_after(&mut subject, step, 0, 0);
            assert!((before..=subject.micros() + 1).contains(&counter), "{step}");
        }
    }
}

#[test]
fn s2_a_counter_lasts_until_the_clock_is_a_minute_past_it() {
    let mut subject = Subject::new();
    let hint = subject.micros() + HOUR;
    counter_after(&mut subject, "enqueue a", 0, hint);
    let left = subject.server.number(&["PTTL", KEY]) as u64;
    assert!(subject.micros() / 1000 + left + 1 >= hint / 1000 + MINUTE && left <= 61 * MINUTE + 1);
}

/// During a rollout, clients with two nodes run beside clients with one, and later with three.
#[test]
fn s2_tokens_rise_between_clients_whose_lists_differ_by_one_node() {
    let mut subject = Subject::new();
    let mut last = 0;
    let hint = subject.micros() + HOUR;

    for nodes in [1, 2, 1, 2, 3, 2, 1] {
        let hint = if nodes == 1 { 0 } else { hint };
        let commands = ["enqueue a", "release a"].map(|step| Command {
            hint,
            ..subject.command(step)
        });
        let replies = codec::replies(
            &subject
                .call(&Invocation::batch(&commands, 1 << 50, nodes, ""))
                .1,
        );
        let Ok(Reply::Voted { counter, .. }) = replies[0] else {
            panic!("{replies:?}")
        };
        assert!(
            counter > std::mem::replace(&mut last, counter),
            "{nodes} nodes"
        );
    }
}

/// A client with three nodes reads only the name's own counter.
#[test]
fn s2_with_two_nodes_a_floor_reaches_the_own_counter_although_the_shared_one_is_there_already() {
    let mut subject = Subject::new();
    let floor = subject.micros() + HOUR;

    for (step, floor) in [
        ("enqueue a", 0),
        ("enqueue b name=s #1", floor),
        ("confirm a", floor),
    ] {
        let command = Command {
            floor,
            ..subject.command(step)
        };
        subject.call(&Invocation::batch(&[command], 1 << 50, 2, ""));
    }

    let own: u64 = subject
        .server
        .text(&["GET", KEY])
        .parse()
        .expect("all digits");
    assert!(own >= floor);
}

#[test]
fn a_shared_counter_of_the_wrong_type_is_reported_as_such() {
    let mut subject = Subject::new();
    subject.play("redis SADD :redlock-fifo:seq wrong");

    let command = subject.command("enqueue a");
    let (_clock, replies) = subject.call(&Invocation::batch(&[command], 1 << 50, 1, ""));
    assert_eq!(codec::replies(&replies), [Err(Cause::NotALock)]);
}

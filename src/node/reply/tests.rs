use proptest::prelude::*;
use redis::PushKind;

use super::*;
use crate::error::WrongServer;

const TOO_MUCH: i64 = 1 << 53;

const WORDS: [&str; 13] = [
    "voted",
    "waiting",
    "full",
    "stands",
    "in line",
    "gone",
    "vote",
    "ticket",
    "nothing",
    "report",
    "page",
    "error",
    "forbidden",
];

fn bulk(text: &str) -> Value {
    Value::BulkString(text.as_bytes().to_vec())
}

fn answer(word: &str, numbers: &[i64]) -> Value {
    let numbers = numbers.iter().copied().map(Value::Int);
    Value::Array([bulk(word)].into_iter().chain(numbers).collect())
}

fn answers_to(commands: usize, reply: Value) -> Result<Vec<Value>, NodeError> {
    let now = Time::ORIGIN;
    answers(reply, commands, &NodeClock::read(0, now, now), now, now)
}

#[test]
fn every_answer_of_the_scripts_is_understood() {
    use Reply::{Enqueued as En, Extended as Ex, Released as Re};
    let millis = Duration::from_millis;
    let waiting =
        |holder_ttl| Enqueued::Waiting { number: 5, ahead: 1, waiter_end: 9, holder_ttl, seq: 7 };
    let voted = Enqueued::Voted { seq: 5, left: millis(70), outranked: true };
    let cases = [
        (answer("voted", &[5, 70, 1]), En(voted)),
        (answer("waiting", &[5, 1, 9, 3, 7]), En(waiting(Some(millis(3))))),
        (answer("waiting", &[5, 1, 9, -1, 7]), En(waiting(None))),
        (answer("waiting", &[5, 1, 9, -2, 7]), En(waiting(Some(Duration::ZERO)))),
        (answer("full", &[64, 3]), En(Enqueued::Full { waiting: 64, holder_ttl: Some(millis(3)) })),
        (answer("stands", &[5]), Ex(Extended::Stands { seq: 5 })),
        (answer("in line", &[3]), Ex(Extended::InLine { taken_for: Some(millis(3)) })),
        (answer("gone", &[]), Ex(Extended::Gone)),
        (answer("vote", &[]), Re(Released::Vote)),
        (answer("ticket", &[]), Re(Released::Ticket)),
        (answer("nothing", &[]), Re(Released::Nothing)),
    ];
    for (answer, expected) in cases {
        assert_eq!(replies(&[answer]), [Ok(expected)]);
    }
}

#[test]
fn an_answer_of_any_other_shape_or_range_is_not() {
    let garbled = [
        Value::Nil,
        Value::Okay,
        Value::Int(1),
        Value::Array(vec![]),
        bulk("vote"),
        answer("voted", &[]),
        answer("voted", &[5, 70]),
        answer("voted", &[5, 70, 2]),
        answer("voted", &[5, 70, 0, 0]),
        answer("voted", &[-1, 70, 0]),
        answer("voted", &[TOO_MUCH, 70, 0]),
        answer("voted", &[5, i64::MIN, 0]),
        answer("waiting", &[5, -1, 9, 3, 7]),
        answer("waiting", &[5, 1, 9, -3, 7]),
        answer("waiting", &[5, 1, TOO_MUCH, 3, 7]),
        answer("full", &[64, -3]),
        answer("stands", &[-1]),
        answer("gone", &[0]),
        answer("won", &[]),
        answer("error", &[1]),
        Value::Array(vec![bulk("stands"), bulk("5")]),
        Value::Set(vec![bulk("vote")]),
        Value::Push { kind: PushKind::Subscribe, data: vec![bulk("vote")] },
    ];
    for answer in garbled {
        assert_eq!(replies(std::slice::from_ref(&answer)), [Err(NodeError::Garbled)], "{answer:?}");
    }
}

#[test]
fn a_reply_has_the_clock_and_one_answer_for_each_command_unless_it_was_late() {
    let (clock, gone) = (Value::Int(8), answer("gone", &[]));
    let reply = |values: &[&Value]| Value::Array(values.iter().copied().cloned().collect());
    assert_eq!(answers_to(1, reply(&[&clock, &gone])), Ok(vec![gone.clone()]));
    assert_eq!(answers_to(1, reply(&[&clock])), Err(NodeError::Late));
    for garbled in [
        reply(&[&clock, &gone, &gone]),
        reply(&[&gone]),
        reply(&[&Value::Int(TOO_MUCH), &gone]),
        reply(&[]),
        Value::Nil,
    ] {
        assert_eq!(answers_to(1, garbled), Err(NodeError::Garbled));
    }
}

#[test]
fn a_failed_command_is_known_by_its_code_as_any_server_words_it() {
    let refused = |code: &str| NodeError::Refused(code.to_owned());
    for (message, expected) in [
        ("WRONGTYPE Operation against a key holding the wrong kind of value", NodeError::NotALock),
        ("OOM command not allowed when used memory > 'maxmemory'.", refused("OOM")),
        ("@user_script: 12: -OOM command not allowed when used memory", refused("OOM")),
        ("@user_script: 12: -READONLY You can't write", WrongServer::Replica.into()),
        ("user_script:40: attempt to compare nil with number", refused("ERR")),
        ("@user_script: 3: The user executing the script can't access SECRET", refused("ERR")),
    ] {
        let failed = Value::Array(vec![bulk("error"), bulk(message)]);
        assert_eq!(replies(&[failed]), [Err(expected)], "{message}");
    }
}

#[test]
fn a_report_shows_values_that_other_programs_wrote() {
    let int = Value::Int;
    let report_of = |holder: Value, waiter: Vec<Value>| {
        let line = Value::Array(vec![Value::Array(waiter)]);
        report("report", &[int(8), holder, int(-1), int(0), int(1), Value::Array(vec![]), line])
    };
    let waiter = vec![bulk("w"), int(3), int(4)];
    let listed = report_of(Value::BulkString(vec![0xff]), waiter.clone()).expect("a report");
    assert_eq!(listed.holder, Some(("\u{fffd}".to_owned(), None)));
    assert_eq!((listed.clock, listed.seq, listed.waiting), (8, None, 1));
    assert_eq!(listed.line, [Waiting { id: "w".to_owned(), number: 3, waiter_end: 4 }]);
    assert_eq!(report_of(bulk(""), waiter.clone()).expect("a report").holder, None);
    assert_eq!(report_of(bulk("h"), waiter[..2].to_vec()), None);
}

#[test]
fn a_push_is_read_strictly() {
    let voted = NodeEvent::Voted { id: "an id".to_owned(), waiter_end: 7, seq: 9 };
    assert_eq!(push("7 9 an id"), Some(voted));
    for payload in ["", "7", "7 9", "7 9 ", "-7 9 id", "+7 9 id", "7 9007199254740992 id", "a b id"]
    {
        assert_eq!(push(payload), None, "{payload}");
    }
}

#[test]
fn a_clock_is_seconds_and_microseconds() {
    let reply = |seconds: &str, micros: &str| Value::Array(vec![bulk(seconds), bulk(micros)]);
    assert_eq!(time(&reply("1700000000", "123456")), Some(1_700_000_000_123));
    assert_eq!(time(&reply("9007199254740991", "0")), None);
    assert_eq!(time(&reply("-1", "0")), None);
    assert_eq!(time(&Value::Array(vec![bulk("1")])), None);
    assert_eq!(time(&Value::Nil), None);
}

/// Any value, with a bias towards what the scripts return.
fn any_value() -> impl Strategy<Value = Value> {
    let edges = prop::sample::select(vec![i64::MIN, -2, -1, 0, 1, TOO_MUCH - 1, TOO_MUCH]);
    let leaf = prop_oneof![
        6 => edges.prop_map(Value::Int),
        1 => any::<i64>().prop_map(Value::Int),
        1 => any::<Vec<u8>>().prop_map(Value::BulkString),
        1 => "[0-9 -]{0,20}".prop_map(|text| bulk(&text)),
        1 => Just(Value::Nil),
    ];
    leaf.prop_recursive(3, 40, 8, |inner| prop::collection::vec(inner, 0..8).prop_map(Value::Array))
}

proptest! {
    #[test]
    fn no_answer_panics_or_yields_a_number_out_of_range(
        word in prop::sample::select(&WORDS[..]),
        values in prop::collection::vec(any_value(), 0..8),
    ) {
        let _ = answers_to(1, Value::Array(values.clone()));
        let _ = (time(&Value::Array(values.clone())), values.iter().filter_map(text).find_map(push));
        let answer = Value::Array([bulk(word)].into_iter().chain(values).collect());
        let _ = (read(&answer, report), read(&answer, page), read(&answer, taken_away));
        let numbers = match read(&answer, reply) {
            Ok(Reply::Enqueued(Enqueued::Waiting { number, ahead, waiter_end, seq, .. })) => {
                vec![number, ahead, waiter_end, seq]
            }
            Ok(Reply::Enqueued(Enqueued::Voted { seq, .. })) => vec![seq],
            Ok(Reply::Extended(Extended::Stands { seq })) => vec![seq],
            _ => Vec::new(),
        };
        prop_assert!(numbers.iter().all(|number| *number < EXACT));
    }
}

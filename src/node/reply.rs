//! Strict parsing of answers.
//!
//! An answer must have exactly the shape that our scripts return, with every number in range. Anything else is
//! rejected, whether a server, a proxy or a foreign key caused it. The driver's conversions are too lenient: they read
//! -1 as 18446744073709551615.

use std::time::Duration;

use redis::Value;

use crate::{
    holder::SHARED,
    message::{
        Enqueued, Extended, LEAST_COUNTER, MAX_REPORTED, Released, Replies, Reply, Report, Used,
        Waiting,
    },
};

/// Below this every whole number is exact in Lua.
const EXACT: u64 = 1 << 53;

/// The answer of a release that found the vote.
pub(super) const VOTE_RELEASED: i64 = 2;

/// Whether `reply` is a bare counter value, even one that is too high to use.
pub(super) fn is_counter(reply: &Value) -> bool {
    // Lua rounds the highest counters up to 2^63, which the server may send as this.
    matches!(reply, Value::Int(i64::MIN))
        || matches!(reply, Value::Int(seq) if u64::try_from(*seq).is_ok_and(|seq| seq >= LEAST_COUNTER))
}

/// Splits a reply into the server's clock, in milliseconds, and the remaining values.
pub(super) fn envelope(reply: &Value) -> Option<(u64, &[Value])> {
    let (clock, rest) = array(reply)?.split_first()?;
    Some((number(clock)?, rest))
}

/// The answers of `enqueue.lua`.
pub(super) fn enqueued(answers: &[Value], ttls: &[Duration]) -> Option<Replies> {
    let mut ttls = ttls.iter().copied();
    answers.iter().map(|answer| one_enqueued(answer, ttls.next()).map(Reply::Enqueued)).collect()
}

/// The answers of `extend.lua`.
pub(super) fn extended(answers: &[Value]) -> Option<Replies> {
    let one = |answer: &Value| match (number(answer), array(answer)) {
        (Some(0), _) => Some(Extended::Gone),
        (Some(seq @ LEAST_COUNTER..), _) => Some(Extended::Stands { seq }),
        (_, Some([left])) => Some(Extended::InLine { taken_for: ttl(left)? }),
        _ => None,
    };
    answers.iter().map(|answer| one(answer).map(Reply::Extended)).collect()
}

/// The answers of `release.lua`.
pub(super) fn released(answers: &[Value]) -> Option<Replies> {
    let one = |answer: &Value| match number(answer)? {
        2 => Some(Released::Vote),
        1 => Some(Released::Ticket),
        0 => Some(Released::Nothing),
        _ => None,
    };
    answers.iter().map(|answer| one(answer).map(Reply::Released)).collect()
}

/// The answer of `inspect.lua`.
pub(super) fn report(clock: u64, rest: &[Value]) -> Option<Report> {
    let [holder, left, seq, waiting, line @ ..] = rest else {
        return None;
    };
    let (waiters, []) = line.as_chunks::<3>() else {
        return None;
    };
    if waiters.len() > MAX_REPORTED {
        return None;
    }
    let waiter = |[id, number_, waiter_end]: &[Value; 3]| {
        Some(Waiting {
            id: shown(id)?,
            number: number(number_).unwrap_or_default(),
            waiter_end: number(waiter_end).unwrap_or_default(),
        })
    };
    let (id, readers) = match array(holder) {
        Some(listed) => (SHARED.to_owned(), readers(listed)?),
        None => (shown(holder)?, Vec::new()),
    };
    Some(Report {
        clock,
        holder: if id.is_empty() { None } else { Some((id, ttl(left)?)) },
        readers,
        seq: Some(number(seq)?).filter(|seq| *seq > 0),
        waiting: number(waiting)?,
        line: waiters.iter().map(waiter).collect::<Option<_>>()?,
    })
}

/// A holder id as text. Other Redlock clients may write values that are not UTF-8.
fn shown(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        other => text(other).map(str::to_owned),
    }
}

/// The readers of a report, each with what is left of its vote.
fn readers(listed: &[Value]) -> Option<Vec<(String, Duration)>> {
    let (readers, []) = listed.as_chunks::<2>() else {
        return None;
    };
    if readers.len() > MAX_REPORTED {
        return None;
    }
    let reader = |[id, left]: &[Value; 2]| {
        Some((shown(id)?, Duration::from_millis(number(left).unwrap_or_default())))
    };
    readers.iter().map(reader).collect()
}

/// The answer of `resources.lua`. Returns `Some(None)` if the user may not run `SCAN`.
pub(super) fn used(answers: &[Value]) -> Option<Option<Used>> {
    let Some((next, locks)) = answers.split_first() else {
        return Some(None);
    };
    let next = Some(digits(text(next)?)?).filter(|next| *next > 0);
    // A key that is not UTF-8 cannot be one of ours.
    let locks = locks.iter().filter_map(text).map(str::to_owned).collect();
    Some(Some(Used { locks, next }))
}

/// The answer of `take_away.lua`.
pub(super) fn taken_away(answers: &[Value]) -> Option<bool> {
    match answers {
        [Value::Int(taken @ (0 | 1))] => Some(*taken == 1),
        _ => None,
    }
}

/// The answer of `TIME`, in milliseconds.
pub(super) fn time(reply: &Value) -> Option<u64> {
    let [seconds, micros] = array(reply)? else {
        return None;
    };
    let (seconds, micros) = (digits(text(seconds)?)?, digits(text(micros)?)?);
    let millis = seconds.checked_mul(1000)?.checked_add(micros / 1000)?;
    (millis < EXACT).then_some(millis)
}

pub(super) fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        Value::SimpleString(text) => Some(text),
        _ => None,
    }
}

fn one_enqueued(answer: &Value, full_ttl: Option<Duration>) -> Option<Enqueued> {
    if let Some(seq @ LEAST_COUNTER..) = number(answer) {
        return Some(Enqueued::Voted { seq, left: full_ttl?, outranked: false });
    }
    match array(answer)? {
        [Value::Int(1), seq, left, Value::Int(outranked @ (0 | 1))] => Some(Enqueued::Voted {
            seq: number(seq)?,
            left: Duration::from_millis(number(left)?),
            outranked: *outranked == 1,
        }),
        [Value::Int(2), place, ahead, waiter_end, holder_ttl, seq] => Some(Enqueued::Waiting {
            number: number(place)?,
            ahead: number(ahead)?,
            waiter_end: number(waiter_end)?,
            holder_ttl: ttl(holder_ttl)?,
            seq: number(seq)?,
        }),
        [waiting, holder_ttl] => {
            Some(Enqueued::Full { waiting: number(waiting)?, holder_ttl: ttl(holder_ttl)? })
        }
        _ => None,
    }
}

fn array(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(values) => Some(values),
        _ => None,
    }
}

pub(super) fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(value) => u64::try_from(*value).ok().filter(|value| *value < EXACT),
        _ => None,
    }
}

/// Parses a `PTTL` result, where -1 means no expiry and -2 means no such key.
fn ttl(value: &Value) -> Option<Option<Duration>> {
    match value {
        Value::Int(-1) => Some(None),
        Value::Int(-2) => Some(Some(Duration::ZERO)),
        value => Some(Some(Duration::from_millis(number(value)?))),
    }
}

/// Parses digits only; `str::parse` would also accept a sign.
pub(super) fn digits(text: &str) -> Option<u64> {
    let all = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|value| all && *value < EXACT)
}

#[cfg(test)]
pub(in crate::node) mod fuzz;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redis::PushKind;

    use super::{fuzz::any_value, *};

    const TOO_MUCH: i64 = 1 << 53;

    fn ints(values: &[i64]) -> Value {
        Value::Array(values.iter().copied().map(Value::Int).collect())
    }

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    #[test]
    fn every_answer_of_the_scripts_is_understood() {
        let millis = Duration::from_millis;
        let granted = Enqueued::Voted { seq: 5, left: millis(70), outranked: true };
        let waiting = |holder_ttl| Enqueued::Waiting {
            number: 5,
            ahead: 1,
            waiter_end: 9,
            holder_ttl,
            seq: 7,
        };
        let full = Enqueued::Full { waiting: 64, holder_ttl: Some(millis(3)) };
        let cases = [
            (ints(&[1, 5, 70, 1]), granted),
            (ints(&[2, 5, 1, 9, 3, 7]), waiting(Some(millis(3)))),
            (ints(&[2, 5, 1, 9, -1, 7]), waiting(None)),
            (ints(&[2, 5, 1, 9, -2, 7]), waiting(Some(Duration::ZERO))),
            (ints(&[64, 3]), full),
            (
                Value::Int(1 << 50),
                Enqueued::Voted { seq: 1 << 50, left: millis(9), outranked: false },
            ),
        ];
        for (answer, expected) in cases {
            assert_eq!(enqueued(&[answer], &[millis(9)]), Some([Reply::Enqueued(expected)].into()));
        }
        let seq = 1 << 50;
        let answers = [Value::Int(seq), ints(&[3]), Value::Int(0)];
        let in_line = Extended::InLine { taken_for: Some(millis(3)) };
        let expected = [Extended::Stands { seq: seq as u64 }, in_line, Extended::Gone];
        let expected = expected.into_iter().map(Reply::Extended).collect();
        assert_eq!(extended(&answers), Some(expected));
        let answers = [2, 1, 0].map(Value::Int);
        let expected = [Released::Vote, Released::Ticket, Released::Nothing];
        let expected = expected.into_iter().map(Reply::Released).collect();
        assert_eq!(released(&answers), Some(expected));
    }

    #[test]
    fn an_answer_of_any_other_shape_or_range_is_not() {
        let hostile = [
            Value::Nil,
            Value::Okay,
            Value::Int(1),
            Value::Array(vec![]),
            ints(&[]),
            ints(&[1]),
            ints(&[1, 5, 70]),
            ints(&[1, 5, 70, 2]),
            ints(&[1, 5, 70, 0, 0]),
            ints(&[1, -1, 70, 0]),
            ints(&[1, TOO_MUCH, 70, 0]),
            ints(&[1, 5, -1, 0]),
            ints(&[1, 5, i64::MIN, 0]),
            ints(&[2, 5, -1, 9, 3, 7]),
            ints(&[2, 5, 1, 9, -3, 7]),
            ints(&[2, 5, 1, TOO_MUCH, 3, 7]),
            ints(&[3, 64, 3]),
            ints(&[-1, 64]),
            ints(&[64, -3]),
            ints(&[3]),
            Value::Int(4),
            Value::Array(vec![Value::Int(1), bulk("5"), Value::Int(70), Value::Int(0)]),
            Value::Double(3.0),
            Value::Set(vec![Value::Int(64), Value::Int(3)]),
            Value::Push { kind: PushKind::Subscribe, data: vec![Value::Int(64), Value::Int(3)] },
        ];
        for answer in hostile {
            assert_eq!(
                enqueued(std::slice::from_ref(&answer), &[Duration::ZERO]),
                None,
                "{answer:?}"
            );
        }
        for answer in [
            Value::Int(1),
            ints(&[1, -1]),
            ints(&[-3]),
            Value::Int(2),
            Value::Int(LEAST_COUNTER as i64 - 1),
            Value::Int(-1),
            Value::Nil,
        ] {
            assert_eq!(extended(std::slice::from_ref(&answer)), None, "{answer:?}");
        }
        for answer in [Value::Int(3), Value::Int(-1), ints(&[0, 0]), ints(&[2])] {
            assert_eq!(released(std::slice::from_ref(&answer)), None, "{answer:?}");
        }
        for reply in [ints(&[]), ints(&[-1]), ints(&[TOO_MUCH]), Value::Nil, bulk("1")] {
            assert_eq!(envelope(&reply), None, "{reply:?}");
        }
    }

    #[test]
    fn a_report_lists_whole_waiters_only() {
        let number = Value::Int;
        let head = [bulk("h"), number(-1), number(0), number(1)];
        let waiter = [bulk("w"), number(3), number(4)];
        let listed = report(8, &[head.as_slice(), &waiter].concat()).expect("a report");
        assert_eq!(listed.holder, Some(("h".to_owned(), None)));
        assert_eq!((listed.clock, listed.seq, listed.waiting), (8, None, 1));
        assert_eq!(listed.line.len(), 1);

        let free = [bulk(""), number(-2), number(7), number(0)];
        let listed = report(8, &free).expect("a report");
        assert_eq!((listed.holder, listed.seq), (None, Some(7)));

        assert_eq!(report(8, &head[..3]), None);
        assert_eq!(report(8, &[head.as_slice(), &waiter[..2]].concat()), None);
        // Other clients may write arbitrary values to the lock key or the queue.
        let binary = Value::BulkString(vec![0xff]);
        let held = [binary.clone(), number(1), number(0), number(0)];
        let listed = report(8, &held).expect("a report");
        assert_eq!(listed.holder.map(|(id, _)| id), Some("\u{fffd}".to_owned()));
        let strange = [binary, number(-3), bulk("inf")];
        let listed = report(8, &[head.as_slice(), &strange].concat()).expect("a report");
        let [waiting] = listed.line.as_slice() else { panic!("{listed:?}") };
        assert_eq!((&*waiting.id, waiting.number), ("\u{fffd}", 0));
        let waiters = std::iter::repeat_n(waiter, MAX_REPORTED + 1).flatten();
        let endless: Vec<Value> = head.iter().cloned().chain(waiters).collect();
        assert_eq!(report(8, &endless), None);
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

    proptest! {
        #[test]
        fn no_answer_panics_or_yields_a_number_out_of_range(reply in any_value()) {
            let _ = (time(&reply), text(&reply));
            let Some((clock, rest)) = envelope(&reply) else {
                return Ok(());
            };
            prop_assert!(clock < EXACT);
            let _ = released(rest);
            for answer in extended(rest).into_iter().flatten() {
                if let Reply::Extended(Extended::Stands { seq }) = answer {
                    prop_assert!(seq < EXACT);
                }
            }
            for answer in enqueued(rest, &[Duration::ZERO; 8]).into_iter().flatten() {
                let Reply::Enqueued(answer) = answer else {
                    panic!("{answer:?}");
                };
                let numbers = match answer {
                    Enqueued::Voted { seq, .. } => [seq, 0, 0, 0],
                    Enqueued::Waiting { number, ahead, waiter_end, seq, .. } => {
                        [number, ahead, waiter_end, seq]
                    }
                    Enqueued::Full { waiting, .. } => [waiting, 0, 0, 0],
                };
                prop_assert!(numbers.iter().all(|number| *number < EXACT));
            }
            if let Some(report) = report(clock, rest) {
                prop_assert!(report.waiting < EXACT && report.seq.is_none_or(|seq| seq < EXACT));
            }
        }
    }
}

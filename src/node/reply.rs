//! Strict parsing of what the scripts answer and push.
//!
//! An answer must have exactly the shape that the script's header gives, with every number in range. Anything else is
//! rejected, whether a server, a proxy or a foreign key caused it. The driver's conversions are too lenient: they read
//! -1 as 18446744073709551615.

use std::time::Duration;

use redis::Value;

use super::{NodeEvent, fault, node_clock::NodeClock};
use crate::{
    error::NodeError,
    message::{Enqueued, Extended, Released, Replies, Reply, Report, Used, Waiting},
    time::Time,
};

/// Below this every whole number is exact in Lua.
const EXACT: u64 = 1 << 53;

/// Takes a script's reply apart, and returns the answers to its `commands`. The reply begins with a reading of the
/// node's clock, which `clock` learns.
pub(crate) fn answers(
    reply: Value,
    commands: usize,
    clock: &NodeClock,
    sent: Time,
    received: Time,
) -> Result<Vec<Value>, NodeError> {
    let (millis, answers) = envelope(reply).ok_or(NodeError::Garbled)?;
    if !answers.is_empty() && answers.len() != commands {
        return Err(NodeError::Garbled);
    }
    clock.learn(millis, sent, received);
    if answers.is_empty() {
        clock.correct(millis, sent, received);
        return Err(NodeError::Late);
    }
    Ok(answers)
}

/// Splits a script's reply into the node's clock, in milliseconds, and the answers. A late call has no answers.
pub(crate) fn envelope(reply: Value) -> Option<(u64, Vec<Value>)> {
    let Value::Array(mut answers) = reply else {
        return None;
    };
    let millis = number(answers.first()?)?;
    answers.remove(0);
    Some((millis, answers))
}

/// Why a command has failed, if its answer says so.
pub(super) fn failure(answer: &Value) -> Option<NodeError> {
    let ("error", [message]) = split(answer)? else {
        return None;
    };
    Some(fault::in_script(&shown(message)?))
}

/// Parses one command's answer with `parse`, unless the command has failed.
pub(super) fn read<T>(
    answer: &Value,
    parse: fn(&str, &[Value]) -> Option<T>,
) -> Result<T, NodeError> {
    match split(answer).ok_or(NodeError::Garbled)? {
        ("forbidden", []) => Err(fault::lacking("scan")),
        (word, values) => {
            parse(word, values).ok_or_else(|| failure(answer).unwrap_or(NodeError::Garbled))
        }
    }
}

/// The answers of `enqueue.lua`, `extend.lua` or `release.lua`.
pub(crate) fn replies(answers: &[Value]) -> Replies {
    answers.iter().map(|answer| read(answer, reply)).collect()
}

fn reply(word: &str, values: &[Value]) -> Option<Reply> {
    Some(match (word, values) {
        ("voted", [counter, left, Value::Int(outranked @ (0 | 1))]) => {
            Reply::Enqueued(Enqueued::Voted {
                seq: number(counter)?,
                left: Duration::from_millis(number(left)?),
                outranked: *outranked == 1,
            })
        }
        ("waiting", [ticket, ahead, waiter_end, holder_ttl, counter]) => {
            Reply::Enqueued(Enqueued::Waiting {
                number: number(ticket)?,
                ahead: number(ahead)?,
                waiter_end: number(waiter_end)?,
                holder_ttl: ttl(holder_ttl)?,
                seq: number(counter)?,
            })
        }
        ("full", [waiting, holder_ttl]) => Reply::Enqueued(Enqueued::Full {
            waiting: number(waiting)?,
            holder_ttl: ttl(holder_ttl)?,
        }),
        ("stands", [counter]) => Reply::Extended(Extended::Stands { seq: number(counter)? }),
        ("in line", [left]) => Reply::Extended(Extended::InLine { taken_for: ttl(left)? }),
        ("gone", []) => Reply::Extended(Extended::Gone),
        ("vote", []) => Reply::Released(Released::Vote),
        ("ticket", []) => Reply::Released(Released::Ticket),
        ("nothing", []) => Reply::Released(Released::Nothing),
        _ => return None,
    })
}

/// The answer of `inspect.lua`.
pub(super) fn report(word: &str, values: &[Value]) -> Option<Report> {
    let ("report", [clock, holder, left, counter, waiting, readers, line]) = (word, values) else {
        return None;
    };
    let reader = |reader: &Value| match array(reader)? {
        [id, left] => Some((shown(id)?, Duration::from_millis(number(left)?))),
        _ => None,
    };
    let waiter = |waiter: &Value| match array(waiter)? {
        [id, ticket, end] => Some(Waiting {
            id: shown(id)?,
            number: number(ticket)?,
            // This is negative if the waiter is a reader that also has a vote.
            waiter_end: number(end).unwrap_or_default(),
        }),
        _ => None,
    };
    let holder = shown(holder)?;
    Some(Report {
        clock: number(clock)?,
        holder: if holder.is_empty() { None } else { Some((holder, ttl(left)?)) },
        readers: array(readers)?.iter().map(reader).collect::<Option<_>>()?,
        seq: Some(number(counter)?).filter(|counter| *counter > 0),
        waiting: number(waiting)?,
        line: array(line)?.iter().map(waiter).collect::<Option<_>>()?,
    })
}

/// The answer of `resources.lua`.
pub(super) fn page(word: &str, values: &[Value]) -> Option<Used> {
    let ("page", [next, locks]) = (word, values) else {
        return None;
    };
    let next = Some(digits(text(next)?)?).filter(|next| *next > 0);
    // A key that is not UTF-8 cannot be one of ours.
    let locks = array(locks)?.iter().filter_map(text).map(str::to_owned).collect();
    Some(Used { locks, next })
}

/// The answer of `take_away.lua`: whether the holder had the vote.
pub(super) fn taken_away(word: &str, values: &[Value]) -> Option<bool> {
    Some(reply(word, values)?.released()? == Released::Vote)
}

/// A message that a script has published to the client.
pub(crate) fn push(payload: &str) -> Option<NodeEvent> {
    let mut parts = payload.splitn(3, ' ');
    let (waiter_end, seq) = (digits(parts.next()?)?, digits(parts.next()?)?);
    let id = parts.next().filter(|id| !id.is_empty())?.to_owned();
    Some(NodeEvent::Voted { id, waiter_end, seq })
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

/// A string that another program may have written, and that need not be UTF-8.
fn shown(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        _ => None,
    }
}

/// Splits an answer into its first word and its values.
fn split(answer: &Value) -> Option<(&str, &[Value])> {
    let (word, values) = array(answer)?.split_first()?;
    Some((text(word)?, values))
}

fn array(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(values) => Some(values),
        _ => None,
    }
}

fn number(value: &Value) -> Option<u64> {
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
fn digits(text: &str) -> Option<u64> {
    let all = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|value| all && *value < EXACT)
}

#[cfg(test)]
mod tests;

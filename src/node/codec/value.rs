//! Strict readers for single values. Each returns `None` for a wrong type or range.
//!
//! redis-rs's own conversions are too lenient: they read -1 as 18446744073709551615.

use std::time::Duration;

use redis::Value;

/// Below this, every whole number is exact in Lua.
pub(super) const EXACT: u64 = 1 << 53;

pub(crate) fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        Value::SimpleString(text) => Some(text),
        _ => None,
    }
}

/// A string that another program may have written, and that need not be UTF-8.
pub(in crate::node) fn shown(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        _ => None,
    }
}

pub(in crate::node) fn array(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(values) => Some(values),
        _ => None,
    }
}

/// A list whose items can all be parsed with `parse`.
pub(super) fn list_of<T>(value: &Value, parse: fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    array(value)?.iter().map(parse).collect()
}

pub(in crate::node) fn number(value: &Value) -> Option<u64> {
    let Value::Int(signed) = value else {
        return None;
    };
    let number = u64::try_from(*signed).ok()?;
    (number < EXACT).then_some(number)
}

/// A number of milliseconds.
pub(super) fn duration(value: &Value) -> Option<Duration> {
    number(value).map(Duration::from_millis)
}

pub(super) fn flag(value: &Value) -> Option<bool> {
    match number(value)? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

/// Parses digits only; `str::parse` would also accept a sign.
pub(super) fn digits(text: &str) -> Option<u64> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number = text.parse().ok()?;
    (number < EXACT).then_some(number)
}

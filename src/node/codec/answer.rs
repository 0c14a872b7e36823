//! What the replies of all scripts have in common.
//!
//! After the [call's number](super::echo), a script replies with the node's clock, followed by one
//! *answer* for each command of the call. Most answers are lists that begin with a word, such as
//! `voted` or `error`.

use redis::Value;

use super::value::{array, number, shown, text};
use crate::{error::Cause, node::error};

/// Splits a script's reply into the node's clock, in milliseconds, and the answers. A late call has
/// no answers.
pub(crate) fn envelope(reply: Value) -> Option<(u64, Vec<Value>)> {
    let Value::Array(mut values) = reply else {
        return None;
    };
    let millis = number(values.first()?)?;
    values.remove(0);
    Some((millis, values))
}

/// Why a command has failed, if its answer says so.
pub(in crate::node) fn failure(answer: &Value) -> Option<Cause> {
    match split(answer)? {
        ("error", [message]) => Some(error::in_script(&shown(message)?)),
        // Only `list.lua` gives this answer.
        ("forbidden", []) => Some(error::lacking("scan")),
        _ => None,
    }
}

/// Passes an answer's word and values to `parse`. If `parse` rejects them, returns the failure that
/// the answer reports, or else [`Cause::Garbled`].
pub(in crate::node) fn read<T>(
    answer: &Value,
    parse: impl FnOnce(&str, &[Value]) -> Option<T>,
) -> Result<T, Cause> {
    let (word, values) = split(answer).ok_or(Cause::Garbled)?;
    match parse(word, values) {
        Some(parsed) => Ok(parsed),
        None => Err(failure(answer).unwrap_or(Cause::Garbled)),
    }
}

/// Splits an answer into its first word and its values.
pub(super) fn split(answer: &Value) -> Option<(&str, &[Value])> {
    let (word, values) = array(answer)?.split_first()?;
    Some((text(word)?, values))
}

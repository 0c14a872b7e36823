//! The replies of the operator's scripts: `inspect.lua`, `list.lua` and `revoke.lua`.

use std::time::Duration;

use redis::Value;

use super::{
    answer::read,
    value::{array, digits, duration, flag, list_of, number, shown, text},
};
use crate::error::Cause;

/// Parses the reply of an operator's script.
pub(crate) type Parse<T> = fn(&[Value]) -> Result<T, Cause>;

/// A lock's or a semaphore's state on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeReport {
    /// The exclusive vote.
    pub(crate) owner: Option<ReportedVote>,
    /// The shared votes, the longest first.
    pub(crate) shared: Vec<ReportedVote>,
    /// The total number of waiters.
    pub(crate) waiting: u64,
    /// The first waiters, in order.
    pub(crate) queue: Vec<ReportedPlace>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReportedVote {
    pub(crate) id: String,
    pub(crate) remaining: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReportedPlace {
    pub(crate) id: String,
    pub(crate) ticket: u64,
    pub(crate) remaining: Duration,
}

/// Parses the reply of `inspect.lua`.
pub(crate) fn report(answers: &[Value]) -> Result<NodeReport, Cause> {
    read(only(answers)?, read_report)
}

/// Parses the reply of `list.lua`: the first keys of the locks in use, and the cursor of the next
/// page if there is one.
pub(crate) fn page(answers: &[Value]) -> Result<(Vec<String>, Option<u64>), Cause> {
    read(only(answers)?, read_page)
}

/// Parses the reply of `revoke.lua`: whether the holder had the vote.
pub(crate) fn revoked(answers: &[Value]) -> Result<bool, Cause> {
    flag(only(answers)?).ok_or(Cause::Garbled)
}

/// The answer of a call that has only one.
fn only(answers: &[Value]) -> Result<&Value, Cause> {
    answers.first().ok_or(Cause::Garbled)
}

/// Reads the answer `report`, whose shape the header of `inspect.lua` gives.
fn read_report(word: &str, values: &[Value]) -> Option<NodeReport> {
    if word != "report" {
        return None;
    }
    let [owner, remaining, waiting, shared, queue] = values else {
        return None;
    };

    // The id is empty if no writer has the vote.
    let vote = ReportedVote {
        id: shown(owner)?,
        remaining: duration(remaining)?,
    };
    let owner = (!vote.id.is_empty()).then_some(vote);

    Some(NodeReport {
        owner,
        shared: list_of(shared, read_shared_vote)?,
        waiting: number(waiting)?,
        queue: list_of(queue, read_waiter)?,
    })
}

fn read_shared_vote(vote: &Value) -> Option<ReportedVote> {
    let [id, remaining] = array(vote)? else {
        return None;
    };
    Some(ReportedVote {
        id: shown(id)?,
        remaining: duration(remaining)?,
    })
}

fn read_waiter(waiter: &Value) -> Option<ReportedPlace> {
    let [id, ticket, remaining] = array(waiter)? else {
        return None;
    };
    Some(ReportedPlace {
        id: shown(id)?,
        ticket: number(ticket)?,
        remaining: duration(remaining)?,
    })
}

/// Reads the answer `page`, whose shape the header of `list.lua` gives.
fn read_page(word: &str, values: &[Value]) -> Option<(Vec<String>, Option<u64>)> {
    if word != "page" {
        return None;
    }
    let [cursor, keys] = values else {
        return None;
    };

    // A key that is not UTF-8 cannot be one of ours.
    let keys = array(keys)?.iter().filter_map(text);
    let keys = keys.map(str::to_owned).collect();

    // The cursor is 0 after the last page.
    let cursor = digits(text(cursor)?)?;
    let next_cursor = (cursor > 0).then_some(cursor);

    Some((keys, next_cursor))
}

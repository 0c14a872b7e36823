//! The replies and pushes of `scripts/batch.lua`, whose header specifies them.

use redis::Value;

use super::{
    answer::{read, split},
    value::{digits, duration, flag, list_of, number},
};
use crate::{
    error::Cause,
    proto::{
        id::{Kind, digest, uuid_of},
        message::{InFront, List, Listed, Push, Reply},
        time::ServerTime,
    },
};

/// Stands in the place of a list of owners that the node has not sent.
const NO_LIST: i64 = 0;

/// The replies to the earlier commands of the same call. An answer may refer to their lists.
type Earlier = [Result<Reply, Cause>];

/// Parses the answers of `batch.lua`. A command can fail without failing the others.
pub(crate) fn replies(answers: &[Value]) -> Vec<Result<Reply, Cause>> {
    let mut replies = Vec::with_capacity(answers.len());
    for answer in answers {
        replies.push(reply(answer, &replies));
    }
    replies
}

/// Parses the answer to one command.
fn reply(answer: &Value, earlier: &Earlier) -> Result<Reply, Cause> {
    if let Some(number) = number(answer) {
        return Ok(short_reply(number));
    }

    // This word wraps the actual answer if the key has a value that this crate did not write.
    if let Some(("foreign", [actual])) = split(answer) {
        let actual = reply(actual, earlier)?;
        return Ok(Reply::Foreign(Box::new(actual)));
    }

    read(answer, |word, values| long_reply(word, values, earlier))
}

/// Parses an answer that is only a number. A counter is always above 1, so it cannot be mistaken
/// for the answer to a release.
fn short_reply(number: u64) -> Reply {
    match number {
        0 => Reply::Released { found: false },
        1 => Reply::Released { found: true },
        counter => Reply::Voted {
            counter,
            outranked: false,
            owners: None,
        },
    }
}

/// Parses an answer that begins with a word.
fn long_reply(word: &str, values: &[Value], earlier: &Earlier) -> Option<Reply> {
    match word {
        "voted" => voted(values, earlier),
        "waiting" => waiting(values, earlier),
        "refused" => refused(values, earlier),
        "gone" if values.is_empty() => Some(Reply::Gone),
        "revoked" if values.is_empty() => Some(Reply::Revoked),
        _ => None,
    }
}

/// Parses the answer to a request that has the vote.
fn voted(values: &[Value], earlier: &Earlier) -> Option<Reply> {
    let [counter, outranked, owners] = values else {
        return None;
    };

    let owners = match owners {
        Value::Int(NO_LIST) => None,
        owners => Some(owner_list(owners, earlier)?),
    };
    Some(Reply::Voted {
        counter: number(counter)?,
        outranked: flag(outranked)?,
        owners,
    })
}

/// Parses the answer to a request that has a place in the queue.
fn waiting(values: &[Value], earlier: &Earlier) -> Option<Reply> {
    let [ticket, ahead, blocked_for, owners, waiters] = values else {
        return None;
    };

    let in_front = match owners {
        Value::Int(NO_LIST) => None,
        owners => Some(InFront {
            owners: owner_list(owners, earlier)?,
            waiters: id_list(waiters)?,
        }),
    };
    Some(Reply::Waiting {
        ticket: number(ticket)?,
        ahead: Some(number(ahead)?),
        blocked_for: duration(blocked_for)?,
        in_front,
    })
}

/// Parses the answer to a try that has got neither the vote nor a place (R11).
fn refused(values: &[Value], earlier: &Earlier) -> Option<Reply> {
    let [ticket, blocked_for, owners] = values else {
        return None;
    };

    let in_front = match owners {
        Value::Int(NO_LIST) => None,
        owners => Some(InFront {
            owners: owner_list(owners, earlier)?,
            waiters: List::default(),
        }),
    };
    Some(Reply::Waiting {
        ticket: number(ticket)?,
        ahead: None,
        blocked_for: duration(blocked_for)?,
        in_front,
    })
}

/// Parses the list of the requests that have a node's votes. A semaphore's list can be long, so the
/// node sends it once per call, and later replies give only the position of the first.
fn owner_list(value: &Value, earlier: &Earlier) -> Option<List> {
    let Value::Int(position) = value else {
        return id_list(value);
    };

    // Lua counts from 1.
    let index = usize::try_from(*position).ok()?.checked_sub(1)?;
    match earlier.get(index)? {
        Ok(Reply::Voted { owners, .. }) => owners.clone(),
        Ok(Reply::Waiting { in_front, .. }) => Some(in_front.as_ref()?.owners.clone()),
        _ => None,
    }
}

/// Parses a list of ids, and sorts it.
fn id_list(value: &Value) -> Option<List> {
    let mut list = list_of(value, listed_id)?;
    list.sort_unstable();
    Some(list.into())
}

/// Parses one id of a list. The lists are only compared and weighed, so the id is reduced to a
/// number and its permits.
fn listed_id(value: &Value) -> Option<Listed> {
    let Value::BulkString(bytes) = value else {
        return None;
    };
    let id = String::from_utf8_lossy(bytes);

    let identity = match uuid_of(&id) {
        Some(uuid) => uuid.as_u128(),
        // Another Redlock client may have written any value.
        None => digest(&id).into(),
    };
    let (kind, _) = Kind::split(&id);
    Some(Listed::new(identity, kind))
}

/// Parses a message that a script has published to a session with the server `incarnation`:
/// `<incarnation> <expiry> <counter> <id>`.
pub(crate) fn push(payload: &str, incarnation: Option<u64>) -> Option<Push> {
    let mut parts = payload.splitn(4, ' ');
    let sender: u64 = parts.next()?.parse().ok()?;
    let expiry = digits(parts.next()?)?;
    let counter = digits(parts.next()?)?;
    let request = uuid_of(parts.next()?)?;

    // A push with an expiry of 0 grants nothing, and only prompts the request. So does a push from
    // another server, to which a proxy has switched the connection (S9).
    let is_same_server = sender == incarnation.unwrap_or(0);
    let expiry = (expiry > 0 && is_same_server).then(|| ServerTime::from_millis(expiry));
    Some(Push {
        request,
        expiry,
        counter,
    })
}

//! The calls of `term.lua`, which maintains the term record, and its reply.

use redis::Value;

use crate::{
    error::Cause,
    health::Recovery,
    node::{
        codec::{Invocation, array, envelope, number, read, shown, text},
        error,
        info::Replication,
    },
    proto::time::Time,
};

/// The term record, and the server's replicas just after the script has run.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// When the script's reply arrived.
    pub(super) heard: Time,
    pub(super) record: TermRecord,
    pub(super) replication: Replication,
}

/// Adds the argument that tells the script about the server's replicas.
pub(super) fn with_replicas(call: Invocation, replication: &Replication) -> Invocation {
    call.with(
        "attachments",
        replication.attachments.as_deref().unwrap_or("-"),
    )
}

/// The term record; see `term.lua`. Times are in milliseconds of the server's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermRecord {
    pub(crate) now: u64,
    /// Empty if `inspect` describes a term that no client has begun yet.
    pub(crate) id: String,
    pub(crate) cause: TermCause,
    pub(crate) begins: u64,
    pub(crate) confirmed: u64,
    /// Whether it is this client's turn to make the next look-up.
    pub(crate) looks_up: bool,
    /// The highest serial if that is not admitted yet, or else 0.
    pub(crate) newcomer: u64,
    pub(crate) inherited: u64,
    pub(crate) entry: MemberEntry,
    /// When the client sent its last refresh in the copy, on its own clock; 0 if the term does not
    /// await it.
    pub(crate) refreshed: u64,
    pub(crate) steady_attachments: String,
    /// When a replica last came or went.
    pub(crate) reattached: u64,
    pub(crate) recovery: Recovery,
}

/// Why a term began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TermCause {
    /// Nothing shows a predecessor.
    Start,
    Failover,
}

/// What a refresh has found of the client's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberEntry {
    /// The script did not look, because no look-up has confirmed the primary lately.
    Unknown,
    Missing,
    Registered,
    Admitted,
}

/// The reply of `term.lua`; `None` if the term is over.
pub(crate) fn parse(reply: Value) -> Result<Option<TermRecord>, Cause> {
    let (now, answers) = envelope(reply).ok_or(Cause::Garbled)?;
    let client_name = |member: &Value| Some(shown(member)?.split_once(':')?.1.to_owned());
    let fields = |word: &str, values: &[Value]| match (word, values) {
        ("over", []) => Some(None),
        (
            "term",
            [
                id,
                cause,
                begins,
                confirmed,
                looks_up,
                newcomer,
                inherited,
                entry,
                refreshed,
                attachments,
                reattached,
                recovery,
                awaited,
            ],
        ) => Some(Some(TermRecord {
            now,
            id: shown(id)?,
            cause: match text(cause)? {
                "start" => TermCause::Start,
                "failover" => TermCause::Failover,
                _ => return None,
            },
            begins: number(begins)?,
            confirmed: number(confirmed)?,
            looks_up: number(looks_up)? == 1,
            newcomer: number(newcomer)?,
            inherited: number(inherited)?,
            entry: match text(entry)? {
                "unknown" => MemberEntry::Unknown,
                "missing" => MemberEntry::Missing,
                "registered" => MemberEntry::Registered,
                "admitted" => MemberEntry::Admitted,
                _ => return None,
            },
            refreshed: number(refreshed)?,
            steady_attachments: shown(attachments)?,
            reattached: number(reattached)?,
            recovery: match text(recovery)? {
                "early" => Recovery::Early,
                "awaiting" => Recovery::Awaiting(
                    array(awaited)?
                        .iter()
                        .map(client_name)
                        .collect::<Option<_>>()?,
                ),
                "empty" => Recovery::NoClients,
                "unknown" => Recovery::UnknownClients,
                "late" => Recovery::LongOutage,
                _ => return None,
            },
        })),
        _ => None,
    };
    let answer = answers.first().ok_or(Cause::Garbled)?;
    if text(answer) == Some("version") {
        return Err(error::unsupported(
            "the term record is in the format of another version of redlock-fifo (upgrade this client; if the record is the older one, stop all clients and delete PREFIX:redlock-fifo:term*)",
        ));
    }
    read(answer, fields)
}

#[cfg(feature = "test-util")]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::resp::bulk;

    fn answer(words: &str) -> Vec<Value> {
        words
            .split(' ')
            .map(|word| word.parse().map_or_else(|_| bulk(word), Value::Int))
            .collect()
    }

    #[test]
    fn a_term_record_is_read_strictly() {
        let read = |answer| parse(Value::Array(vec![Value::Int(9), Value::Array(answer)]));
        let term = |words| read([answer(words), vec![Value::Array(answer("id:web-1"))]].concat());
        let awaiting = term("term t failover 12 8 0 2 1 admitted 7 l 0 awaiting");
        let awaiting = awaiting.expect("a reply").expect("a record");
        assert_eq!(
            (awaiting.begins, awaiting.entry),
            (12, MemberEntry::Admitted)
        );
        assert_eq!(
            awaiting.recovery,
            Recovery::Awaiting(vec!["web-1".to_owned()])
        );
        assert_eq!(read(answer("over")), Ok(None));
        assert_eq!(read(answer("error READONLY")), Err(Cause::deposed()));
        for words in [
            "over",
            "term t failover 12 8 0 2 1 admitted 7 early",
            "term t failover -1 8 0 2 1 admitted 7 l 0 early",
            "term t whim 12 8 0 2 1 admitted 7 l 0 early",
            "term t failover 12 8 0 2 1 welcome 7 l 0 early",
            "term t failover 12 8 0 2 1 admitted 7 l 0 soon",
        ] {
            assert_eq!(term(words), Err(Cause::Garbled), "{words}");
        }
        for reply in [Value::Array(answer("9")), Value::Nil] {
            assert_eq!(parse(reply), Err(Cause::Garbled));
        }
    }
}

//! The reply of `term.lua`, which maintains the term record.
//!
//! A *term* is the time for which one server is the primary of a replicated node. The *term record*
//! is stored on that server, and lists its clients, the *members*. After a failover, the new
//! primary *awaits* those members: it grants locks early only once all have restored their keys.

use std::time::Duration;

use redis::Value;

use crate::{
    error::Cause,
    health::Recovery,
    node::{
        codec::{array, envelope, number, read, shown, text},
        error,
        info::Replication,
    },
    proto::time::Time,
};

/// The term record, and the server's replicas just after the script has run.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// When the script's reply arrived.
    pub(super) heard_at: Time,
    pub(super) record: TermRecord,
    pub(super) replication: Replication,
}

impl Reading {
    /// What has become of the failover that began the term; `None` if there was none.
    pub(super) fn recovery(&self) -> Option<Recovery> {
        match self.record.cause {
            TermCause::Start => None,
            TermCause::Failover => Some(self.record.recovery.clone()),
        }
    }

    /// The time since the latest look-up that speaks for this client.
    pub(super) fn look_up_age(&self) -> Duration {
        Duration::from_millis(self.record.now.saturating_sub(self.record.confirmed))
    }
}

/// The term record, as `term.lua` describes it to one client. Plain numbers for times are
/// milliseconds of the server's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermRecord {
    pub(crate) now: u64,
    /// `None` if `inspect` describes a term that no client has begun yet.
    pub(crate) id: Option<String>,
    pub(crate) cause: TermCause,
    /// The end of the takeover delay.
    pub(crate) begins: u64,
    /// The start of the latest look-up that speaks for this client.
    pub(crate) confirmed: u64,
    /// When a replica last came or went.
    pub(crate) reattached: u64,
    pub(crate) recovery: Recovery,
    /// The highest serial in this server's copy of the previous term's record.
    pub(crate) inherited_serial: u64,
    /// The highest serial, if that member is not admitted yet.
    pub(crate) newcomer_serial: Option<u64>,

    /// After a join, if the term awaits the client: when it last prolonged the entry in the copy.
    pub(crate) prolonged_at: Option<Time>,

    /// After a refresh, the state of the client's entry. The script does not look at that unless a
    /// recent look-up confirms the primary.
    pub(crate) entry: Option<MemberEntry>,
    /// Whether it is this client's turn to make the next look-up.
    pub(crate) must_look_up: bool,
    /// The recorded attachments of the replicas, if they have not changed for an entry ttl.
    pub(crate) steady_attachments: Option<String>,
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
    Missing,
    Registered,
    Admitted,
}

impl TermRecord {
    /// Whether a refresh has found the client's entry.
    pub(super) fn has_entry(&self) -> bool {
        matches!(
            self.entry,
            Some(MemberEntry::Registered | MemberEntry::Admitted)
        )
    }

    /// Reads the record from the script's named fields; `None` if one is missing or malformed.
    fn from_fields(now: u64, fields: Fields<'_>) -> Option<Self> {
        Some(Self {
            now,
            id: fields.optional("id", shown)?,
            cause: term_cause(fields.get("cause")?)?,
            begins: number(fields.get("begins")?)?,
            confirmed: number(fields.get("confirmed")?)?,
            reattached: number(fields.get("reattached")?)?,
            recovery: recovery(fields)?,
            inherited_serial: number(fields.get("inherited")?)?,
            newcomer_serial: fields.optional("newcomer", number)?,
            prolonged_at: fields.optional("refreshed", client_time)?,
            entry: fields.optional("entry", member_entry)?,
            must_look_up: fields.get("must_look_up").is_some(),
            steady_attachments: fields.optional("steady_attachments", shown)?,
        })
    }
}

/// Parses the reply of `term.lua`. Returns `None` if the term is over.
pub(crate) fn parse(reply: Value) -> Result<Option<TermRecord>, Cause> {
    let (now, answers) = envelope(reply).ok_or(Cause::Garbled)?;
    let answer = answers.first().ok_or(Cause::Garbled)?;

    if text(answer) == Some("version") {
        return Err(error::unsupported(
            "the term record is in the format of another version of redlock-fifo (upgrade this \
             client; if the record is the older one, stop all clients and delete \
             PREFIX:redlock-fifo:term*)",
        ));
    }

    read(answer, |word, values| match word {
        "over" if values.is_empty() => Some(None),
        "term" => TermRecord::from_fields(now, Fields::new(values)?).map(Some),
        _ => None,
    })
}

/// The fields of a reply, in which each value follows its name.
#[derive(Clone, Copy)]
struct Fields<'a>(&'a [[Value; 2]]);

impl<'a> Fields<'a> {
    fn new(values: &'a [Value]) -> Option<Self> {
        let (pairs, rest) = values.as_chunks();
        rest.is_empty().then_some(Self(pairs))
    }

    fn get(self, name: &str) -> Option<&'a Value> {
        let [_, value] = self.0.iter().find(|[key, _]| text(key) == Some(name))?;
        Some(value)
    }

    /// Parses a field that may be absent. Returns `None` only if the field is malformed.
    fn optional<T>(self, name: &str, parse: fn(&Value) -> Option<T>) -> Option<Option<T>> {
        match self.get(name) {
            Some(value) => parse(value).map(Some),
            None => Some(None),
        }
    }
}

fn term_cause(value: &Value) -> Option<TermCause> {
    match text(value)? {
        "start" => Some(TermCause::Start),
        "failover" => Some(TermCause::Failover),
        _ => None,
    }
}

fn member_entry(value: &Value) -> Option<MemberEntry> {
    match text(value)? {
        "missing" => Some(MemberEntry::Missing),
        "registered" => Some(MemberEntry::Registered),
        "admitted" => Some(MemberEntry::Admitted),
        _ => None,
    }
}

/// A time that this client has stored, in milliseconds of its own clock.
fn client_time(value: &Value) -> Option<Time> {
    Some(Time::ORIGIN.plus(Duration::from_millis(number(value)?)))
}

fn recovery(fields: Fields<'_>) -> Option<Recovery> {
    match text(fields.get("recovery")?)? {
        "early" => Some(Recovery::Early),
        "awaiting" => awaiting(fields.get("awaited")?),
        "empty" => Some(Recovery::NoClients),
        "unknown" => Some(Recovery::UnknownClients),
        "late" => Some(Recovery::LongOutage),
        _ => None,
    }
}

/// The reason that `health` gives for a new primary that is still waiting for these `members`: the
/// names of their clients, so that an operator can find them.
fn awaiting(members: &Value) -> Option<Recovery> {
    // A member's id is a uuid, a colon and the name of its client.
    let mut clients = Vec::new();
    for member in array(members)? {
        let id = shown(member)?;
        let (_, name) = id.split_once(':')?;
        clients.push(name.to_owned());
    }

    // With all members back, the term stays closed only until the server's clock has passed the old
    // fencing tokens, because new tokens begin at that clock.
    if clients.is_empty() {
        return Some(Recovery::ClockBehind);
    }
    Some(Recovery::Awaiting(clients))
}

#[cfg(feature = "test-util")]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::resp::bulk;

    const TERM: &str = "term id t cause failover begins 12 confirmed 8 inherited 1 reattached 0 \
                        recovery early entry admitted";

    fn values(words: &str) -> Vec<Value> {
        let value = |word: &str| word.parse().map_or_else(|_| bulk(word), Value::Int);
        words.split(' ').map(value).collect()
    }

    fn parse_answer(answer: Vec<Value>) -> Result<Option<TermRecord>, Cause> {
        parse(Value::Array(vec![Value::Int(9), Value::Array(answer)]))
    }

    #[test]
    fn a_term_record_is_read_by_the_names_of_its_fields() {
        let mut answer = values(&TERM.replace("early", "awaiting"));
        answer.extend([bulk("awaited"), Value::Array(values("id:web-1"))]);

        let record = parse_answer(answer).expect("a reply").expect("a record");

        assert_eq!(record.begins, 12);
        assert_eq!(record.entry, Some(MemberEntry::Admitted));
        assert_eq!(record.newcomer_serial, None);
        assert_eq!(
            record.recovery,
            Recovery::Awaiting(vec!["web-1".to_owned()])
        );
        assert_eq!(parse_answer(values("over")), Ok(None));
        let refusal = parse_answer(values("error READONLY")).expect_err("a replica");
        assert!(refusal.is_deposed() && refusal.has_not_run());
    }

    #[test]
    fn a_term_record_is_read_strictly() {
        assert!(parse_answer(values(TERM)).is_ok());
        for (right, wrong) in [
            ("term", "over"),
            (" inherited 1", ""),
            ("admitted", "admitted newcomer"),
            ("12", "-1"),
            ("failover", "whim"),
            ("admitted", "welcome"),
            ("early", "soon"),
            ("early", "awaiting"),
        ] {
            let answer = values(&TERM.replace(right, wrong));
            assert_eq!(parse_answer(answer), Err(Cause::Garbled), "{wrong}");
        }

        for reply in [Value::Array(values("9")), Value::Nil] {
            assert_eq!(parse(reply), Err(Cause::Garbled));
        }
    }
}

//! The wire format: how calls are encoded, and how replies and pushes are parsed. `scripts/*.lua`
//! specify it.
//!
//! Parsing is strict. A reply must have exactly the shape that the script's header gives, with
//! every number in range. redis-rs's own conversions are too lenient: they read -1 as
//! 18446744073709551615.

use std::{collections::BTreeSet, sync::LazyLock, time::Duration};

use redis::{Arg, Cmd, ToRedisArgs, Value, cmd};

use super::error;
use crate::{
    error::Cause,
    proto::{
        id::{Kind, digest, uuid_of},
        message::{Command, InFront, List, Listed, Op, Push, Reply},
        resource::{Resource, shared_counter, term_keys},
        time::ServerTime,
        timing::as_millis,
    },
};

/// Below this, every whole number is exact in Lua.
const EXACT: u64 = 1 << 53;

/// The most waiters, and the most shared votes, in a report.
const MOST_REPORTED: usize = 1000;

/// The suffix of a key that is never written.
const ABSENT: &[u8] = b":redlock-fifo:absent";

/// The scripts that a node must know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    Batch,
    Inspect,
    Revoke,
    List,
    Handshake,
    Term,
}

impl Script {
    /// All scripts, in the order of the enum: `script as usize` is the index.
    pub(crate) const ALL: [Self; 6] = [
        Self::Batch,
        Self::Inspect,
        Self::Revoke,
        Self::List,
        Self::Handshake,
        Self::Term,
    ];

    /// The scripts that a handshake loads as they are. The others are loaded as [`PinnedScript`]s.
    pub(super) const PRELOADED: [Self; 4] =
        [Self::Inspect, Self::Revoke, Self::List, Self::Handshake];

    /// The script without its comments.
    pub(crate) fn code(self) -> &'static str {
        static CODES: LazyLock<[String; 6]> = LazyLock::new(|| Script::ALL.map(Script::assemble));
        &CODES[self as usize]
    }

    fn assemble(self) -> String {
        const COUNTER: &str = include_str!("../../scripts/counter.lua");
        const COMMON: &str = include_str!("../../scripts/common.lua");
        const LOCKS: &str = include_str!("../../scripts/locks.lua");
        const PERMITS: &str = include_str!("../../scripts/permits.lua");
        let files: &[&str] = match self {
            Self::Batch => &[
                COUNTER,
                include_str!("../../scripts/free.lua"),
                COMMON,
                LOCKS,
                PERMITS,
                include_str!("../../scripts/enqueue.lua"),
                include_str!("../../scripts/confirm.lua"),
                include_str!("../../scripts/release.lua"),
                include_str!("../../scripts/batch.lua"),
            ],
            Self::Inspect => &[
                COUNTER,
                COMMON,
                LOCKS,
                PERMITS,
                include_str!("../../scripts/inspect.lua"),
            ],
            Self::Revoke => &[
                COUNTER,
                COMMON,
                LOCKS,
                PERMITS,
                include_str!("../../scripts/revoke.lua"),
            ],
            Self::List => &[include_str!("../../scripts/list.lua")],
            Self::Handshake => &[include_str!("../../scripts/handshake.lua")],
            Self::Term => &[include_str!("../failover/term.lua")],
        };
        let lines = files
            .iter()
            .flat_map(|file| file.lines())
            .map(str::trim_start);
        lines
            .filter(|line| !line.starts_with("--"))
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// The name by which a server knows the script.
    pub(crate) fn hash(self) -> &'static str {
        static HASHES: LazyLock<[String; 6]> =
            LazyLock::new(|| Script::ALL.map(|script| sha1(script.code())));
        &HASHES[self as usize]
    }

    /// The command that loads the script.
    pub(crate) fn load(self) -> Cmd {
        load(self.code())
    }
}

/// A copy of a script, with a comment that names one incarnation of a server. No other server knows
/// its hash, so a proxy cannot pass a call on to another server unnoticed.
#[derive(Debug)]
pub(super) struct PinnedScript {
    script: Script,
    incarnation: u64,
    hash: String,
}

impl PinnedScript {
    pub(super) fn of(script: Script, incarnation: u64) -> Self {
        Self {
            script,
            incarnation,
            hash: sha1(&Self::code(script, incarnation)),
        }
    }

    pub(super) fn hash(&self) -> &str {
        &self.hash
    }

    pub(super) fn load(&self) -> Cmd {
        load(&Self::code(self.script, self.incarnation))
    }

    fn code(script: Script, incarnation: u64) -> String {
        format!("{}\n-- {incarnation:x}", script.code())
    }
}

pub(crate) fn sha1(code: &str) -> String {
    sha1_smol::Sha1::from(code).digest().to_string()
}

fn load(code: &str) -> Cmd {
    let mut load = cmd("SCRIPT");
    load.arg("LOAD").arg(code);
    load
}

/// One call of a script, with its keys and arguments.
#[derive(Clone, Debug)]
pub(crate) struct Invocation {
    pub(crate) script: Script,
    /// The keys, and then the arguments.
    words: Cmd,
    /// How many keys the call has, and how many replies must come back.
    keys: usize,
    answers: usize,
}

impl Invocation {
    /// A call with these keys; its arguments are still to come.
    fn new(script: Script, keys: &[&str], answers: usize) -> Self {
        // Room for the keys and the arguments, so that the buffers rarely grow.
        let count = 3 + 3 * keys.len();
        let mut words = Cmd::with_capacity(count, 32 * count);
        words.arg(keys);
        Self {
            script,
            words,
            keys: keys.len(),
            answers,
        }
    }

    /// See `scripts/batch.lua`. `deadline` is in milliseconds of the node's clock, and `nodes` is
    /// the number of the client's nodes.
    ///
    /// Several nodes agree on a token soonest if each name has its own counter. A single node uses
    /// one for all names, and so keeps no key for a name that is not in use. Clients with two nodes
    /// use both, because they may run beside clients with one or three during a rollout (S2).
    pub(crate) fn batch(commands: &[Command], deadline: u64, nodes: usize, prefix: &str) -> Self {
        let (counters, stride) = match nodes {
            1 => ("shared", 3),
            2 => ("both", 4),
            _ => ("own", 4),
        };
        let shared = (nodes <= 2).then(|| shared_counter(prefix));
        let mut keys = Vec::with_capacity(stride * commands.len() + 1);
        commands
            .iter()
            .for_each(|command| keys.extend(&command.resource.keys()[..stride]));
        keys.extend(shared.as_deref());
        let (mut call, mut numbers) = (
            Self::new(Script::Batch, &keys, commands.len()),
            String::new(),
        );
        call.words.arg(deadline).arg(counters);
        for command in commands {
            write_numbers(command, &mut numbers);
            call.words
                .arg(name_of(command))
                .arg(&**command.id.text())
                .arg(&numbers);
        }
        call
    }

    pub(crate) fn inspect(resource: &Resource) -> Self {
        let mut call = Self::new(Script::Inspect, &resource.keys()[..3], 1);
        call.words
            .arg(MOST_REPORTED)
            .arg(u8::from(resource.is_semaphore()));
        call
    }

    pub(crate) fn revoke(resource: &Resource, id: &str, at_once: bool) -> Self {
        let mut call = Self::new(Script::Revoke, &resource.keys()[..3], 1);
        call.words
            .arg(id)
            .arg(u8::from(at_once))
            .arg(u8::from(resource.is_semaphore()));
        call
    }

    pub(crate) fn list(prefix: &str, cursor: u64) -> Self {
        let mut call = Self::new(Script::List, &[&shared_counter(prefix)], 1);
        call.words.arg(cursor).arg(prefix);
        call
    }

    pub(super) fn handshake(keys: [&str; 2], channel: &str) -> Self {
        let mut call = Self::new(Script::Handshake, &keys, 1);
        call.words.arg(channel);
        call
    }

    /// See `failover/term.lua`. The action's arguments follow through [`with`](Self::with).
    pub(crate) fn term(prefix: &str, action: &str) -> Self {
        let mut call = Self::new(
            Script::Term,
            &term_keys(prefix).each_ref().map(String::as_str),
            1,
        );
        call.words.arg(action);
        call
    }

    /// Adds a named argument, unless it is `None`.
    pub(crate) fn with(mut self, name: &str, value: impl ToRedisArgs) -> Self {
        if value.num_of_args() > 0 {
            self.words.arg(name).arg(value);
        }
        self
    }

    /// The command for a server that knows the script by `hash`. In a cluster, `tag` goes in front
    /// of each key.
    ///
    /// While a hash slot is being moved, a server runs a script whose keys all exist, but aborts it
    /// at the first use of a key that the script has emptied. Votes and totals would then disagree
    /// (S8). One more key, which never exists, makes the server refuse the whole call instead.
    pub(crate) fn encode(&self, hash: &str, tag: Option<&str>) -> Cmd {
        let words = words(&self.words);
        let (keys, arguments) = words.split_at(self.keys);
        let mut call = Cmd::with_capacity(words.len() + 5, 32 * (words.len() + 5));
        call.arg("EVALSHA").arg(hash);
        match tag {
            None => call.arg(keys.len()).arg(keys),
            Some(tag) => {
                let mut keys: Vec<_> = keys
                    .iter()
                    .map(|key| [tag.as_bytes(), key].concat())
                    .collect();
                keys.extend(keys.first().map(|key| [key, ABSENT].concat()));
                call.arg(keys.len()).arg(keys)
            }
        };
        call.arg(arguments);
        call
    }

    /// Splits the script's reply into one reply per command. The script's reply begins with a
    /// reading of the node's clock, which is passed to `learn`.
    pub(crate) fn replies(
        &self,
        reply: Value,
        learn: impl FnOnce(u64),
    ) -> Result<Vec<Value>, Cause> {
        let (millis, answers) = envelope(reply).ok_or(Cause::Garbled)?;
        if !answers.is_empty() && answers.len() != self.answers {
            return Err(Cause::Garbled);
        }
        learn(millis);
        if answers.is_empty() {
            Err(Cause::Late)
        } else {
            Ok(answers)
        }
    }
}

/// The words of a command.
pub(crate) fn words(cmd: &Cmd) -> Vec<&[u8]> {
    let word = |word| {
        if let Arg::Simple(word) = word {
            Some(word)
        } else {
            None
        }
    };
    cmd.args_iter().filter_map(word).collect()
}

/// The command's name. Those that `free.lua` may finish have names of their own.
fn name_of(command: &Command) -> &'static str {
    let is_writer = command.id.kind() == Kind::Exclusive;
    let is_first = is_writer && command.ticket.is_none() && command.floor == 0;
    match command.op {
        Op::Enqueue if is_first => "lock",
        Op::Try if is_first => "try lock",
        Op::Release if is_writer && command.ttl.is_zero() => "unlock",
        Op::Enqueue => "enqueue",
        Op::Try => "try",
        Op::GiveBack => "give back",
        Op::Confirm => "confirm",
        Op::Repair => "repair",
        Op::Release => "release",
    }
}

/// Replaces `text` by the numbers that the command needs.
fn write_numbers(command: &Command, text: &mut String) {
    let &Command {
        ttl,
        hint,
        expiry,
        floor,
        ticket,
        since,
        ..
    } = command;
    let numbers = match command.op {
        Op::Release => [as_millis(ttl), hint, 0, 0, 0, 0].map(|it| (it > 0).then_some(it)),
        _ => [
            Some(as_millis(ttl)),
            Some(hint),
            Some(expiry.as_millis()),
            Some(floor).filter(|it| *it > 0),
            ticket,
            since.map(ServerTime::as_millis),
        ],
    };
    let count = numbers
        .iter()
        .rposition(Option::is_some)
        .map_or(0, |last| last + 1);
    text.clear();
    for number in &numbers[..count] {
        match number {
            Some(number) => text.push_str(itoa::Buffer::new().format(*number)),
            None => text.push('-'),
        }
        text.push(' ');
    }
}

/// Splits a script's reply into the node's clock, in milliseconds, and the commands' replies. A
/// late call has none.
pub(crate) fn envelope(reply: Value) -> Option<(u64, Vec<Value>)> {
    let Value::Array(mut answers) = reply else {
        return None;
    };
    let millis = number(answers.first()?)?;
    answers.remove(0);
    Some((millis, answers))
}

/// Why a command has failed, if its reply says so.
pub(super) fn failure(answer: &Value) -> Option<Cause> {
    match split(answer)? {
        ("error", [message]) => Some(error::in_script(&shown(message)?)),
        ("forbidden", []) => Some(error::lacking("scan")),
        _ => None,
    }
}

/// Parses one command's reply with `parse`, unless the command has failed.
pub(super) fn read<T>(
    answer: &Value,
    parse: impl FnOnce(&str, &[Value]) -> Option<T>,
) -> Result<T, Cause> {
    let parsed = split(answer).and_then(|(word, values)| parse(word, values));
    parsed.ok_or_else(|| failure(answer).unwrap_or(Cause::Garbled))
}

/// Parses the reply of an operator's script.
pub(crate) type Parse<T> = fn(&[Value]) -> Result<T, Cause>;

/// Parses the only reply of a call.
fn only<T>(answers: &[Value], parse: fn(&str, &[Value]) -> Option<T>) -> Result<T, Cause> {
    read(answers.first().ok_or(Cause::Garbled)?, parse)
}

/// The replies of `batch.lua`. A command can fail without failing the others.
pub(crate) fn replies(answers: &[Value]) -> Vec<Result<Reply, Cause>> {
    let mut replies = Vec::with_capacity(answers.len());
    for answer in answers {
        replies.push(reply(answer, &replies));
    }
    replies
}

fn reply(answer: &Value, earlier: &[Result<Reply, Cause>]) -> Result<Reply, Cause> {
    match (number(answer), split(answer)) {
        (Some(found @ (0 | 1)), _) => Ok(Reply::Released { found: found == 1 }),
        (Some(counter), _) => Ok(Reply::Voted {
            counter,
            outranked: false,
            owners: None,
        }),
        (_, Some(("foreign", [actual]))) => Ok(Reply::Foreign(Box::new(reply(actual, earlier)?))),
        _ => read(answer, |word, values| long_reply(word, values, earlier)),
    }
}

fn long_reply(word: &str, values: &[Value], earlier: &[Result<Reply, Cause>]) -> Option<Reply> {
    // A list of owners is absent, given in full, or shared with an earlier reply.
    let owners = |value: &Value| match value {
        Value::Int(0) => Some(None),
        Value::Int(position) => match earlier.get(usize::try_from(*position).ok()? - 1)? {
            Ok(Reply::Voted {
                owners: Some(owners),
                ..
            })
            | Ok(Reply::Waiting {
                in_front: Some(InFront { owners, .. }),
                ..
            }) => Some(Some(owners.clone())),
            _ => None,
        },
        value => list(value).map(Some),
    };
    let waiting = |ticket, ahead, blocked_for, votes, waiters: Option<&Value>| {
        let in_front = match owners(votes)? {
            Some(owners) => Some(InFront {
                owners,
                waiters: waiters.map_or(Some(List::default()), list)?,
            }),
            None => None,
        };
        Some(Reply::Waiting {
            ticket: number(ticket)?,
            ahead,
            blocked_for: duration(blocked_for)?,
            in_front,
        })
    };
    Some(match (word, values) {
        ("voted", [counter, outranked, votes]) => Reply::Voted {
            counter: number(counter)?,
            outranked: flag(outranked)?,
            owners: owners(votes)?,
        },
        ("waiting", [ticket, ahead, blocked_for, votes, waiters]) => waiting(
            ticket,
            Some(number(ahead)?),
            blocked_for,
            votes,
            Some(waiters),
        )?,
        ("refused", [ticket, blocked_for, votes]) => {
            waiting(ticket, None, blocked_for, votes, None)?
        }
        ("gone", []) => Reply::Gone,
        ("revoked", []) => Reply::Revoked,
        _ => return None,
    })
}

fn list(value: &Value) -> Option<List> {
    let listed = |value: &Value| {
        let Value::BulkString(bytes) = value else {
            return None;
        };
        let id = String::from_utf8_lossy(bytes);
        let uuid = uuid_of(&id).map_or_else(|| digest(&id).into(), |uuid| uuid.as_u128());
        Some(Listed::new(uuid, Kind::split(&id).0))
    };
    let mut list = array(value)?
        .iter()
        .map(listed)
        .collect::<Option<Vec<_>>>()?;
    list.sort_unstable();
    Some(list.into())
}

/// A lock's or a semaphore's state on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeReport {
    /// The owner of the exclusive vote, and the time that it has left.
    pub(crate) owner: Option<(String, Duration)>,
    /// The owners of the shared votes and their remaining times, the longest first.
    pub(crate) shared: Vec<(String, Duration)>,
    /// The total number of waiters.
    pub(crate) waiting: u64,
    /// The first waiters in order: the id, the ticket, and the time that the place has left.
    pub(crate) queue: Vec<(String, u64, Duration)>,
}

/// The reply of `inspect.lua`.
pub(crate) fn report(answers: &[Value]) -> Result<NodeReport, Cause> {
    only(answers, |word, values| {
        let ("report", [owner, left, waiting, shared, queue]) = (word, values) else {
            return None;
        };
        let vote = |vote: &Value| match array(vote)? {
            [id, left] => Some((shown(id)?, duration(left)?)),
            _ => None,
        };
        let waiter = |waiter: &Value| match array(waiter)? {
            [id, ticket, left] => Some((shown(id)?, number(ticket)?, duration(left)?)),
            _ => None,
        };
        let (owner, left) = (shown(owner)?, duration(left)?);
        Some(NodeReport {
            owner: (!owner.is_empty()).then_some((owner, left)),
            shared: array(shared)?.iter().map(vote).collect::<Option<_>>()?,
            waiting: number(waiting)?,
            queue: array(queue)?.iter().map(waiter).collect::<Option<_>>()?,
        })
    })
}

/// The reply of `list.lua`: the first keys of the locks in use, and the cursor of the next page if
/// there is one.
pub(crate) fn page(answers: &[Value]) -> Result<(Vec<String>, Option<u64>), Cause> {
    only(answers, |word, values| {
        let ("page", [next, keys]) = (word, values) else {
            return None;
        };
        // A key that is not UTF-8 cannot be one of ours.
        let keys = array(keys)?
            .iter()
            .filter_map(text)
            .map(str::to_owned)
            .collect();
        Some((keys, Some(digits(text(next)?)?).filter(|next| *next > 0)))
    })
}

/// The reply of `revoke.lua`: whether the holder had the vote.
pub(crate) fn revoked(answers: &[Value]) -> Result<bool, Cause> {
    answers.first().and_then(flag).ok_or(Cause::Garbled)
}

/// A sentinel's reply that names a primary.
pub(super) fn host_and_port(reply: &Value) -> Option<(&str, u16)> {
    let [host, port] = array(reply)? else {
        return None;
    };
    Some((text(host)?, text(port)?.parse().ok()?))
}

/// A number in a sentinel's reply to `SENTINEL MASTER`.
pub(super) fn sentinel_field(reply: &Value, name: &str) -> Option<u64> {
    digits(field(reply, name)?)
}

/// The run id in a reply to `SENTINEL MASTER`, if that is about the server at `address`. The
/// sentinel that leads a failover names the new primary before it updates these details.
pub(super) fn sentinel_run_id<'a>(reply: &'a Value, address: (&str, u16)) -> Option<&'a str> {
    let described = (field(reply, "ip")?, field(reply, "port")?.parse().ok()?);
    field(reply, "runid").filter(|run_id| !run_id.is_empty() && described == address)
}

/// A text in a list of names and values.
fn field<'a>(list: &'a Value, name: &str) -> Option<&'a str> {
    text(
        &array(list)?
            .chunks_exact(2)
            .find(|field| text(&field[0]) == Some(name))?[1],
    )
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClusterMember<'a> {
    pub(super) host: &'a str,
    pub(super) port: u16,
    pub(super) id: Option<&'a str>,
    /// The host name that it announces besides `host`.
    pub(super) name: Option<&'a str>,
}

/// The members of a cluster, and the primary that serves a certain hash slot.
#[derive(Default)]
pub(super) struct Shards<'a> {
    pub(super) primaries: BTreeSet<ClusterMember<'a>>,
    pub(super) replicas: BTreeSet<ClusterMember<'a>>,
    pub(super) owner: Option<ClusterMember<'a>>,
}

/// The reply of `CLUSTER SLOTS`. A host is empty if it is the host of the server that replied.
pub(super) fn shards(reply: &Value, slot: usize) -> Option<Shards<'_>> {
    fn member(value: &Value) -> Option<ClusterMember<'_>> {
        let [host, port, rest @ ..] = array(value)? else {
            return None;
        };
        let name = rest.get(1).and_then(|details| field(details, "hostname"));
        let (host, port) = (
            text(host).unwrap_or_default(),
            number(port)?.try_into().ok()?,
        );
        Some(ClusterMember {
            host,
            port,
            id: rest.first().and_then(text),
            name,
        })
    }
    let mut shards = Shards::default();
    for range in array(reply)? {
        let [first, last, primary, replicas @ ..] = array(range)? else {
            return None;
        };
        let primary = member(primary)?;
        shards.primaries.insert(primary);
        shards.replicas.extend(replicas.iter().filter_map(member));
        if (number(first)?..=number(last)?).contains(&(slot as u64)) {
            shards.owner = Some(primary);
        }
    }
    Some(shards)
}

/// A message that a script has published to the client.
pub(crate) fn push(payload: &str) -> Option<Push> {
    let mut parts = payload.splitn(3, ' ');
    let (expiry, counter) = (digits(parts.next()?)?, digits(parts.next()?)?);
    Some(Push {
        request: uuid_of(parts.next()?)?,
        expiry: (expiry > 0).then(|| ServerTime::from_millis(expiry)),
        counter,
    })
}

/// The reply of `TIME`, in milliseconds.
pub(super) fn time(reply: &Value) -> Option<u64> {
    let [seconds, micros] = array(reply)? else {
        return None;
    };
    let (seconds, micros) = (digits(text(seconds)?)?, digits(text(micros)?)?);
    let millis = seconds.checked_mul(1000)?.checked_add(micros / 1000)?;
    (millis < EXACT).then_some(millis)
}

pub(crate) fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        Value::SimpleString(text) => Some(text),
        _ => None,
    }
}

/// A string that another program may have written, and that need not be UTF-8.
pub(super) fn shown(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        _ => None,
    }
}

/// Splits a reply into its first word and its values.
fn split(answer: &Value) -> Option<(&str, &[Value])> {
    let (word, values) = array(answer)?.split_first()?;
    Some((text(word)?, values))
}

pub(super) fn array(value: &Value) -> Option<&[Value]> {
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

fn duration(value: &Value) -> Option<Duration> {
    number(value).map(Duration::from_millis)
}

fn flag(value: &Value) -> Option<bool> {
    number(value)
        .filter(|flag| *flag <= 1)
        .map(|flag| flag == 1)
}

/// Parses digits only; `str::parse` would also accept a sign.
fn digits(text: &str) -> Option<u64> {
    let all = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|value| all && *value < EXACT)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use uuid::Uuid;

    use super::*;
    use crate::node::failover::record;

    const TOO_MUCH: i64 = 1 << 53;
    const ID: &str = "00000000-0000-0000-0000-000000000007:0a:100:c:0:2/3";

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    /// Builds a reply from its words. Numbers become integers, `[]` an empty list, and `[id]` a
    /// list of one id.
    fn answer(words: &str) -> Value {
        let value = |word: &str| match word {
            "[]" => Value::Array(Vec::new()),
            "[id]" => Value::Array(vec![bulk(ID)]),
            word => word.parse().map_or_else(|_| bulk(word), Value::Int),
        };
        Value::Array(words.split(' ').map(value).collect())
    }

    /// The commands' replies in the script's reply to a call with one command.
    fn answers(reply: Value) -> Result<Vec<Value>, Cause> {
        Invocation::list("", 0).replies(reply, drop)
    }

    /// These are sent before the client knows whether the server wants a password. Such a server
    /// closes the connection on anything longer, instead of replying `NOAUTH`.
    #[test]
    fn the_scripts_of_the_first_round_trip_are_below_16_kib() {
        for script in Script::PRELOADED {
            assert!(
                script.code().len() < 16 * 1024,
                "{script:?}: {}",
                script.code().len()
            );
        }
    }

    #[test]
    fn every_reply_of_a_batch_is_parsed() {
        let (one, none) = (
            List::from([Listed {
                id: 7,
                weight: 2,
                limit: 3,
            }]),
            List::default(),
        );
        let blocked_for = Duration::from_millis(70);
        let waiting = |ahead, in_front| Reply::Waiting {
            ticket: 5,
            ahead,
            blocked_for,
            in_front,
        };
        let (words, expected): (Vec<_>, Vec<_>) = [
            (
                "voted 5 1 0",
                Reply::Voted {
                    counter: 5,
                    outranked: true,
                    owners: None,
                },
            ),
            (
                "voted 5 0 [id]",
                Reply::Voted {
                    counter: 5,
                    outranked: false,
                    owners: Some(one.clone()),
                },
            ),
            ("waiting 5 1 70 0 []", waiting(Some(1), None)),
            // The votes are those that the second reply lists.
            (
                "waiting 5 1 70 2 [id]",
                waiting(
                    Some(1),
                    Some(InFront {
                        owners: one.clone(),
                        waiters: one.clone(),
                    }),
                ),
            ),
            (
                "refused 5 70 [id]",
                waiting(
                    None,
                    Some(InFront {
                        owners: one,
                        waiters: none,
                    }),
                ),
            ),
            ("gone", Reply::Gone),
            ("revoked", Reply::Revoked),
        ]
        .into_iter()
        .map(|(words, reply)| (answer(words), Ok(reply)))
        .unzip();
        assert_eq!(replies(&words), expected);
        let voted = Reply::Voted {
            counter: 2,
            outranked: false,
            owners: None,
        };
        let short = [
            Reply::Released { found: false },
            Reply::Released { found: true },
            voted,
        ];
        assert_eq!(replies(&[0, 1, 2].map(Value::Int)), short.map(Ok));
    }

    #[test]
    fn a_reply_of_any_other_shape_or_range_is_rejected() {
        let garbled = [
            "voted",
            "voted 5 0",
            "voted 5 2 0",
            "voted 5 0 0 0",
            "voted -1 0 0",
            "voted five 0 0",
            "voted 9007199254740992 0 0",
            // The first reply has no list, and the second is this one.
            "voted 5 0 1",
            "voted 5 0 2",
            "voted 5 0 -1",
            "waiting 5 -1 70 0 []",
            "waiting 5 1 -2 0 []",
            "waiting 5 1 70 [id] 0",
            "refused 5 70",
            "gone 0",
            "won",
            "error 1",
        ];
        let others = [
            Value::Nil,
            Value::Int(-1),
            Value::Array(vec![]),
            Value::Set(vec![bulk("gone")]),
        ];
        for value in garbled
            .map(answer)
            .into_iter()
            .chain(others)
            .chain([bulk("gone")])
        {
            let replies = replies(&[answer("voted 5 0 0"), value.clone()]);
            assert_eq!(replies[1], Err(Cause::Garbled), "{value:?}");
        }
    }

    #[test]
    fn a_call_returns_the_clock_and_one_reply_per_command_unless_it_was_late() {
        assert_eq!(answers(answer("8 gone")), Ok(vec![bulk("gone")]));
        assert_eq!(answers(answer("8")), Err(Cause::Late));
        let garbled = ["8 gone gone", "gone", "9007199254740992 gone"].map(answer);
        for reply in garbled
            .into_iter()
            .chain([Value::Array(vec![]), Value::Nil])
        {
            assert_eq!(answers(reply), Err(Cause::Garbled));
        }
    }

    #[test]
    fn a_failed_command_is_classified_by_its_code_in_any_wording() {
        let refused = |code: &str| Cause::Refused(code.to_owned());
        for (message, expected) in [
            (
                "WRONGTYPE Operation against a key holding the wrong kind",
                Cause::NotALock,
            ),
            (
                "OOM command not allowed when used memory > 'maxmemory'.",
                refused("OOM"),
            ),
            (
                "@user_script: 12: -OOM command not allowed when used memory",
                refused("OOM"),
            ),
            (
                "@user_script: 12: -READONLY You can't write",
                refused("READONLY"),
            ),
            (
                "user_script:40: attempt to compare nil with number",
                refused("ERR"),
            ),
            (
                "@user_script: 3: The user executing the script can't access SECRET",
                refused("ERR"),
            ),
        ] {
            let failed = Value::Array(vec![bulk("error"), bulk(message)]);
            assert_eq!(replies(&[failed]), [Err(expected)], "{message}");
        }
    }

    #[test]
    fn a_report_shows_values_that_other_programs_wrote() {
        let report_of = |owner: &[u8], waiter: &str| {
            let Value::Array(mut values) = answer("report owner 8 1 []") else {
                unreachable!()
            };
            values[1] = Value::BulkString(owner.to_vec());
            values.push(Value::Array(vec![answer(waiter)]));
            report(&[Value::Array(values)])
        };
        let (listed, millis) = (
            report_of(&[0xff], "w 3 4").expect("a report"),
            Duration::from_millis,
        );
        assert_eq!(listed.owner, Some(("\u{fffd}".to_owned(), millis(8))));
        assert_eq!(listed.waiting, 1);
        assert_eq!(listed.queue, [("w".to_owned(), 3, millis(4))]);
        assert_eq!(report_of(b"", "w 3 4").expect("a report").owner, None);
        assert_eq!(report_of(b"h", "w 3"), Err(Cause::Garbled));
    }

    #[test]
    fn a_sentinel_gives_a_run_id_only_for_the_server_that_it_describes() {
        let details =
            |run_id| Value::Array(["ip", "a", "port", "1", "runid", run_id].map(bulk).into());
        assert_eq!(sentinel_run_id(&details("x"), ("a", 1)), Some("x"));
        assert_eq!(sentinel_run_id(&details("x"), ("a", 2)), None);
        assert_eq!(sentinel_run_id(&details(""), ("a", 1)), None);
    }

    #[test]
    fn a_shard_counts_once_and_its_replicas_never() {
        let range = |first, last, primary| {
            Value::Array(vec![
                Value::Int(first),
                Value::Int(last),
                primary,
                answer("replica 9 id"),
            ])
        };
        let reply = Value::Array(vec![
            range(0, 9, answer("a 1 id []")),
            range(10, 10, Value::Array(vec![Value::Nil, Value::Int(2)])),
            range(20, 29, answer("a 1 id []")),
        ]);
        let of = |slot| shards(&reply, slot).expect("shards");
        let a = Some(ClusterMember {
            host: "a",
            port: 1,
            id: Some("id"),
            name: None,
        });
        let own = Some(ClusterMember {
            port: 2,
            ..ClusterMember::default()
        });
        assert_eq!(of(0).primaries, [own, a].into_iter().flatten().collect());
        let named = Value::Array(vec![
            bulk("1.2.3.4"),
            Value::Int(1),
            bulk("id"),
            answer("hostname a"),
        ]);
        let reply_with_name = Value::Array(vec![range(0, 9, named)]);
        assert_eq!(
            shards(&reply_with_name, 0).expect("shards").owner,
            Some(ClusterMember {
                host: "1.2.3.4",
                port: 1,
                id: Some("id"),
                name: Some("a")
            })
        );
        assert_eq!(
            [0, 9, 10, 11, 29, 30].map(|slot| of(slot).owner),
            [a, a, own, None, a, None]
        );
        let garbled = [
            range(0, 9, answer("a 65536")),
            range(-1, 9, answer("a 1")),
            answer("0 9"),
        ];
        for range in garbled {
            assert!(
                shards(&Value::Array(vec![range.clone()]), 0).is_none(),
                "{range:?}"
            );
        }
    }

    #[test]
    fn a_tag_goes_before_each_key_and_before_nothing_else() {
        let words = |cmd: &Cmd| -> Vec<String> {
            words(cmd)
                .into_iter()
                .map(|word| String::from_utf8_lossy(word).into_owned())
                .collect()
        };
        let handshake = Invocation::handshake(["a", "{b}"], "channel");
        let hash = Script::Handshake.hash();
        assert_eq!(
            words(&handshake.encode(hash, Some("{t}"))),
            [
                "EVALSHA",
                hash,
                "3",
                "{t}a",
                "{t}{b}",
                "{t}a:redlock-fifo:absent",
                "channel"
            ]
        );
    }

    #[test]
    fn a_push_is_read_strictly() {
        let request = Uuid::from_u128(7);
        assert_eq!(
            push(&format!("5 9 {ID}")),
            Some(Push {
                request,
                expiry: Some(ServerTime::from_millis(5)),
                counter: 9
            })
        );
        for payload in [
            "",
            "5",
            "5 9",
            "5 9 a:b",
            "-5 9 ID",
            "+5 9 ID",
            "5 9007199254740992 ID",
            "a b ID",
        ] {
            assert_eq!(push(&payload.replace("ID", ID)), None, "{payload}");
        }
    }

    #[test]
    fn a_clock_is_seconds_and_microseconds() {
        let reply = |seconds: &str, micros: &str| Value::Array(vec![bulk(seconds), bulk(micros)]);
        assert_eq!(
            time(&reply("1700000000", "123456")),
            Some(1_700_000_000_123)
        );
        for garbled in [
            reply("9007199254740991", "0"),
            reply("-1", "0"),
            answer("x"),
            Value::Nil,
        ] {
            assert_eq!(time(&garbled), None);
        }
    }

    /// Any value, with a bias towards what the scripts return.
    fn any_value() -> impl Strategy<Value = Value> {
        let edges = prop::sample::select(vec![i64::MIN, -1, 0, 1, 2, TOO_MUCH - 1, TOO_MUCH]);
        let leaf = prop_oneof![
            6 => edges.prop_map(Value::Int),
            1 => any::<i64>().prop_map(Value::Int),
            1 => any::<Vec<u8>>().prop_map(Value::BulkString),
            1 => "[0-9 :/-]{0,20}".prop_map(|text| bulk(&text)),
            1 => Just(Value::Nil),
        ];
        leaf.prop_recursive(3, 40, 8, |inner| {
            prop::collection::vec(inner, 0..8).prop_map(Value::Array)
        })
    }

    proptest! {
        #[test]
        fn no_answer_panics_or_yields_a_number_out_of_range(
            word in "voted|waiting|refused|gone|released|report|page|error|forbidden",
            values in prop::collection::vec(any_value(), 0..8),
        ) {
            let whole = Value::Array(values.clone());
            let _ = (shards(&whole, 0).is_some(), host_and_port(&whole), record::parse(whole.clone()));
            let _ = (time(&whole), answers(whole), values.iter().filter_map(text).find_map(push));
            let answer = [Value::Array([bulk(&word)].into_iter().chain(values).collect())];
            let _ = (report(&answer), page(&answer), revoked(&answer));
            if let Ok(Reply::Voted { counter: ticket, .. } | Reply::Waiting { ticket, .. }) = replies(&answer)[0] {
                prop_assert!(ticket < EXACT);
            }
        }
    }
}

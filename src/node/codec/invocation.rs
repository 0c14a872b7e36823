//! The calls of the scripts: their keys and arguments, and how they go on the wire.

use redis::{Arg, Cmd, ToRedisArgs, Value};

use super::{answer::envelope, echo::CallNumber, script::Script};
use crate::{
    error::Cause,
    proto::{
        id::Kind,
        message::{Command, Op},
        resource::{Resource, shared_counter, term_keys},
        time::ServerTime,
        timing::as_millis,
    },
};

/// The most waiters, and the most shared votes, in a report.
const MOST_REPORTED: usize = 1000;

/// The suffix of a key that is never written.
const ABSENT: &[u8] = b":redlock-fifo:absent";

/// How many bytes a buffer reserves for each word of a call.
const BYTES_PER_WORD: usize = 32;

/// One call of a script, with its keys and arguments.
#[derive(Clone, Debug)]
pub(crate) struct Invocation {
    pub(crate) script: Script,
    /// The keys, and then the arguments.
    words: Cmd,
    key_count: usize,
    /// How many answers must come back.
    answer_count: usize,
}

impl Invocation {
    /// A call with these keys; its arguments are still to come.
    fn new(script: Script, keys: &[&str], answer_count: usize) -> Self {
        // Leave room for about two arguments per key and a few more, so that the buffers rarely
        // grow.
        let capacity = 3 + 3 * keys.len();
        let mut words = Cmd::with_capacity(capacity, BYTES_PER_WORD * capacity);
        words.arg(keys);

        Self {
            script,
            words,
            key_count: keys.len(),
            answer_count,
        }
    }

    /// The call of `scripts/batch.lua` that runs `commands`. `deadline` is in milliseconds of the
    /// node's clock, and `nodes` is the number of the client's nodes.
    pub(crate) fn batch(commands: &[Command], deadline: u64, nodes: usize, prefix: &str) -> Self {
        // Counters supply the fencing tokens. On one node all names share a counter, so that a free
        // lock leaves no key behind. Several nodes agree sooner with a counter for each name.
        let counters = Counters::for_nodes(nodes);
        let shared_key = (counters != Counters::Own).then(|| shared_counter(prefix));

        let mut keys = Vec::with_capacity(4 * commands.len() + 1);
        for command in commands {
            match counters {
                Counters::Shared => keys.extend(keys_without_counter(&command.resource)),
                Counters::Own | Counters::Both => keys.extend(command.resource.keys()),
            }
        }
        keys.extend(shared_key.as_deref());

        let mut call = Self::new(Script::Batch, &keys, commands.len());
        call.words.arg(deadline).arg(counters.name());

        // All commands use this one buffer, which saves an allocation for each.
        let mut numbers = String::with_capacity(2 * BYTES_PER_WORD);
        for command in commands {
            let id: &str = command.id.text();
            write_numbers(command, &mut numbers);
            call.words.arg(name_of(command)).arg(id).arg(&numbers);
        }
        call
    }

    /// See `scripts/inspect.lua`.
    pub(crate) fn inspect(resource: &Resource) -> Self {
        let is_semaphore = u8::from(resource.is_semaphore());

        let mut call = Self::new(Script::Inspect, &keys_without_counter(resource), 1);
        call.words.arg(MOST_REPORTED).arg(is_semaphore);
        call
    }

    /// See `scripts/revoke.lua`.
    pub(crate) fn revoke(resource: &Resource, id: &str, at_once: bool) -> Self {
        let is_semaphore = u8::from(resource.is_semaphore());

        let mut call = Self::new(Script::Revoke, &keys_without_counter(resource), 1);
        call.words.arg(id).arg(u8::from(at_once)).arg(is_semaphore);
        call
    }

    /// See `scripts/list.lua`.
    pub(crate) fn list(prefix: &str, cursor: u64) -> Self {
        let mut call = Self::new(Script::List, &[&shared_counter(prefix)], 1);
        call.words.arg(cursor).arg(prefix);
        call
    }

    /// See `scripts/handshake.lua`.
    pub(in crate::node) fn handshake(keys: [&str; 2], channel: &str) -> Self {
        let mut call = Self::new(Script::Handshake, &keys, 1);
        call.words.arg(channel);
        call
    }

    /// See `failover/term.lua`. The action's arguments follow through [`with`](Self::with).
    pub(crate) fn term(prefix: &str, action: &str) -> Self {
        let keys = term_keys(prefix);
        let keys = keys.each_ref().map(String::as_str);

        let mut call = Self::new(Script::Term, &keys, 1);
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

    /// The `EVALSHA` command for a server that knows the script by `hash`. In a cluster, `tag` goes
    /// in front of each key, because a script may use only keys of one hash slot.
    pub(crate) fn encode(&self, hash: &str, tag: Option<&str>, number: CallNumber) -> Cmd {
        let words = words(&self.words);
        let (keys, arguments) = words.split_at(self.key_count);

        let capacity = words.len() + 6;
        let mut call = Cmd::with_capacity(capacity, BYTES_PER_WORD * capacity);
        call.arg("EVALSHA").arg(hash);

        if let Some(tag) = tag {
            let keys = keys_in_cluster(keys, tag);
            call.arg(keys.len()).arg(keys);
        } else {
            call.arg(keys.len()).arg(keys);
        }

        call.arg(number.0.as_slice()).arg(arguments);
        call
    }

    /// Splits the script's reply into one answer per command. The reply begins with a reading of
    /// the node's clock, which is passed to `learn` even if the call was late: a stale reading may
    /// be why its deadline had passed.
    pub(crate) fn answers(
        &self,
        reply: Value,
        learn: impl FnOnce(u64),
    ) -> Result<Vec<Value>, Cause> {
        let (millis, answers) = envelope(reply).ok_or(Cause::Garbled)?;

        // A script that starts after the call's deadline runs nothing, and returns only the clock.
        let is_late = answers.is_empty();
        if !is_late && answers.len() != self.answer_count {
            return Err(Cause::Garbled);
        }

        learn(millis);
        if is_late {
            return Err(Cause::Late);
        }
        Ok(answers)
    }
}

/// Which counters supply the tickets and tokens of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counters {
    /// Each name has its own counter. Several nodes then agree on a token soonest.
    Own,
    /// All names share one counter, so a single node keeps no key for a name that is not in use.
    Shared,
    /// Clients with two nodes use both, because they may run beside clients with one or three
    /// during a rollout (S2).
    Both,
}

impl Counters {
    fn for_nodes(nodes: usize) -> Self {
        match nodes {
            1 => Self::Shared,
            2 => Self::Both,
            _ => Self::Own,
        }
    }

    /// The argument for `batch.lua`.
    fn name(self) -> &'static str {
        match self {
            Self::Own => "own",
            Self::Shared => "shared",
            Self::Both => "both",
        }
    }
}

fn keys_without_counter(resource: &Resource) -> [&str; 3] {
    let [key, queue, waiters, _counter] = resource.keys();
    [key, queue, waiters]
}

/// Puts `tag` in front of each key, and adds one key that never exists.
///
/// While a hash slot is being moved, a server runs a script whose keys all exist, but aborts it at
/// the first use of a key that the script has emptied. Votes and totals would then disagree (S8).
/// The absent key makes the server refuse the whole call instead.
fn keys_in_cluster(keys: &[&[u8]], tag: &str) -> Vec<Vec<u8>> {
    let tag = tag.as_bytes();
    let mut tagged: Vec<_> = keys.iter().map(|key| [tag, key].concat()).collect();

    if let Some(first) = keys.first() {
        tagged.push([tag, first, ABSENT].concat());
    }
    tagged
}

/// The words of a command.
pub(crate) fn words(cmd: &Cmd) -> Vec<&[u8]> {
    let args = cmd.args_iter();
    let mut words = Vec::with_capacity(args.len());
    for arg in args {
        if let Arg::Simple(word) = arg {
            words.push(word);
        }
    }
    words
}

/// The command's name in `batch.lua`. A writer's first request and its plain release have names of
/// their own, by which the fast path in `free.lua` knows them. That path finishes them cheaply if
/// nobody else wants the lock.
fn name_of(command: &Command) -> &'static str {
    let is_writer = command.id.kind() == Kind::Exclusive;
    let is_first_round = command.ticket.is_none() && command.floor == 0;

    match command.op {
        Op::Enqueue if is_writer && is_first_round => "lock",
        Op::Enqueue => "enqueue",
        Op::Try if is_writer && is_first_round => "try lock",
        Op::Try => "try",
        Op::Release if is_writer && command.ttl.is_zero() => "unlock",
        Op::Release => "release",
        Op::GiveBack => "give back",
        Op::Confirm => "confirm",
        Op::Repair => "repair",
    }
}

/// Replaces `text` by the command's numbers, separated by spaces. The script reads them by
/// position, so one that does not apply is written as `-`, or is left off the end.
fn write_numbers(command: &Command, text: &mut String) {
    let numbers = numbers_of(command);
    let last_used = numbers.iter().rposition(Option::is_some);
    let count = last_used.map_or(0, |index| index + 1);

    text.clear();
    for number in &numbers[..count] {
        match number {
            Some(number) => text.push_str(itoa::Buffer::new().format(*number)),
            None => text.push('-'),
        }
        text.push(' ');
    }
}

/// The command's numbers in the order of `batch.lua`, with `None` for those that do not apply.
fn numbers_of(command: &Command) -> [Option<u64>; 6] {
    let ttl = as_millis(command.ttl);
    let hint = command.hint;

    // A release takes no place in the queue. Its ttl is the rest of a `min_hold`, usually zero.
    if command.op == Op::Release {
        return [unless_zero(ttl), unless_zero(hint), None, None, None, None];
    }

    let expiry = command.expiry.as_millis();
    let floor = unless_zero(command.floor);
    let ticket = command.ticket;
    let since = command.since.map(ServerTime::as_millis);
    [Some(ttl), Some(hint), Some(expiry), floor, ticket, since]
}

fn unless_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

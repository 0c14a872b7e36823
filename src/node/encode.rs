//! Encodes each batch as one `EVALSHA`, in the format that the headers of `scripts/*.lua` describe.

use std::time::Duration;

use redis::{Arg, Cmd, Value, cmd};
use smallvec::SmallVec;

use super::reply;
use crate::{
    holder::is_shared,
    message::{Command, Enqueue, MAX_REPORTED, Release, Replies, Report, Used, millis_up},
    resource::Resource,
};

/// How many scripts there are.
pub(super) const SCRIPTS: usize = 7;

/// The scripts that a node must know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Script {
    Enqueue,
    Extend,
    Release,
    Inspect,
    Handshake,
    Resources,
    TakeAway,
}

impl Script {
    /// All scripts, in the order of the enum: `script as usize` is the index.
    pub(super) const ALL: [Self; SCRIPTS] = [
        Self::Enqueue,
        Self::Extend,
        Self::Release,
        Self::Inspect,
        Self::Handshake,
        Self::Resources,
        Self::TakeAway,
    ];

    /// The command that loads the script, without its comments. It has to stay below 16 KiB: a server that wants a
    /// password closes the connection on anything longer, instead of saying what it wants.
    pub(super) fn load(self) -> Cmd {
        let code = self.text().lines().filter(|line| !line.trim_start().starts_with("--"));
        let mut load = cmd("SCRIPT");
        load.arg("LOAD").arg(code.collect::<Vec<_>>().join("\n"));
        load
    }

    fn text(self) -> &'static str {
        macro_rules! files {
            ($($name:literal),+) => {
                concat!($(include_str!(concat!("../scripts/", $name, ".lua"))),+)
            };
        }
        match self {
            Self::Enqueue => files!(
                "enqueue_uncontended",
                "basics",
                "enqueue_contended",
                "votes",
                "settle",
                "enqueue"
            ),
            Self::Extend => files!("basics", "votes", "settle", "extend"),
            Self::Release => files!(
                "release_uncontended",
                "basics",
                "release_contended",
                "votes",
                "settle",
                "release"
            ),
            Self::Inspect => files!("votes", "inspect"),
            Self::Handshake => files!("handshake"),
            Self::Resources => files!("resources"),
            Self::TakeAway => files!("votes", "take_away"),
        }
    }
}

/// Builds the commands that run the scripts on one server.
#[derive(Debug)]
pub(super) struct Scripts {
    names: [Box<str>; SCRIPTS],
}

impl Scripts {
    /// The names of [`Script::ALL`], in that order.
    pub(super) fn new(names: [Box<str>; SCRIPTS]) -> Self {
        Self { names }
    }

    /// The command that runs `script` on `keys`; its arguments are still to come.
    pub(super) fn run(&self, script: Script, keys: &[&str]) -> Cmd {
        let mut run = Cmd::new();
        self.begin(&mut run, script, keys.len()).arg(keys);
        run
    }

    /// Resets `cmd` to `EVALSHA <sha> <keys>`.
    fn begin<'a>(&self, cmd: &'a mut Cmd, script: Script, keys: usize) -> &'a mut Cmd {
        cmd.clear();
        cmd.arg("EVALSHA").arg(&*self.names[script as usize]).arg(keys)
    }
}

/// The arguments that every mutating call starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// Milliseconds of the node's clock.
    pub(super) deadline: u64,
    pub(super) start: u64,
    pub(super) floor: u64,
    /// Milliseconds, as are the next.
    pub(super) keep: u64,
    pub(super) unheard: u64,
    pub(super) waiter_ttl: u64,
    /// Whether the connection is subscribed to the channel that the call's holder id names.
    pub(super) listens: bool,
}

/// A command, and how to read its answer.
pub(super) struct Encoded<T> {
    pub(super) cmd: Cmd,
    script: Script,
    /// How many answers must come back; `None` if any number is valid.
    pub(super) answers: Option<usize>,
    /// Whether the node answers nothing once the deadline has passed.
    pub(super) has_deadline: bool,
    /// Whether this is a short form, whose answer may be a bare number.
    pub(super) is_short: bool,
    /// The ttl of each enqueue. The answer for a free lock does not repeat it.
    ttls: SmallVec<[Duration; 1]>,
    decode: Decode<T>,
}

/// Reads the answers of a call, given the node's clock and the requested ttls.
type Decode<T> = fn(u64, &[Value], &[Duration]) -> Option<T>;

impl Encoded<Replies> {
    /// Encodes commands of one kind, in the buffers of `cmd`.
    pub(super) fn call(mut cmd: Cmd, scripts: &Scripts, header: Header, batch: &[Command]) -> Self {
        let first = batch.first();
        let enqueued: Decode<_> = |_, answers, ttls| reply::enqueued(answers, ttls);
        let (script, decode): (_, Decode<_>) = match first {
            Some(Command::Extend(_)) => (Script::Extend, |_, answers, _| reply::extended(answers)),
            Some(Command::Release(_)) => {
                (Script::Release, |_, answers, _| reply::released(answers))
            }
            _ => (Script::Enqueue, enqueued),
        };
        let has_deadline = first.is_some_and(|command| !command.is_final_release());
        scripts.begin(&mut cmd, script, 4 * batch.len());
        for key in batch.iter().map(Command::resource).flat_map(Resource::keys) {
            cmd.arg(key);
        }
        let is_short = matches!(batch, [only] if add_short(&mut cmd, header, only));
        if !is_short {
            cmd.arg(if has_deadline { header.deadline } else { 0 });
            cmd.arg(header.start).arg(header.floor).arg(header.keep).arg(header.unheard);
            if script == Script::Enqueue {
                cmd.arg(header.waiter_ttl);
            }
            batch.iter().for_each(|command| add(&mut cmd, command));
        }
        let ttls = batch.iter().map_while(|command| match command {
            Command::Enqueue(ask) if script == Script::Enqueue => Some(ask.ttl),
            _ => None,
        });
        Self {
            cmd,
            script,
            answers: Some(batch.len()),
            has_deadline,
            is_short,
            ttls: ttls.collect(),
            decode,
        }
    }

    /// Whether the call names its script as this server does. Servers agree on the names, unless one is faulty.
    pub(super) fn is_known_to(&self, scripts: &Scripts) -> bool {
        let name = scripts.names[self.script as usize].as_bytes();
        matches!(self.cmd.args_iter().nth(1), Some(Arg::Simple(called)) if called == name)
    }
}

/// Adds the arguments for `scripts/*_uncontended.lua`. Returns false if the command cannot use those scripts.
fn add_short(cmd: &mut Cmd, header: Header, command: &Command) -> bool {
    let Header { deadline, start, floor, keep, unheard, waiter_ttl, listens } = header;
    match command {
        // Only the general forms can start a counter from the node's own clock.
        _ if start == 0 => return false,
        Command::Enqueue(Enqueue { id, ttl, room, number: None, gives_back: false, .. })
            if !is_shared(id.text()) =>
        {
            cmd.arg(&**id.text()).arg(millis_up(*ttl)).arg(deadline).arg(floor);
            add_joined(cmd, [start, keep, unheard, waiter_ttl].into_iter().chain(*room));
        }
        Command::Release(Release { id, is_final: true, .. }) => {
            cmd.arg(&**id.text());
            add_joined(cmd, [deadline, start, floor, keep, unheard, listens.into()]);
        }
        _ => return false,
    }
    true
}

/// Adds numbers as a single argument, because the server pays for each argument even if the script never reads it.
fn add_joined(cmd: &mut Cmd, numbers: impl IntoIterator<Item = u64>) {
    let mut text = SmallVec::<[u8; 128]>::new();
    for number in numbers {
        text.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        text.push(b' ');
    }
    cmd.arg(text.trim_ascii_end());
}

/// The arguments of one command.
fn add(cmd: &mut Cmd, command: &Command) {
    match command {
        Command::Enqueue(ask) => {
            cmd.arg(&**ask.id.text());
            optional(cmd, ask.number);
            cmd.arg(millis_up(ask.ttl));
            optional(cmd, ask.room);
            cmd.arg(u8::from(ask.gives_back));
        }
        Command::Extend(ask) => {
            cmd.arg(&**ask.id.text())
                .arg(millis_up(ask.ttl))
                .arg(ask.token)
                .arg(u8::from(ask.repair));
        }
        Command::Release(ask) => {
            cmd.arg(&**ask.id.text());
        }
    }
}

impl Encoded<Report> {
    pub(super) fn inspect(scripts: &Scripts, resource: &Resource) -> Self {
        let mut cmd = scripts.run(Script::Inspect, &resource.keys());
        cmd.arg(MAX_REPORTED);
        Self::by_itself(Script::Inspect, cmd, None, |clock, answers, _| {
            reply::report(clock, answers)
        })
    }
}

impl Encoded<Option<Used>> {
    pub(super) fn resources(scripts: &Scripts, prefix: &str, from: u64) -> Self {
        let mut cmd = scripts.run(Script::Resources, &[]);
        cmd.arg(from).arg(prefix);
        Self::by_itself(Script::Resources, cmd, None, |_, answers, _| reply::used(answers))
    }
}

impl Encoded<bool> {
    pub(super) fn take_away(
        scripts: &Scripts,
        resource: &Resource,
        id: &str,
        at_once: bool,
    ) -> Self {
        let [lock, _, waiters, _] = resource.keys();
        let mut cmd = scripts.run(Script::TakeAway, &[lock, waiters]);
        cmd.arg(id).arg(u8::from(at_once));
        Self::by_itself(Script::TakeAway, cmd, Some(1), |_, answers, _| reply::taken_away(answers))
    }
}

impl Encoded<u64> {}

impl<T> Encoded<T> {
    /// A command that is not part of a batch and has no deadline on the node.
    fn by_itself(script: Script, cmd: Cmd, answers: Option<usize>, decode: Decode<T>) -> Self {
        Self {
            cmd,
            script,
            answers,
            has_deadline: false,
            is_short: false,
            ttls: SmallVec::new(),
            decode,
        }
    }

    /// Whether this is the short form of a release, whose answer may be a message for another request.
    pub(super) fn may_carry_message(&self) -> bool {
        self.is_short && self.script == Script::Release
    }

    pub(super) fn decode(&self, clock: u64, answers: &[Value]) -> Option<T> {
        (self.decode)(clock, answers, &self.ttls)
    }
}

fn optional(cmd: &mut Cmd, value: Option<u64>) {
    match value {
        Some(value) => cmd.arg(value),
        None => cmd.arg(""),
    };
}

#[cfg(test)]
pub(super) mod tests;

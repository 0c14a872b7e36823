//! Encodes each batch as one `EVALSHA`, in the format that the headers of `scripts/*.lua` describe.

use std::{
    iter,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use redis::{Cmd, Value, cmd};
use smallvec::SmallVec;

use super::reply;
use crate::{
    holder::is_shared,
    message::{Command, Enqueue, MAX_REPORTED, Release, Replies, Report, Used, millis_up},
    resource::Resource,
};

/// How many scripts there are.
pub(super) const SCRIPTS: usize = 9;

/// How many command buffers are kept per connection. A node that lags has several calls in flight.
const MOST_SPARE: usize = 8;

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
    TakeOver,
    Permits,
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
        Self::TakeOver,
        Self::Permits,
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
            Self::Enqueue => files!("enqueue_uncontended", "votes", "settle", "enqueue"),
            Self::Extend => files!("votes", "settle", "extend"),
            Self::Release => files!("release_uncontended", "votes", "settle", "release"),
            Self::Inspect => files!("votes", "inspect"),
            Self::Handshake => files!("handshake"),
            Self::Resources => files!("resources"),
            Self::TakeAway => files!("votes", "take_away"),
            Self::TakeOver => files!("votes", "settle", "take_over"),
            Self::Permits => files!("permits"),
        }
    }
}

/// Builds the commands that run the scripts on one server.
#[derive(Debug)]
pub(super) struct Scripts {
    names: [Box<str>; SCRIPTS],
    /// The buffers of answered calls, for later calls to use.
    spare: Mutex<Vec<Cmd>>,
}

impl Scripts {
    /// The names of [`Script::ALL`], in that order.
    pub(super) fn new(names: [Box<str>; SCRIPTS]) -> Self {
        Self { names, spare: Mutex::default() }
    }

    /// Keeps the buffers of an answered call, unless they are large.
    pub(super) fn recycle<T>(&self, Encoded { mut cmd, is_short, .. }: Encoded<T>) {
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        if is_short && spare.len() < MOST_SPARE {
            cmd.clear();
            spare.push(cmd);
        }
    }

    /// The command that runs `script` on `keys`; its arguments are still to come.
    pub(super) fn run<'a>(
        &self,
        script: Script,
        keys: impl Iterator<Item = &'a str>,
        count: usize,
        args: usize,
    ) -> Cmd {
        let sha = &self.names[script as usize];
        let parts = 3 + count + args;
        let spare = || self.spare.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let spare = if count <= 4 { spare() } else { None };
        let mut run = spare.unwrap_or_else(|| Cmd::with_capacity(parts, 24 * parts));
        run.arg("EVALSHA").arg(&**sha).arg(count);
        for key in keys {
            run.arg(key);
        }
        run
    }
}

/// The arguments that every mutating call starts with.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    /// Milliseconds of the node's clock.
    pub(super) deadline: u64,
    pub(super) start: u64,
    pub(super) floor: u64,
    /// Milliseconds, as are the next.
    pub(super) keep: u64,
    pub(super) unheard: u64,
    pub(super) waiter_ttl: u64,
}

/// A command, and how to read its answer.
pub(super) struct Encoded<T> {
    pub(super) cmd: Cmd,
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
    /// Encodes commands of one kind.
    pub(super) fn call(scripts: &Scripts, header: Header, batch: &[Command]) -> Self {
        let first = batch.first();
        let enqueued: Decode<_> = |_, answers, ttls| reply::enqueued(answers, ttls);
        let (script, decode): (_, Decode<_>) = match first {
            Some(Command::Extend(_)) => (Script::Extend, |_, answers, _| reply::extended(answers)),
            Some(Command::Release(_)) => {
                (Script::Release, |_, answers, _| reply::released(answers))
            }
            Some(Command::Enqueue(ask)) if ask.before.is_some() => (Script::TakeOver, enqueued),
            _ => (Script::Enqueue, enqueued),
        };
        let has_deadline = first.is_some_and(|command| !command.has_no_deadline());
        let keys = batch.iter().map(Command::resource).flat_map(Resource::keys);
        let mut cmd = scripts.run(script, keys, 4 * batch.len(), 6 + 5 * batch.len());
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
            answers: Some(batch.len()),
            has_deadline,
            is_short,
            ttls: ttls.collect(),
            decode,
        }
    }
}

/// Adds the arguments for `scripts/*_uncontended.lua`. Returns false if the command cannot use those scripts.
fn add_short(cmd: &mut Cmd, header: Header, command: &Command) -> bool {
    let Header { deadline, start, floor, keep, unheard, waiter_ttl } = header;
    match command {
        Command::Enqueue(Enqueue {
            id,
            ttl,
            room,
            number: None,
            gives_back: false,
            before: None,
            ..
        }) if start > 0 && !is_shared(id.text()) => {
            cmd.arg(&**id.text()).arg(millis_up(*ttl)).arg(deadline).arg(floor);
            add_joined(cmd, [start, keep, unheard, waiter_ttl].into_iter().chain(*room));
        }
        Command::Release(Release { id, is_final: true, .. }) => {
            add_joined(cmd.arg(&**id.text()), [start, floor, keep, unheard]);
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
        Command::Enqueue(Enqueue { before: Some(before), id, ttl, .. }) => {
            cmd.arg(&**id.text()).arg(millis_up(*ttl)).arg(&**before);
        }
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
        let keys = resource.keys();
        let mut cmd = scripts.run(Script::Inspect, keys.into_iter(), keys.len(), 1);
        cmd.arg(MAX_REPORTED);
        Self::by_itself(cmd, None, |clock, answers, _| reply::report(clock, answers))
    }
}

impl Encoded<Option<Used>> {
    pub(super) fn resources(scripts: &Scripts, prefix: &str, from: u64) -> Self {
        let mut cmd = scripts.run(Script::Resources, iter::empty(), 0, 2);
        cmd.arg(from).arg(prefix);
        Self::by_itself(cmd, None, |_, answers, _| reply::used(answers))
    }
}

impl Encoded<bool> {
    pub(super) fn take_away(
        scripts: &Scripts,
        resource: &Resource,
        id: &[u8],
        at_once: bool,
    ) -> Self {
        let [lock, _, waiters, _] = resource.keys();
        let mut cmd = scripts.run(Script::TakeAway, [lock, waiters].into_iter(), 2, 2);
        cmd.arg(id).arg(u8::from(at_once));
        Self::by_itself(cmd, Some(1), |_, answers, _| reply::taken_away(answers))
    }
}

impl Encoded<u64> {
    pub(super) fn permits(scripts: &Scripts, resource: &Resource, permits: u32) -> Self {
        let [.., counter] = resource.keys();
        let mut cmd = scripts.run(Script::Permits, iter::once(counter), 1, 1);
        cmd.arg(permits);
        Self::by_itself(cmd, Some(1), |_, answers, _| reply::number(answers.first()?))
    }
}

impl<T> Encoded<T> {
    /// A command that is not part of a batch and has no deadline on the node.
    fn by_itself(cmd: Cmd, answers: Option<usize>, decode: Decode<T>) -> Self {
        Self { cmd, answers, has_deadline: false, is_short: false, ttls: SmallVec::new(), decode }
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
mod tests {
    use std::{sync::Arc, time::Duration};

    use redis::Arg;

    use super::*;
    use crate::{
        holder::{ClientId, HolderId},
        runtime::rng::Rng,
    };

    const HEADER: Header =
        Header { deadline: 11, start: 12, floor: 13, keep: 14, unheard: 15, waiter_ttl: 16 };

    fn scripts() -> Scripts {
        Scripts::new(["en", "ex", "re", "in", "ha", "us", "ta", "to", "p"].map(Into::into))
    }

    fn words(cmd: &Cmd) -> Vec<String> {
        let word = |arg| match arg {
            Arg::Simple(word) => String::from_utf8_lossy(word).into_owned(),
            _ => panic!("a cursor"),
        };
        cmd.args_iter().map(word).collect()
    }

    fn enqueue(name: &str, number: Option<u64>, room: Option<u64>) -> Enqueue {
        Enqueue {
            resource: Arc::new(Resource::new("", name).expect("valid")),
            id: HolderId::new(Rng.uuid(), &ClientId::new(Rng.uuid(), "me"), 7),
            number,
            ttl: Duration::from_micros(1500),
            room,
            gives_back: number.is_some(),
            before: None,
        }
    }

    #[test]
    fn a_batch_is_one_command_with_a_group_a_request() {
        let batch = [enqueue("a", None, Some(3)), enqueue("b", Some(9), None)];
        let commands = batch.clone().map(Command::Enqueue);
        let request = Encoded::call(&scripts(), HEADER, &commands);
        let words = words(&request.cmd);
        assert_eq!(words[..3], ["EVALSHA", "en", "8"]);
        assert_eq!(words[3..7], batch[0].resource.keys()[..]);
        assert_eq!(words[7..11], batch[1].resource.keys()[..]);
        assert_eq!(words[11..17], ["11", "12", "13", "14", "15", "16"]);
        assert_eq!(words[17..22], [&**batch[0].id.text(), "", "2", "3", "0"]);
        assert_eq!(words[22..], [&**batch[1].id.text(), "9", "2", "", "1"]);
    }

    #[test]
    fn a_single_first_request_or_final_release_takes_the_short_form() {
        let args = |command| words(&Encoded::call(&scripts(), HEADER, &[command]).cmd).split_off(8);
        for (room, rest) in [(Some(3), "12 14 15 16 3"), (None, "12 14 15 16")] {
            assert_eq!(args(Command::Enqueue(enqueue("a", None, room))), ["2", "11", "13", rest]);
        }
        let Enqueue { resource, id, .. } = enqueue("a", None, None);
        assert_eq!(
            args(Command::Release(Release { resource, id, is_final: true })),
            ["12 13 14 15"]
        );
    }

    #[test]
    fn only_the_release_of_a_request_that_is_over_has_no_deadline() {
        for (is_final, deadline) in [(true, "0"), (false, "11")] {
            let Enqueue { resource, id, .. } = enqueue("a", None, None);
            let release = Release { resource, id, is_final };
            let request = Encoded::call(&scripts(), HEADER, &vec![Command::Release(release); 2]);
            assert_eq!(words(&request.cmd)[11..16], [deadline, "12", "13", "14", "15"]);
        }
    }
}

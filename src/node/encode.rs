//! Encodes each call as one `EVALSHA`, in the format that the headers of `scripts/*.lua` describe.

use std::sync::LazyLock;

use redis::{Cmd, cmd};

use crate::{
    message::{CallParams, Command, Incarnation, MAX_REPORTED, millis_up},
    resource::Resource,
};

/// The scripts that a node must know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    Enqueue,
    Extend,
    Release,
    Inspect,
    TakeAway,
    Resources,
    Handshake,
}

impl Script {
    /// All scripts, in the order of the enum: `script as usize` is the index.
    pub(super) const ALL: [Self; 7] = [
        Self::Enqueue,
        Self::Extend,
        Self::Release,
        Self::Inspect,
        Self::TakeAway,
        Self::Resources,
        Self::Handshake,
    ];

    /// The script without its comments. It has to stay below 16 KiB: a server that wants a password closes the
    /// connection on anything longer, instead of saying what it wants.
    pub(super) fn code(self) -> String {
        const COMMON: &str = include_str!("../scripts/common.lua");
        let files: &[&str] = match self {
            Self::Enqueue => &[COMMON, include_str!("../scripts/enqueue.lua")],
            Self::Extend => &[COMMON, include_str!("../scripts/extend.lua")],
            Self::Release => &[COMMON, include_str!("../scripts/release.lua")],
            Self::Inspect => &[COMMON, include_str!("../scripts/inspect.lua")],
            Self::TakeAway => &[COMMON, include_str!("../scripts/take_away.lua")],
            Self::Resources => &[include_str!("../scripts/resources.lua")],
            Self::Handshake => &[include_str!("../scripts/handshake.lua")],
        };
        let lines = files.iter().flat_map(|file| file.lines()).map(str::trim_start);
        lines.filter(|line| !line.starts_with("--")).collect::<Vec<_>>().join("\n")
    }

    /// The name by which a server knows the script.
    pub(super) fn hash(self) -> &'static str {
        static HASHES: LazyLock<[String; 7]> = LazyLock::new(|| {
            Script::ALL.map(|script| sha1_smol::Sha1::from(script.code()).digest().to_string())
        });
        &HASHES[self as usize]
    }

    /// The command that loads the script.
    pub(super) fn load(self) -> Cmd {
        let mut load = cmd("SCRIPT");
        load.arg("LOAD").arg(self.code());
        load
    }

    /// The command that runs the script on `keys`; its arguments are still to come.
    pub(super) fn run(self, keys: &[&str]) -> Cmd {
        // Room for the keys and the arguments, so that the buffers rarely grow.
        let words = 10 + 3 * keys.len();
        let mut run = Cmd::with_capacity(words, 32 * words);
        run.arg("EVALSHA").arg(self.hash()).arg(keys.len()).arg(keys);
        run
    }
}

/// One call of a script, with its keys and arguments.
#[derive(Clone, Debug)]
pub(crate) struct Invocation {
    pub(super) cmd: Cmd,
    /// How many commands the call carries, and so how many answers must come back.
    pub(crate) commands: usize,
}

/// The arguments that `scripts/common.lua` reads, for a call that neither hands a vote on nor has a deadline.
const NO_PARAMS: [u64; 6] = [0; 6];

impl Invocation {
    /// Encodes commands of one kind, for the server of `incarnation`. `deadline` is in milliseconds of its clock.
    pub(crate) fn batch(
        batch: &[Command],
        params: &CallParams,
        incarnation: &Incarnation,
        deadline: u64,
    ) -> Self {
        let script = match batch.first() {
            Some(Command::Enqueue(_)) | None => Script::Enqueue,
            Some(Command::Extend(_)) => Script::Extend,
            Some(Command::Release(_)) => Script::Release,
        };
        let deadline =
            if batch.first().is_some_and(Command::is_final_release) { 0 } else { deadline };
        let keys: Vec<&str> =
            batch.iter().map(Command::resource).flat_map(Resource::keys).collect();
        let mut cmd = script.run(&keys);
        cmd.arg(deadline).arg(params.start).arg(params.floor(incarnation));
        cmd.arg(&[params.keep, params.unheard, params.waiter_ttl].map(millis_up));
        for command in batch {
            add(&mut cmd, command);
        }
        Self { cmd, commands: batch.len() }
    }

    pub(super) fn inspect(resource: &Resource) -> Self {
        let mut cmd = Script::Inspect.run(&resource.keys());
        cmd.arg(&NO_PARAMS).arg(MAX_REPORTED);
        Self { cmd, commands: 1 }
    }

    pub(super) fn take_away(resource: &Resource, id: &str, at_once: bool) -> Self {
        let mut cmd = Script::TakeAway.run(&resource.keys());
        cmd.arg(&NO_PARAMS).arg(id).arg(u8::from(at_once));
        Self { cmd, commands: 1 }
    }

    pub(super) fn resources(prefix: &str, cursor: u64) -> Self {
        let mut cmd = Script::Resources.run(&[]);
        cmd.arg(cursor).arg(prefix);
        Self { cmd, commands: 1 }
    }
}

/// Adds the arguments of one command.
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
            cmd.arg(&**ask.id.text()).arg(millis_up(ask.ttl));
            cmd.arg(ask.token).arg(u8::from(ask.repair));
        }
        Command::Release(ask) => {
            cmd.arg(&**ask.id.text());
        }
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
    use super::*;

    #[test]
    fn every_script_is_short_enough_for_a_server_that_wants_a_password() {
        for script in Script::ALL {
            assert!(script.code().len() < 16 * 1024, "{script:?}");
        }
    }
}

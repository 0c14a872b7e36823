//! The Lua scripts: their code, their hashes, and the commands that load them.

use std::sync::LazyLock;

use redis::{Cmd, cmd};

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
    pub(in crate::node) const PRELOADED: [Self; 4] =
        [Self::Inspect, Self::Revoke, Self::List, Self::Handshake];

    /// The script without its comments. [`source`](Self::source) adds a first line to it.
    pub(crate) fn code(self) -> &'static str {
        static CODES: LazyLock<[String; 6]> = LazyLock::new(|| Script::ALL.map(Script::assemble));
        &CODES[self as usize]
    }

    /// The script as it is loaded, with the `incarnation` of the server that it is pinned to.
    fn source(self, incarnation: Option<u64>) -> String {
        let incarnation = incarnation.unwrap_or(0);
        format!("local INCARNATION = '{incarnation}'\n{}", self.code())
    }

    /// Joins the script's files, without their comments and indentation.
    fn assemble(self) -> String {
        let lines = self.files().iter().flat_map(|file| file.lines());
        let code: Vec<&str> = lines
            .map(str::trim_start)
            .filter(|line| !line.starts_with("--"))
            .collect();
        code.join("\n")
    }

    /// The contents of the files that make up the script, in order.
    fn files(self) -> &'static [&'static str] {
        const COUNTER: &str = include_str!("../../scripts/counter.lua");
        const FREE: &str = include_str!("../../scripts/free.lua");
        const COMMON: &str = include_str!("../../scripts/common.lua");
        const LOCKS: &str = include_str!("../../scripts/locks.lua");
        const PERMITS: &str = include_str!("../../scripts/permits.lua");
        const ENQUEUE: &str = include_str!("../../scripts/enqueue.lua");
        const CONFIRM: &str = include_str!("../../scripts/confirm.lua");
        const RELEASE: &str = include_str!("../../scripts/release.lua");
        const BATCH: &str = include_str!("../../scripts/batch.lua");
        const INSPECT: &str = include_str!("../../scripts/inspect.lua");
        const REVOKE: &str = include_str!("../../scripts/revoke.lua");

        match self {
            Self::Batch => &[
                COUNTER, FREE, COMMON, LOCKS, PERMITS, ENQUEUE, CONFIRM, RELEASE, BATCH,
            ],
            Self::Inspect => &[COUNTER, COMMON, LOCKS, PERMITS, INSPECT],
            Self::Revoke => &[COUNTER, COMMON, LOCKS, PERMITS, REVOKE],
            Self::List => &[include_str!("../../scripts/list.lua")],
            Self::Handshake => &[include_str!("../../scripts/handshake.lua")],
            Self::Term => &[include_str!("../failover/term.lua")],
        }
    }

    /// The name by which a server knows the script.
    pub(crate) fn hash(self) -> &'static str {
        static HASHES: LazyLock<[String; 6]> =
            LazyLock::new(|| Script::ALL.map(|script| sha1(&script.source(None))));
        &HASHES[self as usize]
    }

    /// The command that loads the script.
    pub(crate) fn load(self) -> Cmd {
        load(&self.source(None))
    }
}

/// A copy of a script that names one incarnation of a server. It is loaded only there, and its
/// pushes carry that name, so the client notices if a proxy switches to another server.
#[derive(Debug)]
pub(in crate::node) struct PinnedScript {
    script: Script,
    incarnation: Option<u64>,
    hash: String,
}

impl PinnedScript {
    pub(in crate::node) fn of(script: Script, incarnation: Option<u64>) -> Self {
        Self {
            script,
            incarnation,
            hash: sha1(&script.source(incarnation)),
        }
    }

    pub(in crate::node) fn hash(&self) -> &str {
        &self.hash
    }

    pub(in crate::node) fn load(&self) -> Cmd {
        load(&self.script.source(self.incarnation))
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

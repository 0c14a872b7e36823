//! Queries the system's processes. Only Linux lets a process adopt orphans.

use rustix::process::{Pid, Signal, getpid};

pub(super) use system::{adopt_orphans, all, is_ignored};

/// A process, as the system listed it at one moment.
#[derive(Clone, Copy)]
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) parent: i32,
    pub(super) group: i32,
    /// Sets of signals, with one bit for each.
    ignored: u64,
    caught: u64,
}

impl Process {
    pub(super) fn ignores(&self, signal: Signal) -> bool {
        has(self.ignored, signal)
    }

    /// Whether the process ignores `signal`, or has a handler for it.
    pub(super) fn may_survive(&self, signal: Signal) -> bool {
        has(self.ignored | self.caught, signal)
    }
}

/// Whether `signal` is in `set`, whose lowest bit stands for signal 1.
fn has(set: u64, signal: Signal) -> bool {
    let bit = 1 << (signal.as_raw() - 1);
    set & bit != 0
}

/// The group of this process.
pub(super) fn own_group() -> Option<i32> {
    // The group is 0 if its leader is outside the PID namespace, and rustix's `getpgrp` rejects 0.
    let own = all().into_iter().find(|process| process.pid == getpid())?;
    Some(own.group)
}

#[cfg(target_os = "linux")]
mod system {
    use std::io;

    use procfs::process::{self, Stat};
    use rustix::process::{Pid, Signal, getpid, set_child_subreaper};

    use super::{Process, has};

    /// Makes this process the new parent of each descendant whose parent dies.
    pub(in crate::run) fn adopt_orphans() -> io::Result<()> {
        // The /proc of another PID namespace would name the wrong processes.
        let has_own_proc = own_stat().is_some_and(|stat| stat.pid == getpid().as_raw_pid());
        if !has_own_proc {
            return Err(io::Error::other(
                "`run` needs /proc, mounted for its own PID namespace",
            ));
        }

        set_child_subreaper(Some(getpid())).map_err(|error| {
            io::Error::other(format!(
                "`run` needs PR_SET_CHILD_SUBREAPER to track the command's processes, but it was \
                 refused: {error}; use a native build instead of an emulator such as qemu-user, \
                 or allow prctl in the sandbox"
            ))
        })
    }

    /// Whether this process ignores `signal`.
    pub(in crate::run) fn is_ignored(signal: Signal) -> bool {
        own_stat().is_some_and(|stat| has(stat.sigignore, signal))
    }

    /// All processes that /proc shows.
    pub(in crate::run) fn all() -> Vec<Process> {
        let mut found = Vec::new();
        if let Ok(entries) = process::all_processes() {
            found.extend(entries.flatten().filter_map(read));
        }

        // A process could stay ahead of that slow search by forking and exiting. This process has
        // then adopted its successor, so add the children that the search has missed.
        for child in own_children().unwrap_or_default() {
            let is_missed = found
                .iter()
                .all(|process| process.pid.as_raw_pid() != child);
            if is_missed && let Ok(entry) = process::Process::new(child) {
                found.extend(read(entry));
            }
        }
        found
    }

    /// Reads a process's entry in /proc; `None` if the process has gone in the meantime.
    fn read(entry: process::Process) -> Option<Process> {
        let stat = entry.stat().ok()?;
        Some(Process {
            pid: Pid::from_raw(stat.pid)?,
            parent: stat.ppid,
            group: stat.pgrp,
            ignored: stat.sigignore,
            caught: stat.sigcatch,
        })
    }

    /// The children of the main thread, which is the one that adopts.
    fn own_children() -> Option<Vec<i32>> {
        let myself = process::Process::myself().ok()?;
        let main_thread = myself.task_main_thread().ok()?;
        let children = main_thread.children().ok()?;
        Some(children.into_iter().map(u32::cast_signed).collect())
    }

    fn own_stat() -> Option<Stat> {
        process::Process::myself().ok()?.stat().ok()
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::{io, process::Command};

    use rustix::process::{Pid, Signal};

    use super::Process;

    pub(in crate::run) fn adopt_orphans() -> io::Result<()> {
        Ok(())
    }

    /// Whether this process ignores `signal`. Only HUP and INT are tested.
    pub(in crate::run) fn is_ignored(signal: Signal) -> bool {
        if !matches!(signal, Signal::HUP | Signal::INT) {
            return false;
        }

        // A child inherits that the signal is ignored, and then survives sending it to itself.
        let script = format!("kill -{} $$", signal.as_raw());
        let status = Command::new("/bin/sh").args(["-c", &script]).status();
        status.is_ok_and(|status| status.success())
    }

    /// All processes that ps(1) lists.
    pub(in crate::run) fn all() -> Vec<Process> {
        let options = ["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="];
        let Ok(output) = Command::new("/bin/ps").args(options).output() else {
            return Vec::new();
        };

        let table = String::from_utf8_lossy(&output.stdout);
        table.lines().filter_map(parse).collect()
    }

    /// Parses a line that has the ids of a process, of its parent and of its group.
    fn parse(line: &str) -> Option<Process> {
        let mut columns = line.split_whitespace();
        let pid = columns.next()?.parse().ok()?;
        let parent = columns.next()?.parse().ok()?;
        let group = columns.next()?.parse().ok()?;

        Some(Process {
            pid: Pid::from_raw(pid)?,
            parent,
            group,
            // The handlers are unknown here, so assume that any signal may be caught.
            ignored: 0,
            caught: u64::MAX,
        })
    }
}

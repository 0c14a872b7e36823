//! Queries the system's processes. Only Linux lets a process adopt orphans.

use rustix::process::{Pid, Signal, getpid};

pub(super) use system::{adopt_orphans, all, is_ignored};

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

    pub(super) fn may_survive(&self, signal: Signal) -> bool {
        has(self.ignored | self.caught, signal)
    }
}

fn has(set: u64, signal: Signal) -> bool {
    set & (1 << (signal.as_raw() - 1)) != 0
}

/// The group of this process. It is 0 if its leader is outside the PID namespace, which `getpgrp`
/// of rustix rejects.
pub(super) fn own_group() -> Option<i32> {
    all()
        .iter()
        .find(|process| process.pid == getpid())
        .map(|process| process.group)
}

#[cfg(target_os = "linux")]
mod system {
    use std::io;

    use procfs::process::{self, Stat};
    use rustix::process::{Pid, Signal, getpid, set_child_subreaper};

    use super::{Process, has};

    pub(in crate::run) fn adopt_orphans() -> io::Result<()> {
        // The /proc of another PID namespace would name the wrong processes.
        if own().is_none_or(|own| own.pid != getpid().as_raw_pid()) {
            return Err(io::Error::other(
                "`run` needs /proc, mounted for its own PID namespace",
            ));
        }
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    /// Whether this process ignores `signal`.
    pub(in crate::run) fn is_ignored(signal: Signal) -> bool {
        own().is_some_and(|own| has(own.sigignore, signal))
    }

    pub(in crate::run) fn all() -> Vec<Process> {
        let read = |process: process::Process| {
            let stat = process.stat().ok()?;
            let (pid, ignored, caught) = (Pid::from_raw(stat.pid)?, stat.sigignore, stat.sigcatch);
            Some(Process {
                pid,
                parent: stat.ppid,
                group: stat.pgrp,
                ignored,
                caught,
            })
        };
        let mut all: Vec<_> = process::all_processes()
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(read)
            .collect();
        // A process could stay ahead of that slow search by forking and exiting. This process has
        // then adopted its successor.
        let late = own_children()
            .into_iter()
            .flatten()
            .filter(|pid| all.iter().all(|it| it.pid.as_raw_pid() != *pid));
        let late: Vec<_> = late
            .filter_map(|pid| read(process::Process::new(pid).ok()?))
            .collect();
        all.extend(late);
        all
    }

    /// The children of the main thread, which is the one that adopts.
    fn own_children() -> Option<impl Iterator<Item = i32>> {
        let children = process::Process::myself()
            .ok()?
            .task_main_thread()
            .ok()?
            .children()
            .ok()?;
        Some(children.into_iter().map(u32::cast_signed))
    }

    fn own() -> Option<Stat> {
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

    /// Whether this process ignores HUP or INT. A child inherits that, and so survives the signal.
    pub(in crate::run) fn is_ignored(signal: Signal) -> bool {
        let script = format!("kill -{} $$", signal.as_raw());
        let survives = || Command::new("/bin/sh").args(["-c", &script]).status();
        matches!(signal, Signal::HUP | Signal::INT) && survives().is_ok_and(|it| it.success())
    }

    pub(in crate::run) fn all() -> Vec<Process> {
        let columns = ["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="];
        let table = Command::new("/bin/ps")
            .args(columns)
            .output()
            .map(|output| output.stdout);
        let read = |line: &str| {
            let mut numbers = line.split_whitespace().map(|number| number.parse().ok());
            let (pid, parent, group) = (numbers.next()??, numbers.next()??, numbers.next()??);
            // The handlers are unknown here, so assume that any signal may be caught.
            Some(Process {
                pid: Pid::from_raw(pid)?,
                parent,
                group,
                ignored: 0,
                caught: u64::MAX,
            })
        };
        String::from_utf8_lossy(&table.unwrap_or_default())
            .lines()
            .filter_map(read)
            .collect()
    }
}

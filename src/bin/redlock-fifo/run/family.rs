//! The descendants of this process: finding, signalling and reaping them.

use std::{
    collections::{HashMap, HashSet},
    process::Child,
};

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, wait};

use super::processes::{self, Process};
use crate::signals::exit_code;

/// One child of this process, and all other descendants.
pub(super) struct Family {
    child: Pid,
    /// How the child ended, if it has.
    status: Option<WaitStatus>,
}

impl Family {
    pub(super) fn of(child: Child) -> Self {
        Self { child: Pid::from_child(&child), status: None }
    }

    pub(super) fn child(&self) -> Pid {
        self.child
    }

    /// Collects the processes that have ended, and returns whether any descendant is left. A living descendant always
    /// has an ancestor among the children, so the kernel's answer is exact. `other` is told of the other children.
    pub(super) fn reap(&mut self, mut other: impl FnMut(Pid, WaitStatus)) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.child => {
                    _ = self.status.get_or_insert(status)
                }
                Ok(Some((pid, status))) => other(pid, status),
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// The child's exit code as a shell reports it, if the child has ended.
    pub(super) fn code(&self) -> Option<u8> {
        let code = self.status?.exit_status().and_then(|code| code.try_into().ok());
        code.or(self.killed_by().map(exit_code))
    }

    /// The signal that has ended the child, if one has.
    pub(super) fn killed_by(&self) -> Option<i32> {
        self.status?.terminating_signal()
    }

    /// Sends `signal` to the child alone.
    pub(super) fn signal_child(&self, signal: Signal) {
        if self.status.is_none() {
            let _ = kill_process(self.child, signal);
        }
    }
}

/// All descendants of `root`, depth first. Parents come before their children, and the command's tree before the orphans
/// that it has left, whose ids are higher.
pub(super) fn descendants(root: Pid) -> Vec<Process> {
    let mut children = HashMap::<i32, Vec<Process>>::new();
    for process in processes::all() {
        children.entry(process.parent).or_default().push(process);
    }
    let mut children_of = |pid: Pid| children.remove(&pid.as_raw_pid()).into_iter().flatten().rev();
    let (mut found, mut next) = (Vec::new(), Vec::from_iter(children_of(root)));
    while let Some(process) = next.pop() {
        next.extend(children_of(process.pid));
        found.push(process);
    }
    found
}

/// Sends `signal` to the descendants of `root` that `is_meant` selects, as if at one moment. Returns whether there were any.
///
/// They are stopped first, until a search finds no more. Otherwise one could start a process that the signal misses.
/// Continuing them afterwards also wakes those that were stopped before, which would not handle the signal.
pub(super) fn signal(root: Pid, signal: Signal, is_meant: impl Fn(&Process) -> bool) -> bool {
    let (mut seen, mut stopped) = (HashSet::new(), Vec::new());
    loop {
        let before = stopped.len();
        let found = descendants(root).into_iter().filter(&is_meant).map(|process| process.pid);
        let new = found.filter(|pid| seen.insert(*pid));
        stopped.extend(new.filter(|pid| kill_process(*pid, Signal::STOP).is_ok()));
        if stopped.len() == before {
            break;
        }
    }
    // A process gets the signal only when those that it started run again. If it ended earlier, the kernel would send HUP
    // to a stopped group that it leaves behind, and cut that group's clean-up short.
    for pid in stopped.iter().rev() {
        let _ = kill_process(*pid, signal);
        let _ = kill_process(*pid, Signal::CONT);
    }
    !stopped.is_empty()
}

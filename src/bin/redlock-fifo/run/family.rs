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
        Self {
            child: Pid::from_child(&child),
            status: None,
        }
    }

    pub(super) fn child(&self) -> Pid {
        self.child
    }

    /// Collects the processes that have ended, and returns whether any descendant is left. A living
    /// descendant always has an ancestor among the children, so the kernel's result is exact.
    /// `other` is called for each other child that has ended.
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
        let code = self
            .status?
            .exit_status()
            .and_then(|code| code.try_into().ok());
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

/// All descendants of `root`. Parents come before their children, and younger siblings before older
/// ones.
pub(super) fn descendants(root: Pid) -> Vec<Process> {
    let mut children = HashMap::<i32, Vec<Process>>::new();
    for process in processes::all() {
        children.entry(process.parent).or_default().push(process);
    }
    let (mut found, mut next) = (
        Vec::new(),
        children.remove(&root.as_raw_pid()).unwrap_or_default(),
    );
    while let Some(process) = next.pop() {
        next.extend(
            children
                .remove(&process.pid.as_raw_pid())
                .unwrap_or_default(),
        );
        found.push(process);
    }
    found
}

/// Sends `signal` to the descendants of `root` that `is_meant` selects. Returns whether there were
/// any.
///
/// Signals go out in the order of [`descendants`], so no script continues after a step has died,
/// and no reader in a pipeline mistakes its writer's death for the end of the input. The search
/// repeats for the processes that started meanwhile, unless those may belong to a clean-up.
/// Stopping all processes first would be exact, but the kernel sends HUP to a stopped group whose
/// parent ends.
pub(super) fn signal(root: Pid, signal: Signal, is_meant: impl Fn(&Process) -> bool) -> bool {
    let (mut seen, mut reached) = (HashSet::new(), Vec::new());
    loop {
        let before = reached.len();
        for process in descendants(root).into_iter().filter(&is_meant) {
            if seen.insert(process.pid) && kill_process(process.pid, signal).is_ok() {
                // A stopped process would not handle the signal.
                let _ = kill_process(process.pid, Signal::CONT);
                reached.push(process);
            }
        }
        if reached.len() == before || reached.iter().any(|process| process.may_survive(signal)) {
            return !reached.is_empty();
        }
    }
}

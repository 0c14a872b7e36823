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

    /// Collects the children that have ended, and returns whether any descendant is left.
    /// `on_other_exit` is called for each of them except [`child`](Self::child).
    pub(super) fn reap(&mut self, mut on_other_exit: impl FnMut(Pid, WaitStatus)) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.child => {
                    // Keep the first status, because an adopted orphan may reuse the child's id.
                    self.status.get_or_insert(status);
                }
                Ok(Some((pid, status))) => on_other_exit(pid, status),

                // A living descendant always has an ancestor among the children. So descendants are
                // left exactly if the kernel still has a child to wait for.
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// The child's exit code as a shell reports it, if the child has ended.
    pub(super) fn code(&self) -> Option<u8> {
        match self.status?.exit_status() {
            Some(code) => u8::try_from(code).ok(),
            None => self.killed_by().map(exit_code),
        }
    }

    /// The signal that has ended the child, if one has.
    pub(super) fn killed_by(&self) -> Option<i32> {
        self.status?.terminating_signal()
    }

    /// Sends `signal` to the child alone, unless it has ended: its id may have been reused.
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

    // This is a depth-first search.
    let mut found = Vec::new();
    let mut stack = children.remove(&root.as_raw_pid()).unwrap_or_default();
    while let Some(process) = stack.pop() {
        if let Some(own_children) = children.remove(&process.pid.as_raw_pid()) {
            stack.extend(own_children);
        }
        found.push(process);
    }
    found
}

/// Sends `signal` to the descendants of `root` that `is_meant` selects. Returns whether there were
/// any.
///
/// Signals go out in the order of [`descendants`], so no script continues after a step has died,
/// and no reader in a pipeline mistakes its writer's death for the end of the input.
pub(super) fn signal(root: Pid, signal: Signal, is_meant: impl Fn(&Process) -> bool) -> bool {
    let mut tried = HashSet::new();
    let mut has_reached_any = false;

    // Repeat the search for the processes that have started in the meantime. Stopping all processes
    // first would be exact, but the kernel sends HUP to a stopped group whose parent ends.
    loop {
        let mut reached = Vec::new();
        for process in descendants(root).into_iter().filter(&is_meant) {
            let is_new = tried.insert(process.pid);
            if !is_new {
                continue;
            }

            let outcome = signal_and_continue(process.pid, signal);
            if outcome.is_ok() {
                reached.push(process);
            }
        }

        if reached.is_empty() {
            return has_reached_any;
        }
        // Do not search again if a process may handle the signal. New processes may then belong to
        // its clean-up, which the signal would abort.
        if reached.iter().any(|process| process.may_survive(signal)) {
            return true;
        }
        has_reached_any = true;
    }
}

/// Sends `signal`, and then CONT, because a stopped process would not handle the signal.
fn signal_and_continue(pid: Pid, signal: Signal) -> rustix::io::Result<()> {
    kill_process(pid, signal)?;
    let _ = kill_process(pid, Signal::CONT);
    Ok(())
}

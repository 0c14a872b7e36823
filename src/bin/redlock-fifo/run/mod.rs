//! `run`: a command under a lock.
//!
//! ```text
//! shell ─ wrapper ─ holder ─ command ─ what the command starts
//! ```
//!
//! flock(1) relies on the kernel to keep its lock exactly as long as the command's processes live.
//! Here two processes do that, and each ends the command if the other dies:
//!
//! - The [`wrapper`] is the process that the user started. It shares a process group with the
//!   command, so terminals and job control treat both as one job. It only passes on signals and the
//!   exit code.
//! - The [`holder`] holds the lock, and is the command's parent. It moves to a session of its own,
//!   so Ctrl-Z does not stop the renewals, and a signal to the whole job does not kill it.
//!
//! Both adopt orphans, so every process that the command starts remains their descendant
//! ([`family`]).

mod deadline;
mod family;
pub(crate) mod holder;
mod processes;
pub(crate) mod wrapper;

use std::{io, time::Duration};

use rustix::process::Signal;

use crate::signals::{self, Signals};

/// The signals that `run` passes on.
const FORWARDED: [Signal; 6] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
];

/// Pairs of a signal and the otherwise unused signal that asks the holder to pass it on, for
/// `--single-child`. Only the holder knows which process is the command, but only the wrapper knows
/// whether the command has received the signal already.
const RELAYS: [(Signal, Signal); 4] = [
    (Signal::HUP, Signal::ALARM),
    (Signal::INT, Signal::VTALARM),
    (Signal::QUIT, Signal::PROF),
    (Signal::TERM, Signal::IO),
];

/// How often each process checks the other, and the holder checks the lease.
const TICK: Duration = Duration::from_millis(50);

/// Makes this process adopt orphans, and catches the signals that concern `run`. A signal that is
/// ignored, as under nohup(1), stays ignored, so that the command inherits that. With `is_relay`,
/// the requests in [`RELAYS`] are always caught.
fn prepare(is_relay: bool) -> io::Result<Signals> {
    processes::adopt_orphans()?;

    let mut heeded = FORWARDED.to_vec();
    heeded.retain(|signal| !processes::is_ignored(*signal));
    heeded.push(Signal::CHILD);
    if is_relay {
        heeded.extend(RELAYS.map(|(_, request)| request));
    }
    signals::catch(heeded)
}
